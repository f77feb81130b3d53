//! Usage of the whole cluster: totals that only rise, and for each node the last segment that they
//! contain.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::entitlement::Date;
use crate::id::{FeatureId, NodeId};
use crate::ledger::command::{CommandRefusal, MemberChange};
use crate::ledger::event::EventKind;
use crate::ledger::record::level::is_default;
use crate::ledger::{Ledger, Level, ReportDeduplicator, UsageByDay};
use crate::limits::{EARLIER_SERIES_MAX, SEGMENTS_SKIPPED_MAX};
use crate::usage::journal::{DroppedSegments, Journal};
use crate::usage::{EngineReport, Segment, Series, UsageCounts};

/// The usage that nodes have reported to the ledger.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AggregatedUsage {
    pub totals: SeriesUsageTotals,
    /// The totals of earlier series, oldest first. A series ends when the ledger is set back, or
    /// the vendor finds two copies of the cluster.
    pub earlier: Vec<SeriesUsageTotals>,
    /// Features that the cluster no longer has. Nodes may still report usage of them.
    #[serde(rename = "gone")]
    removed_features: BTreeSet<FeatureId>,
    /// The last segment of every node. Removed nodes are included, because segments on their disks
    /// may arrive late.
    #[serde(rename = "last")]
    last_segments: BTreeMap<NodeId, LastSegment>,
    /// Which reports of engines the totals contain.
    #[serde(default, skip_serializing_if = "is_default")]
    reports: ReportDeduplicator,
}

/// The usage of one series.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeriesUsageTotals {
    pub series: Series,
    pub counted: UsageCounts,
    /// The part of `counted` that the vendor has acknowledged.
    #[serde(default)]
    pub acknowledged: UsageCounts,
    /// How often the vendor has lost what it had acknowledged. Each time, `acknowledged` starts
    /// anew.
    #[serde(rename = "forgotten", default)]
    pub acknowledgment_resets: u64,
    /// The same usage by day. From format level 2 on.
    #[serde(default, skip_serializing_if = "is_default")]
    pub days: UsageByDay,
    /// A restored node has begun this series, and has not opened a lease since. So no journal has
    /// usage that belongs to it. Always false below format level 2.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) is_unused: bool,
}

/// The number and digest of a segment that was added to the totals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct LastSegment {
    number: u64,
    digest: u64,
}

impl AggregatedUsage {
    /// Begins new totals, and keeps the ones before as an earlier series. If there are more than
    /// [`EARLIER_SERIES_MAX`] of these, the newest unused one is deleted: a restored node that
    /// restarts repeatedly before it may grant licenses begins a new series each time. In a ledger
    /// below level 2, this is the newest one without usage, or else the oldest one.
    pub(crate) fn begin_series(&mut self, series: Series, level: Level) {
        let before = std::mem::replace(
            &mut self.totals,
            SeriesUsageTotals { series, ..SeriesUsageTotals::default() },
        );
        if before.series != Series::default() {
            self.earlier.push(before);
        }
        if self.earlier.len() > EARLIER_SERIES_MAX {
            let is_surplus = |totals: &SeriesUsageTotals| {
                totals.counted.is_empty() && (totals.is_unused || level < Level(2))
            };
            let last = self.earlier.iter().rposition(is_surplus);
            let surplus = last.or_else(|| (level < Level(2)).then_some(0));
            surplus.map(|surplus| self.earlier.remove(surplus));
        }
    }

    pub(crate) fn record_removed_feature(&mut self, feature: FeatureId) {
        self.removed_features.insert(feature);
    }

    /// The number of a node's last segment; 0 for none.
    #[must_use]
    pub fn last_segment_number(&self, node: NodeId) -> u64 {
        self.last_segments.get(&node).map_or(0, |last| last.number)
    }

    /// The part of these journals that the totals lack, for one series. Correct even if the journals
    /// were read before the totals.
    #[must_use]
    pub fn unaggregated_usage(&self, series: Series, journals: &[Journal]) -> UsageCounts {
        let mut lacking = UsageCounts::default();
        let mut reports = BTreeMap::new();
        for journal in journals {
            let last = self.last_segment_number(journal.node());
            let segments = journal.segments().filter(|it| it.number > last && it.series == series);
            segments.for_each(|segment| lacking.add_all(&segment.counted));
            // Several nodes may have the same report.
            reports.extend(journal.reports().map(|report| (report.id(), report)));
        }
        let reports = reports.into_values().filter(|report| report.series == series);
        let reports = reports.filter(|report| self.reports.would_count(report));
        reports.for_each(|report| lacking.add_all(&report.counted));
        lacking
    }

    pub fn all_totals(&self) -> impl Iterator<Item = &SeriesUsageTotals> {
        std::iter::once(&self.totals).chain(&self.earlier)
    }

    fn all_totals_mut(&mut self) -> impl Iterator<Item = &mut SeriesUsageTotals> {
        std::iter::once(&mut self.totals).chain(&mut self.earlier)
    }

    /// The vendor has lost what it had acknowledged, so all usage is reported again.
    pub(crate) fn reset_acknowledged(&mut self) {
        for totals in self.all_totals_mut() {
            totals.acknowledged = UsageCounts::default();
            totals.acknowledgment_resets = totals.acknowledgment_resets.saturating_add(1);
            totals.days.reset_acknowledged();
        }
    }

    /// The totals of a series, if the cluster has it.
    pub(crate) fn totals_mut(&mut self, series: Series) -> Option<&mut SeriesUsageTotals> {
        self.all_totals_mut().find(|it| it.series == series)
    }

    /// Whether the journal seems to be of this cluster: the ledger knows every series in it.
    #[must_use]
    pub fn knows_series_of(&self, journal: &Journal) -> bool {
        journal.sealed().all(|it| self.all_totals().any(|totals| totals.series == it.series))
    }

    /// The highest segment number of any node.
    pub(crate) fn max_segment_number(&self) -> u64 {
        self.last_segments.values().map(|last| last.number).max().unwrap_or(0)
    }

    /// Whether `self` may be a later state than `before`: no number of a segment and no total is
    /// lower.
    pub(crate) fn is_valid_successor_of(&self, before: &Self) -> bool {
        let has_risen =
            |(node, was): (&NodeId, &LastSegment)| self.last_segment_number(*node) >= was.number;
        let (now, was) = (&self.totals, &before.totals);
        let is_as_much = || {
            now.series != was.series
                || (now.counted.is_at_least(&was.counted)
                    && (now.acknowledgment_resets > was.acknowledgment_resets
                        || now.acknowledged.is_at_least(&was.acknowledged)))
        };
        before.last_segments.iter().all(has_risen) && is_as_much()
    }
}

impl Ledger {
    #[must_use]
    pub fn usage(&self) -> &AggregatedUsage {
        &self.usage
    }

    /// Adds a segment to the totals, once. The numbers between two segments may be missing, because
    /// the node has dropped those segments. They can't arrive later: a node sends a segment only
    /// after the one before was acknowledged.
    pub(crate) fn aggregate_segment(
        &mut self,
        node: NodeId,
        segment: &Segment,
    ) -> Result<(), CommandRefusal> {
        if !self.nodes.contains_key(&node) {
            return Err(CommandRefusal::UnknownNode { node });
        }
        let Segment { series, number, counted, day } = segment;
        let digest = segment.digest();
        let last = self.usage.last_segments.get(&node).copied().unwrap_or_default();
        if (*number, digest) == (last.number, last.digest) {
            return Ok(());
        }
        if !(1..=SEGMENTS_SKIPPED_MAX).contains(&number.saturating_sub(last.number)) {
            return Err(CommandRefusal::AlreadyAggregated {
                number: last.number,
                digest: last.digest,
            });
        }
        self.usage.last_segments.insert(node, LastSegment { number: *number, digest });
        // Before format level 2, nobody knows on which day usage was counted.
        let has_day = day.is_some();
        if !self.add_to_totals(*series, counted, has_day, *day) {
            let change =
                MemberChange::UsageDropped(DroppedSegments { first: *number, last: *number });
            self.record_event(EventKind::MemberChanged { node, change });
        }
        Ok(())
    }

    /// Whether every node of the cluster knows numbered reports of engines.
    #[must_use]
    pub fn supports_engine_reports(&self) -> bool {
        self.level >= Level(2)
    }

    /// Adds reports of engines to the totals, each once. A report may have arrived at a restored node
    /// before it opened a lease, and the ledger may have deleted the series of that time. Then it
    /// counts in the current one.
    pub(crate) fn count_reports(
        &mut self,
        node: NodeId,
        reports: &[EngineReport],
    ) -> Result<(), CommandRefusal> {
        if !self.nodes.contains_key(&node) {
            return Err(CommandRefusal::UnknownNode { node });
        }
        for report in reports {
            if self.usage.reports.insert_if_new(report, self.clock_ms)
                && !self.add_to_totals(report.series, &report.counted, true, report.day)
            {
                self.add_to_totals(self.usage.totals.series, &report.counted, true, report.day);
            }
        }
        Ok(())
    }

    /// Adds usage to the totals of a series and, if it `has_day`, to those of a day, which may be
    /// unknown. Returns `false` if the ledger does not have the series.
    fn add_to_totals(
        &mut self,
        series: Series,
        counted: &UsageCounts,
        has_day: bool,
        day: Option<Date>,
    ) -> bool {
        let mut known = UsageCounts::default();
        for (feature, kind, counts) in counted.rows().filter(|(it, ..)| self.is_known_feature(it)) {
            known.add(feature, kind, counts);
        }
        let Some(totals) = self.usage.totals_mut(series) else { return false };
        let full_before = totals.counted.saturated_row_count();
        totals.counted.add_all(&known);
        if has_day {
            totals.days.add(day, &known);
        }
        if totals.counted.saturated_row_count() > full_before {
            self.record_event(EventKind::UsageFull);
        }
        true
    }

    /// Whether the cluster has or had this feature. Usage of other features is not counted, because
    /// a node could fill the totals with invented names.
    fn is_known_feature(&self, feature: &FeatureId) -> bool {
        self.usage.totals.counted.has_feature(feature)
            || self.usage.removed_features.contains(feature)
            || self.pools.values().any(|pool| pool.spec.feature == *feature)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entitlement::SetKind;
    use crate::ledger::cloud::ReportSeed;
    use crate::ledger::command::{Announcement, Command, CommandOutcome, Provenance};
    use crate::ledger::tests::fixture::*;
    use crate::usage::{CounterValues, UsageCounter};

    /// A segment of the current series, with so many recognitions for each feature.
    fn segment(ledger: &Ledger, number: u64, counts: &[(&str, u64)]) -> Segment {
        let mut counted = UsageCounts::default();
        for (feature, count) in counts {
            let counts = CounterValues::single(UsageCounter::Recognitions, *count);
            counted.add(&feature.parse().unwrap(), SetKind::Production, &counts);
        }
        Segment { series: ledger.usage().totals.series, number, counted, day: None }
    }

    fn apply_segment(ledger: &mut Ledger, node: u64, segment: &Segment) -> CommandOutcome {
        ledger.apply(&Command::AggregateUsage { node: NodeId(node), segment: segment.clone() })
    }

    fn recognitions(totals: &SeriesUsageTotals) -> u64 {
        totals.counted.sum().get(UsageCounter::Recognitions)
    }

    /// The refusal of a segment that can't follow `last`, the node's last one in the totals.
    fn already_aggregated(last: &Segment) -> CommandOutcome {
        CommandOutcome::Refused(CommandRefusal::AlreadyAggregated {
            number: last.number,
            digest: last.digest(),
        })
    }

    fn ledger() -> Ledger {
        bootstrapped_ledger(
            &[(1, "east"), (2, "west")],
            vec![production_set("all", &[("cpa", 5), ("asr", 5)])],
        )
    }

    #[test]
    fn a_segment_counts_once_however_often_and_late_it_comes() {
        let mut ledger = ledger();
        let [one, two, other] = [(1, 5), (2, 7), (2, 9)]
            .map(|(number, count)| segment(&ledger, number, &[("cpa", count)]));
        for _ in 0..2 {
            assert_eq!(apply_segment(&mut ledger, 1, &one), CommandOutcome::Done);
        }
        assert_eq!(
            apply_segment(&mut ledger, 2, &one),
            CommandOutcome::Done,
            "each node has its own numbers"
        );
        assert_eq!(apply_segment(&mut ledger, 1, &two), CommandOutcome::Done);
        assert_eq!(
            apply_segment(&mut ledger, 1, &one),
            already_aggregated(&two),
            "segment 1 was added before"
        );
        // A copied disk, or one that was set back, leads to another segment with the same number.
        assert_eq!(
            apply_segment(&mut ledger, 1, &other),
            already_aggregated(&two),
            "other content under number 2"
        );
        let [later, last] = [9, u64::MAX].map(|number| segment(&ledger, number, &[("cpa", 1)]));
        assert_eq!(apply_segment(&mut ledger, 1, &later), CommandOutcome::Done);
        assert_eq!(
            apply_segment(&mut ledger, 1, &last),
            already_aggregated(&later),
            "too many numbers are missing"
        );
        assert_eq!(recognitions(&ledger.usage().totals), 5 + 5 + 7 + 1, "each segment once");
    }

    #[test]
    fn segments_of_a_removed_node_count_and_those_of_an_unknown_node_do_not() {
        let mut ledger = ledger();
        let one = segment(&ledger, 1, &[("cpa", 5)]);
        apply_ok(&mut ledger, &remove(NodeId(2)));
        assert_eq!(apply_segment(&mut ledger, 2, &one), CommandOutcome::Done);
        let unknown = CommandOutcome::Refused(CommandRefusal::UnknownNode { node: NodeId(3) });
        assert_eq!(apply_segment(&mut ledger, 3, &one), unknown);
        assert_eq!(recognitions(&ledger.usage().totals), 5);
    }

    #[test]
    fn usage_counts_only_for_features_that_the_cluster_has_or_had() {
        let mut ledger = ledger();
        ledger.apply(&install(2, vec![production_set("all", &[("asr", 5)])]));
        assert_eq!(ledger.pools().len(), 1);
        let both = segment(&ledger, 1, &[("cpa", 5), ("asr.invented", 3)]);
        apply_segment(&mut ledger, 1, &both);
        assert_eq!(recognitions(&ledger.usage().totals), 5);
    }

    /// A restored node finds usage in its journal that belongs to the earlier series.
    #[test]
    fn after_a_restore_new_totals_begin_and_each_segment_counts_in_its_own_series() {
        let mut ledger = ledger();
        let before = segment(&ledger, 2, &[("cpa", 5)]);
        let provenance = Provenance::Restored;
        let first = segment(&ledger, 1, &[("cpa", 3)]);
        apply_segment(&mut ledger, 1, &first);
        // One process announces twice, because the first answer was lost. Two more processes
        // announce before any of the three may grant.
        for number in [7, 7, 8, 9] {
            let process = process(number);
            let announcement = Announcement { provenance, process, ..announcement("0.1.0") };
            apply_ok(&mut ledger, &Command::Announce { node: NodeId(1), announcement });
        }
        let after = segment(&ledger, 3, &[("cpa", 7)]);
        assert_ne!(before.series, after.series);
        apply_segment(&mut ledger, 1, &before);
        apply_segment(&mut ledger, 1, &after);
        let usage = ledger.usage().clone();
        assert_eq!((recognitions(&usage.totals), recognitions(&usage.earlier[0])), (7, 3 + 5));

        let foreign = Segment { series: Series(1), number: 4, ..after };
        assert_eq!(apply_segment(&mut ledger, 1, &foreign), CommandOutcome::Done);
        assert_eq!(ledger.usage().totals, usage.totals);
        let change = MemberChange::UsageDropped(DroppedSegments { first: 4, last: 4 });
        let told = EventKind::MemberChanged { node: NodeId(1), change };
        assert!(ledger.events().any(|event| event.kind == told));
    }

    /// Usage of a series may wait in a journal while restores begin further series.
    #[test]
    fn a_series_is_deleted_only_if_no_node_has_lent_in_it() {
        let mut ledger = ledger();
        ledger.level = Level(2);
        let mut lent = vec![ledger.usage().totals.series];
        for number in 1..=40 {
            let (provenance, level) = (Provenance::Restored, Level(2));
            let process = process(number);
            let announcement = Announcement { provenance, process, level, ..announcement("0.1.0") };
            apply_ok(&mut ledger, &Command::Announce { node: NodeId(1), announcement });
            if number <= 20 {
                let before = ledger.lease(NodeId(1)).map(|lease| (lease.epoch, lease.process));
                let (after, gone) = before.map_or_else(Default::default, |it| (it.0, vec![it.1]));
                let open = Command::OpenLease {
                    node: NodeId(1),
                    process,
                    after,
                    dead_processes: gone,
                    takeover_seq: None,
                };
                assert!(matches!(ledger.apply(&open), CommandOutcome::Opened { .. }));
                lent.push(ledger.usage().totals.series);
            }
        }
        let kept: Vec<Series> = ledger.usage().earlier.iter().map(|totals| totals.series).collect();
        assert_eq!(kept, lent);
    }

    /// Until the vendor can be reached, the totals of all series have to be kept.
    #[test]
    fn repeated_restores_lose_no_usage() {
        let mut ledger = ledger();
        let mut waiting = Vec::new();
        for number in 1..=5 {
            let one = segment(&ledger, number, &[("cpa", 1)]);
            apply_segment(&mut ledger, 1, &one);
            waiting.push(segment(&ledger, number, &[("asr", 1)]));
            for start in 0..9 {
                ledger.usage.begin_series(Series(number << 8 | start), Level(1));
            }
        }
        waiting
            .iter()
            .for_each(|late| assert_eq!(apply_segment(&mut ledger, 2, late), CommandOutcome::Done));
        assert_eq!(ledger.usage().all_totals().map(recognitions).sum::<u64>(), 10);
        assert_eq!(ledger.usage().earlier.len(), EARLIER_SERIES_MAX);
    }

    /// A report has room for [`EARLIER_SERIES_MAX`] earlier series, but the ledger keeps all that
    /// have usage. Once, a further restart with `--restored` deleted the oldest totals.
    #[test]
    fn all_series_are_kept_and_reported_even_if_one_report_has_no_room_for_them() {
        let mut ledger = ledger();
        let starts = EARLIER_SERIES_MAX as u64 + 3;
        for number in 1..=starts {
            let one = segment(&ledger, number, &[("asr", 1)]);
            apply_segment(&mut ledger, 1, &one);
            ledger.usage.begin_series(Series(number << 8), Level(2));
        }
        assert_eq!(ledger.usage().all_totals().map(recognitions).sum::<u64>(), starts);
        let report = ledger.next_report(ReportSeed::default());
        assert_eq!(report.earlier.len(), EARLIER_SERIES_MAX);
        let newest = ledger.usage().earlier.last().unwrap().series;
        assert!(report.earlier.iter().any(|it| it.series == newest), "the series before this one");
        for told in report.earlier {
            let totals = ledger.usage.totals_mut(told.series).unwrap();
            totals.acknowledged = totals.counted.clone();
        }
        let next = ledger.next_report(ReportSeed::default());
        let told = next.earlier.iter().filter(|it| !it.usage.is_empty());
        assert_eq!(told.count() as u64, starts - EARLIER_SERIES_MAX as u64, "the other series");
    }

    /// To show usage, a node first fetches another node's journal, and then reads the totals. A
    /// segment that was added to the totals in between must not count twice.
    #[test]
    fn usage_added_to_the_totals_after_a_journal_was_read_does_not_count_twice() {
        let mut ledger = ledger();
        let series = ledger.usage().totals.series;
        let mut journal = Journal::new(NodeId(1), 0);
        for count in [5, 7] {
            journal.add_usage(series, None, &segment(&ledger, 1, &[("cpa", count)]).counted);
            journal = journal.with_open_segment_sealed();
        }
        let lacking = |ledger: &Ledger| {
            ledger
                .usage()
                .unaggregated_usage(series, std::slice::from_ref(&journal))
                .sum()
                .get(UsageCounter::Recognitions)
        };
        assert_eq!(lacking(&ledger), 12);
        apply_segment(&mut ledger, 1, journal.oldest_sealed().unwrap());
        assert_eq!((recognitions(&ledger.usage().totals), lacking(&ledger)), (5, 7));
    }

    #[test]
    fn each_full_counter_causes_one_event() {
        let mut ledger = ledger();
        for (number, feature, times) in
            [(1, "cpa", 0), (2, "cpa", 1), (3, "cpa", 1), (4, "asr", 1), (5, "asr", 2)]
        {
            let segment = segment(&ledger, number, &[(feature, u64::MAX - 1)]);
            apply_segment(&mut ledger, 1, &segment);
            let told = ledger.events().filter(|it| it.kind == EventKind::UsageFull);
            assert_eq!(told.count(), times, "segment {number}");
        }
        assert_eq!(recognitions(&ledger.usage().totals), u64::MAX);
    }
}
