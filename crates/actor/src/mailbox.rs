//! Bounded mailboxes. An *ask* is a request whose sender waits for the answer.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use metrics::{Gauge, Histogram};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// Makes the mailbox of the actor `name` with `capacity` places; the name labels its metrics.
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

/// Where an actor's requests are put; cheap to clone.
#[derive(Debug)]
pub struct Mailbox<R> {
    sender: mpsc::Sender<Envelope<R>>,
    shared: Arc<MailboxShared>,
}

/// Where an actor takes its requests from.
#[derive(Debug)]
pub struct Inbox<R> {
    receiver: mpsc::Receiver<Envelope<R>>,
    shared: Arc<MailboxShared>,
    wait_duration: Histogram,
    handle_duration: Histogram,
    /// Set while the actor handles a request that is timed.
    handling_since: Option<Instant>,
}

/// Takes an actor's answer to one ask. If the actor drops its `ReplyTo` without an answer, the
/// asker gets `Stopped`.
#[derive(Debug)]
pub struct ReplyTo<A>(oneshot::Sender<A>);

/// Why a request was not accepted, or why an ask has no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AskError {
    /// The actor never saw the request.
    #[error("{actor} is overloaded: all {capacity} places of its mailbox are taken; retry later")]
    Overloaded { actor: &'static str, capacity: usize },
    /// The actor may or may not have acted on the request.
    #[error("{actor} has stopped")]
    Stopped { actor: &'static str },
    /// The actor may still act on the request.
    #[error("{actor} did not answer within {deadline_ms} ms")]
    TimedOut { actor: &'static str, deadline_ms: u128 },
}

/// Only one request in 64 is timed. To time a request takes two clock reads and two histogram
/// records, which is about a quarter of what an ask costs. One in 64 adds less than a hundredth.
const TIMING_SAMPLE_INTERVAL: u32 = 64;

#[derive(Debug)]
struct MailboxShared {
    name: &'static str,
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
    /// Puts a request into the mailbox, or refuses it at once.
    ///
    /// # Errors
    /// `Overloaded` when no place is free, `Stopped` when the actor is gone.
    pub fn try_send(&self, request: R) -> Result<(), AskError> {
        let actor = self.shared.name;
        let place = self.sender.try_reserve().map_err(|error| match error {
            mpsc::error::TrySendError::Full(()) => {
                AskError::Overloaded { actor, capacity: self.sender.max_capacity() }
            }
            mpsc::error::TrySendError::Closed(()) => AskError::Stopped { actor },
        })?;
        let number = self.shared.sent_count.fetch_add(1, Ordering::Relaxed);
        let sent_at = number.is_multiple_of(TIMING_SAMPLE_INTERVAL).then(Instant::now);
        // Increment before the send, so that the receiver's decrement never comes first.
        self.shared.depth.increment(1.0);
        place.send(Envelope { request, sent_at });
        Ok(())
    }

    /// Calls `request` with a new [`ReplyTo`], sends the result, and waits for the answer.
    ///
    /// # Errors
    /// Each of [`AskError`]; none takes longer than `deadline`.
    pub async fn ask<A>(
        &self,
        deadline: Duration,
        request: impl FnOnce(ReplyTo<A>) -> R,
    ) -> Result<A, AskError> {
        self.ask_with_hook(deadline, request, || ()).await
    }

    /// Like [`Mailbox::ask`], and calls `sent` as soon as the request is in the mailbox.
    ///
    /// # Errors
    /// Like [`Mailbox::ask`].
    pub async fn ask_with_hook<A>(
        &self,
        deadline: Duration,
        request: impl FnOnce(ReplyTo<A>) -> R,
        sent: impl FnOnce(),
    ) -> Result<A, AskError> {
        let actor = self.shared.name;
        let (reply, mut answer) = oneshot::channel();
        self.try_send(request(ReplyTo(reply)))?;
        sent();
        match answer.try_recv() {
            Ok(answer) => return Ok(answer),
            Err(oneshot::error::TryRecvError::Closed) => return Err(AskError::Stopped { actor }),
            Err(oneshot::error::TryRecvError::Empty) => {}
        }
        match tokio::time::timeout(deadline, answer).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(_dropped)) => Err(AskError::Stopped { actor }),
            Err(_elapsed) => Err(AskError::TimedOut { actor, deadline_ms: deadline.as_millis() }),
        }
    }

    /// Whether no request waits.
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
    /// The request counts as being handled until the next request is taken, or until
    /// [`Inbox::finish_handling`] is called.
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

    /// Refuses further requests. The requests that already wait can still be taken.
    pub fn close(&mut self) {
        self.receiver.close();
    }

    /// Ends the time that counts as handling the last request.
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
        // Take out the requests that still wait, so that the metric of the depth falls to 0.
        while self.try_next().is_some() {}
    }
}

impl<A> ReplyTo<A> {
    /// Sends the answer. If the asker no longer waits, nothing happens.
    pub fn send(self, answer: A) {
        let _ = self.try_send(answer);
    }

    /// Sends the answer, for actors that must know whether it arrives.
    ///
    /// # Errors
    /// The asker no longer waits. The error contains the answer.
    pub fn try_send(self, answer: A) -> Result<(), A> {
        self.0.send(answer)
    }

    /// Whether the asker has given up, so that the actor can skip the work.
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
    async fn an_ask_gets_its_answer() {
        let (mailbox, mut inbox) = mailbox("doubler", 4);
        tokio::spawn(async move {
            while let Some(Request::Double(number, reply)) = inbox.next().await {
                reply.send(number * 2);
            }
        });
        assert_eq!(mailbox.ask(DEADLINE, |reply| Request::Double(21, reply)).await, Ok(42));
    }

    #[tokio::test(start_paused = true)]
    async fn overload_is_refused_at_once() {
        let (mailbox, mut inbox) = mailbox("slow", 2);
        assert_eq!(mailbox.try_send(1), Ok(()));
        assert_eq!(mailbox.try_send(2), Ok(()));
        let refused = AskError::Overloaded { actor: "slow", capacity: 2 };
        assert_eq!(mailbox.try_send(3), Err(refused));
        assert_eq!(inbox.next().await, Some(1));
        assert_eq!(mailbox.try_send(4), Ok(()));
        assert_eq!(
            (inbox.try_next(), inbox.try_next(), inbox.try_next()),
            (Some(2), Some(4), None)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn an_ask_after_stop_says_stopped() {
        let (mailbox, inbox) = mailbox("gone", 1);
        drop(inbox);
        let answer = mailbox.ask(DEADLINE, |reply| Request::Double(1, reply)).await;
        assert_eq!(answer, Err(AskError::Stopped { actor: "gone" }));
        mailbox.stopped().await;
    }

    #[tokio::test(start_paused = true)]
    async fn an_ask_that_waits_while_the_actor_stops_says_stopped() {
        let (mailbox, inbox) = mailbox("stopping", 1);
        let ask = mailbox.ask(DEADLINE, |reply| Request::Double(1, reply));
        let (answer, ()) = tokio::join!(ask, async { drop(inbox) });
        assert_eq!(answer, Err(AskError::Stopped { actor: "stopping" }));
    }

    #[tokio::test(start_paused = true)]
    async fn after_its_deadline_an_ask_counts_as_abandoned() {
        let (mailbox, mut inbox) = mailbox("deaf", 1);
        let began = Instant::now();
        let answer = mailbox.ask(DEADLINE, |reply| Request::Double(1, reply)).await;
        assert_eq!(answer, Err(AskError::TimedOut { actor: "deaf", deadline_ms: 1_000 }));
        assert_eq!(began.elapsed(), DEADLINE);
        let Some(Request::Double(_, reply)) = inbox.next().await else { panic!("no request") };
        assert!(reply.is_abandoned());
    }
}
