//! The connection to the vendor, as the ledger knows it: addresses, keys, the cluster's identity,
//! and the reports with their replies.
//!
//! ```text
//! Enrol ─▶ vendor's keys ─▶ Cut: fixes the next report ─▶ (leader sends it) ─▶ Settle: the reply
//!                            └ the same bytes, however often it is sent         └ checked here
//! ```
//!
//! | file | holds |
//! |---|---|
//! | `reports` | what a report says, and what follows from its reply |
//! | `rows` | which usage a report has room for |
//! | `contact` | how long the vendor has not answered, and what nodes stop granting then |
//! | `attempts` | which nodes could not reach the vendor, and which one tries next |
//! | `message` | reports and replies as they are sent: signed and encrypted |
//!
//! A reply changes nothing here unless the vendor has signed it. Without a valid reply, only the
//! failed attempts are recorded, for people to see.

mod attempts;
pub mod command;
mod contact;
mod reports;
mod rows;
#[cfg(test)]
pub(crate) mod tests;

use leasehold_terms::exchange::{
    ActivationCode, KeySet, KeyUse, PARSER, PARSERS, PublicKey, ReportVerdict,
};
use serde::{Deserialize, Serialize};

use super::Ledger;
use super::event::EventKind;
use crate::entitlement::SigningKey;
use crate::id::{Secret, Url, Words};
use crate::ledger::record::level::is_default;
use crate::limits::{CLOUD_URLS_MAX, EXCHANGES_KEPT_MAX};
use attempts::Attempts;
use command::{CloudCommand, CloudEvent, CloudRefusal};
use contact::Contact;
pub use contact::{ContactAge, ContactState, DAY_MS};
use reports::Reports;
pub use reports::{Drawn, Exchange, ExchangeOutcome, Flight, Sealed};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cloud {
    enrolment: Option<Enrolment>,
    /// The former enrolment, until the vendor has accepted the activation code of the newest one.
    former: Option<Box<Enrolment>>,
    keys: Option<KeySet>,
    reports: Reports,
    contact: Contact,
    /// From format level 2 on.
    #[serde(default, skip_serializing_if = "is_default")]
    attempts: Attempts,
}

/// How the vendor knows the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrolment {
    /// Where License Nodes are reached. Without URLs, people carry reports and replies as files.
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
}

impl Enrolment {
    #[must_use]
    pub fn urls(&self) -> &[Url] {
        &self.urls
    }

    /// Whether the vendor has still to answer the enrolment's activation code.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.code.is_some()
    }

    #[must_use]
    pub fn is_retired(&self) -> bool {
        self.is_retired
    }

    /// The key by which the vendor knows the cluster.
    #[must_use]
    pub fn identity(&self) -> PublicKey {
        public(self.identity)
    }

    /// The key that the next report announces. If the activation code is new, that is the current
    /// key, because the vendor trusts the key that signed the report.
    fn announced(&self) -> PublicKey {
        let next = self.next_identity.filter(|_| !self.is_new());
        next.map_or(self.identity(), public)
    }

    /// The keys that sign a report.
    fn signers(&self) -> Vec<SigningKey> {
        let secrets = [Some(self.identity), self.former_identity];
        secrets.into_iter().flatten().map(|secret| SigningKey::from_bytes(&secret.0)).collect()
    }

    /// Takes the announced key into use, because the vendor has accepted the report. Returns
    /// whether the cluster has another key than before.
    fn change_identity(&mut self, announced: PublicKey) -> bool {
        let next = self.next_identity.take_if(|next| public(*next) == announced);
        if let Some(next) = next {
            self.former_identity = Some(std::mem::replace(&mut self.identity, next));
        }
        next.is_some()
    }
}

fn public(secret: Secret) -> PublicKey {
    PublicKey(SigningKey::from_bytes(&secret.0).verifying_key().to_bytes())
}

impl Cloud {
    #[must_use]
    pub fn enrolment(&self) -> Option<&Enrolment> {
        self.enrolment.as_ref()
    }

    /// The vendor's key set, if the cluster has received one since it was founded.
    #[must_use]
    pub fn keys(&self) -> Option<&KeySet> {
        self.keys.as_ref()
    }

    /// The report whose reply is not yet known.
    #[must_use]
    pub fn flight(&self) -> Option<&Flight> {
        self.reports.flight.as_ref()
    }

    /// The latest exchanges with the vendor, the newest last.
    pub fn exchanges(&self) -> impl DoubleEndedIterator<Item = &Exchange> {
        self.reports.exchanges.iter()
    }

    /// The ledger's version at which an operator asked for an exchange with the vendor. `None` if
    /// none was asked for, or the exchange has begun.
    #[must_use]
    pub fn asked(&self) -> Option<u64> {
        self.reports.asked
    }

    /// The number of the newest report.
    #[must_use]
    pub fn last_seq(&self) -> u64 {
        self.reports.last
    }

    /// Whether `self` may be a later state than `before`: no number is lower, and a report with the
    /// same number has the same content.
    pub(super) fn may_follow(&self, before: &Self) -> bool {
        let version = |cloud: &Self| cloud.keys.as_ref().map_or(0, |keys| keys.version);
        let is_same = match (self.flight(), before.flight()) {
            (Some(now), Some(was)) => now.seq > was.seq || now == was,
            (None, _) | (_, None) => true,
        };
        is_same && self.last_seq() >= before.last_seq() && version(self) >= version(before)
    }

    /// When the vendor last answered a report, on the ledger's clock.
    #[must_use]
    pub fn answered_ms(&self) -> Option<u64> {
        self.reports.answered_ms
    }
}

impl Ledger {
    #[must_use]
    pub fn cloud(&self) -> &Cloud {
        &self.cloud
    }

    /// The vendor's keys that entitlements may be signed with.
    #[must_use]
    pub fn entitlement_signers(&self) -> Vec<[u8; 32]> {
        match &self.cloud.keys {
            Some(keys) => keys.signers(KeyUse::Entitlement),
            None => self.founding.as_ref().map_or_else(Vec::new, |it| it.trusted_keys.clone()),
        }
    }

    /// The vendor's keys that key sets may be signed with.
    #[must_use]
    pub fn roots(&self) -> Vec<[u8; 32]> {
        let named = self.cloud.keys.as_ref().map(|keys| keys.roots.as_slice()).unwrap_or_default();
        if named.is_empty() {
            return self.founding.as_ref().map_or_else(Vec::new, |it| it.trusted_keys.clone());
        }
        named.iter().map(|root| root.0).collect()
    }

    pub(super) fn apply_cloud(&mut self, command: &CloudCommand) -> Result<(), CloudRefusal> {
        match command {
            CloudCommand::Enrol { urls, code, identity } => self.enrol(urls, *code, *identity),
            CloudCommand::Reach { urls } => self.reach_cloud(urls),
            CloudCommand::Rekey { identity } => {
                self.enrolment_mut()?.next_identity = Some(*identity);
                Ok(())
            }
            CloudCommand::Ask => {
                if self.enrolment_mut()?.urls.is_empty() {
                    return Err(CloudRefusal::NoUrl);
                }
                self.cloud.reports.asked = Some(self.version());
                Ok(())
            }
            CloudCommand::InstallKeys { envelope, parser } => self.install_keys(envelope, *parser),
            CloudCommand::Cut { seq, body, reply_seed } => self.cut(*seq, body, *reply_seed),
            CloudCommand::Settle { reply, parser, next_series } => {
                self.settle_report(reply, *parser, *next_series)
            }
            CloudCommand::NoteFailures { failures } => {
                self.enrolment_mut()?;
                if let Some(failure) = failures.first() {
                    self.note_attempt(failure.node);
                }
                let failures = failures.iter().take(CLOUD_URLS_MAX).cloned().collect();
                self.note_exchange(ExchangeOutcome::Failed(failures));
                Ok(())
            }
        }
    }

    /// Replaces the enrolment by a new one, which the vendor has still to accept.
    fn enrol(
        &mut self,
        urls: &[Url],
        code: ActivationCode,
        identity: Secret,
    ) -> Result<(), CloudRefusal> {
        require_few(urls)?;
        self.cloud.attempts = Attempts::default();
        let same = self.cloud.enrolment.as_mut().filter(|it| it.code == Some(code));
        if let Some(enrolment) = same {
            // With the same code, the operator only corrects a URL. The identity stays, because the
            // vendor may have received the first report, though its answer was lost.
            enrolment.urls = urls.to_vec();
            return Ok(());
        }
        let enrolment = Enrolment {
            urls: urls.to_vec(),
            identity,
            former_identity: None,
            next_identity: None,
            code: Some(code),
            is_retired: false,
        };
        // If the vendor refuses the new code, the former enrolment is in force again. A former one
        // whose own code was never accepted, such as a mistyped one, is not kept for that.
        let former = self.cloud.enrolment.replace(enrolment).filter(|it| !it.is_new());
        if let Some(former) = former {
            self.cloud.former = Some(Box::new(former));
        }
        // The report in progress was signed with another identity, and may be for another vendor.
        self.cloud.reports.flight = None;
        self.record(EventKind::Cloud(CloudEvent::CodeEntered));
        Ok(())
    }

    fn reach_cloud(&mut self, urls: &[Url]) -> Result<(), CloudRefusal> {
        require_few(urls)?;
        self.enrolment_mut()?.urls = urls.to_vec();
        // Nodes that did not reach the former URLs may reach these.
        self.cloud.attempts = Attempts::default();
        self.record(EventKind::Cloud(CloudEvent::Reached { urls: urls.to_vec() }));
        Ok(())
    }

    fn enrolment_mut(&mut self) -> Result<&mut Enrolment, CloudRefusal> {
        self.cloud.enrolment.as_mut().ok_or(CloudRefusal::NotEnrolled)
    }

    /// The key set in `envelope`, if it is valid and newer than the current one.
    ///
    /// # Errors
    /// Why not.
    pub fn newer_keys(&self, envelope: &[u8], parser: u32) -> Result<KeySet, CloudRefusal> {
        require_known(parser).map_err(|reason| CloudRefusal::Keys { reason })?;
        let current = self.cloud.keys.as_ref().map_or(0, |keys| keys.version);
        KeySet::open(envelope, &self.roots(), current)
            .map_err(|error| CloudRefusal::Keys { reason: error.to_string() })
    }

    fn install_keys(&mut self, envelope: &[u8], parser: u32) -> Result<(), CloudRefusal> {
        let keys = self.newer_keys(envelope, parser)?;
        let version = keys.version;
        self.cloud.keys = Some(keys);
        self.record(EventKind::Cloud(CloudEvent::KeysInstalled { version }));
        Ok(())
    }

    /// Adds an exchange to the history that people see.
    fn note_exchange(&mut self, outcome: ExchangeOutcome) {
        let (number, wall_ms) = (self.version(), self.events.wall_ms);
        let seq = self.cloud.reports.last;
        let exchanges = &mut self.cloud.reports.exchanges;
        exchanges.push_back(Exchange { number, wall_ms, seq, outcome });
        while exchanges.len() > EXCHANGES_KEPT_MAX {
            exchanges.pop_front();
        }
    }

    /// Records that a part of a valid reply can't be used.
    fn note_refused(&mut self, reason: &str) {
        self.record(EventKind::Cloud(CloudEvent::Refused { reason: Words::of(reason) }));
    }

    fn note_verdict(&mut self, verdict: ReportVerdict) {
        if verdict != ReportVerdict::Accepted {
            self.record(EventKind::Cloud(CloudEvent::Answered { verdict }));
        }
        self.note_exchange(ExchangeOutcome::Answered(verdict));
    }
}

fn require_few(urls: &[Url]) -> Result<(), CloudRefusal> {
    if urls.len() <= CLOUD_URLS_MAX {
        return Ok(());
    }
    Err(CloudRefusal::TooManyUrls { most: CLOUD_URLS_MAX })
}

fn require_known(parser: u32) -> Result<(), String> {
    if PARSERS.contains(parser) {
        return Ok(());
    }
    Err(format!("parser {parser} is not known to this software, which has {PARSER}: upgrade first"))
}
