//! Checkouts that move to this grantor: an engine shows a receipt here that another node made.
//!
//! ```text
//!  Renew(receipt of X) ─▶ ToAsk ─▶ Asked ──Done: X's lease had ended────▶ its units arrive
//!                           ▲        │                                        ▲
//!             X's lease ends│        └─LiveAt X─▶ HandingOver ──Coming────────┘
//!                           │                         │X does not answer
//!                           └───────────────────── Covering ──free units─▶ runs here
//! ```
//!
//! When the units arrive, the grantor records the checkout as running, even if no request waits for it
//! any longer. From then on it ends like any other checkout.
//!
//! A dead node keeps its lease for some seconds. In that time, all its engines show their receipts
//! here, again and again. So the grantor asks a node that did not answer only now and then, for one
//! checkout. The grantor does not ask the ledger for that node's other checkouts. These wait for free
//! units here, or for the end of that lease.

use std::collections::BTreeMap;

use leasehold_types::sdk_contract::RENEWALS_PER_TTL;

use crate::grantor::Grantor;
use crate::grantor::calls::checkout_moves::{CheckoutMove, MovePhase, SourceNode, SubstituteUnits};
use crate::grantor::calls::checkout_table::{CheckoutOrigin, CheckoutState};
use crate::grantor::calls::engine_requests::RenewalInput;
use crate::grantor::calls::hand_over::to_allocation_lines;
use crate::grantor::lease::granting_right::GrantingRight;
use crate::grantor::message::{
    Denial, DenialKind, EngineUsage, FeatureUnits, GrantorResponse, HandOverOutcome, PeerRequest,
    ResponseTicket,
};
use crate::grantor::queue::wait_queue::{Waiter, WaiterKind};
use crate::id::{AllocationId, CheckoutId, FeatureId, NodeId};
use crate::ledger::command::{ActionOutcome, ActionRefusal, AllocationAction};
use crate::limits::LINES_PER_RECEIPT_MAX;
use crate::receipt::{Receipt, ReceiptLine, ReceiptLines};
use crate::time::{Moment, Now};

/// How long a renewal may wait for a checkout of another node. After that, the answer is "not
/// ready", and the engine asks again or elsewhere. An engine renews many checkouts with one
/// request, and waits 2 s for the answer. So one slow checkout must not delay the others for longer
/// than this.
pub(crate) const MOVE_RESPONSE_TIMEOUT_MS: u64 = 1_000;
/// The delay before the heartbeat that fetches handed-over checkouts. With this delay, one
/// heartbeat fetches all checkouts that arrive together.
const EARLY_HEARTBEAT_DELAY_MS: u64 = 20;
/// The most claims in progress. Each takes about 500 bytes for at most a second, and a node can't
/// even read that many renewals in a second. Above this limit, engines are told to try again.
const MAX_MOVES_IN_FLIGHT: usize = 500_000;

impl Grantor {
    /// Continues a checkout here that this grantor does not have, or of which it lacks some lines. The
    /// engine gets its answer later.
    pub(crate) fn start_move(
        &mut self,
        now: Now,
        receipt: Receipt,
        shown: RenewalInput<'_>,
        ticket: ResponseTicket,
    ) -> Result<(), DenialKind> {
        let (id, from) = (receipt.checkout, SourceNode::from_receipt(&receipt));
        if shown.age_ms == 0 {
            self.record_receipt_without_age(now, id);
        }
        let is_new = self.register_move(now, receipt, shown.bytes, shown.age_ms)?;
        self.moves.update(id, |claim| {
            claim.set_response_deadline(now.steady + MOVE_RESPONSE_TIMEOUT_MS);
            claim.tickets.push(ticket);
            if *shown.usage != EngineUsage::default() {
                claim.usage = shown.usage.clone();
            }
        });
        let is_isolated = self.granting_right(now) != GrantingRight::Leased;
        if is_new && (is_isolated || self.moves.should_skip_request(now.steady, from, id)) {
            self.start_substitution(id, Some(from));
        }
        if is_isolated {
            // This node is isolated and gets no more units, so try its free units at once.
            self.serve_queue(now);
        }
        Ok(())
    }

    /// Creates a claim for this checkout. Returns `false` if there already is one.
    pub(crate) fn register_move(
        &mut self,
        now: Now,
        receipt: Receipt,
        shown: &[u8],
        age_ms: u64,
    ) -> Result<bool, DenialKind> {
        if self.moves.get(receipt.checkout).is_some() {
            return Ok(false);
        }
        if self.moves.len() >= MAX_MOVES_IN_FLIGHT {
            return Err(DenialKind::NotReady);
        }
        let promised = self.catalog.promised();
        let left_ms = promised.checkout_ttl_ms.saturating_sub(age_ms);
        let known = self.checkouts.get(receipt.checkout);
        let is_partly_here = known.is_some_and(|known| known.state != CheckoutState::Ended);
        self.moves.insert(CheckoutMove {
            receipt_bytes: shown.to_vec(),
            tickets: Vec::new(),
            usage: EngineUsage::default(),
            phase: MovePhase::ReclaimPending,
            response_deadline: now.steady,
            expires_at: now.steady + promised.extend_for_drift(left_ms),
            checkin: None,
            is_partly_here,
            receipt,
        });
        Ok(true)
    }

    /// The reclaims to request from the ledger, at most `most`.
    pub(crate) fn take_reclaim_actions(&mut self, now: Now, most: usize) -> Vec<AllocationAction> {
        let reclaims = self.moves.pending_reclaims(most).into_iter().filter_map(|checkout| {
            if self.should_defer_reclaim(now, checkout) {
                self.start_substitution(checkout, None);
                return None;
            }
            self.moves.set_phase(checkout, MovePhase::ReclaimInFlight);
            let lines = to_allocation_lines(&self.moves.get(checkout)?.receipt.lines);
            Some(AllocationAction::Reclaim { checkout, lines })
        });
        reclaims.collect()
    }

    /// Notes that an engine has shown a receipt without an age.
    pub(crate) fn record_receipt_without_age(&mut self, now: Now, id: CheckoutId) {
        let without_age = &mut self.moves.receipts_without_age;
        without_age.take_expired(now.steady, 2);
        if !without_age.contains(id) {
            without_age.insert(id, now.steady + self.catalog.promised().checkout_ttl_ms);
        }
    }

    /// Whether a checkout gets only free units for now, although its node has ended its lease. Without
    /// the receipt's age, the checkout may have ended long ago, and its units may belong to a running
    /// call. Within a third of a lifetime, the engines of all running calls have shown their receipts.
    fn should_defer_reclaim(&self, now: Now, id: CheckoutId) -> bool {
        let Some(forget_at) = self.moves.receipts_without_age.expires_at(id) else { return false };
        let ttl_ms = self.catalog.promised().checkout_ttl_ms;
        let is_early = forget_at.since(now.steady) > ttl_ms - ttl_ms / RENEWALS_PER_TTL;
        let from = self.moves.get(id).map(|claim| SourceNode::from_receipt(&claim.receipt));
        is_early
            && !self.has_pending_checkin(id)
            && from.is_some_and(|from| !self.moves.may_have_live_lease(from))
    }

    /// Handles the ledger's answer to a reclaim. The view in that answer is applied afterwards.
    pub(crate) fn on_reclaim_outcome(&mut self, now: Now, id: CheckoutId, outcome: &ActionOutcome) {
        if self.moves.get(id).is_none_or(|claim| claim.phase != MovePhase::ReclaimInFlight) {
            return;
        }
        match outcome {
            ActionOutcome::Done | ActionOutcome::Drawn { .. } | ActionOutcome::Merged { .. } => {
                self.await_units(id);
            }
            ActionOutcome::LiveAt { node } if *node == self.config.node => self.await_units(id),
            ActionOutcome::LiveAt { node } => self.request_hand_over(now, id, *node),
            // The checkout's units went to other checkouts, so there is nothing to end.
            ActionOutcome::Refused(ActionRefusal::TooFewUnits) if self.has_pending_checkin(id) => {
                self.finish_move_as_ended(now, id);
            }
            ActionOutcome::Refused(ActionRefusal::TooFewUnits) => self.start_substitution(id, None),
            // The node that granted the checkout can't be reached. It frees the units when the
            // checkout expires.
            ActionOutcome::Withheld { .. } if self.has_pending_checkin(id) => {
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
            ActionOutcome::Refused(_) => self.finish_move_as_ended(now, id),
        }
    }

    /// Asks the node that has the checkout to hand it over, or to end it if the engine gives it
    /// back.
    fn request_hand_over(&mut self, now: Now, id: CheckoutId, node: NodeId) {
        let from = self.moves.source_node(node);
        if self.has_pending_checkin(id) {
            self.forward_checkin(now, id, from);
            return;
        }
        if self.moves.should_skip_request(now.steady, from, id) {
            self.start_substitution(id, Some(from));
            return;
        }
        self.moves.set_phase(id, MovePhase::HandingOver(from));
        let receipt =
            self.moves.get(id).map(|claim| claim.receipt_bytes.clone()).unwrap_or_default();
        self.send_peer_request(PeerRequest::HandOver { from: node, checkout: id, receipt });
    }

    /// Handles the other node's answer. `None`: the node could not be reached.
    pub(crate) fn on_hand_over_response(
        &mut self,
        now: Now,
        id: CheckoutId,
        answer: Option<HandOverOutcome>,
    ) {
        let phase = self.moves.get(id).map(|claim| &claim.phase);
        let Some(MovePhase::HandingOver(from)) = phase.cloned() else { return };
        if answer.is_none() {
            self.moves.mark_unresponsive(now.steady, from, id);
        } else {
            self.moves.mark_responsive(from.node);
        }
        match answer {
            Some(HandOverOutcome::Moved) => {
                self.await_units(id);
                // The next view contains the checkout. An engine waits for that, so an early
                // heartbeat fetches the view.
                self.lease.schedule_early_heartbeat(now.steady + EARLY_HEARTBEAT_DELAY_MS);
            }
            Some(HandOverOutcome::Ended) => self.finish_move_as_ended(now, id),
            Some(HandOverOutcome::NotNow) | None if self.has_pending_checkin(id) => {
                self.forward_checkin(now, id, from);
            }
            Some(HandOverOutcome::NotNow) | None => self.start_substitution(id, Some(from)),
        }
        self.on_tick(now);
    }

    /// Waits for the next view, which contains the units of this claim.
    fn await_units(&mut self, id: CheckoutId) {
        self.moves.set_phase(id, MovePhase::Arriving);
    }

    /// Adds units that moved here, as the ledger's view shows.
    pub(crate) fn on_units_arrived(
        &mut self,
        now: Now,
        id: CheckoutId,
        mut lines: Vec<ReceiptLine>,
    ) {
        let known = self.checkouts.get(id);
        let is_unknown = known.is_none_or(|known| known.state == CheckoutState::Ended);
        if is_unknown || self.missing_lines(GrantingRight::Leased, id).is_some() {
            // If more lines arrive than one receipt holds, they were claimed with several receipts.
            // The engine continues with one of these receipts, so the lines of the others are
            // superseded.
            let more = lines.split_off(lines.len().min(LINES_PER_RECEIPT_MAX));
            // Enter the checkout even if it has ended here or no request waits for it any longer.
            // Its engine may have continued at another node, and still use these units.
            self.counters.reclaimed += 1;
            self.record_moved_checkout(now, id, lines, Vec::new());
            self.schedule_merge(now, id);
            lines = more;
        }
        // The checkout runs on other units here, but its engine may not know that yet. Until the
        // old receipt has expired, the engine may use the lines that arrived.
        if !lines.is_empty() {
            self.moves.supersede(self.catalog.held_until(now.steady), lines);
        }
    }

    /// Gives back superseded units, once the old receipts of their checkouts have expired.
    pub(crate) fn release_superseded_lines(&mut self, now: Now) {
        while let Some(lines) = self.moves.take_superseded(now.steady) {
            lines.iter().for_each(|line| self.release_line(now, line));
        }
    }

    /// Continues a claimed checkout here with the lines that `arrived` and those that this grantor
    /// already holds. `reclaimable`: lines that are still missing and can be reclaimed.
    pub(crate) fn record_moved_checkout(
        &mut self,
        now: Now,
        id: CheckoutId,
        arrived: Vec<ReceiptLine>,
        reclaimable: Vec<ReceiptLine>,
    ) {
        let known = self.checkouts.get(id).filter(|known| known.state != CheckoutState::Ended);
        let is_known = known.is_some();
        let held = known.iter().flat_map(|known| known.lines.iter());
        // `autonomy_of` returns `None` for lines that this grantor does not hold.
        let held = held.filter(|line| self.balances.autonomy_of(line.allocation).is_some());
        let lines = held.copied().chain(arrived.iter().copied()).chain(reclaimable).collect();
        let Some(lines) = ReceiptLines::coalesce(lines) else {
            // The lines don't fit into one receipt.
            arrived.iter().for_each(|line| self.release_line(now, line));
            self.abort_move(id, &DenialKind::NotReady.into());
            return;
        };
        if is_known {
            self.checkouts.replace_lines(id, lines.clone());
            let ttl_ms = self.catalog.ttl_ms();
            if let Some(known) = self.checkouts.get_mut(id) {
                (known.renewed_at, known.ttl_ms) = (now.steady, ttl_ms);
            }
        } else {
            // The checkout ended here, moved away and came back. Its old record is not needed.
            self.checkouts.remove_ended(id);
            let client = self.moves.get(id).map(|claim| claim.receipt.client).unwrap_or_default();
            self.record_checkout(
                now,
                id,
                CheckoutOrigin { client, ..CheckoutOrigin::default() },
                lines.clone(),
            );
        }
        if self.has_pending_checkin(id) {
            self.end_checkout(now, id);
            self.finish_move_as_ended(now, id);
            return;
        }
        if let Some(lacking) = self.missing_lines(GrantingRight::Leased, id) {
            self.moves.reclaim_missing(id, lacking);
            return;
        }
        self.answer_moved_renewals(now, id, &lines);
    }

    /// Answers the renewals that wait for this checkout, which runs here.
    fn answer_moved_renewals(&mut self, now: Now, id: CheckoutId, lines: &ReceiptLines) {
        let Some(claim) = self.moves.remove(id) else { return };
        let right = self.granting_right(now);
        let refusal = match right {
            GrantingRight::Denied(reason) => Some(reason),
            GrantingRight::Leased | GrantingRight::Isolated { .. } => {
                self.missing_lines(right, id).map(|_| DenialKind::CutOff)
            }
        };
        if let Some(reason) = refusal {
            claim.tickets.into_iter().for_each(|ticket| self.deny(ticket, reason));
            return;
        }
        let Some((issued, client)) =
            self.checkouts.get(id).map(|it| (it.issued_at, it.origin.client))
        else {
            return;
        };
        let receipt = self.seal_receipt_with_key(
            self.catalog.receipt_keys.newest(),
            id,
            issued,
            client,
            lines,
        );
        let life = self.catalog.lifetime_from(now.steady);
        self.count_work(lines, &claim.usage);
        for ticket in claim.tickets {
            self.answer(
                ticket,
                GrantorResponse::Renewed { receipt: Some(receipt.clone()), lifetime: life },
            );
        }
    }

    /// Ends those of the `asked` claims whose units should have arrived with the view just applied,
    /// but did not.
    pub(crate) fn end_moves_without_units(&mut self, now: Now, asked: &[CheckoutId]) {
        for id in asked {
            let is_lost =
                self.moves.get(*id).is_some_and(|claim| claim.phase == MovePhase::Arriving);
            if is_lost {
                self.finish_move_as_ended(now, *id);
            }
        }
    }

    /// Removes a claim, and denies the requests that wait for it.
    pub(crate) fn abort_move(&mut self, id: CheckoutId, denial: &Denial) {
        let Some(mut claim) = self.moves.remove(id) else { return };
        claim.take_tickets().into_iter().for_each(|ticket| self.deny(ticket, denial.clone()));
    }

    pub(crate) fn abort_all_moves(&mut self, reason: DenialKind) {
        for id in self.moves.ids() {
            self.abort_move(id, &reason.into());
        }
    }

    /// Denies requests that have waited too long for a claim. Engines ask again.
    pub(crate) fn time_out_moves(&mut self, now: Now) {
        for id in self.moves.overdue(now.steady) {
            let answered = self.moves.update(id, |claim| {
                // Keep a check-in whose units may still arrive, so that the grantor returns them then.
                let may_arrive = !matches!(
                    claim.phase,
                    MovePhase::AwaitingSubstitute { .. } | MovePhase::ForwardingCheckin(_)
                );
                let keep = claim.checkin.is_some() && claim.expires_at > now.steady && may_arrive;
                (keep, claim.take_tickets())
            });
            let Some((keep, tickets)) = answered else { continue };
            if !keep {
                self.moves.remove(id);
            }
            tickets.into_iter().for_each(|ticket| self.deny(ticket, DenialKind::NotReady));
        }
    }
}

/// Covers running calls: gives them free units of this node while their own units are unavailable.
/// Until a checkout has expired at its old node, both its old and its new units count as in use. So
/// no unit is granted twice.
impl Grantor {
    /// Makes a claim wait for free units of this node, which replace all its lines.
    pub(crate) fn start_substitution(&mut self, id: CheckoutId, from: Option<SourceNode>) {
        let Some(claim) = self.moves.get(id) else { return };
        let lines = claim.receipt.lines.to_vec();
        self.substitute_lines(id, from, &lines, Vec::new());
    }

    /// Makes a claim wait for free units that replace its `withheld` lines, because a node that
    /// can't be reached may still grant the units of these lines. The other lines are reclaimed
    /// afterwards.
    pub(crate) fn substitute_withheld_lines(&mut self, id: CheckoutId, withheld: &[AllocationId]) {
        let Some(claim) = self.moves.get(id) else { return };
        let lines = claim.receipt.lines.iter().copied();
        let (lines, reclaimable): (Vec<_>, Vec<_>) =
            lines.partition(|line| withheld.contains(&line.allocation));
        self.substitute_lines(id, None, &lines, reclaimable);
    }

    fn substitute_lines(
        &mut self,
        id: CheckoutId,
        from: Option<SourceNode>,
        lines: &[ReceiptLine],
        reclaimable: Vec<ReceiptLine>,
    ) {
        if self.outgoing_moves.departed.contains(id) {
            // The checkout ran here, and moved to another node. The ledger's trace leads receipts
            // for its old allocation there. A new receipt might name the same allocation, and would
            // lead there, too.
            self.abort_move(id, &DenialKind::NotReady.into());
            return;
        }
        let mut units: BTreeMap<FeatureId, u64> = BTreeMap::new();
        for line in lines {
            // Search the pools of all sites, because the license set may serve only another site.
            // Even then, the checkout may continue there, or here once the ledger has moved its
            // units.
            let Some(terms) = self.catalog.pools().get(&line.pool) else {
                self.abort_move(id, &DenialKind::NotReady.into());
                return;
            };
            *units.entry(terms.feature.clone()).or_default() += line.units.get();
        }
        let lines = units.into_iter().map(|(feature, units)| FeatureUnits { feature, units });
        let wish: SubstituteUnits = lines.collect();
        self.enqueue_substitute(&wish);
        self.moves
            .set_phase(id, MovePhase::AwaitingSubstitute { substitute: wish, from, reclaimable });
    }

    /// Makes sure that claims with this wish have a place in the queue. The grantor asks the allocator
    /// for their units at once, or, if the units were scarce recently, with the next regular
    /// question.
    fn enqueue_substitute(&mut self, wish: &SubstituteUnits) {
        let Some(waiter) = self.queue.substitute_waiter(wish) else {
            self.queue.push(Waiter {
                purpose: WaiterKind::Substitute,
                lines: wish.clone(),
                engine_build: None,
                tickets: Vec::new(),
                // A wait since time 0 also puts the call before new checkouts at other nodes.
                waiting_since: Moment::default(),
                deadline: Moment(u64::MAX),
                is_no_wait: false,
                reported_in: None,
            });
            return;
        };
        if !wish.iter().any(|line| self.operations.is_scarce(&self.pools_for(&line.feature, None)))
        {
            self.queue.mark_unreported(waiter);
        }
    }

    /// Removes the queue places of wishes that no claim has any longer.
    pub(crate) fn remove_abandoned_substitutes(&mut self) {
        for wish in self.moves.take_abandoned_substitutes() {
            if let Some(waiter) = self.queue.substitute_waiter(&wish) {
                self.queue.remove(waiter);
            }
        }
    }

    /// Uses free units that were found for this wish to cover the claim whose receipt expires
    /// first.
    pub(crate) fn complete_substitution(
        &mut self,
        now: Now,
        wish: &SubstituteUnits,
        lines: ReceiptLines,
    ) {
        let Some(id) = self.moves.first_awaiting_substitute(wish) else {
            lines.iter().for_each(|line| self.release_line(now, line));
            return;
        };
        self.counters.substituted += 1;
        let reclaimable = match self.moves.get(id).map(|claim| &claim.phase) {
            Some(MovePhase::AwaitingSubstitute { reclaimable, .. }) => reclaimable.clone(),
            Some(_) | None => Vec::new(),
        };
        self.record_moved_checkout(now, id, lines.to_vec(), reclaimable);
    }

    /// Denies the claims with this wish, because they can't be covered here.
    pub(crate) fn abort_substitutions(&mut self, wish: &SubstituteUnits, denial: &Denial) {
        while let Some(id) = self.moves.first_awaiting_substitute(wish) {
            self.abort_move(id, denial);
        }
    }
}
