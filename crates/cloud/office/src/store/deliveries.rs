//! When orders have reached their cluster. A reply over HTTP arrives at once. Of a file, only the next report tells.

use std::collections::{BTreeMap, BTreeSet};

use super::{Connection, WriteTransaction, from_sql_integer, to_sql_integer};
use crate::calendar::now_s;

/// Records that the cluster has this entitlement, unless that is known already.
pub(crate) async fn record(
    transaction: &mut WriteTransaction,
    installation: i64,
    serial: u64,
) -> anyhow::Result<()> {
    let insert = sqlx::query("INSERT INTO deliveries VALUES ($1, $2, $3) ON CONFLICT DO NOTHING");
    let insert = insert.bind(installation).bind(to_sql_integer(serial)).bind(now_s());
    insert.execute(&mut **transaction).await?;
    Ok(())
}

/// The Unix time for each serial that was delivered.
pub(crate) async fn of_installation(
    connection: &mut Connection,
    installation: i64,
) -> anyhow::Result<BTreeMap<u64, i64>> {
    let query =
        sqlx::query_as("SELECT serial, delivered_at FROM deliveries WHERE installation = $1");
    let rows: Vec<(i64, i64)> = query.bind(installation).fetch_all(connection).await?;
    Ok(rows.into_iter().map(|(serial, at)| (from_sql_integer(serial), at)).collect())
}

/// The installations with an order that was not delivered before this Unix time.
pub(crate) async fn pending_at(
    connection: &mut Connection,
    unix_s: i64,
) -> anyhow::Result<BTreeSet<i64>> {
    let query = sqlx::query_scalar(
        "SELECT id FROM installations WHERE NOT EXISTS (SELECT 1 FROM deliveries \
         WHERE installation = id AND deliveries.serial >= installations.serial AND delivered_at < $1)",
    );
    Ok(query.bind(unix_s).fetch_all(connection).await?.into_iter().collect())
}
