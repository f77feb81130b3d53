//! The one queue from the engine's threads to the client's task, and the ways back for the result of a
//! checkout.
//!
//! Messages keep their order. So a cancellation always finds its checkout, and a flush covers each guard
//! that was dropped before it. The queue is unbounded, because a guard sends from `drop`, which can't wait.
//! But each guard sends only once, and checkouts have a limit.

use std::fmt::Debug;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{mpsc, oneshot};

use crate::backlog::SaveJob;
use crate::check::CheckPlan;
use crate::client::ClientStatus;
use crate::error::{CheckinError, CheckoutError};
use crate::guard::Guard;
use crate::site_check::SitePlan;
use crate::state::ClientState;
use crate::state_machine::{CheckoutKey, CheckoutTerms, MAX_PENDING_CHECKOUTS};

/// Identifies a checkout until it has its result. It is never 0.
pub type CheckoutTicket = u64;
pub type CheckoutResult = Result<Guard, CheckoutError>;

/// Gets the results of [`crate::Client::submit`], on the client's task.
pub trait ResultSink: Debug + Send + Sync {
    /// Takes all results that are ready, so that a thread is woken once for them.
    fn deliver(self: Arc<Self>, results: &mut Vec<(CheckoutTicket, CheckoutResult)>);
}

#[derive(Debug)]
pub(crate) enum ClientRequest {
    Checkout {
        ticket: CheckoutTicket,
        terms: CheckoutTerms,
        recipient: Recipient,
    },
    Cancel(CheckoutTicket),
    /// A guard was checked in, or dropped. Then it has no `reply`.
    Release {
        key: CheckoutKey,
        reply: Option<oneshot::Sender<Result<(), CheckinError>>>,
    },
    SetSink(Arc<dyn ResultSink>),
    PlanCheck {
        reply: oneshot::Sender<CheckPlan>,
    },
    PlanSiteCheck {
        reply: oneshot::Sender<SitePlan>,
    },
    SetStateDir(PathBuf),
    Flush {
        reply: oneshot::Sender<FlushOutcome>,
    },
    /// Numbers the work that no node has confirmed.
    PlanSave {
        reply: oneshot::Sender<SaveJob>,
    },
    State {
        reply: oneshot::Sender<ClientState>,
    },
    Status {
        reply: oneshot::Sender<ClientStatus>,
    },
    /// All clones of the client are gone.
    Close,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum FlushOutcome {
    Confirmed,
    /// A node has rejected some usage since the last flush.
    Refused,
    GivenUp,
}

/// Where the result of a checkout goes.
#[derive(Debug)]
pub(crate) enum Recipient {
    Future(oneshot::Sender<CheckoutResult>),
    Sink,
}

/// The side that all clones of a client share.
#[derive(Debug)]
pub(crate) struct Mailbox {
    sender: mpsc::UnboundedSender<ClientRequest>,
    last_ticket: AtomicU64,
    /// How many tickets have left the queue, or never entered it.
    taken_tickets: Arc<AtomicU64>,
}

/// The side of the client's task.
pub(crate) struct Inbox {
    receiver: mpsc::UnboundedReceiver<ClientRequest>,
    /// Each guard gets a clone.
    pub(crate) sender: mpsc::UnboundedSender<ClientRequest>,
    taken_tickets: Arc<AtomicU64>,
}

/// Cancels a checkout when its future is dropped.
struct CancelOnDrop<'a> {
    mailbox: &'a Mailbox,
    ticket: Option<CheckoutTicket>,
}

pub(crate) fn mailbox() -> (Mailbox, Inbox) {
    let (sender, receiver) = mpsc::unbounded_channel();
    let taken_tickets = Arc::<AtomicU64>::default();
    let inbox =
        Inbox { receiver, sender: sender.clone(), taken_tickets: Arc::clone(&taken_tickets) };
    (Mailbox { sender, last_ticket: AtomicU64::new(0), taken_tickets }, inbox)
}

impl Mailbox {
    /// If the task has ended, the request is dropped, and with it any channel for its reply.
    pub(crate) fn send(&self, request: ClientRequest) {
        let _ = self.sender.send(request);
    }

    /// Sends a request, and waits for its reply. `None` if the task has ended.
    pub(crate) async fn ask<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> ClientRequest,
    ) -> Option<T> {
        let (reply, answer) = oneshot::channel();
        self.send(request(reply));
        answer.await.ok()
    }

    pub(crate) async fn checkout(&self, terms: CheckoutTerms) -> CheckoutResult {
        let (reply, result) = oneshot::channel();
        let ticket = self.submit(terms, Recipient::Future(reply))?;
        let mut cancel = CancelOnDrop { mailbox: self, ticket: Some(ticket) };
        let result = result.await;
        cancel.ticket = None;
        result.unwrap_or(Err(CheckoutError::Stopped))
    }

    /// The task needs a microsecond for each checkout, so the queue fills only if it is stalled.
    pub(crate) fn submit(
        &self,
        terms: CheckoutTerms,
        recipient: Recipient,
    ) -> Result<CheckoutTicket, CheckoutError> {
        let ticket = self.last_ticket.fetch_add(1, Ordering::Relaxed) + 1;
        let queued = ticket.saturating_sub(self.taken_tickets.load(Ordering::Relaxed));
        let error = if queued > MAX_PENDING_CHECKOUTS as u64 {
            CheckoutError::Overloaded { most: MAX_PENDING_CHECKOUTS }
        } else if self.sender.send(ClientRequest::Checkout { ticket, terms, recipient }).is_err() {
            CheckoutError::Stopped
        } else {
            return Ok(ticket);
        };
        self.taken_tickets.fetch_add(1, Ordering::Relaxed);
        Err(error)
    }
}

impl Drop for Mailbox {
    fn drop(&mut self) {
        self.send(ClientRequest::Close);
    }
}

impl Inbox {
    pub(crate) async fn next(&mut self) -> Option<ClientRequest> {
        self.receiver.recv().await.inspect(|request| self.count(request))
    }

    pub(crate) fn try_next(&mut self) -> Option<ClientRequest> {
        self.receiver.try_recv().ok().inspect(|request| self.count(request))
    }

    pub(crate) fn len(&self) -> usize {
        self.receiver.len()
    }

    fn count(&self, request: &ClientRequest) {
        if matches!(request, ClientRequest::Checkout { .. }) {
            self.taken_tickets.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket {
            self.mailbox.send(ClientRequest::Cancel(ticket));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stalled_task_gets_a_limited_number_of_checkouts_and_more_once_it_runs() {
        let (mailbox, mut inbox) = mailbox();
        let submit = || mailbox.submit(CheckoutTerms::default(), Recipient::Sink).is_ok();
        let accepted = || (0..2 * MAX_PENDING_CHECKOUTS).filter(|_| submit()).count();
        assert_eq!(accepted(), MAX_PENDING_CHECKOUTS);
        inbox.try_next().unwrap();
        assert_eq!(accepted(), 1);
    }
}
