//! A bounded list, in the vendor's database, of clusters that send usage reports but are not
//! enrolled (registered for a customer). The list is the table `strangers`.
//!
//! After the database was restored from a backup, some of them may be customers' clusters that
//! enrolled after that backup. The vendor's staff lists them with `license-node cluster unknown`,
//! and enrolls the right ones with `cluster adopt`.

use leasehold_types::exchange::Report;
use leasehold_types::names::ClusterId;
use sqlx::Row;

use super::{Connection, WriteTransaction, from_sql_integer, to_sql_integer};
use crate::calendar::now_s;

/// The capacity of the list. The clusters that have reported least recently are evicted.
const MAX_UNKNOWN_CLUSTERS: i64 = 1_000;

pub struct UnknownClusterRecord {
    pub id: ClusterId,
    /// The serial number of the cluster's entitlement (its signed list of licenses), as reported.
    pub serial: u64,
    /// The Unix time of its first report.
    pub first_at: i64,
    /// The Unix time of its last report.
    pub last_at: i64,
}

/// Records the sender of a report. The caller must have verified the report's signature with the
/// public key in `report.identity`. A later report with the same cluster id but another key changes
/// nothing.
pub(crate) async fn record(
    transaction: &mut WriteTransaction,
    report: &Report,
) -> anyhow::Result<()> {
    let upsert = sqlx::query(
        "INSERT INTO strangers (cluster, public_key, series, serial, first_at, last_at) \
         VALUES ($1, $2, $3, $4, $5, $5) ON CONFLICT (cluster) DO UPDATE SET \
         serial = $4, last_at = $5 WHERE strangers.public_key = $2",
    )
    .bind(report.cluster.to_string())
    .bind(report.identity.to_string())
    .bind(report.series.to_string())
    .bind(to_sql_integer(report.serial))
    .bind(now_s());
    upsert.execute(&mut **transaction).await?;
    let evict = sqlx::query(
        "DELETE FROM strangers WHERE cluster NOT IN \
         (SELECT cluster FROM strangers ORDER BY last_at DESC LIMIT $1)",
    );
    evict.bind(MAX_UNKNOWN_CLUSTERS).execute(&mut **transaction).await?;
    Ok(())
}

pub async fn list(connection: &mut Connection) -> anyhow::Result<Vec<UnknownClusterRecord>> {
    let rows = sqlx::query("SELECT * FROM strangers ORDER BY first_at, cluster");
    let rows = rows.fetch_all(connection).await?;
    let records = rows.iter().map(|row| {
        Ok(UnknownClusterRecord {
            id: row.try_get::<String, _>("cluster")?.parse()?,
            serial: from_sql_integer(row.try_get("serial")?),
            first_at: row.try_get("first_at")?,
            last_at: row.try_get("last_at")?,
        })
    });
    records.collect()
}

/// Enrolls an unknown cluster for a customer's installation, with the key that has signed its
/// reports, and removes it from the list. Returns false if the cluster is not in the list.
pub async fn adopt(
    transaction: &mut WriteTransaction,
    cluster: ClusterId,
    installation: i64,
) -> anyhow::Result<bool> {
    // A cluster may sign a report with its `public_key` or its `next_key`. Only one key is known
    // here, so it fills both columns. `is_retired` and `is_silent` start as 0 (false). `last_via`
    // and `versions` stay empty until the next report.
    let insert = sqlx::query(
        "INSERT INTO clusters (id, installation, is_retired, public_key, next_key, series, \
         last_contact_at, last_via, reported_serial, versions, is_silent) \
         SELECT cluster, $2, 0, public_key, public_key, series, last_at, '', serial, '', 0 \
         FROM strangers WHERE cluster = $1",
    );
    let insert = insert.bind(cluster.to_string()).bind(installation);
    let is_adopted = insert.execute(&mut **transaction).await?.rows_affected() > 0;
    let delete = sqlx::query("DELETE FROM strangers WHERE cluster = $1").bind(cluster.to_string());
    delete.execute(&mut **transaction).await?;
    Ok(is_adopted)
}
