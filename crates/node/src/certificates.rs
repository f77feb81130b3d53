//! All TLS certificates of a node, with hot reload and expiry tracking.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use leasehold_actor::{Backoff, BoxError, CancellationToken, ShutdownStage};
use leasehold_transport::{
    Connector, CredentialPaths, Credentials, ListenerKind, TlsError, TlsFiles,
};
use leasehold_types::certificate::CertificateExpiry;

use crate::config::{ListenerConfig, NodeConfig};
use crate::dependencies::{Dependencies, Dependency};

/// The certificates of the listeners and of the connections to other nodes. The files are read
/// again when they change, and on SIGHUP. Listeners and connections that use the same files share
/// one entry, so they get a new certificate at the same time.
#[derive(Clone, Default)]
pub struct Certificates {
    all: Vec<Arc<Credentials>>,
    /// The certificate that engines see. `None`: they connect without TLS.
    engines: Option<Arc<Credentials>>,
    /// Where copies of the revocation lists are kept.
    data_dir: PathBuf,
}

impl Certificates {
    pub fn new(data_dir: PathBuf) -> Self {
        Self { data_dir, ..Self::default() }
    }

    /// Opens a listener's certificate, or returns the entry that already has these files.
    pub fn open_for_listener(
        &mut self,
        kind: ListenerKind,
        files: TlsFiles,
    ) -> Result<Arc<Credentials>, TlsError> {
        let credentials = self.find_or_open(files, Credentials::open)?;
        if kind == ListenerKind::Engines {
            self.engines = Some(Arc::clone(&credentials));
        }
        Ok(credentials)
    }

    /// Reads all files again. If new files can't be used, the old certificates stay in use.
    pub async fn reload(&self) {
        for credentials in &self.all {
            credentials.refresh().await;
        }
    }

    /// Each certificate file, and when the certificates in its chain of trust expire.
    pub fn expiries(&self) -> impl Iterator<Item = (PathBuf, Vec<CertificateExpiry>)> {
        self.all.iter().filter_map(|credentials| {
            let (certificate, _) = credentials.files().certificate_and_key.clone()?;
            Some((certificate, credentials.expiries()))
        })
    }

    /// Of all certificates of this node: the earliest expiry as Unix time, or 0 if it uses none, and the
    /// one that operators are warned of, now or next.
    pub fn earliest_expiries(&self) -> (u64, Option<CertificateExpiry>) {
        let all = || self.expiries().flat_map(|(_, chain)| chain);
        let now_s = UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs());
        (all().map(|it| it.ends_s).min().unwrap_or(0), CertificateExpiry::most_urgent(all(), now_s))
    }

    /// If engines can't connect because the certificate that they see has expired, returns its file
    /// and when it expired.
    pub fn expired_for_engines(&self) -> Option<(PathBuf, String)> {
        self.engines.as_ref()?.expired_certificate()
    }

    /// Connects as an engine without a certificate does. `None`: the listener accepts no such engine.
    pub fn engine_connector(&self, listener: &ListenerConfig) -> Option<Connector> {
        match &self.engines {
            None => Some(Connector::plain_text()),
            Some(_) if listener.requires_client_certificate() => None,
            Some(credentials) => Connector::without_certificate("own address", credentials).ok(),
        }
    }

    /// Watches the files, and loads them when they change.
    pub fn spawn_watchers(&self, edge: &ShutdownStage, dependencies: &Dependencies) {
        let retry = Backoff::default();
        for credentials in &self.all {
            dependencies.add(Dependency::CertificateFiles, credentials.health());
            let credentials = Arc::clone(credentials);
            edge.spawn_restartable("certificates", retry, move |stop| {
                watch_credentials(Arc::clone(&credentials), stop)
            });
        }
    }

    /// The connector to other nodes. Nodes identify themselves with the certificate
    /// of their `peers` listener.
    pub fn peer_connector(&mut self, config: &NodeConfig) -> Result<Connector, TlsError> {
        match config.peers.as_ref().and_then(ListenerConfig::tls) {
            Some(tls) => {
                let open = |files| Credentials::open_for_node(files, config.node.id());
                Connector::from_credentials("peer client", &self.find_or_open(tls.files(), open)?)
            }
            None => Ok(Connector::plain_text()),
        }
    }

    fn find_or_open(
        &mut self,
        files: TlsFiles,
        open: impl FnOnce(CredentialPaths) -> Result<Arc<Credentials>, TlsError>,
    ) -> Result<Arc<Credentials>, TlsError> {
        let revoked_copy = files.revoked.as_deref().map(|lists| self.crl_copy_path(lists));
        let files = CredentialPaths { revoked_copy, ..files.into() };
        if let Some(known) = self.all.iter().find(|credentials| *credentials.files() == files) {
            return Ok(Arc::clone(known));
        }
        let opened = open(files)?;
        self.all.push(Arc::clone(&opened));
        Ok(opened)
    }
}

/// How much of a file's path is in the name of its copy. File systems allow 255 bytes.
const MAX_COPY_NAME_CHARS: usize = 60;

impl Certificates {
    /// Where the copy of a file with revocation lists is kept. Listeners may have different files, so the
    /// name of the copy depends on the file's path.
    fn crl_copy_path(&self, lists: &Path) -> PathBuf {
        let path = lists.to_string_lossy().replace('/', "_");
        let end: Vec<char> = path.chars().rev().take(MAX_COPY_NAME_CHARS).collect();
        let end: String = end.into_iter().rev().collect();
        self.data_dir.join(format!("revoked{end}"))
    }
}

async fn watch_credentials(
    credentials: Arc<Credentials>,
    stop: CancellationToken,
) -> Result<(), BoxError> {
    credentials.watch_files(stop).await;
    Ok(())
}
