//! What `/proc` tells about processes. Without it, they have no children and ignore no signal.

use rustix::process::{Pid, RawPid, Signal, WaitId, WaitIdOptions, waitid};

/// The children of this process, including those that have ended and are not reaped yet.
pub(super) fn children() -> Vec<Pid> {
    // `waitid` fails unless there is such a child.
    let has_child = |id: WaitId<'_>| {
        waitid(id, WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT).is_ok()
    };
    if !has_child(WaitId::All) {
        return Vec::new();
    }
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let all = entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
    all.filter(|process| has_child(WaitId::Pid(*process))).collect()
}

/// In a container, this is 0 for a session that began outside.
pub(super) fn session(process: Pid) -> Option<RawPid> {
    let stat = read(process, "stat")?;
    // After the name, `proc_pid_stat(5)` has the state, the parent, the group and the session.
    stat.rsplit_once(')')?.1.split_whitespace().nth(3)?.parse().ok()
}

pub(super) fn ignores(process: Pid, signal: Signal) -> bool {
    ignored_signals(process).is_some_and(|mask| mask & (1 << (signal.as_raw() - 1)) != 0)
}

/// Such as `transcribe (4711)`.
pub(super) fn describe(process: Pid) -> String {
    let name = read(process, "comm").unwrap_or_default();
    format!("{} ({process})", name.trim_end().escape_debug())
}

/// The mask of `proc_pid_status(5)`, whose lowest bit is signal 1.
fn ignored_signals(process: Pid) -> Option<u64> {
    let status = read(process, "status")?;
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    u64::from_str_radix(mask.trim(), 16).ok()
}

/// The name of a process need not be UTF-8.
fn read(process: Pid, file: &str) -> Option<String> {
    let bytes = std::fs::read(format!("/proc/{process}/{file}")).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}
