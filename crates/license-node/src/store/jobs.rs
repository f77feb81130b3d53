//! Jobs that only one of several License Nodes runs, and the times in which none of them ran.

use super::{WriteTransaction, now_s};

/// A License Node that runs says so every minute. After a longer gap than this, it was absent.
const DOWNTIME_THRESHOLD_S: i64 = 600;

/// Claims a job, which only one of all License Nodes with this database must run. Returns false if
/// one of them has claimed the job within `every_s`.
pub(crate) async fn try_claim(
    transaction: &mut WriteTransaction,
    name: &str,
    every_s: i64,
) -> anyhow::Result<bool> {
    let taken = sqlx::query(
        "INSERT INTO jobs (name, last_run) VALUES ($1, $2) \
         ON CONFLICT (name) DO UPDATE SET last_run = $2 WHERE last_run <= $2 - $3",
    );
    let taken = taken.bind(name).bind(now_s()).bind(every_s).execute(&mut **transaction).await?;
    Ok(taken.rows_affected() > 0)
}

/// Forgets a job that is done for good.
pub(crate) async fn finish(transaction: &mut WriteTransaction, name: &str) -> anyhow::Result<()> {
    sqlx::query("DELETE FROM jobs WHERE name = $1").bind(name).execute(&mut **transaction).await?;
    Ok(())
}

/// Notes that a License Node runs. If none has run for some time, that time becomes an absence.
pub(crate) async fn record_heartbeat(transaction: &mut WriteTransaction) -> anyhow::Result<()> {
    if let Some((began_at, ended_at)) = current_downtime(transaction).await? {
        let noted = sqlx::query("INSERT INTO absences VALUES ($1, $2) ON CONFLICT DO NOTHING");
        noted.bind(began_at).bind(ended_at).execute(&mut **transaction).await?;
    }
    try_claim(transaction, "present", 0).await?;
    Ok(())
}

/// Returns when no License Node ran, so that no cluster could report: from when to when.
pub(crate) async fn downtimes(
    transaction: &mut WriteTransaction,
) -> anyhow::Result<Vec<(i64, i64)>> {
    let known = sqlx::query_as("SELECT began_at, ended_at FROM absences");
    let mut absences: Vec<(i64, i64)> = known.fetch_all(&mut **transaction).await?;
    absences.extend(current_downtime(transaction).await?);
    Ok(absences)
}

async fn current_downtime(
    transaction: &mut WriteTransaction,
) -> anyhow::Result<Option<(i64, i64)>> {
    // Version 0.1 only noted when it listed the silent clusters, once a day.
    let last = "SELECT max(last_run) FROM jobs WHERE name IN ('present', 'silent')";
    let last: Option<i64> = sqlx::query_scalar(last).fetch_one(&mut **transaction).await?;
    let now = now_s();
    Ok(last.filter(|last| now - last > DOWNTIME_THRESHOLD_S).map(|last| (last, now)))
}
