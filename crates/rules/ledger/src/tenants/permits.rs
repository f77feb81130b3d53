//! Caps as distributed semaphores. Each cap is a pool of *permits*, and its reserve is the cap
//! minus the permits that nodes hold. Draws, returns, recalls and freezing work as for licenses.
//!
//! Unlike licenses, permits never stop a running call. A node *overdraws* those that it lacks, and
//! no new call gets one until the reserve is above zero again. With a cap of 5:
//!
//! | step | node X | node Y | reserve |
//! |---|---|---|---|
//! | X grants 4 calls | 4 | | 1 |
//! | X dies, and 2 calls continue at Y on other licenses | 4 | 2 | -1 |
//! | X's lease ends, and Y reclaims the other 2 calls | 2, frozen | 4 | -1 |
//! | X's permits are released | | 4 | 1 |

use std::collections::{BTreeMap, BTreeSet};

use crate::accounting::operate::LeaseHolder;
use crate::command::{ActionOutcome, ActionRefusal, AllocationLine};
use crate::id::{AllocationId, NodeId, PoolId, SetName, SiteName, TenantId};
use crate::policy::FeaturePattern;
use crate::replay::OldRule;
use crate::units::Units;
use crate::{Allocation, AllocationState, Ledger, SetRecord, SetState};

impl Ledger {
    /// The permits of a cap that nodes may draw. It is negative if they hold too many.
    pub(crate) fn permit_reserve(&self, pool: PoolId) -> i64 {
        self.unallocated_permits(pool).saturating_add(self.permits_under_backup(pool).to_signed())
    }

    /// The permits by which a cap has grown, because they are locked at a failed or suspected node whose backup
    /// set is active. Without them, the tenant could not use that set. A soft cap grows by all locked permits.
    #[must_use]
    pub fn permits_under_backup(&self, pool: PoolId) -> Units {
        let is_covered = |node: NodeId| {
            self.site_of(node).is_some_and(|site| {
                let mut sets = self.capped_sets(pool);
                sets.any(|set| set.state == SetState::Active && set.is_backup_for(site))
            })
        };
        let is_locked = |held: &Allocation| {
            held.state != AllocationState::Live || self.is_out_of_reach(held.node)
        };
        self.allocations
            .permits_of(pool)
            .filter(|(_, held)| {
                is_locked(held) && (self.policy().is_soft_cap(pool) || is_covered(held.node))
            })
            .fold(Units::ZERO, |sum, (_, held)| sum.checked_add(held.units).unwrap_or(Units::MAX))
    }

    /// The permits and reserved units that failed or isolated nodes hold, by pool.
    #[must_use]
    pub fn locked_tenant_units(&self) -> BTreeMap<PoolId, u64> {
        let isolated = self.leases().filter(|(_, lease)| lease.is_isolated);
        let withheld = isolated.flat_map(|(node, _)| self.allocations.live_of(node));
        let mut sums: BTreeMap<PoolId, u64> = self.allocations.frozen_tenant_units().collect();
        for held in withheld.filter_map(|id| self.allocations.get(id)) {
            if held.pool.is_permits() || held.pool.is_part() {
                *sums.entry(held.pool).or_default() += held.units.get();
            }
        }
        sums
    }

    /// The caps under which no node may grant a new checkout.
    pub(crate) fn overdrawn_caps(&self) -> impl Iterator<Item = PoolId> {
        self.tenants.exceeded_caps.iter().copied().filter(|pool| self.permit_reserve(*pool) < 0)
    }

    /// The longest autonomy that a cap's features have at a site.
    pub(crate) fn permit_autonomy_ms(&self, site: &SiteName, pool: PoolId) -> u64 {
        self.capped_sets(pool).map(|set| set.autonomy_ms_at(site)).max().unwrap_or(0)
    }

    /// Gives a node permits for calls that already run, whatever the reserve.
    pub(crate) fn overdraw(
        &mut self,
        holder: LeaseHolder,
        pool: PoolId,
        units: Units,
    ) -> Result<ActionOutcome, ActionRefusal> {
        if !self.policy().caps().contains_key(&pool) {
            return Err(ActionRefusal::UnknownPool);
        }
        if units.is_zero() || self.allocations.pool_sums(pool).total().checked_add(units).is_none()
        {
            return Err(ActionRefusal::Malformed);
        }
        self.add_to_allocation(holder, pool, units);
        self.update_exceeded_cap(pool);
        if self.tenants.exceeded_caps.contains(&pool) {
            self.repeat_confirmations();
        }
        Ok(ActionOutcome::Done)
    }

    /// Moves the permits for `units` of a call whose licenses leave the allocation `source`. Those
    /// that its former node can't give are overdrawn, so that the call counts at every moment.
    pub(crate) fn move_permits(
        &mut self,
        source: &Allocation,
        to: LeaseHolder,
        tenant: TenantId,
        units: Units,
    ) {
        if tenant == TenantId::NONE {
            // The call is older than the policy, and its new node has yet to count it.
            self.repeat_confirmations();
        }
        if let Some(pool) = self.take_permits_from(source, tenant, units) {
            // A refusal means that the pool can't count any higher.
            let _ = self.overdraw(to, pool, units);
        }
    }

    /// Takes the permits for `units` of a call from the lease of `source`. Returns their pool.
    pub(crate) fn take_permits_from(
        &mut self,
        source: &Allocation,
        tenant: TenantId,
        units: Units,
    ) -> Option<PoolId> {
        let pool = self.permit_pool_for(tenant, source.pool)?;
        let former = self.allocations.permits_of(pool).find(|(_, held)| {
            held.epoch == source.epoch && held.state == source.state && !held.units.is_zero()
        });
        if let Some((id, held_units)) = former.map(|(id, held)| (id, held.units)) {
            let remaining = held_units.checked_sub(units).unwrap_or_default();
            self.allocations.update(id, |held| held.units = remaining);
            self.remove_empty_permits(id);
            self.update_exceeded_cap(pool);
        }
        Some(pool)
    }

    /// Deletes an allocation without permits. A cluster may have many more caps than calls.
    pub(crate) fn remove_empty_permits(&mut self, id: AllocationId) {
        let allocation = self.allocations.get(id);
        if allocation.is_some_and(|held| held.pool.is_permits() && held.units.is_zero()) {
            self.allocations.remove(id);
        }
    }

    /// The permits of the calls that have moved to `holder` lately. It may not know of them yet,
    /// unless `used` names their allocations.
    pub(crate) fn permits_of_moved_calls(
        &self,
        holder: LeaseHolder,
        used: &[AllocationLine],
    ) -> Vec<AllocationLine> {
        let known: BTreeSet<AllocationId> = used.iter().map(|line| line.allocation).collect();
        let unknown = self
            .allocations
            .live_of(holder.node)
            .filter(|id| self.replays(OldRule::NoClaims) || !known.contains(id));
        let lines = unknown.filter_map(|id| self.allocations.get(id)).filter_map(|moved| {
            let pool = self.permit_pool_for(moved.bound?.tag.tenant, moved.pool)?;
            let (allocation, _) = self.unbound_allocation(holder, pool)?;
            Some(AllocationLine { allocation, units: moved.units })
        });
        lines.collect()
    }

    /// Call this when the allocated permits of a pool have changed.
    pub(crate) fn update_exceeded_cap(&mut self, pool: PoolId) {
        if self.unallocated_permits(pool) < 0 {
            self.tenants.exceeded_caps.insert(pool);
        } else {
            self.tenants.exceeded_caps.remove(&pool);
        }
    }

    /// Applies the caps of a new policy. No receipt names a permit, so those of removed caps vanish.
    pub(super) fn resize_permit_pools(&mut self) {
        self.tenants.exceeded_caps.clear();
        for (pool, id) in self.allocations.permits().collect::<Vec<_>>() {
            if self.policy().caps().contains_key(&pool) {
                self.update_exceeded_cap(pool);
            } else {
                self.allocations.remove(id);
            }
        }
    }

    pub(super) fn index_capped_sets(&mut self) {
        let caps = self.policy().caps().values();
        let mut index: BTreeMap<FeaturePattern, BTreeSet<SetName>> =
            caps.map(|cap| (cap.features.clone(), BTreeSet::new())).collect();
        for pool in self.pools.values() {
            for stem in FeaturePattern::stems_matching(&pool.spec.feature) {
                if let Some(sets) = index.get_mut(stem) {
                    sets.insert(pool.spec.set.clone());
                }
            }
        }
        self.tenants.sets_by_pattern = index;
    }

    /// The license sets that have a feature of the cap.
    fn capped_sets(&self, pool: PoolId) -> impl Iterator<Item = &SetRecord> {
        let cap = self.policy().caps().get(&pool);
        let names = cap.and_then(|cap| self.tenants.sets_by_pattern.get(&cap.features));
        names.into_iter().flatten().filter_map(|name| self.sets.get(name))
    }

    fn permit_pool_for(&self, tenant: TenantId, licenses: PoolId) -> Option<PoolId> {
        self.policy().permit_pool(tenant, &self.pools.get(&licenses.whole())?.spec.feature)
    }

    fn unallocated_permits(&self, pool: PoolId) -> i64 {
        let cap = self.policy().caps().get(&pool).map_or(Units::ZERO, |cap| cap.units);
        cap.to_signed() - self.allocations.pool_sums(pool).total().to_signed()
    }
}
