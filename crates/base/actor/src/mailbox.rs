//! An actor's bounded request queue: a tokio `mpsc` channel with load shedding and metrics.
//!
//! Other tasks send through a [`Mailbox`], and the actor receives from its [`Inbox`]. If the queue
//! is full, a request is rejected at once. An *ask* is a request that carries a [`ReplyTo`], and
//! whose sender waits for the response, with a timeout.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use metrics::{Gauge, Histogram};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// Creates a queue for up to `capacity` requests. `name`, the actor's name, labels the metrics.
///
/// # Panics
/// If `capacity` is 0.
#[must_use]
pub fn mailbox<R>(name: &'static str, capacity: usize) -> (Mailbox<R>, Inbox<R>) {
    let (sender, receiver) = mpsc::channel(capacity);
    let depth = metrics::gauge!("leasehold_actor_mailbox_depth", "actor" => name);
    depth.set(0.0);
    let shared = Arc::new(MailboxShared { name, sent_count: AtomicU32::new(0), depth });
    let inbox = Inbox {
        receiver,
        shared: Arc::clone(&shared),
        wait_duration: metrics::histogram!("leasehold_actor_wait_duration_seconds", "actor" => name),
        handle_duration: metrics::histogram!("leasehold_actor_handle_duration_seconds", "actor" => name),
        handling_since: None,
    };
    (Mailbox { sender, shared }, inbox)
}

/// The sending end of an actor's queue; cheap to clone.
#[derive(Debug)]
pub struct Mailbox<R> {
    sender: mpsc::Sender<Envelope<R>>,
    shared: Arc<MailboxShared>,
}

/// The receiving end of an actor's queue.
#[derive(Debug)]
pub struct Inbox<R> {
    receiver: mpsc::Receiver<Envelope<R>>,
    shared: Arc<MailboxShared>,
    wait_duration: Histogram,
    handle_duration: Histogram,
    /// Set while the actor handles a request that is timed.
    handling_since: Option<Instant>,
}

/// The channel for an actor's response to one ask. If the actor drops it without a response, the
/// sender of the ask gets `Stopped`.
#[derive(Debug)]
pub struct ReplyTo<A>(oneshot::Sender<A>);

/// Why a request was not accepted, or why an ask got no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AskError {
    /// The actor never saw the request.
    #[error("{actor} is overloaded: all {capacity} places of its mailbox are taken; retry later")]
    Overloaded { actor: &'static str, capacity: usize },
    /// The actor may or may not have acted on the request.
    #[error("{actor} has stopped")]
    Stopped { actor: &'static str },
    /// The actor may still act on the request. `deadline_ms` is how long the sender waited.
    #[error("{actor} did not answer within {deadline_ms} ms")]
    TimedOut { actor: &'static str, deadline_ms: u128 },
}

/// Only one request in 64 is timed. Timing takes two clock reads and two histogram records, which
/// is about 25% of the cost of an ask. Sampling brings that overhead below 1%.
const TIMING_SAMPLE_INTERVAL: u32 = 64;

#[derive(Debug)]
struct MailboxShared {
    name: &'static str,
    /// Counts accepted requests, to choose those that are timed.
    sent_count: AtomicU32,
    depth: Gauge,
}

#[derive(Debug)]
struct Envelope<R> {
    request: R,
    /// `None` if this request is not timed: see [`TIMING_SAMPLE_INTERVAL`].
    sent_at: Option<Instant>,
}

impl<R> Mailbox<R> {
    /// Puts a request into the mailbox, or rejects it at once.
    ///
    /// # Errors
    /// `Overloaded` if the mailbox is full, `Stopped` if the actor is gone.
    pub fn try_send(&self, request: R) -> Result<(), AskError> {
        let actor = self.shared.name;
        let permit = self.sender.try_reserve().map_err(|error| match error {
            mpsc::error::TrySendError::Full(()) => {
                AskError::Overloaded { actor, capacity: self.sender.max_capacity() }
            }
            mpsc::error::TrySendError::Closed(()) => AskError::Stopped { actor },
        })?;
        let request_number = self.shared.sent_count.fetch_add(1, Ordering::Relaxed);
        let sent_at = request_number.is_multiple_of(TIMING_SAMPLE_INTERVAL).then(Instant::now);
        // Increment before the send, so that the receiver's decrement never comes first.
        self.shared.depth.increment(1.0);
        permit.send(Envelope { request, sent_at });
        Ok(())
    }

    /// Builds a request around a new [`ReplyTo`], sends it, and waits for the response.
    ///
    /// # Errors
    /// Any [`AskError`], at the latest after `timeout`.
    pub async fn ask<A>(
        &self,
        timeout: Duration,
        make_request: impl FnOnce(ReplyTo<A>) -> R,
    ) -> Result<A, AskError> {
        self.ask_with_hook(timeout, make_request, || ()).await
    }

    /// Like [`Mailbox::ask`], and calls `on_sent` as soon as the request is in the mailbox. With a
    /// [`CombiningLock`](crate::CombiningLock), the hook can handle the request on this thread.
    ///
    /// # Errors
    /// Like [`Mailbox::ask`].
    pub async fn ask_with_hook<A>(
        &self,
        timeout: Duration,
        make_request: impl FnOnce(ReplyTo<A>) -> R,
        on_sent: impl FnOnce(),
    ) -> Result<A, AskError> {
        let actor = self.shared.name;
        let (reply, mut receiver) = oneshot::channel();
        self.try_send(make_request(ReplyTo(reply)))?;
        on_sent();
        // If the hook has handled the request, the response is here already and no timer is needed.
        match receiver.try_recv() {
            Ok(response) => return Ok(response),
            Err(oneshot::error::TryRecvError::Closed) => return Err(AskError::Stopped { actor }),
            Err(oneshot::error::TryRecvError::Empty) => {}
        }
        match tokio::time::timeout(timeout, receiver).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(_dropped)) => Err(AskError::Stopped { actor }),
            Err(_elapsed) => Err(AskError::TimedOut { actor, deadline_ms: timeout.as_millis() }),
        }
    }

    /// Whether no request is queued.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.sender.capacity() == self.sender.max_capacity()
    }

    /// Completes when the actor takes no more requests.
    pub async fn stopped(&self) {
        self.sender.closed().await;
    }
}

impl<R> Clone for Mailbox<R> {
    fn clone(&self) -> Self {
        Self { sender: self.sender.clone(), shared: Arc::clone(&self.shared) }
    }
}

impl<R> Inbox<R> {
    /// Waits for the next request. Safe to cancel in a `select!`. `None`: no request is left, and
    /// none can come, because every [`Mailbox`] is gone or the inbox was closed.
    ///
    /// For the metrics, the handling of this request lasts until the actor asks for the next one,
    /// or calls [`Inbox::finish_handling`].
    pub async fn next(&mut self) -> Option<R> {
        self.finish_handling();
        let envelope = self.receiver.recv().await?;
        Some(self.take_request(envelope))
    }

    /// The next request, if one is waiting. This is for actors that work in batches.
    pub fn try_next(&mut self) -> Option<R> {
        self.finish_handling();
        let envelope = self.receiver.try_recv().ok()?;
        Some(self.take_request(envelope))
    }

    /// Rejects further requests. The requests that are already queued can still be taken.
    pub fn close(&mut self) {
        self.receiver.close();
    }

    /// Records how long the last request took to handle, if that request is timed.
    pub fn finish_handling(&mut self) {
        if let Some(since) = self.handling_since.take() {
            self.handle_duration.record(since.elapsed());
        }
    }

    fn take_request(&mut self, envelope: Envelope<R>) -> R {
        self.shared.depth.decrement(1.0);
        if let Some(sent_at) = envelope.sent_at {
            let now = Instant::now();
            self.wait_duration.record(now - sent_at);
            self.handling_since = Some(now);
        }
        envelope.request
    }
}

impl<R> Drop for Inbox<R> {
    fn drop(&mut self) {
        self.receiver.close();
        // Drain the queue, so that the depth gauge falls to 0.
        while self.try_next().is_some() {}
    }
}

impl<A> ReplyTo<A> {
    /// Sends the response. If the requester has stopped waiting, nothing happens.
    pub fn send(self, response: A) {
        let _ = self.try_send(response);
    }

    /// Sends the response, for actors that must know whether it is delivered.
    ///
    /// # Errors
    /// The requester has stopped waiting. The error contains the response.
    pub fn try_send(self, response: A) -> Result<(), A> {
        self.0.send(response)
    }

    /// Whether the requester has given up, so that the actor can skip the work.
    #[must_use]
    pub fn is_abandoned(&self) -> bool {
        self.0.is_closed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    enum Request {
        Double(u32, ReplyTo<u32>),
    }

    const DEADLINE: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn an_ask_gets_its_response() {
        let (mailbox, mut inbox) = mailbox("doubler", 4);
        tokio::spawn(async move {
            while let Some(Request::Double(number, reply)) = inbox.next().await {
                reply.send(number * 2);
            }
        });
        assert_eq!(mailbox.ask(DEADLINE, |reply| Request::Double(21, reply)).await, Ok(42));
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_mailbox_rejects_at_once() {
        let (mailbox, mut inbox) = mailbox("slow", 2);
        assert_eq!(mailbox.try_send(1), Ok(()));
        assert_eq!(mailbox.try_send(2), Ok(()));
        let overloaded = AskError::Overloaded { actor: "slow", capacity: 2 };
        assert_eq!(mailbox.try_send(3), Err(overloaded));
        assert_eq!(inbox.next().await, Some(1));
        assert_eq!(mailbox.try_send(4), Ok(()));
        assert_eq!(
            (inbox.try_next(), inbox.try_next(), inbox.try_next()),
            (Some(2), Some(4), None)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn an_ask_to_a_stopped_actor_returns_stopped() {
        let (mailbox, inbox) = mailbox("gone", 1);
        drop(inbox);
        let response = mailbox.ask(DEADLINE, |reply| Request::Double(1, reply)).await;
        assert_eq!(response, Err(AskError::Stopped { actor: "gone" }));
        mailbox.stopped().await;
    }

    #[tokio::test(start_paused = true)]
    async fn an_ask_in_flight_returns_stopped_when_the_actor_stops() {
        let (mailbox, inbox) = mailbox("stopping", 1);
        let ask = mailbox.ask(DEADLINE, |reply| Request::Double(1, reply));
        let (response, ()) = tokio::join!(ask, async { drop(inbox) });
        assert_eq!(response, Err(AskError::Stopped { actor: "stopping" }));
    }

    #[tokio::test(start_paused = true)]
    async fn after_its_deadline_an_ask_counts_as_abandoned() {
        let (mailbox, mut inbox) = mailbox("deaf", 1);
        let started_at = Instant::now();
        let response = mailbox.ask(DEADLINE, |reply| Request::Double(1, reply)).await;
        assert_eq!(response, Err(AskError::TimedOut { actor: "deaf", deadline_ms: 1_000 }));
        assert_eq!(started_at.elapsed(), DEADLINE);
        let Some(Request::Double(_, reply)) = inbox.next().await else { panic!("no request") };
        assert!(reply.is_abandoned());
    }
}
