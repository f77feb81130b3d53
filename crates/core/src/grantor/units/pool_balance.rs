//! The units that a grantor may grant: those of its allocations, without units in use or being
//! returned.

use std::collections::{BTreeMap, BTreeSet};

use crate::grantor::invariant::GrantorInvariantError;
use crate::id::{AllocationId, CheckoutId, PoolId};
use crate::ledger::command::{AllocationAction, AllocationLine};
use crate::ledger::{AllocationView, NodeView};
use crate::receipt::ReceiptLine;
use crate::time::Moment;
use crate::units::Units;

/// Grants are counted in windows of this length. Headroom covers as many units as were granted in
/// the last two windows. More units arrive long before these are used up, because a draw takes far
/// less time than a window.
const GRANT_WINDOW_MS: u64 = 3_000;
/// The least headroom: a unit for the next call, and one for the call after it.
const MIN_HEADROOM_UNITS: u64 = 2;
/// Headroom is at least a tenth of the units in use.
const HEADROOM_DIVISOR: u64 = 10;

/// Units that came for a waiting request stay here for at least this time. So a unit moves between
/// nodes at most four times a second.
const MIN_RESIDENCE_MS: u64 = 250;

/// The units of one pool that this node has drawn itself. They are in one allocation, the node's
/// *own* one of this pool. Units that moved here with checkouts are in other allocations, which are
/// *bound*.
#[derive(Clone, Debug, Default)]
pub(crate) struct PoolBalance {
    allocation: AllocationId,
    allocated: Units,
    in_use: Units,
    /// Units that the operation in progress returns.
    returning: Units,
    /// How long after its last heartbeat the node may grant these units, if that is longer than a
    /// lease.
    autonomy_ms: u64,
    recent_grants: RecentGrants,
    /// When the allocation last grew.
    grown_at: Moment,
}

impl PoolBalance {
    /// Free units. 0 if more are in use or being returned than were allocated.
    pub(crate) fn free(&self) -> u64 {
        let left = self.allocated.checked_sub(self.in_use);
        left.and_then(|left| left.checked_sub(self.returning)).unwrap_or_default().get()
    }

    pub(crate) fn in_use(&self) -> u64 {
        self.in_use.get()
    }

    pub(crate) fn autonomy_ms(&self) -> u64 {
        self.autonomy_ms
    }

    /// Takes back units in use. If the till counts fewer units in use, it takes back none. A unit
    /// that is wrongly counted as in use does no harm, but a unit in use must never be granted
    /// again.
    fn release(&mut self, units: Units) {
        self.in_use = self.in_use.checked_sub(units).unwrap_or(self.in_use);
    }

    /// Whether units came within the last `MIN_RESIDENCE_MS`. If such units are idle, the requests that they
    /// came for may still lack another feature. Requests at other nodes may lack that feature, too,
    /// and the units would only move back and forth.
    pub(crate) fn has_grown_recently(&self, now: Moment) -> bool {
        now.since(self.grown_at) < MIN_RESIDENCE_MS
    }

    fn check_invariants(&self) -> Result<(), GrantorInvariantError> {
        let Self { allocation, allocated: units, in_use: used, returning, .. } = *self;
        let gone = used.checked_add(returning);
        if gone.is_none_or(|gone| gone > units) {
            return Err(GrantorInvariantError::MoreThanAllocated {
                allocation,
                units,
                used,
                returning,
            });
        }
        Ok(())
    }

    /// Units granted in the last seconds. About as many are likely to be requested soon.
    pub(crate) fn recently_granted(&self, now: Moment) -> u64 {
        self.recent_grants.total(now)
    }
}

/// Units to keep for requests that are likely to come.
pub(crate) fn target_headroom(used: u64, granted_lately: u64) -> u64 {
    MIN_HEADROOM_UNITS.max(used / HEADROOM_DIVISOR).max(granted_lately)
}

/// Units granted in the last two windows.
#[derive(Clone, Debug, Default)]
struct RecentGrants {
    /// The number of the newest window in which units were granted. `current` counts the units of
    /// this window, and `previous` those of the window before it.
    window: u64,
    current: u64,
    previous: u64,
}

impl RecentGrants {
    fn record(&mut self, now: Moment, units: u64) {
        let window = now.0 / GRANT_WINDOW_MS;
        if window != self.window {
            self.previous = if window == self.window + 1 { self.current } else { 0 };
            self.current = 0;
            self.window = window;
        }
        self.current += units;
    }

    fn total(&self, now: Moment) -> u64 {
        match (now.0 / GRANT_WINDOW_MS).saturating_sub(self.window) {
            0 => self.current + self.previous,
            1 => self.current,
            _ => 0,
        }
    }
}

/// Units that belong to one checkout that moved here.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BoundUnits {
    pub pool: PoolId,
    pub units: Units,
    autonomy_ms: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct PoolBalances {
    pools: BTreeMap<PoolId, PoolBalance>,
    /// The pool of each own allocation.
    pool_by_own_allocation: BTreeMap<AllocationId, PoolId>,
    bound: BTreeMap<AllocationId, BoundUnits>,
    /// The units in `bound`, by pool.
    bound_units: BTreeMap<PoolId, u64>,
    /// Pools with units that are being returned.
    returning_pools: BTreeSet<PoolId>,
}

impl PoolBalances {
    pub(crate) fn iter(&self) -> impl Iterator<Item = (PoolId, &PoolBalance)> {
        self.pools.iter().map(|(pool, till)| (*pool, till))
    }

    pub(crate) fn get(&self, pool: PoolId) -> Option<&PoolBalance> {
        self.pools.get(&pool)
    }

    /// Units that moved here with their checkouts, by pool.
    pub(crate) fn bound_units(&self) -> impl Iterator<Item = (PoolId, u64)> {
        self.bound_units.iter().map(|(pool, units)| (*pool, *units))
    }

    /// Sets units aside, and returns the action by which the next operation returns them to the
    /// ledger.
    pub(crate) fn start_return(&mut self, pool: PoolId, units: Units) -> Option<AllocationAction> {
        let till = self.pools.get_mut(&pool)?;
        till.returning = units;
        self.returning_pools.insert(pool);
        Some(AllocationAction::Return { allocation: till.allocation, units })
    }

    pub(crate) fn free(&self, pool: PoolId) -> u64 {
        self.pools.get(&pool).map_or(0, PoolBalance::free)
    }

    /// Units of a pool in use, including those that moved here with their checkouts.
    pub(crate) fn in_use(&self, pool: PoolId) -> u64 {
        let bound = self.bound_units.get(&pool).copied().unwrap_or(0);
        self.pools.get(&pool).map_or(0, PoolBalance::in_use).saturating_add(bound)
    }

    /// Units in use, by allocation, without those that moved here with their checkouts.
    pub(crate) fn lines_in_use(&self) -> Vec<AllocationLine> {
        let used = self.pools.values().filter(|till| !till.in_use.is_zero());
        used.map(|till| AllocationLine { allocation: till.allocation, units: till.in_use })
            .collect()
    }

    /// Takes `units` out of the pool's free ones. The caller has checked that there are enough.
    pub(crate) fn grant(&mut self, now: Moment, pool: PoolId, units: u64) -> Option<ReceiptLine> {
        let till = self.pools.get_mut(&pool).filter(|till| till.free() >= units)?;
        let lent = Units::new(units).ok()?;
        till.in_use = till.in_use.checked_add(lent)?;
        till.recent_grants.record(now, units);
        Some(ReceiptLine { pool, allocation: till.allocation, units: lent })
    }

    /// Takes back the units of a line. Returns the pool whose free units have grown, or the bound
    /// allocation to return to the ledger.
    pub(crate) fn release(&mut self, line: &ReceiptLine) -> ReleasedUnits {
        if let Some(bound) = self.bound.get(&line.allocation) {
            return ReleasedUnits::Bound { allocation: line.allocation, units: bound.units };
        }
        match self.pools.get_mut(&line.pool) {
            Some(till) if till.allocation == line.allocation => {
                till.release(line.units);
                ReleasedUnits::Free(line.pool)
            }
            Some(_) | None => ReleasedUnits::NotHeld,
        }
    }

    /// How long an isolated node may keep granting from an allocation. `None`: this node does not
    /// hold the allocation.
    pub(crate) fn autonomy_of(&self, allocation: AllocationId) -> Option<u64> {
        let till =
            self.pool_by_own_allocation.get(&allocation).and_then(|pool| self.pools.get(pool));
        let bound = || self.bound.get(&allocation).map(|bound| bound.autonomy_ms);
        till.map(PoolBalance::autonomy_ms).or_else(bound)
    }

    /// The longest autonomy of all allocations.
    pub(crate) fn max_autonomy_ms(&self) -> u64 {
        let bound = self.bound.values().map(|bound| bound.autonomy_ms);
        self.pools.values().map(PoolBalance::autonomy_ms).chain(bound).max().unwrap_or(0)
    }

    /// Free units that an isolated node may keep granting.
    pub(crate) fn free_with_autonomy(&self) -> u64 {
        let kept = self.pools.values().filter(|till| till.autonomy_ms > 0);
        kept.map(PoolBalance::free).fold(0, u64::saturating_add)
    }

    /// Whether the units of this allocation came with a checkout.
    pub(crate) fn is_bound(&self, allocation: AllocationId) -> bool {
        self.bound.contains_key(&allocation)
    }

    /// Applies a merge: the ledger has moved units that came with a checkout into the own allocation
    /// `into`. If the checkout still runs, these units count as in use there. Right after this, the
    /// caller applies the view that shows the larger allocation.
    pub(crate) fn merge(&mut self, from: AllocationId, into: AllocationId, is_used: bool) {
        let Some(BoundUnits { pool, units, .. }) = self.bound.get(&from).copied() else { return };
        // If the ledger could not move the units, `into` is the allocation that they were in before.
        if from == into {
            return;
        }
        self.unbind(from);
        let till = self.set_own_allocation(pool, into);
        if is_used {
            till.in_use = till.in_use.checked_add(units).unwrap_or(Units::MAX);
        }
    }

    /// Returns the pool's till, and makes this allocation the own one.
    fn set_own_allocation(&mut self, pool: PoolId, allocation: AllocationId) -> &mut PoolBalance {
        if let Some(till) = self.pools.get(&pool) {
            self.pool_by_own_allocation.remove(&till.allocation);
        }
        self.pool_by_own_allocation.insert(allocation, pool);
        let till = self.pools.entry(pool).or_default();
        till.allocation = allocation;
        till
    }

    /// Forgets a line whose units the ledger has moved to another node.
    pub(crate) fn remove_moved(&mut self, line: &ReceiptLine) {
        if self.unbind(line.allocation) {
            return;
        }
        if let Some(till) = self.pools.get_mut(&line.pool) {
            till.release(line.units);
        }
    }

    /// Applies a view of the ledger. Returns the checkouts that moved here, with their lines.
    /// `is_idle`: no operation is in progress, so no units are set aside any longer. The cost grows
    /// with the size of the view, times a logarithm, and for a complete view also with what this
    /// node holds.
    pub(crate) fn apply_view(
        &mut self,
        now: Moment,
        view: &NodeView,
        is_idle: bool,
    ) -> BTreeMap<CheckoutId, Vec<ReceiptLine>> {
        if view.since == 0 {
            // The view is complete, so what it does not list is gone.
            let held: BTreeSet<AllocationId> =
                view.allocations.iter().map(|it| it.allocation).collect();
            let known = self.pool_by_own_allocation.keys().chain(self.bound.keys()).copied();
            let gone: Vec<AllocationId> = known.filter(|id| !held.contains(id)).collect();
            gone.into_iter().for_each(|id| self.drop_allocation(id));
        }
        view.removed.iter().for_each(|id| self.drop_allocation(*id));
        if is_idle {
            for pool in std::mem::take(&mut self.returning_pools) {
                if let Some(till) = self.pools.get_mut(&pool) {
                    till.returning = Units::ZERO;
                }
            }
        }
        let mut moved_in: BTreeMap<CheckoutId, Vec<ReceiptLine>> = BTreeMap::new();
        for held in &view.allocations {
            if let Some(checkout) = held.bound {
                self.apply_bound(held, checkout, &mut moved_in);
                continue;
            }
            let till = self.set_own_allocation(held.pool, held.allocation);
            if held.units > till.allocated {
                till.grown_at = now;
            }
            (till.allocated, till.autonomy_ms) = (held.units, held.autonomy_ms);
        }
        moved_in
    }

    fn drop_allocation(&mut self, id: AllocationId) {
        if let Some(pool) = self.pool_by_own_allocation.remove(&id) {
            self.pools.remove(&pool);
            self.returning_pools.remove(&pool);
        }
        self.unbind(id);
    }

    fn unbind(&mut self, id: AllocationId) -> bool {
        let Some(BoundUnits { pool, units, .. }) = self.bound.remove(&id) else { return false };
        if let Some(sum) = self.bound_units.get_mut(&pool) {
            *sum = sum.saturating_sub(units.get());
            if *sum == 0 {
                self.bound_units.remove(&pool);
            }
        }
        true
    }

    fn apply_bound(
        &mut self,
        held: &AllocationView,
        checkout: CheckoutId,
        moved_in: &mut BTreeMap<CheckoutId, Vec<ReceiptLine>>,
    ) {
        // An allocation without units is only a trace: its units were merged, or moved on to another
        // node.
        if held.units.is_zero() {
            return;
        }
        let AllocationView { allocation, pool, units, autonomy_ms, .. } = *held;
        let known = self.bound.insert(allocation, BoundUnits { pool, units, autonomy_ms });
        if known.is_some() {
            return;
        }
        let sum = self.bound_units.entry(pool).or_default();
        *sum = sum.saturating_add(units.get());
        moved_in.entry(checkout).or_default().push(ReceiptLine { pool, allocation, units });
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Checks that no till has more units in use than allocated, and that the book counts the same
    /// units in use. `lent`: the book's count for an allocation. The cost grows with the number of
    /// pools and of checkouts that moved here.
    pub(crate) fn check_invariants(
        &self,
        lent: impl Fn(AllocationId) -> Units,
    ) -> Result<(), GrantorInvariantError> {
        for till in self.pools.values() {
            till.check_invariants()?;
            let (allocation, used, lent) = (till.allocation, till.in_use, lent(till.allocation));
            if used != lent {
                return Err(GrantorInvariantError::UsedUnitsDiffer {
                    allocation,
                    used,
                    in_checkouts: lent,
                });
            }
        }
        for (allocation, BoundUnits { units, .. }) in &self.bound {
            // If the book counts none, the checkout has ended or runs on other units, and these
            // units are about to go back.
            let lent = lent(*allocation);
            if !lent.is_zero() && lent != *units {
                let (allocation, used) = (*allocation, *units);
                return Err(GrantorInvariantError::UsedUnitsDiffer {
                    allocation,
                    used,
                    in_checkouts: lent,
                });
            }
        }
        Ok(())
    }
}

/// Where a line's units went when its checkout ended: into the free units of a pool, or, if they
/// came with the checkout (`Bound`), back to the ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReleasedUnits {
    Free(PoolId),
    Bound {
        allocation: AllocationId,
        units: Units,
    },
    /// This grantor does not hold the allocation any longer.
    NotHeld,
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_map;
    use proptest::prelude::*;

    use super::*;

    /// Allocations that a ledger may list for a node: at most one own allocation for each pool.
    fn held() -> impl Strategy<Value = BTreeMap<AllocationId, AllocationView>> {
        let bound = prop::option::of((0..6_u8).prop_map(|number| CheckoutId([number; 16])));
        btree_map(0..12_u64, (0..5_u32, bound), 0..9).prop_map(|rows| {
            let mut own = BTreeSet::new();
            let rows = rows.into_iter().map(|(id, (units, bound))| {
                let (allocation, pool) = (AllocationId(id), PoolId(u32::try_from(id % 3).unwrap()));
                (
                    allocation,
                    AllocationView {
                        allocation,
                        pool,
                        units: Units::from(units),
                        autonomy_ms: 0,
                        bound,
                    },
                )
            });
            rows.filter(|(_, held)| held.bound.is_some() || own.insert(held.pool)).collect()
        })
    }

    /// A complete view.
    fn view(held: &BTreeMap<AllocationId, AllocationView>) -> NodeView {
        NodeView { allocations: held.values().copied().collect(), ..NodeView::default() }
    }

    proptest! {
        #[test]
        fn a_view_of_changes_has_the_effect_of_a_complete_view(
            states in prop::collection::vec((held(), any::<bool>(), 0..4_u64), 1..12),
        ) {
            let (mut by_changes, mut by_all) = (PoolBalances::default(), PoolBalances::default());
            let mut before: BTreeMap<AllocationId, AllocationView> = BTreeMap::new();
            for (since, (mut after, is_idle, lent)) in (1..).zip(states) {
                // An allocation stays the node's own, or stays bound to the same checkout.
                after.retain(|id, it| before.get(id).is_none_or(|was| was.bound == it.bound));
                let changed = after.iter().filter(|(id, it)| before.get(id) != Some(it));
                let gone = before.keys().filter(|id| !after.contains_key(id));
                let changes = NodeView {
                    since,
                    allocations: changed.map(|(_, held)| *held).collect(),
                    removed: gone.copied().collect(),
                    ..NodeView::default()
                };
                let moved_in = by_changes.apply_view(Moment(since), &changes, is_idle);
                prop_assert_eq!(moved_in, by_all.apply_view(Moment(since), &view(&after), is_idle));
                for tills in [&mut by_changes, &mut by_all] {
                    tills.grant(Moment(since), PoolId(0), lent);
                    tills.start_return(PoolId(1), Units::ONE);
                }
                prop_assert_eq!(format!("{by_changes:?}"), format!("{by_all:?}"));
                before = after;
            }
        }
    }
}
