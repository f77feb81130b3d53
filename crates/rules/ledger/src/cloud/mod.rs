//! The cluster's connection to the software vendor, as state in the ledger: URLs, the vendor's
//! keys, the cluster's signing key, and usage reports with their replies. The vendor's server is
//! called a *License Node*.
//!
//! Reporting follows the outbox pattern. A report is committed before the leader sends it, so every
//! retry has the same content, even under another leader. Nothing here does I/O: `vendor_sync`
//! decides when to send.
//!
//! ```text
//! Enroll ─▶ InstallKeys ─▶ PrepareReport ─▶ (the leader sends it) ─▶ ApplyReply
//! ```
//!
//! | file | holds |
//! |---|---|
//! | `command` | the commands, with their refusals and events |
//! | `reports` | what a report says, how it is signed and encrypted, and what its reply changes |
//! | `rows` | which usage the vendor has not acknowledged |
//! | `pages` | what a report has room for |
//! | `engine_versions` | the versions of the speech engines in use |
//! | `certificate` | the vendor's certificate for this cluster, which engines verify |
//! | `contact` | how long the vendor has not answered, and when nodes stop granting |
//! | `attempts` | which nodes could not reach the vendor, and which one tries next |
//!
//! A reply changes nothing here unless the vendor has signed it. Without a valid reply, only the
//! failed attempts are recorded, for people to see.

mod attempts;
mod certificate;
pub mod command;
mod contact;
mod engine_versions;
mod order_check;
mod pages;
mod reports;
pub(crate) mod rows;
#[cfg(test)]
pub(crate) mod tests;
mod withdrawal;

use attempts::FailedAttemptTimes;
use command::{CloudCommand, CloudEvent, CloudRefusal};
use contact::VendorContact;
use engine_versions::EngineVersions;
use leasehold_types::entitlement::SigningKey;
use leasehold_types::exchange::{
    ActivationCode, KeySet, KeyUse, PARSER, PARSERS, PublicKey, ReportVerdict,
};
use leasehold_types::limits::{CLOUD_URLS_MAX, STORED_EXCHANGES_MAX};
use leasehold_types::proof::ClusterCertificate;
use reports::ReportingState;
use serde::{Deserialize, Serialize};

use crate::Ledger;
use crate::Level;
use crate::event::EventKind;
use crate::id::{Secret, ShortText, Url};
use crate::record::level::is_default;
pub use contact::{ContactAge, ContactCount, ContactState};
pub use leasehold_types::date::DAY_MS;
pub use order_check::SealedQuestion;
pub use reports::{ExchangeOutcome, ExchangeRecord, PendingReport, ReportSeed, SealedReport};

/// The ledger's state of the connection to the vendor.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VendorState {
    #[serde(rename = "enrolment")]
    enrollment: Option<Enrollment>,
    /// The previous enrollment, until the vendor has accepted the activation code of the new one.
    #[serde(rename = "former")]
    previous_enrollment: Option<Box<Enrollment>>,
    /// The vendor's public keys.
    keys: Option<KeySet>,
    reports: ReportingState,
    contact: VendorContact,
    #[serde(default, skip_serializing_if = "is_default")]
    attempts: FailedAttemptTimes,
    #[serde(default, skip_serializing_if = "is_default")]
    engine_versions: EngineVersions,
    #[serde(default, skip_serializing_if = "is_default")]
    certificate: Option<ClusterCertificate>,
    /// When an entitlement took units away, on the ledger's clock, unless a later one has added some. From level 5 on.
    #[serde(default, skip_serializing_if = "is_default")]
    withdrawn_at_ms: Option<u64>,
    /// The URLs that come back if their successors fail before they have answered. From level 6 on.
    #[serde(default, skip_serializing_if = "is_default")]
    replaced_urls: Vec<Url>,
    /// The last report that may have gone to the `replaced_urls`, so its reply proves nothing.
    #[serde(default, skip_serializing_if = "is_default")]
    replaced_after_seq: u64,
}

const URL_TRIAL_LEVEL: Level = Level(6);

/// The cluster's registration at the vendor. Its *identity* is the key that signs its reports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrollment {
    /// The URLs of the License Nodes. Without URLs, people carry reports and replies as files.
    urls: Vec<Url>,
    /// The key that signs reports. `former_identity` signs them, too, because the vendor may not
    /// know the newer key yet.
    identity: Secret,
    former_identity: Option<Secret>,
    /// The key that the next report announces, and that signs the reports after it.
    next_identity: Option<Secret>,
    /// The activation code, until the vendor has answered it.
    code: Option<ActivationCode>,
    /// The vendor has reported that another cluster has taken the place of this one.
    is_retired: bool,
    /// Shows that an operator repeats this enrollment, after the code itself is gone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    code_digest: Option<[u8; 32]>,
}

const CODE_DIGEST_LEVEL: Level = Level(6);

impl Enrollment {
    /// Whether the vendor has accepted `code` for this enrollment, which is still in force.
    #[must_use]
    pub fn has_used(&self, code: &ActivationCode) -> bool {
        self.code_digest == Some(code.digest()) && !self.is_pending() && !self.is_retired
    }

    #[must_use]
    pub fn urls(&self) -> &[Url] {
        &self.urls
    }

    /// Whether the vendor has yet to answer the activation code.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        self.code.is_some()
    }

    /// Whether the vendor has yet to accept a new key.
    #[must_use]
    pub fn is_rekey_pending(&self) -> bool {
        self.next_identity.is_some()
    }

    #[must_use]
    pub fn is_retired(&self) -> bool {
        self.is_retired
    }

    /// The key by which the vendor knows the cluster.
    #[must_use]
    pub fn identity(&self) -> PublicKey {
        public_key_of(self.identity)
    }

    /// The key that the next report announces. While the activation code is pending, this is always
    /// the current key: on enrollment, the vendor trusts the key that signed the report.
    fn identity_to_announce(&self) -> PublicKey {
        match self.next_identity {
            Some(next) if !self.is_pending() => public_key_of(next),
            Some(_) | None => self.identity(),
        }
    }

    /// The keys that sign a report.
    fn signing_keys(&self) -> Vec<SigningKey> {
        let secrets = [Some(self.identity), self.former_identity];
        secrets.into_iter().flatten().map(|secret| SigningKey::from_bytes(&secret.0)).collect()
    }

    /// Switches to the announced key, because the vendor has accepted the report. Returns whether
    /// the key has changed.
    fn rotate_identity(&mut self, announced: PublicKey) -> bool {
        let next = self.next_identity.take_if(|next| public_key_of(*next) == announced);
        if let Some(next) = next {
            self.former_identity = Some(std::mem::replace(&mut self.identity, next));
        }
        next.is_some()
    }
}

fn public_key_of(secret: Secret) -> PublicKey {
    PublicKey(SigningKey::from_bytes(&secret.0).verifying_key().to_bytes())
}

impl VendorState {
    #[must_use]
    pub fn enrollment(&self) -> Option<&Enrollment> {
        self.enrollment.as_ref()
    }

    /// The vendor's key set, if the cluster has received one since its bootstrap.
    #[must_use]
    pub fn keys(&self) -> Option<&KeySet> {
        self.keys.as_ref()
    }

    /// The report whose reply is not yet known.
    #[must_use]
    pub fn pending_report(&self) -> Option<&PendingReport> {
        self.reports.pending_report.as_ref()
    }

    /// The latest exchanges with the vendor, the newest last.
    pub fn exchanges(&self) -> impl DoubleEndedIterator<Item = &ExchangeRecord> {
        self.reports.exchanges.iter()
    }

    /// The ledger's version at which an operator asked for an exchange with the vendor. `None` if
    /// none was asked for, or the exchange has begun.
    #[must_use]
    pub fn exchange_requested_at(&self) -> Option<u64> {
        self.reports.exchange_requested_at
    }

    /// The number of the newest report.
    #[must_use]
    pub fn last_seq(&self) -> u64 {
        self.reports.last_seq
    }

    /// Whether `self` may be a later state than `before`: no number is lower, a certificate stays,
    /// and a report with the same number has the same content.
    pub(super) fn is_valid_successor_of(&self, before: &Self) -> bool {
        let keys_version = |state: &Self| state.keys.as_ref().map_or(0, |keys| keys.version);
        let is_report_valid = match (self.pending_report(), before.pending_report()) {
            (Some(new), Some(old)) => new.seq > old.seq || new == old,
            (None, _) | (_, None) => true,
        };
        is_report_valid
            && self.last_seq() >= before.last_seq()
            && keys_version(self) >= keys_version(before)
            && (self.certificate.is_some() || before.certificate.is_none())
    }

    /// When the vendor last answered a report, on the ledger's clock.
    #[must_use]
    pub fn last_reply_ms(&self) -> Option<u64> {
        self.reports.last_reply_ms
    }
}

impl Ledger {
    #[must_use]
    pub fn cloud(&self) -> &VendorState {
        &self.cloud
    }

    /// The vendor's keys that may sign entitlements (the lists of a cluster's licenses).
    #[must_use]
    pub fn entitlement_signers(&self) -> Vec<[u8; 32]> {
        match &self.cloud.keys {
            Some(keys) => keys.signers(KeyUse::Entitlement),
            None => self.bootstrap_keys(),
        }
    }

    /// The vendor's keys that key sets may be signed with.
    #[must_use]
    pub fn root_keys(&self) -> Vec<[u8; 32]> {
        let roots = self.cloud.keys.as_ref().map(|keys| keys.roots.as_slice()).unwrap_or_default();
        if roots.is_empty() {
            return self.bootstrap_keys();
        }
        roots.iter().map(|root| root.0).collect()
    }

    /// The vendor's keys that the cluster was bootstrapped with.
    fn bootstrap_keys(&self) -> Vec<[u8; 32]> {
        self.bootstrap_config.as_ref().map_or_else(Vec::new, |config| config.trusted_keys.clone())
    }

    pub(super) fn apply_cloud(&mut self, command: &CloudCommand) -> Result<(), CloudRefusal> {
        match command {
            CloudCommand::Enroll { urls, code, identity } => self.enroll(urls, *code, *identity),
            CloudCommand::SetUrls { urls } => self.set_vendor_urls(urls),
            CloudCommand::Rekey { identity } => {
                self.enrollment_mut()?.next_identity = Some(*identity);
                Ok(())
            }
            CloudCommand::RequestExchange => self.request_exchange(),
            CloudCommand::InstallKeys { envelope, parser } => self.install_keys(envelope, *parser),
            CloudCommand::PrepareReport { seq, body, reply_seed } => {
                self.prepare_report(*seq, body, *reply_seed)
            }
            CloudCommand::ApplyReply { reply, parser, next_series } => {
                self.apply_reply(reply, *parser, *next_series)
            }
            CloudCommand::RecordEngineVersions { versions } => {
                self.cloud.engine_versions.record(versions, self.clock_ms);
                Ok(())
            }
            CloudCommand::InstallCertificate { certificate } => {
                self.install_certificate(certificate)
            }
            CloudCommand::RecordFailures { failures } => {
                // Refuses the command if the cluster is not enrolled.
                self.enrollment_mut()?;
                if let Some(failure) = failures.first() {
                    self.record_failed_attempt(failure.node);
                    self.restore_replaced_urls(&failure.url);
                }
                let failures = failures.iter().take(CLOUD_URLS_MAX).cloned().collect();
                self.record_exchange(ExchangeOutcome::Failed(failures));
                Ok(())
            }
        }
    }

    /// Makes the leader report to the vendor at once.
    pub(super) fn request_exchange(&mut self) -> Result<(), CloudRefusal> {
        if self.enrollment_mut()?.urls.is_empty() {
            return Err(CloudRefusal::NoUrl);
        }
        self.cloud.reports.exchange_requested_at = Some(self.version());
        Ok(())
    }

    /// Replaces the enrollment by a new one, which the vendor has yet to accept.
    fn enroll(
        &mut self,
        urls: &[Url],
        code: ActivationCode,
        identity: Secret,
    ) -> Result<(), CloudRefusal> {
        check_url_count(urls)?;
        self.begin_url_trial(urls);
        self.cloud.attempts = FailedAttemptTimes::default();
        if let Some(enrollment) = &mut self.cloud.enrollment
            && enrollment.code == Some(code)
        {
            // With the same code, the operator only corrects a URL. The identity stays, because the
            // vendor may have received the first report, though its answer was lost.
            enrollment.urls = urls.to_vec();
            return Ok(());
        }
        let enrollment = Enrollment {
            urls: urls.to_vec(),
            identity,
            former_identity: None,
            next_identity: None,
            code: Some(code),
            is_retired: false,
            code_digest: (self.level >= CODE_DIGEST_LEVEL).then(|| code.digest()),
        };
        // If the vendor refuses the new code, the previous enrollment is in force again. So store
        // it, unless the vendor never accepted its code either (a typo, for example).
        let previous = self.cloud.enrollment.replace(enrollment);
        if let Some(previous) = previous
            && !previous.is_pending()
        {
            self.cloud.previous_enrollment = Some(Box::new(previous));
        }
        // The pending report was signed with another identity, and may be for another vendor.
        self.cloud.reports.pending_report = None;
        self.record_event(EventKind::Cloud(CloudEvent::CodeEntered));
        Ok(())
    }

    fn set_vendor_urls(&mut self, urls: &[Url]) -> Result<(), CloudRefusal> {
        check_url_count(urls)?;
        self.begin_url_trial(urls);
        self.enrollment_mut()?.urls = urls.to_vec();
        // Nodes that did not reach the former URLs may reach these.
        self.cloud.attempts = FailedAttemptTimes::default();
        self.record_event(EventKind::Cloud(CloudEvent::UrlsChanged { urls: urls.to_vec() }));
        Ok(())
    }

    /// Keeps the URLs of an accepted enrollment until `urls` have answered. An empty list is an
    /// operator's decision for files, and needs no trial.
    fn begin_url_trial(&mut self, urls: &[Url]) {
        let VendorState { enrollment, replaced_urls, .. } = &mut self.cloud;
        if urls.is_empty() || urls == replaced_urls {
            replaced_urls.clear();
        } else if let Some(current) = enrollment
            && self.level >= URL_TRIAL_LEVEL
            && replaced_urls.is_empty()
            && !current.is_pending()
            && current.urls != urls
        {
            replaced_urls.clone_from(&current.urls);
            self.cloud.replaced_after_seq = self.cloud.reports.last_seq;
        }
    }

    /// Ends the trial after a round in which no URL has answered. The round may be from before the trial.
    fn restore_replaced_urls(&mut self, failed: &Url) {
        let VendorState { enrollment, replaced_urls, .. } = &mut self.cloud;
        if let Some(enrollment) = enrollment
            && !replaced_urls.is_empty()
            && enrollment.urls.contains(failed)
        {
            let urls = std::mem::take(replaced_urls);
            enrollment.urls.clone_from(&urls);
            self.record_event(EventKind::Cloud(CloudEvent::UrlsChanged { urls }));
        }
    }

    fn enrollment_mut(&mut self) -> Result<&mut Enrollment, CloudRefusal> {
        self.cloud.enrollment.as_mut().ok_or(CloudRefusal::NotEnrolled)
    }

    /// The key set in `envelope`, if it is valid and newer than the current one.
    ///
    /// # Errors
    /// The key set is invalid or not newer, or this software does not support `parser`, the version
    /// of the rules for reading it.
    pub fn verify_newer_keys(&self, envelope: &[u8], parser: u32) -> Result<KeySet, CloudRefusal> {
        check_parser_supported(parser).map_err(|reason| CloudRefusal::Keys { reason })?;
        let current = self.cloud.keys.as_ref().map_or(0, |keys| keys.version);
        KeySet::open(envelope, &self.root_keys(), current)
            .map_err(|error| CloudRefusal::Keys { reason: error.to_string() })
    }

    fn install_keys(&mut self, envelope: &[u8], parser: u32) -> Result<(), CloudRefusal> {
        let keys = self.verify_newer_keys(envelope, parser)?;
        let version = keys.version;
        self.cloud.keys = Some(keys);
        self.record_event(EventKind::Cloud(CloudEvent::KeysInstalled { version }));
        Ok(())
    }

    /// Adds an exchange to the history that people see.
    fn record_exchange(&mut self, outcome: ExchangeOutcome) {
        let number = self.version();
        let wall_ms = self.events.wall_ms;
        let seq = self.cloud.reports.last_seq;
        let exchanges = &mut self.cloud.reports.exchanges;
        exchanges.push_back(ExchangeRecord { number, wall_ms, seq, outcome });
        while exchanges.len() > STORED_EXCHANGES_MAX {
            exchanges.pop_front();
        }
    }

    /// Records that a part of a valid reply can't be used.
    fn record_rejected_document(&mut self, reason: &str) {
        self.record_event(EventKind::Cloud(CloudEvent::Refused {
            reason: ShortText::from_text_lossy(reason),
        }));
    }

    fn record_verdict(&mut self, verdict: ReportVerdict) {
        if verdict != ReportVerdict::Accepted {
            self.record_event(EventKind::Cloud(CloudEvent::Answered { verdict }));
        }
        self.record_exchange(ExchangeOutcome::Answered(verdict));
    }
}

fn check_url_count(urls: &[Url]) -> Result<(), CloudRefusal> {
    if urls.len() <= CLOUD_URLS_MAX {
        return Ok(());
    }
    Err(CloudRefusal::TooManyUrls { max: CLOUD_URLS_MAX })
}

fn check_parser_supported(parser: u32) -> Result<(), String> {
    if PARSERS.contains(parser) {
        return Ok(());
    }
    Err(format!("parser {parser} is not known to this software, which has {PARSER}: upgrade first"))
}
