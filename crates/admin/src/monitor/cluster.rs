//! Metrics with the totals of the whole cluster. Only the leader has them, because all nodes report
//! to it. So they are complete even while Prometheus can't read one of the nodes.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_core::grantor::message::{GrantorReport, PoolUse};
use leasehold_core::id::{FeatureId, NodeId, PoolId};
use leasehold_core::ledger::Ledger;
use leasehold_core::time::Moment;
use leasehold_node::peers::NodeReports;
use metrics::{counter, gauge};

use super::publish::{PoolPeaks, PoolsSnapshot, to_gauge};
use crate::service::status::LiveReports;

/// What the leader remembers from one look at the nodes' reports to the next.
#[derive(Default)]
pub(super) struct ClusterTotals {
    peaks: PoolPeaks,
    denials: ClusterDenialCounter,
}

impl ClusterTotals {
    /// Publishes the totals, unless the report of a node with a lease is missing.
    pub(super) fn publish(
        &mut self,
        now: Moment,
        ledger: &Ledger,
        pools: &PoolsSnapshot,
        reports: &NodeReports,
    ) {
        self.denials.add(reports);
        let live = LiveReports::new(ledger, reports);
        if !live.is_complete {
            return;
        }
        // Nothing limits the numbers that nodes report, so the sum must not overflow.
        let sum = |of: &dyn Fn(&GrantorReport) -> u64| {
            live.reports.values().map(|report| of(report)).fold(0, u64::saturating_add)
        };
        for (id, terms, total) in pools.iter() {
            let set = |state, units| {
                gauge!("leasehold_cluster_pool_units", &PoolsSnapshot::labels(terms, state))
                    .set(units);
            };
            PoolsSnapshot::units_by_state(total)
                .into_iter()
                .for_each(|(state, units)| set(state, units));
            set("in_use", to_gauge(sum(&|report| reported_pool_use(report, *id).in_use)));
            set("free", to_gauge(sum(&|report| reported_pool_use(report, *id).free)));
        }
        let peaks = self.peaks.update(now, pools, |id| sum(&|report| report.peak(id)));
        for (labels, peak) in peaks {
            gauge!("leasehold_cluster_pool_peak_units", &labels).set(peak);
        }
        gauge!("leasehold_cluster_checkouts_running").set(to_gauge(sum(&|it| it.running)));
        let features: BTreeSet<&FeatureId> = pools.iter().map(|(_, it, _)| &it.feature).collect();
        for feature in features {
            let label = [("feature", feature.to_string())];
            let waiting = sum(&|report| report.waiting.get(feature).copied().unwrap_or(0));
            gauge!("leasehold_cluster_feature_waiting_units", &label).set(to_gauge(waiting));
            let denied = self.denials.totals.get(feature).copied().unwrap_or(0);
            counter!("leasehold_cluster_feature_denials_total", &label).absolute(denied);
        }
    }
}

/// A node's units of one pool, as the node reports them.
fn reported_pool_use(report: &GrantorReport, pool: PoolId) -> PoolUse {
    report.pools.get_or_default(pool)
}

/// Counts the denials at all nodes since this node began to lead.
#[derive(Default)]
struct ClusterDenialCounter {
    /// What each node reported last: its denials since its process started. `None`: this node has
    /// just begun to lead, so earlier denials don't count.
    last_reported: Option<BTreeMap<(NodeId, FeatureId), u64>>,
    totals: BTreeMap<FeatureId, u64>,
}

impl ClusterDenialCounter {
    fn add(&mut self, reports: &NodeReports) {
        let newest = reports.iter().flat_map(|(node, known)| {
            let denied = known.report.denied.iter();
            denied.map(|(feature, denied)| ((*node, feature.clone()), *denied))
        });
        let Some(reported) = &mut self.last_reported else {
            self.last_reported = Some(newest.collect());
            return;
        };
        for ((node, feature), denied) in newest {
            let before = reported.insert((node, feature.clone()), denied).unwrap_or(0);
            // A node that has restarted counts from 0 again.
            let new = denied.checked_sub(before).unwrap_or(denied);
            let counted = self.totals.entry(feature).or_default();
            *counted = counted.saturating_add(new);
        }
    }
}

#[cfg(test)]
mod tests {
    use leasehold_core::id::Epoch;
    use leasehold_node::peers::AgedReport;

    use super::*;

    #[test]
    fn denials_of_all_nodes_are_added_up_also_after_a_restart() {
        let mut denials = ClusterDenialCounter::default();
        let cpa: FeatureId = "cpa".parse().unwrap();
        for (reported, counted) in [([7, 2], 0), ([8, 2], 1), ([8, 5], 4), ([1, 5], 5)] {
            let report = |denied| GrantorReport {
                denied: BTreeMap::from([(cpa.clone(), denied)]),
                ..GrantorReport::default()
            };
            let reports = reported.map(|denied| AgedReport {
                epoch: Epoch(1),
                age_ms: 0,
                report: report(denied),
            });
            denials.add(&(1..).map(NodeId).zip(reports).collect());
            assert_eq!(denials.totals.get(&cpa).copied().unwrap_or(0), counted, "{reported:?}");
        }
    }
}
