//! The signed reply that the vendor's server (a License Node) returns for a cluster's usage report.
//! It accepts or rejects the report, and may carry a newer entitlement (the cluster's list of
//! licenses) or a newer set of vendor keys. It names the report's digest, so it can't be replayed
//! for another report.

use ed25519_dalek::SigningKey;
use serde::{Deserialize, Serialize};

use super::ReportDigest;
use crate::dsse::{DocumentType, DsseError};
use crate::limits::REPLY_BYTES_MAX;
use crate::names::{ClusterId, Series};

const DOCUMENT: DocumentType = DocumentType {
    payload_type: "application/vnd.leasehold.reply.v1+json",
    name: "a reply",
    bytes_max: REPLY_BYTES_MAX,
};
const FORMAT: u32 = 1;

/// The payload of a reply. An *envelope* is a payload with its signatures.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VendorReply {
    format: u32,
    #[serde(with = "crate::as_text")]
    pub cluster: ClusterId,
    /// The id of the report's *series*: an unbroken run of cumulative usage totals. A cluster that
    /// is restored from a backup begins a new series.
    #[serde(with = "crate::as_text")]
    pub series: Series,
    /// The report's sequence number.
    pub seq: u64,
    /// The report that this is the reply to.
    pub report: ReportDigest,
    pub verdict: ReportVerdict,
    /// The vendor has lost earlier reports. The next report must contain all totals, not only those
    /// that have increased.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_forgotten: bool,
    /// Whether `has_forgotten` is reliable for a report that replaces earlier ones
    /// ([`Report::replaces`](super::Report::replaces)). If a proxy rejects a report as too long,
    /// the cluster sends a replacement, and the vendor sees a gap in the sequence numbers. License
    /// Nodes of version 0.1 mistake that gap for lost reports, and never set this field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub knows_replaced: bool,
    /// The report has days of earlier series, and the vendor has stored them. License Nodes up to
    /// version 0.2 skip those days, and never set this field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub knows_earlier_days: bool,
    /// The report has usage by license set, and the vendor has stored it. License Nodes up to version 0.3 skip it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub knows_sets: bool,
    /// The envelope of an entitlement that is newer than the cluster's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub entitlement: Option<String>,
    /// The envelope of a key set that is newer than the cluster's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keys: Option<String>,
    /// The [cluster certificate](crate::proof::ClusterCertificate) for the report's `proof_key`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<String>,
}

/// What the vendor decided about a report.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum_macros::IntoStaticStr,
)]
#[strum(serialize_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum ReportVerdict {
    Accepted,
    /// The report is accepted, but a different report had the same sequence number. So two clusters
    /// are running from copies of the same state. This cluster must begin a new series.
    Fork,
    /// Another cluster has replaced this one.
    Retired,
    /// The activation code is unknown, used or too old.
    ActivationRefused,
}

impl ReportVerdict {
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// Why a reply is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplyError {
    #[error(transparent)]
    Envelope(#[from] DsseError),
    #[error("reply refused: {reason}")]
    Payload { reason: String },
    #[error("the vendor's reply is to another report")]
    OtherReport,
}

impl VendorReply {
    #[must_use]
    pub fn new(
        cluster: ClusterId,
        series: Series,
        seq: u64,
        report: ReportDigest,
        verdict: ReportVerdict,
    ) -> Self {
        Self {
            format: FORMAT,
            cluster,
            series,
            seq,
            report,
            verdict,
            has_forgotten: false,
            knows_replaced: false,
            knows_earlier_days: false,
            knows_sets: false,
            entitlement: None,
            keys: None,
            certificate: None,
        }
    }

    /// The reply in `envelope`, if one of these keys signed it for this very report.
    ///
    /// # Errors
    /// The first thing that is wrong.
    pub fn open(
        envelope: &[u8],
        signers: &[[u8; 32]],
        cluster: ClusterId,
        report: ReportDigest,
    ) -> Result<Self, ReplyError> {
        let reply = Self::decode_payload(&DOCUMENT.verify(envelope, signers)?)?;
        // The series and the number need no check, because the report's digest covers them, too.
        if (reply.cluster, reply.report) != (cluster, report) {
            return Err(ReplyError::OtherReport);
        }
        Ok(reply)
    }

    /// The reply in `envelope`, without a check of its signatures.
    ///
    /// # Errors
    /// The envelope can't be read.
    pub fn decode_unverified(envelope: &[u8]) -> Result<Self, ReplyError> {
        Self::decode_payload(&DOCUMENT.read_unverified(envelope)?.0)
    }

    fn decode_payload(payload: &[u8]) -> Result<Self, ReplyError> {
        let reply: Self = serde_json::from_slice(payload)
            .map_err(|error| ReplyError::Payload { reason: error.to_string() })?;
        // Older formats stay readable, because a node may replay old replies from its Raft log.
        if (1..=FORMAT).contains(&reply.format) {
            return Ok(reply);
        }
        let reason = format!("format {}, expected {FORMAT}: upgrade first", reply.format);
        Err(ReplyError::Payload { reason })
    }

    /// The envelope that holds this reply.
    #[must_use]
    pub fn sign(&self, key: &SigningKey) -> Vec<u8> {
        let payload = serde_json::to_vec(self).expect("plain data without maps is always JSON");
        DOCUMENT.sign(&payload, [key])
    }
}
