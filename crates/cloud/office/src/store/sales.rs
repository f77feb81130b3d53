//! SQL queries on the vendor's database for customers, installations and orders.
//!
//! A customer has installations, each of which runs as one cluster at a time. An installation has
//! license sets (named bundles of licenses), which orders change. The signed list of these sets is
//! the *entitlement*, and its *serial* rises with each order.

use std::collections::BTreeSet;

use anyhow::bail;
use futures::TryStreamExt as _;
use leasehold_types::entitlement::{Date, Entitlement, FORMAT, LicenseSet};
use leasehold_types::limits::CONTACT_DAYS_MIN;
use leasehold_types::names::{ClusterId, FeatureId};
use serde::Serialize;
use sqlx::Row as _;

use super::{
    Connection, Row, WriteTransaction, clusters, events, from_sql_integer, lineage, names, serials,
    to_sql_integer,
};
use crate::calendar::now_s;
use crate::contracts::issuer::OrderChange;
use crate::contracts::undo::SoldTerms;
use crate::event::{Activity, AsText, Notice};
use crate::paging::{ListPage, PageRequest};
use crate::rejection::RejectionKind::{Conflict, NotFound};
use crate::text::{choose_spelling, quoted};

#[derive(Clone, Debug, Serialize)]
pub struct Customer {
    pub id: i64,
    pub name: String,
    pub contact: String,
    /// The customer's id in the vendor's CRM.
    pub external_id: Option<String>,
}

/// People refer to a customer by name, and programs by number.
#[derive(Clone, Copy, Debug)]
pub enum CustomerKey<'a> {
    Id(i64),
    Name(&'a str),
}

pub struct CustomerFilter {
    pub name: Option<String>,
    pub external_id: Option<String>,
}

pub struct InstallationFilter {
    pub customer: Option<i64>,
    pub only_legacy: bool,
}

/// What a customer runs as one cluster.
#[derive(Clone, Debug)]
pub struct Installation {
    pub id: i64,
    pub customer_id: i64,
    pub customer: String,
    /// See [`Customer::external_id`].
    pub external_id: Option<String>,
    /// Whom to call at the customer, and how.
    pub contact: String,
    pub name: String,
    /// `None` until a cluster has enrolled.
    pub cluster: Option<ClusterId>,
    /// The serial of the newest entitlement, which rises with each order.
    pub serial: u64,
    /// The issue date of the newest entitlement.
    pub issued: Date,
    /// For how many days the cluster keeps granting licenses without contact to the vendor.
    pub contact_days: u32,
    /// The reference in the vendor's former licensing system, until a cluster has enrolled.
    pub legacy: Option<String>,
    /// The newest serial that was sent in a reply, or that the cluster is known to have.
    pub(crate) sent_serial: u64,
    /// The newest serial that was written to a file.
    pub(crate) exported_serial: u64,
    /// The `contact_days` that the cluster has at least. A silent cluster gets no order that changes them.
    pub(crate) sent_contact_days: u32,
}

/// An order as it is stored.
#[derive(Clone, Debug)]
pub struct Order {
    id: i64,
    pub installation: i64,
    /// The vendor's own order number, which is unique.
    pub reference: String,
    pub changes: Vec<OrderChange>,
    pub contact_days: Option<u32>,
    /// What `set_delivery` has stored.
    pub delivery: Option<(String, Option<ClusterId>)>,
    pub placed_at: i64,
    /// The serial of the entitlement that resulted from the order.
    pub serial: u64,
    terms_before: Option<String>,
}

impl Order {
    #[cfg(test)]
    pub(crate) fn stored(
        reference: &str,
        change: OrderChange,
        day: Date,
        before: &SoldTerms,
    ) -> Self {
        Self {
            id: 0,
            installation: 1,
            reference: reference.to_owned(),
            changes: vec![change],
            contact_days: None,
            delivery: None,
            placed_at: day.days_since_epoch().cast_signed() * crate::calendar::DAY_S,
            serial: 0,
            terms_before: serde_json::to_string(before).ok(),
        }
    }

    /// `None` for the orders of releases before 0.4.
    pub(crate) fn terms_before(&self) -> serde_json::Result<Option<SoldTerms>> {
        self.terms_before.as_deref().map(serde_json::from_str).transpose()
    }
}

/// The input of [`place_order`].
pub struct NewOrder<'a> {
    /// The vendor's own order number, which must be unique.
    pub reference: &'a str,
    pub changes: &'a [OrderChange],
    /// All license sets of the installation after the changes.
    pub(crate) resulting_sets: &'a [LicenseSet],
    /// The issue date of the new entitlement.
    pub issued: Date,
    /// `None` if the order does not change [`Installation::contact_days`].
    pub contact_days: Option<u32>,
}

const SELECT_INSTALLATIONS: &str = "SELECT installations.*, customers.name AS customer_name, \
     customers.contact, customers.external_id \
     FROM installations JOIN customers ON customers.id = customer ";

/// Adds a customer, or changes the contact of a known one.
pub async fn upsert_customer(
    transaction: &mut WriteTransaction,
    name: &str,
    contact: &str,
) -> anyhow::Result<i64> {
    let known = sqlx::query("SELECT id FROM customers WHERE name = $1").bind(name);
    let is_new = known.fetch_optional(&mut **transaction).await?.is_none();
    let upsert = sqlx::query(
        "INSERT INTO customers (name, contact) VALUES ($1, $2) \
         ON CONFLICT (name) DO UPDATE SET contact = excluded.contact RETURNING id",
    );
    let row = upsert.bind(name).bind(contact).fetch_one(&mut **transaction).await?;
    events::record(transaction, None, &Activity::CustomerSaved { customer: name.into() }).await?;
    let id = row.try_get("id")?;
    if is_new { lineage::renumber(transaction, lineage::CUSTOMERS, id).await } else { Ok(id) }
}

pub async fn rename_customer(
    transaction: &mut WriteTransaction,
    customer: &Customer,
    to: &str,
) -> anyhow::Result<()> {
    names::check_customer_is_new(transaction, to, Some(&customer.name)).await?;
    let update = sqlx::query("UPDATE customers SET name = $2 WHERE id = $1");
    update.bind(customer.id).bind(to).execute(&mut **transaction).await?;
    let event = Activity::CustomerRenamed { from: customer.name.clone(), to: to.into() };
    events::record(transaction, None, &event).await
}

/// Like [`upsert_customer`], but also sets or clears the external id.
pub(crate) async fn upsert_linked_customer(
    transaction: &mut WriteTransaction,
    name: &str,
    contact: &str,
    external_id: Option<&str>,
) -> anyhow::Result<Customer> {
    let query = sqlx::query("SELECT name FROM customers WHERE external_id = $1 AND name <> $2");
    let other = query.bind(external_id).bind(name).fetch_optional(&mut **transaction).await?;
    if let Some(other) = other {
        let message = format!("{} has this external id already", quoted(other.try_get("name")?));
        bail!(Conflict.of("external_id", message));
    }
    let id = upsert_customer(transaction, name, contact).await?;
    let update = sqlx::query("UPDATE customers SET external_id = $2 WHERE id = $1");
    update.bind(id).bind(external_id).execute(&mut **transaction).await?;
    customer(transaction, CustomerKey::Id(id)).await
}

pub async fn customer(
    connection: &mut Connection,
    key: CustomerKey<'_>,
) -> anyhow::Result<Customer> {
    let missing = match key {
        CustomerKey::Id(id) => NotFound.of("customer_id", format!("there is no customer {id}")),
        CustomerKey::Name(name) => {
            NotFound.of("customer", format!("no customer is called {}", quoted(name)))
        }
    };
    Ok(find_customer(connection, key).await?.ok_or_else(|| missing.see("customer list"))?)
}

pub(crate) async fn find_customer(
    connection: &mut Connection,
    key: CustomerKey<'_>,
) -> anyhow::Result<Option<Customer>> {
    let query = match key {
        CustomerKey::Id(id) => sqlx::query("SELECT * FROM customers WHERE id = $1").bind(id),
        CustomerKey::Name(name) => {
            let stored = names::customers_called(connection, name).await?;
            sqlx::query("SELECT * FROM customers WHERE name = $1")
                .bind(choose_spelling("customer", name, stored)?)
        }
    };
    query.fetch_optional(connection).await?.as_ref().map(customer_from_row).transpose()
}

pub async fn customer_page(
    connection: &mut Connection,
    filter: CustomerFilter,
    page: PageRequest<i64>,
) -> anyhow::Result<ListPage<Customer, i64>> {
    let mut name = filter.name;
    if let Some(typed) = &name {
        let stored = names::customers_called(connection, typed).await?;
        name = choose_spelling("name", typed, stored).ok().flatten().or(name);
    }
    let query = sqlx::query(
        "SELECT * FROM customers WHERE id > $1 AND ($2 IS NULL OR name = $2) \
         AND ($3 IS NULL OR external_id = $3) ORDER BY id LIMIT $4",
    )
    .bind(page.after.unwrap_or(0))
    .bind(name)
    .bind(filter.external_id)
    .bind(page.sql_limit());
    let rows = query.fetch_all(connection).await?;
    let customers = rows.iter().map(customer_from_row).collect::<anyhow::Result<_>>()?;
    Ok(page.cut(customers, |customer| customer.id))
}

fn customer_from_row(row: &Row) -> anyhow::Result<Customer> {
    Ok(Customer {
        id: row.try_get("id")?,
        name: row.try_get("name")?,
        contact: row.try_get("contact")?,
        external_id: row.try_get("external_id")?,
    })
}

/// Returns the name of each customer, and whom to call there.
pub async fn customers(connection: &mut Connection) -> anyhow::Result<Vec<(String, String)>> {
    let rows = sqlx::query("SELECT name, contact FROM customers ORDER BY name");
    let rows = rows.fetch_all(connection).await?;
    rows.iter().map(|row| Ok((row.try_get("name")?, row.try_get("contact")?))).collect()
}

pub async fn add_installation(
    transaction: &mut WriteTransaction,
    customer_name: &str,
    name: &str,
    legacy: Option<&str>,
    today: Date,
) -> anyhow::Result<i64> {
    let customer = customer(transaction, CustomerKey::Name(customer_name)).await?;
    names::check_installation_is_new(transaction, &customer, name, None).await?;
    let insert = sqlx::query(
        "INSERT INTO installations (customer, name, serial, issued, contact_days, legacy) \
         VALUES ($1, $2, 0, $3, $4, $5) RETURNING id",
    )
    .bind(customer.id)
    .bind(name)
    .bind(today.to_string())
    .bind(i64::from(CONTACT_DAYS_MIN))
    .bind(legacy);
    let row = insert.fetch_one(&mut **transaction).await?;
    let id = lineage::renumber(transaction, lineage::INSTALLATIONS, row.try_get("id")?).await?;
    let event = Activity::InstallationAdded { name: name.into(), legacy: legacy.map(Into::into) };
    events::record(transaction, Some(id), &event).await?;
    Ok(id)
}

pub async fn installations(connection: &mut Connection) -> anyhow::Result<Vec<Installation>> {
    let query = format!("{SELECT_INSTALLATIONS} ORDER BY installations.id");
    let rows = sqlx::query(sqlx::AssertSqlSafe(query)).fetch_all(connection).await?;
    rows.iter().map(installation_from_row).collect()
}

pub async fn installation_page(
    connection: &mut Connection,
    filter: InstallationFilter,
    page: PageRequest<i64>,
) -> anyhow::Result<ListPage<Installation, i64>> {
    let query = sqlx::query(sqlx::AssertSqlSafe(format!(
        "{SELECT_INSTALLATIONS} WHERE installations.id > $1 AND ($2 IS NULL OR customer = $2) \
         AND ($3 = 0 OR legacy IS NOT NULL) ORDER BY installations.id LIMIT $4"
    )))
    .bind(page.after.unwrap_or(0))
    .bind(filter.customer)
    .bind(i64::from(filter.only_legacy))
    .bind(page.sql_limit());
    let rows = query.fetch_all(connection).await?;
    let installations = rows.iter().map(installation_from_row).collect::<anyhow::Result<_>>()?;
    Ok(page.cut(installations, |installation| installation.id))
}

pub async fn installation(connection: &mut Connection, id: i64) -> anyhow::Result<Installation> {
    let query = format!("{SELECT_INSTALLATIONS} WHERE installations.id = $1");
    let row = sqlx::query(sqlx::AssertSqlSafe(query)).bind(id).fetch_optional(connection).await?;
    let row = row.ok_or_else(|| {
        NotFound
            .of("installation", format!("there is no installation {id}"))
            .see("installation list")
    })?;
    installation_from_row(&row)
}

fn installation_from_row(row: &Row) -> anyhow::Result<Installation> {
    let cluster: Option<String> = row.try_get("cluster")?;
    let issued: String = row.try_get("issued")?;
    Ok(Installation {
        id: row.try_get("id")?,
        customer_id: row.try_get("customer")?,
        customer: row.try_get("customer_name")?,
        external_id: row.try_get("external_id")?,
        contact: row.try_get("contact")?,
        name: row.try_get("name")?,
        cluster: cluster.map(|id| id.parse()).transpose()?,
        serial: from_sql_integer(row.try_get("serial")?),
        issued: issued.parse()?,
        contact_days: row.try_get::<i64, _>("contact_days")?.try_into()?,
        legacy: row.try_get("legacy")?,
        sent_serial: from_sql_integer(row.try_get("sent_serial")?),
        exported_serial: from_sql_integer(row.try_get("exported_serial")?),
        sent_contact_days: row.try_get::<i64, _>("sent_contact_days")?.try_into()?,
    })
}

/// Returns the license sets of an installation. Each is stored as JSON in the column `terms`.
pub async fn sets(
    connection: &mut Connection,
    installation: i64,
) -> anyhow::Result<Vec<LicenseSet>> {
    let rows = sqlx::query("SELECT terms FROM sets WHERE installation = $1 ORDER BY name");
    let rows = rows.bind(installation).fetch_all(connection).await?;
    let sets = rows.iter().map(|row| Ok(serde_json::from_str(row.try_get("terms")?)?));
    sets.collect()
}

/// Calls `visit` with the number and the sets of each installation that has any.
pub(crate) async fn for_each_contract(
    connection: &mut Connection,
    mut visit: impl FnMut(i64, Vec<LicenseSet>),
) -> anyhow::Result<()> {
    let query = sqlx::query("SELECT installation, terms FROM sets ORDER BY installation, name");
    let mut rows = query.fetch(connection);
    let mut current: Option<(i64, Vec<LicenseSet>)> = None;
    while let Some(row) = rows.try_next().await? {
        let installation = row.try_get("installation")?;
        if let Some((complete, sets)) = current.take_if(|(id, _)| *id != installation) {
            visit(complete, sets);
        }
        let (_, sets) = current.get_or_insert((installation, Vec::new()));
        sets.push(serde_json::from_str(row.try_get("terms")?)?);
    }
    if let Some((installation, sets)) = current {
        visit(installation, sets);
    }
    Ok(())
}

/// Returns the entitlement that `cluster` gets for an installation, after the newest order.
pub async fn entitlement(
    connection: &mut Connection,
    installation: &Installation,
    cluster: ClusterId,
) -> anyhow::Result<Entitlement> {
    Ok(Entitlement {
        format: FORMAT,
        cluster,
        serial: installation.serial,
        issued: installation.issued,
        customer: installation.customer.clone(),
        contact_days: installation.contact_days,
        sets: sets(connection, installation.id).await?,
    })
}

pub(crate) async fn find_order(
    connection: &mut Connection,
    reference: &str,
) -> anyhow::Result<Option<Order>> {
    let query = sqlx::query("SELECT * FROM orders WHERE reference = $1").bind(reference);
    query.fetch_optional(connection).await?.as_ref().map(order_from_row).transpose()
}

/// Stores an order, replaces the license sets of the installation, and increments its serial.
/// Returns the new serial. Fails if an order with the same reference exists.
pub async fn place_order(
    transaction: &mut WriteTransaction,
    installation: &Installation,
    order: NewOrder<'_>,
) -> anyhow::Result<u64> {
    let NewOrder { reference, changes, resulting_sets, issued, contact_days } = order;
    let serial = installation.serial + 1;
    let before = SoldTerms {
        sets: sets(transaction, installation.id).await?,
        contact_days: installation.contact_days,
    };
    let contact_days = contact_days.unwrap_or(installation.contact_days);
    let insert = sqlx::query(
        "INSERT INTO orders (installation, reference, changes, placed_at, serial, terms_digest, \
         contact_days, terms_before) VALUES ($1, $2, $3, $4, $5, $6, $7, $8)",
    )
    .bind(installation.id)
    .bind(reference)
    .bind(serde_json::to_string(changes)?)
    .bind(now_s())
    .bind(to_sql_integer(serial))
    .bind(serials::terms_digest(resulting_sets, contact_days)?)
    .bind(order.contact_days.map(i64::from))
    .bind(serde_json::to_string(&before)?);
    insert.execute(&mut **transaction).await?;
    let delete = sqlx::query("DELETE FROM sets WHERE installation = $1").bind(installation.id);
    delete.execute(&mut **transaction).await?;
    for set in resulting_sets {
        let insert =
            sqlx::query("INSERT INTO sets (installation, name, terms) VALUES ($1, $2, $3)");
        let insert = insert.bind(installation.id).bind(set.name.as_str());
        insert.bind(serde_json::to_string(set)?).execute(&mut **transaction).await?;
    }
    index_features(transaction, installation.id, resulting_sets).await?;
    serials::set(transaction, installation.id, serial).await?;
    let update =
        sqlx::query("UPDATE installations SET issued = $2, contact_days = $3 WHERE id = $1");
    let update =
        update.bind(installation.id).bind(issued.to_string()).bind(i64::from(contact_days));
    update.execute(&mut **transaction).await?;
    let event = Activity::OrderPlaced { reference: reference.into(), serial };
    events::record(transaction, Some(installation.id), &event).await?;
    Ok(serial)
}

/// Stores how an order reaches the customer, so that a retry gets the same answer.
pub(crate) async fn set_delivery(
    transaction: &mut WriteTransaction,
    reference: &str,
    (delivery, cluster): (&str, Option<ClusterId>),
) -> anyhow::Result<()> {
    let update =
        sqlx::query("UPDATE orders SET delivery = $2, delivery_cluster = $3 WHERE reference = $1");
    let update = update.bind(reference).bind(delivery).bind(cluster.map(|id| id.to_string()));
    update.execute(&mut **transaction).await?;
    Ok(())
}

/// Writes only the differences, because most orders keep all features.
async fn index_features(
    transaction: &mut WriteTransaction,
    installation: i64,
    sets: &[LicenseSet],
) -> anyhow::Result<()> {
    let query = sqlx::query_scalar("SELECT feature FROM sold_features WHERE installation = $1");
    let before = BTreeSet::from_iter(query.bind(installation).fetch_all(&mut **transaction).await?);
    let after: BTreeSet<String> =
        sets.iter().flat_map(|set| &set.features).map(|line| line.feature.to_string()).collect();
    for feature in before.symmetric_difference(&after) {
        let change = sqlx::query(if after.contains(feature) {
            "INSERT INTO sold_features (feature, installation) VALUES ($1, $2)"
        } else {
            "DELETE FROM sold_features WHERE feature = $1 AND installation = $2"
        });
        change.bind(feature).bind(installation).execute(&mut **transaction).await?;
    }
    Ok(())
}

/// Returns the names of all features that customers have.
pub async fn features(connection: &mut Connection) -> anyhow::Result<BTreeSet<FeatureId>> {
    let query = sqlx::query_scalar("SELECT DISTINCT feature FROM sold_features");
    let names: Vec<String> = query.fetch_all(connection).await?;
    names.iter().map(|name| Ok(name.parse()?)).collect()
}

pub async fn orders(connection: &mut Connection, installation: i64) -> anyhow::Result<Vec<Order>> {
    let rows = sqlx::query("SELECT * FROM orders WHERE installation = $1 ORDER BY id");
    let rows = rows.bind(installation).fetch_all(connection).await?;
    rows.iter().map(order_from_row).collect()
}

pub async fn order_page(
    connection: &mut Connection,
    installation: i64,
    page: PageRequest<i64>,
) -> anyhow::Result<ListPage<Order, i64>> {
    let query = sqlx::query(
        "SELECT * FROM orders WHERE installation = $1 AND id > $2 ORDER BY id LIMIT $3",
    );
    let query = query.bind(installation).bind(page.after.unwrap_or(0)).bind(page.sql_limit());
    let rows = query.fetch_all(connection).await?;
    let orders = rows.iter().map(order_from_row).collect::<anyhow::Result<_>>()?;
    Ok(page.cut(orders, |order| order.id))
}

fn order_from_row(row: &Row) -> anyhow::Result<Order> {
    let contact_days: Option<i64> = row.try_get("contact_days")?;
    let delivery: Option<String> = row.try_get("delivery")?;
    let cluster: Option<String> = row.try_get("delivery_cluster")?;
    let cluster = cluster.map(|id| id.parse()).transpose()?;
    Ok(Order {
        id: row.try_get("id")?,
        installation: row.try_get("installation")?,
        reference: row.try_get("reference")?,
        changes: serde_json::from_str(row.try_get("changes")?)?,
        contact_days: contact_days.map(u32::try_from).transpose()?,
        delivery: delivery.map(|delivery| (delivery, cluster)),
        placed_at: row.try_get("placed_at")?,
        terms_before: row.try_get("terms_before")?,
        serial: from_sql_integer(row.try_get("serial")?),
    })
}

/// Assigns an installation to a cluster that enrolls. That ends its legacy state, and retires its
/// previous cluster, which is returned.
pub(crate) async fn assign_cluster(
    transaction: &mut WriteTransaction,
    installation: &Installation,
    cluster: ClusterId,
) -> anyhow::Result<Option<ClusterId>> {
    let id = Some(installation.id);
    let update = sqlx::query("UPDATE installations SET cluster = $2, legacy = NULL WHERE id = $1");
    update.bind(id).bind(cluster.to_string()).execute(&mut **transaction).await?;
    events::record(transaction, id, &Activity::ClusterEnrolled { cluster: AsText(cluster) })
        .await?;
    if let Some(legacy) = installation.legacy.clone() {
        events::record(transaction, id, &Activity::LegacyMigrated { legacy }).await?;
    }
    let replaced = installation.cluster.filter(|previous| *previous != cluster);
    if let Some(replaced) = replaced
        && clusters::retire(transaction, replaced).await?
    {
        let notice = Notice::ClusterReplaced { cluster: AsText(replaced), by: AsText(cluster) };
        events::record(transaction, id, &notice).await?;
    }
    Ok(replaced)
}

#[cfg(test)]
mod tests {
    use sqlx::{Connection as _, SqliteConnection};

    use crate::contracts::effects::tests::license_set;

    #[tokio::test]
    async fn the_migration_indexes_the_features_of_older_orders() {
        let mut database = SqliteConnection::connect("sqlite::memory:").await.unwrap();
        let old_tables = concat!(include_str!("schema.sql"), "PRAGMA foreign_keys = OFF;");
        sqlx::raw_sql(old_tables).execute(&mut database).await.unwrap();
        for (name, feature) in [("feature", "asr.en_us-2"), ("spare", "feature")] {
            let set = license_set(name, ("2026-01-01", "2026-12-31"), &[(feature, 1), ("cpa", 2)]);
            let insert = sqlx::query("INSERT INTO sets VALUES (1, $1, $2)").bind(name);
            insert.bind(serde_json::to_string(&set).unwrap()).execute(&mut database).await.unwrap();
        }
        sqlx::raw_sql(include_str!("api.sql")).execute(&mut database).await.unwrap();
        let query = sqlx::query_scalar("SELECT feature FROM sold_features ORDER BY feature");
        let features: Vec<String> = query.fetch_all(&mut database).await.unwrap();
        assert_eq!(features, ["asr.en_us-2", "cpa", "feature"]);
    }
}
