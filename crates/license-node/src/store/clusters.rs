//! SQL queries on the vendor's database for customers' clusters: their keys and last contact, the
//! usage reports that they send, the usage totals for billing, and flags for problems.
//!
//! A cluster numbers its reports (`seq`) within a *series*, and its usage counts are cumulative
//! within that series. `service/exchange.rs` writes these tables when a report arrives, and the
//! commands in `office/reports.rs` list them. Times (`*_at`) are Unix seconds.

use leasehold_types::entitlement::SetKind;
use leasehold_types::exchange::{
    BackupUse, PublicKey, Report, ReportDigest, ReportedDay, ReportedUse,
};
use leasehold_types::names::{ClusterId, Series};
use sqlx::Row;
use sqlx::sqlite::SqliteRow;

use super::{WriteTransaction, from_sql_integer, now_s, to_sql_integer};

/// A cluster that has enrolled, which means registered with the vendor for a customer's orders.
#[derive(Clone, Debug)]
pub(crate) struct ClusterRecord {
    pub(crate) id: ClusterId,
    /// The id of the customer's installation, to which the orders belong.
    pub(crate) installation: i64,
    /// Whether another cluster has replaced this one.
    pub(crate) is_retired: bool,
    /// The key that signed the last report. Either this key or `next_key` may sign the next one.
    pub(crate) current_key: PublicKey,
    /// The key that the last report announced for later reports.
    pub(crate) next_key: PublicKey,
    /// The series of the newest report.
    pub(crate) series: Series,
    pub(crate) last_contact_at: i64,
    /// How the last report arrived: `http`, `https` or `file`.
    pub(crate) last_via: String,
    /// The serial number of the entitlement (the signed list of licenses) that the cluster had at
    /// its last report.
    pub(crate) reported_serial: u64,
    /// The software versions of the cluster's nodes.
    pub(crate) versions: String,
    /// Whether the vendor has been notified that this cluster has stopped reporting. The column is
    /// called `is_silent`.
    pub(crate) is_notice_sent: bool,
}

/// The stored state of a series, which is an unbroken sequence of reports.
pub(crate) struct SeriesRecord {
    pub(crate) last_seq: u64,
    pub(crate) last_at: i64,
    /// Whether the series must not continue. See [`close_series`].
    pub(crate) is_closed: bool,
}

/// A problem that the vendor's staff must resolve. `license-node cluster list` shows the flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClusterFlag {
    /// Two reports of a series had the same number. The cluster was copied, or restored to an
    /// earlier state.
    Fork,
    /// Two clusters report under one id.
    Clone,
    /// A report has arrived in a series that is excluded from billing. The staff excludes a series
    /// if it comes from a copy of the cluster on which the customer rehearsed a restore.
    Unbilled,
    /// A cluster has a newer entitlement than this database knows. The database was restored to an
    /// earlier state. This flag is stored and shown as `set back`.
    DatabaseRolledBack,
}

/// The reported usage of one feature at one cluster: speech recognitions, syntheses, and results of
/// call progress analysis (CPA). Production sets and backup sets have separate rows (`usage.kind`).
#[derive(Clone, Debug)]
pub(crate) struct ClusterUsageRow {
    pub(crate) cluster: ClusterId,
    /// Empty if this is the usage of all days, or if the day is not known.
    pub(crate) day: String,
    pub(crate) usage: ReportedUse,
}

impl ClusterUsageRow {
    fn has_same_key(&self, other: &Self) -> bool {
        self.cluster == other.cluster
            && self.day == other.day
            && self.usage.feature == other.usage.feature
            && self.usage.kind == other.usage.kind
    }

    fn add(&mut self, other: &ReportedUse) {
        let total = &mut self.usage;
        total.recognitions = total.recognitions.saturating_add(other.recognitions);
        total.syntheses = total.syntheses.saturating_add(other.syntheses);
        total.cpa_results = total.cpa_results.saturating_add(other.cpa_results);
    }
}

impl ClusterFlag {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Fork => "fork",
            Self::Clone => "clone",
            Self::Unbilled => "unbilled",
            Self::DatabaseRolledBack => "set back",
        }
    }
}

pub(crate) async fn find(
    transaction: &mut WriteTransaction,
    id: ClusterId,
) -> anyhow::Result<Option<ClusterRecord>> {
    let query = sqlx::query("SELECT * FROM clusters WHERE id = $1").bind(id.to_string());
    query.fetch_optional(&mut **transaction).await?.as_ref().map(cluster_from_row).transpose()
}

pub(crate) async fn list(transaction: &mut WriteTransaction) -> anyhow::Result<Vec<ClusterRecord>> {
    let query = sqlx::query("SELECT * FROM clusters ORDER BY installation, is_retired, id");
    query.fetch_all(&mut **transaction).await?.iter().map(cluster_from_row).collect()
}

/// Returns the clusters that are not retired and have not reported since `cutoff`, the oldest
/// contact first.
pub(crate) async fn silent_since(
    transaction: &mut WriteTransaction,
    cutoff: i64,
) -> anyhow::Result<Vec<ClusterRecord>> {
    let query = sqlx::query(
        "SELECT * FROM clusters WHERE is_retired = 0 AND last_contact_at < $1 ORDER BY last_contact_at",
    );
    query.bind(cutoff).fetch_all(&mut **transaction).await?.iter().map(cluster_from_row).collect()
}

fn cluster_from_row(row: &SqliteRow) -> anyhow::Result<ClusterRecord> {
    let text = |column: &str| row.try_get::<String, _>(column);
    Ok(ClusterRecord {
        id: text("id")?.parse()?,
        installation: row.try_get("installation")?,
        is_retired: row.try_get::<i64, _>("is_retired")? != 0,
        current_key: text("public_key")?.parse()?,
        next_key: text("next_key")?.parse()?,
        series: text("series")?.parse()?,
        last_contact_at: row.try_get("last_contact_at")?,
        last_via: row.try_get("last_via")?,
        reported_serial: from_sql_integer(row.try_get("reported_serial")?),
        versions: row.try_get("versions")?,
        is_notice_sent: row.try_get::<i64, _>("is_silent")? != 0,
    })
}

/// Adds the cluster that sent `report`, or enrolls it again. From then on, only the key that the
/// report names may sign the cluster's reports.
pub(crate) async fn enroll(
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

/// Marks a cluster as replaced by another one. Returns whether the cluster is known.
pub(crate) async fn retire(
    transaction: &mut WriteTransaction,
    id: ClusterId,
) -> anyhow::Result<bool> {
    let update = sqlx::query("UPDATE clusters SET is_retired = 1 WHERE id = $1");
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
    let mut versions: Vec<String> =
        report.nodes.iter().map(|node| node.version.to_string()).collect();
    versions.sort();
    versions.dedup();
    let update = sqlx::query(
        "UPDATE clusters SET public_key = $2, next_key = $3, series = $4, last_contact_at = $5, \
         last_via = $6, reported_serial = $7, versions = $8, is_silent = 0 WHERE id = $1",
    )
    .bind(report.cluster.to_string())
    .bind(signer.to_string())
    .bind(report.identity.to_string())
    .bind(report.series.to_string())
    .bind(now_s())
    .bind(via)
    .bind(to_sql_integer(report.serial))
    .bind(versions.join(", "));
    update.execute(&mut **transaction).await?;
    Ok(())
}

pub(crate) async fn find_series(
    transaction: &mut WriteTransaction,
    cluster: ClusterId,
    series: Series,
) -> anyhow::Result<Option<SeriesRecord>> {
    let row = sqlx::query("SELECT * FROM series WHERE cluster = $1 AND id = $2");
    let row = row.bind(cluster.to_string()).bind(series.to_string());
    let Some(row) = row.fetch_optional(&mut **transaction).await? else { return Ok(None) };
    Ok(Some(SeriesRecord {
        last_seq: from_sql_integer(row.try_get("last_seq")?),
        last_at: row.try_get("last_at")?,
        is_closed: row.try_get::<i64, _>("is_closed")? != 0,
    }))
}

/// Records the number and the time of a report in its series. `last_seq` never decreases.
pub(crate) async fn continue_series(
    transaction: &mut WriteTransaction,
    report: &Report,
) -> anyhow::Result<()> {
    let upsert = sqlx::query(
        "INSERT INTO series (cluster, id, last_seq, last_at, is_closed) VALUES ($1, $2, $3, $4, 0) \
         ON CONFLICT (cluster, id) DO UPDATE SET last_at = $4, \
         last_seq = CASE WHEN last_seq > $3 THEN last_seq ELSE $3 END",
    )
    .bind(report.cluster.to_string())
    .bind(report.series.to_string())
    .bind(to_sql_integer(report.seq))
    .bind(now_s());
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

/// Returns the stored reply, if exactly this report was received before.
pub(crate) async fn stored_reply(
    transaction: &mut WriteTransaction,
    report: &Report,
    digest: ReportDigest,
) -> anyhow::Result<Option<Vec<u8>>> {
    let row = sqlx::query(
        "SELECT reply FROM reports WHERE cluster = $1 AND series = $2 AND seq = $3 AND digest = $4",
    )
    .bind(report.cluster.to_string())
    .bind(report.series.to_string())
    .bind(to_sql_integer(report.seq))
    .bind(digest.to_string());
    Ok(row.fetch_optional(&mut **transaction).await?.map(|row| row.try_get("reply")).transpose()?)
}

/// Whether the next stored report has replaced this one. A cluster replaces a report by a shorter
/// one if a proxy rejects it as too large. For example, `seq` 10 with `replaces` 2 replaces the
/// reports 8 and 9.
pub(crate) async fn was_replaced(
    transaction: &mut WriteTransaction,
    report: &Report,
) -> anyhow::Result<bool> {
    let query = sqlx::query(
        "SELECT body FROM reports WHERE cluster = $1 AND series = $2 AND seq > $3 ORDER BY seq LIMIT 1",
    )
    .bind(report.cluster.to_string())
    .bind(report.series.to_string())
    .bind(to_sql_integer(report.seq));
    let Some(row) = query.fetch_optional(&mut **transaction).await? else { return Ok(false) };
    let next = Report::decode_payload(row.try_get("body")?)?;
    Ok(next.seq.saturating_sub(next.replaces) <= report.seq)
}

/// Stores a report and its reply, without the activation code, which is a secret.
pub(crate) async fn store_report(
    transaction: &mut WriteTransaction,
    report: &Report,
    digest: ReportDigest,
    reply: &[u8],
) -> anyhow::Result<()> {
    let body = Report { code: None, ..report.clone() }.payload();
    let insert = sqlx::query(
        "INSERT INTO reports (cluster, series, seq, digest, body, reply, received_at) \
         VALUES ($1, $2, $3, $4, $5, $6, $7)",
    )
    .bind(report.cluster.to_string())
    .bind(report.series.to_string())
    .bind(to_sql_integer(report.seq))
    .bind(digest.to_string())
    .bind(body)
    .bind(reply)
    .bind(now_s());
    insert.execute(&mut **transaction).await?;
    Ok(())
}

/// Returns the bodies of all reports of a cluster, the newest last.
pub(crate) async fn report_bodies(
    transaction: &mut WriteTransaction,
    cluster: ClusterId,
) -> anyhow::Result<Vec<Vec<u8>>> {
    let rows = sqlx::query("SELECT body FROM reports WHERE cluster = $1 ORDER BY received_at, seq");
    let rows = rows.bind(cluster.to_string()).fetch_all(&mut **transaction).await?;
    rows.iter().map(|row| Ok(row.try_get("body")?)).collect()
}

/// Merges the counts of a report into the stored totals: by feature, by day, and by backup set.
///
/// The counts of a series are cumulative, so the merge takes the maximum and never the sum. That
/// makes it idempotent, and independent of the order in which reports arrive.
pub(crate) async fn merge_usage(
    transaction: &mut WriteTransaction,
    report: &Report,
) -> anyhow::Result<()> {
    for (series, rows) in report.usage_by_series() {
        for row in rows {
            let upsert = sqlx::query(
                "INSERT INTO usage VALUES ($1, $2, $3, $4, $5, $6, $7) \
                 ON CONFLICT (cluster, series, feature, kind) DO UPDATE SET \
                 recognitions = CASE WHEN recognitions > $5 THEN recognitions ELSE $5 END, \
                 syntheses = CASE WHEN syntheses > $6 THEN syntheses ELSE $6 END, \
                 cpa_results = CASE WHEN cpa_results > $7 THEN cpa_results ELSE $7 END",
            )
            .bind(report.cluster.to_string())
            .bind(series.to_string())
            .bind(row.feature.as_str())
            .bind(row.kind.to_string())
            .bind(to_sql_integer(row.recognitions))
            .bind(to_sql_integer(row.syntheses))
            .bind(to_sql_integer(row.cpa_results));
            upsert.execute(&mut **transaction).await?;
        }
    }
    for (series, ReportedDay { day, usage }) in report.days_by_series() {
        for row in usage {
            let upsert = sqlx::query(
                "INSERT INTO days VALUES ($1, $2, $3, $4, $5, $6, $7, $8) \
                 ON CONFLICT (cluster, series, day, feature, kind) DO UPDATE SET \
                 recognitions = CASE WHEN recognitions > $6 THEN recognitions ELSE $6 END, \
                 syntheses = CASE WHEN syntheses > $7 THEN syntheses ELSE $7 END, \
                 cpa_results = CASE WHEN cpa_results > $8 THEN cpa_results ELSE $8 END",
            )
            .bind(report.cluster.to_string())
            .bind(series.to_string())
            .bind(day.map(|day| day.to_string()).unwrap_or_default())
            .bind(row.feature.as_str())
            .bind(row.kind.to_string())
            .bind(to_sql_integer(row.recognitions))
            .bind(to_sql_integer(row.syntheses))
            .bind(to_sql_integer(row.cpa_results));
            upsert.execute(&mut **transaction).await?;
        }
    }
    for backup in &report.backup {
        let upsert = sqlx::query(
            "INSERT INTO backup_use VALUES ($1, $2, $3, $4, $5) \
             ON CONFLICT (cluster, name) DO UPDATE SET \
             activations = CASE WHEN activations > $3 THEN activations ELSE $3 END, \
             drills = CASE WHEN drills > $4 THEN drills ELSE $4 END, \
             active_seconds = CASE WHEN active_seconds > $5 THEN active_seconds ELSE $5 END",
        )
        .bind(report.cluster.to_string())
        .bind(backup.set.as_str())
        .bind(to_sql_integer(backup.activations))
        .bind(to_sql_integer(backup.drills))
        .bind(to_sql_integer(backup.active_seconds));
        upsert.execute(&mut **transaction).await?;
    }
    Ok(())
}

/// Returns the billed usage of each cluster by feature, summed over its series. With `by_day`, each
/// day has its own rows. The table `rehearsals` lists the series that are excluded from billing.
pub(crate) async fn usage(
    transaction: &mut WriteTransaction,
    by_day: bool,
) -> anyhow::Result<Vec<ClusterUsageRow>> {
    let query = sqlx::query(if by_day {
        "SELECT * FROM days WHERE (cluster, series) NOT IN (SELECT cluster, series FROM rehearsals) \
         ORDER BY cluster, day, feature, kind"
    } else {
        "SELECT *, '' AS day FROM usage \
         WHERE (cluster, series) NOT IN (SELECT cluster, series FROM rehearsals) \
         ORDER BY cluster, feature, kind"
    });
    let rows = query.fetch_all(&mut **transaction).await?;
    // The series of a cluster are added up here and not in SQL. If a cluster reports absurd
    // numbers, `sum()` would overflow and fail the query for all clusters.
    let mut totals: Vec<ClusterUsageRow> = Vec::new();
    for row in &rows {
        let series_usage = usage_from_row(row)?;
        // The rows are sorted, so those with the same key are adjacent.
        match totals.last_mut() {
            Some(total) if total.has_same_key(&series_usage) => total.add(&series_usage.usage),
            _ => totals.push(series_usage),
        }
    }
    Ok(totals)
}

fn usage_from_row(row: &SqliteRow) -> anyhow::Result<ClusterUsageRow> {
    let text = |column: &str| row.try_get::<String, _>(column);
    let number = |column: &str| row.try_get::<i64, _>(column).map(from_sql_integer);
    let is_backup = text("kind")? == SetKind::Backup.to_string();
    let usage = ReportedUse {
        feature: text("feature")?.parse()?,
        kind: if is_backup { SetKind::Backup } else { SetKind::Production },
        recognitions: number("recognitions")?,
        syntheses: number("syntheses")?,
        cpa_results: number("cpa_results")?,
    };
    Ok(ClusterUsageRow { cluster: text("cluster")?.parse()?, day: text("day")?, usage })
}

/// Returns how often and for how long each cluster's backup sets were active. A backup set holds
/// licenses that are only granted while a site is down. `drills` counts the activations that were
/// exercises.
pub(crate) async fn backup_use(
    transaction: &mut WriteTransaction,
) -> anyhow::Result<Vec<(ClusterId, BackupUse)>> {
    let rows = sqlx::query("SELECT * FROM backup_use ORDER BY cluster, name");
    let rows = rows.fetch_all(&mut **transaction).await?;
    let by_cluster = rows.iter().map(|row| {
        let number = |column: &str| row.try_get::<i64, _>(column).map(from_sql_integer);
        let text = |column: &str| row.try_get::<String, _>(column);
        let usage = BackupUse {
            set: text("name")?.parse()?,
            activations: number("activations")?,
            drills: number("drills")?,
            active_seconds: number("active_seconds")?,
        };
        Ok((text("cluster")?.parse()?, usage))
    });
    by_cluster.collect()
}

pub(crate) async fn raise_flag(
    transaction: &mut WriteTransaction,
    cluster: ClusterId,
    flag: ClusterFlag,
) -> anyhow::Result<()> {
    let upsert = sqlx::query(
        "INSERT INTO flags (cluster, kind, first_at, last_at) VALUES ($1, $2, $3, $3) \
         ON CONFLICT (cluster, kind) DO UPDATE SET last_at = $3",
    );
    let upsert = upsert.bind(cluster.to_string()).bind(flag.as_str()).bind(now_s());
    upsert.execute(&mut **transaction).await?;
    tracing::warn!(%cluster, flag = flag.as_str(), "this cluster has a problem that you must solve: see `license-node cluster list`");
    Ok(())
}

pub(crate) async fn flags(
    transaction: &mut WriteTransaction,
    cluster: ClusterId,
) -> anyhow::Result<Vec<String>> {
    let rows = sqlx::query("SELECT kind FROM flags WHERE cluster = $1 ORDER BY kind");
    let rows = rows.bind(cluster.to_string()).fetch_all(&mut **transaction).await?;
    rows.iter().map(|row| Ok(row.try_get("kind")?)).collect()
}

/// Clears one flag, because its reason is gone.
pub(crate) async fn clear_flag(
    transaction: &mut WriteTransaction,
    cluster: ClusterId,
    flag: ClusterFlag,
) -> anyhow::Result<()> {
    let delete = sqlx::query("DELETE FROM flags WHERE cluster = $1 AND kind = $2");
    delete.bind(cluster.to_string()).bind(flag.as_str()).execute(&mut **transaction).await?;
    Ok(())
}

/// Clears a cluster's flags, after the staff has resolved them.
pub(crate) async fn clear_flags(
    transaction: &mut WriteTransaction,
    cluster: ClusterId,
) -> anyhow::Result<()> {
    let delete = sqlx::query("DELETE FROM flags WHERE cluster = $1").bind(cluster.to_string());
    delete.execute(&mut **transaction).await?;
    Ok(())
}

/// Records that the vendor has been notified of a cluster that stopped reporting. The cluster's
/// next report resets this.
pub(crate) async fn mark_notice_sent(
    transaction: &mut WriteTransaction,
    cluster: ClusterId,
) -> anyhow::Result<()> {
    let update = sqlx::query("UPDATE clusters SET is_silent = 1 WHERE id = $1");
    update.bind(cluster.to_string()).execute(&mut **transaction).await?;
    Ok(())
}
