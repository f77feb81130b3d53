//! Issues a node's own certificate from the cluster's secret, and renews it. The certificate and its
//! key exist only in memory, so each start makes new ones.
//!
//! A node that has had a lease keeps its cluster's authorities: it ignores a secret that has none of them, which would
//! lock out all engines. Until then it accepts any secret, because a restore and the repair of a wrong file need that.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use leasehold_transport::{Callers, CertificateIssuer, Identity, IssuedCredentials};
use leasehold_types::certificate::RotationState;

use crate::authority::{CertificateSubject, IssuedCertificate, LOOPBACK_HOSTS, ValidityPeriod};
use crate::secret::{Authorities, SecretError, read_secret};

pub struct NodeIssuer {
    secret_file: PathBuf,
    identity: Identity,
    hosts: Vec<String>,
    lifetime: Duration,
    last: Mutex<Option<Issuance>>,
    is_pinned: AtomicBool,
}

/// A certificate, and what it was made from.
struct Issuance {
    secret: Vec<u8>,
    authorities: Authorities,
    /// `secret` is that of another cluster, and `authorities` are from an earlier one.
    is_secret_ignored: bool,
    at: SystemTime,
    credentials: IssuedCredentials,
}

/// A certificate is renewed after a third of its lifetime, long before operators are warned.
const RENEWALS_PER_LIFETIME: u32 = 3;

impl NodeIssuer {
    /// The certificates are valid for `hosts`, and on loopback.
    #[must_use]
    pub fn new(
        secret_file: PathBuf,
        identity: Identity,
        mut hosts: Vec<String>,
        lifetime: Duration,
    ) -> Self {
        hosts.extend(LOOPBACK_HOSTS.map(str::to_owned));
        hosts.sort();
        hosts.dedup();
        Self {
            secret_file,
            identity,
            hosts,
            lifetime,
            last: Mutex::new(None),
            is_pinned: false.into(),
        }
    }

    /// The cluster has accepted the present secret. From now on, only its rotations replace it.
    pub fn pin_authorities(&self) {
        self.is_pinned.store(true, Ordering::Relaxed);
    }

    /// The state of the last valid secret. This reads no file.
    pub fn rotation_state(&self, callers: Callers) -> Option<RotationState> {
        let last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        last.as_ref()?.authorities.rotation_state(callers)
    }

    /// Whether the file has the secret of another cluster. This reads no file.
    pub fn ignores_its_file(&self) -> bool {
        let last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        last.as_ref().is_some_and(|last| last.is_secret_ignored)
    }

    fn credentials_at(&self, now: SystemTime) -> Result<IssuedCredentials, SecretError> {
        let secret = read_secret(&self.secret_file)?;
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(last) = &*last {
            // A clock that was set back calls for a renewal, too.
            let age = now.duration_since(last.at).unwrap_or_else(|ahead| ahead.duration());
            if last.secret == secret && age < self.lifetime / RENEWALS_PER_LIFETIME {
                return Ok(last.credentials.clone());
            }
        }
        let written = Authorities::parse(&self.secret_file, &secret, Callers::Nodes)?;
        let is_pinned = self.is_pinned.load(Ordering::Relaxed);
        let in_use = last.as_ref().filter(|_| is_pinned).map(|last| &last.authorities);
        let kept = in_use.filter(|in_use| !in_use.shares_authority_with(&written)).cloned();
        let is_secret_ignored = kept.is_some();
        if is_secret_ignored {
            let file = self.secret_file.display();
            tracing::error!(
                "{file} is the secret of another cluster, so this node keeps its own until it restarts"
            );
        }
        let authorities = kept.unwrap_or(written);
        let credentials = self.issue(&authorities, now)?;
        let issuance = Issuance { secret, authorities, is_secret_ignored, at: now, credentials };
        Ok(last.insert(issuance).credentials.clone())
    }

    fn issue(
        &self,
        authorities: &Authorities,
        now: SystemTime,
    ) -> Result<IssuedCredentials, SecretError> {
        // The validity reaches as far back as ahead. So a node whose clock is wrong, in either
        // direction, stays in its cluster.
        let validity = ValidityPeriod { from: now - self.lifetime, until: now + self.lifetime };
        let subject = CertificateSubject {
            identity: self.identity.clone(),
            hosts: self.hosts.clone(),
            validity,
        };
        let IssuedCertificate { certificate, key } =
            authorities.signer(Callers::Nodes)?.issue(&subject)?;
        Ok(IssuedCredentials {
            node_authorities: authorities.certificates_for(Callers::Nodes),
            client_authorities: authorities.certificates_for(Callers::Clients),
            certificate,
            key,
        })
    }
}

impl CertificateIssuer for NodeIssuer {
    fn file(&self) -> &Path {
        &self.secret_file
    }

    fn current(&self) -> Result<IssuedCredentials, Box<dyn Error + Send + Sync>> {
        Ok(self.credentials_at(SystemTime::now())?)
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;

    use leasehold_transport::Role;

    use super::*;

    const DAY: Duration = Duration::from_hours(24);

    fn write_new_secret(file: &Path, mode: u32) {
        fs::write(file, Authorities::generate().unwrap().secret_pem(Callers::Nodes)).unwrap();
        fs::set_permissions(file, Permissions::from_mode(mode)).unwrap();
    }

    fn issuer_for(file: &Path) -> NodeIssuer {
        NodeIssuer::new(file.to_owned(), Identity::new(Role::Peer, "a"), Vec::new(), 90 * DAY)
    }

    #[test]
    fn a_certificate_is_renewed_when_it_is_old_or_the_clock_or_the_secret_changes() {
        let home = tempfile::tempdir().unwrap();
        let file = home.path().join("cluster.secret");
        write_new_secret(&file, 0o640);
        let issuer = issuer_for(&file);
        let now = SystemTime::now();
        let mut last = issuer.credentials_at(now).unwrap().certificate;
        let mut is_renewed_at = |time| {
            let current = issuer.credentials_at(time).unwrap().certificate;
            std::mem::replace(&mut last, current) != last
        };
        assert!(!is_renewed_at(now + 29 * DAY));
        assert!(is_renewed_at(now + 31 * DAY));
        assert!(is_renewed_at(now) && !is_renewed_at(now));
        write_new_secret(&file, 0o640);
        assert!(is_renewed_at(now));
    }

    #[test]
    fn the_secret_of_another_cluster_is_ignored_once_the_authorities_are_pinned() {
        let home = tempfile::tempdir().unwrap();
        let file = home.path().join("cluster.secret");
        write_new_secret(&file, 0o640);
        let issuer = issuer_for(&file);
        let wrong = issuer.current().unwrap();
        write_new_secret(&file, 0o640);
        let (own_secret, own) = (fs::read(&file).unwrap(), issuer.current().unwrap());
        assert_ne!(own.client_authorities, wrong.client_authorities);
        issuer.pin_authorities();
        write_new_secret(&file, 0o640);
        let renewed = issuer.credentials_at(SystemTime::now() + 31 * DAY).unwrap();
        assert!(issuer.ignores_its_file() && renewed.certificate != own.certificate);
        assert_eq!(renewed.client_authorities, own.client_authorities);
        assert_ne!(issuer_for(&file).current().unwrap().client_authorities, own.client_authorities);
        fs::write(&file, own_secret).unwrap();
        assert!(issuer.current().is_ok() && !issuer.ignores_its_file());
    }

    #[test]
    fn a_secret_that_everyone_can_read_is_refused() {
        let home = tempfile::tempdir().unwrap();
        let file = home.path().join("cluster.secret");
        write_new_secret(&file, 0o644);
        let error = issuer_for(&file).current().err().unwrap().to_string();
        assert!(error.contains("mode 0644") && error.contains("chmod o="), "{error}");
    }
}
