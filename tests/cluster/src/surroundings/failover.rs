//! A failover during a breakdown, from the break to the repair.

use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use super::breakdown::{Breakdown, Signal};
use super::calls::{NewCalls, Speed};
use super::observer::Observer;
use super::{NODES, Surroundings, signals};
use crate::cluster::Cluster;
use crate::engines::Engines;
use crate::wait::{pass_time, until};

/// What a failover during a breakdown has shown.
#[derive(Clone, Copy, Debug)]
pub struct Failover {
    pub speed: Speed,
    /// How long the test had to wait for the signal, after the calls were measured.
    pub shown_after: Duration,
    /// From the repair until the killed node was back and the signal was gone.
    pub cleared_after: Duration,
}

impl fmt::Display for Failover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (shown_s, cleared_s) =
            (self.shown_after.as_secs_f64(), self.cleared_after.as_secs_f64());
        write!(
            f,
            "new calls waited {}; shown {shown_s:.1} s later; cleared {cleared_s:.1} s after the repair",
            self.speed
        )
    }
}

/// How long a node may take to show a failure of something that it uses, or its repair. Nodes need
/// up to 15 s. The rest is for a busy machine.
const SIGNAL_WITHIN: Duration = Duration::from_secs(25);
/// The time between two uses of the broken thing.
const USE_EVERY: Duration = Duration::from_millis(500);

impl Surroundings {
    /// Kills the leader while nothing else is broken, and measures new calls. Returns the killed
    /// node, which is still down.
    ///
    /// # Panics
    /// If the cluster serves no calls before that.
    pub async fn control(cluster: &mut Cluster, engines: &Engines) -> (u64, Speed) {
        let calls = connect_engines(cluster, engines, &NODES).await;
        let leader = cluster.leader(NODES[0]).await;
        cluster.kill_9(leader);
        (leader, calls.measure(Duration::from_millis(cluster.shape.timings.lease_ms)).await)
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
        engines: &Engines,
        breakdown: Breakdown,
    ) -> Failover {
        let before = Before::of(engines);
        let log_bytes = NODES.map(|id| cluster.log_length(id));
        self.prepare(cluster, breakdown).await;
        let leader = cluster.leader(NODES[0]).await;
        let calls = connect_engines(cluster, engines, &breakdown.sites_of_engines(leader)).await;
        let mut observers = Vec::new();
        for id in NODES {
            observers.push(Observer::of(cluster, id).await);
        }
        let mut scene = Scene { cluster, breakdown, observers, uses: JoinSet::new(), log_bytes };

        self.break_down(scene.cluster, breakdown, leader).await;
        scene.use_it().await;
        scene.assert_live();
        scene.observers.retain(|observer| observer.id != leader);
        self.nodes.get_mut(&leader).expect("a node").kill(scene.cluster, breakdown);
        let speed = scene.measure(calls).await;
        before.assert_none_lost_since(engines, breakdown, speed);
        scene.assert_live();

        if let Signal::Connections(_) = breakdown.signal() {
            for observer in &scene.observers {
                self.nodes.get_mut(&observer.id).expect("a node").visit(breakdown).await;
            }
        }
        if let Breakdown::Resolver(_) = breakdown {
            // A process that starts without a resolver must join as soon as there is one. And a
            // wrong address shows only when the node answers at its former address.
            scene.cluster.start_node(leader);
        }
        let shown_after = scene.until_signal_is(true, speed).await;
        let cleared_after = self.recover(&mut scene, leader, speed).await;
        before.assert_none_lost_since(engines, breakdown, speed);
        Failover { speed, shown_after, cleared_after }
    }

    /// Repairs the breakdown, starts the `killed` node, and waits until all works again.
    async fn recover(&mut self, scene: &mut Scene<'_>, killed: u64, speed: Speed) -> Duration {
        let (began, breakdown) = (Instant::now(), scene.breakdown);
        self.repair(breakdown).await;
        if !scene.cluster.started().contains(&killed) {
            scene.cluster.start_node(killed);
        }
        scene.cluster.wait_until_ready(killed).await;
        scene.observers.push(Observer::of(scene.cluster, killed).await);
        scene.until_signal_is(false, speed).await;
        if let Some((service, _)) = self.service(breakdown) {
            until("the repaired socket gets a message", SIGNAL_WITHIN, async || {
                scene.use_it().await;
                service.has_received().then_some(())
            })
            .await;
        }
        if let Breakdown::AuditFile(_) = breakdown {
            for node in self.nodes.values() {
                signals::until_lines_are_whole(&node.layout.directory.join("audit/trail.log"))
                    .await;
            }
        }
        began.elapsed()
    }
}

async fn connect_engines(cluster: &mut Cluster, engines: &Engines, sites: &[u64]) -> NewCalls {
    let configs = sites.iter().map(|id| cluster.engine_config(&NODES, &format!("site-{id}")));
    NewCalls::connect(configs.map(|config| engines.client(&config)).collect()).await
}

/// What engines had recorded before a breakdown.
struct Before {
    lost: usize,
    errors: usize,
}

impl Before {
    fn of(engines: &Engines) -> Self {
        Self { lost: engines.record().lost(), errors: engines.denials().all().len() }
    }

    /// The message has the errors of checkouts, because they say why an engine found no node.
    fn assert_none_lost_since(&self, engines: &Engines, breakdown: Breakdown, speed: Speed) {
        let lost = engines.record().lost() - self.lost;
        let errors = engines.denials().all().into_iter().skip(self.errors);
        let errors: BTreeSet<String> = errors.map(|(_, error)| error.to_string()).collect();
        assert!(
            lost == 0,
            "{lost} calls were lost while {breakdown}; new calls waited {speed}; {errors:#?}"
        );
    }
}

/// One breakdown in progress.
struct Scene<'a> {
    cluster: &'a mut Cluster,
    breakdown: Breakdown,
    /// One for each node that runs.
    observers: Vec<Observer>,
    /// Requests that use the broken thing. They may hang as long as it does.
    uses: JoinSet<()>,
    /// The length of each node's log before the breakdown.
    log_bytes: [u64; NODES.len()],
}

impl Scene<'_> {
    /// Measures new calls for the lifetime of a checkout, so that each running call needs a
    /// renewal. Nodes keep using the broken thing meanwhile.
    async fn measure(&mut self, calls: NewCalls) -> Speed {
        let ttl = Duration::from_millis(self.cluster.shape.timings.checkout_ttl_ms);
        let using = async {
            loop {
                self.use_it().await;
            }
        };
        tokio::select! {
            speed = calls.measure(ttl) => speed,
            never = using => never,
        }
    }

    /// Makes each running node use the thing, if it doesn't do that by itself. Then gives the nodes
    /// a moment for it.
    async fn use_it(&mut self) {
        while self.uses.try_join_next().is_some() {}
        for observer in &self.observers {
            let id = observer.id;
            assert!(self.cluster.runs(id), "node {id} has ended while {}", self.breakdown);
            match self.breakdown {
                // The node logs this signal, and reads its certificates.
                Breakdown::Log(_) | Breakdown::CertificateFiles => {
                    self.cluster.process(id).hang_up();
                }
                Breakdown::AuditFile(_)
                | Breakdown::AuditStore
                | Breakdown::Syslog(_)
                | Breakdown::Journald(_) => drop(self.uses.spawn(observer.change())),
                Breakdown::History(_) | Breakdown::HistoryDamaged => {
                    self.uses.spawn(ignore(observer.history()));
                }
                Breakdown::Diagnostics(_) => drop(self.uses.spawn(ignore(observer.doctor()))),
                Breakdown::Proxy(_) | Breakdown::Vendor(_) => {
                    self.uses.spawn(observer.ask_vendor());
                }
                // These need new files, connections and threads.
                Breakdown::OpenFiles | Breakdown::Threads => {
                    self.cluster.process(id).hang_up();
                    self.uses.spawn(observer.change());
                    self.uses.spawn(ignore(observer.history()));
                    self.uses.spawn(ignore(observer.doctor()));
                }
                Breakdown::Resolver(_)
                | Breakdown::ServiceManager
                | Breakdown::Scrapers
                | Breakdown::Browsers => {}
            }
        }
        pass_time(USE_EVERY).await;
    }

    /// Uses the thing until each running node shows the breakdown, or no longer shows it. Returns
    /// how long that took.
    async fn until_signal_is(&mut self, is_shown: bool, speed: Speed) -> Duration {
        let (began, breakdown) = (Instant::now(), self.breakdown);
        for index in 0..self.observers.len() {
            loop {
                self.assert_live();
                let Err(wrong) = self.check_signal(index, is_shown).await else { break };
                let (id, when) =
                    (self.observers[index].id, if is_shown { "while" } else { "after" });
                assert!(
                    began.elapsed() < SIGNAL_WITHIN,
                    "node {id}, {when} {breakdown}: {wrong}. No call was lost, and new calls \
                     waited {speed}"
                );
                self.use_it().await;
            }
        }
        began.elapsed()
    }

    async fn check_signal(&mut self, index: usize, is_shown: bool) -> Result<(), String> {
        let observer = &self.observers[index];
        if !is_shown {
            return signals::check_cleared(observer, self.breakdown).await;
        }
        let position = NODES.iter().position(|id| *id == observer.id).expect("a node");
        let log = self.cluster.log_since(observer.id, self.log_bytes[position]);
        signals::check_shown(observer, self.breakdown, &log).await
    }

    fn assert_live(&self) {
        self.observers.iter().for_each(Observer::assert_live);
    }
}

async fn ignore(request: impl Future) {
    request.await;
}
