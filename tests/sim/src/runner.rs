//! Runs seeds: one with a trace, or many on all cores. Also searches for a seed that notices a
//! mutation.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;

use leasehold_results::revision;

use crate::clock::Time;
use crate::metering;
use crate::mutation::Mutation;
use crate::tally::Tally;
use crate::world::World;

/// The result of one seed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Report {
    pub seed: u64,
    /// The first broken rule, if any.
    pub violation: Option<String>,
    pub tally: Tally,
    /// Running calls that ended because no renewal succeeded, each with the reasons.
    pub losses: Vec<String>,
    /// The most units of a pool in use beyond those lent out.
    pub over_issued: u64,
    /// How long the run lasted in true time, in microseconds.
    pub lasted: Time,
    pub trace: Vec<String>,
}

/// The results of many seeds.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    pub seeds: u64,
    pub tally: Tally,
    pub over_issued: u64,
    pub lasted: Time,
    /// The failures, lowest seed first.
    pub failures: Vec<Report>,
}

/// Called after each seed, with its report and the summary of all seeds so far.
pub(crate) type Progress<'a> = &'a (dyn Fn(&Report, &Summary) + Sync);

/// If this many seeds don't notice a mutation, it has survived. All known mutations need far fewer.
pub const SEEDS_MAX: u64 = 2_000;
/// After this many failures, the remaining seeds are not run.
const FAILURES_MAX: usize = 20;

impl Report {
    /// The broken rule, the version, and the command that replays the seed.
    #[must_use]
    pub fn story(&self) -> String {
        let Report { seed, violation, .. } = self;
        let violation = violation.as_deref().unwrap_or_default();
        format!(
            "seed {seed} at {}: {violation}\n  replay: cargo run -p leasehold-sim -- --seed {seed} \
             --trace",
            revision()
        )
    }
}

impl Summary {
    fn add(&mut self, report: &Report) {
        self.seeds += 1;
        self.tally.merge(&report.tally);
        self.over_issued = self.over_issued.max(report.over_issued);
        self.lasted += report.lasted;
        if report.violation.is_some() {
            self.failures.push(report.clone());
            self.failures.sort_by_key(|report| report.seed);
        }
    }
}

#[must_use]
pub fn run(seed: u64, mutation: Option<Mutation>) -> Report {
    run_world(seed, mutation, false)
}

#[must_use]
pub fn run_traced(seed: u64, mutation: Option<Mutation>) -> Report {
    run_world(seed, mutation, true)
}

fn run_world(seed: u64, mutation: Option<Mutation>, is_traced: bool) -> Report {
    let mut world = World::new(seed, mutation, is_traced);
    let is_of_metering = mutation.is_some_and(Mutation::is_of_metering);
    // A failed assertion of a machine counts as a violation, too.
    let panicked = catch_unwind(AssertUnwindSafe(|| {
        if is_of_metering || mutation.is_none() {
            world.violation = metering::run(seed, mutation, &mut world.tally);
        }
        if !is_of_metering && world.violation.is_none() {
            world.run();
        }
    }))
    .err();
    // With a mutation, a panic does not count: only a broken rule of safety shows that the mutation
    // was noticed.
    let panicked = panicked.filter(|_| mutation.is_none()).map(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        format!("panic: {}", text.unwrap_or_default())
    });
    Report {
        seed,
        violation: panicked.or(world.violation),
        tally: world.tally,
        losses: world.losses.into_iter().map(|loss| loss.story).collect(),
        over_issued: world.over_issued,
        lasted: world.now,
        trace: world.lines.unwrap_or_default(),
    }
}

/// Runs seeds in turn, on all cores.
#[must_use]
pub fn run_many(seeds: Range<u64>, on_progress: Progress<'_>) -> Summary {
    run_each(seeds, |seed| run(seed, None), on_progress)
}

/// Runs only the simulation of billed usage, on all cores.
#[must_use]
pub fn meter_many(seeds: Range<u64>, on_progress: Progress<'_>) -> Summary {
    let meter = |seed| {
        let mut tally = Tally::default();
        let violation = metering::run(seed, None, &mut tally);
        Report { seed, violation, tally, ..Report::default() }
    };
    run_each(seeds, meter, on_progress)
}

pub(crate) fn run_each(
    seeds: Range<u64>,
    run: impl Fn(u64) -> Report + Sync,
    on_progress: Progress<'_>,
) -> Summary {
    let summary = Mutex::new(Summary::default());
    on_all_cores(seeds, |seed| {
        let report = run(seed);
        let mut summary = summary.lock().unwrap_or_else(PoisonError::into_inner);
        summary.add(&report);
        on_progress(&report, &summary);
        summary.failures.len() < FAILURES_MAX
    });
    summary.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// A hash of everything that happens in these seeds. Two versions of the machines that behave the
/// same have the same digest. Compare it only between builds of one compiler, and don't store it.
#[must_use]
pub fn digest(seeds: Range<u64>) -> u64 {
    let sum = AtomicU64::new(0);
    on_all_cores(seeds, |seed| {
        let mut hasher = DefaultHasher::new();
        run_traced(seed, None).hash(&mut hasher);
        // A sum does not depend on the order in which the cores finish. `fetch_add` wraps on
        // overflow.
        sum.fetch_add(hasher.finish(), Ordering::Relaxed);
        true
    });
    sum.into_inner()
}

/// Calls `work` for one seed after the other, on all cores, until none is left or `work` returns
/// `false`.
fn on_all_cores(seeds: Range<u64>, work: impl Fn(u64) -> bool + Sync) {
    let next = AtomicU64::new(seeds.start);
    let work_on = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end || !work(seed) {
                break;
            }
        }
    };
    let workers = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        (0..workers).for_each(|_| {
            scope.spawn(work_on);
        });
    });
}

/// Runs seeds in turn, at most [`SEEDS_MAX`], until one of them notices that a rule is missing.
#[must_use]
pub fn hunt(mutation: Mutation) -> Option<Report> {
    (0..SEEDS_MAX).map(|seed| run(seed, Some(mutation))).find(|report| report.violation.is_some())
}
