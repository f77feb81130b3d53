//! Decides whether the reply to a report carries an entitlement.
//!
//! A cluster may have an entitlement that this database doesn't know, because the database went
//! back in time (see [`crate::store::serials`]). A new one could then take units away. So the
//! cluster is flagged, gets nothing, and is asked to attach its entitlement to the next report. If
//! that resolves the doubt, the flag is cleared. Otherwise, the staff must reconcile the orders.

use leasehold_types::exchange::{Report, ReportVerdict, VendorReply};

use crate::calendar::today;
use crate::event::ClusterFlag::{DatabaseRolledBack, NeedsUpgrade, OrdersRecovered};
use crate::store::clusters::{self, ClusterRecord};
use crate::store::sales::{self, Installation};
use crate::store::{WriteTransaction, deliveries, flags, reports, serials};
use crate::vault::Vault;

/// Adds a newer entitlement to `reply`, if the cluster should get one. `reply.has_forgotten` must
/// say whether reports are missing from this database.
pub(super) async fn add_newer_entitlement(
    transaction: &mut WriteTransaction,
    vault: &Vault,
    report: &Report,
    cluster: &ClusterRecord,
    reply: &mut VendorReply,
) -> anyhow::Result<()> {
    let installation = sales::installation(transaction, cluster.installation).await?;
    let raised_flags = flags::of_cluster(transaction, cluster.id).await?;
    let is_flagged = raised_flags.contains(&DatabaseRolledBack);
    let is_lost = serials::is_lost(transaction, installation.id, report.serial).await?;
    // If reports are missing, the file may be from after the database went back.
    let is_from_file =
        report.serial <= installation.exported_serial && !reply.has_forgotten && !is_flagged;
    let is_known = !is_lost && (report.serial <= installation.sent_serial || is_from_file);
    if is_known {
        if is_flagged {
            return Ok(());
        }
    } else if learn_from_attachment(transaction, vault, report, &installation, is_lost).await? {
        flags::clear(transaction, cluster, DatabaseRolledBack).await?;
    } else {
        // Asks only once, because the cluster also sends all its usage again.
        reply.has_forgotten |= !is_flagged;
        return flags::raise(transaction, cluster, DatabaseRolledBack).await;
    }
    serials::mark_known(transaction, installation.id, report.serial).await?;
    deliveries::record(transaction, installation.id, report.serial).await?;

    let installation = sales::installation(transaction, installation.id).await?;
    // The reply may never arrive, so more days count only if the cluster has no older entitlement.
    let Installation { contact_days, sent_contact_days, .. } = installation;
    let has_older = (1..installation.serial).contains(&report.serial);
    if contact_days < sent_contact_days || (contact_days > sent_contact_days && !has_older) {
        serials::set_contact_days(transaction, installation.id, contact_days).await?;
    }
    if installation.serial > report.serial {
        let entitlement = sales::entitlement(transaction, &installation, cluster.id).await?;
        reply.entitlement = Some(vault.sign_entitlement(&entitlement)?);
        serials::mark_sent(transaction, installation.id).await?;
        // The cluster gets it anyway, so that its operators see the rejection as an event.
        if report.reads.entitlement < entitlement.required_parser() {
            return flags::raise(transaction, cluster, NeedsUpgrade).await;
        }
        if !clusters::get(transaction, cluster.id).await?.uses_files() {
            deliveries::record(transaction, installation.id, installation.serial).await?;
        }
    }
    if raised_flags.contains(&NeedsUpgrade) {
        flags::clear(transaction, cluster, NeedsUpgrade).await?;
    }
    Ok(())
}

/// Compares the entitlement in a report with the orders, and recovers lost orders from it. Returns
/// whether the database has all that the cluster was sold.
async fn learn_from_attachment(
    transaction: &mut WriteTransaction,
    vault: &Vault,
    report: &Report,
    installation: &Installation,
    is_lost: bool,
) -> anyhow::Result<bool> {
    let Some(envelope) = reports::attached_entitlement(transaction, report).await? else {
        return Ok(false);
    };
    let entitlement = vault.verify_own_entitlement(&envelope, report.cluster).ok();
    let Some(entitlement) = entitlement.filter(|entitlement| entitlement.serial == report.serial)
    else {
        return Ok(false);
    };
    if !is_lost && serials::matches_orders(transaction, installation, &entitlement).await? {
        return Ok(true);
    }
    let is_recovered = serials::recover_orders(transaction, installation, &entitlement).await?;
    if is_recovered {
        let cluster = clusters::get(transaction, report.cluster).await?;
        flags::raise(transaction, &cluster, OrdersRecovered).await?;
    }
    Ok(is_recovered)
}

/// Takes the licenses of a customer who has left from a retired cluster. A cluster reads no entitlement from a
/// reply that calls it retired, so this one reply accepts its report.
pub(super) async fn add_final_entitlement(
    transaction: &mut WriteTransaction,
    vault: &Vault,
    report: &Report,
    cluster: &ClusterRecord,
    reply: &mut VendorReply,
) -> anyhow::Result<()> {
    let today = today()?;
    let sets = sales::sets(transaction, cluster.installation).await?;
    if sets.iter().all(|set| set.contract_end < today) {
        add_newer_entitlement(transaction, vault, report, cluster, reply).await?;
    }
    if reply.entitlement.is_some() {
        reply.verdict = ReportVerdict::Accepted;
        reply.keys = vault.key_set_newer_than(report.keys);
    }
    Ok(())
}
