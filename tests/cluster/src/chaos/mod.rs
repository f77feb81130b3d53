//! Chaos: one fault after another on real processes under load, all drawn from a seed.
//!
//! ```text
//!  Plan ── seed ──▶ Fault ── inflict ──▶ Cluster ◀── Engines ──▶ Record ──▶ Judge
//!                     ▲                     │
//!                     └── when recovered ───┘
//! ```
//!
//! After each fault, the cluster has to recover, and `judge` checks the record of all calls. A
//! violation is a panic. Then the cluster's directory with all logs stays.
//!
//! Each fault has dice of its own. So the same seed makes the same faults in the same order, even
//! if a fault takes another course. The leader is elected, so it may differ between two runs.

mod backup;
mod checker;
mod dependency_faults;
mod disk_faults;
mod fault;
mod load;
mod members;
mod network;
mod processes;
mod results;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

pub use fault::ChaosFault;
use leasehold_local_cluster::rng::SeededRng;

use crate::chaos::checker::UseChecker;
use crate::chaos::load::ChaosLoad;
use crate::cluster::Cluster;
use crate::disk::LoopDisk;
use crate::settings::{ClusterSettings, NetworkMode};
use crate::surroundings::{ClusterDependencies, DependencyFault, FailoverLatency, NODES};
use crate::wait::{sleep_checkout_ttl, sleep_for, wait_for_started_calls};

/// What a run does.
#[derive(Clone, Debug)]
pub struct ChaosPlan {
    pub seed: u64,
    /// No fault begins after this.
    pub max_duration: Duration,
    /// The run ends after so many faults.
    pub max_faults: usize,
    pub engines: usize,
    pub network_mode: NetworkMode,
    /// Each node has a disk of its own, which can be harmed; needs root and a mount namespace.
    pub has_disks: bool,
    /// The cluster has a backup set that covers all sites.
    pub has_backup_set: bool,
    /// Nodes have host names and [`ClusterDependencies`] that can break, and members don't change. This
    /// needs root, and mount and network namespaces. It excludes `has_disks`.
    pub has_dependencies: bool,
    /// The run makes only faults of these kinds; of all kinds if this is empty.
    pub fault_kinds: Vec<ChaosFault>,
}

/// How far a run has come. If it fails, the message to the user needs this.
#[derive(Debug, Default)]
pub struct ChaosProgress {
    /// The number of faults that have begun.
    pub faults_started: Cell<usize>,
    /// Where the nodes' logs are.
    pub log_dir: RefCell<PathBuf>,
}

/// The result of a run without a violation.
#[derive(Clone, Debug, Default)]
pub struct ChaosOutcome {
    /// How often the run made each fault.
    pub faults: BTreeMap<ChaosFault, u64>,
    pub calls: usize,
    /// Calls lost where the design promises nothing: no majority for longer than a checkout lives.
    pub allowed_losses: usize,
    /// Counts from the ledger's event log and the grantors' metrics, by their names in the results.
    pub transitions: BTreeMap<String, u64>,
    pub duration: Duration,
    pub slowest_recovery: Duration,
    /// The longest wait of a new call, in the failovers during a breakdown.
    pub max_checkout_wait: Duration,
    /// For how long engines used more units than the production sets have.
    pub backup_use_time: Duration,
}

/// The features and units of the cluster. The last feature is scarce, so that its engines wait and
/// get denials.
pub const ENTITLED: [(&str, u64); 4] =
    [("asr.tier1", 160), ("tts.chris", 160), ("cpa", 1_000), ("asr.tier4", 10)];
/// How long the cluster may take, after a fault, until every member grants and draws units again. A
/// node may have to wait for the end of its old lease. The rest is for a busy machine.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(40);
/// The longest pause between two faults. Without pauses, each fault would hit a cluster that has
/// just recovered.
const MAX_PAUSE_MS: u64 = 2_000;
/// How long, beyond T + TTL, the draws of the last check may take.
const FINAL_DRAW_MARGIN: Duration = Duration::from_secs(2);
/// The number of node ids. A node that is added or replaces another one needs an id that was never
/// used, and that is about every third fault. When no id is left, the run makes only other faults.
/// The certificates for all ids are made at the start.
const MAX_NODE_ID: u64 = 120;

/// A run in progress.
struct ChaosRun {
    plan: ChaosPlan,
    /// Gives each fault the seed of its own dice.
    seed_rng: SeededRng,
    /// The dice of the current fault.
    rng: SeededRng,
    // These stand before `cluster` to be dropped first: the cluster's directory can't be removed
    // while disks are mounted in it.
    disks: BTreeMap<u64, LoopDisk>,
    dependencies: Option<ClusterDependencies>,
    cluster: Cluster,
    load: ChaosLoad,
    /// Nodes that belong to the cluster, whether they run or not.
    members: BTreeSet<u64>,
    next_id: u64,
    judge: UseChecker,
    /// How quickly new calls are served in a failover without a breakdown.
    baseline: FailoverLatency,
    outcome: ChaosOutcome,
    /// The members' counters when they were last read.
    last_counters: BTreeMap<(u64, &'static str), u64>,
    /// The number of the last event that was counted.
    last_event_number: u64,
    started_at: Instant,
}

/// Runs `plan`. Prints what happens, and keeps `progress` up to date.
///
/// # Panics
/// At the first violation, and if the cluster does not recover from a fault.
pub async fn run(plan: ChaosPlan, progress: &ChaosProgress) -> ChaosOutcome {
    let mut chaos = ChaosRun::start(plan, progress).await;
    for number in 1..=chaos.plan.max_faults {
        if chaos.started_at.elapsed() >= chaos.plan.max_duration {
            break;
        }
        progress.faults_started.set(number);
        chaos.run_round(number).await;
    }
    chaos.finish().await
}

impl ChaosRun {
    async fn start(plan: ChaosPlan, progress: &ChaosProgress) -> Self {
        // Nodes often take snapshots, so that there are files to damage.
        let shape = ClusterSettings {
            network_mode: plan.network_mode,
            has_host_names: plan.has_dependencies,
            snapshot_every: Some(200),
            max_node_id: if plan.has_dependencies { NODES.len() as u64 } else { MAX_NODE_ID },
            ..ClusterSettings::quick()
        };
        let members: BTreeSet<u64> = (1..=3).collect();
        let mut cluster = Cluster::prepare(shape);
        progress.log_dir.replace(cluster.path(""));
        let mut disks = BTreeMap::new();
        if plan.has_disks {
            for id in &members {
                disks.insert(*id, mount_disk(&mut cluster, *id));
            }
        }
        let sets = backup::license_sets(plan.has_backup_set);
        let surroundings = if plan.has_dependencies {
            Some(
                ClusterDependencies::form_cluster(&mut cluster, &sets, &DependencyFault::ALL).await,
            )
        } else {
            cluster.form_with_sets(3, sets).await;
            None
        };
        let mut chaos = Self {
            seed_rng: SeededRng::new(plan.seed),
            rng: SeededRng::new(plan.seed),
            load: ChaosLoad::default(),
            cluster,
            disks,
            dependencies: surroundings,
            members,
            next_id: 4,
            judge: UseChecker::new(&backup::entitled_units(plan.has_backup_set)),
            baseline: FailoverLatency::default(),
            outcome: ChaosOutcome::default(),
            last_counters: BTreeMap::new(),
            last_event_number: 0,
            started_at: Instant::now(),
            plan,
        };
        chaos.replace_engines().await;
        wait_for_started_calls(chaos.load.use_log(), chaos.plan.engines / 2, RECOVERY_TIMEOUT)
            .await;
        chaos.print_progress(&format!("three nodes, {} engines", chaos.plan.engines));
        if chaos.plan.has_dependencies {
            chaos.measure_baseline().await;
        }
        chaos
    }

    /// Makes one random fault, waits until the cluster has recovered, and judges the calls.
    async fn run_round(&mut self, number: usize) {
        self.rng = SeededRng::new(self.seed_rng.below(u64::MAX));
        let calm = Duration::from_millis(self.rng.below(MAX_PAUSE_MS + 1));
        self.idle_and_check_standby(calm).await;
        let fault = self.pick_fault();
        let name = format!("fault {number}, {fault}");
        if fault.may_lose_calls() {
            // Finds the calls that the previous fault has lost. Later, the window would excuse
            // them.
            sleep_checkout_ttl(&self.cluster.settings).await;
            self.judge(&format!("before {name}"));
        }
        let promise = self.inject(fault).await;
        *self.outcome.faults.entry(fault).or_default() += 1;
        let recovered = self.wait_for_recovery(&name).await;
        self.print_progress(&format!(
            "{number:>3} {fault}: recovered after {:.1} s, {} calls run, {} in all",
            recovered.as_secs_f64(),
            self.load.calls_running(),
            self.load.use_log().calls_started(),
        ));
        self.count_metrics().await;
        self.count_events().await;
        if promise {
            self.judge(&format!("after {name}"));
        } else {
            self.wait_out_loss_window(&name).await;
        }
    }

    /// Judges a fault by which the design loses calls: for one checkout lifetime, calls may lapse.
    async fn wait_out_loss_window(&mut self, name: &str) {
        let shape = self.cluster.settings;
        self.judge.allow_losses_for(Duration::from_millis(shape.timings.checkout_ttl_ms));
        self.judge(&format!("after {name}"));
        sleep_checkout_ttl(&shape).await;
        self.judge(&format!("a lifetime after {name}"));
    }

    fn judge(&mut self, when: &str) {
        self.judge.check(self.load.use_log(), when);
    }

    /// Waits until every member grants units and can draw more. Returns how long that took.
    async fn wait_for_recovery(&mut self, name: &str) -> Duration {
        let began = Instant::now();
        for id in self.members.clone() {
            assert!(self.cluster.is_running(id), "node {id} has ended by itself after {name}");
            self.cluster.wait_until_ready(id).await;
            let units = 1 + self.rng.below(50);
            self.cluster.draw_units(id, "cpa", units).await;
        }
        let recovered = began.elapsed();
        assert!(recovered <= RECOVERY_TIMEOUT, "it took {recovered:?} to recover from {name}");
        self.outcome.slowest_recovery = self.outcome.slowest_recovery.max(recovered);
        recovered
    }

    /// Ends the run. First, one checkout lifetime passes, so that calls lapse that the last fault
    /// has lost. Then the engines stop, and all units of every feature must be free.
    async fn finish(mut self) -> ChaosOutcome {
        sleep_checkout_ttl(&self.cluster.settings).await;
        self.judge("a lifetime after the last fault");
        self.assert_returns_to_standby().await;
        self.print_progress("the engines stop, and a node draws all units once more");
        self.load.stop().await;
        let timings = self.cluster.settings.timings;
        let within =
            Duration::from_millis(timings.lease_ms + timings.checkout_ttl_ms) + FINAL_DRAW_MARGIN;
        let began = Instant::now();
        let via = *self.members.first().expect("a cluster has members");
        for (feature, units) in ENTITLED {
            self.cluster.draw_units(via, feature, units).await;
        }
        assert!(began.elapsed() <= within, "all units were free only after {:?}", began.elapsed());
        self.judge("after the engines had stopped");
        self.count_metrics().await;
        self.count_events().await;
        self.outcome.calls = self.load.use_log().calls_started();
        self.outcome.allowed_losses = self.judge.allowed_losses();
        self.outcome.duration = self.started_at.elapsed();
        self.outcome
    }

    /// A random fault among the possible ones.
    fn pick_fault(&mut self) -> ChaosFault {
        let possible: Vec<ChaosFault> = ChaosFault::all()
            .filter(|fault| {
                self.plan.fault_kinds.is_empty() || self.plan.fault_kinds.contains(fault)
            })
            .filter(|fault| fault.is_possible(&self.plan, self.members.len()))
            .filter(|fault| self.next_id <= MAX_NODE_ID || !fault.may_need_a_new_node())
            .collect();
        // The rarest kinds until now come next, so that a short run has as many kinds as possible.
        let times = |fault: &ChaosFault| self.outcome.faults.get(fault).copied().unwrap_or(0);
        let least = possible.iter().map(times).min().unwrap_or(0);
        let rare: Vec<ChaosFault> = possible.into_iter().filter(|it| times(it) == least).collect();
        let index = usize::try_from(self.rng.below(rare.len() as u64)).unwrap_or(0);
        rare[index]
    }

    /// One of these nodes, at random.
    fn pick(&mut self, among: &[u64]) -> u64 {
        let index = usize::try_from(self.rng.below(among.len() as u64)).unwrap_or(0);
        among[index]
    }

    fn pick_member(&mut self) -> u64 {
        let all: Vec<u64> = self.members.iter().copied().collect();
        self.pick(&all)
    }

    async fn leader(&mut self) -> u64 {
        let via = *self.members.first().expect("a cluster has members");
        self.cluster.leader(via).await
    }

    async fn followers(&mut self) -> Vec<u64> {
        let leader = self.leader().await;
        self.members.iter().copied().filter(|id| *id != leader).collect()
    }

    /// Waits for a random time from `least_ms` to `most_ms`.
    async fn sleep_random(&mut self, least_ms: u64, most_ms: u64) {
        let time_ms = least_ms + self.rng.below(most_ms - least_ms + 1);
        sleep_for(Duration::from_millis(time_ms)).await;
    }

    #[expect(clippy::print_stdout, reason = "people watch a long run")]
    fn print_progress(&self, what: &str) {
        println!("{:>5} s  {what}", self.started_at.elapsed().as_secs());
    }
}

/// Mounts a disk for the data directory of node `id`.
fn mount_disk(cluster: &mut Cluster, id: u64) -> LoopDisk {
    let layout = cluster.layout(id);
    let below = layout.directory.join("disk");
    LoopDisk::mount(&below, &layout.data_dir()).expect("a disk for the node")
}
