//! Fork safety and signal safety, for a library that is loaded into another program.
//!
//! [`ProcessLocal`] keeps a forked child from using or dropping its parent's client and licenses.
//! It detects a fork by a counter that a `pthread_atfork` handler increments.
//! [`PerProcess`] lets the child replace such a value with one of its own.
//! [`spawn_without_signals`] starts the SDK's threads with all signals blocked.

#![allow(unsafe_code, reason = "only the C library knows about `fork` and signal masks")]

use std::marker::PhantomData;
use std::mem::MaybeUninit;
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{Builder, JoinHandle};
use std::{fmt, io, ptr};

use crate::SdkError;

/// Incremented in the child on each `fork`. Unlike the process id, it can be read without a system
/// call.
static FORK_COUNT: AtomicU64 = AtomicU64::new(0);

/// The stack size of the SDK's threads. Without an explicit size, the standard library would read
/// an environment variable, while the host program may be changing the environment.
const STACK_BYTES: usize = 8 << 20;

/// A value that can be used only in the process that created it.
///
/// A forked child has none of the parent's other threads, and one of them may have held a lock. So
/// the child leaks the value instead of dropping it.
#[derive(Debug)]
pub struct ProcessLocal<T> {
    /// `FORK_COUNT` when the value was created.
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
        let is_same_process = self.fork_count == FORK_COUNT.load(Ordering::Relaxed);
        match &self.value {
            Some(value) if is_same_process => Ok(value),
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

/// A [`ProcessLocal`] that a forked child can replace. It takes no lock, because a thread of the
/// parent could have held that during the `fork`.
pub(crate) struct PerProcess<T> {
    /// From `Box::into_raw`. A value that is replaced is leaked, so references to it stay valid.
    current: AtomicPtr<ProcessLocal<T>>,
    /// Makes this type `Send` and `Sync` only if threads may share `T` and pass it on.
    owns: PhantomData<Arc<T>>,
}

impl<T> PerProcess<T> {
    pub(crate) fn new(value: T) -> Self {
        let current = AtomicPtr::new(Box::into_raw(Box::new(ProcessLocal::new(value))));
        Self { current, owns: PhantomData }
    }

    /// Returns this process's value, if it has one.
    pub(crate) fn get(&self) -> Option<&T> {
        self.load().get().ok()
    }

    /// Returns this process's value. In a child that has none yet, `replace` makes it from the
    /// parent's value, of which it may only read atomics and constants. Several threads may run
    /// `replace` at once, and all get the first result.
    pub(crate) fn get_or_replace(
        &self,
        replace: impl FnOnce(&T) -> Result<T, SdkError>,
    ) -> Result<&T, SdkError> {
        let current = self.load();
        if let Ok(value) = current.get() {
            return Ok(value);
        }
        let inherited = current.value.as_ref().ok_or(SdkError::Forked)?;
        let own = Box::into_raw(Box::new(ProcessLocal::new(replace(inherited)?)));
        let expected = ptr::from_ref(current).cast_mut();
        if self
            .current
            .compare_exchange(expected, own, Ordering::AcqRel, Ordering::Acquire)
            .is_err()
        {
            // SAFETY: `own` is from `Box::into_raw`, and no other thread has seen it.
            drop(unsafe { Box::from_raw(own) });
        }
        self.load().get()
    }

    fn load(&self) -> &ProcessLocal<T> {
        // SAFETY: the pointer is from `Box::into_raw`, and only `drop` frees it.
        unsafe { &*self.current.load(Ordering::Acquire) }
    }
}

impl<T> Drop for PerProcess<T> {
    fn drop(&mut self) {
        // SAFETY: the pointer is from `Box::into_raw`, and `&mut self` proves that it is unused.
        drop(unsafe { Box::from_raw(*self.current.get_mut()) });
    }
}

impl<T: fmt::Debug> fmt::Debug for PerProcess<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.get().fmt(f)
    }
}

/// Registers the handler that counts forks, unless it is registered already. This avoids `Once`: if
/// the process forked while another thread was running the `Once`, the child would wait forever.
/// Two threads may both register the handler. Each `fork` is then counted twice, which is harmless.
fn register_fork_handler() {
    static IS_REGISTERED: AtomicBool = AtomicBool::new(false);
    extern "C" fn in_child() {
        FORK_COUNT.fetch_add(1, Ordering::Relaxed);
    }
    if !IS_REGISTERED.load(Ordering::Acquire) {
        // SAFETY: the handler only changes an atomic number, which a child may do.
        let error_code = unsafe { libc::pthread_atfork(None, None, Some(in_child)) };
        IS_REGISTERED.store(error_code == 0, Ordering::Release);
    }
}

/// Starts a thread with all signals blocked. So the program's handlers never run on it, and a write
/// to a closed connection does not kill the process with `SIGPIPE`.
///
/// # Errors
/// The operating system can't create the thread.
pub fn spawn_without_signals(
    name: &str,
    work: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    let mut all_signals = MaybeUninit::uninit();
    let mut previous_mask = MaybeUninit::uninit();
    // SAFETY: the first call fills `all_signals`, and the second one fills `previous_mask`.
    unsafe {
        libc::sigfillset(all_signals.as_mut_ptr());
        libc::pthread_sigmask(libc::SIG_SETMASK, all_signals.as_ptr(), previous_mask.as_mut_ptr());
    }
    // A new thread inherits the signal mask of the thread that starts it.
    let spawned = Builder::new().name(name.to_owned()).stack_size(STACK_BYTES).spawn(work);
    // SAFETY: `previous_mask` was filled above.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, previous_mask.as_ptr(), ptr::null_mut()) };
    spawned
}

/// Locks a mutex and ignores poisoning: one panic in the SDK must not make all later calls panic.
pub fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
