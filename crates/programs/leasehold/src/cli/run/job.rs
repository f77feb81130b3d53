//! The job of `leasehold run`: its command, and all processes that descend from it.
//!
//! The job stays in the launcher's process group, so that pipelines and the terminal work as they do
//! without us. A signal to the group would hit those, too. So only the command gets it, and the supervisor
//! is a subreaper (`PR_SET_CHILD_SUBREAPER`): a process whose parent ends becomes its child, an *orphan*.
//!
//! * After a stop, each orphan gets the signal in turn, and the job has ended when none is left.
//! * If the command ends by itself, the job lasts while an orphan is in its session. An orphan in another
//!   session is a *daemon*, such as `ssh-agent`, which would hold the license for ever.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use rustix::process::{Pid, RawPid, Signal, getpid, kill_process, setsid};

use super::notices::queue_notice;
use super::signals::{ReceivedSignal, STOPS};
use super::{exec, processes};

/// How long the orphans of a command that has ended without a stop are left alone. A Ctrl-C may still be on
/// its way from the launcher, and a new daemon may not have left the session yet.
const SETTLING_TIME: Duration = Duration::from_millis(200);
/// How long orphans may outlast the command before they are named.
const SLOW_END: Duration = Duration::from_secs(2);

pub(super) struct Job {
    command: Pid,
    /// Those of the launcher.
    group: Option<RawPid>,
    session: Option<RawPid>,
    /// The command's status, and when it ended.
    end: Option<(ExitStatus, Instant)>,
    /// The last request to stop.
    stop: Option<ReceivedSignal>,
    /// The orphans that hold up the job's end. After a request to stop, each has got it.
    awaited_orphans: Vec<Pid>,
    has_named_orphans: bool,
}

impl Job {
    pub(super) fn start(work_pipe: &Path) -> io::Result<Self> {
        processes::become_subreaper();
        let (group, session) = (processes::group(getpid()), processes::session(getpid()));
        let command = exec::spawn_command(work_pipe)?;
        // From here on, the supervisor survives a SIGKILL to the group, as `timeout` sends it. This fails
        // only for a group's leader.
        let _ = setsid();
        Ok(Self {
            command,
            group,
            session,
            end: None,
            stop: None,
            awaited_orphans: Vec::new(),
            has_named_orphans: false,
        })
    }

    pub(super) fn forward(&mut self, received: ReceivedSignal) {
        if STOPS.contains(&received.signal) {
            self.stop = Some(received);
            self.awaited_orphans.clear();
        }
        if self.end.is_none() {
            self.signal(self.command, received);
        }
        // A start script may have left its engine behind. After a stop, `poll` finds all orphans.
        for &orphan in &self.awaited_orphans {
            self.signal(orphan, received);
        }
    }

    /// Kills the command and the orphans. That makes new orphans, so call it until the job has ended.
    pub(super) fn kill(&self) {
        for child in processes::children() {
            self.signal(child, Signal::KILL.into());
        }
    }

    /// Reaps the children that have ended, and stops new orphans. Returns the command's status if the job
    /// has ended.
    pub(super) fn poll(&mut self) -> Option<ExitStatus> {
        if let Some(status) = processes::reap(self.command) {
            self.end.get_or_insert((status, Instant::now()));
        }
        let (status, ended_at) = self.end?;
        if !processes::has_children() {
            return Some(status);
        }
        // The kernel may give their numbers to other processes now.
        self.awaited_orphans.retain(|orphan| processes::is_child(*orphan));
        // The command may also have got a signal directly, or have no handler for SIGHUP.
        let fatal_signal = status.signal().and_then(ReceivedSignal::from_number);
        match (self.stop, fatal_signal) {
            (None, _) if ended_at.elapsed() < SETTLING_TIME => {}
            (Some(stop), _) | (None, Some(stop)) => self.stop_new_orphans(stop),
            (None, None) if self.has_orphan_in_session() => {}
            (None, None) => {
                queue_notice(&format!(
                    "the command has ended; these daemons keep running without a license: {}",
                    processes::describe(&processes::children())
                ));
                return Some(status);
            }
        }
        if ended_at.elapsed() >= SLOW_END && !std::mem::replace(&mut self.has_named_orphans, true) {
            let orphans = processes::describe(&self.awaited_orphans);
            queue_notice(&format!("the command has ended; the license is held for {orphans}"));
        }
        None
    }

    fn stop_new_orphans(&mut self, stop: ReceivedSignal) {
        let orphans = processes::children();
        let stopped: BTreeSet<RawPid> =
            self.awaited_orphans.iter().map(|orphan| orphan.as_raw_pid()).collect();
        for &orphan in orphans.iter().filter(|orphan| !stopped.contains(&orphan.as_raw_pid())) {
            // Shells make their background commands ignore SIGINT and SIGQUIT.
            let is_ignored = processes::ignores(orphan, stop.signal);
            self.signal(orphan, if is_ignored { Signal::TERM.into() } else { stop });
        }
        self.awaited_orphans = orphans;
    }

    /// An engine may run for months, so `/proc` is searched only when the known orphans are gone.
    fn has_orphan_in_session(&mut self) -> bool {
        // If the command itself has called `setsid`, its session belongs to the job.
        let sessions = [self.session, Some(self.command.as_raw_pid())];
        let is_in_session = |orphan: &Pid| sessions.contains(&processes::session(*orphan));
        if !self.awaited_orphans.iter().any(is_in_session) {
            self.awaited_orphans =
                processes::children().into_iter().filter(is_in_session).collect();
        }
        !self.awaited_orphans.is_empty()
    }

    /// A process gets no signal that it has had from the terminal, because many abort at a second Ctrl-C.
    fn signal(&self, process: Pid, received: ReceivedSignal) {
        if !(received.is_from_terminal && processes::group(process) == self.group) {
            // This fails if the process has become another user. It is awaited anyway.
            let _ = kill_process(process, received.signal);
        }
    }
}
