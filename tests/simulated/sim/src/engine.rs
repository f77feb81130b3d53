//! A simulated engine: a client that needs licenses for its calls. It is a state machine that
//! cycles through [`EngineStage`]: it checks out units, renews after a third of the lifetime, fails
//! over to another node when one fails, and checks in. It never uses a unit after the deadline,
//! which it counts from the moment when it sent its own request.
//!
//! This file has the timers and the requests, including some faulty ones. `engine_responses`
//! handles the responses.

use std::collections::BTreeMap;

use leasehold_grantor::EngineSlot;
use leasehold_grantor::message::CheckoutItem;
use leasehold_grantor::receipt::Receipt;
use leasehold_ledger::id::{NodeId, PoolId, RequestId};
use leasehold_ledger::time::Moment;
use leasehold_machines::EngineRequest;
use leasehold_machines::clock::{LocalClock, MS, SECOND, TrueTime};
use leasehold_machines::commands::parse;
use leasehold_messages::FeatureUnits;
use leasehold_types::limits::WAIT_MS_MAX;

use crate::checkers::{FailedRenewal, LapseCause};
use crate::entitlements::{DENIED_FEATURES, FEATURES, UNMAINTAINED_BUILD};
use crate::event::{EngineIndex, MachineIndex, RpcId, SimEvent};
use crate::last_renewal::EndedCall;
use crate::mutation::Mutation;
use crate::network::DeliveryOutcome;
use crate::plan::{FaultProfile, REQUEST_TIMEOUT};
use crate::trace::debug_line;
use crate::world::SimWorld;

/// An index into [`SimEngine::nodes`].
pub(crate) type NodeSlot = usize;

#[derive(Debug)]
pub(crate) struct SimEngine {
    pub(crate) clock: LocalClock,
    /// The nodes that the engine can ask. Those of its own site come first.
    pub(crate) nodes: Vec<NodeId>,
    /// For each node: until when the engine avoids it, because it did not answer.
    pub(crate) avoid_until: Vec<Moment>,
    pub(crate) stage: EngineStage,
    /// The requests for which the engine would still accept a response.
    pub(crate) rpcs_in_flight: BTreeMap<RpcId, EngineRpc>,
    /// Whether the engine handles responses that arrive after the request has timed out.
    pub(crate) accepts_late_responses: bool,
    pub(crate) wake_at: Option<TrueTime>,
    /// The last checkout that lapsed. Only the mutation `EngineResurrects` uses it.
    pub(crate) lapsed: Option<LicensedCall>,
    /// Whether the engine starts no more checkouts of its own.
    pub(crate) is_done: bool,
    /// Whether the engine renews late. It does so until all faults are healed.
    pub(crate) renews_late: bool,
    /// When a message from or to the engine was last lost or late.
    pub(crate) last_message_fault_at: Option<TrueTime>,
}

#[derive(Debug)]
pub(crate) enum EngineStage {
    Idle { until: TrueTime },
    Requesting(CheckoutAttempt),
    Licensed(LicensedCall),
}

/// A checkout that the engine tries to get, with retries.
#[derive(Debug)]
pub(crate) struct CheckoutAttempt {
    pub(crate) item: CheckoutItem,
    pub(crate) node: NodeSlot,
    /// When the engine sends the next request.
    pub(crate) try_at: Moment,
    /// When the engine gives up.
    pub(crate) deadline: Moment,
    /// The request in flight, if any.
    pub(crate) rpc_id: Option<RpcId>,
}

/// A running call, and the checkout that licenses it.
#[derive(Clone, Debug)]
pub(crate) struct LicensedCall {
    /// What the engine has asked for, and therefore uses.
    pub(crate) requested: Vec<FeatureUnits>,
    pub(crate) receipt: Vec<u8>,
    /// Earlier receipts of the same checkout.
    pub(crate) earlier_receipts: Vec<Vec<u8>>,
    /// Whether a renewal has brought `receipt` while the license was valid.
    pub(crate) is_unbroken: bool,
    /// What the receipt says. A real engine can't read it.
    pub(crate) content: Receipt,
    /// The node that the engine asks next.
    pub(crate) node: NodeSlot,
    /// The machine that has last granted or renewed the call, and when that answer arrived.
    pub(crate) machine: MachineIndex,
    pub(crate) renewed_at: TrueTime,
    /// A node that the call has left, and when the engine renews there again.
    pub(crate) planned_return: Option<(NodeSlot, Moment)>,
    /// When the engine sent the newest request that was granted or renewed.
    pub(crate) sent: Moment,
    pub(crate) valid_until: Moment,
    /// `valid_until` in true time.
    pub(crate) valid_until_true: TrueTime,
    pub(crate) renew_at: Moment,
    /// Whether the current renewal is later than after a third of the lifetime.
    pub(crate) is_late: bool,
    /// The renewal in flight, if any.
    pub(crate) rpc_id: Option<RpcId>,
    /// When the call ends, so that the engine checks in.
    pub(crate) ends_at: TrueTime,
    /// Failed renewals since the last success.
    pub(crate) failed_renewals: Vec<FailedRenewal>,
}

impl LicensedCall {
    /// The whole pool and the units of each line of the receipt.
    pub(crate) fn units(&self) -> impl Iterator<Item = (PoolId, u64)> {
        self.content.lines.iter().map(|line| (line.pool.whole(), line.units.get()))
    }
}

/// A request that an engine has sent.
#[derive(Clone, Debug)]
pub(crate) struct EngineRpc {
    pub(crate) id: RpcId,
    /// When it was sent, on the engine's clock.
    pub(crate) sent: Moment,
    pub(crate) node: NodeSlot,
    pub(crate) kind: RpcKind,
    pub(crate) has_timed_out: bool,
    /// The machine that the request went to, and when it was sent in true time.
    pub(crate) machine: MachineIndex,
    pub(crate) sent_at: TrueTime,
    pub(crate) delivery: DeliveryOutcome,
    /// Whether the engine has corrupted the receipt on purpose.
    pub(crate) is_forged: bool,
}

#[derive(Clone, Debug)]
pub(crate) enum RpcKind {
    Checkout { request: RequestId },
    Renew { receipt: Vec<u8> },
    LastRenewal(EndedCall),
    Checkin { receipt: Vec<u8>, is_unbroken: bool, tries: u32 },
}

/// How long an engine avoids a node that did not answer or did not run, as long as there are
/// others.
const AVOID_MS: u64 = 2_000;
/// How long an engine tries to get a checkout, in addition to the wait that it asks for.
const CHECKOUT_TIMEOUT_MS: u64 = 3_000;
/// How often an engine tries to check in. After that, the checkout expires.
const MAX_CHECKIN_ATTEMPTS: u32 = 4;

impl SimEngine {
    /// The node to ask after `node`: the next one that the engine does not avoid. If it avoids all,
    /// simply the next one.
    pub(crate) fn node_after(&self, node: NodeSlot, moment: Moment) -> NodeSlot {
        let count = self.nodes.len();
        let mut others = (1..=count).map(|step| (node + step) % count);
        let next = (node + 1) % count;
        others.find(|other| self.avoid_until[*other] <= moment).unwrap_or(next)
    }

    pub(crate) fn avoid(&mut self, node: NodeSlot, moment: Moment) {
        self.avoid_until[node] = moment + AVOID_MS;
    }
}

impl SimWorld {
    pub(crate) fn engine_moment(&self, engine: EngineIndex) -> Moment {
        self.engines[engine].clock.moment(self.now)
    }

    /// Takes the step that is due in the engine's stage, if any.
    pub(crate) fn on_engine_wake(&mut self, engine: EngineIndex) {
        let state = &mut self.engines[engine];
        if state.wake_at.is_some_and(|at| at > self.cluster.now) {
            // This event is stale: the timer was set again after it was scheduled.
            return;
        }
        state.wake_at = None;
        let moment = state.clock.moment(self.cluster.now);
        if self.is_sdk_line(engine) {
            return self.on_sdk_line_wake(engine);
        }
        match &self.engines[engine].stage {
            EngineStage::Idle { until } if *until <= self.now && !self.engines[engine].is_done => {
                self.start_random_checkout(engine);
            }
            EngineStage::Idle { .. } => {}
            EngineStage::Requesting(attempt) if attempt.deadline <= moment => {
                self.event_counts.count("checkout given up");
                self.become_idle(engine);
            }
            EngineStage::Requesting(attempt)
                if attempt.rpc_id.is_none() && attempt.try_at <= moment =>
            {
                self.send_checkout(engine);
            }
            EngineStage::Requesting(_) => {}
            EngineStage::Licensed(licensed) if licensed.valid_until <= moment => {
                self.lapse(engine, LapseCause::Expired)
            }
            EngineStage::Licensed(licensed) if licensed.ends_at <= self.now => {
                self.end_call(engine)
            }
            EngineStage::Licensed(licensed)
                if licensed.rpc_id.is_none() && licensed.renew_at <= moment =>
            {
                self.send_renewal(engine);
            }
            EngineStage::Licensed(_) => {}
        }
        self.set_engine_wake(engine);
    }

    /// Schedules the engine's next step, unless an earlier wake is pending.
    pub(crate) fn set_engine_wake(&mut self, engine: EngineIndex) {
        let now = self.now;
        let state = &mut self.engines[engine];
        let clock = &state.clock;
        let at = match &state.stage {
            EngineStage::Idle { .. } if state.is_done => return,
            EngineStage::Idle { until } => *until,
            EngineStage::Requesting(attempt) => {
                let try_at =
                    if attempt.rpc_id.is_none() { attempt.try_at } else { attempt.deadline };
                clock.true_time_of(try_at.min(attempt.deadline), now)
            }
            EngineStage::Licensed(licensed) => {
                let try_at = if licensed.rpc_id.is_none() {
                    licensed.renew_at
                } else {
                    licensed.valid_until
                };
                clock.true_time_of(try_at.min(licensed.valid_until), now).min(licensed.ends_at)
            }
        };
        let at = at.max(now + MS / 4);
        if state.wake_at.is_none_or(|pending| pending <= now || pending > at) {
            state.wake_at = Some(at);
            self.queue.push(at, SimEvent::EngineWake { engine });
        }
    }

    pub(crate) fn become_idle(&mut self, engine: EngineIndex) {
        let lease = self.plan.timings.lease_ms * MS;
        let longest = if self.plan.is_dense { lease / 4 } else { lease };
        let until = self.now + self.rng.between(10 * MS, longest);
        self.engines[engine].stage = EngineStage::Idle { until };
    }

    /// Requests up to three features. A few requests are for features or builds that must be
    /// denied.
    pub(crate) fn start_random_checkout(&mut self, engine: EngineIndex) {
        let mut lines: Vec<FeatureUnits> = Vec::new();
        for _ in 0..self.rng.between(1, 3) {
            let mut feature = FEATURES[self.rng.index(FEATURES.len())];
            if self.rng.chance_per_mille(20) {
                feature = DENIED_FEATURES[self.rng.index(DENIED_FEATURES.len())];
            }
            if lines.iter().all(|line| line.feature.as_str() != feature) {
                let units = if self.rng.chance_per_mille(150) { 2 } else { 1 };
                lines.push(FeatureUnits { feature: parse(feature), units });
            }
        }
        let may_wait =
            self.plan.profile == FaultProfile::LongPartitions || self.rng.chance_per_mille(500);
        let mut wait_ms = if may_wait { self.rng.below(1_500) } else { 0 };
        // The wait must end before all faults are healed. Otherwise the units would be in use when
        // the final check expects them to be free.
        let max_wait_ms = (self.plan.heal_at.saturating_sub(self.now) / MS).min(WAIT_MS_MAX);
        let half_ttl_ms = self.plan.timings.checkout_ttl_ms / 2;
        if self.plan.profile == FaultProfile::Overlapping
            && max_wait_ms > half_ttl_ms
            && self.rng.chance_per_mille(30)
        {
            self.event_counts.count("wait of longer than half a lifetime");
            wait_ms = self.rng.between(half_ttl_ms, max_wait_ms);
        }
        if self.rng.chance_per_mille(100) {
            wait_ms = self.rng.between(1_500, 9_000).min(max_wait_ms);
        }
        let engine_build = self.rng.chance_per_mille(10).then(|| parse(UNMAINTAINED_BUILD));
        let request = RequestId(self.rng.bytes16());
        let (client, tenant) = self.next_caller(engine);
        let item = CheckoutItem {
            request,
            client,
            lines,
            wait_ms,
            engine_build,
            is_optional: false,
            tenant,
            engine: EngineSlot::default(),
        };
        let node = self.roam(engine, 0);
        self.start_checkout(engine, item, node);
    }

    pub(crate) fn start_checkout(
        &mut self,
        engine: EngineIndex,
        item: CheckoutItem,
        node: NodeSlot,
    ) {
        let moment = self.engine_moment(engine);
        let give_up_at = moment + item.wait_ms + CHECKOUT_TIMEOUT_MS;
        if self.is_sdk_line(engine) {
            return self.start_sdk_call(engine, item, give_up_at);
        }
        let attempt =
            CheckoutAttempt { item, node, try_at: moment, deadline: give_up_at, rpc_id: None };
        self.engines[engine].stage = EngineStage::Requesting(attempt);
        self.note_demand();
        self.send_checkout(engine);
    }

    fn send_checkout(&mut self, engine: EngineIndex) {
        let EngineStage::Requesting(attempt) = &self.engines[engine].stage else { return };
        let mut item = attempt.item.clone();
        let node = attempt.node;
        if !self.is_healed {
            // Some engines are careless: they use a request id twice, or ask for no feature.
            match self.rng.below(200) {
                0..=2 => {
                    self.event_counts.count("fault request id may be used twice");
                    item.lines[0].units += 1;
                }
                3 => {
                    self.event_counts.count("fault request for nothing");
                    item.lines.clear();
                }
                _ => {}
            }
        }
        let kind = RpcKind::Checkout { request: item.request };
        let rpc_id = self.send_engine_request(engine, node, kind, EngineRequest::Checkout(item));
        if let EngineStage::Requesting(attempt) = &mut self.engines[engine].stage {
            attempt.rpc_id = Some(rpc_id);
        }
    }

    fn send_renewal(&mut self, engine: EngineIndex) {
        let moment = self.engine_moment(engine);
        let EngineStage::Licensed(licensed) = &self.engines[engine].stage else { return };
        let mut receipt = licensed.receipt.clone();
        let node = licensed.node;
        let age_ms = moment.since(licensed.sent);
        let kind = RpcKind::Renew { receipt: receipt.clone() };
        let is_forged = !self.is_healed
            && self.plan.profile == FaultProfile::Overlapping
            && self.rng.chance_per_mille(3);
        if is_forged {
            self.event_counts.count("fault receipt forged");
            let last = receipt.len() - 1;
            receipt[last] ^= 1;
        }
        let request = EngineRequest::Renew { receipt, age_ms, uncounted_ms: 0 };
        let rpc_id = self.send_engine_request(engine, node, kind, request);
        if let Some(rpc) = self.engines[engine].rpcs_in_flight.get_mut(&rpc_id) {
            rpc.is_forged = is_forged;
        }
        if let EngineStage::Licensed(licensed) = &mut self.engines[engine].stage {
            licensed.rpc_id = Some(rpc_id);
        }
    }

    /// Begins a check-in that states nothing about its receipt.
    pub(crate) fn check_in(&mut self, engine: EngineIndex, receipt: Vec<u8>, node: NodeSlot) {
        let is_unbroken = false;
        self.send_checkin(engine, receipt, is_unbroken, node, 0);
    }

    /// Sends a check-in, unless too many attempts have failed. `tries` is their number so far.
    pub(crate) fn send_checkin(
        &mut self,
        engine: EngineIndex,
        receipt: Vec<u8>,
        is_unbroken: bool,
        node: NodeSlot,
        tries: u32,
    ) {
        if tries >= MAX_CHECKIN_ATTEMPTS {
            return;
        }
        let kind = RpcKind::Checkin { receipt: receipt.clone(), is_unbroken, tries };
        self.send_engine_request(
            engine,
            node,
            kind,
            EngineRequest::Checkin { receipt, is_unbroken },
        );
    }

    pub(crate) fn send_engine_request(
        &mut self,
        engine: EngineIndex,
        node: NodeSlot,
        kind: RpcKind,
        request: EngineRequest,
    ) -> RpcId {
        let rpc_id = self.next_rpc_id();
        let node_id = self.engines[engine].nodes[node];
        self.trace(|| {
            format!("engine {engine} asks node {node_id}, call {rpc_id}: {}", debug_line(&request))
        });
        let machine = self.record_request(engine, rpc_id, node, kind);
        let wait_ms = if let EngineRequest::Checkout(item) = &request { item.wait_ms } else { 0 };
        let at = self.now + REQUEST_TIMEOUT + wait_ms * MS;
        self.queue.push(at, SimEvent::EngineTimeout { engine, rpc_id });
        self.send_to_machine(engine, machine, rpc_id, request);
        rpc_id
    }

    /// Records a request that leaves now, and returns the machine that it goes to.
    pub(crate) fn record_request(
        &mut self,
        engine: EngineIndex,
        rpc_id: RpcId,
        node: NodeSlot,
        kind: RpcKind,
    ) -> MachineIndex {
        let machine = self.machine_for(self.link_owner(engine), node);
        let rpc = EngineRpc {
            id: rpc_id,
            sent: self.engine_moment(engine),
            node,
            kind,
            has_timed_out: false,
            machine,
            sent_at: self.now,
            delivery: DeliveryOutcome::Delivered,
            is_forged: false,
        };
        self.engines[engine].rpcs_in_flight.insert(rpc_id, rpc);
        machine
    }

    /// Ends the engine's call, and checks in. Sometimes the engine fails to check in, or does it
    /// twice or at another node. Often it renews first.
    pub(crate) fn end_call(&mut self, engine: EngineIndex) {
        let idle = EngineStage::Idle { until: self.now + self.rng.below(SECOND) };
        let EngineStage::Licensed(licensed) =
            std::mem::replace(&mut self.engines[engine].stage, idle)
        else {
            return;
        };
        self.trace(|| format!("engine {engine} ends its call"));
        self.note_ended_call(&licensed);
        match self.rng.below(20) {
            0 => self.event_counts.count("fault engine gone without check-in"),
            1 => {
                self.event_counts.count("fault check-in sent twice");
                self.check_in(engine, licensed.receipt.clone(), licensed.node);
                self.check_in(engine, licensed.receipt, licensed.node);
            }
            2 => {
                self.event_counts.count("fault check-in at another node");
                let other = (licensed.node + 1) % self.engines[engine].nodes.len();
                self.check_in(engine, licensed.receipt, other);
            }
            3..=10 => self.start_last_renewal(engine, licensed),
            _ => {
                self.send_checkin(engine, licensed.receipt, licensed.is_unbroken, licensed.node, 0)
            }
        }
    }

    /// Restarts an engine. It forgets its checkout and its requests, so it ignores the answers.
    pub(crate) fn crash_engine(&mut self, engine: EngineIndex) {
        let kind = match &self.engines[engine].stage {
            EngineStage::Idle { .. } => "fault engine crashed, idle",
            EngineStage::Requesting(_) => "fault engine crashed, requesting",
            EngineStage::Licensed(_) => "fault engine crashed, in a call",
        };
        self.event_counts.count(kind);
        if self.is_sdk_line(engine) {
            return self.start_sdk();
        }
        self.engines[engine].rpcs_in_flight.clear();
        self.become_idle(engine);
        self.set_engine_wake(engine);
    }

    /// Handles a checkout that ends while its call is still running. That counts as a lost call.
    pub(crate) fn lapse(&mut self, engine: EngineIndex, cause: LapseCause) {
        let EngineStage::Licensed(licensed) = &self.engines[engine].stage else { return };
        let licensed = licensed.clone();
        self.check_lost_call(engine, cause);
        let until = self.now + self.rng.below(SECOND);
        self.engines[engine].stage = EngineStage::Idle { until };
        self.check_in(engine, licensed.receipt.clone(), licensed.node);
        if self.mutation == Some(Mutation::EngineResurrects) {
            self.engines[engine].lapsed = Some(licensed);
        }
    }
}
