//! How an engine handles the answer to a request, or the end of its wait for one.

use std::collections::BTreeMap;

use leasehold_core::grantor::message::{Denial, DenialKind};
use leasehold_core::id::{PoolId, RequestId};
use leasehold_core::time::{ENGINE_DRIFT_PPM, Moment, shorten_for_drift};

use crate::clock::{MS, TrueTime};
use crate::engine::{CallKind, EngineCall, EngineStage, LicensedCall};
use crate::event::{CallId, EngineIndex, SimEngineResponse};
use crate::mutation::Mutation;
use crate::network::DeliveryOutcome;
use crate::plan::FaultProfile;
use crate::trace::debug_line;
use crate::world::SimWorld;

/// The pause before the next attempt, if a node denied the request or no process was listening.
const RETRY_DELAY_MS: u64 = 60;
const NO_ANSWER: &str = "no answer";
const CONNECTION_REFUSED: &str = "nobody there";
/// The end of a call that lasts until the end of the run.
const FOREVER: TrueTime = TrueTime::MAX / 2;

impl SimWorld {
    pub(crate) fn on_engine_timeout(&mut self, engine: EngineIndex, call: CallId) {
        let takes_late_answers = self.engines[engine].accepts_late_responses;
        let Some(ended) = self.engines[engine].calls.get_mut(&call) else { return };
        if ended.has_timed_out {
            return;
        }
        ended.has_timed_out = true;
        let ended = ended.clone();
        if !takes_late_answers {
            self.engines[engine].calls.remove(&call);
        }
        self.on_request_failed(engine, call, &ended, NO_ANSWER);
        self.set_engine_wake(engine);
    }

    pub(crate) fn on_engine_response(
        &mut self,
        engine: EngineIndex,
        call: CallId,
        reply: SimEngineResponse,
    ) {
        // A request may be answered twice. The first answer removes it, and the second one is
        // ignored.
        let Some(ended) = self.engines[engine].calls.remove(&call) else {
            self.record_abandoned_grant(&reply);
            return;
        };
        self.trace(|| format!("engine {engine} hears on call {call}: {}", debug_line(&reply)));
        match (&ended.kind, reply) {
            (_, SimEngineResponse::Refused) => {
                self.on_request_failed(engine, call, &ended, CONNECTION_REFUSED)
            }
            (
                CallKind::Checkout { request },
                SimEngineResponse::Granted { receipt, valid_for_ms },
            ) => {
                self.on_granted(engine, call, &ended, *request, receipt, valid_for_ms);
            }
            (
                CallKind::Renew { receipt: shown },
                SimEngineResponse::Renewed { receipt, valid_for_ms },
            ) => {
                self.on_renewed(engine, call, &ended, shown, receipt, valid_for_ms);
            }
            (CallKind::Checkout { .. }, SimEngineResponse::Denied(denial)) => {
                if denial.reason == DenialKind::Exhausted {
                    self.check_exhausted_denial(engine, call, &ended);
                }
                self.on_checkout_denied(engine, call, ended.node, &denial);
            }
            (CallKind::Renew { .. }, SimEngineResponse::Denied(denial)) => {
                self.check_current_renewal_failure(engine, call, &ended, denial.reason.as_str());
                self.on_renewal_denied(engine, call, ended.node, &denial);
            }
            (CallKind::Checkin { .. }, SimEngineResponse::Denied(denial))
                if denial.retry_after_ms > 0 =>
            {
                self.on_request_failed(engine, call, &ended, "not now");
            }
            (
                CallKind::Checkout { .. } | CallKind::Renew { .. } | CallKind::Checkin { .. },
                SimEngineResponse::Granted { .. }
                | SimEngineResponse::Renewed { .. }
                | SimEngineResponse::Accepted
                | SimEngineResponse::Denied(_),
            ) => {}
        }
        self.set_engine_wake(engine);
    }

    /// Notes a grant that no engine uses or gives back. Its units stay in use until it has expired.
    fn record_abandoned_grant(&mut self, reply: &SimEngineResponse) {
        if matches!(reply, SimEngineResponse::Granted { .. }) {
            self.grant_abandoned_at = self.now;
        }
    }

    /// If this was the renewal that the engine needed, checks that a fault explains its failure.
    fn check_current_renewal_failure(
        &mut self,
        engine: EngineIndex,
        call: CallId,
        at: &EngineCall,
        said: &str,
    ) {
        let moment = self.engine_moment(engine);
        if let EngineStage::Licensed(held) = &self.engines[engine].stage
            && held.call == Some(call)
            && moment < held.valid_until
        {
            self.check_failed_renewal(engine, at, said);
        }
    }

    fn on_request_failed(
        &mut self,
        engine: EngineIndex,
        call: CallId,
        ended: &EngineCall,
        why: &str,
    ) {
        let moment = self.engine_moment(engine);
        self.check_current_renewal_failure(engine, call, ended, why);
        if why == NO_ANSWER || why == CONNECTION_REFUSED {
            self.engines[engine].avoid(ended.node, moment);
        }
        let next = self.engines[engine].node_after(ended.node, moment);
        let is_loyal = self.rng.chance(500);
        match &mut self.engines[engine].stage {
            EngineStage::Requesting(asking) if asking.call == Some(call) => {
                asking.call = None;
                if is_loyal {
                    self.usage_counts.count("fault checkout asked for again at the same node");
                } else {
                    self.usage_counts.count("fault checkout asked for again at another node");
                    asking.node = next;
                }
                asking.try_at = moment + RETRY_DELAY_MS;
            }
            EngineStage::Licensed(held) if held.call == Some(call) => {
                held.call = None;
                held.node = next;
                held.renew_at = moment + RETRY_DELAY_MS;
            }
            EngineStage::Idle { .. } | EngineStage::Requesting(_) | EngineStage::Licensed(_) => {}
        }
        if let CallKind::Checkin { receipt, tries } = &ended.kind {
            self.check_in(engine, receipt.clone(), next, tries + 1);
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
        call: CallId,
        ended: &EngineCall,
        request: RequestId,
        receipt: Vec<u8>,
        valid_for_ms: u64,
    ) {
        let moment = self.engine_moment(engine);
        let valid_until = self.license_deadline(engine, ended.sent, valid_for_ms);
        let is_fresh = valid_for_ms > self.plan.timings.checkout_ttl_ms / 2;
        let is_late = valid_until <= moment && ended.delivery == DeliveryOutcome::Delivered;
        if is_fresh && is_late && self.unready_reason_since(ended.machine, ended.sent_at).is_none()
        {
            self.record_violation(format!("engine {engine} got a grant that had already expired"));
        }
        match &self.engines[engine].stage {
            EngineStage::Requesting(asking)
                if asking.item.request == request
                    && (asking.call == Some(call) || ended.has_timed_out)
                    && moment < valid_until =>
            {
                self.become_licensed(engine, ended, receipt, valid_until);
            }
            // This answer is too late. Another attempt is in progress, and will get the same
            // answer.
            EngineStage::Requesting(asking)
                if asking.item.request == request
                    && asking.call.is_some_and(|current| current != call) =>
            {
                self.usage_counts.count("late grant of a request that is asked for again");
            }
            // The engine uses this checkout already. A check-in would end it, wherever it runs by
            // now.
            EngineStage::Licensed(held)
                if held.receipt == receipt || held.earlier_receipts.contains(&receipt) => {}
            EngineStage::Idle { .. } | EngineStage::Requesting(_) | EngineStage::Licensed(_) => {
                self.usage_counts.count("grant given back");
                if let EngineStage::Requesting(asking) = &mut self.engines[engine].stage
                    && asking.call == Some(call)
                {
                    asking.call = None;
                    asking.item.request = RequestId(self.rng.bytes16());
                }
                if self.rng.chance(200) {
                    self.grant_abandoned_at = self.now;
                } else {
                    self.check_in(engine, receipt, ended.node, 0);
                }
            }
        }
    }

    fn become_licensed(
        &mut self,
        engine: EngineIndex,
        ended: &EngineCall,
        receipt: Vec<u8>,
        valid_until: Moment,
    ) {
        let lease = self.plan.timings.lease_ms * MS;
        let units = self.receipt_units(&receipt);
        let longest = if self.plan.profile == FaultProfile::LongPartitions { 16 } else { 8 };
        let lasts = self.rng.between(lease / 4, longest * lease);
        let ends_at = if self.is_healed { FOREVER } else { self.now + lasts };
        self.trace(|| format!("engine {engine} holds {units:?} until {ends_at}"));
        let (try_at, is_late) = self.next_renewal_at(engine, ended.sent, valid_until);
        self.engines[engine].stage = EngineStage::Licensed(LicensedCall {
            receipt,
            earlier_receipts: Vec::new(),
            units,
            node: ended.node,
            sent: ended.sent,
            valid_until,
            valid_until_true: self.engines[engine].clock.true_time_of(valid_until, self.now),
            renew_at: try_at,
            is_late,
            call: None,
            ends_at,
            failed_renewals: Vec::new(),
        });
        self.usage_counts.count("call begun");
        self.check_units();
    }

    pub(crate) fn receipt_units(&self, receipt: &[u8]) -> BTreeMap<PoolId, u64> {
        let mut units = BTreeMap::new();
        if let Ok(receipt) = self.receipt_keys.open(receipt) {
            for line in receipt.lines.iter() {
                *units.entry(line.pool).or_default() += line.units.get();
            }
        }
        units
    }

    fn on_renewed(
        &mut self,
        engine: EngineIndex,
        call: CallId,
        ended: &EngineCall,
        shown: &[u8],
        receipt: Option<Vec<u8>>,
        valid_for_ms: u64,
    ) {
        self.revive(engine, shown);
        let moment = self.engine_moment(engine);
        let promised = self.license_deadline(engine, ended.sent, valid_for_ms);
        let units = receipt.as_ref().map(|receipt| self.receipt_units(receipt));
        let node = ended.node;
        let (try_at, is_late) = match &self.engines[engine].stage {
            EngineStage::Licensed(held) => {
                let (sent, until) = (held.sent.max(ended.sent), held.valid_until.max(promised));
                self.next_renewal_at(engine, sent, until)
            }
            EngineStage::Idle { .. } | EngineStage::Requesting(_) => (moment, false),
        };
        let extended = &mut self.engines[engine];
        match &mut extended.stage {
            EngineStage::Licensed(held) if held.receipt == shown && moment < held.valid_until => {
                if held.call == Some(call) || ended.has_timed_out {
                    held.call = None;
                }
                if let (Some(receipt), Some(units)) = (receipt, units) {
                    held.earlier_receipts.push(std::mem::replace(&mut held.receipt, receipt));
                    held.units = units;
                    self.usage_counts.count("checkout moved with its engine");
                }
                held.node = node;
                held.sent = held.sent.max(ended.sent);
                held.valid_until = held.valid_until.max(promised);
                held.valid_until_true = extended.clock.true_time_of(held.valid_until, self.now);
                (held.renew_at, held.is_late) = (try_at, is_late);
                held.failed_renewals.clear();
                self.usage_counts.count("renewed");
                self.check_units();
            }
            // The checkout has moved on since. A check-in with this answer's receipt would end it.
            EngineStage::Licensed(held)
                if held.earlier_receipts.iter().any(|earlier| earlier == shown) =>
            {
                held.call = held.call.filter(|current| *current != call);
                self.usage_counts.count("late renewal of a checkout that has moved on");
            }
            EngineStage::Idle { .. } | EngineStage::Requesting(_) | EngineStage::Licensed(_) => {
                self.usage_counts.count("late renewal, nothing extended");
                if let Some(receipt) = receipt {
                    self.check_in(engine, receipt, node, 0);
                }
            }
        }
    }

    /// Under the mutation `EngineResurrects`, a late answer makes the engine use a lapsed checkout
    /// again.
    fn revive(&mut self, engine: EngineIndex, shown: &[u8]) {
        let moment = self.engine_moment(engine);
        let revived = &mut self.engines[engine];
        if let Some(mut held) = revived.lapsed.take().filter(|held| held.receipt == shown) {
            held.valid_until = moment + 1;
            held.call = None;
            revived.stage = EngineStage::Licensed(held);
        }
    }

    fn on_checkout_denied(
        &mut self,
        engine: EngineIndex,
        call: CallId,
        node: usize,
        denial: &Denial,
    ) {
        let moment = self.engine_moment(engine);
        let request = RequestId(self.rng.bytes16());
        let next = self.engines[engine].node_after(node, moment);
        let EngineStage::Requesting(asking) = &mut self.engines[engine].stage else { return };
        if asking.call != Some(call) {
            return;
        }
        asking.call = None;
        match denial.reason {
            DenialKind::CutOff
            | DenialKind::Draining
            | DenialKind::Quarantined
            | DenialKind::NotReady => {
                asking.item.request = request;
                asking.node = next;
                asking.try_at = moment + RETRY_DELAY_MS;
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

    fn on_renewal_denied(
        &mut self,
        engine: EngineIndex,
        call: CallId,
        node: usize,
        denial: &Denial,
    ) {
        let moment = self.engine_moment(engine);
        let next = self.engines[engine].node_after(node, moment);
        let EngineStage::Licensed(held) = &mut self.engines[engine].stage else { return };
        if held.call != Some(call) {
            return;
        }
        held.call = None;
        if denial.reason == DenialKind::ReceiptExpired {
            self.lapse(engine, "told that it has ended");
            return;
        }
        held.node = next;
        held.renew_at = moment + RETRY_DELAY_MS;
    }

    pub(crate) fn refuse_connection(&mut self, engine: EngineIndex, call: CallId, from: usize) {
        if self.rng.chance(700) {
            self.send_to_engine(from, engine, call, SimEngineResponse::Refused);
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
        let span_ms = valid_until.since(sent);
        if self.engines[engine].renews_late && !self.is_healed {
            self.usage_counts.count("fault engine renewed late");
            return (sent + span_ms * self.rng.between(60, 101) / 100, true);
        }
        (sent + span_ms / 3, false)
    }

    /// The engine makes no new checkouts from now on. Half of the engines keep the checkout that
    /// they have.
    pub(crate) fn wind_down_engine(&mut self, engine: EngineIndex) {
        self.engines[engine].is_done = true;
        let goes_on = self.rng.chance(500);
        let ends_at = if goes_on { FOREVER } else { self.now + self.rng.below(1_000 * MS) };
        match &mut self.engines[engine].stage {
            EngineStage::Licensed(held) => held.ends_at = ends_at,
            EngineStage::Idle { .. } | EngineStage::Requesting(_) => {}
        }
        self.set_engine_wake(engine);
    }
}
