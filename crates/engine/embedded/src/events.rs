//! The queue of events from the client's I/O thread to the engine (the program that embeds the
//! SDK): results of checkouts, changes in the validity of licenses, and log lines.
//!
//! The I/O thread only enqueues, so it never runs the engine's code. The engine either blocks in
//! [`EventQueue::next`], or polls a file descriptor in its own event loop (the self-pipe trick).
//! Waking it costs a system call, so the I/O thread does that once for a batch of results.

use std::collections::{HashMap, VecDeque};
use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use leasehold_client::{GuardProbe, Observer, Use};
use rustix::fs::{OFlags, fcntl_setfl};

use crate::{CheckoutTicket, License, SdkError, locked};

/// While this many events are queued, further log lines are dropped. Other events are never
/// dropped: their number is bounded by the engine's own requests, and by the lifetime of a license.
const LOG_DROP_THRESHOLD: usize = 1_000;

#[derive(Debug)]
pub enum ClientEvent {
    /// The result of a `start_checkout` call, which returned `ticket`. Each ticket gets exactly one
    /// such event.
    Answered { ticket: CheckoutTicket, answer: Result<License, SdkError> },
    /// A watched license has expired, or is valid again.
    Changed { license: u64, is_valid: bool },
    /// The result of [`License::announced_checkin`] is ready.
    CheckinEnded { license: u64 },
    /// A log line of the I/O thread.
    Logged { level: Severity, text: String },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    Error = 1,
    Warning = 2,
    Info = 3,
}

/// The events of one client, in FIFO order.
#[derive(Debug)]
pub struct EventQueue {
    state: Mutex<EventQueueState>,
    arrived: Condvar,
    /// The pipe is not empty while events are queued, and after the queue is closed.
    pipe_reader: PipeReader,
    pipe_writer: PipeWriter,
}

#[derive(Debug, Default)]
struct EventQueueState {
    events: VecDeque<ClientEvent>,
    /// The watched licenses by number, each with the validity that was last reported to the engine.
    watched: HashMap<u64, bool>,
    is_closed: bool,
    /// Whether the engine has been woken since the queue was last empty.
    is_announced: bool,
    /// How many threads are blocked in `next`.
    blocked_threads: usize,
    /// Whether the engine has asked for the descriptor. Until then, the pipe is not used.
    is_polled: bool,
    /// The bytes that are in the pipe, or that a thread is about to write.
    pipe_bytes: usize,
}

impl EventQueueState {
    fn is_idle(&self) -> bool {
        self.events.is_empty() && !self.is_closed
    }
}

impl EventQueue {
    pub(crate) fn new() -> io::Result<Self> {
        let (pipe_reader, pipe_writer) = io::pipe()?;
        fcntl_setfl(&pipe_reader, OFlags::NONBLOCK)?;
        Ok(Self { state: Mutex::default(), arrived: Condvar::new(), pipe_reader, pipe_writer })
    }

    /// A file descriptor that is readable while events are queued, and once the client is closed.
    #[must_use]
    pub fn descriptor(&self) -> RawFd {
        let mut state = locked(&self.state);
        if !state.is_polled {
            state.is_polled = true;
            // The pipe does not show the events that are queued already.
            state.is_announced = false;
            self.unlock_and_wake(state);
        }
        self.pipe_reader.as_raw_fd()
    }

    /// Takes the next event. Returns `None` if none arrives within `wait`.
    ///
    /// # Errors
    /// [`SdkError::Closed`] if the client is closed and all events are taken.
    pub fn next(&self, wait: Duration) -> Result<Option<ClientEvent>, SdkError> {
        let mut state = locked(&self.state);
        if state.is_idle() && !wait.is_zero() {
            state.blocked_threads += 1;
            let waited = self.arrived.wait_timeout_while(state, wait, |state| state.is_idle());
            (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
            state.blocked_threads -= 1;
        }
        let event = state.events.pop_front();
        if state.is_idle() {
            state.is_announced = false;
            if state.pipe_bytes > 0 {
                // A byte that is not written yet wakes the engine once more, and is read then.
                state.pipe_bytes -= (&self.pipe_reader).read(&mut [0; 16]).unwrap_or(0);
            }
        }
        if event.is_none() && state.is_closed { Err(SdkError::Closed) } else { Ok(event) }
    }

    /// Queues an event. Call [`Self::wake`] after the last one of a batch.
    pub(crate) fn push(&self, event: ClientEvent) {
        locked(&self.state).events.push_back(event);
    }

    /// Wakes blocked threads and event loops, if there are new events.
    pub(crate) fn wake(&self) {
        self.unlock_and_wake(locked(&self.state));
    }

    pub(crate) fn log(&self, level: Severity, text: String) {
        let mut state = locked(&self.state);
        if state.events.len() < LOG_DROP_THRESHOLD && !state.is_closed {
            state.events.push_back(ClientEvent::Logged { level, text });
            self.unlock_and_wake(state);
        }
    }

    /// Subscribes to changes in a license's validity. If it has expired already, an event is queued
    /// at once.
    pub(crate) fn watch(&self, license: u64, probe: &GuardProbe) {
        let mut state = locked(&self.state);
        state.watched.insert(license, true);
        self.notify_validity_change(state, license, probe.is_valid());
    }

    /// Closes the queue. The engine can still take the events that are queued.
    pub(crate) fn close(&self) {
        let mut state = locked(&self.state);
        state.is_closed = true;
        state.watched.clear();
        self.unlock_and_wake(state);
    }

    /// Queues an event if the license is watched and its validity differs from the last report.
    fn notify_validity_change(
        &self,
        mut state: MutexGuard<'_, EventQueueState>,
        license: u64,
        is_valid: bool,
    ) {
        if let Some(was_valid) = state.watched.get_mut(&license)
            && *was_valid != is_valid
        {
            *was_valid = is_valid;
            state.events.push_back(ClientEvent::Changed { license, is_valid });
            self.unlock_and_wake(state);
        }
    }

    /// Unlocks first, because the kernel may switch to the woken thread at once, and that thread
    /// needs the lock.
    fn unlock_and_wake(&self, mut state: MutexGuard<'_, EventQueueState>) {
        if state.is_idle() || state.is_announced {
            return;
        }
        state.is_announced = true;
        let is_polled = state.is_polled;
        let has_blocked_threads = state.blocked_threads > 0;
        state.pipe_bytes += usize::from(is_polled);
        drop(state);
        if is_polled {
            // This can't fail or block: the pipe is nearly empty, and its other end is open.
            let _ = (&self.pipe_writer).write(&[1]);
        }
        if has_blocked_threads {
            self.arrived.notify_all();
        }
    }
}

impl Observer for EventQueue {
    fn on_use(&self, event: &Use) {
        // `guard` is the number of the license.
        match *event {
            Use::Began { guard, .. } | Use::Extended { guard, .. } => {
                self.notify_validity_change(locked(&self.state), guard, true)
            }
            Use::Lapsed { guard, .. } => {
                self.notify_validity_change(locked(&self.state), guard, false)
            }
            Use::Ended { guard, .. } => drop(locked(&self.state).watched.remove(&guard)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_readable(queue: &EventQueue) -> bool {
        assert_eq!(queue.descriptor(), queue.pipe_reader.as_raw_fd());
        rustix::io::ioctl_fionread(&queue.pipe_reader).unwrap() > 0
    }

    #[test]
    fn the_descriptor_is_readable_while_events_are_queued_and_after_close() {
        let queue = EventQueue::new().unwrap();
        (0..2 * LOG_DROP_THRESHOLD).for_each(|_| queue.log(Severity::Info, String::new()));
        for _ in 0..LOG_DROP_THRESHOLD {
            assert!(is_readable(&queue) && queue.next(Duration::ZERO).unwrap().is_some());
        }
        assert!(!is_readable(&queue) && queue.next(Duration::ZERO).unwrap().is_none());
        queue.log(Severity::Info, String::new());
        queue.close();
        assert!(queue.next(Duration::MAX).unwrap().is_some());
        assert_eq!(queue.next(Duration::MAX).unwrap_err(), SdkError::Closed);
        assert!(is_readable(&queue));
    }
}
