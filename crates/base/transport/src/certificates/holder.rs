//! How the audit trail and the event log name the holder of a client certificate. Unlike an
//! [`Identity`], this gives no rights.

use leasehold_types::names::ShortText;
use sha2::{Digest, Sha256};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::{Identity, Role};

/// How many bytes of a fingerprint make a name. 64 bits tell the certificates of any CA apart.
const FINGERPRINT_NAME_BYTES: usize = 8;

/// Each text is one line of at most 200 bytes. The default stands for a client without a
/// certificate, and has empty texts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CertificateHolder {
    /// The first of these that is not blank: the name in the role's URI, the common name, the
    /// subject, and `sha256:` with the start of the fingerprint.
    pub name: String,
    /// Such as `O=Example, CN=alice`.
    pub subject: String,
    /// SHA-256, as openssl prints it and a revocation file accepts it.
    pub fingerprint: String,
}

impl CertificateHolder {
    /// For a certificate that a listener has accepted.
    pub(crate) fn of_accepted(der: &[u8]) -> Self {
        let (subject, common_name) = subject_and_common_name(der).unwrap_or_default();
        let uri_name = Identity::from_certificate(der).ok().and_then(|identity| identity.name);
        let names = [uri_name, common_name, Some(subject.clone())].into_iter().flatten();
        let name = names.map(|name| one_line(&name)).find(|name| !name.trim().is_empty());
        let unnamed = Self::from_fingerprint(der);
        Self { name: name.unwrap_or(unnamed.name), subject: one_line(&subject), ..unnamed }
    }

    /// For a certificate that a listener has rejected. Any client can make such a certificate with
    /// an administrator's name in it, so the holder is named by the fingerprint.
    pub(crate) fn of_rejected(der: &[u8]) -> Self {
        // The names of engines must not appear in logs.
        let is_engine = Identity::from_certificate(der)
            .is_ok_and(|identity| identity.has_any_role(&[Role::Engine]));
        let (subject, _) = subject_and_common_name(der).filter(|_| !is_engine).unwrap_or_default();
        Self { subject: one_line(&subject), ..Self::from_fingerprint(der) }
    }

    pub(crate) fn from_fingerprint(der: &[u8]) -> Self {
        let bytes: Vec<_> = Sha256::digest(der).iter().map(|byte| format!("{byte:02X}")).collect();
        Self {
            name: format!("sha256:{}", bytes[..FINGERPRINT_NAME_BYTES].concat()),
            subject: String::new(),
            fingerprint: bytes.join(":"),
        }
    }
}

fn subject_and_common_name(der: &[u8]) -> Option<(String, Option<String>)> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    let subject = certificate.subject();
    // Of several common names, the last is the most specific, as in `CN=Users, CN=alice`.
    let common_name = subject.iter_common_name().filter_map(|name| name.as_str().ok()).last();
    Some((subject.to_string(), common_name.map(str::to_owned)))
}

fn one_line(text: &str) -> String {
    ShortText::from_text_lossy(text).into()
}
