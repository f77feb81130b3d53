//! `leasehold usage`: the usage that is billed.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use leasehold_display::{new_table, render_table};
use leasehold_proto::v1;
use leasehold_server::{StoredJournal, read_usage};
use serde::Serialize;

use super::admin::AdminOptions;
use super::leaderless::LeaderCheck;
use super::print::{print_notice, write_stdout};
use super::status::set_kind_name;
use super::{Failure, Output, timespan};

#[derive(Debug, Subcommand)]
pub(super) enum UsageCommand {
    /// Shows the usage that nodes have counted, by feature.
    Totals(TotalsOptions),
    /// Shows what was used on each day, in the time zone of the nodes' configuration.
    Days(DaysOptions),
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
    /// The first day to show, such as 2026-12-01, or `yesterday` by this machine's clock.
    #[arg(long, value_name = "DAY", value_parser = timespan::parse_day)]
    from: Option<String>,
    /// The last day to show.
    #[arg(long, value_name = "DAY", value_parser = timespan::parse_day)]
    to: Option<String>,
    /// Prints comma-separated values.
    #[arg(long)]
    csv: bool,
    #[command(flatten)]
    connection: AdminOptions,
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
    /// The series of the current totals. Another series begins when a cluster's only node is
    /// restored to an earlier state, or when the vendor finds that two clusters continue from the
    /// same state.
    series: String,
    /// Nodes that did not answer. The usage in their journals is missing in `waiting`.
    silent_nodes: Vec<u64>,
    rows: Vec<UsageTotalsRow>,
}

#[derive(Debug, Serialize)]
struct UsageTotalsRow {
    feature: String,
    set_kind: &'static str,
    /// What was counted, such as `recognitions`.
    counter: String,
    /// The sum of `folded` and `waiting`.
    counted: u64,
    /// The part that the ledger has added to the cluster's totals.
    folded: u64,
    /// The part that is still in the journals of nodes.
    waiting: u64,
    /// The part that was reported to the vendor. `null` for counters that are not reported. Only
    /// work that engines have done is reported.
    reported: Option<u64>,
    /// How much of `reported` the vendor has acknowledged.
    acknowledged: Option<u64>,
    series: String,
}

/// Usage by day.
#[derive(Debug, Serialize)]
struct DailyUsageOutput {
    rows: Vec<DailyUsageRow>,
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
    segments_folded: u64,
    segments_refused: u64,
}

const TOTALS_COLUMNS: [&str; 8] =
    ["feature", "set_kind", "counter", "counted", "folded", "waiting", "reported", "acknowledged"];

pub(super) async fn run(command: UsageCommand, output: Output) -> Result<(), Failure> {
    match command {
        UsageCommand::Totals(TotalsOptions { csv, connection }) => {
            let target = connection.target()?;
            let picture = LeaderCheck::fetch(&target).await?;
            let request = v1::UsageTotalsRequest {};
            let totals = UsageTotalsOutput::from_response(
                target.call(target.usage().usage_totals(request)).await?,
            );
            if csv {
                if !totals.silent_nodes.is_empty() {
                    print_notice(&totals.silent_nodes_text());
                }
                write_stdout(&totals.csv())?;
                return picture.require_leader();
            }
            picture.print(output, &totals, UsageTotalsOutput::text)
        }
        UsageCommand::Days(DaysOptions { from, to, csv, connection }) => {
            let target = connection.target()?;
            let picture = LeaderCheck::fetch(&target).await?;
            let (from, to) = (from.unwrap_or_default(), to.unwrap_or_default());
            let request = v1::UsageByDayRequest { from, to };
            let days = DailyUsageOutput::from_response(
                target.call(target.usage().usage_by_day(request)).await?,
            );
            if csv {
                write_stdout(&days.csv())?;
                return picture.require_leader();
            }
            picture.print(output, &days, DailyUsageOutput::text)
        }
        UsageCommand::Salvage(SalvageOptions { directory, connection }) => {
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
            let target = connection.target()?;
            let request = v1::SalvageUsageRequest { journal: journal.into() };
            let answer = target.call(target.usage().salvage_usage(request)).await?;
            let v1::SalvageUsageResponse { node_id: node, segments_folded, segments_refused } =
                answer;
            output.print(
                &SalvageOutput { node, segments_folded, segments_refused },
                SalvageOutput::text,
            )
        }
    }
}

impl UsageTotalsOutput {
    fn from_response(answer: v1::UsageTotalsResponse) -> Self {
        let rows = answer.rows.into_iter().flat_map(|row| {
            let (set_kind, series) = (set_kind_name(row.set_kind()), series_text(row.series));
            let v1::UsageRow { feature, folded, waiting, reported, acknowledged, .. } = row;
            let mut counters: Vec<String> = folded.keys().chain(waiting.keys()).cloned().collect();
            counters.sort();
            counters.dedup();
            let row = move |counter: String| {
                let count = |of: &std::collections::HashMap<String, u64>| of.get(&counter).copied();
                let (folded, waiting) = (count(&folded).unwrap_or(0), count(&waiting).unwrap_or(0));
                UsageTotalsRow {
                    feature: feature.clone(),
                    set_kind,
                    counted: folded.saturating_add(waiting),
                    folded,
                    waiting,
                    reported: count(&reported),
                    acknowledged: count(&acknowledged),
                    series: series.clone(),
                    counter,
                }
            };
            counters.into_iter().map(row).collect::<Vec<_>>()
        });
        let series = series_text(answer.series);
        Self { series, silent_nodes: answer.silent_nodes, rows: rows.collect() }
    }

    fn silent_nodes_text(&self) -> String {
        let nodes: Vec<String> = self.silent_nodes.iter().map(u64::to_string).collect();
        format!(
            "waiting usage of these nodes is missing, because they did not answer: {}",
            nodes.join(", ")
        )
    }

    fn csv(&self) -> String {
        let rows = self.rows.iter().map(|row| format!("{},{}", row.cells().join(","), row.series));
        let head = format!("{},series", TOTALS_COLUMNS.join(","));
        std::iter::once(head).chain(rows).map(|line| line + "\n").collect()
    }

    fn text(&self) -> String {
        // `before` has the totals of earlier series.
        let (now, before): (Vec<&UsageTotalsRow>, _) =
            self.rows.iter().partition(|it| it.series == self.series);
        let mut text = match now.is_empty() {
            true => "nothing was used yet\n".to_owned(),
            false => rows_text(&now),
        };
        if !before.is_empty() {
            text.push_str("\ntotals from before the cluster was restored or copied:\n\n");
            text.push_str(&rows_text(&before));
        }
        if !self.silent_nodes.is_empty() {
            text.push_str(&format!("\n{}\n", self.silent_nodes_text()));
        }
        text
    }
}

const DAILY_COLUMNS: [&str; 5] = ["day", "feature", "set_kind", "counter", "counted"];

impl DailyUsageOutput {
    fn from_response(answer: v1::UsageByDayResponse) -> Self {
        let rows = answer.days.into_iter().flat_map(|row| {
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
        Self { rows: rows.collect() }
    }

    fn csv(&self) -> String {
        let rows = self.rows.iter().map(|row| row.cells("").join(","));
        std::iter::once(DAILY_COLUMNS.join(",")).chain(rows).map(|line| line + "\n").collect()
    }

    fn text(&self) -> String {
        if self.rows.is_empty() {
            return "nothing was used on these days\n".to_owned();
        }
        let heads = DAILY_COLUMNS.map(|head| head.to_uppercase().replace('_', " "));
        let heads = heads.each_ref().map(String::as_str);
        let mut table = new_table(&heads, &heads[4..]);
        table.add_rows(self.rows.iter().map(|row| row.cells("unknown")));
        render_table(&table)
    }
}

impl DailyUsageRow {
    fn cells(&self, unknown: &str) -> [String; DAILY_COLUMNS.len()] {
        [
            self.day.clone().unwrap_or_else(|| unknown.to_owned()),
            self.feature.clone(),
            self.set_kind.to_owned(),
            self.counter.clone(),
            self.counted.to_string(),
        ]
    }
}

impl UsageTotalsRow {
    fn cells(&self) -> [String; TOTALS_COLUMNS.len()] {
        let count = |count: Option<u64>| count.map(|it| it.to_string()).unwrap_or_default();
        [
            self.feature.clone(),
            self.set_kind.to_owned(),
            self.counter.clone(),
            self.counted.to_string(),
            self.folded.to_string(),
            self.waiting.to_string(),
            count(self.reported),
            count(self.acknowledged),
        ]
    }
}

fn rows_text(rows: &[&UsageTotalsRow]) -> String {
    let heads = TOTALS_COLUMNS.map(|head| head.to_uppercase().replace('_', " "));
    let heads = heads.each_ref().map(String::as_str);
    let mut table = new_table(&heads, &heads[3..]);
    table.add_rows(rows.iter().map(|row| row.cells()));
    render_table(&table)
}

fn series_text(series: u64) -> String {
    format!("{series:016x}")
}

impl SalvageOutput {
    fn text(&self) -> String {
        let Self { node, segments_folded: folded, segments_refused: refused } = self;
        match (folded, refused) {
            (0, 0) => format!("the totals had all usage of node {node} already\n"),
            (_, 0) => {
                format!("the last usage of node {node} is in the totals ({folded} segments)\n")
            }
            _ => format!(
                "{refused} segments of node {node} could not be added ({folded} are in the totals): \
                 this directory is an old copy, and its usage was probably added before\n"
            ),
        }
    }
}
