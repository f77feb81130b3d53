//! The command line of the members simulator, for `make sim T=members`. A *history* is the
//! deterministic run of a cluster under faults. Each seed has five: `random` faults, a `recovery`,
//! the `formation` of a cluster from a list of members, bad `disks`, `cuts` of a line, and `wrong-commands`.
//! `--only KIND` runs one.
//!
//! `--seeds A..B` runs many histories, and `--seed N --trace` runs one and prints every event.
//! `--bug NAME` injects a bug, and the run stops when a history catches it. `--bugs` searches for
//! the first seed that catches each bug. `--results FILE` does that search after the seeds, and
//! writes all results to a file. With `--minutes N`, no further seed begins after that time.

#![allow(clippy::print_stdout)] // A program for people.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use leasehold_members_sim::{
    FaultCounts, HistoryReport, InjectedBug, MAX_SEARCHED_SEEDS, run, run_cuts, run_disks,
    run_formation, run_recovery, run_wrong_commands,
};
use leasehold_results::{LayerResults, MutationResult};

/// The results of many histories.
#[derive(Default)]
struct HistoryTotals {
    histories: u64,
    committed: u64,
    acknowledged: u64,
    granted: u64,
    faults: FaultCounts,
}

type RunHistory = fn(u64, Option<InjectedBug>, bool) -> anyhow::Result<HistoryReport>;

/// The kinds of histories, by their names on the command line.
const KINDS: [(&str, RunHistory); 6] = [
    ("random", run),
    ("recovery", run_recovery),
    ("formation", run_formation),
    ("disks", run_disks),
    ("cuts", run_cuts),
    ("wrong-commands", run_wrong_commands),
];

/// After this many failures, the remaining seeds are not run.
const MAX_FAILURES: u64 = 20;

const CHECKS: [&str; 12] = [
    "all nodes of a generation apply the same entries, and their ledgers have one digest, after \
     each step",
    "no write that was acknowledged to a client is lost, at the end",
    "engines never hold more units than are entitled, at each grant and renewal",
    "once a quorum of intact nodes runs again, the cluster commits and grants, at the end",
    "every member with an intact disk gets the log, and every node that believes it is a member is \
     one, at the end",
    "no member has a ledger at a format level that its version can't apply, after each step; once \
     all are upgraded, the level rises, and the older version neither starts nor joins, at the end",
    "two processes with one node id do not end each other's lease, and no node accepts a term that \
     no election leads to",
    "after a recovery: a takeover has lost no write and rejects no valid receipt; no epoch, term or \
     usage total goes back; all survivors vote, and lost nodes that return end without a new lease",
    "one list of members never gives two clusters, every 100 ms; all listed nodes vote, and no \
     others, at the end",
    "a listed node is removed only if another has its address, it has been silent for a lease, and \
     its name was not replaced in the last ten minutes, every 100 ms",
    "with slow, hanging or failing disks, a working node leads in time and keeps leading, and no \
     running call is lost",
    "with a cut line between two of three sites, the third leads within 3 s, no lease ends, no call is lost, and \
     the leader changes at most twice",
];

const NOT_COVERED: [&str; 2] = [
    "TLS, the kernel, RocksDB: tests with real processes cover them",
    "wrong clocks: the clocks of all nodes are equal",
];

fn main() -> anyhow::Result<()> {
    let mut seeds = 0..100;
    let mut time_limit = Duration::MAX;
    let mut bug = None;
    let mut kinds = KINDS.to_vec();
    let mut is_printed = false;
    let mut results_path = None;
    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        let mut value = || arguments.next().with_context(|| format!("{argument} needs a value"));
        match argument.as_str() {
            "--seeds" => {
                let value = value()?;
                let (from, to) = value.split_once("..").context("expected --seeds A..B")?;
                seeds = from.parse::<u64>()?..to.parse::<u64>()?;
            }
            "--seed" => {
                let seed: u64 = value()?.parse()?;
                seeds = seed..seed + 1;
            }
            "--minutes" => time_limit = Duration::from_mins(value()?.parse()?),
            "--bug" => bug = Some(value()?.parse::<InjectedBug>()?),
            "--only" => {
                let kind = value()?;
                kinds.retain(|(name, _)| *name == kind);
                ensure!(
                    !kinds.is_empty(),
                    "expected --only random, recovery, formation, disks, cuts or wrong-commands"
                );
            }
            "--trace" => is_printed = true,
            "--results" => results_path = Some(PathBuf::from(value()?)),
            "--bugs" => return find_bugs().map(drop),
            _ => bail!(
                "{argument} is unknown: expected --seeds, --seed, --minutes, --only, --bug, --bugs, \
                 --results or --trace"
            ),
        }
    }
    let started_at = Instant::now();
    if bug.is_some() {
        // `run` selects the kind of history that shows the bug.
        kinds = vec![("injected bug", run)];
    }
    let totals = run_all(seeds.clone(), time_limit, &kinds, bug, is_printed)?;
    let HistoryTotals { histories, committed, acknowledged, granted, .. } = &totals;
    println!(
        "{histories} histories: {committed} entries, {acknowledged} acknowledged writes, {granted} \
         checkouts, no violation"
    );
    let Some(path) = results_path else { return Ok(()) };
    let seed_count = histories / kinds.len() as u64;
    let command = format!("make sim T=members FIRST={} SEEDS={seed_count}", seeds.start);
    let mutations = find_bugs()?;
    let results = LayerResults::new("members", &command, started_at.elapsed());
    fill_results(results, totals, mutations).write(&path)
}

/// Runs the seeds on all cores, and prints each failure at once.
fn run_all(
    seeds: Range<u64>,
    time_limit: Duration,
    kinds: &[(&str, RunHistory)],
    bug: Option<InjectedBug>,
    is_printed: bool,
) -> anyhow::Result<HistoryTotals> {
    let started_at = Instant::now();
    let max_failures = if bug.is_some() { 1 } else { MAX_FAILURES };
    let next_seed = AtomicU64::new(seeds.start);
    let failures = AtomicU64::new(0);
    let run_worker = || {
        let mut totals = HistoryTotals::default();
        while started_at.elapsed() < time_limit {
            let seed = next_seed.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end || failures.load(Ordering::Relaxed) >= max_failures {
                break;
            }
            for (name, run_history) in kinds {
                match run_history(seed, bug, is_printed) {
                    Ok(report) => totals.add(report),
                    Err(error) => {
                        println!("seed {seed}: {name}: {error:#}");
                        failures.fetch_add(1, Ordering::Relaxed);
                    }
                }
            }
        }
        totals
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let mut totals = HistoryTotals::default();
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(run_worker)).collect();
        for worker in workers {
            totals.merge(worker.join().expect("a history panicked"));
        }
    });
    let failures = failures.into_inner();
    ensure!(
        failures == 0,
        "failed histories: {failures}. Replay one with --seed N --only KIND --trace"
    );
    Ok(totals)
}

impl HistoryTotals {
    fn add(&mut self, report: HistoryReport) {
        let HistoryReport { committed, acknowledged, granted, faults, .. } = report;
        self.merge(Self {
            histories: 1,
            committed: committed as u64,
            acknowledged: acknowledged as u64,
            granted,
            faults,
        });
    }

    fn merge(&mut self, other: Self) {
        self.histories += other.histories;
        self.committed += other.committed;
        self.acknowledged += other.acknowledged;
        self.granted += other.granted;
        for (fault, count) in other.faults {
            *self.faults.entry(fault).or_default() += count;
        }
    }
}

/// For each bug, the first seed that catches it, and the invariant that is violated.
fn find_bugs() -> anyhow::Result<Vec<MutationResult>> {
    let mut mutations = Vec::new();
    for (name, bug, _) in InjectedBug::ALL {
        let failure = bug.first_failing_seed(0..MAX_SEARCHED_SEEDS);
        let (seed, violation) =
            failure.with_context(|| format!("{name}: not seen in {MAX_SEARCHED_SEEDS} seeds"))?;
        println!("{name}: seed {seed}: {violation}");
        let by = violation.to_string();
        mutations.push(MutationResult {
            name: name.replace('-', " "),
            caught: true,
            seeds: seed + 1,
            by,
            ..MutationResult::default()
        });
    }
    Ok(mutations)
}

fn fill_results(
    base: LayerResults,
    totals: HistoryTotals,
    mutations: Vec<MutationResult>,
) -> LayerResults {
    let HistoryTotals { histories, committed, acknowledged, granted, faults } = totals;
    let volume = [
        ("histories", histories),
        ("entries", committed),
        ("acknowledged writes", acknowledged),
        ("checkouts", granted),
    ];
    LayerResults {
        volume: volume.map(|(title, count)| (title.to_owned(), count)).into(),
        faults: faults.into_iter().map(|(title, count)| (title.to_owned(), count)).collect(),
        checks: CHECKS.map(str::to_owned).to_vec(),
        mutations,
        not_covered: NOT_COVERED.map(str::to_owned).to_vec(),
        ..base
    }
}
