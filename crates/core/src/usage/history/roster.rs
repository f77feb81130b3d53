//! What the recorder needs from the ledger. Reading the ledger holds a lock, so the caller takes
//! this copy first.

use std::collections::{BTreeMap, BTreeSet};

use crate::id::{Epoch, FeatureId, NodeId, PoolId, SiteName};
use crate::ledger::Ledger;

#[derive(Clone, Debug, Default)]
pub struct ClusterRoster {
    pub(super) members: BTreeMap<NodeId, RosterMember>,
    pub(super) features: BTreeMap<PoolId, FeatureId>,
    pub(super) licensed_features: BTreeSet<FeatureId>,
    /// The most units of each pool that can be in use. It lacks pools that the vendor has reduced
    /// below what running calls still hold.
    pub(super) max_units: BTreeMap<PoolId, u64>,
    /// After this time, a checkout that was not renewed has expired everywhere.
    pub(super) checkout_hold_ms: u64,
}

#[derive(Clone, Debug)]
pub(super) struct RosterMember {
    pub(super) site: SiteName,
    pub(super) live_epoch: Option<Epoch>,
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
        Self {
            max_units: bounded.map(|(id, pool)| (*id, pool.spec.entitled.get())).collect(),
            licensed_features: pools.clone().map(|(_, pool)| pool.spec.feature.clone()).collect(),
            members: members.collect(),
            features: pools.map(|(id, pool)| (*id, pool.spec.feature.clone())).collect(),
            checkout_hold_ms: ledger.timings().map_or(0, |timings| timings.unfreeze_after_ms()),
        }
    }

    pub(super) fn is_leased(&self, node: NodeId) -> bool {
        self.members.get(&node).is_some_and(|member| member.live_epoch.is_some())
    }
}
