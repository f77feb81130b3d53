//! Prometheus metrics with cluster-wide totals: the units of each pool (one feature of one license
//! set), running checkouts, queues and denials.
//!
//! Every node regularly sends the leader a *report* of its own numbers, so only the leader's
//! monitor publishes the totals. They are complete even while Prometheus can't scrape some node.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_core::grantor::message::{GrantorReport, PoolUse};
use leasehold_core::id::{FeatureId, NodeId, PoolId};
use leasehold_core::ledger::Ledger;
use leasehold_core::time::Moment;
use leasehold_node::peers::NodeReports;
use metrics::{counter, gauge};

use super::publish::{PoolPeaks, PoolsSnapshot, to_gauge};
use crate::service::status::LiveReports;

/// The state that the leader carries from one tick of the monitor to the next.
#[derive(Default)]
pub(super) struct ClusterTotals {
    peaks: PoolPeaks,
    denials: ClusterDenialCounter,
}

impl ClusterTotals {
    /// Publishes the totals. Publishes nothing if a node with a live lease has not reported.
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
        let sum_over_nodes = |value_of: &dyn Fn(&GrantorReport) -> u64| {
            live.reports.values().map(|report| value_of(report)).fold(0, u64::saturating_add)
        };
        for (id, spec, ledger_totals) in pools.iter() {
            let set_units = |state, units| {
                gauge!("leasehold_cluster_pool_units", &PoolsSnapshot::labels(spec, state))
                    .set(units);
            };
            for (state, units) in PoolsSnapshot::units_by_state(ledger_totals) {
                set_units(state, units);
            }
            let in_use = sum_over_nodes(&|report| reported_pool_use(report, *id).in_use);
            set_units("in_use", to_gauge(in_use));
            let free = sum_over_nodes(&|report| reported_pool_use(report, *id).free);
            set_units("free", to_gauge(free));
        }
        let peaks = self.peaks.update(now, pools, |id| sum_over_nodes(&|report| report.peak(id)));
        for (labels, peak) in peaks {
            gauge!("leasehold_cluster_pool_peak_units", &labels).set(peak);
        }
        gauge!("leasehold_cluster_checkouts_running")
            .set(to_gauge(sum_over_nodes(&|report| report.running)));
        let features: BTreeSet<&FeatureId> =
            pools.iter().map(|(_, spec, _)| &spec.feature).collect();
        for feature in features {
            let label = [("feature", feature.to_string())];
            let waiting =
                sum_over_nodes(&|report| report.waiting.get(feature).copied().unwrap_or(0));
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
    /// just become the leader, so the next reports are only the baseline.
    last_reported: Option<BTreeMap<(NodeId, FeatureId), u64>>,
    totals: BTreeMap<FeatureId, u64>,
}

impl ClusterDenialCounter {
    /// Adds the increase of each node's counter since the last call. For example, if a node reports
    /// 7, 8 and then 1 after a restart, the total is 0, 1 and then 2.
    fn add(&mut self, reports: &NodeReports) {
        let current = reports.iter().flat_map(|(node, aged)| {
            let denied = aged.report.denied.iter();
            denied.map(|(feature, denied)| ((*node, feature.clone()), *denied))
        });
        let Some(reported) = &mut self.last_reported else {
            self.last_reported = Some(current.collect());
            return;
        };
        for ((node, feature), denied) in current {
            let previous = reported.insert((node, feature.clone()), denied).unwrap_or(0);
            // A node that has restarted counts from 0 again.
            let increase = denied.checked_sub(previous).unwrap_or(denied);
            let total = self.totals.entry(feature).or_default();
            *total = total.saturating_add(increase);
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
        for (reported, expected_total) in [([7, 2], 0), ([8, 2], 1), ([8, 5], 4), ([1, 5], 5)] {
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
            assert_eq!(
                denials.totals.get(&cpa).copied().unwrap_or(0),
                expected_total,
                "{reported:?}"
            );
        }
    }
}
