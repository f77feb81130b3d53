//! The signed usage report that a cluster sends to the vendor, usually once a day. The cluster
//! sends the vendor nothing else.
//!
//! Usage is reported as cumulative totals, like a monotonic counter. A *series* is an unbroken run
//! of such totals, and a cluster that is restored from an old copy begins a new one. The report
//! also tells the vendor which entitlement (signed list of licenses) and which vendor keys the
//! cluster has, so that the reply can carry newer ones.
//!
//! A report contains no free text from the customer, such as host names. The vendor has chosen the
//! names of features and license sets. Descriptions of machines are reduced to numbers and values
//! from an allowlist ([`host`](super::host)).

use ed25519_dalek::SigningKey;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::ReportedSetUse;
use super::{ActivationCode, BuildVersion, PublicKey, ReportDigest, ReportedHost};
use crate::date::Date;
use crate::dsse::{DocumentType, DsseError};
use crate::entitlement::SetKind;
use crate::limits::{
    EARLIER_SERIES_MAX, ENGINE_VERSIONS_MAX, REPORT_ENVELOPE_BYTES_MAX, REPORT_ROWS_MAX, SETS_MAX,
};
use crate::names::{ClusterId, FeatureId, Series, SetName};

const DOCUMENT: DocumentType = DocumentType {
    payload_type: "application/vnd.leasehold.report.v1+json",
    name: "a report",
    bytes_max: REPORT_ENVELOPE_BYTES_MAX,
};
const FORMAT: u32 = 1;

/// The payload of a report. An *envelope* is a payload with its signatures.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub format: u32,
    #[serde(with = "crate::as_text")]
    pub cluster: ClusterId,
    /// The series of totals that `usage` belongs to. No number in a series ever falls.
    #[serde(with = "crate::as_text")]
    pub series: Series,
    /// The sequence number, which increases with each report.
    pub seq: u64,
    /// How many earlier reports this one replaces, because a proxy rejected them as too long. The
    /// vendor must not count their sequence numbers as missing.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub replaces: u64,
    /// The key that the reply is sealed (encrypted) to. It is made for this report only.
    pub reply_key: PublicKey,
    /// The cluster's public key, with which the vendor verifies the next reports.
    pub identity: PublicKey,
    /// The serial of the entitlement in force; 0 for none.
    pub serial: u64,
    /// The version of the vendor's key set that the cluster has.
    pub keys: u64,
    pub reads: SupportedFormats,
    /// `from` is the day of the last accepted report, if there was one. `to` is the day of this
    /// report.
    pub from: Option<Date>,
    pub to: Option<Date>,
    /// This is a test cluster, whose days are shorter.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub test: bool,
    /// The vendor has told this cluster that another cluster has replaced it. The cluster repeats
    /// this, because the vendor's server may have lost the fact in a restore from a backup.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub retired: bool,
    /// The order of the nodes has no meaning. A short report has a random sample of them.
    pub nodes: Vec<ReportedNode>,
    /// The versions of the speech engines that were in use since the last accepted report. Short
    /// reports each have a part of this list, and of `backup`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub engines: Vec<ReportedEngine>,
    /// The counts that have increased since the last accepted report, each with its present total.
    pub usage: Vec<ReportedUse>,
    pub backup: Vec<BackupUse>,
    /// Only the holders that have been silent, or are gone. Short reports each have a part.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub holders: Vec<ReportedHolder>,
    /// The series before the current one, the oldest first, with the counts that are not reported
    /// yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<EarlierSeries>,
    /// Usage by day, for the current series. A day is listed, with its full counts, if they have
    /// increased since the last accepted report. Its rows may be spread over several reports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub days: Vec<ReportedDay>,
    /// The rows by license set that have risen. The cluster repeats them until a reply has `knows_sets`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sets: Vec<ReportedSetUse>,
    /// The envelope of the entitlement in force. It is sent only after a reply has said that the
    /// vendor has lost earlier reports, because the vendor may also have lost its record of the
    /// sale.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub entitlement: Option<String>,
    /// In place of `entitlement`, if the report has no room for all of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub entitlement_part: Option<EntitlementPart>,
    /// The one-time code that enrolls the cluster. Only in the first report.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<ActivationCode>,
    /// The key for which the cluster requests a [certificate](crate::proof), until it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proof_key: Option<PublicKey>,
}

/// The newest version of each document that the cluster reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SupportedFormats {
    pub entitlement: u32,
    pub keys: u32,
}

/// The software version and the machine of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedNode {
    pub version: BuildVersion,
    #[serde(flatten)]
    pub host: Option<ReportedHost>,
}

/// A version of the speech engine that is in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedEngine {
    pub version: BuildVersion,
}

/// A piece of the envelope of the entitlement with the report's `serial`. The pieces are sent in
/// order, and [`Report::whole_entitlement`] joins them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntitlementPart {
    /// How many bytes of the envelope come before `text`.
    pub offset: usize,
    pub text: String,
    pub is_last: bool,
}

/// The total count of a feature in its series.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedUse {
    pub feature: FeatureId,
    pub kind: SetKind,
    pub recognitions: u64,
    pub syntheses: u64,
    /// Results of call progress analysis (CPA).
    pub cpa_results: u64,
}

/// What was counted on one day of the customer's calendar.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedDay {
    /// `None`: it is not known on which day this was used.
    pub day: Option<Date>,
    pub usage: Vec<ReportedUse>,
}

/// How often a backup set was active, and for how long in total. A backup set is a bundle of
/// licenses that is granted only during an outage or a drill.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupUse {
    pub set: SetName,
    pub activations: u64,
    /// How many of the activations were failover tests by the customer.
    pub drills: u64,
    pub active_seconds: u64,
}

/// A node that has held units with an unlimited autonomy, which it may grant without a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedHolder {
    /// The node's number in its cluster.
    pub node: u64,
    /// For how long in total the node has held such units without contact to a leader.
    pub silent_seconds: u64,
    /// An operator has stated that the node's data directory will never run again, which has freed
    /// its units.
    pub gone: bool,
}

/// The totals of a series that has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlierSeries {
    #[serde(with = "crate::as_text")]
    pub series: Series,
    pub usage: Vec<ReportedUse>,
    /// Like [`Report::days`]. The cluster repeats these until a reply has `knows_earlier_days`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub days: Vec<ReportedDay>,
}

/// Why a report can't be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReportError {
    #[error(transparent)]
    Envelope(#[from] DsseError),
    #[error("report refused: {reason}")]
    Payload { reason: String },
    #[error("report with too many rows")]
    TooManyRows,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
pub(super) fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl Report {
    pub const FORMAT: u32 = FORMAT;
    /// The `seq` of a report from a node without a quorum. Numbered reports begin at 1.
    pub const UNNUMBERED: u64 = 0;

    /// The bytes that are signed. The reply names the report by their digest.
    #[must_use]
    pub fn payload(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("plain data without maps is always JSON")
    }

    /// A payload as every operator may see it. Until the vendor has got the activation code, any
    /// cluster could enroll with it.
    #[must_use]
    pub fn mask_code(payload: Vec<u8>) -> Vec<u8> {
        #[derive(Deserialize)]
        struct WithCode {
            code: String,
        }
        let Ok(WithCode { code }) = serde_json::from_slice(&payload) else { return payload };
        String::from_utf8_lossy(&payload).replace(&code, "(secret)").into_bytes()
    }

    /// Parses a payload, and checks its format and its number of rows.
    ///
    /// # Errors
    /// The payload is not a report that this version reads.
    pub fn decode_payload(payload: &[u8]) -> Result<Self, ReportError> {
        let malformed =
            |error: serde_json::Error| ReportError::Payload { reason: error.to_string() };
        let report: Self = serde_json::from_slice(payload).map_err(malformed)?;
        // Older formats stay readable, because older clusters send them, and a node may replay them
        // from its Raft log.
        if !(1..=FORMAT).contains(&report.format) {
            let reason = format!("format {}, expected {FORMAT}", report.format);
            return Err(ReportError::Payload { reason });
        }
        let is_too_long = report.row_count() > REPORT_ROWS_MAX
            || report.earlier.len() > EARLIER_SERIES_MAX
            || report.backup.len() > SETS_MAX
            || report.holders.len() > SETS_MAX
            || report.sets.len() > REPORT_ROWS_MAX
            || report.engines.len() > ENGINE_VERSIONS_MAX;
        if is_too_long {
            return Err(ReportError::TooManyRows);
        }
        Ok(report)
    }

    /// Usage, with the series of totals that it belongs to.
    pub fn usage_by_series(&self) -> impl Iterator<Item = (Series, &[ReportedUse])> {
        let earlier = self.earlier.iter().map(|earlier| (earlier.series, &earlier.usage[..]));
        std::iter::once((self.series, &self.usage[..])).chain(earlier)
    }

    /// Each day, with the series that it belongs to.
    pub fn days_by_series(&self) -> impl Iterator<Item = (Series, &ReportedDay)> {
        let earlier = self.earlier.iter().map(|earlier| (earlier.series, &earlier.days));
        let all = std::iter::once((self.series, &self.days)).chain(earlier);
        all.flat_map(|(series, days)| days.iter().map(move |day| (series, day)))
    }

    #[must_use]
    pub fn has_earlier_days(&self) -> bool {
        self.earlier.iter().any(|earlier| !earlier.days.is_empty())
    }

    /// The envelope of the entitlement that this report contains or completes, not yet verified.
    /// `previous` are the cluster's reports before this one, the newest first.
    #[must_use]
    pub fn whole_entitlement(&self, previous: impl IntoIterator<Item = Self>) -> Option<String> {
        let Some(last) = self.entitlement_part.as_ref().filter(|part| part.is_last) else {
            return self.entitlement.clone();
        };
        let same_serial = previous.into_iter().filter(|report| report.serial == self.serial);
        let mut parts = same_serial.filter_map(|report| report.entitlement_part);
        let mut envelope = last.text.clone();
        let mut missing_bytes = last.offset;
        while missing_bytes > 0 {
            // Parts overlap if a report has arrived, and was replaced by a shorter one anyway.
            let part = parts.find(|part| part.offset < missing_bytes)?;
            envelope.insert_str(0, part.text.get(..missing_bytes - part.offset)?);
            missing_bytes = part.offset;
        }
        Some(envelope)
    }

    /// The number of usage rows in all series and days.
    #[must_use]
    pub fn row_count(&self) -> usize {
        let day_rows = self.days_by_series().map(|(_, day)| day.usage.len()).sum::<usize>();
        self.usage_by_series().map(|(_, rows)| rows.len()).sum::<usize>() + day_rows
    }

    #[must_use]
    pub fn digest(payload: &[u8]) -> ReportDigest {
        ReportDigest(Sha256::digest(payload).into())
    }

    /// The envelope around a payload, signed by each of the keys.
    #[must_use]
    pub fn sign<'a>(payload: &[u8], keys: impl IntoIterator<Item = &'a SigningKey>) -> Vec<u8> {
        DOCUMENT.sign(payload, keys)
    }

    /// The payload in an envelope, if one of these keys signed it.
    ///
    /// # Errors
    /// The first thing that is wrong.
    pub fn verify(envelope: &[u8], keys: &[[u8; 32]]) -> Result<Vec<u8>, ReportError> {
        Ok(DOCUMENT.verify(envelope, keys)?)
    }

    /// The report in `envelope`, without a check of its signatures. The receiver needs the cluster
    /// id in the report to find the key for that check.
    ///
    /// # Errors
    /// The envelope can't be read.
    pub fn decode_unverified(envelope: &[u8]) -> Result<Self, ReportError> {
        Self::decode_payload(&DOCUMENT.read_unverified(envelope)?.0)
    }
}
