//! The series of a cluster, for a person who has to tell two clusters with one id apart. A rehearsal of a
//! restore may have reported by mistake, and its series must not be billed.

use leasehold_types::exchange::Report;
use leasehold_types::names::{ClusterId, Series};
use sqlx::Row;

use super::{WriteTransaction, from_sql_integer};

/// A series with all that was counted in it.
pub(crate) struct SeriesTotals {
    pub(crate) id: String,
    /// The time of the last report. 0: the cluster has only named the series as an earlier one.
    pub(crate) last_at: i64,
    pub(crate) is_billed: bool,
    pub(crate) recognitions: u64,
    pub(crate) syntheses: u64,
    pub(crate) cpa_results: u64,
}

/// Returns the series of a cluster, the latest last.
pub(crate) async fn list_totals(
    transaction: &mut WriteTransaction,
    cluster: ClusterId,
) -> anyhow::Result<Vec<SeriesTotals>> {
    let rows = sqlx::query(
        "SELECT id, last_at, \
         (cluster, id) IN (SELECT cluster, series FROM rehearsals) AS is_rehearsal \
         FROM series WHERE cluster = $1 ORDER BY last_at, id",
    );
    let rows = rows.bind(cluster.to_string()).fetch_all(&mut **transaction).await?;
    let mut all = Vec::new();
    for row in &rows {
        let id: String = row.try_get("id")?;
        // The counts are added up here and not in SQL, where absurd ones would cause an error.
        let used = sqlx::query("SELECT * FROM usage WHERE cluster = $1 AND series = $2");
        let used = used.bind(cluster.to_string()).bind(&id).fetch_all(&mut **transaction).await?;
        let sum = |column: &str| -> anyhow::Result<u64> {
            used.iter().try_fold(0_u64, |sum, row| {
                Ok(sum.saturating_add(from_sql_integer(row.try_get(column)?)))
            })
        };
        all.push(SeriesTotals {
            last_at: row.try_get("last_at")?,
            is_billed: row.try_get::<i64, _>("is_rehearsal")? == 0,
            recognitions: sum("recognitions")?,
            syntheses: sum("syntheses")?,
            cpa_results: sum("cpa_results")?,
            id,
        });
    }
    Ok(all)
}

/// Sets whether a series is billed. Returns whether the cluster has that series.
pub(crate) async fn set_billed(
    transaction: &mut WriteTransaction,
    cluster: ClusterId,
    series: Series,
    is_billed: bool,
) -> anyhow::Result<bool> {
    let known = sqlx::query("SELECT 1 FROM series WHERE cluster = $1 AND id = $2");
    let known = known.bind(cluster.to_string()).bind(series.to_string());
    let is_known = known.fetch_optional(&mut **transaction).await?.is_some();
    let set = sqlx::query(match is_billed {
        true => "DELETE FROM rehearsals WHERE cluster = $1 AND series = $2",
        false => "INSERT OR IGNORE INTO rehearsals VALUES ($1, $2)",
    });
    if is_known {
        set.bind(cluster.to_string()).bind(series.to_string()).execute(&mut **transaction).await?;
    }
    Ok(is_known)
}

/// Whether a report is of a series that is not billed.
pub(crate) async fn is_unbilled(
    transaction: &mut WriteTransaction,
    report: &Report,
) -> anyhow::Result<bool> {
    let found = sqlx::query("SELECT 1 FROM rehearsals WHERE cluster = $1 AND series = $2");
    let found = found.bind(report.cluster.to_string()).bind(report.series.to_string());
    Ok(found.fetch_optional(&mut **transaction).await?.is_some())
}
