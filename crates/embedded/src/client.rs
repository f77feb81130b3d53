//! A blocking, thread-safe facade over the async `leasehold_client::Client`. The C and Python SDKs
//! are built on it.
//!
//! [`EmbeddedClient::open`] starts the I/O thread `lh-io`, which runs a single-threaded tokio
//! runtime. Each operation spawns a future there. Its result comes back through a
//! [`PendingResult`], on which the caller blocks, or as an event in the client's [`EventQueue`].
//!
//! The client owns the guards (the RAII handles that keep licenses checked out), and a [`License`]
//! only refers to its guard by number. So `close` can check in every license.

use std::collections::HashMap;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SendError, SyncSender};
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
/// How long `close` waits for checkouts in flight, so that it can check them in. A node answers
/// within this time, unless the checkout waits in its queue.
const CHECKOUT_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
const CHECKOUT_DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Identifies a checkout that was started. It is never 0.
pub type CheckoutTicket = u64;

/// A client with its own I/O thread. Any thread may call it.
#[derive(Debug)]
pub struct EmbeddedClient(ProcessLocal<Arc<EmbeddedClientState>>);

/// A blocking future: a result that the I/O thread will deliver.
#[derive(Debug)]
#[must_use]
pub struct PendingResult<T>(Receiver<Result<T, SdkError>>);

/// The state that a client shares with its licenses.
#[derive(Debug)]
pub(crate) struct EmbeddedClientState {
    /// `None` when the client is closed.
    open: Mutex<Option<OpenClient>>,
    /// Held while the client is being closed, so that a second `close` waits for the first one.
    thread: Mutex<Option<IoThread>>,
    pub(crate) events: Arc<EventQueue>,
    build_date: Option<String>,
}

/// The part of the state that exists only until `close`.
#[derive(Debug)]
pub(crate) struct OpenClient {
    client: Client,
    runtime: Handle,
    /// The guard of each license, by its number. Removing a guard checks the license in.
    pub(crate) guards: HashMap<u64, Guard>,
    /// Where to deliver the result of each checkout in flight. `None` means the event queue.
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
        let open = OpenClient {
            client,
            runtime: runtime.handle().clone(),
            guards: HashMap::new(),
            pending_checkouts: HashMap::new(),
            last_ticket: 0,
        };
        let (stop, stopped) = oneshot::channel();
        let log_queue = Arc::clone(&events);
        let handle = spawn_without_signals("lh-io", move || {
            log::redirect_to(log_queue);
            // This drives all spawned tasks until `stop` is dropped.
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

    /// Checks out all of `features`, or none. Each entry is a feature's name and a number of units.
    /// The request may wait up to `wait_ms` for units to become free. If the caller drops the
    /// result, the license is checked in.
    ///
    /// # Errors
    /// The request is outside its limits, or the client is closed.
    pub fn checkout(
        &self,
        features: &[(&str, u64)],
        wait_ms: u64,
    ) -> Result<PendingResult<License>, SdkError> {
        let (sender, receiver) = mpsc::sync_channel(1);
        self.submit_checkout(features, wait_ms, Some(sender))?;
        Ok(PendingResult(receiver))
    }

    /// Like [`Self::checkout`], but the result arrives as a [`ClientEvent::Answered`].
    ///
    /// # Errors
    /// Like [`Self::checkout`]. Then no event follows.
    pub fn start_checkout(
        &self,
        features: &[(&str, u64)],
        wait_ms: u64,
    ) -> Result<CheckoutTicket, SdkError> {
        self.submit_checkout(features, wait_ms, None)
    }

    /// Completes a started checkout with [`SdkError::Canceled`], unless it has completed already.
    /// If a node still grants it, the client checks it in at once.
    pub fn cancel(&self, ticket: CheckoutTicket) {
        if let Ok(state) = self.0.get() {
            state.complete_checkout(ticket, Err(SdkError::Canceled));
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

    /// Reports all usage now. The result says whether nodes have acknowledged the usage and all
    /// check-ins within `timeout`.
    ///
    /// # Errors
    /// The client is closed.
    pub fn flush(&self, timeout: Duration) -> Result<PendingResult<()>, SdkError> {
        self.0.get()?.with_open(|open| {
            open.spawn_with_timeout(timeout, FLUSH_DESCRIPTION, flush(open.client.clone()))
        })
    }

    /// Checks all licenses in, reports all usage, and stops the I/O thread. A second call does
    /// nothing.
    ///
    /// # Errors
    /// Nodes have not confirmed all of that within `timeout`. The client is closed anyway.
    pub fn close(&self, timeout: Duration) -> Result<(), SdkError> {
        let state = self.0.get()?;
        let mut thread = locked(&state.thread);
        let open = locked(&state.open).take();
        let Some((mut open, IoThread { handle, stop })) = open.zip(thread.take()) else {
            return Ok(());
        };
        // Dropping the guards starts their check-ins.
        open.guards.clear();
        for (ticket, recipient) in open.pending_checkouts.drain() {
            state.deliver(ticket, recipient, Err(SdkError::Closed));
        }
        let flushed = open
            .spawn_with_timeout(timeout, FLUSH_DESCRIPTION, drain_and_flush(open.client.clone()))
            .wait();
        drop(stop);
        let _ = handle.join();
        if let Err(error) = &flushed {
            state.events.log(Severity::Error, format!("the client is closed, but {error}"));
        }
        state.events.close();
        flushed
    }

    fn submit_checkout(
        &self,
        features: &[(&str, u64)],
        wait_ms: u64,
        recipient: Option<CheckoutResultSender>,
    ) -> Result<CheckoutTicket, SdkError> {
        let state = self.0.get()?;
        check_limits(features, wait_ms)?;
        let owned_features: Vec<(String, u64)> =
            features.iter().map(|(feature, units)| ((*feature).to_owned(), *units)).collect();
        let options = CheckoutOptions { wait_ms, build_date: state.build_date.clone() };
        state.with_open(|open| {
            open.last_ticket += 1;
            let ticket = open.last_ticket;
            let client = open.client.clone();
            let state = Arc::clone(state);
            open.pending_checkouts.insert(ticket, recipient);
            open.runtime.spawn(async move {
                let features: Vec<_> = owned_features
                    .iter()
                    .map(|(feature, units)| (feature.as_str(), *units))
                    .collect();
                let result = client.checkout_with(&features, options).await.map_err(SdkError::from);
                state.complete_checkout(ticket, result);
            });
            ticket
        })
    }
}

impl Drop for EmbeddedClient {
    fn drop(&mut self) {
        let _ = self.close(DROP_CLOSE_TIMEOUT);
        // Drain the queue to break a reference cycle: a license in a queued event keeps the queue
        // alive, and the queue keeps the license alive.
        while let Ok(Ok(Some(_))) = self.events().map(|events| events.next(Duration::ZERO)) {}
    }
}

impl<T> PendingResult<T> {
    /// Blocks until the operation has completed.
    ///
    /// # Errors
    /// The operation's own error, or [`SdkError::Closed`] if the I/O thread has stopped.
    pub fn wait(self) -> Result<T, SdkError> {
        self.0.recv().unwrap_or(Err(SdkError::Closed))
    }

    /// Like [`Self::wait`], but returns `None` if there is no result within `timeout`.
    pub fn wait_for(&mut self, timeout: Duration) -> Option<Result<T, SdkError>> {
        match self.0.recv_timeout(timeout) {
            Ok(result) => Some(result),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => Some(Err(SdkError::Closed)),
        }
    }
}

impl EmbeddedClientState {
    /// Runs `work` under the client's lock, or fails if the client is closed. `work` must not drop
    /// a [`License`], because that takes the same lock.
    pub(crate) fn with_open<T>(
        &self,
        work: impl FnOnce(&mut OpenClient) -> T,
    ) -> Result<T, SdkError> {
        locked(&self.open).as_mut().map(work).ok_or(SdkError::Closed)
    }

    /// Delivers the result of a checkout. If the checkout has completed already, because it was
    /// canceled or the client was closed, the guard is dropped, which checks it in.
    fn complete_checkout(
        self: &Arc<Self>,
        ticket: CheckoutTicket,
        result: Result<Guard, SdkError>,
    ) {
        // Deliver under the lock, so that `close` can't close the event queue first.
        let undelivered = self.with_open(|open| {
            let recipient = open.pending_checkouts.remove(&ticket)?;
            let result = result.map(|guard| {
                let license = License::new(&guard, Arc::clone(self));
                open.guards.insert(guard.number(), guard);
                license
            });
            self.deliver(ticket, recipient, result)
        });
        // Dropping a license takes the lock, so this must happen outside of it.
        drop(undelivered);
    }

    /// Sends a result to its blocked caller, or else to the event queue. Returns the license if the
    /// caller has stopped waiting.
    fn deliver(
        &self,
        ticket: CheckoutTicket,
        recipient: Option<CheckoutResultSender>,
        answer: Result<License, SdkError>,
    ) -> Option<License> {
        match recipient {
            Some(caller) => match caller.send(answer) {
                Ok(()) => None,
                Err(SendError(undelivered)) => undelivered.ok(),
            },
            None => {
                self.events.push(ClientEvent::Answered { ticket, answer });
                None
            }
        }
    }
}

impl OpenClient {
    /// Runs `work` on the I/O thread, for at most `limit`. `description` names it in the timeout
    /// error.
    pub(crate) fn spawn_with_timeout<T: Send + 'static>(
        &self,
        limit: Duration,
        description: &'static str,
        work: impl Future<Output = Result<T, SdkError>> + Send + 'static,
    ) -> PendingResult<T> {
        let (sender, receiver) = mpsc::sync_channel(1);
        self.runtime.spawn(async move {
            let result = timeout(limit, work).await.unwrap_or_else(|_| {
                let text =
                    format!("no node has confirmed {description} in {} ms", limit.as_millis());
                Err(SdkError::Unavailable(text))
            });
            let _ = sender.send(result);
        });
        PendingResult(receiver)
    }
}

const FLUSH_DESCRIPTION: &str = "all check-ins and reports of work";

async fn flush(client: Client) -> Result<(), SdkError> {
    let text =
        "a report of work was refused, or not confirmed for 30 s: the vendor's bill may lack it";
    if client.try_flush().await { Ok(()) } else { Err(SdkError::Unavailable(text.to_owned())) }
}

/// Flushes until no checkout is in flight or active, or until `CHECKOUT_DRAIN_TIMEOUT` has passed.
/// A checkout that is granted during `close` is checked in at once, and needs another flush.
async fn drain_and_flush(client: Client) -> Result<(), SdkError> {
    let started_at = Instant::now();
    loop {
        let status = client.status().await;
        flush(client.clone()).await?;
        if status.asking + status.active == 0 || started_at.elapsed() >= CHECKOUT_DRAIN_TIMEOUT {
            return Ok(());
        }
        sleep(CHECKOUT_DRAIN_POLL_INTERVAL).await;
    }
}

/// Validates a checkout before it is sent. Nodes check the same limits, but they return no clear
/// error for a request that is far too large.
fn check_limits(features: &[(&str, u64)], wait_ms: u64) -> Result<(), SdkError> {
    let malformed = features.iter().find_map(|(feature, _)| feature.parse::<FeatureId>().err());
    let text = if !(1..=FEATURES_PER_CHECKOUT_MAX).contains(&features.len()) {
        format!(
            "the checkout has {} features: expected 1 to {FEATURES_PER_CHECKOUT_MAX}",
            features.len()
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
