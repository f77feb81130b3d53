//! Bulkheads between a process and its host. The resolver, standard error or a disk may be dead,
//! slow or full, and a system call that waits for one of them can't be canceled. So each such call
//! runs on a thread that does nothing else, and its failure is a value that operators can see.
//!
//! | type | what it guards against |
//! |---|---|
//! | [`Resolver`] | name servers that are down, slow or wrong |
//! | [`LineWriter`], [`LogQueue`] | an output that is full, or whose reader stalls |
//! | [`run_on_new_thread`] | a disk that hangs |
//! | [`runtime_with_reserved_threads`] | the limit of threads |
//! | [`Watchdog`] | a loop of this process that hangs |
//! | [`DependencyHealth`] | a failure that stays unnoticed |
//!
//! Use tokio's `spawn_blocking` only for what the granting of licenses needs, such as the data
//! disk. Any other call that hangs there would use up the reserved threads.

mod blocking;
mod health;
mod line_writer;
mod log;
mod resolver;
mod watchdog;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use blocking::{run_on_new_thread, runtime_with_reserved_threads};
pub use health::{DependencyHealth, OperationGuard};
pub use line_writer::{LineSink, LineWriter};
pub use log::{DrainGuard, LogQueue};
pub use resolver::{ConnectFailure, LookupError, Resolver};
pub use watchdog::{LoopStall, Watchdog};

/// Takes a lock, even after a panic. No change under this crate's locks can be left half done.
fn lock_ignoring_poison<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
