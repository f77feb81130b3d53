//! Reservations: *parts* of a license pool that are set aside for one tenant each.
//!
//! A part has its own [`PoolId`], under which nodes draw and grant its units. But every draw comes
//! out of the reserve of the whole pool, so no policy can create a unit. What a part has not drawn
//! is *owed* to it, and the shared units are the rest. In a pool of 100:
//!
//! | step | reserve | owed | the part may draw | others may draw |
//! |---|---|---|---|---|
//! | all units are in use, and 10 get reserved | 0 | 10 | 0 | 0, and return what ends |
//! | 4 calls end | 4 | 10 | 4 | 0, and return what ends |
//! | 9 more end, and the tenant draws 2 | 11 | 8 | 8 | 3 |
//!
//! A running call of another tenant may *borrow* reserved units to survive a failure. The part is
//! then owed as many more, so it gets the next shared units that become free. The same holds for
//! reserved units that a failed node has frozen.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_types::entitlement::SetKind;

use crate::id::{Epoch, FeatureId, NodeId, PoolId, SiteName, TenantId};
use crate::policy::ReservedPart;
use crate::replay::OldRule;
use crate::units::Units;
use crate::{ContractPhase, Ledger};

/// One reservation of the policy, and how much of it the entitlement can provide.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReservationStatus {
    pub tenant: TenantId,
    pub feature: FeatureId,
    pub wanted: u64,
    pub reserved: u64,
    pub parts: Vec<PoolId>,
}

/// A reservation while the pools are divided.
struct UnmetReservation<'a> {
    tenant: TenantId,
    site: Option<&'a SiteName>,
    units: u64,
}

/// Whole pools with their units, by the home of their set.
type PoolsByHome<'a> = BTreeMap<Option<&'a SiteName>, Vec<(PoolId, u64)>>;

impl Ledger {
    #[must_use]
    pub fn reserved_parts(&self) -> &BTreeMap<PoolId, ReservedPart> {
        &self.tenants.parts
    }

    #[must_use]
    pub fn reservations(&self) -> Vec<ReservationStatus> {
        let mut statuses: BTreeMap<(TenantId, &FeatureId), ReservationStatus> = BTreeMap::new();
        for (&tenant, declared) in self.policy().tenants() {
            for (feature, wanted) in &declared.rules.reserve {
                let status = ReservationStatus {
                    tenant,
                    feature: feature.clone(),
                    wanted: wanted.get(),
                    reserved: 0,
                    parts: Vec::new(),
                };
                statuses.insert((tenant, feature), status);
            }
        }
        for (id, part) in &self.tenants.parts {
            let Some(pool) = self.pools.get(&id.whole()) else { continue };
            if let Some(status) = statuses.get_mut(&(part.tenant, &pool.spec.feature)) {
                status.reserved += part.units.get();
                status.parts.push(*id);
            }
        }
        statuses.into_values().collect()
    }

    /// The reserved parts of a whole pool.
    pub fn parts_of(&self, whole: PoolId) -> impl Iterator<Item = PoolId> {
        self.tenants.parts.range(whole.parts()).map(|(id, _)| *id)
    }

    /// What nodes may draw of a reserved part, or of the shared units of a whole pool. It is
    /// negative if they hold too many.
    pub(crate) fn license_reserve(&self, pool: PoolId) -> i64 {
        let whole_reserve = self.pools.get(&pool.whole()).map_or(0, |whole| whole.reserve);
        if pool.is_part() {
            return whole_reserve.min(self.units_owed(pool));
        }
        whole_reserve - self.parts_of(pool).map(|part| self.units_owed(part).max(0)).sum::<i64>()
    }

    /// The parts, and the pools with parts, of which nodes must return their free units.
    pub(crate) fn overdrawn_by_reservations(&self) -> impl Iterator<Item = PoolId> {
        let parts = self.tenants.parts.keys();
        let divided: BTreeSet<PoolId> = parts.flat_map(|part| [*part, part.whole()]).collect();
        divided.into_iter().filter(|pool| self.license_reserve(*pool) < 0)
    }

    fn units_owed(&self, part: PoolId) -> i64 {
        let reserved = self.tenants.parts.get(&part).map_or(0, |part| part.units.to_signed());
        let sums = self.allocations.pool_sums(part);
        let counts_all = self.replays(OldRule::UnusableUnitsFillReservations);
        let allocated = if counts_all { sums.total() } else { sums.usable() }.to_signed();
        let borrowed = self.tenants.borrowed.values().filter_map(|by_part| by_part.get(&part));
        let borrowed: i64 = borrowed.map(|units| units.to_signed()).sum();
        reserved - (allocated - borrowed).max(0)
    }

    /// Whether the ledger has recorded exactly these borrowed units for a node.
    pub fn knows_borrowed(&self, node: NodeId, parts: &BTreeMap<PoolId, Units>) -> bool {
        self.tenants.borrowed.get(&node).map_or(parts.is_empty(), |recorded| recorded == parts)
    }

    pub(super) fn record_borrowed(
        &mut self,
        node: NodeId,
        epoch: Epoch,
        parts: &[(PoolId, Units)],
    ) {
        if self.live_lease_mut(node, epoch).is_err() {
            return;
        }
        self.forget_borrowed(node);
        if !parts.is_empty() {
            self.tenants.borrowed.insert(node, parts.iter().copied().collect());
        }
    }

    pub(crate) fn forget_borrowed(&mut self, node: NodeId) {
        self.tenants.borrowed.remove(&node);
    }

    /// Computes all parts anew. A tenant's part of a pool keeps its id.
    pub(super) fn divide_pools(&mut self) {
        let mut parts = BTreeMap::new();
        let mut unnumbered = Vec::new();
        for (whole, part) in self.plan_parts() {
            let mut before = self.tenants.parts.range(whole.parts());
            match before.find(|(_, before)| before.tenant == part.tenant) {
                Some((id, _)) => drop(parts.insert(*id, part)),
                None => unnumbered.push((whole, part)),
            }
        }
        for (whole, part) in unnumbered {
            // Calls may still run under the id of a former part, so unused ids come first.
            let ids = whole.parts();
            let ids = (ids.start.0..ids.end.0).map(PoolId).filter(|id| !parts.contains_key(id));
            let id = ids.min_by_key(|id| {
                (self.allocations.pool_sums(*id).total(), self.tenants.parts.contains_key(id))
            });
            parts.extend(id.map(|id| (id, part)));
        }
        self.tenants.parts = parts;
    }

    /// Takes each reservation once: from the sets at its site, and the rest from floating sets.
    fn plan_parts(&self) -> Vec<(PoolId, ReservedPart)> {
        let mut unmet_by_feature: BTreeMap<&FeatureId, Vec<UnmetReservation<'_>>> = BTreeMap::new();
        for (&tenant, declared) in self.policy().tenants() {
            let site = declared.rules.reserve_site.as_ref().or(self.production_site());
            for (feature, units) in &declared.rules.reserve {
                let unmet = UnmetReservation { tenant, site, units: units.get() };
                unmet_by_feature.entry(feature).or_default().push(unmet);
            }
        }
        let mut parts = Vec::new();
        for (feature, mut unmet) in unmet_by_feature {
            // In reverse, the floating sets (`None`) come last.
            for (home, pools) in self.divisible_pools(feature).into_iter().rev() {
                let takers = unmet.iter_mut().filter(|unmet| home.is_none() || unmet.site == home);
                parts.extend(share_out(pools, takers.collect()));
            }
        }
        parts
    }

    /// The pools of a feature in running production sets.
    fn divisible_pools(&self, feature: &FeatureId) -> PoolsByHome<'_> {
        let mut by_home = PoolsByHome::new();
        for (id, pool) in self.pools.iter().filter(|(_, pool)| pool.spec.feature == *feature) {
            let Some(set) = self.sets.get(&pool.spec.set) else { continue };
            if set.kind == SetKind::Production && set.contract == ContractPhase::Running {
                by_home.entry(set.home.as_ref()).or_default().push((*id, pool.spec.entitled.get()));
            }
        }
        by_home
    }
}

/// Meets reservations from these pools. If the units are too few, each gets the same fraction:
/// reservations of 30 and 10 get 15 and 5 of 20 units.
fn share_out(
    mut pools: Vec<(PoolId, u64)>,
    takers: Vec<&mut UnmetReservation<'_>>,
) -> Vec<(PoolId, ReservedPart)> {
    let mut available: u64 = pools.iter().map(|(_, units)| units).sum();
    let mut wanted: u64 = takers.iter().map(|taker| taker.units).sum();
    let mut parts = Vec::new();
    for taker in takers.into_iter().filter(|taker| taker.units > 0) {
        let fraction = u128::from(taker.units) * u128::from(available) / u128::from(wanted);
        let mut share = u64::try_from(fraction).unwrap_or(u64::MAX).min(taker.units);
        wanted -= taker.units;
        available -= share;
        taker.units -= share;
        for (whole, left) in &mut pools {
            let units = Units::new(share.min(*left)).unwrap_or_default();
            share -= units.get();
            *left -= units.get();
            if !units.is_zero() {
                parts.push((*whole, ReservedPart { tenant: taker.tenant, units }));
            }
        }
    }
    parts
}
