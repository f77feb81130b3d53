//! The metrics that have series for each pool (one feature of one license set).
//!
//! A large cluster has over 100,000 of them, which would take the exporter's registry a second. So this module writes
//! their lines itself. The names of sets and features have no character that needs an escape.

use std::collections::BTreeMap;
use std::fmt::{Display, Write};

use leasehold_ledger::id::PoolId;
use leasehold_ledger::time::Moment;
use leasehold_ledger::usage::peaks::PeakTracker;
use leasehold_ledger::{Ledger, PoolTotals};
use leasehold_messages::{GrantorReport, PoolUse};
use leasehold_node::peers::pool_use::{ClusterPoolUse, PoolUseSums};

/// A peak stays visible for at least this long. Prometheus scrapes more often, so it sees every
/// peak that occurs between two scrapes.
const PEAKS_WINDOW_MS: u64 = 60_000;

/// The peak concurrent use of each pool, over a sliding window of one minute.
#[derive(Clone)]
pub(super) struct PoolPeaks(PeakTracker);

impl Default for PoolPeaks {
    fn default() -> Self {
        Self(PeakTracker::new(PEAKS_WINDOW_MS))
    }
}

impl PoolPeaks {
    pub(super) fn record(&mut self, now: Moment, peaks: impl Iterator<Item = (PoolId, u64)>) {
        self.0.rotate_windows(now);
        peaks.for_each(|(pool, peak)| self.0.record(now, pool, peak));
    }

    pub(super) fn record_report(&mut self, now: Moment, report: &GrantorReport) {
        let pools = report.pools.keys().chain(report.peaks.keys());
        self.record(now, pools.map(|pool| (*pool, report.peak(*pool))));
    }
}

pub(super) struct PoolPage {
    /// Each pool's labels.
    pools: Vec<(PoolId, String, PoolTotals)>,
    /// In Prometheus's text format.
    pub(super) text: String,
}

impl PoolPage {
    pub(super) fn new(ledger: &Ledger) -> Self {
        let pools = ledger.pools().iter().map(|(id, pool)| {
            let labels = format!(r#"set="{}",feature="{}""#, pool.spec.set, pool.spec.feature);
            (*id, labels, ledger.pool_totals(*id).unwrap_or_default())
        });
        Self { pools: pools.collect(), text: String::new() }
    }

    /// The cluster's pools, and what this node uses of each. The sum over all nodes is the cluster's use.
    pub(super) fn add_node(&mut self, report: &GrantorReport, peaks: &PoolPeaks) {
        self.add_gauge("leasehold_pool_units", "Units of each pool, by state.", |_, totals| {
            ledger_states(totals)
        });
        self.add_gauge(
            "leasehold_node_pool_units",
            "Units of each pool at this node: in use, held back for safety, or free.",
            |pool, _| {
                let PoolUse { in_use, free } = report.pool_use(pool);
                use_states(in_use, report.held_back.get(&pool).copied().unwrap_or(0), free)
            },
        );
        let peaks = peaks.0.by_pool();
        self.add_gauge(
            "leasehold_node_pool_peak_units",
            "The most units in use at this node at one time in the last minute. A sum over nodes \
             exceeds the cluster's peak.",
            |pool, _| [("", peak_of(&peaks, pool).max(report.peak(pool)))],
        );
    }

    pub(super) fn add_cluster_use(&mut self, sums: &PoolUseSums) {
        self.add_gauge(
            "leasehold_cluster_pool_units",
            "Units of each pool in the whole cluster, by state. Only the leader has this metric.",
            |pool, totals| {
                let ClusterPoolUse { in_use, held_back, free } = sums.of_pool(pool);
                ledger_states(totals).into_iter().chain(use_states(in_use, held_back, free))
            },
        );
    }

    pub(super) fn add_cluster_peaks(&mut self, peaks: &PoolPeaks) {
        let peaks = peaks.0.by_pool();
        self.add_gauge(
            "leasehold_cluster_pool_peak_units",
            "The most units in use in the cluster at one time in the last minute. Only at the leader.",
            |pool, _| [("", peak_of(&peaks, pool))],
        );
    }

    /// `states` gives a pool's values by their label `state`, which is left out if it is empty.
    fn add_gauge<Units: Display, States: IntoIterator<Item = (&'static str, Units)>>(
        &mut self,
        name: &str,
        help: &str,
        states: impl Fn(PoolId, &PoolTotals) -> States,
    ) {
        // Writing to a string can't fail.
        let _ = writeln!(self.text, "# HELP {name} {help}\n# TYPE {name} gauge");
        for (pool, labels, totals) in &self.pools {
            for (state, units) in states(*pool, totals) {
                let _ = match state {
                    "" => writeln!(self.text, "{name}{{{labels}}} {units}"),
                    _ => writeln!(self.text, r#"{name}{{{labels},state="{state}"}} {units}"#),
                };
            }
        }
        self.text.push('\n');
    }
}

fn peak_of(peaks: &BTreeMap<PoolId, u64>, pool: PoolId) -> u64 {
    peaks.get(&pool).copied().unwrap_or(0)
}

/// The `reserve` is allocated to no node, and may be negative. `lent` units are allocated to nodes.
fn ledger_states(totals: &PoolTotals) -> [(&'static str, i128); 4] {
    let PoolTotals { entitled, reserve, live, frozen } = *totals;
    let [entitled, live, frozen] = [entitled, live, frozen].map(|units| units.get().into());
    [("entitled", entitled), ("reserve", reserve.into()), ("lent", live), ("frozen", frozen)]
}

fn use_states(in_use: u64, held_back: u64, free: u64) -> [(&'static str, i128); 3] {
    [("in_use", in_use.into()), ("held_back", held_back.into()), ("free", free.into())]
}
