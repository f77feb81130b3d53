//! The startup of a node: [`Node::start`] wires all its parts together, and [`Node::run`]
//! supervises them until shutdown. `leasehold serve` calls both.
//!
//! ```text
//!  listeners      state           member            tasks          listeners       shutdown
//!  bind ────────▶ open_state ───▶ Member::new ────▶ spawn_… ─────▶ serve ────────▶ Node::run
//!  ports,         directory,      handles and       actors, and    gRPC, HTTP      ordered stop
//!  certificates   consensus       actors            upkeep
//! ```
//!
//! A [`Member`] is what a node needs to belong to a cluster: Raft, and the actors that grant
//! licenses. This module adds the disk, the listeners and the monitoring around it.

mod clones;
mod departure;
mod development;
mod listeners;
mod provenance;
mod restore;
mod shutdown;
mod state;
mod tasks;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use leasehold_actor::ActorSystem;
use leasehold_admin::http::{HttpState, Readiness, Telemetry};
use leasehold_admin::monitor::{DependencyMonitor, Monitor, READINESS_CHECKS, publish_not_serving};
use leasehold_consensus::EntrySkip;
use leasehold_host::Watchdog;
use leasehold_ledger::command::Provenance;
use leasehold_node::address_check::AddressChecker;
use leasehold_node::certificates::Certificates;
use leasehold_node::config::{NodeConfig, VendorKeyError};
use leasehold_node::dependencies::Dependency;
use leasehold_node::member::Member;
use leasehold_node::observations::Observations;
use leasehold_node::peers::Dialer;
use leasehold_storage::{DataDirectory, OpenError};
use leasehold_transport::{BindError, TlsError};
use leasehold_types::entitlement::Entitlement;
use tokio::sync::Mutex;
use tonic_health::server::health_reporter;

use self::listeners::Listeners;
pub use self::provenance::StatedOrigin;
use self::state::{OpenedState, open_state};
use self::tasks::ShutdownStages;
use crate::liveness;

pub use self::listeners::check_files;
pub use self::restore::{check_restore, has_older_secret, restore_backup};
pub use self::shutdown::{RunError, serve_as_removed};

/// Why a node could not be started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Directory(#[from] OpenError),
    #[error(transparent)]
    Consensus(#[from] leasehold_consensus::ConsensusStartError),
    #[error(transparent)]
    Recovery(#[from] leasehold_node::recovery::RecoveryError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Bind(#[from] BindError),
    #[error("cluster.trust")]
    VendorKey(#[from] VendorKeyError),
    #[error(
        "the data directory was restored, but this node is not alone in its cluster: as far as it \
         knows, the members are {members:?}. The others know what this node has forgotten. Remove \
         this node there, and let it join under a new id with an empty data directory"
    )]
    RestoredWithOtherMembers { members: Vec<u64> },
    #[error(
        "the data directory is that of {recorded}, but this node is configured as {configured}. If the disk \
         was cloned, empty the data directory, so that this node joins as a new one. If the node itself has \
         a new name and address, start it once with `serve --moved`"
    )]
    OtherNameAndAddress { recorded: String, configured: String },
    #[error(
        "the data directory is a copy of that of node {node}, which still runs at {address}: empty the data \
         directory, and let this node join as a new one. To move node {node}, stop it before you copy its data"
    )]
    OriginalRuns { node: u64, address: String },
    #[error("the operating system gave no random bytes")]
    Random(#[from] getrandom::Error),
    #[error("the node has too few threads: raise their limit (TasksMax=, ulimit -u)")]
    Threads(#[source] std::io::Error),
    #[error("the trial licenses can't be installed: {reason}")]
    Trial { reason: String },
    #[error("the file `autonomy` in the data directory can't be deleted: check the disk")]
    AutonomyRecord(#[source] std::io::Error),
}

/// The flags that the operator gives for this one start.
#[derive(Clone, Copy, Debug, Default)]
pub struct StartOptions {
    pub origin: StatedOrigin,
    /// A log entry to skip, because it can't be applied.
    pub skip: Option<EntrySkip>,
}

/// How a node is started.
enum StartMode {
    Production(StartOptions),
    /// With these trial licenses, and the longest lifetime of a checkout that engines are told.
    Development(Entitlement, Option<u64>),
}

/// A started node.
pub struct Node {
    config: NodeConfig,
    system: ActorSystem,
    watchdog: Watchdog,
    member: Member,
    certificates: Certificates,
    /// Holds the lock on the data directory, so it is dropped only after everything has stopped.
    directory: Arc<Mutex<DataDirectory>>,
}

impl Node {
    /// Binds every listener, opens the state on disk and starts to serve.
    ///
    /// # Errors
    /// Something that the node needs can't be used, such as a port or a file. The error says what
    /// to do about it.
    pub fn start(
        config: NodeConfig,
        options: StartOptions,
        telemetry: Telemetry,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        // Boxed, because otherwise each crate that starts a node would compile this
        // whole future again.
        Box::pin(Self::start_inner(config, StartMode::Production(options), telemetry))
    }

    /// Starts a development node, and returns when it grants the licenses of `trial`. The node
    /// replaces the cluster id and the serial in `trial`, and signs it.
    ///
    /// # Errors
    /// As [`Node::start`]. The data directory must be empty, or that of a development node.
    pub fn start_for_development(
        config: NodeConfig,
        trial: Entitlement,
        max_lifetime_ms: Option<u64>,
        telemetry: Telemetry,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::start_inner(
            config,
            StartMode::Development(trial, max_lifetime_ms),
            telemetry,
        ))
    }

    async fn start_inner(
        mut config: NodeConfig,
        mode: StartMode,
        telemetry: Telemetry,
    ) -> Result<Self, StartError> {
        // Binding comes before anything is written: if a port is in use, the disk stays as it is.
        let (mut listeners, certificates, connector) = Listeners::bind(&mut config)?;
        // Callers wait for a new connection. A second is enough for TCP to repeat a packet.
        let ack_timeout = Duration::from_millis(config.timings.election_max_ms.max(1_000));
        let dialer = Dialer::Network(connector.clone().with_ack_timeout(ack_timeout));
        let OpenedState { member_parts, directory, announcement } =
            open_state(&config, &mode, dialer, &listeners).await?;
        let (clock, (member, tasks)) = (member_parts.clock.clone(), Member::new(member_parts));
        member.context.observations.watch_engine_connections(listeners.engine_connection_budget());

        let mut system = ActorSystem::new();
        let stages = ShutdownStages::new(&mut system);
        let (usage, history) = {
            let directory = directory.lock().await;
            (directory.usage_store(), directory.history())
        };
        stages
            .spawn_actors(tasks, member.context.clone(), usage, &config, history)
            .map_err(StartError::Threads)?;
        let dependencies = member.context.observations.dependencies.clone();
        certificates.spawn_watchers(&stages.edge, &dependencies);
        let readiness = watch_liveness(&stages, &member, &telemetry)?;
        let http_state = HttpState {
            telemetry: telemetry.clone(),
            readiness: readiness.clone(),
            requires_certificate: config.http.requires_client_certificate(),
            observations: Some(member.context.observations.clone()),
        };
        let (health, health_service) = health_reporter();
        // The gRPC health must say "not serving" before the listeners accept the first probe.
        publish_not_serving(&health).await;
        let monitor = Monitor {
            clock,
            context: member.context.clone(),
            readiness,
            telemetry,
            disk_space: dependencies.track(Dependency::DiskSpace),
            dependencies: DependencyMonitor::new(
                dependencies,
                connector,
                listeners.http_rejections(),
            ),
            certificates: certificates.clone(),
            rejected_engines: listeners.rejected_engines(),
            data_dir: config.node.data_dir.clone(),
        };
        let bootstrapper = member.bootstrapper(config.timings);
        if let StartMode::Development(trial, max_lifetime_ms) = &mode {
            listeners.max_lifetime_ms = *max_lifetime_ms;
            development::install(trial, &member.context, &bootstrapper, &announcement).await?;
        }
        let process = announcement.process;
        let restored = (announcement.provenance == Provenance::Restored).then_some(process);
        let announcer = member.announcer(announcement);
        let engine_connector = certificates.engine_connector(&config.engines);
        let checker =
            AddressChecker::new(&config, member.context.observations.clone(), engine_connector);
        stages.spawn_background_tasks(monitor, health, announcer, &member, &config, checker);
        if let StartMode::Development(..) = mode {
            development::wait_until_ready(&member.context, &http_state.readiness, process).await;
        }
        listeners.serve(&stages, &member, bootstrapper, restored, http_state, health_service);
        Ok(Self { config, system, watchdog: stages.watchdog, member, certificates, directory })
    }

    /// The configuration in use. Where it asked for any free port, it has the port that the node
    /// got.
    #[must_use]
    pub fn config(&self) -> &NodeConfig {
        &self.config
    }

    /// What the node tells the leader about itself.
    #[must_use]
    pub fn observations(&self) -> Observations {
        self.member.context.observations.clone()
    }

    /// The certificates in use.
    #[must_use]
    pub fn certificates(&self) -> Certificates {
        self.certificates.clone()
    }
}

/// Starts to watch the node's event loops and its log. Returns the readiness checks, which fail
/// while a loop hangs.
fn watch_liveness(
    stages: &ShutdownStages,
    member: &Member,
    telemetry: &Telemetry,
) -> Result<Readiness, StartError> {
    let log = telemetry.log().cloned();
    if let Some(log) = &log {
        member.context.observations.dependencies.add(Dependency::Log, log.health());
    }
    let readiness = Readiness::requiring(&READINESS_CHECKS);
    liveness::start(&stages.watchdog, member.consensus.clone(), readiness.clone(), log)
        .map_err(StartError::Threads)?;
    Ok(readiness)
}
