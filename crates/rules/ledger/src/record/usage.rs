//! Exactly-once aggregation of license usage in the ledger. The vendor bills these totals.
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
use super::report_dedup::{Novelty, PATIENT_PRUNING_LEVEL};
use super::unbilled::UnbilledWork;
use crate::command::{CommandRefusal, MemberChange};
use crate::event::EventKind;
use crate::id::{FeatureId, NodeId};
use crate::record::level::is_default;
use crate::replay::OldRule;
use crate::usage::journal::{DroppedSegments, Journal};
use crate::usage::{EngineReport, Segment, Series, TenantUsage, UsageCounts};
use crate::{Ledger, Level, ReportDeduplicator, UsageByDay, UsageByMonth};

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
    pub(crate) reports: ReportDeduplicator,
    /// `None` until usage has a tenant, which needs format level 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    months: Option<UsageByMonth>,
    /// The newest second whose burst use was counted, as Unix time.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) last_burst_s: u64,
    /// From format level 6 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) unbilled: Option<UnbilledWork>,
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
            let deletes_any = OldRule::AnySeriesDeleted.applies_at(level);
            let is_surplus = |totals: &SeriesUsageTotals| {
                totals.counted.is_empty() && (totals.is_unused || deletes_any)
            };
            if let Some(index) = self.earlier.iter().rposition(is_surplus) {
                self.earlier.remove(index);
            } else if deletes_any {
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

    /// The [`EngineReport::received_ms`] of a report that arrives now. An earlier attempt may have been counted and
    /// forgotten, so a retry is as old as the clock that its engine saw before the first one.
    #[must_use]
    pub fn report_received_ms(&self, first_attempt_clock_ms: Option<u64>) -> u64 {
        first_attempt_clock_ms.map_or(self.clock_ms, |seen_ms| seen_ms.min(self.clock_ms))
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
            match self.usage.reports.insert(report, self.clock_ms, self.level) {
                Novelty::New => {}
                Novelty::Duplicate => continue,
                Novelty::Unknown => {
                    self.record_unbilled(report);
                    continue;
                }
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
        if !self.replays(OldRule::FixedGapLimit) {
            self.usage.reports.limit_gaps(reports, self.level);
        }
        Ok(())
    }

    /// Call this when the ledger's clock has advanced.
    pub(crate) fn expire_reports(&mut self) {
        if self.level < PATIENT_PRUNING_LEVEL {
            return;
        }
        let members = self.nodes.values().filter(|node| !node.removed);
        let mut leases = members.filter_map(|node| node.lease.as_ref());
        let is_member_away = leases.any(|lease| !lease.live || lease.is_isolated);
        self.usage.reports.on_clock(self.clock_ms, is_member_away);
        self.announce_unbilled();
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
mod tests;
