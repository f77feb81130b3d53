//! Starts the actors of a node. Each actor belongs to a stage, and a node stops one stage after the
//! other. The actors that serve the listeners are started in [`listeners`](super::listeners).

use leasehold_actor::{Backoff, Stage, System, on_own_thread};
use leasehold_cloud::CloudSettings;
use leasehold_storage::{HistoryStore, StorageError, UsageStore};

use crate::actors::audit::AuditTask;
use crate::actors::courier::CourierTask;
use crate::actors::history::HistoryTask;
use crate::actors::journal::JournalTask;
use crate::actors::monitor::{Monitor, publish_not_serving};
use crate::actors::reach::Reach;
use crate::announcer::Announcer;
use crate::config::NodeConfig;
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
}

impl Stages {
    pub(super) fn of(system: &mut System) -> Self {
        Self {
            edge: system.stage("edge"),
            services: system.stage("services"),
            journal: system.stage("journal"),
            desk: system.stage("desk"),
            log: system.stage("log"),
        }
    }

    /// Runs the actors that a node can't work without. If one fails, the process ends.
    pub(super) fn run_actors(
        &self,
        tasks: Tasks,
        reach: Reach,
        usage: UsageStore,
        config: &NodeConfig,
        history: Option<HistoryStore>,
    ) {
        // Services note what operators do until they have stopped.
        let audit = AuditTask::new(tasks.audit, &config.audit, &config.node.data_dir);
        self.journal.spawn("audit", |stop| on_own_thread("audit", audit.run(stop)));
        let history = history.and_then(|store| {
            HistoryTask::new(tasks.history, reach.clone(), store).inspect_err(log_history).ok()
        });
        if let Some(history) = history {
            self.journal.spawn("history", |stop| on_own_thread("history", history.run(stop)));
        }
        let journal = JournalTask::new(tasks.journal, reach, usage);
        self.journal.spawn("journal", |stop| journal.run(stop));
        self.log.spawn("proposals", |stop| tasks.proposals.run(stop));
        self.log.spawn("steward", |stop| tasks.steward.run(stop));
        // The desk has its own thread, so the lease waits for one turn of an engine at most.
        self.desk.spawn("desk", |stop| on_own_thread("desk", tasks.desk.run(stop)));
    }

    /// Runs the actors that look after the node and report about it. Most are
    /// restarted if they fail.
    pub(super) fn run_upkeep(
        &self,
        monitor: Monitor,
        announcer: Announcer,
        membership: Membership,
        cloud: CloudSettings,
        own_addresses: OwnAddresses,
    ) {
        let retry = Backoff::default();
        let (clock, reach) = (monitor.clock.clone(), monitor.reach.clone());
        let desk = reach.desk.observe();
        let service_manager = ServiceManager { desk, consensus: reach.consensus.clone() };
        self.edge.spawn("service manager", |stop| service_manager.run(stop));
        self.edge.spawn_restarted("courier", retry, move |stop| {
            CourierTask::new(clock.clone(), reach.clone(), cloud.clone()).run(stop)
        });
        let health = monitor.health.clone();
        self.edge.spawn_restarted("monitor", retry, move |stop| monitor.clone().run(stop));
        self.edge.spawn("own addresses", |stop| own_addresses.run(stop));
        self.edge.spawn("announcer", |stop| announcer.run(stop));
        self.edge.spawn_restarted("membership", retry, move |stop| membership.clone().run(stop));
        self.edge.spawn("health", |stop| async move {
            stop.cancelled().await;
            // Engines and load balancers must learn of a stop before the services end.
            publish_not_serving(&health).await;
            Ok(())
        });
    }
}

/// A node works without a history, too.
pub(super) fn log_history(error: &StorageError) {
    tracing::error!(%error, "this node keeps no history of use until it starts again");
}
