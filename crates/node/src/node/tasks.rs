//! Starts the actors of a node. Each actor belongs to a stage, and a node stops one stage after the
//! other. The actors that serve the listeners are started in [`listeners`](super::listeners).

use std::convert::Infallible;
use std::io;

use leasehold_actor::{Backoff, BoxError, CancellationToken, Stage, System, on_own_thread};
use leasehold_cloud::CloudSettings;
use leasehold_host::Watchdog;
use leasehold_storage::{HistoryDirectory, UsageStore};
use tonic_health::server::HealthReporter;

use crate::actors::audit::AuditTask;
use crate::actors::courier::CourierTask;
use crate::actors::history::HistoryTask;
use crate::actors::journal::JournalTask;
use crate::actors::monitor::{Monitor, follow_readiness};
use crate::actors::reach::Reach;
use crate::announcer::Announcer;
use crate::config::NodeConfig;
use crate::dependencies::Dependency;
use crate::member::Tasks;
use crate::membership::Membership;
use crate::own_addresses::OwnAddresses;
use crate::service_manager::ServiceManager;

/// The stages, in the order in which they stop.
pub(super) struct Stages {
    pub(super) edge: Stage,
    pub(super) services: Stage,
    journal: Stage,
    desk: Stage,
    log: Stage,
    /// Watches the actors that granting needs.
    pub(super) watchdog: Watchdog,
}

impl Stages {
    pub(super) fn of(system: &mut System) -> Self {
        Self {
            edge: system.stage("edge"),
            services: system.stage("services"),
            journal: system.stage("journal"),
            desk: system.stage("desk"),
            log: system.stage("log"),
            watchdog: Watchdog::default(),
        }
    }

    /// Runs the actors that hold the node's state. If one fails, the process ends. A failure of a
    /// disk or of an output is no failure of the history or of the audit trail: they report it.
    ///
    /// # Errors
    /// The system gives no thread.
    pub(super) fn run_actors(
        &self,
        tasks: Tasks,
        reach: Reach,
        usage: UsageStore,
        config: &NodeConfig,
        history: HistoryDirectory,
    ) -> io::Result<()> {
        let dependencies = &reach.observations.dependencies;
        // Services note what operators do until they have stopped.
        let audit =
            AuditTask::new(tasks.audit, &config.audit, &config.node.data_dir, dependencies)?;
        self.journal.spawn("audit", |stop| on_own_thread("audit", audit.run(stop)));
        let history = HistoryTask::new(tasks.history, reach.clone(), history);
        self.journal.spawn("history", |stop| on_own_thread("history", history.run(stop)));
        let journal = JournalTask::new(tasks.journal, reach.clone(), usage);
        self.journal.spawn("journal", |stop| journal.run(stop));

        let [for_raft, for_proposals, for_steward, for_desk] =
            std::array::from_fn(|_| self.watchdog.clone());
        let consensus = reach.consensus;
        self.edge.spawn("raft pulse", |stop| async move {
            until(stop, for_raft.watch_answers("raft", || consensus.core_responds())).await
        });
        self.log
            .spawn("proposals", |stop| for_proposals.watch("proposals", tasks.proposals.run(stop)));
        self.log.spawn("steward", |stop| for_steward.watch("steward", tasks.steward.run(stop)));
        // The desk has its own thread, so the lease waits for one turn of an engine at most.
        let peers = reach.peers;
        self.desk.spawn("desk", |stop| {
            on_own_thread("desk", async {
                // This task ends with the desk's runtime.
                tokio::spawn(peers.keep_lease_connections());
                for_desk.watch("desk", tasks.desk.run(stop)).await
            })
        });
        Ok(())
    }

    /// Runs the actors that look after the node and report about it. Most are
    /// restarted if they fail.
    pub(super) fn run_upkeep(
        &self,
        monitor: Monitor,
        health: HealthReporter,
        announcer: Announcer,
        membership: Membership,
        cloud: CloudSettings,
        own_addresses: OwnAddresses,
    ) {
        let retry = Backoff::default();
        let (clock, reach) = (monitor.clock.clone(), monitor.reach.clone());
        let (readiness, peers) = (monitor.readiness.clone(), reach.peers.clone());
        let service_manager = ServiceManager {
            readiness: readiness.clone(),
            health: reach.observations.dependencies.track(Dependency::ServiceManager),
        };
        self.edge.spawn("service manager", |stop| service_manager.run(stop));
        self.edge.spawn_restarted("courier", retry, move |stop| {
            CourierTask::new(clock.clone(), reach.clone(), cloud.clone()).run(stop)
        });
        self.edge.spawn_restarted("monitor", retry, move |stop| monitor.clone().run(stop));
        self.edge.spawn("own addresses", |stop| own_addresses.run(stop));
        self.edge.spawn("announcer", |stop| announcer.run(stop));
        self.edge.spawn_restarted("membership", retry, move |stop| membership.clone().run(stop));
        self.edge.spawn_restarted("standby connections", retry, move |stop| {
            until(stop, peers.clone().keep_other_connections())
        });
        // With a thread of its own, the health changes even if the node's runtime hangs.
        self.edge.spawn("health", |stop| {
            on_own_thread("health", follow_readiness(health, readiness, stop))
        });
    }
}

/// Makes an actor of work that never ends by itself.
async fn until(
    stop: CancellationToken,
    work: impl Future<Output = Infallible>,
) -> Result<(), BoxError> {
    stop.run_until_cancelled(work).await;
    Ok(())
}
