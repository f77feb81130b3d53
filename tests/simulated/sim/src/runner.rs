//! Runs the simulator: one seed with a trace, or many seeds on all cores. It also searches for a
//! seed that detects a mutation, which is a rule of the design that was removed on purpose. The
//! program `leasehold-sim` and the tests call these functions.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::{ControlFlow, Range};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use leasehold_machines::clock::TrueTime;
use leasehold_results::{MutationResult, revision};

use crate::event_counts::EventCounts;
use crate::metering;
use crate::mutation::Mutation;
use crate::plan::PROFILE_PERIOD;
use crate::service;
use crate::tenants::{FIRST_TENANT_SEED, scenarios};
use crate::two_sites::FIRST_TWO_SITE_SEED;
use crate::world::SimWorld;

/// The result of one seed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct SeedReport {
    pub seed: u64,
    /// The option that selects the seed's simulation, unless `--seed` replays it.
    pub option: Option<&'static str>,
    /// The first broken rule, if any.
    pub violation: Option<String>,
    pub event_counts: EventCounts,
    /// Running calls that ended because no renewal succeeded, each with the reasons.
    pub lost_calls: Vec<String>,
    /// The largest excess of a pool's units in use over its allocated units.
    pub over_issued: u64,
    /// How long the run lasted in true time, in microseconds.
    pub duration: TrueTime,
    pub trace: Vec<String>,
}

/// The results of many seeds.
#[derive(Clone, Debug, Default)]
pub struct SeedsSummary {
    pub seeds: u64,
    pub event_counts: EventCounts,
    pub over_issued: u64,
    pub duration: TrueTime,
    /// The failures, lowest seed first.
    pub failures: Vec<SeedReport>,
}

/// Called after each seed, with its report and the summary of all seeds so far. After a `Break`,
/// that core begins no further seed.
pub type SeedProgressFn<'a> = &'a (dyn Fn(&SeedReport, &SeedsSummary) -> ControlFlow<()> + Sync);

/// Shows no progress, and lets all seeds run.
pub const TO_THE_END: SeedProgressFn<'static> = &|_, _| ControlFlow::Continue(());

/// If this many seeds don't detect a mutation, it has survived. All known mutations need far fewer.
pub const MAX_SEEDS: u64 = 2_000;
/// After this many failures, the remaining seeds are not run.
const MAX_FAILURES: usize = 20;

impl SeedReport {
    /// The broken rule, the version, and the command that replays the seed.
    #[must_use]
    pub fn describe_failure(&self) -> String {
        let SeedReport { seed, option, violation, .. } = self;
        let violation = violation.as_deref().unwrap_or_default();
        let arguments = match option {
            Some(option) => format!("{option} {seed}..{}", seed + 1),
            None => format!("--seed {seed} --trace"),
        };
        format!(
            "seed {seed} at {}: {violation}\n  replay: cargo run -p leasehold-sim -- {arguments}",
            revision()
        )
    }
}

impl SeedsSummary {
    /// For tests.
    ///
    /// # Panics
    /// If a seed has failed. The message has the commands that replay each.
    #[track_caller]
    pub fn assert_no_failures(&self) {
        let failures: Vec<String> =
            self.failures.iter().map(SeedReport::describe_failure).collect();
        assert!(failures.is_empty(), "{}", failures.join("\n"));
    }

    fn add(&mut self, report: &SeedReport) {
        self.seeds += 1;
        self.event_counts.merge(&report.event_counts);
        self.over_issued = self.over_issued.max(report.over_issued);
        self.duration += report.duration;
        if report.violation.is_some() {
            self.failures.push(report.clone());
            self.failures.sort_by_key(|report| report.seed);
        }
    }
}

/// Runs one seed.
#[must_use]
pub fn run(seed: u64, mutation: Option<Mutation>) -> SeedReport {
    run_world(seed, mutation, false)
}

/// Like [`run`], but the report includes the trace.
#[must_use]
pub fn run_traced(seed: u64, mutation: Option<Mutation>) -> SeedReport {
    run_world(seed, mutation, true)
}

/// Runs the metering simulation, any scenario, and then the cluster. With a mutation, runs only the one
/// that the mutation affects.
fn run_world(seed: u64, mutation: Option<Mutation>, is_traced: bool) -> SeedReport {
    if mutation.is_some_and(Mutation::affects_service) {
        return service::run(seed, mutation);
    }
    let mut world = SimWorld::new(seed, mutation, is_traced);
    let is_metering_mutation = mutation.is_some_and(Mutation::affects_metering);
    // A failed assertion in a state machine counts as a violation, too.
    let panic = catch_unwind(AssertUnwindSafe(|| {
        let runs_all = mutation.is_none() && seed < FIRST_TWO_SITE_SEED;
        if is_metering_mutation || runs_all {
            world.violation = metering::run(seed, mutation, &mut world.event_counts);
        }
        let is_scenario_mutation = mutation.is_some_and(Mutation::affects_scenario);
        if (is_scenario_mutation || runs_all)
            && let Some(violation) = scenarios::run(seed, mutation, &mut world.event_counts)
        {
            world.record_violation(violation);
        }
        if !is_metering_mutation && !is_scenario_mutation && world.violation.is_none() {
            world.run();
        }
    }))
    .err();
    // With a mutation, a panic does not count: only a broken safety rule shows that the mutation
    // was detected.
    if mutation.is_none()
        && let Some(panic) = panic
    {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        world.violation = Some(format!("panic: {}", text.unwrap_or_default()));
    }
    SeedReport {
        seed,
        option: None,
        violation: world.violation,
        event_counts: world.event_counts,
        lost_calls: world.lost_calls,
        over_issued: world.over_issued,
        duration: world.cluster.now,
        trace: world.trace_lines.unwrap_or_default(),
    }
}

/// Runs a range of seeds on all cores.
#[must_use]
pub fn run_many(seeds: Range<u64>, on_progress: SeedProgressFn<'_>) -> SeedsSummary {
    run_each(seeds, |seed| run(seed, None), on_progress)
}

/// Like [`run_many`], with the seeds counted from [`FIRST_TENANT_SEED`].
#[must_use]
pub fn run_tenants_many(seeds: Range<u64>, on_progress: SeedProgressFn<'_>) -> SeedsSummary {
    run_each(seeds, |seed| run(FIRST_TENANT_SEED.saturating_add(seed), None), on_progress)
}

/// Like [`run_many`], with the seeds counted from [`FIRST_TWO_SITE_SEED`].
#[must_use]
pub fn run_two_sites_many(seeds: Range<u64>, on_progress: SeedProgressFn<'_>) -> SeedsSummary {
    run_each(seeds, |seed| run(FIRST_TWO_SITE_SEED.saturating_add(seed), None), on_progress)
}

/// Runs only the simulation of billed usage, on all cores.
#[must_use]
pub fn run_metering_many(seeds: Range<u64>, on_progress: SeedProgressFn<'_>) -> SeedsSummary {
    let run_metering = |seed| {
        let mut event_counts = EventCounts::default();
        let violation = metering::run(seed, None, &mut event_counts);
        SeedReport { seed, violation, event_counts, ..SeedReport::default() }
    };
    run_each(seeds, run_metering, on_progress)
}

/// Calls `run` for a range of seeds on all cores, and sums up the reports.
pub(crate) fn run_each(
    seeds: Range<u64>,
    run: impl Fn(u64) -> SeedReport + Sync,
    on_progress: SeedProgressFn<'_>,
) -> SeedsSummary {
    let summary = Mutex::new(SeedsSummary::default());
    on_all_cores(seeds, |seed| {
        let report = run(seed);
        let mut summary = summary.lock().unwrap_or_else(PoisonError::into_inner);
        summary.add(&report);
        on_progress(&report, &summary).is_continue() && summary.failures.len() < MAX_FAILURES
    });
    summary.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// A hash of everything that happens in these seeds. Two versions of the state machines that behave
/// the same have the same digest. Compare it only between builds of one compiler, and don't store
/// it.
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
    let next_seed = AtomicU64::new(seeds.start);
    let worker = || {
        loop {
            let seed = next_seed.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end || !work(seed) {
                break;
            }
        }
    };
    let workers = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(worker);
        }
    });
}

/// Tries the mutation's known seed. That may give another run by now, so up to [`MAX_SEEDS`] others
/// follow, until one of them detects the mutation.
#[must_use]
pub fn find_detecting_seed(mutation: Mutation) -> Option<SeedReport> {
    search_order(mutation)
        .map(|seed| run(seed, Some(mutation)))
        .find(|report| report.violation.is_some())
}

/// Runs 100 seeds of the mutation's mode, from `first_seed` on. If none detects it, up to [`MAX_SEEDS`] follow.
#[must_use]
pub fn measure_detection(mutation: Mutation, first_seed: u64) -> MutationResult {
    let first = mutation.first_seed() + first_seed;
    let measured = Mutex::new((Duration::ZERO, BTreeMap::new()));
    let run_timed = |seed| {
        let time_before = processor_time();
        let violation = run(seed, Some(mutation)).violation;
        let (time, violations) = &mut *measured.lock().unwrap_or_else(PoisonError::into_inner);
        *time += processor_time().saturating_sub(time_before);
        violations.extend(violation.map(|violation| (seed, violation)));
        violations.is_empty()
    };
    on_all_cores(first..first + 100, |seed| {
        run_timed(seed);
        true
    });
    let is_uncaught = || measured.lock().unwrap_or_else(PoisonError::into_inner).1.is_empty();
    on_all_cores(first + 100..first + MAX_SEEDS, |seed| is_uncaught() && run_timed(seed));
    let (time, violations) = measured.into_inner().unwrap_or_else(PoisonError::into_inner);
    let caught = violations.first_key_value();
    MutationResult {
        name: mutation.name().to_owned(),
        caught: caught.is_some(),
        seeds: caught.map_or(MAX_SEEDS, |(seed, _)| seed - first + 1),
        of_100_seeds: Some(violations.range(..first + 100).count() as u64),
        seconds_per_catch: time.as_secs().checked_div(violations.len() as u64),
        by: caught.map(|(seed, violation)| format!("seed {seed}: {violation}")).unwrap_or_default(),
    }
}

/// That of this thread, so that other programs on the machine don't count.
fn processor_time() -> Duration {
    let statistics = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let nanoseconds = statistics.split(' ').next().and_then(|field| field.parse().ok());
    Duration::from_nanos(nanoseconds.expect("Linux's statistics of the scheduler"))
}

/// The seeds with the same profile of faults as the known one come first, because most rules show
/// in only one profile.
fn search_order(mutation: Mutation) -> impl Iterator<Item = u64> {
    let known_seed = mutation.known_seed();
    let mut others: Vec<u64> = (known_seed + 1..known_seed + MAX_SEEDS).collect();
    others.sort_by_key(|seed| seed % PROFILE_PERIOD != known_seed % PROFILE_PERIOD);
    std::iter::once(known_seed).chain(others)
}
