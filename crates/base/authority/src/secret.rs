//! The files with a cluster's authorities: plain PEM, so that other tools can write them, too. An
//! authority's common name says whether it is for nodes or for clients.
//!
//! While an authority is rotated, there are two. Both are trusted, and the first one signs.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use leasehold_transport::{Callers, TlsError, parse_certificates, parse_private_keys};
use leasehold_types::certificate::{RotationState, RotationStep};
use leasehold_types::names::ShortText;
use pem::{EncodeConfig, LineEnding, Pem};
use rcgen::KeyPair;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::authority::{CertificateAuthority, IssueError, ValidityPeriod};

/// The authorities of one cluster, with those of their keys that are known.
#[derive(Clone)]
pub struct Authorities {
    entries: Vec<StoredAuthority>,
}

#[derive(Clone)]
struct StoredAuthority {
    certifies: Callers,
    subject: String,
    certificate: String,
    key: Option<String>,
    valid_from: SystemTime,
    valid_until: SystemTime,
}

#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    #[error(
        "{} can't be read ({error}): check the path, and that this user may read it. \
         `leasehold setup` makes the file",
        file.display()
    )]
    Unreadable { file: PathBuf, error: io::Error },
    #[error(
        "every user of this machine has access to {0} (mode {mode:04o}), and could pose as a node: \
         run `chmod o= {0}`",
        file.display()
    )]
    OpenToEveryone { file: PathBuf, mode: u32 },
    #[error(transparent)]
    Malformed(#[from] TlsError),
    #[error("{} is not a cluster's file {expected}: {reason}", file.display())]
    OtherFile { file: PathBuf, expected: &'static str, reason: &'static str },
    #[error("the files in {} are those of different clusters", folder.display())]
    DifferentClusters { folder: PathBuf },
    #[error("{reason}")]
    StepOutOfOrder { reason: &'static str },
    #[error(transparent)]
    Issue(#[from] IssueError),
    #[error("the operating system gave no random bytes")]
    Random,
}

/// A rotation reaches every node and client, so an authority outlasts the machines.
const AUTHORITY_LIFETIME_DAYS: u32 = 30 * 365;
/// Fits many authorities with large keys. A wrong path, such as a device, is not read whole.
const FILE_BYTES_MAX: u64 = 1 << 20;
const MODE_BITS_OF_OTHERS: u32 = 0o007;

impl Authorities {
    /// Makes both authorities of a new cluster.
    ///
    /// # Errors
    /// The system provides no random numbers.
    pub fn generate() -> Result<Self, SecretError> {
        Self::generate_for(ValidityPeriod::days(AUTHORITY_LIFETIME_DAYS))
    }

    pub(crate) fn generate_for(validity: ValidityPeriod) -> Result<Self, SecretError> {
        let nodes = StoredAuthority::generate(Callers::Nodes, validity)?;
        Ok(Self { entries: vec![nodes, StoredAuthority::generate(Callers::Clients, validity)?] })
    }

    /// The usual name of the file that has the key for `callers`.
    #[must_use]
    pub fn file_name(callers: Callers) -> &'static str {
        match callers {
            Callers::Nodes => "cluster.secret",
            Callers::Clients => "authority.secret",
        }
    }

    /// Whether the certificate is that of a cluster's authority, and not of a company's own CA.
    #[must_use]
    pub fn is_authority_of_a_cluster(certificate: &[u8]) -> bool {
        StoredAuthority::parse(certificate, &[]).is_some()
    }

    /// Reads the file that has the key for `callers`.
    ///
    /// # Errors
    /// The file can't be read, all users have access to it, or it is another file.
    pub fn read(file: &Path, callers: Callers) -> Result<Self, SecretError> {
        Self::parse(file, &read_secret(file)?, callers)
    }

    /// Reads both secrets in `folder`, and so knows all keys.
    ///
    /// # Errors
    /// Like [`Self::read`], or the files are those of different clusters.
    pub fn read_folder(folder: &Path) -> Result<Self, SecretError> {
        let read = |callers| Self::read(&folder.join(Self::file_name(callers)), callers);
        let of_clients = read(Callers::Clients)?;
        let joined = read(Callers::Nodes)?.with_client_keys(&of_clients);
        joined.ok_or_else(|| SecretError::DifferentClusters { folder: folder.to_owned() })
    }

    pub(crate) fn parse(
        file: &Path,
        contents: &[u8],
        callers: Callers,
    ) -> Result<Self, SecretError> {
        let other_file = |reason| SecretError::OtherFile {
            file: file.to_owned(),
            expected: Self::file_name(callers),
            reason,
        };
        let certificates = parse_certificates(file, contents)?;
        let keys = parse_private_keys(file, contents)?;
        let keys: Vec<KeyPair> = keys.iter().filter_map(|key| key.try_into().ok()).collect();
        let entries = certificates.iter().map(|der| StoredAuthority::parse(der, &keys));
        let entries: Vec<StoredAuthority> = entries.collect::<Option<_>>().ok_or_else(|| {
            other_file("it has a certificate that is none of a cluster's authorities")
        })?;
        let (own, others): (Vec<_>, Vec<_>) =
            entries.iter().partition(|entry| entry.certifies == callers);
        if others.iter().any(|entry| entry.key.is_some()) {
            return Err(other_file(match callers {
                Callers::Nodes => {
                    "it has the key that makes administrators, which belongs on no node"
                }
                Callers::Clients => "it is the secret of the nodes",
            }));
        }
        if own.is_empty() || others.is_empty() || own.iter().any(|entry| entry.key.is_none()) {
            return Err(other_file("a part of it is missing, so copy it again"));
        }
        Ok(Self { entries })
    }

    /// The contents of the file that has the keys for `callers`.
    #[must_use]
    pub fn secret_pem(&self, callers: Callers) -> String {
        let blocks = self.entries.iter().flat_map(|entry| {
            let key = entry.key.as_deref().filter(|_| entry.certifies == callers);
            [&entry.certificate[..], key.unwrap_or_default()]
        });
        blocks.collect()
    }

    /// The certificates of all authorities. Clients need both kinds, because they check their own
    /// certificate before they use it.
    #[must_use]
    pub fn public_pem(&self) -> String {
        self.entries.iter().map(|entry| &entry.certificate[..]).collect()
    }

    pub(crate) fn certificates_for(&self, callers: Callers) -> String {
        self.all_for(callers).map(|entry| &entry.certificate[..]).collect()
    }

    /// The authority that signs the certificates of `callers`.
    ///
    /// # Errors
    /// Its key is not known, or is malformed.
    pub fn signer(&self, callers: Callers) -> Result<CertificateAuthority, IssueError> {
        let first = self.all_for(callers).next();
        let certificate = first.map(|entry| entry.certificate.clone()).unwrap_or_default();
        let key = first.and_then(|entry| entry.key.as_deref()).unwrap_or_default();
        CertificateAuthority::from_pem(certificate, key)
    }

    /// Whether `subject` is that of one of these authorities.
    #[must_use]
    pub fn has_subject(&self, subject: &str) -> bool {
        self.entries.iter().any(|entry| entry.subject == subject)
    }

    /// Whether the authority that signs for clients has issued this certificate.
    #[must_use]
    pub fn is_of_client_signer(&self, certificate: &[u8]) -> bool {
        let issuer = X509Certificate::from_der(certificate).map(|(_, it)| it.issuer().to_string());
        self.all_for(Callers::Clients)
            .next()
            .is_some_and(|ca| issuer.is_ok_and(|it| it == ca.subject))
    }

    /// Each step of a rotation has this in common with the step before.
    pub(crate) fn shares_authority_with(&self, other: &Self) -> bool {
        self.entries
            .iter()
            .any(|own| other.entries.iter().any(|it| it.certificate == own.certificate))
    }

    /// The whole days until the authority that signs for `callers` expires.
    #[must_use]
    pub fn days_left(&self, callers: Callers) -> u32 {
        let signer = self.all_for(callers).next();
        let left = signer.and_then(|ca| ca.valid_until.duration_since(SystemTime::now()).ok());
        u32::try_from(left.unwrap_or_default().as_secs() / 86_400).unwrap_or(u32::MAX)
    }

    /// Joins the nodes' authorities of `self` with the clients' of `other`. `None` if the two are of
    /// different clusters.
    fn with_client_keys(&self, other: &Self) -> Option<Self> {
        // After an interrupted step of a rotation, one file is ahead of the other.
        let is_same_cluster = self
            .all_for(Callers::Clients)
            .any(|own| other.entries.iter().any(|entry| entry.certificate == own.certificate));
        let entries = self.all_for(Callers::Nodes).chain(other.all_for(Callers::Clients));
        is_same_cluster.then(|| Self { entries: entries.cloned().collect() })
    }

    /// Takes one step of a rotation of the authority for `callers`. A repeated step changes nothing.
    ///
    /// # Errors
    /// The step before it was not taken.
    pub fn rotate(&mut self, callers: Callers, step: RotationStep) -> Result<(), SecretError> {
        let (mut rotated, others): (Vec<_>, Vec<_>) =
            self.entries.iter().cloned().partition(|entry| entry.certifies == callers);
        let out_of_order = |reason| Err(SecretError::StepOutOfOrder { reason });
        match (step, &rotated[..]) {
            (RotationStep::Add, [old]) => {
                // The later start marks the new authority, whatever this machine's clock says.
                let validity = ValidityPeriod::days(AUTHORITY_LIFETIME_DAYS);
                let from = validity.from.max(old.valid_from + Duration::from_secs(1));
                let validity = ValidityPeriod { from, ..validity };
                rotated.push(StoredAuthority::generate(callers, validity)?);
            }
            (RotationStep::Add, _) => {}
            (RotationStep::Switch, [_]) => {
                return out_of_order("there is no new authority to switch to: begin with `add`");
            }
            (RotationStep::Switch, _) => {
                rotated.sort_by_key(|entry| std::cmp::Reverse(entry.valid_from));
            }
            (RotationStep::Retire, [first, second, ..]) if first.valid_from < second.valid_from => {
                return out_of_order("the old authority still signs: `switch` comes first");
            }
            (RotationStep::Retire, _) => rotated.truncate(1),
        }
        self.entries = rotated.into_iter().chain(others).collect();
        self.entries.sort_by_key(|entry| entry.certifies == Callers::Clients);
        Ok(())
    }

    /// How far the newest authority for `callers` has replaced the one before.
    #[must_use]
    pub fn rotation_state(&self, callers: Callers) -> Option<RotationState> {
        let (position, newest) =
            self.all_for(callers).enumerate().max_by_key(|(_, entry)| entry.valid_from)?;
        let step = match (position, self.all_for(callers).count()) {
            (0, 1) => RotationStep::Retire,
            (0, _) => RotationStep::Switch,
            _ => RotationStep::Add,
        };
        let begins_s = newest.valid_from.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_secs();
        Some(RotationState {
            authority: ShortText::from_text_lossy(&newest.subject),
            begins_s,
            step,
        })
    }

    fn all_for(&self, callers: Callers) -> impl Iterator<Item = &StoredAuthority> {
        self.entries.iter().filter(move |entry| entry.certifies == callers)
    }
}

impl StoredAuthority {
    fn generate(certifies: Callers, validity: ValidityPeriod) -> Result<Self, SecretError> {
        // Some clients find an authority only by its name, so no two have the same.
        let suffix = getrandom::u32().map_err(|_| SecretError::Random)?;
        let name = format!("{} {suffix:08x}", name_prefix(certifies));
        let ca = CertificateAuthority::create(&name, validity)?;
        let key = Some(ca.key_pem());
        Ok(Self {
            certifies,
            subject: format!("CN={name}"),
            certificate: ca.pem(),
            key,
            valid_from: validity.from,
            valid_until: validity.until,
        })
    }

    /// `None` if the certificate is not that of a cluster's authority.
    fn parse(der: &[u8], keys: &[KeyPair]) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let name = certificate.subject().iter_common_name().next()?.as_str().ok()?;
        let certifies = [Callers::Nodes, Callers::Clients]
            .into_iter()
            .find(|callers| name.starts_with(name_prefix(*callers)))?;
        let public_key = &certificate.public_key().subject_public_key.data[..];
        let key = keys.iter().find(|key| key.public_key_raw() == public_key);
        let line_feeds = EncodeConfig::new().set_line_ending(LineEnding::LF);
        Some(Self {
            certifies,
            subject: certificate.subject().to_string(),
            certificate: pem::encode_config(&Pem::new("CERTIFICATE", der), line_feeds),
            key: key.map(KeyPair::serialize_pem),
            valid_from: certificate.validity().not_before.to_datetime().into(),
            valid_until: certificate.validity().not_after.to_datetime().into(),
        })
    }
}

fn name_prefix(callers: Callers) -> &'static str {
    match callers {
        Callers::Nodes => "Leasehold node authority",
        Callers::Clients => leasehold_transport::CLIENT_AUTHORITY_NAME,
    }
}

/// Reads a file with a key, unless every user has access to it.
pub(crate) fn read_secret(file: &Path) -> Result<Vec<u8>, SecretError> {
    let unreadable = |error| SecretError::Unreadable { file: file.to_owned(), error };
    let opened = File::open(file).map_err(unreadable)?;
    let mode = opened.metadata().map_err(unreadable)?.permissions().mode() & 0o7777;
    let mut contents = Vec::new();
    opened.take(FILE_BYTES_MAX).read_to_end(&mut contents).map_err(unreadable)?;
    if mode & MODE_BITS_OF_OTHERS != 0 {
        return Err(SecretError::OpenToEveryone { file: file.to_owned(), mode });
    }
    Ok(contents)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str, callers: Callers) -> Result<Authorities, String> {
        let parsed = Authorities::parse(Path::new("file"), text.as_bytes(), callers);
        parsed.map_err(|error| error.to_string())
    }

    #[test]
    fn each_file_has_one_key_and_is_not_taken_for_another() {
        let authorities = Authorities::generate().unwrap();
        let [of_nodes, of_clients] =
            [Callers::Nodes, Callers::Clients].map(|callers| authorities.secret_pem(callers));
        let read = parse(&of_nodes.replace('\n', "\r\n"), Callers::Nodes).unwrap();
        assert_eq!(read.public_pem(), authorities.public_pem());
        assert!(read.signer(Callers::Nodes).is_ok() && read.signer(Callers::Clients).is_err());
        let first_half = &of_nodes[..of_nodes.rfind("-----BEGIN").unwrap()];
        for (text, callers, expected) in [
            (&of_clients[..], Callers::Nodes, "belongs on no node"),
            (&of_nodes, Callers::Clients, "the secret of the nodes"),
            (&authorities.public_pem(), Callers::Nodes, "holds no private key"),
            (first_half, Callers::Nodes, "a part of it is missing"),
        ] {
            let error = parse(text, callers).err().unwrap();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn a_rotation_trusts_before_it_signs_and_refuses_to_skip_a_step() {
        let mut secret = Authorities::generate().unwrap().secret_pem(Callers::Nodes);
        let signer_and_trusted = |secret: &str| {
            let authorities = parse(secret, Callers::Nodes).unwrap();
            let signer = authorities.signer(Callers::Nodes).unwrap().pem();
            (signer, authorities.all_for(Callers::Nodes).count())
        };
        let (old, _) = signer_and_trusted(&secret);
        let mut take = |step| {
            let mut authorities = parse(&secret, Callers::Nodes).unwrap();
            authorities.rotate(Callers::Nodes, step).ok()?;
            secret = authorities.secret_pem(Callers::Nodes);
            let (signer, trusted) = signer_and_trusted(&secret);
            Some((signer == old, trusted))
        };
        assert_eq!(take(RotationStep::Switch), None);
        assert_eq!([RotationStep::Add; 2].map(&mut take), [Some((true, 2)); 2]);
        assert_eq!(take(RotationStep::Retire), None);
        assert_eq!([RotationStep::Switch; 2].map(&mut take), [Some((false, 2)); 2]);
        assert_eq!([RotationStep::Retire; 2].map(&mut take), [Some((false, 1)); 2]);
    }
}
