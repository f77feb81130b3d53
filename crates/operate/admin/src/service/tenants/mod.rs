//! The `Tenants` gRPC service, which lists what each tenant uses against its caps and reservations.
//!
//! It sorts and pages by the numbers that the leader has. Only the oldest calls need a fan-out to all
//! nodes, which then covers the tenants of one page.

pub(crate) mod snapshot;
#[cfg(test)]
pub(crate) mod tests;

use std::cmp::Reverse;

use leasehold_ledger::Ledger;
use leasehold_ledger::id::TenantId;
use leasehold_ledger::policy::Tenant;
use leasehold_node::actors::history::cluster_time_s;
use leasehold_node::actors::node_context::NodeContext;
use leasehold_node::fanout::running_calls::{CallQuery, ClusterCalls, scan_cluster};
use leasehold_node::services::licensing::wire_rule;
use leasehold_wire::v1::tenants_server::Tenants;
use leasehold_wire::v1::{self, TenantOrder};
use snapshot::TenantsSnapshot;
use tonic::{Request, Response, Status};

const DEFAULT_LIMIT: u32 = 100;
/// Each node answers with a row for each tenant of the page.
const MAX_LIMIT: u32 = 500;

#[derive(Clone)]
pub struct TenantsService {
    pub context: NodeContext,
}

#[tonic::async_trait]
impl Tenants for TenantsService {
    async fn list_tenants(
        &self,
        request: Request<v1::ListTenantsRequest>,
    ) -> Result<Response<v1::ListTenantsResponse>, Status> {
        let snapshot = TenantsSnapshot::gather(&self.context).await;
        let page = TenantPage::select(&snapshot, request.get_ref());
        let calls = if page.tenants.is_empty() {
            ClusterCalls::default()
        } else {
            scan_cluster(&self.context, &page.call_query()).await
        };
        let now_s = cluster_time_s(&self.context);
        let response = self
            .context
            .consensus
            .read_copy(|replica| page.to_response(&replica.ledger, &calls, now_s));
        Ok(Response::new(response))
    }
}

/// The tenants that a request asks for.
pub(crate) struct TenantPage<'a> {
    snapshot: &'a TenantsSnapshot,
    tenants: Vec<(&'a TenantId, &'a Tenant)>,
    /// The tenants on all pages.
    count: u64,
}

impl<'a> TenantPage<'a> {
    pub(crate) fn select(snapshot: &'a TenantsSnapshot, request: &v1::ListTenantsRequest) -> Self {
        let search = request.search.to_lowercase();
        let matching = snapshot.policy.tenants().iter().filter(|(_, tenant)| {
            let name = tenant.name.as_str();
            (request.name.is_empty() || request.name == name)
                && (search.is_empty() || name.to_lowercase().contains(&search))
        });
        let mut tenants: Vec<(&TenantId, &Tenant)> = matching.collect();
        tenants.sort_by_cached_key(|&(id, tenant)| {
            (Reverse(rank(snapshot, *id, request.order())), &tenant.name)
        });
        let count = tenants.len() as u64;
        let limit = if request.limit == 0 { DEFAULT_LIMIT } else { request.limit.min(MAX_LIMIT) };
        let page = tenants.into_iter().skip(request.skip as usize).take(limit as usize);
        Self { snapshot, tenants: page.collect(), count }
    }

    pub(crate) fn call_query(&self) -> CallQuery {
        let tenants = self.tenants.iter().map(|(id, _)| **id).collect();
        CallQuery { tenants: Some(tenants), omits_breakdown: true, ..CallQuery::default() }
    }

    /// `now_s` is the cluster's time of day.
    pub(crate) fn to_response(
        &self,
        ledger: &Ledger,
        calls: &ClusterCalls,
        now_s: u64,
    ) -> v1::ListTenantsResponse {
        let snapshot = self.snapshot;
        let tenants =
            self.tenants.iter().map(|(id, tenant)| self.status(ledger, **id, tenant, calls));
        let short = snapshot.all_reservations().filter(|status| status.reserved < status.wanted);
        let may_lack_calls = calls.may_lack_calls || !calls.silent_nodes.is_empty();
        v1::ListTenantsResponse {
            tenants: tenants.collect(),
            count: self.count,
            policy_tenants: snapshot.policy.tenants().len() as u64,
            revision: snapshot.policy.revision(),
            unconfirmed_nodes: snapshot.unconfirmed_nodes.iter().map(|node| node.0).collect(),
            short_reservations: short.collect(),
            silent_nodes: calls.silent_nodes.clone(),
            is_use_exact: snapshot.has_all_reports() && !may_lack_calls,
            are_denials_current: snapshot.are_denials_current(now_s),
        }
    }

    fn status(
        &self,
        ledger: &Ledger,
        id: TenantId,
        tenant: &Tenant,
        calls: &ClusterCalls,
    ) -> v1::TenantStatus {
        let snapshot = self.snapshot;
        let mut caps = snapshot.caps(id);
        for (cap, pool) in caps.iter_mut().zip(tenant.permit_pools.values()) {
            if cap.frozen_permits > 0 {
                cap.backup_permits = ledger.permits_under_backup(*pool).get();
            }
        }
        let in_use = snapshot.units_in_use(id).into_iter();
        let denials = snapshot.denials(id).map(|(rule, denied)| v1::RuleDenials {
            rule: wire_rule(Some(rule)).into(),
            count: denied.count,
            last_unix_s: denied.last_s.cast_signed(),
        });
        v1::TenantStatus {
            name: tenant.name.to_string(),
            units_in_use: in_use.map(|(feature, units)| (feature.to_string(), units)).collect(),
            caps,
            reservations: snapshot.reservations(id).collect(),
            denials: denials.collect(),
            oldest_call_ms: calls.groups.get(&(id, None)).map(|group| group.running.oldest_age_ms),
            max_duration_ms: tenant.rules.max_duration_s.map(|seconds| u64::from(seconds) * 1_000),
        }
    }
}

/// The highest rank comes first.
fn rank(snapshot: &TenantsSnapshot, id: TenantId, order: TenantOrder) -> Option<u64> {
    match order {
        TenantOrder::Unspecified => None,
        TenantOrder::MostUnits => {
            snapshot.units_in_use(id).into_values().reduce(u64::saturating_add)
        }
        TenantOrder::FullestCap => snapshot.fullest_cap_per_mille(id),
        TenantOrder::MostIdle => {
            snapshot.reservations(id).map(|status| status.idle).reduce(u64::saturating_add)
        }
        TenantOrder::LatestDenial => snapshot.denials(id).map(|(_, denied)| denied.last_s).max(),
    }
}
