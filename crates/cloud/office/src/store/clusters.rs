//! SQL queries on the vendor's database for customers' clusters: their keys, their last contact,
//! and the series of their reports.
//!
//! A cluster numbers its reports (`seq`) within a *series*. `service/exchange.rs` writes these
//! tables when a report arrives. Times (`*_at`) are Unix seconds.

use std::collections::BTreeSet;

use leasehold_types::exchange::{PublicKey, Report};
use leasehold_types::names::{ClusterId, Series};
use sqlx::{AssertSqlSafe, Row as _};

use super::{Connection, Row, WriteTransaction, from_sql_integer, sales, to_sql_integer};
use crate::calendar::{DAY_S, now_s, today};
use crate::paging::{ListPage, PageRequest};
use crate::rejection::RejectionKind::NotFound;
use crate::text::join;

/// The value of [`ClusterRecord::last_via`] for a report that a person has carried.
pub const VIA_FILE: &str = "file";

/// A cluster that has enrolled, which means registered with the vendor for a customer's orders.
#[derive(Clone, Debug)]
pub struct ClusterRecord {
    pub id: ClusterId,
    /// The id of the customer's installation, to which the orders belong.
    pub installation: i64,
    /// Whether another cluster has replaced this one.
    pub is_retired: bool,
    /// The key that signed the last report. Either this key or `next_key` may sign the next one.
    pub(crate) current_key: PublicKey,
    /// The key that the last report announced for later reports.
    pub(crate) next_key: PublicKey,
    /// The series of the newest report.
    pub series: Series,
    /// The time of the last report that counted as contact.
    pub last_contact_at: i64,
    /// When the newest report was made, even if the cluster was retired or had no quorum.
    pub last_report_at: i64,
    /// How the last report arrived: `http`, `https` or `file`.
    pub last_via: String,
    /// The serial number of the entitlement (the signed list of licenses) that the cluster had at
    /// its last report.
    pub reported_serial: u64,
    /// The software versions of the cluster's nodes.
    pub versions: String,
    /// The versions of the speech engines in the week before the last contact.
    pub engine_versions: String,
    /// Whether the vendor has been notified that this cluster has stopped reporting. The column is
    /// called `is_silent`.
    pub is_notice_sent: bool,
}

impl ClusterRecord {
    /// Whether people carry its reports across an air gap.
    pub fn uses_files(&self) -> bool {
        self.last_via == VIA_FILE
    }
}

pub struct ClusterFilter {
    pub customer: Option<i64>,
    pub installation: Option<i64>,
}

/// The stored state of a series, which is an unbroken sequence of reports.
pub(crate) struct SeriesRecord {
    pub(crate) last_seq: u64,
    pub last_at: i64,
    /// Whether the series must not continue. See [`close_series`].
    pub(crate) is_closed: bool,
}

const SELECT_CLUSTERS: &str = "SELECT clusters.*, \
     (SELECT max(last_at) FROM series WHERE series.cluster = clusters.id) AS last_report_at, \
     (SELECT coalesce(string_agg(version, ', ' ORDER BY version), '') FROM engine_versions \
     WHERE engine_versions.cluster = clusters.id) AS engine_versions \
     FROM clusters";

pub async fn find(
    connection: &mut Connection,
    id: ClusterId,
) -> anyhow::Result<Option<ClusterRecord>> {
    let query = sqlx::query(AssertSqlSafe(format!("{SELECT_CLUSTERS} WHERE id = $1")));
    let row = query.bind(id.to_string()).fetch_optional(connection).await?;
    row.as_ref().map(cluster_from_row).transpose()
}

/// Like [`find`], but an unknown cluster is an error.
pub async fn get(connection: &mut Connection, id: ClusterId) -> anyhow::Result<ClusterRecord> {
    let cluster = find(connection, id).await?;
    let missing =
        || NotFound.of("cluster", format!("cluster {id} is not known")).see("cluster list");
    Ok(cluster.ok_or_else(missing)?)
}

pub async fn list(connection: &mut Connection) -> anyhow::Result<Vec<ClusterRecord>> {
    let sql = format!("{SELECT_CLUSTERS} ORDER BY installation, is_retired, id");
    let rows = sqlx::query(AssertSqlSafe(sql)).fetch_all(connection).await?;
    rows.iter().map(cluster_from_row).collect()
}

pub async fn page(
    connection: &mut Connection,
    filter: ClusterFilter,
    page: PageRequest<ClusterId>,
) -> anyhow::Result<ListPage<ClusterRecord, ClusterId>> {
    // Unlike `$2 IS NULL OR …`, these conditions can use an index.
    let of_installation = filter.installation.map_or("$2 IS NULL", |_| "installation = $2");
    let of_customer = match filter.customer {
        Some(_) => "installation IN (SELECT id FROM installations WHERE customer = $3)",
        None => "$3 IS NULL",
    };
    let query = sqlx::query(AssertSqlSafe(format!(
        "{SELECT_CLUSTERS} WHERE id > $1 AND {of_installation} AND {of_customer} \
         ORDER BY id LIMIT $4"
    )))
    .bind(page.after.map(|id| id.to_string()).unwrap_or_default())
    .bind(filter.installation)
    .bind(filter.customer)
    .bind(page.sql_limit());
    let rows = query.fetch_all(connection).await?;
    let clusters = rows.iter().map(cluster_from_row).collect::<anyhow::Result<_>>()?;
    Ok(page.cut(clusters, |cluster| cluster.id))
}

/// Returns the sorted ids of all clusters, or of those of one customer, who must exist.
pub(crate) async fn ids(
    connection: &mut Connection,
    customer: Option<&str>,
) -> anyhow::Result<Vec<ClusterId>> {
    let query = match customer {
        None => sqlx::query_scalar("SELECT id FROM clusters ORDER BY id"),
        Some(name) => sqlx::query_scalar(
            "SELECT id FROM clusters \
             WHERE installation IN (SELECT id FROM installations WHERE customer = $1) ORDER BY id",
        )
        .bind(sales::customer(connection, sales::CustomerKey::Name(name)).await?.id),
    };
    let ids: Vec<String> = query.fetch_all(connection).await?;
    ids.iter().map(|id| Ok(id.parse()?)).collect()
}

/// Returns the clusters that an installation has had, the current one first.
pub(crate) async fn of_installation(
    connection: &mut Connection,
    installation: i64,
) -> anyhow::Result<Vec<ClusterRecord>> {
    let sql = format!(
        "{SELECT_CLUSTERS} WHERE installation = $1 ORDER BY is_retired, last_contact_at DESC"
    );
    let rows = sqlx::query(AssertSqlSafe(sql)).bind(installation).fetch_all(connection).await?;
    rows.iter().map(cluster_from_row).collect()
}

/// Returns the clusters without contact since `cutoff`, the oldest contact first.
pub(crate) async fn without_contact_since(
    connection: &mut Connection,
    cutoff: i64,
) -> anyhow::Result<Vec<ClusterRecord>> {
    let sql = format!("{SELECT_CLUSTERS} WHERE last_contact_at <= $1 ORDER BY last_contact_at");
    let rows = sqlx::query(AssertSqlSafe(sql)).bind(cutoff).fetch_all(connection).await?;
    rows.iter().map(cluster_from_row).collect()
}

fn cluster_from_row(row: &Row) -> anyhow::Result<ClusterRecord> {
    let text = |column: &str| row.try_get::<String, _>(column);
    let last_contact_at = row.try_get("last_contact_at")?;
    Ok(ClusterRecord {
        id: text("id")?.parse()?,
        installation: row.try_get("installation")?,
        is_retired: row.try_get::<i64, _>("is_retired")? != 0,
        current_key: text("public_key")?.parse()?,
        next_key: text("next_key")?.parse()?,
        series: text("series")?.parse()?,
        last_contact_at,
        last_report_at: row.try_get::<Option<i64>, _>("last_report_at")?.unwrap_or(last_contact_at),
        last_via: row.try_get("last_via")?,
        reported_serial: from_sql_integer(row.try_get("reported_serial")?),
        versions: row.try_get("versions")?,
        engine_versions: row.try_get("engine_versions")?,
        is_notice_sent: row.try_get::<i64, _>("is_silent")? != 0,
    })
}

/// Adds the cluster that sent `report`, or enrolls it again. From then on, only the key that the
/// report names may sign the cluster's reports.
pub async fn enroll(
    transaction: &mut WriteTransaction,
    report: &Report,
    installation: i64,
) -> anyhow::Result<()> {
    // `report.identity` is the cluster's public key. It becomes both the current and the next key.
    // `last_via`, `reported_serial` and `versions` are placeholders until `update_from_report`.
    let upsert = sqlx::query(
        "INSERT INTO clusters (id, installation, is_retired, public_key, next_key, series, last_contact_at, \
         last_via, reported_serial, versions, is_silent) \
         VALUES ($1, $2, 0, $3, $3, $4, $5, '', 0, '', 0) \
         ON CONFLICT (id) DO UPDATE SET is_retired = 0, public_key = $3, next_key = $3",
    )
    .bind(report.cluster.to_string())
    .bind(installation)
    .bind(report.identity.to_string())
    .bind(report.series.to_string())
    .bind(now_s());
    upsert.execute(&mut **transaction).await?;
    Ok(())
}

/// Marks a cluster as replaced by another one. Returns false if it was retired before.
pub async fn retire(transaction: &mut WriteTransaction, id: ClusterId) -> anyhow::Result<bool> {
    let update = sqlx::query("UPDATE clusters SET is_retired = 1 WHERE id = $1 AND is_retired = 0");
    let result = update.bind(id.to_string()).execute(&mut **transaction).await?;
    Ok(result.rows_affected() > 0)
}

/// Stores what the newest report says about its cluster. `signer` is the key that signed the
/// report.
pub(crate) async fn update_from_report(
    transaction: &mut WriteTransaction,
    report: &Report,
    signer: PublicKey,
    via: &str,
) -> anyhow::Result<()> {
    let versions: BTreeSet<_> = report.nodes.iter().map(|node| node.version.to_string()).collect();
    let update = sqlx::query(
        "UPDATE clusters SET public_key = $2, next_key = $3, series = $4, last_contact_at = $5, \
         last_via = $6, reported_serial = $7, key_version = $8, is_silent = 0, \
         versions = $9 WHERE id = $1",
    )
    .bind(report.cluster.to_string())
    .bind(signer.to_string())
    .bind(report.identity.to_string())
    .bind(report.series.to_string())
    .bind(now_s())
    .bind(via)
    .bind(to_sql_integer(report.serial))
    .bind(to_sql_integer(report.keys))
    .bind(join(versions));
    update.execute(&mut **transaction).await?;
    merge_engine_versions(transaction, report).await
}

/// A short report has only some of the versions, so a version stays until it is missing for a week.
async fn merge_engine_versions(
    transaction: &mut WriteTransaction,
    report: &Report,
) -> anyhow::Result<()> {
    let cluster = report.cluster.to_string();
    for engine in &report.engines {
        let upsert = sqlx::query(
            "INSERT INTO engine_versions VALUES ($1, $2, $3) \
             ON CONFLICT (cluster, version) DO UPDATE SET last_at = $3",
        );
        let upsert = upsert.bind(&cluster).bind(engine.version.to_string()).bind(now_s());
        upsert.execute(&mut **transaction).await?;
    }
    let delete = sqlx::query("DELETE FROM engine_versions WHERE cluster = $1 AND last_at < $2");
    delete.bind(&cluster).bind(now_s() - 7 * DAY_S).execute(&mut **transaction).await?;
    Ok(())
}

pub(crate) async fn find_series(
    connection: &mut Connection,
    cluster: ClusterId,
    series: Series,
) -> anyhow::Result<Option<SeriesRecord>> {
    let row = sqlx::query("SELECT * FROM series WHERE cluster = $1 AND id = $2");
    let row = row.bind(cluster.to_string()).bind(series.to_string());
    let Some(row) = row.fetch_optional(connection).await? else { return Ok(None) };
    Ok(Some(SeriesRecord {
        last_seq: from_sql_integer(row.try_get("last_seq")?),
        last_at: row.try_get("last_at")?,
        is_closed: row.try_get::<i64, _>("is_closed")? != 0,
    }))
}

/// Records the number and the time of a report in its series. Neither ever decreases.
pub(crate) async fn continue_series(
    transaction: &mut WriteTransaction,
    report: &Report,
    via: &str,
) -> anyhow::Result<()> {
    // A file may travel for weeks, and tells only the day of its export.
    let today = today()?;
    let exported = report.to.filter(|day| via == VIA_FILE && *day < today);
    let made_at = exported.map_or_else(now_s, |day| day.days_since_epoch().cast_signed() * DAY_S);
    let upsert = sqlx::query(
        "INSERT INTO series (cluster, id, last_seq, last_at, is_closed) VALUES ($1, $2, $3, $4, 0) \
         ON CONFLICT (cluster, id) DO UPDATE SET \
         last_at = CASE WHEN series.last_at > $4 THEN series.last_at ELSE $4 END, \
         last_seq = CASE WHEN series.last_seq > $3 THEN series.last_seq ELSE $3 END",
    )
    .bind(report.cluster.to_string())
    .bind(report.series.to_string())
    .bind(to_sql_integer(report.seq))
    .bind(made_at);
    upsert.execute(&mut **transaction).await?;
    Ok(())
}

/// Closes a series, because its cluster has begun another one or must do so. A cluster that
/// continues the closed series is a copy.
pub(crate) async fn close_series(
    transaction: &mut WriteTransaction,
    cluster: ClusterId,
    series: Series,
) -> anyhow::Result<()> {
    let upsert = sqlx::query(
        "INSERT INTO series (cluster, id, last_seq, last_at, is_closed) VALUES ($1, $2, 0, 0, 1) \
         ON CONFLICT (cluster, id) DO UPDATE SET is_closed = 1",
    );
    upsert.bind(cluster.to_string()).bind(series.to_string()).execute(&mut **transaction).await?;
    Ok(())
}

/// Records that the notice command has run for a cluster's silence, unless the cluster has reported
/// meanwhile. The cluster's next report resets this.
pub async fn mark_notice_sent(
    transaction: &mut WriteTransaction,
    cluster: &ClusterRecord,
) -> anyhow::Result<()> {
    let update =
        sqlx::query("UPDATE clusters SET is_silent = 1 WHERE id = $1 AND last_contact_at = $2");
    let update = update.bind(cluster.id.to_string()).bind(cluster.last_contact_at);
    update.execute(&mut **transaction).await?;
    Ok(())
}
