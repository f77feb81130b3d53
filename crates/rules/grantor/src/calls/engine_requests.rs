//! The request handlers for new checkouts. They are methods of the grantor, the in-memory
//! state machine that grants this node's license units to engines.
//!
//! A checkout request is validated, deduplicated by its request id, and checked against the node's
//! lease, the entitlement, the policy and the client's quota. It is then granted from free units,
//! or queued until more units arrive.
//!
//! A grant comes with a *receipt*, an authenticated token that the engine presents to renew, at any
//! node (see `renewals.rs`).
//! A *request line* asks for units of one feature. A *receipt line*
//! names a block of units that was granted. The *catalog* is this node's cached copy of the
//! cluster-wide configuration.
//!
//! The handlers don't return responses. They queue them for the caller to send, each with the
//! `ticket` (correlation id) of its request.

use std::hash::BuildHasher;

use foldhash::fast::FixedState;
use leasehold_ledger::id::{ClientId, RequestId, TenantId};
use leasehold_ledger::policy::CallTag;
use leasehold_ledger::time::Now;
use leasehold_messages::activity::Activity;
use leasehold_messages::{Denial, DenialKind, FeatureUnits, ResponseTicket};
use leasehold_types::entitlement::Date;
use leasehold_types::limits::{CHECKOUTS_MAX, WAIT_MS_MAX, WAITING_RETRIES_PER_REQUEST_MAX};

use super::validation::validate_item;
use crate::Grantor;
use crate::calls::call::CheckoutOrigin;
use crate::calls::transitions::CallState;
use crate::lease::catalog::CatalogCache;
use crate::lease::granting_right::GrantingRight;
use crate::message::{CheckoutItem, CheckoutLifetime, GrantorEffect, GrantorResponse};
use crate::queue::referrals::{may_fit_elsewhere, referral, refers_any};
use crate::queue::wait_queue::{Waiter, WaiterKind, total_units};
use crate::tenants::reserved_parts::{PoolReach, PoolScope};

/// The longest time that a request with `wait_ms` = 0 stays queued while the node asks the leader
/// for units. Phone callers notice a pause of more than half a second.
const NO_WAIT_TIMEOUT_MS: u64 = 450;
/// On slow disks it stays longer. Another node's idle unit needs three commits, and the first may wait for one.
const COMMITS_PER_RECALL: u64 = 4;
/// SDKs wait 2 s for an answer.
const SLOW_NO_WAIT_TIMEOUT_MS: u64 = 1_500;
/// While another site has more units, a request waits only for idle units that are on their way here.
const REFERRED_TIMEOUT_MS: u64 = 2_000;

impl Grantor {
    /// Handles an engine's request for units. The grantor grants it, denies it, or puts it into the
    /// queue.
    pub fn handle_checkout(&mut self, now: Now, item: CheckoutItem, ticket: ResponseTicket) {
        self.observed.count_request(&item.lines);
        let tenant = self.catalog.policy().resolve(item.client, item.tenant.as_ref());
        if let Err(denial) = self.try_checkout(now, &item, tenant, ticket) {
            let denial = Denial { tenant, ..denial };
            self.record_denial(
                now,
                item.engine,
                item.request,
                item.lines,
                item.is_optional,
                &denial,
            );
            self.deny(ticket, denial);
        }
        // Ask the leader for more units, if any are needed.
        self.send_next_operation(now);
    }

    /// Denies a checkout request that could not be parsed. The denial is counted like any other.
    pub fn handle_malformed(&mut self, denial: Denial, ticket: ResponseTicket) {
        self.deny(ticket, denial);
    }

    fn try_checkout(
        &mut self,
        now: Now,
        item: &CheckoutItem,
        tenant: TenantId,
        ticket: ResponseTicket,
    ) -> Result<(), Denial> {
        validate_item(item)?;
        let right = self.granting_right(now);
        self.require_steady_clock(now, right, item.request)?;
        let content = (&item.lines, item.engine_build, &item.tenant);
        let content_hash = (FixedState::default().hash_one(content) >> 32) as u32;
        if self.handle_duplicate_request(item.request, content_hash, ticket)? {
            self.count_repeated_grant(now.steady, item.request);
            return Ok(());
        }
        let may_refer = self.referrals.may_refer(&self.catalog, now.steady, item);
        if let Some(denial) = self.immediate_denial(now, right, &item.lines, item.engine_build) {
            if may_refer && may_fit_elsewhere(&self.catalog, &denial) {
                self.referrals.remember(now.steady, item.request);
                return Err(referral());
            }
            return Err(denial);
        }
        self.remember_request(now.steady, item, content_hash);
        if let Some(denial) = self.catalog.access_denial(Some(item.client), tenant, &item.lines) {
            return Err(self.lease.soften_catalog_denial(&self.catalog, now, denial));
        }
        if self.exceeds_quota(Some(item.client), &item.lines) {
            return Err(DenialKind::Quota.into());
        }
        if self.lapsed_calls.go_before(now.steady, item) {
            return Err(DenialKind::NotReady.into());
        }
        // `Denied` was handled above.
        let is_isolated = right != GrantingRight::Leased;
        self.catch_up_if_isolated(now, right);
        if is_isolated && self.tenants.permit_queue.len() > 0 {
            // After a pause of the process, requests that wait in vain would keep their permits from this one.
            self.serve_queue(now);
        }
        let origin = origin_of(&self.catalog, item, tenant, content_hash);
        let scope =
            self.catalog.pool_scope(&item.lines, item.engine_build, tenant, PoolReach::OwnFirst);
        let scope = PoolScope { may_refer, ..scope };
        let has_permits = self.has_free_permits(right, tenant, &item.lines);
        if has_permits && let Some(lines) = self.take_units_at_once(now, right, &item.lines, scope)
        {
            let answer = self.grant(now, origin, lines, 0);
            self.answer(ticket, answer);
            return Ok(());
        }
        if !has_permits && let Some(lines) = self.take_backup_without_permits(now, item, tenant)? {
            let answer = self.grant(now, origin, lines, 0);
            self.answer(ticket, answer);
            return Ok(());
        }
        if is_isolated {
            // An isolated grantor queues no requests, because other sites may have free units now.
            return Err(DenialKind::CutOff.into());
        }
        let commit_ms = self.pools.operations.commit_ms();
        let waiter = new_waiter(&self.catalog, commit_ms, now, item, origin, scope, ticket);
        self.enqueue(now, item, waiter, has_permits);
        Ok(())
    }

    fn enqueue(&mut self, now: Now, item: &CheckoutItem, waiter: Waiter, has_permits: bool) {
        if waiter.scope.may_refer {
            self.referrals.remember(now.steady, item.request);
        }
        let wait_ms = waiter.deadline.since(now.steady);
        if has_permits {
            self.wait_for_licenses(now, waiter);
        } else {
            self.wait_for_permits(now, waiter);
        }
        if item.wait_ms > 0 && self.waiter_of(item.request).is_some() {
            self.observed
                .activity
                .push(now.steady, Activity::Waiting { request: item.request.into(), wait_ms });
        }
    }

    /// Why the grantor would deny any client these units at this moment, even if all of them were
    /// free.
    pub(crate) fn immediate_denial(
        &mut self,
        now: Now,
        right: GrantingRight,
        lines: &[FeatureUnits],
        engine_build: Option<Date>,
    ) -> Option<Denial> {
        if self.is_draining {
            return Some(DenialKind::Draining.into());
        }
        if let GrantingRight::Denied(reason) = right {
            return Some(reason.into());
        }
        if let Some(denial) = self.catalog.directory.request_denial(lines, engine_build) {
            // A stale catalog may be wrong, so the denial may become one that the engine retries.
            return Some(self.lease.soften_catalog_denial(&self.catalog, now, denial));
        }
        if self.calls.len() >= CHECKOUTS_MAX {
            return Some(DenialKind::NotReady.into());
        }
        None
    }

    /// Whether the request exceeds the client's limit. This includes units that the client waits
    /// for, because the client may get all of them. `None` stands for a client without units.
    pub(crate) fn exceeds_quota(&self, client: Option<ClientId>, lines: &[FeatureUnits]) -> bool {
        self.config.max_units_per_client.is_some_and(|max_units| {
            let held_or_awaited = client.map_or(0, |client| {
                self.calls.holdings().units_held_by(client)
                    + self.queue.units_awaited_by(client)
                    + self.tenants.permit_queue.units_awaited_by(client)
            });
            held_or_awaited.saturating_add(total_units(lines)) > max_units
        })
    }

    /// Makes retries idempotent. If the request id is known, this repeats the earlier grant or
    /// joins the waiting request. It denies the request if the id was used with other content.
    /// Returns `false` if the id is new.
    fn handle_duplicate_request(
        &mut self,
        request: RequestId,
        content_hash: u32,
        ticket: ResponseTicket,
    ) -> Result<bool, Denial> {
        if let Some((call, checkout)) = self.calls.by_request(request) {
            if checkout.origin.content_hash != content_hash {
                return Err(DenialKind::RequestReused.into());
            }
            let receipt = self.seal_receipt(
                call.id,
                checkout.issued_at,
                &checkout.origin_at_grant(),
                &checkout.lines,
            );
            // A checkout that has ended has no lifetime left.
            let ttl_ms = if call.state() == CallState::Ended { 0 } else { checkout.ttl_ms.into() };
            let lifetime =
                CheckoutLifetime { ttl_ms, ..self.catalog.lifetime_from(checkout.renewed_at) };
            // One more response carries this grant.
            self.calls.add_receivers(request, 1);
            self.answer(ticket, GrantorResponse::Granted { receipt, lifetime });
            return Ok(true);
        }
        let Some(waiter) = self.waiter_of(request) else { return Ok(false) };
        match waiter.kind {
            WaiterKind::NewCheckout(origin) if origin.content_hash == content_hash => {
                if waiter.tickets.len() >= WAITING_RETRIES_PER_REQUEST_MAX {
                    return Err(DenialKind::NotReady.into());
                }
                waiter.tickets.push(ticket);
                Ok(true)
            }
            // A `Substitute` waits for units for checkouts that came from another node.
            WaiterKind::NewCheckout(_) | WaiterKind::Substitute => {
                Err(DenialKind::RequestReused.into())
            }
        }
    }

    fn waiter_of(&mut self, request: RequestId) -> Option<&mut Waiter> {
        self.queue.by_request(request).or_else(|| self.tenants.permit_queue.by_request(request))
    }

    /// Removes waiting requests whose clients are gone. The running time is proportional to the
    /// number of waiting requests. That matters because the grantor serves no request meanwhile.
    pub fn remove_disconnected_waiters(
        &mut self,
        now: Now,
        is_disconnected: impl Fn(ResponseTicket) -> bool,
    ) {
        let (tickets, abandoned) = self.queue.remove_disconnected(&is_disconnected);
        let (capped_tickets, capped) =
            self.tenants.permit_queue.remove_disconnected(&is_disconnected);
        // A caller that hangs up while it waits for a unit has gone without one.
        for waiter in abandoned.into_iter().filter(|waiter| !waiter.is_no_wait) {
            let by_policy = self
                .definite_denial(&waiter.lines, waiter.scope)
                .filter(|denial| denial.rule.is_some());
            self.deny_removed_waiter(
                now,
                waiter,
                by_policy.unwrap_or(DenialKind::Exhausted.into()),
            );
        }
        for waiter in capped.into_iter().filter(|waiter| !waiter.is_no_wait) {
            let denial = self.last_cap_denial(&waiter);
            self.deny_removed_waiter(now, waiter, denial);
        }
        for ticket in tickets.into_iter().chain(capped_tickets) {
            // This answer reaches no client, so it is not counted as a denial.
            let answer = GrantorResponse::Denied(DenialKind::NotReady.into());
            self.effects.push_back(GrantorEffect::Answer { ticket, answer });
        }
        self.serve_queue(now);
    }
}

fn origin_of(
    catalog: &CatalogCache,
    item: &CheckoutItem,
    tenant: TenantId,
    content_hash: u32,
) -> CheckoutOrigin {
    let is_undeclared = catalog.policy().is_undeclared(item.tenant.as_ref());
    // The call starts when it is granted.
    let tag = CallTag { tenant, started_s: 0, is_undeclared };
    CheckoutOrigin {
        request: item.request,
        content_hash,
        client: item.client,
        engine: item.engine,
        tag,
    }
}

fn new_waiter(
    catalog: &CatalogCache,
    commit_ms: u64,
    now: Now,
    item: &CheckoutItem,
    origin: CheckoutOrigin,
    scope: PoolScope,
    ticket: ResponseTicket,
) -> Waiter {
    // Even a no-wait request waits briefly, so that the leader can supply free units.
    let is_referred = scope.may_refer || refers_any(catalog, &item.lines);
    let wanted_ms = if is_referred { item.wait_ms.min(REFERRED_TIMEOUT_MS) } else { item.wait_ms };
    let least_ms =
        (COMMITS_PER_RECALL * commit_ms).clamp(NO_WAIT_TIMEOUT_MS, SLOW_NO_WAIT_TIMEOUT_MS);
    let wait_ms = wanted_ms.clamp(least_ms, WAIT_MS_MAX).min(max_wait_ms(catalog));
    Waiter {
        kind: WaiterKind::NewCheckout(origin),
        lines: item.lines.clone(),
        scope,
        tickets: vec![ticket],
        waiting_since: now.steady,
        deadline: now.steady + wait_ms,
        is_no_wait: item.wait_ms == 0 || is_referred,
        is_referred,
        is_optional: item.is_optional,
        // The leader has not been told of this request yet.
        reported_in: None,
    }
}

/// The longest time that a request may wait: half a checkout's lifetime. The engine measures
/// the lifetime from when it sent the request, so after the longest wait the other half is
/// left. An engine that needs to wait longer retries.
fn max_wait_ms(catalog: &CatalogCache) -> u64 {
    catalog.timings().checkout_ttl_ms / 2
}
