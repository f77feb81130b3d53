//! What the grantor writes into its [activity log](leasehold_messages::activity): the units that calls use, and
//! the calls that licensing has failed. No promise of safety rests on it: only soft caps go by these counts.
//!
//! Units are *in use* while a call may use them at this node. The grantor holds more than that back
//! for safety: the old units of a call that has switched sets or nodes, and those of a checkout
//! that has expired on the engine's clock but not yet on this one.

use std::sync::Arc;

use leasehold_ledger::id::{CheckoutId, NodeId, ProcessId, RequestId, TenantId};
use leasehold_ledger::time::{Moment, Now};
use leasehold_messages::activity::{
    Activity, ActivityPage, ActivityRequest, CallFailure, CallRecord, Evidence,
    GRANT_TIME_PRECISION_MS, LeftCall, MovedCall, NodeStanding, SURPLUS_GRANT_MS, StaleCopy,
};
use leasehold_messages::{Denial, DenialKind, FeatureUnits};

use crate::activity::Repeat;
use crate::calls::Calls;
use crate::calls::call::CheckoutOrigin;
use crate::calls::transitions::CallState;
use crate::lease::catalog::CatalogCache;
use crate::lease::granting_right::GrantingRight;
use crate::observations::Observations;
use crate::receipt::{ReceiptLine, ReceiptLines};
use crate::{Bearer, EngineSlot, Grantor};

/// If a tick is later than a heartbeat's interval plus this time, the process has stood still.
const MAX_TICK_DELAY_MS: u64 = 2_000;
/// A stop lists at most so many calls, because they become part of the recorder's checkpoint.
const MAX_LEFT_CALLS: usize = 10_000;

/// A failure that the grantor has not seen in a request of its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReportedFailure {
    /// The engine has given up a checkout. `reason` is the last denial, if there was one.
    GaveUp { request: RequestId, lines: Vec<FeatureUnits>, reason: Option<DenialKind>, age_ms: u64 },
    /// A license has lapsed, and the engine asks for a new one under the id `replacement`.
    Lapsed { receipt: Vec<u8>, replacement: RequestId, reason: Option<DenialKind>, age_ms: u64 },
    /// The node could not parse a checkout, and has denied it.
    Malformed { request: RequestId },
    /// The engine had more failures than it could keep.
    Omitted,
}

impl Grantor {
    /// Answers the leader's poll.
    pub fn read_activity(
        &mut self,
        now: Now,
        process: ProcessId,
        mut request: ActivityRequest,
    ) -> ActivityPage {
        self.observed.doubt_abandoned_calls(&self.catalog, now.steady, &request.verdicts);
        request.verdicts.drain(..).for_each(|call| self.observed.recent_calls.add_verdict(call));
        request.stale_copies.iter().for_each(|copy| self.mark_stale_copy(now.steady, *copy));
        self.observe_standing(now);
        let served_before_restart = self.unlimited.autonomy.served_before_restart.clone();
        ActivityPage {
            served_before_restart,
            ..self.observed.activity.read(now.steady, process, &request)
        }
    }

    /// The last denied callers and lost calls that this node knows of.
    #[must_use]
    pub fn recent_calls(&self) -> Vec<Arc<CallRecord>> {
        self.observed.recent_calls.iter().cloned().collect()
    }

    pub fn record_failure(&mut self, now: Now, engine: EngineSlot, failure: ReportedFailure) {
        match failure {
            ReportedFailure::GaveUp { request, lines, reason, age_ms } => {
                let call =
                    self.observed.new_call(now, CallFailure::Denied, request.into(), engine, lines);
                let unix_ms = call.unix_ms.saturating_sub_unsigned(age_ms);
                // A report has only the reason, but its denial has the tenant, the cause and the figures.
                let call = match self.observed.recent_calls.get(call.failure, call.key) {
                    Some(denied) if denied.reason == reason => {
                        CallRecord { outcome: call.outcome, ..CallRecord::clone(denied) }
                    }
                    denied => CallRecord {
                        tenant: denied.map_or(call.tenant, |denied| denied.tenant),
                        cause: reason.and_then(DenialKind::cause),
                        ..call
                    },
                };
                let call = CallRecord { reason, unix_ms, denial_count: 0, ..call };
                self.observed.log_failure(now, call, Evidence::Reported { age_ms });
            }
            ReportedFailure::Lapsed { receipt, replacement, reason, age_ms } => {
                self.observed
                    .activity
                    .push(now.steady, Activity::Replacement { request: replacement.into() });
                // Any client may name any receipt here, because that changes no checkout.
                let Ok(receipt) = self.catalog.receipt_keys.open(&receipt) else { return };
                let call = self.observed.lost_call_of(&self.catalog, now, engine, &receipt);
                let unix_ms = call.unix_ms.saturating_sub_unsigned(age_ms);
                let eviction = self.eviction_denial(now.steady, engine, &receipt);
                let rule = eviction
                    .filter(|denial| Some(denial.reason) == reason)
                    .and_then(|denial| denial.rule);
                let call = CallRecord { reason, unix_ms, rule, ..call };
                self.observed.log_failure(now, call, Evidence::Reported { age_ms });
            }
            ReportedFailure::Omitted => self.observed.mark_counts_uncertain(now.steady),
            ReportedFailure::Malformed { request } => {
                let is_optional = false;
                self.record_denial(
                    now,
                    engine,
                    request,
                    Vec::new(),
                    is_optional,
                    &DenialKind::BadRequest.into(),
                );
            }
        }
    }

    pub(crate) fn observe_standing(&mut self, now: Now) {
        let right = self.granting_right(now);
        let has_right = !matches!(right, GrantingRight::Denied(_));
        self.lapsed_calls.observe(now.steady, has_right);
        let standing = NodeStanding {
            is_serving: has_right && !self.is_draining && self.catalog.directory.grants_anything(),
            is_leased: right == GrantingRight::Leased,
        };
        let expires_at = now.steady + self.catalog.timings().heartbeat_ms + MAX_TICK_DELAY_MS;
        self.observed.activity.confirm_standing(now.steady, standing, expires_at);
    }

    /// Tells the leader which calls outlive this process, so that its numbers stay exact.
    pub(crate) fn observe_stop(&mut self, now: Now) {
        let is_leased = self.granting_right(now) == GrantingRight::Leased;
        let Some(epoch) = self.lease.epoch().filter(|_| is_leased) else {
            return;
        };
        let in_use = self.calls.iter().filter(|(_, checkout)| checkout.is_in_use);
        let calls = in_use.take(MAX_LEFT_CALLS + 1).map(|(call, checkout)| LeftCall {
            key: call.id.into(),
            tenant: checkout.origin.tag.tenant,
            units: checkout
                .lines
                .iter()
                .map(|line| (line.pool.whole(), line.units.get()))
                .collect(),
            left_ms: checkout.in_use_until().since(now.steady),
        });
        let calls = Some(Vec::from_iter(calls)).filter(|calls| calls.len() <= MAX_LEFT_CALLS);
        self.observed.activity.record_stop(now.steady, epoch, calls);
    }

    /// Logs that a moving checkout continues here. Its former node may have failed, so the bill for burst units also
    /// needs to know since when the call has run.
    pub(crate) fn observe_takeover(&mut self, now: Moment, checkout: CheckoutId) {
        let Some(moved) = self.calls.move_of(checkout) else { return };
        let from = moved.receipt.node;
        self.observed.activity.push(now, Activity::TakenOver { checkout, from });
        if !self.catalog.directory.has_burst_sets() {
            return;
        }
        let renewed_ago_ms = now.since(moved.started_at) + moved.age_ms;
        let call_age_ms = self
            .tenants
            .ledger_clock
            .read(now)
            .and_then(|clock_ms| moved.receipt.tag.age_ms(clock_ms));
        let call = MovedCall {
            key: checkout.into(),
            from,
            units: moved
                .receipt
                .lines
                .iter()
                .map(|line| (line.pool.whole(), line.units.get()))
                .collect(),
            began_ago_ms: renewed_ago_ms.max(call_age_ms.unwrap_or(0)),
            ended_ago_ms: if moved.has_call_ended {
                renewed_ago_ms.saturating_sub(moved.uncounted_ms)
            } else {
                // An engine checks in only after its renewal is answered, so the call may have ended since.
                now.since(moved.started_at)
            },
        };
        self.observed.activity.push(now, Activity::RanElsewhere(Box::new(call)));
    }

    pub(crate) fn add_in_use(&mut self, now: Moment, tenant: TenantId, lines: &[ReceiptLine]) {
        self.tenants.in_use.add(tenant, lines);
        for line in lines {
            let add = |units: u64| units.saturating_add(line.units.get());
            let in_use = self.observed.activity.change_in_use(now, line.pool.whole(), add);
            self.observed.peaks.record(now, line.pool.whole(), in_use);
        }
    }

    pub(crate) fn subtract_in_use(&mut self, now: Moment, tenant: TenantId, lines: &[ReceiptLine]) {
        self.tenants.in_use.subtract(tenant, lines);
        for line in lines {
            let subtract = |units: u64| units.saturating_sub(line.units.get());
            self.observed.activity.change_in_use(now, line.pool.whole(), subtract);
        }
    }

    /// Counts a running checkout as in use, unless it is already.
    pub(crate) fn start_counting(&mut self, now: Moment, id: CheckoutId) {
        let Some(checkout) = self.calls.checkout_mut(id) else { return };
        if !std::mem::replace(&mut checkout.is_in_use, true) {
            let lines = checkout.lines.clone();
            let tenant = checkout.origin.tag.tenant;
            self.add_in_use(now, tenant, &lines);
        }
    }

    /// From now on, the checkout's units are only held back.
    pub(crate) fn stop_counting(&mut self, now: Moment, id: CheckoutId) {
        let Some(checkout) = self.calls.checkout_mut(id) else { return };
        if std::mem::take(&mut checkout.is_in_use) {
            let lines = checkout.lines.clone();
            let tenant = checkout.origin.tag.tenant;
            self.subtract_in_use(now, tenant, &lines);
        }
        self.calls.unmark_stale_copy(id);
    }

    /// Gives a running checkout other units, which count in place of its old ones.
    pub(crate) fn replace_counted_lines(
        &mut self,
        now: Moment,
        id: CheckoutId,
        lines: ReceiptLines,
    ) {
        self.stop_counting(now, id);
        // The old and the new lines may count toward different caps.
        self.tenants.review_permits_of(&self.catalog, &self.calls, now, id);
        self.calls.change_holder(id, |checkout| checkout.lines = lines);
        self.tenants.review_permits_of(&self.catalog, &self.calls, now, id);
        self.start_counting(now, id);
    }

    /// Stops counting a checkout that has continued at another node. If the engine has renewed it here
    /// since, it never got that node's answer, and the stale copy is there.
    fn mark_stale_copy(&mut self, now: Moment, copy: StaleCopy) {
        let StaleCopy { checkout: id, continued_at, ago_ms } = copy;
        let Some(checkout) = self.calls.running(id) else { return };
        // An engine that another node has denied may be back here within a millisecond.
        let repeated_at = self.calls.grant_repeated_at(id);
        if repeated_at
            .is_some_and(|at| now.since(at) <= ago_ms.saturating_add(GRANT_TIME_PRECISION_MS))
        {
            return;
        }
        if now.since(checkout.renewed_at) > ago_ms {
            self.stop_counting(now, id);
            self.calls.mark_stale_copy(id, continued_at);
        } else {
            self.observed.record_stale_copy(now, id, continued_at);
        }
    }

    /// Counts a checkout again whose engine has missed the grant, asked other nodes, and come back.
    pub(crate) fn count_repeated_grant(&mut self, now: Moment, request: RequestId) {
        let running = self.calls.by_request(request).filter(|(call, checkout)| {
            call.state() == CallState::Running && now < checkout.in_use_until()
        });
        let Some(id) = running.map(|(call, _)| call.id) else { return };
        self.calls.repeat_grant(id, now);
        if self.calls.unmark_stale_copy(id).is_some() {
            self.start_counting(now, id);
        }
    }

    /// Counts a checkout again, because its engine has renewed it. `receipt_node` is another node
    /// that has served the engine in between.
    pub(crate) fn count_renewed(
        &mut self,
        now: Moment,
        id: CheckoutId,
        receipt_node: Option<NodeId>,
    ) {
        self.start_counting(now, id);
        if let Some(other) = self.calls.unmark_stale_copy(id).or(receipt_node) {
            self.observed.record_stale_copy(now, id, other);
        }
    }

    pub(crate) fn record_denial(
        &mut self,
        now: Now,
        engine: EngineSlot,
        request: RequestId,
        lines: Vec<FeatureUnits>,
        is_optional: bool,
        denial: &Denial,
    ) {
        let known_lines =
            lines.iter().filter(|line| self.observed.counters.features.contains_key(&line.feature));
        self.lapsed_calls.on_denied(now.steady, request, known_lines, denial);
        let evidence =
            if denial.retry_after_ms == 0 { Evidence::Final } else { Evidence::Retryable };
        // Requests without a valid id can't be told apart, so each stands for a caller.
        let key = if request == RequestId::default() {
            CheckoutId::new(
                self.lease.epoch().unwrap_or_default(),
                !self.observed.activity.next_number(),
            )
            .into()
        } else {
            request.into()
        };
        let call = CallRecord {
            reason: Some(denial.reason),
            feature: denial.feature.clone(),
            units_in_use: denial.units_in_use,
            units_frozen: denial.units_frozen,
            units_entitled: denial.units_entitled,
            tenant: denial.tenant,
            rule: denial.rule,
            cause: denial.cause,
            is_optional,
            is_below_limit: denial.rule.is_some()
                && (denial.is_by_failure() || self.catalog.is_all_reserved(denial)),
            ..self.observed.new_call(now, CallFailure::Denied, key, engine, lines)
        };
        match self.observed.denial_repeats.classify(now.steady, key, denial.reason) {
            Repeat::First => {
                self.meter_denial(denial);
                return self.observed.log_failure(now, call, evidence);
            }
            Repeat::Again { times } => {
                self.observed
                    .activity
                    .push(now.steady, Activity::DeniedAgain { request: key, times });
            }
            Repeat::Suppressed => {}
        }
        self.observed.recent_calls.add_seen(&Arc::new(call));
    }

    /// Records that a running checkout has expired.
    pub(crate) fn record_expiry(&mut self, now: Now, id: CheckoutId) {
        let Some((call, checkout)) = self.calls.get(id) else { return };
        if call.continued_at().is_some() {
            return;
        }
        let CheckoutOrigin { client, engine, tag, .. } = checkout.origin;
        if self.observed.is_listed_as_evicted(id) {
            return;
        }
        // Another node may have denied the renewal, and a new leader would not know that.
        let rule =
            self.eviction_rule(now.steady, id, Bearer { client, engine }, tag, &checkout.lines);
        if rule.is_none() && !self.observed.activity.is_leased_since(checkout.renewed_at) {
            // Another node may have taken the call over, or this one has denied its check-in.
            self.observed.activity.push(now.steady, Activity::Uncertain(CallFailure::LostLicense));
            return;
        }
        let evidence = Evidence::Unconfirmed;
        let call = self.observed.lost_call(&self.catalog, now, id.into(), engine, &checkout.lines);
        let silent_process = self.observed.engines.silent_process(
            now.steady,
            engine,
            self.catalog.engine_silence_ms(),
        );
        let call = CallRecord {
            tenant: self.catalog.tenant_of(client, tag),
            rule,
            silent_process,
            ..call
        };
        // Only the leader knows whether the call has continued elsewhere, so this is not listed yet.
        self.observed
            .activity
            .push(now.steady, Activity::Failed { call: Arc::new(call), evidence });
    }
}

impl Observations {
    /// Logs a check-in if it concerns what other nodes count. `from` has issued the receipt.
    pub(crate) fn observe_checkin(
        &mut self,
        catalog: &CatalogCache,
        calls: &Calls,
        now: Moment,
        id: CheckoutId,
        from: NodeId,
    ) {
        let is_news = calls.checkout(id).is_none_or(|checkout| {
            let has_waited = checkout.ttl_ms < catalog.ttl_ms();
            has_waited && now.since(checkout.issued_at) <= SURPLUS_GRANT_MS
        });
        if is_news {
            self.activity.push(now, Activity::CheckedIn { checkout: id, from });
        }
    }
}
