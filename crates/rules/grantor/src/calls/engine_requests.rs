//! The request handlers for checkouts and renewals. They are methods of the grantor, the in-memory
//! state machine that grants this node's license units to engines.
//!
//! A checkout request is validated, deduplicated by its request id, and checked against the node's
//! lease, the entitlement, the policy and the client's quota. It is then granted from free units,
//! or queued until more units arrive.
//!
//! A grant comes with a *receipt*, an authenticated token that the engine presents to renew, at any
//! node. If the checkout does not run here, the renewal starts a *move*, which transfers it to this
//! node (see `incoming_moves.rs`). A *request line* asks for units of one feature. A *receipt line*
//! names a block of units that was granted. The *catalog* is this node's cached copy of the
//! cluster-wide configuration.
//!
//! The handlers don't return responses. They queue them for the caller to send, each with the
//! `ticket` (correlation id) of its request.

use std::hash::BuildHasher;

use foldhash::fast::FixedState;
use leasehold_ledger::id::{ClientId, RequestId, TenantId};
use leasehold_ledger::policy::CallTag;
use leasehold_ledger::time::{Moment, Now};
use leasehold_messages::activity::Activity;
use leasehold_messages::{Denial, DenialKind, FeatureUnits, ResponseTicket};
use leasehold_types::entitlement::Date;
use leasehold_types::limits::{CHECKOUTS_MAX, WAIT_MS_MAX, WAITING_RETRIES_PER_REQUEST_MAX};

use super::validation::validate_item;
use crate::calls::checkout_table::{CheckoutOrigin, CheckoutState};
use crate::lease::granting_right::GrantingRight;
use crate::message::{CheckoutItem, CheckoutLifetime, EngineUsage, GrantorEffect, GrantorResponse};
use crate::queue::wait_queue::{Waiter, WaiterKind, total_units};
use crate::receipt::{Receipt, ReceiptError};
use crate::tenants::reserved_parts::{PoolReach, PoolScope};
use crate::{Bearer, EngineSlot, Grantor};

/// The longest time that a request with `wait_ms` = 0 stays queued while the node asks the leader
/// for units. Phone callers notice a pause of more than half a second.
const NO_WAIT_TIMEOUT_MS: u64 = 450;
/// While another site has backup units, a request waits only for idle units that are on their way here.
const REFERRED_TIMEOUT_MS: u64 = 2_000;

/// A receipt that an engine presents, and what the engine reports with it.
#[derive(Clone, Copy)]
pub(crate) struct RenewalInput<'a> {
    pub(crate) bytes: &'a [u8],
    /// The receipt's age on the engine's clock.
    pub(crate) age_ms: u64,
    /// The call has ended.
    pub(crate) is_last: bool,
    pub(crate) usage: &'a EngineUsage,
    pub(crate) engine: EngineSlot,
}

impl Grantor {
    /// Handles an engine's request for units. The grantor grants it, denies it, or puts it into the
    /// queue.
    pub fn handle_checkout(&mut self, now: Now, item: CheckoutItem, ticket: ResponseTicket) {
        self.count_request(&item.lines);
        let tenant = self.catalog.policy().resolve(item.client, item.tenant.as_ref());
        if let Err(denial) = self.try_checkout(now, &item, tenant, ticket) {
            let denial = Denial { tenant, ..denial };
            self.record_denial(now, item.engine, item.request, item.lines, &denial);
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
        if let Some(denial) = self.immediate_denial(now, right, &item.lines, item.engine_build) {
            return Err(denial);
        }
        self.remember_request(now.steady, item, content_hash);
        if let Some(denial) = self.access_denial(Some(item.client), tenant, &item.lines) {
            return Err(self.soften_catalog_denial(now, denial));
        }
        if self.exceeds_quota(Some(item.client), &item.lines) {
            return Err(DenialKind::Quota.into());
        }
        if self.lapsed_calls.go_before(now.steady, item) {
            return Err(DenialKind::NotReady.into());
        }
        // `Denied` was handled above, so any right but `Leased` means that the node is isolated
        // from the leader.
        let is_isolated = right != GrantingRight::Leased;
        self.catch_up_if_isolated(now, right);
        if is_isolated && self.permit_queue.len() > 0 {
            // After a pause of the process, requests that wait in vain would keep their permits from this one.
            self.serve_queue(now);
        }
        let origin = self.origin_of(item, tenant, content_hash);
        let scope = self.pool_scope(&item.lines, item.engine_build, tenant, PoolReach::OwnFirst);
        let has_permits = self.has_free_permits(right, tenant, &item.lines);
        if has_permits
            && (is_isolated || self.can_bypass_queue(now, &item.lines, scope))
            && let Ok(lines) = self.take_units(now, &item.lines, scope)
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
        let waiter = self.new_waiter(now, item, origin, scope, ticket);
        let wait_ms = waiter.deadline.since(now.steady);
        if has_permits {
            self.wait_for_licenses(now, waiter);
        } else {
            self.wait_for_permits(now, waiter);
        }
        if item.wait_ms > 0 && self.waiter_of(item.request).is_some() {
            self.activity
                .push(now.steady, Activity::Waiting { request: item.request.into(), wait_ms });
        }
        Ok(())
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
            return Some(self.soften_catalog_denial(now, denial));
        }
        if self.checkouts.len() >= CHECKOUTS_MAX {
            return Some(DenialKind::NotReady.into());
        }
        None
    }

    /// Whether the request exceeds the client's limit. This includes units that the client waits
    /// for, because the client may get all of them. `None` stands for a client without units.
    pub(crate) fn exceeds_quota(&self, client: Option<ClientId>, lines: &[FeatureUnits]) -> bool {
        self.config.max_units_per_client.is_some_and(|max_units| {
            let held_or_awaited = client.map_or(0, |client| {
                self.checkouts.units_held_by(client)
                    + self.queue.units_awaited_by(client)
                    + self.permit_queue.units_awaited_by(client)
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
        if let Some(checkout) = self.checkouts.by_request(request) {
            if checkout.origin.content_hash != content_hash {
                return Err(DenialKind::RequestReused.into());
            }
            let receipt = self.seal_receipt(
                checkout.id,
                checkout.issued_at,
                &checkout.origin_at_grant(),
                &checkout.lines,
            );
            // A checkout that has ended has no lifetime left.
            let ttl_ms =
                if checkout.state == CheckoutState::Ended { 0 } else { checkout.ttl_ms.into() };
            let lifetime =
                CheckoutLifetime { ttl_ms, ..self.catalog.lifetime_from(checkout.renewed_at) };
            // One more response carries this grant.
            self.checkouts.add_receivers(request, 1);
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

    fn origin_of(
        &self,
        item: &CheckoutItem,
        tenant: TenantId,
        content_hash: u32,
    ) -> CheckoutOrigin {
        let is_undeclared =
            self.has_claims && self.catalog.policy().is_undeclared(item.tenant.as_ref());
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

    fn waiter_of(&mut self, request: RequestId) -> Option<&mut Waiter> {
        self.queue.by_request(request).or_else(|| self.permit_queue.by_request(request))
    }

    fn new_waiter(
        &self,
        now: Now,
        item: &CheckoutItem,
        origin: CheckoutOrigin,
        scope: PoolScope,
        ticket: ResponseTicket,
    ) -> Waiter {
        // Even a no-wait request waits briefly, so that the leader can supply free units.

        let is_referred =
            item.lines.iter().any(|line| self.catalog.directory.is_referred(&line.feature));
        let wanted_ms =
            if is_referred { item.wait_ms.min(REFERRED_TIMEOUT_MS) } else { item.wait_ms };
        let wait_ms = wanted_ms.clamp(NO_WAIT_TIMEOUT_MS, WAIT_MS_MAX).min(self.max_wait_ms());
        Waiter {
            kind: WaiterKind::NewCheckout(origin),
            lines: item.lines.clone(),
            scope,
            tickets: vec![ticket],
            waiting_since: now.steady,
            deadline: now.steady + wait_ms,
            is_no_wait: item.wait_ms == 0 || is_referred,
            // The leader has not been told of this request yet.
            reported_in: None,
        }
    }

    /// Removes waiting requests whose clients are gone. The running time is proportional to the
    /// number of waiting requests. That matters because the grantor serves no request meanwhile.
    pub fn remove_disconnected_waiters(
        &mut self,
        now: Now,
        is_disconnected: impl Fn(ResponseTicket) -> bool,
    ) {
        let (tickets, abandoned) = self.queue.remove_disconnected(&is_disconnected);
        let (capped_tickets, capped) = self.permit_queue.remove_disconnected(&is_disconnected);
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

    /// The longest time that a request may wait: half a checkout's lifetime. The engine measures
    /// the lifetime from when it sent the request, so after the longest wait the other half is
    /// left. An engine that needs to wait longer retries.
    fn max_wait_ms(&self) -> u64 {
        self.catalog.timings().checkout_ttl_ms / 2
    }

    /// Renews a checkout. If the checkout runs at another node, it moves here. `age_ms`: the
    /// receipt's age on the engine's clock. `usage`: counted unless the renewal is denied.
    pub fn handle_renew(
        &mut self,
        now: Now,
        bearer: impl Into<Bearer>,
        receipt_bytes: &[u8],
        age_ms: u64,
        usage: &EngineUsage,
        ticket: ResponseTicket,
    ) {
        let Bearer { client, engine } = bearer.into();
        let renewal = RenewalInput { bytes: receipt_bytes, age_ms, is_last: false, usage, engine };
        self.renew(now, client, renewal, ticket);
    }

    /// Moves the checkout of a call that has ended here, so that its check-in can free the units of a
    /// failed node.
    pub fn handle_last_renewal(
        &mut self,
        now: Now,
        bearer: impl Into<Bearer>,
        receipt_bytes: &[u8],
        age_ms: u64,
        uncounted_ms: u64,
        ticket: ResponseTicket,
    ) {
        let Bearer { client, engine } = bearer.into();
        let usage = &EngineUsage { uncounted_ms, ..EngineUsage::default() };
        let renewal = RenewalInput { bytes: receipt_bytes, age_ms, is_last: true, usage, engine };
        self.renew(now, client, renewal, ticket);
    }

    fn renew(
        &mut self,
        now: Now,
        client: ClientId,
        renewal: RenewalInput<'_>,
        ticket: ResponseTicket,
    ) {
        let RenewalInput { bytes: receipt_bytes, age_ms, engine, .. } = renewal;
        let receipt = self.open_receipt(now, client, receipt_bytes);
        // This comes before a move, which would keep the units for another lifetime.
        if let Ok(receipt) = &receipt
            && let Some(denial) = self.eviction_denial(now.steady, engine, receipt)
        {
            self.record_eviction(now, engine, receipt, &denial);
            return self.deny(ticket, denial);
        }
        match receipt.and_then(|receipt| self.try_renew(now, receipt, renewal, ticket)) {
            Ok(Some(answer)) => self.answer(ticket, answer),
            Ok(None) => {}
            Err(reason) => {
                self.record_denied_renewal(now, engine, receipt_bytes, age_ms, reason);
                self.deny(ticket, reason);
            }
        }
        self.send_next_operation(now);
    }

    /// Returns `None` if the answer comes later, because the checkout moves here first.
    fn try_renew(
        &mut self,
        now: Now,
        receipt: Receipt,
        renewal: RenewalInput<'_>,
        ticket: ResponseTicket,
    ) -> Result<Option<GrantorResponse>, DenialKind> {
        // The TTL may have been changed. `promised` has the longest one that an engine may rely on.
        // If this node's configuration may be stale, the TTL may have grown, so the engine is told
        // to try another node.
        if renewal.age_ms > self.catalog.promised().checkout_ttl_ms {
            return Err(self.stale_catalog_reason(now).unwrap_or(DenialKind::ReceiptExpired));
        }
        // A grantor without a valid lease can't tell which checkouts still run here: other nodes
        // may have taken them over.
        let right = self.granting_right(now);
        if let GrantingRight::Denied(reason) = right {
            return Err(reason);
        }
        if self.claim_inherited(now, &receipt) {
            let uncounted_ms = renewal.usage.uncounted_ms.min(renewal.age_ms);
            self.meter.time_before_move.insert(receipt.checkout, uncounted_ms);
        }
        let Some(checkout) = self.checkouts.get(receipt.checkout) else {
            return self.renew_unknown(now, receipt, renewal, ticket);
        };
        let renewed_at = checkout.renewed_at;
        let is_complete = self.is_record_complete(now.steady, &checkout.origin, &receipt);
        match checkout.state {
            // The receipt is from another node or an earlier lease of this node, so the checkout
            // may have continued elsewhere after it ended here.
            CheckoutState::Ended if !self.is_from_current_epoch(&receipt) => {
                return self.renew_unknown(now, receipt, renewal, ticket);
            }
            CheckoutState::Ended => return Err(DenialKind::ReceiptExpired),
            // The checkout is being transferred to another node, and the outcome is not known yet.
            CheckoutState::Departing => return Err(DenialKind::NotReady),
            CheckoutState::Running
                if self.is_reclaimed_in_error(&receipt, &checkout.lines)
                    || self.is_claimed_in_error(&receipt, &checkout.lines)
                    || self.would_shrink(&receipt.lines, &checkout.lines) =>
            {
                return Err(DenialKind::NotReady);
            }
            CheckoutState::Running => {}
        }
        self.prove_claims(&receipt);
        // If the checkout has expired since the last tick, it ends now.
        if self.catalog.held_until(renewed_at) <= now.steady
            && !self.awaits_missing_units(now.steady, receipt.checkout)
        {
            self.record_expiry(now, receipt.checkout);
            self.end_checkout(now, receipt.checkout);
            if !self.is_from_current_epoch(&receipt) {
                return self.renew_unknown(now, receipt, renewal, ticket);
            }
            return Err(DenialKind::ReceiptExpired);
        }
        if !is_complete {
            self.complete_record(now.steady, &receipt);
        }
        self.renew_running(now, right, receipt, renewed_at, renewal, ticket)
    }

    /// Renews a checkout that runs here, and was last renewed at `renewed_at`.
    fn renew_running(
        &mut self,
        now: Now,
        right: GrantingRight,
        receipt: Receipt,
        renewed_at: Moment,
        renewal: RenewalInput<'_>,
        ticket: ResponseTicket,
    ) -> Result<Option<GrantorResponse>, DenialKind> {
        // Switch to units of another license set if this node must give up the current ones.
        // `old_lines` is `Some` after a switch. `missing_lines` then finds receipt lines whose
        // units this node does not hold, or may not grant now.
        let old_lines = self.switch_pool(now, right, receipt.checkout);
        if let Some(lines) = self.missing_lines(right, receipt.checkout) {
            if right != GrantingRight::Leased {
                return Err(DenialKind::CutOff);
            }
            // The cluster took the units of these lines from this node (froze them) while it was
            // isolated. A move gets them back.
            self.start_move(now, Receipt { lines, ..receipt }, renewal, ticket)?;
            return Ok(None);
        }
        // Until now, the engine has used the lines that the checkout had before `switch_pool`.
        let used_lines =
            old_lines.or_else(|| Some(self.checkouts.get(receipt.checkout)?.lines.clone()));
        if let Some(lines) = used_lines {
            self.count_time(&receipt, &lines, renewed_at, now.steady);
            self.count_work(now.steady, &receipt, &lines, renewal.usage);
        }
        let uses_newest_key = self.catalog.receipt_keys.uses_newest_key(renewal.bytes);
        Ok(Some(self.extend_checkout(now, &receipt, uses_newest_key, renewal.engine)))
    }

    /// Verifies and decodes a receipt that `client` presents. If the receipt was issued to a
    /// *named* client (one with a certificate), it is valid for that client only, because others
    /// may have seen it in a log. Administrators and other nodes (which use the wildcard id
    /// `ClientId::ANYONE`) may present any receipt.
    pub(crate) fn open_receipt(
        &mut self,
        now: Now,
        client: ClientId,
        receipt_bytes: &[u8],
    ) -> Result<Receipt, DenialKind> {
        if self.catalog.version() == 0 {
            return Err(DenialKind::NotReady);
        }
        let receipt = self.catalog.receipt_keys.open(receipt_bytes).map_err(|error| {
            // A newer catalog (the cluster-wide configuration) may have the receipt's key. That is
            // possible even if the receipt looks forged. A key id has only one byte, so this node
            // may have checked the receipt with another key that has the same id.
            let may_lack_key =
                matches!(error, ReceiptError::UnknownKey { .. } | ReceiptError::Forged);
            match self.stale_catalog_reason(now) {
                Some(reason) if may_lack_key => reason,
                Some(_) | None => DenialKind::ReceiptInvalid,
            }
        })?;
        let may_present =
            !receipt.client.is_named() || client == receipt.client || client == ClientId::ANYONE;
        if may_present { Ok(receipt) } else { Err(DenialKind::ReceiptInvalid) }
    }

    /// Renews a running checkout. Its deadline never becomes earlier. The response has a new
    /// receipt only if the `presented` one is out of date.
    fn extend_checkout(
        &mut self,
        now: Now,
        presented: &Receipt,
        uses_newest_key: bool,
        engine: EngineSlot,
    ) -> GrantorResponse {
        self.counters.renewed += 1;
        let epoch = self.receipt_epoch();
        let node = self.config.node;
        let mut renewed_at = now.steady;
        let mut reissue = None;
        let mut is_in_use = true;
        let mut was_elsewhere = false;
        let ttl_ms = self.catalog.ttl_ms();
        if let Some(checkout) = self.checkouts.get_mut(presented.checkout) {
            checkout.renewed_at = checkout.renewed_at.max(now.steady);
            checkout.ttl_ms = ttl_ms;
            renewed_at = checkout.renewed_at;
            is_in_use = checkout.usage.is_in_use();
            // Units may arrive after their move has timed out. The retry then names the engine, and
            // presents the receipt of a node that has given the checkout up.
            let lacks_engine = checkout.origin.engine == EngineSlot::default();
            was_elsewhere =
                presented.node != node && checkout.origin.request != RequestId::default();
            let is_up_to_date = uses_newest_key
                && presented.node == node
                && presented.tag == checkout.origin.tag
                && presented.epoch == epoch
                && presented.lines[..] == checkout.lines[..];
            if !is_up_to_date {
                reissue = Some((checkout.issued_at, checkout.origin, checkout.lines.clone()));
            }
            if lacks_engine {
                self.checkouts.set_engine(presented.checkout, engine);
            }
        }
        if !is_in_use || was_elsewhere {
            self.count_renewed(
                now.steady,
                presented.checkout,
                was_elsewhere.then_some(presented.node),
            );
        }
        let newest_key = self.catalog.receipt_keys.newest();
        let receipt = reissue.map(|(issued_at, origin, lines)| {
            self.seal_receipt_with_key(newest_key, presented.checkout, issued_at, &origin, &lines)
        });
        GrantorResponse::Renewed { receipt, lifetime: self.catalog.lifetime_from(renewed_at) }
    }

    /// Handles the renewal of a checkout that does not run here. This starts a move, unless this
    /// node knows that the checkout has ended.
    fn renew_unknown(
        &mut self,
        now: Now,
        receipt: Receipt,
        renewal: RenewalInput<'_>,
        ticket: ResponseTicket,
    ) -> Result<Option<GrantorResponse>, DenialKind> {
        if self.has_ended_here(&receipt)
            || self.checkin_log.was_ended_by_previous_process(now.steady, receipt.checkout)
        {
            return Err(DenialKind::ReceiptExpired);
        }
        self.start_move(now, receipt, renewal, ticket)?;
        Ok(None)
    }
}
