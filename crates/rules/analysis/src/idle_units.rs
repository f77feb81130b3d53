//! How many reserved units are free in the whole cluster. The ledger knows those that no node
//! holds, and the nodes' reports have the rest.

use leasehold_ledger::Ledger;
use leasehold_ledger::id::{PoolId, TenantId};

use crate::loss::ReportsByNode;

/// What each tenant can get of its part of a whole pool. If the pool has too few free units for all
/// its parts, several tenants count the same ones.
pub fn available_by_tenant(
    ledger: &Ledger,
    reports: &ReportsByNode<'_>,
    whole: PoolId,
) -> impl Iterator<Item = (TenantId, u64)> {
    ledger.reserved_parts().range(whole.parts()).map(move |(id, part)| {
        let totals = ledger.pool_totals(*id).unwrap_or_default();
        let reported = reports.values().filter_map(|report| report.policy.free.get(id).copied());
        // A node may have returned units since its report.
        let idle = reported.fold(0, u64::saturating_add).min(totals.live.get());
        (part.tenant, idle.saturating_add_signed(totals.reserve))
    })
}
