//! SQL queries on the vendor's database for customers, installations, orders and activation codes.
//!
//! A customer has installations, each of which runs as one cluster at a time. An installation has
//! license sets (named bundles of licenses), which orders change. The signed list of these sets is
//! the *entitlement*, and its *serial* rises with each order. An activation code is a one-time
//! secret with which a cluster enrolls for an installation, replacing the previous cluster.
//!
//! Restoring this database from a backup loses the orders placed since. So a restore skips ahead in
//! each installation's serials, for example from 7 to 350, and records 8 to 349 as *lost serials*.
//! The table `forgotten_serials` stores that range as "`above` 7 and `below` 350".
//!
//! The callers are the staff's commands in `office/`, and the report handler in `service/`.

use std::collections::BTreeSet;

use anyhow::{Context, bail};
use leasehold_types::entitlement::{Date, Entitlement, FORMAT, LicenseSet};
use leasehold_types::exchange::ActivationCode;
use leasehold_types::limits::CONTACT_DAYS_MIN;
use leasehold_types::names::{ClusterId, FeatureId};
use sqlx::Row;
use sqlx::sqlite::SqliteRow;

use super::{WriteTransaction, from_sql_integer, now_s, to_sql_integer};
use crate::issuer::OrderChange;

/// What a customer runs as one cluster.
#[derive(Clone, Debug)]
pub(crate) struct Installation {
    pub(crate) id: i64,
    pub(crate) customer: String,
    /// Whom to call at the customer, and how.
    pub(crate) contact: String,
    pub(crate) name: String,
    /// `None` until a cluster has enrolled.
    pub(crate) cluster: Option<ClusterId>,
    /// The serial of the newest entitlement, which rises with each order.
    pub(crate) serial: u64,
    /// The issue date of the newest entitlement.
    issued: Date,
    /// For how many days the cluster keeps granting licenses without contact to the vendor.
    pub(crate) contact_days: u32,
}

/// An order as it is stored.
#[derive(Clone, Debug)]
pub(crate) struct Order {
    /// The vendor's own order number, which is unique.
    pub(crate) reference: String,
    pub(crate) changes: Vec<OrderChange>,
    pub(crate) placed_at: i64,
    /// The serial of the entitlement that resulted from the order.
    pub(crate) serial: u64,
}

/// The input of [`place_order`].
pub(crate) struct NewOrder<'a> {
    /// The vendor's own order number, which must be unique.
    pub(crate) reference: &'a str,
    pub(crate) changes: &'a [OrderChange],
    /// All license sets of the installation after the changes.
    pub(crate) resulting_sets: &'a [LicenseSet],
    /// The issue date of the new entitlement.
    pub(crate) issued: Date,
    /// `None` if the order does not change [`Installation::contact_days`].
    pub(crate) contact_days: Option<u32>,
}

/// An activation code that a cluster has sent and that this database knows.
pub(crate) struct ActivationCodeRecord {
    pub(crate) installation: i64,
    pub(crate) is_expired: bool,
    pub(crate) is_used: bool,
}

const SELECT_INSTALLATIONS: &str = "SELECT installations.*, customers.name AS customer_name, customers.contact \
     FROM installations JOIN customers ON customers.id = customer ";

/// Adds a customer, or changes the contact of a known one.
pub(crate) async fn upsert_customer(
    transaction: &mut WriteTransaction,
    name: &str,
    contact: &str,
) -> anyhow::Result<i64> {
    let upsert = sqlx::query(
        "INSERT INTO customers (name, contact) VALUES ($1, $2) \
         ON CONFLICT (name) DO UPDATE SET contact = excluded.contact RETURNING id",
    );
    Ok(upsert.bind(name).bind(contact).fetch_one(&mut **transaction).await?.try_get("id")?)
}

/// Returns the name of each customer, and whom to call there.
pub(crate) async fn customers(
    transaction: &mut WriteTransaction,
) -> anyhow::Result<Vec<(String, String)>> {
    let rows = sqlx::query("SELECT name, contact FROM customers ORDER BY name");
    let rows = rows.fetch_all(&mut **transaction).await?;
    rows.iter().map(|row| Ok((row.try_get("name")?, row.try_get("contact")?))).collect()
}

pub(crate) async fn add_installation(
    transaction: &mut WriteTransaction,
    customer: &str,
    name: &str,
    today: Date,
) -> anyhow::Result<i64> {
    let query = sqlx::query("SELECT id FROM customers WHERE name = $1").bind(customer);
    let Some(customer_row) = query.fetch_optional(&mut **transaction).await? else {
        bail!("no customer is called {customer:?}: see `license-node customer list`");
    };
    let customer_id: i64 = customer_row.try_get("id")?;
    let insert = sqlx::query(
        "INSERT INTO installations (customer, name, serial, issued, contact_days) \
         VALUES ($1, $2, 0, $3, $4) ON CONFLICT DO NOTHING RETURNING id",
    )
    .bind(customer_id)
    .bind(name)
    .bind(today.to_string())
    .bind(i64::from(CONTACT_DAYS_MIN));
    let Some(row) = insert.fetch_optional(&mut **transaction).await? else {
        bail!("{customer} has an installation called {name:?} already");
    };
    Ok(row.try_get("id")?)
}

pub(crate) async fn installations(
    transaction: &mut WriteTransaction,
) -> anyhow::Result<Vec<Installation>> {
    let query = format!("{SELECT_INSTALLATIONS} ORDER BY installations.id");
    let rows = sqlx::query(sqlx::AssertSqlSafe(query)).fetch_all(&mut **transaction).await?;
    rows.iter().map(installation_from_row).collect()
}

pub(crate) async fn installation(
    transaction: &mut WriteTransaction,
    id: i64,
) -> anyhow::Result<Installation> {
    let query = format!("{SELECT_INSTALLATIONS} WHERE installations.id = $1");
    let row =
        sqlx::query(sqlx::AssertSqlSafe(query)).bind(id).fetch_optional(&mut **transaction).await?;
    let row = row.with_context(|| {
        format!("there is no installation {id}: see `license-node installation list`")
    })?;
    installation_from_row(&row)
}

fn installation_from_row(row: &SqliteRow) -> anyhow::Result<Installation> {
    let cluster: Option<String> = row.try_get("cluster")?;
    let issued: String = row.try_get("issued")?;
    Ok(Installation {
        id: row.try_get("id")?,
        customer: row.try_get("customer_name")?,
        contact: row.try_get("contact")?,
        name: row.try_get("name")?,
        cluster: cluster.map(|id| id.parse()).transpose()?,
        serial: from_sql_integer(row.try_get("serial")?),
        issued: issued.parse()?,
        contact_days: row.try_get::<i64, _>("contact_days")?.try_into()?,
    })
}

/// Returns the license sets of an installation. Each is stored as JSON in the column `terms`.
pub(crate) async fn sets(
    transaction: &mut WriteTransaction,
    installation: i64,
) -> anyhow::Result<Vec<LicenseSet>> {
    let rows = sqlx::query("SELECT terms FROM sets WHERE installation = $1 ORDER BY name");
    let rows = rows.bind(installation).fetch_all(&mut **transaction).await?;
    let sets = rows.iter().map(|row| Ok(serde_json::from_str(row.try_get("terms")?)?));
    sets.collect()
}

/// Returns the entitlement that `cluster` gets for an installation, after the newest order.
pub(crate) async fn entitlement(
    transaction: &mut WriteTransaction,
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
        sets: sets(transaction, installation.id).await?,
    })
}

/// Stores an order, replaces the license sets of the installation, and increments its serial.
/// Returns the new serial. Fails if an order with the same reference exists.
pub(crate) async fn place_order(
    transaction: &mut WriteTransaction,
    installation: &Installation,
    order: NewOrder<'_>,
) -> anyhow::Result<u64> {
    let NewOrder { reference, changes, resulting_sets, issued, contact_days } = order;
    let serial = installation.serial + 1;
    let insert = sqlx::query(
        "INSERT INTO orders (installation, reference, changes, placed_at, serial) \
         VALUES ($1, $2, $3, $4, $5) ON CONFLICT DO NOTHING",
    )
    .bind(installation.id)
    .bind(reference)
    .bind(serde_json::to_string(changes)?)
    .bind(now_s())
    .bind(to_sql_integer(serial));
    if insert.execute(&mut **transaction).await?.rows_affected() == 0 {
        bail!("there is an order {reference:?} already: an order is placed once");
    }
    let delete = sqlx::query("DELETE FROM sets WHERE installation = $1").bind(installation.id);
    delete.execute(&mut **transaction).await?;
    for set in resulting_sets {
        let insert =
            sqlx::query("INSERT INTO sets (installation, name, terms) VALUES ($1, $2, $3)");
        let insert = insert.bind(installation.id).bind(set.name.as_str());
        insert.bind(serde_json::to_string(set)?).execute(&mut **transaction).await?;
    }
    let contact_days = contact_days.unwrap_or(installation.contact_days);
    set_serial(transaction, installation.id, serial).await?;
    let update =
        sqlx::query("UPDATE installations SET issued = $2, contact_days = $3 WHERE id = $1");
    let update =
        update.bind(installation.id).bind(issued.to_string()).bind(i64::from(contact_days));
    update.execute(&mut **transaction).await?;
    Ok(serial)
}

pub(crate) async fn set_serial(
    transaction: &mut WriteTransaction,
    installation: i64,
    serial: u64,
) -> anyhow::Result<()> {
    let update = sqlx::query("UPDATE installations SET serial = $2 WHERE id = $1");
    update.bind(installation).bind(to_sql_integer(serial)).execute(&mut **transaction).await?;
    Ok(())
}

/// Whether `serial` is a lost serial. An entitlement with such a serial was issued after the
/// backup, so its order is missing from this database.
pub(crate) async fn is_serial_lost(
    transaction: &mut WriteTransaction,
    installation: i64,
    serial: u64,
) -> anyhow::Result<bool> {
    let query = sqlx::query(
        "SELECT 1 FROM forgotten_serials WHERE installation = $1 AND above < $2 AND $2 < below",
    );
    let row = query
        .bind(installation)
        .bind(to_sql_integer(serial))
        .fetch_optional(&mut **transaction)
        .await?;
    Ok(row.is_some())
}

/// Records that this database has all orders of the installation again.
pub(crate) async fn clear_lost_serials(
    transaction: &mut WriteTransaction,
    installation: i64,
) -> anyhow::Result<()> {
    let delete = sqlx::query("DELETE FROM forgotten_serials WHERE installation = $1");
    delete.bind(installation).execute(&mut **transaction).await?;
    Ok(())
}

/// Recovers the orders that were lost in a restore. `entitlement` is the one that a cluster got
/// before the restore, and has sent back. All its sets are stored as one new order.
///
/// Returns false, and changes nothing, if the installation has an order with a higher serial. The
/// staff must then resolve the conflict.
pub(crate) async fn recover_orders(
    transaction: &mut WriteTransaction,
    installation: &Installation,
    entitlement: &Entitlement,
) -> anyhow::Result<bool> {
    let newer_orders = sqlx::query("SELECT 1 FROM orders WHERE installation = $1 AND serial > $2");
    let newer_orders = newer_orders.bind(installation.id).bind(to_sql_integer(entitlement.serial));
    if newer_orders.fetch_optional(&mut **transaction).await?.is_some() {
        return Ok(false);
    }
    let changes: Vec<OrderChange> =
        entitlement.sets.iter().cloned().map(OrderChange::Put).collect();
    // The order number says that this order replaces all orders up to that entitlement.
    let reference =
        format!("all until entitlement {} of cluster {}", entitlement.serial, entitlement.cluster);
    let order = NewOrder {
        reference: &reference,
        changes: &changes,
        resulting_sets: &entitlement.sets,
        issued: entitlement.issued,
        contact_days: Some(entitlement.contact_days),
    };
    // `place_order` adds 1, so the new serial is above both the cluster's and the stored one.
    let serial = installation.serial.max(entitlement.serial);
    let installation = Installation { serial, ..installation.clone() };
    place_order(transaction, &installation, order).await?;
    // Raise the lower bound of the lost range. If 8 to 349 were lost and 9 is recovered, 10 to 349
    // stay lost: after the backup, another cluster may have replaced this one and received a later
    // entitlement.
    let shrink_lost_range = sqlx::query(
        "UPDATE OR REPLACE forgotten_serials SET above = $2 WHERE installation = $1 AND above < $2 AND $2 < below",
    );
    shrink_lost_range
        .bind(installation.id)
        .bind(to_sql_integer(entitlement.serial))
        .execute(&mut **transaction)
        .await?;
    Ok(true)
}

/// Returns the names of all features that customers have.
pub(crate) async fn features(
    transaction: &mut WriteTransaction,
) -> anyhow::Result<BTreeSet<FeatureId>> {
    let mut features = BTreeSet::new();
    for row in sqlx::query("SELECT terms FROM sets").fetch_all(&mut **transaction).await? {
        let set: LicenseSet = serde_json::from_str(row.try_get("terms")?)?;
        features.extend(set.features.into_iter().map(|entry| entry.feature));
    }
    Ok(features)
}

pub(crate) async fn orders(
    transaction: &mut WriteTransaction,
    installation: i64,
) -> anyhow::Result<Vec<Order>> {
    let rows = sqlx::query("SELECT * FROM orders WHERE installation = $1 ORDER BY id");
    let rows = rows.bind(installation).fetch_all(&mut **transaction).await?;
    let orders = rows.iter().map(|row| {
        Ok(Order {
            reference: row.try_get("reference")?,
            changes: serde_json::from_str(row.try_get("changes")?)?,
            placed_at: row.try_get("placed_at")?,
            serial: from_sql_integer(row.try_get("serial")?),
        })
    });
    orders.collect()
}

/// Adds an activation code, and deletes the installation's unused codes. So the staff can revoke a
/// leaked code by making a new one.
pub(crate) async fn add_code(
    transaction: &mut WriteTransaction,
    code: &ActivationCode,
    installation: i64,
    expires_at: i64,
) -> anyhow::Result<()> {
    let delete_unused =
        sqlx::query("DELETE FROM codes WHERE installation = $1 AND used_by IS NULL");
    delete_unused.bind(installation).execute(&mut **transaction).await?;
    let insert =
        sqlx::query("INSERT INTO codes (digest, installation, expires_at) VALUES ($1, $2, $3)");
    let insert = insert.bind(code_digest(code)).bind(installation).bind(expires_at);
    insert.execute(&mut **transaction).await?;
    Ok(())
}

pub(crate) async fn find_code(
    transaction: &mut WriteTransaction,
    code: &ActivationCode,
) -> anyhow::Result<Option<ActivationCodeRecord>> {
    let row = sqlx::query("SELECT * FROM codes WHERE digest = $1").bind(code_digest(code));
    let Some(row) = row.fetch_optional(&mut **transaction).await? else { return Ok(None) };
    let expires_at: i64 = row.try_get("expires_at")?;
    Ok(Some(ActivationCodeRecord {
        installation: row.try_get("installation")?,
        is_expired: expires_at < now_s(),
        is_used: row.try_get::<Option<String>, _>("used_by")?.is_some(),
    }))
}

pub(crate) async fn use_code(
    transaction: &mut WriteTransaction,
    code: &ActivationCode,
    cluster: ClusterId,
) -> anyhow::Result<()> {
    let update = sqlx::query("UPDATE codes SET used_by = $2 WHERE digest = $1");
    update.bind(code_digest(code)).bind(cluster.to_string()).execute(&mut **transaction).await?;
    Ok(())
}

/// Assigns an installation to this cluster. Returns the cluster that it replaces, if any.
pub(crate) async fn assign_cluster(
    transaction: &mut WriteTransaction,
    installation: &Installation,
    cluster: ClusterId,
) -> anyhow::Result<Option<ClusterId>> {
    let update = sqlx::query("UPDATE installations SET cluster = $2 WHERE id = $1");
    update.bind(installation.id).bind(cluster.to_string()).execute(&mut **transaction).await?;
    Ok(installation.cluster.filter(|previous| *previous != cluster))
}

/// Returns the digest of a code in hexadecimal. The database stores only this, never the code.
fn code_digest(code: &ActivationCode) -> String {
    code.digest().iter().map(|byte| format!("{byte:02x}")).collect()
}
