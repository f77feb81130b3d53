//! Check-ins: engines give checkouts back. The answer "accepted" means that the checkout has ended,
//! so that it can't be renewed afterwards and keeps no units in use.
//!
//! A checkout that runs at another node is ended there. If that node's lease has ended, there is
//! nothing to do: the checkout's units stay frozen until every checkout under that lease must have
//! ended, given back or not.

use std::collections::BTreeSet;

use crate::desk::Desk;
use crate::desk::calls::book::{BUCKET_MS, CheckoutState};
use crate::desk::calls::claims::{Checkin, Lessor, Phase};
use crate::desk::calls::moving_in::CLAIM_MS_MAX;
use crate::desk::lease::granting_right::GrantingRight;
use crate::desk::message::{Answer, Question, Reason, Ticket, Usage};
use crate::id::{CheckoutId, ClientId};
use crate::limits::CHECKED_IN_MAX;
use crate::receipt::Receipt;
use crate::time::{Moment, Now};

/// Checkouts that engines have given back. The node keeps them on disk, because its next process can't
/// tell an ended checkout from a running one by its receipt.
#[derive(Debug, Default)]
pub(crate) struct CheckedIn {
    /// Those that are not on disk yet.
    new: Vec<CheckoutId>,
    /// Those of the process before this one, until their receipts have expired.
    before: BTreeSet<CheckoutId>,
    forget_at: Moment,
}

impl CheckedIn {
    fn note(&mut self, id: CheckoutId) {
        if self.new.len() < CHECKED_IN_MAX {
            self.new.push(id);
        }
    }

    /// Whether an earlier process of this node has ended the checkout.
    pub(crate) fn ended_before(&mut self, now: Moment, id: CheckoutId) -> bool {
        if self.forget_at <= now {
            self.before.clear();
        }
        self.before.contains(&id)
    }
}

impl Desk {
    /// Returns the checkouts that were given back since the last call.
    pub fn take_checked_in(&mut self) -> Vec<CheckoutId> {
        std::mem::take(&mut self.checked_in.new)
    }

    /// Learns which checkouts were given back to the process before this one.
    pub fn remember_checked_in(&mut self, now: Now, before: BTreeSet<CheckoutId>) {
        self.checked_in.before = before;
        self.checked_in.forget_at = self.catalog.held_until(now.steady);
    }

    /// Ends a checkout, and counts what its engine did under it. Idempotent.
    pub fn handle_checkin(
        &mut self,
        now: Now,
        by: ClientId,
        shown: &[u8],
        usage: &Usage,
        ticket: Ticket,
    ) {
        match self.check_in(now, by, shown, usage, ticket) {
            Ok(true) => self.answer(ticket, Answer::Accepted),
            Ok(false) => {}
            Err(reason) => self.deny(ticket, reason),
        }
        self.ask_steward(now);
    }

    /// Returns whether the checkout has ended. If not, the request waits until the checkout has
    /// ended.
    fn check_in(
        &mut self,
        now: Now,
        by: ClientId,
        shown: &[u8],
        usage: &Usage,
        ticket: Ticket,
    ) -> Result<bool, Reason> {
        let receipt = self.open_receipt(now, by, shown)?;
        // Without a lease, the units of an ended checkout would not become available to others. An
        // isolated desk that still grants units with an autonomy is the exception.
        if let Some(reason) = self.why_no_lease(now)
            && !matches!(self.granting_right(now), GrantingRight::Alone { .. })
        {
            return Err(reason);
        }
        let known = self.book.get(receipt.checkout);
        let ends_it = known.is_some_and(|it| it.state == CheckoutState::Running);
        if self.end_here(now, &receipt)? || self.is_frozen(&receipt) {
            self.count_checkin(now, &receipt, usage, ends_it);
            return Ok(true);
        }
        self.end_elsewhere(now, receipt, shown, usage, ticket)?;
        Ok(false)
    }

    /// Whether the lease under which the checkout was granted has ended, and no request claims the
    /// checkout here.
    fn is_frozen(&self, receipt: &Receipt) -> bool {
        let is_claimed = self.claims.get(receipt.checkout).is_some();
        !is_claimed && !self.claims.may_live(Lessor::of(receipt))
    }

    /// Handles a grant that did not reach its client, because the client was gone. If no other
    /// client received the grant, the desk forgets the checkout, and a repeated request with the
    /// same id gets a new grant.
    pub fn on_unheard(&mut self, now: Now, receipt: &[u8]) {
        let Ok(Receipt { checkout: id, .. }) = self.catalog.receipt_keys.open(receipt) else {
            return;
        };
        let Some(known) = self.book.get_mut(id) else { return };
        known.receivers = known.receivers.saturating_sub(1);
        if known.receivers > 0 || known.state != CheckoutState::Running {
            return;
        }
        let lines = known.lines.clone();
        self.uncount_grant(&lines);
        self.end_checkout(now, id);
        self.book.forget(id);
        self.ask_steward(now);
    }

    /// Ends a checkout at the request of another node, where its engine checked it in. That node
    /// counts the usage. The request is denied if the checkout is not here.
    pub fn handle_passed_checkin(&mut self, now: Now, shown: &[u8], ticket: Ticket) {
        let receipt = self.catalog.receipt_keys.open(shown).ok();
        let receipt = receipt.filter(|_| self.why_no_lease(now).is_none());
        let has_ended = receipt.is_some_and(|it| self.end_here(now, &it) == Ok(true));
        if has_ended {
            self.answer(ticket, Answer::Accepted);
        } else {
            self.deny(ticket, Reason::NotReady);
        }
        self.ask_steward(now);
    }

    /// Ends the checkout if it runs here. Returns whether it has ended here, now or earlier.
    fn end_here(&mut self, now: Now, receipt: &Receipt) -> Result<bool, Reason> {
        let known = self.book.get(receipt.checkout);
        match known.map(|known| known.state) {
            Some(CheckoutState::Running) => {
                self.counters.checked_in += 1;
                if let Some((lines, renewed)) = known.map(|it| (it.lines.clone(), it.renewed)) {
                    // If very many checkouts are due at once, this one may have expired long ago.
                    let until = now.steady.min(self.catalog.held_until(renewed) + BUCKET_MS);
                    self.count_time(receipt, &lines, renewed, until);
                }
                self.end_checkout(now, receipt.checkout);
                self.checked_in.note(receipt.checkout);
                Ok(true)
            }
            Some(CheckoutState::Ended) => Ok(true),
            // The new node is known only once the ledger has moved the checkout.
            Some(CheckoutState::Departing) => Err(Reason::NotReady),
            None => Ok(self.has_ended_here(receipt)),
        }
    }

    /// Claims a checkout that runs at another node, to have it ended there. The request waits for
    /// that.
    fn end_elsewhere(
        &mut self,
        now: Now,
        receipt: Receipt,
        shown: &[u8],
        usage: &Usage,
        ticket: Ticket,
    ) -> Result<(), Reason> {
        let (id, from) = (receipt.checkout, Lessor::of(&receipt));
        let is_new = self.claim(now, receipt, shown, 0)?;
        let phase = self.claims.update(id, |claim| {
            claim.await_by(now.steady + CLAIM_MS_MAX);
            let checkin = claim.checkin.get_or_insert_default();
            checkin.tickets.push(ticket);
            if checkin.usage == Usage::default() {
                checkin.usage = usage.clone();
            }
            claim.phase.clone()
        });
        match phase {
            _ if is_new => self.ask_to_end(now, id, from),
            Some(Phase::Ending(from)) => self.ask_to_end(now, id, from),
            // The claim waited for units, to continue the checkout here. That is not needed any
            // more.
            Some(Phase::Covering { .. }) => self.claims.become_phase(id, Phase::ToAsk),
            Some(Phase::ToAsk | Phase::Asked | Phase::HandingOver(_) | Phase::Arriving) | None => {}
        }
        Ok(())
    }

    /// Asks the node where the checkout runs to end it.
    pub(crate) fn ask_to_end(&mut self, now: Now, id: CheckoutId, from: Lessor) {
        self.claims.become_phase(id, Phase::Ending(from));
        if self.claims.is_useless_to_ask(now.steady, from, id) {
            return;
        }
        let receipt = self.claims.get(id).map(|claim| claim.shown.clone()).unwrap_or_default();
        self.ask(Question::PassCheckin { to: from.node, checkout: id, receipt });
    }

    /// Handles the other node's answer: whether the checkout has ended there. `None`: the node
    /// could not be reached.
    pub(crate) fn on_passed_checkin(&mut self, now: Now, id: CheckoutId, has_ended: Option<bool>) {
        let phase = self.claims.get(id).map(|claim| &claim.phase);
        let Some(Phase::Ending(from)) = phase.cloned() else { return };
        let Some(has_ended) = has_ended else {
            self.claims.note_silence(now.steady, from, id);
            return;
        };
        self.claims.end_silence(from.node);
        if has_ended {
            self.end_claim(now, id);
        } else {
            // The checkout may have moved to yet another node. The ledger knows where it is.
            self.claims.become_phase(id, Phase::ToAsk);
        }
        self.on_tick(now);
    }

    /// Whether the engine gives this claimed checkout back.
    pub(crate) fn is_given_back(&self, id: CheckoutId) -> bool {
        self.claims.get(id).is_some_and(|claim| claim.checkin.is_some())
    }

    /// The claimed checkout has ended: renewals of it are denied, and check-ins are accepted.
    pub(crate) fn end_claim(&mut self, now: Now, id: CheckoutId) {
        let Some(claim) = self.claims.remove(id) else { return };
        claim.tickets.into_iter().for_each(|ticket| self.deny(ticket, Reason::ReceiptExpired));
        let Some(Checkin { tickets, usage }) = claim.checkin else { return };
        // If no request waits, the engine was denied, and reports its usage again.
        if !tickets.is_empty() {
            self.count_checkin(now, &claim.receipt, &usage, false);
        }
        tickets.into_iter().for_each(|ticket| self.answer(ticket, Answer::Accepted));
    }
}
