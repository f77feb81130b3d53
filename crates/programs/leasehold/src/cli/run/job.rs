//! The job of `leasehold run`: its command, and the processes that the command starts.
//!
//! The job stays in our process group, so that pipelines and the terminal work as they do without us. A
//! signal to the group would hit those, too. So only the command gets it, and this process is a
//! subreaper (`PR_SET_CHILD_SUBREAPER`): a process whose parent ends becomes our child, an *orphan*.
//! After a stop, each orphan gets the signal in turn, and the job has ended when none is left.

use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, ExitStatus};

use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, set_child_subreaper, wait};

use super::processes;
use super::signals::{FORWARDED, ReceivedSignal, STOPS};

pub(super) struct Job {
    command: Pid,
    /// `None` while the command runs.
    status: Option<ExitStatus>,
    /// The last request to stop.
    stop: Option<ReceivedSignal>,
    /// The orphans that have got that request.
    stopped_orphans: HashSet<Pid>,
    /// Children from before an `exec` of this program, such as the `tee` of a script's log.
    strangers: HashSet<Pid>,
}

impl Job {
    pub(super) fn start(program: &OsStr, words: &[OsString], work: &Path) -> io::Result<Self> {
        // Some emulators refuse this. The command can run all the same.
        let _ = set_child_subreaper(Some(getpid()));
        let strangers = processes::children().into_iter().collect();
        let spawn = |command: &mut Command| command.args(words).env("LEASEHOLD_WORK", work).spawn();
        let child = match spawn(&mut Command::new(program)) {
            // A script without `#!`, which `execvp` would give to the shell.
            Err(error) if Errno::from_io_error(&error) == Some(Errno::NOEXEC) => {
                let mut shell = Command::new("/bin/sh");
                spawn(shell.args(["-c", r#"exec "$0" "$@""#]).arg(program)).map_err(|_| error)
            }
            result => result,
        }?;
        let command = Pid::from_child(&child);
        Ok(Self { command, status: None, stop: None, stopped_orphans: HashSet::new(), strangers })
    }

    pub(super) fn forward(&mut self, received: ReceivedSignal) {
        if STOPS.contains(&received.signal) {
            self.stop = Some(received);
            self.stopped_orphans.clear();
        }
        // A terminal signals the whole group, and many programs abort at a second Ctrl-C.
        if self.status.is_none() && !received.is_from_terminal {
            // This fails if the command has become another user. It is awaited anyway.
            let _ = kill_process(self.command, received.signal);
        }
    }

    /// Reaps the children that have ended, and stops new orphans. Returns the command's status if the job
    /// has ended.
    pub(super) fn poll(&mut self) -> Option<ExitStatus> {
        self.reap();
        let status = self.status?;
        let Some(stop) = self.stop() else { return Some(status) };
        let orphans = self.orphans();
        for &orphan in &orphans {
            if self.stopped_orphans.insert(orphan) {
                stop_orphan(orphan, stop);
            }
        }
        orphans.is_empty().then_some(status)
    }

    /// The orphans that outlast a stop so far.
    pub(super) fn awaited_orphans(&self) -> impl Iterator<Item = Pid> {
        self.stopped_orphans.iter().copied()
    }

    pub(super) fn was_interrupted_at_terminal(&self) -> bool {
        self.fatal_signal() == Some(Signal::INT)
            && self.stop().is_some_and(ReceivedSignal::is_ctrl_c)
    }

    /// The command may also have got a signal directly, or have no handler for SIGHUP.
    fn stop(&self) -> Option<ReceivedSignal> {
        self.stop.or_else(|| self.fatal_signal().map(ReceivedSignal::now))
    }

    fn fatal_signal(&self) -> Option<Signal> {
        let number = self.status?.signal()?;
        FORWARDED.into_iter().find(|signal| signal.as_raw() == number)
    }

    fn reap(&mut self) {
        while let Ok(Some((child, status))) = wait(WaitOptions::NOHANG) {
            // The kernel may give the number to another process now.
            self.stopped_orphans.remove(&child);
            self.strangers.remove(&child);
            if child == self.command && self.status.is_none() {
                self.status = Some(ExitStatus::from_raw(status.as_raw()));
            }
        }
    }

    /// A daemon has left the job with `setsid`. If the command itself has called that, its session
    /// belongs to the job.
    fn orphans(&self) -> Vec<Pid> {
        let sessions = [processes::session(getpid()), Some(self.command.as_raw_pid())];
        let mut children = processes::children();
        children.retain(|child| {
            !self.strangers.contains(child) && sessions.contains(&processes::session(*child))
        });
        children
    }
}

fn stop_orphan(orphan: Pid, stop: ReceivedSignal) {
    // Shells make their background commands ignore SIGINT and SIGQUIT.
    if processes::ignores(orphan, stop.signal) {
        let _ = kill_process(orphan, Signal::TERM);
    } else if !stop.is_from_terminal {
        let _ = kill_process(orphan, stop.signal);
    }
}
