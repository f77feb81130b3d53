//! Handles the requests of engines to check out and to renew.

use std::hash::BuildHasher;

use foldhash::fast::FixedState;

use crate::entitlement::Date;
use crate::grantor::Grantor;
use crate::grantor::calls::checkout_table::{CheckoutOrigin, CheckoutState};
use crate::grantor::lease::granting_right::GrantingRight;
use crate::grantor::message::{
    CheckoutItem, CheckoutLifetime, Denial, DenialKind, EngineUsage, FeatureUnits, GrantorEffect,
    GrantorResponse, InvalidRequestField, ResponseTicket,
};
use crate::grantor::queue::wait_queue::{Waiter, WaiterKind, total_units};
use crate::id::{ClientId, RequestId};
use crate::limits::{
    CHECKOUTS_MAX, FEATURES_PER_CHECKOUT_MAX, UNITS_PER_LINE_MAX, WAIT_MS_MAX,
    WAITING_RETRIES_PER_REQUEST_MAX,
};
use crate::receipt::{Receipt, ReceiptError};
use crate::time::Now;

/// A request without a waiting time gets its answer within this time, even if it is still uncertain
/// whether units will come. Callers notice a pause of more than half a second.
const NO_WAIT_TIMEOUT_MS: u64 = 450;

/// A receipt that an engine shows, and what the engine reports with it.
#[derive(Clone, Copy)]
pub(crate) struct RenewalInput<'a> {
    pub(crate) bytes: &'a [u8],
    /// The receipt's age on the engine's clock.
    pub(crate) age_ms: u64,
    pub(crate) usage: &'a EngineUsage,
}

impl Grantor {
    /// Handles an engine's request for units. The grantor grants it, denies it, or puts it into the
    /// queue.
    pub fn handle_checkout(&mut self, now: Now, item: CheckoutItem, ticket: ResponseTicket) {
        self.count_request(&item.lines);
        if let Err(denial) = self.try_checkout(now, &item, ticket) {
            self.deny(ticket, denial.clone());
            self.record_denial(now.steady, (item.client, item.request), item.lines, denial);
        }
        self.send_next_operation(now);
    }

    /// Denies an item that can't be read as a checkout. The denial is counted like any other.
    pub fn handle_malformed(&mut self, denial: Denial, ticket: ResponseTicket) {
        self.deny(ticket, denial);
    }

    fn try_checkout(
        &mut self,
        now: Now,
        item: &CheckoutItem,
        ticket: ResponseTicket,
    ) -> Result<(), Denial> {
        validate_item(item)?;
        let right = self.granting_right(now);
        // If the steady clock stood still, the grantor can't tell how much of a checkout's lifetime is
        // left. So it can't even repeat an earlier answer.
        let is_known = self.checkouts.by_request(item.request).is_some();
        if self.has_unconfirmed_pause(now)
            && (is_known || matches!(right, GrantingRight::Denied(_)))
        {
            return Err(DenialKind::CutOff.into());
        }
        let content = FixedState::default().hash_one((&item.lines, item.engine_build));
        if self.handle_duplicate_request(item.request, content, ticket)? {
            return Ok(());
        }
        if let Some(denial) = self.immediate_denial(now, right, &item.lines, item.engine_build) {
            return Err(denial);
        }
        if self.exceeds_quota(item) {
            return Err(DenialKind::Quota.into());
        }
        let is_isolated = right != GrantingRight::Leased;
        if (is_isolated || self.can_bypass_queue(now, item))
            && let Ok(lines) = self.take_units(now, &item.lines, item.engine_build)
        {
            let answer = self.grant(now, origin_of(item, content), lines);
            self.answer(ticket, answer);
            return Ok(());
        }
        if is_isolated {
            // An isolated grantor queues no requests, because other sites may have free units now.
            return Err(DenialKind::CutOff.into());
        }
        self.enqueue(now, item, content, ticket)
    }

    /// Why the grantor would deny any client these units at this moment, even if all of them were free.
    pub(crate) fn immediate_denial(
        &mut self,
        now: Now,
        right: GrantingRight,
        lines: &[FeatureUnits],
        build: Option<Date>,
    ) -> Option<Denial> {
        if self.is_draining {
            return Some(DenialKind::Draining.into());
        }
        if let GrantingRight::Denied(reason) = right {
            return Some(reason.into());
        }
        let refusal = self.catalog.directory.request_denial(lines, build);
        let refusal = refusal.map(|denial| self.soften_catalog_denial(now, denial));
        refusal.or_else(|| {
            (self.checkouts.len() >= CHECKOUTS_MAX).then(|| DenialKind::NotReady.into())
        })
    }

    /// Whether the request exceeds the client's limit. Units that the client waits for count, too,
    /// because the client may get all of them.
    fn exceeds_quota(&self, item: &CheckoutItem) -> bool {
        self.config.max_units_per_client.is_some_and(|most| {
            let held = self.checkouts.units_held_by(item.client)
                + self.queue.units_awaited_by(item.client);
            held.saturating_add(total_units(&item.lines)) > most
        })
    }

    /// Handles a request whose id is known here: repeats the identical answer, adds the client to
    /// the waiting request, or denies. Returns `false` if the id is new.
    fn handle_duplicate_request(
        &mut self,
        request: RequestId,
        content: u64,
        ticket: ResponseTicket,
    ) -> Result<bool, Denial> {
        if let Some(known) = self.checkouts.by_request(request) {
            if known.origin.content_hash != content {
                return Err(DenialKind::RequestReused.into());
            }
            let (id, issued, ttl_ms) = (known.id, known.issued_at, known.ttl_ms);
            let ended = known.state == CheckoutState::Ended;
            let receipt = self.seal_receipt(id, issued, known.origin.client, &known.lines);
            // A checkout that has ended has no lifetime left.
            let ttl_ms = if ended { 0 } else { ttl_ms.into() };
            let life = CheckoutLifetime { ttl_ms, ..self.catalog.lifetime_from(known.renewed_at) };
            self.checkouts.add_receivers(request, 1);
            self.answer(ticket, GrantorResponse::Granted { receipt, lifetime: life });
            return Ok(true);
        }
        let Some(waiter) = self.queue.by_request(request) else { return Ok(false) };
        match waiter.purpose {
            WaiterKind::NewCheckout(CheckoutOrigin { content_hash: known, .. })
                if known == content =>
            {
                if waiter.tickets.len() >= WAITING_RETRIES_PER_REQUEST_MAX {
                    return Err(DenialKind::NotReady.into());
                }
                waiter.tickets.push(ticket);
                Ok(true)
            }
            WaiterKind::NewCheckout(_) | WaiterKind::Substitute => {
                Err(DenialKind::RequestReused.into())
            }
        }
    }

    /// Puts a request into the queue, where it waits for units.
    fn enqueue(
        &mut self,
        now: Now,
        item: &CheckoutItem,
        content: u64,
        ticket: ResponseTicket,
    ) -> Result<(), Denial> {
        if !self.queue.has_capacity(item.client, &item.lines, item.engine_build) {
            return Err(DenialKind::Exhausted.into());
        }
        let wait_ms = item.wait_ms.clamp(NO_WAIT_TIMEOUT_MS, WAIT_MS_MAX).min(self.max_wait_ms());
        self.queue.push(Waiter {
            purpose: WaiterKind::NewCheckout(origin_of(item, content)),
            lines: item.lines.clone(),
            engine_build: item.engine_build,
            tickets: vec![ticket],
            waiting_since: now.steady,
            deadline: now.steady + wait_ms,
            is_no_wait: item.wait_ms == 0,
            reported_in: None,
        });
        self.queue.wake_after_priority_window(now.steady);
        Ok(())
    }

    /// Removes waiting requests whose clients are gone. The cost grows with the number of waiting
    /// requests.
    pub fn remove_disconnected_waiters(
        &mut self,
        now: Now,
        is_gone: impl Fn(ResponseTicket) -> bool,
    ) {
        for ticket in self.queue.remove_disconnected(is_gone) {
            // This answer reaches no client, so it is not counted as a denial.
            let answer = GrantorResponse::Denied(DenialKind::NotReady.into());
            self.effects.push_back(GrantorEffect::Answer { ticket, answer });
        }
        self.serve_queue(now);
    }

    /// The longest time that a request may wait: half a checkout's lifetime. The engine counts the
    /// lifetime from when it sent the request, so after the longest wait the other half is left. An
    /// engine that wants to wait longer asks again.
    fn max_wait_ms(&self) -> u64 {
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
        usage: &EngineUsage,
        ticket: ResponseTicket,
    ) {
        match self.try_renew(now, by, RenewalInput { bytes: shown, age_ms, usage }, ticket) {
            Ok(Some(answer)) => self.answer(ticket, answer),
            Ok(None) => {}
            Err(reason) => self.deny(ticket, reason),
        }
        self.send_next_operation(now);
    }

    /// Returns `None` if the answer comes later, because the checkout moves here first.
    fn try_renew(
        &mut self,
        now: Now,
        by: ClientId,
        shown: RenewalInput<'_>,
        ticket: ResponseTicket,
    ) -> Result<Option<GrantorResponse>, DenialKind> {
        let receipt = self.open_receipt(now, by, shown.bytes)?;
        if shown.age_ms > self.catalog.promised().checkout_ttl_ms {
            return Err(self.stale_catalog_reason(now).unwrap_or(DenialKind::ReceiptExpired));
        }
        // A grantor whose lease has ended can't tell which checkouts still run here: other nodes may
        // have taken them over.
        let right = self.granting_right(now);
        if let GrantingRight::Denied(reason) = right {
            return Err(reason);
        }
        let Some(known) = self.checkouts.get(receipt.checkout) else {
            return self.renew_unknown(now, receipt, shown, ticket);
        };
        let (state, renewed) = (known.state, known.renewed_at);
        match state {
            // The receipt is from another node or an earlier epoch, so the checkout may have
            // continued elsewhere after it ended here.
            CheckoutState::Ended if !self.is_from_current_epoch(&receipt) => {
                return self.renew_unknown(now, receipt, shown, ticket);
            }
            CheckoutState::Ended => return Err(DenialKind::ReceiptExpired),
            CheckoutState::Departing => return Err(DenialKind::NotReady),
            CheckoutState::Running => {}
        }
        // If the checkout has expired since the last tick, it ends now.
        if self.catalog.held_until(renewed) <= now.steady {
            self.end_checkout(now, receipt.checkout);
            if !self.is_from_current_epoch(&receipt) {
                return self.renew_unknown(now, receipt, shown, ticket);
            }
            return Err(DenialKind::ReceiptExpired);
        }
        let used = self.switch_pool(now, right, receipt.checkout);
        if let Some(lines) = self.missing_lines(right, receipt.checkout) {
            if right != GrantingRight::Leased {
                return Err(DenialKind::CutOff);
            }
            // The ledger froze the units of these lines while this node was isolated. A reclaim
            // brings them back.
            self.start_move(now, Receipt { lines, ..receipt }, shown, ticket)?;
            return Ok(None);
        }
        // Until now, the engine has used the lines that the checkout had before `mend`.
        if let Some(lines) =
            used.or_else(|| Some(self.checkouts.get(receipt.checkout)?.lines.clone()))
        {
            self.count_time(&receipt, &lines, renewed, now.steady);
            self.count_work(&lines, shown.usage);
        }
        let is_under_newest = self.catalog.receipt_keys.uses_newest_key(shown.bytes);
        Ok(Some(self.extend_checkout(now, &receipt, is_under_newest)))
    }

    /// Reads a receipt that the client `by` shows. The receipt of a named client is valid for this
    /// client only, because others may have seen it in a log. An administrator (`ANYONE`) may show
    /// any receipt.
    pub(crate) fn open_receipt(
        &mut self,
        now: Now,
        by: ClientId,
        shown: &[u8],
    ) -> Result<Receipt, DenialKind> {
        if self.catalog.version() == 0 {
            return Err(DenialKind::NotReady);
        }
        let receipt = self.catalog.receipt_keys.open(shown).map_err(|error| {
            // A newer catalog may have the key. Its id is one byte, which another key may share.
            let lacks_key = matches!(error, ReceiptError::UnknownKey { .. } | ReceiptError::Forged);
            let doubt = self.stale_catalog_reason(now).filter(|_| lacks_key);
            doubt.unwrap_or(DenialKind::ReceiptInvalid)
        })?;
        let may_show = !receipt.client.is_named() || by == receipt.client || by == ClientId::ANYONE;
        if may_show { Ok(receipt) } else { Err(DenialKind::ReceiptInvalid) }
    }

    /// Renews a running checkout. Its deadline never moves back.
    fn extend_checkout(
        &mut self,
        now: Now,
        shown: &Receipt,
        is_under_newest_key: bool,
    ) -> GrantorResponse {
        self.counters.renewed += 1;
        let epoch = self.lease.epoch();
        let node = self.config.node;
        let mut renewed = now.steady;
        let mut changed = None;
        let ttl_ms = self.catalog.ttl_ms();
        if let Some(known) = self.checkouts.get_mut(shown.checkout) {
            known.renewed_at = known.renewed_at.max(now.steady);
            known.ttl_ms = ttl_ms;
            renewed = known.renewed_at;
            let is_same = is_under_newest_key
                && shown.node == node
                && Some(shown.epoch) == epoch
                && shown.lines[..] == known.lines[..];
            let (issued, client) = (known.issued_at, known.origin.client);
            changed = (!is_same).then(|| (issued, client, known.lines.clone()));
        }
        let newest = self.catalog.receipt_keys.newest();
        let receipt = changed.map(|(issued, client, lines)| {
            self.seal_receipt_with_key(newest, shown.checkout, issued, client, &lines)
        });
        GrantorResponse::Renewed { receipt, lifetime: self.catalog.lifetime_from(renewed) }
    }

    /// Handles the renewal of a checkout that does not run here. The checkout continues here,
    /// unless it has ended here.
    fn renew_unknown(
        &mut self,
        now: Now,
        receipt: Receipt,
        shown: RenewalInput<'_>,
        ticket: ResponseTicket,
    ) -> Result<Option<GrantorResponse>, DenialKind> {
        if self.has_ended_here(&receipt)
            || self.checkin_log.was_ended_by_previous_process(now.steady, receipt.checkout)
        {
            return Err(DenialKind::ReceiptExpired);
        }
        self.start_move(now, receipt, shown, ticket)?;
        Ok(None)
    }
}

fn origin_of(item: &CheckoutItem, content: u64) -> CheckoutOrigin {
    CheckoutOrigin { request: item.request, content_hash: content, client: item.client }
}

/// Checks the limits of all fields. The denial names the first field that is outside its limits.
fn validate_item(item: &CheckoutItem) -> Result<(), Denial> {
    if item.request == RequestId::default() {
        return Err(InvalidRequestField::new("request_id", "16 random bytes").into());
    }
    if !(1..=FEATURES_PER_CHECKOUT_MAX).contains(&item.lines.len()) {
        return Err(InvalidRequestField::new("lines", "1 to 6 features").into());
    }
    if item.wait_ms > WAIT_MS_MAX {
        return Err(InvalidRequestField::new("wait_ms", "0 to 60000").into());
    }
    for (index, line) in item.lines.iter().enumerate() {
        let of_line = |fault: InvalidRequestField| {
            let feature = Some(line.feature.clone());
            Denial { feature, ..fault.in_line(index).into() }
        };
        if !(1..=UNITS_PER_LINE_MAX).contains(&line.units) {
            return Err(of_line(InvalidRequestField::new("units", "1 to 1000000")));
        }
        if item.lines[..index].iter().any(|earlier| earlier.feature == line.feature) {
            return Err(of_line(InvalidRequestField::new("feature", "another one in each line")));
        }
    }
    Ok(())
}
