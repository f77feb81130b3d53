//! A database that went back in time may have tokens and people whose access was ended since, and may
//! lack closed months. A restore takes those changes from the database that it replaces. If it can't,
//! the API, the pages and the closing of months are *suspended*, until the staff have repeated them.

use anyhow::ensure;

use super::copy::copy_table;
use super::location::Location;
use super::{Connection, VendorDatabase, WriteTransaction, events, jobs};
use crate::event::Activity;

/// The row of the table `jobs` that exists during a suspension.
const MARKER: &str = "confirm restore";

pub const NOTICE: &str =
    "the database was restored, and waits for `license-node restored --confirm`";

pub async fn is_suspended(connection: &mut Connection) -> anyhow::Result<bool> {
    let query = sqlx::query("SELECT name FROM jobs WHERE name = $1").bind(MARKER);
    Ok(query.fetch_optional(connection).await?.is_some())
}

pub async fn begin(transaction: &mut WriteTransaction) -> anyhow::Result<()> {
    jobs::try_lock(transaction, MARKER, 0).await.map(drop)
}

pub async fn end(mut transaction: WriteTransaction) -> anyhow::Result<()> {
    if !is_suspended(&mut transaction).await? {
        return Ok(());
    }
    jobs::finish(&mut transaction, MARKER).await?;
    events::record(&mut transaction, None, &Activity::RestoreConfirmed {}).await?;
    transaction.commit().await
}

/// Fails unless the database at `replaced` is intact, and has all that the backup has.
pub(super) async fn carry_over(
    replaced: &Location,
    mut restored: WriteTransaction,
) -> anyhow::Result<()> {
    let database = VendorDatabase::connect(replaced.clone(), false).await?;
    let result =
        async { copy_later_changes(&mut *database.read().await?, &mut restored).await }.await;
    database.close().await;
    result?;
    restored.commit().await
}

async fn copy_later_changes(
    replaced: &mut Connection,
    restored: &mut WriteTransaction,
) -> anyhow::Result<()> {
    let query = sqlx::query_scalar(
        "SELECT key FROM events WHERE is_notice = 0 ORDER BY number DESC LIMIT 1",
    );
    let newest_change: String = query.fetch_one(&mut **restored).await?;
    ensure!(events::exists(replaced, &newest_change).await?, "it is no successor of the backup");

    super::people::end_all_sign_ins(restored).await?;
    for (table, key) in [("tokens", "digest"), ("people", "name")] {
        narrow_access(table, key, replaced, restored).await?;
    }
    copy_spare_codes(replaced, restored).await?;
    for table in ["statements", "rehearsals"] {
        copy_table(table, replaced, restored).await?;
    }
    if is_suspended(replaced).await? {
        begin(restored).await
    } else {
        jobs::finish(restored, MARKER).await
    }
}

/// Keeps those whom both databases know. The restore may be meant to undo what was added since.
async fn narrow_access(
    table: &str,
    key: &str,
    replaced: &mut Connection,
    restored: &mut Connection,
) -> anyhow::Result<()> {
    let sql = sqlx::AssertSqlSafe;
    let query = sqlx::query_as(sql(format!("SELECT {key}, role FROM {table}")));
    let holders: Vec<(String, String)> = query.fetch_all(replaced).await?;
    sqlx::query(sql(format!("UPDATE {table} SET role = ''"))).execute(&mut *restored).await?;
    for (holder, role) in holders {
        let update = sqlx::query(sql(format!("UPDATE {table} SET role = $2 WHERE {key} = $1")));
        update.bind(holder).bind(role).execute(&mut *restored).await?;
    }
    sqlx::query(sql(format!("DELETE FROM {table} WHERE role = ''"))).execute(restored).await?;
    Ok(())
}

/// Only the spare codes that were valid at the end stay valid.
async fn copy_spare_codes(
    replaced: &mut Connection,
    restored: &mut Connection,
) -> anyhow::Result<()> {
    let query = sqlx::query_as(
        "SELECT digest, installation, expires_at, made_at FROM codes \
         WHERE is_spare = 1 AND is_void = 0 AND used_by IS NULL",
    );
    let codes: Vec<(String, i64, i64, Option<i64>)> = query.fetch_all(replaced).await?;
    sqlx::query("UPDATE codes SET is_void = 1 WHERE is_spare = 1").execute(&mut *restored).await?;
    for (digest, installation, expires_at, made_at) in codes {
        let upsert = sqlx::query(
            "INSERT INTO codes (digest, installation, expires_at, made_at, is_spare) \
             SELECT $1, id, $3, $4, 1 FROM installations WHERE id = $2 \
             ON CONFLICT (digest) DO UPDATE SET is_void = 0",
        );
        upsert
            .bind(digest)
            .bind(installation)
            .bind(expires_at)
            .bind(made_at)
            .execute(&mut *restored)
            .await?;
    }
    Ok(())
}
