//! The units that each tenant uses in the whole cluster.
//!
//! Each node reports its tenants to the leader. The leader adds them up before it answers another
//! node, so the response does not grow with the number of nodes.

use std::collections::{BTreeMap, HashMap};

use leasehold_ledger::Ledger;
use leasehold_ledger::id::{Epoch, NodeId, PoolId, TenantId};
use serde::{Deserialize, Serialize};

use super::NodeReports;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ClusterTenantUse {
    /// Sorted. A pool is a reserved part, or stands for shared units.
    units: Vec<((TenantId, PoolId), u64)>,
    /// Whether each connected node has reported.
    pub is_complete: bool,
}

impl ClusterTenantUse {
    /// The leases whose reports count. The units of all others are frozen or unavailable.
    #[must_use]
    pub fn connected_leases(ledger: &Ledger) -> BTreeMap<NodeId, Epoch> {
        ledger.connected_leases().map(|(node, lease)| (node, lease.epoch)).collect()
    }

    /// Adds up the leader's own `reports`. The copies that other nodes get have no tenants.
    #[must_use]
    pub fn sum(leases: &BTreeMap<NodeId, Epoch>, reports: &NodeReports) -> Self {
        let mut sums: HashMap<(TenantId, PoolId), u64> = HashMap::default();
        let mut is_complete = true;
        for (node, epoch) in leases {
            let Some(aged) = reports.get(node).filter(|aged| aged.epoch == *epoch) else {
                is_complete = false;
                continue;
            };
            for &(tenant, pool, units) in &aged.report.policy.in_use {
                let sum = sums.entry((tenant, pool)).or_default();
                *sum = sum.saturating_add(units);
            }
        }
        let mut units = Vec::from_iter(sums);
        units.sort_unstable();
        Self { units, is_complete }
    }

    pub fn of(&self, tenant: TenantId) -> impl Iterator<Item = (PoolId, u64)> {
        let first = self.units.partition_point(|((owner, _), _)| *owner < tenant);
        let own = self.units[first..].iter().take_while(move |((owner, _), _)| *owner == tenant);
        own.map(|((_, pool), units)| (*pool, *units))
    }
}
