//! Finds when the certificates in a chain of trust expire. Those that have expired already are ignored,
//! because a chain that works does not depend on them.

use std::time::UNIX_EPOCH;

use leasehold_types::certificate::CertificateExpiry;
use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{ASN1Time, FromDer as _, X509Certificate};

/// The subject of each trusted CA, in DER, and when it expires.
#[derive(Debug)]
pub(crate) struct CaExpiries(Vec<(Vec<u8>, CertificateExpiry)>);

impl CaExpiries {
    pub(super) fn new(trusted_cas: &[CertificateDer<'_>]) -> Self {
        let parsed = trusted_cas.iter().filter_map(|der| X509Certificate::from_der(der).ok());
        Self(parsed.map(|(_, ca)| (ca.subject().as_raw().to_vec(), expiry_of(&ca))).collect())
    }

    /// When the certificates of `chain` and their CAs expire. If several CAs have the same name, the
    /// one that expires last counts.
    pub(super) fn of_chain(&self, chain: &[CertificateDer<'_>]) -> Vec<CertificateExpiry> {
        let parsed = chain.iter().filter_map(|der| X509Certificate::from_der(der).ok());
        let mut expiries = Vec::new();
        for (_, certificate) in parsed.filter(|(_, link)| expiry_of(link).ends_s >= unix_now_s()) {
            expiries.push(expiry_of(&certificate));
            expiries.extend(self.latest_of(|subject| subject == certificate.issuer().as_raw()));
        }
        expiries
    }

    pub(super) fn latest(&self) -> Option<CertificateExpiry> {
        self.latest_of(|_| true)
    }

    fn latest_of(&self, is_wanted: impl Fn(&[u8]) -> bool) -> Option<CertificateExpiry> {
        let wanted = self.0.iter().filter(|(subject, _)| is_wanted(subject));
        let latest = wanted.map(|(_, expiry)| *expiry).max_by_key(|expiry| expiry.ends_s);
        latest.filter(|expiry| expiry.ends_s >= unix_now_s())
    }
}

pub(super) fn expiry_of(certificate: &X509Certificate<'_>) -> CertificateExpiry {
    let validity = certificate.validity();
    CertificateExpiry::from_validity(unix_s(validity.not_before), unix_s(validity.not_after))
}

pub(super) fn unix_s(time: ASN1Time) -> u64 {
    u64::try_from(time.timestamp()).unwrap_or(0)
}

/// This machine's time of day, by which TLS judges certificates.
#[must_use]
pub fn unix_now_s() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs())
}
