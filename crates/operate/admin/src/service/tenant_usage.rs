//! The `TenantUsage` gRPC service: each tenant's exact months from the ledger, and its sampled
//! units in use from this node's history.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_ledger::Ledger;
use leasehold_ledger::id::{TenantId, TenantName};
use leasehold_ledger::usage::{TenantUsage, UsageCounts};
use leasehold_node::actors::history::tenants::tenant_history;
use leasehold_node::actors::node_context::NodeContext;
use leasehold_node::fanout::require_tenant;
use leasehold_types::entitlement::Date;
use leasehold_types::limits::MONTH_ROWS_MAX;
use leasehold_wire::v1;
use tonic::{Request, Response, Status};

use super::engines::require_known_names;
use super::sets::{month_name, wire_set_kind};
use super::usage::{DayRange, by_counter_name};

#[derive(Clone)]
pub struct TenantUsageService {
    pub context: NodeContext,
}

#[tonic::async_trait]
impl v1::tenant_usage_server::TenantUsage for TenantUsageService {
    async fn usage_by_month(
        &self,
        request: Request<v1::UsageByMonthRequest>,
    ) -> Result<Response<v1::UsageByMonthResponse>, Status> {
        // With thousands of tenants, this takes too long for a thread that serves others.
        let service = self.clone();
        let months = tokio::task::spawn_blocking(move || service.months(request.get_ref())).await;
        months.map_err(|error| Status::internal(error.to_string()))?.map(Response::new)
    }

    async fn show_tenant_history(
        &self,
        request: Request<v1::ShowTenantHistoryRequest>,
    ) -> Result<Response<v1::ShowTenantHistoryResponse>, Status> {
        let v1::ShowTenantHistoryRequest { tenant, query, max_series } = request.into_inner();
        let query = query.unwrap_or_default();
        if query.by_site {
            return Err(Status::invalid_argument("by_site: the history of tenants has no sites"));
        }
        let response =
            tenant_history(&self.context, self.find_tenant(&tenant)?, &query, max_series).await?;
        // A feature that is no longer licensed may still have a history.
        if response.rows.iter().all(|row| row.unit_s == 0) {
            let any_site = "";
            require_known_names(&self.context, &query.feature, any_site)?;
        }
        Ok(Response::new(response))
    }
}

impl TenantUsageService {
    /// `None`: the name is empty.
    fn find_tenant(&self, name: &str) -> Result<Option<TenantId>, Status> {
        let find = || self.context.consensus.read(|replica| require_tenant(&replica.ledger, name));
        (!name.is_empty()).then(find).transpose()
    }

    fn months(
        &self,
        request: &v1::UsageByMonthRequest,
    ) -> Result<v1::UsageByMonthResponse, Status> {
        let mut range = DayRange::parse(&request.from, &request.to)?;
        range.from = range.from.map(Date::first_of_month);
        let only_tenant = self.find_tenant(&request.tenant)?;
        let months = self.context.consensus.read(|replica| replica.ledger.usage().months());
        let mut response = v1::UsageByMonthResponse::default();
        for (month, usage) in months.iter() {
            if !range.contains(month) {
                response.hides_unknown_month |= month.is_none()
                    && only_tenant.is_none_or(|tenant| !usage.of(tenant).is_empty());
                continue;
            }
            let month_name = month.map(month_name).unwrap_or_default();
            let divide = |usage: &TenantUsage| match only_tenant {
                Some(tenant) => [(request.tenant.clone(), usage.of(tenant))].into(),
                None if request.by_tenant => self.by_tenant_name(usage),
                None => [(String::new(), usage.sum())].into(),
            };
            let mut undeclared_shares = divide(&usage.undeclared());
            for (tenant, share) in divide(usage) {
                let undeclared = undeclared_shares.remove(&tenant).unwrap_or_default();
                response.rows.extend(share.rows().map(|(feature, kind, counts)| {
                    v1::UsageOfMonth {
                        month: month_name.clone(),
                        tenant: tenant.clone(),
                        feature: feature.to_string(),
                        set_kind: wire_set_kind(kind).into(),
                        counted: by_counter_name(counts),
                        undeclared: by_counter_name(&undeclared.get(feature, kind)),
                    }
                }));
            }
            if usage.row_count() >= MONTH_ROWS_MAX {
                response.full_months.push(month_name.clone());
            }
            if month.is_some_and(|month| months.is_incomplete(month)) {
                response.incomplete_months.push(month_name);
            }
        }
        if only_tenant.is_none() && !request.by_tenant {
            response.sets =
                self.context.consensus.read_copy(|replica| by_set(&replica.ledger, &range));
        }
        Ok(response)
    }

    /// The empty name has the remainder, with the tenants whose names the ledger has forgotten.
    fn by_tenant_name(&self, usage: &TenantUsage) -> BTreeMap<String, UsageCounts> {
        let ids: BTreeSet<TenantId> = usage.rows().map(|(id, ..)| id).collect();
        let names: BTreeMap<TenantId, TenantName> = self.context.consensus.read(|replica| {
            let with_name =
                |id: &TenantId| Some((*id, replica.ledger.tenant_name(id.owner())?.clone()));
            ids.iter().filter_map(with_name).collect()
        });
        let mut shares: BTreeMap<String, UsageCounts> = BTreeMap::new();
        for (id, feature, kind, counts) in usage.rows() {
            let name = names.get(&id).map(ToString::to_string).unwrap_or_default();
            shares.entry(name).or_default().add(feature, kind, counts);
        }
        shares
    }
}

fn by_set(ledger: &Ledger, range: &DayRange) -> Vec<v1::UsageOfSet> {
    let months = ledger.set_months().into_iter().filter(|((month, _), _)| range.contains(*month));
    let rows = months.map(|((month, pool), (counts, burst_peak_sum))| v1::UsageOfSet {
        month: month.map(month_name).unwrap_or_default(),
        set: pool.set.to_string(),
        set_kind: wire_set_kind(pool.kind).into(),
        feature: pool.feature.to_string(),
        recognitions: counts.recognitions,
        syntheses: counts.syntheses,
        cpa_results: counts.cpa_results,
        burst_seconds: counts.burst_seconds,
        burst_peak: counts.burst_peak,
        burst_peak_sum,
    });
    rows.collect()
}
