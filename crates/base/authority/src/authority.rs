//! A certificate authority (CA) in memory. It issues the mutual TLS certificates of nodes, people
//! and engines. A *holder* is the owner of one certificate and its key.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use leasehold_transport::{Identity, TlsFiles};
use leasehold_types::certificate::BACKDATING_S;
use rcgen::string::Ia5String;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    RevokedCertParams, SanType, SerialNumber,
};

/// rcgen would choose P-384, whose handshakes cost several times as much.
const KEY_ALGORITHM: &rcgen::SignatureAlgorithm = &rcgen::PKCS_ECDSA_P256_SHA256;

/// A certificate authority in memory.
pub struct CertificateAuthority {
    issuer: Issuer<'static, KeyPair>,
    /// Its own certificate.
    pem: String,
}

/// The time in which a certificate is valid.
#[derive(Clone, Copy, Debug)]
pub struct ValidityPeriod {
    pub from: SystemTime,
    pub until: SystemTime,
}

/// The contents of a certificate.
#[derive(Clone, Debug)]
pub struct CertificateSubject {
    pub identity: Identity,
    /// Names and addresses at which the holder is a server. A client has none.
    pub hosts: Vec<String>,
    pub validity: ValidityPeriod,
}

/// A certificate and its key, as PEM.
#[derive(Clone)]
pub struct IssuedCertificate {
    pub certificate: String,
    pub key: String,
}

#[derive(Debug, thiserror::Error)]
pub enum IssueError {
    #[error("`{host}` can't be part of a certificate: expected a DNS name or an IP address")]
    InvalidHost { host: String },
    #[error("`{name}` can't be part of a certificate: expected ASCII without spaces and slashes")]
    InvalidName { name: String },
    #[error("the certificate can't be made")]
    Generate(#[from] rcgen::Error),
    #[error("{} exists: remove it, or name another directory", path.display())]
    Exists { path: PathBuf },
    #[error("{} can't be written", path.display())]
    Write { path: PathBuf, source: io::Error },
}

impl ValidityPeriod {
    /// Valid for `days` days from now. It begins [`BACKDATING_S`] ago.
    #[must_use]
    pub fn days(days: u32) -> Self {
        let from = SystemTime::now() - Duration::from_secs(BACKDATING_S);
        Self { from, until: SystemTime::now() + Duration::from_secs(u64::from(days) * 86_400) }
    }
}

impl CertificateAuthority {
    /// Creates a CA with a new key.
    ///
    /// # Errors
    /// If the system provides no random numbers.
    pub fn create(name: &str, validity: ValidityPeriod) -> Result<Self, IssueError> {
        let mut params = certificate_params(name, validity);
        // Path length 0: no intermediate CA may exist below this one.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate_for(KEY_ALGORITHM)?;
        let pem = params.self_signed(&key)?.pem();
        Ok(Self { issuer: Issuer::new(params, key), pem })
    }

    /// Continues a CA from its certificate and its key, both in PEM.
    ///
    /// # Errors
    /// If one of them is malformed.
    pub fn from_pem(certificate: String, key: &str) -> Result<Self, IssueError> {
        let issuer = Issuer::from_ca_cert_pem(&certificate, KeyPair::from_pem(key)?)?;
        Ok(Self { issuer, pem: certificate })
    }

    /// Issues a certificate with a new key.
    ///
    /// # Errors
    /// If a name or a host is not allowed in a certificate.
    pub fn issue(&self, subject: &CertificateSubject) -> Result<IssuedCertificate, IssueError> {
        let name = subject.identity.name.as_deref().unwrap_or("nameless");
        if name.is_empty() || name.contains(|c: char| !c.is_ascii_graphic() || c == '/') {
            return Err(IssueError::InvalidName { name: name.to_owned() });
        }
        let mut params = certificate_params(name, subject.validity);
        for uri in subject.identity.uris() {
            params.subject_alt_names.push(SanType::URI(Ia5String::try_from(uri)?));
        }
        for host in &subject.hosts {
            params.subject_alt_names.push(subject_alt_name(host)?);
        }
        // Clients with OpenSSL need this to tell an old CA from a new one of the same name.
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if !subject.hosts.is_empty() {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let key = KeyPair::generate_for(KEY_ALGORITHM)?;
        let certificate = params.signed_by(&key, &self.issuer)?;
        Ok(IssuedCertificate { certificate: certificate.pem(), key: key.serialize_pem() })
    }

    /// Revokes the certificates with these serial numbers. Returns a revocation list in PEM that is
    /// current for a day.
    ///
    /// # Errors
    /// If the list can't be signed.
    pub fn revoke(&self, serials: &[&[u8]]) -> Result<String, IssueError> {
        let ValidityPeriod { from, until } = ValidityPeriod::days(1);
        let revoked = |serial: &&[u8]| RevokedCertParams {
            serial_number: SerialNumber::from_slice(serial),
            revocation_time: from.into(),
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: from.into(),
            next_update: until.into(),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: serials.iter().map(revoked).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        Ok(list.signed_by(&self.issuer)?.pem()?)
    }

    #[must_use]
    pub fn pem(&self) -> String {
        self.pem.clone()
    }

    #[must_use]
    pub fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }
}

impl IssuedCertificate {
    /// Writes `<name>.pem` and `<name>-key.pem`. Returns their paths, together with that of the
    /// CA's `ca.pem` in the same directory.
    ///
    /// # Errors
    /// If a file already exists or can't be written.
    pub fn write(&self, directory: &Path, name: &str) -> Result<TlsFiles, IssueError> {
        let files = tls_files_of(directory, name);
        write_new_file(&files.key, &self.key, KEY_MODE)?;
        write_new_file(&files.certificate, &self.certificate, CERTIFICATE_MODE)?;
        Ok(files)
    }
}

/// Returns the files of the holder `name` in a directory of certificates.
#[must_use]
pub fn tls_files_of(directory: &Path, name: &str) -> TlsFiles {
    TlsFiles {
        ca: directory.join("ca.pem"),
        certificate: directory.join(format!("{name}.pem")),
        key: directory.join(format!("{name}-key.pem")),
        revoked: None,
    }
}

/// The names under which a machine reaches itself.
pub const LOOPBACK_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
/// The permissions of files with and without a private key.
pub const KEY_MODE: u32 = 0o600;
pub const CERTIFICATE_MODE: u32 = 0o644;

fn certificate_params(name: &str, validity: ValidityPeriod) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    let unix_epoch = rcgen::date_time_ymd(1970, 1, 1);
    let since_epoch =
        |time: SystemTime| time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    params.not_before = unix_epoch + since_epoch(validity.from);
    params.not_after = unix_epoch + since_epoch(validity.until);
    params
}

fn subject_alt_name(host: &str) -> Result<SanType, IssueError> {
    if let Ok(address) = host.parse() {
        return Ok(SanType::IpAddress(address));
    }
    let is_dns_name = !host.is_empty()
        && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._*".contains(&byte));
    let invalid = || IssueError::InvalidHost { host: host.to_owned() };
    if !is_dns_name {
        return Err(invalid());
    }
    Ia5String::try_from(host).map(SanType::DnsName).map_err(|_| invalid())
}

/// Writes a file that must not exist yet.
///
/// # Errors
/// If the file exists or can't be written.
pub fn write_new_file(path: &Path, text: &str, mode: u32) -> Result<(), IssueError> {
    let opened = OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
    opened.and_then(|mut file| file.write_all(text.as_bytes())).map_err(|source| {
        let path = path.to_owned();
        if source.kind() == io::ErrorKind::AlreadyExists {
            return IssueError::Exists { path };
        }
        IssueError::Write { path, source }
    })
}
