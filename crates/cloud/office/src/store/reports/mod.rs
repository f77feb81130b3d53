//! The archive of reports. Each report is kept for good with its reply, because reports are the bill.
//!
//! Both are compressed. Releases up to 0.5.0 stored them as they are. To convert those rows in the
//! migration would delay the start for minutes, so each new report converts some of them.

#[cfg(test)]
mod tests;

use anyhow::anyhow;
use futures::TryStreamExt as _;
use leasehold_types::exchange::{Report, ReportDigest};
use leasehold_types::names::ClusterId;
use miniz_oxide::deflate::compress_to_vec_zlib;
use miniz_oxide::inflate::decompress_to_vec_zlib;
use sqlx::Row as _;

use super::{Connection, Row, WriteTransaction, to_sql_integer};
use crate::calendar::now_s;

/// Bounds the stored reports that one new report makes the server read.
const ATTACHMENT_SEARCH_BYTES_MAX: usize = 32 << 20;
/// The default of zlib.
const COMPRESSION_LEVEL: u8 = 6;
/// With this many for each new report, the reports of a year are compressed within a month.
const CONVERSIONS_PER_REPORT: i64 = 12;

/// Stores a report and its reply, without the activation code, which is a secret.
pub(crate) async fn store(
    transaction: &mut WriteTransaction,
    report: &Report,
    digest: ReportDigest,
    reply: &[u8],
) -> anyhow::Result<()> {
    let body = Report { code: None, ..report.clone() }.payload();
    let insert = sqlx::query(
        "INSERT INTO reports (cluster, series, seq, digest, body, reply, received_at, is_compressed) \
         VALUES ($1, $2, $3, $4, $5, $6, $7, 1)",
    )
    .bind(report.cluster.to_string())
    .bind(report.series.to_string())
    .bind(to_sql_integer(report.seq))
    .bind(digest.to_string())
    .bind(compress(&body))
    .bind(compress(reply))
    .bind(now_s());
    insert.execute(&mut **transaction).await?;
    compress_older_reports(transaction).await
}

/// Returns the stored reply, if exactly this report was received before.
pub(crate) async fn stored_reply(
    connection: &mut Connection,
    report: &Report,
    digest: ReportDigest,
) -> anyhow::Result<Option<Vec<u8>>> {
    let row = sqlx::query(
        "SELECT reply, is_compressed FROM reports \
         WHERE cluster = $1 AND series = $2 AND seq = $3 AND digest = $4",
    )
    .bind(report.cluster.to_string())
    .bind(report.series.to_string())
    .bind(to_sql_integer(report.seq))
    .bind(digest.to_string());
    row.fetch_optional(connection).await?.map(|row| content(&row, "reply")).transpose()
}

/// Whether the next stored report has replaced this one. A cluster replaces a report by a shorter
/// one if a proxy rejects it as too large. For example, `seq` 10 with `replaces` 2 replaces the
/// reports 8 and 9.
pub(crate) async fn was_replaced(
    connection: &mut Connection,
    report: &Report,
) -> anyhow::Result<bool> {
    let query = sqlx::query(
        "SELECT body, is_compressed FROM reports WHERE cluster = $1 AND series = $2 AND seq > $3 \
         ORDER BY seq LIMIT 1",
    )
    .bind(report.cluster.to_string())
    .bind(report.series.to_string())
    .bind(to_sql_integer(report.seq));
    let Some(row) = query.fetch_optional(connection).await? else { return Ok(false) };
    let next = Report::decode_payload(&content(&row, "body")?)?;
    Ok(next.seq.saturating_sub(next.replaces) <= report.seq)
}

/// Returns the envelope of the entitlement that a new report contains, or whose last part it has.
pub(crate) async fn attached_entitlement(
    connection: &mut Connection,
    report: &Report,
) -> anyhow::Result<Option<String>> {
    let mut previous = Vec::new();
    if report.entitlement_part.as_ref().is_some_and(|part| part.is_last) {
        let query = sqlx::query(
            "SELECT body, is_compressed FROM reports WHERE cluster = $1 AND series = $2 \
             ORDER BY seq DESC",
        );
        let query = query.bind(report.cluster.to_string()).bind(report.series.to_string());
        let mut rows = query.fetch(connection);
        let mut read_bytes = 0;
        while read_bytes < ATTACHMENT_SEARCH_BYTES_MAX
            && let Some(row) = rows.try_next().await?
        {
            let body = content(&row, "body")?;
            read_bytes += body.len();
            let earlier = Report::decode_payload(&body)?;
            let is_first = earlier.entitlement_part.as_ref().is_some_and(|part| part.offset == 0);
            previous.push(earlier);
            if is_first {
                break;
            }
        }
    }
    Ok(report.whole_entitlement(previous))
}

pub(crate) async fn newest(
    connection: &mut Connection,
    cluster: ClusterId,
) -> anyhow::Result<Option<Report>> {
    let query = sqlx::query(
        "SELECT body, is_compressed FROM reports WHERE cluster = $1 \
         ORDER BY received_at DESC, seq DESC LIMIT 1",
    );
    let row = query.bind(cluster.to_string()).fetch_optional(connection).await?;
    row.map(|row| Ok(Report::decode_payload(&content(&row, "body")?)?)).transpose()
}

/// Calls `visit` with the body of each report of a cluster, the newest last.
pub(crate) async fn for_each(
    connection: &mut Connection,
    cluster: ClusterId,
    mut visit: impl FnMut(&[u8]) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let query = sqlx::query(
        "SELECT body, is_compressed FROM reports WHERE cluster = $1 ORDER BY received_at, seq",
    );
    let mut rows = query.bind(cluster.to_string()).fetch(connection);
    while let Some(row) = rows.try_next().await? {
        visit(&content(&row, "body")?)?;
    }
    Ok(())
}

async fn compress_older_reports(transaction: &mut WriteTransaction) -> anyhow::Result<()> {
    let query = sqlx::query(
        "SELECT cluster, series, seq, digest, body, reply FROM reports WHERE is_compressed = 0 \
         ORDER BY received_at LIMIT $1",
    );
    for row in query.bind(CONVERSIONS_PER_REPORT).fetch_all(&mut **transaction).await? {
        let update = sqlx::query(
            "UPDATE reports SET body = $5, reply = $6, is_compressed = 1 \
             WHERE cluster = $1 AND series = $2 AND seq = $3 AND digest = $4",
        )
        .bind(row.try_get::<String, _>("cluster")?)
        .bind(row.try_get::<String, _>("series")?)
        .bind(row.try_get::<i64, _>("seq")?)
        .bind(row.try_get::<String, _>("digest")?)
        .bind(compress(row.try_get("body")?))
        .bind(compress(row.try_get("reply")?));
        update.execute(&mut **transaction).await?;
    }
    Ok(())
}

fn compress(bytes: &[u8]) -> Vec<u8> {
    compress_to_vec_zlib(bytes, COMPRESSION_LEVEL)
}

/// The original bytes of a row's `body` or `reply`.
fn content(row: &Row, column: &str) -> anyhow::Result<Vec<u8>> {
    let stored: Vec<u8> = row.try_get(column)?;
    if row.try_get::<i64, _>("is_compressed")? == 0 {
        return Ok(stored);
    }
    decompress_to_vec_zlib(&stored)
        .map_err(|error| anyhow!("the {column} of a stored report is damaged: {error}"))
}
