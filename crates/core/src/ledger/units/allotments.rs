//! The allotments, with an index for each way in which they are looked up. So a command takes time
//! in proportion to what it changes, not to all allotments.
//!
//! Only `rows` is stored and compared. The indexes follow from it, and are updated with each
//! change. The latest changes of each node are noted, too, so that a view can contain only the
//! changes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize, Serializer};

use crate::id::{AllotmentId, NodeId, PoolId};
use crate::ledger::{Allotment, AllotmentState, FrozenLease};
use crate::units::Units;

/// How many changes are remembered for each node: those of some operations of the largest size. A
/// reader that asks for older changes gets all allotments.
const CHANGES_MAX: usize = 8_192;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(from = "BTreeMap<AllotmentId, Allotment>")]
pub(crate) struct Allotments {
    rows: BTreeMap<AllotmentId, Allotment>,
    /// The live allotments of each node.
    live: BTreeMap<NodeId, BTreeSet<AllotmentId>>,
    /// The live allotments that are bound to no checkout. A lease has at most one in each pool.
    open: BTreeMap<(NodeId, PoolId), BTreeSet<AllotmentId>>,
    frozen: BTreeSet<AllotmentId>,
    /// The frozen allotments whose lease may still run.
    may_run: BTreeSet<AllotmentId>,
    lent: BTreeMap<PoolId, Lent>,
    lent_to: BTreeMap<NodeId, Lent>,
    changes: BTreeMap<NodeId, Changes>,
    /// The version from which on `changes` are noted. `None` before the first command.
    noted_since: Option<u64>,
    /// The version of the ledger after the command that is being applied.
    version: u64,
    /// The allotments that this command has made, changed or removed.
    touched: BTreeSet<AllotmentId>,
}

/// Allotted units of one pool or of one node, by state. The sums are `u128`, because a snapshot may contain any
/// numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Lent {
    live: u128,
    frozen: u128,
}

#[derive(Clone, Debug, Default)]
struct Changes {
    /// Changed allotments, each with the version that changed it, ascending.
    log: VecDeque<(u64, AllotmentId)>,
    /// The version of the newest change that was dropped from `log`, because it was full.
    forgotten: u64,
}

impl Lent {
    /// The units of live allotments, but at most [`Units::MAX`]. States that pass
    /// [`crate::ledger::Ledger::check`] never have more.
    pub(crate) fn live(self) -> Units {
        bounded(self.live)
    }

    pub(crate) fn frozen(self) -> Units {
        bounded(self.frozen)
    }

    fn of(&mut self, state: AllotmentState) -> &mut u128 {
        match state {
            AllotmentState::Live => &mut self.live,
            AllotmentState::Frozen(_) => &mut self.frozen,
        }
    }
}

fn bounded(sum: u128) -> Units {
    u64::try_from(sum).ok().and_then(|sum| Units::new(sum).ok()).unwrap_or(Units::MAX)
}

impl Allotments {
    /// Begins a command. `version` is the version of the ledger after it.
    pub(crate) fn begin(&mut self, version: u64) {
        self.version = version;
        self.noted_since.get_or_insert(version.saturating_sub(1));
        self.touched.clear();
    }

    /// Allotments that the last command has made, changed or removed.
    pub(crate) fn touched(&self) -> &BTreeSet<AllotmentId> {
        &self.touched
    }

    pub(crate) fn get(&self, id: AllotmentId) -> Option<&Allotment> {
        self.rows.get(&id)
    }

    pub(crate) fn len(&self) -> usize {
        self.rows.len()
    }

    pub(crate) fn contains(&self, id: AllotmentId) -> bool {
        self.rows.contains_key(&id)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&AllotmentId, &Allotment)> {
        self.rows.iter()
    }

    pub(crate) fn insert(&mut self, id: AllotmentId, allotment: Allotment) {
        self.remove(id);
        self.add_to_indexes(id, &allotment);
        self.rows.insert(id, allotment);
    }

    pub(crate) fn remove(&mut self, id: AllotmentId) -> Option<Allotment> {
        let allotment = self.rows.remove(&id)?;
        self.remove_from_indexes(id, &allotment);
        Some(allotment)
    }

    /// Changes one allotment in place.
    pub(crate) fn update<R>(
        &mut self,
        id: AllotmentId,
        change: impl FnOnce(&mut Allotment) -> R,
    ) -> Option<R> {
        let mut allotment = self.rows.remove(&id)?;
        self.remove_from_indexes(id, &allotment);
        let result = change(&mut allotment);
        self.add_to_indexes(id, &allotment);
        self.rows.insert(id, allotment);
        Some(result)
    }

    /// The live allotments of a node, in the order of their numbers.
    pub(crate) fn live_of(&self, node: NodeId) -> impl Iterator<Item = AllotmentId> {
        self.live.get(&node).into_iter().flatten().copied()
    }

    /// The live allotments of a node in a pool that are bound to no checkout.
    pub(crate) fn open_of(&self, node: NodeId, pool: PoolId) -> impl Iterator<Item = AllotmentId> {
        self.open.get(&(node, pool)).into_iter().flatten().copied()
    }

    /// Pools of which a node has units that are bound to no checkout.
    pub(crate) fn open_pools_of(&self, node: NodeId) -> impl Iterator<Item = PoolId> {
        let all = (node, PoolId(0))..=(node, PoolId(u32::MAX));
        self.open.range(all).map(|((_, pool), _)| *pool)
    }

    /// Frozen allotments whose lease may still run.
    pub(crate) fn may_run(&self) -> impl Iterator<Item = &Allotment> {
        self.may_run.iter().filter_map(|id| self.rows.get(id))
    }

    /// The frozen allotments, in the order of their numbers.
    pub(crate) fn frozen(&self) -> impl Iterator<Item = AllotmentId> {
        self.frozen.iter().copied()
    }

    pub(crate) fn lent(&self, pool: PoolId) -> Lent {
        self.lent.get(&pool).copied().unwrap_or_default()
    }

    /// The live and the frozen units of a node, over all pools.
    pub(crate) fn units_of(&self, node: NodeId) -> (u64, u64) {
        let Lent { live, frozen } = self.lent_to.get(&node).copied().unwrap_or_default();
        (live.try_into().unwrap_or(u64::MAX), frozen.try_into().unwrap_or(u64::MAX))
    }

    /// Allotments of a node that have changed since `version`. `None` if some of these changes are
    /// not remembered.
    pub(crate) fn changed_since(
        &self,
        node: NodeId,
        version: u64,
    ) -> Option<BTreeSet<AllotmentId>> {
        let is_noted = self.noted_since.is_some_and(|noted| noted <= version);
        let changes = self.changes.get(&node);
        if !is_noted || changes.is_some_and(|changes| version < changes.forgotten) {
            return None;
        }
        let newest_first = changes.into_iter().flat_map(|changes| changes.log.iter().rev());
        let changed = newest_first.take_while(|(at, _)| *at > version);
        Some(changed.map(|(_, id)| *id).collect())
    }

    fn add_to_indexes(&mut self, id: AllotmentId, allotment: &Allotment) {
        let Allotment { node, pool, units, state, bound, .. } = *allotment;
        *self.lent.entry(pool).or_default().of(state) += u128::from(units.get());
        *self.lent_to.entry(node).or_default().of(state) += u128::from(units.get());
        match state {
            AllotmentState::Live => {
                self.live.entry(node).or_default().insert(id);
                if bound.is_none() {
                    self.open.entry((node, pool)).or_default().insert(id);
                }
            }
            AllotmentState::Frozen(lease) => {
                self.frozen.insert(id);
                if lease == FrozenLease::MayRun {
                    self.may_run.insert(id);
                }
            }
        }
        self.note_change(node, id);
    }

    fn remove_from_indexes(&mut self, id: AllotmentId, allotment: &Allotment) {
        let Allotment { node, pool, units, state, bound, .. } = *allotment;
        *self.lent.entry(pool).or_default().of(state) -= u128::from(units.get());
        *self.lent_to.entry(node).or_default().of(state) -= u128::from(units.get());
        match state {
            AllotmentState::Live => {
                remove_from(&mut self.live, &node, id);
                if bound.is_none() {
                    remove_from(&mut self.open, &(node, pool), id);
                }
            }
            AllotmentState::Frozen(_) => {
                self.frozen.remove(&id);
                self.may_run.remove(&id);
            }
        }
        self.note_change(node, id);
    }

    fn note_change(&mut self, node: NodeId, id: AllotmentId) {
        self.touched.insert(id);
        let changes = self.changes.entry(node).or_default();
        let change = (self.version, id);
        if changes.log.back() == Some(&change) {
            return;
        }
        changes.log.push_back(change);
        if changes.log.len() > CHANGES_MAX
            && let Some((version, _)) = changes.log.pop_front()
        {
            changes.forgotten = version;
        }
    }
}

fn remove_from<K: Ord>(index: &mut BTreeMap<K, BTreeSet<AllotmentId>>, key: &K, id: AllotmentId) {
    if let Some(ids) = index.get_mut(key) {
        ids.remove(&id);
        if ids.is_empty() {
            index.remove(key);
        }
    }
}

impl From<BTreeMap<AllotmentId, Allotment>> for Allotments {
    fn from(rows: BTreeMap<AllotmentId, Allotment>) -> Self {
        let mut allotments = Self::default();
        for (id, allotment) in &rows {
            allotments.add_to_indexes(*id, allotment);
        }
        allotments.rows = rows;
        // These rows are the starting point, not changes.
        allotments.changes.clear();
        allotments.touched.clear();
        allotments
    }
}

impl PartialEq for Allotments {
    fn eq(&self, other: &Self) -> bool {
        self.rows == other.rows
    }
}

impl Eq for Allotments {}

impl Serialize for Allotments {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.rows.serialize(serializer)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::id::{CheckoutId, Epoch};
    use crate::ledger::Bound;

    fn allotment() -> impl Strategy<Value = Allotment> {
        let state = prop_oneof![
            Just(AllotmentState::Live),
            Just(AllotmentState::Frozen(FrozenLease::Ended)),
            Just(AllotmentState::Frozen(FrozenLease::MayRun)),
        ];
        (0..3_u64, 0..3_u32, 0..9_u32, state, any::<bool>()).prop_map(
            |(node, pool, units, state, is_bound)| Allotment {
                node: NodeId(node),
                epoch: Epoch(1),
                pool: PoolId(pool),
                units: Units::from(units),
                autonomy_ms: 0,
                state,
                bound: is_bound
                    .then_some(Bound { checkout: CheckoutId([1; 16]), origin: AllotmentId(1) }),
            },
        )
    }

    proptest! {
        /// `changed_since` may return more allotments than have changed, but must miss none.
        #[test]
        fn after_any_changes_the_indexes_equal_those_built_from_the_rows(
            steps in prop::collection::vec((0..8_u64, prop::option::of(allotment())), 1..60),
        ) {
            let mut kept = Allotments::default();
            let mut before = Allotments::default();
            for (version, (id, allotment)) in (1..).zip(steps) {
                kept.begin(version);
                let id = AllotmentId(id);
                match allotment {
                    Some(allotment) if kept.contains(id) && version % 2 == 0 => {
                        kept.update(id, |it| *it = allotment);
                    }
                    Some(allotment) => kept.insert(id, allotment),
                    None => drop(kept.remove(id)),
                }
                let rebuilt = Allotments::from(kept.rows.clone());
                prop_assert_eq!(&kept.live, &rebuilt.live);
                prop_assert_eq!(&kept.open, &rebuilt.open);
                prop_assert_eq!(&kept.frozen, &rebuilt.frozen);
                for pool in (0..3).map(PoolId) {
                    prop_assert_eq!(kept.lent(pool), rebuilt.lent(pool));
                }
                for node in (0..3).map(NodeId) {
                    prop_assert_eq!(kept.units_of(node), rebuilt.units_of(node));
                    let changed = kept.changed_since(node, version - 1).unwrap();
                    let differs = |it: &AllotmentId| kept.get(*it) != before.get(*it);
                    let of_node = |all: &Allotments| -> BTreeSet<AllotmentId> {
                        let rows = all.iter().filter(|(_, it)| it.node == node);
                        rows.map(|(id, _)| *id).filter(differs).collect()
                    };
                    let expected = &of_node(&kept) | &of_node(&before);
                    prop_assert!(expected.is_subset(&changed), "{:?}", changed);
                }
                before = kept.clone();
            }
        }
    }

    #[test]
    fn the_changes_are_unknown_once_some_of_them_were_dropped() {
        let mut allotments = Allotments::default();
        assert_eq!(allotments.changed_since(NodeId(1), 0), None, "no command was applied yet");
        for version in 1..=CHANGES_MAX as u64 + 2 {
            allotments.begin(version);
            let allotment = Allotment {
                node: NodeId(1),
                epoch: Epoch(1),
                pool: PoolId(1),
                units: Units::ONE,
                autonomy_ms: 0,
                state: AllotmentState::Live,
                bound: None,
            };
            allotments.insert(AllotmentId(version), allotment);
        }
        assert_eq!(allotments.changed_since(NodeId(1), 1), None);
        assert_eq!(allotments.changed_since(NodeId(1), 2).unwrap().len(), CHANGES_MAX);
        assert_eq!(allotments.changed_since(NodeId(2), 0).unwrap().len(), 0);
    }
}
