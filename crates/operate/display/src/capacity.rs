//! The comparison of bought and used units as tables and CSV, for `leasehold capacity` and the page Capacity.

use jiff::tz::TimeZone;
use leasehold_pages::Column::{MinorNumber, Number, Text};
use leasehold_pages::{Cell, Column, Table, Tone};
use leasehold_types::spreadsheet::{Terminator, csv_line, text_cell};
use leasehold_wire::v1;

use crate::{format_count, format_local_minute, format_rough_duration, format_tenths};

/// The columns for [`capacity_cells`], which follow the feature's name.
pub const CAPACITY_COLUMNS: [Column<'_>; 6] = [
    MinorNumber("Bought then"),
    Number("Bought today"),
    Number("Peak"),
    Number("Usual peak"),
    Number("Spare"),
    MinorNumber("Covered"),
];
const CSV_HEADER: &str = "from,until,time_zone,feature,bought_least,bought_most,bought_today,peak,\
    peak_at,usual_peak,spare,short_callers,known_seconds,duration_seconds";

pub const BACKUP_PEAK_NOTE: &str =
    "the largest use of a backup set includes drills, and free units that nodes held ready";
pub const FORGOTTEN_ACTIVATIONS_NOTE: &str =
    "earlier activations may be missing, because the cluster keeps only the last 1,000";

/// How much of the time the figures cover.
#[must_use]
pub fn describe_capacity_coverage(capacity: &v1::ShowCapacityResponse) -> String {
    let length_s = capacity.until_unix_s.abs_diff(capacity.from_unix_s);
    let [known, length] = [capacity.known_s.min(length_s), length_s]
        .map(|seconds| format_rough_duration(seconds.saturating_mul(1_000)));
    format!(
        "the figures cover {} of this time: {known} of {length}. Hours without figures are left out",
        format_share(capacity.known_s, length_s)
    )
}

/// A percentage that is rounded down, so that a time with gaps never has 100 %.
#[must_use]
pub fn format_share(part: u64, whole: u64) -> String {
    match part.saturating_mul(1_000) / whole.max(1) {
        0 if part > 0 => "under 0.1 %".to_owned(),
        0 => "0 %".to_owned(),
        1_000.. => "100 %".to_owned(),
        tenths => format!("{} %", format_tenths(tenths)),
    }
}

#[must_use]
pub fn capacity_cells(
    capacity: &v1::ShowCapacityResponse,
    row: &v1::FeatureCapacity,
    zone: &TimeZone,
) -> [Cell; CAPACITY_COLUMNS.len()] {
    let bought_then = row.bought_least.zip(row.bought_most).map(|(least, most)| {
        if least == most { most.to_string() } else { format!("{least}–{most}") }
    });
    let mut peak = Cell::from(row.peak);
    if row.peak > Some(0) {
        let at = jiff::Timestamp::from_second(row.peak_unix_s).unwrap_or_default();
        peak = peak.with_detail(zone.to_datetime(at).strftime("%b %-d").to_string());
    }
    let mut spare = Cell::from(spare_units(row));
    if row.short_callers > 0 {
        let short = format!("{} short", format_count(row.short_callers, "caller"));
        spare = spare.with_tone(Tone::Bad).with_detail(short);
    }
    let share = format_share(row.known_s, capacity.until_unix_s.abs_diff(capacity.from_unix_s));
    let covered = Cell::from(share).with_detail(format_count(row.hours, "hour"));
    [bought_then.into(), row.bought_today.into(), peak, row.usual_peak.into(), spare, covered]
}

#[must_use]
pub fn backup_capacity_table(capacity: &v1::ShowCapacityResponse) -> Table {
    let columns = [
        Text("Backup set"),
        Text("Feature"),
        Number("Bought today"),
        Number("Largest use"),
        MinorNumber("Activations"),
    ];
    let rows = capacity.backups.iter().map(|row| {
        let [bought, peak, activations] =
            [row.bought_today, row.peak, row.activations].map(Cell::from);
        [Cell::from(&row.set).with_link("/sets"), (&row.feature).into(), bought, peak, activations]
    });
    Table::new("backups", &columns, rows)
}

/// A line for each feature. A number that is not known is an empty cell.
#[must_use]
pub fn capacity_csv(
    capacity: &v1::ShowCapacityResponse,
    zone: &TimeZone,
    end: Terminator,
) -> String {
    let number = |number: Option<u64>| number.map_or_default(|number| number.to_string());
    let lines = capacity.features.iter().map(|row| {
        let peak_unix_s = (row.peak > Some(0)).then_some(row.peak_unix_s);
        let cells = [
            format_local_minute(capacity.from_unix_s, zone),
            format_local_minute(capacity.until_unix_s, zone),
            text_cell(&capacity.time_zone),
            text_cell(&row.feature),
            number(row.bought_least),
            number(row.bought_most),
            row.bought_today.to_string(),
            number(row.peak),
            peak_unix_s.map_or_default(|unix_s| format_local_minute(unix_s, zone)),
            number(row.usual_peak),
            number(spare_units(row)),
            number(row.peak.map(|_| row.short_callers)),
            row.known_s.to_string(),
            capacity.until_unix_s.abs_diff(capacity.from_unix_s).to_string(),
        ];
        csv_line(cells, end)
    });
    std::iter::once(csv_line(CSV_HEADER.split(','), end)).chain(lines).collect()
}

/// Today's units above the peak. `None` if the peak is not known. If callers lacked units, the peak
/// is below the demand, so it does not show that any unit is spare.
#[must_use]
pub fn spare_units(row: &v1::FeatureCapacity) -> Option<u64> {
    let spare = row.bought_today.saturating_sub(row.peak?);
    (row.short_callers == 0 || spare == 0).then_some(spare)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_csv_leaves_unknown_numbers_empty() {
        let feature = "1e5".to_owned();
        let features =
            vec![v1::FeatureCapacity { feature, bought_today: 10, ..Default::default() }];
        let capacity =
            v1::ShowCapacityResponse { until_unix_s: 60, features, ..Default::default() };
        let line = "1970-01-01 00:00,1970-01-01 00:01,,'1e5,,,10,,,,,,0,60";
        let csv = capacity_csv(&capacity, &TimeZone::UTC, Terminator::CRLF);
        assert_eq!(csv, format!("{CSV_HEADER}\r\n{line}\r\n"));
    }

    #[test]
    fn a_share_never_hides_a_gap_or_a_record() {
        let shares = [0, 1, 5_000, 9_999, 10_000].map(|part| format_share(part, 10_000));
        assert_eq!(shares, ["0 %", "under 0.1 %", "50.0 %", "99.9 %", "100 %"]);
    }

    #[test]
    fn no_unit_is_called_spare_without_figures_or_after_a_shortage() {
        let spare = |peak, short_callers| {
            let row = v1::FeatureCapacity { bought_today: 10, ..Default::default() };
            spare_units(&v1::FeatureCapacity { peak, short_callers, ..row })
        };
        let found = [spare(Some(4), 0), spare(Some(12), 3), spare(None, 0), spare(Some(4), 3)];
        assert_eq!(found, [Some(6), Some(0), None, None]);
    }
}
