//! The fallback for a checkout that fails over to this node while its own license units are
//! unavailable, for example because the node that granted it is unreachable but still has a lease.
//! The checkout then gets free units of this node as a *substitute*.
//!
//! `incoming_moves.rs` tracks such a checkout as a *move*, and calls this file when neither the
//! ledger nor the old node can transfer the units. The move then waits in the wait queue, ahead of
//! requests for new checkouts.
//!
//! Until the checkout has expired at its old node, that node holds its old units back. That takes
//! more units, but no unit is granted twice. At a busy node, new callers would lack those units.
//! So a call first waits there for its own, which it gets when the old node's lease ends.
//!
//! The engine's *receipt*, its proof of the checkout, lists the old units. It has one *line* for
//! each *allocation* (a block of units that one node holds) that the checkout uses.

use leasehold_ledger::command::ActionRefusal;
use leasehold_ledger::id::{AllocationId, CheckoutId, PoolId, TenantId};
use leasehold_ledger::time::{Moment, Now};
use leasehold_messages::{Denial, DenialKind, FeatureUnits};

use crate::Grantor;
use crate::calls::Calls;
use crate::calls::moves::{CheckoutMove, MovePhase, SubstituteUnits};
use crate::calls::sources::SourceNode;
use crate::lease::catalog::CatalogCache;
use crate::queue::wait_queue::{Waiter, WaiterKind};
use crate::receipt::{ReceiptLine, ReceiptLines};
use crate::tenants::reserved_parts::PoolReach;

impl Grantor {
    /// Makes a move wait for free units of this node, which replace all its lines.
    pub(crate) fn start_substitution(&mut self, id: CheckoutId, source: Option<SourceNode>) {
        let Some(checkout_move) = self.calls.move_of(id) else { return };
        let lines = checkout_move.receipt.lines.to_vec();
        self.substitute_lines(id, source, &lines, Vec::new());
    }

    /// Makes a move wait for free units that replace its `withheld` lines. The ledger withholds
    /// their units because an unreachable node may still be granting them. The units of the other
    /// lines are *reclaimed* (transferred here by the ledger) afterwards.
    pub(crate) fn substitute_withheld_lines(&mut self, id: CheckoutId, withheld: &[AllocationId]) {
        let Some(checkout_move) = self.calls.move_of(id) else { return };
        let lines = checkout_move.receipt.lines.iter().copied();
        let (lines, reclaimable): (Vec<_>, Vec<_>) =
            lines.partition(|line| withheld.contains(&line.allocation));
        self.substitute_lines(id, None, &lines, reclaimable);
    }

    /// Queues a move for free units of the same features as `lines`. `source`: the node that may
    /// still have the checkout. `reclaimable`: the checkout's other lines.
    fn substitute_lines(
        &mut self,
        id: CheckoutId,
        source: Option<SourceNode>,
        lines: &[ReceiptLine],
        reclaimable: Vec<ReceiptLine>,
    ) {
        if let Some(source) = source
            && self.should_wait_for_own_units(id)
        {
            return self.calls.set_phase(id, MovePhase::HandingOver(source));
        }
        if self.calls.move_of(id).is_some_and(|checkout_move| checkout_move.has_call_ended) {
            return self.abort_move(id, &DenialKind::ReceiptExpired.into());
        }
        let is_last_resort = self
            .calls
            .move_of(id)
            .is_some_and(|waiting| self.unlimited.is_last_resort(&self.catalog, waiting.age_ms));
        if self.calls.has_left(id) && !is_last_resort {
            // The checkout ran here on some allocation A, and recently moved to node X. So the
            // ledger redirects this checkout from A to X. The substitute units might come from A
            // again, and the ledger would then wrongly redirect the new receipt to X, too.
            // That could only cost the call, so a node takes the risk if nothing else may save it.
            self.abort_move(id, &DenialKind::NotReady.into());
            return;
        }
        let Some(lines) = self.catalog.feature_units(lines) else {
            return self.abort_move(id, &DenialKind::NotReady.into());
        };
        let Some(checkout_move) = self.calls.move_of(id) else { return };
        let tenant =
            self.catalog.tenant_of(checkout_move.receipt.client, checkout_move.receipt.tag);
        // With a `source`, the call gets its own units when that node responds or its lease ends.
        let may_borrow = source.is_none() || checkout_move.is_urgent;
        let reach = if may_borrow { PoolReach::Borrowing } else { PoolReach::OwnAndShared };
        // A receipt does not state the engine's build date, so it is not checked.
        let scope = self.catalog.pool_scope(&lines, None, tenant, reach);
        let substitute = SubstituteUnits { lines, scope };
        self.enqueue_substitute(&substitute);
        self.calls
            .set_phase(id, MovePhase::AwaitingSubstitute { substitute, from: source, reclaimable });
    }

    /// Whether a move goes without a substitute for now, although its old node does not respond.
    fn should_wait_for_own_units(&self, id: CheckoutId) -> bool {
        let Some(checkout_move) = self.calls.move_of(id) else { return false };
        let lines = &checkout_move.receipt.lines;
        // Units with an autonomy stay with their node when its lease ends.
        let come_in_time = !checkout_move.is_urgent
            && !lines.iter().any(|line| self.catalog.has_autonomy(line.pool));
        let tenant = checkout_move.receipt.tag.tenant;
        checkout_move.has_call_ended
            || (come_in_time && lines.iter().any(|line| self.is_busy(tenant, line.pool)))
    }

    /// Whether this node uses more than half of an equal share of the pool, or of the tenant's cap.
    fn is_busy(&self, tenant: TenantId, pool: PoolId) -> bool {
        let is_pool_busy = self.catalog.spec(pool).is_some_and(|spec| {
            self.observed.activity.in_use(pool.whole())
                > self.calls.sources.idle_limit(spec.entitled)
        });
        is_pool_busy || self.tenants.is_cap_busy(&self.catalog, &self.calls, tenant, pool)
    }

    /// Makes sure that the wait queue has an entry for these substitute units. This node requests
    /// them from the leader at once or, if they were scarce recently, with the next regular poll.
    fn enqueue_substitute(&mut self, substitute: &SubstituteUnits) {
        let Some(waiter) = self.queue.substitute_waiter(substitute) else {
            self.queue.push(Waiter {
                kind: WaiterKind::Substitute,
                lines: substitute.lines.clone(),
                scope: substitute.scope,
                tickets: Vec::new(),
                // The leader prefers the longest wait. So a wait since time 0 gives this entry
                // priority over new checkouts at other nodes, too.
                waiting_since: Moment::default(),
                // The entry never times out, because each move has its own deadline.
                deadline: Moment(u64::MAX),
                is_no_wait: false,
                is_referred: false,
                is_optional: false,
                reported_in: None,
            });
            return;
        };
        let is_scarce = |line: &FeatureUnits| {
            self.pools.operations.is_scarce(&self.pools.pools_for(
                &self.catalog,
                &line.feature,
                substitute.scope,
            ))
        };
        if !substitute.lines.iter().any(is_scarce) {
            self.queue.mark_unreported(waiter);
        }
    }

    /// Removes the queue entries for substitute units that no move waits for any longer.
    pub(crate) fn remove_abandoned_substitutes(&mut self) {
        for substitute in self.calls.take_abandoned_substitutes() {
            if let Some(waiter) = self.queue.substitute_waiter(&substitute) {
                self.queue.remove(waiter);
            }
        }
    }

    /// Gives the granted `lines` to one of the moves that wait for these substitute units. The move
    /// whose receipt expires first gets them.
    pub(crate) fn complete_substitution(
        &mut self,
        now: Now,
        substitute: &SubstituteUnits,
        lines: ReceiptLines,
    ) {
        let first = self.calls.first_awaiting_substitute(substitute);
        let Some(CheckoutMove {
            receipt,
            phase: MovePhase::AwaitingSubstitute { reclaimable, .. },
            ..
        }) = first.and_then(|id| self.calls.move_of(id))
        else {
            return lines.iter().for_each(|line| self.release_line(now, line));
        };
        self.observed.counters.substituted += 1;
        if self.calls.sources.may_have_live_lease(SourceNode::from_receipt(receipt)) {
            self.observed.record_stale_copy(now.steady, receipt.checkout, receipt.node);
        }
        let reclaimable = reclaimable.clone();
        self.record_moved_checkout(now, receipt.checkout, receipt.tag, lines.to_vec(), reclaimable);
    }

    /// Denies all moves that wait for these substitute units, because this node can't provide them.
    pub(crate) fn abort_substitutions(&mut self, substitute: &SubstituteUnits, denial: &Denial) {
        while let Some(id) = self.calls.first_awaiting_substitute(substitute) {
            self.abort_move(id, denial);
        }
    }
}

impl Calls {
    /// Whether a moving call may still run, although the ledger has found no units for it.
    pub(crate) fn may_run_despite(
        &self,
        catalog: &CatalogCache,
        id: CheckoutId,
        refusal: &ActionRefusal,
    ) -> bool {
        let Some(waiting) = self.move_of(id).filter(|waiting| waiting.checkin.is_none()) else {
            return false;
        };
        // The call may be back at a node that it once left (see `substitute_lines`). The ledger then
        // follows an old forwarding record, and finds only that the copy there has ended.
        let may_be_misled = *refusal == ActionRefusal::CheckoutEnded
            && waiting.receipt.lines.iter().any(|line| catalog.are_unlimited(&[*line]));
        // If the lines are those of this node's record, the engine's receipt may name others, which are valid.
        waiting.is_partly_here || may_be_misled
    }
}
