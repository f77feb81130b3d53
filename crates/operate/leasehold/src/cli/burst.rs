//! The billed use of burst sets, as `leasehold set` and `leasehold usage days` print it.

use leasehold_display::{new_table, render_table};
use leasehold_wire::v1;
use serde::Serialize;

#[derive(Debug, Serialize)]
pub(super) struct BurstUseRow {
    /// A day or a month.
    period: String,
    set: String,
    feature: String,
    unit_seconds: u64,
    peak: u64,
}

impl From<v1::BurstUse> for BurstUseRow {
    fn from(v1::BurstUse { period, set, feature, unit_seconds, peak }: v1::BurstUse) -> Self {
        Self { period, set, feature, unit_seconds, peak }
    }
}

/// A section to append to other output. It is empty without rows.
pub(super) fn section<'a>(rows: impl IntoIterator<Item = &'a BurstUseRow>) -> String {
    let headers = ["PERIOD", "SET", "FEATURE", "UNIT-SECONDS", "PEAK"];
    let mut table = new_table(&headers, &headers[3..]);
    for BurstUseRow { period, set, feature, unit_seconds, peak } in rows {
        table.add_row([period, set, feature, &unit_seconds.to_string(), &peak.to_string()]);
    }
    if table.is_empty() {
        return String::new();
    }
    format!("\nbilled burst use, above the bought units:\n\n{}", render_table(&table))
}
