//! The command line of the SDK conformance suite. `play` runs scenario files in parallel against a
//! runner, the small program that drives the SDK of one language. `with-node` runs any command
//! against a fake node.

#![allow(clippy::print_stdout)] // Results for people.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use leasehold_conformance::{ScenarioEnvironment, play_scenario};

#[derive(Parser)]
enum ConformanceCommand {
    /// Play scenarios with a runner, and say which of them fail
    Play {
        /// How many scenarios run at the same time. They mostly wait
        #[arg(long, default_value_t = 8)]
        jobs: usize,
        #[arg(required = true)]
        scenarios: Vec<PathBuf>,
        /// The command that starts a runner
        #[arg(last = true, required = true)]
        runner: Vec<String>,
    },
    /// Run a command while a node grants everything. The node's address is its last argument
    WithNode {
        #[arg(last = true, required = true)]
        command: Vec<String>,
    },
}

fn main() -> ExitCode {
    let Err(failure) = run(ConformanceCommand::parse()) else { return ExitCode::SUCCESS };
    println!("{failure:#}");
    ExitCode::FAILURE
}

fn run(subcommand: ConformanceCommand) -> Result<()> {
    match subcommand {
        ConformanceCommand::Play { jobs, scenarios, runner } => play_all(jobs, &scenarios, &runner),
        ConformanceCommand::WithNode { command } => {
            let environment = ScenarioEnvironment::new()?;
            let status =
                build_command(&command).arg(environment.expand_variables("$a")).status()?;
            ensure!(status.success(), "{} has ended with {status}", command.join(" "));
            Ok(())
        }
    }
}

/// Plays the scenarios on `jobs` worker threads, and reports all failures together.
fn play_all(jobs: usize, scenarios: &[PathBuf], runner: &[String]) -> Result<()> {
    let next_index = AtomicUsize::new(0);
    let failures = Mutex::new(Vec::new());
    let started_at = Instant::now();
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                while let Some(file) = scenarios.get(next_index.fetch_add(1, Ordering::Relaxed)) {
                    if let (Err(failure), Ok(mut failures)) =
                        (play_file(file, runner), failures.lock())
                    {
                        failures.push(format!("{}: {failure:#}", file.display()));
                    }
                }
            });
        }
    });
    let failures = failures.into_inner()?;
    let runner = runner.join(" ");
    ensure!(failures.is_empty(), "{runner} fails:\n\n{}", failures.join("\n\n"));
    println!("{runner}: {} scenarios passed in {:.0?}", scenarios.len(), started_at.elapsed());
    Ok(())
}

fn play_file(file: &Path, runner: &[String]) -> Result<()> {
    let scenario = std::fs::read_to_string(file).context("reading the scenario")?;
    play_scenario(&scenario, build_command(runner))
}

fn build_command(argv: &[String]) -> Command {
    let mut command = Command::new(&argv[0]);
    command.args(&argv[1..]);
    command
}
