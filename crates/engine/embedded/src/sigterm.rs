//! Closes clients before the default action of SIGTERM or SIGHUP kills the process, so that their work is billed.
//!
//! A native handler takes the place of the default action, and wakes a thread. That thread closes the
//! clients, and lets the same signal kill the process. It needs nothing from the host, so this works while
//! an interpreter is busy. A handler that the program sets replaces this one.
//!
//! The caller must keep `fork` and changes of handlers from running beside these functions, as Python's
//! GIL does.

#![allow(unsafe_code, reason = "only the C library knows about signal handlers")]

use std::ffi::{c_int, c_void};
use std::sync::atomic::{AtomicI32, AtomicPtr, Ordering};
use std::sync::{Arc, Mutex, Weak, mpsc};
use std::time::Duration;
use std::{mem, ptr, thread};

use crate::{EmbeddedClient, locked, spawn_without_signals};

/// Enough to fail over to another node, and half of the time that `docker stop` allows.
const CLOSE_TIMEOUT_S: u32 = 5;
/// The time for saving what no node has confirmed by then.
const SAVE_TIMEOUT_S: u32 = 3;

static CLIENTS: Mutex<Vec<Weak<EmbeddedClient>>> = Mutex::new(Vec::new());
/// The process that has the thread. A forked child inherits only the handler.
static OWNER: AtomicI32 = AtomicI32::new(0);
/// Wakes that thread. It is never freed.
static ARRIVED: AtomicPtr<libc::sem_t> = AtomicPtr::new(ptr::null_mut());
/// The signal that ends the process, or 0.
static FATAL_SIGNAL: AtomicI32 = AtomicI32::new(0);

/// Adds a client to those that [`intercept_sigterm`] closes.
pub fn close_at_sigterm(client: &Arc<EmbeddedClient>) {
    let mut clients = locked(&CLIENTS);
    clients.retain(|client| client.strong_count() > 0);
    clients.push(Arc::downgrade(client));
}

/// Installs the handler, for each signal that has its default action. That does not kill PID 1, which is left alone.
pub fn intercept_sigterm() {
    let process = rustix::process::getpid().as_raw_pid();
    if process == 1 || (OWNER.load(Ordering::Acquire) != process && !start_thread(process)) {
        return;
    }
    for signal in [libc::SIGTERM, libc::SIGHUP] {
        if current_handler(signal) != libc::SIG_DFL {
            continue;
        }
        // SAFETY: zeros are a valid `sigaction`, and the handler calls only async-signal-safe functions.
        unsafe {
            let mut action: libc::sigaction = mem::zeroed();
            action.sa_sigaction = on_signal as *const () as usize;
            // Go's runtime, in a library of the same process, requires `SA_ONSTACK`.
            action.sa_flags = libc::SA_SIGINFO | libc::SA_RESTART | libc::SA_ONSTACK;
            libc::sigaction(signal, &raw const action, ptr::null_mut());
        }
    }
}

/// Never returns once a signal closes the clients, so that the program sees no error of that.
pub fn park_if_terminating() {
    while FATAL_SIGNAL.load(Ordering::Acquire) != 0 {
        thread::park();
    }
}

fn current_handler(signal: c_int) -> libc::sighandler_t {
    // SAFETY: zeros are a valid `sigaction`, and the call only reads the action into it.
    unsafe {
        let mut action: libc::sigaction = mem::zeroed();
        libc::sigaction(signal, ptr::null(), &raw mut action);
        action.sa_sigaction
    }
}

fn start_thread(process: libc::pid_t) -> bool {
    // SAFETY: zeros are valid memory for `sem_init`, which can't fail with these arguments.
    unsafe {
        let arrived = Box::into_raw(Box::new(mem::zeroed()));
        libc::sem_init(arrived, 0, 0);
        ARRIVED.store(arrived, Ordering::Release);
    }
    let is_started = spawn_without_signals("lh-sigterm", close_when_signaled).is_ok();
    if is_started {
        OWNER.store(process, Ordering::Release);
    }
    is_started
}

fn close_when_signaled() {
    // SAFETY: `start_thread` has initialized the semaphore.
    while unsafe { libc::sem_wait(ARRIVED.load(Ordering::Acquire)) } != 0 {}
    let clients: Vec<_> = locked(&CLIENTS).iter().filter_map(Weak::upgrade).collect();
    // Each client gets a thread, so that one deadline holds, even if the program is closing a client itself.
    let timeout = Duration::from_secs(CLOSE_TIMEOUT_S.into());
    let (closing, all_closed) = mpsc::channel::<!>();
    for client in clients {
        let closing = closing.clone();
        let _ = spawn_without_signals("lh-close", move || drop((client.close(timeout), closing)));
    }
    drop(closing);
    let _ = all_closed.recv_timeout(timeout + Duration::from_secs(SAVE_TIMEOUT_S.into()));
    end_process(FATAL_SIGNAL.load(Ordering::Acquire));
}

extern "C" fn on_signal(signal: c_int, info: *mut libc::siginfo_t, _: *mut c_void) {
    // Some libraries call the handler that theirs has replaced. Then the program decides when it ends.
    if current_handler(signal) != on_signal as *const () as usize {
        return;
    }
    // SAFETY: the kernel passes a valid `info`, and `OWNER` is set after the semaphore is initialized.
    unsafe {
        let process = libc::getpid();
        if OWNER.load(Ordering::Acquire) != process {
            return end_process(signal);
        }
        FATAL_SIGNAL.store(signal, Ordering::Release);
        libc::sem_post(ARRIVED.load(Ordering::Acquire));
        // A program that kills itself does not expect to go on. The wait has a limit, because this thread
        // may hold a lock that closing needs.
        if (*info).si_pid() == process {
            libc::sleep(CLOSE_TIMEOUT_S + SAVE_TIMEOUT_S + 1);
            end_process(signal);
        }
    }
}

fn end_process(signal: c_int) {
    // SAFETY: these functions are async-signal-safe, and `signals` is initialized before it is read.
    unsafe {
        let mut signals = mem::zeroed();
        libc::sigemptyset(&raw mut signals);
        libc::sigaddset(&raw mut signals, signal);
        libc::signal(signal, libc::SIG_DFL);
        libc::pthread_sigmask(libc::SIG_UNBLOCK, &raw const signals, ptr::null_mut());
        libc::raise(signal);
    }
}
