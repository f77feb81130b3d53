//! The test scenario for one dependency fault, such as broken DNS or a full log disk: a leader
//! failover while that dependency is broken at all nodes.
//!
//! 1. Inject the fault, and make the nodes use the broken dependency.
//! 2. Kill the leader, and measure how long new calls wait for their licenses.
//! 3. Wait until the surviving nodes show the fault's *symptom*, such as a metric or a warning.
//! 4. Repair the fault, restart the killed node, and wait until the symptom is gone.
//!
//! Throughout, no running call of the engines (SDK clients) may lose its license, and `/livez` must
//! keep responding.

use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use super::fault::{DependencyFault, FaultSymptom};
use super::latency::{FailoverLatency, LatencyProbes};
use super::observer::NodeObserver;
use super::{ClusterDependencies, NODES, symptoms};
use crate::cluster::Cluster;
use crate::wait::{sleep_for, wait_until};
use leasehold_local_cluster::engines::EngineGroup;

/// The timings of one failover during a dependency fault.
#[derive(Clone, Copy, Debug)]
pub struct FailoverMeasurement {
    pub latency: FailoverLatency,
    /// How long the test had to wait for the symptom, after the calls were measured.
    pub shown_after: Duration,
    /// From the repair until the killed node was back and the symptom was gone.
    pub cleared_after: Duration,
}

impl fmt::Display for FailoverMeasurement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown_s = self.shown_after.as_secs_f64();
        let cleared_s = self.cleared_after.as_secs_f64();
        write!(
            f,
            "new calls waited {}; shown {shown_s:.1} s later; cleared {cleared_s:.1} s after the repair",
            self.latency
        )
    }
}

/// How long a node may take to show that a dependency has failed, or works again. Nodes need up to
/// 15 s. The rest is a margin for a busy machine.
const SYMPTOM_TIMEOUT: Duration = Duration::from_secs(25);
/// The time between two uses of the broken dependency.
const EXERCISE_INTERVAL: Duration = Duration::from_millis(500);

impl ClusterDependencies {
    /// Kills the leader while nothing else is broken, and measures new calls. Returns the killed
    /// node, which is still down.
    ///
    /// # Panics
    /// If the cluster serves no calls before that.
    pub async fn measure_baseline(
        cluster: &mut Cluster,
        engines: &EngineGroup,
    ) -> (u64, FailoverLatency) {
        let probes = connect_engines(cluster, engines, &NODES).await;
        let leader = cluster.leader(NODES[0]).await;
        cluster.kill_9(leader);
        (leader, probes.measure(Duration::from_millis(cluster.settings.timings.lease_ms)).await)
    }

    /// Runs the scenario of this module for `fault`. The caller checks the returned latency, and
    /// the use log of `engines`.
    ///
    /// # Panics
    /// If a call is lost, a health check fails, or the symptom does not come or go.
    pub async fn fail_over(
        &mut self,
        cluster: &mut Cluster,
        engines: &EngineGroup,
        fault: DependencyFault,
    ) -> FailoverMeasurement {
        let counts_before = FailureCountsBefore::capture(engines);
        let log_offsets = NODES.map(|id| cluster.log_length(id));
        self.prepare_fault(cluster, fault).await;
        let leader = cluster.leader(NODES[0]).await;
        let probes = connect_engines(cluster, engines, &fault.servable_sites(leader)).await;
        let mut observers = Vec::new();
        for id in NODES {
            observers.push(NodeObserver::connect(cluster, id).await);
        }
        let mut active_fault = ActiveFault {
            cluster,
            fault,
            observers,
            pending_requests: JoinSet::new(),
            log_offsets,
        };

        self.inject(active_fault.cluster, fault, leader).await;
        active_fault.exercise_dependency().await;
        active_fault.assert_live();
        active_fault.observers.retain(|observer| observer.id != leader);
        self.nodes.get_mut(&leader).expect("a node").kill(active_fault.cluster, fault);
        let latency = active_fault.measure(probes).await;
        counts_before.assert_none_lost_since(engines, fault, latency);
        active_fault.assert_live();

        // The nodes may have disconnected the stalled clients by now, so new ones connect.
        if let FaultSymptom::Connections(_) = fault.symptom() {
            for observer in &active_fault.observers {
                self.nodes
                    .get_mut(&observer.id)
                    .expect("a node")
                    .connect_stalled_clients(fault)
                    .await;
            }
        }
        if let DependencyFault::Resolver(_) = fault {
            // Restarts the killed node before the repair, for two reasons. A node that starts
            // without DNS must rejoin as soon as DNS works. And peers notice a wrong address only
            // when the node responds at its former address.
            active_fault.cluster.start_node(leader);
        }
        let shown_after = active_fault.wait_for_symptom(true, latency).await;
        let cleared_after = self.recover(&mut active_fault, leader, latency).await;
        counts_before.assert_none_lost_since(engines, fault, latency);
        FailoverMeasurement { latency, shown_after, cleared_after }
    }

    /// Repairs the fault, starts the `killed` node, and waits until everything works again.
    async fn recover(
        &mut self,
        active_fault: &mut ActiveFault<'_>,
        killed: u64,
        latency: FailoverLatency,
    ) -> Duration {
        let started_at = Instant::now();
        let fault = active_fault.fault;
        self.repair(fault).await;
        if !active_fault.cluster.started_nodes().contains(&killed) {
            active_fault.cluster.start_node(killed);
        }
        active_fault.cluster.wait_until_ready(killed).await;
        active_fault.observers.push(NodeObserver::connect(active_fault.cluster, killed).await);
        active_fault.wait_for_symptom(false, latency).await;
        if let Some((service, _)) = self.affected_socket(fault) {
            wait_until("the repaired socket gets a message", SYMPTOM_TIMEOUT, async || {
                active_fault.exercise_dependency().await;
                service.has_received().then_some(())
            })
            .await;
        }
        if let DependencyFault::AuditFile(_) = fault {
            for node in self.nodes.values() {
                symptoms::wait_for_complete_lines(&node.layout.directory.join("audit/trail.log"))
                    .await;
            }
        }
        started_at.elapsed()
    }
}

async fn connect_engines(
    cluster: &mut Cluster,
    engines: &EngineGroup,
    sites: &[u64],
) -> LatencyProbes {
    let configs = sites.iter().map(|id| cluster.engine_config(&NODES, &format!("site-{id}")));
    LatencyProbes::connect(configs.map(|config| engines.client(&config)).collect()).await
}

/// The engines' counts of lost calls and checkout errors before a fault.
struct FailureCountsBefore {
    calls_lost: usize,
    errors: usize,
}

impl FailureCountsBefore {
    fn capture(engines: &EngineGroup) -> Self {
        Self { calls_lost: engines.use_log().calls_lost(), errors: engines.errors().len() }
    }

    /// Asserts that no call was lost since the capture. The message lists the new checkout errors,
    /// because they say why an engine found no node.
    fn assert_none_lost_since(
        &self,
        engines: &EngineGroup,
        fault: DependencyFault,
        latency: FailoverLatency,
    ) {
        let lost = engines.use_log().calls_lost() - self.calls_lost;
        let errors = engines.errors().into_iter().skip(self.errors);
        let errors: BTreeSet<String> = errors.map(|(_, error)| error.to_string()).collect();
        assert!(
            lost == 0,
            "{lost} calls were lost while {fault}; new calls waited {latency}; {errors:#?}"
        );
    }
}

/// One dependency fault in progress.
struct ActiveFault<'a> {
    cluster: &'a mut Cluster,
    fault: DependencyFault,
    /// One for each node that runs.
    observers: Vec<NodeObserver>,
    /// Requests that use the broken dependency. They may hang as long as it does.
    pending_requests: JoinSet<()>,
    /// The length of each node's log before the fault.
    log_offsets: [u64; NODES.len()],
}

impl ActiveFault<'_> {
    /// Measures new calls for one checkout TTL, so that each running call needs a renewal. The
    /// nodes keep using the broken dependency meanwhile.
    async fn measure(&mut self, probes: LatencyProbes) -> FailoverLatency {
        let ttl = Duration::from_millis(self.cluster.settings.timings.checkout_ttl_ms);
        let exercise_forever = async {
            loop {
                self.exercise_dependency().await;
            }
        };
        tokio::select! {
            latency = probes.measure(ttl) => latency,
            never = exercise_forever => never,
        }
    }

    /// Makes each running node use the dependency, if it doesn't do so by itself. Then gives the
    /// nodes a moment for that.
    async fn exercise_dependency(&mut self) {
        // Reaps the requests that have finished.
        while self.pending_requests.try_join_next().is_some() {}
        for observer in &self.observers {
            let id = observer.id;
            assert!(self.cluster.is_running(id), "node {id} has ended while {}", self.fault);
            match self.fault {
                // The node logs SIGHUP, and reloads its certificates.
                DependencyFault::Log(_) | DependencyFault::CertificateFiles => {
                    self.cluster.process(id).send_sighup();
                }
                DependencyFault::AuditFile(_)
                | DependencyFault::AuditStore
                | DependencyFault::Syslog(_)
                | DependencyFault::Journald(_) => {
                    self.pending_requests.spawn(observer.send_audited_request());
                }
                DependencyFault::History(_) | DependencyFault::HistoryDamaged => {
                    self.pending_requests.spawn(ignore_result(observer.query_history()));
                }
                DependencyFault::Diagnostics(_) => {
                    self.pending_requests.spawn(ignore_result(observer.run_doctor()));
                }
                DependencyFault::Proxy(_) | DependencyFault::Vendor(_) => {
                    self.pending_requests.spawn(observer.request_vendor_sync());
                }
                // These need new files, connections and threads.
                DependencyFault::OpenFiles | DependencyFault::Threads => {
                    self.cluster.process(id).send_sighup();
                    self.pending_requests.spawn(observer.send_audited_request());
                    self.pending_requests.spawn(ignore_result(observer.query_history()));
                    self.pending_requests.spawn(ignore_result(observer.run_doctor()));
                }
                DependencyFault::Resolver(_)
                | DependencyFault::ServiceManager
                | DependencyFault::Scrapers
                | DependencyFault::Browsers => {}
            }
        }
        sleep_for(EXERCISE_INTERVAL).await;
    }

    /// Exercises the dependency until each running node shows the symptom or, if `expect_shown` is
    /// false, has cleared it. Returns how long that took. `latency` is only for the panic message.
    async fn wait_for_symptom(&mut self, expect_shown: bool, latency: FailoverLatency) -> Duration {
        let started_at = Instant::now();
        let fault = self.fault;
        for index in 0..self.observers.len() {
            loop {
                self.assert_live();
                let Err(mismatch) = self.check_symptom(index, expect_shown).await else { break };
                let id = self.observers[index].id;
                let when = if expect_shown { "while" } else { "after" };
                assert!(
                    started_at.elapsed() < SYMPTOM_TIMEOUT,
                    "node {id}, {when} {fault}: {mismatch}. No call was lost, and new calls \
                     waited {latency}"
                );
                self.exercise_dependency().await;
            }
        }
        started_at.elapsed()
    }

    async fn check_symptom(&mut self, index: usize, expect_shown: bool) -> Result<(), String> {
        let observer = &self.observers[index];
        if !expect_shown {
            return symptoms::check_cleared(observer, self.fault).await;
        }
        let position = NODES.iter().position(|id| *id == observer.id).expect("a node");
        let log = self.cluster.log_since(observer.id, self.log_offsets[position]);
        symptoms::check_shown(observer, self.fault, &log).await
    }

    fn assert_live(&self) {
        self.observers.iter().for_each(NodeObserver::assert_live);
    }
}

async fn ignore_result(request: impl Future) {
    request.await;
}
