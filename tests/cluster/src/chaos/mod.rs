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
mod breakdowns;
mod damage;
mod fault;
mod judge;
mod load;
mod members;
mod network;
mod processes;
mod results;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use leasehold_rig::dice::Dice;

pub use fault::Fault;

use crate::chaos::judge::Judge;
use crate::chaos::load::Load;
use crate::cluster::Cluster;
use crate::disk::Disk;
use crate::shape::{Shape, Wires};
use crate::surroundings::{Breakdown, NODES, Speed, Surroundings};
use crate::wait::{pass_time, pass_ttl, until_begun};

/// What a run does.
#[derive(Clone, Debug)]
pub struct Plan {
    pub seed: u64,
    /// No fault begins after this.
    pub time: Duration,
    /// The run ends after so many faults.
    pub faults: usize,
    pub engines: usize,
    pub wires: Wires,
    /// Each node has a disk of its own, which can be harmed; needs root and a mount namespace.
    pub has_disks: bool,
    /// The cluster has a backup set that covers all sites.
    pub has_backup_set: bool,
    /// Nodes have host names and [`Surroundings`] that can break, and members don't change. This
    /// needs root, and mount and network namespaces. It excludes `has_disks`.
    pub has_surroundings: bool,
    /// The run makes only faults of these kinds; of all kinds if this is empty.
    pub among: Vec<Fault>,
}

/// How far a run has come. If it fails, the message to the user needs this.
#[derive(Debug, Default)]
pub struct Progress {
    /// The number of faults that have begun.
    pub faults: Cell<usize>,
    /// Where the nodes' logs are.
    pub logs: RefCell<PathBuf>,
}

/// The result of a run without a violation.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// How often the run made each fault.
    pub faults: BTreeMap<Fault, u64>,
    pub calls: usize,
    /// Calls lost where the design promises nothing: no majority for longer than a checkout lives.
    pub lost_without_promise: usize,
    /// Counts from the ledger's event log and the desks' metrics, by their names in the results.
    pub transitions: BTreeMap<String, u64>,
    pub took: Duration,
    pub slowest_recovery: Duration,
    /// The longest wait of a new call, in the failovers during a breakdown.
    pub longest_wait: Duration,
    /// For how long engines used more units than the production sets have.
    pub backup_used: Duration,
}

/// The features and units of the cluster. The last feature is scarce, so that its engines wait and
/// get denials.
pub const ENTITLED: [(&str, u64); 4] =
    [("asr.tier1", 160), ("tts.chris", 160), ("cpa", 1_000), ("asr.tier4", 10)];
/// How long the cluster may take, after a fault, until every member grants and draws units again. A
/// node may have to wait for the end of its old lease. The rest is for a busy machine.
const RECOVERY: Duration = Duration::from_secs(40);
/// The longest pause between two faults. Without pauses, each fault would hit a cluster that has
/// just recovered.
const CALM_MS: u64 = 2_000;
/// How long, beyond T + TTL, the draws of the last check may take.
const FREE_AGAIN: Duration = Duration::from_secs(2);
/// The number of node ids. A node that is added or replaces another one needs an id that was never
/// used, and that is about every third fault. When no id is left, the run makes only other faults.
/// The certificates for all ids are made at the start.
const IDS_MOST: u64 = 120;

/// A run in progress.
struct Chaos {
    plan: Plan,
    /// Gives each fault the seed of its own dice.
    streams: Dice,
    /// The dice of the current fault.
    dice: Dice,
    // These stand before `cluster` to be dropped first: the cluster's directory can't be removed
    // while disks are mounted in it.
    disks: BTreeMap<u64, Disk>,
    surroundings: Option<Surroundings>,
    cluster: Cluster,
    load: Load,
    /// Nodes that belong to the cluster, whether they run or not.
    members: BTreeSet<u64>,
    next_id: u64,
    judge: Judge,
    /// How quickly new calls are served in a failover without a breakdown.
    control: Speed,
    outcome: Outcome,
    /// The members' counters when they were last read.
    counters: BTreeMap<(u64, &'static str), u64>,
    /// The number of the last event that was counted.
    events_until: u64,
    began: Instant,
}

/// Runs `plan`. Prints what happens, and keeps `progress` up to date.
///
/// # Panics
/// At the first violation, and if the cluster does not recover from a fault.
pub async fn run(plan: Plan, progress: &Progress) -> Outcome {
    let mut chaos = Chaos::start(plan, progress).await;
    for number in 1..=chaos.plan.faults {
        if chaos.began.elapsed() >= chaos.plan.time {
            break;
        }
        progress.faults.set(number);
        chaos.round(number).await;
    }
    chaos.finish().await
}

impl Chaos {
    async fn start(plan: Plan, progress: &Progress) -> Self {
        // Nodes often take snapshots, so that there are files to damage.
        let shape = Shape {
            wires: plan.wires,
            has_host_names: plan.has_surroundings,
            snapshot_every: Some(200),
            ids: if plan.has_surroundings { NODES.len() as u64 } else { IDS_MOST },
            ..Shape::quick()
        };
        let members: BTreeSet<u64> = (1..=3).collect();
        let mut cluster = Cluster::prepare(shape);
        progress.logs.replace(cluster.path(""));
        let mut disks = BTreeMap::new();
        if plan.has_disks {
            for id in &members {
                disks.insert(*id, mount_disk(&mut cluster, *id));
            }
        }
        let sets = backup::sets(plan.has_backup_set);
        let surroundings = if plan.has_surroundings {
            Some(Surroundings::form(&mut cluster, &sets, &Breakdown::ALL).await)
        } else {
            cluster.form_with_sets(3, sets).await;
            None
        };
        let mut chaos = Self {
            streams: Dice::new(plan.seed),
            dice: Dice::new(plan.seed),
            load: Load::default(),
            cluster,
            disks,
            surroundings,
            members,
            next_id: 4,
            judge: Judge::new(&backup::entitled(plan.has_backup_set)),
            control: Speed::default(),
            outcome: Outcome::default(),
            counters: BTreeMap::new(),
            events_until: 0,
            began: Instant::now(),
            plan,
        };
        chaos.renew_load().await;
        until_begun(chaos.load.record(), chaos.plan.engines / 2, RECOVERY).await;
        chaos.say(&format!("three nodes, {} engines", chaos.plan.engines));
        if chaos.plan.has_surroundings {
            chaos.measure_control().await;
        }
        chaos
    }

    /// Makes one random fault, waits until the cluster has recovered, and judges the calls.
    async fn round(&mut self, number: usize) {
        self.dice = Dice::new(self.streams.below(u64::MAX));
        let calm = Duration::from_millis(self.dice.below(CALM_MS + 1));
        self.pass_calm_time(calm).await;
        let fault = self.draw_fault();
        let name = format!("fault {number}, {fault}");
        if fault.may_last_too_long() {
            // Finds the calls that the previous fault has lost. Later, the window would excuse
            // them.
            pass_ttl(&self.cluster.shape).await;
            self.judge(&format!("before {name}"));
        }
        let promise = self.inflict(fault).await;
        *self.outcome.faults.entry(fault).or_default() += 1;
        let recovered = self.recover(&name).await;
        self.say(&format!(
            "{number:>3} {fault}: recovered after {:.1} s, {} calls run, {} in all",
            recovered.as_secs_f64(),
            self.load.running(),
            self.load.record().calls(),
        ));
        self.count_metrics().await;
        self.count_events().await;
        if promise {
            self.judge(&format!("after {name}"));
        } else {
            self.outlive_window(&name).await;
        }
    }

    /// Judges a fault by which the design loses calls: for one checkout lifetime, calls may lapse.
    async fn outlive_window(&mut self, name: &str) {
        let shape = self.cluster.shape;
        self.judge.promise_nothing_for(Duration::from_millis(shape.timings.checkout_ttl_ms));
        self.judge(&format!("after {name}"));
        pass_ttl(&shape).await;
        self.judge(&format!("a lifetime after {name}"));
    }

    fn judge(&mut self, when: &str) {
        self.judge.judge(self.load.record(), when);
    }

    /// Waits until every member grants units and can draw more. Returns how long that took.
    async fn recover(&mut self, name: &str) -> Duration {
        let began = Instant::now();
        for id in self.members.clone() {
            assert!(self.cluster.runs(id), "node {id} has ended by itself after {name}");
            self.cluster.wait_until_ready(id).await;
            let units = 1 + self.dice.below(50);
            self.cluster.draw(id, "cpa", units).await;
        }
        let recovered = began.elapsed();
        assert!(recovered <= RECOVERY, "it took {recovered:?} to recover from {name}");
        self.outcome.slowest_recovery = self.outcome.slowest_recovery.max(recovered);
        recovered
    }

    /// Ends the run. First, one checkout lifetime passes, so that calls lapse that the last fault
    /// has lost. Then the engines stop, and all units of every feature must be free.
    async fn finish(mut self) -> Outcome {
        pass_ttl(&self.cluster.shape).await;
        self.judge("a lifetime after the last fault");
        self.judge_return_to_standby().await;
        self.say("the engines stop, and a node draws all units once more");
        self.load.stop().await;
        let timings = self.cluster.shape.timings;
        let within = Duration::from_millis(timings.lease_ms + timings.checkout_ttl_ms) + FREE_AGAIN;
        let began = Instant::now();
        let via = *self.members.first().expect("a cluster has members");
        for (feature, units) in ENTITLED {
            self.cluster.draw(via, feature, units).await;
        }
        assert!(began.elapsed() <= within, "all units were free only after {:?}", began.elapsed());
        self.judge("after the engines had stopped");
        self.count_metrics().await;
        self.count_events().await;
        self.outcome.calls = self.load.record().calls();
        self.outcome.lost_without_promise = self.judge.lost_without_promise();
        self.outcome.took = self.began.elapsed();
        self.outcome
    }

    /// A random fault among the possible ones.
    fn draw_fault(&mut self) -> Fault {
        let possible: Vec<Fault> = Fault::all()
            .filter(|fault| self.plan.among.is_empty() || self.plan.among.contains(fault))
            .filter(|fault| fault.is_possible(&self.plan, self.members.len()))
            .filter(|fault| self.next_id <= IDS_MOST || !fault.may_need_a_new_node())
            .collect();
        // The rarest kinds until now come next, so that a short run has as many kinds as possible.
        let times = |fault: &Fault| self.outcome.faults.get(fault).copied().unwrap_or(0);
        let least = possible.iter().map(times).min().unwrap_or(0);
        let rare: Vec<Fault> = possible.into_iter().filter(|it| times(it) == least).collect();
        let index = usize::try_from(self.dice.below(rare.len() as u64)).unwrap_or(0);
        rare[index]
    }

    /// One of these nodes, at random.
    fn pick(&mut self, among: &[u64]) -> u64 {
        let index = usize::try_from(self.dice.below(among.len() as u64)).unwrap_or(0);
        among[index]
    }

    fn pick_any(&mut self) -> u64 {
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
    async fn pass_some_time(&mut self, least_ms: u64, most_ms: u64) {
        let time_ms = least_ms + self.dice.below(most_ms - least_ms + 1);
        pass_time(Duration::from_millis(time_ms)).await;
    }

    #[expect(clippy::print_stdout, reason = "people watch a long run")]
    fn say(&self, what: &str) {
        println!("{:>5} s  {what}", self.began.elapsed().as_secs());
    }
}

/// Mounts a disk for the data directory of node `id`.
fn mount_disk(cluster: &mut Cluster, id: u64) -> Disk {
    let layout = cluster.layout(id);
    let below = layout.directory.join("disk");
    Disk::mount(&below, &layout.data()).expect("a disk for the node")
}
