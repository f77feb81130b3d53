//! How a simulated engine (a client that checks out licenses for its calls) handles responses and
//! timeouts: it starts or extends its call, retries, or fails over to another node. Responses may
//! be late, duplicated or out of order, so each handler first finds out whether the engine still
//! needs this one. `engine` has the engine's state, and sends the requests.

use leasehold_grantor::receipt::Receipt;
use leasehold_ledger::id::RequestId;
use leasehold_ledger::policy::PolicyRule;
use leasehold_ledger::time::{ENGINE_DRIFT_PPM, Moment, shorten_for_drift};
use leasehold_machines::clock::{MS, TrueTime};
use leasehold_messages::{Denial, DenialKind, FeatureUnits};

use crate::checkers::LapseCause;
use crate::engine::{EngineRpc, EngineStage, LicensedCall, RpcKind};
use crate::event::{EngineIndex, MachineIndex, RpcId, SimEngineResponse};
use crate::mutation::Mutation;
use crate::network::DeliveryOutcome;
use crate::plan::FaultProfile;
use crate::trace::debug_line;
use crate::world::SimWorld;

/// The pause before a retry.
const RETRY_DELAY_MS: u64 = 60;
const NO_ANSWER: &str = "no answer";
const CONNECTION_REFUSED: &str = "nobody there";
/// The end of a call that lasts until the end of the run.
const FOREVER: TrueTime = TrueTime::MAX / 2;

impl SimWorld {
    pub(crate) fn on_engine_timeout(&mut self, engine: EngineIndex, rpc_id: RpcId) {
        let accepts_late_responses = self.engines[engine].accepts_late_responses;
        let Some(rpc) = self.engines[engine].rpcs_in_flight.get_mut(&rpc_id) else { return };
        if rpc.has_timed_out {
            return;
        }
        rpc.has_timed_out = true;
        let rpc = rpc.clone();
        if !accepts_late_responses {
            self.engines[engine].rpcs_in_flight.remove(&rpc_id);
        }
        self.on_request_failed(engine, &rpc, NO_ANSWER);
        self.set_engine_wake(engine);
    }

    pub(crate) fn on_engine_response(
        &mut self,
        engine: EngineIndex,
        rpc_id: RpcId,
        response: SimEngineResponse,
    ) {
        // A request may be answered twice. The first answer removes it, and the second one is
        // ignored.
        let Some(rpc) = self.engines[engine].rpcs_in_flight.remove(&rpc_id) else {
            self.record_abandoned_grant(&response);
            return;
        };
        self.trace(|| format!("engine {engine} hears on call {rpc_id}: {}", debug_line(&response)));
        match (&rpc.kind, response) {
            (RpcKind::LastRenewal(call), response) => {
                self.on_last_renewal_response(engine, &rpc, call, response)
            }
            (_, SimEngineResponse::Refused) => {
                self.on_request_failed(engine, &rpc, CONNECTION_REFUSED)
            }
            (
                RpcKind::Checkout { request },
                SimEngineResponse::Granted { receipt, valid_for_ms },
            ) => {
                self.on_granted(engine, &rpc, *request, receipt, valid_for_ms);
            }
            (
                RpcKind::Renew { receipt: sent_receipt },
                SimEngineResponse::Renewed { receipt, valid_for_ms },
            ) => {
                self.final_check.has_switched_since_request |=
                    receipt.is_some() && self.is_switching_pools();
                self.on_renewed(engine, &rpc, sent_receipt, receipt, valid_for_ms);
            }
            (RpcKind::Checkout { .. }, SimEngineResponse::Denied(denial)) => {
                if denial.reason == DenialKind::Exhausted {
                    self.check_exhausted_denial(engine, &rpc);
                }
                self.on_checkout_denied(engine, &rpc, &denial);
            }
            (
                RpcKind::Renew { .. },
                SimEngineResponse::Denied(Denial {
                    rule: Some(PolicyRule::Evicted | PolicyRule::TooOld),
                    ..
                }),
            ) => self.on_evicted(engine, rpc_id),
            (RpcKind::Renew { .. }, SimEngineResponse::Denied(denial)) => {
                self.note_current_renewal_failure(engine, &rpc, denial.reason.as_str());
                self.on_renewal_denied(engine, &rpc, &denial);
            }
            (RpcKind::Checkin { .. }, SimEngineResponse::Denied(denial))
                if denial.retry_after_ms > 0 =>
            {
                self.on_request_failed(engine, &rpc, "not now");
            }
            (RpcKind::Checkin { receipt, .. }, SimEngineResponse::Accepted) => {
                self.note_checkin(&rpc, receipt);
            }
            (
                RpcKind::Checkout { .. } | RpcKind::Renew { .. } | RpcKind::Checkin { .. },
                SimEngineResponse::Granted { .. }
                | SimEngineResponse::Renewed { .. }
                | SimEngineResponse::Accepted
                | SimEngineResponse::Denied(_),
            ) => {}
        }
        self.set_engine_wake(engine);
    }

    pub(crate) fn read_receipt(&self, receipt: &[u8]) -> Receipt {
        self.receipt_keys.open(receipt).expect("the simulator has all keys of the cluster")
    }

    /// Ends an evicted call. It does not count as lost.
    fn on_evicted(&mut self, engine: EngineIndex, rpc_id: RpcId) {
        if let EngineStage::Licensed(licensed) = &self.engines[engine].stage
            && licensed.rpc_id == Some(rpc_id)
        {
            // The engine may fail to check in.
            self.final_check.grant_abandoned_at = self.now;
            self.end_call(engine);
        }
    }

    /// Records a grant that no engine uses or checks in. Its units stay in use until it has
    /// expired, so the final check must wait for that.
    fn record_abandoned_grant(&mut self, response: &SimEngineResponse) {
        if matches!(response, SimEngineResponse::Granted { .. }) {
            self.final_check.grant_abandoned_at = self.now;
        }
    }

    /// If this was the renewal that the engine needed, notes its failure for the checker.
    pub(crate) fn note_current_renewal_failure(
        &mut self,
        engine: EngineIndex,

        rpc: &EngineRpc,
        failure: &str,
    ) {
        let moment = self.engine_moment(engine);
        if let EngineStage::Licensed(licensed) = &self.engines[engine].stage
            && licensed.rpc_id == Some(rpc.id)
            && moment < licensed.valid_until
        {
            self.note_failed_renewal(engine, rpc, failure);
        }
    }

    /// Retries a request that timed out or was refused. A renewal or check-in goes to the next
    /// node. A checkout goes to the same node in half of the cases.
    fn on_request_failed(&mut self, engine: EngineIndex, rpc: &EngineRpc, failure: &str) {
        let moment = self.engine_moment(engine);
        self.note_current_renewal_failure(engine, rpc, failure);
        if failure == NO_ANSWER || failure == CONNECTION_REFUSED {
            self.engines[engine].avoid(rpc.node, moment);
        }
        let next_node = self.engines[engine].node_after(rpc.node, moment);
        let retries_same_node = self.rng.chance_per_mille(500);
        match &mut self.engines[engine].stage {
            EngineStage::Requesting(attempt) if attempt.rpc_id == Some(rpc.id) => {
                attempt.rpc_id = None;
                if retries_same_node {
                    self.event_counts.count("fault checkout retried at the same node");
                } else {
                    self.event_counts.count("fault checkout retried at another node");
                    attempt.node = next_node;
                }
                attempt.try_at = moment + RETRY_DELAY_MS;
            }
            EngineStage::Licensed(licensed) if licensed.rpc_id == Some(rpc.id) => {
                licensed.rpc_id = None;
                licensed.node = next_node;
                licensed.renew_at = moment + RETRY_DELAY_MS;
            }
            EngineStage::Idle { .. } | EngineStage::Requesting(_) | EngineStage::Licensed(_) => {}
        }
        match &rpc.kind {
            RpcKind::Checkin { receipt, is_unbroken, tries } => {
                self.send_checkin(engine, receipt.clone(), *is_unbroken, next_node, tries + 1);
            }
            RpcKind::LastRenewal(call) => self.retry_last_renewal(engine, call),
            RpcKind::Checkout { .. } | RpcKind::Renew { .. } => {}
        }
    }

    /// Until when the engine may use the units that an answer grants, on the engine's own clock.
    fn license_deadline(&self, engine: EngineIndex, sent: Moment, valid_for_ms: u64) -> Moment {
        let from = if self.mutation == Some(Mutation::EngineCountsFromAnswer) {
            self.engine_moment(engine)
        } else {
            sent
        };
        // Every SDK subtracts this drift, whatever the timings of the cluster are.
        from + shorten_for_drift(valid_for_ms, ENGINE_DRIFT_PPM)
    }

    fn on_granted(
        &mut self,
        engine: EngineIndex,

        rpc: &EngineRpc,
        request: RequestId,
        receipt: Vec<u8>,
        valid_for_ms: u64,
    ) {
        let moment = self.engine_moment(engine);
        let valid_until = self.license_deadline(engine, rpc.sent, valid_for_ms);
        self.record_grant_arrived(&receipt);
        // A grant with most of its TTL left can't expire in transit, unless a fault delayed it.
        let is_fresh = valid_for_ms > self.plan.timings.checkout_ttl_ms / 2;
        let has_expired = valid_until <= moment && rpc.delivery == DeliveryOutcome::Delivered;
        if is_fresh && has_expired && self.was_ready_since(rpc.machine, rpc.sent_at) {
            self.record_violation(format!("engine {engine} got a grant that had already expired"));
        }
        match &self.engines[engine].stage {
            // The engine waits for this grant, and it is still valid.
            EngineStage::Requesting(attempt)
                if attempt.item.request == request
                    && (attempt.rpc_id == Some(rpc.id) || rpc.has_timed_out)
                    && moment < valid_until =>
            {
                let requested = attempt.item.lines.clone();
                self.become_licensed(engine, rpc, requested, receipt, valid_until);
            }
            // This answer is too late. Another attempt is in progress, and will get the same
            // answer.
            EngineStage::Requesting(attempt)
                if attempt.item.request == request
                    && attempt.rpc_id.is_some_and(|current| current != rpc.id) =>
            {
                self.event_counts.count("late grant of a request that is being retried");
            }
            // The engine uses this checkout already. A check-in would end it, wherever it runs by
            // now.
            EngineStage::Licensed(licensed)
                if licensed.content.checkout == self.read_receipt(&receipt).checkout => {}
            // The engine can't use this grant. It usually checks it in, but sometimes abandons it.
            EngineStage::Idle { .. } | EngineStage::Requesting(_) | EngineStage::Licensed(_) => {
                self.event_counts.count("grant given back");
                if let EngineStage::Requesting(attempt) = &mut self.engines[engine].stage
                    && attempt.rpc_id == Some(rpc.id)
                {
                    attempt.rpc_id = None;
                    // A retry with the same id would get the same grant.
                    attempt.item.request = RequestId(self.rng.bytes16());
                }
                if self.rng.chance_per_mille(200) {
                    self.final_check.grant_abandoned_at = self.now;
                } else {
                    self.check_in(engine, receipt, rpc.node);
                }
            }
        }
    }

    /// Starts a call of random length under a granted checkout.
    fn become_licensed(
        &mut self,
        engine: EngineIndex,
        rpc: &EngineRpc,
        requested: Vec<FeatureUnits>,
        receipt: Vec<u8>,
        valid_until: Moment,
    ) {
        let lease = self.plan.timings.lease_ms * MS;
        let content = self.read_receipt(&receipt);
        let max_leases = if self.plan.profile == FaultProfile::LongPartitions { 16 } else { 8 };
        let is_short =
            self.plan.is_dense && !self.plan.targets_returns && self.rng.chance_per_mille(600);
        let duration = self.rng.between(lease / 4, if is_short { 1 } else { max_leases } * lease);
        let ends_at = if self.is_healed { FOREVER } else { self.now + duration };
        let (id, lines) = (content.checkout, &content.lines);
        self.trace(|| format!("engine {engine} holds {id:?} with {lines:?} until {ends_at}"));
        let (renew_at, is_late) = self.next_renewal_at(engine, rpc.sent, valid_until);
        self.engines[engine].stage = EngineStage::Licensed(LicensedCall {
            requested,
            receipt,
            earlier_receipts: Vec::new(),
            is_unbroken: false,
            content,
            node: rpc.node,
            machine: rpc.machine,
            renewed_at: self.now,
            planned_return: None,
            sent: rpc.sent,
            valid_until,
            valid_until_true: self.engines[engine].clock.true_time_of(valid_until, self.now),
            renew_at,
            is_late,
            rpc_id: None,
            ends_at,
            failed_renewals: Vec::new(),
        });
        self.event_counts.count("call begun");
        self.choose_next_node(engine);
        self.check_units();
    }

    /// Whether a later renewal of the same receipt has succeeded. Its deadline would not hold for a
    /// receipt in this one's answer.
    fn is_overtaken(&self, engine: EngineIndex, rpc: &EngineRpc, sent_receipt: &[u8]) -> bool {
        matches!(&self.engines[engine].stage, EngineStage::Licensed(licensed)
            if licensed.receipt == sent_receipt && rpc.sent < licensed.sent)
    }

    /// Handles a successful renewal of the receipt `sent_receipt`. `new_receipt` replaces it, if
    /// the node has issued a new one. If the call is over by now, the engine checks that one in.
    fn on_renewed(
        &mut self,
        engine: EngineIndex,

        rpc: &EngineRpc,
        sent_receipt: &[u8],
        new_receipt: Option<Vec<u8>>,
        valid_for_ms: u64,
    ) {
        self.revive(engine, sent_receipt);
        let moment = self.engine_moment(engine);
        let new_deadline = self.license_deadline(engine, rpc.sent, valid_for_ms);
        let (renew_at, is_late) = match &self.engines[engine].stage {
            EngineStage::Licensed(licensed) => {
                let until = licensed.valid_until.max(new_deadline);
                self.next_renewal_at(engine, licensed.sent.max(rpc.sent), until)
            }
            EngineStage::Idle { .. } | EngineStage::Requesting(_) => (moment, false),
        };
        let new_content = new_receipt.as_ref().map(|receipt| self.read_receipt(receipt));
        self.plan_return(engine, rpc);
        if new_receipt.is_some() && self.is_overtaken(engine, rpc, sent_receipt) {
            return self.event_counts.count("late renewal that a later one has overtaken");
        }
        let state = &mut self.engines[engine];
        match &mut state.stage {
            EngineStage::Licensed(licensed)
                if licensed.receipt == sent_receipt && moment < licensed.valid_until =>
            {
                if licensed.rpc_id == Some(rpc.id) || rpc.has_timed_out {
                    licensed.rpc_id = None;
                }
                if let Some((new_receipt, content)) = new_receipt.zip(new_content) {
                    licensed.content = content;
                    licensed
                        .earlier_receipts
                        .push(std::mem::replace(&mut licensed.receipt, new_receipt));
                    licensed.is_unbroken = true;
                    self.event_counts.count("checkout moved with its engine");
                }
                (licensed.node, licensed.machine) = (rpc.node, rpc.machine);
                licensed.renewed_at = self.cluster.now;
                // Responses may arrive out of order, so these times only move forward.
                licensed.sent = licensed.sent.max(rpc.sent);
                licensed.valid_until = licensed.valid_until.max(new_deadline);
                licensed.valid_until_true =
                    state.clock.true_time_of(licensed.valid_until, self.cluster.now);
                licensed.renew_at = renew_at;
                licensed.is_late = is_late;
                licensed.failed_renewals.clear();
                self.event_counts.count("renewed");
                self.choose_next_node(engine);
                self.record_renewed_call(engine);
                self.check_units();
            }
            // The checkout has moved on since. A check-in with this answer's receipt would end it.
            EngineStage::Licensed(licensed)
                if licensed.earlier_receipts.iter().any(|earlier| earlier == sent_receipt) =>
            {
                licensed.rpc_id = licensed.rpc_id.filter(|current| *current != rpc.id);
                self.event_counts.count("late renewal of a checkout that has moved on");
            }
            EngineStage::Idle { .. } | EngineStage::Requesting(_) | EngineStage::Licensed(_) => {
                self.event_counts.count("late renewal, nothing extended");
                if let Some(new_receipt) = new_receipt {
                    self.check_in(engine, new_receipt, rpc.node);
                }
            }
        }
    }

    /// Under the mutation `EngineResurrects`, a late answer makes the engine use a lapsed checkout
    /// again.
    fn revive(&mut self, engine: EngineIndex, sent_receipt: &[u8]) {
        let moment = self.engine_moment(engine);
        let state = &mut self.engines[engine];
        if let Some(mut licensed) =
            state.lapsed.take().filter(|licensed| licensed.receipt == sent_receipt)
        {
            licensed.valid_until = moment + 1;
            licensed.rpc_id = None;
            state.stage = EngineStage::Licensed(licensed);
        }
    }

    /// Retries at the next node, with a new request id, if only this node can't grant now. Any
    /// other denial is final.
    fn on_checkout_denied(&mut self, engine: EngineIndex, rpc: &EngineRpc, denial: &Denial) {
        let moment = self.engine_moment(engine);
        let request = RequestId(self.rng.bytes16());
        let next_node = self.engines[engine].node_after(rpc.node, moment);
        let EngineStage::Requesting(attempt) = &mut self.engines[engine].stage else { return };
        if attempt.rpc_id != Some(rpc.id) {
            return;
        }
        attempt.rpc_id = None;
        match denial.reason {
            DenialKind::CutOff
            | DenialKind::Draining
            | DenialKind::Quarantined
            | DenialKind::NotReady => {
                attempt.item.request = request;
                attempt.node = next_node;
                attempt.try_at = moment + RETRY_DELAY_MS;
            }
            DenialKind::Exhausted
            | DenialKind::Quota
            | DenialKind::NoEntitlement
            | DenialKind::NotEntitled
            | DenialKind::ContractEnded
            | DenialKind::MaintenanceEnded
            | DenialKind::ContactLapsed
            | DenialKind::ReceiptInvalid
            | DenialKind::ReceiptExpired
            | DenialKind::RequestReused
            | DenialKind::BadRequest => self.become_idle(engine),
        }
    }

    /// Retries at the next node, unless the checkout has expired.
    fn on_renewal_denied(&mut self, engine: EngineIndex, rpc: &EngineRpc, denial: &Denial) {
        let moment = self.engine_moment(engine);
        let next_node = self.engines[engine].node_after(rpc.node, moment);
        let EngineStage::Licensed(licensed) = &mut self.engines[engine].stage else { return };
        if licensed.rpc_id != Some(rpc.id) {
            return;
        }
        licensed.rpc_id = None;
        if denial.reason == DenialKind::ReceiptExpired {
            self.lapse(engine, LapseCause::ToldItHasEnded);
            return;
        }
        licensed.node = next_node;
        licensed.renew_at = moment + RETRY_DELAY_MS;
    }

    /// Handles a request to a machine without a process. Usually the connection is refused.
    /// Otherwise the request times out.
    pub(crate) fn refuse_connection(
        &mut self,
        engine: EngineIndex,
        rpc_id: RpcId,
        from: MachineIndex,
    ) {
        if self.rng.chance_per_mille(700) {
            self.send_to_engine(from, engine, rpc_id, SimEngineResponse::Refused);
        }
    }

    /// When the engine sends the next renewal, and whether that is later than after a third of the
    /// lifetime. A correct engine renews after a third.
    fn next_renewal_at(
        &mut self,
        engine: EngineIndex,
        sent: Moment,
        valid_until: Moment,
    ) -> (Moment, bool) {
        let lifetime_ms = valid_until.since(sent);
        if self.engines[engine].renews_late && !self.is_healed {
            self.event_counts.count("fault engine renewed late");
            return (sent + lifetime_ms * self.rng.between(60, 101) / 100, true);
        }
        (sent + lifetime_ms / 3, false)
    }

    /// Prepares an engine for the final check: it makes no new checkouts. Half of the engines keep
    /// their call running, and the others end it within a second, or a lifetime if faults stay.
    pub(crate) fn wind_down_engine(&mut self, engine: EngineIndex) {
        self.engines[engine].is_done = true;
        let has_outsiders = !self.outsiders.is_empty();
        let is_licensed = matches!(self.engines[engine].stage, EngineStage::Licensed(_));
        if self.is_sdk_line(engine) && !(has_outsiders && is_licensed) {
            // The SDK would move running calls back to its own site while the final check counts.
            return self.end_sdk_call(engine);
        }
        let keeps_running = self.rng.chance_per_mille(500);
        let longest =
            if has_outsiders { self.plan.timings.checkout_ttl_ms * MS } else { 1_000 * MS };
        let ends_at = if keeps_running { FOREVER } else { self.now + self.rng.below(longest) };
        match &mut self.engines[engine].stage {
            EngineStage::Licensed(licensed) => licensed.ends_at = ends_at,
            EngineStage::Idle { .. } | EngineStage::Requesting(_) => {}
        }
        self.set_engine_wake(engine);
    }
}
