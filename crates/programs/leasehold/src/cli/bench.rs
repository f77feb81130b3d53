//! `leasehold bench`: a load generator that measures how fast a node grants checkouts (requests for
//! license units). This file turns the options into a plan and shows the progress.
//! [`leasehold_demo::bench`] does the measuring.

use std::io::{IsTerminal, Write};
use std::time::Duration;

use clap::Args;
use leasehold_client::Endpoint;
use leasehold_demo::bench::{self, BenchReport, BenchTarget, Load, Plan};
use leasehold_transport::raise_open_files_limit;

use super::admin::check_address;
use super::engine::EngineTlsOptions;
use super::{Exit, Failure, Output};

/// The command starts a node, and compares it with an echo: a server that only sends prepared
/// answers. With --endpoint it measures a running node instead. Exit code 1: a figure is
/// beyond what is expected.
#[derive(Debug, Args)]
pub(super) struct BenchOptions {
    /// How long each run is measured.
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = range_parser(1..=600))]
    seconds: u64,
    /// How often each load runs. The median of the ratios of all rounds counts.
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = range_parser(1..=100))]
    rounds: u64,
    /// Requests at a time, in the runs with more than one.
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = range_parser(2..=4_096))]
    concurrency: u64,
    /// Items in one request, in the runs with more than one.
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = range_parser(2..=1_024))]
    items: u64,
    /// Connections that the requests share.
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = range_parser(1..=1_024))]
    connections: u64,
    /// Connects without encryption.
    #[arg(long)]
    plain_text: bool,
    /// Measures instead the memory and time that so many outstanding checkouts cost a node. Exit
    /// code 1: they take more memory than expected.
    #[arg(
        long,
        value_name = "N",
        value_parser = range_parser(1_000..=3_000_000),
        conflicts_with_all = ["seconds", "rounds", "concurrency", "items", "connections", "endpoint"]
    )]
    outstanding: Option<u64>,
    #[command(flatten)]
    running: RunningNodeOptions,
}

/// A node of a running cluster. It is not compared with an echo.
#[derive(Debug, Args)]
#[command(next_help_heading = "Running node")]
struct RunningNodeOptions {
    /// The address at which the running node serves engines.
    #[arg(long, value_name = "HOST:PORT")]
    endpoint: Option<String>,
    /// The feature to check out. The node needs a free unit for each item of all requests at a
    /// time.
    #[arg(long, value_name = "FEATURE", default_value = "asr.tier1", requires = "endpoint")]
    feature: String,
    #[command(flatten)]
    files: EngineTlsOptions,
}

fn range_parser(range: std::ops::RangeInclusive<u64>) -> clap::builder::RangedU64ValueParser {
    clap::value_parser!(u64).range(range)
}

pub(super) async fn run(options: &BenchOptions, output: Output) -> Result<(), Failure> {
    // Each connection is an open file. The function returns the new limit, which is not needed.
    let _ = raise_open_files_limit();
    let mut progress = ProgressLine::on_stderr();
    if let Some(max_outstanding) = options.outstanding {
        let growth =
            bench::measure_growth(to_usize(max_outstanding), |stage| progress.show(stage)).await?;
        progress.clear();
        output.print(&growth, bench::Growth::text)?;
        return fail_unless(growth.is_good());
    }
    let report = bench::run(&options.plan()?, |stage| progress.show(stage)).await?;
    progress.clear();
    output.print(&report, BenchReport::text)?;
    // `targets` are the performance goals. They are unrelated to `BenchTarget`, the measured node.
    fail_unless(report.targets.iter().all(|target| target.met))
}

fn fail_unless(is_good: bool) -> Result<(), Failure> {
    if is_good { Ok(()) } else { Err(Failure::silent(Exit::Failed)) }
}

impl BenchOptions {
    fn plan(&self) -> Result<Plan, Failure> {
        let concurrency = to_usize(self.concurrency);
        let load = |concurrency, items| Load { concurrency, items };
        let batch_size = to_usize(self.items);
        Ok(Plan {
            // One request at a time, then concurrent requests, then concurrent batches.
            loads: vec![load(1, 1), load(concurrency, 1), load(concurrency, batch_size)],
            rounds: to_usize(self.rounds),
            run: Duration::from_secs(self.seconds),
            connections: to_usize(self.connections),
            target: self.target()?,
        })
    }

    fn target(&self) -> Result<BenchTarget, Failure> {
        let RunningNodeOptions { endpoint, feature, files } = &self.running;
        let Some(address) = endpoint else {
            return Ok(BenchTarget::Embedded { tls: !self.plain_text });
        };
        check_address("endpoint", address)?;
        let missing_ca_hint = "give --ca (or LEASEHOLD_CA) with --endpoint";
        let security = files.security(self.plain_text, missing_ca_hint)?;
        let endpoint = Endpoint { address: address.clone(), site: String::new() };
        Ok(BenchTarget::Running { endpoint, security, feature: feature.clone() })
    }
}

/// Converts a value of the command line. The range of each option ends far below `usize::MAX`.
fn to_usize(value: u64) -> usize {
    usize::try_from(value).unwrap_or(usize::MAX)
}

/// Shows the current run in one line, if standard error is a terminal.
struct ProgressLine {
    is_terminal: bool,
}

impl ProgressLine {
    fn on_stderr() -> Self {
        Self { is_terminal: std::io::stderr().is_terminal() }
    }

    fn show(&mut self, stage: &str) {
        if self.is_terminal {
            // A progress line that can't be written does not matter.
            let _ = write!(std::io::stderr(), "\r\x1b[K{stage} ...");
        }
    }

    fn clear(&mut self) {
        if self.is_terminal {
            let _ = write!(std::io::stderr(), "\r\x1b[K");
        }
    }
}
