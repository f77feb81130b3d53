//! A node's accounts of license units: for each pool (one feature of one license set), how many
//! units this node holds, how many are in use, and how many it is returning. The rest is free to
//! grant to engines.
//!
//! The ledger gives units to a node as *allocations*. The node learns of them from *views*, which
//! come with the leader's responses. There are two kinds of allocation:
//!
//! * The node's *own* allocation of a pool has the units that the node has requested from the
//!   leader ([`PoolBalance`]).
//! * A *bound* allocation has the units that came with one checkout from another node. No other
//!   checkout may use them ([`BoundAllocation`]).
//!
//! A checkout has one *line* ([`ReceiptLine`]) for each allocation that it uses.

mod unlimited;

use std::collections::{BTreeMap, BTreeSet};

use leasehold_ledger::command::{AllocationAction, AllocationLine};
use leasehold_ledger::id::{AllocationId, CheckoutId, PoolId};
use leasehold_ledger::policy::CallTag;
use leasehold_ledger::time::Moment;
use leasehold_ledger::units::Units;
use leasehold_ledger::{AllocationView, Claim, NodeView};

use crate::invariant::GrantorInvariantError;
use crate::receipt::ReceiptLine;

/// Grants are counted in windows of this length. The headroom (free units kept for future requests)
/// is at least as many units as were granted in the last two windows. More units arrive long before
/// these are used up, because a request to the leader takes far less time than a window.
const GRANT_WINDOW_MS: u64 = 3_000;
/// The minimum headroom: one unit for each of the next two checkouts.
const MIN_HEADROOM_UNITS: u64 = 2;
/// Headroom is at least a tenth of the units in use.
const HEADROOM_DIVISOR: u64 = 10;

/// Units that came for a waiting request stay here for at least this time. So a unit moves between
/// nodes at most four times a second.
pub(crate) const MIN_RESIDENCE_MS: u64 = 250;

/// Checkouts that have moved here, each with its tag and lines.
type MovedCheckouts = BTreeMap<CheckoutId, (CallTag, Vec<ReceiptLine>)>;

/// The balance of the node's own allocation of one pool.
#[derive(Clone, Debug, Default)]
pub(crate) struct PoolBalance {
    allocation: AllocationId,
    allocated: Units,
    in_use: Units,
    /// Units that the node is returning to the ledger. It has not seen the response yet.
    returning: Units,
    /// Units that calls of an earlier process may use: see `unlimited/inheritance.rs`.
    unclaimed: u64,
    /// The autonomy: how long after its last heartbeat an isolated node may keep granting these
    /// units, if that is longer than a lease.
    autonomy_ms: u64,
    recent_grants: RecentGrants,
    /// When the allocation last grew.
    grown_at: Moment,
}

impl PoolBalance {
    /// Free units. 0 if more are in use or being returned than were allocated.
    pub(crate) fn free(&self) -> u64 {
        let unused = self.allocated.checked_sub(self.in_use);
        let staying = unused.and_then(|unused| unused.checked_sub(self.returning));
        staying.unwrap_or_default().get().saturating_sub(self.unclaimed)
    }

    pub(crate) fn in_use(&self) -> u64 {
        self.in_use.get()
    }

    pub(crate) fn autonomy_ms(&self) -> u64 {
        self.autonomy_ms
    }

    /// Marks units in use as free. If fewer than `units` are in use, it frees none. A unit that is
    /// wrongly counted as in use does no harm, but a unit in use must never be granted again.
    fn release(&mut self, units: Units) {
        self.in_use = self.in_use.checked_sub(units).unwrap_or(self.in_use);
    }

    /// Whether units came within the last `MIN_RESIDENCE_MS`. If so, the node keeps them for its
    /// waiting requests, even if another node asks for them.
    ///
    /// Suppose requests at two nodes each need features A and B, and B is exhausted. A unit of A
    /// arrives here and stays idle, because the request still lacks B. The other node can't use it
    /// either, so without this delay the two nodes would pass it back and forth all the time.
    pub(crate) fn has_grown_recently(&self, now: Moment) -> bool {
        now.since(self.grown_at) < MIN_RESIDENCE_MS
    }

    fn check_invariants(&self) -> Result<(), GrantorInvariantError> {
        let Self { allocation, allocated: units, in_use: used, returning, .. } = *self;
        let unavailable = used.checked_add(returning);
        if unavailable.is_none_or(|unavailable| unavailable > units) {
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

/// The number of free units to keep for requests that are likely to come.
pub(crate) fn target_headroom(in_use: u64, recently_granted: u64) -> u64 {
    MIN_HEADROOM_UNITS.max(in_use / HEADROOM_DIVISOR).max(recently_granted)
}

/// A sliding-window counter of the units granted in the current and the previous window.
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
#[derive(Clone, Debug)]
pub(crate) struct BoundAllocation {
    checkout: CheckoutId,
    pub pool: PoolId,
    pub units: Units,
    autonomy_ms: u64,
    claim: Claim,
    doubtful_sources: Vec<AllocationId>,
}

/// All allocations of this node, own and bound.
#[derive(Clone, Debug, Default)]
pub(crate) struct PoolBalances {
    pools: BTreeMap<PoolId, PoolBalance>,
    /// The pool of each own allocation.
    pool_by_own_allocation: BTreeMap<AllocationId, PoolId>,
    bound_allocations: BTreeMap<AllocationId, BoundAllocation>,
    /// The sum of the units in `bound_allocations`, for each pool.
    bound_units_by_pool: BTreeMap<PoolId, u64>,
    /// How many of `bound_allocations` have each autonomy. A failover may bring 100,000 of them.
    bound_counts_by_autonomy: BTreeMap<u64, usize>,
    /// Pools with units that are being returned.
    returning_pools: BTreeSet<PoolId>,
}

impl PoolBalances {
    pub(crate) fn iter(&self) -> impl Iterator<Item = (PoolId, &PoolBalance)> {
        self.pools.iter().map(|(pool, balance)| (*pool, balance))
    }

    pub(crate) fn get(&self, pool: PoolId) -> Option<&PoolBalance> {
        self.pools.get(&pool)
    }

    /// The reserved parts of a pool that have a balance here.
    pub(crate) fn parts_of(&self, whole: PoolId) -> impl Iterator<Item = PoolId> {
        self.pools.range(whole.parts()).map(|(part, _)| *part)
    }

    /// Units that moved here with their checkouts, by pool.
    pub(crate) fn bound_units_by_pool(&self) -> impl Iterator<Item = (PoolId, u64)> {
        self.bound_units_by_pool.iter().map(|(pool, units)| (*pool, *units))
    }

    /// Sets free units aside, and builds the action that returns them to the ledger.
    pub(crate) fn start_return(&mut self, pool: PoolId, units: Units) -> Option<AllocationAction> {
        let balance = self.pools.get_mut(&pool)?;
        balance.returning = units;
        self.returning_pools.insert(pool);
        Some(AllocationAction::Return { allocation: balance.allocation, units })
    }

    pub(crate) fn free(&self, pool: PoolId) -> u64 {
        self.pools.get(&pool).map_or(0, PoolBalance::free)
    }

    /// The units that calls may use in each of the node's own allocations.
    pub(crate) fn own_units_in_use(&self) -> Vec<AllocationLine> {
        let lines = self.pools.values().map(|balance| AllocationLine {
            allocation: balance.allocation,
            units: Units::new(balance.in_use() + balance.unclaimed).unwrap_or(Units::MAX),
        });
        lines.filter(|line| !line.units.is_zero()).collect()
    }

    /// Marks `units` free units of the pool as in use. `None`: too few are free.
    pub(crate) fn grant(&mut self, now: Moment, pool: PoolId, units: u64) -> Option<ReceiptLine> {
        let balance = self.pools.get_mut(&pool).filter(|balance| balance.free() >= units)?;
        let granted = Units::new(units).ok()?;
        balance.in_use = balance.in_use.checked_add(granted)?;
        balance.recent_grants.record(now, units);
        Some(ReceiptLine { pool, allocation: balance.allocation, units: granted })
    }

    /// Releases the units of one line of a checkout. Returns the pool whose free units have grown,
    /// or the action that gives a bound allocation back to the ledger.
    pub(crate) fn release(&mut self, line: &ReceiptLine) -> ReleasedUnits {
        if let Some(bound) = self.bound_allocations.get(&line.allocation) {
            let allocation = line.allocation;
            return ReleasedUnits::Bound(if bound.claim.is_proven() {
                AllocationAction::Release { allocation }
            } else {
                AllocationAction::Return { allocation, units: bound.units }
            });
        }
        match self.pools.get_mut(&line.pool) {
            Some(balance) if balance.allocation == line.allocation => {
                balance.release(line.units);
                ReleasedUnits::Free(line.pool)
            }
            Some(_) | None => ReleasedUnits::NotHeld,
        }
    }

    /// How long an isolated node may keep granting from an allocation. `None`: this node does not
    /// hold the allocation.
    pub(crate) fn autonomy_of(&self, allocation: AllocationId) -> Option<u64> {
        let balance =
            self.pool_by_own_allocation.get(&allocation).and_then(|pool| self.pools.get(pool));
        let bound = || self.bound_allocations.get(&allocation).map(|bound| bound.autonomy_ms);
        balance.map(PoolBalance::autonomy_ms).or_else(bound)
    }

    /// The longest autonomy of all allocations.
    pub(crate) fn max_autonomy_ms(&self) -> u64 {
        let bound = self.bound_counts_by_autonomy.keys().copied();
        self.pools.values().map(PoolBalance::autonomy_ms).chain(bound).max().unwrap_or(0)
    }

    /// Free units that an isolated node may keep granting.
    pub(crate) fn free_with_autonomy(&self) -> u64 {
        let with_autonomy = self.pools.values().filter(|balance| balance.autonomy_ms > 0);
        with_autonomy.map(PoolBalance::free).fold(0, u64::saturating_add)
    }

    /// Whether the units of this allocation came with a checkout.
    pub(crate) fn is_bound(&self, allocation: AllocationId) -> bool {
        self.bound_allocations.contains_key(&allocation)
    }

    /// `None`: the units of this allocation did not come with a checkout.
    pub(crate) fn claim_of(&self, allocation: AllocationId) -> Option<Claim> {
        self.bound_allocations.get(&allocation).map(|bound| bound.claim)
    }

    /// See [`leasehold_ledger::Ledger::doubtful_sources`].
    pub(crate) fn doubtful_sources(&self, allocation: AllocationId) -> &[AllocationId] {
        self.bound_allocations.get(&allocation).map_or(&[], |bound| &bound.doubtful_sources)
    }

    pub(crate) fn prove_claim(&mut self, allocation: AllocationId) {
        if let Some(bound) = self.bound_allocations.get_mut(&allocation)
            && !bound.claim.is_proven()
        {
            bound.claim = Claim::Proven;
            bound.doubtful_sources.clear();
        }
    }

    /// Applies a merge: the ledger has moved the units of the bound allocation `from` into the own
    /// allocation `into`. If the checkout still runs, these units count as in use there. Right
    /// after this, the caller applies the view that shows the larger allocation.
    pub(crate) fn merge(&mut self, from: AllocationId, into: AllocationId, is_in_use: bool) {
        let Some(&BoundAllocation { pool, units, .. }) = self.bound_allocations.get(&from) else {
            return;
        };
        // The ledger reports where the units are after the merge. If that is still `from`, it could
        // not move them, and nothing changes.
        if from == into {
            return;
        }
        self.remove_bound(from);
        let balance = self.set_own_allocation(pool, into);
        if is_in_use {
            balance.in_use = balance.in_use.checked_add(units).unwrap_or(Units::MAX);
        }
    }

    /// Makes `allocation` the node's own allocation of the pool, and returns the pool's balance.
    fn set_own_allocation(&mut self, pool: PoolId, allocation: AllocationId) -> &mut PoolBalance {
        if let Some(balance) = self.pools.get(&pool) {
            self.pool_by_own_allocation.remove(&balance.allocation);
        }
        self.pool_by_own_allocation.insert(allocation, pool);
        let balance = self.pools.entry(pool).or_default();
        balance.allocation = allocation;
        balance
    }

    /// Forgets a line whose units the ledger has moved to another node.
    pub(crate) fn remove_moved(&mut self, line: &ReceiptLine) {
        if self.remove_bound(line.allocation) {
            return;
        }
        if let Some(balance) = self.pools.get_mut(&line.pool) {
            balance.release(line.units);
        }
    }

    /// Applies a view of the ledger. Returns the checkouts that moved here, with their lines.
    ///
    /// An *operation* is this node's batch of changes for the ledger. If none is in flight, the
    /// view includes all returns, so `returning` is reset.
    ///
    /// Takes O(n log n) time. n is the size of the view, plus the node's allocations if the view is
    /// complete.
    pub(crate) fn apply_view(
        &mut self,
        now: Moment,
        view: &NodeView,
        is_no_operation_in_flight: bool,
    ) -> MovedCheckouts {
        if view.since == 0 {
            // The view is complete, not a list of changes. So drop the allocations that it lacks.
            let listed: BTreeSet<AllocationId> =
                view.allocations.iter().map(|listed| listed.allocation).collect();
            let stored =
                self.pool_by_own_allocation.keys().chain(self.bound_allocations.keys()).copied();
            let removed: Vec<AllocationId> = stored.filter(|id| !listed.contains(id)).collect();
            removed.into_iter().for_each(|id| self.drop_allocation(id));
        }
        view.removed.iter().for_each(|id| self.drop_allocation(*id));
        if is_no_operation_in_flight {
            for pool in std::mem::take(&mut self.returning_pools) {
                if let Some(balance) = self.pools.get_mut(&pool) {
                    balance.returning = Units::ZERO;
                }
            }
        }
        let mut moved_in: MovedCheckouts = BTreeMap::new();
        for held in view.allocations.iter().filter(|held| !held.pool.is_permits()) {
            if let Some(checkout) = held.bound {
                self.apply_bound(held, checkout, &mut moved_in);
                continue;
            }
            let balance = self.set_own_allocation(held.pool, held.allocation);
            if held.units > balance.allocated {
                balance.grown_at = now;
            }
            balance.allocated = held.units;
            balance.autonomy_ms = held.autonomy_ms;
        }
        moved_in
    }

    fn drop_allocation(&mut self, id: AllocationId) {
        if let Some(pool) = self.pool_by_own_allocation.remove(&id) {
            self.pools.remove(&pool);
            self.returning_pools.remove(&pool);
        }
        self.remove_bound(id);
    }

    /// Removes a bound allocation. Returns `false` if there is none with this id.
    fn remove_bound(&mut self, id: AllocationId) -> bool {
        let Some(BoundAllocation { pool, units, autonomy_ms, .. }) =
            self.bound_allocations.remove(&id)
        else {
            return false;
        };
        self.uncount_autonomy(autonomy_ms);
        if let Some(sum) = self.bound_units_by_pool.get_mut(&pool) {
            *sum = sum.saturating_sub(units.get());
            if *sum == 0 {
                self.bound_units_by_pool.remove(&pool);
            }
        }
        true
    }

    fn uncount_autonomy(&mut self, autonomy_ms: u64) {
        if let Some(count) = self.bound_counts_by_autonomy.get_mut(&autonomy_ms) {
            *count -= 1;
            if *count == 0 {
                self.bound_counts_by_autonomy.remove(&autonomy_ms);
            }
        }
    }

    /// Stores a bound allocation from a view. If it is new, adds its line to `moved_in`.
    fn apply_bound(
        &mut self,
        held: &AllocationView,
        checkout: CheckoutId,
        moved_in: &mut MovedCheckouts,
    ) {
        // The units of an empty allocation were merged, or moved on to another node. The ledger
        // keeps the allocation only as a pointer to where they went.
        if held.units.is_zero() {
            return;
        }
        let AllocationView { allocation, pool, units, autonomy_ms, claim, .. } = *held;
        *self.bound_counts_by_autonomy.entry(autonomy_ms).or_default() += 1;
        if let Some(known) = self.bound_allocations.get_mut(&allocation) {
            // This node may know more about the claim than the ledger.
            (known.pool, known.units) = (pool, units);
            let former_ms = std::mem::replace(&mut known.autonomy_ms, autonomy_ms);
            return self.uncount_autonomy(former_ms);
        }
        let doubtful_sources = held.doubtful_sources.clone();
        let bound = BoundAllocation { checkout, pool, units, autonomy_ms, claim, doubtful_sources };
        self.bound_allocations.insert(allocation, bound);
        let sum = self.bound_units_by_pool.entry(pool).or_default();
        *sum = sum.saturating_add(units.get());
        let (_, lines) = moved_in.entry(checkout).or_insert((held.tag, Vec::new()));
        lines.push(ReceiptLine { pool, allocation, units });
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Checks that no pool has more units in use than allocated, and that the checkout table counts
    /// the same units in use. `units_in_checkouts` has the table's count for each allocation. The
    /// running time is proportional to the number of pools and of checkouts that moved here. That
    /// matters because the grantor serves no request meanwhile.
    pub(crate) fn check_invariants(
        &self,
        units_in_checkouts: &BTreeMap<AllocationId, Units>,
    ) -> Result<(), GrantorInvariantError> {
        for balance in self.pools.values() {
            balance.check_invariants()?;
            let in_checkouts =
                units_in_checkouts.get(&balance.allocation).copied().unwrap_or_default();
            if balance.in_use != in_checkouts {
                return Err(GrantorInvariantError::UsedUnitsDiffer {
                    allocation: balance.allocation,
                    used: balance.in_use,
                    in_checkouts,
                });
            }
        }
        // A merge join, because both maps may have an entry for each checkout.
        let mut counts = units_in_checkouts.iter().peekable();
        for (allocation, BoundAllocation { units, .. }) in &self.bound_allocations {
            while counts.next_if(|(id, _)| *id < allocation).is_some() {}
            // A count of 0 is valid while the units wait to be returned. Either their checkout has
            // ended, or they arrived after the checkout had already been given other units of this
            // node.
            let in_checkouts = counts
                .next_if(|(id, _)| *id == allocation)
                .map_or(Units::ZERO, |(_, count)| *count);
            if !in_checkouts.is_zero() && in_checkouts != *units {
                return Err(GrantorInvariantError::UsedUnitsDiffer {
                    allocation: *allocation,
                    used: *units,
                    in_checkouts,
                });
            }
        }
        Ok(())
    }
}

/// Where a line's units went when its checkout ended: into the free units of a pool, or, if they
/// came with the checkout (`Bound`), back to the ledger.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ReleasedUnits {
    Free(PoolId),
    Bound(AllocationAction),
    /// This node does not hold the allocation any longer.
    NotHeld,
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_map;
    use proptest::prelude::*;

    use super::*;

    /// Allocations that a ledger may list for a node: at most one own allocation for each pool.
    fn any_allocations() -> impl Strategy<Value = BTreeMap<AllocationId, AllocationView>> {
        let bound = prop::option::of((0..6_u8).prop_map(|number| CheckoutId([number; 16])));
        btree_map(0..12_u64, (0..5_u32, bound, 0..3_u64), 0..9).prop_map(|rows| {
            let mut own = BTreeSet::new();
            let rows = rows.into_iter().map(|(id, (units, bound, autonomy_ms))| {
                let allocation = AllocationId(id);
                let pool = PoolId(u32::try_from(id % 3).unwrap());
                (
                    allocation,
                    AllocationView {
                        claim: Claim::default(),
                        doubtful_sources: Vec::new(),
                        allocation,
                        pool,
                        units: Units::from(units),
                        autonomy_ms,
                        bound,
                        tag: Default::default(),
                    },
                )
            });
            rows.filter(|(_, held)| held.bound.is_some() || own.insert(held.pool)).collect()
        })
    }

    /// A complete view.
    fn view(held: &BTreeMap<AllocationId, AllocationView>) -> NodeView {
        NodeView { allocations: held.values().cloned().collect(), ..NodeView::default() }
    }

    proptest! {
        #[test]
        fn a_view_of_changes_has_the_effect_of_a_complete_view(
            states in prop::collection::vec((any_allocations(), any::<bool>(), 0..4_u64), 1..12),
        ) {
            let mut by_changes = PoolBalances::default();
            let mut by_full_views = PoolBalances::default();
            let mut before: BTreeMap<AllocationId, AllocationView> = BTreeMap::new();
            for (since, (mut after, is_idle, granted)) in (1..).zip(states) {
                // An allocation stays the node's own, or stays bound to the same checkout.
                after.retain(|id, new| before.get(id).is_none_or(|old| old.bound == new.bound));
                let changed = after.iter().filter(|(id, new)| before.get(id) != Some(new));
                let removed = before.keys().filter(|id| !after.contains_key(id));
                let changes = NodeView {
                    since,
                    allocations: changed.map(|(_, held)| held.clone()).collect(),
                    removed: removed.copied().collect(),
                    ..NodeView::default()
                };
                let moved_in = by_changes.apply_view(Moment(since), &changes, is_idle);
                let expected = by_full_views.apply_view(Moment(since), &view(&after), is_idle);
                prop_assert_eq!(moved_in, expected);
                for balances in [&mut by_changes, &mut by_full_views] {
                    balances.grant(Moment(since), PoolId(0), granted);
                    balances.start_return(PoolId(1), Units::ONE);
                }
                prop_assert_eq!(format!("{by_changes:?}"), format!("{by_full_views:?}"));
                let mut counts = BTreeMap::new();
                for bound in by_changes.bound_allocations.values() {
                    *counts.entry(bound.autonomy_ms).or_default() += 1;
                }
                prop_assert_eq!(&by_changes.bound_counts_by_autonomy, &counts);
                before = after;
            }
        }
    }
}
