//! The vendor's public keys, as a vendor builds them into an engine.

use std::sync::Arc;

use ed25519_dalek::VerifyingKey;
use ed25519_dalek::pkcs8::DecodePublicKey;

use crate::file_text;
use crate::limits::TRUSTED_KEYS_MAX;

/// A key file in UTF-16 has less than a tenth of this.
const KEY_BYTES_MAX: usize = 4 << 10;

/// 1 to 16 public keys: all that the vendor has ever given out for `cluster init --trust`. Cheap to
/// clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VendorKeys(pub(super) Arc<[[u8; 32]]>);

/// Keys are numbered from 1. No message repeats a key, because it may be a private one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidVendorKeys {
    #[error("{count} vendor keys are given: expected 1 to {TRUSTED_KEYS_MAX}")]
    Count { count: usize },
    #[error(
        "vendor key {number} is a private key, which must never be in an engine: use the public \
         key, such as the contents of vendor.public.pem"
    )]
    Private { number: usize },
    #[error(
        "vendor key {number} is not an Ed25519 public key: expected the contents of one PEM file \
         (not its path), or 32 raw bytes"
    )]
    NoKey { number: usize },
}

impl VendorKeys {
    /// Each key is the contents of a PEM file, or 32 raw bytes.
    ///
    /// # Errors
    /// There is no key, there are too many, or one is not a public key.
    pub fn parse(keys: &[impl AsRef<[u8]>]) -> Result<Self, InvalidVendorKeys> {
        if !(1..=TRUSTED_KEYS_MAX).contains(&keys.len()) {
            return Err(InvalidVendorKeys::Count { count: keys.len() });
        }
        let parsed = keys.iter().zip(1..).map(|(key, number)| parse_key(key.as_ref(), number));
        parsed.collect::<Result<_, _>>().map(Self)
    }
}

fn parse_key(bytes: &[u8], number: usize) -> Result<[u8; 32], InvalidVendorKeys> {
    let is_printable = |byte: &u8| byte.is_ascii_graphic() || *byte == b' ';
    let key = match <&[u8; 32]>::try_from(bytes) {
        // Half of all paths with 32 characters would pass as keys.
        Ok(raw) if !raw.iter().all(is_printable) => VerifyingKey::from_bytes(raw).ok(),
        Ok(_) | Err(_) if bytes.len() > KEY_BYTES_MAX => None,
        Ok(_) | Err(_) => {
            let text = file_text::decode(bytes).unwrap_or_default();
            if text.contains("PRIVATE KEY") {
                return Err(InvalidVendorKeys::Private { number });
            }
            // In C, `sizeof` counts the zero at the end of a string.
            let pem = file_text::normalize_pem(text.trim_end_matches('\0'));
            VerifyingKey::from_public_key_pem(&pem).ok()
        }
    };
    let strong_key = key.filter(|key| !key.is_weak());
    strong_key.map(|key| key.to_bytes()).ok_or(InvalidVendorKeys::NoKey { number })
}
