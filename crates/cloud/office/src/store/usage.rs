//! The usage that clusters have reported: totals, days and months of each series, and the use of backup
//! sets. The table `rehearsals` lists the series that are excluded from billing.
//!
//! Lists get the rows of a cluster as one text, because sqlx needs several times as long for a row
//! as the database. They stream, so their memory doesn't grow with the number of clusters.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use futures::TryStreamExt as _;
use leasehold_types::entitlement::{Date, SetKind};
use leasehold_types::exchange::{BackupUse, Report, ReportedDay, ReportedHolder, ReportedUse};
use leasehold_types::names::{ClusterId, FeatureId};
use sqlx::{AssertSqlSafe, Row as _};

use super::{
    Connection, Row, WriteTransaction, clusters, events, from_sql_integer, to_sql_integer,
};
use crate::billing::{Counts, SeriesUsage, plus};
use crate::calendar::{DAY_S, Month, day_of, now_s};
use crate::event::{AsText, Notice};

/// The billed usage of one feature in one kind of set, summed over the series of a cluster.
#[derive(Clone, Debug)]
pub struct UsageRow {
    /// Empty if this is the usage of all days, or if the day is not known.
    pub day: String,
    pub usage: ReportedUse,
    /// Burst use has rows of its own, of the kind `burst`. Its work counts as production.
    pub burst_seconds: u64,
    /// The sum of the daily peaks of all burst sets.
    pub burst_peak_sum: u64,
}

impl UsageRow {
    fn parse(text: &str) -> anyhow::Result<Self> {
        let mut fields = text.split(' ');
        let mut next = || fields.next().unwrap_or_default();
        let usage = ReportedUse {
            feature: next().parse()?,
            kind: parse_kind(next()),
            recognitions: next().parse()?,
            syntheses: next().parse()?,
            cpa_results: next().parse()?,
        };
        let [burst_seconds, burst_peak_sum] = [next().parse()?, next().parse()?];
        Ok(Self { usage, burst_seconds, burst_peak_sum, day: next().to_owned() })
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
        self.burst_seconds = operation(self.burst_seconds, other.burst_seconds);
        self.burst_peak_sum = operation(self.burst_peak_sum, other.burst_peak_sum);
    }
}

/// Which rows [`of_cluster`] returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UsageDetail {
    Totals,
    AllDays,
    DaysOf(Month),
}

/// Merges the counts of a report into the stored totals: by feature, by day, and by backup set.
///
/// The counts of a series are cumulative, so the merge takes the maximum and never the sum. That
/// makes it idempotent, and independent of the order in which reports arrive.
pub async fn merge(transaction: &mut WriteTransaction, report: &Report) -> anyhow::Result<()> {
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
            .bind(row.kind.in_totals().to_string())
            .bind(to_sql_integer(row.recognitions))
            .bind(to_sql_integer(row.syntheses))
            .bind(to_sql_integer(row.cpa_results));
            upsert.execute(&mut **transaction).await?;
        }
    }
    merge_days(transaction, report).await?;
    merge_holders(transaction, report).await?;
    super::set_usage::merge(transaction, report).await?;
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

async fn merge_holders(transaction: &mut WriteTransaction, report: &Report) -> anyhow::Result<()> {
    for holder in &report.holders {
        let upsert = sqlx::query(
            "INSERT INTO holders VALUES ($1, $2, $3, $4) \
             ON CONFLICT (cluster, node) DO UPDATE SET \
             silent_seconds = CASE WHEN holders.silent_seconds > $3 THEN holders.silent_seconds ELSE $3 END, \
             is_gone = CASE WHEN holders.is_gone > $4 THEN holders.is_gone ELSE $4 END",
        )
        .bind(report.cluster.to_string())
        .bind(holder.node.to_string())
        .bind(to_sql_integer(holder.silent_seconds))
        .bind(i64::from(holder.gone));
        upsert.execute(&mut **transaction).await?;
    }
    Ok(())
}

async fn merge_days(transaction: &mut WriteTransaction, report: &Report) -> anyhow::Result<()> {
    let mut months = BTreeSet::new();
    let latest_day = latest_day()?;
    for (series, ReportedDay { day, usage }) in report.days_by_series() {
        if let Some(day) = day.filter(|day| *day > latest_day) {
            // The totals have this usage, so the next statement bills it as without a day.
            let installation = clusters::get(transaction, report.cluster).await?.installation;
            let key = format!("usage_in_future/{}/{}", report.cluster, day.first_of_month());
            let notice = Notice::UsageInFuture { cluster: AsText(report.cluster), day };
            events::record_once(transaction, &key, Some(installation), &notice).await?;
            continue;
        }
        months.extend(day.and_then(Month::of).map(|month| (series, month)));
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
            .bind(row.kind.in_totals().to_string())
            .bind(to_sql_integer(row.recognitions))
            .bind(to_sql_integer(row.syntheses))
            .bind(to_sql_integer(row.cpa_results));
            upsert.execute(&mut **transaction).await?;
        }
    }
    for (series, month) in months {
        // See `months.sql`.
        let upsert = sqlx::query(
            "INSERT INTO months SELECT $3, cluster, series, feature, kind, \
             sum(recognitions), sum(syntheses), sum(cpa_results) FROM days \
             WHERE cluster = $1 AND series = $2 AND day BETWEEN $4 AND $5 \
             AND recognitions < 1e15 AND syntheses < 1e15 AND cpa_results < 1e15 \
             GROUP BY cluster, series, feature, kind \
             ON CONFLICT (month, cluster, series, feature, kind) DO UPDATE SET \
             recognitions = excluded.recognitions, syntheses = excluded.syntheses, \
             cpa_results = excluded.cpa_results",
        )
        .bind(report.cluster.to_string())
        .bind(series.to_string())
        .bind(month.to_string())
        .bind(month.first_day.to_string())
        .bind(month.last_day.to_string());
        upsert.execute(&mut **transaction).await?;
    }
    Ok(())
}

/// The latest day that it is now in any time zone.
pub(super) fn latest_day() -> anyhow::Result<Date> {
    day_of(now_s() + DAY_S)
}

/// Returns the billed usage of a cluster, sorted by day, feature and kind.
pub async fn of_cluster(
    connection: &mut Connection,
    cluster: ClusterId,
    detail: UsageDetail,
) -> anyhow::Result<Vec<UsageRow>> {
    let query = sqlx::query(AssertSqlSafe(format!("{} WHERE id = $1", select_usage(detail))));
    usage_from_row(&query.bind(cluster.to_string()).fetch_one(connection).await?, detail)
}

/// Calls `visit` with the result of [`of_cluster`] for all clusters, sorted by their ids.
pub(crate) async fn for_each_cluster(
    connection: &mut Connection,
    detail: UsageDetail,
    mut visit: impl FnMut(ClusterId, Vec<UsageRow>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let query = sqlx::query(AssertSqlSafe(format!("{} ORDER BY id", select_usage(detail))));
    let mut rows = query.fetch(connection);
    while let Some(row) = rows.try_next().await? {
        visit(row.try_get::<&str, _>("id")?.parse()?, usage_from_row(&row, detail)?)?;
    }
    Ok(())
}

fn select_usage(detail: UsageDetail) -> String {
    const IS_BILLED: &str = "cluster = clusters.id AND (cluster, series) NOT IN (SELECT cluster, series FROM rehearsals)";
    let as_text = |cells: &str, source: &str| {
        format!("(SELECT coalesce(string_agg(concat_ws(' ', {cells}), ';'), '') FROM {source})")
    };
    let work = |day: &str, source: &str| {
        let cells = format!("feature, kind, recognitions, syntheses, cpa_results, 0, 0, {day}");
        as_text(&cells, &format!("{source} {IS_BILLED}"))
    };
    let (first_day, last_day) = match detail {
        UsageDetail::DaysOf(month) => (month.first_day.to_string(), month.last_day.to_string()),
        UsageDetail::Totals | UsageDetail::AllDays => ("0".to_owned(), "9999-12-31".to_owned()),
    };
    let in_range = format!("BETWEEN '{first_day}' AND '{last_day}' AND");
    let totals = work("''", "usage WHERE");
    let days = work("day", &format!("days WHERE day {in_range}"));
    let columns = match detail {
        UsageDetail::Totals => format!("{totals} AS listed"),
        UsageDetail::AllDays => format!("{days} AS listed, {totals} AS totals"),
        UsageDetail::DaysOf(_) => format!("{days} AS listed"),
    };
    // A restore begins a new series within a day, and that day has one peak.
    let burst = as_text(
        &format!(
            "feature, 'burst', 0, 0, 0, seconds, peak, {}",
            if detail == UsageDetail::Totals { "''" } else { "first_day" }
        ),
        &format!(
            "(SELECT feature, first_day, sum(burst_seconds) AS seconds, max(burst_peak) AS peak \
             FROM set_usage WHERE burst_seconds BETWEEN 1 AND 1e15 AND first_day {in_range} {IS_BILLED} \
             GROUP BY name, feature, first_day) AS of_day"
        ),
    );
    format!("SELECT id, {columns}, {burst} AS burst FROM clusters")
}

fn usage_from_row(row: &Row, detail: UsageDetail) -> anyhow::Result<Vec<UsageRow>> {
    let rows = sum_over_series(&[row.try_get("listed")?, row.try_get("burst")?])?;
    if detail != UsageDetail::AllDays {
        return Ok(rows);
    }
    // The unknown day gets all that the known days lack, so that the days add up to the totals.
    let totals = sum_over_series(&[row.try_get("totals")?])?;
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

fn sum_over_series(texts: &[&str]) -> anyhow::Result<Vec<UsageRow>> {
    let rows = texts.iter().flat_map(|text| text.split_terminator(';'));
    let mut rows = rows.map(UsageRow::parse).collect::<anyhow::Result<Vec<_>>>()?;
    rows.sort_by(|one, other| one.key().cmp(&other.key()));
    rows.dedup_by(|row, sum| {
        let is_same = row.key() == sum.key();
        if is_same {
            sum.combine(row, u64::saturating_add);
        }
        is_same
    });
    Ok(rows)
}

/// Returns what the statement of `month` needs to know, by the id of the cluster.
pub(crate) async fn for_statement(
    connection: &mut Connection,
    month: Month,
) -> anyhow::Result<BTreeMap<String, Vec<SeriesUsage>>> {
    let query = sqlx::query_as("SELECT cluster, series FROM rehearsals");
    let rehearsals: BTreeSet<(String, String)> =
        query.fetch_all(&mut *connection).await?.into_iter().collect();
    // A total has the empty month. Releases before 0.4 have stored months of the future.
    let query = sqlx::query(
        "SELECT '' AS month, usage.* FROM usage UNION ALL SELECT * FROM months \
         WHERE month BETWEEN $1 AND $2",
    );
    let month = month.to_string();
    let mut rows = query.bind(&month).bind(latest_day()?.to_string()).fetch(connection);
    let mut parts = BTreeMap::<[String; 4], [Counts; 3]>::new();
    while let Some(row) = rows.try_next().await? {
        let key = [
            row.try_get("cluster")?,
            row.try_get("series")?,
            row.try_get("feature")?,
            row.try_get("kind")?,
        ];
        let [total, in_month, after_month] = parts.entry(key).or_default();
        let sum = match row.try_get("month")? {
            "" => total,
            own if own == month => in_month,
            _ => after_month,
        };
        *sum = plus(
            *sum,
            [row.try_get("recognitions")?, row.try_get("syntheses")?, row.try_get("cpa_results")?],
        );
    }
    let mut by_cluster = BTreeMap::<_, Vec<_>>::new();
    for ([cluster, series, feature, kind], [total, in_month, after_month]) in parts {
        let (feature, kind) = (feature.parse()?, parse_kind(&kind));
        let is_rehearsal = rehearsals.contains(&(cluster.clone(), series));
        by_cluster.entry(cluster).or_default().push(SeriesUsage {
            is_rehearsal,
            feature,
            kind,
            total,
            in_month,
            after_month,
        });
    }
    Ok(by_cluster)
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

pub(crate) async fn of_holders(
    connection: &mut Connection,
    cluster: ClusterId,
) -> anyhow::Result<Vec<ReportedHolder>> {
    let query = sqlx::query("SELECT * FROM holders WHERE cluster = $1 ORDER BY length(node), node");
    let rows = query.bind(cluster.to_string()).fetch_all(connection).await?;
    let holders = rows.iter().map(|row| {
        Ok(ReportedHolder {
            node: row.try_get::<&str, _>("node")?.parse()?,
            silent_seconds: from_sql_integer(row.try_get("silent_seconds")?),
            gone: row.try_get::<i64, _>("is_gone")? != 0,
        })
    });
    holders.collect()
}

pub(super) fn parse_kind(text: &str) -> SetKind {
    match text {
        "backup" => SetKind::Backup,
        "burst" => SetKind::Burst,
        _ => SetKind::Production,
    }
}
