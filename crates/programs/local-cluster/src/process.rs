//! A kill-on-drop handle for a child process: a node, or the vendor's License Node. Tests use its
//! signals to inject faults, such as a crash (SIGKILL) or a pause (SIGSTOP).

use std::ffi::OsString;
use std::fs::OpenOptions;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use rustix::process::{Pid, Signal, kill_process};

/// Longer than a node's own deadline for stopping.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(25);
/// The interval between two checks whether the process has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A running node. Dropping it kills the process.
#[derive(Debug)]
pub struct NodeProcess {
    child: Child,
}

/// Returns the command for `program serve`. If `launcher` is not empty, the command begins with it.
/// The launcher must replace itself with the program, as `exec` does.
#[must_use]
pub fn serve_command(launcher: &[String], program: &Path, config: &Path) -> Command {
    let mut argv = launcher.iter().map(OsString::from).chain([program.into()]);
    let mut command = Command::new(argv.next().unwrap_or_default());
    command.args(argv).args(["serve", "--config"]).arg(config).stdin(Stdio::null());
    command
}

/// Returns what a program has printed.
///
/// # Errors
/// If the program has failed. The error holds what it printed to standard error.
pub(crate) fn checked_stdout(
    name: &str,
    arguments: &[&str],
    output: &Output,
) -> anyhow::Result<String> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
    if !output.status.success() {
        bail!("{name} {}: {}", arguments.join(" "), text(&output.stderr));
    }
    Ok(text(&output.stdout))
}

impl NodeProcess {
    /// Starts a process and appends its output to `log`.
    ///
    /// # Errors
    /// If the program or the log can't be opened.
    pub fn spawn(command: &mut Command, log: &Path) -> anyhow::Result<Self> {
        let opened = OpenOptions::new().create(true).append(true).open(log);
        let log = opened.with_context(|| format!("{} can't be written", log.display()))?;
        let child = command.stdout(log.try_clone()?).stderr(log).spawn();
        let program = command.get_program().display();
        Ok(Self { child: child.with_context(|| format!("{program} can't be run"))? })
    }

    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Kills the process like a crash: nothing is flushed, and no node is notified.
    ///
    /// # Panics
    /// If the system refuses.
    pub fn kill_9(&mut self) {
        self.child.kill().expect("a parent can kill its child");
        self.child.wait().expect("a parent can wait for its child");
    }

    /// Stops the process cleanly and waits for its end. Returns `None` if it does not end in time.
    pub async fn stop(&mut self) -> Option<ExitStatus> {
        self.terminate();
        self.wait_for_exit(STOP_TIMEOUT).await
    }

    /// Sends SIGTERM, which asks the process to stop.
    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// Waits until the process has ended. Returns `None` if it still runs after `timeout`.
    pub async fn wait_for_exit(&mut self, timeout: Duration) -> Option<ExitStatus> {
        let started_at = Instant::now();
        loop {
            let status = self.exit_status();
            if status.is_some() || started_at.elapsed() > timeout {
                return status;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the exit status if the process has ended.
    ///
    /// # Panics
    /// If the system can't provide the status.
    #[must_use]
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("a parent can wait for its child")
    }

    /// Whether the process is still running.
    #[must_use]
    pub fn is_running(&mut self) -> bool {
        self.exit_status().is_none()
    }

    /// Suspends the process with SIGSTOP, like a paused virtual machine or a host that is swapping.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
    }

    /// Continues a paused process.
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Makes the process read its certificates again.
    pub fn send_sighup(&self) {
        self.signal(Signal::HUP);
    }

    fn signal(&self, signal: Signal) {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, signal).expect("a parent can signal its child");
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        // An error means that the process has ended by itself.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
