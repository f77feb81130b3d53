//! The table `events`: the audit trail, and the queue of the event command (a transactional outbox).
//!
//! An event is written in the transaction of its change. Its *key* is unique. If several servers
//! notice the same thing, they derive the same key, and only one insert succeeds.

use jiff::Timestamp;
use serde::Serialize;
use serde_json::Value;
use sqlx::{AssertSqlSafe, Row as _};

use super::{Connection, Row, WriteTransaction};
use crate::calendar::{now_s, timestamp};
use crate::event::Event;
use crate::keys;

/// A stored event, as `event list --json` prints it and the event command gets it.
#[derive(Clone, Debug, Serialize)]
pub struct EventRecord {
    pub number: i64,
    pub key: String,
    pub time: Timestamp,
    pub actor: String,
    pub kind: String,
    #[serde(rename = "notice")]
    pub is_notice: bool,
    pub installation: Option<i64>,
    pub customer: Option<String>,
    pub contact: Option<String>,
    pub summary: String,
    pub details: Value,
    /// Repeated refusals of one day share an event.
    pub occurrences: i64,
    #[serde(rename = "delivered")]
    pub(crate) is_delivered: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct EventFilter {
    pub installation: Option<i64>,
    pub only_notices: bool,
    /// The first events with a higher number than this. `None` selects the newest events.
    pub after: Option<i64>,
}

const SELECT_EVENTS: &str = "SELECT events.*, customers.name, customers.contact FROM events \
     LEFT JOIN installations ON installations.id = events.installation \
     LEFT JOIN customers ON customers.id = installations.customer";

/// Records a change. Its key is random, because numbers repeat after a restore.
pub(crate) async fn record(
    transaction: &mut WriteTransaction,
    installation: Option<i64>,
    event: &impl Event,
) -> anyhow::Result<()> {
    let key = hex::encode(&keys::random_bytes()?[..16]);
    record_once(transaction, &key, installation, event).await.map(drop)
}

/// Records an event unless one with this key exists. Returns whether it is new.
pub(crate) async fn record_once<E: Event>(
    transaction: &mut WriteTransaction,
    key: &str,
    installation: Option<i64>,
    event: &E,
) -> anyhow::Result<bool> {
    let tagged = serde_json::to_value(event)?;
    let insert = sqlx::query(
        "INSERT INTO events (key, happened_at, actor, kind, is_notice, installation, summary, \
         details, occurrences, due_at) VALUES ($1, $2, $3, $4, $5, $6, $7, $8, 1, 0) \
         ON CONFLICT DO NOTHING",
    )
    .bind(key)
    .bind(now_s())
    .bind(transaction.actor.clone())
    .bind(tagged["kind"].as_str())
    .bind(i64::from(E::IS_NOTICE))
    .bind(installation)
    .bind(event.to_string())
    .bind(tagged["details"].to_string());
    let is_new = insert.execute(&mut **transaction).await?.rows_affected() > 0;
    transaction.summaries.extend(is_new.then(|| event.to_string()));
    if is_new && E::IS_NOTICE {
        tracing::warn!(installation, "{event}");
    }
    Ok(is_new)
}

/// Records an event, or counts another occurrence of the one with this key.
pub(crate) async fn record_or_count(
    transaction: &mut WriteTransaction,
    key: &str,
    installation: Option<i64>,
    event: &impl Event,
) -> anyhow::Result<()> {
    if !record_once(transaction, key, installation, event).await? {
        let update = sqlx::query("UPDATE events SET occurrences = occurrences + 1 WHERE key = $1");
        update.bind(key).execute(&mut **transaction).await?;
    }
    Ok(())
}

/// Whether this has happened before. So a repeated removal differs from a mistyped name.
pub(crate) async fn has_happened(
    connection: &mut Connection,
    event: &impl Event,
) -> anyhow::Result<bool> {
    let tagged = serde_json::to_value(event)?;
    let query = sqlx::query("SELECT number FROM events WHERE kind = $1 AND details = $2 LIMIT 1");
    let query = query.bind(tagged["kind"].as_str()).bind(tagged["details"].to_string());
    Ok(query.fetch_optional(connection).await?.is_some())
}

pub(crate) async fn find(
    connection: &mut Connection,
    key: &str,
) -> anyhow::Result<Option<EventRecord>> {
    let query = sqlx::query(AssertSqlSafe(format!("{SELECT_EVENTS} WHERE key = $1"))).bind(key);
    query.fetch_optional(connection).await?.as_ref().map(event_from_row).transpose()
}

/// Replaces the random key of the transaction's last event, if it has recorded any. That event has
/// the highest number, because the transaction holds the write lock.
pub(crate) async fn set_last_key(
    transaction: &mut WriteTransaction,
    key: &str,
) -> anyhow::Result<()> {
    if !transaction.summaries.is_empty() {
        let update = sqlx::query(
            "UPDATE events SET key = $1 WHERE number = (SELECT max(number) FROM events)",
        );
        update.bind(key).execute(&mut **transaction).await?;
    }
    Ok(())
}

pub async fn exists(connection: &mut Connection, key: &str) -> anyhow::Result<bool> {
    let query = sqlx::query("SELECT number FROM events WHERE key = $1").bind(key);
    Ok(query.fetch_optional(connection).await?.is_some())
}

/// Returns at most `limit` events, the oldest first.
pub async fn list(
    connection: &mut Connection,
    filter: EventFilter,
    limit: i64,
) -> anyhow::Result<Vec<EventRecord>> {
    let of_installation =
        filter.installation.map(|id| format!("AND installation = {id}")).unwrap_or_default();
    let direction = if filter.after.is_some() { "ASC" } else { "DESC" };
    let query = sqlx::query(AssertSqlSafe(format!(
        "{SELECT_EVENTS} WHERE number > $1 AND is_notice >= $2 {of_installation} \
         ORDER BY number {direction} LIMIT $3"
    )))
    .bind(filter.after.unwrap_or(0))
    .bind(i64::from(filter.only_notices))
    .bind(limit);
    let rows = query.fetch_all(connection).await?;
    let mut events = rows.iter().map(event_from_row).collect::<anyhow::Result<Vec<_>>>()?;
    events.sort_by_key(|event| event.number);
    Ok(events)
}

/// Returns the next event to deliver. New events come before retries.
pub(crate) async fn next_due(connection: &mut Connection) -> anyhow::Result<Option<EventRecord>> {
    let sql = format!("{SELECT_EVENTS} WHERE due_at <= $1 ORDER BY due_at, number LIMIT 1");
    let row = sqlx::query(AssertSqlSafe(sql)).bind(now_s()).fetch_optional(connection).await?;
    row.as_ref().map(event_from_row).transpose()
}

/// Keeps other servers from delivering an event for `duration_s`. Returns false if another server
/// has claimed or delivered it first.
pub(crate) async fn try_claim(
    transaction: &mut WriteTransaction,
    number: i64,
    duration_s: i64,
) -> anyhow::Result<bool> {
    let now = now_s();
    let update = sqlx::query("UPDATE events SET due_at = $3 WHERE number = $1 AND due_at <= $2");
    let update = update.bind(number).bind(now).bind(now + duration_s);
    Ok(update.execute(&mut **transaction).await?.rows_affected() > 0)
}

pub(crate) async fn mark_delivered(
    transaction: &mut WriteTransaction,
    number: i64,
) -> anyhow::Result<()> {
    let update = sqlx::query("UPDATE events SET due_at = NULL WHERE number = $1").bind(number);
    update.execute(&mut **transaction).await?;
    Ok(())
}

pub async fn count_undelivered(connection: &mut Connection) -> anyhow::Result<i64> {
    let query = sqlx::query_scalar("SELECT count(*) FROM events WHERE due_at IS NOT NULL");
    Ok(query.fetch_one(connection).await?)
}

fn event_from_row(row: &Row) -> anyhow::Result<EventRecord> {
    Ok(EventRecord {
        number: row.try_get("number")?,
        key: row.try_get("key")?,
        time: timestamp(row.try_get("happened_at")?),
        actor: row.try_get("actor")?,
        kind: row.try_get("kind")?,
        is_notice: row.try_get::<i64, _>("is_notice")? != 0,
        installation: row.try_get("installation")?,
        customer: row.try_get("name")?,
        contact: row.try_get("contact")?,
        summary: row.try_get("summary")?,
        details: serde_json::from_str(row.try_get("details")?)?,
        occurrences: row.try_get("occurrences")?,
        is_delivered: row.try_get::<Option<i64>, _>("due_at")?.is_none(),
    })
}
