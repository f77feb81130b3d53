//! Customers, their installations and their orders.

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
    issued: Date,
    /// For how many days the cluster may go without contact to the vendor.
    pub(crate) contact_days: u32,
}

#[derive(Clone, Debug)]
pub(crate) struct Order {
    pub(crate) reference: String,
    pub(crate) changes: Vec<OrderChange>,
    pub(crate) placed_at: i64,
    pub(crate) serial: u64,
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
    let kept = sqlx::query(
        "INSERT INTO customers (name, contact) VALUES ($1, $2) \
         ON CONFLICT (name) DO UPDATE SET contact = excluded.contact RETURNING id",
    );
    Ok(kept.bind(name).bind(contact).fetch_one(&mut **transaction).await?.try_get("id")?)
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
    let found = sqlx::query("SELECT id FROM customers WHERE name = $1").bind(customer);
    let Some(customer_row) = found.fetch_optional(&mut **transaction).await? else {
        bail!("no customer is called {customer:?}: see `license-node customer list`");
    };
    let customer_id: i64 = customer_row.try_get("id")?;
    let added = sqlx::query(
        "INSERT INTO installations (customer, name, serial, issued, contact_days) \
         VALUES ($1, $2, 0, $3, $4) ON CONFLICT DO NOTHING RETURNING id",
    )
    .bind(customer_id)
    .bind(name)
    .bind(today.to_string())
    .bind(i64::from(CONTACT_DAYS_MIN));
    let Some(added) = added.fetch_optional(&mut **transaction).await? else {
        bail!("{customer} has an installation called {name:?} already");
    };
    Ok(added.try_get("id")?)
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

/// Places an order: the installation gets `sets` and the next serial, which is returned. `order`
/// has the order's reference and its changes. `contact_days` is `None` if the order does not change
/// them.
pub(crate) async fn place_order(
    transaction: &mut WriteTransaction,
    installation: &Installation,
    order: (&str, &[OrderChange]),
    sets: &[LicenseSet],
    (today, contact_days): (Date, Option<u32>),
) -> anyhow::Result<u64> {
    let (reference, changes) = order;
    let serial = installation.serial + 1;
    let added = sqlx::query(
        "INSERT INTO orders (installation, reference, changes, placed_at, serial) \
         VALUES ($1, $2, $3, $4, $5) ON CONFLICT DO NOTHING",
    )
    .bind(installation.id)
    .bind(reference)
    .bind(serde_json::to_string(changes)?)
    .bind(now_s())
    .bind(to_sql_integer(serial));
    if added.execute(&mut **transaction).await?.rows_affected() == 0 {
        bail!("there is an order {reference:?} already: an order is placed once");
    }
    let cleared = sqlx::query("DELETE FROM sets WHERE installation = $1").bind(installation.id);
    cleared.execute(&mut **transaction).await?;
    for set in sets {
        let added = sqlx::query("INSERT INTO sets (installation, name, terms) VALUES ($1, $2, $3)");
        let added = added.bind(installation.id).bind(set.name.as_str());
        added.bind(serde_json::to_string(set)?).execute(&mut **transaction).await?;
    }
    let contact_days = contact_days.unwrap_or(installation.contact_days);
    set_serial(transaction, installation.id, serial).await?;
    let issued =
        sqlx::query("UPDATE installations SET issued = $2, contact_days = $3 WHERE id = $1");
    let issued = issued.bind(installation.id).bind(today.to_string()).bind(i64::from(contact_days));
    issued.execute(&mut **transaction).await?;
    Ok(serial)
}

pub(crate) async fn set_serial(
    transaction: &mut WriteTransaction,
    installation: i64,
    serial: u64,
) -> anyhow::Result<()> {
    let set = sqlx::query("UPDATE installations SET serial = $2 WHERE id = $1");
    set.bind(installation).bind(to_sql_integer(serial)).execute(&mut **transaction).await?;
    Ok(())
}

/// Whether an entitlement with this serial was issued after the backup from which this database was
/// restored. Its order is missing here.
pub(crate) async fn is_serial_lost(
    transaction: &mut WriteTransaction,
    installation: i64,
    serial: u64,
) -> anyhow::Result<bool> {
    let found = sqlx::query(
        "SELECT 1 FROM forgotten_serials WHERE installation = $1 AND above < $2 AND $2 < below",
    );
    let found = found
        .bind(installation)
        .bind(to_sql_integer(serial))
        .fetch_optional(&mut **transaction)
        .await?;
    Ok(found.is_some())
}

/// Notes that this database has all orders of the installation again.
pub(crate) async fn clear_lost_serials(
    transaction: &mut WriteTransaction,
    installation: i64,
) -> anyhow::Result<()> {
    let gone = sqlx::query("DELETE FROM forgotten_serials WHERE installation = $1");
    gone.bind(installation).execute(&mut **transaction).await?;
    Ok(())
}

/// Enters the orders that a restored database has forgotten, from the newest entitlement that `cluster`
/// got before the restore. Returns false if the installation has newer orders: then a person must decide
/// what was meant.
pub(crate) async fn recover_orders(
    transaction: &mut WriteTransaction,
    installation: &Installation,
    issued: &Entitlement,
) -> anyhow::Result<bool> {
    let newer = sqlx::query("SELECT 1 FROM orders WHERE installation = $1 AND serial > $2");
    let newer = newer.bind(installation.id).bind(to_sql_integer(issued.serial));
    if newer.fetch_optional(&mut **transaction).await?.is_some() {
        return Ok(false);
    }
    let changes: Vec<OrderChange> = issued.sets.iter().cloned().map(OrderChange::Put).collect();
    let reference =
        format!("all until entitlement {} of cluster {}", issued.serial, issued.cluster);
    let terms = (issued.issued, Some(issued.contact_days));
    let serial = installation.serial.max(issued.serial);
    let installation = Installation { serial, ..installation.clone() };
    place_order(transaction, &installation, (&reference, &changes), &issued.sets, terms).await?;
    // Another cluster of this installation may have got a later entitlement.
    let known = sqlx::query(
        "UPDATE OR REPLACE forgotten_serials SET above = $2 WHERE installation = $1 AND above < $2 AND $2 < below",
    );
    known
        .bind(installation.id)
        .bind(to_sql_integer(issued.serial))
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
        features.extend(set.features.into_iter().map(|line| line.feature));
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

/// Adds an activation code. The new code replaces the installation's unused codes, so that a lost
/// code is worthless.
pub(crate) async fn add_code(
    transaction: &mut WriteTransaction,
    code: &ActivationCode,
    installation: i64,
    expires_at: i64,
) -> anyhow::Result<()> {
    let unused = sqlx::query("DELETE FROM codes WHERE installation = $1 AND used_by IS NULL");
    unused.bind(installation).execute(&mut **transaction).await?;
    let added =
        sqlx::query("INSERT INTO codes (digest, installation, expires_at) VALUES ($1, $2, $3)");
    let added = added.bind(code_digest(code)).bind(installation).bind(expires_at);
    added.execute(&mut **transaction).await?;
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
    user: ClusterId,
) -> anyhow::Result<()> {
    let used = sqlx::query("UPDATE codes SET used_by = $2 WHERE digest = $1");
    used.bind(code_digest(code)).bind(user.to_string()).execute(&mut **transaction).await?;
    Ok(())
}

/// Assigns an installation to this cluster. Returns the cluster that it replaces, if any.
pub(crate) async fn assign_cluster(
    transaction: &mut WriteTransaction,
    installation: &Installation,
    cluster: ClusterId,
) -> anyhow::Result<Option<ClusterId>> {
    let taken = sqlx::query("UPDATE installations SET cluster = $2 WHERE id = $1");
    taken.bind(installation.id).bind(cluster.to_string()).execute(&mut **transaction).await?;
    Ok(installation.cluster.filter(|before| *before != cluster))
}

fn code_digest(code: &ActivationCode) -> String {
    code.digest().iter().map(|byte| format!("{byte:02x}")).collect()
}
