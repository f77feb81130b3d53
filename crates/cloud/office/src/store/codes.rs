//! Activation codes: one-time secrets with which a cluster enrolls for an installation. The
//! database stores only their digests.
//!
//! An installation has at most one valid ordinary code, and one valid *spare code*. A spare code
//! doesn't expire, so that a customer can replace a lost cluster without the vendor's staff.

use jiff::Timestamp;
use leasehold_types::exchange::ActivationCode;
use leasehold_types::names::ClusterId;
use serde::Serialize;
use sqlx::Row as _;

use super::{Connection, Row, WriteTransaction, events};
use crate::calendar::{DAY_S, now_s, timestamp};
use crate::event::{Activity, CodeRefusal};

pub const DEFAULT_VALID_DAYS: u16 = 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CodeKind {
    Ordinary { valid_days: u16 },
    Spare,
}

#[derive(Clone, Debug, Serialize)]
pub struct CodeRecord {
    #[serde(skip)]
    pub installation: i64,
    #[serde(rename = "spare")]
    pub is_spare: bool,
    /// `None` if the code is from release 0.2.0 or earlier.
    pub made_at: Option<Timestamp>,
    pub expires_at: Option<Timestamp>,
    /// `None` while the code is valid.
    #[serde(skip)]
    pub(crate) refusal: Option<CodeRefusal>,
}

/// Stores a code, and voids the installation's earlier codes of this kind. So the staff can revoke a
/// leaked code by making a new one.
pub(crate) async fn add(
    transaction: &mut WriteTransaction,
    installation: i64,
    kind: CodeKind,
    code: &ActivationCode,
) -> anyhow::Result<()> {
    let (spare, expires_at) = match kind {
        CodeKind::Ordinary { valid_days } => (false, now_s() + i64::from(valid_days) * DAY_S),
        CodeKind::Spare => (true, i64::MAX),
    };
    let void =
        sqlx::query("UPDATE codes SET is_void = 1 WHERE installation = $1 AND is_spare = $2");
    void.bind(installation).bind(i64::from(spare)).execute(&mut **transaction).await?;
    let insert = sqlx::query(
        "INSERT INTO codes (digest, installation, expires_at, made_at, is_spare) \
         VALUES ($1, $2, $3, $4, $5)",
    )
    .bind(hex::encode(code.digest()))
    .bind(installation)
    .bind(expires_at)
    .bind(now_s())
    .bind(i64::from(spare));
    insert.execute(&mut **transaction).await?;
    events::record(transaction, Some(installation), &Activity::CodeMade { spare }).await
}

/// How many codes of one kind an installation has ever had.
pub(crate) async fn count(
    connection: &mut Connection,
    installation: i64,
    is_spare: bool,
) -> anyhow::Result<i64> {
    let query =
        sqlx::query_scalar("SELECT count(*) FROM codes WHERE installation = $1 AND is_spare = $2");
    Ok(query.bind(installation).bind(i64::from(is_spare)).fetch_one(connection).await?)
}

pub async fn find(
    connection: &mut Connection,
    code: &ActivationCode,
) -> anyhow::Result<Option<CodeRecord>> {
    let query =
        sqlx::query("SELECT * FROM codes WHERE digest = $1").bind(hex::encode(code.digest()));
    query.fetch_optional(connection).await?.as_ref().map(code_from_row).transpose()
}

/// Returns the codes with which a cluster can enroll for an installation today.
pub async fn valid(
    connection: &mut Connection,
    installation: i64,
) -> anyhow::Result<Vec<CodeRecord>> {
    let query = sqlx::query("SELECT * FROM codes WHERE installation = $1 ORDER BY is_spare");
    let rows = query.bind(installation).fetch_all(connection).await?;
    let mut codes = rows.iter().map(code_from_row).collect::<anyhow::Result<Vec<_>>>()?;
    codes.retain(|code| code.refusal.is_none());
    Ok(codes)
}

pub(crate) async fn mark_used(
    transaction: &mut WriteTransaction,
    code: &ActivationCode,
    cluster: ClusterId,
) -> anyhow::Result<()> {
    let update = sqlx::query("UPDATE codes SET used_by = $2 WHERE digest = $1");
    update
        .bind(hex::encode(code.digest()))
        .bind(cluster.to_string())
        .execute(&mut **transaction)
        .await?;
    Ok(())
}

/// Voids all valid codes except spare codes, and returns their installations.
pub(super) async fn void_ordinary(transaction: &mut WriteTransaction) -> anyhow::Result<Vec<i64>> {
    let update = sqlx::query_scalar(
        "UPDATE codes SET is_void = 1 \
         WHERE used_by IS NULL AND is_void = 0 AND is_spare = 0 AND expires_at >= $1 \
         RETURNING installation",
    );
    Ok(update.bind(now_s()).fetch_all(&mut **transaction).await?)
}

/// Voids all unused codes of an installation, including the spare one.
pub(crate) async fn void_all(
    transaction: &mut WriteTransaction,
    installation: i64,
) -> anyhow::Result<()> {
    let update =
        sqlx::query("UPDATE codes SET is_void = 1 WHERE used_by IS NULL AND installation = $1");
    update.bind(installation).execute(&mut **transaction).await?;
    Ok(())
}

fn code_from_row(row: &Row) -> anyhow::Result<CodeRecord> {
    let is_spare = row.try_get::<i64, _>("is_spare")? != 0;
    let expires_at: i64 = row.try_get("expires_at")?;
    let refusal = if row.try_get::<Option<String>, _>("used_by")?.is_some() {
        Some(CodeRefusal::Used)
    } else if row.try_get::<i64, _>("is_void")? != 0 {
        Some(CodeRefusal::Void)
    } else {
        (expires_at < now_s()).then_some(CodeRefusal::Expired)
    };
    Ok(CodeRecord {
        installation: row.try_get("installation")?,
        is_spare,
        made_at: row.try_get::<Option<i64>, _>("made_at")?.map(timestamp),
        expires_at: (!is_spare).then(|| timestamp(expires_at)),
        refusal,
    })
}
