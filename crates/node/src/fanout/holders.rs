//! A scatter-gather query for operators: which clients hold license units, and how many.
//!
//! Each node reads its running checkouts (grants of units) from its grantor, the actor that grants
//! them. It adds them up per client or engine process, and feature, sorts the rows, and returns them
//! up to the end of the requested page. The node that the operator asked merges these lists, and cuts
//! out the page. For `skip = 200` and `limit = 100`, each node sends its first 300 rows.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use leasehold_core::grantor::{EngineProcess, EngineSlot, RunningCheckout};
use leasehold_core::id::{ClientId, FeatureId, PoolId};
use leasehold_core::time::Moment;
use leasehold_proto::v1;

use super::{NodeResponses, effective_limit, silent_node_ids, site_of, to_unix_ms};
use crate::actors::node_context::NodeContext;

/// The largest allowed page offset. Each node sends all rows up to the end of the page, which is a
/// few megabytes at this offset.
pub const MAX_SKIP: u32 = 100_000;

/// What one engine process holds of one feature for one client.
type HoldingKey = (ClientId, EngineSlot, FeatureId);

#[derive(Clone, Copy, Debug, Default)]
struct FeatureHolding {
    units: u64,
    checkouts: u64,
    /// When the oldest of these checkouts began, or arrived at this node.
    since: Moment,
}

/// The holders at this node, up to the end of the requested page. No rows are skipped here, because
/// the offset applies to the merged list. `None`: the grantor is too busy.
pub async fn local_response(
    context: &NodeContext,
    request: &v1::ListHoldersRequest,
) -> Option<v1::ListHoldersResponse> {
    let site = site_of(context, context.node).map(String::from).unwrap_or_default();
    let is_requested = request.site.is_empty() || request.site == site;
    let (holdings, may_lack_calls) = if is_requested {
        read_holdings(context, request).await?
    } else {
        (BTreeMap::new(), false)
    };
    let slots = Vec::from_iter(holdings.keys().map(|(_, slot, _)| *slot).collect::<BTreeSet<_>>());
    let engines = context.grantor.engines(&slots).await.ok()?;
    let engines: BTreeMap<_, _> = slots.into_iter().zip(engines).collect();
    let node_id = context.node.0;
    let holders = holdings.into_iter().filter_map(|((client, slot, feature), holding)| {
        let engine = engines.get(&slot).and_then(Option::as_ref);
        let holder = engine_holder(client, engine);
        let is_match = is_requested_client(context, &request.client, client, engine)
            || (request.match_part && contains_part(&holder, &request.client));
        is_match.then(|| v1::Holder {
            feature: feature.into(),
            site: site.clone(),
            node_id,
            units: holding.units,
            checkouts: holding.checkouts,
            since_unix_ms: to_unix_ms(context, holding.since),
            ..holder
        })
    });
    let by_engine: Vec<v1::Holder> = holders.collect();
    let by_client = group_by_client(&by_engine);
    let features = if request.without_sums { Vec::new() } else { sum_by_feature(&by_client) };
    let mut holders = if request.by_engine { by_engine } else { by_client };
    let count = holders.len() as u64;
    sort_holders(&mut holders, request);
    Some(v1::ListHoldersResponse {
        holders,
        count,
        features,
        silent_nodes: Vec::new(),
        may_lack_calls,
    })
}

/// The fields of a row that name the engine. An administrator may have moved another client's
/// checkout here, whose name is then not known.
fn engine_holder(client: ClientId, engine: Option<&EngineProcess>) -> v1::Holder {
    let unknown = v1::Holder { engines: 1, ..v1::Holder::default() };
    let Some(engine) = engine.filter(|engine| !client.is_named() || engine.key.client == client)
    else {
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

/// Joins the rows of each client and feature. The row names the engine with the oldest checkout.
fn group_by_client(by_engine: &[v1::Holder]) -> Vec<v1::Holder> {
    let mut oldest_first: Vec<&v1::Holder> = by_engine.iter().collect();
    oldest_first.sort_by_key(|holder| holder.since_unix_ms);
    let mut by_client: BTreeMap<(&str, &str), v1::Holder> = BTreeMap::new();
    for holder in oldest_first {
        by_client
            .entry((&holder.client, &holder.feature))
            .and_modify(|sum| {
                sum.units = sum.units.saturating_add(holder.units);
                sum.checkouts += holder.checkouts;
                sum.engines += 1;
            })
            .or_insert_with(|| holder.clone());
    }
    by_client.into_values().collect()
}

fn sum_by_feature(by_client: &[v1::Holder]) -> Vec<v1::HeldFeature> {
    let mut features: BTreeMap<&str, v1::HeldFeature> = BTreeMap::new();
    for holder in by_client {
        let sum = features.entry(&holder.feature).or_insert_with(|| v1::HeldFeature {
            feature: holder.feature.clone(),
            site: holder.site.clone(),
            node_id: holder.node_id,
            ..v1::HeldFeature::default()
        });
        sum.units = sum.units.saturating_add(holder.units);
        sum.checkouts += holder.checkouts;
        sum.clients += 1;
    }
    features.into_values().collect()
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

fn name_order(holder: &v1::Holder) -> (&str, &str, &[u8], &str, u64) {
    (&holder.client, &holder.address, &holder.engine_instance, &holder.feature, holder.node_id)
}

/// Merges the responses of all nodes, and cuts out the requested page.
pub fn merge_responses(
    responses: NodeResponses<v1::ListHoldersResponse>,
    request: &v1::ListHoldersRequest,
) -> v1::ListHoldersResponse {
    let silent_nodes = silent_node_ids(&responses);
    let mut merged = v1::ListHoldersResponse { silent_nodes, ..v1::ListHoldersResponse::default() };
    for response in responses.into_values().flatten() {
        merged.holders.extend(response.holders);
        merged.features.extend(response.features);
        merged.count += response.count;
        merged.may_lack_calls |= response.may_lack_calls;
    }
    sort_holders(&mut merged.holders, request);
    merged.holders.drain(..merged.holders.len().min(request.skip as usize));
    merged.features.sort_by(|left, right| {
        (&left.feature, &left.site, left.node_id).cmp(&(&right.feature, &right.site, right.node_id))
    });
    merged
}

/// Adds up the running checkouts that match the request. It reads the grantor's checkout table page
/// by page, so that clients' requests are not blocked for long. Also returns whether calls may run
/// that no node lists.
async fn read_holdings(
    context: &NodeContext,
    request: &v1::ListHoldersRequest,
) -> Option<(BTreeMap<HoldingKey, FeatureHolding>, bool)> {
    let features: BTreeMap<PoolId, FeatureId> = context.consensus.read(|replica| {
        let pools = replica.ledger.pools().iter();
        let features = pools.map(|(id, pool)| (*id, pool.spec.feature.clone()));
        let is_requested =
            |feature: &FeatureId| request.feature.is_empty() || request.feature == feature.as_str();
        features.filter(|(_, feature)| is_requested(feature)).collect()
    });
    let mut holdings = BTreeMap::new();
    let mut from = Some(0);
    let mut epoch = None;
    while let Some(position) = from {
        let page = context.grantor.read_checkouts(position).await.ok()?;
        for checkout in &page.checkouts {
            add_checkout(&mut holdings, &features, checkout);
        }
        from = page.next;
        epoch = page.epoch;
    }
    let may_lack_calls = context
        .consensus
        .read(|replica| replica.ledger.may_have_unlisted_calls(context.node, epoch));
    Some((holdings, may_lack_calls))
}

/// Adds a checkout to its client's holdings. Each line of a checkout has units from one pool (one
/// feature of one license set). A line is skipped if its pool is not in `features`.
fn add_checkout(
    holdings: &mut BTreeMap<HoldingKey, FeatureHolding>,
    features: &BTreeMap<PoolId, FeatureId>,
    checkout: &RunningCheckout,
) {
    let feature_of = |pool: PoolId| features.get(&pool);
    for (index, line) in checkout.lines.iter().enumerate() {
        let Some(line_feature) = feature_of(line.pool) else { continue };
        let sum = holdings
            .entry((checkout.client, checkout.engine, line_feature.clone()))
            .or_insert(FeatureHolding { since: checkout.since, ..FeatureHolding::default() });
        sum.units = sum.units.saturating_add(line.units.get());
        sum.since = sum.since.min(checkout.since);
        // Several license sets may serve one feature of a checkout. Count the checkout only once.
        let is_first = !checkout.lines[..index]
            .iter()
            .any(|earlier| feature_of(earlier.pool) == Some(line_feature));
        sum.checkouts += u64::from(is_first);
    }
}

/// A client is known by the name in its certificate, or by its address.
pub(super) fn parse_client_id(text: &str) -> ClientId {
    text.parse::<IpAddr>().map_or_else(|_| ClientId::from_name(text), ClientId::from_address)
}

#[cfg(test)]
mod tests {
    use leasehold_core::id::NodeId;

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
}
