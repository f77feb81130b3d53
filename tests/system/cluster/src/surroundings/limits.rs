//! Resource exhaustion faults: lowers a running node's limit of open files or threads with
//! `prlimit`, and restores it.
//!
//! The thread limit doesn't apply to root, so this file also provides the command prefix that
//! starts nodes as an unprivileged user.

use crate::command::run_command;

/// Runs a command as the user `nobody`.
const AS_NOBODY: &str = "setpriv --reuid=65534 --regid=65534 --clear-groups";
/// With these capabilities, a node can use the files that root has made for it.
const CAPABILITIES: &str = "+dac_override,+fowner";
/// Without this, access(2) ignores the capabilities, and RocksDB concludes that its files are
/// missing.
const NO_SETUID_FIXUP: &str = "--securebits=+no_setuid_fixup";

/// The command prefix that runs a node as `nobody`.
pub(super) fn unprivileged_launcher() -> Vec<String> {
    let line = format!(
        "{AS_NOBODY} --inh-caps={CAPABILITIES} --ambient-caps={CAPABILITIES} {NO_SETUID_FIXUP}"
    );
    line.split(' ').map(str::to_owned).collect()
}

/// A soft limit of a running node that was lowered below what the node already uses.
#[derive(Debug)]
pub(super) struct LoweredLimit {
    pid: u32,
    resource: &'static str,
    original: String,
}

impl LoweredLimit {
    /// Allows three descriptors, which standard input, output and error already take. So closing
    /// another descriptor doesn't let the node open a new one.
    pub(super) fn of_open_files(pid: u32) -> Self {
        Self::lower(pid, "nofile", 3)
    }

    pub(super) fn of_threads(pid: u32) -> Self {
        Self::lower(pid, "nproc", 1)
    }

    pub(super) fn restore(self) {
        let Self { pid, resource, original } = self;
        prlimit(pid, &format!("--{resource}={original}:"));
    }

    fn lower(pid: u32, resource: &'static str, limit: u64) -> Self {
        let original = prlimit(pid, &format!("--{resource} --noheadings --output=SOFT"));
        // The format is `soft:hard`, so the trailing colon leaves the hard limit as it is.
        prlimit(pid, &format!("--{resource}={limit}:"));
        Self { pid, resource, original }
    }
}

/// Runs as the node's user, who needs no privilege to change a soft limit.
fn prlimit(pid: u32, options: &str) -> String {
    run_command(&format!("{AS_NOBODY} prlimit --pid {pid} {options}")).expect("a running node")
}
