//! Moves and renames installations. A customer's part of a closed statement stays as it was closed.

use std::collections::{BTreeMap, BTreeSet};

use sqlx::AssertSqlSafe;

use super::sales::{Customer, Installation};
use super::{Connection, WriteTransaction, events, statements};
use crate::calendar::Month;
use crate::event::Activity;

pub(crate) async fn change(
    transaction: &mut WriteTransaction,
    installation: &Installation,
    customer: &Customer,
    name: &str,
) -> anyhow::Result<()> {
    super::names::check_installation_is_new(transaction, customer, name, Some(installation.id))
        .await?;
    if let Some(month) = statements::newest_month(transaction).await? {
        let insert =
            sqlx::query("INSERT INTO former_owners VALUES ($1, $2, $3) ON CONFLICT DO NOTHING");
        insert
            .bind(installation.id)
            .bind(month.to_string())
            .bind(installation.customer_id)
            .execute(&mut **transaction)
            .await?;
    }
    let update = sqlx::query("UPDATE installations SET customer = $2, name = $3 WHERE id = $1");
    update.bind(installation.id).bind(customer.id).bind(name).execute(&mut **transaction).await?;
    let event = Activity::InstallationChanged {
        from_customer: installation.customer.clone(),
        from_name: installation.name.clone(),
        customer: customer.name.clone(),
        name: name.to_owned(),
    };
    events::record(transaction, Some(installation.id), &event).await
}

/// The number of the customer that an installation had when the month `$1` was closed.
const OWNER: &str = "coalesce((SELECT former.customer FROM former_owners AS former \
     WHERE former.installation = installations.id AND last_month >= $1 \
     ORDER BY last_month LIMIT 1), installations.customer)";

/// The ids of the clusters that the customer had when `month` was closed.
pub(crate) async fn clusters_in(
    connection: &mut Connection,
    customer: i64,
    month: Month,
) -> anyhow::Result<BTreeSet<String>> {
    let query = sqlx::query_scalar(AssertSqlSafe(format!(
        "SELECT clusters.id FROM clusters JOIN installations ON installations.id = installation \
         WHERE $2 = {OWNER}"
    )));
    let ids = query.bind(month.to_string()).bind(customer).fetch_all(connection).await?;
    Ok(ids.into_iter().collect())
}

/// For each cluster's id, today's name of the customer that had it when `month` was closed.
pub(crate) async fn names_in(
    connection: &mut Connection,
    month: Month,
) -> anyhow::Result<BTreeMap<String, String>> {
    let query = sqlx::query_as(AssertSqlSafe(format!(
        "SELECT clusters.id, customers.name FROM clusters \
         JOIN installations ON installations.id = installation \
         JOIN customers ON customers.id = {OWNER}"
    )));
    Ok(query.bind(month.to_string()).fetch_all(connection).await?.into_iter().collect())
}
