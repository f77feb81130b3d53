//! `leasehold-chaos`: the command line of the chaos test. It injects random faults into a cluster
//! of real processes for a given time, once for each kind of network, and prints a summary. `make
//! chaos` runs it. The test itself is in `leasehold_cluster_tests::chaos`.
//!
//! If root runs it, the program first enters its own mount and network namespaces. There it mounts
//! disks and cuts networks. The rest of the machine does not notice, and everything disappears when
//! the program ends.

#![allow(clippy::print_stdout, clippy::print_stderr)] // People read its output.

use std::io::ErrorKind;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Context;
use clap::{Parser, ValueEnum};
use leasehold_cluster_tests::chaos::{ChaosFault, ChaosOutcome, ChaosPlan, ChaosProgress, run};
use leasehold_cluster_tests::surroundings::unshare_self_command;
use leasehold_cluster_tests::{NetworkMode, run_command};
use tokio::task::LocalSet;

/// Make faults in a cluster under load, and check that no call is lost and no unit over-issued.
#[derive(Debug, Parser)]
#[command(name = "leasehold-chaos")]
struct Arguments {
    /// How long to run, in minutes.
    #[arg(long, default_value_t = 30)]
    minutes: u64,
    /// The seed of the random faults. The same seed makes the same faults.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Run only with this kind of network. By default, root runs with all, one after the other.
    #[arg(long)]
    only: Option<ChaosNetwork>,
    /// Stop after this number of faults with each kind of network.
    #[arg(long)]
    faults: Option<usize>,
    /// Make only faults whose names contain this text. You can repeat the option.
    #[arg(long, value_name = "TEXT", requires = "only")]
    named: Vec<String>,
    /// The number of engines that make calls, in addition to the 260 phone lines.
    #[arg(long, default_value_t = 150)]
    engines: usize,
    /// Write the results to this file. If the run fails, remove the file.
    #[arg(long)]
    results: Option<PathBuf>,
    /// The program sets this itself when it runs in its own namespaces.
    #[arg(long, hide = true)]
    isolated: bool,
}

impl Arguments {
    /// The faults that `--named` selects.
    fn selected_faults(&self) -> Vec<ChaosFault> {
        let is_named =
            |fault: &ChaosFault| self.named.iter().any(|text| fault.to_string().contains(text));
        ChaosFault::all().filter(is_named).collect()
    }
}

/// How the nodes reach each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum ChaosNetwork {
    /// On the loopback interface, through proxies that delay and cut connections.
    Proxies,
    /// With a network namespace for each node, and a packet filter. This needs root.
    Namespaces,
    /// Through proxies and by host names, while the things around the nodes break. This needs root.
    Surroundings,
}

/// How root's default run divides its time among the kinds of network, in sixths. `Surroundings`
/// gets half, because a failover during a dependency fault takes three times as long as other
/// faults, and each of those faults must occur in half an hour.
const TIME_SHARES_IN_SIXTHS: [(ChaosNetwork, u32); 3] =
    [(ChaosNetwork::Surroundings, 3), (ChaosNetwork::Proxies, 2), (ChaosNetwork::Namespaces, 1)];

#[tokio::main]
async fn main() -> ExitCode {
    let arguments = Arguments::parse();
    match run_chaos(&arguments).await {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the chaos test with each scheduled kind of network. Returns whether all runs passed.
async fn run_chaos(arguments: &Arguments) -> anyhow::Result<bool> {
    let has_matching_fault = arguments.named.is_empty() || !arguments.selected_faults().is_empty();
    anyhow::ensure!(
        has_matching_fault,
        "no fault has a name that contains one of {:?}",
        arguments.named
    );
    let is_root = rustix::process::geteuid().is_root();
    if is_root && !arguments.isolated {
        return Err(exec_in_own_namespaces()).context("unshare can't be run");
    }
    if is_root {
        run_command("ip link set lo up").map_err(anyhow::Error::msg)?;
    } else {
        println!(
            "not root: this run has no faults of disks or surroundings, and cuts networks only by proxies"
        );
    }
    let mut outcome = ChaosOutcome::default();
    for (network, max_duration) in network_schedule(arguments, is_root)? {
        let seed = arguments.seed;
        let engines = arguments.engines;
        let max_faults = arguments.faults.unwrap_or(usize::MAX);
        let network_mode = match network {
            ChaosNetwork::Proxies | ChaosNetwork::Surroundings => NetworkMode::Mesh,
            ChaosNetwork::Namespaces => NetworkMode::Namespaces,
        };
        let has_dependencies = network == ChaosNetwork::Surroundings;
        let plan = ChaosPlan {
            seed,
            max_duration,
            max_faults,
            engines,
            network_mode,
            has_disks: is_root && !has_dependencies,
            has_backup_set: true,
            has_dependencies,
            checks_history: true,
            checks_denials: true,
            fault_kinds: arguments.selected_faults(),
        };
        println!("seed {seed}, {network:?}, {} s, {engines} engines", max_duration.as_secs());
        // The run updates this, so that the failure message can say how far it came.
        let progress = Rc::new(ChaosProgress::default());
        let task_progress = Rc::clone(&progress);
        let local_set = LocalSet::new();
        // A violation is a panic. In a task of its own, the panic does not end this program.
        let task = local_set.spawn_local(async move { run(plan, &task_progress).await });
        match local_set.run_until(task).await {
            Ok(run_outcome) => outcome.merge(run_outcome),
            Err(_) => {
                print_failure(arguments, network, &progress);
                remove_results(arguments.results.as_deref())?;
                return Ok(false);
            }
        }
    }
    print_summary(&outcome);
    if let Some(path) = &arguments.results {
        let base_command = repeat_command(arguments, arguments.only, arguments.faults);
        let command = format!("{base_command} --results {}", path.display());
        outcome.results(&command, arguments.engines).write(path)?;
    }
    Ok(true)
}

/// Replaces this process by the same program in its own namespaces. Returns only if that fails.
fn exec_in_own_namespaces() -> std::io::Error {
    match unshare_self_command() {
        Ok(mut command) => command.args(std::env::args_os().skip(1)).arg("--isolated").exec(),
        Err(error) => error,
    }
}

/// The kinds of network for this run, each with its time.
fn network_schedule(
    arguments: &Arguments,
    is_root: bool,
) -> anyhow::Result<Vec<(ChaosNetwork, Duration)>> {
    let total_time = Duration::from_mins(arguments.minutes);
    Ok(match arguments.only {
        Some(ChaosNetwork::Namespaces | ChaosNetwork::Surroundings) if !is_root => {
            anyhow::bail!("this kind of network needs root: run as root, or use --only proxies")
        }
        Some(only) => vec![(only, total_time)],
        None if is_root => TIME_SHARES_IN_SIXTHS
            .map(|(network, sixths)| (network, total_time * sixths / 6))
            .to_vec(),
        None => vec![(ChaosNetwork::Proxies, total_time)],
    })
}

/// Prints the command that repeats the failed run, and where its logs are.
fn print_failure(arguments: &Arguments, network: ChaosNetwork, progress: &ChaosProgress) {
    println!(
        "FAILED. To repeat the same faults, run: {}\nlogs: {}",
        repeat_command(arguments, Some(network), Some(progress.faults_started.get())),
        progress.log_dir.borrow().join("node-*/log.txt").display()
    );
}

/// Removes the results of an earlier run, so that they are not mistaken for those of this failed
/// run.
fn remove_results(path: Option<&Path>) -> anyhow::Result<()> {
    let Some(path) = path else { return Ok(()) };
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("can't remove {}", path.display()))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

/// The command that injects the same faults again, without `--results`.
fn repeat_command(
    arguments: &Arguments,
    only: Option<ChaosNetwork>,
    faults: Option<usize>,
) -> String {
    let Arguments { seed, engines, minutes, .. } = arguments;
    let mut command = format!(
        "make programs && target/debug/leasehold-chaos --seed {seed} \
         --engines {engines} --minutes {minutes}"
    );
    if let Some(only) = only.as_ref().and_then(ValueEnum::to_possible_value) {
        command += &format!(" --only {}", only.get_name());
    }
    for text in &arguments.named {
        command += &format!(" --named '{text}'");
    }
    if let Some(faults) = faults {
        command += &format!(" --faults {faults}");
    }
    command
}

fn print_summary(outcome: &ChaosOutcome) {
    println!("\nFaults:");
    for (name, count) in outcome.fault_counts() {
        let warning = if count == 0 { "  NOT TESTED" } else { "" };
        println!("  {count:>5}  {name}{warning}");
    }
    println!("Transitions:");
    for (name, count) in outcome.transition_counts() {
        println!("  {count:>5}  {name}");
    }
    println!(
        "{} faults in {} s; {} calls; slowest recovery {:.1} s\nno unit over-issued, no call lost \
         ({} whose engines reached no quorum in time)",
        outcome.faults.values().sum::<u64>(),
        outcome.duration.as_secs(),
        outcome.calls,
        outcome.slowest_recovery.as_secs_f64(),
        outcome.allowed_losses,
    );
    println!("{} callers denied needlessly, none without an excuse", outcome.needless_denials);
    println!("phone lines: {}", outcome.denials_by_load);
}
