//! Predicts the effects of a policy, from the running calls of all nodes and from the history.

use std::collections::BTreeMap;

use leasehold_display::format_list;
use leasehold_history::tenant_query::CapHistory;
use leasehold_ledger::Ledger;
use leasehold_ledger::id::{ClientId, FeatureId, PoolId, TenantId};
use leasehold_ledger::policy::{ActivePolicy, Cap};
use leasehold_node::actors::history::tenants::days_above_caps;
use leasehold_node::fanout::running_calls::{CallQuery, ClusterCalls, scan_cluster};
use leasehold_wire::v1;

use super::PolicyService;
use super::clients::{certificate_names, uncapped_clients, unknown_clients_warning};
use super::evict::evicted_calls;
use super::newly_denied::PolicyComparison;

pub(super) async fn predict(
    PolicyService { context, engines_use_tls, .. }: &PolicyService,
    before: &ActivePolicy,
    changed: &Ledger,
    warnings: &mut Vec<String>,
) -> v1::PolicyEffects {
    let after = changed.policy();
    let query = query_for_old_calls(after);
    let (found, certificates) =
        tokio::join!(scan_cluster(context, &query), certificate_names(context));
    // Without TLS, the linter says that no name matches.
    if *engines_use_tls {
        warnings.extend(unknown_clients_warning(changed, &certificates, &found));
    }
    let new_caps: Vec<(&PoolId, &Cap)> =
        after.caps().iter().filter(|(pool, cap)| before.caps().get(pool) != Some(cap)).collect();
    let comparison = PolicyComparison::new(before, changed, &found);
    let caps = new_caps.iter().map(|(_, cap)| (*cap).clone()).collect();
    let history = days_above_caps(context, caps, comparison.reserved.clone()).await.unwrap_or_else(
        |status| {
            warnings.push(format!("the history was not checked: {}", status.message()));
            CapHistory::default()
        },
    );
    warnings.extend(comparison.warnings(&history.shared_peaks));
    warnings.extend(unassigned_calls_warning(before, after, &found));
    let in_use = units_by_cap(after, &found);
    let name_of = |id: TenantId| after.tenants().get(&id).map(|tenant| tenant.name.to_string());
    let rows = new_caps.into_iter().enumerate().map(|(index, (pool, cap))| {
        let days = history.days_by_cap.get(index).map_or(&[][..], Vec::as_slice);
        v1::ExceededCap {
            tenant: name_of(cap.tenant).unwrap_or_default(),
            features: cap.features.to_string(),
            cap: cap.units.get(),
            units_in_use: in_use.get(pool).copied().unwrap_or(0),
            days_above: days.iter().rev().map(|above| above.day.to_string()).collect(),
            peak_units: days.iter().map(|above| above.peak).max().unwrap_or(0),
            is_upper_bound: days.iter().any(|above| !above.is_certain),
        }
    });
    let exceeded = rows.filter(|row| row.units_in_use > row.cap || !row.days_above.is_empty());
    v1::PolicyEffects {
        denied: comparison.newly_denied(),
        uncapped: uncapped_clients(before, after, &found),
        exceeded_caps: exceeded.collect(),
        evicted: evicted_calls(&found, |id, client| name_of(tenant_under(after, id, client))),
        silent_nodes: found.silent_nodes,
        may_lack_calls: found.may_lack_calls,
        history_days: history.recorded_days as u64,
    }
}

/// For a dry run, which can't judge the caps of new tenants.
pub(super) fn new_tenants_warning(before: &ActivePolicy, after: &ActivePolicy) -> Option<String> {
    let text = "new tenants have no history, and calls that named them so far belong to their \
                clients' default tenants. To measure a tenant's use, first apply it without caps";
    after.caps().values().any(|cap| before.rules(cap.tenant).is_none()).then(|| text.to_owned())
}

/// Nodes don't record the name of a tenant that the policy lacks. So running calls may belong to a new one.
fn unassigned_calls_warning(
    before: &ActivePolicy,
    after: &ActivePolicy,
    found: &ClusterCalls,
) -> Option<String> {
    let mut unassigned: BTreeMap<&FeatureId, u64> = BTreeMap::new();
    for (&(tenant, client), group) in &found.groups {
        if tenant_under(after, tenant, client) == TenantId::DEFAULT {
            for (feature, units) in &group.running.units {
                *unassigned.entry(feature).or_default() += units;
            }
        }
    }
    let of_new_tenants = after.caps().iter().filter(|(_, cap)| before.rules(cap.tenant).is_none());
    let below = of_new_tenants.filter(|(_, cap)| cap.tenant != TenantId::DEFAULT).filter_map(
        |(pool, cap)| {
            let counted = unassigned
                .iter()
                .filter(|(feature, _)| after.permit_pool(cap.tenant, feature) == Some(*pool));
            let units: u64 = counted.map(|(_, units)| *units).sum();
            let tenant = &after.tenants().get(&cap.tenant)?.name;
            (units > cap.units.get()).then(|| {
                format!("{tenant} ({units} units of {}, cap {})", cap.features, cap.units.get())
            })
        },
    );
    let below = format_list(below);
    (!below.is_empty()).then(|| {
        format!("running calls without a tenant may be above the caps of new tenants: {below}")
    })
}

/// Matches the calls that are older than their `max_duration` under `policy`.
fn query_for_old_calls(policy: &ActivePolicy) -> CallQuery {
    let mut query = CallQuery { by_client: true, with_requests: true, ..CallQuery::default() };
    for (&id, tenant) in policy.tenants() {
        let max_s = tenant.rules.max_duration_s;
        query.max_duration_s.extend(max_s.map(|max_s| (id, max_s)));
        if id == TenantId::DEFAULT {
            query.max_duration_s.extend(max_s.map(|max_s| (TenantId::NONE, max_s)));
        }
        for client in &tenant.rules.default_for {
            query.max_duration_s_by_client.insert(ClientId::from_name(client.as_str()), max_s);
        }
    }
    query
}

fn units_by_cap(policy: &ActivePolicy, found: &ClusterCalls) -> BTreeMap<PoolId, u64> {
    let mut sums: BTreeMap<PoolId, u64> = BTreeMap::new();
    for (&(tenant, client), group) in &found.groups {
        let tenant = tenant_under(policy, tenant, client);
        for (feature, units) in &group.running.units {
            if let Some(pool) = policy.permit_pool(tenant, feature) {
                *sums.entry(pool).or_default() += units;
            }
        }
    }
    sums
}

/// A running call keeps its tenant. One that has none joins its client's default tenant.
pub(super) fn tenant_under(
    policy: &ActivePolicy,
    tenant: TenantId,
    client: Option<ClientId>,
) -> TenantId {
    if tenant == TenantId::NONE {
        policy.default_tenant(client.unwrap_or_default())
    } else {
        tenant
    }
}
