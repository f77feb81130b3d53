//! The interpreter for the scenario files of the SDK conformance suite.
//!
//! Each line is a step, and after `=>` its expected result, which is `ok` by default. The first
//! word says who executes the step: the SDK's runner process (`engine`), a fake node (`a`, `b`), or
//! the environment. A step after `eventually` is polled until its result matches.
//!
//! ```text
//! a denies EXHAUSTED
//! engine checkout call asr.tier1=1 => denied EXHAUSTED *
//! eventually cluster held => 0
//! ```

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use rustix::process::Signal;

use crate::{ScenarioEnvironment, SdkRunner};

/// How long, and how often, a step after `eventually` is tried.
const EVENTUALLY_TIMEOUT: Duration = Duration::from_secs(30);
const EVENTUALLY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Plays a scenario with a runner that `command` starts. The runner must end without an error.
///
/// # Errors
/// The first step whose result is not the expected one, and the runner's standard error.
pub fn play_scenario(scenario: &str, mut command: Command) -> Result<()> {
    let mut environment = ScenarioEnvironment::new()?;
    command.stderr(environment.create_log()?);
    play_steps(scenario, command, &mut environment)
        .map_err(|failure| anyhow!("{failure:#}\n{}", environment.log()))
}

fn play_steps(
    scenario: &str,
    mut command: Command,
    environment: &mut ScenarioEnvironment,
) -> Result<()> {
    // The fake clock must be preloaded before the runner starts.
    if scenario.contains("\nprocess sets its wall clock") {
        environment.fake_wall_clock(&mut command)?;
    }
    let mut runner = SdkRunner::start(&mut command)?;
    for (number, line) in (1..).zip(scenario.lines()) {
        if !line.is_empty() && !line.starts_with('#') {
            let checked = check_line(&environment.expand_variables(line), environment, &mut runner);
            checked.with_context(|| format!("line {number}: {line}"))?;
        }
    }
    runner.finish()
}

/// Runs the step of one line, and compares its result with the expected one.
fn check_line(
    line: &str,
    environment: &mut ScenarioEnvironment,
    runner: &mut SdkRunner,
) -> Result<()> {
    let (step, expected) = line.split_once(" => ").unwrap_or((line, "ok"));
    let (step, timeout) = match step.strip_prefix("eventually ") {
        Some(step) => (step, EVENTUALLY_TIMEOUT),
        None => (step, Duration::ZERO),
    };
    let tokens: Vec<&str> = step.split_whitespace().collect();
    let started_at = Instant::now();
    loop {
        let result = run_step(&tokens, environment, runner)?;
        if matches_expected(&result, expected) {
            return Ok(());
        }
        ensure!(started_at.elapsed() < timeout, "the result is `{result}`");
        std::thread::sleep(EVENTUALLY_POLL_INTERVAL);
    }
}

fn run_step(
    tokens: &[&str],
    environment: &mut ScenarioEnvironment,
    runner: &mut SdkRunner,
) -> Result<String> {
    match tokens {
        ["engine", command @ ..] => return runner.execute(&command.join(" ")),
        ["a", step @ ..] => return environment.nodes[0].run_step(step),
        ["b", step @ ..] => return environment.nodes[1].run_step(step),
        ["cluster", statistic] => return environment.statistic(statistic),
        ["all", "get", "new", "certificates"] => environment.replace_certificates()?,
        ["process", "logged", pattern] => {
            let log = environment.log();
            return Ok(log
                .lines()
                .filter(|line| matches_expected(line, pattern))
                .count()
                .to_string());
        }
        ["process", "stops"] => runner.signal(Signal::STOP)?,
        ["process", "continues"] => runner.signal(Signal::CONT)?,
        ["process", "ends"] => runner.finish()?,
        ["process", "sets", "its", "wall", "clock", offset] => {
            environment.set_wall_clock(offset)?
        }
        _ => bail!("there is no such step"),
    }
    Ok("ok".to_owned())
}

/// `expected` is an inclusive range of numbers such as `2..` or `1..500`, or a glob pattern in
/// which `*` matches any text.
fn matches_expected(result: &str, expected: &str) -> bool {
    if let Some((min, max)) = expected.split_once("..") {
        let range = min.parse().unwrap_or(0)..=max.parse().unwrap_or(u64::MAX);
        return result.parse().is_ok_and(|number| range.contains(&number));
    }
    let Some((prefix, rest_pattern)) = expected.split_once('*') else { return result == expected };
    let Some(rest) = result.strip_prefix(prefix) else { return false };
    // `*` may consume any number of characters, so try each suffix.
    let mut suffixes = (0..=rest.len()).filter_map(|start| rest.get(start..));
    suffixes.any(|suffix| matches_expected(suffix, rest_pattern))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_result_matches_only_its_range_or_its_pattern() {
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
