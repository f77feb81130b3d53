//! An in-memory table with secondary indexes, for the ledger's allocations. An allocation is the
//! license units that one node holds of one *pool* (one feature of one license set). It is *live*
//! while the node may grant them, and *frozen* after the node's lease has ended. With the indexes,
//! a Raft command takes time in proportion to what it changes, not to all allocations.
//!
//! Only `rows` is serialized and compared. The indexes are derived from it, and are updated with
//! each change. A bounded change log for each node lets the ledger send that node a delta instead
//! of all its allocations.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize, Serializer};

use crate::id::{AllocationId, NodeId, PoolId};
use crate::units::Units;
use crate::{Allocation, AllocationState, Claim, FrozenLease};

/// The capacity of each node's change log, enough for several of the largest commands that a node
/// may send. A reader that asks for older changes gets all allocations.
const MAX_CHANGES_PER_NODE: usize = 8_192;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(from = "BTreeMap<AllocationId, Allocation>")]
pub(crate) struct AllocationTable {
    rows: BTreeMap<AllocationId, Allocation>,
    /// The live allocations of each node.
    live: BTreeMap<NodeId, BTreeSet<AllocationId>>,
    /// The live allocations that are *unbound*: the node may grant their units to any client. A
    /// *bound* allocation is reserved for one checkout that the node has taken over from another
    /// node. A lease has at most one unbound allocation in each pool.
    unbound: BTreeMap<(NodeId, PoolId), BTreeSet<AllocationId>>,
    frozen: BTreeSet<AllocationId>,
    /// The frozen allocations whose old holder may still be granting their units.
    maybe_live: BTreeSet<AllocationId>,
    /// See [`Allocation::is_unlimited`].
    unlimited: BTreeMap<NodeId, BTreeSet<AllocationId>>,
    /// The allocations of permits, live and frozen.
    permits: BTreeSet<(PoolId, AllocationId)>,
    /// The sums of a whole pool include those of its reserved parts.
    pool_sums: BTreeMap<PoolId, AllocatedSums>,
    /// Licenses only.
    node_sums: BTreeMap<NodeId, AllocatedSums>,
    /// The live units of each node by whole pool and autonomy, unless they are 0.
    live_licenses: BTreeMap<(NodeId, PoolId, u64), u128>,
    changes: BTreeMap<NodeId, NodeChangeLog>,
    /// `changes` covers the commands after this ledger version. `None` before the first command.
    tracked_since: Option<u64>,
    /// The version of the ledger (its number of applied commands), including the command that is
    /// being applied.
    version: u64,
    /// The allocations that this command has created, changed or removed.
    touched: BTreeSet<AllocationId>,
}

/// The sum of a node's live license units that have the same whole pool and autonomy. After a
/// failover, a node has an allocation for each call, but still few holdings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LicenseHolding {
    pub pool: PoolId,
    pub autonomy_ms: u64,
    pub units: Units,
}

/// Allocated units of one pool or of one node, by state. The sums are `u128`, so that they can't
/// overflow even if a damaged snapshot contains huge numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct AllocatedSums {
    live: u128,
    frozen: u128,
    /// The part of `frozen` that a stopping node has listed as running calls.
    listed: u128,
}

#[derive(Clone, Debug, Default)]
struct NodeChangeLog {
    /// Changed allocations, each with the version that changed it, ascending.
    log: VecDeque<(u64, AllocationId)>,
    /// The version of the newest change that was dropped from `log`, because it was full.
    pruned_version: u64,
}

impl AllocatedSums {
    /// The units of live allocations, but at most [`Units::MAX`]. States that pass
    /// [`crate::Ledger::check_invariants`] never have more.
    pub(crate) fn live(self) -> Units {
        clamp_to_units(self.live)
    }

    pub(crate) fn frozen(self) -> Units {
        clamp_to_units(self.frozen)
    }

    pub(crate) fn total(self) -> Units {
        clamp_to_units(self.live + self.frozen)
    }

    /// The units that are live, or certainly in a running call.
    pub(crate) fn usable(self) -> Units {
        clamp_to_units(self.live + self.listed)
    }

    fn sum_mut(&mut self, state: AllocationState) -> &mut u128 {
        match state {
            AllocationState::Live => &mut self.live,
            AllocationState::Frozen(_) => &mut self.frozen,
        }
    }
}

fn clamp_to_units(sum: u128) -> Units {
    u64::try_from(sum).ok().and_then(|sum| Units::new(sum).ok()).unwrap_or(Units::MAX)
}

impl AllocationTable {
    /// Begins a command. `version` is the version of the ledger after it.
    pub(crate) fn begin_command(&mut self, version: u64) {
        self.version = version;
        self.tracked_since.get_or_insert(version.saturating_sub(1));
        self.touched.clear();
    }

    /// Allocations that the last command has created, changed or removed.
    pub(crate) fn touched(&self) -> &BTreeSet<AllocationId> {
        &self.touched
    }

    pub(crate) fn get(&self, id: AllocationId) -> Option<&Allocation> {
        self.rows.get(&id)
    }

    pub(crate) fn len(&self) -> usize {
        self.rows.len()
    }

    pub(crate) fn contains(&self, id: AllocationId) -> bool {
        self.rows.contains_key(&id)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&AllocationId, &Allocation)> {
        self.rows.iter()
    }

    pub(crate) fn insert(&mut self, id: AllocationId, allocation: Allocation) {
        self.remove(id);
        self.add_to_indexes(id, &allocation);
        self.rows.insert(id, allocation);
    }

    pub(crate) fn remove(&mut self, id: AllocationId) -> Option<Allocation> {
        let allocation = self.rows.remove(&id)?;
        self.remove_from_indexes(id, &allocation);
        Some(allocation)
    }

    /// Changes one allocation, and updates the indexes. `None` if it does not exist.
    pub(crate) fn update<R>(
        &mut self,
        id: AllocationId,
        change: impl FnOnce(&mut Allocation) -> R,
    ) -> Option<R> {
        let mut allocation = self.rows.remove(&id)?;
        self.remove_from_indexes(id, &allocation);
        let result = change(&mut allocation);
        self.add_to_indexes(id, &allocation);
        self.rows.insert(id, allocation);
        Some(result)
    }

    /// The live allocations of a node, in the order of their numbers.
    pub(crate) fn live_of(&self, node: NodeId) -> impl Iterator<Item = AllocationId> {
        self.live.get(&node).into_iter().flatten().copied()
    }

    /// The live allocations of a node in a pool that are bound to no checkout.
    pub(crate) fn unbound_of(
        &self,
        node: NodeId,
        pool: PoolId,
    ) -> impl Iterator<Item = AllocationId> {
        self.unbound.get(&(node, pool)).into_iter().flatten().copied()
    }

    /// Pools of which a node has units that are bound to no checkout.
    pub(crate) fn unbound_pools_of(&self, node: NodeId) -> impl Iterator<Item = PoolId> {
        let keys = (node, PoolId(0))..=(node, PoolId(u32::MAX));
        self.unbound.range(keys).map(|((_, pool), _)| *pool)
    }

    /// Frozen allocations whose old holder may still be granting their units.
    pub(crate) fn maybe_live(&self) -> impl Iterator<Item = &Allocation> {
        self.maybe_live.iter().filter_map(|id| self.rows.get(id))
    }

    pub(crate) fn unlimited_of(&self, node: NodeId) -> impl Iterator<Item = &Allocation> {
        self.unlimited.get(&node).into_iter().flatten().filter_map(|id| self.rows.get(id))
    }

    pub(crate) fn unlimited_holders(&self) -> impl Iterator<Item = NodeId> {
        self.unlimited.keys().copied()
    }

    /// The frozen allocations, in the order of their numbers.
    pub(crate) fn frozen(&self) -> impl Iterator<Item = AllocationId> {
        self.frozen.iter().copied()
    }

    pub(crate) fn permits(&self) -> impl Iterator<Item = (PoolId, AllocationId)> {
        self.permits.iter().copied()
    }

    pub(crate) fn permits_of(
        &self,
        pool: PoolId,
    ) -> impl Iterator<Item = (AllocationId, &Allocation)> {
        let keys = (pool, AllocationId(0))..=(pool, AllocationId(u64::MAX));
        self.permits.range(keys).filter_map(|(_, id)| Some((*id, self.rows.get(id)?)))
    }

    pub(crate) fn pool_sums(&self, pool: PoolId) -> AllocatedSums {
        self.pool_sums.get(&pool).copied().unwrap_or_default()
    }

    /// Each pool of permits and each reserved part that has frozen units, with their number.
    pub(crate) fn frozen_tenant_units(&self) -> impl Iterator<Item = (PoolId, u64)> {
        let frozen =
            self.pool_sums.iter().filter(|(pool, sums)| !pool.is_whole() && sums.frozen > 0);
        frozen.map(|(pool, sums)| (*pool, sums.frozen().get()))
    }

    /// The live and the frozen units of a node, over all pools.
    pub(crate) fn units_of(&self, node: NodeId) -> (u64, u64) {
        let AllocatedSums { live, frozen, .. } =
            self.node_sums.get(&node).copied().unwrap_or_default();
        (live.try_into().unwrap_or(u64::MAX), frozen.try_into().unwrap_or(u64::MAX))
    }

    pub(crate) fn live_licenses_of(&self, node: NodeId) -> impl Iterator<Item = (PoolId, Units)> {
        let mut holdings = self.holdings_of(node).peekable();
        std::iter::from_fn(move || {
            let LicenseHolding { pool, mut units, .. } = holdings.next()?;
            while let Some(other) = holdings.next_if(|other| other.pool == pool) {
                units = units.checked_add(other.units).unwrap_or(Units::MAX);
            }
            Some((pool, units))
        })
    }

    pub(crate) fn holdings_of(&self, node: NodeId) -> impl Iterator<Item = LicenseHolding> {
        let keys = (node, PoolId(0), 0)..=(node, PoolId(u32::MAX), u64::MAX);
        self.live_licenses.range(keys).map(|(&(_, pool, autonomy_ms), units)| LicenseHolding {
            pool,
            autonomy_ms,
            units: clamp_to_units(*units),
        })
    }

    /// Allocations of a node that have changed since `version`. `None` if the change log does not
    /// go back that far.
    pub(crate) fn changed_since(
        &self,
        node: NodeId,
        version: u64,
    ) -> Option<BTreeSet<AllocationId>> {
        let is_tracked = self.tracked_since.is_some_and(|tracked_since| tracked_since <= version);
        let changes = self.changes.get(&node);
        if !is_tracked || changes.is_some_and(|changes| version < changes.pruned_version) {
            return None;
        }
        let newest_first = changes.into_iter().flat_map(|changes| changes.log.iter().rev());
        let changed = newest_first.take_while(|(changed_at, _)| *changed_at > version);
        Some(changed.map(|(_, id)| *id).collect())
    }

    fn add_to_indexes(&mut self, id: AllocationId, allocation: &Allocation) {
        let Allocation { node, pool, units, state, bound, .. } = *allocation;
        self.change_sums(allocation, |sum| *sum += u128::from(units.get()));
        if pool.is_permits() {
            self.permits.insert((pool, id));
        }
        if allocation.is_unlimited() {
            self.unlimited.entry(node).or_default().insert(id);
        }
        match state {
            AllocationState::Live => {
                self.live.entry(node).or_default().insert(id);
                if bound.is_none() {
                    self.unbound.entry((node, pool)).or_default().insert(id);
                }
            }
            AllocationState::Frozen(lease) => {
                self.frozen.insert(id);
                if lease == FrozenLease::MaybeLive {
                    self.maybe_live.insert(id);
                }
            }
        }
        self.record_change(node, id);
    }

    fn remove_from_indexes(&mut self, id: AllocationId, allocation: &Allocation) {
        let Allocation { node, pool, units, state, bound, .. } = *allocation;
        self.change_sums(allocation, |sum| *sum -= u128::from(units.get()));
        if self.permits.remove(&(pool, id)) && self.permits_of(pool).next().is_none() {
            self.pool_sums.remove(&pool);
        }
        remove_from_index(&mut self.unlimited, &node, id);
        match state {
            AllocationState::Live => {
                remove_from_index(&mut self.live, &node, id);
                if bound.is_none() {
                    remove_from_index(&mut self.unbound, &(node, pool), id);
                }
            }
            AllocationState::Frozen(_) => {
                self.frozen.remove(&id);
                self.maybe_live.remove(&id);
            }
        }
        self.record_change(node, id);
    }

    fn change_sums(&mut self, allocation: &Allocation, change: impl Fn(&mut u128)) {
        let Allocation { node, pool, state, .. } = *allocation;
        let sums = self.pool_sums.entry(pool).or_default();
        change(sums.sum_mut(state));
        if pool.is_part()
            && state != AllocationState::Live
            && allocation.claim() == (Claim::Listed { by: allocation.epoch })
        {
            change(&mut sums.listed);
        }
        if pool.is_part() {
            change(self.pool_sums.entry(pool.whole()).or_default().sum_mut(state));
        }
        if pool.is_permits() {
            return;
        }
        change(self.node_sums.entry(node).or_default().sum_mut(state));
        if state == AllocationState::Live {
            let key = (node, pool.whole(), allocation.autonomy_ms);
            let units = self.live_licenses.entry(key).or_default();
            change(units);
            if *units == 0 {
                self.live_licenses.remove(&key);
            }
        }
    }

    fn record_change(&mut self, node: NodeId, id: AllocationId) {
        self.touched.insert(id);
        let changes = self.changes.entry(node).or_default();
        let change = (self.version, id);
        // `update` removes and adds the allocation, so it gets here twice.
        if changes.log.back() == Some(&change) {
            return;
        }
        changes.log.push_back(change);
        if changes.log.len() > MAX_CHANGES_PER_NODE
            && let Some((version, _)) = changes.log.pop_front()
        {
            changes.pruned_version = version;
        }
    }
}

fn remove_from_index<K: Ord>(
    index: &mut BTreeMap<K, BTreeSet<AllocationId>>,
    key: &K,
    id: AllocationId,
) {
    if let Some(ids) = index.get_mut(key) {
        ids.remove(&id);
        if ids.is_empty() {
            index.remove(key);
        }
    }
}

impl From<BTreeMap<AllocationId, Allocation>> for AllocationTable {
    fn from(rows: BTreeMap<AllocationId, Allocation>) -> Self {
        let mut allocations = Self::default();
        for (id, allocation) in &rows {
            allocations.add_to_indexes(*id, allocation);
        }
        allocations.rows = rows;
        // These rows are the starting point, not changes.
        allocations.changes.clear();
        allocations.touched.clear();
        allocations
    }
}

impl PartialEq for AllocationTable {
    fn eq(&self, other: &Self) -> bool {
        self.rows == other.rows
    }
}

impl Eq for AllocationTable {}

impl Serialize for AllocationTable {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.rows.serialize(serializer)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::CheckoutBinding;
    use crate::id::{CheckoutId, Epoch};

    fn any_allocation() -> impl Strategy<Value = Allocation> {
        let state = prop_oneof![
            Just(AllocationState::Live),
            Just(AllocationState::Frozen(FrozenLease::Ended)),
            Just(AllocationState::Frozen(FrozenLease::MaybeLive)),
        ];
        (0..3_u64, 0..3_u32, 0..9_u32, state, any::<bool>(), 0..2_u64).prop_map(
            |(node, pool, units, state, is_bound, autonomy_ms)| Allocation {
                node: NodeId(node),
                epoch: Epoch(1),
                pool: PoolId(pool),
                units: Units::from(units),
                autonomy_ms,
                state,
                bound: is_bound.then_some(CheckoutBinding {
                    checkout: CheckoutId([1; 16]),
                    origin: AllocationId(1),
                    claim: Default::default(),
                    tag: Default::default(),
                }),
            },
        )
    }

    proptest! {
        /// `changed_since` may return more allocations than have changed, but must miss none.
        #[test]
        fn after_any_changes_the_indexes_equal_those_built_from_the_rows(
            steps in prop::collection::vec((0..8_u64, prop::option::of(any_allocation())), 1..60),
        ) {
            let mut table = AllocationTable::default();
            let mut before = AllocationTable::default();
            for (version, (id, allocation)) in (1..).zip(steps) {
                table.begin_command(version);
                let id = AllocationId(id);
                match allocation {
                    Some(allocation) if table.contains(id) && version % 2 == 0 => {
                        table.update(id, |row| *row = allocation);
                    }
                    Some(allocation) => table.insert(id, allocation),
                    None => drop(table.remove(id)),
                }
                let rebuilt = AllocationTable::from(table.rows.clone());
                prop_assert_eq!(&table.live, &rebuilt.live);
                prop_assert_eq!(&table.unbound, &rebuilt.unbound);
                prop_assert_eq!(&table.frozen, &rebuilt.frozen);
                prop_assert_eq!(&table.live_licenses, &rebuilt.live_licenses);
                for pool in (0..3).map(PoolId) {
                    prop_assert_eq!(table.pool_sums(pool), rebuilt.pool_sums(pool));
                }
                for node in (0..3).map(NodeId) {
                    prop_assert_eq!(table.units_of(node), rebuilt.units_of(node));
                    let by_pool: BTreeMap<_, _> = table.live_licenses_of(node).collect();
                    let live: u64 = by_pool.values().map(|units| units.get()).sum();
                    prop_assert_eq!(live, table.units_of(node).0);
                    let changed = table.changed_since(node, version - 1).unwrap();
                    let differs = |id: &AllocationId| table.get(*id) != before.get(*id);
                    let of_node = |allocations: &AllocationTable| -> BTreeSet<AllocationId> {
                        let rows = allocations.iter().filter(|(_, row)| row.node == node);
                        rows.map(|(id, _)| *id).filter(differs).collect()
                    };
                    let expected = &of_node(&table) | &of_node(&before);
                    prop_assert!(expected.is_subset(&changed), "{:?}", changed);
                }
                before = table.clone();
            }
        }
    }

    #[test]
    fn the_changes_are_unknown_once_some_of_them_were_dropped() {
        let mut allocations = AllocationTable::default();
        assert_eq!(allocations.changed_since(NodeId(1), 0), None, "no command was applied yet");
        for version in 1..=MAX_CHANGES_PER_NODE as u64 + 2 {
            allocations.begin_command(version);
            let allocation = Allocation {
                node: NodeId(1),
                epoch: Epoch(1),
                pool: PoolId(1),
                units: Units::ONE,
                autonomy_ms: 0,
                state: AllocationState::Live,
                bound: None,
            };
            allocations.insert(AllocationId(version), allocation);
        }
        assert_eq!(allocations.changed_since(NodeId(1), 1), None);
        assert_eq!(allocations.changed_since(NodeId(1), 2).unwrap().len(), MAX_CHANGES_PER_NODE);
        assert_eq!(allocations.changed_since(NodeId(2), 0).unwrap().len(), 0);
    }
}
