//! Handles check-ins: an engine ends a checkout by presenting its *receipt* (its proof of the
//! checkout) at any node. The response "accepted" means that the checkout has ended, so it can't be
//! renewed and keeps no units in use.
//!
//! * A checkout that runs at this node ends at once.
//! * If the checkout runs at another node, this node forwards the check-in there. It tracks the
//!   request as a *move*, like a checkout that is being transferred here (see `moves.rs`).
//! * If that node's lease has ended, its units are *frozen*. The ledger frees them if the node has
//!   listed the call (see `claims.rs`). Otherwise they stay frozen until every checkout under that
//!   lease must have expired.

use std::collections::BTreeSet;

use leasehold_ledger::id::{CheckoutId, ClientId, RequestId};
use leasehold_ledger::time::{Moment, Now};
use leasehold_messages::{DenialKind, PeerRequest, ResponseTicket};
use leasehold_types::limits::CHECKED_IN_MAX;

use crate::Grantor;
use crate::calls::Calls;
use crate::calls::checkouts::EXPIRY_BUCKET_MS;
use crate::calls::incoming_moves::MOVE_RESPONSE_TIMEOUT_MS;
use crate::calls::moves::{MovePhase, PendingCheckin};
use crate::calls::sources::SourceNode;
use crate::calls::transitions::{CallState, Checkin, Expiry, OnCheckin};
use crate::lease::catalog::CatalogCache;
use crate::lease::granting_right::GrantingRight;
use crate::message::{EngineUsage, GrantorResponse};
use crate::receipt::Receipt;

/// The ids of checkouts that engines have checked in. The node stores them on disk, because after a
/// restart it can't tell an ended checkout from a running one by its receipt.
#[derive(Debug, Default)]
pub(crate) struct CheckinLog {
    /// Check-ins that are not on disk yet.
    unsaved: Vec<CheckoutId>,
    /// Check-ins from before the restart. They are dropped at `previous_expire_at`, when their
    /// receipts have expired.
    from_previous_process: BTreeSet<CheckoutId>,
    previous_expire_at: Moment,
}

/// The result of forwarding a check-in to the node that has the checkout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ForwardCheckinOutcome {
    /// The checkout has ended there, now or earlier.
    Ended,
    /// The node responded, but did not end the checkout.
    NotEnded,
    NoResponse,
}

impl CheckinLog {
    fn record(&mut self, id: CheckoutId) {
        if self.unsaved.len() < CHECKED_IN_MAX {
            self.unsaved.push(id);
        }
    }

    /// Whether an earlier process of this node has ended the checkout.
    pub(crate) fn was_ended_by_previous_process(&self, now: Moment, id: CheckoutId) -> bool {
        now < self.previous_expire_at && self.from_previous_process.contains(&id)
    }

    pub(crate) fn forget_expired(&mut self, now: Moment) {
        if self.previous_expire_at <= now && !self.from_previous_process.is_empty() {
            self.from_previous_process.clear();
        }
    }
}

impl Grantor {
    /// Returns the checkouts that were checked in since the last call, for the node to store.
    pub fn take_checked_in(&mut self) -> Vec<CheckoutId> {
        std::mem::take(&mut self.metering.checkin_log.unsaved)
    }

    /// Puts back ids from [`Grantor::take_checked_in`] that did not reach the journal.
    pub fn put_back_checked_in(&mut self, checked_in: Vec<CheckoutId>) {
        self.metering.checkin_log.unsaved.extend(checked_in);
    }

    /// Loads the check-ins that the node's previous process has stored.
    pub fn restore_checked_in(&mut self, now: Now, checked_in: BTreeSet<CheckoutId>) {
        self.metering.checkin_log.from_previous_process = checked_in;
        self.metering.checkin_log.previous_expire_at = self.catalog.held_until(now.steady);
    }

    /// Ends a checkout, and counts what its engine did under it. Idempotent.
    pub fn handle_checkin(
        &mut self,
        now: Now,
        client: ClientId,
        receipt_bytes: &[u8],
        usage: &EngineUsage,
        ticket: ResponseTicket,
    ) {
        match self.try_checkin(now, client, receipt_bytes, usage, ticket) {
            Ok(true) => self.answer(ticket, GrantorResponse::Accepted),
            Ok(false) => {}
            Err(reason) => self.deny(ticket, reason),
        }
        self.send_next_operation(now);
    }

    /// Ends the checkout that this node has granted to `request`, whose engine got no answer. If the
    /// engine has a `kept_receipt`, that must be for another checkout.
    pub fn handle_unanswered(
        &mut self,
        now: Now,
        client: ClientId,
        request: RequestId,
        kept_receipt: &[u8],
        ticket: ResponseTicket,
    ) {
        let is_unused = |id| {
            kept_receipt.is_empty()
                || self
                    .catalog
                    .receipt_keys
                    .open(kept_receipt)
                    .is_ok_and(|kept| kept.checkout != id)
        };
        match self.calls.by_request(request) {
            Some((call, checkout)) if call.state() == CallState::Running && is_unused(call.id) => {
                let origin = checkout.origin_at_grant();
                let receipt =
                    self.seal_receipt(call.id, checkout.issued_at, &origin, &checkout.lines);
                self.handle_checkin(now, client, &receipt, &EngineUsage::default(), ticket);
            }
            _ => self.answer(ticket, GrantorResponse::Accepted),
        }
    }

    /// Returns whether the checkout has ended. `false`: the response is deferred until the checkout
    /// has ended at another node.
    fn try_checkin(
        &mut self,
        now: Now,
        client: ClientId,
        receipt_bytes: &[u8],
        usage: &EngineUsage,
        ticket: ResponseTicket,
    ) -> Result<bool, DenialKind> {
        let receipt = self.lease.open_receipt(&self.catalog, now, client, receipt_bytes)?;
        // Without a lease, the units of an ended checkout would not become available to others. The
        // exception is an isolated node that still grants units during their *autonomy*, a grace
        // period for partitions.
        if let Some(reason) = self.lease.no_lease_reason(&self.catalog, now)
            && !matches!(self.granting_right(now), GrantingRight::Isolated { .. })
        {
            return Err(reason);
        }
        self.inherit_call(now, &receipt);
        let ends_checkout = self.calls.state(receipt.checkout) == CallState::Running;
        self.observed.observe_checkin(
            &self.catalog,
            &self.calls,
            now.steady,
            receipt.checkout,
            receipt.node,
        );
        let has_ended_here = self.end_local_checkout(now, &receipt)?;
        if has_ended_here || self.calls.are_units_frozen(&self.catalog, &receipt) {
            if !has_ended_here {
                self.end_frozen_call(&receipt);
            }
            self.count_checkin(now, &receipt, usage, ends_checkout);
            return Ok(true);
        }
        self.end_remote_checkout(now, receipt, receipt_bytes, usage, ticket)?;
        Ok(false)
    }

    /// Handles a grant that did not reach its client, because the client was gone. If no other
    /// client received the grant, this node forgets the checkout, and a retry with the same id gets
    /// a new grant.
    pub fn on_grant_undelivered(&mut self, now: Now, receipt: &[u8]) {
        let Ok(Receipt { checkout: id, .. }) = self.catalog.receipt_keys.open(receipt) else {
            return;
        };
        let Some(checkout) = self.calls.checkout_mut(id) else { return };
        if checkout.receivers < u8::MAX {
            checkout.receivers = checkout.receivers.saturating_sub(1);
        }
        let Some(checkout) = self.calls.running(id).filter(|checkout| checkout.receivers == 0)
        else {
            return;
        };
        let lines = checkout.lines.clone();
        let account = checkout.origin.tag.account();
        self.metering.uncount_grant(&self.catalog, account, &lines);
        self.observed.observe_checkin(&self.catalog, &self.calls, now.steady, id, self.config.node);
        // No engine has the receipt, so the checkout expires at once, and need not be remembered.
        let expiry = Expiry { has_left: self.calls.has_left(id) };
        self.calls.step(id, |state| state.on_expiry(expiry));
        self.free_units(now, id);
        self.calls.step(id, |state| state.on_expiry(expiry));
        self.send_next_operation(now);
    }

    /// Ends a checkout at the request of another node, where its engine checked it in. That node
    /// counts the usage. The request is denied if the checkout is not here.
    pub fn handle_forwarded_checkin(
        &mut self,
        now: Now,
        receipt_bytes: &[u8],
        ticket: ResponseTicket,
    ) {
        let receipt = self.catalog.receipt_keys.open(receipt_bytes).ok();
        let has_ended = receipt.is_some_and(|receipt| {
            self.lease.no_lease_reason(&self.catalog, now).is_none()
                && self.end_local_checkout(now, &receipt) == Ok(true)
        });
        if has_ended {
            self.answer(ticket, GrantorResponse::Accepted);
        } else {
            self.deny(ticket, DenialKind::NotReady);
        }
        self.send_next_operation(now);
    }

    /// Ends the checkout if it runs here. Returns whether it has ended here, now or earlier.
    fn end_local_checkout(&mut self, now: Now, receipt: &Receipt) -> Result<bool, DenialKind> {
        match self.calls.check_in(receipt.checkout, self.lease.has_issued(receipt)) {
            OnCheckin::End => {
                self.observed.counters.checked_in += 1;
                if let Some((lines, renewed_at)) = self
                    .calls
                    .checkout(receipt.checkout)
                    .map(|checkout| (checkout.lines.clone(), checkout.renewed_at))
                {
                    // If very many checkouts expire at once, the expiry timer falls behind. This
                    // checkout may then be long overdue. So bill its time only up to when the timer
                    // should have ended it.
                    let until =
                        now.steady.min(self.catalog.held_until(renewed_at) + EXPIRY_BUCKET_MS);
                    self.count_time(receipt, &lines, renewed_at, until);
                }
                self.hold_permits_if_doubtful(now.steady, receipt);
                self.free_units(now, receipt.checkout);
                self.metering.checkin_log.record(receipt.checkout);
                Ok(true)
            }
            OnCheckin::AnswerEnded => Ok(true),
            OnCheckin::Forward => Ok(false),
            OnCheckin::AnswerNotReady => Err(DenialKind::NotReady),
        }
    }

    /// Starts to end a checkout that runs at another node. The response is deferred until the
    /// checkout has ended, or the move times out.
    fn end_remote_checkout(
        &mut self,
        now: Now,
        receipt: Receipt,
        receipt_bytes: &[u8],
        usage: &EngineUsage,
        ticket: ResponseTicket,
    ) -> Result<(), DenialKind> {
        let id = receipt.checkout;
        let source = SourceNode::from_receipt(&receipt);
        // A check-in does not state the receipt's age, so assume that the full lifetime is left.
        let age_ms = 0;
        let is_new_move = self.calls.register_move(
            &self.catalog,
            &self.lease,
            now,
            receipt,
            receipt_bytes,
            age_ms,
        )?;
        let phase = self.calls.update_move(id, |checkout_move| {
            checkout_move.set_response_deadline(now.steady + MOVE_RESPONSE_TIMEOUT_MS);
            let checkin = checkout_move.checkin.get_or_insert_default();
            checkin.tickets.push(ticket);
            // Retries repeat the report, so keep only the first one.
            if checkin.usage == EngineUsage::default() {
                checkin.usage = usage.clone();
            }
            checkout_move.phase.clone()
        });
        match phase {
            _ if is_new_move => self.forward_checkin(now, id, source),
            Some(MovePhase::ForwardingCheckin(source)) => self.forward_checkin(now, id, source),
            // The move waited for free units of this node, to continue the checkout here. They are
            // not needed any more. `ReclaimPending` asks the ledger where the checkout's own units
            // are.
            Some(MovePhase::AwaitingSubstitute { .. } | MovePhase::HandingOver(_)) => {
                self.calls.set_phase(id, MovePhase::ReclaimPending)
            }
            Some(MovePhase::ReclaimPending | MovePhase::ReclaimInFlight | MovePhase::Arriving)
            | None => {}
        }
        Ok(())
    }

    /// Asks the node where the checkout runs to end it.
    pub(crate) fn forward_checkin(&mut self, now: Now, id: CheckoutId, source: SourceNode) {
        self.calls.set_phase(id, MovePhase::ForwardingCheckin(source));
        if self.calls.sources.should_skip_request(now.steady, source, id) {
            return;
        }
        let receipt = self
            .calls
            .move_of(id)
            .map(|checkout_move| checkout_move.receipt_bytes.clone())
            .unwrap_or_default();
        self.send_peer_request(PeerRequest::ForwardCheckin {
            to: source.node,
            checkout: id,
            receipt,
        });
    }

    /// Handles the other node's response to a forwarded check-in.
    pub(crate) fn on_forward_checkin_response(
        &mut self,
        now: Now,
        id: CheckoutId,
        outcome: ForwardCheckinOutcome,
    ) {
        let phase = self.calls.move_of(id).map(|checkout_move| &checkout_move.phase);
        let Some(MovePhase::ForwardingCheckin(source)) = phase.cloned() else { return };
        if outcome == ForwardCheckinOutcome::NoResponse {
            self.calls.sources.mark_unresponsive(now.steady, source, id);
            return;
        }
        self.calls.mark_responsive(source.node);
        if outcome == ForwardCheckinOutcome::Ended {
            self.finish_move_as_ended(now, id);
        } else {
            // The checkout may have moved to yet another node. The ledger knows where it is.
            self.calls.set_phase(id, MovePhase::ReclaimPending);
        }
        self.on_tick(now);
    }

    /// Finishes a move whose checkout has ended: denies the waiting renewals, and accepts the
    /// waiting check-ins.
    pub(crate) fn finish_move_as_ended(&mut self, now: Now, id: CheckoutId) {
        let Some(checkout_move) = self.calls.remove_move(id) else { return };
        checkout_move
            .tickets
            .into_iter()
            .for_each(|ticket| self.deny(ticket, DenialKind::ReceiptExpired));
        let Some(PendingCheckin { tickets, usage }) = checkout_move.checkin else { return };
        // If no check-in waits any longer, the engine has got a denial, and will report its usage
        // again.
        if !tickets.is_empty() {
            let ends_checkout_here = false;
            self.count_checkin(now, &checkout_move.receipt, &usage, ends_checkout_here);
        }
        tickets.into_iter().for_each(|ticket| self.answer(ticket, GrantorResponse::Accepted));
    }
}

impl Calls {
    /// Applies a check-in to the call's state.
    pub(super) fn check_in(&mut self, id: CheckoutId, is_own_receipt: bool) -> OnCheckin {
        let checkout = self.checkout(id);
        let is_repeated = checkout.is_some_and(|checkout| checkout.was_checked_in);
        let action =
            self.step(id, |state| state.on_checkin(Checkin { is_own_receipt, is_repeated }));
        if action == OnCheckin::End {
            self.checkout_mut(id).into_iter().for_each(|checkout| checkout.was_checked_in = true);
            self.update_move(id, |fetch| _ = fetch.checkin.get_or_insert_default());
        }
        action
    }

    /// Whether the checkout's units are frozen: the lease of the granting node has ended, and the
    /// checkout is not moving to this node.
    fn are_units_frozen(&self, catalog: &CatalogCache, receipt: &Receipt) -> bool {
        let is_moving = self.move_of(receipt.checkout).is_some();
        // Without a leader, the other node's lease would seem live for ever.
        let is_out_of_reach =
            catalog.local_decisions().is_on_its_own && catalog.are_unlimited(&receipt.lines);
        !is_moving
            && (is_out_of_reach
                || !self.sources.may_have_live_lease(SourceNode::from_receipt(receipt)))
    }

    /// Whether the engine has checked in this moving checkout.
    pub(crate) fn has_pending_checkin(&self, id: CheckoutId) -> bool {
        self.move_of(id).is_some_and(|checkout_move| checkout_move.checkin.is_some())
    }
}
