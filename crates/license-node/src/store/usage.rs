//! The usage that clusters have reported: totals and days of each series, and the use of backup
//! sets. The table `rehearsals` lists the series that are excluded from billing.
//!
//! Each query reads one cluster, so that a list of all needs no more memory than the largest one.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use leasehold_types::entitlement::SetKind;
use leasehold_types::exchange::{BackupUse, Report, ReportedDay, ReportedUse};
use leasehold_types::names::{ClusterId, FeatureId};
use sqlx::{AssertSqlSafe, Row as _};

use super::{Connection, Row, WriteTransaction, from_sql_integer, to_sql_integer};
use crate::billing::{Counts, SeriesUsage};
use crate::calendar::Month;

/// The billed usage of one feature in one kind of set, summed over the series of a cluster.
#[derive(Clone, Debug)]
pub(crate) struct UsageRow {
    /// Empty if this is the usage of all days, or if the day is not known.
    pub(crate) day: String,
    pub(crate) usage: ReportedUse,
}

impl UsageRow {
    fn parse(text: &str) -> anyhow::Result<Self> {
        let mut fields = text.split(' ');
        let mut next = || fields.next().unwrap_or_default();
        let day = next().to_owned();
        let usage = ReportedUse {
            feature: next().parse()?,
            kind: parse_kind(next()),
            recognitions: next().parse()?,
            syntheses: next().parse()?,
            cpa_results: next().parse()?,
        };
        Ok(Self { day, usage })
    }

    /// Lists have `backup` before `production`.
    fn key(&self) -> (&str, &FeatureId, Reverse<SetKind>) {
        (&self.day, &self.usage.feature, Reverse(self.usage.kind))
    }

    fn combine(&mut self, other: &Self, operation: fn(u64, u64) -> u64) {
        let usage = &mut self.usage;
        usage.recognitions = operation(usage.recognitions, other.usage.recognitions);
        usage.syntheses = operation(usage.syntheses, other.usage.syntheses);
        usage.cpa_results = operation(usage.cpa_results, other.usage.cpa_results);
    }
}

/// Which rows [`of_cluster`] returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UsageDetail {
    Totals,
    AllDays,
    DaysOf(Month),
}

const COUNTERS: [&str; 3] = ["recognitions", "syntheses", "cpa_results"];
const BILLED_ROWS_OF_CLUSTER: &str =
    "cluster = $1 AND series NOT IN (SELECT series FROM rehearsals WHERE cluster = $1)";
/// No real day has this count. Sums leave larger ones out, because an overflow fails the query.
const DAY_COUNT_MAX: i64 = 1 << 40;

/// Merges the counts of a report into the stored totals: by feature, by day, and by backup set.
///
/// The counts of a series are cumulative, so the merge takes the maximum and never the sum. That
/// makes it idempotent, and independent of the order in which reports arrive.
pub(crate) async fn merge(
    transaction: &mut WriteTransaction,
    report: &Report,
) -> anyhow::Result<()> {
    for (series, rows) in report.usage_by_series() {
        for row in rows {
            let upsert = sqlx::query(
                "INSERT INTO usage VALUES ($1, $2, $3, $4, $5, $6, $7) \
                 ON CONFLICT (cluster, series, feature, kind) DO UPDATE SET \
                 recognitions = CASE WHEN usage.recognitions > $5 THEN usage.recognitions ELSE $5 END, \
                 syntheses = CASE WHEN usage.syntheses > $6 THEN usage.syntheses ELSE $6 END, \
                 cpa_results = CASE WHEN usage.cpa_results > $7 THEN usage.cpa_results ELSE $7 END",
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
                 recognitions = CASE WHEN days.recognitions > $6 THEN days.recognitions ELSE $6 END, \
                 syntheses = CASE WHEN days.syntheses > $7 THEN days.syntheses ELSE $7 END, \
                 cpa_results = CASE WHEN days.cpa_results > $8 THEN days.cpa_results ELSE $8 END",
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
             activations = CASE WHEN backup_use.activations > $3 THEN backup_use.activations ELSE $3 END, \
             drills = CASE WHEN backup_use.drills > $4 THEN backup_use.drills ELSE $4 END, \
             active_seconds = CASE WHEN backup_use.active_seconds > $5 THEN backup_use.active_seconds ELSE $5 END",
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

/// Returns the billed usage of a cluster, sorted by day, feature and kind.
pub(crate) async fn of_cluster(
    connection: &mut Connection,
    cluster: ClusterId,
    detail: UsageDetail,
) -> anyhow::Result<Vec<UsageRow>> {
    let rows = stored_rows(connection, cluster, detail).await?;
    if detail != UsageDetail::AllDays {
        return Ok(rows);
    }
    // The unknown day gets all that the known days lack, so that the days add up to the totals.
    let totals = stored_rows(connection, cluster, UsageDetail::Totals).await?;
    let key = |row: &UsageRow| (row.usage.feature.clone(), row.usage.kind);
    let mut undated: BTreeMap<_, _> = totals.into_iter().map(|row| (key(&row), row)).collect();
    for row in &rows {
        if let Some(total) = undated.get_mut(&key(row)) {
            total.combine(row, u64::saturating_sub);
        }
    }
    let has_counts = |UsageRow { usage, .. }: &UsageRow| {
        [usage.recognitions, usage.syntheses, usage.cpa_results] != [0; 3]
    };
    Ok(undated.into_values().filter(has_counts).chain(rows).collect())
}

async fn stored_rows(
    connection: &mut Connection,
    cluster: ClusterId,
    detail: UsageDetail,
) -> anyhow::Result<Vec<UsageRow>> {
    let (day, source) = match detail {
        UsageDetail::Totals => ("''", "usage WHERE".to_owned()),
        UsageDetail::AllDays => ("day", "days WHERE day > '' AND".to_owned()),
        UsageDetail::DaysOf(Month { first_day, last_day }) => {
            ("day", format!("days WHERE day BETWEEN '{first_day}' AND '{last_day}' AND"))
        }
    };
    // All rows come as one text, because sqlx needs several times as long for a row as the query.
    let query = sqlx::query_scalar(AssertSqlSafe(format!(
        "SELECT coalesce(string_agg({day} || ' ' || feature || ' ' || kind || ' ' || recognitions \
         || ' ' || syntheses || ' ' || cpa_results, ';'), '') FROM {source} {BILLED_ROWS_OF_CLUSTER}"
    )));
    let text: String = query.bind(cluster.to_string()).fetch_one(connection).await?;
    let mut rows =
        text.split_terminator(';').map(UsageRow::parse).collect::<anyhow::Result<Vec<_>>>()?;
    rows.sort_by(|one, other| one.key().cmp(&other.key()));
    // Adds up the series.
    rows.dedup_by(|row, sum| {
        let is_same = row.key() == sum.key();
        if is_same {
            sum.combine(row, u64::saturating_add);
        }
        is_same
    });
    Ok(rows)
}

/// Returns what the statement of `month` needs to know of a cluster.
pub(crate) async fn for_statement(
    connection: &mut Connection,
    cluster: ClusterId,
    month: Month,
) -> anyhow::Result<Vec<SeriesUsage>> {
    let sums = COUNTERS.map(|name| {
        format!("CAST(sum(CASE WHEN {name} < {DAY_COUNT_MAX} THEN {name} ELSE 0 END) AS BIGINT) AS {name}")
    });
    let query = sqlx::query(AssertSqlSafe(format!(
        "SELECT series, feature, kind, CASE WHEN day > $3 THEN 'after' ELSE 'in' END AS part, {} \
         FROM days WHERE day >= $2 AND {BILLED_ROWS_OF_CLUSTER} GROUP BY feature, part, kind, series \
         UNION ALL SELECT series, feature, kind, 'total', recognitions, syntheses, cpa_results \
         FROM usage WHERE {BILLED_ROWS_OF_CLUSTER}",
        sums.join(", ")
    )))
    .bind(cluster.to_string())
    .bind(month.first_day.to_string())
    .bind(month.last_day.to_string());
    let rows = query.fetch_all(connection).await?;
    let mut parts = BTreeMap::<[&str; 3], [Counts; 3]>::new();
    for row in &rows {
        let key = [row.try_get("series")?, row.try_get("feature")?, row.try_get("kind")?];
        let [total, in_month, after_month] = parts.entry(key).or_default();
        let part = match row.try_get("part")? {
            "in" => in_month,
            "after" => after_month,
            _ => total,
        };
        *part = counts(row)?;
    }
    let usage = parts.into_iter().map(|([_, feature, kind], [total, in_month, after_month])| {
        let kind = parse_kind(kind);
        Ok(SeriesUsage { feature: feature.parse()?, kind, total, in_month, after_month })
    });
    usage.collect()
}

/// Returns how often and for how long a cluster's backup sets were active.
pub(crate) async fn of_backup_sets(
    connection: &mut Connection,
    cluster: ClusterId,
) -> anyhow::Result<Vec<BackupUse>> {
    let query = sqlx::query("SELECT * FROM backup_use WHERE cluster = $1 ORDER BY name");
    let rows = query.bind(cluster.to_string()).fetch_all(connection).await?;
    let uses = rows.iter().map(|row| {
        let number = |column: &str| row.try_get::<i64, _>(column).map(from_sql_integer);
        Ok(BackupUse {
            set: row.try_get::<&str, _>("name")?.parse()?,
            activations: number("activations")?,
            drills: number("drills")?,
            active_seconds: number("active_seconds")?,
        })
    });
    uses.collect()
}

fn counts(row: &Row) -> anyhow::Result<Counts> {
    let [recognitions, syntheses, cpa_results] = COUNTERS.map(|column| row.try_get(column));
    Ok([recognitions?, syntheses?, cpa_results?])
}

fn parse_kind(text: &str) -> SetKind {
    if text == "backup" { SetKind::Backup } else { SetKind::Production }
}
