//! The pools, which entitlements create, and the reserve of each.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use serde::{Deserialize, Serialize, Serializer};

use crate::entitlement::Entitlement;
use crate::id::{AllocationId, FeatureId, PoolId, SetName};
use crate::ledger::command::CommandRefusal;
use crate::ledger::{AllocationState, Ledger};
use crate::limits::POOLS_MAX;
use crate::units::Units;

/// One feature of one license set. Units are counted by pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    #[serde(rename = "terms")]
    pub spec: PoolSpec,
    /// Units allocated to no node. Negative after a reduction, until enough calls have ended.
    pub reserve: i64,
}

/// What the entitlement says about a pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolSpec {
    pub set: SetName,
    pub feature: FeatureId,
    /// The units that the entitlement in force states; 0 if it does not name this feature of the
    /// set.
    pub entitled: Units,
}

/// The pools, readable as a map.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(from = "(BTreeMap<PoolId, Pool>, PoolId)")]
pub(crate) struct PoolTable {
    rows: BTreeMap<PoolId, Pool>,
    /// The number of the next pool. Numbers of deleted pools are never reused.
    #[serde(rename = "next")]
    next_id: PoolId,
    /// The pools with a negative reserve. This list follows from `rows`, and is not stored.
    overdrawn: BTreeSet<PoolId>,
}

impl PoolTable {
    pub(crate) fn overdrawn(&self) -> impl Iterator<Item = PoolId> {
        self.overdrawn.iter().copied()
    }

    pub(crate) fn next_id(&self) -> PoolId {
        self.next_id
    }

    pub(crate) fn add(&mut self, pool: Pool) {
        let id = self.next_id;
        self.next_id = PoolId(id.0.saturating_add(1));
        let known = self.rows.insert(id, pool);
        debug_assert!(known.is_none(), "pool {id} already exists");
        self.update_overdrawn(id);
    }

    pub(crate) fn remove(&mut self, id: PoolId) {
        self.rows.remove(&id);
        self.update_overdrawn(id);
    }

    /// Changes a pool. Returns whether the pool exists.
    pub(crate) fn update(&mut self, id: PoolId, change: impl FnOnce(&mut Pool)) -> bool {
        let found = self.rows.get_mut(&id).map(change);
        self.update_overdrawn(id);
        found.is_some()
    }

    fn update_overdrawn(&mut self, id: PoolId) {
        if self.rows.get(&id).is_some_and(|pool| pool.reserve < 0) {
            self.overdrawn.insert(id);
        } else {
            self.overdrawn.remove(&id);
        }
    }
}

impl Deref for PoolTable {
    type Target = BTreeMap<PoolId, Pool>;

    fn deref(&self) -> &Self::Target {
        &self.rows
    }
}

impl PartialEq for PoolTable {
    fn eq(&self, other: &Self) -> bool {
        self.rows == other.rows && self.next_id == other.next_id
    }
}

impl Eq for PoolTable {}

impl Serialize for PoolTable {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (&self.rows, self.next_id).serialize(serializer)
    }
}

impl From<(BTreeMap<PoolId, Pool>, PoolId)> for PoolTable {
    fn from((rows, next): (BTreeMap<PoolId, Pool>, PoolId)) -> Self {
        let overdrawn = rows.iter().filter(|(_, pool)| pool.reserve < 0).map(|(id, _)| *id);
        Self { overdrawn: overdrawn.collect(), rows, next_id: next }
    }
}

impl Ledger {
    /// Gives the pools that `entitlement` names the units stated there, and creates those that are
    /// missing. All other pools get 0 units.
    pub(crate) fn set_pools(&mut self, entitlement: &Entitlement) -> Result<(), CommandRefusal> {
        let known = self.pool_ids_by_name();
        let lines = entitlement.sets.iter().flat_map(|set| {
            set.features.iter().map(|line| (set.name.clone(), line.feature.clone()))
        });
        let new = lines.filter(|line| !known.contains_key(line)).count();
        if known.len().saturating_add(new) > POOLS_MAX {
            return Err(CommandRefusal::TooManyPools { most: POOLS_MAX });
        }
        for id in self.pools.keys().copied().collect::<Vec<_>>() {
            self.pools.update(id, |pool| pool.set_entitled(Units::ZERO));
        }
        for set in &entitlement.sets {
            for line in &set.features {
                let key = (set.name.clone(), line.feature.clone());
                // The default is never used, because `Entitlement::open_with_parser` has rejected higher
                // numbers.
                let units = Units::new(line.units).unwrap_or(Units::MAX);
                let entitle = |pool: &mut Pool| pool.set_entitled(units);
                if known.get(&key).is_some_and(|id| self.pools.update(*id, entitle)) {
                    continue;
                }
                let mut pool = Pool::new(key);
                pool.set_entitled(units);
                self.pools.add(pool);
            }
        }
        Ok(())
    }

    fn pool_ids_by_name(&self) -> BTreeMap<(SetName, FeatureId), PoolId> {
        let named = self.pools.iter().map(|(id, pool)| {
            let terms = &pool.spec;
            ((terms.set.clone(), terms.feature.clone()), *id)
        });
        named.collect()
    }

    /// Deletes the pools that the entitlement does not name and of which no unit is allocated. Takes
    /// time in proportion to all allocations, and runs with a new entitlement and once a day.
    pub(crate) fn prune_unused_pools(&mut self) {
        let is_spent = |pool: &Pool| pool.spec.entitled.is_zero() && pool.reserve == 0;
        let spent = self.pools.iter().filter(|(_, pool)| is_spent(pool)).map(|(id, _)| *id);
        let mut spent: BTreeSet<PoolId> = spent.collect();
        if spent.is_empty() {
            return;
        }
        // A spent pool may still have allocations without units. It has to stay if one of them is
        // frozen, or if a trace leads from one of them. The `bool` says whether that is so.
        let rows = self.allocations.iter().filter(|(_, it)| spent.contains(&it.pool));
        let rows: Vec<(AllocationId, PoolId, bool)> = rows
            .map(|(id, it)| {
                let is_needed =
                    it.state != AllocationState::Live || self.forwarding.has_records_from(*id);
                (*id, it.pool, is_needed || !it.units.is_zero())
            })
            .collect();
        for (_, pool, _) in rows.iter().filter(|(.., is_needed)| *is_needed) {
            spent.remove(pool);
        }
        for (id, ..) in rows.iter().filter(|(_, pool, _)| spent.contains(pool)) {
            self.allocations.remove(*id);
        }
        if !spent.is_empty() {
            self.catalog_version += 1;
        }
        for pool in spent {
            if let Some(pool) = self.pools.get(&pool) {
                self.usage.record_removed_feature(pool.spec.feature.clone());
            }
            self.pools.remove(pool);
        }
    }

    /// Units of the reserve that can be allocated: 0 while the reserve is negative.
    #[must_use]
    pub fn reserve(&self, pool: PoolId) -> Units {
        self.pools.get(&pool).map_or(Units::ZERO, |pool| Units::from_reserve(pool.reserve))
    }

    // No change of a reserve can overflow. A reserve is the number of entitled units minus the
    // allocated ones. Both numbers are at most UNITS_PER_POOL_MAX in every state that passes
    // `Ledger::check_invariants`, and so is each change.

    pub(crate) fn add_to_reserve(&mut self, pool: PoolId, units: Units) {
        let is_known = self.pools.update(pool, |pool| pool.reserve += units.to_signed());
        debug_assert!(is_known, "units were returned to pool {pool}, which does not exist");
    }

    pub(crate) fn take_from_reserve(&mut self, pool: PoolId, units: Units) {
        let is_known = self.pools.update(pool, |pool| pool.reserve -= units.to_signed());
        debug_assert!(is_known, "units were taken from pool {pool}, which does not exist");
    }
}

impl Pool {
    fn new((set, feature): (SetName, FeatureId)) -> Self {
        Self { spec: PoolSpec { set, feature, entitled: Units::ZERO }, reserve: 0 }
    }

    fn set_entitled(&mut self, units: Units) {
        self.reserve += units.to_signed() - self.spec.entitled.to_signed();
        self.spec.entitled = units;
    }
}
