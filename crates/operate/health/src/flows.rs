//! Where the engines of each site have their running checkouts.

use std::collections::BTreeMap;

use leasehold_wire::v1::LeaseState;

use crate::overview::ClusterOverview;

/// Running checkouts, by the site of the engine and the site of the node. No count is 0. An engine
/// that states no site counts at the site of its node.
#[derive(Debug)]
pub struct CheckoutFlows<'a>(pub BTreeMap<(&'a str, &'a str), u64>);

impl<'a> CheckoutFlows<'a> {
    pub fn new(overview: &'a ClusterOverview) -> Self {
        let mut flows: BTreeMap<(&str, &str), u64> = BTreeMap::new();
        // The last report of a silent node would count calls that have moved on since.
        for node in overview.nodes().filter(|node| node.lease() == LeaseState::Live) {
            let guests = node.guest_checkouts.iter().map(|guests| (&guests.site, guests.checkouts));
            let all = node.checkouts.unwrap_or(0);
            let local = guests.clone().fold(all, |rest, (_, count)| rest.saturating_sub(count));
            for (origin, count) in guests.chain([(&node.site, local)]) {
                let sum = flows.entry((origin.as_str(), node.site.as_str())).or_default();
                *sum = sum.saturating_add(count);
            }
        }
        flows.retain(|_, count| *count > 0);
        Self(flows)
    }

    /// The other sites that serve engines of `site`.
    pub fn leaving(&self, site: &str) -> impl Iterator<Item = (&'a str, u64)> {
        let flows = self.0.iter().filter(move |((from, to), _)| *from == site && from != to);
        flows.map(|((_, to), count)| (*to, *count))
    }

    /// The other sites whose engines `site` serves.
    pub fn arriving(&self, site: &str) -> impl Iterator<Item = (&'a str, u64)> {
        let flows = self.0.iter().filter(move |((from, to), _)| *to == site && from != to);
        flows.map(|((from, _), count)| (*from, *count))
    }
}
