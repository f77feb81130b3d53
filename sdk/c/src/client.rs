//! `lh_client`, and checkouts.

use std::ffi::{c_char, c_int};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::{self, JoinHandle, ThreadId};
use std::time::Duration;

use leasehold_embedded::{
    ClientStatus, EmbeddedClient, ProcessLocal, SdkError, locked, spawn_without_signals,
};

use crate::callbacks::{Callback, Callbacks, OnAnswer, User};
use crate::config::Config;
use crate::error::{Error, Out, Status, reported};
use crate::license::CLicense;
use crate::{c_text, given, utf8};

const CLOSE_ON_FREE: Duration = Duration::from_secs(5);
/// More lines are refused before they are read, because such a count is probably not that of the array.
const LINES_READ_MAX: usize = 1_000;

/// A function clones the `Arc` before it runs callbacks, because one of them may free the client.
type CClient = ProcessLocal<Arc<Parts>>;

struct Parts {
    client: EmbeddedClient,
    callbacks: Arc<Callbacks>,
    uses_event_loop: bool,
    /// The thread `lh-call`, until the client is closed.
    caller: Mutex<Option<JoinHandle<()>>>,
    caller_id: OnceLock<ThreadId>,
}

/// `lh_line`.
#[repr(C)]
struct Line {
    feature: *const c_char,
    units: u64,
}

/// `lh_counts`.
#[repr(C)]
struct Counts {
    asking: u64,
    valid: u64,
    lapsed: u64,
    ending: u64,
}

#[unsafe(no_mangle)]
extern "C" fn lh_client_open(
    config: Option<&Config>,
    client: Out<'_, Option<Box<CClient>>>,
    error: Out<'_, Error>,
) -> Status {
    reported(error, || {
        let client = given("client", client)?.write(None);
        *client = Some(Box::new(CClient::new(Parts::open(given("config", config)?)?)));
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn lh_client_flush(
    client: Option<&CClient>,
    timeout_ms: u32,
    error: Out<'_, Error>,
) -> Status {
    reported(error, || {
        parts(client)?.client.flush(Duration::from_millis(timeout_ms.into()))?.wait()
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn lh_client_close(
    client: *const CClient,
    timeout_ms: u32,
    error: Out<'_, Error>,
) -> Status {
    // SAFETY: the client is NULL or not freed yet, and the reference ends before any callback runs.
    let parts = parts(unsafe { client.as_ref() }).cloned();
    reported(error, || parts?.close(Duration::from_millis(timeout_ms.into())))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn lh_client_free(client: *mut CClient) {
    // SAFETY: the client is NULL or from `lh_client_open`. It is freed after its last callback, which may
    // still use it.
    unsafe {
        reported(None, || parts(client.as_ref()).cloned()?.close(CLOSE_ON_FREE));
        drop((!client.is_null()).then(|| Box::from_raw(client)));
    }
}

#[unsafe(no_mangle)]
extern "C" fn lh_client_counts(
    client: Option<&CClient>,
    counts: Out<'_, Counts>,
    error: Out<'_, Error>,
) -> Status {
    reported(error, || {
        let ClientStatus { asking, active, lapsed, ending } = parts(client)?.client.status()?;
        let [asking, valid, lapsed, ending] = [asking, active, lapsed, ending].map(|it| it as u64);
        given("counts", counts)?.write(Counts { asking, valid, lapsed, ending });
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn lh_client_event_fd(client: Option<&CClient>) -> c_int {
    parts(client).and_then(|parts| parts.client.events()).map_or(-1, |events| events.descriptor())
}

#[unsafe(no_mangle)]
unsafe extern "C" fn lh_client_dispatch(
    client: *const CClient,
    wait_ms: u32,
    error: Out<'_, Error>,
) -> Status {
    // SAFETY: the client is NULL or not freed yet, and the reference ends before any callback runs.
    let parts = parts(unsafe { client.as_ref() }).cloned();
    reported(error, || {
        let parts = parts?;
        if !parts.uses_event_loop {
            let text = "the client runs callbacks by itself: see lh_config_use_event_loop";
            return Err(SdkError::Invalid(text.to_owned()));
        }
        parts.dispatch(Duration::from_millis(wait_ms.into()))
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn lh_checkout(
    client: Option<&CClient>,
    lines: *const Line,
    count: usize,
    wait_ms: u32,
    license: Out<'_, Option<Box<CLicense>>>,
    error: Out<'_, Error>,
) -> Status {
    reported(error, || {
        let license = given("license", license)?.write(None);
        // SAFETY: the header says what lines are.
        let (parts, lines) = (parts(client)?, unsafe { read_lines(lines, count) }?);
        let granted = parts.client.checkout(&lines, wait_ms.into())?.wait()?;
        *license = Some(CLicense::new(granted, &parts.callbacks));
        Ok(())
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn lh_checkout_start(
    client: Option<&CClient>,
    lines: *const Line,
    count: usize,
    wait_ms: u32,
    on_answer: Option<OnAnswer>,
    user: User,
    ticket: *mut u64,
    error: Out<'_, Error>,
) -> Status {
    reported(error, || {
        // SAFETY: the header says what lines are.
        let (parts, lines) = (parts(client)?, unsafe { read_lines(lines, count) }?);
        let callback = Callback { function: given("on_answer", on_answer)?, user };
        parts.callbacks.expect_answer(callback, || {
            let started = parts.client.start_checkout(&lines, wait_ms.into())?;
            if !ticket.is_null() {
                // SAFETY: the callback, which may free this memory, has not run yet.
                unsafe { ticket.write(started) };
            }
            Ok(started)
        })
    })
}

#[unsafe(no_mangle)]
extern "C" fn lh_checkout_cancel(client: Option<&CClient>, ticket: u64) {
    reported(None, || parts(client).map(|parts| parts.client.cancel(ticket)));
}

impl Parts {
    fn open(config: &Config) -> Result<Arc<Self>, SdkError> {
        config.mistake.clone().map_or(Ok(()), Err)?;
        let parts = Arc::new(Self {
            client: EmbeddedClient::open(&config.settings)?,
            callbacks: Arc::new(Callbacks::new(config.log)),
            uses_event_loop: config.uses_event_loop,
            caller: Mutex::default(),
            caller_id: OnceLock::new(),
        });
        if !config.uses_event_loop {
            let own = Arc::clone(&parts);
            let call = move || {
                own.caller_id.get_or_init(|| thread::current().id());
                while own.dispatch(Duration::MAX).is_ok() {}
            };
            *locked(&parts.caller) = Some(spawn_without_signals("lh-call", call)?);
        }
        Ok(parts)
    }

    fn dispatch(&self, wait: Duration) -> Result<(), SdkError> {
        self.callbacks.dispatch(&self.client, wait)
    }

    /// When this returns, the last callback has run.
    fn close(&self, timeout: Duration) -> Result<(), SdkError> {
        let closed = self.client.close(timeout);
        if self.caller_id.get() != Some(&thread::current().id()) {
            // The lock is held meanwhile, so that a second thread that closes waits, too.
            let _ = locked(&self.caller).take().map(JoinHandle::join);
        }
        // This always ends with the error that the client is closed.
        let _ = self.dispatch(Duration::ZERO);
        closed
    }
}

fn parts(client: Option<&CClient>) -> Result<&Arc<Parts>, SdkError> {
    given("client", client)?.get()
}

/// # Safety
/// `lines` is NULL or has `count` lines, which live as long as the result.
unsafe fn read_lines<'a>(
    lines: *const Line,
    count: usize,
) -> Result<Vec<(&'a str, u64)>, SdkError> {
    if count > LINES_READ_MAX {
        return Err(SdkError::Invalid(format!("`count` is {count}: expected the number of lines")));
    }
    let first = given("lines", (!lines.is_null()).then_some(lines))?;
    // SAFETY: see above.
    let lines = unsafe { std::slice::from_raw_parts(first, count) };
    // SAFETY: see above.
    let read = |line: &Line| Ok((utf8("feature", unsafe { c_text(line.feature) })?, line.units));
    lines.iter().map(read).collect()
}
