//! The table of checkout *moves*. Suppose another node, the *source node*, has granted a checkout.
//! A move begins when the engine renews it or checks it in at this node. The move ends when the
//! checkout runs here or has ended, or when the engine gets a denial. `incoming_moves.rs` drives
//! each move through its [`MovePhase`]s. This file stores the moves, and indexes them by what they
//! wait for.
//!
//! The engine presents a *receipt*, its proof of the checkout. The receipt has one *line* for each
//! block of units that the checkout uses. There are three ways to get these units. The ledger lets
//! this node *reclaim* them if the source node's lease has ended. A live source node can *hand
//! over* the checkout. Otherwise free units of this node are used as a *substitute*.
//!
//! The table also has a circuit breaker for each source node that does not respond.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use leasehold_ledger::command::AllocationAction;
use leasehold_ledger::id::{CheckoutId, Epoch, NodeId};
use leasehold_ledger::time::Moment;
use leasehold_messages::ResponseTicket;

use crate::EngineSlot;
use crate::calls::hand_over::to_allocation_lines;
use crate::calls::slow_moves::SlowMoves;
use crate::calls::states::MovePhase;
use crate::expiring_set::ExpiringCheckoutSet;
use crate::invariant::GrantorInvariantError;
use crate::message::EngineUsage;
use crate::queue::wait_queue::{QueueKey, WaitQueue};
use crate::receipt::{Receipt, ReceiptLine, ReceiptLines};

/// The interval between probes of an unresponsive node. It is short, so that the node's engines
/// lose little time when the node answers again.
const PROBE_INTERVAL_MS: u64 = 250;

/// One move in progress.
#[derive(Debug)]
pub(crate) struct CheckoutMove {
    pub(crate) receipt: Receipt,
    /// The receipt's bytes, to pass on to the node that has the checkout.
    pub(crate) receipt_bytes: Vec<u8>,
    /// The correlation ids of the renewals that wait for the checkout.
    pub(crate) tickets: Vec<ResponseTicket>,
    /// The usage that waiting renewals reported. It is metered once they succeed.
    pub(crate) usage: EngineUsage,
    /// The process that renews the checkout, for operators.
    pub(crate) engine: EngineSlot,
    pub(crate) phase: MovePhase,
    /// When waiting requests are answered at the latest.
    pub(crate) response_deadline: Moment,
    /// When the receipt expires, and the move with it.
    pub(crate) expires_at: Moment,
    /// Set if the engine has checked the checkout in. Then the checkout must end, not continue.
    pub(crate) checkin: Option<PendingCheckin>,
    /// Some lines of the checkout are already here. The move's receipt names only the missing
    /// lines.
    pub(crate) is_partly_here: bool,
    /// The call may lapse before its own units can come, so it may borrow reserved ones.
    pub(crate) is_urgent: bool,
    /// The move continues an earlier attempt, and has not asked the ledger itself.
    pub(crate) is_resumed: bool,
    /// The call has ended, and its engine renews only to free its units. So it takes no substitute.
    pub(crate) has_call_ended: bool,
    /// [`EngineUsage::uncounted_ms`] at `started_at`.
    pub(crate) uncounted_ms: u64,
    /// The receipt's age at `started_at`.
    pub(crate) age_ms: u64,
    pub(crate) started_at: Moment,
}

/// Requests that wait for the end of a checkout, and the usage that they reported.
#[derive(Debug, Default)]
pub(crate) struct PendingCheckin {
    pub(crate) tickets: Vec<ResponseTicket>,
    pub(crate) usage: EngineUsage,
}

/// The node where a checkout runs, and the epoch (number) of that node's lease at the time. The
/// epoch is `None` if no live lease of the node was known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SourceNode {
    pub(crate) node: NodeId,
    pub(crate) epoch: Option<Epoch>,
}

impl SourceNode {
    /// The node that issued a receipt.
    pub(crate) fn from_receipt(receipt: &Receipt) -> Self {
        Self { node: receipt.node, epoch: Some(receipt.epoch) }
    }
}

/// The units that a moving checkout needs in place of its own. Moves that need the same units share
/// one entry in the wait queue.
pub(crate) type SubstituteUnits = QueueKey;

/// A node that did not answer when it was asked for a checkout.
#[derive(Debug)]
struct UnresponsiveNode {
    epoch: Option<Epoch>,
    /// The one checkout for which requests still go to the node, as a probe.
    probe_checkout: CheckoutId,
    next_probe_at: Moment,
}

#[derive(Debug, Default)]
pub(crate) struct CheckoutMoves {
    by_checkout: BTreeMap<CheckoutId, CheckoutMove>,
    index: MoveIndex,
    unresponsive: BTreeMap<NodeId, UnresponsiveNode>,
    /// The epochs of all live leases, as the newest view shows them.
    live_epochs: BTreeMap<NodeId, Epoch>,
    /// *Superseded* lines, and when to return them. Their units arrived here after the checkout had
    /// already been given a substitute.
    superseded: VecDeque<(Moment, CheckoutId, Vec<ReceiptLine>)>,
    /// Checkouts that were renewed without stating the receipt's age, so they may have ended long
    /// ago. Each is remembered for one checkout TTL: see `Grantor::should_defer_reclaim`.
    pub(crate) receipts_without_age: ExpiringCheckoutSet,
    pub(crate) slow: SlowMoves,
}

/// Secondary indexes, derived from `CheckoutMoves::by_checkout`.
#[derive(Debug, Default)]
struct MoveIndex {
    pending_reclaims: BTreeSet<CheckoutId>,
    deadlines: BTreeSet<(Moment, CheckoutId)>,
    /// Moves that wait for free units, by the units that they need. Each set is ordered by the
    /// expiry of the receipts.
    awaiting_substitute: BTreeMap<SubstituteUnits, BTreeSet<(Moment, CheckoutId)>>,
    /// Keys of `awaiting_substitute` that lost their last move since `take_abandoned_substitutes`
    /// was last called.
    abandoned_substitutes: Vec<SubstituteUnits>,
}

impl CheckoutMove {
    pub(crate) fn reclaim_action(&self) -> AllocationAction {
        AllocationAction::Reclaim {
            checkout: self.receipt.checkout,
            lines: to_allocation_lines(&self.receipt.lines),
            tag: self.receipt.tag,
        }
    }

    /// When the move must be answered or removed.
    fn deadline(&self) -> Moment {
        if self.has_waiting_requests() { self.response_deadline } else { self.expires_at }
    }

    /// Whether a request waits for the result of this move.
    pub(crate) fn has_waiting_requests(&self) -> bool {
        let has_tickets = |checkin: &PendingCheckin| !checkin.tickets.is_empty();
        !self.tickets.is_empty() || self.checkin.as_ref().is_some_and(has_tickets)
    }

    /// Sets the deadline for a request that is about to be added. An earlier deadline stays.
    pub(crate) fn set_response_deadline(&mut self, at: Moment) {
        self.response_deadline =
            if self.has_waiting_requests() { self.response_deadline.min(at) } else { at };
    }

    /// Returns all waiting requests, to be denied. Their usage is dropped, because engines report
    /// it again.
    pub(crate) fn take_tickets(&mut self) -> Vec<ResponseTicket> {
        self.usage = EngineUsage::default();
        let mut tickets = std::mem::take(&mut self.tickets);
        if let Some(checkin) = &mut self.checkin {
            // `checkin` stays set, because the checkout must still end.
            tickets.extend(std::mem::take(checkin).tickets);
        }
        tickets
    }
}

impl CheckoutMoves {
    pub(crate) fn len(&self) -> usize {
        self.by_checkout.len()
    }

    /// Checks that every move has a deadline, and that the wait queue has an entry for all awaited
    /// substitute units. The running time is proportional to the number of these entries. That
    /// matters because the grantor serves no request meanwhile.
    pub(crate) fn check_invariants(&self, queue: &WaitQueue) -> Result<(), GrantorInvariantError> {
        if self.index.deadlines.len() != self.by_checkout.len() {
            return Err(GrantorInvariantError::MoveWithoutDeadline {
                moves: self.by_checkout.len(),
                deadlines: self.index.deadlines.len(),
            });
        }
        let not_queued = self
            .index
            .awaiting_substitute
            .keys()
            .find(|substitute| queue.substitute_waiter(substitute).is_none());
        not_queued.map_or(Ok(()), |substitute| {
            Err(GrantorInvariantError::SubstituteNotQueued { substitute: substitute.lines.clone() })
        })
    }

    pub(crate) fn ids(&self) -> Vec<CheckoutId> {
        self.by_checkout.keys().copied().collect()
    }

    pub(crate) fn get(&self, id: CheckoutId) -> Option<&CheckoutMove> {
        self.by_checkout.get(&id)
    }

    pub(crate) fn awaits_reclaim(&self, id: CheckoutId) -> bool {
        self.get(id).is_some_and(|waiting| waiting.phase == MovePhase::ReclaimInFlight)
    }

    pub(crate) fn insert(&mut self, checkout_move: CheckoutMove) {
        let id = checkout_move.receipt.checkout;
        debug_assert!(!self.by_checkout.contains_key(&id), "each checkout has at most one move");
        self.slow.forget_unsent(id);
        self.index.deadlines.insert((checkout_move.deadline(), id));
        self.index.enter_phase(id, &checkout_move);
        self.by_checkout.insert(id, checkout_move);
    }

    pub(crate) fn remove(&mut self, id: CheckoutId) -> Option<CheckoutMove> {
        let checkout_move = self.by_checkout.remove(&id)?;
        self.index.deadlines.remove(&(checkout_move.deadline(), id));
        self.index.leave_phase(id, &checkout_move);
        Some(checkout_move)
    }

    /// Changes which requests wait for a move, and until when. The deadline index is kept in sync.
    /// To change the phase, use `set_phase`.
    pub(crate) fn update<R>(
        &mut self,
        id: CheckoutId,
        change: impl FnOnce(&mut CheckoutMove) -> R,
    ) -> Option<R> {
        let checkout_move = self.by_checkout.get_mut(&id)?;
        self.index.deadlines.remove(&(checkout_move.deadline(), id));
        let result = change(checkout_move);
        self.index.deadlines.insert((checkout_move.deadline(), id));
        Some(result)
    }

    /// Sets the phase of a move, and updates the indexes.
    pub(crate) fn set_phase(&mut self, id: CheckoutId, phase: MovePhase) {
        if let Some(checkout_move) = self.by_checkout.get_mut(&id) {
            self.index.leave_phase(id, checkout_move);
            checkout_move.phase = phase;
            self.index.enter_phase(id, checkout_move);
        }
    }

    /// Continues the move for these lines, which are still missing.
    pub(crate) fn reclaim_missing(&mut self, id: CheckoutId, lines: ReceiptLines) {
        if let Some(checkout_move) = self.by_checkout.get_mut(&id) {
            checkout_move.receipt.lines = lines;
            checkout_move.is_partly_here = true;
        }
        self.set_phase(id, MovePhase::ReclaimPending);
    }

    /// When the next request must be answered, or the next superseded line returned.
    pub(crate) fn next_deadline(&self) -> Option<Moment> {
        let first_move = self.index.deadlines.first().map(|(at, _)| *at);
        let superseded = self.superseded.front().map(|(at, ..)| *at);
        first_move.into_iter().chain(superseded).min()
    }

    /// Records that the checkout for which these lines came already runs on other units. No engine
    /// uses these lines from `at` on.
    pub(crate) fn supersede(&mut self, at: Moment, id: CheckoutId, lines: Vec<ReceiptLine>) {
        self.superseded.push_back((at, id, lines));
    }

    /// Takes superseded lines of this receipt's checkout, if they have all the units that it names.
    pub(crate) fn take_superseded_for(&mut self, receipt: &Receipt) -> Option<Vec<ReceiptLine>> {
        let units_by_pool = |lines: &[ReceiptLine]| {
            let mut units: Vec<_> = lines.iter().map(|line| (line.pool, line.units)).collect();
            units.sort_unstable();
            units
        };
        let index = self.superseded.iter().position(|(_, id, lines)| {
            *id == receipt.checkout && units_by_pool(lines) == units_by_pool(&receipt.lines)
        })?;
        self.superseded.remove(index).map(|(.., lines)| lines)
    }

    /// Superseded lines that no engine uses any longer.
    pub(crate) fn take_superseded(&mut self, now: Moment) -> Option<Vec<ReceiptLine>> {
        let (.., lines) = self.superseded.pop_front_if(|(at, ..)| *at <= now)?;
        Some(lines)
    }

    /// Moves whose deadline has passed, ordered by checkout.
    pub(crate) fn overdue(&self, now: Moment) -> BTreeSet<CheckoutId> {
        let due = self.index.deadlines.iter().take_while(|(at, _)| *at <= now);
        due.map(|(_, id)| *id).collect()
    }

    /// Up to `limit` moves whose reclaim has yet to be sent.
    pub(crate) fn pending_reclaims(&self, limit: usize) -> Vec<CheckoutId> {
        self.index.pending_reclaims.iter().take(limit).copied().collect()
    }

    /// How many moves wait for these substitute units.
    pub(crate) fn count_awaiting_substitute(&self, substitute: &SubstituteUnits) -> usize {
        self.index.awaiting_substitute.get(substitute).map_or(0, BTreeSet::len)
    }

    /// Of the moves that wait for these substitute units, the one whose receipt expires first.
    pub(crate) fn first_awaiting_substitute(
        &self,
        substitute: &SubstituteUnits,
    ) -> Option<CheckoutId> {
        self.index.awaiting_substitute.get(substitute)?.first().map(|(_, id)| *id)
    }

    /// Returns the keys of the wait queue's entries that no move waits for any longer.
    pub(crate) fn take_abandoned_substitutes(&mut self) -> Vec<SubstituteUnits> {
        let mut abandoned = std::mem::take(&mut self.index.abandoned_substitutes);
        abandoned.retain(|substitute| !self.index.awaiting_substitute.contains_key(substitute));
        abandoned
    }

    /// Moving checkouts of which some lines are already here.
    pub(crate) fn partly_here(&self) -> Vec<CheckoutId> {
        self.by_checkout
            .iter()
            .filter(|(_, checkout_move)| checkout_move.is_partly_here)
            .map(|(id, _)| *id)
            .collect()
    }

    /// Prepares the moves for a new lease of this node. All requests must be sent again, and the
    /// node holds none of its former units.
    pub(crate) fn reset_for_new_epoch(&mut self) {
        self.superseded.clear();
        for id in self.ids() {
            self.set_phase(id, MovePhase::ReclaimPending);
        }
    }

    /// Applies the list of live leases. If the lease of a source node has ended, the reclaims of
    /// that node's checkouts are retried. The ledger can move them now, and their engines have
    /// little time left. This visits all moves, but only when a lease has ended or begun.
    pub(crate) fn apply_live_epochs(&mut self, live_epochs: &BTreeMap<NodeId, Epoch>) {
        if self.live_epochs == *live_epochs {
            return;
        }
        self.live_epochs.clone_from(live_epochs);
        self.unresponsive.retain(|node, breaker| live_epochs.get(node).copied() == breaker.epoch);
        self.retry_reclaims(|from| live_epochs.get(&from.node).copied() != from.epoch);
    }

    pub(crate) fn live_node_count(&self) -> u64 {
        self.live_epochs.len() as u64
    }

    /// A node with its current lease.
    pub(crate) fn source_node(&self, node: NodeId) -> SourceNode {
        SourceNode { node, epoch: self.live_epochs.get(&node).copied() }
    }

    /// Whether the lease of `source` is live. Also `true` if its epoch is higher than the node's
    /// live epoch as known here, because this node's information may be stale.
    pub(crate) fn may_have_live_lease(&self, source: SourceNode) -> bool {
        self.live_epochs.get(&source.node).is_some_and(|live| Some(*live) <= source.epoch)
    }

    /// Retries the reclaim of each move that waits on a source node, if `is_source` matches that
    /// node. The running time is proportional to the number of moves. That matters because the
    /// grantor serves no request meanwhile.
    fn retry_reclaims(&mut self, is_source: impl Fn(&SourceNode) -> bool) {
        let is_affected = |checkout_move: &CheckoutMove| match &checkout_move.phase {
            MovePhase::HandingOver(from)
            | MovePhase::AwaitingSubstitute { from: Some(from), .. } => is_source(from),
            MovePhase::ReclaimPending
            | MovePhase::ReclaimInFlight
            | MovePhase::Arriving
            | MovePhase::ForwardingCheckin(_)
            | MovePhase::AwaitingSubstitute { from: None, .. } => false,
        };
        let affected =
            self.by_checkout.iter().filter(|(_, checkout_move)| is_affected(checkout_move));
        for id in affected.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.set_phase(id, MovePhase::ReclaimPending);
        }
    }

    /// Opens the circuit breaker of a node that did not respond to a request for the checkout
    /// `probe`. A request may fail after the node's lease has ended. Then the breaker stays closed,
    /// because it would hold back the reclaims of that node's checkouts.
    pub(crate) fn mark_unresponsive(&mut self, now: Moment, source: SourceNode, probe: CheckoutId) {
        if !self.may_have_live_lease(source) {
            return;
        }
        let SourceNode { node, epoch } = source;
        let breaker = UnresponsiveNode {
            epoch,
            probe_checkout: probe,
            next_probe_at: now + PROBE_INTERVAL_MS,
        };
        self.unresponsive.entry(node).or_insert(breaker);
    }

    /// Handles a response for a move that no longer waits for it, because a view has brought the
    /// units first. If that move was a probe, its node is responsive.
    pub(crate) fn on_late_response(&mut self, id: CheckoutId) {
        let probed = self.unresponsive.iter().find(|(_, breaker)| breaker.probe_checkout == id);
        if let Some((&node, _)) = probed {
            self.mark_responsive(node);
        }
    }

    /// Closes the circuit breaker of a node that has responded. If it was open, the reclaims of all
    /// checkouts at that node are retried.
    pub(crate) fn mark_responsive(&mut self, node: NodeId) {
        if self.unresponsive.remove(&node).is_some() {
            self.retry_reclaims(|source| source.node == node);
        }
    }

    pub(crate) fn is_unresponsive(&self, source: SourceNode) -> bool {
        self.unresponsive.get(&source.node).is_some_and(|breaker| breaker.epoch == source.epoch)
    }

    /// Whether to skip a request for this checkout, because the node's circuit breaker is open.
    /// Every `PROBE_INTERVAL_MS`, one checkout becomes the probe, whose requests are let through to
    /// detect when the node responds again.
    pub(crate) fn should_skip_request(
        &mut self,
        now: Moment,
        source: SourceNode,
        id: CheckoutId,
    ) -> bool {
        let breaker =
            self.unresponsive.get_mut(&source.node).filter(|breaker| breaker.epoch == source.epoch);
        let Some(breaker) = breaker else { return false };
        if breaker.next_probe_at <= now {
            breaker.next_probe_at = now + PROBE_INTERVAL_MS;
            breaker.probe_checkout = id;
        }
        breaker.probe_checkout != id
    }
}

impl MoveIndex {
    fn enter_phase(&mut self, id: CheckoutId, checkout_move: &CheckoutMove) {
        match &checkout_move.phase {
            MovePhase::ReclaimPending => drop(self.pending_reclaims.insert(id)),
            MovePhase::AwaitingSubstitute { substitute, .. } => {
                if let Some(waiting) = self.awaiting_substitute.get_mut(substitute) {
                    waiting.insert((checkout_move.expires_at, id));
                } else {
                    self.awaiting_substitute.insert(
                        substitute.clone(),
                        BTreeSet::from([(checkout_move.expires_at, id)]),
                    );
                }
            }
            MovePhase::ReclaimInFlight
            | MovePhase::HandingOver(_)
            | MovePhase::Arriving
            | MovePhase::ForwardingCheckin(_) => {}
        }
    }

    fn leave_phase(&mut self, id: CheckoutId, checkout_move: &CheckoutMove) {
        match &checkout_move.phase {
            MovePhase::ReclaimPending => drop(self.pending_reclaims.remove(&id)),
            MovePhase::AwaitingSubstitute { substitute, .. } => {
                let Some(waiting) = self.awaiting_substitute.get_mut(substitute) else { return };
                waiting.remove(&(checkout_move.expires_at, id));
                if waiting.is_empty() {
                    self.abandoned_substitutes.extend(
                        self.awaiting_substitute
                            .remove_entry(substitute)
                            .map(|(substitute, _)| substitute),
                    );
                }
            }
            MovePhase::ReclaimInFlight
            | MovePhase::HandingOver(_)
            | MovePhase::Arriving
            | MovePhase::ForwardingCheckin(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_fails_after_the_end_of_a_lease_holds_back_no_reclaim() {
        let [probe, other] = [1, 2].map(|byte| CheckoutId([byte; 16]));
        let mut moves = CheckoutMoves::default();
        moves.apply_live_epochs(&[(NodeId(2), Epoch(7))].into());
        let source = moves.source_node(NodeId(2));
        moves.mark_unresponsive(Moment(0), source, probe);
        assert!(moves.should_skip_request(Moment(1), source, other));

        moves.apply_live_epochs(&BTreeMap::new());
        moves.mark_unresponsive(Moment(2), source, probe);
        assert!(!moves.should_skip_request(Moment(3), source, other));
    }
}
