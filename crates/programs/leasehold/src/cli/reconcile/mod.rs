//! `leasehold usage reconcile`: says for each line of the vendor's statements whether the cluster has counted the same.

mod compare;
mod statement;

use std::path::PathBuf;

use anyhow::Context;
use clap::Args;
use leasehold_display::{Cell, Column, format_count, format_rows};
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
        let labels =
            ["Month", "Period", "Feature", "Kind"].into_iter().chain(has_sets.then_some("Set"));
        let columns = Vec::from_iter(labels.chain(["Result"]).map(Column::Text));
        let rows = self.lines.iter().map(
            |ComparedLine { month, period, feature, kind, set, text, .. }| {
                let first: [&str; 4] = [month, period, feature, kind];
                let set = has_sets.then(|| set.as_deref().unwrap_or("-"));
                Vec::from_iter(first.into_iter().chain(set).chain([text.as_str()]).map(Cell::from))
            },
        );
        let late = self.lines.iter().filter(|line| line.result == Outcome::Late).count();
        let verdict = match (self.differences, late) {
            (0, 0) => "Each line matches.".to_owned(),
            (0, _) => "Each line matches, or is explained by a late report.".to_owned(),
            (count, _) => format!("Ask the vendor about {}.", format_count(count as u64, "line")),
        };
        format!("{}\n{verdict}\n", format_rows(&columns, rows))
    }
}
