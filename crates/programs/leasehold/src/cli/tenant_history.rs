//! The output of `leasehold history --tenant` and `--all-tenants`. In JSON and CSV, `peak` is the
//! busiest minute. Unknown values are never printed as zero, and those with gaps are marked.

use jiff::tz::TimeZone;
use leasehold_display::Column::{Number, Text};
use leasehold_display::{
    Cell, format_distinct_minute, format_local_minute, format_rows, format_tenths,
};
use leasehold_types::spreadsheet::{LINE_FEED, csv_line, text_cell};
use leasehold_wire::v1;
use serde::Serialize;

use super::print::write_stdout;
use super::{Failure, Output};

const CSV_HEADER: &str = "from,until,tenant,feature,known_seconds,complete,unit_seconds,peak,peak_at,\
                          time_zone,from_unix_seconds";

#[derive(Debug, Serialize)]
struct TenantHistoryOutput<'a> {
    time_zone: &'a str,
    rows: Vec<TenantHistoryOutputRow<'a>>,
}

#[derive(Debug, Serialize)]
struct TenantHistoryOutputRow<'a> {
    from: String,
    until: String,
    from_unix_s: i64,
    tenant: &'a str,
    feature: &'a str,
    /// For how many seconds the use is known. If it is 0, the three fields about the use are `null`.
    known_s: u64,
    /// `false`: the time has gaps, so the true numbers may be higher.
    complete: bool,
    unit_seconds: Option<u64>,
    /// The highest one-minute average, with one decimal.
    peak: Option<serde_json::Number>,
    peak_at: Option<String>,
    /// Callers who got no license, for any reason. It is a lower bound.
    denied_callers: u64,
}

pub(super) fn print(
    response: &v1::ShowTenantHistoryResponse,
    is_csv: bool,
    all_columns: bool,
    output: Output,
) -> Result<(), Failure> {
    let zone = TimeZone::get(&response.time_zone).unwrap_or(TimeZone::UTC);
    let rows = response.rows.iter().map(|row| TenantHistoryOutputRow::new(row, &zone));
    let time_zone = &response.time_zone;
    if is_csv {
        let lines: String = rows.map(|row| row.csv_line(time_zone, all_columns)).collect();
        let more = if all_columns { ",denied_callers" } else { "" };
        return write_stdout(&format!("{CSV_HEADER}{more}\n{lines}"));
    }
    output
        .print(&TenantHistoryOutput { time_zone, rows: rows.collect() }, |_| text(response, &zone))
}

impl<'a> TenantHistoryOutputRow<'a> {
    fn new(row: &'a v1::TenantHistoryRow, zone: &TimeZone) -> Self {
        Self {
            from: format_local_minute(row.from_unix_s, zone),
            until: format_local_minute(row.until_unix_s, zone),
            from_unix_s: row.from_unix_s,
            tenant: &row.tenant,
            feature: &row.feature,
            known_s: row.known_s,
            denied_callers: row.denied_callers,
            complete: row.is_complete,
            unit_seconds: (row.known_s > 0).then_some(row.unit_s),
            peak: peak(row).and_then(|peak| peak.parse().ok()),
            peak_at: (row.unit_s > 0).then(|| format_local_minute(row.peak_unix_s, zone)),
        }
    }

    fn csv_line(self, time_zone: &str, all_columns: bool) -> String {
        let cells = [
            self.from,
            self.until,
            text_cell(self.tenant),
            text_cell(self.feature),
            self.known_s.to_string(),
            self.complete.to_string(),
            self.unit_seconds.map(|number| number.to_string()).unwrap_or_default(),
            self.peak.map(|number| number.to_string()).unwrap_or_default(),
            self.peak_at.unwrap_or_default(),
            time_zone.to_owned(),
            self.from_unix_s.to_string(),
            self.denied_callers.to_string(),
        ];
        csv_line(&cells[..cells.len() - usize::from(!all_columns)], LINE_FEED)
    }
}

fn peak(row: &v1::TenantHistoryRow) -> Option<String> {
    average(row.peak_minute_unit_s, 60).filter(|_| row.known_s > 0)
}

/// Rounded down, so that a call that one sample has twice is not billed.
fn average(unit_s: u64, seconds: u64) -> Option<String> {
    unit_s.saturating_mul(10).checked_div(seconds).map(format_tenths)
}

fn text(response: &v1::ShowTenantHistoryResponse, zone: &TimeZone) -> String {
    if response.rows.is_empty() {
        return "no use is recorded for this time; tenants are recorded while there is a policy\n"
            .to_owned();
    }
    let from = format!("From ({})", response.time_zone);
    let columns = [
        Text(&from),
        Text("Tenant"),
        Text("Feature"),
        Number("Busiest minute"),
        Text("At"),
        Number("Average"),
        Number("Denied"),
    ];
    let mut steps: Vec<&[v1::TenantHistoryRow]> =
        response.rows.chunk_by(|row, next| row.from_unix_s == next.from_unix_s).collect();
    // A long gap shows only its first step.
    steps.dedup_by(|step, previous| {
        step.iter().chain(*previous).all(|row| row.known_s + row.denied_callers == 0)
    });
    let rows = steps.into_iter().flatten().map(|row| cells(row, zone).map(Cell::from));
    let mut text = format_rows(&columns, rows)
        + "\nBUSIEST MINUTE is the highest one-minute average. DENIED includes callers at a cap\n";
    if response.rows.iter().any(|row| !row.is_complete) {
        text.push_str(
            "? or -: a part or all of the time is not known: there was no policy or no leader, or \
             nodes were down or isolated\n",
        );
    }
    text
}

fn cells(row: &v1::TenantHistoryRow, zone: &TimeZone) -> [String; 7] {
    let mark = if row.is_complete { "" } else { "?" };
    let marked = |number: Option<String>| number.map_or("-".to_owned(), |number| number + mark);
    [
        format_distinct_minute(row.from_unix_s, zone),
        row.tenant.clone(),
        row.feature.clone(),
        marked(peak(row)),
        if row.unit_s > 0 { format_distinct_minute(row.peak_unix_s, zone) } else { "-".to_owned() },
        marked(average(row.unit_s, row.known_s)),
        marked((row.known_s + row.denied_callers > 0).then(|| row.denied_callers.to_string())),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_with_gaps_are_marked_and_unknown_ones_are_empty() {
        for (known_s, unit_s, table, csv) in [
            (120, 542, ["9.0", "4.5"], ",'007,,120,true,542,9.0,"),
            (60, 74_070, ["1234.5?", "1234.5?"], ",60,false,74070,1234.5,"),
            (0, 0, ["-", "-"], ",0,false,,,,"),
        ] {
            let row = v1::TenantHistoryRow {
                tenant: "007".to_owned(),
                known_s,
                is_complete: known_s == 120,
                unit_s,
                peak_minute_unit_s: unit_s,
                ..v1::TenantHistoryRow::default()
            };
            let [.., peak, _, average, _] = cells(&row, &TimeZone::UTC);
            assert_eq!([peak, average], table);
            let line = TenantHistoryOutputRow::new(&row, &TimeZone::UTC).csv_line("UTC", false);
            assert!(line.contains(csv), "{line}");
        }
    }
}
