//! The columns of the history of use, for `leasehold history` and the page Usage.

use leasehold_pages::Column::{Number, Text};
use leasehold_pages::{Cell, Column};
use leasehold_wire::v1;

use crate::{format_seconds, format_tenths, history_lost_calls, history_went_without};

/// The columns for [`history_cells`].
pub const HISTORY_COLUMNS: [Column<'_>; 7] = [
    Number("Peak"),
    Text("Peak at"),
    Number("Average"),
    Number("Waiting"),
    Number("Went without"),
    Number("Lost calls"),
    Number("No service"),
];

/// A terminal and a page have their own ways to show a Unix time, and to mark an inexact count.
pub fn history_cells(
    row: &v1::HistoryRow,
    minute_cell: impl Fn(i64) -> Cell,
    calls_cell: fn(v1::CallCount) -> Cell,
) -> [Cell; HISTORY_COLUMNS.len()] {
    let seconds_cell = |seconds| Cell::with_sort_key(format_seconds(seconds), seconds);
    [
        row.used.map(|used| used.peak).into(),
        row.used.filter(|used| used.peak > 0).map(|used| minute_cell(used.peak_unix_s)).into(),
        average_tenths(row).map(|tenths| Cell::with_sort_key(format_tenths(tenths), tenths)).into(),
        row.used.map(|used| used.waiting).into(),
        history_went_without(row).map(calls_cell).into(),
        history_lost_calls(row).map(calls_cell).into(),
        Cell::from(row.without_service_s.map(seconds_cell)).warn_if_any(),
    ]
}

/// The average is over the seconds with samples, so gaps don't lower it.
#[must_use]
pub fn average_tenths(row: &v1::HistoryRow) -> Option<u64> {
    row.used?.unit_s.saturating_mul(10).checked_div(row.known_s)
}

/// Whether anything is known of a row. In an outage, the use is often not known, but the harm is.
#[must_use]
pub fn has_history_data(row: &v1::HistoryRow) -> bool {
    row.known_s > 0
        || row.used.is_some()
        || row.calls.is_some_and(|calls| calls.lost_license > 0 || calls.went_without > 0)
        || row.without_service_s.is_some_and(|seconds| seconds > 0)
}
