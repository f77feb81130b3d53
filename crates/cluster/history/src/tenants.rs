//! The tenants' share of the usage time series: units in use by tenant and feature, without sites.
//!
//! The recorder samples the nodes' heartbeats at each poll. These are not from the same moment, so a
//! sample can have a moving call twice. That is why operators see a tenant's highest one-minute
//! average. Heartbeats say nothing about the past, so the time without a leader is a gap.

use std::collections::BTreeMap;

use leasehold_ledger::id::{FeatureId, NodeId, TenantId};
use leasehold_ledger::is_default;
use leasehold_messages::GrantorReport;
use serde::{Deserialize, Serialize};

use crate::ClusterRoster;

/// Pairs of a tenant and a feature in one record or block: three for each possible cap. A day's
/// block then takes 50 MB while it is decoded. A time that would need more becomes a gap.
pub(crate) const MAX_TENANT_SERIES: usize = 30_000;

/// What tenants used during one interval.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantRecord {
    /// For how many seconds the use of all tenants is known. 0 without a policy.
    pub known_s: u64,
    pub used: BTreeMap<FeatureId, BTreeMap<TenantId, TenantUse>>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub demand: BTreeMap<FeatureId, BTreeMap<TenantId, TenantDemand>>,
}

/// What the averages of [`TenantUse`] hide.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "[u64; 2]", into = "[u64; 2]")]
pub struct TenantDemand {
    /// The most units of one sample.
    pub peak: u64,
    /// Callers who got no license, whether or not that was intended.
    pub denied: u64,
}

/// One tenant's use of one feature. It is serialized without names, because there are many.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "[u64; 2]", into = "[u64; 2]")]
pub struct TenantUse {
    /// The units in use, summed over the known seconds.
    pub unit_s: u64,
    /// The highest `unit_s` of one minute.
    pub peak_minute_unit_s: u64,
}

impl TenantRecord {
    /// One second at the use that these heartbeats report. It is empty without a policy, or if a
    /// node is missing that has a lease and may have calls.
    pub(crate) fn sample(
        roster: &ClusterRoster,
        reports: &BTreeMap<NodeId, &GrantorReport>,
        is_idle: impl Fn(&NodeId) -> bool,
    ) -> Self {
        let is_missing = |node: &NodeId| {
            roster.is_leased(*node) && !reports.contains_key(node) && !is_idle(node)
        };
        if !roster.has_policy || roster.members.keys().any(is_missing) {
            return Self::default();
        }
        let mut second = Self { known_s: 1, ..Self::default() };
        for (tenant, pool, units) in reports.values().flat_map(|report| &report.policy.in_use) {
            if let Some(feature) = roster.features.get(&pool.whole()) {
                let used = second.used_mut(*tenant, feature);
                used.unit_s = used.unit_s.saturating_add(*units);
                second.demand_mut(*tenant, feature).peak = used.unit_s;
            }
        }
        second
    }

    /// Adds a sample to the record of its minute.
    pub(crate) fn add_second(&mut self, second: &Self) {
        if self.series_count().max(second.series_count()) > MAX_TENANT_SERIES {
            return;
        }
        self.add(second);
        for used in self.used.values_mut().flat_map(BTreeMap::values_mut) {
            used.peak_minute_unit_s = used.unit_s;
        }
    }

    /// Merges in the record of another interval.
    pub(crate) fn add(&mut self, other: &Self) {
        self.known_s = self.known_s.saturating_add(other.known_s);
        for (feature, tenants) in &other.used {
            let sums = self.used.entry(feature.clone()).or_default();
            tenants.iter().for_each(|(tenant, used)| sums.entry(*tenant).or_default().add(*used));
        }
        for (feature, tenants) in &other.demand {
            let sums = self.demand.entry(feature.clone()).or_default();
            tenants
                .iter()
                .for_each(|(tenant, demand)| sums.entry(*tenant).or_default().add(*demand));
        }
    }

    pub fn used_mut(&mut self, tenant: TenantId, feature: &FeatureId) -> &mut TenantUse {
        self.used.entry(feature.clone()).or_default().entry(tenant).or_default()
    }

    pub fn demand_mut(&mut self, tenant: TenantId, feature: &FeatureId) -> &mut TenantDemand {
        self.demand.entry(feature.clone()).or_default().entry(tenant).or_default()
    }

    fn series_count(&self) -> usize {
        self.used.values().map(BTreeMap::len).sum()
    }
}

impl TenantDemand {
    fn add(&mut self, other: Self) {
        self.peak = self.peak.max(other.peak);
        self.denied = self.denied.saturating_add(other.denied);
    }
}

impl From<TenantDemand> for [u64; 2] {
    fn from(demand: TenantDemand) -> Self {
        [demand.peak, demand.denied]
    }
}

impl From<[u64; 2]> for TenantDemand {
    fn from([peak, denied]: [u64; 2]) -> Self {
        Self { peak, denied }
    }
}

impl TenantUse {
    /// Merges in the use of another interval.
    pub fn add(&mut self, other: Self) {
        self.unit_s = self.unit_s.saturating_add(other.unit_s);
        self.peak_minute_unit_s = self.peak_minute_unit_s.max(other.peak_minute_unit_s);
    }
}

/// The unit-seconds of the peak minute, and of all others. The second number is 0 for a minute, and
/// so takes no space.
impl From<TenantUse> for [u64; 2] {
    fn from(used: TenantUse) -> Self {
        [used.peak_minute_unit_s, used.unit_s.saturating_sub(used.peak_minute_unit_s)]
    }
}

impl From<[u64; 2]> for TenantUse {
    fn from([peak_minute_unit_s, other_unit_s]: [u64; 2]) -> Self {
        Self { unit_s: peak_minute_unit_s.saturating_add(other_unit_s), peak_minute_unit_s }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recorder::roster::RosterMember;
    use leasehold_ledger::id::{Epoch, PoolId};

    #[test]
    fn a_moving_call_hardly_raises_the_peak_and_a_missing_heartbeat_is_a_gap() {
        let feature: FeatureId = "cpa".parse().unwrap();
        let member = RosterMember { site: "east".parse().unwrap(), live_epoch: Some(Epoch(1)) };
        let roster = ClusterRoster {
            members: [1, 2].map(|node| (NodeId(node), member.clone())).into(),
            features: [(PoolId(1), feature.clone())].into(),
            has_policy: true,
            ..ClusterRoster::default()
        };
        let mut minute = TenantRecord::default();
        for (seconds, units_by_node) in [(50, &[5, 4][..]), (2, &[5, 5]), (8, &[5])] {
            let mut reports = vec![GrantorReport::default(); units_by_node.len()];
            for (report, units) in reports.iter_mut().zip(units_by_node) {
                report.policy.in_use.push((TenantId(2), PoolId(1), *units));
            }
            let second =
                TenantRecord::sample(&roster, &(1..).map(NodeId).zip(&reports).collect(), |_| {
                    false
                });
            (0..seconds).for_each(|_| minute.add_second(&second));
        }
        let mut two_minutes = minute.clone();
        two_minutes.add(&minute);
        let expected = TenantUse { unit_s: 940, peak_minute_unit_s: 470 };
        assert_eq!(
            (two_minutes.known_s, two_minutes.used[&feature][&TenantId(2)]),
            (104, expected)
        );
    }
}
