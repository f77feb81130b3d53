//! Check-ins: engines give checkouts back. The answer "accepted" means that the checkout has ended,
//! so that it can't be renewed afterwards and keeps no units in use.
//!
//! A checkout that runs at another node is ended there. If that node's lease has ended, there is
//! nothing to do: the checkout's units stay frozen until every checkout under that lease must have
//! ended, given back or not.

use std::collections::BTreeSet;

use crate::grantor::Grantor;
use crate::grantor::calls::checkout_moves::{MovePhase, PendingCheckin, SourceNode};
use crate::grantor::calls::checkout_table::{CheckoutState, EXPIRY_BUCKET_MS};
use crate::grantor::calls::incoming_moves::MOVE_RESPONSE_TIMEOUT_MS;
use crate::grantor::lease::granting_right::GrantingRight;
use crate::grantor::message::{
    DenialKind, EngineUsage, GrantorResponse, PeerRequest, ResponseTicket,
};
use crate::id::{CheckoutId, ClientId};
use crate::limits::CHECKED_IN_MAX;
use crate::receipt::Receipt;
use crate::time::{Moment, Now};

/// Checkouts that engines have given back. The node keeps them on disk, because its next process can't
/// tell an ended checkout from a running one by its receipt.
#[derive(Debug, Default)]
pub(crate) struct CheckinLog {
    /// Those that are not on disk yet.
    unsaved: Vec<CheckoutId>,
    /// Those of the process before this one, until their receipts have expired.
    from_previous_process: BTreeSet<CheckoutId>,
    previous_expire_at: Moment,
}

impl CheckinLog {
    fn record(&mut self, id: CheckoutId) {
        if self.unsaved.len() < CHECKED_IN_MAX {
            self.unsaved.push(id);
        }
    }

    /// Whether an earlier process of this node has ended the checkout.
    pub(crate) fn was_ended_by_previous_process(&mut self, now: Moment, id: CheckoutId) -> bool {
        if self.previous_expire_at <= now {
            self.from_previous_process.clear();
        }
        self.from_previous_process.contains(&id)
    }
}

impl Grantor {
    /// Returns the checkouts that were given back since the last call.
    pub fn take_checked_in(&mut self) -> Vec<CheckoutId> {
        std::mem::take(&mut self.checkin_log.unsaved)
    }

    /// Learns which checkouts were given back to the process before this one.
    pub fn restore_checked_in(&mut self, now: Now, before: BTreeSet<CheckoutId>) {
        self.checkin_log.from_previous_process = before;
        self.checkin_log.previous_expire_at = self.catalog.held_until(now.steady);
    }

    /// Ends a checkout, and counts what its engine did under it. Idempotent.
    pub fn handle_checkin(
        &mut self,
        now: Now,
        by: ClientId,
        shown: &[u8],
        usage: &EngineUsage,
        ticket: ResponseTicket,
    ) {
        match self.try_checkin(now, by, shown, usage, ticket) {
            Ok(true) => self.answer(ticket, GrantorResponse::Accepted),
            Ok(false) => {}
            Err(reason) => self.deny(ticket, reason),
        }
        self.send_next_operation(now);
    }

    /// Returns whether the checkout has ended. If not, the request waits until the checkout has
    /// ended.
    fn try_checkin(
        &mut self,
        now: Now,
        by: ClientId,
        shown: &[u8],
        usage: &EngineUsage,
        ticket: ResponseTicket,
    ) -> Result<bool, DenialKind> {
        let receipt = self.open_receipt(now, by, shown)?;
        // Without a lease, the units of an ended checkout would not become available to others. An
        // isolated grantor that still grants units with an autonomy is the exception.
        if let Some(reason) = self.no_lease_reason(now)
            && !matches!(self.granting_right(now), GrantingRight::Isolated { .. })
        {
            return Err(reason);
        }
        let known = self.checkouts.get(receipt.checkout);
        let ends_it = known.is_some_and(|it| it.state == CheckoutState::Running);
        if self.end_local_checkout(now, &receipt)? || self.is_frozen(&receipt) {
            self.count_checkin(now, &receipt, usage, ends_it);
            return Ok(true);
        }
        self.end_remote_checkout(now, receipt, shown, usage, ticket)?;
        Ok(false)
    }

    /// Whether the lease under which the checkout was granted has ended, and no request claims the
    /// checkout here.
    fn is_frozen(&self, receipt: &Receipt) -> bool {
        let is_claimed = self.moves.get(receipt.checkout).is_some();
        !is_claimed && !self.moves.may_have_live_lease(SourceNode::from_receipt(receipt))
    }

    /// Handles a grant that did not reach its client, because the client was gone. If no other
    /// client received the grant, the grantor forgets the checkout, and a repeated request with the
    /// same id gets a new grant.
    pub fn on_grant_undelivered(&mut self, now: Now, receipt: &[u8]) {
        let Ok(Receipt { checkout: id, .. }) = self.catalog.receipt_keys.open(receipt) else {
            return;
        };
        let Some(known) = self.checkouts.get_mut(id) else { return };
        known.receivers = known.receivers.saturating_sub(1);
        if known.receivers > 0 || known.state != CheckoutState::Running {
            return;
        }
        let lines = known.lines.clone();
        self.uncount_grant(&lines);
        self.end_checkout(now, id);
        self.checkouts.remove_ended(id);
        self.send_next_operation(now);
    }

    /// Ends a checkout at the request of another node, where its engine checked it in. That node
    /// counts the usage. The request is denied if the checkout is not here.
    pub fn handle_forwarded_checkin(&mut self, now: Now, shown: &[u8], ticket: ResponseTicket) {
        let receipt = self.catalog.receipt_keys.open(shown).ok();
        let receipt = receipt.filter(|_| self.no_lease_reason(now).is_none());
        let has_ended = receipt.is_some_and(|it| self.end_local_checkout(now, &it) == Ok(true));
        if has_ended {
            self.answer(ticket, GrantorResponse::Accepted);
        } else {
            self.deny(ticket, DenialKind::NotReady);
        }
        self.send_next_operation(now);
    }

    /// Ends the checkout if it runs here. Returns whether it has ended here, now or earlier.
    fn end_local_checkout(&mut self, now: Now, receipt: &Receipt) -> Result<bool, DenialKind> {
        let known = self.checkouts.get(receipt.checkout);
        match known.map(|known| known.state) {
            Some(CheckoutState::Running) => {
                self.counters.checked_in += 1;
                if let Some((lines, renewed)) = known.map(|it| (it.lines.clone(), it.renewed_at)) {
                    // If very many checkouts are due at once, this one may have expired long ago.
                    let until = now.steady.min(self.catalog.held_until(renewed) + EXPIRY_BUCKET_MS);
                    self.count_time(receipt, &lines, renewed, until);
                }
                self.end_checkout(now, receipt.checkout);
                self.checkin_log.record(receipt.checkout);
                Ok(true)
            }
            Some(CheckoutState::Ended) => Ok(true),
            // The new node is known only once the ledger has moved the checkout.
            Some(CheckoutState::Departing) => Err(DenialKind::NotReady),
            None => Ok(self.has_ended_here(receipt)),
        }
    }

    /// Claims a checkout that runs at another node, to have it ended there. The request waits for
    /// that.
    fn end_remote_checkout(
        &mut self,
        now: Now,
        receipt: Receipt,
        shown: &[u8],
        usage: &EngineUsage,
        ticket: ResponseTicket,
    ) -> Result<(), DenialKind> {
        let (id, from) = (receipt.checkout, SourceNode::from_receipt(&receipt));
        let is_new = self.register_move(now, receipt, shown, 0)?;
        let phase = self.moves.update(id, |claim| {
            claim.set_response_deadline(now.steady + MOVE_RESPONSE_TIMEOUT_MS);
            let checkin = claim.checkin.get_or_insert_default();
            checkin.tickets.push(ticket);
            if checkin.usage == EngineUsage::default() {
                checkin.usage = usage.clone();
            }
            claim.phase.clone()
        });
        match phase {
            _ if is_new => self.forward_checkin(now, id, from),
            Some(MovePhase::ForwardingCheckin(from)) => self.forward_checkin(now, id, from),
            // The claim waited for units, to continue the checkout here. That is not needed any
            // more.
            Some(MovePhase::AwaitingSubstitute { .. }) => {
                self.moves.set_phase(id, MovePhase::ReclaimPending)
            }
            Some(
                MovePhase::ReclaimPending
                | MovePhase::ReclaimInFlight
                | MovePhase::HandingOver(_)
                | MovePhase::Arriving,
            )
            | None => {}
        }
        Ok(())
    }

    /// Asks the node where the checkout runs to end it.
    pub(crate) fn forward_checkin(&mut self, now: Now, id: CheckoutId, from: SourceNode) {
        self.moves.set_phase(id, MovePhase::ForwardingCheckin(from));
        if self.moves.should_skip_request(now.steady, from, id) {
            return;
        }
        let receipt =
            self.moves.get(id).map(|claim| claim.receipt_bytes.clone()).unwrap_or_default();
        self.send_peer_request(PeerRequest::ForwardCheckin {
            to: from.node,
            checkout: id,
            receipt,
        });
    }

    /// Handles the other node's answer: whether the checkout has ended there. `None`: the node
    /// could not be reached.
    pub(crate) fn on_forward_checkin_response(
        &mut self,
        now: Now,
        id: CheckoutId,
        has_ended: Option<bool>,
    ) {
        let phase = self.moves.get(id).map(|claim| &claim.phase);
        let Some(MovePhase::ForwardingCheckin(from)) = phase.cloned() else { return };
        let Some(has_ended) = has_ended else {
            self.moves.mark_unresponsive(now.steady, from, id);
            return;
        };
        self.moves.mark_responsive(from.node);
        if has_ended {
            self.finish_move_as_ended(now, id);
        } else {
            // The checkout may have moved to yet another node. The ledger knows where it is.
            self.moves.set_phase(id, MovePhase::ReclaimPending);
        }
        self.on_tick(now);
    }

    /// Whether the engine gives this claimed checkout back.
    pub(crate) fn has_pending_checkin(&self, id: CheckoutId) -> bool {
        self.moves.get(id).is_some_and(|claim| claim.checkin.is_some())
    }

    /// The claimed checkout has ended: renewals of it are denied, and check-ins are accepted.
    pub(crate) fn finish_move_as_ended(&mut self, now: Now, id: CheckoutId) {
        let Some(claim) = self.moves.remove(id) else { return };
        claim.tickets.into_iter().for_each(|ticket| self.deny(ticket, DenialKind::ReceiptExpired));
        let Some(PendingCheckin { tickets, usage }) = claim.checkin else { return };
        // If no request waits, the engine was denied, and reports its usage again.
        if !tickets.is_empty() {
            self.count_checkin(now, &claim.receipt, &usage, false);
        }
        tickets.into_iter().for_each(|ticket| self.answer(ticket, GrantorResponse::Accepted));
    }
}
