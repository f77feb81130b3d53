//! `leasehold usage reconcile`: says for each line of the vendor's statements whether the cluster has counted the same.

mod compare;
mod spreadsheet;
mod statement;

use std::path::PathBuf;

use anyhow::Context;
use clap::Args;
use jiff::civil::Date;
use leasehold_display::{Cell, Column, format_count, format_rows};
use leasehold_wire::v1;
use serde::Serialize;

use self::compare::{ComparedLine, Outcome, describe_amounts};
use self::statement::{Amounts, Statement, add};
use super::admin::AdminOptions;
use super::leaderless::LeaderCheck;
use super::{Exit, Failure, Output, status};

#[derive(Debug, Args)]
pub(super) struct ReconcileOptions {
    /// A statement as CSV or JSON, or - for standard input. To check late work, also give the statements before it.
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// The month of a statement in which a spreadsheet has made it unreadable.
    #[arg(long, value_name = "YYYY-MM", value_parser = spreadsheet::parse_month)]
    month: Option<Date>,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Serialize)]
struct ReconcileOutput {
    differences: usize,
    not_checked: usize,
    lines: Vec<ComparedLine>,
}

pub(super) async fn run(options: ReconcileOptions, output: Output) -> Result<(), Failure> {
    let target = options.connection.target().await?;
    let leader_check = LeaderCheck::fetch(&target).await?;
    let cluster = hex::encode(status::fetch(&target).await?.cluster_id);
    let mut statements = Vec::new();
    for file in &options.files {
        statements.extend(
            Statement::read(file, &cluster, options.month)
                .with_context(|| file.display().to_string())?,
        );
    }
    if let Some(month) = options.month.filter(|it| statements.iter().all(|read| read.month != *it))
    {
        return Err(Failure::usage(format!(
            "the month in each statement is readable, and not {}: check the files, or remove --month",
            month.strftime("%Y-%m")
        )));
    }
    let months = target
        .call(target.tenant_usage().usage_by_month(v1::UsageByMonthRequest::default()))
        .await?;
    let days = target.call(target.usage().usage_by_day(v1::UsageByDayRequest::default())).await?;
    let lines = compare::compare(statements, &months.into(), &days.into())?;
    let [differences, not_checked] = [Outcome::Differs, Outcome::NotChecked]
        .map(|outcome| lines.iter().filter(|line| line.result == outcome).count());
    let result = ReconcileOutput { differences, not_checked, lines };
    leader_check.print(output, &result, ReconcileOutput::text)?;
    if differences + not_checked > 0 { Err(Failure::silent(Exit::Failed)) } else { Ok(()) }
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
        format!("{}\n{}", format_rows(&columns, rows), self.verdict())
    }

    fn verdict(&self) -> String {
        let lines = |count| format_count(count as u64, "line");
        let mut verdict = String::new();
        if self.differences > 0 {
            verdict += &format!("Ask the vendor about {}.\n", lines(self.differences));
        }
        if self.not_checked > 0 {
            // Both tables of a statement have the same work.
            let unchecked = self.lines.iter().filter(|line| line.result == Outcome::NotChecked);
            let mut sums = [Amounts::default(); 2];
            unchecked.for_each(|line| add(&mut sums[usize::from(line.set.is_some())], line.billed));
            let [plain, by_set] = sums;
            let larger = |index: usize| {
                std::cmp::max_by_key(plain[index], by_set[index], |it| it.unsigned_abs())
            };
            let sum = std::array::from_fn(larger);
            verdict += &format!(
                "Not checked: {}, with {}.\n",
                lines(self.not_checked),
                describe_amounts(sum)
            );
        }
        if !verdict.is_empty() {
            verdict
        } else if self.lines.iter().any(|line| line.result == Outcome::Late) {
            "Each line matches, or is explained by a late report or order.\n".to_owned()
        } else {
            "Each line matches.\n".to_owned()
        }
    }
}
