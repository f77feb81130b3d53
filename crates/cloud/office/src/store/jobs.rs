//! Coordinates several instances of the vendor's server that share one database. The caller is
//! `service/monitor.rs`, which watches for clusters that have stopped reporting.
//!
//! * A named job is a lock with an expiry, so only one instance runs the job in each interval.
//! * Each instance records a heartbeat. A long gap between heartbeats is downtime, in which no
//!   cluster could report. Downtimes are stored in the table `absences`.
//! * Each backup records its time, so that all instances know its age.

use super::{Connection, WriteTransaction};
use crate::calendar::now_s;

/// A gap between heartbeats that is longer than this is downtime. A running server records a
/// heartbeat every minute.
const DOWNTIME_THRESHOLD_S: i64 = 600;
/// The row of the table `jobs` whose `last_run` is the time of the last heartbeat.
const HEARTBEAT_JOB: &str = "present";

/// A period in which no server was running, in Unix seconds.
#[derive(Clone, Copy, Debug)]
pub struct Downtime {
    pub(crate) began_at: i64,
    pub(crate) ended_at: i64,
}

/// Tries to lock a job for this instance. Returns false if any instance has locked it within the
/// last `interval_s` seconds.
pub async fn try_lock(
    transaction: &mut WriteTransaction,
    name: &str,
    interval_s: i64,
) -> anyhow::Result<bool> {
    let upsert = sqlx::query(
        "INSERT INTO jobs (name, last_run) VALUES ($1, $2) \
         ON CONFLICT (name) DO UPDATE SET last_run = $2 WHERE jobs.last_run <= $2 - $3",
    );
    let upsert = upsert.bind(name).bind(now_s()).bind(interval_s);
    let result = upsert.execute(&mut **transaction).await?;
    Ok(result.rows_affected() > 0)
}

/// Deletes a job that has completed and needs no retry.
pub async fn finish(transaction: &mut WriteTransaction, name: &str) -> anyhow::Result<()> {
    sqlx::query("DELETE FROM jobs WHERE name = $1").bind(name).execute(&mut **transaction).await?;
    Ok(())
}

/// Records that a server is running. If that ends a downtime, the downtime is stored.
pub async fn record_heartbeat(transaction: &mut WriteTransaction) -> anyhow::Result<()> {
    if let Some(Downtime { began_at, ended_at }) = current_downtime(transaction).await? {
        let insert = sqlx::query("INSERT INTO absences VALUES ($1, $2) ON CONFLICT DO NOTHING");
        insert.bind(began_at).bind(ended_at).execute(&mut **transaction).await?;
    }
    // With an interval of 0, this just sets `last_run` to the current time.
    try_lock(transaction, HEARTBEAT_JOB, 0).await?;
    Ok(())
}

/// Returns all downtimes, including one that is still going on.
pub(crate) async fn downtimes(connection: &mut Connection) -> anyhow::Result<Vec<Downtime>> {
    let query = sqlx::query_as("SELECT began_at, ended_at FROM absences");
    let rows: Vec<(i64, i64)> = query.fetch_all(&mut *connection).await?;
    let mut downtimes: Vec<Downtime> =
        rows.into_iter().map(|(began_at, ended_at)| Downtime { began_at, ended_at }).collect();
    downtimes.extend(current_downtime(connection).await?);
    Ok(downtimes)
}

/// Returns the time from the last heartbeat until now, if it is long enough to count as downtime.
async fn current_downtime(connection: &mut Connection) -> anyhow::Result<Option<Downtime>> {
    // `present` is `HEARTBEAT_JOB`. Version 0.1 of the server records no heartbeats, so a run of
    // the daily job `silent` is treated as a heartbeat, too.
    let sql = "SELECT max(last_run) FROM jobs WHERE name IN ('present', 'silent')";
    let last_heartbeat: Option<i64> = sqlx::query_scalar(sql).fetch_one(connection).await?;
    let now = now_s();
    match last_heartbeat {
        Some(began_at) if now - began_at > DOWNTIME_THRESHOLD_S => {
            Ok(Some(Downtime { began_at, ended_at: now }))
        }
        _ => Ok(None),
    }
}

/// For how long the database has had no backup.
pub struct BackupAge {
    /// The Unix time of the last backup.
    pub last_at: Option<i64>,
    /// Without a backup, this counts from the first [`expect_backups`].
    pub age_s: i64,
}

/// Starts the clock for the first backup, unless it runs already.
pub async fn expect_backups(transaction: &mut WriteTransaction) -> anyhow::Result<()> {
    let sql = "INSERT INTO jobs VALUES ('backups expected', $1) ON CONFLICT DO NOTHING";
    sqlx::query(sql).bind(now_s()).execute(&mut **transaction).await?;
    Ok(())
}

pub async fn record_backup(transaction: &mut WriteTransaction) -> anyhow::Result<()> {
    let sql =
        "INSERT INTO jobs VALUES ('backup', $1) ON CONFLICT (name) DO UPDATE SET last_run = $1";
    sqlx::query(sql).bind(now_s()).execute(&mut **transaction).await?;
    Ok(())
}

pub async fn backup_age(connection: &mut Connection) -> anyhow::Result<BackupAge> {
    let last_run = |name: &'static str| {
        sqlx::query_scalar("SELECT last_run FROM jobs WHERE name = $1").bind(name)
    };
    let last_at: Option<i64> = last_run("backup").fetch_optional(&mut *connection).await?;
    let expected_at = last_run("backups expected").fetch_optional(connection).await?;
    let age_s = last_at.or(expected_at).map_or(0, |since| (now_s() - since).max(0));
    Ok(BackupAge { last_at, age_s })
}
