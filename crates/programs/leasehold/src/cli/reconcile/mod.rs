//! `leasehold usage reconcile`: says for each line of the vendor's statements whether the cluster has counted the same.

mod compare;
mod statement;

use std::path::PathBuf;

use anyhow::Context;
use clap::Args;
use leasehold_display::{format_count, new_table, render_table};
use leasehold_wire::v1;
use serde::Serialize;

use self::compare::{ComparedLine, Outcome};
use self::statement::Statement;
use super::admin::AdminOptions;
use super::leaderless::LeaderCheck;
use super::{Exit, Failure, Output, status};

#[derive(Debug, Args)]
pub(super) struct ReconcileOptions {
    /// A statement as CSV or JSON. With the statements before it, late work is checked exactly.
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Serialize)]
struct ReconcileOutput {
    differences: usize,
    lines: Vec<ComparedLine>,
}

pub(super) async fn run(options: ReconcileOptions, output: Output) -> Result<(), Failure> {
    let target = options.connection.target().await?;
    let leader_check = LeaderCheck::fetch(&target).await?;
    let cluster = hex::encode(status::fetch(&target).await?.cluster_id);
    let mut statements = Vec::new();
    for file in &options.files {
        statements
            .extend(Statement::read(file, &cluster).with_context(|| file.display().to_string())?);
    }
    let months = target
        .call(target.tenant_usage().usage_by_month(v1::UsageByMonthRequest::default()))
        .await?;
    let days = target.call(target.usage().usage_by_day(v1::UsageByDayRequest::default())).await?;
    let lines = compare::compare(statements, &months.into(), &days.into())?;
    let differences = lines.iter().filter(|line| line.result == Outcome::Differs).count();
    leader_check.print(output, &ReconcileOutput { differences, lines }, ReconcileOutput::text)?;
    if differences > 0 { Err(Failure::silent(Exit::Failed)) } else { Ok(()) }
}

impl ReconcileOutput {
    fn text(&self) -> String {
        let has_sets = self.lines.iter().any(|line| line.set.is_some());
        let headers = ["MONTH", "PERIOD", "FEATURE", "KIND", "SET", "RESULT"];
        let is_shown = |(index, _): &(usize, _)| has_sets || headers[*index] != "SET";
        let shown = |cells: [&str; 6]| {
            Vec::from_iter(
                cells
                    .map(str::to_owned)
                    .into_iter()
                    .enumerate()
                    .filter(is_shown)
                    .map(|(_, cell)| cell),
            )
        };
        let shown_headers = shown(headers);
        let mut table = new_table(&Vec::from_iter(shown_headers.iter().map(String::as_str)), &[]);
        for ComparedLine { month, period, feature, kind, set, text, .. } in &self.lines {
            table.add_row(shown([
                month,
                period,
                feature,
                kind,
                set.as_deref().unwrap_or("-"),
                text,
            ]));
        }
        let late = self.lines.iter().filter(|line| line.result == Outcome::Late).count();
        let verdict = match (self.differences, late) {
            (0, 0) => "Each line matches.".to_owned(),
            (0, _) => "Each line matches, or is explained by a late report.".to_owned(),
            (count, _) => format!("Ask the vendor about {}.", format_count(count as u64, "line")),
        };
        format!("{}\n{verdict}\n", render_table(&table))
    }
}
