//! Pagination of usage reports to the vendor: selects the rows that fit into one report, and finds
//! out what is left over. If anything is, the next report follows at once. `reports.rs` calls this
//! file below format level 3, and `pages` from that level on.
//!
//! A *row* is the counters of one feature in one kind of license set (production or backup). Only
//! rows that the vendor has not acknowledged are sent. The running totals come first, because the
//! vendor bills them. Totals restart at zero as a new *series* when the cluster is restored or
//! copied, and earlier series are sent before the current one. Daily breakdowns follow, for people
//! who want to know when something was used. Each report has room for at least one finished day, so
//! that a cluster with very many features reports days, too.

use leasehold_types::entitlement::{Date, SetKind};
use leasehold_types::exchange::{EarlierSeries, Report, ReportedDay, ReportedUse};
use leasehold_types::limits::{EARLIER_SERIES_MAX, REPORT_ROWS_MAX};

use crate::id::FeatureId;
use crate::usage::{CounterValues, UsageCounter, UsageCounts};
use crate::{Ledger, Level, SeriesUsageTotals};

/// From this format level on, a full report leaves a backlog only if rows are left.
const EXACT_BACKLOG_LEVEL: Level = Level(2);

/// A report is never limited to fewer rows than this.
const MIN_ROW_LIMIT: usize = 10;

/// How many rows a report may have after a proxy has refused one with `rows`.
pub(super) fn reduced_row_limit(rows: usize) -> usize {
    (rows / 2).max(MIN_ROW_LIMIT)
}

/// The usage in one report.
pub(super) struct SelectedRows {
    /// Totals of earlier series.
    pub(super) earlier: Vec<EarlierSeries>,
    /// Totals of the current series.
    pub(super) usage: Vec<ReportedUse>,
    pub(super) days: Vec<ReportedDay>,
}

/// What a report leaves for the next one.
#[derive(Default)]
pub(super) struct ReportBacklog {
    /// The feature at which the totals of the current series continue.
    pub(super) next_feature: Option<FeatureId>,
    /// Whether finished days, or totals of earlier series, are left.
    pub(super) has_other_rows: bool,
}

impl Ledger {
    /// Selects at most `rows_max` rows of the usage that the vendor has not acknowledged. The
    /// totals begin with `first_feature`.
    ///
    /// For example, with a limit of 100 rows, an oldest finished day of 30 rows, and 20 rows of
    /// earlier series, there is room for 50 current totals. If there are only 35, then 45 rows are
    /// left for days.
    pub(super) fn select_rows(
        &self,
        first_feature: Option<&FeatureId>,
        rows_max: usize,
    ) -> SelectedRows {
        let totals = &self.usage().totals;
        let first_day = finished_days(totals, self.today(), rows_max).next();
        let reserved_for_day = first_day.map_or(0, |day| day.usage.len());
        let mut rows_left = rows_max - reserved_for_day;

        let earlier = self.usage().earlier.iter().map(|totals| {
            let usage: Vec<ReportedUse> = unreported_rows(totals).take(rows_left).collect();
            rows_left -= usage.len();
            EarlierSeries { series: totals.series, usage, days: Vec::new() }
        });
        let earlier = truncate_earlier_series(earlier.collect());

        let usage: Vec<ReportedUse> = unreported_rows(totals)
            .filter(|row| first_feature.is_none_or(|first| row.feature >= *first))
            .take(rows_left)
            .collect();
        rows_left = rows_left - usage.len() + reserved_for_day;

        // A day is reported whole or not at all.
        let mut days = Vec::new();
        for day in unreported_days(totals) {
            if day.usage.len() <= rows_left {
                rows_left -= day.usage.len();
                days.push(day);
            }
        }
        SelectedRows { earlier, usage, days }
    }

    /// The unacknowledged usage that `report` had no room for.
    pub(super) fn backlog_after(&self, report: &Report, rows_max: Option<usize>) -> ReportBacklog {
        let last_row = report.usage.last();
        // Format level 1 (the oldest version of the ledger's rules) assumes a backlog whenever a
        // report is full, and resumes at its last row.
        if self.level < EXACT_BACKLOG_LEVEL {
            let is_full = report.row_count() >= REPORT_ROWS_MAX;
            let next_feature = if is_full { last_row.map(|row| row.feature.clone()) } else { None };
            return ReportBacklog { next_feature, has_other_rows: false };
        }
        // No row limit is below `MIN_ROW_LIMIT`, so a report with fewer rows was not cut short. Any
        // usage that it lacks arrived after it was built, and can wait for the next daily report.
        if report.row_count() < MIN_ROW_LIMIT {
            return ReportBacklog::default();
        }
        let totals = &self.usage().totals;
        let next_feature = self.feature_after(report);
        let mut days = finished_days(totals, report.to, rows_max.unwrap_or(REPORT_ROWS_MAX));
        let has_days_left =
            days.any(|finished| report.days.iter().all(|reported| reported.day != finished.day));
        let has_earlier_left = self.usage().earlier.iter().any(|totals| {
            let reported = report.earlier.iter().find(|earlier| earlier.series == totals.series);
            unreported_rows(totals).count() > reported.map_or(0, |earlier| earlier.usage.len())
        });
        ReportBacklog { next_feature, has_other_rows: has_days_left || has_earlier_left }
    }

    /// The first feature with unacknowledged totals after those in `report`.
    pub(super) fn feature_after(&self, report: &Report) -> Option<FeatureId> {
        let last_row = report.usage.last().map(|last| (&last.feature, last.kind));
        let mut rows = unreported_rows(&self.usage().totals);
        rows.find(|row| Some((&row.feature, row.kind)) > last_row).map(|row| row.feature)
    }
}

/// The counters that are reported: only the results that engines (the licensed programs) have
/// produced. CPA is call progress analysis.
const REPORTED_COUNTERS: [UsageCounter; 3] =
    [UsageCounter::Recognitions, UsageCounter::Syntheses, UsageCounter::CpaResults];

impl From<&ReportedUse> for CounterValues {
    fn from(row: &ReportedUse) -> Self {
        let counts = [row.recognitions, row.syntheses, row.cpa_results];
        REPORTED_COUNTERS
            .into_iter()
            .zip(counts)
            .fold(Self::default(), |sum, (counter, count)| sum.plus(&Self::single(counter, count)))
    }
}

/// The earlier series that a report has room for. The newest comes first, because the current
/// series continues it, and then those with unreported usage.
fn truncate_earlier_series(mut earlier: Vec<EarlierSeries>) -> Vec<EarlierSeries> {
    if earlier.len() > EARLIER_SERIES_MAX {
        let newest = earlier.last().map(|newest| newest.series);
        // `false` sorts before `true`.
        earlier.sort_by_key(|entry| (Some(entry.series) != newest, entry.usage.is_empty()));
        earlier.truncate(EARLIER_SERIES_MAX);
    }
    earlier
}

/// The rows that have risen since the vendor acknowledged them, in the order of their features.
pub(super) fn unreported_rows(totals: &SeriesUsageTotals) -> impl Iterator<Item = ReportedUse> {
    let has_risen = |(feature, kind, counts): &(&FeatureId, SetKind, &CounterValues)| {
        let acknowledged = totals.acknowledged.get(feature, *kind);
        REPORTED_COUNTERS.iter().any(|counter| counts.get(*counter) > acknowledged.get(*counter))
    };
    let rows = totals.counted.rows().filter(has_risen);
    rows.map(|(feature, kind, counts)| reported_use(feature, kind, counts))
}

/// The days that the vendor has not acknowledged, the oldest first.
pub(super) fn unreported_days(totals: &SeriesUsageTotals) -> impl Iterator<Item = ReportedDay> {
    totals
        .days
        .iter()
        .filter(|(_, record)| !record.is_acknowledged)
        .map(|(day, record)| {
            let rows = billed_rows(&record.counted).into_iter();
            ReportedDay { day, usage: rows.skip(record.acknowledged_rows).collect() }
        })
        .filter(|day| !day.usage.is_empty())
}

/// The unreported days before `today` that fit into a report and leave room for some totals.
fn finished_days(
    totals: &SeriesUsageTotals,
    today: Option<Date>,
    rows_max: usize,
) -> impl Iterator<Item = ReportedDay> {
    let max_day_rows = rows_max.saturating_sub(MIN_ROW_LIMIT);
    unreported_days(totals).filter(move |day| day.day < today && day.usage.len() <= max_day_rows)
}

/// The rows of `counted` in which at least one of the [`REPORTED_COUNTERS`] is above zero.
pub(super) fn billed_rows(counted: &UsageCounts) -> Vec<ReportedUse> {
    let rows = counted
        .rows()
        .filter(|(.., counts)| REPORTED_COUNTERS.iter().any(|counter| counts.get(*counter) > 0));
    rows.map(|(feature, kind, counts)| reported_use(feature, kind, counts)).collect()
}

fn reported_use(feature: &FeatureId, kind: SetKind, counts: &CounterValues) -> ReportedUse {
    ReportedUse {
        feature: feature.clone(),
        kind,
        recognitions: counts.get(UsageCounter::Recognitions),
        syntheses: counts.get(UsageCounter::Syntheses),
        cpa_results: counts.get(UsageCounter::CpaResults),
    }
}
