//! What the trusted authorities may do, and whether all clients can tell them apart.

use std::collections::BTreeSet;
use std::path::Path;

use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::certificates::identity::has_name_constraints;
use crate::certificates::revocation::may_be_valid_signature;

/// Returns the authorities that may make administrators, or `None` if all of them may.
///
/// An authority with name constraints may not, because its limit covers hosts, and not roles. There
/// are two exceptions: the authority that issued the holder's own certificate, because the cluster
/// depends on it, and a file in which all authorities have such a limit. `own` is the holder's
/// certificate with those between it and its authority.
pub(crate) fn admin_roots(
    authorities: &[CertificateDer<'static>],
    own: &[CertificateDer<'_>],
) -> Option<RootCertStore> {
    let limited = non_admin_cas(authorities, own);
    if limited.is_empty() {
        return None;
    }
    let mut roots = RootCertStore::empty();
    let others = authorities.iter().filter(|authority| !limited.contains(authority));
    roots.add_parsable_certificates(others.cloned());
    Some(roots)
}

/// Returns the trusted authorities that may not make administrators.
fn non_admin_cas<'a>(
    authorities: &'a [CertificateDer<'static>],
    own: &[CertificateDer<'_>],
) -> Vec<&'a CertificateDer<'static>> {
    let (constrained, free): (Vec<_>, Vec<_>) =
        authorities.iter().partition(|authority| has_name_constraints(authority));
    if free.is_empty() {
        return Vec::new();
    }
    let is_own = |authority: &&CertificateDer<'_>| own.iter().any(|it| has_issued(authority, it));
    constrained.into_iter().filter(|authority| !is_own(authority)).collect()
}

/// Logs a warning for each authority that may not make administrators, because their holders may
/// have been accepted before.
pub(crate) fn warn_about_non_admin_cas(
    file: &Path,
    authorities: &[CertificateDer<'static>],
    own: &[CertificateDer<'_>],
) {
    for der in non_admin_cas(authorities, own) {
        let parsed = X509Certificate::from_der(der);
        let name = parsed.map(|(_, it)| it.subject().to_string()).unwrap_or_default();
        tracing::warn!(
            target: crate::SDK_LOG_TARGET,
            file = %file.display(), name,
            "this authority may issue certificates only for some hosts (name constraints), so it makes \
             no administrators here. Get operators certificates of another authority"
        );
    }
}

/// Whether an authority has signed a certificate.
fn has_issued(authority: &[u8], certificate: &[u8]) -> bool {
    let parsed =
        X509Certificate::from_der(authority).ok().zip(X509Certificate::from_der(certificate).ok());
    parsed.is_some_and(|((_, authority), (_, certificate))| {
        authority.subject() == certificate.issuer()
            && may_be_valid_signature(&certificate.verify_signature(Some(authority.public_key())))
    })
}

/// Logs a warning if some clients may look for the holder's authority in vain.
pub(crate) fn warn_if_issuer_ambiguous(
    file: &Path,
    authorities: &[CertificateDer<'_>],
    shown: &[CertificateDer<'_>],
) {
    if let Some(name) = ambiguous_issuer(authorities, shown) {
        tracing::warn!(
            target: crate::SDK_LOG_TARGET,
            file = %file.display(), name,
            "two authorities have the same name, and this certificate does not say which of them has \
             issued it. Engines in Python and other clients with OpenSSL may reject it. Get a \
             certificate with an authority key identifier, or give the new authority another name"
        );
    }
}

/// Returns the name of the holder's authority if a second one has the same name, and the certificate
/// doesn't say which of them has issued it. Clients with OpenSSL then try only one of the two.
fn ambiguous_issuer(
    authorities: &[CertificateDer<'_>],
    shown: &[CertificateDer<'_>],
) -> Option<String> {
    // Some files also have the trusted authority's own certificate, which needs no key identifier.
    let mut shown = shown.iter().filter_map(|der| X509Certificate::from_der(der).ok());
    let (_, last) = shown.rfind(|(_, it)| it.subject() != it.issuer())?;
    let authorities = authorities.iter().filter_map(|der| X509Certificate::from_der(der).ok());
    let namesakes = authorities.filter(|(_, it)| it.subject() == last.issuer());
    let keys: BTreeSet<_> = namesakes.map(|(_, it)| it.public_key().raw.to_vec()).collect();
    (keys.len() > 1 && !has_authority_key_id(&last)).then(|| last.issuer().to_string())
}

fn has_authority_key_id(certificate: &X509Certificate<'_>) -> bool {
    certificate.extensions().iter().any(|extension| {
        matches!(extension.parsed_extension(),
            ParsedExtension::AuthorityKeyIdentifier(it) if it.key_identifier.is_some())
    })
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, CertifiedIssuer, DnType, KeyPair};

    use super::*;

    #[test]
    fn an_authority_is_ambiguous_only_if_neither_name_nor_key_tells_it_from_others() {
        let authority = |name: &str| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
        };
        let [old, new, other] = ["one", "one", "other"].map(authority);
        let issued = |names_key: bool| {
            let mut params = CertificateParams::default();
            params.use_authority_key_identifier_extension = names_key;
            params.signed_by(&KeyPair::generate().unwrap(), &new).unwrap().der().clone()
        };
        let [old, new, other] = [&old, &new, &other].map(|it| it.der().clone());
        let ambiguous = |authorities: &[&CertificateDer<'static>], names_key| {
            let authorities: Vec<_> = authorities.iter().map(|it| (*it).clone()).collect();
            ambiguous_issuer(&authorities, &[issued(names_key)]).is_some()
        };
        assert!(ambiguous(&[&old, &new], false));
        assert!(!ambiguous(&[&old, &new], true));
        assert!(!ambiguous(&[&other, &new, &new], false));
    }
}
