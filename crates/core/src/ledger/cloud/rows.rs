//! Which usage a report contains if there is not room for all of it.
//!
//! The totals come first, because the vendor bills them. Days follow, for people who want to know
//! when something was used. Each report has room for at least one finished day, so that a cluster
//! with very many features reports its days, too. What has no room follows in the next report, which
//! is made at once.

use leasehold_types::exchange::{EarlierSeries, Report, ReportedDay, ReportedUse};

use crate::entitlement::{Date, SetKind};
use crate::id::FeatureId;
use crate::ledger::{Ledger, Level, SeriesUsageTotals};
use crate::limits::{EARLIER_SERIES_MAX, REPORT_ROWS_MAX};
use crate::usage::{CounterValues, UsageCounter, UsageCounts};

/// A report is never limited to fewer rows than this.
const MIN_ROW_LIMIT: usize = 10;

/// How many rows a report may have after a proxy has refused one with `rows`.
pub(super) fn reduced_row_limit(rows: usize) -> usize {
    (rows / 2).max(MIN_ROW_LIMIT)
}

/// The usage in one report.
pub(super) struct SelectedRows {
    pub(super) earlier: Vec<EarlierSeries>,
    pub(super) usage: Vec<ReportedUse>,
    pub(super) days: Vec<ReportedDay>,
}

impl Ledger {
    /// Selects at most `rows_max` rows of the usage that the vendor has not acknowledged. The totals
    /// begin with feature `first`.
    pub(super) fn select_rows(&self, first: Option<&FeatureId>, rows_max: usize) -> SelectedRows {
        let today = self.today();
        let totals = &self.usage().totals;
        let of_first_day =
            finished_days(totals, today, rows_max).next().map_or(0, |it| it.usage.len());
        let mut room = rows_max - of_first_day;
        let earlier = self.usage().earlier.iter().map(|totals| {
            let usage: Vec<ReportedUse> = unreported_rows(totals).take(room).collect();
            room -= usage.len();
            EarlierSeries { series: totals.series, usage }
        });
        let earlier = truncate_earlier_series(earlier.collect());
        let is_next = |row: &ReportedUse| first.is_none_or(|first| row.feature >= *first);
        let usage: Vec<ReportedUse> = unreported_rows(totals).filter(is_next).take(room).collect();
        room = room - usage.len() + of_first_day;
        let mut days: Vec<ReportedDay> = unreported_days(totals).collect();
        days.retain(|day| {
            let rest = room.checked_sub(day.usage.len());
            room = rest.unwrap_or(room);
            rest.is_some()
        });
        SelectedRows { earlier, usage, days }
    }

    /// What a report leaves for the next one: the first feature of the current series, and whether there is
    /// more.
    pub(super) fn backlog_after(
        &self,
        report: &Report,
        rows_max: Option<usize>,
    ) -> (Option<FeatureId>, bool) {
        let last = report.usage.last();
        if self.level < Level(2) {
            let is_full = report.row_count() >= REPORT_ROWS_MAX;
            return (last.filter(|_| is_full).map(|last| last.feature.clone()), false);
        }
        // A limited report has at least so many rows. What a shorter one lacks was counted after it was
        // made, and can wait until the next one is due.
        if report.row_count() < MIN_ROW_LIMIT {
            return (None, false);
        }
        let totals = &self.usage().totals;
        let is_left = |row: &ReportedUse| {
            last.is_none_or(|last| (&row.feature, row.kind) > (&last.feature, last.kind))
        };
        let next_row = unreported_rows(totals).find(is_left).map(|row| row.feature);
        let mut days = finished_days(totals, report.to, rows_max.unwrap_or(REPORT_ROWS_MAX));
        let has_days_left = days.any(|day| report.days.iter().all(|it| it.day != day.day));
        let mut earlier = self.usage().earlier.iter();
        let has_earlier_left = earlier.any(|totals| {
            let told = report.earlier.iter().find(|it| it.series == totals.series);
            unreported_rows(totals).count() > told.map_or(0, |it| it.usage.len())
        });
        (next_row, has_days_left || has_earlier_left)
    }
}

/// The counters that are reported: only those of work that engines have done.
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
        earlier.sort_by_key(|it| (Some(it.series) != newest, it.usage.is_empty()));
        earlier.truncate(EARLIER_SERIES_MAX);
    }
    earlier
}

/// The rows that have risen since the vendor acknowledged them, in the order of their features.
fn unreported_rows(totals: &SeriesUsageTotals) -> impl Iterator<Item = ReportedUse> {
    let has_risen = |(feature, kind, counts): &(&FeatureId, SetKind, &CounterValues)| {
        let known = totals.acknowledged.get(feature, *kind);
        REPORTED_COUNTERS.iter().any(|counter| counts.get(*counter) > known.get(*counter))
    };
    let rows = totals.counted.rows().filter(has_risen);
    rows.map(|(feature, kind, counts)| reported_use(feature, kind, counts))
}

/// The days that the vendor has not acknowledged, the oldest first.
fn unreported_days(totals: &SeriesUsageTotals) -> impl Iterator<Item = ReportedDay> {
    let open = totals.days.iter().filter(|(_, day)| !day.is_acknowledged);
    let days = open.map(|(day, of_day)| ReportedDay { day, usage: billed_rows(&of_day.counted) });
    days.filter(|day| !day.usage.is_empty())
}

/// The unreported days before `today` that fit into a report beside some totals.
fn finished_days(
    totals: &SeriesUsageTotals,
    today: Option<Date>,
    rows_max: usize,
) -> impl Iterator<Item = ReportedDay> {
    let room = rows_max.saturating_sub(MIN_ROW_LIMIT);
    unreported_days(totals).filter(move |day| day.day < today && day.usage.len() <= room)
}

/// The work in a tally that the vendor bills.
pub(super) fn billed_rows(counted: &UsageCounts) -> Vec<ReportedUse> {
    let rows = counted
        .rows()
        .filter(|(.., counts)| REPORTED_COUNTERS.iter().any(|it| counts.get(*it) > 0));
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
