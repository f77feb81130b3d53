//! Binds a node's listeners, and starts the services on them.
//!
//! There are up to five: gRPC for engines (the programs that check out licenses), for operators and
//! for other nodes, HTTP for metrics and health, and the web dashboard. `Node::start` calls
//! [`Listeners::bind`] first and [`Listeners::serve`] last. [`check_files`] validates the
//! certificates and other files without starting anything.

use std::collections::BTreeSet;
use std::sync::Arc;

use leasehold_actor::{CancellationToken, run_on_dedicated_pool, run_on_dedicated_thread};
use leasehold_admin::doctor::service::DoctorService;
use leasehold_admin::doctor::{Doctor, DoctorSettings};
use leasehold_admin::http::{self, HttpState};
use leasehold_admin::service::AdminService;
use leasehold_admin::service::dashboard::{DashboardService, LedgerSessions};
use leasehold_dashboard::SessionStore;
use leasehold_ledger::id::ProcessId;
use leasehold_node::actors::audit::unusable_outputs;
use leasehold_node::bootstrap::Bootstrapper;
use leasehold_node::certificates::Certificates;
use leasehold_node::config::{DashboardOptions, ListenerConfig, NodeConfig, TlsConfig};
use leasehold_node::dependencies::Dependency;
use leasehold_node::member::Member;
use leasehold_node::services::licensing::LicensingService;
use leasehold_node::services::peers::peer_certificate;
use leasehold_transport::{
    ClientRegistry, Connector, FairSemaphore, Listener, ListenerKind, OpenFileBudget, Pseudonyms,
    RecentRejections, validate_revocation_file,
};
use leasehold_vendor_client::{RejectedProxyCredentials, VendorClient};
use tonic_health::pb::health_server::{Health, HealthServer};

use super::StartError;
use super::tasks::ShutdownStages;
use crate::cluster_check::OwnCluster;
use crate::routes::{self, OperatorsApi};

pub(super) struct Listeners {
    engines: Listener,
    admin: Listener,
    peers: Option<Listener>,
    http: Listener,
    dashboard: Option<Listener>,
    dashboard_options: DashboardOptions,
    certificates: Certificates,
    doctor: DoctorSettings,
    /// The configuration, as the dashboard shows it.
    settings: Vec<String>,
    /// `None`: the node shows the names and addresses of engines.
    pub(super) pseudonyms: Option<Pseudonyms>,
    pub(super) clients: ClientRegistry,
    /// Only for a development node.
    pub(super) max_lifetime_ms: Option<u64>,
}

impl Listeners {
    /// Binds the listeners, and makes the connector to other nodes. Replaces each port 0 in
    /// `config` with the port that the listener got, so that the node announces that one.
    pub(super) fn bind(
        config: &mut NodeConfig,
    ) -> Result<(Self, Certificates, Connector), StartError> {
        let mut certificates = Certificates::new(config);
        // Build the connector before the listeners. It loads the node's certificate, and checks
        // that other nodes would accept it. A listener that is configured with the same files then
        // reuses the checked certificate.
        let connector = certificates.peer_connector(config)?;
        let configured_limits =
            config.listeners().into_iter().map(|(kind, listener)| listener.limits(kind));
        let open_files = OpenFileBudget::divide(configured_limits, RESERVED_FILE_DESCRIPTORS);
        let pseudonyms =
            config.log.suppress_sensitive_data.then(Pseudonyms::generate).transpose()?;
        let clients = ClientRegistry::new(pseudonyms.clone());
        let revoked = config.read_revoked();
        revoked.problem.inspect(|problem| tracing::error!("revocations may be missing: {problem}"));
        clients.revoke(&revoked.ids);
        let mut bind = |kind, listener: &mut ListenerConfig| {
            // A revocation must never cut nodes off from each other.
            let registry = if kind == ListenerKind::Peers {
                ClientRegistry::default()
            } else {
                clients.clone()
            };
            let transport =
                listener.transport(kind, registry, |tls| certificates.open(kind, tls))?;
            let limits = open_files.scale_limits(listener.limits(kind));
            let bound = Listener::bind(kind, listener.listen, transport, limits)?;
            if let Some(pseudonyms) = &pseudonyms {
                bound.use_pseudonyms(pseudonyms.clone());
            }
            tracing::info!(listener = kind.as_str(), address = %bound.address(), "this node is listening");
            listener.listen = bound.address();
            Ok::<_, StartError>(bound)
        };
        let engines = bind(ListenerKind::Engines, &mut config.engines)?;
        let admin = bind(ListenerKind::Admin, &mut config.admin)?;
        let peers =
            config.peers.as_mut().map(|peers| bind(ListenerKind::Peers, peers)).transpose()?;
        let http = bind(ListenerKind::Http, &mut config.http)?;
        let dashboard = config
            .dashboard
            .as_mut()
            .map(|dashboard| bind(ListenerKind::Dashboard, dashboard))
            .transpose()?;
        let doctor = DoctorSettings::from_config(config, connector.clone());
        let settings = config.settings().iter().map(ToString::to_string).collect();
        let listeners = Self {
            max_lifetime_ms: None,
            engines,
            admin,
            peers,
            http,
            dashboard,
            dashboard_options: config.dashboard_options.clone(),
            certificates: certificates.clone(),
            doctor,
            settings,
            pseudonyms,
            clients,
        };
        Ok((listeners, certificates, connector))
    }

    /// The semaphore that limits the engines' connections.
    pub(super) fn engine_connection_budget(&self) -> FairSemaphore {
        self.engines.connection_slots()
    }

    pub(super) fn rejected_engines(&self) -> RecentRejections {
        self.engines.recent_rejections()
    }

    /// The connections that the two HTTP listeners (metrics and dashboard) have recently rejected.
    pub(super) fn http_rejections(&self) -> Vec<(Dependency, RecentRejections)> {
        let browsers = self.dashboard.iter().map(|listener| (Dependency::Browsers, listener));
        let http_listeners = browsers.chain([(Dependency::Scrapers, &self.http)]);
        http_listeners.map(|(clients, listener)| (clients, listener.recent_rejections())).collect()
    }

    /// Returns the engines' listener, and closes the others.
    pub(super) fn into_engines(self) -> Listener {
        self.engines
    }

    /// Spawns a server for each listener. At shutdown, the stage `edge` stops before `services`.
    pub(super) fn serve<H: Health>(
        self,
        stages: &ShutdownStages,
        member: &Member,
        bootstrapper: Bootstrapper,
        restored_process: Option<ProcessId>,
        http_state: HttpState,
        health: HealthServer<H>,
    ) {
        let dashboard = self.dashboard_service(member, restored_process, http_state.clone());
        let engines = self.engines.with_shedding(http_state.readiness.shedding.clone());
        stages.edge.spawn("http", |stop| {
            run_on_dedicated_pool("http", async move {
                http::serve(self.http, http_state, stop).await;
                Ok(())
            })
        });
        let clock = member.context.clock.clone();
        let licensing =
            LicensingService::new(member.context.clone(), clock.clone(), self.max_lifetime_ms);
        let consensus = member.context.consensus.clone();
        let own_cluster = OwnCluster::new(consensus.clone());
        let engines = engines.with_proof(Arc::new(move |binding| {
            Some(consensus.read(|replica| replica.ledger.prover())?.frame(binding))
        }));
        // Engines are served on dedicated threads, so that even many engines can't starve Raft or
        // the renewal of the node's lease.
        let watchdog = stages.watchdog.clone();
        stages.services.spawn("engines", |stop| {
            let listener = engines.with_own_threads(watchdog.clone());
            let server = routes::serve_engines(listener, licensing, health, own_cluster, stop);
            run_on_dedicated_thread("engines-accept", watchdog.watch("engines", server))
        });
        let doctor = DoctorService { doctor: Doctor::new(member.context.clone(), self.doctor) };
        if let Some(listener) = self.peers {
            let routes = member.peer_services(peer_certificate);
            let routes = routes.add_service(doctor.for_peers());
            let watchdog = stages.watchdog.clone();
            stages.services.spawn("peers", |stop| {
                watchdog.watch("peers", routes::serve_peers(listener, routes, stop))
            });
        }
        let Member { context, membership, .. } = member.clone();
        let serve_operators = move |stop: CancellationToken| async move {
            context.learn_missed_revocations().await;
            let admin = AdminService {
                clock,
                context,
                bootstrapper,
                membership,
                certificates: self.certificates,
                stop: stop.clone(),
            };
            let api = OperatorsApi::new(admin, dashboard, doctor);
            let grpc_server = api.clone().serve(self.admin, stop.clone());
            match self.dashboard {
                // The dashboard has one dedicated thread, so browsers use one core at most.
                Some(listener) => {
                    let pages = api.serve_dashboard(listener, self.dashboard_options, stop);
                    let dashboard_server = run_on_dedicated_thread("dashboard", pages);
                    tokio::try_join!(grpc_server, dashboard_server).map(drop)
                }
                None => grpc_server.await,
            }
        };
        // On the threads of Raft and the allocator, a long request would hold leases up.
        stages
            .services
            .spawn("admin", |stop| run_on_dedicated_thread("admin", serve_operators(stop)));
    }

    fn dashboard_service(
        &self,
        member: &Member,
        restored_process: Option<ProcessId>,
        monitoring: HttpState,
    ) -> DashboardService {
        let transport = self.admin.transport().clone();
        let shared_sessions =
            LedgerSessions::new(member.context.clone(), transport, restored_process);
        DashboardService {
            listener: self
                .dashboard
                .as_ref()
                .map(|listener| (listener.address(), listener.is_encrypted())),
            url: self.dashboard_options.url.as_ref().map(ToString::to_string),
            sessions: SessionStore::new(member.context.node.0, shared_sessions.clone()),
            shared_sessions,
            settings: self.settings.clone(),
            monitoring,
            certificates: self.certificates.clone(),
            context: member.context.clone(),
        }
    }
}

/// Checks the files that the configuration names, without writing anything. Returns the non-fatal
/// problems: a running node could restart despite them.
///
/// # Errors
/// A certificate or a key can't be used, so the node would not start.
pub fn check_files(config: &NodeConfig) -> Result<Vec<String>, StartError> {
    config.formation()?;
    let mut problems = BTreeSet::from_iter(config.read_revoked().problem);
    // A bad certificate revocation list is not fatal, because a node falls back to the lists that
    // it used before. So report it, and check the other files without it.
    let mut without_bad_revocations = |tls: &TlsConfig| {
        let mut tls = tls.clone();
        if let Some(Err(error)) = tls.revoked.as_deref().map(validate_revocation_file) {
            problems.insert(error.to_string());
            tls.revoked = None;
        }
        tls
    };
    let mut certificates = Certificates::read_only(config);
    if let Some(tls) = config.peers.as_ref().and_then(ListenerConfig::tls) {
        certificates.open(ListenerKind::Peers, &without_bad_revocations(tls))?;
    }
    for (kind, listener) in config.listeners() {
        listener.transport(kind, ClientRegistry::default(), |tls| {
            certificates.open(kind, &without_bad_revocations(tls))
        })?;
    }
    // Clients verify the certificate against the host that the node advertises.
    for (key, address) in config.advertised_addresses_by_key() {
        let listener = match key {
            "engine_address" => Some(&config.engines),
            "admin_address" => Some(&config.admin),
            _ => config.peers.as_ref(),
        };
        let host = address.rsplit_once(':').map_or(&address[..], |(host, _)| host);
        let tls = listener.and_then(ListenerConfig::tls);
        if let Some(files) = tls.and_then(TlsConfig::files)
            && matches!(files.is_valid_for_host(host), Ok(false))
        {
            let certificate = files.certificate.display();
            problems.insert(format!(
                "{certificate} is not valid for {host}, the host in node.{key}: clients will reject the node"
            ));
        }
    }
    if let Err(error) = VendorClient::new(&config.cloud, &RejectedProxyCredentials::default()) {
        problems.insert(error.to_string());
    }
    problems.extend(unusable_outputs(&config.audit));
    Ok(problems.into_iter().collect())
}

/// File descriptors that are reserved for the Raft log, snapshots and connections to other nodes.
/// The listeners share the rest.
const RESERVED_FILE_DESCRIPTORS: usize = 1_024;
