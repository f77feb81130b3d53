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

use leasehold_embedded::{
    CheckoutRequest, ClientStatus, EmbeddedClient, SdkError, locked, spawn_without_signals,
};

use crate::callbacks::{Callback, Callbacks, OnAnswer, UserData};
use crate::check::{CCheck, CSites, CState};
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
extern "C" fn lh_client_check_sites(
    client: Option<&CClient>,
    sites: Out<'_, Option<Box<CSites>>>,
    error: Out<'_, Error>,
) -> Status {
    ffi_call(error, || {
        let sites = non_null("sites", sites)?.write(None);
        let state = client_state(client)?;
        state.start()?;
        *sites = Some(Box::new(state.client.check_sites()?.wait()?.into()));
        Ok(())
    })
}

#[unsafe(no_mangle)]
extern "C" fn lh_client_state(
    client: Option<&CClient>,
    state: Out<'_, CState>,
    error: Out<'_, Error>,
) -> Status {
    ffi_call(error, || {
        non_null("state", state)?.write(client_state(client)?.client.state()?.into());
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

/// Defines a function that blocks and one that starts a checkout. They take a tenant if its parameter is named.
macro_rules! checkout_functions {
    ($blocking:ident, $starting:ident, is_optional: $is_optional:literal $(, $tenant:ident)?) => {
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $blocking(
            client: Option<&CClient>,
            $($tenant: *const c_char,)?
            lines: *const Line,
            count: usize,
            wait_ms: u32,
            license: Out<'_, Option<Box<CLicense>>>,
            error: Out<'_, Error>,
        ) -> Status {
            let tenant = [$($tenant,)? std::ptr::null()][0];
            let request = RawRequest { tenant, lines, count, wait_ms, is_optional: $is_optional };
            // SAFETY: the header requires what `RawRequest` does.
            ffi_call(error, || unsafe { request.check_out(client, license) })
        }

        #[unsafe(no_mangle)]
        unsafe extern "C" fn $starting(
            client: Option<&CClient>,
            $($tenant: *const c_char,)?
            lines: *const Line,
            count: usize,
            wait_ms: u32,
            on_answer: Option<OnAnswer>,
            user: UserData,
            ticket: *mut u64,
            error: Out<'_, Error>,
        ) -> Status {
            let tenant = [$($tenant,)? std::ptr::null()][0];
            let request = RawRequest { tenant, lines, count, wait_ms, is_optional: $is_optional };
            // SAFETY: the header requires what `RawRequest` does, and that `ticket` is NULL or can be written.
            ffi_call(error, || unsafe { request.start(client, on_answer, user, ticket) })
        }
    };
}

checkout_functions!(lh_checkout, lh_checkout_start, is_optional: false);
checkout_functions!(lh_checkout_for, lh_checkout_start_for, is_optional: false, tenant);
checkout_functions!(lh_checkout_optional, lh_checkout_start_optional, is_optional: true, tenant);

/// The arguments of a checkout. Its methods require that `tenant` is NULL or a zero-terminated string, and that
/// `lines` is NULL or has `count` elements.
struct RawRequest {
    tenant: *const c_char,
    lines: *const Line,
    count: usize,
    wait_ms: u32,
    is_optional: bool,
}

impl RawRequest {
    unsafe fn check_out(
        &self,
        client: Option<&CClient>,
        license: Out<'_, Option<Box<CLicense>>>,
    ) -> Result<(), SdkError> {
        let license = non_null("license", license)?.write(None);
        let state = client_state(client)?;
        // SAFETY: the caller guarantees it.
        let pending = unsafe { self.submit(state, |request| state.client.checkout(request)) }?;
        *license = Some(CLicense::new(pending.wait()?, &state.callbacks));
        Ok(())
    }

    unsafe fn start(
        &self,
        client: Option<&CClient>,
        on_answer: Option<OnAnswer>,
        user: UserData,
        ticket: *mut u64,
    ) -> Result<(), SdkError> {
        let state = client_state(client)?;
        let callback = Callback { function: non_null("on_answer", on_answer)?, user };
        let start = |request: CheckoutRequest<'_>| {
            state.callbacks.register_checkout(callback, || {
                let new_ticket = state.client.start_checkout(request)?;
                if !ticket.is_null() {
                    // SAFETY: the callback, which may free this memory, has not run yet.
                    unsafe { ticket.write(new_ticket) };
                }
                Ok(new_ticket)
            })
        };
        // SAFETY: the caller guarantees it.
        unsafe { self.submit(state, start) }
    }

    /// Reads the arguments, starts the client, and passes the request to `send`.
    unsafe fn submit<T>(
        &self,
        state: &CClient,
        send: impl FnOnce(CheckoutRequest<'_>) -> Result<T, SdkError>,
    ) -> Result<T, SdkError> {
        // SAFETY: the caller guarantees it.
        let (features, tenant) =
            unsafe { (read_lines(self.lines, self.count)?, c_str(self.tenant)) };
        let tenant = tenant.unwrap_or_default().to_string_lossy();
        state.start()?;
        let Self { wait_ms, is_optional, .. } = *self;
        send(CheckoutRequest {
            features: &features,
            tenant: &tenant,
            wait_ms: wait_ms.into(),
            is_optional,
        })
    }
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
