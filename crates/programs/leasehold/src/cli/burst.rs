//! The billed use of burst sets, as `leasehold set` and `leasehold usage` print it.

use std::collections::BTreeMap;

use leasehold_display::{burst_table, format_table};
use leasehold_wire::v1;
use serde::Serialize;

#[derive(Clone, Debug, Serialize)]
pub(super) struct BurstUseRow {
    /// A day or a month.
    pub(super) period: String,
    pub(super) set: String,
    pub(super) feature: String,
    pub(super) unit_seconds: u64,
    pub(super) peak: u64,
    /// The sum of the daily peaks.
    pub(super) peak_sum: u64,
}

impl From<v1::BurstUse> for BurstUseRow {
    fn from(used: v1::BurstUse) -> Self {
        let v1::BurstUse { period, set, feature, unit_seconds, peak, peak_sum } = used;
        Self { period, set, feature, unit_seconds, peak, peak_sum }
    }
}

/// A section to append to other output. It is empty without rows.
pub(super) fn section<'a>(rows: impl IntoIterator<Item = &'a BurstUseRow>) -> String {
    let table = burst_table(rows.into_iter().cloned().map(|row| {
        let BurstUseRow { period, set, feature, unit_seconds, peak, peak_sum } = row;
        v1::BurstUse { period, set, feature, unit_seconds, peak, peak_sum }
    }));
    if table.rows.is_empty() {
        return String::new();
    }
    format!("\nbilled burst use, above the bought units:\n\n{}", format_table(&table))
}

/// Burst use as two further counters of a CSV file, named as in the vendor's statement. Returns the sum for each
/// period, feature and counter.
pub(super) fn counters<'a>(
    rows: &'a [BurstUseRow],
    period_of: fn(&'a BurstUseRow) -> &'a str,
) -> BTreeMap<(&'a str, &'a str, &'static str), u64> {
    let mut sums: BTreeMap<_, u64> = BTreeMap::new();
    for row in rows {
        for (counter, count) in
            [("burst_seconds", row.unit_seconds), ("burst_peak_sum", row.peak_sum)]
        {
            let sum = sums.entry((period_of(row), row.feature.as_str(), counter)).or_default();
            *sum = sum.saturating_add(count);
        }
    }
    sums
}
