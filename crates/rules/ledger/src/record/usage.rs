//! Exactly-once aggregation of license usage in the ledger (the Raft state machine). The vendor
//! bills these totals.
//!
//! Each node counts usage in a *journal* on its disk, and proposes it in numbered, immutable
//! *segments*. The ledger adds a segment to totals that only rise, and stores the number of each
//! node's last segment, so that a retry does not count twice. Engines (the client programs) also
//! send numbered usage reports, which have their own deduplication: see `report_dedup.rs`.
//!
//! Totals belong to a *series*. If a restore from a backup rolls them back, or the vendor finds
//! two copies of the cluster, a new series begins at zero.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_types::entitlement::Date;
use leasehold_types::limits::{EARLIER_SERIES_MAX, SEGMENTS_SKIPPED_MAX};
use serde::{Deserialize, Serialize};

use super::by_set::UsageBySet;
use super::report_dedup::SHARED_GAPS_LEVEL;
use crate::command::{CommandRefusal, MemberChange};
use crate::event::EventKind;
use crate::id::{FeatureId, NodeId};
use crate::record::level::is_default;
use crate::usage::journal::{DroppedSegments, Journal};
use crate::usage::{EngineReport, Segment, Series, TenantUsage, UsageCounts};
use crate::{Ledger, Level, ReportDeduplicator, UsageByDay, UsageByMonth};

/// From this format level on, only unused series of totals are dropped to make room.
pub(crate) const KEPT_SERIES_LEVEL: Level = Level(2);
/// From this format level on, engines may number their reports.
const ENGINE_REPORTS_LEVEL: Level = Level(2);

/// The usage that nodes have reported to the ledger.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AggregatedUsage {
    /// The totals of the current series.
    pub totals: SeriesUsageTotals,
    /// The totals of earlier series, oldest first.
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
    /// `None` until usage has a tenant, which needs format level 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    months: Option<UsageByMonth>,
    /// The newest second whose burst use was counted, as Unix time.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) last_burst_s: u64,
}

/// The usage of one series.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeriesUsageTotals {
    pub series: Series,
    pub counted: UsageCounts,
    /// The part of `counted` that the vendor has acknowledged.
    #[serde(default)]
    pub acknowledged: UsageCounts,
    /// How often the vendor has lost what it had acknowledged. Each time, `acknowledged` is reset
    /// to zero.
    #[serde(rename = "forgotten", default)]
    pub acknowledgment_resets: u64,
    /// The same usage by day. Used from format level 2 on (the cluster-wide version of the ledger's
    /// format).
    #[serde(default, skip_serializing_if = "is_default")]
    pub days: UsageByDay,
    /// A restored node has begun this series, and has not opened a lease since. Without a lease it
    /// grants nothing, so no journal has usage of this series. Always false below format level 2.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) is_unused: bool,
    /// From format level 4 on.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) sets: UsageBySet,
}

/// The number and digest of a segment that was added to the totals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct LastSegment {
    number: u64,
    digest: u64,
}

impl AggregatedUsage {
    /// Begins new totals, and stores the current ones as an earlier series.
    ///
    /// A restored node begins a new series at each start, so a restart loop would add series
    /// without end. If there are more than [`EARLIER_SERIES_MAX`] earlier series, the newest one
    /// with `is_unused` is deleted.
    ///
    /// Format level 1 has no such flag. It deletes the newest series with empty totals or, if there
    /// is none, the oldest series.
    pub(crate) fn begin_series(&mut self, series: Series, level: Level) {
        let finished = std::mem::replace(
            &mut self.totals,
            SeriesUsageTotals { series, ..SeriesUsageTotals::default() },
        );
        // Before the bootstrap, there is no series.
        if finished.series != Series::default() {
            self.earlier.push(finished);
        }
        if self.earlier.len() > EARLIER_SERIES_MAX {
            let is_surplus = |totals: &SeriesUsageTotals| {
                totals.counted.is_empty() && (totals.is_unused || level < KEPT_SERIES_LEVEL)
            };
            if let Some(index) = self.earlier.iter().rposition(is_surplus) {
                self.earlier.remove(index);
            } else if level < KEPT_SERIES_LEVEL {
                self.earlier.remove(0);
            }
        }
    }

    /// The features that the cluster once had.
    #[must_use]
    pub fn removed_features(&self) -> &BTreeSet<FeatureId> {
        &self.removed_features
    }

    pub(crate) fn record_removed_feature(&mut self, feature: FeatureId) {
        self.removed_features.insert(feature);
    }

    /// The number of a node's last segment; 0 for none.
    #[must_use]
    pub fn last_segment_number(&self, node: NodeId) -> u64 {
        self.last_segments.get(&node).map_or(0, |last| last.number)
    }

    /// The usage of one series in these journals that is missing from the totals. Correct even if
    /// the journals were read before the totals.
    #[must_use]
    pub fn unaggregated_usage(&self, series: Series, journals: &[Journal]) -> UsageCounts {
        let mut missing = UsageCounts::default();
        let mut reports_by_id = BTreeMap::new();
        for journal in journals {
            let last_aggregated = self.last_segment_number(journal.node());
            for segment in journal.segments() {
                if segment.number > last_aggregated && segment.series == series {
                    missing.add_all(&segment.counted);
                }
            }
            // Several nodes may have the same report.
            reports_by_id.extend(journal.reports().map(|report| (report.id(), report)));
        }
        for report in reports_by_id.into_values() {
            if report.series == series && self.reports.would_count(report) {
                missing.add_all(&report.counted);
            }
        }
        missing
    }

    /// The usage of all series, by month and tenant.
    #[must_use]
    pub fn months(&self) -> UsageByMonth {
        self.months.clone().unwrap_or_else(|| UsageByMonth::from_days(self.all_totals()))
    }

    pub fn all_totals(&self) -> impl Iterator<Item = &SeriesUsageTotals> {
        std::iter::once(&self.totals).chain(&self.earlier)
    }

    fn all_totals_mut(&mut self) -> impl Iterator<Item = &mut SeriesUsageTotals> {
        std::iter::once(&mut self.totals).chain(&mut self.earlier)
    }

    /// Marks all usage to be reported again, because the vendor has lost what it had acknowledged.
    pub(crate) fn reset_acknowledged(&mut self) {
        for totals in self.all_totals_mut() {
            totals.acknowledged = UsageCounts::default();
            totals.acknowledgment_resets = totals.acknowledgment_resets.saturating_add(1);
            totals.days.reset_acknowledged();
            totals.sets.reset_acknowledged();
        }
    }

    /// The totals of a series, if the cluster has it.
    pub(crate) fn totals_mut(&mut self, series: Series) -> Option<&mut SeriesUsageTotals> {
        self.all_totals_mut().find(|totals| totals.series == series)
    }

    /// Whether the journal seems to be of this cluster: the ledger knows every series in it.
    #[must_use]
    pub fn knows_series_of(&self, journal: &Journal) -> bool {
        let is_known = |series: Series| self.all_totals().any(|totals| totals.series == series);
        journal.sealed().all(|segment| is_known(segment.series))
    }

    /// The highest segment number of any node.
    pub(crate) fn max_segment_number(&self) -> u64 {
        self.last_segments.values().map(|last| last.number).max().unwrap_or(0)
    }

    /// Whether `self` may be a later state than `before`: no number of a segment and no total is
    /// lower.
    pub(crate) fn is_valid_successor_of(&self, before: &Self) -> bool {
        let mut old_segments = before.last_segments.iter();
        if old_segments.any(|(node, old)| self.last_segment_number(*node) < old.number) {
            return false;
        }
        let old = &before.totals;
        let new = &self.totals;
        // A new series begins at zero.
        if new.series != old.series {
            return true;
        }
        let was_reset = new.acknowledgment_resets > old.acknowledgment_resets;
        new.counted.is_at_least(&old.counted)
            && (was_reset || new.acknowledged.is_at_least(&old.acknowledged))
    }
}

impl Ledger {
    #[must_use]
    pub fn usage(&self) -> &AggregatedUsage {
        &self.usage
    }

    /// Adds a segment to the totals, once. Segment numbers may have gaps, because a node may drop
    /// segments. The missing ones can't arrive later: a node sends a segment only after the one
    /// before was acknowledged.
    pub(crate) fn aggregate_segment(
        &mut self,
        node: NodeId,
        segment: &Segment,
    ) -> Result<(), CommandRefusal> {
        if !self.nodes.contains_key(&node) {
            return Err(CommandRefusal::UnknownNode { node });
        }
        let Segment { series, number, counted, day, by_tenant, by_set } = segment;
        let digest = segment.digest();
        let last = self.usage.last_segments.get(&node).copied().unwrap_or_default();
        let is_retry = *number == last.number && digest == last.digest;
        if is_retry {
            return Ok(());
        }
        // The number must rise. The step is limited, because a jump to near `u64::MAX` would leave
        // no numbers for later segments.
        let step = number.saturating_sub(last.number);
        if !(1..=SEGMENTS_SKIPPED_MAX).contains(&step) {
            return Err(CommandRefusal::AlreadyAggregated {
                number: last.number,
                digest: last.digest,
            });
        }
        self.usage.last_segments.insert(node, LastSegment { number: *number, digest });
        // Segments from before format level 2 have no day.
        let has_day = day.is_some();
        let is_series_known = self.add_to_totals(*series, counted, by_tenant, has_day, *day);
        self.add_work_by_set(*series, *day, by_set);
        if !is_series_known {
            let change =
                MemberChange::UsageDropped(DroppedSegments { first: *number, last: *number });
            self.record_event(EventKind::MemberChanged { node, change });
        }
        Ok(())
    }

    /// Whether every node of the cluster supports numbered reports of engines.
    #[must_use]
    pub fn supports_engine_reports(&self) -> bool {
        self.level >= ENGINE_REPORTS_LEVEL
    }

    /// Adds reports of engines to the totals, each once.
    pub(crate) fn count_reports(
        &mut self,
        node: NodeId,
        reports: &[EngineReport],
    ) -> Result<(), CommandRefusal> {
        if !self.nodes.contains_key(&node) {
            return Err(CommandRefusal::UnknownNode { node });
        }
        for report in reports {
            if !self.usage.reports.insert_if_new(report, self.clock_ms, self.level) {
                continue;
            }
            let EngineReport { series, counted, by_tenant, by_set, day, .. } = report;
            // A restored node may have received the report before it opened a lease. The series of
            // that time looked unused, so `begin_series` may have deleted it. Add the usage to the
            // current series instead.
            let series = if self.usage.totals_mut(*series).is_some() {
                *series
            } else {
                self.usage.totals.series
            };
            self.add_to_totals(series, counted, by_tenant, true, *day);
            self.add_work_by_set(series, *day, by_set);
        }
        if self.level >= SHARED_GAPS_LEVEL {
            self.usage.reports.limit_gaps(reports);
        }
        Ok(())
    }

    /// Adds usage to the totals of a series. If `has_day` is true, also adds it to the bucket of
    /// `day`, where `None` is the bucket for unknown days. Returns `false` if the ledger does not
    /// have the series.
    fn add_to_totals(
        &mut self,
        series: Series,
        counted: &UsageCounts,
        by_tenant: &TenantUsage,
        has_day: bool,
        day: Option<Date>,
    ) -> bool {
        let mut accepted = UsageCounts::default();
        for (feature, kind, counts) in counted.rows() {
            if self.is_known_feature(feature) {
                accepted.add(feature, kind, counts);
            }
        }
        let by_tenant = self.of_known_tenants(by_tenant);
        if self.usage.months.is_none() && !by_tenant.is_empty() {
            self.usage.months = Some(self.usage.months());
        }
        let Some(totals) = self.usage.totals_mut(series) else { return false };
        let saturated_before = totals.counted.saturated_row_count();
        totals.counted.add_all(&accepted);
        if has_day {
            totals.days.add(day, &accepted);
        }
        if totals.counted.saturated_row_count() > saturated_before {
            self.record_event(EventKind::UsageFull);
        }
        if let Some(months) = &mut self.usage.months {
            months.add(day, &accepted, &by_tenant);
        }
        true
    }

    /// A restored ledger may lack a tenant that a journal has, and may give its number to another.
    fn of_known_tenants(&self, usage: &TenantUsage) -> TenantUsage {
        let mut known = TenantUsage::default();
        for (tenant, feature, kind, counts) in usage.rows() {
            if self.tenant_name(tenant.owner()).is_some() {
                known.add(tenant, feature, kind, counts);
            }
        }
        known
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
    use crate::cloud::ReportSeed;
    use crate::command::{Announcement, Command, CommandOutcome, Provenance};
    use crate::testing::fixture::*;
    use crate::usage::{CounterValues, UsageCounter};
    use leasehold_types::entitlement::SetKind;

    /// A segment of the current series, with so many recognitions for each feature.
    fn segment(ledger: &Ledger, number: u64, counts: &[(&str, u64)]) -> Segment {
        let mut counted = UsageCounts::default();
        for (feature, count) in counts {
            let counts = CounterValues::single(UsageCounter::Recognitions, *count);
            counted.add(&feature.parse().unwrap(), SetKind::Production, &counts);
        }
        Segment { series: ledger.usage().totals.series, number, counted, ..Segment::default() }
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
        let [first, second, conflicting] = [(1, 5), (2, 7), (2, 9)]
            .map(|(number, count)| segment(&ledger, number, &[("cpa", count)]));
        for _ in 0..2 {
            assert_eq!(apply_segment(&mut ledger, 1, &first), CommandOutcome::Done);
        }
        assert_eq!(
            apply_segment(&mut ledger, 2, &first),
            CommandOutcome::Done,
            "each node has its own numbers"
        );
        assert_eq!(apply_segment(&mut ledger, 1, &second), CommandOutcome::Done);
        assert_eq!(
            apply_segment(&mut ledger, 1, &first),
            already_aggregated(&second),
            "segment 1 was added before"
        );
        // A copied or rolled-back disk leads to another segment with the same number.
        assert_eq!(
            apply_segment(&mut ledger, 1, &conflicting),
            already_aggregated(&second),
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
        let first = segment(&ledger, 1, &[("cpa", 5)]);
        apply_ok(&mut ledger, &remove(NodeId(2)));
        assert_eq!(apply_segment(&mut ledger, 2, &first), CommandOutcome::Done);
        let unknown = CommandOutcome::Refused(CommandRefusal::UnknownNode { node: NodeId(3) });
        assert_eq!(apply_segment(&mut ledger, 3, &first), unknown);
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
        // One process announces twice, because the first response was lost. Two more processes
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
        let expected = EventKind::MemberChanged { node: NodeId(1), change };
        assert!(ledger.events().any(|event| event.kind == expected));
    }

    /// Usage of a series may wait in a journal while restores begin further series.
    #[test]
    fn a_series_is_deleted_only_if_no_node_had_a_lease_in_it() {
        let mut ledger = ledger();
        ledger.level = Level(2);
        let mut used_series = vec![ledger.usage().totals.series];
        for number in 1..=40 {
            let provenance = Provenance::Restored;
            let level = Level(2);
            let process = process(number);
            let announcement = Announcement { provenance, process, level, ..announcement("0.1.0") };
            apply_ok(&mut ledger, &Command::Announce { node: NodeId(1), announcement });
            if number <= 20 {
                let (after, dead_processes) = match ledger.lease(NodeId(1)) {
                    Some(lease) => (lease.epoch, vec![lease.process]),
                    None => Default::default(),
                };
                let open = Command::OpenLease {
                    node: NodeId(1),
                    process,
                    after,
                    dead_processes,
                    takeover_seq: None,
                };
                assert!(matches!(ledger.apply(&open), CommandOutcome::Opened { .. }));
                used_series.push(ledger.usage().totals.series);
            }
        }
        let stored: Vec<Series> =
            ledger.usage().earlier.iter().map(|totals| totals.series).collect();
        assert_eq!(stored, used_series);
    }

    /// Until the vendor can be reached, the ledger has to store the totals of all series.
    #[test]
    fn repeated_restores_lose_no_usage() {
        let mut ledger = ledger();
        let mut waiting = Vec::new();
        for number in 1..=5 {
            let next_segment = segment(&ledger, number, &[("cpa", 1)]);
            apply_segment(&mut ledger, 1, &next_segment);
            waiting.push(segment(&ledger, number, &[("asr", 1)]));
            for start in 0..9 {
                ledger.usage.begin_series(Series(number << 8 | start), Level(1));
            }
        }
        for late in &waiting {
            assert_eq!(apply_segment(&mut ledger, 2, late), CommandOutcome::Done);
        }
        assert_eq!(ledger.usage().all_totals().map(recognitions).sum::<u64>(), 10);
        assert_eq!(ledger.usage().earlier.len(), EARLIER_SERIES_MAX);
    }

    /// A report has room for [`EARLIER_SERIES_MAX`] earlier series, but the ledger stores all that
    /// have usage. So a further restart with `--restored` must not delete the oldest totals.
    #[test]
    fn all_series_are_stored_and_reported_even_if_one_report_has_no_room_for_them() {
        let mut ledger = ledger();
        let starts = EARLIER_SERIES_MAX as u64 + 3;
        for number in 1..=starts {
            let next_segment = segment(&ledger, number, &[("asr", 1)]);
            apply_segment(&mut ledger, 1, &next_segment);
            ledger.usage.begin_series(Series(number << 8), Level(2));
        }
        assert_eq!(ledger.usage().all_totals().map(recognitions).sum::<u64>(), starts);
        let report = ledger.next_report(ReportSeed::default());
        assert_eq!(report.earlier.len(), EARLIER_SERIES_MAX);
        let newest = ledger.usage().earlier.last().unwrap().series;
        let has_newest = report.earlier.iter().any(|earlier| earlier.series == newest);
        assert!(has_newest, "the series before this one");
        for reported in report.earlier {
            let totals = ledger.usage.totals_mut(reported.series).unwrap();
            totals.acknowledged = totals.counted.clone();
        }
        let next = ledger.next_report(ReportSeed::default());
        let remaining = next.earlier.iter().filter(|earlier| !earlier.usage.is_empty());
        assert_eq!(
            remaining.count() as u64,
            starts - EARLIER_SERIES_MAX as u64,
            "the other series"
        );
    }

    /// To show usage, a node first fetches another node's journal, and then reads the totals. A
    /// segment that was added to the totals in between must not count twice.
    #[test]
    fn usage_added_to_the_totals_after_a_journal_was_read_does_not_count_twice() {
        let mut ledger = ledger();
        let series = ledger.usage().totals.series;
        let mut journal = Journal::new(NodeId(1), 0);
        for count in [5, 7] {
            journal.add_usage(series, None, &segment(&ledger, 1, &[("cpa", count)]).counted.into());
            journal = journal.with_open_segment_sealed();
        }
        let missing = |ledger: &Ledger| {
            ledger
                .usage()
                .unaggregated_usage(series, std::slice::from_ref(&journal))
                .sum()
                .get(UsageCounter::Recognitions)
        };
        assert_eq!(missing(&ledger), 12);
        apply_segment(&mut ledger, 1, journal.oldest_sealed().unwrap());
        assert_eq!((recognitions(&ledger.usage().totals), missing(&ledger)), (5, 7));
    }

    #[test]
    fn each_full_counter_causes_one_event() {
        let mut ledger = ledger();
        for (number, feature, expected_events) in
            [(1, "cpa", 0), (2, "cpa", 1), (3, "cpa", 1), (4, "asr", 1), (5, "asr", 2)]
        {
            let segment = segment(&ledger, number, &[(feature, u64::MAX - 1)]);
            apply_segment(&mut ledger, 1, &segment);
            let events = ledger.events().filter(|event| event.kind == EventKind::UsageFull);
            assert_eq!(events.count(), expected_events, "segment {number}");
        }
        assert_eq!(recognitions(&ledger.usage().totals), u64::MAX);
    }
}
