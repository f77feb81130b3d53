//! The usage that clusters have reported by license set. As in [`super::usage`], the higher of two numbers wins.

use std::collections::BTreeMap;

use futures::TryStreamExt as _;
use leasehold_types::exchange::{NamedPool, Report, ReportedSetUse};
use sqlx::{AssertSqlSafe, Row as _};

use super::usage::{latest_day, parse_kind};
use super::{Connection, WriteTransaction, to_sql_integer};
use crate::billing::by_set::{PeriodUsage, StoredAmounts, UsageByPool};
use crate::calendar::Month;

/// In the order of [`StoredAmounts`].
const COLUMNS: [&str; 5] =
    ["recognitions", "syntheses", "cpa_results", "burst_seconds", "burst_peak"];

pub(super) async fn merge(
    transaction: &mut WriteTransaction,
    report: &Report,
) -> anyhow::Result<()> {
    let higher = COLUMNS.map(|column| {
        format!(
            "{column} = CASE WHEN set_usage.{column} > excluded.{column} \
             THEN set_usage.{column} ELSE excluded.{column} END"
        )
    });
    let sql = format!(
        "INSERT INTO set_usage VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11) \
         ON CONFLICT (cluster, name, kind, feature, first_day, series) DO UPDATE SET {}",
        higher.join(", ")
    );
    for ReportedSetUse { series, from, pool, counts } in &report.sets {
        let upsert = sqlx::query(AssertSqlSafe(sql.as_str()))
            .bind(report.cluster.to_string())
            .bind(pool.set.as_str())
            .bind(pool.kind.to_string())
            .bind(pool.feature.as_str())
            .bind(from.map(|day| day.to_string()).unwrap_or_default())
            .bind(series.to_string())
            .bind(to_sql_integer(counts.recognitions))
            .bind(to_sql_integer(counts.syntheses))
            .bind(to_sql_integer(counts.cpa_results))
            .bind(to_sql_integer(counts.burst_seconds))
            .bind(to_sql_integer(counts.burst_peak));
        upsert.execute(&mut **transaction).await?;
    }
    Ok(())
}

/// Returns the usage up to the end of `month`, by the id of the cluster. A day in the future counts as not known.
pub(crate) async fn for_statement(
    connection: &mut Connection,
    month: Month,
) -> anyhow::Result<BTreeMap<String, UsageByPool>> {
    // A restore begins a new series within a day, and that day has one peak. Floats are exact up to 9e15, and can't overflow.
    let of_day = COLUMNS.map(|column| {
        format!(
            "{}(CAST({column} AS DOUBLE PRECISION)) AS {column}",
            if column == "burst_peak" { "max" } else { "sum" }
        )
    });
    let sql = format!(
        "SELECT cluster, name, kind, feature, is_rehearsal, \
         CASE WHEN first_day BETWEEN $1 AND $2 THEN first_day ELSE '' END AS day_in_month, {} \
         FROM (SELECT cluster, name, kind, feature, first_day, \
         CASE WHEN (cluster, series) IN (SELECT cluster, series FROM rehearsals) THEN 1 ELSE 0 END \
         AS is_rehearsal, {} FROM set_usage WHERE first_day <= $2 OR first_day > $3 \
         GROUP BY 1, 2, 3, 4, 5, 6) AS of_day GROUP BY 1, 2, 3, 4, 5, 6",
        COLUMNS.map(|column| format!("sum({column}) AS {column}")).join(", "),
        of_day.join(", ")
    );
    let query = sqlx::query(AssertSqlSafe(sql))
        .bind(month.first_day.to_string())
        .bind(month.last_day.to_string())
        .bind(latest_day()?.to_string());
    let mut rows = query.fetch(connection);
    let mut by_cluster = BTreeMap::<String, UsageByPool>::new();
    while let Some(row) = rows.try_next().await? {
        let pool = NamedPool {
            set: row.try_get::<&str, _>("name")?.parse()?,
            kind: parse_kind(row.try_get("kind")?),
            feature: row.try_get::<&str, _>("feature")?.parse()?,
        };
        let mut amounts = StoredAmounts::default();
        #[allow(
            clippy::cast_possible_truncation,
            reason = "a sum of whole numbers, and the cast saturates"
        )]
        for (amount, column) in amounts.iter_mut().zip(COLUMNS) {
            *amount = row.try_get::<f64, _>(column)? as i64;
        }
        let usage = PeriodUsage {
            day_in_month: row.try_get::<&str, _>("day_in_month")?.parse().ok(),
            is_rehearsal: row.try_get::<i64, _>("is_rehearsal")? != 0,
            amounts: amounts.into(),
        };
        by_cluster.entry(row.try_get("cluster")?).or_default().entry(pool).or_default().push(usage);
    }
    Ok(by_cluster)
}
