//! Prometheus metrics with cluster-wide totals: the units of each pool (one feature of one license
//! set), running checkouts, queues and denials.
//!
//! Every node regularly sends the leader a *report* of its own numbers, so only the leader's
//! monitor publishes the totals. They are complete even while Prometheus can't scrape some node.
//! Peaks come from the leader's history recorder, because nodes have theirs at different times.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_ledger::id::{FeatureId, NodeId, PoolId};
use leasehold_ledger::time::Moment;
use leasehold_ledger::{Ledger, PoolTotals};
use leasehold_messages::GrantorReport;
use leasehold_node::peers::NodeReports;
use leasehold_node::peers::pool_use::{ClusterPoolUse, PoolUseSums};
use metrics::{counter, gauge};

use super::callers::CallerSnapshot;
use super::publish::{PoolPeaks, PoolsSnapshot, to_gauge};
use crate::service::status::LiveReports;

/// The state that the leader carries from one tick of the monitor to the next.
pub(super) struct ClusterTotals {
    /// The cluster's time of day when this node became the leader.
    leading_since_s: u64,
    peaks: PoolPeaks,
    denials: ClusterDenialCounter,
}

impl ClusterTotals {
    pub(super) fn new(leading_since_s: u64) -> Self {
        Self {
            leading_since_s,
            peaks: PoolPeaks::default(),
            denials: ClusterDenialCounter::default(),
        }
    }

    /// Publishes the most units that were in use at one moment. `recorded` has the recorder's peaks
    /// of the last seconds.
    pub(super) fn publish_peaks(
        &mut self,
        now: Moment,
        pools: &PoolsSnapshot,
        callers: &CallerSnapshot,
        recorded: &BTreeMap<PoolId, u64>,
    ) {
        // Until the recorder has run, the peaks are missing, or are from an earlier term.
        if !callers.is_recorded_after(self.leading_since_s) {
            return;
        }
        // The clocks of two nodes are aligned only within a round trip, so calls that followed each
        // other may seem to overlap. After a reduction, nodes may have more units than are entitled.
        let possible = pools.iter().filter_map(|(id, _, totals)| {
            let PoolTotals { entitled, live, frozen, .. } = *totals;
            let max_units = entitled.get().max(live.get() + frozen.get());
            Some((*id, max_units.min(*recorded.get(id)?)))
        });
        let possible: BTreeMap<PoolId, u64> = possible.collect();
        let peak_of = |id| possible.get(&id).copied().unwrap_or(0);
        for (labels, peak) in self.peaks.update(now, pools, peak_of) {
            gauge!("leasehold_cluster_pool_peak_units", &labels).set(peak);
        }
    }

    /// Publishes the totals. Publishes nothing if a node with a live lease has not reported.
    pub(super) fn publish(
        &mut self,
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
        let pool_uses =
            PoolUseSums::new(ledger, live.reports.iter().map(|(id, report)| (*id, *report)));
        for (id, spec, ledger_totals) in pools.iter() {
            let set_units = |state, units| {
                gauge!("leasehold_cluster_pool_units", &PoolsSnapshot::labels(spec, state))
                    .set(units);
            };
            for (state, units) in PoolsSnapshot::units_by_state(ledger_totals) {
                set_units(state, units);
            }
            let ClusterPoolUse { in_use, held_back, free } = pool_uses.of_pool(*id);
            for (state, units) in [("in_use", in_use), ("held_back", held_back), ("free", free)] {
                set_units(state, to_gauge(units));
            }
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
    use leasehold_ledger::id::Epoch;
    use leasehold_node::peers::AgedReport;

    use leasehold_node::testing::ledgers::{
        apply, cluster_ledger, install_command, production_set,
    };

    use super::*;
    use crate::monitor::tests::{callers_at, render_series};

    #[test]
    fn the_peak_is_that_of_the_recorder_in_this_term_and_at_most_the_units_in_force() {
        let mut ledger = cluster_ledger(&["east"]);
        let set = production_set("main", "2026-01-01", "2026-12-31", 100);
        apply(&mut ledger, &install_command(1, vec![set]));
        let pools = PoolsSnapshot::from_ledger(&ledger);
        let pool = *ledger.pools().keys().next().unwrap();
        let mut totals = ClusterTotals::new(1_000);
        for (as_of_s, recorded, expected) in
            [(999, 90, None), (1_001, 60, Some(60)), (1_003, 7, Some(60)), (1_005, 101, Some(100))]
        {
            let callers = callers_at(as_of_s);
            let recorded = BTreeMap::from([(pool, recorded)]);
            let series =
                render_series(|| totals.publish_peaks(Moment(0), &pools, &callers, &recorded));
            let expected = expected.map(|peak| {
                format!("leasehold_cluster_pool_peak_units{{set=\"main\",feature=\"cpa\"}} {peak}")
            });
            assert_eq!(series, Vec::from_iter(expected), "at {as_of_s}");
        }
    }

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
