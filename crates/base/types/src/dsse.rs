//! DSSE (Dead Simple Signing Envelope) with Ed25519. An envelope is JSON that holds a payload's
//! exact bytes and signatures over them. All signed documents use it: the vendor's entitlements,
//! key sets and replies, and a cluster's usage reports.
//!
//! The specification is at <https://github.com/secure-systems-lab/dsse>. The signed bytes are
//! DSSE's pre-authentication encoding (PAE): `DSSEv1`, the document's type, its payload, and the
//! length of each. So a signature is never valid for a document of another type. No field names an
//! algorithm, so an attacker can't choose a weak one. One signature of a trusted key is enough.
//! Signatures of unknown keys are ignored, so that keys can be rotated.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ed25519_dalek::{Signature, Signer, SigningKey, VerifyingKey};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::limits::SIGNATURES_MAX;

/// A kind of signed document. Each kind defines one constant of this type, and signs and verifies
/// through it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DocumentType {
    pub payload_type: &'static str,
    /// The name in messages, such as `an entitlement`.
    pub name: &'static str,
    /// The largest size of the whole envelope.
    pub bytes_max: usize,
}

/// Why an envelope was not opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DsseError {
    #[error("{bytes} bytes are too many for {name}: expected at most {max}")]
    TooLarge { name: &'static str, bytes: usize, max: usize },
    #[error("not {name}, or cut off: {reason}; expected the whole file as the vendor signed it")]
    NotAnEnvelope { name: &'static str, reason: String },
    #[error("payloadType `{found}` is not that of {name}: expected `{expected}`")]
    WrongType { name: &'static str, found: String, expected: &'static str },
    #[error("{field} is not base64: {reason}; expected the file exactly as the vendor signed it")]
    NotBase64 { field: &'static str, reason: String },
    #[error("signatures is empty: expected one by the vendor; ask the vendor for a signed file")]
    NoSignature,
    #[error("signatures has {count} entries: expected at most {max}")]
    TooManySignatures { count: usize, max: usize },
    #[error(
        "signed with unknown key {found}: trusted are [{trusted}]; ask the vendor which key signs \
         {name}"
    )]
    UnknownKey { name: &'static str, found: String, trusted: String },
    #[error(
        "wrong signature of key {key_id}: the content was changed after it was signed; ask the \
         vendor for the file again"
    )]
    WrongSignature { key_id: String },
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Envelope {
    #[serde(rename = "payloadType")]
    payload_type: String,
    payload: String,
    signatures: Vec<KeySignature>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct KeySignature {
    keyid: String,
    sig: String,
}

/// The id of an Ed25519 public key: the first 16 hexadecimal digits of its SHA-256.
#[must_use]
pub fn key_id(public: &[u8; 32]) -> String {
    hex::encode(&Sha256::digest(public)[..8])
}

impl DocumentType {
    /// The envelope with this payload, signed by each of the keys.
    #[must_use]
    pub fn sign<'a>(
        &self,
        payload: &[u8],
        keys: impl IntoIterator<Item = &'a SigningKey>,
    ) -> Vec<u8> {
        let signed = self.signed_bytes(payload);
        let signatures = keys.into_iter().map(|key| KeySignature {
            keyid: key_id(key.verifying_key().as_bytes()),
            sig: STANDARD.encode(key.sign(&signed).to_bytes()),
        });
        let envelope = Envelope {
            payload_type: self.payload_type.to_owned(),
            payload: STANDARD.encode(payload),
            signatures: signatures.collect(),
        };
        serde_json::to_vec(&envelope).expect("plain data without maps is always JSON")
    }

    /// The payload, if one of the `trusted` keys signed it.
    ///
    /// # Errors
    /// The first thing that is wrong, by name and value, and what was expected.
    pub fn verify(&self, envelope: &[u8], trusted: &[[u8; 32]]) -> Result<Vec<u8>, DsseError> {
        let envelope = self.parse_envelope(envelope)?;
        let payload = envelope.payload()?;
        let signed = self.signed_bytes(&payload);
        // A trusted key whose signature did not verify. Another signature may still be valid.
        let mut failed_key_id = None;
        for signature in &envelope.signatures {
            let Some(public) = trusted.iter().find(|public| key_id(public) == signature.keyid)
            else {
                continue;
            };
            if is_valid_signature(public, &signed, &decode_base64("sig", &signature.sig)?) {
                return Ok(payload);
            }
            failed_key_id = Some(signature.keyid.clone());
        }
        Err(match failed_key_id {
            Some(key_id) => DsseError::WrongSignature { key_id },
            None => DsseError::UnknownKey {
                name: self.name,
                found: envelope.key_ids().join(", "),
                trusted: trusted.iter().map(key_id).collect::<Vec<_>>().join(", "),
            },
        })
    }

    /// Returns the payload without checking its signatures, and the key ids that the signatures
    /// name.
    ///
    /// # Errors
    /// The envelope can't be read.
    pub fn read_unverified(&self, envelope: &[u8]) -> Result<(Vec<u8>, Vec<String>), DsseError> {
        let envelope = self.parse_envelope(envelope)?;
        Ok((envelope.payload()?, envelope.key_ids()))
    }

    fn parse_envelope(&self, bytes: &[u8]) -> Result<Envelope, DsseError> {
        let Self { payload_type: expected, name, bytes_max } = *self;
        if bytes.len() > bytes_max {
            return Err(DsseError::TooLarge { name, bytes: bytes.len(), max: bytes_max });
        }
        let envelope: Envelope = serde_json::from_slice(bytes)
            .map_err(|error| DsseError::NotAnEnvelope { name, reason: error.to_string() })?;
        if envelope.payload_type != expected {
            let found = truncate_and_escape(&envelope.payload_type, 80);
            return Err(DsseError::WrongType { name, found, expected });
        }
        match envelope.signatures.len() {
            0 => Err(DsseError::NoSignature),
            1..=SIGNATURES_MAX => Ok(envelope),
            count => Err(DsseError::TooManySignatures { count, max: SIGNATURES_MAX }),
        }
    }

    /// DSSE's pre-authentication encoding. Type and payload each follow their length, so that the
    /// bytes differ if the type or the payload differs.
    fn signed_bytes(&self, payload: &[u8]) -> Vec<u8> {
        let payload_type = self.payload_type;
        let payload_length = payload.len();
        let header = format!("DSSEv1 {} {payload_type} {payload_length} ", payload_type.len());
        [header.as_bytes(), payload].concat()
    }
}

impl Envelope {
    fn payload(&self) -> Result<Vec<u8>, DsseError> {
        decode_base64("payload", &self.payload)
    }

    fn key_ids(&self) -> Vec<String> {
        self.signatures.iter().map(|signature| truncate_and_escape(&signature.keyid, 16)).collect()
    }
}

/// Whether `signature` was made with the key `public` over the bytes `signed`. `verify_strict` also
/// refuses keys of small order, with which one signature fits any document.
fn is_valid_signature(public: &[u8; 32], signed: &[u8], signature: &[u8]) -> bool {
    let (Ok(public), Ok(signature)) =
        (VerifyingKey::from_bytes(public), Signature::from_slice(signature))
    else {
        return false;
    };
    public.verify_strict(signed, &signature).is_ok()
}

/// The first `characters` of an unverified text, without control characters, because the text
/// appears in logs and terminals.
fn truncate_and_escape(text: &str, characters: usize) -> String {
    text.chars().take(characters).flat_map(char::escape_debug).collect()
}

fn decode_base64(field: &'static str, text: &str) -> Result<Vec<u8>, DsseError> {
    STANDARD.decode(text).map_err(|error| DsseError::NotBase64 { field, reason: error.to_string() })
}
