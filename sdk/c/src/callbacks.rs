//! Turns the events of a client into calls of the engine's functions.
//!
//! No lock is held while such a function runs, so it may call the library.

use std::collections::HashMap;
use std::ffi::{CString, c_char, c_void};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{self, ThreadId};
use std::time::Duration;

use leasehold_embedded::{CheckoutTicket, ClientEvent, EmbeddedClient, SdkError, locked};

use crate::error::Error;
use crate::license::CLicense;

pub(crate) type OnAnswer = extern "C" fn(User, Option<Box<CLicense>>, Option<&Error>);
pub(crate) type OnChange = extern "C" fn(User, bool);
pub(crate) type OnLog = extern "C" fn(User, u32, *const c_char);

/// The engine's own pointer, which the library only hands back.
#[derive(Clone, Copy)]
#[repr(transparent)]
pub(crate) struct User(*mut c_void);

// SAFETY: the library never reads it, and the header says on which thread callbacks get it.
unsafe impl Send for User {}
// SAFETY: as above.
unsafe impl Sync for User {}

#[derive(Clone, Copy)]
pub(crate) struct Callback<Function> {
    pub(crate) function: Function,
    pub(crate) user: User,
}

#[derive(Default)]
pub(crate) struct Callbacks {
    log: Option<Callback<OnLog>>,
    registered: Mutex<Registered>,
    /// Signals that an `OnChange` has returned.
    returned: Condvar,
}

#[derive(Default)]
struct Registered {
    answers: HashMap<CheckoutTicket, Callback<OnAnswer>>,
    /// By the number of the license.
    watchers: HashMap<u64, Callback<OnChange>>,
    /// The licenses whose `OnChange` runs now, and on which threads.
    running: Vec<(u64, ThreadId)>,
}

impl Callbacks {
    pub(crate) fn new(log: Option<Callback<OnLog>>) -> Self {
        Self { log, ..Self::default() }
    }

    /// `start` runs under the lock, so that its answer can't come before its callback is known.
    pub(crate) fn expect_answer(
        &self,
        callback: Callback<OnAnswer>,
        start: impl FnOnce() -> Result<CheckoutTicket, SdkError>,
    ) -> Result<(), SdkError> {
        let mut registered = locked(&self.registered);
        registered.answers.insert(start()?, callback);
        Ok(())
    }

    /// Replaces the watcher of a license. When this returns, the old one runs on no other thread.
    pub(crate) fn set_watcher(&self, license: u64, watcher: Option<Callback<OnChange>>) {
        let runs_elsewhere = |registered: &mut Registered| {
            let mut running = registered.running.iter();
            running.any(|(it, thread)| *it == license && *thread != thread::current().id())
        };
        let waited = self.returned.wait_while(locked(&self.registered), runs_elsewhere);
        let watchers = &mut waited.unwrap_or_else(PoisonError::into_inner).watchers;
        match watcher {
            Some(watcher) => watchers.insert(license, watcher),
            None => watchers.remove(&license),
        };
    }

    /// Waits for an event, and then runs the callbacks of all that wait.
    pub(crate) fn dispatch(
        self: &Arc<Self>,
        client: &EmbeddedClient,
        mut wait: Duration,
    ) -> Result<(), SdkError> {
        // A callback may fork, and then the events are not those of the child.
        while let Some(event) = client.events()?.next(std::mem::take(&mut wait))? {
            match event {
                ClientEvent::Answered { ticket, answer } => {
                    let callback = locked(&self.registered).answers.remove(&ticket);
                    let Some(Callback { function, user }) = callback else { continue };
                    match answer {
                        Ok(license) => function(user, Some(CLicense::new(license, self)), None),
                        Err(error) => function(user, None, Some(&Error::from(&error))),
                    }
                }
                ClientEvent::Changed { license, is_valid } => self.tell_change(license, is_valid),
                ClientEvent::Logged { level, text } => {
                    if let Some((log, text)) = self.log.zip(CString::new(text).ok()) {
                        (log.function)(log.user, level as u32, text.as_ptr());
                    }
                }
            }
        }
        Ok(())
    }

    fn tell_change(&self, license: u64, is_valid: bool) {
        let here = (license, thread::current().id());
        let mut registered = locked(&self.registered);
        let Some(&Callback { function, user }) = registered.watchers.get(&license) else { return };
        registered.running.push(here);
        drop(registered);
        function(user, is_valid);
        let running = &mut locked(&self.registered).running;
        if let Some(index) = running.iter().position(|it| *it == here) {
            running.swap_remove(index);
        }
        self.returned.notify_all();
    }
}
