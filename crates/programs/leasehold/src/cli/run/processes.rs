//! This process's children, and what `/proc` tells about them.

use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus};

use rustix::process::{
    Pid, RawPid, Signal, WaitId, WaitIdOptions, WaitOptions, getpid, set_child_subreaper, wait,
    waitid,
};

/// It lacks `leasehold`, so that `pkill leasehold` reaches only the launcher. The kernel keeps 15 bytes.
const SUPERVISOR_NAME: &str = "license-holder";

/// Starts this program again, with the same arguments, even if an upgrade has replaced its file.
pub(super) fn this_program() -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0(SUPERVISOR_NAME).args(std::env::args_os().skip(1));
    super::sigpipe::pass_on(&mut command);
    command
}

pub(super) fn name_as_supervisor() {
    let _ = std::fs::write("/proc/self/comm", SUPERVISOR_NAME);
}

pub(super) fn become_subreaper() {
    // Some emulators refuse this. The command can run all the same.
    let _ = set_child_subreaper(Some(getpid()));
}

/// Reaps all children that have ended. Returns the status of `wanted`, if it is among them.
pub(super) fn reap(wanted: Pid) -> Option<ExitStatus> {
    let mut wanted_status = None;
    while let Ok(Some((child, status))) = wait(WaitOptions::NOHANG) {
        if child == wanted {
            wanted_status = Some(ExitStatus::from_raw(status.as_raw()));
        }
    }
    wanted_status
}

/// The children of this process, including those that have ended and are not reaped yet.
pub(super) fn children() -> Vec<Pid> {
    if !has_children() {
        return Vec::new();
    }
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let all = entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
    all.filter(|process| is_child(*process)).collect()
}

pub(super) fn has_children() -> bool {
    can_wait_for(WaitId::All)
}

pub(super) fn is_child(process: Pid) -> bool {
    can_wait_for(WaitId::Pid(process))
}

fn can_wait_for(id: WaitId<'_>) -> bool {
    waitid(id, WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT).is_ok()
}

/// In a container, this is 0 for a group that began outside.
pub(super) fn group(process: Pid) -> Option<RawPid> {
    stat_field(process, 2)
}

/// In a container, this is 0 for a session that began outside.
pub(super) fn session(process: Pid) -> Option<RawPid> {
    stat_field(process, 3)
}

/// After the name, `proc_pid_stat(5)` has the state, the parent, the group and the session.
fn stat_field(process: Pid, index: usize) -> Option<RawPid> {
    let stat = read(process, "stat")?;
    stat.rsplit_once(')')?.1.split_whitespace().nth(index)?.parse().ok()
}

pub(super) fn ignores(process: Pid, signal: Signal) -> bool {
    ignored_signals(process).is_some_and(|mask| mask & (1 << (signal.as_raw() - 1)) != 0)
}

/// Such as `transcribe (4711), tee (4712)`.
pub(super) fn describe(processes: &[Pid]) -> String {
    let names = processes.iter().map(|process| {
        let name = read(*process, "comm").unwrap_or_default();
        format!("{} ({process})", name.trim_end().escape_debug())
    });
    names.collect::<Vec<_>>().join(", ")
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
    Some(String::from_utf8_lossy_owned(bytes))
}
