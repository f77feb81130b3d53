//! The signals that `leasehold run` passes on to its command.

use std::fs::File;
use std::future::poll_fn;
use std::io;
use std::task::Poll;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, getpgrp, kill_process};
use rustix::termios::tcgetpgrp;
use tokio::process::Child;
use tokio::signal::unix::{self, SignalKind};

const FORWARDED: [Signal; 6] =
    [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2];

pub(super) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// A signal that is ignored, as under `nohup`, stays so, and the command inherits that.
    pub(super) fn listen() -> io::Result<Self> {
        let ignored = ignored_signals().unwrap_or(0);
        let handled =
            FORWARDED.into_iter().filter(|signal| ignored & (1 << (signal.as_raw() - 1)) == 0);
        let streams = handled
            .map(|signal| Ok((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?)));
        streams.collect::<io::Result<_>>().map(Self)
    }

    pub(super) async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            let mut streams = self.0.iter_mut();
            let received = streams.find_map(|(signal, stream)| {
                stream.poll_recv(context).is_ready().then_some(*signal)
            });
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Waits for a new request to stop. The one that has ended the command may still be pending.
    pub(super) async fn next_stop(&mut self) {
        let counts_from = Instant::now() + Duration::from_secs(1);
        loop {
            let is_stop = [Signal::INT, Signal::QUIT, Signal::TERM].contains(&self.next().await);
            if is_stop && counts_from <= Instant::now() {
                return;
            }
        }
    }
}

pub(super) fn forward(signal: Signal, child: &Child) {
    // A terminal sends these to the command, too, and many programs abort at a second Ctrl-C.
    if [Signal::INT, Signal::QUIT].contains(&signal) && is_in_foreground() {
        return;
    }
    if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
        // The command may have just ended.
        let _ = kill_process(pid, signal);
    }
}

fn is_in_foreground() -> bool {
    File::open("/dev/tty").is_ok_and(|terminal| tcgetpgrp(terminal) == Ok(getpgrp()))
}

/// The mask of `proc_pid_status(5)`, whose lowest bit is signal 1.
fn ignored_signals() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    u64::from_str_radix(mask.trim(), 16).ok()
}
