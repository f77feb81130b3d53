//! The user of the nodes, and the limits of their running processes.

use crate::command::run;

/// Nodes run as the user `nobody`, because the limit of threads doesn't apply to root.
const AS_NOBODY: &str = "setpriv --reuid=65534 --regid=65534 --clear-groups";
/// With these capabilities, a node can use the files that root has made for it.
const CAPABILITIES: &str = "+dac_override,+fowner";
/// Without this, access(2) ignores the capabilities, and RocksDB takes its files for missing.
const ALSO_FOR_ACCESS: &str = "--securebits=+no_setuid_fixup";

/// The words in front of a node's command that change its user.
pub(super) fn launcher() -> Vec<String> {
    let line = format!(
        "{AS_NOBODY} --inh-caps={CAPABILITIES} --ambient-caps={CAPABILITIES} {ALSO_FOR_ACCESS}"
    );
    line.split(' ').map(str::to_owned).collect()
}

/// The soft limit of a running node, which is below what the node uses already.
#[derive(Debug)]
pub(super) struct LoweredLimit {
    process: u32,
    resource: &'static str,
    before: String,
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
        let Self { process, resource, before } = self;
        prlimit(process, &format!("--{resource}={before}:"));
    }

    fn lower(process: u32, resource: &'static str, limit: u64) -> Self {
        let before = prlimit(process, &format!("--{resource} --noheadings --output=SOFT"));
        prlimit(process, &format!("--{resource}={limit}:"));
        Self { process, resource, before }
    }
}

/// Runs as the node's user, who needs no privilege to change a soft limit.
fn prlimit(process: u32, options: &str) -> String {
    run(&format!("{AS_NOBODY} prlimit --pid {process} {options}")).expect("a running node")
}
