//! What the policy leaves to one tenant in the whole cluster, for the [dry run](super::dry_run) of a
//! checkout. A node knows only its own permits and reserved units.

use leasehold_analysis::idle_units::available_by_tenant;
use leasehold_analysis::loss::ReportsByNode;
use leasehold_ledger::Ledger;
use leasehold_ledger::id::{FeatureId, PoolId, TenantId};
use leasehold_wire::v1;
use tonic::Status;

use super::holders::parse_client_id;
use super::{tenant_name, unknown_tenant_status};

pub(super) struct TenantLimits<'a> {
    ledger: &'a Ledger,
    reports: &'a ReportsByNode<'a>,
    tenant: TenantId,
}

impl<'a> TenantLimits<'a> {
    /// Finds the request's tenant as a checkout would, but refuses a name that the policy lacks.
    pub(super) fn of_request(
        request: &v1::ExplainRequest,
        ledger: &'a Ledger,
        reports: &'a ReportsByNode<'a>,
    ) -> Result<Self, Status> {
        let policy = ledger.policy();
        if !request.tenant.is_empty() && policy.tenant_id(&request.tenant).is_none() {
            return Err(unknown_tenant_status(ledger, &request.tenant));
        }
        let client = (!request.client.is_empty()).then(|| parse_client_id(&request.client));
        let tenant =
            policy.resolve(client.unwrap_or_default(), request.tenant.parse().ok().as_ref());
        Ok(Self { ledger, reports, tenant })
    }

    pub(super) fn name(&self) -> &str {
        tenant_name(self.ledger, self.tenant)
    }

    /// `idle_permits`: what the nodes hold of the cap without using it.
    pub(super) fn cap(&self, feature: &FeatureId, idle_permits: u64) -> Option<v1::CapOutlook> {
        let Self { ledger, tenant, .. } = *self;
        let pool = ledger.policy().permit_pool(tenant, feature)?;
        let totals = ledger.pool_totals(pool)?;
        // A node may have returned permits since its answer.
        let idle = idle_permits.min(totals.live.get());
        Some(v1::CapOutlook {
            features: ledger.policy().caps().get(&pool)?.features.to_string(),
            units: totals.entitled.get(),
            units_in_use: totals.live.get() - idle,
            units_free: idle.saturating_add_signed(totals.reserve),
            units_frozen: totals.frozen.get(),
        })
    }

    /// The free units of a pool that only other tenants may take.
    pub(super) fn reserved_for_others(&self, pool: &v1::PoolStatus) -> u64 {
        let mut parts = available_by_tenant(self.ledger, self.reports, PoolId(pool.pool_id));
        let own = parts.find(|(tenant, _)| *tenant == self.tenant).map_or(0, |(_, units)| units);
        pool.free_reserved.saturating_sub(own)
    }
}
