//! The C functions `lh_client_*` and `lh_checkout*`, which `include/leasehold.h` documents.
//!
//! An `lh_client` is an opaque pointer to a [`CClient`]: an `EmbeddedClient`, which does the work,
//! and the callbacks that the engine (the calling program) has registered. Callbacks run on the
//! thread `lh-call`, which the first request starts, unless the engine dispatches them from its
//! own event loop. A callback may call any function, even close or free the client.
//!
//! Before the first request, no thread changes the state in this file. So it is intact in a forked
//! child whenever the `EmbeddedClient` works there.

use std::ffi::{c_char, c_int};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::{self, JoinHandle, ThreadId};
use std::time::Duration;

use leasehold_embedded::{ClientStatus, EmbeddedClient, SdkError, locked, spawn_without_signals};

use crate::callbacks::{Callback, Callbacks, OnAnswer, UserData};
use crate::check::CCheck;
use crate::config::Config;
use crate::error::{Error, Out, Status, ffi_call};
use crate::license::CLicense;
use crate::{c_str, non_null, require_utf8};

/// How long `lh_client_free` waits for the nodes if the client is still open.
const FREE_CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// A larger `count` is rejected before the array is read, because it is probably not the array's
/// length.
const LINES_READ_MAX: usize = 1_000;

/// `lh_client`. A function clones the `Arc` before it runs callbacks, because a callback may free
/// the client.
type CClient = Arc<ClientState>;

struct ClientState {
    client: EmbeddedClient,
    callbacks: Arc<Callbacks>,
    uses_event_loop: bool,
    /// Whether the client's threads were started.
    is_started: AtomicBool,
    /// The thread `lh-call`, until the client is closed. `None` with an event loop.
    callback_thread: Mutex<Option<JoinHandle<()>>>,
    callback_thread_id: OnceLock<ThreadId>,
}

/// `lh_line`: a feature, and how many units of it to check out.
#[repr(C)]
struct Line {
    feature: *const c_char,
    units: u64,
}

/// `lh_counts`: how many checkouts are in each state.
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
    ffi_call(error, || {
        // Write NULL first, so that the out parameter is defined if opening fails.
        let client = non_null("client", client)?.write(None);
        let state = ClientState::open(non_null("config", config)?)?;
        *client = Some(Box::new(state));
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn lh_client_check(
    client: Option<&CClient>,
    check: Out<'_, Option<Box<CCheck>>>,
    error: Out<'_, Error>,
) -> Status {
    ffi_call(error, || {
        let check = non_null("check", check)?.write(None);
        let state = client_state(client)?;
        state.start()?;
        *check = Some(Box::new(state.client.check()?.wait()?.into()));
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn lh_client_flush(
    client: Option<&CClient>,
    timeout_ms: u32,
    error: Out<'_, Error>,
) -> Status {
    ffi_call(error, || {
        client_state(client)?.client.flush(Duration::from_millis(timeout_ms.into()))?.wait()
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn lh_client_close(
    client: *const CClient,
    timeout_ms: u32,
    error: Out<'_, Error>,
) -> Status {
    // SAFETY: the client is NULL or not freed yet, and the reference ends before any callback runs.
    let state = client_state(unsafe { client.as_ref() }).cloned();
    ffi_call(error, || state?.close(Duration::from_millis(timeout_ms.into())))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn lh_client_free(client: *mut CClient) {
    // SAFETY: the client is NULL or from `lh_client_open`. It is freed after its last callback,
    // which may still use it.
    unsafe {
        let status =
            ffi_call(None, || client_state(client.as_ref()).cloned()?.close(FREE_CLOSE_TIMEOUT));
        // A forked child leaks its parent's client, because another thread may have been changing
        // it during the `fork`.
        if !client.is_null() && !matches!(status, Status::Forked) {
            drop(Box::from_raw(client));
        }
    }
}

#[unsafe(no_mangle)]
extern "C" fn lh_client_counts(
    client: Option<&CClient>,
    counts: Out<'_, Counts>,
    error: Out<'_, Error>,
) -> Status {
    ffi_call(error, || {
        let ClientStatus { asking, active, lapsed, ending } =
            client_state(client)?.client.status()?;
        let [asking, valid, lapsed, ending] =
            [asking, active, lapsed, ending].map(|count| count as u64);
        non_null("counts", counts)?.write(Counts { asking, valid, lapsed, ending });
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn lh_client_event_fd(client: Option<&CClient>) -> c_int {
    client_state(client)
        .and_then(|state| state.client.events())
        .map_or(-1, |events| events.descriptor())
}

#[unsafe(no_mangle)]
unsafe extern "C" fn lh_client_dispatch(
    client: *const CClient,
    wait_ms: u32,
    error: Out<'_, Error>,
) -> Status {
    // SAFETY: the client is NULL or not freed yet, and the reference ends before any callback runs.
    let state = client_state(unsafe { client.as_ref() }).cloned();
    ffi_call(error, || {
        let state = state?;
        if !state.uses_event_loop {
            let text = "the client runs callbacks by itself: see lh_config_use_event_loop";
            return Err(SdkError::Invalid(text.to_owned()));
        }
        state.dispatch(Duration::from_millis(wait_ms.into()))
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
    // SAFETY: the header has the same requirements for both functions.
    unsafe { lh_checkout_for(client, std::ptr::null(), lines, count, wait_ms, license, error) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn lh_checkout_for(
    client: Option<&CClient>,
    tenant: *const c_char,
    lines: *const Line,
    count: usize,
    wait_ms: u32,
    license: Out<'_, Option<Box<CLicense>>>,
    error: Out<'_, Error>,
) -> Status {
    ffi_call(error, || {
        let license = non_null("license", license)?.write(None);
        let state = client_state(client)?;
        // SAFETY: the header requires that `lines` has `count` elements.
        let lines = unsafe { read_lines(lines, count) }?;
        // SAFETY: the header requires NULL or a zero-terminated string.
        let tenant = unsafe { c_str(tenant) }.unwrap_or_default().to_string_lossy();
        state.start()?;
        let granted = state.client.checkout(&tenant, &lines, wait_ms.into())?.wait()?;
        *license = Some(CLicense::new(granted, &state.callbacks));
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
    user: UserData,
    ticket: *mut u64,
    error: Out<'_, Error>,
) -> Status {
    // SAFETY: the header has the same requirements for both functions.
    unsafe {
        lh_checkout_start_for(
            client,
            std::ptr::null(),
            lines,
            count,
            wait_ms,
            on_answer,
            user,
            ticket,
            error,
        )
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn lh_checkout_start_for(
    client: Option<&CClient>,
    tenant: *const c_char,
    lines: *const Line,
    count: usize,
    wait_ms: u32,
    on_answer: Option<OnAnswer>,
    user: UserData,
    ticket: *mut u64,
    error: Out<'_, Error>,
) -> Status {
    ffi_call(error, || {
        let state = client_state(client)?;
        // SAFETY: the header requires that `lines` has `count` elements.
        let lines = unsafe { read_lines(lines, count) }?;
        // SAFETY: the header requires NULL or a zero-terminated string.
        let tenant = unsafe { c_str(tenant) }.unwrap_or_default().to_string_lossy();
        let callback = Callback { function: non_null("on_answer", on_answer)?, user };
        state.start()?;
        state.callbacks.register_checkout(callback, || {
            let new_ticket = state.client.start_checkout(&tenant, &lines, wait_ms.into())?;
            if !ticket.is_null() {
                // SAFETY: the callback, which may free this memory, has not run yet.
                unsafe { ticket.write(new_ticket) };
            }
            Ok(new_ticket)
        })
    })
}

#[unsafe(no_mangle)]
extern "C" fn lh_checkout_cancel(client: Option<&CClient>, ticket: u64) {
    ffi_call(None, || client_state(client).map(|state| state.client.cancel(ticket)));
}

impl ClientState {
    fn open(config: &Config) -> Result<Arc<Self>, SdkError> {
        if let Some(error) = &config.first_error {
            return Err(error.clone());
        }
        Ok(Arc::new(Self {
            client: EmbeddedClient::open(&config.settings)?,
            callbacks: Arc::new(Callbacks::new(config.log)),
            uses_event_loop: config.uses_event_loop,
            is_started: AtomicBool::new(false),
            callback_thread: Mutex::default(),
            callback_thread_id: OnceLock::new(),
        }))
    }

    /// Starts the client's threads, unless that was done.
    fn start(self: &Arc<Self>) -> Result<(), SdkError> {
        // A callback must get past this without the lock, because `close` holds it while it waits
        // for the callback.
        if self.is_started.load(Ordering::Acquire) {
            return Ok(());
        }
        self.client.start()?;
        let mut callback_thread = locked(&self.callback_thread);
        if !self.uses_event_loop && !self.is_started.load(Ordering::Acquire) {
            let state = Arc::clone(self);
            *callback_thread = Some(spawn_without_signals("lh-call", move || {
                state.is_started.store(true, Ordering::Release);
                state.callback_thread_id.get_or_init(|| thread::current().id());
                while state.dispatch(Duration::MAX).is_ok() {}
            })?);
        }
        self.is_started.store(true, Ordering::Release);
        Ok(())
    }

    fn dispatch(&self, wait: Duration) -> Result<(), SdkError> {
        self.callbacks.dispatch(&self.client, wait)
    }

    /// Closes the client. When this returns, the last callback has run.
    fn close(&self, timeout: Duration) -> Result<(), SdkError> {
        let closed = self.client.close(timeout);
        // A callback may close the client, and the callback thread can't join itself.
        if self.callback_thread_id.get() != Some(&thread::current().id()) {
            // The lock is held during the join, so that a second thread that closes waits, too.
            let _ = locked(&self.callback_thread).take().map(JoinHandle::join);
        }
        // Run the callbacks that are still queued. This always ends with `SdkError::Closed`.
        let _ = self.dispatch(Duration::ZERO);
        closed
    }
}

/// Fails if the pointer is NULL, or if the client belongs to the parent of this forked process.
fn client_state(client: Option<&CClient>) -> Result<&Arc<ClientState>, SdkError> {
    let state = non_null("client", client)?;
    state.client.events().map(|_| state)
}

/// Borrows a C array of `lh_line` as pairs of feature and units.
///
/// # Safety
/// `lines` is NULL or has `count` lines, which live as long as the result.
unsafe fn read_lines<'a>(
    lines: *const Line,
    count: usize,
) -> Result<Vec<(&'a str, u64)>, SdkError> {
    if count > LINES_READ_MAX {
        return Err(SdkError::Invalid(format!("`count` is {count}: expected the number of lines")));
    }
    let first = non_null("lines", (!lines.is_null()).then_some(lines))?;
    // SAFETY: the caller guarantees that `lines` has `count` elements.
    let lines = unsafe { std::slice::from_raw_parts(first, count) };
    // SAFETY: the caller guarantees that the lines, and so their strings, outlive the result.
    let read =
        |line: &Line| Ok((require_utf8("feature", unsafe { c_str(line.feature) })?, line.units));
    lines.iter().map(read).collect()
}
