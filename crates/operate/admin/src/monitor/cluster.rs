//! Prometheus metrics with cluster-wide totals: the units of each pool (one feature of one license
//! set), running checkouts, queues and denials.
//!
//! Every node regularly sends the leader a *report* of its own numbers, so only the leader's
//! monitor publishes the totals. They are complete even while Prometheus can't scrape some node.
//! Peaks come from the leader's history recorder, because nodes have theirs at different times.

use std::collections::BTreeMap;

use leasehold_ledger::id::{FeatureId, NodeId, PoolId};
use leasehold_ledger::time::Moment;
use leasehold_ledger::{Ledger, PoolTotals};
use leasehold_messages::GrantorReport;
use leasehold_node::peers::NodeReports;
use metrics::{counter, gauge};

use super::callers::CallerSnapshot;
use super::pools::{PoolPage, PoolPeaks};
use super::publish::{features, to_gauge};
use crate::service::status::LiveReports;

/// The state that the leader carries from one tick of the monitor to the next.
#[derive(Clone)]
pub(super) struct ClusterTotals {
    /// The cluster's time of day when this node became the leader.
    leading_since_s: u64,
    peaks: PoolPeaks,
    /// Until the recorder has run, its peaks are missing, or are from an earlier term.
    are_peaks_current: bool,
    denials: ClusterDenialCounter,
}

impl ClusterTotals {
    pub(super) fn new(leading_since_s: u64) -> Self {
        Self {
            leading_since_s,
            peaks: PoolPeaks::default(),
            are_peaks_current: false,
            denials: ClusterDenialCounter::default(),
        }
    }

    /// `recorded` has the recorder's peaks of the last seconds.
    pub(super) fn record_peaks(
        &mut self,
        now: Moment,
        ledger: &Ledger,
        callers: &CallerSnapshot,
        recorded: &BTreeMap<PoolId, u64>,
    ) {
        self.are_peaks_current = callers.is_recorded_after(self.leading_since_s);
        if !self.are_peaks_current {
            return;
        }
        // The clocks of two nodes are aligned only within a round trip, so calls that followed each
        // other may seem to overlap. After a reduction, nodes may have more units than are entitled.
        let possible = recorded.iter().filter_map(|(pool, peak)| {
            let PoolTotals { entitled, live, frozen, .. } = ledger.pool_totals(*pool)?;
            Some((*pool, entitled.get().max(live.get() + frozen.get()).min(*peak)))
        });
        self.peaks.record(now, possible);
    }

    pub(super) fn count_denials(&mut self, reports: &NodeReports) {
        self.denials.add(reports);
    }

    /// Publishes the most units that were in use at one moment.
    pub(super) fn publish_peaks(&self, pools: &mut PoolPage) {
        if self.are_peaks_current {
            pools.add_cluster_peaks(&self.peaks);
        }
    }

    /// Publishes the totals. Publishes nothing if a node with a live lease has not reported.
    pub(super) fn publish(&self, ledger: &Ledger, reports: &NodeReports, pools: &mut PoolPage) {
        let live = LiveReports::new(ledger, reports);
        if !live.is_complete {
            return;
        }
        // Nothing limits the numbers that nodes report, so the sum must not overflow.
        let sum_over_nodes = |value_of: &dyn Fn(&GrantorReport) -> u64| {
            live.reports.values().map(|report| value_of(report)).fold(0, u64::saturating_add)
        };
        pools.add_cluster_use(&live.pool_use(ledger));
        gauge!("leasehold_cluster_checkouts_running")
            .set(to_gauge(sum_over_nodes(&|report| report.running)));
        for feature in features(ledger) {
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
#[derive(Clone, Default)]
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
    use crate::monitor::tests::callers_at;

    #[test]
    fn the_peak_is_that_of_the_recorder_in_this_term_and_at_most_the_units_in_force() {
        let mut ledger = cluster_ledger(&["east"]);
        let set = production_set("main", "2026-01-01", "2026-12-31", 100);
        apply(&mut ledger, &install_command(1, vec![set]));
        let pool = *ledger.pools().keys().next().unwrap();
        let mut totals = ClusterTotals::new(1_000);
        for (as_of_s, recorded, expected) in
            [(999, 90, None), (1_001, 60, Some(60)), (1_003, 7, Some(60)), (1_005, 101, Some(100))]
        {
            let callers = callers_at(as_of_s);
            let recorded = BTreeMap::from([(pool, recorded)]);
            totals.record_peaks(Moment(0), &ledger, &callers, &recorded);
            let mut page = PoolPage::new(&ledger);
            totals.publish_peaks(&mut page);
            let series =
                Vec::from_iter(page.text.lines().filter(|line| line.starts_with("leasehold_")));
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
