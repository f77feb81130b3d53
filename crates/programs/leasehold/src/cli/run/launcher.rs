//! The process that a user starts with `leasehold run`. It holds no license. It starts the *supervisor*,
//! which does, passes signals to it through a pipe, and returns its exit code.
//!
//! ```text
//!  launcher ── pipe ──▶ supervisor ──▶ command ──▶ …
//! ```
//!
//! Each of the two covers the other's death. If the launcher is killed, the pipe closes: the supervisor
//! stops the job, and holds the license until it has ended. If the supervisor is killed, the license
//! will expire, so the launcher kills the job.

use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitCode, ExitStatus};

use anyhow::Context;
use rustix::process::{
    DumpableBehavior, Pid, Signal, WaitOptions, kill_process, set_dumpable_behavior, waitpid,
};
use signal_hook::iterator::SignalsInfo;
use signal_hook::iterator::exfiltrator::WithRawSiginfo;

use super::signals::{self, PIPE_VARIABLE, ReceivedSignal};
use super::{exec, exit_code, notify_socket, processes};
use crate::cli::print::{Code, print_notice};

pub(super) fn launch() -> anyhow::Result<ExitCode> {
    let numbers = signals::handled().chain([Signal::CHILD]).map(Signal::as_raw);
    let mut signals =
        SignalsInfo::<WithRawSiginfo>::new(numbers).context("signals can't be received")?;
    processes::become_subreaper();
    // Children from before an `exec` of this program, such as the `tee` of a script's log.
    let strangers = processes::children();
    let (reader, mut writer) = io::pipe().context("no pipe can be created")?;
    let mut supervisor = processes::this_program();
    let _relay = notify_socket::relay_for(&mut supervisor).inspect_err(|error| {
        print_notice(Code::Note, &format!("the command can't notify systemd: {error}"))
    });
    exec::note_own_variables(&mut supervisor);
    let supervisor = start_supervisor(supervisor, &reader)
        .context("no second process can be started: check that /proc is mounted")?;

    let mut has_ctrl_c = false;
    let status = loop {
        for info in signals.wait() {
            if let Some(received) = ReceivedSignal::from_info(info.si_signo, info.si_code) {
                has_ctrl_c |= received.is_ctrl_c();
                // This process has the other end, too, so the pipe can't break.
                let _ = writer.write_all(&[received.to_byte()]);
            }
        }
        if let Some(status) = processes::reap(supervisor) {
            break status;
        }
    };
    if status.signal() == Some(Signal::INT.as_raw()) {
        let mut last_signals = signals.pending();
        let is_ctrl_c = |number, code| {
            ReceivedSignal::from_info(number, code).is_some_and(ReceivedSignal::is_ctrl_c)
        };
        if has_ctrl_c || last_signals.any(|info| is_ctrl_c(info.si_signo, info.si_code)) {
            signals::end_by_interrupt();
        }
    } else if status.signal().is_some() {
        kill_job(status, &strangers);
    }
    Ok(exit_code(status))
}

fn start_supervisor(mut command: Command, pipe: &impl AsRawFd) -> io::Result<Pid> {
    // An inherited descriptor would also reach the command.
    let pipe = std::fs::canonicalize("/proc/self")?.join(format!("fd/{}", pipe.as_raw_fd()));
    // Otherwise that folder is root's if this program's file has capabilities, or is not readable.
    set_dumpable_behavior(DumpableBehavior::Dumpable)?;
    Ok(Pid::from_child(&command.env(PIPE_VARIABLE, pipe).spawn()?))
}

/// The children of each process that is killed become ours, and are killed in turn.
fn kill_job(supervisor: ExitStatus, strangers: &[Pid]) {
    loop {
        let mut job = processes::children();
        job.retain(|child| {
            !strangers.contains(child) && kill_process(*child, Signal::KILL).is_ok()
        });
        if job.is_empty() {
            break;
        }
        for child in job {
            let _ = waitpid(Some(child), WaitOptions::empty());
        }
    }
    print_notice(
        Code::Failed,
        &format!(
            "the process that held the license has ended ({supervisor}), so the job was killed"
        ),
    );
}
