//! Certificates that were revoked before they expired.
//!
//! Authorities publish them in revocation lists. The operator can also list the fingerprints of
//! certificates, because not every authority has a list. All lists in the file are in force, however
//! many an authority has. A list belongs to the key that has signed it, and not only to a name: an
//! authority with a new key often keeps its old name.

use std::collections::HashSet;
use std::path::Path;

use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use sha2::{Digest, Sha256};
use x509_parser::error::X509Error;
use x509_parser::prelude::{FromDer, ReasonCode, X509Certificate};
use x509_parser::revocation_list::CertificateRevocationList;
use x509_parser::time::ASN1Time;

use crate::certificates::file_parser::{CredentialFileItem, is_comment, parse_items};
use crate::certificates::files::TlsError;
use crate::certificates::material::format_utc;
use crate::certificates::pem::missing_item_error;

#[derive(Debug, Default)]
pub(crate) struct RevocationSet {
    lists: Vec<RevocationList>,
    /// The SHA-256 of each certificate that the operator has listed.
    fingerprints: HashSet<[u8; 32]>,
    /// The authorities that the holder trusts.
    trusted_cas: Vec<CertificateDer<'static>>,
}

#[derive(Debug)]
struct RevocationList {
    der: CertificateRevocationListDer<'static>,
    /// The name of the authority, as DER.
    issuer: Vec<u8>,
    /// The serial numbers of the revoked certificates.
    serials: HashSet<Vec<u8>>,
}

/// The extension that names another authority for an entry of a list.
const CERTIFICATE_ISSUER_OID: &str = "2.5.29.29";

impl RevocationSet {
    /// Parses revocation lists in PEM or DER and lines with fingerprints, in any order.
    pub(crate) fn parse(file: &Path, contents: &[u8]) -> Result<Self, TlsError> {
        const EXPECTED: &str = "revocation list";
        let parts = parse_items(file, contents, EXPECTED)?;
        let mut revoked = Self::default();
        for part in &parts {
            match part {
                CredentialFileItem::RevocationList(der) => {
                    let number = revoked.lists.len() + 1;
                    revoked.lists.push(RevocationList::parse(file, number, der.clone())?);
                }
                CredentialFileItem::Text(line, text) => {
                    let found = parse_fingerprint_line(text);
                    if (found.is_none() && looks_like_fingerprint(text))
                        || has_fingerprint_in_comment(text)
                    {
                        return Err(TlsError::NoFingerprint { file: file.to_owned(), line: *line });
                    }
                    revoked.fingerprints.extend(found);
                }
                CredentialFileItem::Certificate(_)
                | CredentialFileItem::Key(_)
                | CredentialFileItem::EncryptedKey
                | CredentialFileItem::SigningRequest
                | CredentialFileItem::Ignored => {}
            }
        }
        if revoked.lists.is_empty() && revoked.fingerprints.is_empty() && !has_only_comments(&parts)
        {
            return Err(missing_item_error(file, &parts, EXPECTED));
        }
        warn_if_contains_certificates(file, &parts);
        Ok(revoked)
    }

    /// Sets the authorities that the holder trusts. Logs a warning for each list that none of them has
    /// signed.
    pub(crate) fn with_trusted_cas(
        self,
        file: &Path,
        authorities: &[CertificateDer<'static>],
    ) -> Self {
        for list in self.lists.iter().filter(|list| !list.is_signed_by_any(authorities)) {
            tracing::warn!(
                target: crate::SDK_LOG_TARGET,
                file = %file.display(), authority = list.issuer_name(),
                "no trusted authority has signed this revocation list. If it is for certificates of an \
                 authority between, that is right. If the authority has a new key, get its new list"
            );
        }
        Self { trusted_cas: authorities.to_vec(), ..self }
    }

    /// Whether one of the certificates that the other side has shown was revoked.
    pub(crate) fn is_any_revoked(&self, shown: &[&CertificateDer<'_>]) -> bool {
        shown.iter().any(|it| self.has_fingerprint_of(it) || self.is_in_crl(it, shown))
    }

    fn has_fingerprint_of(&self, certificate: &CertificateDer<'_>) -> bool {
        !self.fingerprints.is_empty()
            && self.fingerprints.contains(&<[u8; 32]>::from(Sha256::digest(certificate)))
    }

    /// Whether the authority that has issued a certificate has listed it. The authority is a trusted
    /// one, or among the certificates that were shown.
    fn is_in_crl(&self, certificate: &CertificateDer<'_>, shown: &[&CertificateDer<'_>]) -> bool {
        let Ok((_, certificate)) = X509Certificate::from_der(certificate) else { return false };
        let issuer = certificate.issuer().as_raw();
        let naming = self.lists.iter().filter(|list| {
            list.issuer == issuer && list.serials.contains(certificate.raw_serial())
        });
        // Signatures are checked only now, because almost no certificate is on a list.
        naming.into_iter().any(|list| {
            let authorities = self.trusted_cas.iter().chain(shown.iter().copied());
            authorities.filter_map(|it| X509Certificate::from_der(it).ok()).any(|(_, authority)| {
                authority.subject().as_raw() == issuer
                    && may_be_valid_signature(
                        &certificate.verify_signature(Some(authority.public_key())),
                    )
                    && list.may_be_signed_by(&authority)
            })
        })
    }
}

impl RevocationList {
    /// Parses the list `number` in a file. For an outdated list, this only logs a warning. The list stays
    /// in use, because its certificates are still revoked.
    fn parse(
        file: &Path,
        number: usize,
        der: CertificateRevocationListDer<'static>,
    ) -> Result<Self, TlsError> {
        let Ok((_, list)) = CertificateRevocationList::from_der(&der) else {
            let reason = "it is no valid revocation list";
            return Err(TlsError::DamagedPem { file: file.to_owned(), block: number, reason });
        };
        if let Some(until) = list.next_update().filter(|until| *until < ASN1Time::now()) {
            tracing::warn!(
                target: crate::SDK_LOG_TARGET,
                file = %file.display(), until = format_utc(until),
                "this revocation list is outdated: get a newer one from the authority"
            );
        }
        let mut serials = HashSet::new();
        for revoked in list.iter_revoked_certificates() {
            let mut extensions = revoked.extensions().iter();
            if extensions.any(|extension| extension.oid.to_id_string() == CERTIFICATE_ISSUER_OID) {
                return Err(TlsError::IndirectList { file: file.to_owned(), number });
            }
            // A list of changes names certificates that are valid again.
            let reason = revoked.reason_code().map(|(_, reason)| reason);
            if reason != Some(ReasonCode::RemoveFromCRL) {
                serials.insert(revoked.raw_serial().to_vec());
            }
        }
        let issuer = list.issuer().as_raw().to_vec();
        Ok(Self { der, issuer, serials })
    }

    /// Whether this authority has signed the list. If its kind of signature is not known here, it may
    /// have.
    fn may_be_signed_by(&self, authority: &X509Certificate<'_>) -> bool {
        let list = CertificateRevocationList::from_der(&self.der);
        list.is_ok_and(|(_, list)| {
            may_be_valid_signature(&list.verify_signature(authority.public_key()))
        })
    }

    fn is_signed_by_any(&self, authorities: &[CertificateDer<'_>]) -> bool {
        let mut parsed = authorities.iter().filter_map(|it| X509Certificate::from_der(it).ok());
        parsed.any(|(_, it)| it.subject().as_raw() == self.issuer && self.may_be_signed_by(&it))
    }

    /// The name of the authority, for people.
    fn issuer_name(&self) -> String {
        let list = CertificateRevocationList::from_der(&self.der);
        list.map(|(_, list)| list.issuer().to_string()).unwrap_or_default()
    }
}

/// Whether a signature may be valid: it is, or its kind is not known here. A revoked certificate must not
/// be accepted because its authority signs in a rare way.
pub(crate) fn may_be_valid_signature(verified: &Result<(), X509Error>) -> bool {
    !matches!(verified, Err(X509Error::SignatureVerificationError))
}

/// Whether a file says that nothing is revoked. An empty one doesn't, because an export may have failed.
fn has_only_comments(parts: &[CredentialFileItem]) -> bool {
    let is_blank = |part: &&CredentialFileItem| matches!(part, CredentialFileItem::Text(_, text) if text.trim().is_empty());
    let mut others = parts.iter().filter(|part| !is_blank(part)).peekable();
    others.peek().is_some()
        && others.all(|it| matches!(it, CredentialFileItem::Text(_, text) if is_comment(text)))
}

/// Logs a warning if the file has certificates. This is no error, because some people keep an
/// authority and its lists in one file.
fn warn_if_contains_certificates(file: &Path, parts: &[CredentialFileItem]) {
    if parts.iter().any(|part| matches!(part, CredentialFileItem::Certificate(_))) {
        tracing::warn!(
            target: crate::SDK_LOG_TARGET,
            file = %file.display(),
            "a certificate in this file is not revoked by being there: write its fingerprint as \
             `openssl x509 -noout -fingerprint -sha256 -in CERTIFICATE` prints it"
        );
    }
}

/// How openssl begins a line with a fingerprint. Its versions differ in capital letters.
const FINGERPRINT_PREFIX: &str = "sha256 fingerprint=";

/// Returns the fingerprint in a line. It may have a name before it, and a comment after it.
fn parse_fingerprint_line(line: &str) -> Option<[u8; 32]> {
    let line = strip_comment(line).to_lowercase();
    let is_name = |name: &str| name.trim().starts_with("sha256") && name.contains("fingerprint");
    match line.split_once('=') {
        Some((name, digits)) => parse_fingerprint(digits).filter(|_| is_name(name)),
        None => parse_fingerprint(&line),
    }
}

/// Whether a person has probably written this line to revoke a certificate. Skipping it would leave
/// that certificate in use.
fn looks_like_fingerprint(line: &str) -> bool {
    /// As many digits as the shortest fingerprint has, which is MD5's.
    const DIGITS_MIN: usize = 32;
    /// How openssl begins lines with names and numbers of a list or an authority, unless it indents them.
    const OF_OPENSSL: [&str; 3] = ["issuer", "subject", "crlnumber"];
    let line = strip_comment(line).to_lowercase();
    if line.starts_with([' ', '\t']) || OF_OPENSSL.iter().any(|name| line.starts_with(name)) {
        return line.contains("fingerprint=");
    }
    let numbers = line.split(|it: char| !it.is_ascii_hexdigit() && !": -".contains(it));
    let mut digits = numbers.map(|number| number.bytes().filter(u8::is_ascii_hexdigit).count());
    let is_hex =
        line.contains(':') && line.trim().chars().all(|it| it.is_ascii_hexdigit() || it == ':');
    line.contains("fingerprint") || is_hex || digits.any(|digits| digits >= DIGITS_MIN)
}

/// Whether a fingerprint was appended to a comment that had no line end. A fingerprint directly after
/// `#` was taken out on purpose.
fn has_fingerprint_in_comment(line: &str) -> bool {
    let comment = line[strip_comment(line).len()..].to_lowercase();
    let comment = comment.trim_start_matches(['#', ' ', '\t']);
    let mut names = comment.match_indices(FINGERPRINT_PREFIX);
    names.any(|(at, _)| at > 0 && parse_fingerprint_line(&comment[at..]).is_some())
}

fn strip_comment(line: &str) -> &str {
    line.split_once('#').map_or(line, |(before, _)| before)
}

/// Parses a fingerprint as `openssl x509 -fingerprint -sha256` prints it: 32 bytes, with or without
/// colons between them.
fn parse_fingerprint(digits: &str) -> Option<[u8; 32]> {
    let digits: String = digits.trim().split(':').collect();
    let byte = |at: usize| u8::from_str_radix(digits.get(2 * at..2 * at + 2)?, 16).ok();
    let bytes: Vec<u8> = (0..32).map(byte).collect::<Option<_>>()?;
    bytes.try_into().ok().filter(|_| digits.len() == 64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_with_an_invalid_fingerprint_is_an_error() {
        let parse = |text: &[u8]| RevocationSet::parse(Path::new("revoked"), text);
        let good = format!("sha256 Fingerprint={}\n", ["0A"; 32].join(":"));
        // Before the fingerprint are a comment that is not UTF-8, and a byte order mark.
        let after_others =
            [&b"# gestohlen: f\xfcr immer\n\xEF\xBB\xBF"[..], good.as_bytes()].concat();
        assert_eq!(parse(&after_others).unwrap().fingerprints, HashSet::from([[10; 32]]));
        // Without the name before it.
        let bare = format!("{}\n", ["0B"; 32].join(":"));
        assert_eq!(parse(bare.as_bytes()).unwrap().fingerprints, HashSet::from([[11; 32]]));
        assert!(parse(b"# none\n\n").unwrap().fingerprints.is_empty());
        assert!(parse(b"").is_err(), "an export may have failed");
        let digits = ["0C"; 32].join(":");
        for wrong in [
            "SHA1 Fingerprint=0A:0B",
            "sha256 fingerprint 0a",
            "Fingerprint=12",
            &digits[3..],
            &digits.replace(':', " "),
            &format!("laptop: {digits}"),
            &format!("{}  admin.pem", digits.replace(':', "")),
            &format!("# no line end{good}"),
        ] {
            let refused = parse(format!("{good}{wrong}").as_bytes());
            assert!(matches!(refused, Err(TlsError::NoFingerprint { line: 2, .. })), "{wrong}");
        }
    }

    #[test]
    fn a_comment_may_mention_follow_or_take_out_a_fingerprint() {
        let [first, second, third] = ["0A", "0B", "0C"].map(|byte| [byte; 32].join(":"));
        let text = format!(
            "# Fingerprints of stolen certificates\n{first} # Ada's laptop\n\
             SHA256 Fingerprint={second}  # lost\n# sha256 Fingerprint={third}\n"
        );
        let revoked = RevocationSet::parse(Path::new("revoked"), text.as_bytes()).unwrap();
        assert_eq!(revoked.fingerprints, HashSet::from([[10; 32], [11; 32]]));
    }

    #[test]
    fn only_a_fingerprint_in_the_form_of_openssl_is_valid() {
        let digits = ["0a"; 32];
        assert_eq!(parse_fingerprint(&digits.join(":").to_uppercase()), Some([10; 32]));
        assert_eq!(parse_fingerprint(&digits.concat()), Some([10; 32]));
        for wrong in ["", "0a", &["0a"; 33].concat(), &["0x"; 32].concat(), &["+1"; 31].join("é")]
        {
            assert_eq!(parse_fingerprint(wrong), None, "{wrong}");
        }
    }
}
