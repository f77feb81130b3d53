//! Finds stored names and references, however people have spelled them. [`crate::text`] says which are the same.
//!
//! SQLite and PostgreSQL know neither the case of other alphabets nor accents. So they only narrow the search.

use sqlx::AssertSqlSafe;

use super::Connection;
use super::postgres::is_postgres;
use super::sales::Customer;
use crate::rejection::RejectionKind::Conflict;
use crate::text::{like_pattern, name_key, quoted};

pub(crate) async fn customers_called(
    connection: &mut Connection,
    typed: &str,
) -> sqlx::Result<Vec<String>> {
    spellings(connection, ["customers", "name"], typed).await
}

pub(crate) async fn references_like(
    connection: &mut Connection,
    typed: &str,
) -> sqlx::Result<Vec<String>> {
    spellings(connection, ["orders", "reference"], typed).await
}

async fn spellings(
    connection: &mut Connection,
    [table, column]: [&'static str; 2],
    typed: &str,
) -> sqlx::Result<Vec<String>> {
    // SQLite's `LIKE` ignores the case of ASCII letters, in a fraction of the time that `lower` takes.
    let like = if is_postgres(connection) { "ILIKE" } else { "LIKE" };
    let sql = AssertSqlSafe(format!("SELECT {column} FROM {table} WHERE {column} {like} $1"));
    let query = sqlx::query_scalar(sql).bind(like_pattern(typed));
    let (mut found, key): (Vec<String>, _) = (query.fetch_all(connection).await?, name_key(typed));
    found.retain(|stored| name_key(stored) == key);
    found.sort();
    Ok(found)
}

/// The number and the name of each customer whose name `is_wanted`.
pub(crate) async fn customers_where(
    connection: &mut Connection,
    is_wanted: impl Fn(&str) -> bool,
) -> sqlx::Result<Vec<(i64, String)>> {
    // One customer in each line is several times as fast to read as one in each row.
    let sql = "SELECT coalesce(string_agg(id || ' ' || replace(name, '\n', ' '), '\n'), '') FROM customers";
    let lines: String = sqlx::query_scalar(sql).fetch_one(connection).await?;
    let wanted =
        lines.lines().filter_map(|line| line.split_once(' ')).filter(|(_, it)| is_wanted(it));
    Ok(wanted.filter_map(|(id, name)| Some((id.parse().ok()?, name.to_owned()))).collect())
}

/// A customer that is renamed may keep its `own` name in another spelling.
pub(crate) async fn check_customer_is_new(
    connection: &mut Connection,
    name: &str,
    own: Option<&str>,
) -> anyhow::Result<()> {
    let stored = customers_called(connection, name).await?;
    match stored.iter().find(|other| Some(other.as_str()) != own) {
        Some(other) => Err(Conflict
            .of("name", format!("a customer is called {} already", quoted(other)))
            .into()),
        None => Ok(()),
    }
}

/// `own` is the number of an installation that is moved or renamed.
pub(crate) async fn check_installation_is_new(
    connection: &mut Connection,
    customer: &Customer,
    name: &str,
    own: Option<i64>,
) -> anyhow::Result<()> {
    let query = sqlx::query_as("SELECT id, name FROM installations WHERE customer = $1");
    let stored: Vec<(i64, String)> = query.bind(customer.id).fetch_all(connection).await?;
    let key = name_key(name);
    match stored.iter().find(|(id, other)| Some(*id) != own && name_key(other) == key) {
        Some((_, other)) => {
            let message = format!(
                "{} has an installation called {} already: give another name",
                customer.name,
                quoted(other)
            );
            Err(Conflict.of("name", message).into())
        }
        None => Ok(()),
    }
}
