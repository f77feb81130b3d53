//! The callback registry and dispatcher of the C API.
//!
//! The embedded client queues events: results of checkouts, changes in a license's validity, and
//! log lines. [`Callbacks::dispatch`] takes them, and calls the C functions that the engine (the
//! program that uses this library) has registered. It runs on the thread `lh-call`, or in the
//! engine's own event loop.
//!
//! No lock is held while a callback runs, so a callback may call the library.

use std::collections::HashMap;
use std::ffi::{CString, c_char, c_void};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{self, ThreadId};
use std::time::Duration;

use leasehold_embedded::{CheckoutTicket, ClientEvent, EmbeddedClient, SdkError, locked};

use crate::error::Error;
use crate::license::CLicense;

pub(crate) type OnAnswer = extern "C" fn(UserData, Option<Box<CLicense>>, Option<&Error>);
pub(crate) type OnChange = extern "C" fn(UserData, bool);
pub(crate) type OnLog = extern "C" fn(UserData, u32, *const c_char);

/// The engine's `void *user` pointer, which the library only passes back to callbacks.
#[derive(Clone, Copy)]
#[repr(transparent)]
pub(crate) struct UserData(*mut c_void);

// SAFETY: the library never reads it, and the header says on which thread callbacks get it.
unsafe impl Send for UserData {}
// SAFETY: as above.
unsafe impl Sync for UserData {}

#[derive(Clone, Copy)]
pub(crate) struct Callback<Function> {
    pub(crate) function: Function,
    pub(crate) user: UserData,
}

#[derive(Default)]
pub(crate) struct Callbacks {
    log: Option<Callback<OnLog>>,
    registry: Mutex<Registry>,
    /// Signals that an `OnChange` callback has returned.
    returned: Condvar,
}

#[derive(Default)]
struct Registry {
    /// The callback of each checkout in flight.
    answers: HashMap<CheckoutTicket, Callback<OnAnswer>>,
    /// The callback of each watched license, by the license's number.
    watchers: HashMap<u64, Callback<OnChange>>,
    running: Vec<RunningWatcher>,
}

/// An `OnChange` callback that is running.
#[derive(Clone, Copy, PartialEq)]
struct RunningWatcher {
    license: u64,
    thread: ThreadId,
}

impl Callbacks {
    pub(crate) fn new(log: Option<Callback<OnLog>>) -> Self {
        Self { log, ..Self::default() }
    }

    /// Starts a checkout and registers its callback. `start` runs under the lock, so that the
    /// result can't be dispatched before the callback is registered.
    pub(crate) fn register_checkout(
        &self,
        callback: Callback<OnAnswer>,
        start: impl FnOnce() -> Result<CheckoutTicket, SdkError>,
    ) -> Result<(), SdkError> {
        let mut registry = locked(&self.registry);
        registry.answers.insert(start()?, callback);
        Ok(())
    }

    /// Replaces or removes the watcher of a license. This first waits until the old watcher runs on
    /// no other thread. It does not wait for the current thread, because a watcher may call this.
    pub(crate) fn set_watcher(&self, license: u64, watcher: Option<Callback<OnChange>>) {
        let runs_elsewhere = |registry: &mut Registry| {
            let is_other_thread = |running: &RunningWatcher| {
                running.license == license && running.thread != thread::current().id()
            };
            registry.running.iter().any(is_other_thread)
        };
        let waited = self.returned.wait_while(locked(&self.registry), runs_elsewhere);
        let watchers = &mut waited.unwrap_or_else(PoisonError::into_inner).watchers;
        match watcher {
            Some(watcher) => watchers.insert(license, watcher),
            None => watchers.remove(&license),
        };
    }

    /// Waits up to `wait` for an event, and then runs the callbacks of all queued events.
    pub(crate) fn dispatch(
        self: &Arc<Self>,
        client: &EmbeddedClient,
        mut wait: Duration,
    ) -> Result<(), SdkError> {
        // Get the queue anew for each event: a callback may fork, and the child must not take its
        // parent's events. `take` leaves zero, so only the first iteration waits.
        while let Some(event) = client.events()?.next(std::mem::take(&mut wait))? {
            match event {
                ClientEvent::Answered { ticket, answer } => {
                    let callback = locked(&self.registry).answers.remove(&ticket);
                    let Some(Callback { function, user }) = callback else { continue };
                    match answer {
                        Ok(license) => function(user, Some(CLicense::new(license, self)), None),
                        Err(error) => function(user, None, Some(&Error::from(&error))),
                    }
                }
                ClientEvent::Changed { license, is_valid } => self.run_watcher(license, is_valid),
                // A check-in that waits blocks on its result instead.
                ClientEvent::CheckinEnded { .. } => {}
                ClientEvent::Logged { level, text } => {
                    if let Some((log, text)) = self.log.zip(CString::new(text).ok()) {
                        (log.function)(log.user, level as u32, text.as_ptr());
                    }
                }
            }
        }
        Ok(())
    }

    /// Runs the watcher of a license without the lock, and records meanwhile that it is running.
    fn run_watcher(&self, license: u64, is_valid: bool) {
        let this_call = RunningWatcher { license, thread: thread::current().id() };
        let mut registry = locked(&self.registry);
        let Some(&Callback { function, user }) = registry.watchers.get(&license) else { return };
        registry.running.push(this_call);
        drop(registry);
        function(user, is_valid);
        let running = &mut locked(&self.registry).running;
        if let Some(index) = running.iter().position(|call| *call == this_call) {
            running.swap_remove(index);
        }
        self.returned.notify_all();
    }
}
