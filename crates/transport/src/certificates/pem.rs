//! Finds the certificates or the key among the [parts](super::parts) of a file.

use std::path::Path;

use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::certificates::file_parser::{CredentialFileItem, parse_items};
use crate::certificates::files::TlsError;

/// Returns the certificates in the `contents` of a file, in PEM or DER. There is at least one.
///
/// # Errors
/// If the file has no certificate, or a part of it is not understood.
pub fn parse_certificates(
    file: &Path,
    contents: &[u8],
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    const EXPECTED: &str = "certificate";
    let parts = parse_items(file, contents, EXPECTED)?;
    let found = parts.iter().filter_map(|part| {
        let CredentialFileItem::Certificate(certificate) = part else { return None };
        Some(certificate.clone())
    });
    let found: Vec<_> = found.collect();
    if found.is_empty() {
        return Err(missing_item_error(file, &parts, EXPECTED));
    }
    Ok(found)
}

/// Returns the first key in a file.
pub(super) fn parse_private_key(
    file: &Path,
    contents: &[u8],
) -> Result<PrivateKeyDer<'static>, TlsError> {
    const EXPECTED: &str = "private key";
    let parts = parse_items(file, contents, EXPECTED)?;
    if parts.iter().any(|part| matches!(part, CredentialFileItem::EncryptedKey)) {
        return Err(TlsError::EncryptedKey { file: file.to_owned() });
    }
    let found = parts.iter().find_map(|part| {
        let CredentialFileItem::Key(key) = part else { return None };
        Some(key.clone_key())
    });
    found.ok_or_else(|| missing_item_error(file, &parts, EXPECTED))
}

/// Logs a warning if a file of authorities has revocation lists. Programs with OpenSSL use them there.
pub(super) fn warn_if_contains_crls(file: &Path, contents: &[u8]) {
    let parts = parse_items(file, contents, "certificate").unwrap_or_default();
    if parts.iter().any(|part| matches!(part, CredentialFileItem::RevocationList(_))) {
        tracing::warn!(
            target: crate::SDK_LOG_TARGET,
            file = %file.display(),
            "a revocation list in the file of authorities has no effect: put it into the file that the \
             setting `revoked` names"
        );
    }
}

/// The error for a file without what was expected. It says what the file has instead, if that is
/// known.
pub(super) fn missing_item_error(
    file: &Path,
    parts: &[CredentialFileItem],
    expected: &'static str,
) -> TlsError {
    let found = parts.iter().find_map(|part| match part {
        CredentialFileItem::SigningRequest => {
            Some("a request: your authority answers it with the certificate")
        }
        CredentialFileItem::Key(_) | CredentialFileItem::EncryptedKey => {
            Some("a private key: were two files mixed up?")
        }
        CredentialFileItem::Certificate(_) => Some("a certificate: were two files mixed up?"),
        CredentialFileItem::RevocationList(_) => {
            Some("a revocation list: were two files mixed up?")
        }
        CredentialFileItem::Ignored | CredentialFileItem::Text(..) => None,
    });
    let file = file.to_owned();
    match found {
        Some(found) => TlsError::AnotherFile { file, expected, found },
        None => TlsError::NotPem { file, expected },
    }
}
