//! A blocking future, on which a thread of the engine waits for the client's I/O thread.
//!
//! The I/O thread enforces each operation's timeout. The caller has a deadline of its own, a little
//! later, because the I/O thread may be stuck on a lock of the host program.

use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::time::{Duration, Instant};

use crate::client::EmbeddedClientState;
use crate::{CheckoutTicket, ProcessLocal, SdkError, checkouts};

/// How much longer than an operation's timeout the caller waits. Even on a busy machine, the I/O
/// thread's own error, which names the cause, arrives within this time.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

pub(crate) type ResultSender<T> = SyncSender<Result<T, SdkError>>;

/// A result that the I/O thread will deliver. Dropping that of a checkout cancels the checkout.
#[derive(Debug)]
#[must_use]
pub struct PendingResult<T> {
    receiver: Receiver<Result<T, SdkError>>,
    /// `None` if the timeout is too long for the clock.
    deadline: Option<Instant>,
    /// The checkout to cancel, until its result has arrived.
    checkout: Option<(ProcessLocal<Arc<EmbeddedClientState>>, CheckoutTicket)>,
}

impl<T> PendingResult<T> {
    /// Blocks until the operation has completed.
    ///
    /// # Errors
    /// The operation's own error, or [`SdkError::Closed`] if the I/O thread has stopped.
    pub fn wait(mut self) -> Result<T, SdkError> {
        loop {
            if let Some(result) = self.wait_for(Duration::MAX) {
                return result;
            }
        }
    }

    /// Like [`Self::wait`], but returns `None` if there is no result within `timeout`.
    pub fn wait_for(&mut self, timeout: Duration) -> Option<Result<T, SdkError>> {
        let time_left = self
            .deadline
            .map_or(Duration::MAX, |deadline| deadline.saturating_duration_since(Instant::now()));
        match self.receiver.recv_timeout(timeout.min(time_left)) {
            Ok(result) => {
                self.checkout = None;
                Some(result)
            }
            Err(RecvTimeoutError::Timeout) if timeout < time_left => None,
            Err(RecvTimeoutError::Timeout) => Some(Err(stuck_thread_error())),
            Err(RecvTimeoutError::Disconnected) => Some(Err(SdkError::Closed)),
        }
    }

    /// For an operation that takes at most `timeout`.
    pub(crate) fn channel(timeout: Duration) -> (ResultSender<T>, Self) {
        let (sender, receiver) = mpsc::sync_channel(1);
        let deadline = Instant::now().checked_add(timeout.saturating_add(GRACE_PERIOD));
        (sender, Self { receiver, deadline, checkout: None })
    }

    pub(crate) fn ready(value: T) -> Self {
        let (sender, pending) = Self::channel(Duration::ZERO);
        let _ = sender.send(Ok(value));
        pending
    }

    pub(crate) fn canceling_on_drop(
        mut self,
        client: Arc<EmbeddedClientState>,
        ticket: CheckoutTicket,
    ) -> Self {
        self.checkout = Some((ProcessLocal::new(client), ticket));
        self
    }
}

impl<T> Drop for PendingResult<T> {
    fn drop(&mut self) {
        if let Some((client, ticket)) = &self.checkout
            && let Ok(client) = client.get()
        {
            checkouts::cancel(client, *ticket);
        }
    }
}

pub(crate) fn stuck_thread_error() -> SdkError {
    let text = "the client's thread has not answered in time: check whether the process was paused \
                or is overloaded";
    SdkError::Unavailable(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caller_stops_waiting_for_a_thread_that_is_stuck() {
        let (_sender, mut pending) = PendingResult::<()>::channel(Duration::ZERO);
        assert_eq!(pending.wait_for(Duration::ZERO), None);
        assert_eq!(pending.wait(), Err(stuck_thread_error()));
    }
}
