//! Reads facts about this Linux machine: distribution, kernel, architecture, CPUs and memory. The
//! node announces them to the cluster at each start, and they are reported to the vendor.

use std::fs;

use leasehold_types::exchange::ReportedHost;

/// Collects the facts. A fact that can't be read stays empty or 0.
#[must_use]
pub(crate) fn collect_host_info() -> ReportedHost {
    let release = fs::read_to_string("/etc/os-release").unwrap_or_default();
    let field = |name: &str| {
        let value = release.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
        value.unwrap_or_default().trim_matches('"').to_owned()
    };
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let cpus = std::thread::available_parallelism().map_or(0, |cpus| cpus.get());
    let cpus = u32::try_from(cpus).unwrap_or(u32::MAX);
    let arch = std::env::consts::ARCH;
    ReportedHost::new(&field("ID"), &field("VERSION_ID"), &kernel, arch, cpus, memory_bytes())
}

/// The memory of the machine, or of its container if that has a lower limit.
fn memory_bytes() -> u64 {
    let memory = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let total = memory.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kib = total.and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
    let limit = fs::read_to_string("/sys/fs/cgroup/memory.max").ok();
    // A container without a limit has the text `max` in this file.
    let limit = limit.and_then(|text| text.trim().parse::<u64>().ok());
    let machine = kib.unwrap_or(0).saturating_mul(1_024);
    limit.map_or(machine, |limit| limit.min(machine))
}
