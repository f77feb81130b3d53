//! Clusters that report, but are not enrolled here. After a restore, some of them may be customers'
//! clusters that have enrolled since the backup. A person decides.

use leasehold_types::exchange::Report;
use leasehold_types::names::ClusterId;
use sqlx::Row;

use super::{WriteTransaction, from_sql_integer, now_s, to_sql_integer};

/// The most strangers that are kept. Those who report again replace the ones who don't.
const MAX_UNKNOWN_CLUSTERS: i64 = 1_000;

pub(crate) struct UnknownClusterRecord {
    pub(crate) id: ClusterId,
    /// The serial of the entitlement that it claims to have.
    pub(crate) serial: u64,
    pub(crate) first_at: i64,
    pub(crate) last_at: i64,
}

/// Keeps the sender of a report, which must be signed with the key that the report names.
pub(crate) async fn record(
    transaction: &mut WriteTransaction,
    report: &Report,
) -> anyhow::Result<()> {
    let noted = sqlx::query(
        "INSERT INTO strangers (cluster, public_key, series, serial, first_at, last_at) \
         VALUES ($1, $2, $3, $4, $5, $5) ON CONFLICT (cluster) DO UPDATE SET \
         serial = $4, last_at = $5 WHERE public_key = $2",
    )
    .bind(report.cluster.to_string())
    .bind(report.identity.to_string())
    .bind(report.series.to_string())
    .bind(to_sql_integer(report.serial))
    .bind(now_s());
    noted.execute(&mut **transaction).await?;
    let dropped = sqlx::query(
        "DELETE FROM strangers WHERE cluster IN \
         (SELECT cluster FROM strangers ORDER BY last_at DESC LIMIT -1 OFFSET $1)",
    );
    dropped.bind(MAX_UNKNOWN_CLUSTERS).execute(&mut **transaction).await?;
    Ok(())
}

pub(crate) async fn list(
    transaction: &mut WriteTransaction,
) -> anyhow::Result<Vec<UnknownClusterRecord>> {
    let rows = sqlx::query("SELECT * FROM strangers ORDER BY first_at, cluster");
    let rows = rows.fetch_all(&mut **transaction).await?;
    let strangers = rows.iter().map(|row| {
        Ok(UnknownClusterRecord {
            id: row.try_get::<String, _>("cluster")?.parse()?,
            serial: from_sql_integer(row.try_get("serial")?),
            first_at: row.try_get("first_at")?,
            last_at: row.try_get("last_at")?,
        })
    });
    strangers.collect()
}

/// Enrolls a stranger for an installation, with the key that has signed its reports. Returns false
/// if no such stranger has reported.
pub(crate) async fn adopt(
    transaction: &mut WriteTransaction,
    cluster: ClusterId,
    installation: i64,
) -> anyhow::Result<bool> {
    let adopted = sqlx::query(
        "INSERT INTO clusters (id, installation, is_retired, public_key, next_key, series, \
         last_contact_at, last_via, reported_serial, versions, is_silent) \
         SELECT cluster, $2, 0, public_key, public_key, series, last_at, '', serial, '', 0 \
         FROM strangers WHERE cluster = $1",
    );
    let adopted = adopted.bind(cluster.to_string()).bind(installation);
    let is_known = adopted.execute(&mut **transaction).await?.rows_affected() > 0;
    let gone = sqlx::query("DELETE FROM strangers WHERE cluster = $1").bind(cluster.to_string());
    gone.execute(&mut **transaction).await?;
    Ok(is_known)
}
