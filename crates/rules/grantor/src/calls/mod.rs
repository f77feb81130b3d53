//! The calls of this node: how they are granted, renewed, moved between nodes and ended. Begin with `transitions`
//! and `call`.

pub(super) mod call;
mod call_table;
pub(super) mod check_in;
pub(super) mod checkouts;
pub(super) mod claims;
mod demand;
mod doubts;
pub(super) mod engine_requests;
pub(super) mod forwarding;
pub(super) mod granting;
pub(super) mod hand_over;
mod held_lines;
pub(super) mod holders;
pub(super) mod holdings;
pub(super) mod incoming_moves;
pub(super) mod merging;
pub(super) mod moves;
mod paged_slab;
mod partial_reclaims;
mod pool_switch;
pub(super) mod renewals;
mod sharded_index;
pub(super) mod slow_moves;
pub(super) mod sources;
mod substitution;
pub(super) mod transitions;
mod unwanted_moves;
mod validation;

use std::collections::{BTreeSet, VecDeque};
use std::mem::take;

use leasehold_ledger::id::CheckoutId;
use leasehold_ledger::time::Moment;

use crate::receipt::ReceiptLine;

/// The part of the grantor that has the calls.
#[derive(Debug, Default)]
pub(crate) struct Calls {
    table: call_table::CallTable,

    // Indexes and timers of the calls in the table.
    holdings: holdings::Holdings,
    expiry_buckets: checkouts::ExpiryBuckets,
    moves: moves::MoveIndex,
    departing: BTreeSet<CheckoutId>,
    hand_over_answers: VecDeque<(Moment, CheckoutId)>,
    /// For each `Forwarding`. An entry is stale if the call has another time.
    forwardings: [VecDeque<(Moment, CheckoutId)>; 2],
    superseded: VecDeque<(Moment, CheckoutId)>,
    unproven: BTreeSet<CheckoutId>,
    merges: merging::MergeSchedule,

    /// How many checkouts were granted under the current lease. The newest one has this number in its id.
    granted_count: u64,
    /// These belong to no call any more, and become free at their time.
    replaced_lines: VecDeque<(Moment, ReceiptLine)>,
    pub(crate) sources: sources::SourceNodes,
    /// Hints from moves that have ended. They choose the next move's first step, and give no right to units.
    pub(crate) slow: slow_moves::SlowMoves,
}

impl Calls {
    /// Forgets all but the moves, because the lease has ended. Returns what it has forgotten.
    pub(crate) fn end_lease(&mut self) -> Self {
        let mut former = take(self);
        self.moves = take(&mut former.moves);
        self.hand_over_answers = take(&mut former.hand_over_answers);
        self.sources = take(&mut former.sources);
        self.slow = take(&mut former.slow);
        for id in self.moving_ids() {
            let incoming = former.table.unmark(id, |marks| marks.incoming.take());
            self.table.mark(id, |marks| marks.incoming = incoming);
            // All requests must be sent again under the next lease.
            self.set_phase(id, moves::MovePhase::ReclaimPending);
        }
        former
    }
}
