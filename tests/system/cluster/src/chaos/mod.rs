//! Chaos testing: injects one random fault after another into a cluster of real processes, while
//! simulated engines (SDK clients) make calls that hold license units.
//!
//! ```text
//!  ChaosPlan ── seed ──▶ ChaosFault ── inject ──▶ Cluster ◀── engines ──▶ UseLog ──▶ UseChecker
//!                            ▲                       │
//!                            └─── when recovered ────┘
//! ```
//!
//! After each fault the cluster has to recover, and the checker verifies that no call lost its
//! license and no unit was over-issued. The [`DenialChecker`] verifies that new callers were served.
//! A violation is a panic, which leaves the cluster's directory with all logs on disk.
//!
//! Each fault has its own RNG. So the same seed gives the same faults in the same order, even if
//! one fault draws more random numbers than in another run. Elections are not seeded, so the leader
//! may differ between two runs.

mod backup;
mod checker;
mod dependency_faults;
mod disk_faults;
mod fault;
mod load;
mod members;
mod network;
mod numbers;
mod processes;
mod results;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

pub use fault::ChaosFault;
use leasehold_clock::Clock;
use leasehold_local_cluster::loads::DenialsByLoad;
use leasehold_local_cluster::rng::SeededRng;

use crate::chaos::checker::UseChecker;
use crate::chaos::load::ChaosLoad;
use crate::cluster::Cluster;
use crate::denials::{DenialBound, DenialChecker};
use crate::disk::LoopDisk;
use crate::history_check::{HistoryCheck, Verdict};
use crate::phone_lines::{LINE_COUNT, LINE_UNITS, denials_by_load};
use crate::settings::{ClusterSettings, NetworkMode};
use crate::surroundings::{ClusterDependencies, DependencyFault, FailoverLatency, NODES};
use crate::wait::{sleep_checkout_ttl, sleep_for, wait_for_started_calls};

/// The configuration of a run.
#[derive(Clone, Debug)]
pub struct ChaosPlan {
    pub seed: u64,
    /// No fault begins after this.
    pub max_duration: Duration,
    /// The run ends after so many faults.
    pub max_faults: usize,
    pub engines: usize,
    pub network_mode: NetworkMode,
    /// Each node has a loop device of its own for disk faults. This needs root and a mount
    /// namespace.
    pub has_disks: bool,
    /// The cluster has a backup license set, which becomes active when any site is down.
    pub has_backup_set: bool,
    /// Nodes have host names and [`ClusterDependencies`] that can break, and members don't change.
    /// This needs root, and mount and network namespaces. It excludes `has_disks`.
    pub has_dependencies: bool,
    /// The [`HistoryCheck`] checks the run at its end, which takes about two more minutes.
    pub checks_history: bool,
    /// A needless denial beyond the bound of its fault fails the run. This needs a quiet machine,
    /// because a starved node denies callers, too.
    pub checks_denials: bool,
    /// The kinds of faults to inject. Empty means all kinds.
    pub fault_kinds: Vec<ChaosFault>,
}

/// How far a run has come. After a panic, the caller uses it to print how to repeat the run.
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
    /// How often the run injected each fault.
    pub faults: BTreeMap<ChaosFault, u64>,
    pub calls: usize,
    /// Calls that were lost because their engines reached no quorum in time.
    pub allowed_losses: usize,
    /// Callers who were denied while a unit was free. Each retry counts.
    pub needless_denials: usize,
    /// The callers of the phone lines, who don't retry.
    pub denials_by_load: DenialsByLoad,
    /// Counts from the cluster's event log and the nodes' metrics, by their names in the results.
    pub transitions: BTreeMap<String, u64>,
    pub duration: Duration,
    pub slowest_recovery: Duration,
    /// The longest wait of a new call, in the failovers during a dependency fault.
    pub max_checkout_wait: Duration,
    /// For how long engines used more units than the production sets have.
    pub backup_use_time: Duration,
    /// The verdict of the checker of history on each cluster.
    pub verdicts: Vec<Verdict>,
}

/// The features and units of the cluster. The last feature is scarce, so that its engines wait and
/// get denials.
pub const ENTITLED: [(&str, u64); 7] = [
    LINE_UNITS[0],
    LINE_UNITS[1],
    LINE_UNITS[2],
    ("asr.tier1", 160),
    ("tts.chris", 160),
    ("cpa", 1_000),
    ("asr.tier4", 10),
];
/// How long the cluster may take after a fault until every member grants units again, and can draw
/// more from the leader. A node may have to wait for its old lease to expire. The rest is a margin
/// for a busy machine.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(40);
/// The longest pause between two faults. Without pauses, each fault would hit a cluster that has
/// just recovered.
const MAX_PAUSE_MS: u64 = 2_000;
/// How long the checkouts of the final check may take, beyond one node lease plus one checkout TTL.
const FINAL_DRAW_MARGIN: Duration = Duration::from_secs(2);
/// The number of node ids. A node that is added or replaces another one needs an unused id, which
/// happens in about every third fault. When no id is left, the run injects only other faults. The
/// certificates for all ids are generated at the start.
const MAX_NODE_ID: u64 = 120;

/// A run in progress.
struct ChaosRun {
    plan: ChaosPlan,
    /// Gives each fault the seed of its own RNG.
    seed_rng: SeededRng,
    /// The RNG of the current fault.
    rng: SeededRng,
    // `disks` and `dependencies` come before `cluster` so that they are dropped first: the
    // cluster's directory can't be removed while disks are mounted in it.
    disks: BTreeMap<u64, LoopDisk>,
    dependencies: Option<ClusterDependencies>,
    cluster: Cluster,
    load: ChaosLoad,
    /// Nodes that belong to the cluster, whether they run or not.
    members: BTreeSet<u64>,
    /// The id of the next node that joins.
    next_id: u64,
    checker: UseChecker,
    denial_checker: DenialChecker,
    history_check: HistoryCheck,
    /// How quickly new calls are served in a failover without a dependency fault.
    baseline: FailoverLatency,
    outcome: ChaosOutcome,
    /// The members' counters when they were last read, by node id and metric name.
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
        let settings = ClusterSettings {
            network_mode: plan.network_mode,
            has_host_names: plan.has_dependencies,
            snapshot_every: Some(200),
            max_node_id: if plan.has_dependencies { NODES.len() as u64 } else { MAX_NODE_ID },
            ..ClusterSettings::quick()
        };
        let members: BTreeSet<u64> = (1..=3).collect();
        let mut cluster = Cluster::prepare(settings);
        progress.log_dir.replace(cluster.path(""));
        let mut disks = BTreeMap::new();
        if plan.has_disks {
            for id in &members {
                disks.insert(*id, mount_disk(&mut cluster, *id));
            }
        }
        let sets = backup::license_sets(plan.has_backup_set);
        let dependencies = if plan.has_dependencies {
            Some(
                ClusterDependencies::form_cluster(&mut cluster, &sets, &DependencyFault::ALL).await,
            )
        } else {
            cluster.preload_sync_delays();
            cluster.form_with_sets(3, sets).await;
            None
        };
        let usable_units = backup::production_units(plan.has_backup_set);
        let load = ChaosLoad::default();
        let mut chaos = Self {
            seed_rng: SeededRng::new(plan.seed),
            rng: SeededRng::new(plan.seed),
            history_check: HistoryCheck::new(&cluster, load.use_log(), 0).with_lost_answers(),
            load,
            cluster,
            disks,
            dependencies,
            members,
            next_id: 4,
            checker: UseChecker::new(&backup::entitled_units(plan.has_backup_set)),
            denial_checker: DenialChecker::new(settings.timings, &usable_units),
            baseline: FailoverLatency::default(),
            outcome: ChaosOutcome::default(),
            last_counters: BTreeMap::new(),
            last_event_number: 0,
            started_at: Instant::now(),
            plan,
        };
        chaos.replace_engines().await;
        wait_for_started_calls(chaos.load.use_log(), chaos.calls_after_start(), RECOVERY_TIMEOUT)
            .await;
        // All engines have connected at once.
        chaos.denial_checker.note_fault_since(0, DenialBound::WhileItLasts);
        chaos.print_progress(&format!(
            "three nodes, {} engines, {LINE_COUNT} phone lines",
            chaos.plan.engines
        ));
        if chaos.plan.has_dependencies {
            let from_ms = Clock::Steady.now();
            chaos.measure_baseline().await;
            chaos.history_check.note_fault_since(from_ms);
            chaos.denial_checker.note_fault_since(from_ms, DenialBound::UntilCheckoutsExpire);
        }
        chaos
    }

    /// Injects one random fault, waits until the cluster has recovered, and checks the calls.
    async fn run_round(&mut self, number: usize) {
        self.rng = SeededRng::new(self.seed_rng.below(u64::MAX));
        let pause = Duration::from_millis(self.rng.below(MAX_PAUSE_MS + 1));
        self.idle_and_check_standby(pause).await;
        let fault = self.pick_fault();
        let fault_name = format!("fault {number}, {fault}");
        let bound = fault.denial_bound();
        // The longer excuses of the faults before and after this one must not cover it.
        let is_checked_alone =
            self.plan.checks_denials && bound != DenialBound::UntilCheckoutsExpire;
        if is_checked_alone {
            self.denial_checker.wait_out_excuses().await;
        }
        let from_ms = Clock::Steady.now();
        self.inject(fault).await;
        self.denial_checker.note_fault_since(from_ms, bound);
        *self.outcome.faults.entry(fault).or_default() += 1;
        let recovery_time = self.wait_for_recovery(&fault_name).await;
        self.history_check.note_fault_since(from_ms);
        self.print_progress(&format!(
            "{number:>3} {fault}: recovered after {:.1} s, {} calls run, {} in all",
            recovery_time.as_secs_f64(),
            self.load.calls_running(),
            self.load.use_log().calls_started(),
        ));
        self.count_metrics().await;
        self.count_events().await;
        self.check_safety(&format!("after {fault_name}"));
        if is_checked_alone {
            sleep_checkout_ttl(&self.cluster.settings).await;
        }
        let denials = denials_by_load(self.load.use_log(), from_ms..);
        self.print_progress(&format!("      {denials}"));
        self.check_service(&format!("after {fault_name}"));
    }

    /// Panics if a caller was denied while a unit was free, and no fault excuses that.
    fn check_service(&self, when: &str) {
        if self.plan.checks_denials {
            // A failed run keeps this file.
            std::fs::write(self.cluster.path("denials.txt"), self.load.engines().errors_since(0))
                .unwrap();
            self.denial_checker.check(self.load.use_log(), when);
        }
    }

    /// Panics if units were over-issued, or a call was lost although its engine reached a quorum.
    fn check_safety(&mut self, when: &str) {
        self.checker.check(self.load.use_log(), when);
    }

    /// Waits until every member grants units and can draw more. Returns how long that took.
    async fn wait_for_recovery(&mut self, fault_name: &str) -> Duration {
        let started_at = Instant::now();
        for id in self.members.clone() {
            assert!(
                self.cluster.is_running(id),
                "node {id} has ended by itself after {fault_name}"
            );
            self.cluster.wait_until_ready(id).await;
            let units = 1 + self.rng.below(50);
            self.cluster.draw_units(id, "cpa", units).await;
        }
        let recovery_time = started_at.elapsed();
        assert!(
            recovery_time <= RECOVERY_TIMEOUT,
            "it took {recovery_time:?} to recover from {fault_name}"
        );
        self.outcome.slowest_recovery = self.outcome.slowest_recovery.max(recovery_time);
        recovery_time
    }

    /// Ends the run. First it waits one checkout TTL, so that any call that the last fault has lost
    /// lapses. Then it stops the engines, and checks out all units of every feature, to prove that
    /// none has leaked.
    async fn finish(mut self) -> ChaosOutcome {
        sleep_checkout_ttl(&self.cluster.settings).await;
        self.check_safety("a lifetime after the last fault");
        self.assert_returns_to_standby().await;
        if self.plan.checks_history {
            self.check_history().await;
        }
        self.check_service("at the end");
        self.outcome.needless_denials = self.denial_checker.count(self.load.use_log());
        self.outcome.denials_by_load = denials_by_load(self.load.use_log(), ..);
        self.print_progress("the engines stop, and a node draws all units once more");
        self.load.stop().await;
        let timings = self.cluster.settings.timings;
        let time_limit =
            Duration::from_millis(timings.lease_ms + timings.checkout_ttl_ms) + FINAL_DRAW_MARGIN;
        let started_at = Instant::now();
        let via = *self.members.first().expect("a cluster has members");
        for (feature, units) in ENTITLED {
            self.cluster.draw_units(via, feature, units).await;
        }
        assert!(
            started_at.elapsed() <= time_limit,
            "all units were free only after {:?}",
            started_at.elapsed()
        );
        self.check_safety("after the engines had stopped");
        self.count_metrics().await;
        self.count_events().await;
        self.outcome.calls = self.load.use_log().calls_started();
        self.outcome.allowed_losses = self.checker.allowed_losses();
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
        // Prefers the kinds that were injected least often, so that a short run covers as many
        // kinds as possible.
        let count_of = |fault: &ChaosFault| self.outcome.faults.get(fault).copied().unwrap_or(0);
        let min_count = possible.iter().map(count_of).min().unwrap_or(0);
        let rarest: Vec<ChaosFault> =
            possible.into_iter().filter(|fault| count_of(fault) == min_count).collect();
        let index = usize::try_from(self.rng.below(rarest.len() as u64)).unwrap_or(0);
        rarest[index]
    }

    /// One of these nodes, at random.
    fn pick(&mut self, nodes: &[u64]) -> u64 {
        let index = usize::try_from(self.rng.below(nodes.len() as u64)).unwrap_or(0);
        nodes[index]
    }

    fn pick_member(&mut self) -> u64 {
        let members: Vec<u64> = self.members.iter().copied().collect();
        self.pick(&members)
    }

    async fn leader(&mut self) -> u64 {
        let via = *self.members.first().expect("a cluster has members");
        self.cluster.leader(via).await
    }

    async fn followers(&mut self) -> Vec<u64> {
        let leader = self.leader().await;
        self.members.iter().copied().filter(|id| *id != leader).collect()
    }

    /// Waits for a random time from `min_ms` to `max_ms`.
    async fn sleep_random(&mut self, min_ms: u64, max_ms: u64) {
        let time_ms = min_ms + self.rng.below(max_ms - min_ms + 1);
        sleep_for(Duration::from_millis(time_ms)).await;
    }

    fn print_progress(&self, message: &str) {
        println!("{:>5} s  {message}", self.started_at.elapsed().as_secs());
    }
}

/// Mounts a disk for the data directory of node `id`.
fn mount_disk(cluster: &mut Cluster, id: u64) -> LoopDisk {
    let layout = cluster.layout(id);
    let backing_dir = layout.directory.join("disk");
    LoopDisk::mount(&backing_dir, &layout.data_dir()).expect("a disk for the node")
}
