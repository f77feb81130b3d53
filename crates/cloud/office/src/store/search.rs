//! The lists of the pages: search results, events, and what needs attention. Each query filters and
//! pages in SQL, and returns the names that a row shows.

use std::collections::BTreeSet;

use leasehold_types::entitlement::{Date, LicenseSet};
use sqlx::{AssertSqlSafe, Row as _};

use super::clusters::VIA_FILE;
use super::{Connection, Row, names};
use crate::calendar::{DAY_S, now_s};
use crate::notices::silence::LAST_NOTICE_DAYS;
use crate::text::{join, search_key};

/// Several lists of this length fit on a page.
pub const PAGE_ROWS: usize = 25;

/// One page of a list that is sorted for people, and so has no stable key for [`crate::paging`].
pub struct OffsetPage<T> {
    pub rows: Vec<T>,
    /// The offset of the next page, if there is one.
    pub next: Option<i64>,
}

/// Whom a row is about.
#[derive(Clone)]
pub struct InstallationLabel {
    pub id: i64,
    pub name: String,
    pub customer: String,
}

pub struct SearchHit {
    pub customer_id: i64,
    pub customer: String,
    /// `None` if the customer has no installation.
    pub installation: Option<InstallationLabel>,
    pub cluster: Option<String>,
    pub legacy: Option<String>,
}

pub struct ListedEvent {
    pub installation: Option<InstallationLabel>,
    pub happened_at: i64,
    pub actor: String,
    pub summary: String,
    pub is_notice: bool,
}

#[derive(Clone, Copy)]
pub enum EventScope {
    All,
    Installation(i64),
    /// Refused codes and replaced clusters, from this Unix time on.
    EnrollmentNoticesSince(i64),
    /// Failovers of the database, from this Unix time on.
    FailoversSince(i64),
    /// The codes that such failovers have made void, unless they were replaced.
    VoidedCodesSince(i64),
}

pub struct LateCluster {
    pub installation: InstallationLabel,
    pub contact: String,
    pub silent_days: i64,
    pub left_days: i64,
}

pub struct RaisedFlag {
    pub installation: InstallationLabel,
    pub flag: String,
    pub first_at: i64,
}

/// An installation in which a set ends on `last_day`, and all of its sets.
pub struct ContractEnd {
    pub installation: InstallationLabel,
    pub last_day: Date,
    pub sets: Vec<LicenseSet>,
}

const LABEL: &str = "installations.id AS label_id, installations.name AS label_name, \
     customers.name AS label_customer";
const JOIN_LABEL: &str = "LEFT JOIN installations ON installations.id = installation \
     LEFT JOIN customers ON customers.id = installations.customer";
/// The expression of the index `sets_by_end`.
const CONTRACT_END: &str = "(json(terms) ->> 'contract_end')";
/// A shorter text, such as an installation's number, would match cluster ids by chance.
const CLUSTER_PREFIX_MIN: usize = 6;

/// Finds a part of a customer's name, the start of a cluster id, or a whole external id, installation
/// number, legacy reference or order reference. Exact matches come first.
pub async fn find(
    connection: &mut Connection,
    text: &str,
    offset: i64,
) -> anyhow::Result<OffsetPage<SearchHit>> {
    if text.is_empty() {
        return fetch_page(connection, select_hits("ORDER BY"), &[], offset, hit_from_row).await;
    }
    let Condition { matches, exact, values } = condition(connection, text).await?;
    let sql =
        select_hits(&format!("WHERE {matches} ORDER BY CASE WHEN {exact} THEN 0 ELSE 1 END,"));
    fetch_page(connection, sql, &values, offset, hit_from_row).await
}

/// The names of the customers on all pages of [`find`].
pub(crate) async fn customer_names(
    connection: &mut Connection,
    text: &str,
) -> anyhow::Result<BTreeSet<String>> {
    let Condition { matches, values, .. } = condition(connection, text).await?;
    let mut query = sqlx::query_scalar(AssertSqlSafe(format!(
        "SELECT DISTINCT customers.name FROM customers \
         LEFT JOIN installations ON installations.customer = customers.id WHERE {matches}"
    )));
    for value in values {
        query = query.bind(value);
    }
    Ok(query.fetch_all(connection).await?.into_iter().collect())
}

/// A search in SQL, and the values of its parameters.
struct Condition {
    matches: String,
    exact: String,
    values: Vec<String>,
}

async fn condition(connection: &mut Connection, text: &str) -> anyhow::Result<Condition> {
    let number: i64 = text.parse().unwrap_or(0);
    let mut values = vec![text.to_owned()];
    values.extend(names::references_like(connection, text).await?);
    let references = join((1..=values.len()).map(|index| format!("${index}")));
    let mut exact = format!(
        "installations.id = {number} OR external_id = $1 OR legacy = $1 \
         OR installations.id IN (SELECT installation FROM orders WHERE reference IN ({references}))"
    );
    if text.len() >= CLUSTER_PREFIX_MIN && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        exact += " OR installations.id IN \
                  (SELECT installation FROM clusters WHERE clusters.id LIKE lower($1) || '%')";
    }
    let part = search_key(text);
    let named = names::customers_where(connection, |name| search_key(name).contains(&part)).await?;
    // SQL has no empty list, and no customer has the number 0.
    let ids = join(named.iter().map(|(id, _)| *id).chain([0]));
    Ok(Condition { matches: format!("{exact} OR customers.id IN ({ids})"), exact, values })
}

pub async fn of_customer(
    connection: &mut Connection,
    customer: i64,
    offset: i64,
) -> anyhow::Result<OffsetPage<SearchHit>> {
    let sql = select_hits(&format!("WHERE installations.customer = {customer} ORDER BY"));
    fetch_page(connection, sql, &[], offset, hit_from_row).await
}

/// `clauses` ends within `ORDER BY`.
fn select_hits(clauses: &str) -> String {
    format!(
        "SELECT {LABEL}, customers.id, cluster, legacy FROM customers \
         LEFT JOIN installations ON installations.customer = customers.id \
         {clauses} customers.name, installations.name"
    )
}

/// The newest event comes first.
pub async fn events(
    connection: &mut Connection,
    scope: EventScope,
    offset: i64,
) -> anyhow::Result<OffsetPage<ListedEvent>> {
    let clauses = match scope {
        EventScope::All => "ORDER BY".to_owned(),
        EventScope::Installation(id) => format!("WHERE installation = {id} ORDER BY"),
        EventScope::FailoversSince(time) => {
            format!("WHERE kind = 'database_failed_over' AND happened_at >= {time} ORDER BY")
        }
        EventScope::VoidedCodesSince(time) => format!(
            "WHERE number > (SELECT min(number) FROM events WHERE kind = 'database_failed_over' \
             AND happened_at >= {time}) AND kind = 'code_voided' AND NOT EXISTS (SELECT 1 FROM codes \
             WHERE codes.installation = events.installation AND is_spare = 0 AND is_void = 0 \
             AND made_at >= happened_at) ORDER BY"
        ),
        EventScope::EnrollmentNoticesSince(time) => format!(
            "WHERE kind IN ('code_refused', 'spare_code_used', 'cluster_replaced') \
             AND happened_at >= {time} ORDER BY happened_at DESC,"
        ),
    };
    let sql = format!(
        "SELECT {LABEL}, happened_at, actor, summary, is_notice FROM events {JOIN_LABEL} \
         {clauses} number DESC"
    );
    let from_row = |row: &Row| {
        Ok(ListedEvent {
            installation: optional_label(row)?,
            happened_at: row.try_get("happened_at")?,
            actor: row.try_get("actor")?,
            summary: row.try_get("summary")?,
            is_notice: row.try_get::<i64, _>("is_notice")? != 0,
        })
    };
    fetch_page(connection, sql, &[], offset, from_row).await
}

/// The enrolled clusters without contact for `after_s`, unless their contracts have ended. The one
/// whose licenses stop first comes first.
pub async fn late_clusters(
    connection: &mut Connection,
    after_s: i64,
    today: Date,
    offset: i64,
) -> anyhow::Result<OffsetPage<LateCluster>> {
    let now = now_s();
    let silent_days = format!("({now} - last_contact_at) / {DAY_S}");
    let left_days = format!("sent_contact_days - {silent_days}");
    let sql = format!(
        "SELECT {LABEL}, contact, {silent_days} AS silent_days, {left_days} AS left_days \
         FROM clusters {JOIN_LABEL} WHERE is_retired = 0 AND last_contact_at <= {now} - {after_s} \
         AND (last_via <> '{VIA_FILE}' OR {left_days} <= {LAST_NOTICE_DAYS}) \
         AND (serial = 0 OR '{today}' <= \
         (SELECT max({CONTRACT_END}) FROM sets WHERE sets.installation = installations.id)) \
         ORDER BY left_days, clusters.id"
    );
    let from_row = |row: &Row| {
        Ok(LateCluster {
            installation: label(row)?,
            contact: row.try_get("contact")?,
            silent_days: row.try_get("silent_days")?,
            left_days: row.try_get("left_days")?,
        })
    };
    fetch_page(connection, sql, &[], offset, from_row).await
}

/// The newest flag comes first.
pub async fn flags(
    connection: &mut Connection,
    offset: i64,
) -> anyhow::Result<OffsetPage<RaisedFlag>> {
    let sql = format!(
        "SELECT {LABEL}, kind, first_at FROM flags JOIN clusters ON clusters.id = flags.cluster \
         {JOIN_LABEL} ORDER BY first_at DESC, clusters.id, kind"
    );
    let from_row = |row: &Row| {
        Ok(RaisedFlag {
            installation: label(row)?,
            flag: row.try_get("kind")?,
            first_at: row.try_get("first_at")?,
        })
    };
    fetch_page(connection, sql, &[], offset, from_row).await
}

/// The ends of sets from the first to the last of `days`, the earliest first.
pub async fn contract_ends(
    connection: &mut Connection,
    days: [Date; 2],
    offset: i64,
) -> anyhow::Result<OffsetPage<ContractEnd>> {
    let [first, last] = days;
    let sql = format!(
        "SELECT {LABEL}, last_day, \
         (SELECT string_agg(terms, ',') FROM sets WHERE sets.installation = ends.installation) AS terms \
         FROM (SELECT DISTINCT {CONTRACT_END} AS last_day, installation FROM sets \
         WHERE {CONTRACT_END} BETWEEN '{first}' AND '{last}' \
         ORDER BY 1, 2 LIMIT {PAGE_ROWS} + 1 OFFSET {offset}) AS ends \
         {JOIN_LABEL} ORDER BY last_day, installation"
    );
    let from_row = |row: &Row| {
        let terms: String = row.try_get("terms")?;
        Ok(ContractEnd {
            installation: label(row)?,
            last_day: row.try_get::<String, _>("last_day")?.parse()?,
            sets: serde_json::from_str(&format!("[{terms}]"))?,
        })
    };
    let page = fetch_page(connection, sql, &[], 0, from_row).await?;
    Ok(OffsetPage { next: page.next.map(|rows| offset + rows), ..page })
}

/// `sql` may contain numbers and dates, but all text of users must be in `values`.
async fn fetch_page<T>(
    connection: &mut Connection,
    sql: String,
    values: &[String],
    offset: i64,
    from_row: fn(&Row) -> anyhow::Result<T>,
) -> anyhow::Result<OffsetPage<T>> {
    let mut query =
        sqlx::query(AssertSqlSafe(format!("{sql} LIMIT {PAGE_ROWS} + 1 OFFSET {offset}")));
    for value in values {
        query = query.bind(value.as_str());
    }
    let rows = query.fetch_all(connection).await?;
    Ok(OffsetPage {
        next: (rows.len() > PAGE_ROWS).then_some(offset + i64::try_from(PAGE_ROWS)?),
        rows: rows.iter().take(PAGE_ROWS).map(from_row).collect::<anyhow::Result<_>>()?,
    })
}

fn hit_from_row(row: &Row) -> anyhow::Result<SearchHit> {
    Ok(SearchHit {
        customer_id: row.try_get("id")?,
        customer: row.try_get("label_customer")?,
        installation: optional_label(row)?,
        cluster: row.try_get("cluster")?,
        legacy: row.try_get("legacy")?,
    })
}

fn optional_label(row: &Row) -> anyhow::Result<Option<InstallationLabel>> {
    row.try_get::<Option<i64>, _>("label_id")?.map(|_| label(row)).transpose()
}

fn label(row: &Row) -> anyhow::Result<InstallationLabel> {
    Ok(InstallationLabel {
        id: row.try_get("label_id")?,
        name: row.try_get("label_name")?,
        customer: row.try_get("label_customer")?,
    })
}
