//! Makes one record a minute from what all nodes report to the leader.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{HistoryLocation, UseRecord, UsedUnits};
use crate::grantor::message::GrantorReport;
use crate::id::{Epoch, FeatureId, NodeId, PoolId, ProcessId, SiteName};
use crate::ledger::{Ledger, NodeRecord};

/// The time between two samples. Each report has the peaks since the sample before.
pub const SAMPLE_INTERVAL_MS: u64 = 2_000;
pub(super) const SAMPLE_INTERVAL_S: u64 = SAMPLE_INTERVAL_MS / 1_000;
const MINUTE_S: u64 = 60;
/// An older report does not say what is in use now. Nodes report once a second.
const MAX_REPORT_AGE_MS: u64 = 5_000;

/// A node's last report, and its age.
#[derive(Clone, Copy, Debug)]
pub struct LatestNodeReport<'a> {
    pub report: &'a GrantorReport,
    /// The lease under which the node sent it.
    pub epoch: Epoch,
    pub age_ms: u64,
}

/// How many callers of each node are in the records. A new leader goes on from here, so no caller
/// is recorded twice or left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnlicensedTotals(BTreeMap<NodeId, NodeUnlicensedTotals>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct NodeUnlicensedTotals {
    /// The counts of a node start at 0 with each process.
    process: ProcessId,
    #[serde(rename = "without")]
    by_feature: BTreeMap<FeatureId, u64>,
}

/// What the recorder needs to know of the ledger. The ledger is locked while it is read, so it is read
/// before the reports are added up.
#[derive(Clone, Debug, Default)]
pub struct ClusterRoster {
    members: Vec<RosterMember>,
    features: BTreeMap<PoolId, FeatureId>,
    /// The most units of each feature that can be in use.
    max_units: BTreeMap<FeatureId, u64>,
}

#[derive(Clone, Debug)]
struct RosterMember {
    id: NodeId,
    site: SiteName,
    /// The lease under which units may be in use, and its process. `None`: nothing is in use at the node.
    lease: Option<(Epoch, ProcessId)>,
}

/// What was used in one minute.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MinuteRecord {
    /// Counted since 1970.
    pub number: u64,
    pub record: UseRecord,
    /// Until the end of this minute.
    #[serde(rename = "counted")]
    pub unlicensed_totals: UnlicensedTotals,
}

#[derive(Debug, Default)]
pub struct HistoryRecorder {
    minute: MinuteRecord,
}

impl ClusterRoster {
    #[must_use]
    pub fn from_ledger(ledger: &Ledger) -> Self {
        let members = ledger.nodes().filter(|(_, node)| !node.removed);
        let member = |(id, node): (NodeId, &NodeRecord)| {
            let live = node.lease.as_ref().filter(|lease| lease.live);
            RosterMember {
                id,
                site: node.site.clone(),
                lease: live.map(|it| (it.epoch, it.process)),
            }
        };
        let mut most: BTreeMap<FeatureId, u64> = BTreeMap::new();
        for pool in ledger.pools().values() {
            // After a reduction, the reserve is below 0 by what running calls still hold.
            let units = pool.spec.entitled.get().saturating_add(pool.reserve.min(0).unsigned_abs());
            let sum = most.entry(pool.spec.feature.clone()).or_default();
            *sum = sum.saturating_add(units);
        }
        let features = ledger.pools().iter();
        Self {
            max_units: most,
            members: members.map(member).collect(),
            features: features.map(|(pool, it)| (*pool, it.spec.feature.clone())).collect(),
        }
    }
}

impl HistoryRecorder {
    /// Goes on with a minute that another leader has begun to record.
    #[must_use]
    pub fn resume(minute: MinuteRecord) -> Self {
        Self { minute }
    }

    /// The minute that is not over yet.
    #[must_use]
    pub fn current(&self) -> &MinuteRecord {
        &self.minute
    }

    /// Adds a sample. If a minute is over, returns it.
    pub fn sample(
        &mut self,
        unix_s: u64,
        roster: &ClusterRoster,
        reports: &BTreeMap<NodeId, LatestNodeReport<'_>>,
    ) -> Option<MinuteRecord> {
        let number = unix_s / MINUTE_S;
        // The time of day may step back a little, but a minute that is over does not begin again.
        let number = if number + 1 == self.minute.number { number + 1 } else { number };
        let is_over = number != self.minute.number && !self.minute.record.coverage_s.is_empty();
        let over = is_over.then(|| {
            let next = MinuteRecord {
                unlicensed_totals: self.minute.unlicensed_totals.clone(),
                ..MinuteRecord::default()
            };
            std::mem::replace(&mut self.minute, next)
        });
        self.minute.number = number;
        self.add_sample(roster, reports);
        over
    }

    fn add_sample(
        &mut self,
        roster: &ClusterRoster,
        reports: &BTreeMap<NodeId, LatestNodeReport<'_>>,
    ) {
        let mut sample = UseRecord::default();
        let mut sites: BTreeMap<&SiteName, bool> = BTreeMap::new();
        for RosterMember { id, site, lease } in &roster.members {
            let report = reports.get(id).filter(|it| it.age_ms <= MAX_REPORT_AGE_MS);
            let report = report.filter(|it| lease.is_some_and(|(epoch, _)| epoch == it.epoch));
            *sites.entry(site).or_insert(true) &= lease.is_none() || report.is_some();
            if let (Some(LatestNodeReport { report, .. }), Some((_, process))) = (report, lease) {
                let places = [Some(site.clone()), None];
                add_report(&mut sample, roster, report, &places);
                self.count_unlicensed_callers(&mut sample, (*id, *process), report, &places);
            }
        }
        let is_complete = sites.values().all(|is_known| *is_known);
        let known = sites.into_iter().filter(|(_, is_known)| *is_known);
        let places = known.map(|(site, _)| Some(site.clone()));
        let places: Vec<HistoryLocation> = places.chain(is_complete.then_some(None)).collect();
        let is_known = |place: &HistoryLocation| places.contains(place);
        for (feature, used) in &mut sample.used {
            // A unit that has moved is in the peaks of two nodes.
            let most = roster.max_units.get(feature).copied().unwrap_or(u64::MAX);
            used.values_mut().for_each(|used| used.peak = used.peak.min(most));
            for (_, used) in used.iter_mut().filter(|(place, _)| !is_known(place)) {
                // What callers were told is known, whatever else is not.
                *used = UsedUnits {
                    unlicensed_callers: used.unlicensed_callers,
                    ..UsedUnits::default()
                };
            }
            used.retain(|_, used| *used != UsedUnits::default());
        }
        sample.used.retain(|_, used| !used.is_empty());
        sample.coverage_s = places.into_iter().map(|place| (place, SAMPLE_INTERVAL_S)).collect();
        self.minute.record.add(&sample);
    }

    /// Adds the callers that went without a license since the last sample.
    fn count_unlicensed_callers(
        &mut self,
        sample: &mut UseRecord,
        (id, process): (NodeId, ProcessId),
        report: &GrantorReport,
        places: &[HistoryLocation],
    ) {
        let counted = self.minute.unlicensed_totals.0.entry(id).or_default();
        if counted.process != process {
            *counted = NodeUnlicensedTotals { process, ..NodeUnlicensedTotals::default() };
        }
        for (feature, total) in &report.unserved_callers {
            let before = counted.by_feature.insert(feature.clone(), *total).unwrap_or(0);
            let without = total.saturating_sub(before);
            if without > 0 {
                let more = UsedUnits { unlicensed_callers: without, ..UsedUnits::default() };
                add_concurrent_use(sample, feature, places, &more);
            }
        }
    }
}

fn add_report(
    sample: &mut UseRecord,
    roster: &ClusterRoster,
    report: &GrantorReport,
    places: &[HistoryLocation],
) {
    for (pool, used) in report.pools.iter() {
        let Some(feature) = roster.features.get(pool) else { continue };
        let peak = report.peak(*pool);
        if peak > 0 {
            let unit_s = used.in_use.saturating_mul(SAMPLE_INTERVAL_S);
            let used = UsedUnits { unit_s, peak, ..UsedUnits::default() };
            add_concurrent_use(sample, feature, places, &used);
        }
    }
    for (feature, waiting) in &report.waiting {
        let used = UsedUnits { waiting: *waiting, ..UsedUnits::default() };
        add_concurrent_use(sample, feature, places, &used);
    }
}

/// Adds what is used at the same time, so peaks add up.
fn add_concurrent_use(
    sample: &mut UseRecord,
    feature: &FeatureId,
    places: &[HistoryLocation],
    more: &UsedUnits,
) {
    let used = sample.used.entry(feature.clone()).or_default();
    for place in places {
        let used = used.entry(place.clone()).or_default();
        *used = UsedUnits {
            unit_s: used.unit_s.saturating_add(more.unit_s),
            peak: used.peak.saturating_add(more.peak),
            waiting: used.waiting.saturating_add(more.waiting),
            unlicensed_callers: used.unlicensed_callers.saturating_add(more.unlicensed_callers),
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

    fn report(in_use: u64, went_without: u64) -> GrantorReport {
        GrantorReport {
            pools: BTreeMap::from([(FIRST_POOL, PoolUse { in_use, ..PoolUse::default() })]).into(),
            unserved_callers: BTreeMap::from([("cpa".parse().unwrap(), went_without)]),
            ..GrantorReport::default()
        }
    }

    /// A report that a node has just sent under its present lease.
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
        let (mut ledger, mut recorder, report) =
            (ledger(), HistoryRecorder::default(), report(6, 1));
        let reports =
            [1, 2].map(|node| (NodeId(node), fresh_report(&ledger, node, &report))).into();
        recorder.sample(0, &ClusterRoster::from_ledger(&ledger), &reports);
        freeze(&mut ledger, 1);
        open_next_lease(&mut ledger, 1, 7);
        recorder.sample(2, &ClusterRoster::from_ledger(&ledger), &reports);
        let UseRecord { coverage_s: known_s, used } = &recorder.current().record;
        let used = used["cpa"][&None];
        assert_eq!((known_s[&None], used.peak, used.unlicensed_callers), (2, 9, 2));
    }

    #[test]
    fn while_a_node_is_silent_its_site_and_the_whole_cluster_are_not_known() {
        let ledger = ledger();
        let roster = ClusterRoster::from_ledger(&ledger);
        let mut recorder = HistoryRecorder::default();
        let (east, west) = (report(3, 0), report(2, 0));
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
        let known_s = [(None, 40), (east.clone(), 60), (west.clone(), 40)];
        assert_eq!(record.coverage_s, BTreeMap::from(known_s));
        let used = &record.used["cpa"];
        let seen = [None, east, west].map(|place| (used[&place].unit_s, used[&place].peak));
        assert_eq!(seen, [(200, 5), (180, 3), (80, 2)]);
    }

    #[test]
    fn each_caller_is_recorded_once_whether_the_leader_or_its_node_starts_again() {
        let mut ledger = ledger();
        let mut recorder = HistoryRecorder::default();
        let mut recorded = 0;
        let mut minute = 0;
        // The node counts from 0 again after its process has started again.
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
            let over = recorder.sample(minute * MINUTE_S, &roster, &BTreeMap::new());
            let MinuteRecord { record, unlicensed_totals: counted, .. } = over.unwrap();
            let used = record.used.get("cpa");
            recorded += used.map_or(0, |places| places[&None].unlicensed_callers);
            if leader_restarts {
                recorder = HistoryRecorder::resume(MinuteRecord {
                    unlicensed_totals: counted,
                    ..MinuteRecord::default()
                });
            }
        }
        assert_eq!(recorded, 6 + 1);
    }
}
