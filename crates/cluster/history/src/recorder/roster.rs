//! What the recorder needs from the ledger. Reading the ledger holds a lock, so the caller takes
//! this copy first.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_ledger::Ledger;
use leasehold_ledger::id::{Epoch, FeatureId, NodeId, PoolId, SiteName};
use leasehold_messages::DenialKind;
use leasehold_messages::activity::CallRecord;
use leasehold_types::entitlement::SetKind;

#[derive(Clone, Debug, Default)]
pub struct ClusterRoster {
    pub(crate) members: BTreeMap<NodeId, RosterMember>,
    pub(crate) features: BTreeMap<PoolId, FeatureId>,
    /// Each licensed feature, with its units in the production sets whose contract runs.
    pub(crate) bought: BTreeMap<FeatureId, u64>,
    pub(crate) former_features: BTreeSet<FeatureId>,
    /// The most units of each pool that can be in use. It lacks pools that the vendor has reduced
    /// below what running calls still hold.
    pub(crate) max_units: BTreeMap<PoolId, u64>,
    /// After this time, a checkout that was not renewed has expired everywhere.
    pub(crate) checkout_hold_ms: u64,
    pub(crate) has_policy: bool,
    pub(crate) burst_pools: Vec<PoolId>,
    /// The pools of `bought`, for the features that have a burst pool.
    pub(crate) bought_beside_burst: BTreeMap<PoolId, u64>,
}

#[derive(Clone, Debug)]
pub(crate) struct RosterMember {
    pub(crate) site: SiteName,
    pub(crate) live_epoch: Option<Epoch>,
}

impl ClusterRoster {
    #[must_use]
    pub fn from_ledger(ledger: &Ledger) -> Self {
        let members = ledger.nodes().filter(|(_, node)| !node.removed).map(|(id, node)| {
            let live_epoch =
                node.lease.as_ref().filter(|lease| lease.live).map(|lease| lease.epoch);
            (id, RosterMember { site: node.site.clone(), live_epoch })
        });
        let pools = ledger.pools().iter();
        let bounded = pools.clone().filter(|(_, pool)| pool.reserve >= 0);
        let mut bought: BTreeMap<FeatureId, u64> = BTreeMap::new();
        let burst = pools.clone().filter(|(id, _)| ledger.is_burst(**id));
        let burst_features: BTreeSet<&FeatureId> =
            burst.clone().map(|(_, pool)| &pool.spec.feature).collect();
        let mut bought_beside_burst = BTreeMap::new();
        for (id, pool) in pools.clone() {
            let units = bought.entry(pool.spec.feature.clone()).or_default();
            let set = ledger.sets().get(&pool.spec.set);
            if set.is_some_and(|set| set.kind == SetKind::Production)
                && ledger.sets().check_grantable(&pool.spec).is_ok()
            {
                *units = units.saturating_add(pool.spec.entitled.get());
                if burst_features.contains(&pool.spec.feature) {
                    bought_beside_burst.insert(*id, pool.spec.entitled.get());
                }
            }
        }
        Self {
            max_units: bounded.map(|(id, pool)| (*id, pool.spec.entitled.get())).collect(),
            bought,
            former_features: ledger.usage().removed_features().clone(),
            burst_pools: burst.map(|(id, _)| *id).collect(),
            bought_beside_burst,
            has_policy: !ledger.policy().is_empty(),
            members: members.collect(),
            features: pools.map(|(id, pool)| (*id, pool.spec.feature.clone())).collect(),
            checkout_hold_ms: ledger.timings().map_or(0, |timings| timings.unfreeze_after_ms()),
        }
    }

    /// Whether the caller was denied a feature that the cluster has never had.
    pub(crate) fn may_be_typo(&self, call: &CallRecord) -> bool {
        let is_new = |feature: &FeatureId| {
            !self.bought.contains_key(feature) && !self.former_features.contains(feature)
        };
        call.reason == Some(DenialKind::NotEntitled)
            && call.rule.is_none()
            && call.counted_feature().is_some_and(is_new)
    }

    pub(crate) fn is_leased(&self, node: NodeId) -> bool {
        self.members.get(&node).is_some_and(|member| member.live_epoch.is_some())
    }
}
