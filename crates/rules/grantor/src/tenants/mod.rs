//! The grantor's side of the [policy](leasehold_ledger::policy). This file decides whose call it is, and
//! whether the policy allows it. Renewals check only evictions: never access, caps or reservations.
//!
//! | module | decides |
//! |---|---|
//! | `permits` | how many permits of each cap are free, and which to overdraw or return |
//! | `permit_queue`, `permit_waiting` | which request gets the next permit, and which is denied |
//! | `local_caps` | when a call needs no permits |
//! | `reserved_parts` | which reserved and shared units a checkout may take |
//! | `ledger_clock` | how old a call is |
//! | `recent_requests` | which requests a new policy is compared with |

pub(super) mod ledger_clock;
mod local_caps;
pub(super) mod permit_queue;
mod permit_waiting;
pub(super) mod permits;
pub(super) mod recent_requests;
pub(super) mod reserved_parts;
pub(super) mod tenant_units;

use leasehold_ledger::id::{CheckoutId, ClientId, FeatureId, TenantId};
use leasehold_ledger::policy::{CallTag, EvictionFilter, PolicyRule};
use leasehold_ledger::time::{Moment, Now};
use leasehold_messages::{Cause, Denial, DenialKind, FeatureUnits, PolicyReport, ResponseTicket};
use leasehold_types::limits::REPORTED_TENANT_POOLS_MAX;

use crate::lease::catalog::CatalogCache;
use crate::lease::renewal::LeaseRenewer;
use crate::message::CheckoutItem;
use crate::queue::wait_queue::{Waiter, WaiterKind};
use crate::receipt::{Receipt, ReceiptLine};
use crate::{Bearer, EngineProcess, EngineSlot, Grantor};

/// How far one node's estimate of the ledger's clock may be ahead of another's.
const MAX_CLOCK_LEAD_S: u32 = 10;

/// What the grantor keeps for tenants.
#[derive(Debug, Default)]
pub(crate) struct TenantState {
    /// The permits of caps that this node holds.
    pub(crate) permits: permits::PermitAccount,
    /// The requests that wait for permits.
    pub(crate) permit_queue: permit_queue::PermitQueue,
    /// For operators. Unlike the counts for caps, it has no units that are only held back.
    pub(crate) in_use: tenant_units::TenantUnits,
    /// Gives calls their start and their age.
    pub(crate) ledger_clock: ledger_clock::LedgerClock,
    pub(crate) recent_requests: recent_requests::RecentRequests,
}

impl TenantState {
    /// The lease has ended, and the permits and calls with it.
    pub(crate) fn drop_calls(&mut self) {
        self.permits = permits::PermitAccount::default();
        self.in_use = tenant_units::TenantUnits::default();
    }

    /// Fills in what a tag lacks. A call with an unknown start begins now. So does one that seems to
    /// begin in the future: an isolated node dated it while the ledger's clock had no leader.
    ///
    /// After a pause of the machine, the estimate of that clock lags until the next heartbeat. A call that
    /// was dated by it would be evicted too early.
    pub(crate) fn complete_tag(
        &self,
        catalog: &CatalogCache,
        lease: &LeaseRenewer,
        now: Moment,
        client: ClientId,
        tag: CallTag,
    ) -> CallTag {
        let clock_ms = self.ledger_clock.read(now).filter(|_| !lease.local.is_after_pause());
        let started_s = match clock_ms.map(CallTag::second_after) {
            Some(now_s)
                if !(1..=now_s.saturating_add(MAX_CLOCK_LEAD_S)).contains(&tag.started_s) =>
            {
                now_s
            }
            Some(_) | None => tag.started_s,
        };
        CallTag { tenant: catalog.tenant_of(client, tag), started_s, ..tag }
    }
}

impl Grantor {
    /// Like [`Grantor::handle_checkout`], for a running call whose checkout has expired. An evicted
    /// call gets no new license, because its engine may have missed every denial of a renewal.
    pub fn handle_replacement(
        &mut self,
        now: Now,
        item: CheckoutItem,
        replaced_receipt: &[u8],
        ticket: ResponseTicket,
    ) {
        if let Ok(receipt) =
            self.lease.open_receipt(&self.catalog, now, item.client, replaced_receipt)
        {
            if let Some(denial) = self.eviction_denial(now.steady, item.engine, &receipt) {
                self.observed.record_eviction(&self.catalog, now, item.engine, &receipt, &denial);
                return self.deny(ticket, denial);
            }
            self.lapsed_calls.add_replacement(now.steady, item.request);
        }
        self.handle_checkout(now, item, ticket);
    }

    /// The denial for a call that must not be renewed. Its units stay in use until it expires,
    /// because the denial may be lost.
    pub(crate) fn eviction_denial(
        &self,
        now: Moment,
        engine: EngineSlot,
        receipt: &Receipt,
    ) -> Option<Denial> {
        let Receipt { checkout, client, tag, .. } = *receipt;
        let rule =
            self.eviction_rule(now, checkout, Bearer { client, engine }, tag, &receipt.lines)?;
        Some(Denial { tenant: self.catalog.tenant_of(client, tag), ..rule.into() })
    }

    pub(crate) fn eviction_rule(
        &self,
        now: Moment,
        id: CheckoutId,
        Bearer { client, engine }: Bearer,
        tag: CallTag,
        lines: &[ReceiptLine],
    ) -> Option<PolicyRule> {
        if self.catalog.evictions().is_empty() && self.catalog.policy().is_empty() {
            return None;
        }
        let tag = CallTag { tenant: self.catalog.tenant_of(client, tag), ..tag };
        let specs = lines.iter().filter_map(|line| self.catalog.spec(line.pool));
        let features = specs.map(|spec| &spec.feature);
        let is_evicted_by = |order: &EvictionFilter| {
            // `who` shows the process that got the checkout, even if another one renews it.
            let holder =
                self.calls.checkout(id).and_then(|checkout| self.engine(checkout.origin.engine));
            order.matches(client, tag, features.clone())
                && EngineProcess::matches(holder.or(self.engine(engine)), &order.engine)
        };
        if self.catalog.evictions().iter().any(is_evicted_by) {
            return Some(PolicyRule::Evicted);
        }
        let max_ms = u64::from(self.catalog.max_duration_s(tag.tenant)?) * 1_000;
        let age_ms = tag.age_ms(self.tenants.ledger_clock.read(now)?)?;
        let is_dated_here = self.calls.has_granted(self.receipt_epoch(), id);
        let is_certain = is_dated_here || self.tenants.ledger_clock.can_tell_age(tag);
        (age_ms > max_ms && is_certain).then_some(PolicyRule::TooOld)
    }

    /// Completes the record of a running checkout from its receipt. The record lacks the client if
    /// its units arrived after their move had timed out, and the start after an upgrade.
    pub(crate) fn complete_record(&mut self, now: Moment, receipt: &Receipt) {
        let Some(checkout) = self.calls.checkout(receipt.checkout) else { return };
        let known = checkout.origin.tag;
        let tag = self.tenants.complete_tag(&self.catalog, &self.lease, now, receipt.client, known);
        if checkout.origin.client == receipt.client && tag == known {
            return;
        }
        if tag.tenant != known.tenant && checkout.is_in_use {
            self.tenants.in_use.add(tag.tenant, &checkout.lines);
        }
        self.calls.change_holder(receipt.checkout, |checkout| {
            (checkout.origin.client, checkout.origin.tag) = (receipt.client, tag);
        });
        self.tenants.review_permits_of(&self.catalog, &self.calls, now, receipt.checkout);
    }

    /// Applies a new revision of the policy to running calls and waiting requests.
    pub(crate) fn on_policy_changed(&mut self, now: Now, had_policy: bool) {
        if !had_policy {
            let policy = self.catalog.policy();
            let default_tenant = |client| policy.default_tenant(client);
            self.calls.assign_tenants(default_tenant, &mut self.tenants.in_use);
        }
        // The engine retries a request that has lost its access, and then gets the reason.
        let has_lost_access = |grantor: &Self, waiter: &Waiter| match waiter.kind {
            WaiterKind::NewCheckout(origin) => grantor
                .catalog
                .access_denial(Some(origin.client), waiter.tenant(), &waiter.lines)
                .is_some(),
            WaiterKind::Substitute => false,
        };
        let without_access = self.queue.iter().filter(|(_, waiter)| has_lost_access(self, waiter));
        for id in without_access.map(|(id, _)| id).collect::<Vec<_>>() {
            self.deny_waiter(now, id, DenialKind::NotReady.into());
        }
        for waiter in self.tenants.permit_queue.take_all() {
            if has_lost_access(self, &waiter) {
                self.deny_removed_waiter(now, waiter, DenialKind::NotReady.into());
            } else {
                self.wait_for_permits(now, waiter);
            }
        }
    }

    pub(crate) fn policy_report(&self) -> PolicyReport {
        let parts = self.catalog.reserved_parts().keys();
        let free_reserved = parts.map(|part| (*part, self.pools.balances.free(*part)));
        let free_permits =
            self.tenants.permits.unbalanced().map(|pool| (pool, self.free_permits(pool)));
        let is_counted =
            !self.is_waiting_for_claims()
                && self.tenants.permits.unbalanced().all(|pool| {
                    self.tenants.missing_permits(&self.catalog, &self.calls, pool) == 0
                });
        PolicyReport {
            confirmed_revision: if is_counted { self.catalog.policy().revision() } else { 0 },
            free: free_reserved.chain(free_permits).filter(|(_, free)| *free > 0).collect(),
            borrowed: self.calls.borrowed_units(&self.catalog),
            undeclared: self.tenants.recent_requests.undeclared(),
            in_use: self.tenants.in_use.iter().take(REPORTED_TENANT_POOLS_MAX).collect(),
        }
    }
}

impl CatalogCache {
    /// Why the policy denies this request, however few units are in use. Without a `client`, any
    /// tenant may be named.
    pub(crate) fn access_denial(
        &self,
        client: Option<ClientId>,
        tenant: TenantId,
        lines: &[FeatureUnits],
    ) -> Option<Denial> {
        let policy = self.policy();
        if policy.is_empty() {
            return None;
        }
        if client.is_some_and(|client| !policy.may_act_for(client, tenant)) {
            return Some(PolicyRule::TenantNotAllowed.into());
        }
        lines.iter().find_map(|line| {
            let cap = policy.rules(tenant)?.cap_for(&line.feature);
            let under_cap = lines
                .iter()
                .filter(|other| cap.is_some_and(|(pattern, _)| pattern.matches(&other.feature)));
            let units = under_cap.map(|other| other.units).fold(0, u64::saturating_add);
            let rule = policy.rule_against(tenant, &line.feature, units)?;
            let cap = cap.filter(|_| rule == PolicyRule::CapReached);
            Some(Denial {
                feature: Some(line.feature.clone()),
                units_entitled: cap.map_or(0, |(_, units)| units.get()),
                retry_after_ms: 0,
                cause: cap.map(|_| Cause::TooFew),
                ..rule.into()
            })
        })
    }

    /// Whether any tenant that the client may act for may use the feature.
    pub(crate) fn is_allowed_for_client(&self, client: ClientId, feature: &FeatureId) -> bool {
        let policy = self.policy();
        policy.tenants_of(client).any(|tenant| policy.rule_against(tenant, feature, 1).is_none())
    }

    /// The tenant of a call. One that began without a policy belongs to its client's default.
    pub(crate) fn tenant_of(&self, client: ClientId, tag: CallTag) -> TenantId {
        if tag.tenant == TenantId::NONE { self.policy().default_tenant(client) } else { tag.tenant }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::GrantorConfig;
    use leasehold_ledger::id::NodeId;

    #[test]
    fn a_call_that_was_dated_ahead_of_the_ledger_begins_now() {
        let site = "east".parse().unwrap();
        let mut grantor =
            Grantor::new(GrantorConfig { node: NodeId(1), site, max_units_per_client: None });
        grantor.tenants.ledger_clock.correct(Moment(0), Moment(0), 99_000);
        for (started_s, expected) in [(0, 100), (5, 5), (101, 101), (7_200, 100)] {
            let tag = CallTag { started_s, ..CallTag::default() };
            assert_eq!(
                grantor
                    .tenants
                    .complete_tag(&grantor.catalog, &grantor.lease, Moment(0), ClientId(1), tag)
                    .started_s,
                expected
            );
        }
    }
}
