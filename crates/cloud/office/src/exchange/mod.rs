//! The idempotent request handler of the vendor's server. It decrypts and verifies one usage report
//! of a customer's cluster, stores it, and returns an encrypted reply, all in one transaction. The
//! reply carries the cluster's entitlement (the signed list of its licenses) if there is a newer
//! one. The callers are `http.rs`, and `license-node exchange` for reports that arrive as files.
//!
//! A report is stored once, and a repeated report gets the stored reply. So it does not matter who
//! sends a report, how often, or which of several instances receives it. Usage counts are
//! cumulative, and the higher of two counts wins.
//!
//! A cluster numbers its reports (`seq`) within a *series*. These numbers reveal a cluster that was
//! copied or rolled back, and reports that this database has lost. Likewise, the *serial* of an
//! entitlement rises with each order, and reveals orders that this database has lost. The handler
//! raises a *flag* on the cluster for each problem that the vendor's staff must resolve.
//!
//! Orders belong to an *installation*, the customer's account for one cluster. A cluster *enrolls*
//! for an installation with a one-time activation code. The installation's previous cluster, if
//! any, is then *retired*.

mod enrollment;
mod entitlements;
mod order_check;

use anyhow::{Context, anyhow};
use leasehold_types::exchange::sealed::{SealedMessageKind, seal};
use leasehold_types::exchange::{PublicKey, Report, ReportDigest, ReportVerdict, VendorReply};
use leasehold_types::names::ClusterId;

use crate::calendar::{now_s, today};
use crate::event::{Activity, AsText, ClusterFlag};
use crate::exchange::enrollment::try_enroll;
use crate::exchange::entitlements::{add_final_entitlement, add_newer_entitlement};
use crate::keys::random_bytes;
use crate::store::clusters::{self, ClusterRecord};
use crate::store::{
    VendorDatabase, WriteTransaction, events, flags, reports, series, unknown_clusters, usage,
};
use crate::vault::{ActiveVault, UnknownKey, Vault};

/// If a report doesn't mention the cluster's previous series, and that series has reported within
/// this time, two running clusters are assumed to share one id.
const CLONE_DETECTION_WINDOW_S: i64 = 48 * 3_600;

pub struct ReportHandler {
    pub store: VendorDatabase,
    pub vault: ActiveVault,
    /// Whether to accept test clusters, whose days are shorter than real ones.
    pub accepts_test_clusters: bool,
}

/// The sender is not a customer's cluster, or the report was altered.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("not a valid report of a known cluster")]
pub struct ReportRejected;

/// An encrypted reply, and the result for metrics and logs.
pub struct ExchangeResult {
    pub cluster: ClusterId,
    pub sealed_reply: Vec<u8>,
    pub outcome: &'static str,
    /// Whether the cluster can use the reply.
    pub needs_reply: bool,
}

/// A report with a valid signature of its cluster.
struct VerifiedReport {
    report: Report,
    digest: ReportDigest,
    signer: PublicKey,
}

impl ReportHandler {
    /// Answers an encrypted report. `via` says how the report arrived: `http`, `https` or `file`.
    /// `actor` is who passes it in, for its events.
    ///
    /// # Errors
    /// [`UnknownKey`] and [`ReportRejected`] are the sender's fault. Any other error is an internal
    /// one.
    pub async fn handle_report(
        &self,
        sealed_report: &[u8],
        via: &str,
        actor: &str,
    ) -> anyhow::Result<ExchangeResult> {
        let vault = self.vault.get(&self.store).await?;
        let envelope = vault.decrypt_report(sealed_report);
        if envelope.as_ref().is_err_and(anyhow::Error::is::<UnknownKey>) {
            self.record_unknown_key(actor).await?;
        }
        let envelope = envelope.context(ReportRejected)?;
        // The report is decoded before it is verified, because its cluster id selects the key.
        let unverified = Report::decode_unverified(&envelope).context(ReportRejected)?;
        let mut transaction = self.store.write(actor).await?;
        let stored_cluster = clusters::find(&mut transaction, unverified.cluster).await?;
        if stored_cluster.is_none() && unverified.code.is_none() {
            return Err(self.reject_unknown_cluster(transaction, &envelope, &unverified).await?);
        }
        let verified = verify_report(&envelope, &unverified, stored_cluster.as_ref())
            .context(ReportRejected)?;
        let report = &verified.report;
        let digest = verified.digest;
        if report.test && !self.accepts_test_clusters {
            return Err(
                anyhow!("a test cluster: see --accept-test-clusters").context(ReportRejected)
            );
        }
        let stored_reply = reports::stored_reply(&mut transaction, report, digest).await?;
        let (outcome, signed_reply) = match stored_reply {
            // A node that has lost its quorum can't commit a number. Its report only adds usage.
            _ if report.seq == Report::UNNUMBERED && report.code.is_none() => {
                clusters::continue_series(&mut transaction, report, via).await?;
                usage::merge(&mut transaction, report).await?;
                let reply = self.new_reply(&verified, ReportVerdict::Accepted);
                (reply.verdict.as_str(), vault.sign_reply(&reply))
            }
            // The stored reply is signed again, because the vendor may have rotated the signing key
            // since then.
            Some(reply) => ("repeated", vault.sign_reply(&VendorReply::decode_unverified(&reply)?)),
            None => {
                self.process_new_report(&mut transaction, &vault, &verified, stored_cluster, via)
                    .await?
            }
        };
        transaction.commit().await?;
        let sealed_reply = seal(
            SealedMessageKind::Reply(digest),
            &signed_reply,
            &report.reply_key,
            random_bytes()?,
        )?;
        Ok(ExchangeResult {
            cluster: report.cluster,
            sealed_reply,
            outcome,
            needs_reply: report.seq != Report::UNNUMBERED,
        })
    }

    /// Leaves a trace of keys that this server may have lost, for the next rotation. Anyone can send
    /// such a report, so only the first one of a day takes the write lock.
    async fn record_unknown_key(&self, actor: &str) -> anyhow::Result<()> {
        let key = format!("unknown_key/{}", today()?);
        if events::exists(&mut *self.store.read().await?, &key).await? {
            return Ok(());
        }
        let mut transaction = self.store.write(actor).await?;
        events::record_once(&mut transaction, &key, None, &Activity::UnknownKey {}).await?;
        transaction.commit().await
    }

    /// Records a cluster that is not enrolled, and returns the rejection in `Ok`. `Err` means that
    /// the database has failed.
    ///
    /// The record is for the vendor's staff. If this database was restored from a backup, the
    /// sender may be a customer's cluster that enrolled after the backup was made.
    async fn reject_unknown_cluster(
        &self,
        mut transaction: WriteTransaction,
        envelope: &[u8],
        unverified: &Report,
    ) -> anyhow::Result<anyhow::Error> {
        // `identity` is the cluster's public key, as the report itself states it.
        let is_self_signed = Report::verify(envelope, &[unverified.identity.0]).is_ok();
        if is_self_signed && (!unverified.test || self.accepts_test_clusters) {
            unknown_clusters::record(&mut transaction, unverified).await?;
            transaction.commit().await?;
        }
        let cluster = unverified.cluster;
        Ok(anyhow!("cluster {cluster} is not known, and sent no code").context(ReportRejected))
    }

    /// Processes a report that arrives for the first time, and stores it with its reply. Returns
    /// the outcome for metrics and logs, and the signed reply.
    async fn process_new_report(
        &self,
        transaction: &mut WriteTransaction,
        vault: &Vault,
        verified: &VerifiedReport,
        stored_cluster: Option<ClusterRecord>,
        via: &str,
    ) -> anyhow::Result<(&'static str, Vec<u8>)> {
        let report = &verified.report;
        if let Some(code) = &report.code
            && !try_enroll(transaction, report, code, stored_cluster.as_ref()).await?
        {
            // The report is not stored, because its sender has no valid code.
            let reply = self.new_reply(verified, ReportVerdict::ActivationRefused);
            return Ok(("activation_refused", vault.sign_reply(&reply)));
        }
        let cluster = clusters::get(transaction, report.cluster).await?;
        let (verdict, has_gap) = self
            .check_and_extend_series(transaction, report, &cluster, stored_cluster.is_some(), via)
            .await?;
        usage::merge(transaction, report).await?;
        let mut reply = self.new_reply(verified, verdict);
        // `has_forgotten` tells the cluster that this server has lost reports, so the cluster sends
        // all its counts again.
        reply.has_forgotten = has_gap;
        // If a proxy rejects a report as too large, the cluster replaces it by a shorter one with
        // the next `seq`. Servers of version 0.1 mistake the skipped number for a lost report.
        // `knows_replaced` tells the cluster that this server does not.
        reply.knows_replaced = report.replaces > 0;
        reply.knows_earlier_days = report.has_earlier_days();
        reply.knows_sets = !report.sets.is_empty();
        // The usage of a retired cluster is recorded, but the cluster gets no more licenses.
        if verdict == ReportVerdict::Retired {
            add_final_entitlement(transaction, vault, report, &cluster, &mut reply).await?;
        } else {
            clusters::update_from_report(transaction, report, verified.signer, via).await?;
            add_newer_entitlement(transaction, vault, report, &cluster, &mut reply).await?;
            reply.keys = vault.key_set_newer_than(report.keys);
            reply.certificate =
                report.proof_key.map(|key| vault.certify(report.cluster, key).to_text());
        }
        let signed_reply = vault.sign_reply(&reply);
        reports::store(transaction, report, verified.digest, &signed_reply).await?;
        Ok((verdict.as_str(), signed_reply))
    }

    fn new_reply(&self, verified: &VerifiedReport, verdict: ReportVerdict) -> VendorReply {
        let Report { cluster, series, seq, .. } = verified.report;
        VendorReply::new(cluster, series, seq, verified.digest, verdict)
    }

    /// Adds a report to its series. Returns the verdict on the report, and whether earlier reports
    /// are missing from this database.
    ///
    /// For example, if the last stored `seq` of the series is 7:
    ///
    /// | new report | result |
    /// |---|---|
    /// | `seq` 8 | accepted |
    /// | `seq` 10 | accepted with a gap: 8 and 9 are missing |
    /// | `seq` 10, `replaces` 2 | accepted without a gap: it replaces 8 and 9 |
    /// | `seq` 7, with other content than the stored report | a fork: the series is closed |
    async fn check_and_extend_series(
        &self,
        transaction: &mut WriteTransaction,
        report: &Report,
        cluster: &ClusterRecord,
        was_enrolled: bool,
        via: &str,
    ) -> anyhow::Result<(ReportVerdict, bool)> {
        let stored_series = clusters::find_series(transaction, cluster.id, report.series).await?;
        let last_seq = stored_series.as_ref().map_or(0, |stored| stored.last_seq);
        // A report that was replaced by a shorter one may arrive late, for example as a file.
        let is_late_arrival =
            report.seq <= last_seq && reports::was_replaced(transaction, report).await?;
        // A cluster never repeats a number and never returns to a closed series. If this one does,
        // it was copied, or restored to an earlier state.
        let is_fork = stored_series
            .is_some_and(|stored| stored.is_closed || (report.seq <= last_seq && !is_late_arrival));
        let has_gap = report.seq.saturating_sub(report.replaces) > last_seq.saturating_add(1);
        clusters::continue_series(transaction, report, via).await?;
        for earlier in &report.earlier {
            clusters::close_series(transaction, cluster.id, earlier.series).await?;
        }
        // The staff has excluded this series from billing, but it is still in use.
        if series::is_unbilled(transaction, report).await? {
            flags::raise(transaction, cluster, ClusterFlag::Unbilled).await?;
        }
        // A report names its series and the earlier ones. If the series of the last report is not
        // among them, the report may come from another cluster with the same id.
        let mentions_previous_series =
            report.usage_by_series().any(|(series, _)| series == cluster.series);
        if was_enrolled && !mentions_previous_series {
            let previous = clusters::find_series(transaction, cluster.id, cluster.series).await?;
            let arrived_at = previous.map(|previous| previous.last_at.max(cluster.last_contact_at));
            if arrived_at.is_some_and(|arrived_at| now_s() - arrived_at < CLONE_DETECTION_WINDOW_S)
            {
                flags::raise(transaction, cluster, ClusterFlag::Clone).await?;
            }
        }
        // A restore of this database may have lost the fact that the cluster is retired. A retired
        // cluster says so in each report, until it enrolls again with a new code.
        if report.retired && !cluster.is_retired {
            clusters::retire(transaction, cluster.id).await?;
            let event = Activity::ClusterRetired { cluster: AsText(cluster.id) };
            events::record(transaction, Some(cluster.installation), &event).await?;
        }
        if cluster.is_retired || report.retired {
            flags::raise(transaction, cluster, ClusterFlag::RetiredButReporting).await?;
            return Ok((ReportVerdict::Retired, false));
        }
        if is_fork {
            clusters::close_series(transaction, cluster.id, report.series).await?;
            flags::raise(transaction, cluster, ClusterFlag::Fork).await?;
            return Ok((ReportVerdict::Fork, false));
        }
        Ok((ReportVerdict::Accepted, has_gap))
    }
}

/// Verifies a report's signature. With an activation code, the key in the report itself is
/// accepted. Without one, the report must be signed by a key of a known cluster.
fn verify_report(
    envelope: &[u8],
    unverified: &Report,
    stored_cluster: Option<&ClusterRecord>,
) -> anyhow::Result<VerifiedReport> {
    let candidate_keys = match (unverified.code, stored_cluster) {
        (Some(_), _) => vec![unverified.identity],
        // The newer key comes first. Once it has signed a report, `clusters::update_from_report`
        // drops the older key.
        (None, Some(cluster)) => vec![cluster.next_key, cluster.current_key],
        (None, None) => Vec::new(),
    };
    let mut last_error = None;
    for signer in candidate_keys {
        match Report::verify(envelope, &[signer.0]) {
            Ok(payload) => {
                let report = Report::decode_payload(&payload)?;
                let digest = Report::digest(&payload);
                return Ok(VerifiedReport { report, digest, signer });
            }
            Err(error) => last_error = Some(error),
        }
    }
    let error = last_error.map_or_else(|| anyhow!("it has no signature"), Into::into);
    if unverified.code.is_some() {
        return Err(error);
    }
    Err(error.context(format!(
        "the report is not signed with a key of cluster {}. If the customer has restored a backup \
         from before a change of that key, give them a new activation code",
        unverified.cluster
    )))
}
