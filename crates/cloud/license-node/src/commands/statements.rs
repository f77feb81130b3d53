//! `license-node statement`: closes months, and prints their statements as a table, CSV or JSON.

use std::io::{self, BufWriter, Write};
use std::path::PathBuf;

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use leasehold_help::script::{Code, Effect, say};
use leasehold_office::billing::by_set::{SetRow, UNDELIVERED_NOTE};
use leasehold_office::billing::csv::write_csv;
use leasehold_office::billing::{Statement, UnreportedCluster, first_month_warning};
use leasehold_office::calendar::{Month, today};
use leasehold_office::file;
use leasehold_office::operations::Office;
use leasehold_office::text::join;
use serde::Serialize;

use super::console::{Console, confirm, warn};
use super::listing::{ListOptions, Listing};

#[derive(Subcommand)]
pub(crate) enum StatementCommand {
    /// Closes a month, and prints its statement, which then never changes. Usage that arrives later
    /// is in the next statement.
    Close {
        /// The month after the newest statement, such as 2027-01.
        month: Month,
        /// Doesn't ask before the first statement is closed. Only a terminal is asked.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        format: StatementFormat,
    },
    /// Prints the statement of a closed month.
    Show {
        /// The month, such as 2027-01.
        month: Month,
        /// Only the rows of this customer.
        #[arg(long, value_name = "NAME")]
        customer: Option<String>,
        #[command(flatten)]
        format: StatementFormat,
    },
    /// Lists the closed months.
    List(ListOptions),
    /// Stores a statement again that a restore has lost, so that its usage is not billed twice.
    Import {
        /// The whole statement, as `--json` has printed it.
        file: PathBuf,
    },
}

#[derive(Args)]
pub(crate) struct StatementFormat {
    /// Prints CSV, for spreadsheets.
    #[arg(long, conflicts_with = "json")]
    csv: bool,
    /// With --csv: one row for each license set, with the use of burst sets. The table and JSON always have them.
    #[arg(long, requires = "csv")]
    by_set: bool,
    /// Prints JSON, for scripts.
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct StatementOutput<'a> {
    #[serde(flatten)]
    statement: &'a Statement,
    #[serde(flatten)]
    effect: Option<Effect>,
}

/// Enough for some 700,000 rows in both tables together.
const FILE_BYTES_MAX: usize = 256 << 20;

pub(super) async fn run(
    office: &Office,
    command: &StatementCommand,
    out: &mut Console,
) -> anyhow::Result<()> {
    match command {
        StatementCommand::Close { month, yes, format } => {
            let summaries = office.statements().await?;
            let is_closed = summaries.iter().any(|closed| closed.month == *month);
            out.set_differs(!is_closed);
            let statement = if is_closed {
                say(Code::Note, &format!("unchanged: {month} is closed already"));
                office.statement(*month, None).await?
            } else if out.is_dry_run() {
                office.preview_statement(*month).await?
            } else {
                if summaries.is_empty() && month.last_day < today()? && out.can_ask() && !yes {
                    warn(Code::Risk, &first_month_warning(*month));
                    ensure!(confirm(&format!("Close {month}?"))?, "{month} was not closed");
                }
                office.close_statement(*month).await?
            };
            format.write(&statement, Some(out.effect()), out)
        }
        StatementCommand::Show { month, customer, format } => {
            format.write(&office.statement(*month, customer.as_deref()).await?, None, out)
        }
        StatementCommand::List(options) => {
            let mut listing =
                Listing::new(&["month", "closed_at", "rows", "unreported"], options.json, out);
            for summary in office.statements().await? {
                listing.add_row([
                    summary.month.to_string().into(),
                    summary.closed_at.to_string().into(),
                    summary.row_count.into(),
                    summary.unreported_count.into(),
                ])?;
            }
            listing.finish()
        }
        StatementCommand::Import { file: path } => {
            let statement: Statement =
                file::read_json(path, FILE_BYTES_MAX, "a statement in JSON")?;
            let stored = office.statement(statement.month, None).await.ok();
            if serde_json::to_value(stored)? != serde_json::to_value(&statement)? {
                office
                    .import_statement(&statement)
                    .await
                    .with_context(|| path.display().to_string())?;
            }
            Ok(writeln!(out, "{} is closed, as the file says", statement.month)?)
        }
    }
}

impl StatementFormat {
    fn write(
        &self,
        statement: &Statement,
        effect: Option<Effect>,
        out: &mut impl Write,
    ) -> anyhow::Result<()> {
        let mut out = BufWriter::new(out);
        if self.json {
            serde_json::to_writer_pretty(&mut out, &StatementOutput { statement, effect })
                .map_err(io::Error::from)?;
            writeln!(out)?;
        } else if self.csv {
            write_csv(statement, self.by_set, &mut out)?;
        } else {
            write_table(statement, &mut out)?;
        }
        Ok(out.flush()?)
    }
}

fn write_table(statement: &Statement, out: &mut impl Write) -> anyhow::Result<()> {
    let Statement { month, closed_at, .. } = statement;
    if statement.is_preview {
        writeln!(out, "{month} is not closed, because of --dry-run\n")?;
    } else {
        writeln!(out, "statement {month}, closed {closed_at}\n")?;
    }
    let headers = [
        "customer",
        "installation",
        "feature",
        "kind",
        "period",
        "recognitions",
        "syntheses",
        "cpa_results",
    ];
    let mut listing = Listing::new(&headers, false, out);
    for row in &statement.rows {
        listing.add_row([
            row.account.customer.as_str().into(),
            row.account.installation.into(),
            row.feature.as_str().into(),
            row.kind.to_string().into(),
            row.period.as_str().into(),
            row.recognitions.into(),
            row.syntheses.into(),
            row.cpa_results.into(),
        ])?;
    }
    listing.finish()?;
    if statement.sets.iter().any(|row| row.set.is_some()) {
        write_sets(statement, out)?;
        write_undelivered(statement, out)?;
    }
    if statement.unreported.is_empty() {
        return Ok(());
    }
    writeln!(out, "\nno report since the end of the month, so more usage may follow:\n")?;
    let mut listing =
        Listing::new(&["customer", "installation", "cluster", "last_report"], false, out);
    for UnreportedCluster { account, last_report } in &statement.unreported {
        listing.add_row([
            account.customer.as_str().into(),
            account.installation.into(),
            account.cluster.as_str().into(),
            last_report.to_string().into(),
        ])?;
    }
    listing.finish()
}

fn write_sets(statement: &Statement, out: &mut impl Write) -> anyhow::Result<()> {
    writeln!(out, "\nthe same by license set, with the use of burst sets:\n")?;
    let headers = [
        "customer",
        "installation",
        "set",
        "feature",
        "kind",
        "period",
        "recognitions",
        "syntheses",
        "cpa_results",
        "burst_seconds",
        "burst_peak",
        "burst_peak_sum",
    ];
    let mut listing = Listing::new(&headers, false, out);
    for row @ SetRow { work, .. } in &statement.sets {
        listing.add_row([
            work.account.customer.as_str().into(),
            work.account.installation.into(),
            row.set_name().into(),
            work.feature.as_str().into(),
            work.kind.to_string().into(),
            work.period.as_str().into(),
            work.recognitions.into(),
            work.syntheses.into(),
            work.cpa_results.into(),
            row.burst_seconds.into(),
            row.highest_peak().into(),
            row.burst_peak_sum.into(),
        ])?;
    }
    listing.finish()
}

fn write_undelivered(statement: &Statement, out: &mut impl Write) -> anyhow::Result<()> {
    let mut rows = statement.sets.iter().filter(|row| !row.undelivered_days.is_empty()).peekable();
    if rows.peek().is_none() {
        return Ok(());
    }
    writeln!(out, "\n{UNDELIVERED_NOTE}:\n")?;
    let mut listing =
        Listing::new(&["customer", "installation", "set", "feature", "days"], false, out);
    for row @ SetRow { work, .. } in rows {
        listing.add_row([
            work.account.customer.as_str().into(),
            work.account.installation.into(),
            row.set_name().into(),
            work.feature.as_str().into(),
            join(&row.undelivered_days).into(),
        ])?;
    }
    listing.finish()
}
