//! Failover of checkouts: node X has granted a checkout, and its engine renews it here. So the
//! checkout *moves* to this node. The engine presents a *receipt*, its proof of the checkout, with
//! one *line* for each block of units that it uses.
//!
//! The grantor (the part of this node that grants units) first asks the ledger, the Raft-replicated
//! record of which node holds which units, to *reclaim* these units. That succeeds if X's lease has
//! ended. If X is live, the grantor asks X to *hand over* the checkout. If X does not respond, free
//! units of this node are used as a *substitute* (see `substitution.rs`). The phases are those of
//! [`MovePhase`]:
//!
//! ```text
//! renewal ─▶ ReclaimPending ─▶ ReclaimInFlight ──X's lease has ended──▶ Arriving ─▶ runs here
//!                  ▲                  │ X is live                          ▲
//!                  │                  ▼                                    │
//!   X's lease ends,│             HandingOver ──────X hands over────────────┘
//!   or X responds  │                  │ X does not respond
//!                  │                  ▼
//!                  └───────── AwaitingSubstitute ──units are free here──▶ runs here
//! ```
//!
//! Reclaimed and handed-over units *arrive* with the next *view*, the leader's list of the units
//! that this node holds. The grantor then records the checkout as running, even if no request waits
//! for it any longer. From then on it ends like any other checkout.
//!
//! A dead node keeps its lease for some seconds, and in that time all its engines retry here again
//! and again. So the grantor only probes an unresponsive node now and then, with one checkout, and
//! sends no reclaims for that node's other checkouts. These wait for free units here, or for the
//! end of that lease. For example, with a lease of 10 s and no free unit in the cluster:
//!
//! | time | event |
//! |---|---|
//! | 0 s | X dies, just after a heartbeat. |
//! | 3.0 s | An engine renews here. The ledger refuses the reclaim, because X's lease is live. |
//! | 3.1 s | The hand-over request to X fails. The move waits. |
//! | 4.0 s | The renewal has waited 1 s, and gets "not ready". Each retry starts a new move (see `slow_moves.rs`). |
//! | 10.1 s | The leader ends X's lease. |
//! | 11 s | The next view shows that. The reclaim succeeds, and the engine gets a new receipt. |

use leasehold_ledger::command::{ActionOutcome, ActionRefusal, AllocationAction};
use leasehold_ledger::id::{CheckoutId, NodeId};
use leasehold_ledger::policy::CallTag;
use leasehold_ledger::time::Now;
use leasehold_messages::{Denial, DenialKind, HandOverOutcome, PeerRequest, ResponseTicket};
use leasehold_types::limits::LINES_PER_RECEIPT_MAX;

use crate::Grantor;
use crate::calls::call::CheckoutOrigin;
use crate::calls::moves::{CheckoutMove, MovePhase};
use crate::calls::renewals::RenewalInput;
use crate::calls::sources::SourceNode;
use crate::calls::transitions::{CallState, OnCheckin, OnUnits};
use crate::lease::granting_right::GrantingRight;
use crate::message::GrantorResponse;
use crate::receipt::{Receipt, ReceiptLine, ReceiptLines};

/// How long a renewal may wait for a checkout of another node. After that, the answer is "not
/// ready", and the engine retries here or at another node. An engine renews many checkouts with one
/// request, and waits 2 s for the answer. So one slow checkout must not delay the others for longer
/// than this.
pub(crate) const MOVE_RESPONSE_TIMEOUT_MS: u64 = 1_000;
/// The delay before the heartbeat that fetches handed-over checkouts. With this delay, one
/// heartbeat fetches all checkouts that arrive together.
const EARLY_HEARTBEAT_DELAY_MS: u64 = 20;

impl Grantor {
    /// Starts or joins the move of a checkout that this grantor does not have, or of which it lacks
    /// some lines. The response to the renewal is deferred.
    pub(crate) fn start_move(
        &mut self,
        now: Now,
        receipt: Receipt,
        renewal: RenewalInput<'_>,
        ticket: ResponseTicket,
    ) -> Result<(), DenialKind> {
        let id = receipt.checkout;
        let source = SourceNode::from_receipt(&receipt);
        // One of the two receipts is out of date, and may lead to another call's units.
        let has_other_units = |running: &CheckoutMove| {
            running.receipt.epoch != receipt.epoch
                || running.receipt.lines.iter().any(|line| !receipt.lines.contains(line))
        };
        if self.calls.move_of(id).is_some_and(has_other_units) {
            return Err(DenialKind::NotReady);
        }
        if !renewal.is_last && self.should_refuse_move(now, &receipt, renewal.age_ms) {
            // The SDK would repeat a planned move after `NotReady`.
            return Err(DenialKind::Draining);
        }
        // 0 means that the engine did not state the receipt's age.
        if renewal.age_ms == 0 {
            self.calls.record_receipt_without_age(&self.catalog, now, id);
        }
        let is_new_move = self.calls.register_move(
            &self.catalog,
            &self.lease,
            now,
            receipt,
            renewal.bytes,
            renewal.age_ms,
        )?;
        self.calls.update_move(id, |checkout_move| {
            checkout_move.set_response_deadline(now.steady + MOVE_RESPONSE_TIMEOUT_MS);
            checkout_move.tickets.push(ticket);
            checkout_move.engine = renewal.engine;
            if is_new_move {
                checkout_move.has_call_ended = renewal.is_last;
                checkout_move.uncounted_ms = renewal.usage.uncounted_ms.min(renewal.age_ms);
            }
            if renewal.usage.overrun_ms > 0 {
                checkout_move.usage = renewal.usage.clone();
            }
        });
        let is_isolated = self.granting_right(now) != GrantingRight::Leased;
        // Skip the reclaim if this node can't reach the leader, or if the source node is known to
        // be unresponsive.
        if is_new_move
            && (is_isolated || self.calls.sources.should_skip_request(now.steady, source, id))
        {
            self.start_substitution(id, Some(source));
        } else if is_new_move {
            self.resume_move(now, id);
        }
        if is_isolated {
            // This node is isolated and gets no more units, so try its free units at once.
            self.serve_queue(now);
        }
        Ok(())
    }

    /// Builds up to `limit` reclaim actions for the next batch to the ledger, and marks them as in
    /// flight.
    pub(crate) fn take_reclaim_actions(&mut self, now: Now, limit: usize) -> Vec<AllocationAction> {
        let mut reclaims = Vec::new();
        for checkout in self.calls.pending_reclaims(limit) {
            if self.calls.should_defer_reclaim(&self.catalog, now, checkout) {
                self.start_substitution(checkout, None);
                continue;
            }
            self.calls.set_phase(checkout, MovePhase::ReclaimInFlight);
            reclaims.extend(self.calls.move_of(checkout).map(CheckoutMove::reclaim_action));
        }
        reclaims.extend(self.calls.take_unsent_reclaims(
            &self.catalog,
            now.steady,
            limit - reclaims.len(),
        ));
        reclaims
    }

    /// Handles the ledger's response to a reclaim. The view in that response is applied afterwards.
    pub(crate) fn on_reclaim_outcome(&mut self, now: Now, id: CheckoutId, outcome: &ActionOutcome) {
        match outcome {
            ActionOutcome::Done | ActionOutcome::Drawn { .. } | ActionOutcome::Merged { .. } => {
                self.calls.await_units(id);
            }
            // `LiveAt`: a node with a live lease holds the units.
            ActionOutcome::LiveAt { node } if *node == self.config.node => {
                self.calls.await_units(id)
            }
            ActionOutcome::LiveAt { node } => self.request_hand_over(now, id, *node),
            // The checkout's units went to other checkouts, so there is nothing to end.
            ActionOutcome::Refused(ActionRefusal::TooFewUnits)
                if self.calls.has_pending_checkin(id) =>
            {
                self.finish_move_as_ended(now, id);
            }
            ActionOutcome::Refused(ActionRefusal::TooFewUnits) => self.start_substitution(id, None),
            // `Withheld`: the node that granted the checkout can't be reached, and may still be
            // granting these units. It frees them when the checkout expires, so accept the
            // check-in.
            ActionOutcome::Withheld { .. } if self.calls.has_pending_checkin(id) => {
                self.finish_move_as_ended(now, id)
            }
            ActionOutcome::Withheld { allocations } => {
                self.substitute_withheld_lines(id, allocations)
            }
            // The ledger counts this node as isolated until another heartbeat of this node is
            // committed.
            ActionOutcome::Refused(ActionRefusal::Isolated) => {
                self.abort_move(id, &DenialKind::NotReady.into());
            }
            ActionOutcome::Refused(refusal)
                if self.calls.may_run_despite(&self.catalog, id, refusal) =>
            {
                self.start_substitution(id, None);
            }
            ActionOutcome::Refused(_) => self.finish_move_as_ended(now, id),
        }
    }

    /// Asks the node that has the checkout to hand it over, or to end it if the engine has checked
    /// it in.
    pub(super) fn request_hand_over(&mut self, now: Now, id: CheckoutId, node: NodeId) {
        let source = self.calls.sources.source_node(node);
        if self.calls.has_pending_checkin(id) {
            self.forward_checkin(now, id, source);
            return;
        }
        if self.calls.sources.should_skip_request(now.steady, source, id) {
            self.start_substitution(id, Some(source));
            return;
        }
        self.calls.set_phase(id, MovePhase::HandingOver(source));
        let receipt = self
            .calls
            .move_of(id)
            .map(|checkout_move| checkout_move.receipt_bytes.clone())
            .unwrap_or_default();
        self.send_peer_request(PeerRequest::HandOver { from: node, checkout: id, receipt });
    }

    /// Handles the other node's response to a hand-over request. `None`: the node could not be
    /// reached.
    pub(crate) fn on_hand_over_response(
        &mut self,
        now: Now,
        id: CheckoutId,
        outcome: Option<HandOverOutcome>,
    ) {
        let phase = self.calls.move_of(id).map(|checkout_move| &checkout_move.phase);
        let Some(MovePhase::HandingOver(source)) = phase.cloned() else {
            if outcome.is_some() {
                self.calls.on_late_response(id);
                self.send_next_operation(now);
            }
            return;
        };
        if outcome.is_none() {
            self.calls.sources.mark_unresponsive(now.steady, source, id);
        } else {
            self.calls.mark_responsive(source.node);
        }
        match outcome {
            Some(HandOverOutcome::Moved) => {
                self.calls.update_move(id, |checkout_move| checkout_move.uncounted_ms = 0);
                self.calls.await_units(id);
                // The next view contains the checkout. An engine waits for that, so an early
                // heartbeat fetches the view.
                self.lease.schedule_early_heartbeat(now.steady + EARLY_HEARTBEAT_DELAY_MS);
            }
            Some(HandOverOutcome::Ended) => self.finish_move_as_ended(now, id),
            // A view will bring the units, or show that the lease has ended.
            Some(HandOverOutcome::Soon)
                if self
                    .calls
                    .move_of(id)
                    .is_some_and(|waiting| !waiting.is_urgent || waiting.checkin.is_some()) => {}
            Some(HandOverOutcome::NotNow) | None if self.calls.has_pending_checkin(id) => {
                self.forward_checkin(now, id, source);
            }
            Some(HandOverOutcome::NotNow | HandOverOutcome::Soon) | None => {
                self.start_substitution(id, Some(source))
            }
        }
        self.on_tick(now);
    }

    /// Handles the lines of a checkout that a view of the ledger lists at this node for the first
    /// time.
    pub(crate) fn on_units_arrived(
        &mut self,
        now: Now,
        id: CheckoutId,
        tag: CallTag,
        mut lines: Vec<ReceiptLine>,
    ) {
        let is_unknown = !self.calls.state(id).holds_units();
        if is_unknown
            || self
                .calls
                .missing_lines(&self.catalog, &self.pools, GrantingRight::Leased, id)
                .is_some()
        {
            // More lines than one receipt holds can arrive if they were reclaimed with several
            // receipts of this checkout. The engine continues with only one receipt, so the excess
            // lines are released later, see below.
            let mut excess = lines.split_off(lines.len().min(LINES_PER_RECEIPT_MAX));
            if !is_unknown {
                excess.extend(self.calls.take_surplus_lines(
                    &self.catalog,
                    &self.pools,
                    id,
                    &mut lines,
                ));
            }
            // Record the checkout even if it has ended here or no request waits for it any longer.
            // Its engine may have continued at another node, and still use these units.
            self.observed.counters.reclaimed += 1;
            self.calls.remember_late_arrival(&self.catalog, &self.pools, now.steady, id);
            self.record_moved_checkout(now, id, tag, lines, Vec::new());
            self.calls.schedule_merge(&self.catalog, now, id);
            lines = excess;
        }
        // Any remaining lines are *superseded*: the checkout already has other units here, such as
        // a substitute. But the engine may not have its new receipt yet, and may still rely on
        // these lines. So hold them until the old receipt has expired.
        if !lines.is_empty() {
            self.calls.supersede(self.catalog.held_until(now.steady), id, lines);
        }
    }

    /// Lets a checkout run here again, on its superseded lines, if its substitute has left for another
    /// node. An engine that never got the substitute's receipt still has one that leads to these lines.
    pub(crate) fn resume_on_superseded_lines(&mut self, now: Now, receipt: &Receipt) -> bool {
        let id = receipt.checkout;
        if self.calls.state(id) != CallState::Departed {
            return false;
        }
        let Some(lines) = self.calls.take_superseded_for(receipt) else { return false };
        self.on_units_arrived(now, id, receipt.tag, lines);
        true
    }

    /// Releases superseded units, once the old receipts of their checkouts have expired.
    pub(crate) fn release_superseded_lines(&mut self, now: Now) {
        while let Some(lines) = self.calls.take_expired_superseded(now.steady) {
            lines.iter().for_each(|line| self.release_line(now, line));
        }
    }

    /// Records a moving checkout as running here, with the lines that `arrived` and those that this
    /// grantor already holds. `reclaimable`: lines that are still missing and can be reclaimed.
    pub(crate) fn record_moved_checkout(
        &mut self,
        now: Now,
        id: CheckoutId,
        tag: CallTag,
        arrived: Vec<ReceiptLine>,
        reclaimable: Vec<ReceiptLine>,
    ) {
        let held = self.calls.holding(id).into_iter().flat_map(|checkout| checkout.lines.iter());
        // `autonomy_of` returns `None` for lines that this grantor does not hold.
        let held = held.filter(|line| self.pools.balances.autonomy_of(line.allocation).is_some());
        let lines = held.copied().chain(arrived.iter().copied()).chain(reclaimable).collect();
        let Some(lines) = ReceiptLines::coalesce(lines) else {
            // The lines don't fit into one receipt.
            // The engine may still rely on those that came with the checkout.
            let (bound, own): (Vec<_>, Vec<_>) =
                arrived.into_iter().partition(|line| self.pools.balances.is_bound(line.allocation));
            self.calls.supersede(self.catalog.held_until(now.steady), id, bound);
            own.iter().for_each(|line| self.release_line(now, line));
            self.abort_move(id, &DenialKind::NotReady.into());
            return;
        };
        if self.calls.state(id).on_units().1 == OnUnits::Complete {
            self.replace_counted_lines(now.steady, id, lines.clone());
            let ttl_ms = self.catalog.ttl_ms();
            if let Some(checkout) = self.calls.checkout_mut(id) {
                checkout.renewed_at = now.steady;
                checkout.ttl_ms = ttl_ms;
            }
        } else {
            self.begin_moved_checkout(now, id, tag, lines.clone());
        }
        self.tenants.review_permits_of(&self.catalog, &self.calls, now.steady, id);
        // The engine has checked the checkout in meanwhile, so end it at once.
        if let Some(checkout_move) = self.calls.move_of(id)
            && checkout_move.checkin.is_some()
        {
            self.hold_permits_if_doubtful(now.steady, &checkout_move.receipt.clone());
            if self.calls.check_in(id, false) == OnCheckin::End {
                self.free_units(now, id);
            }
            self.finish_move_as_ended(now, id);
            return;
        }
        // With `Leased`, a line is missing only if this node does not hold its units.
        if let Some(missing) =
            self.calls.missing_lines(&self.catalog, &self.pools, GrantingRight::Leased, id)
        {
            self.calls.reclaim_missing(id, missing);
            return;
        }
        self.answer_moved_renewals(now, id, &lines);
    }

    /// If the move has timed out, only the next renewal names the client and the engine, and shows that the call
    /// still runs.
    fn begin_moved_checkout(
        &mut self,
        now: Now,
        id: CheckoutId,
        tag: CallTag,
        lines: ReceiptLines,
    ) {
        let mut origin = CheckoutOrigin { tag, ..CheckoutOrigin::default() };
        let checkout_move = self.calls.move_of(id);
        if let Some(checkout_move) = checkout_move {
            origin.client = checkout_move.receipt.client;
            origin.engine = checkout_move.engine;
            origin.tag = self.tenants.complete_tag(
                &self.catalog,
                &self.lease,
                now.steady,
                origin.client,
                tag,
            );
        }
        let is_in_use = checkout_move.is_some_and(|checkout_move| !checkout_move.has_call_ended);
        self.observe_takeover(now.steady, id);
        self.record_checkout(now, id, origin, lines, is_in_use, 0);
    }

    /// Answers the renewals that wait for this checkout, which runs here.
    fn answer_moved_renewals(&mut self, now: Now, id: CheckoutId, lines: &ReceiptLines) {
        let Some(checkout_move) = self.calls.remove_move(id) else { return };
        let right = self.granting_right(now);
        // The move's own copy of the receipt may name only the lines that were missing.
        let presented = self.catalog.receipt_keys.open(&checkout_move.receipt_bytes);
        let presented =
            presented.ok().filter(|whole| !self.catalog.would_shrink(&whole.lines, lines));
        let denial_reason = match right {
            GrantingRight::Denied(reason) => Some(reason),
            _ if presented.is_none()
                || self.pools.is_reclaimed_in_error(&checkout_move.receipt, lines) =>
            {
                Some(DenialKind::NotReady)
            }
            GrantingRight::Leased | GrantingRight::Isolated { .. } => self
                .calls
                .missing_lines(&self.catalog, &self.pools, right, id)
                .is_some()
                .then_some(DenialKind::CutOff),
        };
        // An eviction may have been ordered during the move.
        let eviction =
            presented.and_then(|it| self.eviction_denial(now.steady, checkout_move.engine, &it));
        if let Some(denial) = denial_reason.map(Denial::from).or(eviction) {
            checkout_move.tickets.into_iter().for_each(|ticket| self.deny(ticket, denial.clone()));
            return;
        }
        let Some(checkout) = self.calls.checkout(id) else { return };
        let receipt = self.seal_receipt_with_key(
            self.catalog.receipt_keys.newest(),
            id,
            checkout.issued_at,
            &checkout.origin,
            lines,
        );
        let lifetime = self.catalog.lifetime_from(now.steady);
        self.count_overrun(now.steady, &checkout_move.receipt, lines, &checkout_move.usage);
        // A live node bills the time until it hands a checkout over.
        let source = SourceNode::from_receipt(&checkout_move.receipt);
        let is_substitute = matches!(checkout_move.phase, MovePhase::AwaitingSubstitute { .. });
        if is_substitute || !self.calls.sources.may_have_live_lease(source) {
            self.metering.note_time_before_move(now.steady, &checkout_move);
        }
        for ticket in checkout_move.tickets {
            self.answer(
                ticket,
                GrantorResponse::Renewed { receipt: Some(receipt.clone()), lifetime },
            );
        }
    }

    /// Ends the moves among `reclaims` whose units should have arrived with the view just applied,
    /// but did not.
    pub(crate) fn end_moves_without_units(&mut self, now: Now, reclaims: &[CheckoutId]) {
        for id in reclaims {
            let arriving =
                self.calls.move_of(*id).filter(|waiting| waiting.phase == MovePhase::Arriving);
            if let Some(receipt) = arriving.map(|waiting| waiting.receipt.clone())
                && !self.resume_on_superseded_lines(now, &receipt)
                && !self.inherit_moved_call(now, &receipt)
            {
                // A receipt from before a switch of pools leads here, although the call has moved on.
                if self.calls.has_left(*id) && !self.calls.has_pending_checkin(*id) {
                    self.abort_move(*id, &DenialKind::NotReady.into());
                } else if now.steady < self.unlimited.inheritance.unsettled_until
                    && !self.calls.has_pending_checkin(*id)
                {
                    self.start_substitution(*id, None);
                } else {
                    self.finish_move_as_ended(now, *id);
                }
            }
        }
    }

    /// Removes a move, and denies the requests that wait for it.
    pub(crate) fn abort_move(&mut self, id: CheckoutId, denial: &Denial) {
        let Some(mut checkout_move) = self.calls.remove_move(id) else { return };
        checkout_move
            .take_tickets()
            .into_iter()
            .for_each(|ticket| self.deny(ticket, denial.clone()));
    }

    pub(crate) fn abort_all_moves(&mut self, reason: DenialKind) {
        for id in self.calls.moving_ids() {
            self.abort_move(id, &reason.into());
        }
    }

    /// Denies requests that have waited too long for a move. Their engines retry.
    pub(crate) fn time_out_moves(&mut self, now: Now) {
        for id in self.calls.overdue_moves(now.steady) {
            let timed_out = self.calls.update_move(id, |checkout_move| {
                // If the engine has checked in and the units may still arrive, keep the move. The
                // grantor then returns the units as soon as they arrive.
                let may_arrive = !matches!(
                    checkout_move.phase,
                    MovePhase::AwaitingSubstitute { .. } | MovePhase::ForwardingCheckin(_)
                );
                let keep_move = checkout_move.checkin.is_some()
                    && checkout_move.expires_at > now.steady
                    && may_arrive;
                (keep_move, checkout_move.take_tickets())
            });
            let Some((keep_move, tickets)) = timed_out else { continue };
            if !keep_move && let Some(timed_out) = self.calls.remove_move(id) {
                self.calls.remember_timed_out_move(
                    &self.pools,
                    self.config.node,
                    now.steady,
                    timed_out,
                );
            }
            tickets.into_iter().for_each(|ticket| self.deny(ticket, DenialKind::NotReady));
        }
    }
}
