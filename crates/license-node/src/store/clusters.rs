//! Clusters, their reports, and the totals of these reports.

use leasehold_types::entitlement::SetKind;
use leasehold_types::exchange::{
    BackupUse, PublicKey, Report, ReportDigest, ReportedDay, ReportedUse,
};
use leasehold_types::names::{ClusterId, Series};
use sqlx::Row;
use sqlx::sqlite::SqliteRow;

use super::{WriteTransaction, from_sql_integer, now_s, to_sql_integer};

#[derive(Clone, Debug)]
pub(crate) struct ClusterRecord {
    pub(crate) id: ClusterId,
    pub(crate) installation: i64,
    /// Whether another cluster has replaced this one.
    pub(crate) is_retired: bool,
    /// The keys that may sign this cluster's reports. The second one is the newer.
    pub(crate) keys: [PublicKey; 2],
    /// The series of the newest report.
    pub(crate) series: Series,
    pub(crate) last_contact_at: i64,
    /// How the last report arrived: `http`, `https` or `file`.
    pub(crate) last_via: String,
    /// The serial of the entitlement that the cluster had at its last report.
    pub(crate) reported_serial: u64,
    /// The software versions of the cluster's nodes.
    pub(crate) versions: String,
    /// Whether the notice command has succeeded for the present silence of the cluster.
    pub(crate) is_notice_sent: bool,
}

/// What is known of a series. A series is an unbroken sequence of reports.
pub(crate) struct SeriesRecord {
    pub(crate) last_seq: u64,
    pub(crate) last_at: i64,
    /// Whether the series must not continue. See [`close_series`].
    pub(crate) is_closed: bool,
}

/// A problem that a person must look at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClusterFlag {
    /// Two reports of a series had the same number. The cluster was copied, or restored to an
    /// earlier state.
    Fork,
    /// Two clusters report under one id.
    Clone,
    /// A series that is not billed, because it was a rehearsal's, still reports.
    Unbilled,
    /// A cluster has a newer entitlement than this database knows. The database was restored to an
    /// earlier state.
    DatabaseRolledBack,
}

/// Usage of one feature that a cluster has reported.
#[derive(Clone, Debug)]
pub(crate) struct ClusterUsageRow {
    pub(crate) cluster: ClusterId,
    /// Empty if this is the usage of all days, or if the day is not known.
    pub(crate) day: String,
    pub(crate) row: ReportedUse,
}

impl ClusterUsageRow {
    fn has_same_key(&self, other: &Self) -> bool {
        let place = |it: &Self| (it.cluster, it.day.clone(), it.row.feature.clone(), it.row.kind);
        place(self) == place(other)
    }

    fn add(&mut self, more: &ReportedUse) {
        let row = &mut self.row;
        row.recognitions = row.recognitions.saturating_add(more.recognitions);
        row.syntheses = row.syntheses.saturating_add(more.syntheses);
        row.cpa_results = row.cpa_results.saturating_add(more.cpa_results);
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
    let row = sqlx::query("SELECT * FROM clusters WHERE id = $1").bind(id.to_string());
    row.fetch_optional(&mut **transaction).await?.as_ref().map(cluster_from_row).transpose()
}

pub(crate) async fn list(transaction: &mut WriteTransaction) -> anyhow::Result<Vec<ClusterRecord>> {
    let rows = sqlx::query("SELECT * FROM clusters ORDER BY installation, is_retired, id");
    rows.fetch_all(&mut **transaction).await?.iter().map(cluster_from_row).collect()
}

/// Returns the clusters that are in use and have not reported since `at`.
pub(crate) async fn silent_since(
    transaction: &mut WriteTransaction,
    at: i64,
) -> anyhow::Result<Vec<ClusterRecord>> {
    let rows = sqlx::query(
        "SELECT * FROM clusters WHERE is_retired = 0 AND last_contact_at < $1 ORDER BY last_contact_at",
    );
    rows.bind(at).fetch_all(&mut **transaction).await?.iter().map(cluster_from_row).collect()
}

fn cluster_from_row(row: &SqliteRow) -> anyhow::Result<ClusterRecord> {
    let text = |column: &str| row.try_get::<String, _>(column);
    Ok(ClusterRecord {
        id: text("id")?.parse()?,
        installation: row.try_get("installation")?,
        is_retired: row.try_get::<i64, _>("is_retired")? != 0,
        keys: [text("public_key")?.parse()?, text("next_key")?.parse()?],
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
    let enrolled = sqlx::query(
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
    enrolled.execute(&mut **transaction).await?;
    Ok(())
}

/// Marks a cluster as replaced by another one. Returns whether the cluster is known.
pub(crate) async fn retire(
    transaction: &mut WriteTransaction,
    id: ClusterId,
) -> anyhow::Result<bool> {
    let retired = sqlx::query("UPDATE clusters SET is_retired = 1 WHERE id = $1");
    let retired = retired.bind(id.to_string()).execute(&mut **transaction).await?;
    Ok(retired.rows_affected() > 0)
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
    let noted = sqlx::query(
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
    noted.execute(&mut **transaction).await?;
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

/// Stores the number and the time of a report in its series.
pub(crate) async fn continue_series(
    transaction: &mut WriteTransaction,
    report: &Report,
) -> anyhow::Result<()> {
    let continued = sqlx::query(
        "INSERT INTO series (cluster, id, last_seq, last_at, is_closed) VALUES ($1, $2, $3, $4, 0) \
         ON CONFLICT (cluster, id) DO UPDATE SET last_at = $4, \
         last_seq = CASE WHEN last_seq > $3 THEN last_seq ELSE $3 END",
    )
    .bind(report.cluster.to_string())
    .bind(report.series.to_string())
    .bind(to_sql_integer(report.seq))
    .bind(now_s());
    continued.execute(&mut **transaction).await?;
    Ok(())
}

/// Closes a series, because its cluster has begun another one or must do so. A cluster that
/// continues the closed series is a copy.
pub(crate) async fn close_series(
    transaction: &mut WriteTransaction,
    cluster: ClusterId,
    series: Series,
) -> anyhow::Result<()> {
    let closed = sqlx::query(
        "INSERT INTO series (cluster, id, last_seq, last_at, is_closed) VALUES ($1, $2, 0, 0, 1) \
         ON CONFLICT (cluster, id) DO UPDATE SET is_closed = 1",
    );
    closed.bind(cluster.to_string()).bind(series.to_string()).execute(&mut **transaction).await?;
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

/// Whether a later report says that it has replaced this one.
pub(crate) async fn was_replaced(
    transaction: &mut WriteTransaction,
    report: &Report,
) -> anyhow::Result<bool> {
    let next = sqlx::query(
        "SELECT body FROM reports WHERE cluster = $1 AND series = $2 AND seq > $3 ORDER BY seq LIMIT 1",
    )
    .bind(report.cluster.to_string())
    .bind(report.series.to_string())
    .bind(to_sql_integer(report.seq));
    let Some(next) = next.fetch_optional(&mut **transaction).await? else { return Ok(false) };
    let next = Report::decode_payload(next.try_get("body")?)?;
    Ok(next.seq.saturating_sub(next.replaces) <= report.seq)
}

/// Stores a report and its reply, without the activation code, which must not be kept.
pub(crate) async fn store_report(
    transaction: &mut WriteTransaction,
    report: &Report,
    digest: ReportDigest,
    reply: &[u8],
) -> anyhow::Result<()> {
    let body = Report { code: None, ..report.clone() }.payload();
    let stored = sqlx::query(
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
    stored.execute(&mut **transaction).await?;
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

/// Raises the stored counts to those of a report. The counts of a series are cumulative, so the
/// higher of two counts is valid. They are never added up.
pub(crate) async fn merge_usage(
    transaction: &mut WriteTransaction,
    report: &Report,
) -> anyhow::Result<()> {
    for (series, rows) in report.usage_by_series() {
        for row in rows {
            let raised = sqlx::query(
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
            raised.execute(&mut **transaction).await?;
        }
    }
    for ReportedDay { day, usage } in &report.days {
        for row in usage {
            let raised = sqlx::query(
                "INSERT INTO days VALUES ($1, $2, $3, $4, $5, $6, $7, $8) \
                 ON CONFLICT (cluster, series, day, feature, kind) DO UPDATE SET \
                 recognitions = CASE WHEN recognitions > $6 THEN recognitions ELSE $6 END, \
                 syntheses = CASE WHEN syntheses > $7 THEN syntheses ELSE $7 END, \
                 cpa_results = CASE WHEN cpa_results > $8 THEN cpa_results ELSE $8 END",
            )
            .bind(report.cluster.to_string())
            .bind(report.series.to_string())
            .bind(day.map(|day| day.to_string()).unwrap_or_default())
            .bind(row.feature.as_str())
            .bind(row.kind.to_string())
            .bind(to_sql_integer(row.recognitions))
            .bind(to_sql_integer(row.syntheses))
            .bind(to_sql_integer(row.cpa_results));
            raised.execute(&mut **transaction).await?;
        }
    }
    for backup in &report.backup {
        let raised = sqlx::query(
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
        raised.execute(&mut **transaction).await?;
    }
    Ok(())
}

/// Returns the billed usage that clusters have reported, by feature and, if asked for, `by_day`.
pub(crate) async fn usage(
    transaction: &mut WriteTransaction,
    by_day: bool,
) -> anyhow::Result<Vec<ClusterUsageRow>> {
    let rows = sqlx::query(match by_day {
        true => {
            "SELECT * FROM days WHERE (cluster, series) NOT IN (SELECT cluster, series FROM rehearsals) \
             ORDER BY cluster, day, feature, kind"
        }
        false => {
            "SELECT *, '' AS day FROM usage \
             WHERE (cluster, series) NOT IN (SELECT cluster, series FROM rehearsals) \
             ORDER BY cluster, feature, kind"
        }
    });
    let rows = rows.fetch_all(&mut **transaction).await?;
    let mut all: Vec<ClusterUsageRow> = Vec::new();
    for row in &rows {
        let used = usage_from_row(row)?;
        // The series of a cluster are added up here and not in SQL. If a cluster reports absurd
        // numbers, an overflow in the query would hide the usage of all clusters.
        let before = all.last_mut().filter(|before| before.has_same_key(&used));
        match before {
            Some(before) => before.add(&used.row),
            None => all.push(used),
        }
    }
    Ok(all)
}

fn usage_from_row(row: &SqliteRow) -> anyhow::Result<ClusterUsageRow> {
    let text = |column: &str| row.try_get::<String, _>(column);
    let number = |column: &str| row.try_get::<i64, _>(column).map(from_sql_integer);
    let is_backup = text("kind")? == SetKind::Backup.to_string();
    let row = ReportedUse {
        feature: text("feature")?.parse()?,
        kind: if is_backup { SetKind::Backup } else { SetKind::Production },
        recognitions: number("recognitions")?,
        syntheses: number("syntheses")?,
        cpa_results: number("cpa_results")?,
    };
    Ok(ClusterUsageRow { cluster: text("cluster")?.parse()?, day: text("day")?, row })
}

/// Returns how often and for how long backup sets were active, by cluster.
pub(crate) async fn backup_use(
    transaction: &mut WriteTransaction,
) -> anyhow::Result<Vec<(ClusterId, BackupUse)>> {
    let rows = sqlx::query("SELECT * FROM backup_use ORDER BY cluster, name");
    let rows = rows.fetch_all(&mut **transaction).await?;
    let used = rows.iter().map(|row| {
        let number = |column: &str| row.try_get::<i64, _>(column).map(from_sql_integer);
        let text = |column: &str| row.try_get::<String, _>(column);
        let used = BackupUse {
            set: text("name")?.parse()?,
            activations: number("activations")?,
            drills: number("drills")?,
            active_seconds: number("active_seconds")?,
        };
        Ok((text("cluster")?.parse()?, used))
    });
    used.collect()
}

pub(crate) async fn raise_flag(
    transaction: &mut WriteTransaction,
    cluster: ClusterId,
    flag: ClusterFlag,
) -> anyhow::Result<()> {
    let raised = sqlx::query(
        "INSERT INTO flags (cluster, kind, first_at, last_at) VALUES ($1, $2, $3, $3) \
         ON CONFLICT (cluster, kind) DO UPDATE SET last_at = $3",
    );
    let raised = raised.bind(cluster.to_string()).bind(flag.as_str()).bind(now_s());
    raised.execute(&mut **transaction).await?;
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
    let cleared = sqlx::query("DELETE FROM flags WHERE cluster = $1 AND kind = $2");
    cleared.bind(cluster.to_string()).bind(flag.as_str()).execute(&mut **transaction).await?;
    Ok(())
}

/// Clears a cluster's flags, after a person has looked at them.
pub(crate) async fn clear_flags(
    transaction: &mut WriteTransaction,
    cluster: ClusterId,
) -> anyhow::Result<()> {
    let cleared = sqlx::query("DELETE FROM flags WHERE cluster = $1").bind(cluster.to_string());
    cleared.execute(&mut **transaction).await?;
    Ok(())
}

/// Notes that the notice command has succeeded for a silent cluster. The cluster's next report clears
/// this note.
pub(crate) async fn mark_notice_sent(
    transaction: &mut WriteTransaction,
    cluster: ClusterId,
) -> anyhow::Result<()> {
    let noted = sqlx::query("UPDATE clusters SET is_silent = 1 WHERE id = $1");
    noted.bind(cluster.to_string()).execute(&mut **transaction).await?;
    Ok(())
}
