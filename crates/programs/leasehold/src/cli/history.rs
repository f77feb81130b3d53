//! `leasehold history`: queries the time series of license units in use, for the last 400 days, and
//! prints it as a table, as CSV or as JSON.
//!
//! The series has gaps while a node is down or isolated, or there is no leader. So each row says
//! for how many of its seconds the use is *known*. Unknown values are never printed as zero.
//! Callers are counted in a gap too, and a count that is not exact is marked.

use clap::{Args, ValueEnum};

use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};
use leasehold_display::{
    Cell, Column, HISTORY_COLUMNS, INEXACT_COUNT_NOTE, describe_outage, format_call_count,
    format_distinct_minute, format_duration, format_list, format_local_minute, format_local_time,
    format_rows, has_history_data, history_cells, history_lost_calls, history_went_without,
    known_call_count,
};
use leasehold_types::spreadsheet::{LINE_FEED, csv_line, text_cell};
use leasehold_wire::v1;
use serde::Serialize;

use super::admin::AdminOptions;
use super::print::{Code, print_notice, write_stdout};
use super::timespan::{self, TimeArgument};
use super::usage_months::TenantSelection;
use super::{Failure, Output, tenant_history};

#[derive(Debug, Args)]
pub(super) struct HistoryOptions {
    /// Shows only this feature.
    feature: Option<String>,
    /// The time to show: today, yesterday, a day such as 2026-11-14, a month such as 2026-11, or a year. Days
    /// are those of the node's time zone.
    #[arg(long = "in", value_name = "PERIOD", default_value = "today", value_parser = timespan::parse_period)]
    period: TimeArgument,
    /// Starts at this time instead, such as 2h, yesterday, 14:30 or "2026-11-14 14:30". A time without Z or an
    /// offset is in the node's time zone.
    #[arg(long, value_name = "TIME", conflicts_with = "period")]
    from: Option<TimeArgument>,
    /// With --from: ends before this time (exclusive), so `--until 2026-11-15` leaves that day out. The default is now.
    #[arg(long, value_name = "TIME", requires = "from")]
    until: Option<TimeArgument>,
    /// What each row is for. Minutes are kept for 48 hours.
    #[arg(long, value_enum, default_value_t)]
    by: HistoryGrouping,
    /// Shows each site in rows of its own.
    #[arg(long, conflicts_with_all = ["tenant", "all_tenants"])]
    sites: bool,
    #[command(flatten)]
    tenants: TenantSelection,
    /// Prints comma-separated values.
    #[arg(long)]
    csv: bool,
    /// Adds columns to --csv: lost calls, time without service, and whether counts are exact.
    /// For tenants: denied callers.
    #[arg(long, requires = "csv")]
    all_columns: bool,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum HistoryGrouping {
    /// One row for the whole time.
    #[default]
    Period,
    Month,
    Day,
    Hour,
    Quarter,
    Minute,
}

#[derive(Debug, Serialize)]
struct HistoryOutput {
    time_zone: String,
    rows: Vec<HistoryOutputRow>,
    /// The outages that overlap the requested time: no node could grant a license.
    outages: Vec<HistoryOutageRow>,
}

#[derive(Debug, Serialize)]
struct HistoryOutageRow {
    from: String,
    /// The present, if the outage lasts.
    until: String,
    from_unix_s: i64,
    duration_s: u64,
    #[serde(skip)]
    text: String,
}

#[derive(Debug, Serialize)]
struct HistoryOutputRow {
    from: String,
    until: String,
    /// Tells apart the two hours that have the same name when summer time ends.
    from_unix_s: i64,
    feature: String,
    /// `null`: the whole cluster.
    site: Option<String>,
    /// For how many seconds of this time the use is known. If it is 0, the next four fields are
    /// `null`.
    known_s: u64,
    /// The sum of the units in use over all known seconds. Two units for 30 s give 60.
    unit_seconds: Option<u64>,
    /// The most units that were in use at the same time, and when.
    peak: Option<u64>,
    peak_at: Option<String>,
    /// The most units that requests waited for at the same time.
    waiting: Option<u64>,
    /// How many callers got no license from any node. Scripts rely on a number wherever the use is
    /// known, so only other rows have `null` for a 0 that is not exact.
    went_without: Option<u64>,
    /// `false`: the count is what the nodes have seen, and the true number may differ.
    went_without_exact: bool,
    /// How many running calls lost their license. `null` for a 0 that is not exact.
    lost_calls: Option<u64>,
    lost_calls_exact: bool,
    /// For how many seconds no node of the cluster could grant a license. `null` if not known.
    without_service_s: Option<u64>,
    #[serde(skip)]
    source: v1::HistoryRow,
}

pub(super) async fn run(options: &HistoryOptions, output: Output) -> Result<(), Failure> {
    let HistoryOptions { feature, by, sites, csv, connection, .. } = options;
    let target = connection.target().await?;
    let now = timespan::fetch_node_time(&target).await?;
    let (from, until) = HistoryRange::resolve(options, &now)?.to_wire();
    let step = match by {
        HistoryGrouping::Period => v1::HistoryStep::Unspecified,
        HistoryGrouping::Month => v1::HistoryStep::Month,
        HistoryGrouping::Day => v1::HistoryStep::Day,
        HistoryGrouping::Hour => v1::HistoryStep::Hour,
        HistoryGrouping::Quarter => v1::HistoryStep::Quarter,
        HistoryGrouping::Minute => v1::HistoryStep::Minute,
    };
    let request = v1::ShowHistoryRequest {
        feature: feature.clone().unwrap_or_default(),
        from,
        until,
        step: step.into(),
        by_site: *sites,
        ..v1::ShowHistoryRequest::default()
    };
    if options.tenants.is_by_tenant() {
        let tenant = options.tenants.tenant.clone().unwrap_or_default();
        let request = v1::ShowTenantHistoryRequest { tenant, query: Some(request), max_series: 0 };
        let response = target.call(target.tenant_usage().show_tenant_history(request)).await?;
        return tenant_history::print(&response, *csv, options.all_columns, output);
    }
    let response = target.call(target.history().show_history(request)).await?;
    let history = HistoryOutput::from(response);
    if *csv {
        if let Some(gaps) = history.gaps_warning() {
            print_notice(Code::Incomplete, &gaps);
        }
        if let Some(inexact) = history.inexact_rows_warning().filter(|_| !options.all_columns) {
            print_notice(Code::Incomplete, &inexact);
        }
        return write_stdout(&history.csv(options.all_columns));
    }
    output.print(&history, HistoryOutput::text)
}

/// The time that the options select.
#[derive(Debug)]
pub(super) struct HistoryRange {
    from: Timestamp,
    /// Exclusive. `None`: until now.
    until: Option<Timestamp>,
}

impl HistoryRange {
    fn resolve(options: &HistoryOptions, now: &ZonedDateTime) -> Result<Self, Failure> {
        match &options.from {
            Some(from) => Self::between(from, options.until.as_ref(), now),
            None => Self::of_period(&options.period, now),
        }
    }

    /// The fields `from` and `until` of a request.
    pub(super) fn to_wire(&self) -> (String, String) {
        (self.from.to_string(), self.until.map_or_default(|until| until.to_string()))
    }

    pub(super) fn of_period(period: &TimeArgument, now: &ZonedDateTime) -> Result<Self, Failure> {
        let [from, until] = period.whole_days(now)?;
        Ok(Self { from, until: Some(until) })
    }

    pub(super) fn between(
        from_argument: &TimeArgument,
        until: Option<&TimeArgument>,
        now: &ZonedDateTime,
    ) -> Result<Self, Failure> {
        let zone = now.time_zone().clone();
        let mut from = from_argument.start(now)?;
        // The node leaves out a minute that begins before the range, so `30s` could show nothing.
        if let TimeArgument::Ago(_) = from_argument {
            from = Timestamp::from_second(from.as_second() / 60 * 60).unwrap_or(from);
        }
        let until = until.map(|until| until.start_after(from, now)).transpose()?;
        if let Some(until) = until.filter(|until| *until <= from) {
            let [from, until] =
                [from, until].map(|time| format_distinct_minute(time.as_second(), &zone));
            return Err(Failure::failed(format!(
                "--until ({until}) must be later than --from ({from}), because it is exclusive. \
                 For a whole day, use --in"
            )));
        }
        Ok(Self { from, until })
    }
}

impl From<v1::ShowHistoryResponse> for HistoryOutput {
    fn from(response: v1::ShowHistoryResponse) -> Self {
        let zone = TimeZone::get(&response.time_zone).unwrap_or(TimeZone::UTC);
        let local_time = |unix_s| format_local_minute(unix_s, &zone);
        let rows = response.rows.into_iter().map(|row| {
            let used = row.used;
            let peak_unix_s = used.filter(|used| used.peak > 0).map(|used| used.peak_unix_s);
            let went_without = history_went_without(&row);
            let lost_calls = history_lost_calls(&row);
            HistoryOutputRow {
                from: local_time(row.from_unix_s),
                from_unix_s: row.from_unix_s,
                until: local_time(row.until_unix_s),
                feature: row.feature.clone(),
                site: Some(row.site.clone()).filter(|site| !site.is_empty()),
                known_s: row.known_s,
                unit_seconds: used.map(|used| used.unit_s),
                peak: used.map(|used| used.peak),
                peak_at: peak_unix_s.map(local_time),
                waiting: used.map(|used| used.waiting),
                went_without: went_without.and_then(known_call_count).or(used.map(|_| 0)),
                went_without_exact: went_without.is_some_and(|count| count.is_exact),
                lost_calls: lost_calls.and_then(known_call_count),
                lost_calls_exact: lost_calls.is_some_and(|count| count.is_exact),
                without_service_s: row.without_service_s,
                source: row,
            }
        });
        let outages = response.outages.iter().map(|outage| HistoryOutageRow {
            from: local_time(outage.from_unix_s),
            until: local_time(outage.until_unix_s),
            from_unix_s: outage.from_unix_s,
            duration_s: outage.until_unix_s.abs_diff(outage.from_unix_s),
            text: describe_outage(outage.from_unix_s, outage.until_unix_s, |unix_ms| {
                format_local_time(unix_ms, &zone)
            }),
        });
        Self { rows: rows.collect(), outages: outages.collect(), time_zone: response.time_zone }
    }
}

/// Imports rely on the number of columns, so later ones need `--all-columns`.
const DEFAULT_CSV_COLUMN_COUNT: usize = 12;
const CSV_COLUMNS: [&str; 16] = [
    "from",
    "until",
    "feature",
    "site",
    "known_seconds",
    "unit_seconds",
    "peak",
    "peak_at",
    "waiting",
    "went_without",
    "time_zone",
    "from_unix_seconds",
    "went_without_exact",
    "lost_calls",
    "lost_calls_exact",
    "without_service_seconds",
];

impl HistoryOutput {
    fn text(&self) -> String {
        let mut notes: Vec<String> =
            self.outages.iter().map(|outage| format!("outage: {}", outage.text)).collect();
        let mut counts = self
            .visible_rows()
            .flat_map(|row| [history_went_without(&row.source), history_lost_calls(&row.source)])
            .flatten();
        if counts.any(|count| !count.is_exact) {
            notes.push(INEXACT_COUNT_NOTE.to_owned());
        }
        notes.extend(self.gaps_warning());
        let notes =
            if notes.is_empty() { String::new() } else { format!("\n{}\n", notes.join("\n")) };
        if self.rows.is_empty() {
            return format!("no use of any feature is recorded for this time\n{notes}");
        }
        let from = format!("From ({})", self.time_zone);
        let columns = [&[from.as_str(), "Feature", "Site"].map(Column::Text), &HISTORY_COLUMNS[..]];
        let zone = self.zone();
        format_rows(&columns.concat(), self.visible_rows().map(|row| row.cells(&zone))) + &notes
    }

    fn zone(&self) -> TimeZone {
        TimeZone::get(&self.time_zone).unwrap_or(TimeZone::UTC)
    }

    /// The rows for the table. Consecutive steps without any data are collapsed into the first one.
    fn visible_rows(&self) -> impl Iterator<Item = &HistoryOutputRow> {
        // A step is one time interval. It has a row for each feature and site.
        let steps = self.rows.chunk_by(|row, next| row.from_unix_s == next.from_unix_s);
        let is_unknown =
            |step: &[HistoryOutputRow]| !step.iter().any(|row| has_history_data(&row.source));
        let mut previous_was_unknown = false;
        let shown = steps.filter(move |step| {
            let is_repeated = previous_was_unknown && is_unknown(step);
            previous_was_unknown = is_unknown(step);
            !is_repeated
        });
        shown.flatten()
    }

    /// A warning about the longest gap in any row, unless it is short enough to be normal.
    fn gaps_warning(&self) -> Option<String> {
        // Short gaps are normal: nodes restart, and the newest seconds are not recorded yet.
        const TOLERATED_S: u64 = 120;
        let missing_s = |HistoryOutputRow { source: row, .. }: &HistoryOutputRow| {
            row.until_unix_s.abs_diff(row.from_unix_s).saturating_sub(row.known_s)
        };
        let max_missing_s =
            self.rows.iter().map(missing_s).max().filter(|seconds| *seconds > TOLERATED_S)?;
        Some(format!(
            "up to {} of a row's time is not known: the cluster did not exist yet, nodes were down or \
             isolated, or there was no leader",
            format_duration(max_missing_s * 1_000)
        ))
    }

    /// Names the rows whose marks only `--all-columns` has.
    fn inexact_rows_warning(&self) -> Option<String> {
        let rows =
            self.rows.iter().filter(|row| row.went_without.is_some() && !row.went_without_exact);
        let from = |row: &HistoryOutputRow| format_distinct_minute(row.from_unix_s, &self.zone());
        let rows = format_list(rows.map(|row| format!("{} from {}", row.feature, from(row))));
        (!rows.is_empty()).then(|| {
            format!("went_without is not exact for {rows}: --all-columns marks each such row")
        })
    }

    fn csv(&self, all_columns: bool) -> String {
        let count = if all_columns { CSV_COLUMNS.len() } else { DEFAULT_CSV_COLUMN_COUNT };
        let rows = self.rows.iter().map(|row| row.csv_cells(&self.time_zone));
        let lines = rows.map(|cells| csv_line(&cells[..count], LINE_FEED));
        std::iter::once(csv_line(&CSV_COLUMNS[..count], LINE_FEED)).chain(lines).collect()
    }
}

impl HistoryOutputRow {
    fn cells(&self, zone: &TimeZone) -> Vec<Cell> {
        let minute = |unix_s| Cell::from(format_distinct_minute(unix_s, zone));
        let site = self.site.as_deref().unwrap_or("all");
        let figures = history_cells(&self.source, minute, |calls| format_call_count(calls).into());
        [minute(self.from_unix_s), (&self.feature).into(), site.into()]
            .into_iter()
            .chain(figures)
            .collect()
    }

    fn csv_cells(&self, time_zone: &str) -> [String; CSV_COLUMNS.len()] {
        let number =
            |number: Option<u64>| number.map(|number| number.to_string()).unwrap_or_default();
        [
            self.from.clone(),
            self.until.clone(),
            text_cell(&self.feature),
            self.site.as_deref().map(text_cell).unwrap_or_default(),
            self.known_s.to_string(),
            number(self.unit_seconds),
            number(self.peak),
            self.peak_at.clone().unwrap_or_default(),
            number(self.waiting),
            number(self.went_without),
            time_zone.to_owned(),
            self.from_unix_s.to_string(),
            self.went_without_exact.to_string(),
            number(self.lost_calls),
            self.lost_calls_exact.to_string(),
            number(self.without_service_s),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history() -> HistoryOutput {
        let row = |site: &str, known_s, used| v1::HistoryRow {
            from_unix_s: 1_795_608_000, // 2026-11-25T12:00:00Z
            until_unix_s: 1_795_611_600,
            feature: "asr.tier1".to_owned(),
            site: site.to_owned(),
            known_s,
            used,
            ..v1::HistoryRow::default()
        };
        let used = v1::HistoryUse {
            unit_s: 5_400,
            peak: 7,
            peak_unix_s: 1_795_609_800,
            waiting: 2,
            without: 1,
        };
        let rows = vec![row("east", 3_600, Some(used)), row("mar-1", 0, None)];
        HistoryOutput::from(v1::ShowHistoryResponse {
            outages: Vec::new(),
            rows,
            time_zone: "Europe/Berlin".to_owned(),
        })
    }

    #[test]
    fn unknown_values_are_empty_and_never_zero() {
        let text = history().text();
        let rows: Vec<Vec<&str>> =
            text.lines().map(|line| line.split_whitespace().collect()).collect();
        let times = ["2026-11-25", "13:00", "asr.tier1"];
        let known = ["east", "7", "2026-11-25", "13:30", "1.5", "2", "1?", "-", "-"];
        assert_eq!(rows[1], [&times[..], &known].concat());
        assert_eq!(rows[2], [&times[..], &["mar-1", "-", "-", "-", "-", "-", "-", "-"]].concat());
        assert!(text.ends_with("there was no leader\n"), "{text}");
        let expected = "\
            from,until,feature,site,known_seconds,unit_seconds,peak,peak_at,waiting,went_without,\
            time_zone,from_unix_seconds,went_without_exact,lost_calls,lost_calls_exact,\
            without_service_seconds\n\
            2026-11-25 13:00,2026-11-25 14:00,asr.tier1,east,3600,5400,7,2026-11-25 13:30,2,1,\
            Europe/Berlin,1795608000,false,,false,\n\
            2026-11-25 13:00,2026-11-25 14:00,asr.tier1,'mar-1,0,,,,,,\
            Europe/Berlin,1795608000,false,,false,\n";
        assert_eq!(history().csv(true), expected);
        let warning = history().inexact_rows_warning().unwrap();
        assert!(warning.contains("not exact for asr.tier1 from 2026-11-25 13:00:"), "{warning}");
        assert!(history().csv(false).lines().all(|line| line.split(',').count() == 12));
    }

    #[test]
    fn json_has_a_number_of_callers_wherever_the_use_is_known() {
        let rows = vec![v1::HistoryRow { used: Some(v1::HistoryUse::default()), ..hour(0) }];
        let history = HistoryOutput::from(v1::ShowHistoryResponse { rows, ..Default::default() });
        let row = &history.rows[0];
        assert_eq!((row.went_without, row.went_without_exact), (Some(0), false));
        assert_eq!(row.cells(&TimeZone::UTC)[7].text, "?");
    }

    #[test]
    fn an_outage_is_listed_and_its_callers_are_shown_although_the_use_is_not_known() {
        let row = |from_unix_s, lost_license| v1::HistoryRow {
            known_s: 0,
            calls: Some(v1::HistoryCalls { lost_license, ..Default::default() }),
            ..hour(from_unix_s)
        };
        let history = |rows| {
            let outages = vec![v1::HistoryOutage { from_unix_s: 3_600, until_unix_s: 3_662 }];
            let time_zone = "UTC".to_owned();
            HistoryOutput::from(v1::ShowHistoryResponse { rows, time_zone, outages })
        };
        let outage =
            "outage: no node could grant a license for 1m 2s, from 1970-01-01 01:00:00 UTC";
        assert!(history(Vec::new()).text().contains(outage));
        let history = history(vec![row(0, 0), row(3_600, 4)]);
        let last_row = history.visible_rows().last().unwrap();
        let cells = last_row.cells(&TimeZone::UTC);
        assert_eq!([&cells[7].text, &cells[8].text], ["?", "4?"]);
        assert_eq!((last_row.went_without, last_row.lost_calls), (None, Some(4)));
        assert!(history.text().contains(INEXACT_COUNT_NOTE));
    }

    /// 02:00 on the day that summer time ends in Berlin, for the first and for the second time.
    const REPEATED_HOURS_S: [i64; 2] = [1_792_886_400, 1_792_890_000];

    fn hour(from_unix_s: i64) -> v1::HistoryRow {
        let until_unix_s = from_unix_s + 3_600;
        v1::HistoryRow { from_unix_s, until_unix_s, known_s: 3_600, ..Default::default() }
    }

    #[test]
    fn the_table_names_its_zone_and_tells_the_repeated_hours_apart() {
        let rows = REPEATED_HOURS_S.map(hour).into();
        let time_zone = "Europe/Berlin".to_owned();
        let history =
            HistoryOutput::from(v1::ShowHistoryResponse { outages: Vec::new(), rows, time_zone });
        let text = history.text();
        let labels: Vec<_> = text.lines().filter_map(|line| line.split("  ").next()).collect();
        let expected = ["FROM (EUROPE/BERLIN)", "2026-10-25 02:00+02:00", "2026-10-25 02:00+01:00"];
        assert_eq!(labels, expected);
        assert_eq!(history.csv(false).matches("\n2026-10-25 02:00,").count(), 2);
    }
}
