//! Enrolls a cluster for an installation, with the activation code in its first report.

use leasehold_types::exchange::{ActivationCode, Report};

use crate::calendar::today;
use crate::event::{Activity, AsText, ClusterFlag, CodeRefusal, Notice};
use crate::store::clusters::{self, ClusterRecord};
use crate::store::{WriteTransaction, codes, events, flags, sales, serials};

/// Enrolls a cluster if its activation code is valid, and returns whether it did. Only the staff
/// learns the reason of a refusal, from its event.
///
/// A used code is always rejected, even for the same cluster. Enrolling resets the key that may
/// sign the cluster's reports. So an attacker who finds the used code, along with the key that the
/// cluster had back then, could otherwise enroll again and take the cluster's place.
pub(super) async fn try_enroll(
    transaction: &mut WriteTransaction,
    report: &Report,
    code: &ActivationCode,
    stored_cluster: Option<&ClusterRecord>,
) -> anyhow::Result<bool> {
    let cluster = AsText(report.cluster);
    // The sender chooses its cluster id. In an event's key, that would let it fill the table.
    let Some(stored_code) = codes::find(transaction, code).await? else {
        let key = format!("unknown_code/{}", today()?);
        events::record_or_count(transaction, &key, None, &Activity::UnknownCode { cluster })
            .await?;
        return Ok(false);
    };
    let id = stored_code.installation;
    let runs_another = stored_cluster.is_some_and(|cluster| cluster.installation != id);
    let refusal = stored_code.refusal.or(runs_another.then_some(CodeRefusal::OtherInstallation));
    if let Some(reason) = refusal {
        let key = format!("code_refused/{id}/{}/{reason:?}", today()?).to_lowercase();
        let notice = Notice::CodeRefused { cluster, reason };
        events::record_or_count(transaction, &key, Some(id), &notice).await?;
        return Ok(false);
    }

    codes::mark_used(transaction, code, report.cluster).await?;
    clusters::enroll(transaction, report, id).await?;
    let installation = sales::installation(transaction, id).await?;
    sales::assign_cluster(transaction, &installation, report.cluster).await?;
    if stored_code.is_spare {
        events::record(transaction, Some(id), &Notice::SpareCodeUsed { cluster }).await?;
    }
    if let Some(stored_cluster) = stored_cluster {
        flags::clear(transaction, stored_cluster, ClusterFlag::RetiredButReporting).await?;
    } else if (1..=installation.serial).contains(&report.serial) {
        // The new cluster has a hand-signed entitlement. The orders replace it, which takes a
        // higher serial.
        serials::set(transaction, id, installation.serial.max(report.serial + 1)).await?;
        serials::mark_known(transaction, id, report.serial).await?;
    }
    tracing::info!(%cluster, installation = id, "a cluster has enrolled");
    Ok(true)
}
