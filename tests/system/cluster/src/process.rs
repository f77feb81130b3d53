//! Process helpers for the cluster tests: find the `leasehold` binary under test, run a node that
//! is expected to fail at startup, and read the CPU time of a process.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

/// How long a node may take to refuse to start. It may open RocksDB before that.
const STARTUP_FAILURE_TIMEOUT: Duration = Duration::from_secs(20);
/// The fields of `/proc/<pid>/stat` between the program's name and `utime`.
const FIELDS_BEFORE_UTIME: usize = 11;
/// The kernel reports CPU time in hundredths of a second.
const MS_PER_TICK: u64 = 10;

/// Dropping this ends the process.
pub struct ChildGuard(pub std::process::Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // An error means that the process has ended by itself.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Exit codes of `leasehold serve`, as its help documents them.
pub mod exit {
    /// The node has failed. Its error says why.
    pub const FAILED: i32 = 1;
    /// The node was removed from its cluster.
    pub const REMOVED: i32 = 4;
}

/// The exit code of a node that refused to start, and its error.
#[derive(Debug)]
pub struct StartupFailure {
    pub code: Option<i32>,
    pub stderr: String,
}

/// The path of the `leasehold` under test. `LEASEHOLD_PROGRAM` names it. By default, it lies beside
/// this package's programs, whose paths cargo tells its tests. Without cargo, it is the nearest one
/// in the folders above this test or program.
///
/// # Panics
/// If no `leasehold` was built there.
#[must_use]
pub fn leasehold_program() -> PathBuf {
    if let Some(program) = std::env::var_os("LEASEHOLD_PROGRAM") {
        return program.into();
    }
    let neighbor = match std::env::var_os("CARGO_BIN_EXE_leasehold-record") {
        Some(path) => path.into(),
        None => std::env::current_exe().expect("a running program has a path"),
    };
    let mut candidates = neighbor.ancestors().skip(1).map(|folder| folder.join("leasehold"));
    let program = candidates.find(|path| path.is_file());
    program
        .unwrap_or_else(|| panic!("no leasehold beside {}: run `cargo build`", neighbor.display()))
}

/// Starts a node that must refuse to run, and returns its error.
///
/// # Panics
/// If the node does not exit by itself.
pub async fn expect_startup_failure(config: &Path) -> StartupFailure {
    expect_startup_failure_with(config, &[]).await
}

/// Like [`expect_startup_failure`], with more arguments for `leasehold serve`.
///
/// # Panics
/// If the node does not exit by itself.
pub async fn expect_startup_failure_with(config: &Path, arguments: &[&str]) -> StartupFailure {
    let mut command = node_command(config);
    command.args(arguments);
    let result =
        tokio::time::timeout(STARTUP_FAILURE_TIMEOUT, command.kill_on_drop(true).output()).await;
    let output = result.expect("a node that can't start must end").expect("it can be run");
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    StartupFailure { code: output.status.code(), stderr }
}

/// The command `leasehold serve --config CONFIG`. The caller may add arguments.
#[must_use]
pub fn node_command(config: &Path) -> tokio::process::Command {
    let mut command = tokio::process::Command::new(leasehold_program());
    command.args(["serve", "--config"]).arg(config).stdin(Stdio::null());
    command
}

/// The CPU time, user plus system, that a process has used since it started.
///
/// # Panics
/// If there is no such process.
#[must_use]
pub fn cpu_time(pid: u32) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("it runs");
    // The program's name, in parentheses, may contain spaces, so count the fields after it.
    let (_, fields) = stat.rsplit_once(')').expect("a name");
    let utime_and_stime = fields.split_whitespace().skip(FIELDS_BEFORE_UTIME).take(2);
    let ticks: u64 = utime_and_stime.map(|field| field.parse::<u64>().expect("a number")).sum();
    Duration::from_millis(MS_PER_TICK * ticks)
}

/// The resident memory of a process.
///
/// # Panics
/// If it has ended.
#[must_use]
pub fn memory_mib(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"));
    let status = status.expect("it runs");
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    kib.expect("a size") / 1_024
}
