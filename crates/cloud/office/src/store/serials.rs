//! The serials of entitlements: which have left this database, and which it has lost.
//!
//! A database that goes back in time loses the orders placed since, which clusters still have.
//!
//! * `license-node restore` skips ahead in each installation's serials, for example from 7 to 350,
//!   and records 8 to 349 as *lost*: "`above` 7 and `below` 350" in `forgotten_serials`.
//! * After a file copy or a volume snapshot, the next order gets serial 8 a second time. But a
//!   cluster then reports a serial that this database has not sent.

use leasehold_types::entitlement::{Entitlement, LicenseSet};
use sha2::{Digest as _, Sha256};

use super::sales::{Installation, NewOrder, place_order};
use super::{Connection, WriteTransaction, to_sql_integer};
use crate::contracts::issuer::OrderChange;
use crate::keys;

pub(crate) async fn set(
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
pub(crate) async fn is_lost(
    connection: &mut Connection,
    installation: i64,
    serial: u64,
) -> anyhow::Result<bool> {
    let query = sqlx::query(
        "SELECT 1 FROM forgotten_serials WHERE installation = $1 AND above < $2 AND $2 < below",
    );
    let row =
        query.bind(installation).bind(to_sql_integer(serial)).fetch_optional(connection).await?;
    Ok(row.is_some())
}

/// Records that this database has all orders of the installation again.
pub(crate) async fn clear_lost(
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
/// Returns false, and changes nothing, if the installation has an order that the entitlement may
/// lack. The staff must then resolve the conflict.
pub(crate) async fn recover_orders(
    transaction: &mut WriteTransaction,
    installation: &Installation,
    entitlement: &Entitlement,
) -> anyhow::Result<bool> {
    // An order that this database has not sent may be from after it went back, whatever its serial.
    let included_serial = installation.sent_serial.min(entitlement.serial);
    let newer_orders = sqlx::query("SELECT 1 FROM orders WHERE installation = $1 AND serial > $2");
    let newer_orders = newer_orders.bind(installation.id).bind(to_sql_integer(included_serial));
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
        "UPDATE forgotten_serials SET above = $2 WHERE installation = $1 AND above < $2 AND $2 < below",
    );
    shrink_lost_range
        .bind(installation.id)
        .bind(to_sql_integer(entitlement.serial))
        .execute(&mut **transaction)
        .await?;
    Ok(true)
}

/// Records that the cluster's entitlement `serial` needs no further check.
pub(crate) async fn mark_known(
    transaction: &mut WriteTransaction,
    installation: i64,
    serial: u64,
) -> anyhow::Result<()> {
    let update =
        sqlx::query("UPDATE installations SET sent_serial = $2 WHERE id = $1 AND sent_serial < $2");
    update.bind(installation).bind(to_sql_integer(serial)).execute(&mut **transaction).await?;
    Ok(())
}

/// Records that the newest entitlement is sent in a reply.
pub(crate) async fn mark_sent(
    transaction: &mut WriteTransaction,
    installation: i64,
) -> anyhow::Result<()> {
    let update = sqlx::query("UPDATE installations SET sent_serial = serial WHERE id = $1");
    update.bind(installation).execute(&mut **transaction).await?;
    Ok(())
}

/// Records for how many days without contact the cluster grants at least.
pub(crate) async fn set_contact_days(
    transaction: &mut WriteTransaction,
    installation: i64,
    days: u32,
) -> anyhow::Result<()> {
    let update = sqlx::query("UPDATE installations SET sent_contact_days = $2 WHERE id = $1");
    update.bind(installation).bind(i64::from(days)).execute(&mut **transaction).await?;
    Ok(())
}

/// Records that the newest entitlement is written to a file.
pub(crate) async fn mark_exported(
    transaction: &mut WriteTransaction,
    installation: i64,
) -> anyhow::Result<()> {
    let update = sqlx::query("UPDATE installations SET exported_serial = serial WHERE id = $1");
    update.bind(installation).execute(&mut **transaction).await?;
    Ok(())
}

/// Whether the orders in this database give `entitlement` under its serial.
pub(crate) async fn matches_orders(
    connection: &mut Connection,
    installation: &Installation,
    entitlement: &Entitlement,
) -> anyhow::Result<bool> {
    let query = sqlx::query_scalar(
        "SELECT terms_digest FROM orders WHERE installation = $1 AND serial <= $2 \
         ORDER BY serial DESC LIMIT 1",
    );
    let query = query.bind(installation.id).bind(to_sql_integer(entitlement.serial));
    let stored: Option<Option<String>> = query.fetch_optional(connection).await?;
    let digest = terms_digest(&entitlement.sets, entitlement.contact_days)?;
    Ok(entitlement.serial <= installation.serial && stored.flatten() == Some(digest))
}

pub(super) fn terms_digest(sets: &[LicenseSet], contact_days: u32) -> anyhow::Result<String> {
    let mut sets: Vec<&LicenseSet> = sets.iter().collect();
    sets.sort_by_key(|set| &set.name);
    Ok(hex::encode(Sha256::digest(serde_json::to_vec(&(sets, contact_days))?)))
}

/// Skips the serials that orders after a backup may have had, and records them as lost.
pub(super) async fn skip_ahead(transaction: &mut WriteTransaction) -> anyhow::Result<()> {
    // The jump is random, because the same backup may be restored twice. With a fixed jump, both
    // restores would issue the same serials.
    let [high, low, ..] = keys::random_bytes()?;
    let jump = 100 + i64::from(u16::from_be_bytes([high, low]) % 1_000);
    for sql in [
        "INSERT INTO forgotten_serials (installation, above, below) \
         SELECT id, serial, serial + $1 FROM installations WHERE serial > 0",
        "UPDATE installations SET serial = serial + $1 WHERE serial > 0",
    ] {
        sqlx::query(sql).bind(jump).execute(&mut **transaction).await?;
    }
    Ok(())
}
