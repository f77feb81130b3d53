//! A client with a thread of its own. Any thread may call it.

use std::collections::HashMap;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use leasehold_client::{CheckoutOptions, Client, ClientStatus, Guard};
use leasehold_clock::Clock;
use leasehold_types::limits::{FEATURES_PER_CHECKOUT_MAX, WAIT_MS_MAX};
use leasehold_types::names::FeatureId;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    ClientEvent, ClientSettings, EventQueue, License, ProcessLocal, SdkError, Severity, locked,
    log, spawn_without_signals,
};

/// How long a client that is dropped without `close` waits for the nodes.
const DROP_CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long `close` waits for checkouts that are under way, to check them in. Nodes answer within this
/// time unless the checkout waits in their queue.
const CHECKOUT_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
const CHECKOUT_DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Names a checkout that was started. It is never 0.
pub type CheckoutTicket = u64;

#[derive(Debug)]
pub struct EmbeddedClient(ProcessLocal<Arc<EmbeddedClientState>>);

/// An answer that the client's thread will give.
#[derive(Debug)]
#[must_use]
pub struct PendingResult<T>(Receiver<Result<T, SdkError>>);

#[derive(Debug)]
pub(crate) struct EmbeddedClientState {
    /// `None` when the client is closed.
    open: Mutex<Option<OpenClient>>,
    /// Held while the client is being closed, so that a second `close` waits for the first one.
    thread: Mutex<Option<IoThread>>,
    pub(crate) events: Arc<EventQueue>,
    build_date: Option<String>,
}

#[derive(Debug)]
pub(crate) struct OpenClient {
    client: Client,
    runtime: Handle,
    pub(crate) guards: HashMap<u64, Guard>,
    /// Where the answer of each checkout goes. `None`: to the events.
    pending_checkouts: HashMap<CheckoutTicket, Option<CheckoutResultSender>>,
    last_ticket: CheckoutTicket,
}

type CheckoutResultSender = SyncSender<Result<License, SdkError>>;

#[derive(Debug)]
struct IoThread {
    handle: JoinHandle<()>,
    /// The thread ends when this is dropped.
    stop: oneshot::Sender<()>,
}

impl EmbeddedClient {
    /// Starts the client's thread. The client connects to a node with its first checkout.
    ///
    /// # Errors
    /// A setting is wrong, or a TLS file can't be used.
    pub fn open(settings: &ClientSettings) -> Result<Self, SdkError> {
        let config = settings.config()?;
        let events = Arc::new(EventQueue::new()?);
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let client = {
            let _entered = runtime.enter();
            Client::connect_with(&config, Clock::Steady, Some(Arc::clone(&events) as _))
                .map_err(|error| SdkError::Invalid(error.to_string()))?
        };
        let (guards, asking) = Default::default();
        let open = OpenClient {
            client,
            runtime: runtime.handle().clone(),
            guards,
            pending_checkouts: asking,
            last_ticket: 0,
        };
        let ((stop, stopped), log_to) = (oneshot::channel(), Arc::clone(&events));
        let handle = spawn_without_signals("lh-io", move || {
            log::redirect_to(log_to);
            let _ = runtime.block_on(stopped);
        })?;
        Ok(Self(ProcessLocal::new(Arc::new(EmbeddedClientState {
            open: Mutex::new(Some(open)),
            thread: Mutex::new(Some(IoThread { handle, stop })),
            events,
            build_date: settings.build_date.clone(),
        }))))
    }

    /// # Errors
    /// The process was forked.
    pub fn events(&self) -> Result<&EventQueue, SdkError> {
        Ok(&self.0.get()?.events)
    }

    /// Checks out all of the units, or none. If the answer is dropped, the license is checked in.
    ///
    /// # Errors
    /// The request is outside its limits, or the client is closed.
    pub fn checkout(
        &self,
        lines: &[(&str, u64)],
        wait_ms: u64,
    ) -> Result<PendingResult<License>, SdkError> {
        let (answer, answered) = mpsc::sync_channel(1);
        self.submit_checkout(lines, wait_ms, Some(answer))?;
        Ok(PendingResult(answered))
    }

    /// Like [`Self::checkout`], but the answer is an event.
    ///
    /// # Errors
    /// Like [`Self::checkout`]. Then no event follows.
    pub fn start_checkout(
        &self,
        lines: &[(&str, u64)],
        wait_ms: u64,
    ) -> Result<CheckoutTicket, SdkError> {
        self.submit_checkout(lines, wait_ms, None)
    }

    /// Answers a started checkout with [`SdkError::Canceled`], unless it has its answer already. If a node
    /// still grants it, the client checks it in at once.
    pub fn cancel(&self, ticket: CheckoutTicket) {
        if let Ok(shared) = self.0.get() {
            shared.complete_checkout(ticket, Err(SdkError::Canceled));
        }
    }

    /// # Errors
    /// The client is closed.
    pub fn status(&self) -> Result<ClientStatus, SdkError> {
        let pending = self.0.get()?.with_open(|open| {
            let client = open.client.clone();
            open.spawn_with_timeout(Duration::MAX, "the status", async move {
                Ok(client.status().await)
            })
        });
        pending?.wait()
    }

    /// Reports all work now. The answer says whether nodes have confirmed that, and all check-ins,
    /// within `timeout`.
    ///
    /// # Errors
    /// The client is closed.
    pub fn flush(&self, timeout: Duration) -> Result<PendingResult<()>, SdkError> {
        self.0.get()?.with_open(|open| {
            open.spawn_with_timeout(timeout, FLUSH_DESCRIPTION, flush(open.client.clone()))
        })
    }

    /// Checks all licenses in, reports all work, and ends the client's thread. A second call does nothing.
    ///
    /// # Errors
    /// Nodes have not confirmed all of that within `timeout`. The client is closed anyway.
    pub fn close(&self, timeout: Duration) -> Result<(), SdkError> {
        let shared = self.0.get()?;
        let mut thread = locked(&shared.thread);
        let open = locked(&shared.open).take();
        let Some((mut open, IoThread { handle, stop })) = open.zip(thread.take()) else {
            return Ok(());
        };
        open.guards.clear();
        for (ticket, to) in open.pending_checkouts.drain() {
            shared.deliver(ticket, to, Err(SdkError::Closed));
        }
        let flushed = open
            .spawn_with_timeout(timeout, FLUSH_DESCRIPTION, drain_and_flush(open.client.clone()))
            .wait();
        drop(stop);
        let _ = handle.join();
        if let Err(error) = &flushed {
            shared.events.log(Severity::Error, format!("the client is closed, but {error}"));
        }
        shared.events.close();
        flushed
    }

    fn submit_checkout(
        &self,
        lines: &[(&str, u64)],
        wait_ms: u64,
        to: Option<CheckoutResultSender>,
    ) -> Result<CheckoutTicket, SdkError> {
        let shared = self.0.get()?;
        check_limits(lines, wait_ms)?;
        let lines: Vec<(String, u64)> =
            lines.iter().map(|(it, units)| ((*it).to_owned(), *units)).collect();
        let options = CheckoutOptions { wait_ms, build_date: shared.build_date.clone() };
        shared.with_open(|open| {
            open.last_ticket += 1;
            let (ticket, client, shared) =
                (open.last_ticket, open.client.clone(), Arc::clone(shared));
            open.pending_checkouts.insert(ticket, to);
            open.runtime.spawn(async move {
                let lines: Vec<_> = lines.iter().map(|(it, units)| (it.as_str(), *units)).collect();
                shared.complete_checkout(
                    ticket,
                    client.checkout_with(&lines, options).await.map_err(SdkError::from),
                );
            });
            ticket
        })
    }
}

impl Drop for EmbeddedClient {
    fn drop(&mut self) {
        let _ = self.close(DROP_CLOSE_TIMEOUT);
        // A license in an event would keep the queue alive, and the queue the license.
        while let Ok(Ok(Some(_))) = self.events().map(|events| events.next(Duration::ZERO)) {}
    }
}

impl<T> PendingResult<T> {
    /// # Errors
    /// What the work has failed with.
    pub fn wait(self) -> Result<T, SdkError> {
        self.0.recv().unwrap_or(Err(SdkError::Closed))
    }

    /// Like [`Self::wait`]. `None`: there was no answer within this time.
    pub fn wait_for(&mut self, time: Duration) -> Option<Result<T, SdkError>> {
        match self.0.recv_timeout(time) {
            Ok(answer) => Some(answer),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => Some(Err(SdkError::Closed)),
        }
    }
}

impl EmbeddedClientState {
    /// `work` must not drop a [`License`], which takes the same lock.
    pub(crate) fn with_open<T>(
        &self,
        work: impl FnOnce(&mut OpenClient) -> T,
    ) -> Result<T, SdkError> {
        locked(&self.open).as_mut().map(work).ok_or(SdkError::Closed)
    }

    /// Gives a checkout its answer. If it has one already, the guard is dropped, which checks it in.
    fn complete_checkout(
        self: &Arc<Self>,
        ticket: CheckoutTicket,
        answer: Result<Guard, SdkError>,
    ) {
        // The answer is delivered under the lock, so that it comes before the end of the events.
        let undelivered = self.with_open(|open| {
            let to = open.pending_checkouts.remove(&ticket)?;
            let answer = answer.map(|guard| {
                let license = License::new(&guard, Arc::clone(self));
                open.guards.insert(guard.number(), guard);
                license
            });
            self.deliver(ticket, to, answer)
        });
        drop(undelivered);
    }

    /// Returns the license if its caller no longer waits.
    fn deliver(
        &self,
        ticket: CheckoutTicket,
        to: Option<CheckoutResultSender>,
        answer: Result<License, SdkError>,
    ) -> Option<License> {
        match to {
            Some(caller) => caller.send(answer).err()?.0.ok(),
            None => {
                self.events.push(ClientEvent::Answered { ticket, answer });
                None
            }
        }
    }
}

impl OpenClient {
    /// Runs work on the client's thread. `what` names it in the error after `limit`.
    pub(crate) fn spawn_with_timeout<T: Send + 'static>(
        &self,
        limit: Duration,
        what: &'static str,
        work: impl Future<Output = Result<T, SdkError>> + Send + 'static,
    ) -> PendingResult<T> {
        let (answer, answered) = mpsc::sync_channel(1);
        self.runtime.spawn(async move {
            let done = timeout(limit, work).await.unwrap_or_else(|_| {
                let text = format!("no node has confirmed {what} in {} ms", limit.as_millis());
                Err(SdkError::Unavailable(text))
            });
            let _ = answer.send(done);
        });
        PendingResult(answered)
    }
}

const FLUSH_DESCRIPTION: &str = "all check-ins and reports of work";

async fn flush(client: Client) -> Result<(), SdkError> {
    let text =
        "a report of work was refused, or not confirmed for 30 s: the vendor's bill may lack it";
    client.try_flush().await.then_some(()).ok_or_else(|| SdkError::Unavailable(text.to_owned()))
}

async fn drain_and_flush(client: Client) -> Result<(), SdkError> {
    let began = Instant::now();
    loop {
        let status = client.status().await;
        flush(client.clone()).await?;
        if status.asking + status.active == 0 || began.elapsed() >= CHECKOUT_DRAIN_TIMEOUT {
            return Ok(());
        }
        sleep(CHECKOUT_DRAIN_POLL_INTERVAL).await;
    }
}

/// A node would refuse these, too. But a request that is far too large gets no clear answer.
fn check_limits(lines: &[(&str, u64)], wait_ms: u64) -> Result<(), SdkError> {
    let malformed = lines.iter().find_map(|(feature, _)| feature.parse::<FeatureId>().err());
    let text = if !(1..=FEATURES_PER_CHECKOUT_MAX).contains(&lines.len()) {
        format!(
            "the checkout has {} features: expected 1 to {FEATURES_PER_CHECKOUT_MAX}",
            lines.len()
        )
    } else if wait_ms > WAIT_MS_MAX {
        format!("a wait of {wait_ms} ms is out of range: expected 0 to {WAIT_MS_MAX}")
    } else if let Some(error) = malformed {
        error.to_string()
    } else {
        return Ok(());
    };
    Err(SdkError::Invalid(text))
}
