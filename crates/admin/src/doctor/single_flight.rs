//! Work that runs once at a time, so that requests for it can't pile up.

use std::sync::{Mutex, PoisonError};

use futures::FutureExt as _;
use futures::future::{BoxFuture, WeakShared};

pub(super) struct SingleFlight<T>(Mutex<Option<WeakShared<BoxFuture<'static, T>>>>);

impl<T> Default for SingleFlight<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T: Clone + Send + Sync + 'static> SingleFlight<T> {
    /// Returns the result of the work in progress. If there is none, starts `work` in a task of its
    /// own, which ends only when the work is done.
    pub(super) fn join_or_start(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> BoxFuture<'static, T> {
        let mut newest = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let known = newest.as_ref().and_then(WeakShared::upgrade);
        if let Some(running) = known.filter(|work| work.peek().is_none()) {
            return running.boxed();
        }
        let started = work.boxed().shared();
        *newest = started.downgrade();
        tokio::spawn(started.clone().map(drop));
        started.boxed()
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_request_shares_the_work_in_progress_even_if_the_first_one_has_left() {
        let work = SingleFlight::default();
        let (finish, finished) = oneshot::channel();
        drop(work.join_or_start(async { finished.await.unwrap() }));
        let second = work.join_or_start(async { 2 });
        finish.send(1).unwrap();
        assert_eq!(second.await, 1);
        assert_eq!(work.join_or_start(async { 3 }).await, 3);
    }
}
