//! A node's operations on its allocations: draw, return, reclaim, hand over, merge.

use std::collections::BTreeMap;

use crate::id::{AllocationId, Epoch, NodeId, PoolId};
use crate::ledger::command::{
    ActionOutcome, ActionRefusal, AllocationAction, AllocationLine, CommandOutcome, CommandRefusal,
};
use crate::ledger::{Allocation, AllocationState, Ledger};
use crate::limits::ACTIONS_PER_OPERATION_MAX;
use crate::units::Units;

/// The lease that requests an operation, and gets its units.
#[derive(Clone, Copy)]
pub(crate) struct LeaseHolder {
    pub node: NodeId,
    pub epoch: Epoch,
}

impl Ledger {
    /// Applies the next operation of a lease. A repeat of the last one gets the same answer.
    pub(crate) fn apply_operation(
        &mut self,
        node: NodeId,
        epoch: Epoch,
        operation: u64,
        actions: &[AllocationAction],
    ) -> Result<CommandOutcome, CommandRefusal> {
        let lease = self.live_lease_mut(node, epoch)?;
        // The node repeats its last operation if the answer was lost. 0 means that there was none
        // yet.
        if operation == lease.operation && operation > 0 {
            return Ok(CommandOutcome::Operated(lease.operation_outcomes.clone()));
        }
        if operation != lease.operation + 1 {
            return Err(CommandRefusal::OutOfOrder { expected: lease.operation + 1 });
        }
        if actions.len() > ACTIONS_PER_OPERATION_MAX {
            return Err(CommandRefusal::TooManyActions { most: ACTIONS_PER_OPERATION_MAX });
        }
        let holder = LeaseHolder { node, epoch };
        let answer: Vec<ActionOutcome> = actions
            .iter()
            .map(|action| self.apply_action(holder, action).unwrap_or_else(ActionOutcome::Refused))
            .collect();
        let lease = self.live_lease_mut(node, epoch)?;
        debug_assert!(lease.operation + 1 == operation, "an action changed the operation's number");
        lease.operation = operation;
        lease.operation_outcomes.clone_from(&answer);
        Ok(CommandOutcome::Operated(answer))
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
            AllocationAction::Reclaim { checkout, lines } => self.reclaim(holder, *checkout, lines),
            AllocationAction::HandOver { checkout, to, lines } => {
                self.hand_over(holder, *checkout, *to, lines)
            }
            AllocationAction::Forget { checkouts } => {
                self.prune_forwarding(holder, checkouts);
                Ok(ActionOutcome::Done)
            }
            AllocationAction::Merge { checkout, allocations } => {
                self.merge(holder, *checkout, allocations)
            }
        }
    }

    fn draw(
        &mut self,
        holder: LeaseHolder,
        pool: PoolId,
        units: Units,
    ) -> Result<ActionOutcome, ActionRefusal> {
        self.check_draw(holder.node, pool)?;
        if self.is_isolated(holder.node) {
            // An isolated node can't grant new units before its next heartbeat. So they stay in the
            // reserve, for other nodes.
            return Ok(ActionOutcome::Drawn { units: Units::ZERO });
        }
        let reserve = self
            .site_of(holder.node)
            .map_or(Units::ZERO, |site| self.reserve_available_to(site, pool));
        let mut drawn = units.min(reserve);
        if drawn.is_zero() {
            return Ok(ActionOutcome::Drawn { units: drawn });
        }
        if let Some((id, held)) = self.unbound_allocation(holder, pool) {
            drawn = drawn.min(held.remaining_capacity());
            let sum = held.checked_add(drawn).ok_or(ActionRefusal::Malformed)?;
            self.allocations.update(id, |allocation| allocation.units = sum);
        } else {
            self.create_allocation(holder, pool, drawn, None);
        }
        self.take_from_reserve(pool, drawn);
        self.record_episode_peak(pool);
        Ok(ActionOutcome::Drawn { units: drawn })
    }

    /// The one live, unbound allocation of this lease in this pool, with its units.
    pub(crate) fn unbound_allocation(
        &self,
        holder: LeaseHolder,
        pool: PoolId,
    ) -> Option<(AllocationId, Units)> {
        let mut open = self.allocations.unbound_of(holder.node, pool);
        open.find_map(|id| {
            let allocation = self.allocations.get(id)?;
            (allocation.epoch == holder.epoch).then_some((id, allocation.units))
        })
    }

    /// Makes a new live allocation. The caller takes the units from where they were.
    pub(crate) fn create_allocation(
        &mut self,
        holder: LeaseHolder,
        pool: PoolId,
        units: Units,
        bound: Option<crate::ledger::CheckoutBinding>,
    ) -> AllocationId {
        let id = AllocationId(self.next_number());
        debug_assert!(!self.allocations.contains(id), "allotment {id} already exists");
        let LeaseHolder { node, epoch } = holder;
        let (state, autonomy_ms) = (AllocationState::Live, self.configured_autonomy_ms(node, pool));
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
        // The draw is refused if the site may not draw from the pool any more. That changes
        // nothing, so the refusal does not matter.
        let _ = self.draw(LeaseHolder { node, epoch }, pool, units);
        Ok(())
    }

    /// Returns units of an allocation to the reserve, or to the frozen allocation that the units came
    /// from.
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
        let left = allocation.units.checked_sub(units).ok_or(ActionRefusal::TooFewUnits)?;
        let (pool, bound) = (allocation.pool, allocation.bound);
        self.allocations.update(id, |allocation| allocation.units = left);
        let Some(bound) = bound else {
            self.add_to_reserve(pool, units);
            return Ok(ActionOutcome::Done);
        };
        // Until the frozen origin unfreezes, an engine may show a receipt that names it. So the units
        // go back to the origin, which then always has enough units for such receipts.
        let origin = self.allocations.get(bound.origin);
        let origin = origin.filter(|it| it.state != AllocationState::Live && it.pool == pool);
        match origin.and_then(|origin| origin.units.checked_add(units)) {
            Some(sum) => {
                self.allocations.update(bound.origin, |origin| origin.units = sum);
            }
            None => self.add_to_reserve(pool, units),
        }
        if left.is_zero() {
            self.allocations.remove(id);
        }
        Ok(ActionOutcome::Done)
    }

    /// Returns the units that the holder drew and does not use. Units that came with a checkout
    /// stay with that checkout.
    pub(crate) fn return_idle_units(&mut self, holder: LeaseHolder, used: &[AllocationLine]) {
        // The units in use, by allocation. `None`: their sum is more than any allocation can hold, so
        // the whole allocation is kept.
        let mut kept: BTreeMap<AllocationId, Option<Units>> = BTreeMap::new();
        for line in used {
            let current = self.merged_into(line.allocation).unwrap_or(line.allocation);
            let sum = kept.entry(current).or_insert(Some(Units::ZERO));
            *sum = sum.and_then(|sum| sum.checked_add(line.units));
        }
        for id in self.allocations.live_of(holder.node).collect::<Vec<_>>() {
            let drawn = self.allocations.get(id);
            let drawn = drawn.filter(|it| it.epoch == holder.epoch && it.bound.is_none());
            let Some((pool, units)) = drawn.map(|drawn| (drawn.pool, drawn.units)) else {
                continue;
            };
            let kept = kept.get(&id).copied().unwrap_or(Some(Units::ZERO));
            if let Some(kept) = kept
                && let Some(idle) = units.checked_sub(kept)
            {
                self.allocations.update(id, |drawn| drawn.units = kept);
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
        let own = allocation.node == holder.node
            && allocation.epoch == holder.epoch
            && allocation.state == AllocationState::Live;
        if !own {
            return Err(ActionRefusal::NotYours);
        }
        Ok(allocation)
    }
}
