//! Finds the certificates or the key among the [parts](super::parts) of a file.

use std::path::Path;

use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::certificates::files::TlsError;
use crate::certificates::parts::{Part, split};

/// Returns the certificates in the `contents` of a file, in PEM or DER. There is at least one.
///
/// # Errors
/// If the file has no certificate, or a part of it is not understood.
pub fn certificates(
    file: &Path,
    contents: &[u8],
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    const EXPECTED: &str = "certificate";
    let parts = split(file, contents, EXPECTED)?;
    let found = parts.iter().filter_map(|part| {
        let Part::Certificate(certificate) = part else { return None };
        Some(certificate.clone())
    });
    let found: Vec<_> = found.collect();
    if found.is_empty() {
        return Err(no_such_thing(file, &parts, EXPECTED));
    }
    Ok(found)
}

/// Returns the first key in a file.
pub(super) fn private_key(
    file: &Path,
    contents: &[u8],
) -> Result<PrivateKeyDer<'static>, TlsError> {
    const EXPECTED: &str = "private key";
    let parts = split(file, contents, EXPECTED)?;
    if parts.iter().any(|part| matches!(part, Part::EncryptedKey)) {
        return Err(TlsError::EncryptedKey { file: file.to_owned() });
    }
    let found = parts.iter().find_map(|part| {
        let Part::Key(key) = part else { return None };
        Some(key.clone_key())
    });
    found.ok_or_else(|| no_such_thing(file, &parts, EXPECTED))
}

/// Logs a warning if a file of authorities has revocation lists. Programs with OpenSSL use them there.
pub(super) fn warn_of_lists(file: &Path, contents: &[u8]) {
    let parts = split(file, contents, "certificate").unwrap_or_default();
    if parts.iter().any(|part| matches!(part, Part::List(_))) {
        tracing::warn!(
            file = %file.display(),
            "a revocation list in the file of authorities has no effect: put it into the file that the \
             setting `revoked` names"
        );
    }
}

/// The error for a file without what was expected. It says what the file has instead, if that is
/// known.
pub(super) fn no_such_thing(file: &Path, parts: &[Part], expected: &'static str) -> TlsError {
    let found = parts.iter().find_map(|part| match part {
        Part::Request => Some("a request: your authority answers it with the certificate"),
        Part::Key(_) | Part::EncryptedKey => Some("a private key: were two files mixed up?"),
        Part::Certificate(_) => Some("a certificate: were two files mixed up?"),
        Part::List(_) => Some("a revocation list: were two files mixed up?"),
        Part::Unused | Part::Text(..) => None,
    });
    let file = file.to_owned();
    match found {
        Some(found) => TlsError::AnotherFile { file, expected, found },
        None => TlsError::NotPem { file, expected },
    }
}
