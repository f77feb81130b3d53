//! Runs the exhaustive model check of the lease protocol, for `make sim T=model`. It fails if an
//! invariant is violated, a transition never occurs, or a mutation is not caught.
//!
//! `--results FILE` writes the results to a file. `--large` uses wider bounds, which takes long.

use std::io::{Write, stderr, stdout};
use std::path::PathBuf;
use std::process::ExitCode;

use leasehold_model::{HolderBounds, ModelBounds, runner};

const USAGE: &str = "usage: leasehold-model [--large] [--results FILE]";

fn main() -> anyhow::Result<ExitCode> {
    let mut is_large = false;
    let mut file = None;
    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        match (argument.as_str(), &file) {
            ("--large", _) => is_large = true,
            ("--results", None) => file = arguments.next().map(PathBuf::from),
            _ => {
                writeln!(stderr(), "{USAGE}")?;
                return Ok(ExitCode::from(2));
            }
        }
    }
    let mut out = stdout().lock();
    let mut checked = Vec::new();
    let of_leases = ModelBounds::ALL
        .into_iter()
        .map(|bounds| runner::check(if is_large { bounds.larger() } else { bounds }, None));
    let holder_bounds = HolderBounds::QUICK.into_iter().chain([HolderBounds::COMBINED]);
    for result in of_leases.chain(holder_bounds.map(|bounds| runner::check_holder(bounds, None))) {
        let states = result.unique_states;
        let depth = result.depth;
        let seconds = result.elapsed.as_secs_f64();
        writeln!(out, "{}: {states} states, depth {depth}, {seconds:.1} s", result.bounds)?;
        for (property, steps) in &result.violations {
            writeln!(out, "  NOT {property}:\n    {}", steps.join("\n    "))?;
        }
        checked.push(result);
    }
    let mut refuted = Vec::new();
    for (title, result) in runner::refute() {
        writeln!(out, "a rule removed, {title}: {}", runner::shortest_violation(&result))?;
        refuted.push((title, result));
    }
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let command =
        format!("{} {}", leasehold_results::cargo_run("leasehold-model"), arguments.join(" "));
    let results = runner::results(&command, &checked, &refuted);
    for (title, count) in results.faults.iter().chain(&results.transitions) {
        writeln!(out, "{count:>10}  {title}")?;
    }
    let missing = runner::missing_transitions(&results);
    if !missing.is_empty() {
        writeln!(out, "never occurred: {}", missing.join("; "))?;
    }
    if let Some(file) = file {
        results.write(&file)?;
    }
    let has_passed = results.violations == 0
        && missing.is_empty()
        && results.mutations.iter().all(|mutation| mutation.caught);
    Ok(if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
