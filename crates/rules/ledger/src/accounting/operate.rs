//! Applies a node's *operations* to the ledger: batches of actions on its license units, made
//! idempotent by a sequence number for each lease.
//!
//! A *pool* has the units of one licensed feature, and its *reserve* is those that no node holds. A
//! node *draws* units from the reserve into its *allocation*, and grants them to engines (the
//! client programs) from memory. It *returns* those that it doesn't need. This file applies draws
//! and returns.
//!
//! The actions that move a running checkout between nodes are in `moves.rs`. They create
//! allocations that are *bound* to (reserved for) that checkout.

use std::collections::BTreeMap;

use leasehold_types::limits::ACTIONS_PER_OPERATION_MAX;

use crate::command::{
    ActionOutcome, ActionRefusal, AllocationAction, AllocationLine, CommandOutcome, CommandRefusal,
};
use crate::id::{AllocationId, Epoch, NodeId, PoolId};
use crate::units::Units;
use crate::{Allocation, AllocationState, CheckoutBinding, Ledger};

/// The lease that requests an operation, and gets its units.
#[derive(Clone, Copy)]
pub(crate) struct LeaseHolder {
    pub node: NodeId,
    pub epoch: Epoch,
}

impl Ledger {
    /// Applies the next operation of a lease. A retry of the last one gets the same outcomes.
    pub(crate) fn apply_operation(
        &mut self,
        node: NodeId,
        epoch: Epoch,
        operation: u64,
        actions: &[AllocationAction],
    ) -> Result<CommandOutcome, CommandRefusal> {
        let lease = self.live_lease_mut(node, epoch)?;
        // The node retries its last operation if the response was lost. Operations count from 1,
        // so 0 means that there was none yet.
        if operation == lease.operation && operation > 0 {
            return Ok(CommandOutcome::Operated(lease.operation_outcomes.clone()));
        }
        if operation != lease.operation + 1 {
            return Err(CommandRefusal::OutOfOrder { expected: lease.operation + 1 });
        }
        if actions.len() > ACTIONS_PER_OPERATION_MAX {
            return Err(CommandRefusal::TooManyActions { max: ACTIONS_PER_OPERATION_MAX });
        }
        let holder = LeaseHolder { node, epoch };
        let outcomes: Vec<ActionOutcome> = actions
            .iter()
            .map(|action| self.apply_action(holder, action).unwrap_or_else(ActionOutcome::Refused))
            .collect();
        if actions.iter().any(|action| matches!(action, AllocationAction::EndCall { .. })) {
            // That may have been the last call of a lease for which a new policy waits.
            self.prune_rollout();
        }
        let lease = self.live_lease_mut(node, epoch)?;
        debug_assert!(lease.operation + 1 == operation, "an action changed the operation's number");
        lease.operation = operation;
        lease.operation_outcomes.clone_from(&outcomes);
        Ok(CommandOutcome::Operated(outcomes))
    }

    fn apply_action(
        &mut self,
        holder: LeaseHolder,
        action: &AllocationAction,
    ) -> Result<ActionOutcome, ActionRefusal> {
        match action {
            AllocationAction::Draw { pool, units } => self.draw(holder, *pool, *units),
            AllocationAction::Return { allocation, units } => {
                self.return_units(holder, *allocation, *units)
            }
            AllocationAction::Reclaim { checkout, lines, tag } => {
                self.reclaim(holder, *checkout, lines, *tag)
            }
            AllocationAction::HandOver { checkout, to, lines, tag } => {
                self.hand_over(holder, *checkout, *to, lines, *tag)
            }
            AllocationAction::Forget { checkouts } => {
                self.prune_forwarding(holder, checkouts);
                Ok(ActionOutcome::Done)
            }
            AllocationAction::Merge { checkout, allocations } => {
                self.merge(holder, *checkout, allocations)
            }
            AllocationAction::Overdraw { pool, units } => self.overdraw(holder, *pool, *units),
            AllocationAction::Release { allocation } => self.release(holder, *allocation),
            AllocationAction::EndCall { checkout, lines, tenant } => {
                self.end_call(*checkout, lines, *tenant)
            }
        }
    }

    /// Moves up to `units` from the pool's reserve to the holder's unbound allocation. Getting
    /// fewer units, or none, is not a refusal.
    fn draw(
        &mut self,
        holder: LeaseHolder,
        pool: PoolId,
        units: Units,
    ) -> Result<ActionOutcome, ActionRefusal> {
        self.check_draw(holder.node, pool)?;
        Ok(ActionOutcome::Drawn { units: self.allocate(holder, pool, units) })
    }

    /// Returns how many of `units` the holder has got.
    fn allocate(&mut self, holder: LeaseHolder, pool: PoolId, units: Units) -> Units {
        if self.is_isolated(holder.node) {
            // The node is isolated (its heartbeats have stopped arriving), and can't grant new
            // units before its next heartbeat. So they stay in the reserve, for other nodes.
            return Units::ZERO;
        }
        let available = self
            .site_of(holder.node)
            .map_or(Units::ZERO, |site| self.reserve_available_to(site, pool));
        let countable = self.allocations.pool_sums(pool).total().remaining_capacity();
        let drawn = units.min(available).min(countable);
        if drawn.is_zero() {
            return drawn;
        }
        self.add_to_allocation(holder, pool, drawn);
        self.take_from_reserve(pool, drawn);
        self.record_episode_peak(pool);
        drawn
    }

    /// Adds units to the holder's unbound allocation. The caller has checked that the sum fits.
    pub(crate) fn add_to_allocation(&mut self, holder: LeaseHolder, pool: PoolId, units: Units) {
        if let Some((id, current_units)) = self.unbound_allocation(holder, pool) {
            let sum = current_units.checked_add(units).unwrap_or(Units::MAX);
            self.allocations.update(id, |allocation| allocation.units = sum);
        } else {
            self.create_allocation(holder, pool, units, None);
        }
    }

    /// The one live, unbound allocation of this lease in this pool, with its units.
    pub(crate) fn unbound_allocation(
        &self,
        holder: LeaseHolder,
        pool: PoolId,
    ) -> Option<(AllocationId, Units)> {
        let mut unbound = self.allocations.unbound_of(holder.node, pool);
        unbound.find_map(|id| {
            let allocation = self.allocations.get(id)?;
            (allocation.epoch == holder.epoch).then_some((id, allocation.units))
        })
    }

    /// Creates a live allocation. The caller subtracts the units from their source.
    pub(crate) fn create_allocation(
        &mut self,
        holder: LeaseHolder,
        pool: PoolId,
        units: Units,
        bound: Option<CheckoutBinding>,
    ) -> AllocationId {
        let id = AllocationId(self.next_number());
        debug_assert!(!self.allocations.contains(id), "allocation {id} already exists");
        let LeaseHolder { node, epoch } = holder;
        let state = AllocationState::Live;
        let autonomy_ms = self.configured_autonomy_ms(node, pool);
        let allocation = Allocation { node, epoch, pool, units, autonomy_ms, state, bound };
        self.allocations.insert(id, allocation);
        id
    }

    /// Draws units for a node by a decision of the leader. The node has not asked for them.
    pub(crate) fn preallocate(
        &mut self,
        node: NodeId,
        epoch: Epoch,
        pool: PoolId,
        units: Units,
    ) -> Result<(), CommandRefusal> {
        self.live_lease_mut(node, epoch)?;
        // The set may have changed since the leader decided.
        if self.check_draw(node, pool).is_ok()
            || self.site_of(node).is_some_and(|site| self.may_stock(site, pool))
        {
            self.allocate(LeaseHolder { node, epoch }, pool, units);
        }
        Ok(())
    }

    /// Returns units of an allocation to the reserve. Units that came with a moved checkout have an
    /// *origin*: the allocation that they were first taken from. If the origin is *frozen* (locked,
    /// because its node's lease has ended), they go back there instead.
    ///
    /// For example, node X has died, and its allocation #1 is frozen with 10 units. Node Y has
    /// drawn 5 units into #2, and has taken over a checkout of 2 units from #1 into #3.
    ///
    /// | Y returns | #1 (frozen) | #2 | #3 (bound) | reserve |
    /// |---|---|---|---|---|
    /// | nothing yet | 8 | 5 | 2 | 20 |
    /// | 3 units of #2 | 8 | 2 | 2 | 23 |
    /// | 2 units of #3 | 10 | 2 | deleted | 23 |
    ///
    /// If #1 has been unfrozen by then, or is live because X handed the checkout over, the last 2
    /// units go to the reserve, which then has 25.
    fn return_units(
        &mut self,
        holder: LeaseHolder,
        id: AllocationId,
        units: Units,
    ) -> Result<ActionOutcome, ActionRefusal> {
        let allocation = self.owned_live_allocation(holder, id)?;
        if units.is_zero() {
            return Err(ActionRefusal::Malformed);
        }
        let remaining = allocation.units.checked_sub(units).ok_or(ActionRefusal::TooFewUnits)?;
        let Allocation { pool, bound, .. } = *allocation;
        self.allocations.update(id, |allocation| allocation.units = remaining);
        let Some(bound) = bound else {
            // An allocation of licenses stays even if it is empty, and the next draw refills it.
            self.remove_empty_permits(id);
            self.add_to_reserve(pool, units);
            return Ok(ActionOutcome::Done);
        };
        // Until the origin unfreezes, an engine may present a receipt (its proof of a checkout)
        // that names the origin. The units go back there, so that the origin always has enough
        // units for such receipts.
        let frozen_origin = self
            .allocations
            .get(bound.origin)
            .filter(|origin| origin.state != AllocationState::Live && origin.pool == pool);
        match frozen_origin.and_then(|origin| origin.units.checked_add(units)) {
            Some(sum) => {
                self.allocations.update(bound.origin, |origin| origin.units = sum);
            }
            None => self.add_to_reserve(pool, units),
        }
        if remaining.is_zero() {
            self.allocations.remove(id);
        }
        Ok(ActionOutcome::Done)
    }

    /// Returns the units that a stopping node drew and does not use. Units that came with a moved
    /// checkout stay with that checkout.
    ///
    /// For example, if the node drew 10 units and `used` lists checkouts of 3 and 1 units for that
    /// allocation, 6 units go to the reserve, and the allocation keeps 4.
    pub(crate) fn return_idle_units(&mut self, holder: LeaseHolder, used: &[AllocationLine]) {
        // `None` means that the sum overflowed, so the allocation keeps all its units.
        let mut used_by_allocation: BTreeMap<AllocationId, Option<Units>> = BTreeMap::new();
        for line in used.iter().chain(&self.permits_of_moved_calls(holder, used)) {
            // The units of a moved checkout may have been merged into the node's unbound
            // allocation. The node may not know that yet, and still name the old allocation.
            let current = self.merged_into(line.allocation).unwrap_or(line.allocation);
            let sum = used_by_allocation.entry(current).or_insert(Some(Units::ZERO));
            *sum = sum.and_then(|sum| sum.checked_add(line.units));
        }
        for id in self.allocations.live_of(holder.node).collect::<Vec<_>>() {
            let Some(allocation) = self.allocations.get(id) else { continue };
            let Allocation { epoch, pool, units, bound, .. } = *allocation;
            if epoch != holder.epoch || bound.is_some() || allocation.is_unlimited() {
                continue;
            }
            // A node lists all permits that it knows of. Others may be overdrawn for running calls.
            let if_unlisted = if pool.is_permits() { units } else { Units::ZERO };
            let in_use = used_by_allocation.get(&id).copied().unwrap_or(Some(if_unlisted));
            if let Some(in_use) = in_use
                && let Some(idle) = units.checked_sub(in_use)
            {
                self.allocations.update(id, |allocation| allocation.units = in_use);
                self.add_to_reserve(pool, idle);
            }
        }
    }

    /// The allocation with this number, if it is live and belongs to `holder`.
    pub(crate) fn owned_live_allocation(
        &self,
        holder: LeaseHolder,
        id: AllocationId,
    ) -> Result<&Allocation, ActionRefusal> {
        let allocation = self.allocations.get(id).ok_or(ActionRefusal::UnknownAllocation)?;
        let is_owned = allocation.node == holder.node
            && allocation.epoch == holder.epoch
            && allocation.state == AllocationState::Live;
        if !is_owned {
            return Err(ActionRefusal::NotYours);
        }
        Ok(allocation)
    }
}
