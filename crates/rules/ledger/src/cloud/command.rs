//! The Raft commands about the cluster's connection to the software vendor, with their refusals and
//! events. A cluster enrolls once with an activation code. Then it sends usage *reports* to the
//! vendor's server (a *License Node*), whose *replies* may carry new licenses and keys.
//!
//! All these types are stored or sent between nodes of different versions: add variants and fields,
//! but never change existing ones.

use std::collections::BTreeSet;

pub use leasehold_types::exchange::ExchangeStep;
use leasehold_types::exchange::{ActivationCode, BuildVersion, PublicKey, ReportVerdict};
use serde::{Deserialize, Serialize};

use crate::id::{NodeId, Secret, ShortText, Url};
use crate::usage::Series;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CloudCommand {
    /// Enrolls the cluster with an activation code. `identity` is a random key, which signs reports
    /// from now on. If the vendor refuses the code, the previous enrollment is in force again.
    #[serde(rename = "Enrol")]
    Enroll { urls: Vec<Url>, code: ActivationCode, identity: Secret },
    /// Sets the URLs of the License Nodes. Without URLs, people carry reports and replies as files.
    #[serde(rename = "Reach")]
    SetUrls { urls: Vec<Url> },
    /// Rotates the key that signs reports. The next report announces the new key, and those after
    /// it are signed with it.
    Rekey { identity: Secret },
    /// An operator requests an immediate exchange with the vendor.
    #[serde(rename = "Ask")]
    RequestExchange,
    /// Installs a newer key set of the vendor. `parser` is the version of the rules for verifying
    /// and reading it.
    InstallKeys { envelope: Vec<u8>, parser: u32 },
    /// Commits the content of the report with this number, before it is sent. The content is then
    /// the same, whichever node sends the report and however often. `reply_seed` is random, and the
    /// key with which the vendor encrypts the reply is derived from it.
    #[serde(rename = "Cut")]
    PrepareReport { seq: u64, body: Vec<u8>, reply_seed: Secret },
    /// Applies the vendor's signed reply to the pending report. The reply may say that two copies
    /// of this cluster are running. The usage totals then restart at zero, as a new *series* with
    /// the random id `next_series`.
    #[serde(rename = "Settle")]
    ApplyReply { reply: Vec<u8>, parser: u32, next_series: Series },
    /// No License Node could be reached, or none gave a valid answer.
    #[serde(rename = "NoteFailures")]
    RecordFailures { failures: Vec<FailedAttempt> },
    /// A node has served speech engines of these versions. From format level 3 on.
    RecordEngineVersions { versions: BTreeSet<BuildVersion> },
    /// Installs the cluster certificate from the vendor's file. From format level 3 on.
    InstallCertificate { certificate: Vec<u8> },
}

/// A failed attempt to exchange messages with a License Node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedAttempt {
    /// The node that tried.
    pub node: NodeId,
    pub url: Url,
    pub step: ExchangeStep,
    /// What went wrong.
    #[serde(rename = "words")]
    pub message: ShortText,
}

/// Why the ledger refused a [`CloudCommand`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CloudRefusal {
    #[error(
        "the cluster is not enrolled: run `leasehold cloud enroll` with the vendor's activation code"
    )]
    NotEnrolled,
    #[error("expected at most {max} URLs")]
    TooManyUrls {
        #[serde(rename = "most")]
        max: usize,
    },
    #[error("{reason}")]
    Keys { reason: String },
    #[error("the next report is number {next}, and the one before it needs a reply first")]
    #[serde(rename = "OutOfTurn")]
    OutOfSequence { next: u64 },
    #[error("the report can't be read, or is too large")]
    Malformed,
    #[error("no report is waiting for a reply: this one was answered before")]
    #[serde(rename = "NotUnderWay")]
    NoPendingReport,
    #[error("{reason}")]
    Reply { reason: String },
    #[error("the cluster has got another activation code or key since this report was written")]
    OutdatedIdentity,
    #[error(
        "the cluster has no URL of a License Node: set one with `leasehold cloud endpoints URL`, \
         or write a report to a file with `leasehold cloud export FILE`"
    )]
    NoUrl,
    #[error("{reason}")]
    Certificate { reason: String },
}

/// Events of the connection to the vendor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CloudEvent {
    /// An operator has entered an activation code.
    CodeEntered,
    /// The vendor has accepted the activation code.
    Enrolled,
    /// The vendor has answered a report, and the answer was not "accepted".
    Answered { verdict: ReportVerdict },
    /// An operator has set the URLs of the License Nodes. Without URLs, reports travel as files.
    #[serde(rename = "Reached")]
    UrlsChanged { urls: Vec<Url> },
    /// The cluster uses a newer key set of the vendor.
    KeysInstalled { version: u64 },
    /// An entitlement, a key set or a cluster certificate in a valid reply can't be used.
    Refused { reason: ShortText },
    /// The cluster has a new identity: another key signs its reports.
    IdentityChanged { identity: PublicKey },
    /// The vendor has not answered for this many days. After `left_days` more, nodes grant nothing
    /// new.
    NoContact { days: u64, left_days: u64 },
    /// The vendor has not answered for too long: nodes grant nothing new.
    ContactLapsed,
    /// Nodes may grant licenses again.
    ContactRestored,
    /// Nodes can prove to engines that the vendor licenses the cluster. From format level 3 on.
    CertificateInstalled,
}
