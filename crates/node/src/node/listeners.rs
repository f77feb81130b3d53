//! A node's listeners: their addresses, certificates, limits and services.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use leasehold_actor::{
    Backoff, BoxError, CancellationToken, ShutdownStage, run_on_dedicated_pool,
    run_on_dedicated_thread,
};
use leasehold_clock::Clock;
use leasehold_cloud::{CloudClient, RejectedProxyCredentials};
use leasehold_dashboard::SessionStore;
use leasehold_terms::certificate::CertificateExpiry;
use tonic_health::pb::health_server::{Health, HealthServer};

use super::StartError;
use super::tasks::ShutdownStages;
use crate::actors::audit::unusable_outputs;
use crate::bootstrap::Bootstrapper;
use crate::config::{ListenerConfig, NodeConfig, TlsConfig};
use crate::dependencies::{Dependencies, Dependency};
use crate::doctor::{Doctor, DoctorSettings};
use crate::http::{self, HttpState};
use crate::member::Member;
use crate::servers::{self, OperatorsApi};
use crate::services::admin::AdminService;
use crate::services::admin::dashboard::DashboardService;
use crate::services::doctor::DoctorService;
use crate::services::licensing::LicensingService;
use crate::services::peers::peer_certificate;
use crate::tls::{
    Connector, CredentialPaths, Credentials, FairSemaphore, Listener, ListenerKind, OpenFileBudget,
    RecentRejections, TlsError, TlsFiles,
};

pub(super) struct Listeners {
    engines: Listener,
    admin: Listener,
    peers: Option<Listener>,
    http: Listener,
    dashboard: Option<Listener>,
    certificates: Certificates,
    doctor: DoctorSettings,
    /// The configuration, as the dashboard shows it.
    settings: Vec<String>,
}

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

impl Listeners {
    /// Binds the listeners, and makes the connector to other nodes.
    pub(super) fn bind(config: &NodeConfig) -> Result<(Self, Certificates, Connector), StartError> {
        let data_dir = config.node.data_dir.clone();
        let mut certificates = Certificates { data_dir, ..Certificates::default() };
        // The connector comes first, because it also checks whether other nodes would accept the
        // certificate. Listeners with the same files then get the certificate that was checked.
        let connector = certificates.peer_connector(config)?;
        let configured =
            config.listeners().into_iter().map(|(kind, listener)| listener.limits(kind));
        let open_files = OpenFileBudget::divide(configured, RESERVED_FILE_DESCRIPTORS);
        let mut bind = |kind, listener: &ListenerConfig| {
            let transport = listener.transport(kind, |files| {
                let credentials = certificates.find_or_open(files, Credentials::open)?;
                if kind == ListenerKind::Engines {
                    certificates.engines = Some(Arc::clone(&credentials));
                }
                Ok(credentials)
            })?;
            let limits = open_files.scale_limits(listener.limits(kind));
            let bound = Listener::bind(kind, listener.listen, transport, limits)?;
            tracing::info!(listener = kind.as_str(), address = %bound.address(), "this node is listening");
            Ok::<_, StartError>(bound)
        };
        let engines = bind(ListenerKind::Engines, &config.engines)?;
        let admin = bind(ListenerKind::Admin, &config.admin)?;
        let peers = config.peers.as_ref().map(|it| bind(ListenerKind::Peers, it)).transpose()?;
        let http = bind(ListenerKind::Http, &config.http)?;
        let dashboard =
            config.dashboard.as_ref().map(|it| bind(ListenerKind::Dashboard, it)).transpose()?;
        let doctor = DoctorSettings::from_config(config, connector.clone());
        let settings = config.settings().iter().map(ToString::to_string).collect();
        let listeners = Self {
            engines,
            admin,
            peers,
            http,
            dashboard,
            certificates: certificates.clone(),
            doctor,
            settings,
        };
        Ok((listeners, certificates, connector))
    }

    /// The places for engines' connections.
    pub(super) fn engine_connection_budget(&self) -> FairSemaphore {
        self.engines.connection_slots()
    }

    pub(super) fn rejected_engines(&self) -> RecentRejections {
        self.engines.recent_rejections()
    }

    /// The recent rejections of the listeners for scrapers and for browsers.
    pub(super) fn http_rejections(&self) -> Vec<(Dependency, RecentRejections)> {
        let browsers = self.dashboard.iter().map(|listener| (Dependency::Browsers, listener));
        let all = browsers.chain([(Dependency::Scrapers, &self.http)]);
        all.map(|(clients, listener)| (clients, listener.recent_rejections())).collect()
    }

    /// Returns the engines' listener, and closes the others.
    pub(super) fn into_engines(self) -> Listener {
        self.engines
    }

    pub(super) fn serve<H: Health>(
        self,
        stages: &ShutdownStages,
        member: &Member,
        founder: Bootstrapper,
        clock: Clock,
        pages: HttpState,
        health: HealthServer<H>,
    ) {
        stages.edge.spawn("http", |stop| {
            run_on_dedicated_pool("http", async move {
                http::serve(self.http, pages, stop).await;
                Ok(())
            })
        });
        let licensing = LicensingService::new(member.context.clone(), clock.clone());
        // Engines are served on threads of their own, so that consensus and the lease get their share of the
        // processors beside any number of engines.
        let watchdog = stages.watchdog.clone();
        stages.services.spawn("engines", |stop| {
            let listener = self.engines.with_own_threads(watchdog.clone());
            let served = servers::serve_engines(listener, licensing, health, stop);
            run_on_dedicated_thread("engines-accept", watchdog.watch("engines", served))
        });
        let doctor = DoctorService { doctor: Doctor::new(member.context.clone(), self.doctor) };
        if let Some(listener) = self.peers {
            let routes = member.peer_services(peer_certificate).add_service(doctor.for_peers());
            let watchdog = stages.watchdog.clone();
            stages.services.spawn("peers", |stop| {
                watchdog.watch("peers", servers::serve_peers(listener, routes, stop))
            });
        }
        let Member { context: reach, membership, .. } = member.clone();
        let dashboard = DashboardService {
            listener: self.dashboard.as_ref().map(|it| (it.address(), it.is_encrypted())),
            sessions: SessionStore::default(),
            settings: self.settings,
            certificates: self.certificates.clone(),
        };
        stages.services.spawn("admin", |stop| async move {
            let (certificates, stopped) = (self.certificates, stop.clone());
            let admin = AdminService {
                clock,
                context: reach,
                bootstrapper: founder,
                membership,
                certificates,
                stop: stopped,
            };
            let api = OperatorsApi::new(admin, dashboard, doctor)?;
            let commands = api.clone().serve(self.admin, stop.clone());
            match self.dashboard {
                // Pages have one thread of their own, so browsers take one core at most.
                Some(listener) => {
                    let pages =
                        run_on_dedicated_thread("dashboard", api.serve_dashboard(listener, stop));
                    tokio::try_join!(commands, pages).map(drop)
                }
                None => commands.await,
            }
        });
    }
}

/// Checks the files that the configuration names. Writes nothing. Returns what is wrong, but does not
/// keep a running node from starting again.
///
/// # Errors
/// A certificate can't be used, so no node would start.
pub fn check_files(config: &NodeConfig) -> Result<Vec<String>, TlsError> {
    let mut wrong = BTreeSet::new();
    // A node whose revocation lists can't be used keeps those that it used before.
    let mut usable = |files: TlsFiles| match files.validate_revocation_file() {
        Ok(()) => files,
        Err(error) => {
            wrong.insert(error.to_string());
            TlsFiles { revoked: None, ..files }
        }
    };
    if let Some(tls) = config.peers.as_ref().and_then(ListenerConfig::tls) {
        Credentials::open_for_node(usable(tls.files()), config.node.id())?;
    }
    for (kind, listener) in config.listeners() {
        listener.transport(kind, |files| Credentials::open(usable(files)))?;
    }
    for (key, address) in config.advertised_addresses_by_key() {
        let listener = match key {
            "engine_address" => Some(&config.engines),
            "admin_address" => Some(&config.admin),
            _ => config.peers.as_ref(),
        };
        let host = address.rsplit_once(':').map_or(&address[..], |(host, _)| host);
        let tls = listener.and_then(ListenerConfig::tls);
        if let Some(files) =
            tls.map(TlsConfig::files).filter(|it| it.is_valid_for_host(host).is_ok_and(|is| !is))
        {
            let certificate = files.certificate.display();
            wrong.insert(format!(
                "{certificate} is not valid for {host}, the host in node.{key}: clients will reject the node"
            ));
        }
    }
    if let Err(error) = CloudClient::new(&config.cloud, &RejectedProxyCredentials::default()) {
        wrong.insert(error.to_string());
    }
    wrong.extend(unusable_outputs(&config.audit));
    Ok(wrong.into_iter().collect())
}

/// Open files that the listeners leave to the log, snapshots and connections to other nodes.
const RESERVED_FILE_DESCRIPTORS: usize = 1_024;

impl Certificates {
    /// Reads all files again. If new files can't be used, the old certificates stay in use.
    pub async fn reload(&self) {
        for credentials in &self.all {
            credentials.refresh().await;
        }
    }

    /// Each certificate file, and when the certificates in its chain of trust expire.
    pub(crate) fn expiries(&self) -> impl Iterator<Item = (PathBuf, Vec<CertificateExpiry>)> {
        self.all.iter().filter_map(|credentials| {
            let (certificate, _) = credentials.files().certificate_and_key.clone()?;
            Some((certificate, credentials.expiries()))
        })
    }

    /// Of all certificates of this node: the earliest expiry as Unix time, or 0 if it uses none, and the
    /// one that operators are warned of, now or next.
    pub(crate) fn earliest_expiries(&self) -> (u64, Option<CertificateExpiry>) {
        let all = || self.expiries().flat_map(|(_, chain)| chain);
        let now_s = UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs());
        (all().map(|it| it.ends_s).min().unwrap_or(0), CertificateExpiry::most_urgent(all(), now_s))
    }

    /// If engines can't connect because the certificate that they see has expired, returns its file
    /// and when it expired.
    pub(crate) fn expired_for_engines(&self) -> Option<(PathBuf, String)> {
        self.engines.as_ref()?.expired_certificate()
    }

    /// Connects as an engine without a certificate does. `None`: the listener accepts no such engine.
    pub(super) fn engine_connector(&self, listener: &ListenerConfig) -> Option<Connector> {
        match &self.engines {
            None => Some(Connector::plain_text()),
            Some(_) if listener.requires_client_certificate() => None,
            Some(credentials) => Connector::without_certificate("own address", credentials).ok(),
        }
    }

    /// Watches the files, and loads them when they change.
    pub(super) fn spawn_watchers(&self, edge: &ShutdownStage, dependencies: &Dependencies) {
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
    fn peer_connector(&mut self, config: &NodeConfig) -> Result<Connector, TlsError> {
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
