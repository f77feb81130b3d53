//! The signed key sets, which list public keys only. The one with the highest version is active.

use super::{Connection, WriteTransaction, from_sql_integer, to_sql_integer};

/// Returns the envelope of the active key set.
pub async fn active(connection: &mut Connection) -> anyhow::Result<Option<String>> {
    let query = sqlx::query_scalar("SELECT envelope FROM key_sets ORDER BY version DESC LIMIT 1");
    Ok(query.fetch_optional(connection).await?)
}

pub async fn all(connection: &mut Connection) -> anyhow::Result<Vec<String>> {
    Ok(sqlx::query_scalar("SELECT envelope FROM key_sets").fetch_all(connection).await?)
}

/// Stores a key set, unless one with this version exists.
pub async fn add(
    transaction: &mut WriteTransaction,
    version: u64,
    envelope: &str,
) -> anyhow::Result<()> {
    let insert = sqlx::query("INSERT INTO key_sets VALUES ($1, $2) ON CONFLICT DO NOTHING");
    insert.bind(to_sql_integer(version)).bind(envelope).execute(&mut **transaction).await?;
    Ok(())
}

/// Returns the highest version up to `max` that is stored, or that a cluster has reported.
pub(crate) async fn highest_known_version(
    connection: &mut Connection,
    max: u64,
) -> anyhow::Result<u64> {
    let query = sqlx::query_scalar(
        "SELECT coalesce(max(version), 0) FROM (SELECT version FROM key_sets \
         UNION ALL SELECT key_version FROM clusters WHERE key_version <= $1) AS known",
    );
    Ok(from_sql_integer(query.bind(to_sql_integer(max)).fetch_one(connection).await?))
}

/// Whether clusters may have a key set that this database has lost: since the last activation, the
/// database was restored or has failed over, or a report was encrypted to an unknown key.
pub(crate) async fn may_be_incomplete(connection: &mut Connection) -> anyhow::Result<bool> {
    let query = sqlx::query_scalar(
        "SELECT kind FROM events WHERE installation IS NULL \
         AND kind IN ('keys_activated', 'database_restored', 'database_failed_over', 'unknown_key') \
         ORDER BY number DESC LIMIT 1",
    );
    let newest: Option<String> = query.fetch_optional(connection).await?;
    Ok(newest.is_some_and(|kind| kind != "keys_activated"))
}
