//! The *order check*: between its daily reports, a cluster asks whether an order waits for it.
//!
//! The question is signed and [sealed](super::sealed) like a report, and the answer is sealed like a reply. The answer
//! needs no signature: only the vendor learns the key to seal it to, and it can at most cause a report.

use ed25519_dalek::SigningKey;
use serde::{Deserialize, Serialize};

use super::{PublicKey, Report, ReportDigest};
use crate::dsse::DocumentType;
use crate::names::ClusterId;

const DOCUMENT: DocumentType = DocumentType {
    payload_type: "application/vnd.leasehold.order-check.v1+json",
    name: "an order check",
    bytes_max: 4_096,
};

/// Nothing in it depends on the cluster's use or health.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderQuestion {
    #[serde(with = "crate::as_text")]
    pub cluster: ClusterId,
    /// New for each question.
    pub reply_key: PublicKey,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderAnswer {
    /// The serial of the entitlement that a report would bring. 0: there is none.
    pub serial: u64,
}

impl OrderQuestion {
    #[must_use]
    pub fn sign<'a>(&self, keys: impl IntoIterator<Item = &'a SigningKey>) -> Vec<u8> {
        DOCUMENT.sign(&self.payload(), keys)
    }

    /// The question in `envelope`, without a check of its signatures, because its cluster selects the key for that.
    #[must_use]
    pub fn decode_unverified(envelope: &[u8]) -> Option<Self> {
        serde_json::from_slice(&DOCUMENT.read_unverified(envelope).ok()?.0).ok()
    }

    #[must_use]
    pub fn is_signed_by(envelope: &[u8], keys: &[[u8; 32]]) -> bool {
        DOCUMENT.verify(envelope, keys).is_ok()
    }

    /// Binds the answer to this question.
    #[must_use]
    pub fn digest(&self) -> ReportDigest {
        Report::digest(&self.payload())
    }

    fn payload(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("plain data without maps is always JSON")
    }
}

impl OrderAnswer {
    #[must_use]
    pub fn payload(self) -> Vec<u8> {
        serde_json::json!(self).to_string().into_bytes()
    }

    #[must_use]
    pub fn decode(payload: &[u8]) -> Option<Self> {
        serde_json::from_slice(payload).ok()
    }
}
