//! A scatter-gather query for operators: which clients hold license units, and how many.
//!
//! Each node reads its running checkouts (grants of units) from its grantor, the actor that grants
//! them. It adds them up per client and feature, sorts the rows, and returns them up to the end of
//! the requested page. The node that the operator asked merges these lists, and cuts out the page.
//! For `skip = 200` and `limit = 100`, each node sends its first 300 rows.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;

use leasehold_core::grantor::RunningCheckout;
use leasehold_core::id::{ClientId, FeatureId, PoolId};
use leasehold_core::time::Moment;
use leasehold_proto::v1;

use super::{NodeResponses, effective_limit, silent_node_ids, site_of, to_unix_ms};
use crate::actors::node_context::NodeContext;

/// The largest allowed page offset. Each node sends all rows up to the end of the page, which is a
/// few megabytes at this offset.
pub const MAX_SKIP: u32 = 100_000;

/// What a client holds of one feature.
#[derive(Clone, Copy, Debug, Default)]
struct FeatureHolding {
    units: u64,
    checkouts: u64,
    /// When the oldest of these checkouts began.
    since: Moment,
}

/// The holders at this node, up to the end of the requested page. No rows are skipped here, because
/// the offset applies to the merged list. `None`: the grantor is too busy.
pub(crate) async fn local_response(
    context: &NodeContext,
    request: &v1::ListHoldersRequest,
) -> Option<v1::ListHoldersResponse> {
    let site = site_of(context, context.node).map(String::from).unwrap_or_default();
    let is_requested = request.site.is_empty() || request.site == site;
    let holdings =
        if is_requested { read_holdings(context, request).await? } else { BTreeMap::new() };

    let mut features: BTreeMap<&FeatureId, v1::HeldFeature> = BTreeMap::new();
    for ((_, feature), holding) in &holdings {
        let sum = features.entry(feature).or_default();
        sum.units = sum.units.saturating_add(holding.units);
        sum.checkouts += holding.checkouts;
        sum.clients += 1;
    }
    let node_id = context.node.0;
    let features = features.into_iter().map(|(feature, sum)| v1::HeldFeature {
        feature: feature.to_string(),
        site: site.clone(),
        node_id,
        ..sum
    });
    let mut features: Vec<_> = features.collect();
    // `features` has the sums over all clients, which the request can opt out of.
    if request.without_sums {
        features.clear();
    }

    let count = holdings.len() as u64;
    let mut holdings: Vec<_> = holdings.into_iter().collect();
    if request.oldest_first {
        holdings.sort_by_key(|(_, holding)| holding.since);
    } else {
        holdings.sort_by_key(|(_, holding)| Reverse(holding.units));
    }
    holdings.truncate(end_of_page(request));
    let names = context
        .grantor
        .client_names(holdings.iter().map(|((client, _), _)| *client).collect())
        .await
        .ok()?;
    let holders =
        holdings.into_iter().zip(names).map(|(((_, feature), holding), name)| v1::Holder {
            client: name.unwrap_or_default(),
            feature: feature.into(),
            site: site.clone(),
            node_id,
            units: holding.units,
            checkouts: holding.checkouts,
            since_unix_ms: to_unix_ms(context, holding.since),
        });
    let holders = holders.collect();
    Some(v1::ListHoldersResponse { holders, count, features, silent_nodes: Vec::new() })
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
    }
    if request.oldest_first {
        merged.holders.sort_by_key(|holder| holder.since_unix_ms);
    } else {
        merged.holders.sort_by_key(|holder| Reverse(holder.units));
    }
    merged.holders.truncate(end_of_page(request));
    merged.holders.drain(..merged.holders.len().min(request.skip as usize));
    merged.features.sort_by(|left, right| {
        (&left.feature, &left.site, left.node_id).cmp(&(&right.feature, &right.site, right.node_id))
    });
    merged
}

fn end_of_page(request: &v1::ListHoldersRequest) -> usize {
    (request.skip as usize).saturating_add(effective_limit(request.limit))
}

/// Adds up the running checkouts that match the request. It reads the grantor's checkout table page
/// by page, so that clients' requests are not blocked for long.
async fn read_holdings(
    context: &NodeContext,
    request: &v1::ListHoldersRequest,
) -> Option<BTreeMap<(ClientId, FeatureId), FeatureHolding>> {
    let features: BTreeMap<PoolId, FeatureId> = context.consensus.read(|replica| {
        let pools = replica.ledger.pools().iter();
        let features = pools.map(|(id, pool)| (*id, pool.spec.feature.clone()));
        let is_requested =
            |feature: &FeatureId| request.feature.is_empty() || request.feature == feature.as_str();
        features.filter(|(_, feature)| is_requested(feature)).collect()
    });
    let client = (!request.client.is_empty()).then(|| parse_client_id(&request.client));
    let mut holdings = BTreeMap::new();
    let mut from = Some(0);
    while let Some(position) = from {
        let page = context.grantor.read_checkouts(position).await.ok()?;
        for checkout in &page.checkouts {
            if client.is_none_or(|client| checkout.client == client) {
                add_checkout(&mut holdings, &features, checkout);
            }
        }
        from = page.next;
    }
    Some(holdings)
}

/// Adds a checkout to its client's holdings. Each line of a checkout has units from one pool (one
/// feature of one license set). A line is skipped if its pool is not in `features`.
fn add_checkout(
    holdings: &mut BTreeMap<(ClientId, FeatureId), FeatureHolding>,
    features: &BTreeMap<PoolId, FeatureId>,
    checkout: &RunningCheckout,
) {
    let feature_of = |pool: PoolId| features.get(&pool);
    for (index, line) in checkout.lines.iter().enumerate() {
        let Some(line_feature) = feature_of(line.pool) else { continue };
        let sum = holdings
            .entry((checkout.client, line_feature.clone()))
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
