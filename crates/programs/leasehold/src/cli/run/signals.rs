//! The signals that `leasehold run` passes on to its command.

use std::fs::File;
use std::future::poll_fn;
use std::io;
use std::task::Poll;
use std::time::{Duration, Instant};

use rustix::process::{Signal, getpgrp, getpid};
use rustix::termios::tcgetpgrp;
use tokio::signal::unix::{self, SignalKind};

use super::processes;

pub(super) const FORWARDED: [Signal; 6] =
    [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2];
/// The others may also ask for a reload or a report.
pub(super) const STOPS: [Signal; 3] = [Signal::INT, Signal::QUIT, Signal::TERM];

pub(super) struct Signals(Vec<(Signal, unix::Signal)>);

#[derive(Clone, Copy)]
pub(super) struct ReceivedSignal {
    pub(super) signal: Signal,
    /// The terminal has sent it to each process of our group.
    pub(super) is_from_terminal: bool,
}

impl Signals {
    /// A signal that is ignored, as under `nohup`, stays so, and the command inherits that.
    pub(super) fn listen() -> io::Result<Self> {
        let handled = FORWARDED.into_iter().filter(|signal| !processes::ignores(getpid(), *signal));
        let streams = handled
            .map(|signal| Ok((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?)));
        streams.collect::<io::Result<_>>().map(Self)
    }

    pub(super) async fn next(&mut self) -> ReceivedSignal {
        poll_fn(|context| {
            let mut streams = self.0.iter_mut();
            let signal = streams.find_map(|(signal, stream)| {
                stream.poll_recv(context).is_ready().then_some(*signal)
            });
            signal.map(ReceivedSignal::now).map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Waits for a new request to stop. The one that has ended the command may still be pending.
    pub(super) async fn next_stop(&mut self) {
        let counts_from = Instant::now() + Duration::from_secs(1);
        loop {
            let is_stop = STOPS.contains(&self.next().await.signal);
            if is_stop && counts_from <= Instant::now() {
                return;
            }
        }
    }
}

impl ReceivedSignal {
    pub(super) fn now(signal: Signal) -> Self {
        let has_key = [Signal::INT, Signal::QUIT].contains(&signal);
        Self { signal, is_from_terminal: has_key && is_in_foreground() }
    }

    pub(super) fn is_ctrl_c(self) -> bool {
        self.is_from_terminal && self.signal == Signal::INT
    }
}

/// Lets SIGINT kill this process. After Ctrl-C, a shell stops its script only if the command died of that signal.
/// An exit code, even 130, does not stop it.
pub(super) fn end_by_interrupt() {
    // The kernel lets no signal end PID 1.
    if !getpid().is_init() {
        let _ = signal_hook::low_level::emulate_default_handler(Signal::INT.as_raw());
    }
}

fn is_in_foreground() -> bool {
    File::open("/dev/tty").is_ok_and(|terminal| tcgetpgrp(terminal) == Ok(getpgrp()))
}
