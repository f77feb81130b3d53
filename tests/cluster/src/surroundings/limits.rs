//! The user of the nodes, and the limits of their running processes.

use crate::command::run_command;

/// Nodes run as the user `nobody`, because the limit of threads doesn't apply to root.
const AS_NOBODY: &str = "setpriv --reuid=65534 --regid=65534 --clear-groups";
/// With these capabilities, a node can use the files that root has made for it.
const CAPABILITIES: &str = "+dac_override,+fowner";
/// Without this, access(2) ignores the capabilities, and RocksDB takes its files for missing.
const NO_SETUID_FIXUP: &str = "--securebits=+no_setuid_fixup";

/// The words in front of a node's command that change its user.
pub(super) fn unprivileged_launcher() -> Vec<String> {
    let line = format!(
        "{AS_NOBODY} --inh-caps={CAPABILITIES} --ambient-caps={CAPABILITIES} {NO_SETUID_FIXUP}"
    );
    line.split(' ').map(str::to_owned).collect()
}

/// The soft limit of a running node, which is below what the node uses already.
#[derive(Debug)]
pub(super) struct LoweredLimit {
    process: u32,
    resource: &'static str,
    original: String,
}

impl LoweredLimit {
    /// Standard input, output and error take the only descriptors that are allowed. So closing
    /// another one doesn't help.
    pub(super) fn of_open_files(process: u32) -> Self {
        Self::lower(process, "nofile", 3)
    }

    pub(super) fn of_threads(process: u32) -> Self {
        Self::lower(process, "nproc", 1)
    }

    pub(super) fn restore(self) {
        let Self { process, resource, original: before } = self;
        prlimit(process, &format!("--{resource}={before}:"));
    }

    fn lower(process: u32, resource: &'static str, limit: u64) -> Self {
        let before = prlimit(process, &format!("--{resource} --noheadings --output=SOFT"));
        prlimit(process, &format!("--{resource}={limit}:"));
        Self { process, resource, original: before }
    }
}

/// Runs as the node's user, who needs no privilege to change a soft limit.
fn prlimit(process: u32, options: &str) -> String {
    run_command(&format!("{AS_NOBODY} prlimit --pid {process} {options}")).expect("a running node")
}
