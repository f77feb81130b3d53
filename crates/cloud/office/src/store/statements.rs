//! Closed statements. Each is one JSON document, so that closing a month holds the write lock for
//! a single insert. No query changes or deletes one.

use anyhow::anyhow;
use jiff::Timestamp;
use sqlx::Row as _;

use super::{Connection, WriteTransaction};
use crate::billing::by_set::BilledBySet;
use crate::billing::{BilledTotals, Statement};
use crate::calendar::{Month, timestamp};

pub struct StatementSummary {
    pub month: Month,
    pub closed_at: Timestamp,
    pub row_count: i64,
    pub unreported_count: i64,
}

/// The sum of statements.
#[derive(Default)]
pub struct BilledUsage {
    pub totals: BilledTotals,
    pub by_set: BilledBySet,
}

/// A statement that is ready for [`add`]. Encoding takes time, so it happens before the lock.
pub struct EncodedStatement {
    summary: StatementSummary,
    billed: String,
    billed_by_set: String,
    document: String,
}

impl EncodedStatement {
    /// `billed` includes the statement.
    pub fn new(statement: &Statement, billed: &BilledUsage) -> anyhow::Result<Self> {
        let summary = StatementSummary {
            month: statement.month,
            closed_at: statement.closed_at,
            row_count: statement.rows.len().try_into()?,
            unreported_count: statement.unreported.len().try_into()?,
        };
        Ok(Self {
            summary,
            billed: serde_json::to_string(&billed.totals)?,
            billed_by_set: serde_json::to_string(&billed.by_set)?,
            document: serde_json::to_string(statement)?,
        })
    }
}

pub async fn add(
    transaction: &mut WriteTransaction,
    statement: EncodedStatement,
) -> anyhow::Result<()> {
    let EncodedStatement { summary, billed, billed_by_set, document } = statement;
    let insert = sqlx::query("INSERT INTO statements VALUES ($1, $2, $3, $4, $5, $6, $7)")
        .bind(summary.month.to_string())
        .bind(summary.closed_at.as_second())
        .bind(summary.row_count)
        .bind(summary.unreported_count)
        .bind(billed)
        .bind(document)
        .bind(billed_by_set);
    insert.execute(&mut **transaction).await?;
    Ok(())
}

/// Returns all statements, the oldest first.
pub async fn list(connection: &mut Connection) -> anyhow::Result<Vec<StatementSummary>> {
    let query = sqlx::query(
        "SELECT month, closed_at, row_count, unreported_count FROM statements ORDER BY month",
    );
    let rows = query.fetch_all(connection).await?;
    let summaries = rows.iter().map(|row| {
        let month: String = row.try_get("month")?;
        Ok(StatementSummary {
            month: month.parse().map_err(|error| anyhow!("statement {month}: {error}"))?,
            closed_at: timestamp(row.try_get("closed_at")?),
            row_count: row.try_get("row_count")?,
            unreported_count: row.try_get("unreported_count")?,
        })
    });
    summaries.collect()
}

pub(crate) async fn newest_month(connection: &mut Connection) -> anyhow::Result<Option<Month>> {
    Ok(list(connection).await?.last().map(|summary| summary.month))
}

pub async fn find(connection: &mut Connection, month: Month) -> anyhow::Result<Option<Statement>> {
    let query = sqlx::query("SELECT document FROM statements WHERE month = $1");
    let row = query.bind(month.to_string()).fetch_optional(connection).await?;
    row.map(|row| Ok(serde_json::from_str(row.try_get("document")?)?)).transpose()
}

/// Returns the sum of all statements.
pub async fn billed(connection: &mut Connection) -> anyhow::Result<BilledUsage> {
    let query =
        sqlx::query("SELECT billed, billed_by_set FROM statements ORDER BY month DESC LIMIT 1");
    match query.fetch_optional(connection).await? {
        Some(row) => Ok(BilledUsage {
            totals: serde_json::from_str(row.try_get("billed")?)?,
            by_set: serde_json::from_str(row.try_get("billed_by_set")?)?,
        }),
        None => Ok(BilledUsage::default()),
    }
}
