//! Reclaims whose moves timed out before they could be sent (see `incoming_moves.rs`).
//!
//! A node sends one operation at a time to the ledger. On slow disks, each takes longer than a
//! renewal waits. If the next one left between two attempts of an engine, it would lack that call,
//! which can't afford to wait for another. So the grantor remembers the reclaim, and the engine's
//! next attempt finds the units here.

use leasehold_ledger::command::AllocationAction;
use leasehold_ledger::time::Moment;
use leasehold_types::limits::ACTIONS_PER_OPERATION_MAX;

use crate::Grantor;
use crate::calls::checkout_moves::{CheckoutMove, MovePhase, SourceNode};
use crate::calls::incoming_moves::RETRY_MEMORY_MS;

impl Grantor {
    /// Keeps a move that has timed out, if it has only waited for the next operation. The source node's
    /// lease must have ended. Otherwise the call could end there, and its units go to another call.
    pub(crate) fn keep_unsent_reclaim(&mut self, timed_out: CheckoutMove) {
        let id = timed_out.receipt.checkout;
        let is_running = timed_out.checkin.is_none() && !timed_out.has_call_ended;
        if timed_out.phase == MovePhase::ReclaimPending
            && is_running
            && !self.moves.may_have_live_lease(SourceNode::from_receipt(&timed_out.receipt))
            && !timed_out.is_partly_here
            && !self.moves.receipts_without_age.contains(id)
            && self.moves.unsent.len() < ACTIONS_PER_OPERATION_MAX
        {
            self.moves.unsent.insert(id, timed_out);
        }
    }

    /// Builds up to `limit` actions for the unsent reclaims that may still help, and forgets the rest.
    pub(crate) fn take_unsent_reclaims(
        &mut self,
        now: Moment,
        limit: usize,
    ) -> Vec<AllocationAction> {
        let unsent = std::mem::take(&mut self.moves.unsent);
        let may_help = |timed_out: &&CheckoutMove| {
            now < timed_out.expires_at.min(timed_out.response_deadline + RETRY_MEMORY_MS)
                && self.checkouts.get(timed_out.receipt.checkout).is_none()
        };
        unsent.values().filter(may_help).take(limit).map(CheckoutMove::reclaim_action).collect()
    }
}
