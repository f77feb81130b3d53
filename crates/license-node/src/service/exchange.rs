//! Answers one report, from its encrypted bytes to the encrypted reply, in one transaction.
//!
//! A report is stored once, and a repeated report gets the stored reply. So it does not matter who
//! sends a report, how often, or which of several instances receives it. Counts are cumulative, and
//! the higher of two counts is the valid one.

use anyhow::{Context, anyhow};
use leasehold_types::exchange::sealed::{SealedMessageKind, seal};
use leasehold_types::exchange::{
    ActivationCode, PublicKey, Report, ReportDigest, ReportVerdict, VendorReply,
};

use super::vault::Vault;
use crate::store::clusters::{self, ClusterFlag, ClusterRecord};
use crate::store::sales::{self, Installation};
use crate::store::{VendorDatabase, WriteTransaction, now_s, series, unknown_clusters};

/// A cluster may start another series of reports. If it does so within this time after the last
/// report of the old series, two running clusters share one id.
const CLONE_DETECTION_WINDOW_S: i64 = 48 * 3_600;

pub(crate) struct ReportHandler {
    pub(crate) store: VendorDatabase,
    pub(crate) vault: Vault,
    /// Whether to accept test clusters, whose days are shorter than real ones.
    pub(crate) accepts_test_clusters: bool,
}

/// The report is encrypted to a key that this License Node does not have. This is the only error
/// whose reason the sender learns. With it, the cluster knows that it must fetch the key set.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("encrypted to a key that this License Node does not have")]
pub(crate) struct UnknownKey;

/// The sender is not a customer's cluster, or the report was altered.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("not a valid report of a known cluster")]
pub(crate) struct ReportRejected;

/// An encrypted reply, and the result for metrics and logs.
pub(crate) struct ExchangeResult {
    pub(crate) sealed: Vec<u8>,
    pub(crate) outcome: &'static str,
}

/// A report with a valid signature of its cluster.
struct VerifiedReport {
    report: Report,
    digest: ReportDigest,
    signer: PublicKey,
}

impl ReportHandler {
    /// Answers an encrypted report. `via` says how the report arrived. `random` is for the
    /// encryption of the reply.
    ///
    /// # Errors
    /// [`UnknownKey`] and [`ReportRejected`] are the sender's errors. Any other error is the License
    /// Node's own.
    pub(crate) async fn handle_report(
        &self,
        sealed: &[u8],
        via: &str,
        random: [u8; 32],
    ) -> anyhow::Result<ExchangeResult> {
        let envelope = self.vault.decrypt_report(sealed).context(ReportRejected)?;
        let claimed = Report::decode_unverified(&envelope).context(ReportRejected)?;
        let mut transaction = self.store.begin().await?;
        let known = clusters::find(&mut transaction, claimed.cluster).await?;
        if known.is_none() && claimed.code.is_none() {
            return Err(self.reject_unknown_cluster(transaction, &envelope, &claimed).await?);
        }
        let signed = verify_report(&envelope, &claimed, known.as_ref()).context(ReportRejected)?;
        let (report, digest) = (&signed.report, signed.digest);
        if report.test && !self.accepts_test_clusters {
            return Err(
                anyhow!("a test cluster: see --accept-test-clusters").context(ReportRejected)
            );
        }
        let stored = clusters::stored_reply(&mut transaction, report, digest).await?;
        let (outcome, envelope) = match stored {
            // The stored reply is signed again, because the vendor may have changed the signing key
            // since then.
            Some(stored) => {
                ("repeated", self.vault.sign_reply(&VendorReply::decode_unverified(&stored)?))
            }
            None => self.process_new_report(&mut transaction, &signed, known, via).await?,
        };
        transaction.commit().await?;
        let sealed = seal(SealedMessageKind::Reply(digest), &envelope, &report.reply_key, random)?;
        Ok(ExchangeResult { sealed, outcome })
    }

    /// Returns the error for a cluster that is not enrolled. Such a cluster gets no reply, but the
    /// vendor's staff can see it. After a restore, it may be a customer's.
    async fn reject_unknown_cluster(
        &self,
        mut transaction: WriteTransaction,
        envelope: &[u8],
        claimed: &Report,
    ) -> anyhow::Result<anyhow::Error> {
        let is_signed = Report::verify(envelope, &[claimed.identity.0]).is_ok();
        if is_signed && (!claimed.test || self.accepts_test_clusters) {
            unknown_clusters::record(&mut transaction, claimed).await?;
            transaction.commit().await?;
        }
        let cluster = claimed.cluster;
        Ok(anyhow!("cluster {cluster} is not known, and sent no code").context(ReportRejected))
    }

    /// Makes the first reply to a report. Returns the result for metrics and logs, and the signed
    /// reply.
    async fn process_new_report(
        &self,
        transaction: &mut WriteTransaction,
        signed: &VerifiedReport,
        known: Option<ClusterRecord>,
        via: &str,
    ) -> anyhow::Result<(&'static str, Vec<u8>)> {
        let report = &signed.report;
        if let Some(code) = &report.code
            && !try_enroll(transaction, report, code, known.as_ref()).await?
        {
            // The report is not stored, because its sender has no valid code.
            let reply = self.new_reply(signed, ReportVerdict::ActivationRefused);
            return Ok(("activation_refused", self.vault.sign_reply(&reply)));
        }
        let cluster = clusters::find(transaction, report.cluster).await?;
        let cluster = cluster.context("the cluster is missing in the database")?;
        let (verdict, has_gap) =
            self.check_and_extend_series(transaction, report, &cluster, known.is_some()).await?;
        clusters::merge_usage(transaction, report).await?;
        let mut reply = self.new_reply(signed, verdict);
        (reply.has_forgotten, reply.knows_replaced) = (has_gap, report.replaces > 0);
        if verdict != ReportVerdict::Retired {
            clusters::update_from_report(transaction, report, signed.signer, via).await?;
            reply.entitlement = self.newer_entitlement(transaction, report, &cluster).await?;
            reply.keys = self.vault.key_set_newer_than(report.keys);
        }
        let envelope = self.vault.sign_reply(&reply);
        clusters::store_report(transaction, report, signed.digest, &envelope).await?;
        Ok((verdict.as_str(), envelope))
    }

    /// Returns an entitlement that is newer than the cluster's, if there is one. While
    /// [`ClusterFlag::DatabaseRolledBack`] is raised, the cluster gets none: the database may lack orders, and the
    /// cluster would lose their units.
    async fn newer_entitlement(
        &self,
        transaction: &mut WriteTransaction,
        report: &Report,
        cluster: &ClusterRecord,
    ) -> anyhow::Result<Option<String>> {
        let mut installation = sales::installation(transaction, cluster.installation).await?;
        let mut is_forgotten =
            sales::is_serial_lost(transaction, installation.id, report.serial).await?;
        let is_behind = is_forgotten || installation.serial < report.serial;
        if is_behind && self.recover_orders(transaction, report, &installation).await? {
            installation = sales::installation(transaction, installation.id).await?;
            is_forgotten = false;
        }
        if installation.serial < report.serial || is_forgotten {
            clusters::raise_flag(transaction, cluster.id, ClusterFlag::DatabaseRolledBack).await?;
        }
        let flags = clusters::flags(transaction, cluster.id).await?;
        let is_set_back = flags.iter().any(|flag| flag == ClusterFlag::DatabaseRolledBack.as_str());
        if is_set_back || installation.serial <= report.serial {
            return Ok(None);
        }
        let entitlement = sales::entitlement(transaction, &installation, cluster.id).await?;
        Ok(Some(self.vault.sign_entitlement(&entitlement)?))
    }

    /// Enters forgotten orders from the entitlement that a report shows. Returns whether the database
    /// has all orders of the installation again.
    async fn recover_orders(
        &self,
        transaction: &mut WriteTransaction,
        report: &Report,
        installation: &Installation,
    ) -> anyhow::Result<bool> {
        let Some(envelope) = &report.entitlement else { return Ok(false) };
        let issued = self.vault.verify_own_entitlement(envelope, report.cluster);
        let Some(issued) = issued.ok().filter(|it| it.serial == report.serial) else {
            return Ok(false);
        };
        if !sales::recover_orders(transaction, installation, &issued).await? {
            return Ok(false);
        }
        clusters::clear_flag(transaction, report.cluster, ClusterFlag::DatabaseRolledBack).await?;
        tracing::info!(cluster = %report.cluster, "the cluster has a newer entitlement than this restored database: its orders were entered again");
        Ok(true)
    }

    fn new_reply(&self, signed: &VerifiedReport, verdict: ReportVerdict) -> VendorReply {
        let Report { cluster, series, seq, .. } = signed.report;
        VendorReply::new(cluster, series, seq, signed.digest, verdict)
    }

    /// Adds a report to its series. Returns the verdict on the report, and whether earlier reports
    /// are missing here.
    async fn check_and_extend_series(
        &self,
        transaction: &mut WriteTransaction,
        report: &Report,
        cluster: &ClusterRecord,
        was_known: bool,
    ) -> anyhow::Result<(ReportVerdict, bool)> {
        let known = clusters::find_series(transaction, cluster.id, report.series).await?;
        // A cluster never repeats a number and never returns to a closed series. If this one does,
        // it was copied, or restored to an earlier state.
        let last_seq = known.as_ref().map_or(0, |it| it.last_seq);
        // A report that was replaced by a shorter one may arrive late, for example as a file.
        let is_late = report.seq <= last_seq && clusters::was_replaced(transaction, report).await?;
        let is_fork = known.is_some_and(|it| it.is_closed || (report.seq <= last_seq && !is_late));
        let has_gap = report.seq.saturating_sub(report.replaces) > last_seq.saturating_add(1);
        clusters::continue_series(transaction, report).await?;
        for earlier in &report.earlier {
            clusters::close_series(transaction, cluster.id, earlier.series).await?;
        }
        if series::is_unbilled(transaction, report).await? {
            clusters::raise_flag(transaction, cluster.id, ClusterFlag::Unbilled).await?;
        }
        // A report names its series and the earlier ones. If the series of the last report is not
        // among them, the report may come from another cluster with the same id.
        let is_continued = report.usage_by_series().any(|(series, _)| series == cluster.series);
        if was_known && !is_continued {
            let other = clusters::find_series(transaction, cluster.id, cluster.series).await?;
            if other.is_some_and(|other| now_s() - other.last_at < CLONE_DETECTION_WINDOW_S) {
                clusters::raise_flag(transaction, cluster.id, ClusterFlag::Clone).await?;
            }
        }
        // After a restore, this database may have forgotten that the cluster was replaced. The cluster
        // still knows, until it enrolls again with a new code.
        if report.retired && !cluster.is_retired {
            clusters::retire(transaction, cluster.id).await?;
            tracing::warn!(cluster = %cluster.id, "another cluster had replaced this one before this database was restored: it is retired again");
        }
        if cluster.is_retired || report.retired {
            return Ok((ReportVerdict::Retired, false));
        }
        if is_fork {
            clusters::close_series(transaction, cluster.id, report.series).await?;
            clusters::raise_flag(transaction, cluster.id, ClusterFlag::Fork).await?;
            return Ok((ReportVerdict::Fork, false));
        }
        Ok((ReportVerdict::Accepted, has_gap))
    }
}

/// Verifies a report's signature. With an activation code, the key in the report itself is
/// accepted. Without one, the report must be signed by a key of a known cluster.
fn verify_report(
    envelope: &[u8],
    claimed: &Report,
    known: Option<&ClusterRecord>,
) -> anyhow::Result<VerifiedReport> {
    let keys = match (claimed.code, known) {
        (Some(_), _) => vec![claimed.identity],
        // The newer key comes first. After it has signed a report, `clusters::update_from_report` drops
        // the older key.
        (None, Some(known)) => vec![known.keys[1], known.keys[0]],
        (None, None) => Vec::new(),
    };
    let mut refusal = None;
    for signer in keys {
        match Report::verify(envelope, &[signer.0]) {
            Ok(payload) => {
                let report = Report::decode_payload(&payload)?;
                let digest = Report::digest(&payload);
                return Ok(VerifiedReport { report, digest, signer });
            }
            Err(error) => refusal = Some(error),
        }
    }
    Err(refusal.map_or_else(|| anyhow::anyhow!("it has no signature"), Into::into))
}

/// Enrolls a cluster if its code is valid, and returns whether it is. A used code is always
/// rejected. Someone may have found the code together with the cluster's key of that time, and
/// could otherwise take the cluster's place.
async fn try_enroll(
    transaction: &mut WriteTransaction,
    report: &Report,
    code: &ActivationCode,
    known: Option<&ClusterRecord>,
) -> anyhow::Result<bool> {
    let Some(known_code) = sales::find_code(transaction, code).await? else { return Ok(false) };
    let is_of_another = known.is_some_and(|it| it.installation != known_code.installation);
    if known_code.is_used || known_code.is_expired || is_of_another {
        return Ok(false);
    }
    sales::use_code(transaction, code, report.cluster).await?;
    clusters::enroll(transaction, report, known_code.installation).await?;
    let installation = sales::installation(transaction, known_code.installation).await?;
    if let Some(before) = sales::assign_cluster(transaction, &installation, report.cluster).await? {
        clusters::retire(transaction, before).await?;
        tracing::info!(cluster = %before, by = %report.cluster, "another cluster has replaced this one, which is retired");
    }
    tracing::info!(cluster = %report.cluster, installation = installation.id, "a cluster has enrolled");
    Ok(true)
}
