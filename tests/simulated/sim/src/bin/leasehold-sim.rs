//! The command line of the deterministic simulator. It runs a range of seeds, replays one seed with
//! a trace, or searches for the seeds that detect each mutation (a rule of the design that is
//! removed on purpose). It can write the results to a file for docs/internals/results. See [`USAGE`].

use std::io::{self, Write};
use std::ops::{ControlFlow, Range};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;
use leasehold_results::{LayerResults, MutationResult};
use leasehold_sim::crowd::{self, CrowdSize};
use leasehold_sim::{
    MAX_SEEDS, Mutation, SeedProgressFn, SeedsSummary, digest, history_check, life,
    measure_detection, missing_kinds, results, run_many, run_metering_many, run_tenants_many,
    run_traced, run_two_sites_many, service, unknown_kinds, vendor,
};

const USAGE: &str = "usage:
  leasehold-sim --seeds FIRST..END [--minutes N] [--results FILE]
  leasehold-sim --tenants FIRST..END [--minutes N] [--results FILE]
  leasehold-sim --two-sites FIRST..END [--minutes N] [--results FILE]
  leasehold-sim --seed NUMBER [--trace] [--without RULE]
  leasehold-sim --mutations FIRST [RULE...] [--results FILE]
  leasehold-sim --metering FIRST..END [--minutes N] [--results FILE]
  leasehold-sim --vendor FIRST..END [--minutes N] [--results FILE]
  leasehold-sim --history-check FIRST..END [--minutes N] [--results FILE]
  leasehold-sim --service FIRST..END [--minutes N] [--results FILE]
  leasehold-sim --life FIRST..END [--minutes N] [--results FILE]
  leasehold-sim --digest FIRST..END
  leasehold-sim --crowd [FEATURES CALLS]
With --minutes, no further seed begins after that time.
Seeds from 10000000 on are dense.
RULE is a number of the list that `leasehold-sim --mutations` prints.";

const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// What the command line asks for.
enum SimJob {
    Replay {
        seed: u64,
        is_traced: bool,
        mutation: Option<Mutation>,
    },
    SeedRange {
        layer: &'static SimLayer,
        seeds: Range<u64>,
        time_limit: Duration,
        results: Option<PathBuf>,
    },
    Mutations {
        first_seed: u64,
        mutations: Vec<Mutation>,
        results: Option<PathBuf>,
    },
    Digest {
        seeds: Range<u64>,
    },
    Crowd(CrowdSize),
}

fn main() -> Result<ExitCode> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match SimJob::parse(&arguments) {
        Some(SimJob::Replay { seed, is_traced, mutation }) => replay(seed, is_traced, mutation),
        Some(SimJob::SeedRange { layer, seeds, time_limit, results }) => {
            run_range(layer, &seeds, time_limit, results.as_deref())
        }
        Some(SimJob::Mutations { first_seed, mutations, results }) => {
            measure_mutations(first_seed, &mutations, results.as_deref())
        }
        Some(SimJob::Digest { seeds }) => {
            writeln!(io::stdout(), "{:016x}  traces of seeds {seeds:?}", digest(seeds.clone()))?;
            Ok(ExitCode::SUCCESS)
        }
        Some(SimJob::Crowd(size)) => run_crowd(size),
        None => {
            writeln!(io::stderr(), "{USAGE}")?;
            Ok(ExitCode::from(2))
        }
    }
}

impl SimJob {
    fn parse(arguments: &[&str]) -> Option<Self> {
        match arguments {
            ["--seed", seed, rest @ ..] => {
                let is_traced = rest.first() == Some(&"--trace");
                let mutation = match rest.get(usize::from(is_traced)..)? {
                    [] => None,
                    ["--without", rule] => Some(parse_rule(rule)?),
                    _ => return None,
                };
                Some(Self::Replay { seed: seed.parse().ok()?, is_traced, mutation })
            }
            ["--mutations", first_seed, rest @ ..] => {
                let (rules, rest) =
                    rest.split_at(rest.iter().take_while(|word| **word != "--results").count());
                let named: Vec<Mutation> =
                    rules.iter().map(|rule| parse_rule(rule)).collect::<Option<_>>()?;
                let mutations = if named.is_empty() { Mutation::ALL.to_vec() } else { named };
                let first_seed = first_seed.parse().ok()?;
                Some(Self::Mutations { first_seed, mutations, results: results_file(rest)? })
            }
            [option, range, rest @ ..] if LAYERS.iter().any(|layer| layer.0 == *option) => {
                let layer = LAYERS.iter().find(|layer| layer.0 == *option)?;
                let (time_limit, rest) = match rest {
                    ["--minutes", minutes, rest @ ..] => {
                        (Duration::from_mins(minutes.parse().ok()?), rest)
                    }
                    _ => (Duration::MAX, rest),
                };
                let results = results_file(rest)?;
                Some(Self::SeedRange { layer, seeds: parse_range(range)?, time_limit, results })
            }
            ["--digest", range] => Some(Self::Digest { seeds: parse_range(range)? }),
            ["--crowd"] => Some(Self::Crowd(CrowdSize::LARGE)),
            ["--crowd", features, calls] => {
                let features = features.parse().ok()?;
                let calls = calls.parse().ok()?;
                Some(Self::Crowd(CrowdSize { features, calls }))
            }
            _ => None,
        }
    }
}

fn parse_rule(number: &str) -> Option<Mutation> {
    Mutation::ALL.get(number.parse::<usize>().ok()?.checked_sub(1)?).copied()
}

fn parse_range(text: &str) -> Option<Range<u64>> {
    let (first, end) = text.split_once("..")?;
    Some(first.parse().ok()?..end.parse().ok()?)
}

/// Parses the optional `--results FILE`. The outer `None` is a usage error.
fn results_file(arguments: &[&str]) -> Option<Option<PathBuf>> {
    match arguments {
        [] => Some(None),
        ["--results", file] => Some(Some(PathBuf::from(file))),
        _ => None,
    }
}

fn replay(seed: u64, is_traced: bool, mutation: Option<Mutation>) -> Result<ExitCode> {
    let mut out = io::stdout().lock();
    let report = run_traced(seed, mutation);
    if is_traced {
        for line in &report.trace {
            writeln!(out, "{line}")?;
        }
    }
    for loss in &report.lost_calls {
        writeln!(out, "lost: {loss}")?;
    }
    for (kind, times) in report.event_counts.iter() {
        writeln!(out, "{times:>10}  {kind}")?;
    }
    if report.violation.is_none() {
        return Ok(ExitCode::SUCCESS);
    }
    let without = mutation.map(|rule| format!(" --without {}", rule.number())).unwrap_or_default();
    writeln!(out, "{}{without}", report.describe_failure())?;
    Ok(ExitCode::FAILURE)
}

/// Runs the simulation with many features and calls once.
fn run_crowd(size: CrowdSize) -> Result<ExitCode> {
    let report = crowd::run(size);
    writeln!(io::stdout(), "{report:#?}")?;
    Ok(if report.violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// A simulation that can run many seeds: its option, the name of its results, and how it gets them.
type SimLayer = (
    &'static str,
    &'static str,
    fn(Range<u64>, SeedProgressFn<'_>) -> SeedsSummary,
    fn(LayerResults, &SeedsSummary) -> LayerResults,
);

static LAYERS: [SimLayer; 8] = [
    ("--seeds", "simulation", run_many, results::simulation),
    ("--tenants", "tenants", run_tenants_many, results::tenants),
    ("--two-sites", "two-sites", run_two_sites_many, results::simulation),
    ("--metering", "metering", run_metering_many, results::metering),
    ("--vendor", "vendor", vendor::run_many, results::vendor),
    ("--history-check", "history-check", history_check::run_many, results::history_check),
    ("--service", "service", service::run_many, results::service),
    ("--life", "life", life::run_many, results::life),
];

fn run_range(
    &(option, name, run, results): &SimLayer,
    range: &Range<u64>,
    time_limit: Duration,
    file: Option<&Path>,
) -> Result<ExitCode> {
    let writer = ResultsWriter::start(name, file);
    let write = |summary: &SeedsSummary| {
        let end = range.start + summary.seeds;
        writer.write(&format!("{option} {}..{end}", range.start), |header| results(header, summary))
    };
    let printed_at = Mutex::new(Instant::now());
    let summary = run(range.clone(), &|report, summary| {
        if report.violation.is_some() {
            log_progress(&report.describe_failure());
        }
        let elapsed = writer.started_at.elapsed();
        let Some(time_left) = time_limit.checked_sub(elapsed) else {
            return ControlFlow::Break(());
        };
        let mut printed_at = printed_at.lock().unwrap_or_else(PoisonError::into_inner);
        if printed_at.elapsed() < PROGRESS_INTERVAL {
            return ControlFlow::Continue(());
        }
        *printed_at = Instant::now();
        let done = summary.seeds;
        let total = range.end - range.start;
        let failed = summary.failures.len();
        let left_s = time_left.as_secs().min(elapsed.as_secs() * (total - done) / done);
        log_progress(&format!("{done} of {total} seeds, {failed} of them failed, {left_s} s left"));
        // If a user stops a long run, the file has the results so far.
        if let Err(error) = write(summary) {
            log_progress(&format!("{error:#}"));
        }
        ControlFlow::Continue(())
    });
    write(&summary)?;
    print_summary(&summary, ["--seeds", "--tenants"].contains(&option))
}

fn log_progress(line: &str) {
    // If stderr is closed, the run continues.
    let _ = writeln!(io::stderr(), "{line}");
}

/// Writes a results file, with the name of the simulation, the version and the date of this run.
struct ResultsWriter<'a> {
    started_at: Instant,
    layer: LayerResults,
    file: Option<&'a Path>,
}

impl<'a> ResultsWriter<'a> {
    fn start(layer: &str, file: Option<&'a Path>) -> Self {
        Self {
            started_at: Instant::now(),
            layer: LayerResults::new(layer, "", Duration::ZERO),
            file,
        }
    }

    /// Writes the file, if one was requested. `arguments` are the command line of this run, and
    /// `fill` adds its results.
    fn write(&self, arguments: &str, fill: impl Fn(LayerResults) -> LayerResults) -> Result<()> {
        let Some(file) = self.file else { return Ok(()) };
        let program = leasehold_results::cargo_run("leasehold-sim");
        let header = LayerResults {
            command: format!("{program} {arguments} --results {}", file.display()),
            seconds: self.started_at.elapsed().as_secs(),
            ..self.layer.clone()
        };
        fill(header).write(file)
    }
}

/// Prints the counts and the failures. If `requires_all_kinds`, a kind of event that is missing or
/// unknown fails the run, too.
fn print_summary(summary: &SeedsSummary, requires_all_kinds: bool) -> Result<ExitCode> {
    let mut out = io::stdout().lock();
    for (kind, times) in summary.event_counts.iter() {
        writeln!(out, "{times:>10}  {kind}")?;
    }
    for report in &summary.failures {
        writeln!(out, "{}", report.describe_failure())?;
    }
    let seeds = summary.seeds;
    let failed = summary.failures.len();
    writeln!(out, "{seeds} seeds, {failed} of them failed")?;
    let missing = if requires_all_kinds { missing_kinds(summary) } else { Vec::new() };
    let unknown = if requires_all_kinds { unknown_kinds(summary) } else { Vec::new() };
    let missed = service::missed_goals(summary);
    for (kinds, problem) in [
        (missed.join("; "), "goals missed"),
        (missing.join("; "), "never seen"),
        (unknown.join("; "), "not known"),
    ] {
        if !kinds.is_empty() {
            writeln!(out, "{problem}: {kinds}")?;
        }
    }
    let has_passed = failed == 0 && missed.is_empty() && missing.is_empty() && unknown.is_empty();
    Ok(if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn measure_mutations(
    first_seed: u64,
    mutations: &[Mutation],
    file: Option<&Path>,
) -> Result<ExitCode> {
    let writer = ResultsWriter::start("mutations", file);
    let mut measured = Vec::new();
    for mutation in mutations {
        let result = measure_detection(*mutation, first_seed);
        let MutationResult { name, by, .. } = &result;
        let share = result.of_100_seeds.unwrap_or(0);
        let verdict = match result.seconds_per_catch {
            Some(seconds) => format!("{share} of 100 seeds, {seconds} s for each: {by}"),
            None => format!("SURVIVED {MAX_SEEDS} seeds"),
        };
        writeln!(io::stdout(), "{:>3} {name}: {verdict}", mutation.number())?;
        measured.push(result);
    }
    let all_caught = measured.iter().all(|result| result.caught);
    writer.write(&format!("--mutations {first_seed}"), |header| {
        results::mutations(header, &measured)
    })?;
    Ok(if all_caught { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
