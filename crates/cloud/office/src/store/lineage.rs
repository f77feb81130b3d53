//! Notices that PostgreSQL has promoted a replica, and keeps a database that went back in time from using a
//! number twice. A CRM may still know a lost customer by it.

use std::sync::atomic::Ordering;

use anyhow::ensure;
use sqlx::AssertSqlSafe;

use super::backup::protect_against_lost_changes;
use super::location::Location;
use super::postgres::is_postgres;
use super::{Connection, SERVER_ACTOR, VendorDatabase, WriteTransaction, events};
use crate::calendar::now_s;
use crate::event::Notice;

/// A restore skips one number for each second since this time (2026-12-01), so that two restores of one backup
/// continue at different numbers.
const NUMBERS_EPOCH_S: i64 = 1_796_083_200;
const MIN_NUMBERS_SKIPPED: i64 = 100_000;

/// A table whose numbers other systems store, and the column that has them.
pub(super) type NumberedTable = (&'static str, &'static str);
pub(super) const CUSTOMERS: NumberedTable = ("customers", "id");
pub(super) const INSTALLATIONS: NumberedTable = ("installations", "id");
const EVENTS: NumberedTable = ("events", "number");

impl VendorDatabase {
    /// Fails at a standby.
    pub async fn check_writable(&self) -> anyhow::Result<()> {
        if let Location::Postgres(url) = &self.location {
            let is_standby: bool =
                sqlx::query_scalar("SELECT pg_is_in_recovery()").fetch_one(&self.readers).await?;
            ensure!(!is_standby, "{url} is a read-only standby: the URL must lead to the primary");
        }
        Ok(())
    }

    /// Treats a new timeline as a restore, because a promoted replica may lack the last changes.
    pub async fn follow_timeline(&self) -> anyhow::Result<()> {
        if matches!(self.location, Location::Sqlite(_))
            || self.hides_timeline.load(Ordering::Relaxed)
        {
            return Ok(());
        }
        let mut snapshot = self.read().await?;
        let (stored, _) = read(&mut snapshot).await?;
        match current_timeline(&mut snapshot).await {
            Ok(timeline) if timeline != stored => {}
            Err(error) if is_unsupported(&error) => {
                self.hides_timeline.store(true, Ordering::Relaxed);
                tracing::warn!(
                    %error,
                    "PostgreSQL doesn't tell its timeline, so a failover stays unnoticed: after each one, \
                     run `license-node restored`"
                );
                return Ok(());
            }
            // A standby has no timeline of its own, and refuses the write that follows.
            Ok(_) | Err(_) => return Ok(()),
        }
        drop(snapshot);
        let mut transaction = self.write(SERVER_ACTOR).await?;
        let (stored, _) = read(&mut transaction).await?;
        let timeline = current_timeline(&mut transaction).await?;
        // After a move, the stored timeline is that of another system.
        if timeline != stored && timeline.split('/').next() == stored.split('/').next() {
            events::record(&mut transaction, None, &Notice::DatabaseFailedOver {}).await?;
            let summary = protect_against_lost_changes(&mut transaction).await?;
            for installation in summary.installations_with_voided_code {
                events::record(&mut transaction, Some(installation), &Notice::CodeVoided {})
                    .await?;
            }
        }
        let (_, floor) = read(&mut transaction).await?;
        write(&mut transaction, &timeline, floor).await?;
        transaction.commit().await
    }
}

/// Call this just after the event of a restore, which gets the first of the new numbers.
pub(super) async fn skip_numbers(transaction: &mut WriteTransaction) -> anyhow::Result<()> {
    let mut highest = [0; 3];
    for (number, (table, column)) in highest.iter_mut().zip([EVENTS, CUSTOMERS, INSTALLATIONS]) {
        let query = sqlx::query_scalar(AssertSqlSafe(format!(
            "SELECT coalesce(max({column}), 0) FROM {table}"
        )));
        *number = query.fetch_one(&mut **transaction).await?;
    }
    let skipped = MIN_NUMBERS_SKIPPED + (now_s() - NUMBERS_EPOCH_S).max(0);
    let floor = highest.into_iter().fold(0, i64::max) + skipped;
    write(transaction, "", floor).await?;
    renumber(transaction, EVENTS, highest[0]).await.map(drop)
}

/// Gives a row that was just inserted a higher number, if a lost row may have had its own. Later rows follow it.
pub(super) async fn renumber(
    transaction: &mut WriteTransaction,
    (table, column): NumberedTable,
    number: i64,
) -> anyhow::Result<i64> {
    let (_, floor) = read(transaction).await?;
    if number > floor {
        return Ok(number);
    }
    let next = floor + 1;
    let update = format!("UPDATE {table} SET {column} = {next} WHERE {column} = {number}");
    sqlx::query(AssertSqlSafe(update)).execute(&mut **transaction).await?;
    if is_postgres(transaction) {
        let advance =
            format!("SELECT setval(pg_get_serial_sequence('{table}', '{column}'), {next})");
        sqlx::query(AssertSqlSafe(advance)).execute(&mut **transaction).await?;
    }
    Ok(next)
}

/// The control file learns a new timeline only at a checkpoint, but the name of the log's file has it at once.
async fn current_timeline(connection: &mut Connection) -> sqlx::Result<String> {
    let query = sqlx::query_scalar(
        "SELECT system_identifier || '/' || left(pg_walfile_name(pg_current_wal_lsn()), 8) \
         FROM pg_control_system()",
    );
    query.fetch_one(connection).await
}

/// Some hosted variants of PostgreSQL forbid these functions, lack them, or don't support them.
fn is_unsupported(error: &sqlx::Error) -> bool {
    let code = error.as_database_error().and_then(|error| error.code());
    matches!(code.as_deref(), Some("42501" | "42883" | "0A000"))
}

async fn read(connection: &mut Connection) -> sqlx::Result<(String, i64)> {
    let query = sqlx::query_as("SELECT timeline, number_floor FROM lineage");
    Ok(query.fetch_optional(connection).await?.unwrap_or_default())
}

async fn write(connection: &mut Connection, timeline: &str, floor: i64) -> sqlx::Result<()> {
    sqlx::query("DELETE FROM lineage").execute(&mut *connection).await?;
    sqlx::query("INSERT INTO lineage VALUES ($1, $2)")
        .bind(timeline)
        .bind(floor)
        .execute(connection)
        .await
        .map(drop)
}
