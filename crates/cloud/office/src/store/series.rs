//! SQL queries on the vendor's database for the series of a cluster. A series is an unbroken
//! sequence of usage reports with cumulative counts.
//!
//! A customer who rehearses a restore runs a copy of the cluster, which may report by mistake,
//! under the same cluster id but in its own series. The vendor's staff finds that series with
//! `license-node cluster series`, and excludes it from billing with `cluster rehearsal`. The table
//! `rehearsals` lists the excluded series.

use leasehold_types::exchange::Report;
use leasehold_types::names::{ClusterId, Series};
use sqlx::Row;

use super::{Connection, WriteTransaction, from_sql_integer};

/// A series with its usage counts, summed over all features.
pub struct SeriesTotals {
    pub id: String,
    /// The Unix time of the last report, or 0 if no report of this series has arrived. Such a
    /// series is known because a report also lists the unreported usage of earlier series.
    pub last_at: i64,
    pub is_billed: bool,
    pub recognitions: u64,
    pub syntheses: u64,
    /// Results of call progress analysis.
    pub cpa_results: u64,
}

/// Returns the series of a cluster, sorted by the time of their last report.
pub(crate) async fn list_totals(
    connection: &mut Connection,
    cluster: ClusterId,
) -> anyhow::Result<Vec<SeriesTotals>> {
    let rows = sqlx::query(
        "SELECT id, last_at, \
         (SELECT count(*) FROM rehearsals WHERE cluster = $1 AND rehearsals.series = id) AS is_rehearsal \
         FROM series WHERE cluster = $1 ORDER BY last_at, id",
    );
    let rows = rows.bind(cluster.to_string()).fetch_all(&mut *connection).await?;
    let mut totals = Vec::new();
    for row in &rows {
        let id: String = row.try_get("id")?;
        // The counts are added up here and not in SQL, where an overflow would fail the query.
        let query = sqlx::query("SELECT * FROM usage WHERE cluster = $1 AND series = $2");
        let usage_rows =
            query.bind(cluster.to_string()).bind(&id).fetch_all(&mut *connection).await?;
        let sum = |column: &str| -> anyhow::Result<u64> {
            usage_rows.iter().try_fold(0_u64, |sum, row| {
                Ok(sum.saturating_add(from_sql_integer(row.try_get(column)?)))
            })
        };
        totals.push(SeriesTotals {
            last_at: row.try_get("last_at")?,
            is_billed: row.try_get::<i64, _>("is_rehearsal")? == 0,
            recognitions: sum("recognitions")?,
            syntheses: sum("syntheses")?,
            cpa_results: sum("cpa_results")?,
            id,
        });
    }
    Ok(totals)
}

/// Sets whether a series is billed. Returns whether the cluster has that series.
pub async fn set_billed(
    transaction: &mut WriteTransaction,
    cluster: ClusterId,
    series: Series,
    is_billed: bool,
) -> anyhow::Result<bool> {
    let query = sqlx::query("SELECT 1 FROM series WHERE cluster = $1 AND id = $2");
    let query = query.bind(cluster.to_string()).bind(series.to_string());
    let series_exists = query.fetch_optional(&mut **transaction).await?.is_some();
    let statement = sqlx::query(if is_billed {
        "DELETE FROM rehearsals WHERE cluster = $1 AND series = $2"
    } else {
        "INSERT INTO rehearsals VALUES ($1, $2) ON CONFLICT DO NOTHING"
    });
    if series_exists {
        statement
            .bind(cluster.to_string())
            .bind(series.to_string())
            .execute(&mut **transaction)
            .await?;
    }
    Ok(series_exists)
}

/// Whether a report belongs to a series that is excluded from billing.
pub(crate) async fn is_unbilled(
    connection: &mut Connection,
    report: &Report,
) -> anyhow::Result<bool> {
    let query = sqlx::query("SELECT 1 FROM rehearsals WHERE cluster = $1 AND series = $2");
    let query = query.bind(report.cluster.to_string()).bind(report.series.to_string());
    Ok(query.fetch_optional(connection).await?.is_some())
}
