//! The sampler of the usage time series. At the leader, the history actor passes it the latest
//! report of each node every two seconds. It sums up the reports for each site and for the whole
//! cluster, and aggregates these samples into one record per minute.
//!
//! A sample includes a site only if the usage of all its nodes is known. That is so for a node
//! without a live lease, which has no usage, and for a node that has sent a fresh report under its
//! current lease (its *epoch*). A sample includes the whole cluster only if it includes all sites.
//! A record's *coverage* says how many seconds were sampled in this way.
//!
//! *Unlicensed callers* are phone callers who had to go without a license. Nodes report them as
//! cumulative counters, and the recorder stores the increase.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{HistoryLocation, UseRecord, UsedUnits};
use crate::grantor::message::GrantorReport;
use crate::id::{Epoch, FeatureId, NodeId, PoolId, ProcessId, SiteName};
use crate::ledger::{Ledger, NodeRecord};

/// The time between two samples. Each report includes the peaks since the previous sample.
pub const SAMPLE_INTERVAL_MS: u64 = 2_000;
pub(super) const SAMPLE_INTERVAL_S: u64 = SAMPLE_INTERVAL_MS / 1_000;
const MINUTE_S: u64 = 60;
/// An older report is stale, and is ignored. Nodes report once a second.
const MAX_REPORT_AGE_MS: u64 = 5_000;

/// A node's last report, and its age.
#[derive(Clone, Copy, Debug)]
pub struct LatestNodeReport<'a> {
    pub report: &'a GrantorReport,
    /// The lease under which the node sent it.
    pub epoch: Epoch,
    pub age_ms: u64,
}

/// The last recorded value of each node's cumulative counters of unlicensed callers. A new leader
/// resumes from these values, so no caller is recorded twice or left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnlicensedTotals(BTreeMap<NodeId, NodeUnlicensedTotals>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct NodeUnlicensedTotals {
    /// The process that reported the counters. They restart at 0 with each process.
    process: ProcessId,
    #[serde(rename = "without")]
    by_feature: BTreeMap<FeatureId, u64>,
}

/// A copy of what the recorder needs from the ledger, the replicated cluster state. Reading the
/// ledger holds a lock, so the caller takes this copy before the reports are summed up.
#[derive(Clone, Debug, Default)]
pub struct ClusterRoster {
    members: Vec<RosterMember>,
    features: BTreeMap<PoolId, FeatureId>,
    /// The maximum number of units of each feature that can be in use.
    max_units: BTreeMap<FeatureId, u64>,
}

#[derive(Clone, Debug)]
struct RosterMember {
    id: NodeId,
    site: SiteName,
    /// The node's live lease, and the process that holds it. A node without one has no usage.
    lease: Option<(Epoch, ProcessId)>,
}

/// What was used in one minute.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MinuteRecord {
    /// Minutes since the Unix epoch.
    pub number: u64,
    pub record: UseRecord,
    /// The counters as of this minute's last sample.
    #[serde(rename = "counted")]
    pub unlicensed_totals: UnlicensedTotals,
}

/// Accumulates samples into the record of the current minute.
#[derive(Debug, Default)]
pub struct HistoryRecorder {
    minute: MinuteRecord,
}

impl ClusterRoster {
    #[must_use]
    pub fn from_ledger(ledger: &Ledger) -> Self {
        let members = ledger.nodes().filter(|(_, node)| !node.removed);
        let to_roster_member = |(id, node): (NodeId, &NodeRecord)| {
            let live = node.lease.as_ref().filter(|lease| lease.live);
            RosterMember {
                id,
                site: node.site.clone(),
                lease: live.map(|lease| (lease.epoch, lease.process)),
            }
        };
        let mut max_units: BTreeMap<FeatureId, u64> = BTreeMap::new();
        for pool in ledger.pools().values() {
            // A pool has the units of one feature of one license set. If the vendor has reduced it,
            // running checkouts may still hold more units than are entitled. The pool's reserve
            // (its unallocated units) is then negative by that amount.
            let overdrawn = pool.reserve.min(0).unsigned_abs();
            let units = pool.spec.entitled.get().saturating_add(overdrawn);
            let sum = max_units.entry(pool.spec.feature.clone()).or_default();
            *sum = sum.saturating_add(units);
        }
        let pools = ledger.pools().iter();
        Self {
            max_units,
            members: members.map(to_roster_member).collect(),
            features: pools.map(|(id, pool)| (*id, pool.spec.feature.clone())).collect(),
        }
    }
}

impl HistoryRecorder {
    /// Continues a minute that another leader has begun to record.
    #[must_use]
    pub fn resume(minute: MinuteRecord) -> Self {
        Self { minute }
    }

    /// The minute that is not over yet.
    #[must_use]
    pub fn current(&self) -> &MinuteRecord {
        &self.minute
    }

    /// Adds a sample. If it begins a new minute, returns the completed one.
    pub fn sample(
        &mut self,
        unix_s: u64,
        roster: &ClusterRoster,
        reports: &BTreeMap<NodeId, LatestNodeReport<'_>>,
    ) -> Option<MinuteRecord> {
        let number = unix_s / MINUTE_S;
        // The wall clock may step back a little. A sample from the previous minute then counts
        // toward the current one, so that a completed minute is not reopened.
        let number = if number + 1 == self.minute.number { number + 1 } else { number };
        // A minute without any coverage is not returned: its record continues under the new number.
        let is_over = number != self.minute.number && !self.minute.record.coverage_s.is_empty();
        let completed = is_over.then(|| {
            let next = MinuteRecord {
                unlicensed_totals: self.minute.unlicensed_totals.clone(),
                ..MinuteRecord::default()
            };
            std::mem::replace(&mut self.minute, next)
        });
        self.minute.number = number;
        self.add_sample(roster, reports);
        completed
    }

    fn add_sample(
        &mut self,
        roster: &ClusterRoster,
        reports: &BTreeMap<NodeId, LatestNodeReport<'_>>,
    ) {
        let mut sample = UseRecord::default();
        let mut is_site_covered: BTreeMap<&SiteName, bool> = BTreeMap::new();
        for RosterMember { id, site, lease } in &roster.members {
            let report = reports
                .get(id)
                .filter(|latest| latest.age_ms <= MAX_REPORT_AGE_MS)
                .filter(|latest| lease.is_some_and(|(epoch, _)| epoch == latest.epoch));
            let is_usage_known = lease.is_none() || report.is_some();
            *is_site_covered.entry(site).or_insert(true) &= is_usage_known;
            if let (Some(LatestNodeReport { report, .. }), Some((_, process))) = (report, lease) {
                // A report is added to the node's site, and to the whole cluster (`None`).
                let locations = [Some(site.clone()), None];
                add_report(&mut sample, roster, report, &locations);
                self.count_unlicensed_callers(&mut sample, (*id, *process), report, &locations);
            }
        }

        let mut covered: Vec<HistoryLocation> = is_site_covered
            .iter()
            .filter(|(_, is_covered)| **is_covered)
            .map(|(site, _)| Some((*site).clone()))
            .collect();
        if is_site_covered.values().all(|is_covered| *is_covered) {
            covered.push(None);
        }

        for (feature, by_location) in &mut sample.used {
            // A checkout that moved between nodes is in the peaks of both, so cap the sum.
            let max_units = roster.max_units.get(feature).copied().unwrap_or(u64::MAX);
            by_location.values_mut().for_each(|used| used.peak = used.peak.min(max_units));
            for (_, used) in
                by_location.iter_mut().filter(|(location, _)| !covered.contains(location))
            {
                // The sums of this location are incomplete, so drop them. The unlicensed callers
                // stay, because each of them is reported as an increase only once, and would
                // otherwise be lost.
                *used = UsedUnits {
                    unlicensed_callers: used.unlicensed_callers,
                    ..UsedUnits::default()
                };
            }
            by_location.retain(|_, used| *used != UsedUnits::default());
        }
        sample.used.retain(|_, by_location| !by_location.is_empty());
        sample.coverage_s =
            covered.into_iter().map(|location| (location, SAMPLE_INTERVAL_S)).collect();
        self.minute.record.add(&sample);
    }

    /// Adds the callers that went without a license since the last sample.
    fn count_unlicensed_callers(
        &mut self,
        sample: &mut UseRecord,
        (id, process): (NodeId, ProcessId),
        report: &GrantorReport,
        locations: &[HistoryLocation],
    ) {
        let last_totals = self.minute.unlicensed_totals.0.entry(id).or_default();
        if last_totals.process != process {
            *last_totals = NodeUnlicensedTotals { process, ..NodeUnlicensedTotals::default() };
        }
        for (feature, total) in &report.unserved_callers {
            let previous = last_totals.by_feature.insert(feature.clone(), *total).unwrap_or(0);
            let unlicensed_callers = total.saturating_sub(previous);
            if unlicensed_callers > 0 {
                let increase = UsedUnits { unlicensed_callers, ..UsedUnits::default() };
                add_concurrent_use(sample, feature, locations, &increase);
            }
        }
    }
}

/// Adds a node's units in use, their peaks, and the units that its queued requests wait for.
fn add_report(
    sample: &mut UseRecord,
    roster: &ClusterRoster,
    report: &GrantorReport,
    locations: &[HistoryLocation],
) {
    for (pool, used) in report.pools.iter() {
        let Some(feature) = roster.features.get(pool) else { continue };
        let peak = report.peak(*pool);
        if peak > 0 {
            let unit_s = used.in_use.saturating_mul(SAMPLE_INTERVAL_S);
            let used = UsedUnits { unit_s, peak, ..UsedUnits::default() };
            add_concurrent_use(sample, feature, locations, &used);
        }
    }
    for (feature, waiting) in &report.waiting {
        let used = UsedUnits { waiting: *waiting, ..UsedUnits::default() };
        add_concurrent_use(sample, feature, locations, &used);
    }
}

/// Adds usage that happens at the same time as the sample's. Unlike in [`UsedUnits::add`], which
/// merges different times, the peaks are summed as well.
fn add_concurrent_use(
    sample: &mut UseRecord,
    feature: &FeatureId,
    locations: &[HistoryLocation],
    added: &UsedUnits,
) {
    let by_location = sample.used.entry(feature.clone()).or_default();
    for location in locations {
        let used = by_location.entry(location.clone()).or_default();
        *used = UsedUnits {
            unit_s: used.unit_s.saturating_add(added.unit_s),
            peak: used.peak.saturating_add(added.peak),
            waiting: used.waiting.saturating_add(added.waiting),
            unlicensed_callers: used.unlicensed_callers.saturating_add(added.unlicensed_callers),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grantor::message::PoolUse;
    use crate::ledger::tests::fixture::{
        FIRST_POOL, bootstrapped_ledger, freeze, open_next_lease, production_set,
    };

    fn ledger() -> Ledger {
        let mut ledger = bootstrapped_ledger(
            &[(1, "east"), (2, "west")],
            vec![production_set("all", &[("cpa", 9)])],
        );
        open_next_lease(&mut ledger, 1, 1);
        open_next_lease(&mut ledger, 2, 2);
        ledger
    }

    fn report(in_use: u64, unserved_callers: u64) -> GrantorReport {
        GrantorReport {
            pools: BTreeMap::from([(FIRST_POOL, PoolUse { in_use, ..PoolUse::default() })]).into(),
            unserved_callers: BTreeMap::from([("cpa".parse().unwrap(), unserved_callers)]),
            ..GrantorReport::default()
        }
    }

    /// A report that a node has just sent under its current lease.
    fn fresh_report<'a>(
        ledger: &Ledger,
        node: u64,
        report: &'a GrantorReport,
    ) -> LatestNodeReport<'a> {
        let epoch = ledger.node(NodeId(node)).unwrap().lease.as_ref().unwrap().epoch;
        LatestNodeReport { report, epoch, age_ms: 0 }
    }

    #[test]
    fn a_peak_is_never_above_the_entitlement_and_a_report_of_an_ended_lease_does_not_count() {
        let mut ledger = ledger();
        let mut recorder = HistoryRecorder::default();
        let report = report(6, 1);
        let reports =
            [1, 2].map(|node| (NodeId(node), fresh_report(&ledger, node, &report))).into();
        recorder.sample(0, &ClusterRoster::from_ledger(&ledger), &reports);
        freeze(&mut ledger, 1);
        open_next_lease(&mut ledger, 1, 7);
        recorder.sample(2, &ClusterRoster::from_ledger(&ledger), &reports);
        let UseRecord { coverage_s, used } = &recorder.current().record;
        let used = used["cpa"][&None];
        assert_eq!((coverage_s[&None], used.peak, used.unlicensed_callers), (2, 9, 2));
    }

    #[test]
    fn while_a_node_is_silent_its_site_and_the_whole_cluster_have_no_coverage() {
        let ledger = ledger();
        let roster = ClusterRoster::from_ledger(&ledger);
        let mut recorder = HistoryRecorder::default();
        let east = report(3, 0);
        let west = report(2, 0);
        for second in (0..60).step_by(2) {
            let age_ms = if second < 40 { 100 } else { MAX_REPORT_AGE_MS + 1 };
            let reports = BTreeMap::from([
                (NodeId(1), fresh_report(&ledger, 1, &east)),
                (NodeId(2), LatestNodeReport { age_ms, ..fresh_report(&ledger, 2, &west) }),
            ]);
            assert!(recorder.sample(second, &roster, &reports).is_none());
        }
        let MinuteRecord { number, record, .. } =
            recorder.sample(60, &roster, &BTreeMap::new()).unwrap();
        assert_eq!(number, 0);
        let [east, west] = ["east", "west"].map(|site| Some(site.parse().unwrap()));
        let coverage_s = [(None, 40), (east.clone(), 60), (west.clone(), 40)];
        assert_eq!(record.coverage_s, BTreeMap::from(coverage_s));
        let used = &record.used["cpa"];
        let unit_s_and_peaks =
            [None, east, west].map(|location| (used[&location].unit_s, used[&location].peak));
        assert_eq!(unit_s_and_peaks, [(200, 5), (180, 3), (80, 2)]);
    }

    #[test]
    fn each_unlicensed_caller_is_recorded_once_across_restarts_of_the_leader_or_the_node() {
        let mut ledger = ledger();
        let mut recorder = HistoryRecorder::default();
        let mut recorded = 0;
        let mut minute = 0;
        // The node counts from 0 again after a restart.
        for (callers, leader_restarts, node_restarts) in
            [(3, false, false), (5, false, false), (6, true, false), (1, false, true)]
        {
            if node_restarts {
                freeze(&mut ledger, 1);
                open_next_lease(&mut ledger, 1, 7);
            }
            let report = report(0, callers);
            let reports = BTreeMap::from([(NodeId(1), fresh_report(&ledger, 1, &report))]);
            let roster = ClusterRoster::from_ledger(&ledger);
            recorder.sample(minute * MINUTE_S, &roster, &reports);
            minute += 1;
            let completed = recorder.sample(minute * MINUTE_S, &roster, &BTreeMap::new());
            let MinuteRecord { record, unlicensed_totals, .. } = completed.unwrap();
            let used = record.used.get("cpa");
            recorded += used.map_or(0, |locations| locations[&None].unlicensed_callers);
            if leader_restarts {
                recorder = HistoryRecorder::resume(MinuteRecord {
                    unlicensed_totals,
                    ..MinuteRecord::default()
                });
            }
        }
        assert_eq!(recorded, 6 + 1);
    }
}
