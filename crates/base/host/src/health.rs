//! A passive health check for a dependency outside the process, such as a disk or a log output.
//!
//! The code that uses the dependency records each result, and monitoring reads it. An operation
//! that hangs has no result, so one that takes too long is reported as a failure, too.

use std::fmt::Display;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;

use crate::lock_ignoring_poison;

/// An operation that takes longer is considered hung. A busy disk may need a few seconds to sync.
const HANG_THRESHOLD: Duration = Duration::from_secs(5);

/// The result of the last use of a dependency, such as a file or a socket. Its user writes this,
/// and monitoring reads it. Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct DependencyHealth(Arc<Mutex<DependencyHealthState>>);

#[derive(Debug, Default)]
struct DependencyHealthState {
    failure: Option<String>,
    /// When the operation in flight began.
    busy_since: Option<Instant>,
}

/// An operation in flight. Dropping this ends it.
#[derive(Debug)]
#[must_use]
pub struct OperationGuard(DependencyHealth);

impl DependencyHealth {
    /// Why the dependency does not work: the operation in flight hangs, or the last one failed.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        let state = lock_ignoring_poison(&self.0);
        if state.busy_since.is_some_and(|since| since.elapsed() > HANG_THRESHOLD) {
            return Some(format!("no answer for more than {} s", HANG_THRESHOLD.as_secs()));
        }
        state.failure.clone()
    }

    /// Records the result of an operation.
    pub fn record<T>(&self, result: &Result<T, impl Display>) {
        self.set_failure(result.as_ref().err().map(ToString::to_string));
    }

    /// Sets why the dependency does not work, or `None` if it works.
    pub fn set_failure(&self, failure: Option<String>) {
        lock_ignoring_poison(&self.0).failure = failure;
    }

    /// Begins an operation that may hang. There must be only one at a time.
    pub fn start_operation(&self) -> OperationGuard {
        lock_ignoring_poison(&self.0).busy_since = Some(Instant::now());
        OperationGuard(self.clone())
    }
}

impl Drop for OperationGuard {
    fn drop(&mut self) {
        lock_ignoring_poison(&self.0.0).busy_since = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_operation_that_hangs_is_a_failure_until_it_ends() {
        let health = DependencyHealth::default();
        let operation = health.start_operation();
        tokio::time::advance(HANG_THRESHOLD).await;
        assert_eq!(health.failure(), None);
        tokio::time::advance(Duration::from_millis(1)).await;
        assert_eq!(health.failure().as_deref(), Some("no answer for more than 5 s"));
        drop(operation);
        assert_eq!(health.failure(), None);
    }
}
