//! Which clients hold licenses.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;

use leasehold_core::grantor::RunningCheckout;
use leasehold_core::id::{ClientId, FeatureId, PoolId};
use leasehold_core::time::Moment;
use leasehold_proto::v1;

use super::{NodeResponses, effective_limit, silent_node_ids, site_of, to_unix_ms};
use crate::actors::node_context::NodeContext;

/// Each node sends all rows up to the end of the page, which are some megabytes with this many.
pub const MAX_SKIP: u32 = 100_000;

/// What a client holds of one feature.
#[derive(Clone, Copy, Debug, Default)]
struct FeatureHolding {
    units: u64,
    checkouts: u64,
    since: Moment,
}

/// The holders of licenses of this node. They are not cut into pages, because only all nodes
/// together have pages. `None`: the grantor is too busy.
pub(crate) async fn local_response(
    reach: &NodeContext,
    request: &v1::ListHoldersRequest,
) -> Option<v1::ListHoldersResponse> {
    let site = site_of(reach, reach.node).map(String::from).unwrap_or_default();
    let is_asked = request.site.is_empty() || request.site == site;
    let held = if is_asked { read_holdings(reach, request).await? } else { BTreeMap::new() };

    let mut features: BTreeMap<&FeatureId, v1::HeldFeature> = BTreeMap::new();
    for ((_, feature), held) in &held {
        let sum = features.entry(feature).or_default();
        sum.units = sum.units.saturating_add(held.units);
        sum.checkouts += held.checkouts;
        sum.clients += 1;
    }
    let node_id = reach.node.0;
    let features = features.into_iter().map(|(feature, sum)| {
        let (feature, site) = (feature.to_string(), site.clone());
        v1::HeldFeature { feature, site, node_id, ..sum }
    });
    let features = features.filter(|_| !request.without_sums).collect();

    let count = held.len() as u64;
    let mut held: Vec<_> = held.into_iter().collect();
    if request.oldest_first {
        held.sort_by_key(|(_, held)| held.since);
    } else {
        held.sort_by_key(|(_, held)| Reverse(held.units));
    }
    held.truncate(end_of_page(request));
    let names = reach
        .grantor
        .client_names(held.iter().map(|((client, _), _)| *client).collect())
        .await
        .ok()?;
    let holders = held.into_iter().zip(names).map(|(((_, feature), held), name)| v1::Holder {
        client: name.unwrap_or_default(),
        feature: feature.into(),
        site: site.clone(),
        node_id,
        units: held.units,
        checkouts: held.checkouts,
        since_unix_ms: to_unix_ms(reach, held.since),
    });
    let holders = holders.collect();
    Some(v1::ListHoldersResponse { holders, count, features, silent_nodes: Vec::new() })
}

/// Puts the answers of all nodes together, and cuts out the page.
pub fn merge_responses(
    answers: NodeResponses<v1::ListHoldersResponse>,
    request: &v1::ListHoldersRequest,
) -> v1::ListHoldersResponse {
    let silent_nodes = silent_node_ids(&answers);
    let mut all = v1::ListHoldersResponse { silent_nodes, ..v1::ListHoldersResponse::default() };
    for answer in answers.into_values().flatten() {
        all.holders.extend(answer.holders);
        all.features.extend(answer.features);
        all.count += answer.count;
    }
    if request.oldest_first {
        all.holders.sort_by_key(|holder| holder.since_unix_ms);
    } else {
        all.holders.sort_by_key(|holder| Reverse(holder.units));
    }
    all.holders.truncate(end_of_page(request));
    all.holders.drain(..all.holders.len().min(request.skip as usize));
    all.features.sort_by(|one, other| {
        (&one.feature, &one.site, one.node_id).cmp(&(&other.feature, &other.site, other.node_id))
    });
    all
}

fn end_of_page(request: &v1::ListHoldersRequest) -> usize {
    (request.skip as usize).saturating_add(effective_limit(request.limit))
}

/// Reads the grantor's book step by step, so that no engine waits long.
async fn read_holdings(
    reach: &NodeContext,
    request: &v1::ListHoldersRequest,
) -> Option<BTreeMap<(ClientId, FeatureId), FeatureHolding>> {
    let features: BTreeMap<PoolId, FeatureId> = reach.consensus.read(|replica| {
        let pools = replica.ledger.pools().iter();
        let features = pools.map(|(pool, it)| (*pool, it.spec.feature.clone()));
        let is_asked =
            |feature: &FeatureId| request.feature.is_empty() || request.feature == feature.as_str();
        features.filter(|(_, feature)| is_asked(feature)).collect()
    });
    let client = (!request.client.is_empty()).then(|| parse_client_id(&request.client));
    let mut held = BTreeMap::new();
    let mut from = Some(0);
    while let Some(position) = from {
        let part = reach.grantor.read_checkouts(position).await.ok()?;
        let asked =
            part.checkouts.iter().filter(|it| client.is_none_or(|client| it.client == client));
        asked.for_each(|checkout| add_checkout(&mut held, &features, checkout));
        from = part.next;
    }
    Some(held)
}

fn add_checkout(
    held: &mut BTreeMap<(ClientId, FeatureId), FeatureHolding>,
    features: &BTreeMap<PoolId, FeatureId>,
    checkout: &RunningCheckout,
) {
    let feature = |pool: PoolId| features.get(&pool);
    for (index, line) in checkout.lines.iter().enumerate() {
        let Some(of_line) = feature(line.pool) else { continue };
        let sum = held
            .entry((checkout.client, of_line.clone()))
            .or_insert(FeatureHolding { since: checkout.since, ..FeatureHolding::default() });
        sum.units = sum.units.saturating_add(line.units.get());
        sum.since = sum.since.min(checkout.since);
        // Several sets may serve one feature of a checkout.
        let is_first = !checkout.lines[..index].iter().any(|it| feature(it.pool) == Some(of_line));
        sum.checkouts += u64::from(is_first);
    }
}

/// A client is known by the name in its certificate, or by its address.
fn parse_client_id(text: &str) -> ClientId {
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
    fn pages_go_over_all_nodes_and_name_those_that_are_silent() {
        let answers: NodeResponses<_> =
            [(1, Some(answer(1, &[9, 5, 1]))), (2, Some(answer(2, &[7, 3]))), (3, None)]
                .map(|(node, answer)| (NodeId(node), answer))
                .into();
        let page = |skip| {
            let request = v1::ListHoldersRequest { skip, limit: 2, ..Default::default() };
            let page = merge_responses(answers.clone(), &request);
            assert_eq!((page.count, &page.silent_nodes[..]), (5, &[3][..]));
            page.holders.iter().map(|holder| holder.units).collect::<Vec<_>>()
        };
        assert_eq!([page(0), page(2), page(4), page(6)], [vec![9, 7], vec![5, 3], vec![1], vec![]]);
    }
}
