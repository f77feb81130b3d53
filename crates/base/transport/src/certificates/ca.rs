//! Two checks on the trusted CAs, which run whenever certificate files are loaded:
//!
//! * Which CAs may grant the admin role. A CA can be restricted to a few hosts by X.509 name
//!   constraints. But roles are URIs in a certificate, and host constraints don't apply to them.
//!   Without this check, such a CA could issue admin certificates.
//! * Whether two CAs have the same name. Clients that use OpenSSL may then choose the wrong one.
//!
//! This code also runs in the client SDK, so its warnings use the SDK's stable log target.

use std::collections::BTreeSet;
use std::path::Path;

use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::certificates::identity::has_name_constraints;
use crate::certificates::revocation::may_be_valid_signature;

/// Returns the CAs that may grant the admin role, or `None` if all of them may.
///
/// `own_chain` is this process's certificate with its intermediates. The rules are:
///
/// * A CA without name constraints may grant the role.
/// * The CA that issued `own_chain` may, because the cluster already depends on that CA.
/// * If all trusted CAs have name constraints, all of them may.
/// * No other CA may.
pub(crate) fn admin_roots(
    trusted_cas: &[CertificateDer<'static>],
    own_chain: &[CertificateDer<'_>],
) -> Option<RootCertStore> {
    let excluded = non_admin_cas(trusted_cas, own_chain);
    if excluded.is_empty() {
        return None;
    }
    let mut roots = RootCertStore::empty();
    let allowed = trusted_cas.iter().filter(|ca| !excluded.contains(ca));
    roots.add_parsable_certificates(allowed.cloned());
    Some(roots)
}

/// Returns the trusted CAs that may not grant the admin role.
fn non_admin_cas<'a>(
    trusted_cas: &'a [CertificateDer<'static>],
    own_chain: &[CertificateDer<'_>],
) -> Vec<&'a CertificateDer<'static>> {
    let (constrained, unconstrained): (Vec<_>, Vec<_>) =
        trusted_cas.iter().partition(|ca| has_name_constraints(ca));
    if unconstrained.is_empty() {
        return Vec::new();
    }
    let is_own_issuer =
        |ca: &&CertificateDer<'_>| own_chain.iter().any(|certificate| has_issued(ca, certificate));
    constrained.into_iter().filter(|ca| !is_own_issuer(ca)).collect()
}

/// Logs a warning for each CA that may not grant the admin role. A change to the files can take
/// this right away, for example if an operator adds the first CA without constraints. Admin
/// certificates that worked until then are rejected, and the warning says why.
pub(crate) fn warn_about_non_admin_cas(
    file: &Path,
    trusted_cas: &[CertificateDer<'static>],
    own_chain: &[CertificateDer<'_>],
) {
    for der in non_admin_cas(trusted_cas, own_chain) {
        let parsed = X509Certificate::from_der(der);
        let name = parsed.map(|(_, ca)| ca.subject().to_string()).unwrap_or_default();
        tracing::warn!(
            target: crate::SDK_LOG_TARGET,
            file = %file.display(), name,
            "this authority may issue certificates only for some hosts (name constraints), so it makes \
             no administrators here. Get operators certificates of another authority"
        );
    }
}

/// Whether `ca` has signed `certificate`. Both are in DER. If the signature's algorithm is unknown,
/// it can't be verified, and a matching issuer name is enough.
fn has_issued(ca: &[u8], certificate: &[u8]) -> bool {
    let Ok((_, ca)) = X509Certificate::from_der(ca) else { return false };
    let Ok((_, certificate)) = X509Certificate::from_der(certificate) else { return false };
    ca.subject() == certificate.issuer()
        && may_be_valid_signature(&certificate.verify_signature(Some(ca.public_key())))
}

/// Logs a warning if some clients may fail to find the CA of this process's certificate.
pub(crate) fn warn_if_issuer_ambiguous(
    file: &Path,
    trusted_cas: &[CertificateDer<'_>],
    own_chain: &[CertificateDer<'_>],
) {
    if let Some(name) = ambiguous_issuer(trusted_cas, own_chain) {
        tracing::warn!(
            target: crate::SDK_LOG_TARGET,
            file = %file.display(), name,
            "two authorities have the same name, and this certificate does not say which of them has \
             issued it. Engines in Python and other clients with OpenSSL may reject it. Get a \
             certificate with an authority key identifier, or give the new authority another name"
        );
    }
}

/// Returns the name of the CA that issued `own_chain`, if a second CA has the same name and the
/// chain has no authority key identifier. OpenSSL then tries only one of the two CAs.
fn ambiguous_issuer(
    trusted_cas: &[CertificateDer<'_>],
    own_chain: &[CertificateDer<'_>],
) -> Option<String> {
    // Find the certificate that the CA has signed. Some chains end with the CA's own self-signed
    // certificate, which needs no key identifier.
    let mut chain = own_chain.iter().filter_map(|der| X509Certificate::from_der(der).ok());
    let (_, topmost) =
        chain.rfind(|(_, certificate)| certificate.subject() != certificate.issuer())?;
    let trusted_cas = trusted_cas.iter().filter_map(|der| X509Certificate::from_der(der).ok());
    let candidates = trusted_cas.filter(|(_, ca)| ca.subject() == topmost.issuer());
    let keys: BTreeSet<_> = candidates.map(|(_, ca)| ca.public_key().raw.to_vec()).collect();
    (keys.len() > 1 && !has_authority_key_id(&topmost)).then(|| topmost.issuer().to_string())
}

fn has_authority_key_id(certificate: &X509Certificate<'_>) -> bool {
    certificate.extensions().iter().any(|extension| {
        matches!(extension.parsed_extension(),
            ParsedExtension::AuthorityKeyIdentifier(identifier) if identifier.key_identifier.is_some())
    })
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, CertifiedIssuer, DnType, KeyPair};

    use super::*;

    #[test]
    fn a_ca_is_ambiguous_only_if_neither_its_name_nor_a_key_id_identifies_it() {
        let new_ca = |name: &str| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
        };
        let [old, new, other] = ["one", "one", "other"].map(new_ca);
        let issue = |has_key_id: bool| {
            let mut params = CertificateParams::default();
            params.use_authority_key_identifier_extension = has_key_id;
            params.signed_by(&KeyPair::generate().unwrap(), &new).unwrap().der().clone()
        };
        let [old, new, other] = [&old, &new, &other].map(|ca| ca.der().clone());
        let ambiguous = |trusted_cas: &[&CertificateDer<'static>], has_key_id| {
            let trusted_cas: Vec<_> = trusted_cas.iter().map(|ca| (*ca).clone()).collect();
            ambiguous_issuer(&trusted_cas, &[issue(has_key_id)]).is_some()
        };
        assert!(ambiguous(&[&old, &new], false));
        assert!(!ambiguous(&[&old, &new], true));
        assert!(!ambiguous(&[&other, &new, &new], false));
    }
}
