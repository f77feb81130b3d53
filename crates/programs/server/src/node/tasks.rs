//! Spawns the actors of a node at startup, grouped into shutdown stages. A node stops one stage
//! after the other, so each actor can rely on those of later stages until it has stopped itself.
//!
//! The *grantor* serves this node's checkouts, the *allocator* distributes license units among the
//! nodes while this node leads, and the *vendor sync* sends usage reports. Their names in logs and
//! metrics are `desk`, `steward` and `courier`. The servers are spawned in
//! [`listeners`](super::listeners).

use std::io;

use leasehold_actor::{
    ActorSystem, Backoff, BoxError, CancellationToken, ShutdownStage, run_on_dedicated_thread,
};
use leasehold_admin::monitor::{Monitor, follow_readiness};
use leasehold_host::Watchdog;
use leasehold_node::actors::audit::AuditTask;
use leasehold_node::actors::history::HistoryTask;
use leasehold_node::actors::history::denial_log;
use leasehold_node::actors::history::recorder::RecorderTask;
use leasehold_node::actors::journal::JournalTask;
use leasehold_node::actors::node_context::NodeContext;
use leasehold_node::actors::vendor_sync::VendorSyncTask;
use leasehold_node::address_check::AddressChecker;
use leasehold_node::announcer::Announcer;
use leasehold_node::backups::BackupTask;
use leasehold_node::client_certificates::RegistryTask;
use leasehold_node::config::NodeConfig;
use leasehold_node::dependencies::Dependency;
use leasehold_node::floor;
use leasehold_node::member::{Member, MemberTasks};
use leasehold_storage::{HistoryDirectory, UsageStore};
use tonic_health::server::HealthReporter;

use crate::service_manager::ServiceManager;

/// The stages, in the order in which they stop.
pub(super) struct ShutdownStages {
    /// Health reporting and background tasks.
    pub(super) edge: ShutdownStage,
    /// The gRPC servers and the dashboard.
    pub(super) services: ShutdownStage,
    /// The actors that record usage, history and the audit trail.
    journal: ShutdownStage,
    grantor: ShutdownStage,
    /// The proposals to the Raft log, and the allocator.
    log: ShutdownStage,
    /// Detects a hang in the actors that are needed to grant licenses.
    pub(super) watchdog: Watchdog,
}

impl ShutdownStages {
    pub(super) fn new(system: &mut ActorSystem) -> Self {
        Self {
            edge: system.add_stage("edge"),
            services: system.add_stage("services"),
            journal: system.add_stage("journal"),
            // "desk" is the grantor's name in logs and metrics.
            grantor: system.add_stage("desk"),
            log: system.add_stage("log"),
            watchdog: Watchdog::default(),
        }
    }

    /// Spawns the actors that hold the node's state. If one fails, the process ends. The history
    /// and the audit trail don't fail because of a broken disk or output: they report it instead.
    ///
    /// # Errors
    /// A thread can't be spawned.
    pub(super) fn spawn_actors(
        &self,
        tasks: MemberTasks,
        context: NodeContext,
        usage: UsageStore,
        config: &NodeConfig,
        history: HistoryDirectory,
    ) -> io::Result<()> {
        let dependencies = &context.observations.dependencies;
        // The audit trail stops after the services, because they write to it until they have
        // stopped.
        let mut audit =
            AuditTask::new(tasks.audit, &config.audit, &config.node.data_dir, dependencies)?;
        let replicator = audit.replicator(context.clone());
        self.journal.spawn("audit", |stop| {
            run_on_dedicated_thread("audit", async {
                Box::pin(futures::future::join(audit.run(stop), replicator.run())).await.0
            })
        });
        let history = HistoryTask::new(tasks.history, context.clone(), history);
        self.journal.spawn("history", |stop| run_on_dedicated_thread("history", history.run(stop)));
        let log_context = context.clone();
        self.journal.spawn("denial log", |stop| denial_log::run(log_context, stop));
        let recorder = RecorderTask::new(context.clone());
        let consensus = context.consensus.clone();
        self.journal.spawn("recorder", |stop| {
            let recorder = floor::run_above(consensus, stop.clone(), recorder.run(stop));
            run_on_dedicated_thread("recorder", recorder)
        });
        let journal = JournalTask::new(tasks.journal, context.clone(), usage);
        let consensus = context.consensus.clone();
        self.journal
            .spawn("journal", |stop| floor::run_above(consensus, stop.clone(), journal.run(stop)));

        let [raft_watchdog, proposals_watchdog, allocator_watchdog, grantor_watchdog] =
            std::array::from_fn(|_| self.watchdog.clone());
        let consensus = context.consensus;
        // The Raft core is not one of these actors, so the watchdog pings it instead.
        self.edge.spawn("raft pulse", |stop| async move {
            run_until_stopped(
                stop,
                raft_watchdog.watch_with_probe("raft", || consensus.ping_core()),
            )
            .await
        });
        self.log.spawn("proposals", |stop| {
            proposals_watchdog.watch("proposals", tasks.proposals.run(stop))
        });
        // "steward" is the allocator's name in logs and metrics.
        self.log.spawn("steward", |stop| {
            allocator_watchdog.watch("steward", tasks.allocator.run(stop))
        });
        // The grantor also renews the node's lease, which is its right to grant licenses. On its
        // own thread, a renewal waits for at most one batch of client requests.
        let peers = context.peers;
        // "desk" is the grantor's name in logs and metrics.
        self.grantor.spawn("desk", |stop| {
            run_on_dedicated_thread("desk", async {
                // This task ends with the grantor's runtime.
                tokio::spawn(peers.maintain_lease_connections());
                Box::pin(grantor_watchdog.watch("desk", tasks.grantor.run(stop))).await
            })
        });
        Ok(())
    }

    /// Spawns the tasks that maintain the node and report on it. The vendor sync, the monitor, the
    /// membership task and the task that keeps connections to other nodes open are restarted
    /// with backoff if they fail.
    pub(super) fn spawn_background_tasks(
        &self,
        monitor: Monitor,
        health: HealthReporter,
        announcer: Announcer,
        member: &Member,
        config: &NodeConfig,
        address_checker: AddressChecker,
    ) {
        let backoff = Backoff::default();
        let membership = member.membership.clone();
        let cloud = config.cloud.clone();
        let clock = monitor.clock.clone();
        let context = monitor.context.clone();
        let readiness = monitor.readiness.clone();
        let peers = context.peers.clone();
        let service_manager = ServiceManager {
            readiness: readiness.clone(),
            health: context.observations.dependencies.track(Dependency::ServiceManager),
        };
        let survivor = membership.clone();
        self.edge.spawn("service manager", |stop| {
            service_manager.run(stop, move || survivor.is_restarting())
        });
        // "courier" is the name in logs of the task that syncs with the vendor.
        self.edge.spawn_restartable("courier", backoff, move |stop| {
            let sync = VendorSyncTask::new(clock.clone(), context.clone(), cloud.clone());
            floor::run_above(context.consensus.clone(), stop.clone(), sync.run(stop))
        });
        self.edge.spawn_restartable("monitor", backoff, move |stop| monitor.clone().run(stop));
        self.edge.spawn("own addresses", |stop| address_checker.run(stop));
        let registry = RegistryTask::open(member.context.clone(), &config.node.data_dir);
        self.edge.spawn("client certificates", |stop| registry.run(stop));
        if !config.node.is_witness {
            let backups = BackupTask::new(member.context.clone(), config);
            let consensus = member.context.consensus.clone();
            self.edge.spawn("backups", |stop| {
                floor::run_above(consensus, stop.clone(), backups.run(stop))
            });
        }
        self.edge.spawn("announcer", |stop| announcer.run(stop));
        if let Some(formation) = member.formation_task(config.timings) {
            self.edge.spawn("formation", |stop| formation.run(stop));
        }
        self.edge
            .spawn_restartable("membership", backoff, move |stop| membership.clone().run(stop));
        self.edge.spawn_restartable("standby connections", backoff, move |stop| {
            run_until_stopped(stop, peers.clone().maintain_other_connections())
        });
        // This has its own thread, so the gRPC health status is updated even if the node's runtime
        // hangs.
        self.edge.spawn("health", |stop| {
            run_on_dedicated_thread("health", follow_readiness(health, readiness, stop))
        });
    }
}

/// Turns an endless future into an actor that ends at `stop`.
async fn run_until_stopped(
    stop: CancellationToken,
    work: impl Future<Output = !>,
) -> Result<(), BoxError> {
    stop.run_until_cancelled(work).await;
    Ok(())
}
