//! Joins the policy in the ledger with the leader's sums of units in use and its counts of denials.
//! The API and the metrics both read tenants from here.
//!
//! The snapshot copies little, and computes a tenant's numbers on request. So the ledger is not
//! locked while thousands of tenants are sorted or exported.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use foldhash::HashMap;
use leasehold_history::{CallerHealth, RuleCount};
use leasehold_ledger::id::{FeatureId, NodeId, PoolId, TenantId};
use leasehold_ledger::policy::{ActivePolicy, PolicyRule};
use leasehold_ledger::{Ledger, ReservationStatus};
use leasehold_node::actors::node_context::NodeContext;
use leasehold_node::peers::tenant_use::ClusterTenantUse;
use leasehold_wire::v1;

use crate::service::callers::MAX_AGE_S;

#[derive(Default)]
pub(crate) struct TenantsSnapshot {
    pub(crate) policy: Arc<ActivePolicy>,
    pub(crate) unconfirmed_nodes: BTreeSet<NodeId>,
    features: HashMap<PoolId, FeatureId>,
    reservations: Vec<ReservationStatus>,
    /// Permits and reserved units at failed or isolated nodes.
    frozen: BTreeMap<PoolId, u64>,
    in_use: ClusterTenantUse,
    health: Option<CallerHealth>,
}

impl TenantsSnapshot {
    pub(crate) async fn gather(context: &NodeContext) -> Self {
        if context.consensus.read(|replica| replica.ledger.policy().revision() == 0) {
            return Self::default();
        }
        let in_use = context.tenant_use().await.unwrap_or_default();
        let health = context.history.caller_health();
        context.consensus.read(|replica| Self::new(&replica.ledger, in_use, health))
    }

    pub(crate) fn new(
        ledger: &Ledger,
        in_use: ClusterTenantUse,
        health: Option<CallerHealth>,
    ) -> Self {
        let features = ledger.pools().iter().map(|(id, pool)| (*id, pool.spec.feature.clone()));
        Self {
            policy: Arc::clone(ledger.policy()),
            unconfirmed_nodes: ledger.unconfirmed_nodes(),
            features: features.collect(),
            reservations: ledger.reservations(),
            frozen: ledger.locked_tenant_units(),
            in_use,
            health,
        }
    }

    /// Whether the units in use cover each node that is connected.
    pub(crate) fn has_all_reports(&self) -> bool {
        self.in_use.is_complete
    }

    pub(crate) fn are_denials_current(&self, now_s: u64) -> bool {
        self.health.as_ref().is_some_and(|health| now_s.saturating_sub(health.as_of_s) <= MAX_AGE_S)
    }

    pub(crate) fn units_in_use(&self, tenant: TenantId) -> BTreeMap<&FeatureId, u64> {
        let mut sums: BTreeMap<&FeatureId, u64> = BTreeMap::new();
        for (pool, units) in self.in_use.of(tenant) {
            let Some(feature) = self.features.get(&pool.whole()) else { continue };
            let sum = sums.entry(feature).or_default();
            *sum = sum.saturating_add(units);
        }
        sums
    }

    /// In the order of the tenant's `permit_pools`. `backup_permits` is left out, because it takes a
    /// pass over all permits of a cap.
    pub(crate) fn caps(&self, tenant: TenantId) -> Vec<v1::TenantCap> {
        let Some(declared) = self.policy.tenants().get(&tenant) else { return Vec::new() };
        let in_use = self.units_by_permit_pool(tenant);
        let caps = declared.permit_pools.iter().map(|(features, pool)| v1::TenantCap {
            features: features.to_string(),
            units: declared.rules.cap.get(features).map_or(0, |units| units.get()),
            in_use: in_use.get(pool).copied().unwrap_or(0),
            frozen_permits: self.frozen.get(pool).copied().unwrap_or(0),
            backup_permits: 0,
        });
        caps.collect()
    }

    /// How much of its fullest cap a tenant uses, in thousandths. `None`: it has no cap.
    pub(crate) fn fullest_cap_per_mille(&self, tenant: TenantId) -> Option<u64> {
        let has_cap = !self.policy.tenants().get(&tenant)?.permit_pools.is_empty();
        let shares = self.units_by_permit_pool(tenant).into_iter().filter_map(|(pool, in_use)| {
            Some(in_use.saturating_mul(1_000) / self.policy.caps().get(&pool)?.units.get().max(1))
        });
        has_cap.then(|| shares.max().unwrap_or(0))
    }

    fn units_by_permit_pool(&self, tenant: TenantId) -> HashMap<PoolId, u64> {
        let mut sums: HashMap<PoolId, u64> = HashMap::default();
        for (pool, units) in self.in_use.of(tenant) {
            let Some(feature) = self.features.get(&pool.whole()) else { continue };
            let Some(permits) = self.policy.permit_pool(tenant, feature) else { continue };
            let sum = sums.entry(permits).or_default();
            *sum = sum.saturating_add(units);
        }
        sums
    }

    pub(crate) fn reservations(
        &self,
        tenant: TenantId,
    ) -> impl Iterator<Item = v1::TenantReservation> {
        let own = self.reservations.iter().filter(move |status| status.tenant == tenant);
        own.map(|status| self.wire_reservation(status))
    }

    pub(crate) fn all_reservations(&self) -> impl Iterator<Item = v1::TenantReservation> {
        self.reservations.iter().map(|status| self.wire_reservation(status))
    }

    pub(crate) fn denials(
        &self,
        tenant: TenantId,
    ) -> impl Iterator<Item = (PolicyRule, RuleCount)> {
        self.health.iter().flat_map(move |health| health.policy_denials.of(tenant))
    }

    fn wire_reservation(&self, status: &ReservationStatus) -> v1::TenantReservation {
        let own = self.in_use.of(status.tenant).filter(|(pool, _)| status.parts.contains(pool));
        let in_use = own.map(|(_, units)| units).fold(0, u64::saturating_add);
        let frozen: u64 = status.parts.iter().filter_map(|part| self.frozen.get(part)).sum();
        let tenant = self.policy.tenants().get(&status.tenant);
        v1::TenantReservation {
            tenant: tenant.map(|tenant| tenant.name.to_string()).unwrap_or_default(),
            feature: status.feature.to_string(),
            wanted: status.wanted,
            reserved: status.reserved,
            frozen,
            idle: status.reserved.saturating_sub(in_use).saturating_sub(frozen),
        }
    }
}
