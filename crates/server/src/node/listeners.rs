//! A node's listeners: their addresses, certificates, limits and services.

use std::collections::BTreeSet;

use leasehold_actor::{run_on_dedicated_pool, run_on_dedicated_thread};
use leasehold_admin::doctor::service::DoctorService;
use leasehold_admin::doctor::{Doctor, DoctorSettings};
use leasehold_admin::http::{self, HttpState};
use leasehold_admin::service::AdminService;
use leasehold_admin::service::dashboard::DashboardService;
use leasehold_clock::Clock;
use leasehold_dashboard::SessionStore;
use leasehold_node::actors::audit::unusable_outputs;
use leasehold_node::bootstrap::Bootstrapper;
use leasehold_node::certificates::Certificates;
use leasehold_node::config::{ListenerConfig, NodeConfig, TlsConfig};
use leasehold_node::dependencies::Dependency;
use leasehold_node::member::Member;
use leasehold_node::services::licensing::LicensingService;
use leasehold_node::services::peers::peer_certificate;
use leasehold_transport::{
    Connector, Credentials, FairSemaphore, Listener, ListenerKind, OpenFileBudget,
    RecentRejections, TlsError, TlsFiles,
};
use leasehold_vendor_client::{CloudClient, RejectedProxyCredentials};
use tonic_health::pb::health_server::{Health, HealthServer};

use super::StartError;
use super::tasks::ShutdownStages;
use crate::routes::{self, OperatorsApi};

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

impl Listeners {
    /// Binds the listeners, and makes the connector to other nodes.
    pub(super) fn bind(config: &NodeConfig) -> Result<(Self, Certificates, Connector), StartError> {
        let mut certificates = Certificates::new(config.node.data_dir.clone());
        // The connector comes first, because it also checks whether other nodes would accept the
        // certificate. Listeners with the same files then get the certificate that was checked.
        let connector = certificates.peer_connector(config)?;
        let configured =
            config.listeners().into_iter().map(|(kind, listener)| listener.limits(kind));
        let open_files = OpenFileBudget::divide(configured, RESERVED_FILE_DESCRIPTORS);
        let mut bind = |kind, listener: &ListenerConfig| {
            let transport =
                listener.transport(kind, |files| certificates.open_for_listener(kind, files))?;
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
            let served = routes::serve_engines(listener, licensing, health, stop);
            run_on_dedicated_thread("engines-accept", watchdog.watch("engines", served))
        });
        let doctor = DoctorService { doctor: Doctor::new(member.context.clone(), self.doctor) };
        if let Some(listener) = self.peers {
            let routes = member.peer_services(peer_certificate).add_service(doctor.for_peers());
            let watchdog = stages.watchdog.clone();
            stages.services.spawn("peers", |stop| {
                watchdog.watch("peers", routes::serve_peers(listener, routes, stop))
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
