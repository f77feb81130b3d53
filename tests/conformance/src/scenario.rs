//! Plays a scenario: each line is a step, and its expected result.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::Signal;

use crate::{ScenarioEnvironment, SdkRunner};

/// How long, and how often, a step after `eventually` is tried.
const EVENTUALLY_TIMEOUT: Duration = Duration::from_secs(30);
const EVENTUALLY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Plays a scenario with a runner that `command` starts. The runner must end without an error.
///
/// # Errors
/// The first step whose result is not the expected one.
pub fn play_scenario(scenario: &str, mut command: Command) -> Result<()> {
    let mut stage = ScenarioEnvironment::new()?;
    if scenario.contains("\nprocess sets its wall clock") {
        stage.fake_wall_clock(&mut command)?;
    }
    let mut runner = SdkRunner::start(&mut command)?;
    for (number, line) in (1..).zip(scenario.lines()) {
        if !line.is_empty() && !line.starts_with('#') {
            let checked = check_line(&stage.expand_variables(line), &mut stage, &mut runner);
            checked.with_context(|| format!("line {number}: {line}"))?;
        }
    }
    runner.finish()
}

fn check_line(line: &str, stage: &mut ScenarioEnvironment, runner: &mut SdkRunner) -> Result<()> {
    let (step, expected) = line.split_once(" => ").unwrap_or((line, "ok"));
    let (step, within) = match step.strip_prefix("eventually ") {
        Some(step) => (step, EVENTUALLY_TIMEOUT),
        None => (step, Duration::ZERO),
    };
    let (words, began): (Vec<&str>, _) = (step.split_whitespace().collect(), Instant::now());
    loop {
        let result = run_step(&words, stage, runner)?;
        if matches_expected(&result, expected) {
            return Ok(());
        }
        ensure!(began.elapsed() < within, "the result is `{result}`");
        std::thread::sleep(EVENTUALLY_POLL_INTERVAL);
    }
}

fn run_step(
    words: &[&str],
    stage: &mut ScenarioEnvironment,
    runner: &mut SdkRunner,
) -> Result<String> {
    match words {
        ["engine", command @ ..] => return runner.execute(&command.join(" ")),
        ["a", step @ ..] => return stage.nodes[0].run_step(step),
        ["b", step @ ..] => return stage.nodes[1].run_step(step),
        ["cluster", figure] => return stage.statistic(figure),
        ["all", "get", "new", "certificates"] => stage.replace_certificates()?,
        ["process", "stops"] => runner.signal(Signal::STOP)?,
        ["process", "continues"] => runner.signal(Signal::CONT)?,
        ["process", "ends"] => runner.finish()?,
        ["process", "sets", "its", "wall", "clock", offset] => stage.set_wall_clock(offset)?,
        _ => bail!("there is no such step"),
    }
    Ok("ok".to_owned())
}

/// `expected` is a range of numbers such as `2..` or `1..500`, or a text in which `*` stands for anything.
fn matches_expected(result: &str, expected: &str) -> bool {
    if let Some((least, most)) = expected.split_once("..") {
        let range = least.parse().unwrap_or(0)..=most.parse().unwrap_or(u64::MAX);
        return result.parse().is_ok_and(|number| range.contains(&number));
    }
    let Some((first, others)) = expected.split_once('*') else { return result == expected };
    let Some(rest) = result.strip_prefix(first) else { return false };
    (0..=rest.len()).filter_map(|at| rest.get(at..)).any(|rest| matches_expected(rest, others))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_result_fits_only_its_range_or_its_pattern() {
        for (result, good, bad) in [
            ("2", "2..", "3.."),
            ("500", "1..500", "1..499"),
            ("no", "no", "0.."),
            ("invalid: port 7", "invalid*port*", "invalid*port"),
        ] {
            assert!(matches_expected(result, good) && !matches_expected(result, bad), "{result}");
        }
    }
}
