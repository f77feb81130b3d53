//! Request coalescing, like Go's `singleflight`: concurrent callers share one execution and its
//! result. The network diagnostics use it so that requests for a slow check can't pile up.

use std::sync::{Mutex, PoisonError};

use futures::FutureExt as _;
use futures::future::{BoxFuture, WeakShared};

/// A weak reference to the work that was started last. It keeps no result alive.
pub(super) struct SingleFlight<T>(Mutex<Option<WeakShared<BoxFuture<'static, T>>>>);

impl<T> Default for SingleFlight<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T: Clone + Send + Sync + 'static> SingleFlight<T> {
    /// Returns the result of the work in flight. If there is none, spawns `work` as a task, so that
    /// it completes even if all callers cancel.
    pub(super) fn join_or_start(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> BoxFuture<'static, T> {
        let mut last_started = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let existing = last_started.as_ref().and_then(WeakShared::upgrade);
        // Finished work may still be referenced by a slow caller. Its result is not reused.
        if let Some(in_flight) = existing.filter(|work| work.peek().is_none()) {
            return in_flight.boxed();
        }
        let started = work.boxed().shared();
        *last_started = started.downgrade();
        tokio::spawn(started.clone().map(drop));
        started.boxed()
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_request_joins_the_work_in_flight_even_if_the_first_caller_has_canceled() {
        let work = SingleFlight::default();
        let (finish, finished) = oneshot::channel();
        drop(work.join_or_start(async { finished.await.unwrap() }));
        let second = work.join_or_start(async { 2 });
        finish.send(1).unwrap();
        assert_eq!(second.await, 1);
        assert_eq!(work.join_or_start(async { 3 }).await, 3);
    }
}
