//! A checkout whose caller waits for the answer. If the caller stops waiting, the checkout is
//! canceled.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{mpsc, oneshot};

use crate::error::CheckoutError;
use crate::guard::{Guard, Release};
use crate::state_machine::CheckoutKey;

/// The values of the shared state other than the key of a session.
const NOT_STARTED: u64 = 0;
const ABANDONED: u64 = u64::MAX;

/// The caller's side. Dropping it cancels the checkout, unless the answer has arrived.
pub(crate) struct PendingCheckout<'a> {
    answer: oneshot::Receiver<Result<Guard, CheckoutError>>,
    state: Arc<AtomicU64>,
    releases: &'a mpsc::UnboundedSender<Release>,
}

/// The side of the client's task.
#[derive(Debug)]
pub(crate) struct CheckoutReply {
    answer: oneshot::Sender<Result<Guard, CheckoutError>>,
    state: Arc<AtomicU64>,
}

impl<'a> PendingCheckout<'a> {
    pub(crate) fn new(releases: &'a mpsc::UnboundedSender<Release>) -> (Self, CheckoutReply) {
        let (sender, receiver) = oneshot::channel();
        let state = Arc::new(AtomicU64::new(NOT_STARTED));
        let reply = CheckoutReply { answer: sender, state: Arc::clone(&state) };
        (Self { answer: receiver, state, releases }, reply)
    }

    pub(crate) async fn wait(mut self) -> Result<Guard, CheckoutError> {
        let answer = (&mut self.answer).await;
        // Nothing is left to cancel.
        self.state.store(NOT_STARTED, Ordering::SeqCst);
        answer.unwrap_or(Err(CheckoutError::Stopped))
    }
}

impl Drop for PendingCheckout<'_> {
    fn drop(&mut self) {
        let key = self.state.swap(ABANDONED, Ordering::SeqCst);
        if key != NOT_STARTED {
            // An error means that the client's task has ended, and with it the checkout.
            let _ = self.releases.send(Release::Canceled(key));
        }
    }
}

impl CheckoutReply {
    pub(crate) fn is_abandoned(&self) -> bool {
        self.state.load(Ordering::SeqCst) == ABANDONED
    }

    /// Tells the caller which session to cancel. Returns `false` if the caller is gone already, so
    /// that the task must cancel it.
    pub(crate) fn set_key(&self, key: CheckoutKey) -> bool {
        self.state.swap(key, Ordering::SeqCst) != ABANDONED
    }

    /// If the caller is gone, the guard is dropped, which checks it in.
    pub(crate) fn send(self, answer: Result<Guard, CheckoutError>) {
        let _ = self.answer.send(answer);
    }
}
