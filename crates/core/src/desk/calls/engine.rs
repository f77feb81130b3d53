//! Handles the requests of engines to check out and to renew.

use std::hash::BuildHasher;

use foldhash::fast::FixedState;

use crate::desk::Desk;
use crate::desk::calls::book::{CheckoutState, Origin};
use crate::desk::lease::granting_right::GrantingRight;
use crate::desk::message::{
    Answer, CheckoutItem, Denial, Effect, Fault, FeatureUnits, Life, Reason, Ticket, Usage,
};
use crate::desk::queue::waiting::{Purpose, Waiter, units_in};
use crate::entitlement::Date;
use crate::id::{ClientId, RequestId};
use crate::limits::{
    ASKERS_PER_REQUEST_MAX, CHECKOUTS_MAX, FEATURES_PER_CHECKOUT_MAX, UNITS_PER_LINE_MAX,
    WAIT_MS_MAX,
};
use crate::receipt::{Receipt, ReceiptError};
use crate::time::Now;

/// A request without a waiting time gets its answer within this time, even if it is still uncertain
/// whether units will come. Callers notice a pause of more than half a second.
const DECIDE_MS_MAX: u64 = 450;

/// A receipt that an engine shows, and what the engine reports with it.
#[derive(Clone, Copy)]
pub(crate) struct ShownReceipt<'a> {
    pub(crate) bytes: &'a [u8],
    /// The receipt's age on the engine's clock.
    pub(crate) age_ms: u64,
    pub(crate) usage: &'a Usage,
}

impl Desk {
    /// Handles an engine's request for units. The desk grants it, denies it, or puts it into the
    /// queue.
    pub fn handle_checkout(&mut self, now: Now, item: CheckoutItem, ticket: Ticket) {
        self.count_asked(&item.lines);
        if let Err(denial) = self.try_checkout(now, &item, ticket) {
            self.deny(ticket, denial.clone());
            self.note_denied(now.steady, (item.client, item.request), item.lines, denial);
        }
        self.ask_steward(now);
    }

    /// Denies an item that can't be read as a checkout. The denial is counted like any other.
    pub fn handle_malformed(&mut self, denial: Denial, ticket: Ticket) {
        self.deny(ticket, denial);
    }

    fn try_checkout(
        &mut self,
        now: Now,
        item: &CheckoutItem,
        ticket: Ticket,
    ) -> Result<(), Denial> {
        require_valid(item)?;
        let right = self.granting_right(now);
        // If the steady clock stood still, the desk can't tell how much of a checkout's lifetime is
        // left. So it can't even repeat an earlier answer.
        let is_known = self.book.by_request(item.request).is_some();
        if self.did_clock_stop(now) && (is_known || matches!(right, GrantingRight::Nothing(_))) {
            return Err(Reason::CutOff.into());
        }
        let content = FixedState::default().hash_one((&item.lines, item.engine_build));
        if self.repeat_answer(item.request, content, ticket)? {
            return Ok(());
        }
        if let Some(denial) = self.refusal_at_once(now, right, &item.lines, item.engine_build) {
            return Err(denial);
        }
        if self.is_beyond_quota(item) {
            return Err(Reason::Quota.into());
        }
        let is_alone = right != GrantingRight::Leased;
        if (is_alone || self.leaves_reserved_units(now, item))
            && let Ok(lines) = self.allocate(now, &item.lines, item.engine_build)
        {
            let answer = self.grant(now, origin_of(item, content), lines);
            self.answer(ticket, answer);
            return Ok(());
        }
        if is_alone {
            // An isolated desk queues no requests, because other sites may have free units now.
            return Err(Reason::CutOff.into());
        }
        self.enqueue(now, item, content, ticket)
    }

    /// Why the desk would deny any client these units at this moment, even if all of them were free.
    pub(crate) fn refusal_at_once(
        &mut self,
        now: Now,
        right: GrantingRight,
        lines: &[FeatureUnits],
        build: Option<Date>,
    ) -> Option<Denial> {
        if self.is_draining {
            return Some(Reason::Draining.into());
        }
        if let GrantingRight::Nothing(reason) = right {
            return Some(reason.into());
        }
        let refusal = self.catalog.directory.refusal(lines, build);
        let refusal = refusal.map(|denial| self.denial_by_catalog(now, denial));
        refusal.or_else(|| (self.book.len() >= CHECKOUTS_MAX).then(|| Reason::NotReady.into()))
    }

    /// Whether the request exceeds the client's limit. Units that the client waits for count, too,
    /// because the client may get all of them.
    fn is_beyond_quota(&self, item: &CheckoutItem) -> bool {
        self.config.units_max.is_some_and(|most| {
            let held = self.book.units_of(item.client) + self.queue.units_of(item.client);
            held.saturating_add(units_in(&item.lines)) > most
        })
    }

    /// Handles a request whose id is known here: repeats the identical answer, adds the client to
    /// the waiting request, or denies. Returns `false` if the id is new.
    fn repeat_answer(
        &mut self,
        request: RequestId,
        content: u64,
        ticket: Ticket,
    ) -> Result<bool, Denial> {
        if let Some(known) = self.book.by_request(request) {
            if known.origin.content != content {
                return Err(Reason::RequestReused.into());
            }
            let (id, issued, ttl_ms) = (known.id, known.issued, known.ttl_ms);
            let ended = known.state == CheckoutState::Ended;
            let receipt = self.receipt(id, issued, known.origin.client, &known.lines);
            // A checkout that has ended has no lifetime left.
            let ttl_ms = if ended { 0 } else { ttl_ms.into() };
            let life = Life { ttl_ms, ..self.catalog.life(known.renewed) };
            self.book.add_receivers(request, 1);
            self.answer(ticket, Answer::Granted { receipt, life });
            return Ok(true);
        }
        let Some(waiter) = self.queue.by_request(request) else { return Ok(false) };
        match waiter.purpose {
            Purpose::New(Origin { content: known, .. }) if known == content => {
                if waiter.tickets.len() >= ASKERS_PER_REQUEST_MAX {
                    return Err(Reason::NotReady.into());
                }
                waiter.tickets.push(ticket);
                Ok(true)
            }
            Purpose::New(_) | Purpose::Cover => Err(Reason::RequestReused.into()),
        }
    }

    /// Puts a request into the queue, where it waits for units.
    fn enqueue(
        &mut self,
        now: Now,
        item: &CheckoutItem,
        content: u64,
        ticket: Ticket,
    ) -> Result<(), Denial> {
        if !self.queue.has_room(item.client, &item.lines, item.engine_build) {
            return Err(Reason::Exhausted.into());
        }
        let wait_ms = item.wait_ms.clamp(DECIDE_MS_MAX, WAIT_MS_MAX).min(self.longest_wait_ms());
        self.queue.push(Waiter {
            purpose: Purpose::New(origin_of(item, content)),
            lines: item.lines.clone(),
            engine_build: item.engine_build,
            tickets: vec![ticket],
            since: now.steady,
            until: now.steady + wait_ms,
            at_once: item.wait_ms == 0,
            asked_in: None,
        });
        self.queue.await_turn(now.steady);
        Ok(())
    }

    /// Removes waiting requests whose clients are gone. The cost grows with the number of waiting
    /// requests.
    pub fn forget_askers(&mut self, now: Now, is_gone: impl Fn(Ticket) -> bool) {
        for ticket in self.queue.forget_askers(is_gone) {
            // This answer reaches no client, so it is not counted as a denial.
            let answer = Answer::Denied(Reason::NotReady.into());
            self.effects.push_back(Effect::Answer { ticket, answer });
        }
        self.serve_queue(now);
    }

    /// The longest time that a request may wait: half a checkout's lifetime. The engine counts the
    /// lifetime from when it sent the request, so after the longest wait the other half is left. An
    /// engine that wants to wait longer asks again.
    fn longest_wait_ms(&self) -> u64 {
        self.catalog.timings().checkout_ttl_ms / 2
    }

    /// Renews a checkout. If the checkout runs at another node, it moves here. `by`: the client
    /// that shows the receipt. `age_ms`: the receipt's age on the engine's clock. `usage`: counted
    /// unless the renewal is denied.
    pub fn handle_renew(
        &mut self,
        now: Now,
        by: ClientId,
        shown: &[u8],
        age_ms: u64,
        usage: &Usage,
        ticket: Ticket,
    ) {
        match self.try_renew(now, by, ShownReceipt { bytes: shown, age_ms, usage }, ticket) {
            Ok(Some(answer)) => self.answer(ticket, answer),
            Ok(None) => {}
            Err(reason) => self.deny(ticket, reason),
        }
        self.ask_steward(now);
    }

    /// Returns `None` if the answer comes later, because the checkout moves here first.
    fn try_renew(
        &mut self,
        now: Now,
        by: ClientId,
        shown: ShownReceipt<'_>,
        ticket: Ticket,
    ) -> Result<Option<Answer>, Reason> {
        let receipt = self.open_receipt(now, by, shown.bytes)?;
        if shown.age_ms > self.catalog.promised().checkout_ttl_ms {
            return Err(self.why_catalog_may_be_old(now).unwrap_or(Reason::ReceiptExpired));
        }
        // A desk whose lease has ended can't tell which checkouts still run here: other nodes may
        // have taken them over.
        let right = self.granting_right(now);
        if let GrantingRight::Nothing(reason) = right {
            return Err(reason);
        }
        let Some(known) = self.book.get(receipt.checkout) else {
            return self.renew_unknown(now, receipt, shown, ticket);
        };
        let (state, renewed) = (known.state, known.renewed);
        match state {
            // The receipt is from another node or an earlier epoch, so the checkout may have
            // continued elsewhere after it ended here.
            CheckoutState::Ended if !self.is_of_this_epoch(&receipt) => {
                return self.renew_unknown(now, receipt, shown, ticket);
            }
            CheckoutState::Ended => return Err(Reason::ReceiptExpired),
            CheckoutState::Departing => return Err(Reason::NotReady),
            CheckoutState::Running => {}
        }
        // If the checkout has expired since the last tick, it ends now.
        if self.catalog.held_until(renewed) <= now.steady {
            self.end_checkout(now, receipt.checkout);
            if !self.is_of_this_epoch(&receipt) {
                return self.renew_unknown(now, receipt, shown, ticket);
            }
            return Err(Reason::ReceiptExpired);
        }
        let used = self.mend(now, right, receipt.checkout);
        if let Some(lines) = self.lacking(right, receipt.checkout) {
            if right != GrantingRight::Leased {
                return Err(Reason::CutOff);
            }
            // The ledger froze the units of these lines while this node was isolated. A reclaim
            // brings them back.
            self.go_on_here(now, Receipt { lines, ..receipt }, shown, ticket)?;
            return Ok(None);
        }
        // Until now, the engine has used the lines that the checkout had before `mend`.
        if let Some(lines) = used.or_else(|| Some(self.book.get(receipt.checkout)?.lines.clone())) {
            self.count_time(&receipt, &lines, renewed, now.steady);
            self.count_work(&lines, shown.usage);
        }
        let is_under_newest = self.catalog.receipt_keys.is_under_newest(shown.bytes);
        Ok(Some(self.extend(now, &receipt, is_under_newest)))
    }

    /// Reads a receipt that the client `by` shows. The receipt of a named client is valid for this
    /// client only, because others may have seen it in a log. An administrator (`ANYONE`) may show
    /// any receipt.
    pub(crate) fn open_receipt(
        &mut self,
        now: Now,
        by: ClientId,
        shown: &[u8],
    ) -> Result<Receipt, Reason> {
        if self.catalog.version() == 0 {
            return Err(Reason::NotReady);
        }
        let receipt = self.catalog.receipt_keys.open(shown).map_err(|error| {
            // A newer catalog may have the key. Its id is one byte, which another key may share.
            let lacks_key = matches!(error, ReceiptError::UnknownKey { .. } | ReceiptError::Forged);
            let doubt = self.why_catalog_may_be_old(now).filter(|_| lacks_key);
            doubt.unwrap_or(Reason::ReceiptInvalid)
        })?;
        let may_show = !receipt.client.is_named() || by == receipt.client || by == ClientId::ANYONE;
        if may_show { Ok(receipt) } else { Err(Reason::ReceiptInvalid) }
    }

    /// Renews a running checkout. Its deadline never moves back.
    fn extend(&mut self, now: Now, shown: &Receipt, is_under_newest_key: bool) -> Answer {
        self.counters.renewed += 1;
        let epoch = self.lease.epoch();
        let node = self.config.node;
        let mut renewed = now.steady;
        let mut changed = None;
        let ttl_ms = self.catalog.ttl_ms();
        if let Some(known) = self.book.get_mut(shown.checkout) {
            known.renewed = known.renewed.max(now.steady);
            known.ttl_ms = ttl_ms;
            renewed = known.renewed;
            let is_same = is_under_newest_key
                && shown.node == node
                && Some(shown.epoch) == epoch
                && shown.lines[..] == known.lines[..];
            let (issued, client) = (known.issued, known.origin.client);
            changed = (!is_same).then(|| (issued, client, known.lines.clone()));
        }
        let newest = self.catalog.receipt_keys.newest();
        let receipt = changed.map(|(issued, client, lines)| {
            self.receipt_with(newest, shown.checkout, issued, client, &lines)
        });
        Answer::Renewed { receipt, life: self.catalog.life(renewed) }
    }

    /// Handles the renewal of a checkout that does not run here. The checkout continues here,
    /// unless it has ended here.
    fn renew_unknown(
        &mut self,
        now: Now,
        receipt: Receipt,
        shown: ShownReceipt<'_>,
        ticket: Ticket,
    ) -> Result<Option<Answer>, Reason> {
        if self.has_ended_here(&receipt)
            || self.checked_in.ended_before(now.steady, receipt.checkout)
        {
            return Err(Reason::ReceiptExpired);
        }
        self.go_on_here(now, receipt, shown, ticket)?;
        Ok(None)
    }
}

fn origin_of(item: &CheckoutItem, content: u64) -> Origin {
    Origin { request: item.request, content, client: item.client }
}

/// Checks the limits of all fields. The denial names the first field that is outside its limits.
fn require_valid(item: &CheckoutItem) -> Result<(), Denial> {
    if item.request == RequestId::default() {
        return Err(Fault::of("request_id", "16 random bytes").into());
    }
    if !(1..=FEATURES_PER_CHECKOUT_MAX).contains(&item.lines.len()) {
        return Err(Fault::of("lines", "1 to 6 features").into());
    }
    if item.wait_ms > WAIT_MS_MAX {
        return Err(Fault::of("wait_ms", "0 to 60000").into());
    }
    for (index, line) in item.lines.iter().enumerate() {
        let of_line = |fault: Fault| {
            let feature = Some(line.feature.clone());
            Denial { feature, ..fault.in_line(index).into() }
        };
        if !(1..=UNITS_PER_LINE_MAX).contains(&line.units) {
            return Err(of_line(Fault::of("units", "1 to 1000000")));
        }
        if item.lines[..index].iter().any(|earlier| earlier.feature == line.feature) {
            return Err(of_line(Fault::of("feature", "another one in each line")));
        }
    }
    Ok(())
}
