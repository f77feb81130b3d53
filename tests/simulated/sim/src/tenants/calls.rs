//! Whose call it is, and how old. The simulator records both when a call begins, and checks every
//! later answer against that record, whatever the call's later receipts say. A node is held to the
//! policy and the evictions that it has received.

use leasehold_grantor::message::{GrantorEffect, GrantorResponse};
use leasehold_grantor::receipt::Receipt;
use leasehold_ledger::Catalog;
use leasehold_ledger::id::{CheckoutId, ClientId, Epoch, TenantId};
use leasehold_ledger::policy::{ActivePolicy, CallTag, PolicyRule};
use leasehold_machines::clock::{MS, SECOND, TrueTime};
use leasehold_messages::{Denial, DenialKind, FeatureUnits};

use super::caps::CapExceptions;
use crate::engine::EngineStage;
use crate::event::{EngineIndex, ProcessIndex};
use crate::plan::SLOW_SYNCS;
use crate::process::ReceivedRequest;
use crate::world::SimWorld;

/// How far a node's idea of a call's age may be off: a start is rounded to a second, and the
/// ledger's clock advances only with heartbeats.
const AGE_TOLERANCE_MS: u64 = 3_000;

#[derive(Debug)]
pub(super) struct CallFacts {
    client: ClientId,
    tag: CallTag,
    /// Whether the call began while its node could not tell the ledger's time, so that a renewal dates it.
    began_undated: bool,
    pub(super) lines: Vec<FeatureUnits>,
    granted_at: TrueTime,
    /// Whether the grant has reached its engine.
    has_arrived: bool,
    /// The lease under which the engine's receipt was issued.
    pub(super) epoch: Epoch,
    pub(super) exceptions: CapExceptions,
}

impl CallFacts {
    pub(super) fn tenant(&self, policy: &ActivePolicy) -> TenantId {
        if self.tag.tenant == TenantId::NONE {
            policy.default_tenant(self.client)
        } else {
            self.tag.tenant
        }
    }

    fn is_evicted(&self, catalog: &Catalog) -> bool {
        catalog.evictions.iter().any(|order| {
            let has_feature = self.lines.iter().any(|line| {
                order.features.as_ref().is_none_or(|pattern| pattern.matches(&line.feature))
            });
            has_feature
                && [None, Some(self.client)].contains(&order.client)
                && [None, Some(self.tenant(&catalog.policy))].contains(&order.tenant)
                && (1..=order.started_by_s).contains(&self.tag.started_s)
        })
    }

    fn max_duration_ms(&self, catalog: &Catalog) -> Option<u64> {
        let limit_s = match catalog.policy.rules(self.tenant(&catalog.policy)) {
            Some(rules) => rules.max_duration_s,
            None => catalog.former_max_durations_s.get(&self.tag.tenant).copied(),
        };
        Some(u64::from(limit_s?) * 1_000)
    }
}

impl SimWorld {
    /// On slow disks, a heartbeat and its view each take seconds.
    fn age_tolerance_ms(&self) -> u64 {
        AGE_TOLERANCE_MS + 2 * (self.plan.slowest_operation / SLOW_SYNCS.max) * SLOW_SYNCS.max / MS
    }

    /// The calls whose engines may use their units now, and grants that are on their way to one.
    pub(super) fn running_calls(&self) -> Vec<&CallFacts> {
        let licensed = (0..self.engines.len()).filter_map(|engine| self.checkout_of(engine));
        let calls = &self.tenants.calls;
        let is_in_flight =
            |call: &&CallFacts| !call.has_arrived && self.now < call.granted_at + SECOND;
        licensed
            .filter_map(|id| calls.get(&id))
            .chain(calls.values().filter(is_in_flight))
            .collect()
    }

    fn checkout_of(&self, engine: EngineIndex) -> Option<CheckoutId> {
        let EngineStage::Licensed(licensed) = &self.engines[engine].stage else { return None };
        let receipt = &licensed.content;
        (licensed.valid_until_true > self.now).then_some(receipt.checkout)
    }

    /// Whether a running call will reach its longest duration.
    pub(crate) fn has_call_with_deadline(&self) -> bool {
        let catalog = self.raft.ledger.catalog();
        self.running_calls().iter().any(|call| call.max_duration_ms(&catalog).is_some())
    }

    /// Records that an engine has received a grant.
    pub(crate) fn record_grant_arrived(&mut self, receipt: &[u8]) {
        if self.tenants.is_enabled
            && let Ok(receipt) = self.receipt_keys.open(receipt)
            && let Some(call) = self.tenants.calls.get_mut(&receipt.checkout)
        {
            call.has_arrived = true;
        }
    }

    /// Records the receipt that an engine has after a renewal.
    pub(crate) fn record_renewed_call(&mut self, engine: EngineIndex) {
        if self.tenants.is_enabled
            && let EngineStage::Licensed(licensed) = &self.engines[engine].stage
            && let Some(call) = self.tenants.calls.get_mut(&licensed.content.checkout)
        {
            let receipt = &licensed.content;
            if call.tag.tenant == TenantId::NONE && receipt.tag.tenant != TenantId::NONE {
                self.event_counts.count("call from before the policy joined a tenant");
                call.tag.tenant = receipt.tag.tenant;
            }
            if call.began_undated && call.tag.started_s != receipt.tag.started_s {
                call.tag.started_s = receipt.tag.started_s;
            }
            // A node corrects a start that lies in the future, but never makes a call younger.
            call.tag.started_s = call.tag.started_s.min(receipt.tag.started_s);
            call.epoch = receipt.epoch;
        }
    }

    /// Checks an answer at the moment when the grantor decides it.
    pub(crate) fn check_tenant_answer(&mut self, process: ProcessIndex, effect: &GrantorEffect) {
        let GrantorEffect::Answer { ticket, answer } = effect else { return };
        let request = self.observed[process].requests.get(ticket);
        let Some(request) = request.filter(|_| self.tenants.is_enabled).cloned() else { return };
        match answer {
            GrantorResponse::Granted { receipt, .. } => {
                if let Ok(receipt) = self.receipt_keys.open(receipt)
                    && !self.tenants.calls.contains_key(&receipt.checkout)
                {
                    self.on_call_granted(process, &request, &receipt);
                }
            }
            GrantorResponse::Renewed { receipt, .. } => {
                if let Some(Ok(new)) = receipt.as_ref().map(|new| self.receipt_keys.open(new)) {
                    self.record_substitution(&request.receipt, &new);
                    self.count_borrowing(process, &new);
                }
                self.record_inherited_call(process, &request.receipt);
                self.check_renewal(process, &request, None);
            }
            GrantorResponse::Denied(denial) => {
                let Some(rule) = denial.rule else { return };
                self.event_counts.count(&format!("denied by rule {}", rule.as_str()));
                // A soft cap does not count an evicted call, even if its engine misses the denial.
                if let Ok(receipt) = self.receipt_keys.open(&request.receipt)
                    && let Some(calls) = self.tenants.granted_without_permits.get_mut(&process)
                {
                    calls.remove(&receipt.checkout);
                }
                self.check_renewal(process, &request, Some(rule));
                self.check_policy_denial(process, &request, denial, rule);
            }
            GrantorResponse::Accepted | GrantorResponse::HandOver(_) => {}
        }
    }

    fn on_call_granted(
        &mut self,
        process: ProcessIndex,
        request: &ReceivedRequest,
        receipt: &Receipt,
    ) {
        let policy = &self.observed[process].catalog.policy;
        let tenant = request.tenant;
        let has_features = policy
            .rules(tenant)
            .is_none_or(|rules| request.lines.iter().all(|line| rules.allows(&line.feature)));
        let has_access = policy.is_empty() || policy.may_act_for(request.client, tenant);
        if !has_access || !has_features || receipt.tag.tenant != tenant {
            self.record_violation(format!("the policy does not allow {receipt:?} for {request:?}"));
        }
        let call = CallFacts {
            client: request.client,
            tag: CallTag { tenant, ..receipt.tag },
            began_undated: receipt.tag.started_s == 0,
            lines: request.lines.clone(),
            granted_at: self.now,
            has_arrived: false,
            epoch: receipt.epoch,
            exceptions: CapExceptions::default(),
        };
        let start_ms = u64::from(call.tag.started_s) * 1_000;
        let error_ms = start_ms.abs_diff(self.raft.ledger.clock_ms());
        if !call.began_undated && error_ms > self.age_tolerance_ms() && self.is_ready(process) {
            self.record_violation(format!("the start in {receipt:?} is off by {error_ms} ms"));
        }
        *self.tenants.granted_lines.entry(call.tag.account()).or_default() +=
            call.lines.len() as u64;
        self.tenants.calls.insert(receipt.checkout, call);
        self.check_reserved_lines(process, receipt);
        self.check_caps(process, receipt, &request.lines);
    }

    fn is_ready(&self, process: ProcessIndex) -> bool {
        self.ready_since(self.processes[process].machine).is_some()
    }

    /// Checks that exactly the evicted calls lose their license. `rule` is `None` if the call was
    /// renewed.
    fn check_renewal(
        &mut self,
        process: ProcessIndex,
        request: &ReceivedRequest,
        rule: Option<PolicyRule>,
    ) {
        // A late copy of a renewal concerns no engine.
        let holder = self.engines.iter().position(|engine| {
            matches!(&engine.stage, EngineStage::Licensed(call) if call.receipt == request.receipt)
        });
        let id = holder.and_then(|engine| self.checkout_of(engine));
        let Some(call) = id.and_then(|id| self.tenants.calls.get(&id)) else { return };
        let catalog = &self.observed[process].catalog;
        let limit_ms = call.max_duration_ms(catalog).unwrap_or(u64::MAX);
        let true_age_ms = (self.now - call.granted_at) / MS;
        let ledger_age_ms = call.tag.age_ms(self.raft.ledger.clock_ms()).unwrap_or(0);
        let is_overdue = ledger_age_ms.saturating_sub(self.age_tolerance_ms()) > limit_ms;
        let may_be_due =
            self.plan.timings.extend_for_drift(true_age_ms) + self.age_tolerance_ms() > limit_ms;
        let has_moved = self.processes[process].grantor.status().epoch != Some(call.epoch);
        let verdict = match rule {
            None if call.is_evicted(catalog) || (is_overdue && self.is_ready(process)) => {
                Err("an evicted call was renewed")
            }
            None if catalog.evictions.is_empty() => return,
            None => Ok("call renewed that no eviction names"),
            Some(PolicyRule::Evicted) if call.is_evicted(catalog) && has_moved => {
                Ok("call evicted at another node")
            }
            Some(PolicyRule::Evicted) if call.is_evicted(catalog) => Ok("call evicted"),
            Some(PolicyRule::TooOld) if may_be_due => Ok("call evicted for its age"),
            Some(_) => Err("the policy has stopped a call that was not evicted"),
        };
        match verdict {
            Ok(kind) => self.event_counts.count(kind),
            Err(violation) => self.record_violation(format!(
                "{violation} by process {process} ({rule:?}) after {true_age_ms} ms: {call:?}"
            )),
        }
    }

    /// Checks that the policy has the rule that the denial of a checkout names.
    fn check_policy_denial(
        &mut self,
        process: ProcessIndex,
        request: &ReceivedRequest,
        denial: &Denial,
        rule: PolicyRule,
    ) {
        let catalog = &self.observed[process].catalog;
        let rules = catalog.policy.rules(denial.tenant).zip(denial.feature.as_ref());
        let is_true = match rule {
            PolicyRule::CapReached => {
                rules.is_some_and(|(rules, feature)| rules.cap_for(feature).is_some())
            }
            PolicyRule::TenantNotAllowed => {
                !catalog.policy.may_act_for(request.client, request.tenant)
            }
            PolicyRule::FeatureNotAllowed => {
                rules.is_some_and(|(rules, feature)| !rules.allows(feature))
            }
            PolicyRule::ReservedForOthers => {
                catalog.reserved_parts.values().any(|part| part.tenant != denial.tenant)
            }
            PolicyRule::Evicted | PolicyRule::TooOld => {
                let is_new_call = !request.lines.is_empty() && request.receipt.is_empty();
                !is_new_call && denial.reason == DenialKind::ReceiptExpired
            }
        };
        if !is_true {
            self.record_violation(format!("a denial is not true: {denial:?} for {request:?}"));
        }
    }
}
