//! What a client has to tell the engine, until the engine takes it.

use std::collections::{HashMap, VecDeque};
use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use leasehold_client::{GuardProbe, Observer, Use};
use rustix::fs::{OFlags, fcntl_setfl};

use crate::{CheckoutTicket, License, SdkError, locked};

/// If so many events wait, further lines of the log are dropped. The other events are never dropped:
/// their number is limited by what the engine has asked for, and by the lifetime of a license.
const LOG_DROP_THRESHOLD: usize = 1_000;

#[derive(Debug)]
pub enum ClientEvent {
    /// A started checkout has ended. Each ticket gets exactly one such event.
    Answered {
        ticket: CheckoutTicket,
        answer: Result<License, SdkError>,
    },
    /// A watched license has lapsed, or is valid again.
    Changed {
        license: u64,
        is_valid: bool,
    },
    Logged {
        level: Severity,
        text: String,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    Error = 1,
    Warning = 2,
    Info = 3,
}

/// The events of one client, in their order. A thread can wait for them, and an event loop can poll a
/// file descriptor.
#[derive(Debug)]
pub struct EventQueue {
    state: Mutex<EventQueueState>,
    arrived: Condvar,
    /// The pipe has a byte while events wait, and after the end.
    pipe: (PipeReader, PipeWriter),
}

#[derive(Debug, Default)]
struct EventQueueState {
    events: VecDeque<ClientEvent>,
    /// The watched licenses, and whether the engine was last told that they are valid.
    watched: HashMap<u64, bool>,
    is_closed: bool,
}

impl EventQueue {
    pub(crate) fn new() -> io::Result<Self> {
        let pipe = io::pipe()?;
        fcntl_setfl(&pipe.0, OFlags::NONBLOCK)?;
        Ok(Self { state: Mutex::default(), arrived: Condvar::new(), pipe })
    }

    /// A file descriptor that is readable while events wait, and when the client is closed.
    #[must_use]
    pub fn descriptor(&self) -> RawFd {
        self.pipe.0.as_raw_fd()
    }

    /// Takes the next event. `None`: there was none within `wait`.
    ///
    /// # Errors
    /// [`SdkError::Closed`] if the client is closed and all events are taken.
    pub fn next(&self, wait: Duration) -> Result<Option<ClientEvent>, SdkError> {
        let is_idle = |queued: &mut EventQueueState| queued.events.is_empty() && !queued.is_closed;
        let waited = self.arrived.wait_timeout_while(locked(&self.state), wait, is_idle);
        let (mut queued, _) = waited.unwrap_or_else(PoisonError::into_inner);
        let event = queued.events.pop_front();
        if is_idle(&mut queued) {
            // An error means that the pipe is empty already.
            let _ = (&self.pipe.0).read(&mut [0]);
        }
        if event.is_none() && queued.is_closed { Err(SdkError::Closed) } else { Ok(event) }
    }

    pub(crate) fn push(&self, event: ClientEvent) {
        self.push_locked(&mut locked(&self.state), event);
    }

    pub(crate) fn log(&self, level: Severity, text: String) {
        let mut queued = locked(&self.state);
        if queued.events.len() < LOG_DROP_THRESHOLD && !queued.is_closed {
            self.push_locked(&mut queued, ClientEvent::Logged { level, text });
        }
    }

    /// If the license has lapsed already, the engine is told so at once.
    pub(crate) fn watch(&self, license: u64, probe: &GuardProbe) {
        let mut queued = locked(&self.state);
        queued.watched.insert(license, true);
        self.notify_validity_change(&mut queued, license, probe.is_valid());
    }

    /// No event follows those that wait.
    pub(crate) fn close(&self) {
        let mut queued = locked(&self.state);
        self.wake(&queued);
        queued.is_closed = true;
        queued.watched.clear();
    }

    fn notify_validity_change(&self, queued: &mut EventQueueState, license: u64, is_valid: bool) {
        if let Some(told) = queued.watched.get_mut(&license).filter(|told| **told != is_valid) {
            *told = is_valid;
            self.push_locked(queued, ClientEvent::Changed { license, is_valid });
        }
    }

    fn push_locked(&self, queued: &mut EventQueueState, event: ClientEvent) {
        self.wake(queued);
        queued.events.push_back(event);
    }

    fn wake(&self, before: &EventQueueState) {
        if before.events.is_empty() {
            // This can't fail or block: the pipe is nearly empty, and its other end is open.
            let _ = (&self.pipe.1).write(&[1]);
            self.arrived.notify_all();
        }
    }
}

impl Observer for EventQueue {
    fn on_use(&self, event: &Use) {
        match *event {
            Use::Began { guard, .. } | Use::Extended { guard, .. } => {
                self.notify_validity_change(&mut locked(&self.state), guard, true)
            }
            Use::Lapsed { guard, .. } => {
                self.notify_validity_change(&mut locked(&self.state), guard, false)
            }
            Use::Ended { guard, .. } => drop(locked(&self.state).watched.remove(&guard)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_readable(queue: &EventQueue) -> bool {
        rustix::io::ioctl_fionread(&queue.pipe.0).unwrap() > 0
    }

    #[test]
    fn the_descriptor_is_readable_while_events_wait_and_after_the_end() {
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
