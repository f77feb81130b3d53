//! The ledger's table of pools. A pool counts the license units of one feature in one license set.
//! Its *reserve* is the units that are allocated to no node.
//!
//! Installing an entitlement, the vendor's signed list of license sets, creates and resizes the
//! pools. Running checkouts keep their units when a pool shrinks: if 80 of 100 units are allocated
//! and the pool shrinks to 50, its reserve goes from 20 to -30. It is *overdrawn* until 30 come
//! back.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use leasehold_types::entitlement::Entitlement;
use leasehold_types::limits::POOLS_MAX;
use serde::{Deserialize, Serialize, Serializer};

use crate::command::CommandRefusal;
use crate::id::{AllocationId, FeatureId, PoolId, SetName};
use crate::units::Units;
use crate::{AllocationState, Ledger};

/// One feature of one license set. Units are counted by pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    #[serde(rename = "terms")]
    pub spec: PoolSpec,
    /// Units allocated to no node. Negative after the pool has shrunk, until nodes have returned
    /// enough units.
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
    next_id: PoolId,
    /// The pools with a negative reserve. This index is derived from `rows`, and is not stored.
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
        let replaced = self.rows.insert(id, pool);
        debug_assert!(replaced.is_none(), "pool {id} already exists");
        self.update_overdrawn(id);
    }

    pub(crate) fn remove(&mut self, id: PoolId) {
        self.rows.remove(&id);
        self.update_overdrawn(id);
    }

    /// Changes a pool. Returns whether the pool exists.
    pub(crate) fn update(&mut self, id: PoolId, change: impl FnOnce(&mut Pool)) -> bool {
        let exists = self.rows.get_mut(&id).map(change).is_some();
        self.update_overdrawn(id);
        exists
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
    fn from((rows, next_id): (BTreeMap<PoolId, Pool>, PoolId)) -> Self {
        let overdrawn = rows.iter().filter(|(_, pool)| pool.reserve < 0).map(|(id, _)| *id);
        Self { overdrawn: overdrawn.collect(), rows, next_id }
    }
}

impl Ledger {
    /// Gives the pools that `entitlement` names the units stated there, and creates those that are
    /// missing. All other pools get 0 units.
    pub(crate) fn set_pools(&mut self, entitlement: &Entitlement) -> Result<(), CommandRefusal> {
        let existing_ids = self.pool_ids_by_name();
        let entitled_keys = entitlement.sets.iter().flat_map(|set| {
            set.features.iter().map(|entitled| (set.name.clone(), entitled.feature.clone()))
        });
        let new_count = entitled_keys.filter(|key| !existing_ids.contains_key(key)).count();
        if existing_ids.len().saturating_add(new_count) > POOLS_MAX {
            return Err(CommandRefusal::TooManyPools { max: POOLS_MAX });
        }
        for id in self.pools.keys().copied().collect::<Vec<_>>() {
            self.pools.update(id, |pool| pool.set_entitled(Units::ZERO));
        }
        for set in &entitlement.sets {
            let limit = self.burst_limit(set).filter(|limit| *limit > 0).unwrap_or(u64::MAX);
            for entitled in &set.features {
                let key = (set.name.clone(), entitled.feature.clone());
                // The fallback is never used, because `Entitlement::open_with_parser` has rejected
                // higher numbers.
                let units = Units::new(entitled.units.min(limit)).unwrap_or(Units::MAX);
                if let Some(id) = existing_ids.get(&key)
                    && self.pools.update(*id, |pool| pool.set_entitled(units))
                {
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
        let entries = self.pools.iter().map(|(id, pool)| {
            let key = (pool.spec.set.clone(), pool.spec.feature.clone());
            (key, *id)
        });
        entries.collect()
    }

    /// Deletes the pools that have no entitled units and no allocated units. Takes time in
    /// proportion to all allocations, and runs with a new entitlement and once a day.
    pub(crate) fn prune_unused_pools(&mut self) {
        let is_unused = |pool: &Pool| pool.spec.entitled.is_zero() && pool.reserve == 0;
        let mut unused_pools: BTreeSet<PoolId> =
            self.pools.iter().filter(|(_, pool)| is_unused(pool)).map(|(id, _)| *id).collect();
        if unused_pools.is_empty() {
            return;
        }
        // An unused pool may still have allocations (the nodes' shares of it) with 0 units, which
        // are deleted with it. But the pool has to stay while one of them is still needed. That is
        // so if it is frozen after the end of its node's lease, or if a forwarding record leads
        // from it to the new allocation of a checkout that moved.
        let mut empty_allocations: Vec<(AllocationId, PoolId)> = Vec::new();
        for (id, allocation) in self.allocations.iter() {
            let pool = allocation.pool.whole();
            if !unused_pools.contains(&pool) {
                continue;
            }
            let is_needed = allocation.state != AllocationState::Live
                || self.forwarding.has_records_from(*id)
                || !allocation.units.is_zero();
            if is_needed {
                unused_pools.remove(&pool);
            } else {
                empty_allocations.push((*id, pool));
            }
        }
        for (id, pool) in empty_allocations {
            if unused_pools.contains(&pool) {
                self.allocations.remove(id);
            }
        }
        if !unused_pools.is_empty() {
            self.catalog_version += 1;
        }
        for id in unused_pools {
            // Nodes may still report usage of the feature, and the totals have to accept it.
            if let Some(pool) = self.pools.get(&id) {
                self.usage.record_removed_feature(pool.spec.feature.clone());
            }
            self.pools.remove(id);
        }
    }

    /// Units of the reserve that can be allocated: 0 while the reserve is negative. For a whole pool,
    /// these are its shared units.
    #[must_use]
    pub fn reserve(&self, pool: PoolId) -> Units {
        let reserve =
            if pool.is_permits() { self.permit_reserve(pool) } else { self.license_reserve(pool) };
        Units::from_reserve(reserve)
    }

    /// The pools of all kinds whose reserve is negative, in the order of their ids.
    pub(crate) fn overdrawn_pools(&self) -> Vec<PoolId> {
        let by_policy = self.overdrawn_by_reservations().chain(self.overdrawn_caps());
        let overdrawn: BTreeSet<PoolId> = self.pools.overdrawn().chain(by_policy).collect();
        overdrawn.into_iter().collect()
    }

    /// By how much the reserve of each overdrawn license pool is negative.
    pub(crate) fn excess_units(&self) -> BTreeMap<PoolId, u64> {
        let overdrawn = self.pools.overdrawn().chain(self.overdrawn_by_reservations());
        overdrawn.map(|pool| (pool, self.license_reserve(pool).unsigned_abs())).collect()
    }

    pub(crate) fn add_to_reserve(&mut self, pool: PoolId, units: Units) {
        self.change_reserve(pool, units.to_signed());
    }

    pub(crate) fn take_from_reserve(&mut self, pool: PoolId, units: Units) {
        self.change_reserve(pool, -units.to_signed());
    }

    /// Call this after the allocation has changed, because the reserve of a cap is derived from it.
    fn change_reserve(&mut self, pool: PoolId, change: i64) {
        if pool.is_permits() {
            return self.update_exceeded_cap(pool);
        }
        // This can't overflow. A reserve is the number of entitled units minus the allocated ones.
        // Both numbers are at most UNITS_PER_POOL_MAX in every state that passes
        // `Ledger::check_invariants`, and so is each change.
        let exists = self.pools.update(pool.whole(), |pool| pool.reserve += change);
        debug_assert!(exists, "pool {pool} does not exist");
    }
}

impl Pool {
    fn new((set, feature): (SetName, FeatureId)) -> Self {
        Self { spec: PoolSpec { set, feature, entitled: Units::ZERO }, reserve: 0 }
    }

    /// Resizes the pool. The reserve takes the whole difference, so allocations don't change.
    fn set_entitled(&mut self, units: Units) {
        self.reserve += units.to_signed() - self.spec.entitled.to_signed();
        self.spec.entitled = units;
    }
}
