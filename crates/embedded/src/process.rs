//! Keeps the SDK out of the way of the program that has loaded it: `fork`, signals and threads.

#![allow(unsafe_code, reason = "only the C library knows about `fork` and signal masks")]

use std::mem::MaybeUninit;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::{Builder, JoinHandle};
use std::{io, ptr};

use crate::SdkError;

/// Changes in the child with each `fork`. Unlike the process id, it is read without a system call.
static FORK_COUNT: AtomicU64 = AtomicU64::new(0);

/// With a given size, the standard library does not read the environment.
const STACK_BYTES: usize = 8 << 20;

/// A value that only the process that made it can use.
///
/// A forked child has none of the parent's other threads, and one of them may have held a lock. So the
/// child does not even drop the value.
#[derive(Debug)]
pub struct ProcessLocal<T> {
    fork_count: u64,
    /// `None` only while it is dropped.
    value: Option<T>,
}

impl<T> ProcessLocal<T> {
    pub fn new(value: T) -> Self {
        register_fork_handler();
        Self { fork_count: FORK_COUNT.load(Ordering::Relaxed), value: Some(value) }
    }

    /// # Errors
    /// [`SdkError::Forked`] in a child.
    pub fn get(&self) -> Result<&T, SdkError> {
        let is_own = self.fork_count == FORK_COUNT.load(Ordering::Relaxed);
        match &self.value {
            Some(value) if is_own => Ok(value),
            Some(_) | None => Err(SdkError::Forked),
        }
    }
}

impl<T> Drop for ProcessLocal<T> {
    fn drop(&mut self) {
        if self.get().is_err() {
            std::mem::forget(self.value.take());
        }
    }
}

/// This uses no `Once`, because a child would wait forever for one that another thread was running. If
/// two threads register the handler, each `fork` counts twice, which does no harm.
fn register_fork_handler() {
    static IS_COUNTING: AtomicBool = AtomicBool::new(false);
    extern "C" fn in_child() {
        FORK_COUNT.fetch_add(1, Ordering::Relaxed);
    }
    if !IS_COUNTING.load(Ordering::Acquire) {
        // SAFETY: the handler only changes an atomic number, which a child may do.
        let failed = unsafe { libc::pthread_atfork(None, None, Some(in_child)) };
        IS_COUNTING.store(failed == 0, Ordering::Release);
    }
}

/// Starts a thread that takes no signal. So the program's handlers never run on it, and a write to a
/// closed connection does not end the process with `SIGPIPE`.
///
/// # Errors
/// The operating system gives no thread.
pub fn spawn_without_signals(
    name: &str,
    work: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    let (mut all, mut before) = (MaybeUninit::uninit(), MaybeUninit::uninit());
    // SAFETY: the first call fills `all`, and the second one fills `before`.
    unsafe {
        libc::sigfillset(all.as_mut_ptr());
        libc::pthread_sigmask(libc::SIG_SETMASK, all.as_ptr(), before.as_mut_ptr());
    }
    // A new thread has the mask of the thread that starts it.
    let spawned = Builder::new().name(name.to_owned()).stack_size(STACK_BYTES).spawn(work);
    // SAFETY: `before` was filled above.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, before.as_ptr(), ptr::null_mut()) };
    spawned
}

/// Takes a lock, even after a panic: a bug in the SDK must not end the engine's other calls.
pub fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
