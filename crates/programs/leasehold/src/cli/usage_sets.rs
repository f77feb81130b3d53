//! The part of `leasehold usage months` that mirrors the second table of the vendor's statement: the billed work and
//! the burst use of each license set.

use leasehold_display::set_kind_name;
use leasehold_types::spreadsheet::{LINE_FEED, csv_line, text_cell};
use leasehold_wire::v1;
use serde::Serialize;

use super::burst::BurstUseRow;

const COLUMNS: [&str; 10] = [
    "month",
    "set",
    "feature",
    "kind",
    "recognitions",
    "syntheses",
    "cpa_results",
    "burst_seconds",
    "burst_peak",
    "burst_peak_sum",
];

#[derive(Debug, Serialize)]
pub(super) struct SetUsageRow {
    /// `null` if the month is not known.
    month: Option<String>,
    set: String,
    feature: String,
    kind: &'static str,
    recognitions: u64,
    syntheses: u64,
    cpa_results: u64,
    burst_seconds: u64,
    burst_peak: u64,
    burst_peak_sum: u64,
}

pub(super) fn csv(rows: &[SetUsageRow]) -> String {
    let lines = rows.iter().map(|row| csv_line(row.cells("", text_cell), LINE_FEED));
    std::iter::once(csv_line(COLUMNS, LINE_FEED)).chain(lines).collect()
}

/// A section to append to other output. It is empty without rows.
pub(super) fn section(rows: &[SetUsageRow]) -> String {
    if rows.is_empty() {
        return String::new();
    }
    let rows = rows.iter().map(|row| row.cells("unknown", str::to_owned));
    format!(
        "\nwhat the vendor bills, by license set:\n\n{}",
        super::usage::format_csv_rows(&COLUMNS, 4, rows)
    )
}

impl SetUsageRow {
    pub(super) fn burst_use(&self) -> Option<BurstUseRow> {
        (self.burst_seconds > 0).then(|| BurstUseRow {
            period: self.month.clone().unwrap_or_default(),
            set: self.set.clone(),
            feature: self.feature.clone(),
            unit_seconds: self.burst_seconds,
            peak: self.burst_peak,
            peak_sum: self.burst_peak_sum,
        })
    }

    fn cells(&self, unknown_month: &str, name_cell: fn(&str) -> String) -> Vec<String> {
        let month = self.month.as_deref().unwrap_or(unknown_month).to_owned();
        let names = [month, name_cell(&self.set), name_cell(&self.feature), self.kind.to_owned()];
        let work = [self.recognitions, self.syntheses, self.cpa_results];
        let burst = [self.burst_seconds, self.burst_peak, self.burst_peak_sum];
        names.into_iter().chain(work.iter().chain(&burst).map(u64::to_string)).collect()
    }
}

impl From<v1::UsageOfSet> for SetUsageRow {
    fn from(row: v1::UsageOfSet) -> Self {
        Self {
            kind: set_kind_name(row.set_kind()),
            month: Some(row.month).filter(|month| !month.is_empty()),
            set: row.set,
            feature: row.feature,
            recognitions: row.recognitions,
            syntheses: row.syntheses,
            cpa_results: row.cpa_results,
            burst_seconds: row.burst_seconds,
            burst_peak: row.burst_peak,
            burst_peak_sum: row.burst_peak_sum,
        }
    }
}
