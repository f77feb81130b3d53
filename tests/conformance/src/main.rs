//! The command line of the conformance suite.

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

fn run(task: ConformanceCommand) -> Result<()> {
    match task {
        ConformanceCommand::Play { jobs, scenarios, runner } => play_all(jobs, &scenarios, &runner),
        ConformanceCommand::WithNode { command } => {
            let stage = ScenarioEnvironment::new()?;
            let status = build_command(&command).arg(stage.expand_variables("$a")).status()?;
            ensure!(status.success(), "{} has ended with {status}", command.join(" "));
            Ok(())
        }
    }
}

fn play_all(jobs: usize, scenarios: &[PathBuf], runner: &[String]) -> Result<()> {
    let (next, failures, began) = (AtomicUsize::new(0), Mutex::new(Vec::new()), Instant::now());
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                while let Some(file) = scenarios.get(next.fetch_add(1, Ordering::Relaxed)) {
                    if let (Err(failure), Ok(mut failures)) =
                        (play_file(file, runner), failures.lock())
                    {
                        failures.push(format!("{}: {failure:#}", file.display()));
                    }
                }
            });
        }
    });
    let (failures, runner) = (failures.into_inner()?, runner.join(" "));
    ensure!(failures.is_empty(), "{runner} fails:\n\n{}", failures.join("\n\n"));
    println!("{runner}: {} scenarios passed in {:.0?}", scenarios.len(), began.elapsed());
    Ok(())
}

/// What the runner logs is shown only if the scenario fails.
fn play_file(file: &Path, runner: &[String]) -> Result<()> {
    let (mut command, log) = (build_command(runner), tempfile::NamedTempFile::new()?);
    command.stderr(log.reopen()?);
    let played =
        play_scenario(&std::fs::read_to_string(file).context("reading the scenario")?, command);
    played.map_err(|failure| {
        anyhow::anyhow!("{failure:#}\n{}", std::fs::read_to_string(log.path()).unwrap_or_default())
    })
}

fn build_command(words: &[String]) -> Command {
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]);
    command
}
