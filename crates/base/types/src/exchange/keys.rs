//! The vendor's key set, a signed document for key rotation in the manner of TUF (The Update
//! Framework). It lists the keys that may sign entitlements (license files) and the vendor's
//! replies to usage reports, and the *exchange* keys to which a cluster seals (encrypts) its usage
//! reports.
//!
//! A root key that the cluster trusts signs the key set. The root can stay offline, and the other
//! keys can change without any work at the clusters. The version of a key set only increases, which
//! prevents a rollback.

use serde::{Deserialize, Serialize};

use super::PublicKey;
use crate::dsse::{DocumentType, DsseError};
use crate::limits::{KEY_SET_BYTES_MAX, KEY_SETS_SKIPPED_MAX, TRUSTED_KEYS_MAX};

const DOCUMENT: DocumentType = DocumentType {
    payload_type: "application/vnd.leasehold.keys.v1+json",
    name: "a key set",
    bytes_max: KEY_SET_BYTES_MAX,
};
const FORMAT: u32 = 1;
/// The only cipher suite that this version supports: HPKE with X25519 keys. See
/// [`sealed`](super::sealed).
const SUITE: u8 = 1;

/// One version of the vendor's public keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeySet {
    format: u32,
    pub version: u64,
    pub signing: Vec<NamedKey>,
    /// Reports are sealed to the first key whose suite the cluster knows.
    pub exchange: Vec<ExchangeKey>,
    /// The keys that sign the next key sets. If this is empty, the present root keys stay.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub roots: Vec<PublicKey>,
}

/// An Ed25519 key, and the kind of document that it may sign.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedKey {
    pub public: PublicKey,
    #[serde(rename = "use")]
    pub used_for: KeyUse,
}

/// What a key may sign.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KeyUse {
    Entitlement,
    Reply,
    /// A use that a later version of the vendor's software has added, for documents that this
    /// version does not read.
    #[serde(other)]
    Other,
}

/// A key to which reports are sealed. `suite` is the number of its cipher suite.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExchangeKey {
    pub suite: u8,
    pub public: PublicKey,
}

/// Why a key set is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeySetError {
    #[error(transparent)]
    Envelope(#[from] DsseError),
    #[error("key set refused: {reason}")]
    Payload { reason: String },
    #[error("key set of format {format}, but this software reads {FORMAT}: upgrade first")]
    NewerFormat { format: u32 },
    #[error("key set {version} is not above {current}, the one in force: fetch the newest")]
    OldVersion { version: u64, current: u64 },
    #[error(
        "key set {version} is too far above {current}, the one in force: expected at most {max}; ask the \
         vendor whether his keys were stolen"
    )]
    VersionTooFarAhead { version: u64, current: u64, max: u64 },
    #[error("key set without a key that {missing}")]
    Incomplete { missing: &'static str },
    #[error("key set with more than {max} keys of a kind")]
    TooManyKeys { max: usize },
}

impl KeySet {
    #[must_use]
    pub fn new(version: u64, signing: Vec<NamedKey>, exchange: Vec<PublicKey>) -> Self {
        let exchange = exchange.into_iter().map(|public| ExchangeKey { suite: SUITE, public });
        let exchange = exchange.collect();
        Self { format: FORMAT, version, signing, exchange, roots: Vec::new() }
    }

    /// The key set in `envelope`, if one of the `roots` signed it and its version is above
    /// `current`. `current` is the version of the key set in force, or 0 if there is none.
    ///
    /// # Errors
    /// The first thing that is wrong.
    pub fn open(envelope: &[u8], roots: &[[u8; 32]], current: u64) -> Result<Self, KeySetError> {
        let keys = Self::decode_payload(&DOCUMENT.verify(envelope, roots)?)?;
        keys.validate()?;
        let version = keys.version;
        let max_version = current.saturating_add(KEY_SETS_SKIPPED_MAX);
        if version <= current {
            return Err(KeySetError::OldVersion { version, current });
        }
        // Without this limit, a thief of a root key could issue the highest version possible, and
        // no key set could follow. The first key set may have any version.
        if current > 0 && version > max_version {
            return Err(KeySetError::VersionTooFarAhead { version, current, max: max_version });
        }
        Ok(keys)
    }

    /// The key set in `envelope`, without a check of its signatures.
    ///
    /// # Errors
    /// The envelope can't be read.
    pub fn decode_unverified(envelope: &[u8]) -> Result<Self, KeySetError> {
        Self::decode_payload(&DOCUMENT.read_unverified(envelope)?.0)
    }

    /// The envelope that holds this key set, signed by a root.
    #[must_use]
    pub fn sign(&self, root: &ed25519_dalek::SigningKey) -> Vec<u8> {
        let payload = serde_json::to_vec(self).expect("plain data without maps is always JSON");
        DOCUMENT.sign(&payload, [root])
    }

    /// The keys that may sign documents of this kind.
    #[must_use]
    pub fn signers(&self, key_use: KeyUse) -> Vec<[u8; 32]> {
        self.signing.iter().filter(|key| key.used_for == key_use).map(|key| key.public.0).collect()
    }

    /// The key that reports are sealed to.
    #[must_use]
    pub fn exchange_key(&self) -> Option<PublicKey> {
        self.exchange.iter().find(|key| key.suite == SUITE).map(|key| key.public)
    }

    /// Reads the format first, so that the error for a newer format says so.
    fn decode_payload(payload: &[u8]) -> Result<Self, KeySetError> {
        #[derive(Deserialize)]
        struct Probe {
            format: u32,
        }
        let malformed =
            |error: serde_json::Error| KeySetError::Payload { reason: error.to_string() };
        let Probe { format } = serde_json::from_slice(payload).map_err(malformed)?;
        if format > FORMAT {
            return Err(KeySetError::NewerFormat { format });
        }
        serde_json::from_slice(payload).map_err(malformed)
    }

    /// Checks that there is a key for each purpose, and not too many of a kind.
    fn validate(&self) -> Result<(), KeySetError> {
        let key_counts = [self.signing.len(), self.exchange.len(), self.roots.len()];
        if key_counts.iter().any(|count| *count > TRUSTED_KEYS_MAX) {
            return Err(KeySetError::TooManyKeys { max: TRUSTED_KEYS_MAX });
        }
        let missing = if self.signers(KeyUse::Reply).is_empty() {
            "signs replies"
        } else if self.signers(KeyUse::Entitlement).is_empty() {
            "signs entitlements"
        } else if self.exchange_key().is_none() {
            "reports are sealed to"
        } else {
            return Ok(());
        };
        Err(KeySetError::Incomplete { missing })
    }
}
