//! Runs histories. `--seeds A..B` runs many, and `--seed N --trace` runs one and prints everything
//! that happens. With `--bug NAME`, the bug is put back, and the run stops when a history shows it.
//! `--bugs` searches for the first seed that shows each bug. `--results FILE` does the same, and
//! writes all results to a file.

#![allow(clippy::print_stdout)] // A program for people.

use std::ops::Range;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, bail};
use leasehold_members_sim::{FaultCounts, HistoryReport, InjectedBug, MAX_SEARCHED_SEEDS, run};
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

const CHECKS: [&str; 7] = [
    "all nodes of a generation apply the same entries, and their ledgers have one digest, after \
     each step",
    "no write that was acknowledged to a client is lost, at the end",
    "engines never hold more units than are entitled, at each grant and renewal",
    "once a majority of sound nodes runs again, the cluster serves and lends, at the end",
    "every member with a sound disk gets the log, and every node that believes to be a member is \
     one, at the end",
    "no member has a ledger at a format level that its version can't apply, after each step; once \
     all are upgraded, the level rises, and the older version neither starts nor joins, at the end",
    "two processes with one node id do not end each other's lease, and no node accepts a term that \
     no election leads to",
];

const NOT_COVERED: [&str; 3] = [
    "TLS, the kernel, RocksDB: tests with real processes cover them",
    "wrong clocks: the clocks of all nodes are equal",
    "changes of the timings, several sites, sets with a home",
];

fn main() -> anyhow::Result<()> {
    let (mut seeds, mut bug, mut is_printed, mut results) = (0..100, None, false, None);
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
            "--bug" => bug = Some(value()?.parse::<InjectedBug>()?),
            "--trace" => is_printed = true,
            "--results" => results = Some(PathBuf::from(value()?)),
            "--bugs" => return find_bugs().map(drop),
            _ => bail!(
                "{argument} is unknown: expected --seeds, --seed, --bug, --bugs, --results or --trace"
            ),
        }
    }
    let began = Instant::now();
    let command = format!("make sim T=members SEEDS={}", seeds.end);
    let sums = run_all(seeds, bug, is_printed)?;
    let HistoryTotals { histories, committed, acknowledged, granted, .. } = &sums;
    println!(
        "{histories} histories: {committed} entries, {acknowledged} acknowledged writes, {granted} \
         checkouts, all kept"
    );
    let Some(path) = results else { return Ok(()) };
    let mutations = find_bugs()?;
    let results = LayerResults::new("members", &command, began.elapsed());
    fill_results(results, sums, mutations).write(&path)
}

/// Runs the seeds on all cores. A thread stops at its first seed that fails.
fn run_all(
    seeds: Range<u64>,
    bug: Option<InjectedBug>,
    is_printed: bool,
) -> anyhow::Result<HistoryTotals> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let run_some = |seeds: Range<u64>| {
        let mut sums = HistoryTotals::default();
        for seed in seeds.step_by(threads) {
            sums.add(run(seed, bug, is_printed).map_err(|error| (seed, error))?);
        }
        Ok(sums)
    };
    let ended: Vec<Result<HistoryTotals, (u64, anyhow::Error)>> = std::thread::scope(|scope| {
        let starts = seeds.clone().take(threads);
        let some = starts.map(|start| scope.spawn(move || run_some(start..seeds.end)));
        let some: Vec<_> = some.collect();
        some.into_iter().map(|thread| thread.join().expect("a history that panicked")).collect()
    });
    let first = ended.iter().filter_map(|it| it.as_ref().err()).map(|(seed, _)| *seed).min();
    let mut sums = HistoryTotals::default();
    for some in ended {
        match some {
            Ok(some) => sums.merge(some),
            Err((seed, error)) if Some(seed) == first => {
                return Err(error.context(format!("seed {seed}")));
            }
            Err(_) => {}
        }
    }
    Ok(sums)
}

impl HistoryTotals {
    fn add(&mut self, report: HistoryReport) {
        let HistoryReport { committed, acknowledged, granted, faults, .. } = report;
        let (committed, acknowledged) = (committed as u64, acknowledged as u64);
        self.merge(Self { histories: 1, committed, acknowledged, granted, faults });
    }

    fn merge(&mut self, other: Self) {
        self.histories += other.histories;
        self.committed += other.committed;
        self.acknowledged += other.acknowledged;
        self.granted += other.granted;
        for (fault, times) in other.faults {
            *self.faults.entry(fault).or_default() += times;
        }
    }
}

/// For each bug, the first seed that shows it, and the rule that is broken.
fn find_bugs() -> anyhow::Result<Vec<MutationResult>> {
    let mut found = Vec::new();
    for (name, bug, _) in InjectedBug::ALL {
        let seen = bug.first_failing_seed(0..MAX_SEARCHED_SEEDS);
        let (seed, how) =
            seen.with_context(|| format!("{name}: not seen in {MAX_SEARCHED_SEEDS} seeds"))?;
        println!("{name}: seed {seed}: {how}");
        let by = how.to_string();
        found.push(MutationResult {
            name: name.replace('-', " "),
            caught: true,
            seeds: seed + 1,
            by,
        });
    }
    Ok(found)
}

fn fill_results(
    begun: LayerResults,
    sums: HistoryTotals,
    mutations: Vec<MutationResult>,
) -> LayerResults {
    let HistoryTotals { histories, committed, acknowledged, granted, faults } = sums;
    let volume = [
        ("histories", histories),
        ("entries", committed),
        ("acknowledged writes", acknowledged),
        ("checkouts", granted),
    ];
    LayerResults {
        volume: volume.map(|(what, count)| (what.to_owned(), count)).into(),
        faults: faults.into_iter().map(|(what, times)| (what.to_owned(), times)).collect(),
        checks: CHECKS.map(str::to_owned).to_vec(),
        mutations,
        not_covered: NOT_COVERED.map(str::to_owned).to_vec(),
        ..begun
    }
}
