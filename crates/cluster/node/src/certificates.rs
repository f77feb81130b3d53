//! All TLS certificates of a node, with hot reload and expiry tracking. They come from files, or
//! the node issues them from its cluster's secret.
//!
//! At startup, the server opens the certificates of its listeners and of its peer connections here.
//! Later it asks when they expire, to warn operators.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use leasehold_actor::{Backoff, BoxError, CancellationToken, ShutdownStage};
use leasehold_authority::NodeIssuer;
use leasehold_ledger::id::NodeId;
use leasehold_transport::{
    Callers, CertificateIssuer, ClientRegistry, Connector, CredentialPaths, Credentials, Identity,
    ListenerKind, TlsError, unix_now_s,
};
use leasehold_types::certificate::CertificateExpiry;
use leasehold_types::client_certificate::AccessReport;

use crate::config::{ListenerConfig, NodeConfig, TlsConfig, host_of};
use crate::dependencies::{Dependencies, Dependency};

/// The certificates of the listeners and of the connections to other nodes. The files are read
/// again when they change, and on SIGHUP. Listeners and connections that use the same files share
/// one entry, so they get a new certificate at the same time.
#[derive(Clone, Default)]
pub struct Certificates {
    entries: Vec<Arc<Credentials>>,
    /// The certificate that the node presents to engines (the licensed programs). `None`: they
    /// connect without TLS.
    engines: Option<Arc<Credentials>>,
    /// The node that other nodes must find in the certificate for them.
    node: Option<NodeId>,
    /// For listeners without certificate files.
    issuer: Option<Arc<NodeIssuer>>,
    /// Where copies of the revocation lists are kept. `None`: nothing is written.
    data_dir: Option<PathBuf>,
    accepts_anonymous_engines: bool,
}

impl Certificates {
    /// For a node that starts.
    #[must_use]
    pub fn new(config: &NodeConfig) -> Self {
        Self { data_dir: Some(config.node.data_dir.clone()), ..Self::read_only(config) }
    }

    /// For a command beside the node, which must not write to its data directory.
    #[must_use]
    pub fn read_only(config: &NodeConfig) -> Self {
        let issuer = own_issuer(config).map(Arc::new);
        Self {
            node: Some(config.node.id()),
            issuer,
            accepts_anonymous_engines: !config.engines.requires_client_certificate(),
            ..Self::default()
        }
    }

    /// Opens a listener's certificate, or returns the entry that already has it.
    ///
    /// # Errors
    /// A file can't be used now.
    pub fn open(
        &mut self,
        kind: ListenerKind,
        tls: &TlsConfig,
    ) -> Result<Arc<Credentials>, TlsError> {
        let is_for_peers = kind == ListenerKind::Peers;
        let credentials = match (tls.files(), self.issuer.clone()) {
            (None, Some(issuer)) => {
                let callers = if is_for_peers { Callers::Nodes } else { Callers::Clients };
                let files = paths_of_secret(&issuer, tls.revoked.clone());
                self.find_or_open(files, Some(callers), |files| {
                    Credentials::from_issuer(issuer, callers, files)
                })
            }
            (Some(files), _) => match self.node.filter(|_| is_for_peers) {
                Some(node) => self.find_or_open(files.into(), None, |files| {
                    Credentials::open_for_node(files, node)
                }),
                None => self.find_or_open(files.into(), None, Credentials::open),
            },
            (None, None) => Err(TlsError::NotIssued("cluster.secret_file is missing".into())),
        }?;
        if kind == ListenerKind::Engines {
            self.engines = Some(Arc::clone(&credentials));
        }
        Ok(credentials)
    }

    /// Reads all files again. If new files can't be used, the old certificates stay in use.
    pub async fn reload(&self) {
        for credentials in &self.entries {
            credentials.refresh().await;
        }
    }

    /// Each certificate file, and when the certificates in its chain of trust expire.
    pub fn expiries(&self) -> impl Iterator<Item = (PathBuf, Vec<CertificateExpiry>)> {
        self.entries.iter().filter_map(|credentials| {
            let (certificate, _) = credentials.files().certificate_and_key.clone()?;
            Some((certificate, credentials.expiries()))
        })
    }

    /// Returns the earliest expiry of all certificates as Unix time (0 if the node uses none), and
    /// the most urgent certificate: the one that operators are warned about now, or will be warned
    /// about next.
    pub fn earliest_expiries(&self) -> (u64, Option<CertificateExpiry>) {
        let expiries = || self.expiries().flat_map(|(_, chain)| chain);
        let now_s = unix_now_s();
        let earliest_s = expiries().map(|expiry| expiry.ends_s).min().unwrap_or(0);
        (earliest_s, CertificateExpiry::most_urgent(expiries(), now_s))
    }

    /// See [`NodeIssuer::pin_authorities`].
    pub fn pin_authorities(&self) {
        if let Some(issuer) = &self.issuer {
            issuer.pin_authorities();
        }
    }

    /// Who may connect to this node, and whose certificate needs attention.
    #[must_use]
    pub fn access_report(&self, clients: &ClientRegistry) -> AccessReport {
        /// The report travels with each heartbeat.
        const CERTIFICATES_MAX: usize = 10;
        /// Longer than the status shows lost calls.
        const RECENT_REJECTION_S: u64 = 900;
        let now_s = unix_now_s();
        let mut certificates = clients.list();
        let has_revocations = !clients.revoked().is_empty();
        certificates.retain(|seen| {
            let is_recent = now_s.saturating_sub(seen.last_use_s) < RECENT_REJECTION_S;
            seen.needs_renewal()
                || (is_recent && seen.rejected_from_s.is_some())
                || seen.is_revoked_admin()
                || (has_revocations && seen.is_new_admin(now_s))
        });
        certificates.sort_by_key(|seen| {
            let has_clients = seen.connections > 0 || seen.locks_out(now_s);
            let is_urgent = seen.needs_renewal() || seen.locks_out(now_s);
            (!is_urgent, !has_clients, !seen.is_for_engines(), seen.expiry.ends_s)
        });
        certificates.truncate(CERTIFICATES_MAX);
        let rotation_state = |callers| self.issuer.as_ref()?.rotation_state(callers);
        AccessReport {
            certificates,
            accepts_anonymous_engines: self.accepts_anonymous_engines,
            node_authority: rotation_state(Callers::Nodes),
            client_authority: rotation_state(Callers::Clients),
            ignores_secret_file: self.issuer.as_ref().is_some_and(|it| it.ignores_its_file()),
        }
    }

    /// Whether engines connect with TLS. Without it, no engine has a name.
    #[must_use]
    pub fn engines_use_tls(&self) -> bool {
        self.engines.is_some()
    }

    /// If engines can't connect because the certificate that they see has expired, returns its file
    /// and when it expired.
    pub fn expired_for_engines(&self) -> Option<(PathBuf, String)> {
        self.engines.as_ref()?.expired_certificate()
    }

    /// A connector that acts like an engine without a client certificate. The node uses it to check
    /// that its own advertised address is reachable. `None`: the listener accepts no such engine.
    pub fn engine_connector(&self, listener: &ListenerConfig) -> Option<Connector> {
        match &self.engines {
            None => Some(Connector::plain_text()),
            Some(_) if listener.requires_client_certificate() => None,
            Some(credentials) => Connector::without_certificate("own address", credentials).ok(),
        }
    }

    /// Watches the files, and loads them when they change.
    pub fn spawn_watchers(&self, stage: &ShutdownStage, dependencies: &Dependencies) {
        let backoff = Backoff::default();
        for credentials in &self.entries {
            dependencies.add(Dependency::CertificateFiles, credentials.health());
            let credentials = Arc::clone(credentials);
            stage.spawn_restartable("certificates", backoff, move |stop| {
                watch_credentials(Arc::clone(&credentials), stop)
            });
        }
    }

    /// The connector to other nodes. Nodes identify themselves with the certificate
    /// of their `peers` listener.
    pub fn peer_connector(&mut self, config: &NodeConfig) -> Result<Connector, TlsError> {
        match config.peers.as_ref().and_then(ListenerConfig::tls) {
            Some(tls) => {
                Connector::from_credentials("peer client", &self.open(ListenerKind::Peers, tls)?)
            }
            None => Ok(Connector::plain_text()),
        }
    }

    /// Returns the entry for these files, and opens them if there is none yet.
    fn find_or_open(
        &mut self,
        files: CredentialPaths,
        callers: Option<Callers>,
        open: impl FnOnce(CredentialPaths) -> Result<Arc<Credentials>, TlsError>,
    ) -> Result<Arc<Credentials>, TlsError> {
        let revoked_copy =
            files.revoked.as_deref().and_then(|crl_path| self.crl_copy_path(crl_path));
        let files = CredentialPaths { revoked_copy, ..files };
        let is_same =
            |entry: &&Arc<Credentials>| *entry.files() == files && entry.callers() == callers;
        if let Some(existing) = self.entries.iter().find(is_same) {
            return Ok(Arc::clone(existing));
        }
        let opened = open(files)?;
        self.entries.push(Arc::clone(&opened));
        Ok(opened)
    }
}

/// How much of a file's path is in the name of its copy. File systems allow 255 bytes.
const MAX_COPY_NAME_CHARS: usize = 60;

impl Certificates {
    /// Where the copy of a file with certificate revocation lists (CRL) is stored. Listeners may
    /// have different files, so the name of the copy depends on the file's path.
    fn crl_copy_path(&self, crl_path: &Path) -> Option<PathBuf> {
        let path = crl_path.to_string_lossy().replace('/', "_");
        let suffix: Vec<char> = path.chars().rev().take(MAX_COPY_NAME_CHARS).collect();
        let suffix: String = suffix.into_iter().rev().collect();
        Some(self.data_dir.as_ref()?.join(format!("revoked{suffix}")))
    }
}

pub(crate) fn paths_of_secret(issuer: &NodeIssuer, revoked: Option<PathBuf>) -> CredentialPaths {
    let secret = issuer.file().to_owned();
    CredentialPaths {
        certificate_and_key: Some((secret.clone(), secret.clone())),
        ca: secret,
        revoked,
        revoked_copy: None,
    }
}

/// Issues certificates for every host that the node announces. `None` if the node has no secret.
fn own_issuer(config: &NodeConfig) -> Option<NodeIssuer> {
    let cluster = config.cluster.as_ref()?;
    let addresses = config.advertised_addresses_by_key().into_iter();
    let announced =
        addresses.filter_map(|(_, address)| Some(host_of(&address.parse().ok()?).to_owned()));
    Some(NodeIssuer::new(
        cluster.secret_file.clone()?,
        Identity::for_node(config.node.id(), config.node.name().as_str()),
        announced.chain(cluster.hosts.iter().cloned()).collect(),
        Duration::from_secs(cluster.certificate_lifetime_s),
    ))
}

async fn watch_credentials(
    credentials: Arc<Credentials>,
    stop: CancellationToken,
) -> Result<(), BoxError> {
    credentials.watch_files(stop).await;
    Ok(())
}
