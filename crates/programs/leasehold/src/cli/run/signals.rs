//! The signals that `leasehold run` passes on to its command, and their way from the launcher to the supervisor.

use std::future::poll_fn;
use std::io;
use std::path::PathBuf;
use std::task::Poll;
use std::time::{Duration, Instant};

use rustix::process::{Signal, getpid};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::signal::unix::{self, SignalKind};

use super::processes;

const FORWARDED: [Signal; 6] =
    [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2];
/// The others may also ask for a reload or a report.
pub(super) const STOPS: [Signal; 3] = [Signal::INT, Signal::QUIT, Signal::TERM];

/// Names the launcher's pipe. Only the supervisor has it.
pub(super) const PIPE_VARIABLE: &str = "LEASEHOLD_LAUNCHER_PIPE";
/// The `si_code` of `sigaction(2)` if no process has sent the signal.
const SI_KERNEL: i32 = 0x80;
/// In the pipe, each signal is a byte with its number, and with this bit if the terminal has sent it.
const FROM_TERMINAL: u8 = 0x80;

/// What the supervisor receives.
pub(super) struct Signals {
    /// `None` once the launcher has ended.
    launcher: Option<pipe::Receiver>,
    direct: Vec<(Signal, unix::Signal)>,
}

#[derive(Clone, Copy)]
pub(super) struct ReceivedSignal {
    pub(super) signal: Signal,
    /// The terminal has sent it to each process of the launcher's group.
    pub(super) is_from_terminal: bool,
}

/// A signal that is ignored, as under `nohup`, stays so, and the command inherits that.
pub(super) fn handled() -> impl Iterator<Item = Signal> {
    FORWARDED.into_iter().filter(|signal| !processes::ignores(getpid(), *signal))
}

pub(super) fn launcher_pipe() -> Option<PathBuf> {
    std::env::var_os(PIPE_VARIABLE).map(PathBuf::from)
}

impl Signals {
    pub(super) fn listen() -> io::Result<Self> {
        let path = launcher_pipe().ok_or(io::ErrorKind::NotFound)?;
        let launcher = Some(pipe::OpenOptions::new().open_receiver(path)?);
        let direct = handled()
            .map(|signal| Ok((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?)))
            .collect::<io::Result<_>>()?;
        Ok(Self { launcher, direct })
    }

    /// The launcher's end counts as SIGTERM.
    pub(super) async fn next(&mut self) -> ReceivedSignal {
        let direct = poll_fn(|context| {
            let mut streams = self.direct.iter_mut();
            let signal = streams.find_map(|(signal, stream)| {
                stream.poll_recv(context).is_ready().then_some(*signal)
            });
            signal.map(ReceivedSignal::from).map_or(Poll::Pending, Poll::Ready)
        });
        let Some(launcher) = &mut self.launcher else { return direct.await };
        tokio::select! {
            received = direct => received,
            byte = launcher.read_u8() => byte.ok().and_then(ReceivedSignal::from_byte).unwrap_or_else(|| {
                self.launcher = None;
                Signal::TERM.into()
            }),
        }
    }

    /// Waits for a new request to stop. The one that has ended the command may still be pending. The
    /// launcher's end is no such request.
    pub(super) async fn next_stop(&mut self) {
        let counts_from = Instant::now() + Duration::from_secs(1);
        loop {
            let had_launcher = self.launcher.is_some();
            let is_stop = STOPS.contains(&self.next().await.signal);
            if is_stop && had_launcher == self.launcher.is_some() && counts_from <= Instant::now() {
                return;
            }
        }
    }
}

impl ReceivedSignal {
    /// `None` for a signal that is not passed on.
    pub(super) fn from_number(number: i32) -> Option<Self> {
        FORWARDED.into_iter().find(|signal| signal.as_raw() == number).map(Self::from)
    }

    /// From the fields of a `siginfo_t`. A terminal sends SIGHUP only to the leader of its session.
    pub(super) fn from_info(number: i32, code: i32) -> Option<Self> {
        let Self { signal, .. } = Self::from_number(number)?;
        let has_key = [Signal::INT, Signal::QUIT].contains(&signal);
        Some(Self { signal, is_from_terminal: has_key && code == SI_KERNEL })
    }

    fn from_byte(byte: u8) -> Option<Self> {
        let Self { signal, .. } = Self::from_number((byte & !FROM_TERMINAL).into())?;
        Some(Self { signal, is_from_terminal: byte & FROM_TERMINAL != 0 })
    }

    pub(super) fn to_byte(self) -> u8 {
        let [number, ..] = self.signal.as_raw().to_le_bytes();
        if self.is_from_terminal { number | FROM_TERMINAL } else { number }
    }

    pub(super) fn is_ctrl_c(self) -> bool {
        self.is_from_terminal && self.signal == Signal::INT
    }
}

impl From<Signal> for ReceivedSignal {
    fn from(signal: Signal) -> Self {
        Self { signal, is_from_terminal: false }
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
