//! `leasehold usage`: the exact usage counters that the vendor bills, in total or by day.
//!
//! Clients report their usage, such as the number of speech recognitions, to a node. The node
//! records it in a *journal* on its disk, in numbered batches (*segments*). The cluster aggregates
//! each segment into its replicated totals exactly once, and reports the totals to the vendor. The
//! API and the output say *folded* for aggregated.
//!
//! `usage salvage` submits the journal of a lost node.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;

use clap::{Args, Subcommand};
use jiff::ZonedDateTime;
use leasehold_display::{Cell, Column, format_rows, set_kind_name};
use leasehold_server::{ReportSpool, StoredJournal, read_usage};
use leasehold_types::spreadsheet::{LINE_FEED, csv_line, text_cell};
use leasehold_wire::v1;
use serde::Serialize;

use super::admin::AdminOptions;
use super::burst::{self, BurstUseRow};
use super::leaderless::LeaderCheck;
use super::print::{Code, Effect, print_notice, write_stdout};
use super::reconcile::{self, ReconcileOptions};
use super::timespan::{self, TimeArgument};
use super::usage_months::{self, MonthsOptions};
use super::{Failure, Output};

#[derive(Debug, Subcommand)]
pub(super) enum UsageCommand {
    /// Shows the usage that nodes have counted, by feature.
    Totals(TotalsOptions),
    /// Shows what was used on each day, in the time zone of the nodes' configuration.
    Days(DaysOptions),
    /// Shows what was used in each of the last 14 months, in total or by tenant.
    Months(MonthsOptions),
    /// Compares the vendor's statements with the cluster's counters. Exits with 1 if a line differs.
    Reconcile(ReconcileOptions),
    /// Adds to the totals what a lost node had counted and not sent, from its data directory. You
    /// can repeat this: no usage counts twice.
    Salvage(SalvageOptions),
}

#[derive(Debug, Args)]
pub(super) struct TotalsOptions {
    /// Prints comma-separated values.
    #[arg(long)]
    csv: bool,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Args)]
pub(super) struct DaysOptions {
    /// The first day to show, such as 2026-12-01, yesterday or 7d. Days are those of the node's time zone.
    #[arg(long, value_name = "DAY", value_parser = parse_day_limit)]
    from: Option<DayLimit>,
    /// The last day to show (inclusive). A month such as 2026-12 means its last day.
    #[arg(long, value_name = "DAY", value_parser = parse_day_limit)]
    to: Option<DayLimit>,
    /// Prints comma-separated values.
    #[arg(long)]
    csv: bool,
    #[command(flatten)]
    connection: AdminOptions,
}

/// The value of `--from` or `--to`. `None`: the text is empty, which sets no limit.
#[derive(Clone, Debug)]
pub(super) struct DayLimit(Option<TimeArgument>);

pub(super) fn parse_day_limit(text: &str) -> Result<DayLimit, String> {
    (!text.is_empty()).then(|| text.parse()).transpose().map(DayLimit)
}

#[derive(Debug, Args)]
pub(super) struct SalvageOptions {
    /// The node's data directory, or a copy of it. No process may use it.
    directory: PathBuf,
    #[command(flatten)]
    connection: AdminOptions,
}

/// The totals from which an invoice can be recomputed.
#[derive(Debug, Serialize)]
struct UsageTotalsOutput {
    /// The id of the current totals. The cluster starts new totals with a new id when its only node
    /// is restored from a backup, or when the vendor detects two copies of the cluster. Rows of
    /// earlier totals keep their old id.
    series: String,
    /// Nodes that did not answer. The usage in their journals is missing in `waiting`.
    silent_nodes: Vec<u64>,
    rows: Vec<UsageTotalsRow>,
    /// By month.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    burst_use: Vec<BurstUseRow>,
}

#[derive(Debug, Serialize)]
struct UsageTotalsRow {
    feature: String,
    /// The kind of license set that the usage came from: `production` or `backup`.
    set_kind: &'static str,
    /// What was counted, such as `recognitions`.
    counter: String,
    /// The sum of `aggregated` and `waiting`.
    counted: u64,
    /// The part that is in the cluster's replicated totals.
    #[serde(rename = "folded")]
    aggregated: u64,
    /// The part that is still in the journals of nodes.
    waiting: u64,
    /// The part that was reported to the vendor. `null` for counters that are not reported. The
    /// vendor gets only recognitions, syntheses and results of call progress analysis.
    reported: Option<u64>,
    /// How much of `reported` the vendor has acknowledged.
    acknowledged: Option<u64>,
    series: String,
}

/// Usage by day.
#[derive(Debug, Serialize)]
struct DailyUsageOutput {
    rows: Vec<DailyUsageRow>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    burst_use: Vec<BurstUseRow>,
}

#[derive(Debug, Serialize)]
struct DailyUsageRow {
    /// `null` if the day is not known.
    day: Option<String>,
    feature: String,
    set_kind: &'static str,
    counter: String,
    counted: u64,
}

#[derive(Debug, Serialize)]
struct SalvageOutput {
    node: u64,
    #[serde(rename = "segments_folded")]
    segments_aggregated: u64,
    segments_refused: u64,
}

const TOTALS_COLUMNS: [&str; 8] =
    ["feature", "set_kind", "counter", "counted", "folded", "waiting", "reported", "acknowledged"];

pub(super) async fn run(command: UsageCommand, output: Output) -> Result<(), Failure> {
    match command {
        UsageCommand::Totals(options) => show_totals(options, output).await,
        UsageCommand::Days(options) => show_days(options, output).await,
        UsageCommand::Months(options) => usage_months::run(options, output).await,
        UsageCommand::Reconcile(options) => reconcile::run(options, output).await,
        UsageCommand::Salvage(options) => salvage(options, output).await,
    }
}

async fn show_totals(options: TotalsOptions, output: Output) -> Result<(), Failure> {
    let target = options.connection.target().await?;
    let leader_check = LeaderCheck::fetch(&target).await?;
    let response = target.call(target.usage().usage_totals(v1::UsageTotalsRequest {})).await?;
    let totals = UsageTotalsOutput::from_response(response);
    if options.csv {
        // CSV has no place for this warning, so it goes to standard error.
        if !totals.silent_nodes.is_empty() {
            print_notice(Code::Incomplete, &totals.silent_nodes_text());
        }
        write_stdout(&totals.csv())?;
        return leader_check.require_leader();
    }
    leader_check.print(output, &totals, UsageTotalsOutput::text)
}

async fn show_days(options: DaysOptions, output: Output) -> Result<(), Failure> {
    let DaysOptions { from, to, csv, connection } = options;
    let target = connection.target().await?;
    let leader_check = LeaderCheck::fetch(&target).await?;
    let now = timespan::fetch_node_time(&target).await?;
    let request = days_request(from, to, &now)?;
    let response = target.call(target.usage().usage_by_day(request)).await?;
    let days = DailyUsageOutput::from_response(response);
    if csv {
        write_stdout(&days.csv())?;
        return leader_check.require_leader();
    }
    let zone_name = now.time_zone().iana_name().unwrap_or("UTC");
    leader_check.print(output, &days, |days| days.text(zone_name))
}

pub(super) fn days_request(
    from: Option<DayLimit>,
    to: Option<DayLimit>,
    now: &ZonedDateTime,
) -> Result<v1::UsageByDayRequest, Failure> {
    let days = |limit: Option<DayLimit>| {
        limit.and_then(|DayLimit(time)| time).map(|time| time.days(now)).transpose()
    };
    let from = days(from)?.map(|(first, _)| first);
    let to = days(to)?.map(|(_, last)| last);
    // Not an error: a script that asks for this month until yesterday gets here on the first day.
    if let Some((from, to)) = from.zip(to).filter(|(from, to)| from > to) {
        print_notice(
            Code::Note,
            &format!("no day is selected, because --to ({to}) is before --from ({from})"),
        );
    }
    let [from, to] = [from, to].map(|day| day.map(|day| day.to_string()).unwrap_or_default());
    Ok(v1::UsageByDayRequest { from, to })
}

/// Reads the usage journal from a lost node's data directory, and sends it to a running node.
async fn salvage(options: SalvageOptions, output: Output) -> Result<(), Failure> {
    let SalvageOptions { directory, connection } = options;
    let path = directory.display();
    let journal = match read_usage(&directory).map_err(anyhow::Error::from)? {
        StoredJournal::Value(journal) => journal,
        StoredJournal::Empty => {
            return Err(Failure::failed(format!(
                "{path} has no usage journal: name the node's data directory"
            )));
        }
        StoredJournal::Damaged => {
            return Err(Failure::failed(format!(
                "the usage journal in {path} is damaged: it can't be read"
            )));
        }
    };
    let target = connection.target().await?;
    let request = v1::SalvageUsageRequest { journal: journal.into() };
    let response = target.call(target.usage().salvage_usage(request)).await?;
    // The batches come second, because only the journal shows whether this is the right cluster.
    let spool = ReportSpool::in_data_directory(&directory);
    let mut damaged = Vec::new();
    let mut changed = response.segments_folded > 0;
    for number in spool.list().map_err(anyhow::Error::from)? {
        if let Some(batch) = spool.read(number).map_err(anyhow::Error::from)? {
            let request = v1::SalvageUsageRequest { journal: batch.into() };
            changed |=
                target.call(target.usage().salvage_usage(request)).await?.segments_folded > 0;
        } else {
            damaged.push(spool.path(number).display().to_string());
        }
    }
    if !damaged.is_empty() {
        let files = damaged.join(", ");
        return Err(Failure::failed(format!(
            "the cluster has all usage except that in these damaged files: {files}"
        )));
    }
    let salvaged = SalvageOutput {
        node: response.node_id,
        segments_aggregated: response.segments_folded,
        segments_refused: response.segments_refused,
    };
    output.print_change(Effect::of(changed), &salvaged, SalvageOutput::text)
}

impl UsageTotalsOutput {
    fn from_response(response: v1::UsageTotalsResponse) -> Self {
        let rows = response.rows.into_iter().flat_map(|row| {
            let set_kind = set_kind_name(row.set_kind());
            let series = series_text(row.series);
            let v1::UsageRow {
                feature, folded: aggregated, waiting, reported, acknowledged, ..
            } = row;
            // The API has one row for all counters of a feature. The output has one per counter.
            let mut counters: Vec<String> =
                aggregated.keys().chain(waiting.keys()).cloned().collect();
            counters.sort();
            counters.dedup();
            let counter_row = move |counter: String| {
                let count = |counts: &HashMap<String, u64>| counts.get(&counter).copied();
                let aggregated = count(&aggregated).unwrap_or(0);
                let waiting = count(&waiting).unwrap_or(0);
                UsageTotalsRow {
                    feature: feature.clone(),
                    set_kind,
                    counted: aggregated.saturating_add(waiting),
                    aggregated,
                    waiting,
                    reported: count(&reported),
                    acknowledged: count(&acknowledged),
                    series: series.clone(),
                    counter,
                }
            };
            counters.into_iter().map(counter_row).collect::<Vec<_>>()
        });
        let series = series_text(response.series);
        let burst_use = response.burst_use.into_iter().map(BurstUseRow::from).collect();
        Self { series, silent_nodes: response.silent_nodes, rows: rows.collect(), burst_use }
    }

    fn silent_nodes_text(&self) -> String {
        let nodes: Vec<String> =
            self.silent_nodes.iter().copied().map(super::members::node_name).collect();
        format!(
            "waiting usage of these nodes is missing, because they did not answer: {}",
            nodes.join(", ")
        )
    }

    fn csv(&self) -> String {
        let header = csv_line(TOTALS_COLUMNS.into_iter().chain(["series"]), LINE_FEED);
        let rows = self.rows.iter().map(|row| {
            csv_line(row.cells(text_cell).into_iter().chain([row.series.to_string()]), LINE_FEED)
        });
        let burst = burst::counters(&self.burst_use, |_| "").into_iter().map(
            |((_, feature, counter), sum)| {
                let sum = &sum.to_string();
                csv_line(
                    [&text_cell(feature), "burst", counter, sum, sum, "0", "", "", ""],
                    LINE_FEED,
                )
            },
        );
        std::iter::once(header).chain(rows).chain(burst).collect()
    }

    fn text(&self) -> String {
        let (current_series, earlier_series): (Vec<&UsageTotalsRow>, _) =
            self.rows.iter().partition(|row| row.series == self.series);
        let mut text = if current_series.is_empty() {
            "nothing was used yet\n".to_owned()
        } else {
            rows_text(&current_series)
        };
        if !earlier_series.is_empty() {
            text.push_str("\ntotals from before the cluster was restored or copied:\n\n");
            text.push_str(&rows_text(&earlier_series));
        }
        text.push_str(&burst::section(&self.burst_use));
        if !self.silent_nodes.is_empty() {
            text.push_str(&format!("\n{}\n", self.silent_nodes_text()));
        }
        text
    }
}

const DAILY_COLUMNS: [&str; 5] = ["day", "feature", "set_kind", "counter", "counted"];

impl DailyUsageOutput {
    fn from_response(response: v1::UsageByDayResponse) -> Self {
        let rows = response.days.into_iter().flat_map(|row| {
            let set_kind = set_kind_name(row.set_kind());
            let v1::UsageOfDay { day, feature, counted, .. } = row;
            let counted: BTreeMap<String, u64> = counted.into_iter().collect();
            counted.into_iter().map(move |(counter, counted)| DailyUsageRow {
                day: Some(day.clone()).filter(|day| !day.is_empty()),
                feature: feature.clone(),
                set_kind,
                counter,
                counted,
            })
        });
        Self {
            rows: rows.collect(),
            burst_use: response.burst_use.into_iter().map(BurstUseRow::from).collect(),
        }
    }

    fn csv(&self) -> String {
        let rows = self.rows.iter().map(|row| csv_line(row.cells("", text_cell), LINE_FEED));
        let burst = burst::counters(&self.burst_use, |row| &row.period).into_iter().map(
            |((day, feature, counter), sum)| {
                csv_line([day, &text_cell(feature), "burst", counter, &sum.to_string()], LINE_FEED)
            },
        );
        std::iter::once(csv_line(DAILY_COLUMNS, LINE_FEED)).chain(rows).chain(burst).collect()
    }

    fn text(&self, zone_name: &str) -> String {
        if self.rows.is_empty() && self.burst_use.is_empty() {
            return "nothing was used on these days\n".to_owned();
        }
        let day = format!("day ({zone_name})");
        let labels = [&[day.as_str()], &DAILY_COLUMNS[1..]].concat();
        let rows = self.rows.iter().map(|row| row.cells("unknown", str::to_owned));
        format_csv_rows(&labels, 4, rows) + &burst::section(&self.burst_use)
    }
}

impl DailyUsageRow {
    /// `unknown_day` is the text for the first cell if the day is not known.
    fn cells(&self, unknown_day: &str, name: fn(&str) -> String) -> [String; DAILY_COLUMNS.len()] {
        [
            self.day.clone().unwrap_or_else(|| unknown_day.to_owned()),
            name(&self.feature),
            self.set_kind.to_owned(),
            self.counter.clone(),
            self.counted.to_string(),
        ]
    }
}

impl UsageTotalsRow {
    fn cells(&self, name: fn(&str) -> String) -> [String; TOTALS_COLUMNS.len()] {
        let count = |count: Option<u64>| count.map(|count| count.to_string()).unwrap_or_default();
        [
            name(&self.feature),
            self.set_kind.to_owned(),
            self.counter.clone(),
            self.counted.to_string(),
            self.aggregated.to_string(),
            self.waiting.to_string(),
            count(self.reported),
            count(self.acknowledged),
        ]
    }
}

fn rows_text(rows: &[&UsageTotalsRow]) -> String {
    let labels = TOTALS_COLUMNS.map(|label| label.replace("folded", "replicated"));
    format_csv_rows(&labels, 3, rows.iter().map(|row| row.cells(str::to_owned)))
}

/// A table with the columns of a CSV file. Numbers follow the first `text_count` columns.
pub(super) fn format_csv_rows(
    labels: &[impl AsRef<str>],
    text_count: usize,
    rows: impl Iterator<Item = impl IntoIterator<Item = String>>,
) -> String {
    let labels = Vec::from_iter(labels.iter().map(|label| label.as_ref().replace('_', " ")));
    let (texts, numbers) = labels.split_at(text_count);
    let texts = texts.iter().map(|label| Column::Text(label));
    let columns = Vec::from_iter(texts.chain(numbers.iter().map(|label| Column::Number(label))));
    format_rows(&columns, rows.map(|row| Vec::from_iter(row.into_iter().map(Cell::from))))
}

fn series_text(series: u64) -> String {
    format!("{series:016x}")
}

impl SalvageOutput {
    fn text(&self) -> String {
        let Self { node, segments_aggregated: aggregated, segments_refused: refused } = self;
        match (aggregated, refused) {
            (0, 0) => format!("the totals had all usage of node {node} already\n"),
            (_, 0) => {
                format!("the last usage of node {node} is in the totals ({aggregated} segments)\n")
            }
            _ => format!(
                "{refused} segments of node {node} could not be added ({aggregated} are in the totals): \
                 this directory is an old copy, and its usage was probably added before\n"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_feature_that_looks_like_a_formula_stays_text_in_csv() {
        let row = DailyUsageRow {
            day: None,
            feature: "-a1-b2".to_owned(),
            set_kind: "production",
            counter: "checkouts".to_owned(),
            counted: 1,
        };
        let daily = DailyUsageOutput { rows: vec![row], burst_use: Vec::new() };
        assert!(daily.csv().ends_with("\n,'-a1-b2,production,checkouts,1\n"), "{}", daily.csv());
    }

    #[test]
    fn days_are_those_of_the_node_and_the_last_one_is_included() {
        let now: ZonedDateTime = "2026-12-24T00:10+01:00[Europe/Berlin]".parse().unwrap();
        for (from, to, expected) in [
            ("yesterday", "today", ["2026-12-23", "2026-12-24"]),
            ("2026-11", "2026-11", ["2026-11-01", "2026-11-30"]),
            ("", "2026-11-30T23:30:00Z", ["", "2026-12-01"]),
        ] {
            let request = days_request(parse_day_limit(from).ok(), parse_day_limit(to).ok(), &now);
            let v1::UsageByDayRequest { from, to } = request.unwrap();
            assert_eq!([from, to], expected);
        }
    }
}
