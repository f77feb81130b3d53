//! Parses and validates the contents of the TLS files: trusted CAs, this process's own certificate
//! and key, and revocation lists. (The process is the certificate's *holder*.)
//!
//! Each load and reload produces one [`TlsMaterial`], from which listeners and connectors build
//! their rustls configurations. This file also turns rustls's errors into ones that name the file.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

use leasehold_types::certificate::CertificateExpiry;
use leasehold_types::names::NodeId;
use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::VerifierBuilderError;
use x509_parser::prelude::{FromDer, X509Certificate};
use x509_parser::time::ASN1Time;

use super::expiry::CaExpiries;
use crate::certificates::ca;
use crate::certificates::files::{CredentialBytes, CredentialPaths, TlsError};
use crate::certificates::pem::{parse_certificates, parse_private_keys, warn_if_contains_crls};
use crate::certificates::revocation::RevocationSet;
use crate::{Identity, Role};

/// One version of the TLS files, parsed, and with a certificate whose dates are valid.
pub(crate) struct TlsMaterial {
    files: CredentialPaths,
    /// The CAs of clients.
    pub(crate) roots: RootCertStore,
    /// The CAs of servers, which include the holder if it listens.
    pub(crate) server_roots: RootCertStore,
    ca_certificates: Vec<CertificateDer<'static>>,
    pub(crate) own: Option<OwnCertificate>,
    pub(crate) revoked: Arc<RevocationSet>,
    /// When the certificates in the holder's chain of trust expire.
    pub(crate) expiries: Vec<CertificateExpiry>,
    pub(crate) ca_expiries: Arc<CaExpiries>,
}

/// The certificate and key with which the holder identifies itself.
pub(crate) struct OwnCertificate {
    /// The holder's certificate, then its intermediates. Not empty.
    pub(crate) chain: Vec<CertificateDer<'static>>,
    pub(crate) key: PrivateKeyDer<'static>,
    /// Unix time at which the holder's own certificate expires.
    pub(crate) not_after_unix_s: i64,
}

impl TlsMaterial {
    /// Parses and checks the files. If `node` is given, the certificate must identify that node.
    pub(crate) fn parse(
        files: &CredentialPaths,
        contents: &CredentialBytes,
        node: Option<NodeId>,
    ) -> Result<Self, TlsError> {
        let ca_certificates = parse_certificates(&files.ca, &contents.ca)?;
        // Revocation lists in the CA file have no effect, unless it is also the revocation file.
        if contents.revoked.as_ref() != Some(&contents.ca) {
            warn_if_contains_crls(&files.ca, &contents.ca);
        }
        let roots = root_store(&files.ca, &ca_certificates)?;
        let server_roots = match &contents.server_ca {
            Some(server_ca) => root_store(&files.ca, &parse_certificates(&files.ca, server_ca)?)?,
            None => roots.clone(),
        };
        let own = match (&files.certificate_and_key, &contents.certificate_and_key) {
            (Some((file, key_file)), Some((certificate, key))) => {
                let chain = parse_certificates(file, certificate)?;
                let key = parse_private_keys(key_file, key)?.swap_remove(0);
                warn_if_world_readable(key_file);
                let not_after_unix_s = check_validity_period(file, &chain[0])?;
                if let Some(node) = node {
                    check_node_identity(file, &chain[0], node)?;
                }
                Some(OwnCertificate { chain, key, not_after_unix_s })
            }
            _ => None,
        };
        let revoked = match (&files.revoked, &contents.revoked) {
            (Some(file), Some(lists)) => {
                RevocationSet::parse(file, lists)?.with_trusted_cas(file, &ca_certificates)
            }
            _ => RevocationSet::default(),
        };
        // Without a certificate of its own, the holder depends only on the CAs.
        let chain = own.as_ref().map_or(&ca_certificates[..], |own| &own.chain);
        let ca_expiries = Arc::new(CaExpiries::new(&ca_certificates));
        let mut expiries = ca_expiries.of_chain(chain);
        if contents.server_ca.is_some() {
            // The clients' authority is not in the holder's chain.
            expiries.extend(ca_expiries.latest());
        }
        let files = files.clone();
        let revoked = Arc::new(revoked);
        Ok(Self {
            files,
            roots,
            server_roots,
            ca_certificates,
            own,
            revoked,
            expiries,
            ca_expiries,
        })
    }

    /// Returns the CAs that may grant the admin role, or `None` if all of them may.
    pub(crate) fn admin_roots(&self) -> Option<RootCertStore> {
        ca::admin_roots(&self.ca_certificates, self.own_chain())
    }

    /// Logs a warning if some clients may confuse the holder's CA with another, or if a trusted CA
    /// may not grant the admin role.
    pub(crate) fn warn_about_cas(&self) {
        let Some((file, _)) = &self.files.certificate_and_key else { return };
        ca::warn_if_issuer_ambiguous(file, &self.ca_certificates, self.own_chain());
        ca::warn_about_non_admin_cas(&self.files.ca, &self.ca_certificates, self.own_chain());
    }

    /// The holder's certificate, then its intermediates. Empty if it has no certificate.
    fn own_chain(&self) -> &[CertificateDer<'static>] {
        self.own.as_ref().map(|own| &own.chain[..]).unwrap_or_default()
    }

    pub(crate) fn invalid_ca_error(&self, error: &VerifierBuilderError) -> TlsError {
        let source = rustls::Error::General(error.to_string());
        TlsError::Refused { file: self.files.ca.clone(), source }
    }

    /// Turns rustls's error about the holder's own certificate into one that names the file.
    /// `purpose` is "client" or "server".
    #[allow(clippy::wildcard_enum_match_arm, reason = "rustls's enums are open")]
    pub(crate) fn to_tls_error(&self, purpose: &'static str, error: rustls::Error) -> TlsError {
        use rustls::{CertificateError, Error};
        let Some((certificate, key)) = self.files.certificate_and_key.clone() else {
            return TlsError::Refused { file: self.files.ca.clone(), source: error };
        };
        match &error {
            // `BadSignature` means that the issuer is another CA of the same name.
            Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature,
            ) => TlsError::WrongAuthority { certificate, ca: self.files.ca.clone() },
            Error::InvalidCertificate(
                CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. },
            ) => TlsError::WrongPurpose { file: certificate, purpose },
            // An issuer has expired. The dates of the holder's own certificate were checked before.
            Error::InvalidCertificate(
                CertificateError::Expired | CertificateError::ExpiredContext { .. },
            ) => TlsError::ExpiredIssuer { file: certificate },
            // This error has no variant in rustls, so its text is searched.
            Error::InvalidCertificate(CertificateError::Other(other))
                if format!("{other:?}").contains("CaUsedAsEndEntity") =>
            {
                TlsError::AuthorityFirst { file: certificate }
            }
            Error::InvalidCertificate(CertificateError::Other(other))
                if format!("{other:?}").contains("UnsupportedCriticalExtension") =>
            {
                let extension = describe_unknown_critical_extension(self.own_chain());
                TlsError::CriticalExtension { file: certificate, extension }
            }
            Error::InconsistentKeys(_) => TlsError::KeyMismatch { key, certificate },
            _ => TlsError::Refused { file: certificate, source: error },
        }
    }
}

fn root_store(file: &Path, cas: &[CertificateDer<'static>]) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for ca in cas {
        roots
            .add(ca.clone())
            .map_err(|source| TlsError::Refused { file: file.to_owned(), source })?;
    }
    Ok(roots)
}

/// The critical extensions that webpki knows: key usage, subject alternative name, basic
/// constraints, name constraints, and extended key usage.
const KNOWN_CRITICAL_OIDS: [&str; 5] =
    ["2.5.29.15", "2.5.29.17", "2.5.29.19", "2.5.29.30", "2.5.29.37"];
/// Corporate CAs often mark this extension as critical.
const CERTIFICATE_POLICIES_OID: &str = "2.5.29.32";

/// Describes the first critical extension in `chain` that webpki doesn't know, for an error
/// message.
fn describe_unknown_critical_extension(chain: &[CertificateDer<'_>]) -> String {
    let parsed = chain.iter().filter_map(|der| X509Certificate::from_der(der).ok());
    let mut critical_oids = parsed.flat_map(|(_, certificate)| {
        let critical = certificate.extensions().iter().filter(|extension| extension.critical);
        critical.map(|extension| extension.oid.to_id_string()).collect::<Vec<_>>()
    });
    let unknown = critical_oids.find(|oid| !KNOWN_CRITICAL_OIDS.contains(&oid.as_str()));
    match unknown.as_deref() {
        Some(CERTIFICATE_POLICIES_OID) => "the certificate policies".to_owned(),
        Some(oid) => format!("the one with the number {oid}"),
        None => "which one is not known".to_owned(),
    }
}

impl OwnCertificate {
    /// Returns the holder's certificate, and its intermediates.
    pub(crate) fn leaf_and_intermediates(
        &self,
    ) -> (&CertificateDer<'static>, &[CertificateDer<'static>]) {
        (&self.chain[0], &self.chain[1..])
    }
}

/// Warns if every user can read the private key, because anyone with the key can impersonate the
/// holder. This is only a warning, because some systems provide keys with such permissions, and
/// keep other users out by other means.
fn warn_if_world_readable(key_file: &Path) {
    const MODE_BITS_OF_OTHERS: u32 = 0o007;
    if std::fs::metadata(key_file)
        .is_ok_and(|metadata| metadata.permissions().mode() & MODE_BITS_OF_OTHERS != 0)
    {
        tracing::warn!(
            target: crate::SDK_LOG_TARGET,
            file = %key_file.display(),
            "all users of this machine can read this private key: run `chmod 600` on it, and consider a new key"
        );
    }
}

/// Checks that a certificate is valid now. Returns the Unix time at which it expires.
fn check_validity_period(file: &Path, certificate: &CertificateDer<'_>) -> Result<i64, TlsError> {
    let file = file.to_owned();
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else {
        return Err(TlsError::NotACertificate { file });
    };
    let validity = parsed.validity();
    let now = ASN1Time::now();
    if now > validity.not_after {
        return Err(TlsError::Expired { file, not_after: format_utc(validity.not_after) });
    }
    if now < validity.not_before {
        return Err(TlsError::NotYetValid { file, not_before: format_utc(validity.not_before) });
    }
    Ok(validity.not_after.timestamp())
}

/// Formats a time to the minute, in UTC.
pub(crate) fn format_utc(time: ASN1Time) -> String {
    let time = time.to_datetime();
    format!("{} {:02}:{:02} UTC", time.date(), time.hour(), time.minute())
}

/// Checks that the certificate identifies `node`, as another node would check it.
fn check_node_identity(
    file: &Path,
    certificate: &CertificateDer<'_>,
    node: NodeId,
) -> Result<(), TlsError> {
    let identity = Identity::from_certificate(certificate)
        .map_err(|_| TlsError::NotACertificate { file: file.to_owned() })?;
    if identity.has_any_role(&[Role::Peer]) && identity.node == Some(node) {
        return Ok(());
    }
    let holder = match identity.node {
        Some(node) => format!("{identity}, node {node}"),
        None => format!("{identity}, no node"),
    };
    Err(TlsError::NotThisNode { file: file.to_owned(), holder, node })
}
