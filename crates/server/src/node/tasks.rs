//! Starts the actors of a node. Each actor belongs to a stage, and a node stops one stage after the
//! other. The actors that serve the listeners are started in [`listeners`](super::listeners).

use std::convert::Infallible;
use std::io;

use leasehold_actor::{
    ActorSystem, Backoff, BoxError, CancellationToken, ShutdownStage, run_on_dedicated_thread,
};
use leasehold_admin::monitor::{Monitor, follow_readiness};
use leasehold_host::Watchdog;
use leasehold_node::actors::audit::AuditTask;
use leasehold_node::actors::history::HistoryTask;
use leasehold_node::actors::journal::JournalTask;
use leasehold_node::actors::node_context::NodeContext;
use leasehold_node::actors::vendor_sync::VendorSyncTask;
use leasehold_node::address_check::AddressChecker;
use leasehold_node::announcer::Announcer;
use leasehold_node::config::NodeConfig;
use leasehold_node::dependencies::Dependency;
use leasehold_node::member::MemberTasks;
use leasehold_node::membership::Membership;
use leasehold_storage::{HistoryDirectory, UsageStore};
use leasehold_vendor_client::CloudSettings;
use tonic_health::server::HealthReporter;

use crate::service_manager::ServiceManager;

/// The stages, in the order in which they stop.
pub(super) struct ShutdownStages {
    pub(super) edge: ShutdownStage,
    pub(super) services: ShutdownStage,
    journal: ShutdownStage,
    grantor: ShutdownStage,
    log: ShutdownStage,
    /// Watches the actors that granting needs.
    pub(super) watchdog: Watchdog,
}

impl ShutdownStages {
    pub(super) fn new(system: &mut ActorSystem) -> Self {
        Self {
            edge: system.add_stage("edge"),
            services: system.add_stage("services"),
            journal: system.add_stage("journal"),
            grantor: system.add_stage("desk"),
            log: system.add_stage("log"),
            watchdog: Watchdog::default(),
        }
    }

    /// Runs the actors that hold the node's state. If one fails, the process ends. A failure of a
    /// disk or of an output is no failure of the history or of the audit trail: they report it.
    ///
    /// # Errors
    /// The system gives no thread.
    pub(super) fn spawn_actors(
        &self,
        tasks: MemberTasks,
        reach: NodeContext,
        usage: UsageStore,
        config: &NodeConfig,
        history: HistoryDirectory,
    ) -> io::Result<()> {
        let dependencies = &reach.observations.dependencies;
        // Services note what operators do until they have stopped.
        let audit =
            AuditTask::new(tasks.audit, &config.audit, &config.node.data_dir, dependencies)?;
        self.journal.spawn("audit", |stop| run_on_dedicated_thread("audit", audit.run(stop)));
        let history = HistoryTask::new(tasks.history, reach.clone(), history);
        self.journal.spawn("history", |stop| run_on_dedicated_thread("history", history.run(stop)));
        let journal = JournalTask::new(tasks.journal, reach.clone(), usage);
        self.journal.spawn("journal", |stop| journal.run(stop));

        let [for_raft, for_proposals, for_allocator, for_grantor] =
            std::array::from_fn(|_| self.watchdog.clone());
        let consensus = reach.consensus;
        self.edge.spawn("raft pulse", |stop| async move {
            run_until_stopped(stop, for_raft.watch_with_probe("raft", || consensus.ping_core()))
                .await
        });
        self.log
            .spawn("proposals", |stop| for_proposals.watch("proposals", tasks.proposals.run(stop)));
        self.log.spawn("steward", |stop| for_allocator.watch("steward", tasks.allocator.run(stop)));
        // The grantor has its own thread, so the lease waits for one turn of an engine at most.
        let peers = reach.peers;
        self.grantor.spawn("desk", |stop| {
            run_on_dedicated_thread("desk", async {
                // This task ends with the grantor's runtime.
                tokio::spawn(peers.maintain_lease_connections());
                for_grantor.watch("desk", tasks.grantor.run(stop)).await
            })
        });
        Ok(())
    }

    /// Runs the actors that look after the node and report about it. Most are
    /// restarted if they fail.
    pub(super) fn spawn_background_tasks(
        &self,
        monitor: Monitor,
        health: HealthReporter,
        announcer: Announcer,
        membership: Membership,
        cloud: CloudSettings,
        own_addresses: AddressChecker,
    ) {
        let retry = Backoff::default();
        let (clock, reach) = (monitor.clock.clone(), monitor.context.clone());
        let (readiness, peers) = (monitor.readiness.clone(), reach.peers.clone());
        let service_manager = ServiceManager {
            readiness: readiness.clone(),
            health: reach.observations.dependencies.track(Dependency::ServiceManager),
        };
        self.edge.spawn("service manager", |stop| service_manager.run(stop));
        self.edge.spawn_restartable("courier", retry, move |stop| {
            VendorSyncTask::new(clock.clone(), reach.clone(), cloud.clone()).run(stop)
        });
        self.edge.spawn_restartable("monitor", retry, move |stop| monitor.clone().run(stop));
        self.edge.spawn("own addresses", |stop| own_addresses.run(stop));
        self.edge.spawn("announcer", |stop| announcer.run(stop));
        self.edge.spawn_restartable("membership", retry, move |stop| membership.clone().run(stop));
        self.edge.spawn_restartable("standby connections", retry, move |stop| {
            run_until_stopped(stop, peers.clone().maintain_other_connections())
        });
        // With a thread of its own, the health changes even if the node's runtime hangs.
        self.edge.spawn("health", |stop| {
            run_on_dedicated_thread("health", follow_readiness(health, readiness, stop))
        });
    }
}

/// Makes an actor of work that never ends by itself.
async fn run_until_stopped(
    stop: CancellationToken,
    work: impl Future<Output = Infallible>,
) -> Result<(), BoxError> {
    stop.run_until_cancelled(work).await;
    Ok(())
}
