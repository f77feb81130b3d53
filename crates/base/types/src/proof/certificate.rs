//! The cluster certificate, by which the vendor states that a proof key belongs to a licensed
//! cluster. It never expires, because nodes enforce contracts themselves.

use ed25519_dalek::SigningKey;
use serde::{Deserialize, Serialize};

use super::{envelope_text, short_reason, to_json};
use crate::dsse::{DocumentType, DsseError};
use crate::exchange::{KeySet, KeySetError, KeyUse, PublicKey};
use crate::limits::CLUSTER_CERTIFICATE_BYTES_MAX;
use crate::names::ClusterId;

const DOCUMENT: DocumentType = DocumentType {
    payload_type: "application/vnd.leasehold.cluster-certificate.v1+json",
    name: "a cluster certificate",
    bytes_max: CLUSTER_CERTIFICATE_BYTES_MAX,
};

/// A certificate with its chain. It is not verified.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterCertificate {
    /// The envelope of a [`CertifiedCluster`].
    certificate: String,
    /// The envelope of the key set that names the signer. `None` if a vendor key has signed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    keys: Option<String>,
}

/// What the vendor has signed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertifiedCluster {
    #[serde(with = "crate::as_text")]
    pub cluster: ClusterId,
    pub proof_key: PublicKey,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidCertificate {
    #[error(
        "not a cluster certificate, or cut off: {reason}; expected the file of `license-node certify`"
    )]
    Unreadable { reason: String },
    #[error("the cluster certificate is signed with key {found}, but the vendor's are [{trusted}]")]
    ForeignSigner { found: String, trusted: String },
    #[error("the cluster certificate is not valid: {reason}")]
    Rejected { reason: String },
}

impl ClusterCertificate {
    /// Certifies a cluster. `key_set` is the envelope that lets `signer` sign entitlements, unless
    /// clusters trust `signer` itself.
    #[must_use]
    pub fn issue(
        cluster: ClusterId,
        proof_key: PublicKey,
        signer: &SigningKey,
        key_set: Option<&[u8]>,
    ) -> Self {
        let payload = to_json(&CertifiedCluster { cluster, proof_key });
        let certificate = envelope_text(&DOCUMENT.sign(payload.as_bytes(), [signer]));
        Self { certificate, keys: key_set.map(envelope_text) }
    }

    /// Reads the result of [`ClusterCertificate::to_text`].
    ///
    /// # Errors
    /// The text is too long, or is no certificate.
    pub fn parse(text: &[u8]) -> Result<Self, InvalidCertificate> {
        let DocumentType { name, bytes_max: max, .. } = DOCUMENT;
        if text.len() > max {
            return Err(DsseError::TooLarge { name, bytes: text.len(), max }.into());
        }
        Ok(serde_json::from_slice(text)?)
    }

    /// The certificate as it is in a file, and in the vendor's reply.
    #[must_use]
    pub fn to_text(&self) -> String {
        to_json(self)
    }

    /// The certified cluster, if the chain begins at one of `vendor_keys`.
    ///
    /// # Errors
    /// The first thing that is wrong.
    pub fn verify(&self, vendor_keys: &[[u8; 32]]) -> Result<CertifiedCluster, InvalidCertificate> {
        let signers = match &self.keys {
            // Any version will do, so that a certificate outlasts the rotation of its signer.
            Some(keys) => {
                KeySet::open(keys.as_bytes(), vendor_keys, 0)?.signers(KeyUse::Entitlement)
            }
            None => vendor_keys.to_vec(),
        };
        Ok(serde_json::from_slice(&DOCUMENT.verify(self.certificate.as_bytes(), &signers)?)?)
    }
}

impl From<serde_json::Error> for InvalidCertificate {
    fn from(error: serde_json::Error) -> Self {
        Self::Unreadable { reason: short_reason(&error) }
    }
}

impl From<DsseError> for InvalidCertificate {
    fn from(error: DsseError) -> Self {
        if let DsseError::UnknownKey { found, trusted, .. } = error {
            return Self::ForeignSigner { found, trusted };
        }
        Self::Rejected { reason: short_reason(&error) }
    }
}

impl From<KeySetError> for InvalidCertificate {
    fn from(error: KeySetError) -> Self {
        if let KeySetError::Envelope(error) = error {
            return error.into();
        }
        Self::Rejected { reason: short_reason(&error) }
    }
}
