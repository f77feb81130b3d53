//! A scatter-gather query for operators: which clients hold license units, and how many.
//!
//! Each node reads its running checkouts (grants of units) from its grantor, the actor that grants
//! them. It adds them up per client or engine process, and feature, sorts the rows, and returns them
//! up to the end of the requested page. The node that the operator asked merges these lists, and cuts
//! out the page. For `skip = 200` and `limit = 100`, each node sends its first 300 rows.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use leasehold_grantor::{EngineProcess, EngineSlot, RunningCheckout};
use leasehold_ledger::id::{ClientId, FeatureId, PoolId, TenantId};
use leasehold_wire::v1;

use super::running_calls::{features_by_pool, is_engine_of, scan_checkouts};
use super::{NodeResponses, effective_limit, silent_node_ids, site_of, tenant_name};
use crate::actors::node_context::NodeContext;

/// The largest allowed page offset. Each node sends all rows up to the end of the page, which is a
/// few megabytes at this offset.
pub const MAX_SKIP: u32 = 100_000;

/// What one engine process holds of one feature for one client and tenant.
type HoldingKey = (ClientId, EngineSlot, TenantId, FeatureId);

#[derive(Clone, Copy, Debug, Default)]
struct FeatureHolding {
    units: u64,
    checkouts: u64,
    oldest_age_ms: u64,
}

/// The holders at this node, up to the end of the requested page. No rows are skipped here, because
/// the offset applies to the merged list. `None`: the grantor is too busy.
pub async fn local_response(
    context: &NodeContext,
    request: &v1::ListHoldersRequest,
) -> Option<v1::ListHoldersResponse> {
    let site = site_of(context, context.node).map(String::from).unwrap_or_default();
    if !request.site.is_empty() && request.site != site {
        return Some(v1::ListHoldersResponse::default());
    }
    let mut features = features_by_pool(context);
    features.retain(|_, feature| request.feature.is_empty() || request.feature == feature.as_str());
    let has_tenants = request.by_tenant || request.with_tenant_sums || !request.tenant.is_empty();
    let only_tenant = context.consensus.read(|replica| replica.ledger.tenant_id(&request.tenant));
    let mut holdings = BTreeMap::new();
    let scan = scan_checkouts(context, |checkout, _| {
        let tenant = if has_tenants { checkout.tag.tenant } else { TenantId::NONE };
        if request.tenant.is_empty() || only_tenant == Some(tenant) {
            add_checkout(&mut holdings, &features, checkout, tenant);
        }
    })
    .await?;
    let now_ms = context.clock.wall_ms();
    let tenants: BTreeSet<TenantId> = holdings.keys().map(|(_, _, tenant, _)| *tenant).collect();
    let names: BTreeMap<TenantId, String> = context.consensus.read(|replica| {
        tenants.iter().map(|id| (*id, tenant_name(&replica.ledger, *id).to_owned())).collect()
    });
    let node_id = context.node.0;
    let holders = holdings.into_iter().filter_map(|((client, slot, tenant, feature), holding)| {
        let engine = scan.engines.get(&slot).and_then(Option::as_ref);
        let holder = engine_holder(client, engine);
        let is_match = is_requested_client(context, &request.client, client, engine)
            || (request.match_part && contains_part(&holder, &request.client));
        is_match.then(|| v1::Holder {
            feature: feature.into(),
            site: site.clone(),
            node_id,
            units: holding.units,
            checkouts: holding.checkouts,
            since_unix_ms: now_ms.saturating_sub_unsigned(holding.oldest_age_ms),
            tenant: names.get(&tenant).cloned().unwrap_or_default(),
            ..holder
        })
    });
    let page = build_page(holders.collect(), request);
    Some(v1::ListHoldersResponse { may_lack_calls: scan.may_lack_calls, ..page })
}

/// Groups, adds up and sorts the rows of one node.
fn build_page(
    by_engine: Vec<v1::Holder>,
    request: &v1::ListHoldersRequest,
) -> v1::ListHoldersResponse {
    let by_client = group_by_client(&by_engine);
    let features = if request.without_sums { Vec::new() } else { sum_by_feature(&by_client) };
    let summed = by_client.iter().filter(|_| request.with_tenant_sums);
    let tenants = sum_by_tenant(summed.map(|holder| v1::HeldByTenant {
        tenant: holder.tenant.clone(),
        feature: holder.feature.clone(),
        units: holder.units,
        checkouts: holder.checkouts,
    }));
    let mut holders = match (request.by_engine, request.join_features) {
        (true, true) => group_by_process(&by_engine),
        (true, false) => by_engine,
        (false, _) => by_client,
    };
    let count = holders.len() as u64;
    sort_holders(&mut holders, request);
    v1::ListHoldersResponse { holders, count, features, tenants, ..Default::default() }
}

/// The fields of a row that name the engine, if it is known.
fn engine_holder(client: ClientId, engine: Option<&EngineProcess>) -> v1::Holder {
    let unknown = v1::Holder { engines: 1, ..v1::Holder::default() };
    let Some(engine) = engine.filter(|engine| is_engine_of(client, engine)) else {
        return unknown;
    };
    v1::Holder {
        client: engine.name.to_string(),
        address: engine.key.address.to_string(),
        sdk_version: engine.sdk_version.to_string(),
        engine_instance: engine.key.instance.map(|id| id.0.to_vec().into()).unwrap_or_default(),
        ..unknown
    }
}

/// `wanted` is the name in a certificate, or the address of an engine with or without one. It may
/// also be the pseudonym of either.
fn is_requested_client(
    context: &NodeContext,
    wanted: &str,
    client: ClientId,
    engine: Option<&EngineProcess>,
) -> bool {
    match (wanted.parse::<IpAddr>(), engine) {
        _ if wanted.is_empty() => true,
        (Ok(address), Some(engine)) => {
            let pseudonym =
                context.pseudonyms.as_ref().map(|pseudonyms| pseudonyms.of_address(address));
            [Some(address.to_canonical()), pseudonym].contains(&Some(engine.key.address))
        }
        (Err(_), Some(engine)) if engine.name.as_str() == wanted => engine.key.client == client,
        _ => client == parse_client_id(wanted),
    }
}

/// A whole address is no part, because 10.0.0.1 should not find 10.0.0.12.
fn contains_part(holder: &v1::Holder, part: &str) -> bool {
    let part = part.to_lowercase();
    part.parse::<IpAddr>().is_err()
        && (holder.client.to_lowercase().contains(&part) || holder.address.contains(&part))
}

/// Joins the rows of each client, tenant and feature. The row names the engine with the oldest call.
fn group_by_client(by_engine: &[v1::Holder]) -> Vec<v1::Holder> {
    let mut oldest_first: Vec<&v1::Holder> = by_engine.iter().collect();
    oldest_first.sort_by_key(|holder| holder.since_unix_ms);
    let mut by_client: BTreeMap<(&str, &str, &str), v1::Holder> = BTreeMap::new();
    for holder in oldest_first {
        by_client
            .entry((&holder.client, &holder.feature, &holder.tenant))
            .and_modify(|sum| {
                sum.units = sum.units.saturating_add(holder.units);
                sum.checkouts += holder.checkouts;
                sum.engines += 1;
            })
            .or_insert_with(|| holder.clone());
    }
    by_client.into_values().collect()
}

/// Joins the rows of each process. The row names the feature and the tenant with the most units.
fn group_by_process(by_engine: &[v1::Holder]) -> Vec<v1::Holder> {
    let mut by_process: BTreeMap<(&str, &str, &[u8]), Vec<&v1::Holder>> = BTreeMap::new();
    for holder in by_engine {
        let process = (&*holder.client, &*holder.address, &*holder.engine_instance);
        by_process.entry(process).or_default().push(holder);
    }
    let joined = by_process.into_values().map(|rows| {
        let (feature, more_features) = name_with_most_units(&rows, |holder| &holder.feature);
        let (tenant, more_tenants) = name_with_most_units(&rows, |holder| &holder.tenant);
        v1::Holder {
            feature,
            more_features,
            tenant,
            more_tenants,
            units: rows.iter().map(|holder| holder.units).fold(0, u64::saturating_add),
            checkouts: rows.iter().map(|holder| holder.checkouts).sum(),
            since_unix_ms: rows.iter().map(|holder| holder.since_unix_ms).min().unwrap_or(0),
            ..rows[0].clone()
        }
    });
    joined.collect()
}

/// Also returns how many other names the rows have.
fn name_with_most_units(rows: &[&v1::Holder], name: fn(&v1::Holder) -> &String) -> (String, u64) {
    let mut units: BTreeMap<&String, u64> = BTreeMap::new();
    for holder in rows {
        let sum = units.entry(name(holder)).or_default();
        *sum = sum.saturating_add(holder.units);
    }
    let largest = units.iter().min_by_key(|(_, units)| Reverse(**units));
    (largest.map_or_default(|(name, _)| (*name).clone()), units.len().saturating_sub(1) as u64)
}

fn sum_by_feature(by_client: &[v1::Holder]) -> Vec<v1::HeldFeature> {
    let mut features: BTreeMap<&str, v1::HeldFeature> = BTreeMap::new();
    let mut counted_clients = BTreeSet::new();
    for holder in by_client {
        let sum = features.entry(&holder.feature).or_insert_with(|| v1::HeldFeature {
            feature: holder.feature.clone(),
            site: holder.site.clone(),
            node_id: holder.node_id,
            ..v1::HeldFeature::default()
        });
        sum.units = sum.units.saturating_add(holder.units);
        sum.checkouts += holder.checkouts;
        sum.clients += u64::from(counted_clients.insert((&holder.client, &holder.feature)));
    }
    features.into_values().collect()
}

fn sum_by_tenant(rows: impl Iterator<Item = v1::HeldByTenant>) -> Vec<v1::HeldByTenant> {
    let mut sums: BTreeMap<(String, String), v1::HeldByTenant> = BTreeMap::new();
    for row in rows {
        sums.entry((row.tenant.clone(), row.feature.clone()))
            .and_modify(|sum| {
                sum.units = sum.units.saturating_add(row.units);
                sum.checkouts += row.checkouts;
            })
            .or_insert(row);
    }
    sums.into_values().collect()
}

/// Sorts the rows, and drops those after the requested page.
fn sort_holders(holders: &mut Vec<v1::Holder>, request: &v1::ListHoldersRequest) {
    if request.oldest_first {
        holders.sort_by_key(|holder| holder.since_unix_ms);
    } else if request.sort_by_name {
        holders.sort_by(|left, right| name_order(left).cmp(&name_order(right)));
    } else {
        holders.sort_by_key(|holder| Reverse(holder.units));
    }
    holders.truncate((request.skip as usize).saturating_add(effective_limit(request.limit)));
}

fn name_order(holder: &v1::Holder) -> (&str, &str, &[u8], &str, u64, &str) {
    let v1::Holder { client, address, engine_instance, feature, node_id, tenant, .. } = holder;
    (client, address, engine_instance, feature, *node_id, tenant)
}

/// Merges the responses of all nodes, and cuts out the requested page.
pub fn merge_responses(
    responses: NodeResponses<v1::ListHoldersResponse>,
    request: &v1::ListHoldersRequest,
) -> v1::ListHoldersResponse {
    let silent_nodes = silent_node_ids(&responses);
    let mut merged = v1::ListHoldersResponse {
        silent_nodes,
        knows_tenants: true,
        ages_survive_moves: true,
        ..v1::ListHoldersResponse::default()
    };
    for response in responses.into_values().flatten() {
        merged.holders.extend(response.holders);
        merged.features.extend(response.features);
        merged.tenants.extend(response.tenants);
        merged.count += response.count;
        merged.may_lack_calls |= response.may_lack_calls;
    }
    merged.tenants = sum_by_tenant(merged.tenants.into_iter());
    sort_holders(&mut merged.holders, request);
    merged.holders.drain(..merged.holders.len().min(request.skip as usize));
    merged.features.sort_by(|left, right| {
        (&left.feature, &left.site, left.node_id).cmp(&(&right.feature, &right.site, right.node_id))
    });
    merged
}

/// Adds a checkout to its client's holdings. Each line of a checkout has units from one pool (one
/// feature of one license set). A line is skipped if its pool is not in `features`.
fn add_checkout(
    holdings: &mut BTreeMap<HoldingKey, FeatureHolding>,
    features: &BTreeMap<PoolId, FeatureId>,
    checkout: &RunningCheckout,
    tenant: TenantId,
) {
    let feature_of = |pool: PoolId| features.get(&pool.whole());
    for (index, line) in checkout.lines.iter().enumerate() {
        let Some(line_feature) = feature_of(line.pool) else { continue };
        let sum = holdings
            .entry((checkout.client, checkout.engine, tenant, line_feature.clone()))
            .or_default();
        sum.units = sum.units.saturating_add(line.units.get());
        sum.oldest_age_ms = sum.oldest_age_ms.max(checkout.age_ms);
        // Several license sets may serve one feature of a checkout. Count the checkout only once.
        let is_first = !checkout.lines[..index]
            .iter()
            .any(|earlier| feature_of(earlier.pool) == Some(line_feature));
        sum.checkouts += u64::from(is_first);
    }
}

/// A client is known by the name in its certificate, or by its address.
#[must_use]
pub fn parse_client_id(text: &str) -> ClientId {
    text.parse::<IpAddr>().map_or_else(|_| ClientId::from_name(text), ClientId::from_address)
}

#[cfg(test)]
mod tests {
    use leasehold_ledger::id::NodeId;

    use super::*;

    fn answer(node_id: u64, units: &[u64]) -> v1::ListHoldersResponse {
        let holder = |units: &u64| v1::Holder { node_id, units: *units, ..v1::Holder::default() };
        v1::ListHoldersResponse {
            holders: units.iter().map(holder).collect(),
            count: units.len() as u64,
            ..v1::ListHoldersResponse::default()
        }
    }

    #[test]
    fn pages_span_all_nodes_and_list_those_that_did_not_respond() {
        let responses: NodeResponses<_> =
            [(1, Some(answer(1, &[9, 5, 1]))), (2, Some(answer(2, &[7, 3]))), (3, None)]
                .map(|(node, answer)| (NodeId(node), answer))
                .into();
        let page = |skip| {
            let request = v1::ListHoldersRequest { skip, limit: 2, ..Default::default() };
            let page = merge_responses(responses.clone(), &request);
            assert_eq!((page.count, &page.silent_nodes[..]), (5, &[3][..]));
            page.holders.iter().map(|holder| holder.units).collect::<Vec<_>>()
        };
        assert_eq!([page(0), page(2), page(4), page(6)], [vec![9, 7], vec![5, 3], vec![1], vec![]]);
    }

    #[test]
    fn a_client_has_a_row_for_each_tenant_and_counts_once() {
        let request = v1::ListHoldersRequest { with_tenant_sums: true, ..Default::default() };
        let holder =
            |tenant: &str| v1::Holder { tenant: tenant.to_owned(), units: 1, ..Default::default() };
        let page = build_page(["acme", "menu", "acme"].map(holder).into(), &request);
        assert_eq!((page.count, page.features[0].clients), (2, 1));
        let responses = [1, 2].map(|node| (NodeId(node), Some(page.clone())));
        let sums = merge_responses(responses.into(), &request).tenants;
        let sums: Vec<_> = sums.iter().map(|sum| (sum.tenant.as_str(), sum.units)).collect();
        assert_eq!(sums, [("acme", 4), ("menu", 2)]);
    }

    #[test]
    fn a_process_has_one_row_for_all_its_features_and_tenants() {
        let rows = [(1, "cpa", "acme", 3), (1, "tts", "acme", 2), (1, "tts", "menu", 2)];
        let rows = rows.into_iter().chain([(2, "cpa", "menu", 1)]);
        let rows = rows.map(|(process, feature, tenant, units)| v1::Holder {
            engine_instance: vec![process; 16].into(),
            feature: feature.to_owned(),
            tenant: tenant.to_owned(),
            units,
            since_unix_ms: units.cast_signed(),
            ..Default::default()
        });
        let request =
            v1::ListHoldersRequest { by_engine: true, join_features: true, ..Default::default() };
        let page = build_page(rows.collect(), &request);
        let first = &page.holders[0];
        assert_eq!((page.count, first.units, first.since_unix_ms), (2, 7, 2));
        assert_eq!((&*first.feature, first.more_features), ("tts", 1));
        assert_eq!((&*first.tenant, first.more_tenants), ("acme", 1));
    }
}
