//! The signed usage report that a cluster sends to the vendor, usually once a day. The cluster
//! sends the vendor nothing else.
//!
//! Usage is reported as cumulative totals, like a monotonic counter. A *series* is an unbroken run
//! of such totals, and a cluster that is restored from an old copy begins a new one. The report
//! also tells the vendor which entitlement (signed list of licenses) and which vendor keys the
//! cluster has, so that the reply can carry newer ones.
//!
//! Every text in a report was chosen by the vendor (features, license sets), or has a form that no
//! name fits into ([`host`](super::host)). So a report can't name anybody at a site, whatever the
//! machines there are called.

use ed25519_dalek::SigningKey;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{ActivationCode, BuildVersion, PublicKey, ReportDigest, ReportedHost};
use crate::date::Date;
use crate::dsse::{DocumentType, DsseError};
use crate::entitlement::SetKind;
use crate::limits::{EARLIER_SERIES_MAX, REPORT_ENVELOPE_BYTES_MAX, REPORT_ROWS_MAX, SETS_MAX};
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
    /// The key that the next reports are signed with.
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
    /// The vendor has told the cluster that another one has replaced it. A License Node that was
    /// restored from a backup may not know this any more.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub retired: bool,
    /// The order of the nodes has no meaning.
    pub nodes: Vec<ReportedNode>,
    /// The counts that have increased since the last accepted report, each with its present total.
    pub usage: Vec<ReportedUse>,
    pub backup: Vec<BackupUse>,
    /// The series before the current one, the oldest first, with the counts that are not yet
    /// reported.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<EarlierSeries>,
    /// The days of the current series whose usage has increased since the last accepted report,
    /// each with all that was counted on it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub days: Vec<ReportedDay>,
    /// The envelope of the entitlement in force. It is sent only after a reply has said that the
    /// vendor has lost earlier reports, because the order behind the entitlement may be lost, too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub entitlement: Option<String>,
    /// The one-time code that enrolls the cluster. Only in the first report.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<ActivationCode>,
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

/// The total count of a feature in its series.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedUse {
    pub feature: FeatureId,
    pub kind: SetKind,
    pub recognitions: u64,
    pub syntheses: u64,
    pub cpa_results: u64,
}

/// What was counted on one day of the customer's calendar.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedDay {
    /// `None`: it is not known on which day this was used.
    pub day: Option<Date>,
    pub usage: Vec<ReportedUse>,
}

/// How often a backup set was needed, and for how long in total.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupUse {
    pub set: SetName,
    pub activations: u64,
    /// How many of the activations were the customer's exercises.
    pub drills: u64,
    pub active_seconds: u64,
}

/// The totals of a series that has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlierSeries {
    #[serde(with = "crate::as_text")]
    pub series: Series,
    pub usage: Vec<ReportedUse>,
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
fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl Report {
    pub const FORMAT: u32 = FORMAT;

    /// The bytes that are signed. The reply names the report by their digest.
    #[must_use]
    pub fn payload(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("plain data without maps is always JSON")
    }

    /// Parses a payload, and checks its format and its number of rows.
    ///
    /// # Errors
    /// The payload is not a report that this version reads.
    pub fn decode_payload(payload: &[u8]) -> Result<Self, ReportError> {
        let malformed =
            |error: serde_json::Error| ReportError::Payload { reason: error.to_string() };
        let report: Self = serde_json::from_slice(payload).map_err(malformed)?;
        // Raft logs contain reports of every released format, and older clusters send them.
        if !(1..=FORMAT).contains(&report.format) {
            let reason = format!("format {}, expected {FORMAT}", report.format);
            return Err(ReportError::Payload { reason });
        }
        let is_too_long = report.row_count() > REPORT_ROWS_MAX
            || report.earlier.len() > EARLIER_SERIES_MAX
            || report.backup.len() > SETS_MAX;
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

    /// The number of usage rows in all series and days.
    #[must_use]
    pub fn row_count(&self) -> usize {
        let day_rows = self.days.iter().map(|day| day.usage.len()).sum::<usize>();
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

    /// The report in `envelope`, without a check of its signatures: it tells which cluster's key to
    /// check them with.
    ///
    /// # Errors
    /// The envelope can't be read.
    pub fn decode_unverified(envelope: &[u8]) -> Result<Self, ReportError> {
        Self::decode_payload(&DOCUMENT.read_unverified(envelope)?.0)
    }
}
