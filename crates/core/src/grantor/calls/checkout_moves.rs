//! Claims: checkouts that other nodes granted and whose receipts engines show here. An index finds
//! the claims by what they wait for.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::grantor::calls::hand_over::ExpiringCheckoutSet;
use crate::grantor::invariant::GrantorInvariantError;
use crate::grantor::message::{EngineUsage, FeatureUnits, ResponseTicket};
use crate::grantor::queue::wait_queue::WaitQueue;
use crate::id::{CheckoutId, Epoch, NodeId};
use crate::receipt::{Receipt, ReceiptLine, ReceiptLines};
use crate::time::Moment;

/// The pause between two requests to a node that does not answer. It is short, so that the node's
/// engines lose little time when the node answers again.
const PROBE_INTERVAL_MS: u64 = 250;

#[derive(Debug)]
pub(crate) struct CheckoutMove {
    pub(crate) receipt: Receipt,
    /// The receipt's bytes, to pass on to the node that has the checkout.
    pub(crate) receipt_bytes: Vec<u8>,
    /// Renewals that wait for the checkout.
    pub(crate) tickets: Vec<ResponseTicket>,
    /// The usage that waiting renewals reported. It counts once they are answered.
    pub(crate) usage: EngineUsage,
    pub(crate) phase: MovePhase,
    /// When waiting requests are answered at the latest.
    pub(crate) response_deadline: Moment,
    /// When the receipt expires, and the claim with it.
    pub(crate) expires_at: Moment,
    /// Set if the engine gives the checkout back. Then the checkout must end, not continue.
    pub(crate) checkin: Option<PendingCheckin>,
    /// Some lines of the checkout are already here. The claim's receipt names only the missing
    /// lines.
    pub(crate) is_partly_here: bool,
}

/// Requests that wait for the end of a checkout, and the usage that they reported.
#[derive(Debug, Default)]
pub(crate) struct PendingCheckin {
    pub(crate) tickets: Vec<ResponseTicket>,
    pub(crate) usage: EngineUsage,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MovePhase {
    /// The next operation asks the ledger to move the units here.
    ReclaimPending,
    /// The ledger was asked.
    ReclaimInFlight,
    /// The node that has the checkout was asked to hand it over.
    HandingOver(SourceNode),
    /// The ledger has moved the units. The next view contains them.
    Arriving,
    /// The claim waits for free units (`wish`), which replace lines that are unavailable now.
    /// `reclaimable`: the other lines, which are reclaimed afterwards. `from`: the node that may
    /// still have the checkout. The ledger is asked again when that node answers or its lease ends.
    AwaitingSubstitute {
        substitute: SubstituteUnits,
        from: Option<SourceNode>,
        reclaimable: Vec<ReceiptLine>,
    },
    /// The node where the checkout runs was asked to end it.
    ForwardingCheckin(SourceNode),
}

/// The node where a checkout runs, with the lease that it had when the ledger reported this.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SourceNode {
    pub(crate) node: NodeId,
    pub(crate) epoch: Option<Epoch>,
}

impl SourceNode {
    /// The node that made a receipt.
    pub(crate) fn from_receipt(receipt: &Receipt) -> Self {
        Self { node: receipt.node, epoch: Some(receipt.epoch) }
    }
}

/// The units that a checkout needs. Claims with equal wishes share one place in the queue.
pub(crate) type SubstituteUnits = Vec<FeatureUnits>;

/// A node that did not answer when it was asked for a checkout.
#[derive(Debug)]
struct UnresponsiveNode {
    epoch: Option<Epoch>,
    /// The checkout that the node is still asked for.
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
    /// Lines that moved here although their checkouts already run on other units, and when to
    /// return them.
    superseded: VecDeque<(Moment, Vec<ReceiptLine>)>,
    /// Checkouts whose receipts engines have shown without an age. Each is remembered for a lifetime.
    pub(crate) receipts_without_age: ExpiringCheckoutSet,
}

/// The claims by what they wait for, derived from `CheckoutMoves::by_checkout`.
#[derive(Debug, Default)]
struct MoveIndex {
    pending_reclaims: BTreeSet<CheckoutId>,
    deadlines: BTreeSet<(Moment, CheckoutId)>,
    /// Claims that wait for free units, by wish. Those whose receipts expire first come first.
    awaiting_substitute: BTreeMap<SubstituteUnits, BTreeSet<(Moment, CheckoutId)>>,
    /// Wishes that lost their last claim since `take_abandoned_substitutes` was last called.
    abandoned_substitutes: Vec<SubstituteUnits>,
}

impl CheckoutMove {
    /// When the claim must be answered or removed.
    fn deadline(&self) -> Moment {
        if self.has_waiting_requests() { self.response_deadline } else { self.expires_at }
    }

    /// Whether a request waits for the result of this claim.
    pub(crate) fn has_waiting_requests(&self) -> bool {
        let is_awaited = |checkin: &PendingCheckin| !checkin.tickets.is_empty();
        !self.tickets.is_empty() || self.checkin.as_ref().is_some_and(is_awaited)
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
        tickets.extend(self.checkin.as_mut().map(std::mem::take).unwrap_or_default().tickets);
        tickets
    }
}

impl CheckoutMoves {
    pub(crate) fn len(&self) -> usize {
        self.by_checkout.len()
    }

    /// Checks that every claim has a deadline, and that every wish has a place in the queue. The
    /// cost grows with the number of different wishes.
    pub(crate) fn check_invariants(&self, queue: &WaitQueue) -> Result<(), GrantorInvariantError> {
        if self.index.deadlines.len() != self.by_checkout.len() {
            let (claims, deadlines) = (self.by_checkout.len(), self.index.deadlines.len());
            return Err(GrantorInvariantError::MoveWithoutDeadline { moves: claims, deadlines });
        }
        let unserved = self
            .index
            .awaiting_substitute
            .keys()
            .find(|wish| queue.substitute_waiter(wish).is_none());
        unserved.map_or(Ok(()), |wish| {
            Err(GrantorInvariantError::SubstituteNotQueued { substitute: wish.clone() })
        })
    }

    pub(crate) fn ids(&self) -> Vec<CheckoutId> {
        self.by_checkout.keys().copied().collect()
    }

    pub(crate) fn get(&self, id: CheckoutId) -> Option<&CheckoutMove> {
        self.by_checkout.get(&id)
    }

    pub(crate) fn insert(&mut self, claim: CheckoutMove) {
        let id = claim.receipt.checkout;
        debug_assert!(!self.by_checkout.contains_key(&id), "each checkout has at most one claim");
        self.index.deadlines.insert((claim.deadline(), id));
        self.index.enter_phase(id, &claim);
        self.by_checkout.insert(id, claim);
    }

    pub(crate) fn remove(&mut self, id: CheckoutId) -> Option<CheckoutMove> {
        let claim = self.by_checkout.remove(&id)?;
        self.index.deadlines.remove(&(claim.deadline(), id));
        self.index.leave_phase(id, &claim);
        Some(claim)
    }

    /// Changes which requests wait for a claim, and until when.
    pub(crate) fn update<R>(
        &mut self,
        id: CheckoutId,
        change: impl FnOnce(&mut CheckoutMove) -> R,
    ) -> Option<R> {
        let claim = self.by_checkout.get_mut(&id)?;
        self.index.deadlines.remove(&(claim.deadline(), id));
        let result = change(claim);
        self.index.deadlines.insert((claim.deadline(), id));
        Some(result)
    }

    /// Moves a claim to its next phase.
    pub(crate) fn set_phase(&mut self, id: CheckoutId, phase: MovePhase) {
        if let Some(claim) = self.by_checkout.get_mut(&id) {
            self.index.leave_phase(id, claim);
            claim.phase = phase;
            self.index.enter_phase(id, claim);
        }
    }

    /// Continues the claim for these lines, which are still missing.
    pub(crate) fn reclaim_missing(&mut self, id: CheckoutId, lines: ReceiptLines) {
        if let Some(claim) = self.by_checkout.get_mut(&id) {
            (claim.receipt.lines, claim.is_partly_here) = (lines, true);
        }
        self.set_phase(id, MovePhase::ReclaimPending);
    }

    /// When the next request must be answered, or the next superseded line returned.
    pub(crate) fn next_deadline(&self) -> Option<Moment> {
        let claim = self.index.deadlines.first().map(|(at, _)| *at);
        let superseded = self.superseded.front().map(|(at, _)| *at);
        claim.into_iter().chain(superseded).min()
    }

    /// Notes that the checkout for which these lines came already runs on other units. No engine
    /// uses these lines from `at` on.
    pub(crate) fn supersede(&mut self, at: Moment, lines: Vec<ReceiptLine>) {
        self.superseded.push_back((at, lines));
    }

    /// Superseded lines that no engine uses any longer.
    pub(crate) fn take_superseded(&mut self, now: Moment) -> Option<Vec<ReceiptLine>> {
        let (_, lines) = self.superseded.pop_front_if(|(at, _)| *at <= now)?;
        Some(lines)
    }

    /// Claims whose deadline has passed, ordered by checkout.
    pub(crate) fn overdue(&self, now: Moment) -> BTreeSet<CheckoutId> {
        let due = self.index.deadlines.iter().take_while(|(at, _)| *at <= now);
        due.map(|(_, id)| *id).collect()
    }

    /// Claims for which the next operation asks the ledger, at most `most`.
    pub(crate) fn pending_reclaims(&self, most: usize) -> Vec<CheckoutId> {
        self.index.pending_reclaims.iter().take(most).copied().collect()
    }

    /// How many claims have this wish.
    pub(crate) fn count_awaiting_substitute(&self, wish: &[FeatureUnits]) -> usize {
        self.index.awaiting_substitute.get(wish).map_or(0, BTreeSet::len)
    }

    /// The claim with this wish whose receipt expires first.
    pub(crate) fn first_awaiting_substitute(&self, wish: &SubstituteUnits) -> Option<CheckoutId> {
        self.index.awaiting_substitute.get(wish)?.first().map(|(_, id)| *id)
    }

    /// Wishes that no claim has any longer.
    pub(crate) fn take_abandoned_substitutes(&mut self) -> Vec<SubstituteUnits> {
        let mut abandoned = std::mem::take(&mut self.index.abandoned_substitutes);
        abandoned.retain(|wish| !self.index.awaiting_substitute.contains_key(wish));
        abandoned
    }

    /// Claimed checkouts of which some lines are already here.
    pub(crate) fn partly_here(&self) -> Vec<CheckoutId> {
        self.by_checkout
            .iter()
            .filter(|(_, claim)| claim.is_partly_here)
            .map(|(id, _)| *id)
            .collect()
    }

    /// Prepares the claims for a new epoch. All questions must be asked again, and the grantor holds
    /// none of its former units.
    pub(crate) fn reset_for_new_epoch(&mut self) {
        self.superseded.clear();
        for id in self.ids() {
            self.set_phase(id, MovePhase::ReclaimPending);
        }
    }

    /// Applies the list of live leases. If the lease of a silent node has ended, the ledger is
    /// asked again for the checkouts of that node. The ledger can move them now, and their engines
    /// have little time left. The cost grows with the number of claims, and arises only when a
    /// lease has ended or begun.
    pub(crate) fn apply_live_epochs(&mut self, live_epochs: &BTreeMap<NodeId, Epoch>) {
        if self.live_epochs == *live_epochs {
            return;
        }
        self.live_epochs.clone_from(live_epochs);
        self.unresponsive.retain(|node, silence| live_epochs.get(node).copied() == silence.epoch);
        self.retry_reclaims(|from| live_epochs.get(&from.node).copied() != from.epoch);
    }

    /// A node with its current lease.
    pub(crate) fn source_node(&self, node: NodeId) -> SourceNode {
        SourceNode { node, epoch: self.live_epochs.get(&node).copied() }
    }

    /// Whether the lease of `lessor` is live, or newer than the one known here.
    pub(crate) fn may_have_live_lease(&self, lessor: SourceNode) -> bool {
        self.live_epochs.get(&lessor.node).is_some_and(|live| Some(*live) <= lessor.epoch)
    }

    /// Asks the ledger again for checkouts at the nodes that match. The cost grows with the number
    /// of claims.
    fn retry_reclaims(&mut self, is_at: impl Fn(&SourceNode) -> bool) {
        let is_meant = |claim: &CheckoutMove| match &claim.phase {
            MovePhase::HandingOver(from)
            | MovePhase::AwaitingSubstitute { from: Some(from), .. } => is_at(from),
            MovePhase::ReclaimPending
            | MovePhase::ReclaimInFlight
            | MovePhase::Arriving
            | MovePhase::ForwardingCheckin(_)
            | MovePhase::AwaitingSubstitute { from: None, .. } => false,
        };
        let meant = self.by_checkout.iter().filter(|(_, claim)| is_meant(claim));
        for id in meant.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.set_phase(id, MovePhase::ReclaimPending);
        }
    }

    /// Notes that a node did not answer when it was asked for this checkout.
    pub(crate) fn mark_unresponsive(&mut self, now: Moment, from: SourceNode, probe: CheckoutId) {
        let SourceNode { node, epoch } = from;
        let silence = UnresponsiveNode {
            epoch,
            probe_checkout: probe,
            next_probe_at: now + PROBE_INTERVAL_MS,
        };
        self.unresponsive.entry(node).or_insert(silence);
    }

    /// Notes that a node has answered. If it was silent before, the grantor asks again for all
    /// checkouts at that node.
    pub(crate) fn mark_responsive(&mut self, node: NodeId) {
        if self.unresponsive.remove(&node).is_some() {
            self.retry_reclaims(|lessor| lessor.node == node);
        }
    }

    /// Whether it is useless to ask this node for this checkout now, because the node did not
    /// answer recently. Every `PROBE_INTERVAL_MS`, the grantor asks for one checkout all the same, to notice
    /// when the node answers again.
    pub(crate) fn should_skip_request(
        &mut self,
        now: Moment,
        from: SourceNode,
        id: CheckoutId,
    ) -> bool {
        let silence = self.unresponsive.get_mut(&from.node).filter(|it| it.epoch == from.epoch);
        let Some(silence) = silence else { return false };
        if silence.next_probe_at <= now {
            silence.next_probe_at = now + PROBE_INTERVAL_MS;
            silence.probe_checkout = id;
        }
        silence.probe_checkout != id
    }
}

impl MoveIndex {
    fn enter_phase(&mut self, id: CheckoutId, claim: &CheckoutMove) {
        match &claim.phase {
            MovePhase::ReclaimPending => drop(self.pending_reclaims.insert(id)),
            MovePhase::AwaitingSubstitute { substitute: wish, .. } => {
                if let Some(equal) = self.awaiting_substitute.get_mut(wish) {
                    equal.insert((claim.expires_at, id));
                } else {
                    self.awaiting_substitute
                        .insert(wish.clone(), BTreeSet::from([(claim.expires_at, id)]));
                }
            }
            MovePhase::ReclaimInFlight
            | MovePhase::HandingOver(_)
            | MovePhase::Arriving
            | MovePhase::ForwardingCheckin(_) => {}
        }
    }

    fn leave_phase(&mut self, id: CheckoutId, claim: &CheckoutMove) {
        match &claim.phase {
            MovePhase::ReclaimPending => drop(self.pending_reclaims.remove(&id)),
            MovePhase::AwaitingSubstitute { substitute: wish, .. } => {
                let Some(equal) = self.awaiting_substitute.get_mut(wish) else { return };
                equal.remove(&(claim.expires_at, id));
                if equal.is_empty() {
                    self.abandoned_substitutes
                        .extend(self.awaiting_substitute.remove_entry(wish).map(|(wish, _)| wish));
                }
            }
            MovePhase::ReclaimInFlight
            | MovePhase::HandingOver(_)
            | MovePhase::Arriving
            | MovePhase::ForwardingCheckin(_) => {}
        }
    }
}
