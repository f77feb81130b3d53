//! A failover during a breakdown, from the break to the repair.

use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use super::fault::{DependencyFault, FaultSymptom};
use super::latency::{FailoverLatency, LatencyProbes};
use super::observer::NodeObserver;
use super::{ClusterDependencies, NODES, symptoms};
use crate::cluster::Cluster;
use crate::engines::EngineGroup;
use crate::wait::{sleep_for, wait_until};

/// What a failover during a breakdown has shown.
#[derive(Clone, Copy, Debug)]
pub struct FailoverMeasurement {
    pub latency: FailoverLatency,
    /// How long the test had to wait for the signal, after the calls were measured.
    pub shown_after: Duration,
    /// From the repair until the killed node was back and the signal was gone.
    pub cleared_after: Duration,
}

impl fmt::Display for FailoverMeasurement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (shown_s, cleared_s) =
            (self.shown_after.as_secs_f64(), self.cleared_after.as_secs_f64());
        write!(
            f,
            "new calls waited {}; shown {shown_s:.1} s later; cleared {cleared_s:.1} s after the repair",
            self.latency
        )
    }
}

/// How long a node may take to show a failure of something that it uses, or its repair. Nodes need
/// up to 15 s. The rest is for a busy machine.
const SYMPTOM_TIMEOUT: Duration = Duration::from_secs(25);
/// The time between two uses of the broken thing.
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
        let calls = connect_engines(cluster, engines, &NODES).await;
        let leader = cluster.leader(NODES[0]).await;
        cluster.kill_9(leader);
        (leader, calls.measure(Duration::from_millis(cluster.settings.timings.lease_ms)).await)
    }

    /// Breaks one thing at all nodes, uses it, and kills the leader. Then checks that the other
    /// nodes show the breakdown, repairs it, starts the killed node, and checks that the signal
    /// goes away. The caller judges the speed, and the record of `engines`.
    ///
    /// # Panics
    /// If a call is lost, a health check fails, or the signal does not come or go.
    pub async fn fail_over(
        &mut self,
        cluster: &mut Cluster,
        engines: &EngineGroup,
        breakdown: DependencyFault,
    ) -> FailoverMeasurement {
        let before = FailureCountsBefore::capture(engines);
        let log_bytes = NODES.map(|id| cluster.log_length(id));
        self.prepare_fault(cluster, breakdown).await;
        let leader = cluster.leader(NODES[0]).await;
        let calls = connect_engines(cluster, engines, &breakdown.servable_sites(leader)).await;
        let mut observers = Vec::new();
        for id in NODES {
            observers.push(NodeObserver::connect(cluster, id).await);
        }
        let mut scene = ActiveFault {
            cluster,
            fault: breakdown,
            observers,
            pending_requests: JoinSet::new(),
            log_offsets: log_bytes,
        };

        self.inject(scene.cluster, breakdown, leader).await;
        scene.exercise_dependency().await;
        scene.assert_live();
        scene.observers.retain(|observer| observer.id != leader);
        self.nodes.get_mut(&leader).expect("a node").kill(scene.cluster, breakdown);
        let speed = scene.measure(calls).await;
        before.assert_none_lost_since(engines, breakdown, speed);
        scene.assert_live();

        if let FaultSymptom::Connections(_) = breakdown.symptom() {
            for observer in &scene.observers {
                self.nodes
                    .get_mut(&observer.id)
                    .expect("a node")
                    .connect_stalled_clients(breakdown)
                    .await;
            }
        }
        if let DependencyFault::Resolver(_) = breakdown {
            // A process that starts without a resolver must join as soon as there is one. And a
            // wrong address shows only when the node answers at its former address.
            scene.cluster.start_node(leader);
        }
        let shown_after = scene.wait_for_symptom(true, speed).await;
        let cleared_after = self.recover(&mut scene, leader, speed).await;
        before.assert_none_lost_since(engines, breakdown, speed);
        FailoverMeasurement { latency: speed, shown_after, cleared_after }
    }

    /// Repairs the breakdown, starts the `killed` node, and waits until all works again.
    async fn recover(
        &mut self,
        scene: &mut ActiveFault<'_>,
        killed: u64,
        speed: FailoverLatency,
    ) -> Duration {
        let (began, breakdown) = (Instant::now(), scene.fault);
        self.repair(breakdown).await;
        if !scene.cluster.started_nodes().contains(&killed) {
            scene.cluster.start_node(killed);
        }
        scene.cluster.wait_until_ready(killed).await;
        scene.observers.push(NodeObserver::connect(scene.cluster, killed).await);
        scene.wait_for_symptom(false, speed).await;
        if let Some((service, _)) = self.affected_socket(breakdown) {
            wait_until("the repaired socket gets a message", SYMPTOM_TIMEOUT, async || {
                scene.exercise_dependency().await;
                service.has_received().then_some(())
            })
            .await;
        }
        if let DependencyFault::AuditFile(_) = breakdown {
            for node in self.nodes.values() {
                symptoms::wait_for_complete_lines(&node.layout.directory.join("audit/trail.log"))
                    .await;
            }
        }
        began.elapsed()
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

/// What engines had recorded before a breakdown.
struct FailureCountsBefore {
    calls_lost: usize,
    errors: usize,
}

impl FailureCountsBefore {
    fn capture(engines: &EngineGroup) -> Self {
        Self { calls_lost: engines.use_log().calls_lost(), errors: engines.errors().all().len() }
    }

    /// The message has the errors of checkouts, because they say why an engine found no node.
    fn assert_none_lost_since(
        &self,
        engines: &EngineGroup,
        breakdown: DependencyFault,
        speed: FailoverLatency,
    ) {
        let lost = engines.use_log().calls_lost() - self.calls_lost;
        let errors = engines.errors().all().into_iter().skip(self.errors);
        let errors: BTreeSet<String> = errors.map(|(_, error)| error.to_string()).collect();
        assert!(
            lost == 0,
            "{lost} calls were lost while {breakdown}; new calls waited {speed}; {errors:#?}"
        );
    }
}

/// One breakdown in progress.
struct ActiveFault<'a> {
    cluster: &'a mut Cluster,
    fault: DependencyFault,
    /// One for each node that runs.
    observers: Vec<NodeObserver>,
    /// Requests that use the broken thing. They may hang as long as it does.
    pending_requests: JoinSet<()>,
    /// The length of each node's log before the breakdown.
    log_offsets: [u64; NODES.len()],
}

impl ActiveFault<'_> {
    /// Measures new calls for the lifetime of a checkout, so that each running call needs a
    /// renewal. Nodes keep using the broken thing meanwhile.
    async fn measure(&mut self, calls: LatencyProbes) -> FailoverLatency {
        let ttl = Duration::from_millis(self.cluster.settings.timings.checkout_ttl_ms);
        let using = async {
            loop {
                self.exercise_dependency().await;
            }
        };
        tokio::select! {
            speed = calls.measure(ttl) => speed,
            never = using => never,
        }
    }

    /// Makes each running node use the thing, if it doesn't do that by itself. Then gives the nodes
    /// a moment for it.
    async fn exercise_dependency(&mut self) {
        while self.pending_requests.try_join_next().is_some() {}
        for observer in &self.observers {
            let id = observer.id;
            assert!(self.cluster.is_running(id), "node {id} has ended while {}", self.fault);
            match self.fault {
                // The node logs this signal, and reads its certificates.
                DependencyFault::Log(_) | DependencyFault::CertificateFiles => {
                    self.cluster.process(id).send_sighup();
                }
                DependencyFault::AuditFile(_)
                | DependencyFault::AuditStore
                | DependencyFault::Syslog(_)
                | DependencyFault::Journald(_) => {
                    drop(self.pending_requests.spawn(observer.send_audited_request()))
                }
                DependencyFault::History(_) | DependencyFault::HistoryDamaged => {
                    self.pending_requests.spawn(ignore_result(observer.query_history()));
                }
                DependencyFault::Diagnostics(_) => {
                    drop(self.pending_requests.spawn(ignore_result(observer.run_doctor())))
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

    /// Uses the thing until each running node shows the breakdown, or no longer shows it. Returns
    /// how long that took.
    async fn wait_for_symptom(&mut self, is_shown: bool, speed: FailoverLatency) -> Duration {
        let (began, breakdown) = (Instant::now(), self.fault);
        for index in 0..self.observers.len() {
            loop {
                self.assert_live();
                let Err(wrong) = self.check_symptom(index, is_shown).await else { break };
                let (id, when) =
                    (self.observers[index].id, if is_shown { "while" } else { "after" });
                assert!(
                    began.elapsed() < SYMPTOM_TIMEOUT,
                    "node {id}, {when} {breakdown}: {wrong}. No call was lost, and new calls \
                     waited {speed}"
                );
                self.exercise_dependency().await;
            }
        }
        began.elapsed()
    }

    async fn check_symptom(&mut self, index: usize, is_shown: bool) -> Result<(), String> {
        let observer = &self.observers[index];
        if !is_shown {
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
