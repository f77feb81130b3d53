//! A blocking, thread-safe facade over the async `leasehold_client::Client`. The C and Python SDKs
//! are built on it.
//!
//! The first request starts the I/O thread `lh-io`, which runs a single-threaded tokio runtime.
//! The client's task runs there. A result comes back through a [`PendingResult`], on which
//! the caller blocks, or as an event in the client's [`EventQueue`]. Until then the client has no
//! thread and no connection, so a server can open it before it forks its workers.
//!
//! The client owns the guards (the RAII handles that keep licenses checked out), and a [`License`]
//! only refers to its guard by number. So `close` can check in every license.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use leasehold_client::{
    CheckError, CheckoutOptions, Client, ClientState, ClientStatus, ClusterCheck, ConnectError,
    Guard, SiteCheck,
};
use leasehold_clock::Clock;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::checkouts::{self, CheckoutRequest, Checkouts, Recipient};
use crate::pending::stuck_thread_error;
use crate::process::PerProcess;
use crate::{
    CheckoutTicket, ClientSettings, EventQueue, License, PendingResult, SdkError, Severity, locked,
    log, spawn_without_signals,
};

/// How long a client that is dropped without `close` waits for the nodes.
const DROP_CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The status needs no node, so the I/O thread answers at once.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// How much longer than its timeout a flush may take, to save the work that no node has confirmed.
const SAVE_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for each license, whose check-in may wait in the mailbox ahead of the flush. That takes about 30 µs.
const SAVE_TIMEOUT_PER_LICENSE: Duration = Duration::from_micros(250);
/// How long `close` waits for checkouts in flight, so that it can check them in. A node answers
/// within this time, unless the checkout waits in its queue.
const CHECKOUT_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
const CHECKOUT_DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A client with its own I/O thread. Any thread may call it.
///
/// In a forked child, each method fails with [`SdkError::Forked`] if the parent has started or
/// closed the client. Otherwise the child gets a client with the same settings, and with its own
/// thread, connections, engine instance and event queue.
#[derive(Debug)]
pub struct EmbeddedClient {
    settings: ClientSettings,
    state: PerProcess<Arc<EmbeddedClientState>>,
}

/// The state that a client shares with its licenses and its I/O thread.
#[derive(Debug)]
pub(crate) struct EmbeddedClientState {
    /// `None` when the client is closed.
    open: Mutex<Option<OpenClient>>,
    /// Held while the client is being closed, so that a second `close` waits for the first one.
    closing: Mutex<()>,
    /// Whether the client was started or closed. A forked child reads this, so it has no lock.
    is_used: AtomicBool,
    pub(crate) events: Arc<EventQueue>,
}

/// The part of the state that exists only until `close`.
#[derive(Debug)]
pub(crate) struct OpenClient {
    pub(crate) client: Client,
    runtime: Arc<Runtime>,
    /// `None` until the client is started.
    thread: Option<IoThread>,
    /// The guard of each license, by its number. Removing a guard checks the license in.
    pub(crate) guards: HashMap<u64, Guard>,
    pub(crate) checkouts: Checkouts,
}

#[derive(Debug)]
struct IoThread {
    handle: JoinHandle<()>,
    /// The thread ends when this is dropped.
    stop: oneshot::Sender<()>,
}

impl EmbeddedClient {
    /// Checks the settings. The client starts its thread and connects with its first checkout.
    ///
    /// # Errors
    /// A setting is wrong, or a certificate or key can't be used.
    pub fn open(settings: &ClientSettings) -> Result<Self, SdkError> {
        let settings = settings.clone().with_folder()?;
        let state = PerProcess::new(EmbeddedClientState::new(&settings)?);
        Ok(Self { settings: settings.with_absolute_paths(), state })
    }

    /// Starts the I/O thread, as the first checkout does. Afterwards, a forked child can't use the
    /// client.
    ///
    /// # Errors
    /// The client is closed, or no thread can be created.
    pub fn start(&self) -> Result<(), SdkError> {
        let state = self.shared()?;
        state.with_open(|open| open.start(state))?
    }

    /// The queue of this process. A forked child must ask again for it and for its descriptor.
    ///
    /// # Errors
    /// The process was forked after the client was used.
    pub fn events(&self) -> Result<&EventQueue, SdkError> {
        Ok(&self.shared()?.events)
    }

    /// Checks that the client reaches a cluster, and which features it may use, without taking a
    /// license. This starts the client, as a checkout does.
    ///
    /// # Errors
    /// Like [`Self::start`].
    pub fn check(&self) -> Result<PendingResult<ClusterCheck>, SdkError> {
        let build_date = self.settings.build_date.clone().unwrap_or_default();
        let limit_ms = self.settings.deadlines.checkout_ms;
        self.start_check(
            limit_ms,
            |client| async move { client.check_for_build(&build_date).await },
        )
    }

    /// Checks whether the client reaches each site. This starts the client.
    ///
    /// # Errors
    /// Like [`Self::start`].
    pub fn check_sites(&self) -> Result<PendingResult<Vec<SiteCheck>>, SdkError> {
        let limit_ms = 2 * self.settings.deadlines.call_ms;
        self.start_check(limit_ms, |client| async move { client.check_sites().await })
    }

    fn start_check<T: Send + 'static, Check>(
        &self,
        limit_ms: u64,
        check: impl FnOnce(Client) -> Check,
    ) -> Result<PendingResult<T>, SdkError>
    where
        Check: Future<Output = Result<T, CheckError>> + Send + 'static,
    {
        self.start()?;
        self.shared()?.with_open(|open| {
            let check = check(open.client.clone());
            open.spawn(Duration::from_millis(limit_ms), async { Ok(check.await?) })
        })
    }

    /// If the caller drops the result, the checkout is canceled, or its license is checked in.
    ///
    /// # Errors
    /// The request is outside its limits, or the client is closed or overloaded.
    pub fn checkout(
        &self,
        request: CheckoutRequest<'_>,
    ) -> Result<PendingResult<License>, SdkError> {
        let limit_ms = self.settings.deadlines.checkout_ms.saturating_add(request.wait_ms);
        let (sender, pending) = PendingResult::channel(Duration::from_millis(limit_ms));
        let ticket = self.submit_checkout(request, Recipient::Caller(sender))?;
        Ok(pending.canceling_on_drop(Arc::clone(self.shared()?), ticket))
    }

    /// Like [`Self::checkout`], but the result arrives as a [`crate::ClientEvent::Answered`].
    ///
    /// # Errors
    /// Like [`Self::checkout`]. Then no event follows.
    pub fn start_checkout(&self, request: CheckoutRequest<'_>) -> Result<CheckoutTicket, SdkError> {
        self.submit_checkout(request, Recipient::EventQueue)
    }

    /// Completes a started checkout with [`SdkError::Canceled`], unless it has completed already.
    /// The checkout leaves the node's queue. If a node has granted it, the client checks it in,
    /// or it expires if its grant crosses the cancellation.
    pub fn cancel(&self, ticket: CheckoutTicket) {
        if let Some(state) = self.state.get() {
            checkouts::cancel(state, ticket);
        }
    }

    /// # Errors
    /// The client is closed.
    pub fn status(&self) -> Result<ClientStatus, SdkError> {
        let pending = self.shared()?.with_open(|open| {
            let client = open.client.clone();
            open.ask(STATUS_TIMEOUT, async move { Ok(client.status().await) })
        });
        pending?.wait()
    }

    /// # Errors
    /// The client is closed.
    pub fn state(&self) -> Result<ClientState, SdkError> {
        let pending = self.shared()?.with_open(|open| {
            let client = open.client.clone();
            open.ask(STATUS_TIMEOUT, async move { Ok(client.state().await) })
        });
        pending?.wait()
    }

    /// Reports all usage now. The result says whether nodes have acknowledged the usage and all
    /// check-ins within `timeout`. If not, the work is saved in the `state_dir`.
    ///
    /// # Errors
    /// The client is closed.
    pub fn flush(&self, timeout: Duration) -> Result<PendingResult<()>, SdkError> {
        self.shared()?.with_open(|open| {
            let client = open.client.clone();
            open.ask(open.with_time_to_save(timeout), async move {
                Ok(client.flush_within(timeout).await?)
            })
        })
    }

    /// Cancels all checkouts, checks all licenses in, reports all usage, and stops the I/O thread.
    /// A second call does nothing.
    ///
    /// # Errors
    /// Nodes have not confirmed all of that within `timeout`. The client is closed anyway.
    pub fn close(&self, timeout: Duration) -> Result<(), SdkError> {
        let state = match self.shared() {
            // A forked child that can't read the certificates has never used the client.
            Err(SdkError::Invalid(_)) => return Ok(()),
            state => state?,
        };
        state.is_used.store(true, Ordering::Relaxed);
        let _closing = locked(&state.closing);
        let Some(mut open) = locked(&state.open).take() else { return Ok(()) };
        // Dropping the guards starts their check-ins.
        open.guards.clear();
        checkouts::close(&mut open.checkouts, &state.events);
        let flushed = open.stop(timeout);
        if let Err(error) = &flushed {
            state.events.log(Severity::Error, format!("the client is closed, but {error}"));
        }
        state.events.close();
        flushed
    }

    fn submit_checkout(
        &self,
        CheckoutRequest { features, tenant, wait_ms, is_optional }: CheckoutRequest<'_>,
        recipient: Recipient,
    ) -> Result<CheckoutTicket, SdkError> {
        let state = self.shared()?;
        checkouts::check_limits(features, wait_ms)?;
        let options = CheckoutOptions { wait_ms, build_date: self.settings.build_date.clone() };
        // The lock keeps the result from being delivered before its recipient is known.
        state.with_open(|open| {
            open.start(state)?;
            let ticket = open.client.submit(tenant, features, options, is_optional)?;
            open.checkouts.insert(ticket, recipient);
            Ok(ticket)
        })?
    }

    pub(crate) fn shared(&self) -> Result<&Arc<EmbeddedClientState>, SdkError> {
        self.state.get_or_replace(|inherited| {
            if inherited.is_used.load(Ordering::Relaxed) {
                return Err(SdkError::Forked);
            }
            EmbeddedClientState::new(&self.settings)
        })
    }
}

impl Drop for EmbeddedClient {
    fn drop(&mut self) {
        let Some(state) = self.state.get() else { return };
        let _ = self.close(DROP_CLOSE_TIMEOUT);
        // Drain the queue to break a reference cycle: a license in a queued event keeps the queue
        // alive, and the queue keeps the license alive.
        while let Ok(Some(_)) = state.events.next(Duration::ZERO) {}
    }
}

impl EmbeddedClientState {
    fn new(settings: &ClientSettings) -> Result<Arc<Self>, SdkError> {
        let config = settings.config()?;
        let tls = settings.tls()?;
        let vendor_keys = settings.parse_vendor_keys()?;
        let engine_version = settings.parse_engine_version()?;
        // The first reading calls `dlsym`, which takes the dynamic loader's lock. In a plug-in's
        // constructor this thread has that lock, and the I/O thread would wait for it.
        let _ = Clock::Steady.now();
        let events = Arc::new(EventQueue::new()?);
        let runtime = Arc::new(Builder::new_current_thread().enable_all().build()?);
        let client = {
            let _entered = runtime.enter();
            let observer = Some(Arc::clone(&events) as _);
            let connected = match vendor_keys {
                Some(keys) => {
                    Client::connect_trusting_with(&config, keys, tls, Clock::Steady, observer)
                }
                None => Client::connect_with_tls(&config, tls, Clock::Steady, observer)
                    .map_err(ConnectError::from),
            };
            connected.map_err(|error| SdkError::Invalid(error.to_string()))?
        };
        if let Some([major, minor, patch]) = engine_version {
            client.set_engine_version(major, minor, patch);
        }
        if let Some(folder) = &settings.state_dir {
            client
                .set_state_dir(folder)
                .map_err(|error| SdkError::Invalid(format!("state_dir: {error}")))?;
        }
        let open = OpenClient {
            client,
            runtime,
            thread: None,
            guards: HashMap::new(),
            checkouts: Checkouts::default(),
        };
        Ok(Arc::new(Self {
            open: Mutex::new(Some(open)),
            closing: Mutex::default(),
            is_used: AtomicBool::new(false),
            events,
        }))
    }

    /// Runs `work` under the client's lock, or fails if the client is closed. `work` must not drop
    /// a [`License`], because that takes the same lock.
    pub(crate) fn with_open<T>(
        &self,
        work: impl FnOnce(&mut OpenClient) -> T,
    ) -> Result<T, SdkError> {
        locked(&self.open).as_mut().map(work).ok_or(SdkError::Closed)
    }
}

impl OpenClient {
    /// Runs `work` on the I/O thread, for at most `limit`. `description` names it in the timeout
    /// error. `announce` runs when the result is ready.
    pub(crate) fn spawn_with_timeout<T: Send + 'static>(
        &self,
        limit: Duration,
        description: &'static str,
        work: impl Future<Output = Result<T, SdkError>> + Send + 'static,
        announce: impl FnOnce() + Send + 'static,
    ) -> PendingResult<T> {
        let (sender, pending) = PendingResult::channel(limit);
        self.runtime.spawn(async move {
            let result = timeout(limit, work).await.unwrap_or_else(|_| {
                let text =
                    format!("no node has confirmed {description} in {} ms", limit.as_millis());
                Err(SdkError::Unavailable(text))
            });
            let _ = sender.send(result);
            announce();
        });
        pending
    }

    fn with_time_to_save(&self, timeout: Duration) -> Duration {
        // The table never shrinks, so this also counts the licenses that were just checked in.
        let licenses = self.guards.capacity().try_into().unwrap_or(u32::MAX);
        timeout.saturating_add(SAVE_TIMEOUT + SAVE_TIMEOUT_PER_LICENSE * licenses)
    }

    /// Runs `work`, which ends by itself within `limit`, on the I/O thread.
    fn spawn<T: Send + 'static>(
        &self,
        limit: Duration,
        work: impl Future<Output = Result<T, SdkError>> + Send + 'static,
    ) -> PendingResult<T> {
        let (sender, pending) = PendingResult::channel(limit);
        self.runtime.spawn(async move { drop(sender.send(work.await)) });
        pending
    }

    /// Like [`Self::spawn`], but a client that was never started stays so. It has nothing to count or to flush, so
    /// its answer is the default.
    fn ask<T: Default + Send + 'static>(
        &self,
        limit: Duration,
        work: impl Future<Output = Result<T, SdkError>> + Send + 'static,
    ) -> PendingResult<T> {
        if self.thread.is_none() {
            return PendingResult::ready(T::default());
        }
        self.spawn(limit, work)
    }

    /// Starts the I/O thread, unless it runs already.
    fn start(&mut self, state: &Arc<EmbeddedClientState>) -> Result<(), SdkError> {
        if self.thread.is_some() {
            return Ok(());
        }
        state.is_used.store(true, Ordering::Relaxed);
        let (stop, stopped) = oneshot::channel();
        let runtime = Arc::clone(&self.runtime);
        let events = Arc::clone(&state.events);
        let handle = spawn_without_signals("lh-io", move || {
            log::redirect_to(events);
            // This drives all spawned tasks until `stop` is dropped.
            let _ = runtime.block_on(stopped);
        })?;
        self.client.set_sink(Arc::clone(state) as _);
        self.thread = Some(IoThread { handle, stop });
        Ok(())
    }

    /// Flushes for at most `timeout`, and ends the I/O thread.
    fn stop(mut self, timeout: Duration) -> Result<(), SdkError> {
        let Some(IoThread { handle, stop }) = self.thread.take() else { return Ok(()) };
        let work = drain_and_flush(self.client.clone(), timeout);
        let flushed = self.spawn(self.with_time_to_save(timeout), work).wait();
        // This leaves the runtime to the thread, which closes the connections when it ends.
        drop(self);
        drop(stop);
        // A thread that is stuck ends by itself later, and must not block the caller until then.
        if flushed != Err(stuck_thread_error()) {
            let _ = handle.join();
        }
        flushed
    }
}

/// Flushes until no checkout is in flight or active, or until `CHECKOUT_DRAIN_TIMEOUT` has passed.
/// A checkout that is granted during `close` is checked in at once, and needs another flush.
async fn drain_and_flush(client: Client, timeout: Duration) -> Result<(), SdkError> {
    let started_at = Instant::now();
    loop {
        let status = client.status().await;
        client.flush_within(timeout.saturating_sub(started_at.elapsed())).await?;
        let is_over = started_at.elapsed() >= CHECKOUT_DRAIN_TIMEOUT.min(timeout);
        if status.asking + status.active == 0 || is_over {
            return Ok(());
        }
        sleep(CHECKOUT_DRAIN_POLL_INTERVAL).await;
    }
}
