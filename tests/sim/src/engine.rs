//! An honest engine. It checks out, renews at a third of the lifetime, moves to another node when
//! one fails, and checks in. It never uses a unit after the deadline, which it counts from the
//! moment when it sent its own request.

use std::collections::BTreeMap;

use leasehold_core::grantor::message::{CheckoutItem, FeatureUnits};
use leasehold_core::id::{ClientId, NodeId, PoolId, RequestId};
use leasehold_core::limits::WAIT_MS_MAX;
use leasehold_core::time::Moment;

use crate::clock::{LocalClock, MS, SECOND, TrueTime};
use crate::event::{CallId, EngineIndex, MachineIndex, SimEngineRequest, SimEvent};
use crate::mutation::Mutation;
use crate::network::DeliveryOutcome;
use crate::plan::{FaultProfile, REQUEST_TIMEOUT};
use crate::renewal_failures::FailedRenewal;
use crate::trace::debug_line;
use crate::world::SimWorld;

#[derive(Debug)]
pub(crate) struct SimEngine {
    pub(crate) clock: LocalClock,
    /// The nodes that the engine can ask. Those of its own site come first.
    pub(crate) nodes: Vec<NodeId>,
    /// For each node: until when the engine avoids it, because it did not answer.
    pub(crate) avoid_until: Vec<Moment>,
    pub(crate) stage: EngineStage,
    pub(crate) calls: BTreeMap<CallId, EngineCall>,
    /// Whether the engine gets answers that arrive after the request's deadline.
    pub(crate) accepts_late_responses: bool,
    pub(crate) wake_at: Option<TrueTime>,
    /// The last checkout that lapsed. Only the mutation `EngineResurrects` uses it.
    pub(crate) lapsed: Option<LicensedCall>,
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

#[derive(Debug)]
pub(crate) struct CheckoutAttempt {
    pub(crate) item: CheckoutItem,
    pub(crate) node: usize,
    pub(crate) try_at: Moment,
    pub(crate) deadline: Moment,
    pub(crate) call: Option<CallId>,
}

#[derive(Clone, Debug)]
pub(crate) struct LicensedCall {
    pub(crate) receipt: Vec<u8>,
    /// Earlier receipts of the same checkout.
    pub(crate) earlier_receipts: Vec<Vec<u8>>,
    /// The units of the receipt. A real engine can't read them.
    pub(crate) units: BTreeMap<PoolId, u64>,
    pub(crate) node: usize,
    /// When the engine sent the newest request that was granted or renewed.
    pub(crate) sent: Moment,
    pub(crate) valid_until: Moment,
    /// `valid_until` in true time.
    pub(crate) valid_until_true: TrueTime,
    pub(crate) renew_at: Moment,
    /// Whether the current renewal is later than after a third of the lifetime.
    pub(crate) is_late: bool,
    pub(crate) call: Option<CallId>,
    pub(crate) ends_at: TrueTime,
    /// Failed renewals since the last success.
    pub(crate) failed_renewals: Vec<FailedRenewal>,
}

#[derive(Clone, Debug)]
pub(crate) struct EngineCall {
    pub(crate) sent: Moment,
    pub(crate) node: usize,
    pub(crate) kind: CallKind,
    pub(crate) has_timed_out: bool,
    /// The machine that the request went to, and when it was sent in true time.
    pub(crate) machine: MachineIndex,
    pub(crate) sent_at: TrueTime,
    pub(crate) delivery: DeliveryOutcome,
    pub(crate) is_forged: bool,
}

#[derive(Clone, Debug)]
pub(crate) enum CallKind {
    Checkout { request: RequestId },
    Renew { receipt: Vec<u8> },
    Checkin { receipt: Vec<u8>, tries: u32 },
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
    pub(crate) fn node_after(&self, node: usize, moment: Moment) -> usize {
        let count = self.nodes.len();
        let others = (1..=count).map(|step| (node + step) % count);
        let next = (node + 1) % count;
        others.into_iter().find(|other| self.avoid_until[*other] <= moment).unwrap_or(next)
    }

    pub(crate) fn avoid(&mut self, node: usize, moment: Moment) {
        self.avoid_until[node] = moment + AVOID_MS;
    }
}

impl SimWorld {
    pub(crate) fn engine_moment(&self, engine: EngineIndex) -> Moment {
        self.engines[engine].clock.moment(self.now)
    }

    pub(crate) fn on_engine_wake(&mut self, engine: EngineIndex) {
        let woken = &mut self.engines[engine];
        if woken.wake_at.is_some_and(|at| at > self.now) {
            return;
        }
        woken.wake_at = None;
        let moment = woken.clock.moment(self.now);
        match &self.engines[engine].stage {
            EngineStage::Idle { until } if *until <= self.now && !self.engines[engine].is_done => {
                self.start_random_checkout(engine);
            }
            EngineStage::Idle { .. } => {}
            EngineStage::Requesting(asking) if asking.deadline <= moment => {
                self.usage_counts.count("checkout given up");
                self.become_idle(engine);
            }
            EngineStage::Requesting(asking) if asking.call.is_none() && asking.try_at <= moment => {
                self.send_checkout(engine);
            }
            EngineStage::Requesting(_) => {}
            EngineStage::Licensed(held) if held.valid_until <= moment => {
                self.lapse(engine, "in time")
            }
            EngineStage::Licensed(held) if held.ends_at <= self.now => self.end_call(engine),
            EngineStage::Licensed(held) if held.call.is_none() && held.renew_at <= moment => {
                self.send_renewal(engine);
            }
            EngineStage::Licensed(_) => {}
        }
        self.set_engine_wake(engine);
    }

    pub(crate) fn set_engine_wake(&mut self, engine: EngineIndex) {
        let now = self.now;
        let set = &mut self.engines[engine];
        let clock = &set.clock;
        let at = match &set.stage {
            EngineStage::Idle { .. } if set.is_done => return,
            EngineStage::Idle { until } => *until,
            EngineStage::Requesting(asking) => {
                let try_at = if asking.call.is_none() { asking.try_at } else { asking.deadline };
                clock.true_time_of(try_at.min(asking.deadline), now)
            }
            EngineStage::Licensed(held) => {
                let try_at = if held.call.is_none() { held.renew_at } else { held.valid_until };
                clock.true_time_of(try_at.min(held.valid_until), now).min(held.ends_at)
            }
        };
        let at = at.max(now + MS / 4);
        if set.wake_at.is_none_or(|set_at| set_at <= now || set_at > at) {
            set.wake_at = Some(at);
            self.queue.push(at, SimEvent::EngineWake { engine });
        }
    }

    pub(crate) fn become_idle(&mut self, engine: EngineIndex) {
        let lease = self.plan.timings.lease_ms * MS;
        let until = self.now + self.rng.between(10 * MS, lease);
        self.engines[engine].stage = EngineStage::Idle { until };
    }

    fn start_random_checkout(&mut self, engine: EngineIndex) {
        let features = self.features.clone();
        let mut lines: Vec<FeatureUnits> = Vec::new();
        for _ in 0..self.rng.between(1, 3) {
            let mut feature = &features[self.rng.index(features.len())];
            if self.rng.chance(20) {
                feature = &self.denied_features[self.rng.index(self.denied_features.len())];
            }
            if lines.iter().all(|line| line.feature != *feature) {
                let units = if self.rng.chance(150) { 2 } else { 1 };
                lines.push(FeatureUnits { feature: feature.clone(), units });
            }
        }
        let waits = self.plan.profile == FaultProfile::LongPartitions || self.rng.chance(500);
        let mut wait_ms = if waits { self.rng.below(1_500) } else { 0 };
        // The wait must end before all faults are healed. Otherwise the units would be in use when
        // the final check expects them to be free.
        let longest_ms = (self.plan.heal_at.saturating_sub(self.now) / MS).min(WAIT_MS_MAX);
        let half_ms = self.plan.timings.checkout_ttl_ms / 2;
        if self.plan.profile == FaultProfile::Overlapping
            && longest_ms > half_ms
            && self.rng.chance(30)
        {
            self.usage_counts.count("wait of longer than half a lifetime");
            wait_ms = self.rng.between(half_ms, longest_ms);
        }
        if self.rng.chance(100) {
            wait_ms = self.rng.between(1_500, 9_000).min(longest_ms);
        }
        let engine_build = self.rng.chance(10).then_some(self.unmaintained_build);
        let request = RequestId(self.rng.bytes16());
        let client = ClientId(engine as u64);
        let item = CheckoutItem { request, client, lines, wait_ms, engine_build };
        self.start_checkout(engine, item, 0);
    }

    pub(crate) fn start_checkout(&mut self, engine: EngineIndex, item: CheckoutItem, node: usize) {
        let moment = self.engine_moment(engine);
        let give_up_at = moment + item.wait_ms + CHECKOUT_TIMEOUT_MS;
        let asking =
            CheckoutAttempt { item, node, try_at: moment, deadline: give_up_at, call: None };
        self.engines[engine].stage = EngineStage::Requesting(asking);
        self.send_checkout(engine);
    }

    fn send_checkout(&mut self, engine: EngineIndex) {
        let EngineStage::Requesting(asking) = &self.engines[engine].stage else { return };
        let (mut item, node) = (asking.item.clone(), asking.node);
        if !self.is_healed {
            // Some engines are careless: they use a request id twice, or ask for no feature.
            match self.rng.below(200) {
                0..=2 => {
                    self.usage_counts.count("fault request id may be used twice");
                    item.lines[0].units += 1;
                }
                3 => {
                    self.usage_counts.count("fault request for nothing");
                    item.lines.clear();
                }
                _ => {}
            }
        }
        let wait = item.wait_ms * MS;
        let kind = CallKind::Checkout { request: item.request };
        let call = self.send_engine_request(
            engine,
            node,
            kind,
            SimEngineRequest::Checkout(item),
            REQUEST_TIMEOUT + wait,
        );
        if let EngineStage::Requesting(asking) = &mut self.engines[engine].stage {
            asking.call = Some(call);
        }
    }

    fn send_renewal(&mut self, engine: EngineIndex) {
        let moment = self.engine_moment(engine);
        let EngineStage::Licensed(held) = &self.engines[engine].stage else { return };
        let (mut receipt, node) = (held.receipt.clone(), held.node);
        let age_ms = moment.since(held.sent);
        let kind = CallKind::Renew { receipt: receipt.clone() };
        let is_forged =
            !self.is_healed && self.plan.profile == FaultProfile::Overlapping && self.rng.chance(3);
        if is_forged {
            self.usage_counts.count("fault receipt forged");
            let last = receipt.len() - 1;
            receipt[last] ^= 1;
        }
        let asked = SimEngineRequest::Renew { receipt, age_ms };
        let call = self.send_engine_request(engine, node, kind, asked, REQUEST_TIMEOUT);
        if let Some(call) = self.engines[engine].calls.get_mut(&call) {
            call.is_forged = is_forged;
        }
        if let EngineStage::Licensed(held) = &mut self.engines[engine].stage {
            held.call = Some(call);
        }
    }

    pub(crate) fn check_in(
        &mut self,
        engine: EngineIndex,
        receipt: Vec<u8>,
        node: usize,
        tries: u32,
    ) {
        if tries >= MAX_CHECKIN_ATTEMPTS {
            return;
        }
        let kind = CallKind::Checkin { receipt: receipt.clone(), tries };
        self.send_engine_request(
            engine,
            node,
            kind,
            SimEngineRequest::Checkin { receipt },
            REQUEST_TIMEOUT,
        );
    }

    fn send_engine_request(
        &mut self,
        engine: EngineIndex,
        node: usize,
        kind: CallKind,
        asked: SimEngineRequest,
        deadline: TrueTime,
    ) -> CallId {
        let call = self.next_call_id();
        let at = self.engines[engine].nodes[node];
        self.trace(|| {
            format!("engine {engine} asks node {at}, call {call}: {}", debug_line(&asked))
        });
        let machine = self.machine_for(engine, node);
        let made = EngineCall {
            sent: self.engine_moment(engine),
            node,
            kind,
            has_timed_out: false,
            machine,
            sent_at: self.now,
            delivery: DeliveryOutcome::Delivered,
            is_forged: false,
        };
        self.engines[engine].calls.insert(call, made);
        self.queue.push(self.now + deadline, SimEvent::EngineTimeout { engine, call });
        self.send_to_machine(engine, machine, call, asked);
        call
    }

    /// Ends the call of this checkout, and checks in. Some engines fail to check in, or do it twice
    /// or at another node.
    fn end_call(&mut self, engine: EngineIndex) {
        let idle = EngineStage::Idle { until: self.now + self.rng.below(SECOND) };
        let EngineStage::Licensed(held) = std::mem::replace(&mut self.engines[engine].stage, idle)
        else {
            return;
        };
        self.trace(|| format!("engine {engine} ends its call"));
        match self.rng.below(20) {
            0 => self.usage_counts.count("fault engine gone without check-in"),
            1 => {
                self.usage_counts.count("fault check-in sent twice");
                self.check_in(engine, held.receipt.clone(), held.node, 0);
                self.check_in(engine, held.receipt, held.node, 0);
            }
            2 => {
                self.usage_counts.count("fault check-in at another node");
                let other = (held.node + 1) % self.engines[engine].nodes.len();
                self.check_in(engine, held.receipt, other, 0);
            }
            _ => self.check_in(engine, held.receipt, held.node, 0),
        }
    }

    /// Restarts an engine. It forgets its checkout and its requests, so it ignores the answers.
    pub(crate) fn crash_engine(&mut self, engine: EngineIndex) {
        let name = match &self.engines[engine].stage {
            EngineStage::Idle { .. } => "fault engine crashed, idle",
            EngineStage::Requesting(_) => "fault engine crashed, asking",
            EngineStage::Licensed(_) => "fault engine crashed, in a call",
        };
        self.usage_counts.count(name);
        self.engines[engine].calls.clear();
        self.become_idle(engine);
        self.set_engine_wake(engine);
    }

    /// Handles a license that ends during a call. That counts as a lost call.
    pub(crate) fn lapse(&mut self, engine: EngineIndex, cause: &str) {
        let EngineStage::Licensed(held) = &self.engines[engine].stage else { return };
        let held = held.clone();
        self.trace(|| format!("engine {engine} lost its call: {cause}"));
        self.record_lost_call(engine, &held, cause);
        let until = self.now + self.rng.below(SECOND);
        self.engines[engine].stage = EngineStage::Idle { until };
        self.check_in(engine, held.receipt.clone(), held.node, 0);
        if self.mutation == Some(Mutation::EngineResurrects) {
            self.engines[engine].lapsed = Some(held);
        }
    }
}
