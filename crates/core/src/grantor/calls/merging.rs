//! Merges checkouts that moved here and stay: adds their units to those that this node draws
//! itself. So only checkouts that moved recently need a row of their own in the ledger.
//!
//! The ledger merges a checkout once no valid receipt can name an allocation that the checkout had
//! at an earlier node. After the merge, a renewal returns a receipt that names the new allocation. A
//! trace leads from the old allocation to the new one until all receipts that name the old one have
//! expired.

use std::collections::VecDeque;

use crate::grantor::Grantor;
use crate::grantor::calls::checkout_table::CheckoutState;
use crate::grantor::calls::hand_over::{ExpiringCheckoutSet, to_allocation_lines};
use crate::id::{AllocationId, CheckoutId};
use crate::ledger::command::{ActionOutcome, AllocationAction, AllocationLine};
use crate::receipt::{ReceiptLine, ReceiptLines};
use crate::time::{Moment, Now};

/// Traces (the ledger's notes where a checkout went) may exist for this long after the checkout's
/// old receipts have expired. The former node or the leader removes them only with its next
/// heartbeat or tick.
const FORWARDING_RECORD_GRACE_MS: u64 = 2_000;
/// Checkouts merged in one operation. This takes a ledger less than a millisecond, and other
/// operations may wait for it.
const MAX_MERGES_PER_OPERATION: usize = 128;
/// The pause before the next merges. With this pause, 100,000 calls from a dead node are merged
/// within a minute.
const MERGE_INTERVAL_MS: u64 = 50;

#[derive(Debug, Default)]
pub(crate) struct MergeSchedule {
    /// Checkouts that moved here, and when to merge them.
    due: VecDeque<(Moment, CheckoutId)>,
    next_batch_at: Moment,
    /// Merged checkouts, and when no receipt names their former allocations any longer.
    pub(crate) merged: ExpiringCheckoutSet,
}

impl MergeSchedule {
    /// When to ask the ledger for a merge.
    pub(crate) fn next_wake(&self) -> Option<Moment> {
        self.due.front().map(|(at, _)| self.next_batch_at.max(*at))
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}

impl Grantor {
    /// Schedules the merge of a checkout that came with its units.
    pub(crate) fn schedule_merge(&mut self, now: Now, id: CheckoutId) {
        let at =
            now.steady + self.catalog.timings().unfreeze_after_ms() + FORWARDING_RECORD_GRACE_MS;
        self.merges.due.push_back((at, id));
    }

    /// The merges that are due, as actions for the ledger, at most `most`. The cost grows with the
    /// number of checkouts that are due.
    pub(crate) fn take_merge_actions(&mut self, now: Now, most: usize) -> Vec<AllocationAction> {
        let mut merges = Vec::new();
        while merges.len() < most.min(MAX_MERGES_PER_OPERATION)
            && self.merges.next_wake().is_some_and(|at| at <= now.steady)
            && let Some((_, checkout)) = self.merges.due.pop_front()
        {
            let known = self.checkouts.get(checkout);
            let Some(known) = known.filter(|it| it.state == CheckoutState::Running) else {
                continue;
            };
            let allocations = known.lines.iter().map(|line| line.allocation);
            let allocations: Vec<AllocationId> =
                allocations.filter(|id| self.balances.is_bound(*id)).collect();
            if !allocations.is_empty() {
                merges.push(AllocationAction::Merge { checkout, allocations });
            }
        }
        if !merges.is_empty() {
            self.merges.next_batch_at = now.steady + MERGE_INTERVAL_MS;
        }
        merges
    }

    /// Handles the ledger's answer to a merge. The view in that answer is applied afterwards.
    pub(crate) fn on_merge_outcome(
        &mut self,
        now: Now,
        id: CheckoutId,
        allocations: &[AllocationId],
        outcome: &ActionOutcome,
    ) {
        let ActionOutcome::Merged { into } = outcome else {
            // The ledger refuses a merge while it has an earlier trace of the checkout. Try again
            // later.
            self.schedule_merge(now, id);
            return;
        };
        let runs = self.checkouts.get(id).is_some_and(|known| known.state != CheckoutState::Ended);
        for (from, into) in allocations.iter().zip(into) {
            self.balances.merge(*from, *into, runs);
        }
        if let Some(known) = self.checkouts.get(id).filter(|_| runs) {
            let place = |line: &ReceiptLine| {
                let mut merged = allocations.iter().zip(into);
                let merged = merged.find(|(from, _)| **from == line.allocation);
                merged.map_or(line.allocation, |(_, into)| *into)
            };
            let moved = known.lines.iter().map(|it| ReceiptLine { allocation: place(it), ..*it });
            if let Some(lines) = ReceiptLines::coalesce(moved.collect()) {
                self.checkouts.replace_lines(id, lines);
            }
        }
        self.merges.merged.insert(id, self.catalog.old_receipts_expired_at(now.steady));
    }

    /// Units of checkouts whose merge is unanswered. The ledger may have these units in the old or
    /// in the new allocation.
    pub(crate) fn units_being_merged(&self) -> Vec<AllocationLine> {
        let checkouts = self.operations.in_flight_actions().filter_map(|action| match action {
            AllocationAction::Merge { checkout, .. } => self.checkouts.get(*checkout),
            AllocationAction::Draw { .. }
            | AllocationAction::Return { .. }
            | AllocationAction::Reclaim { .. }
            | AllocationAction::HandOver { .. }
            | AllocationAction::Forget { .. } => None,
        });
        let running = checkouts.filter(|known| known.state != CheckoutState::Ended);
        let lines = running.flat_map(|known| to_allocation_lines(&known.lines));
        lines.filter(|line| self.balances.is_bound(line.allocation)).collect()
    }
}
