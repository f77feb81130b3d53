//! A TCP accept loop with admission control. Each port of a server has one [`Listener`].
//!
//! One task accepts sockets. Each new connection then passes these steps. All but the first run on
//! a worker, so a slow handshake does not delay the others:
//!
//! 1. It gets a handshake slot. At the limit, it may evict a handshake whose client has stalled.
//! 2. It completes the TLS handshake within a timeout. That verifies the client's certificate.
//!    An engine that verifies its vendor also gets the node's proof.
//! 3. It gets a connection slot. If the client has its full share, it gets an error response.
//! 4. It is passed to the HTTP server through [`IncomingConnections`].
//!
//! A client's *share* of a limit is half of what the other clients leave free. Most clients are
//! *engines*, the programs that check licenses out.
//!
//! Dropping [`IncomingConnections`] ends the task and the handshakes in flight. The socket closes,
//! too, unless a clone of the [`Listener`] still exists.

pub(crate) mod connection_state;
pub(crate) mod fair_queue;
pub(crate) mod fair_scheduler;
pub(crate) mod fair_semaphore;
pub(crate) mod framing;
mod handshakes;
pub(crate) mod http;
pub(crate) mod metering;
pub(crate) mod open_files;
mod overload;
pub(crate) mod pseudonyms;
mod rejections;
pub(crate) mod server;
pub(crate) mod shedding;
pub(crate) mod workers;

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use connection_state::{ConnectionState, ConnectionTimeouts, ListenerState};
use fair_scheduler::{ScheduledTaskKind, SchedulerHandle};
use fair_semaphore::{FairPermit, FairSemaphore};
use handshakes::{HandshakeSlot, HandshakeTable, StallTimer};
use http::reject_over_limit;
use leasehold_host::Watchdog;
use leasehold_types::names::ClientId;
use metrics::Gauge;
use pseudonyms::Pseudonyms;
use rejections::{ConnectionRejection, RejectionLog};
pub use rejections::{RecentRejections, RejectedClient, RejectionCallback};
use rustls::ServerConfig;
use rustls::server::Acceptor;
use server::{PRESENTED_CHAIN, ROLE_REJECTION};
use shedding::ConnectionShedding;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::mpsc;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use workers::{ListenerWorkers, WorkerBalancer};

use crate::certificates::identity::certificate_expiry;
use crate::connection::{ClientVerification, Socket};
use crate::proof::{FrameSource, ProofSender};
use crate::{Connection, Identity, ListenerKind, PeerInfo, Transport};

/// How long, and how many bytes, a rejected client may still send before the node closes the
/// connection. This is enough for a first request, and for the client to read why it was rejected.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_DRAIN_BYTES: u64 = 1 << 20;

/// A bound socket that does not accept yet. Clones share the socket, so that a server that failed
/// can start again without binding the address again. The socket closes with the last clone.
#[derive(Clone, Debug)]
pub struct Listener {
    socket: Arc<TcpListener>,
    address: SocketAddr,
    admission_control: AdmissionControl,
    /// Watches the listener's dedicated threads. `None`: the listener has no such threads.
    thread_watchdog: Option<Watchdog>,
    shedding: ConnectionShedding,
}

/// The limits of a listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListenerLimits {
    /// Open connections. Each takes about 50 kB of memory. A client gets at most half of the slots
    /// that the other clients leave.
    pub connections_max: usize,
    /// Handshakes in flight. If an address has its full share and begins another handshake, the
    /// listener evicts an older one whose client has stopped responding.
    pub handshakes_max: usize,
    /// Time from accepting a connection to the end of its handshake. Three round trips around the
    /// globe take 1 s.
    pub handshake_timeout: Duration,
    /// Bytes of all requests in flight, and of responses that clients have not read yet.
    pub bytes_max: usize,
    pub timeouts: ConnectionTimeouts,
}

#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error(
        "{listener} can't listen in plain text on {address}: that is for loopback addresses such \
         as 127.0.0.1 only; add certificates as [{listener}.tls]"
    )]
    PlainTextBeyondLoopback { listener: &'static str, address: SocketAddr },
    #[error(
        "{listener} can't listen on {address}: another process does; choose another port, or find \
         that process with `ss -ltnp`"
    )]
    InUse { listener: &'static str, address: SocketAddr },
    #[error("{listener} can't listen on {address}: check that it is an address of this machine")]
    Refused { listener: &'static str, address: SocketAddr, source: io::Error },
}

/// The connections that a listener has accepted.
#[derive(Debug)]
pub struct IncomingConnections {
    connections: mpsc::Receiver<Connection>,
    workers: ListenerWorkers,
}

/// Holds the slot of an open connection. Dropping it frees the slot.
#[derive(Debug)]
pub(crate) struct ConnectionPermit {
    _slot: FairPermit,
    _gauge: OpenConnectionGuard,
}

/// Counts an open socket in the metrics.
#[derive(Debug)]
struct OpenConnectionGuard(Gauge);

/// The checks and limits that a connection must pass.
#[derive(Clone, Debug)]
struct AdmissionControl {
    transport: Transport,
    limits: ListenerLimits,
    connection_slots: FairSemaphore,
    listener_state: ListenerState,
    rejections: Arc<RejectionLog>,
    open_connections: Gauge,
    kind: ListenerKind,
    proof: ProofSender,
}

/// Connections that the kernel may complete before the node accepts them. All engines of a large
/// site connect at once when a node comes back. The kernel lowers this to its own limit.
const BACKLOG: u32 = 4_096;
/// Connections that wait to be served after their handshake. A short queue is enough, because the
/// server takes connections at once.
const ACCEPT_QUEUE_CAPACITY: usize = 64;
/// How long to accept nothing after an error of the system, such as too many open files.
const ACCEPT_ERROR_BACKOFF: Duration = Duration::from_millis(100);

impl ListenerLimits {
    /// Returns the default limits for a kind of listener: what it needs, and a margin.
    #[must_use]
    pub fn for_kind(kind: ListenerKind) -> Self {
        let (connections_max, handshakes_max, bytes_max) = match kind {
            // Each engine process has one connection. After a restart of the node, all engines
            // connect at once.
            ListenerKind::Engines => (16_384, 4_096, 128 << 20),
            ListenerKind::Admin => (512, 128, 64 << 20),
            // Another node may send the largest possible Raft snapshot along with other requests.
            ListenerKind::Peers => (1_024, 256, 4 << 30),
            // A few scrapers and probes.
            ListenerKind::Http => (256, 64, 1 << 20),
            // A browser opens up to six connections.
            ListenerKind::Dashboard => (256, 64, 1 << 20),
            // The vendor's server, to which clusters connect.
            ListenerKind::Exchange => (1_024, 256, 64 << 20),
        };
        Self {
            connections_max,
            handshakes_max,
            handshake_timeout: Duration::from_secs(5),
            bytes_max,
            timeouts: ConnectionTimeouts::default(),
        }
    }

    /// How many open files the listener may need.
    #[must_use]
    pub fn max_open_files(&self) -> usize {
        self.connections_max.saturating_add(self.handshakes_max)
    }
}

impl Listener {
    /// Binds `address`. Port 0 chooses a free port.
    ///
    /// # Errors
    /// If the address can't be bound, or if plain text would leave this machine.
    pub fn bind(
        kind: ListenerKind,
        address: SocketAddr,
        transport: Transport,
        limits: ListenerLimits,
    ) -> Result<Self, BindError> {
        let listener = kind.as_str();
        // On the `Exchange` listener, each message is already encrypted by its sender.
        let may_be_plain = address.ip().is_loopback() || kind == ListenerKind::Exchange;
        if matches!(transport, Transport::PlainText) && !may_be_plain {
            return Err(BindError::PlainTextBeyondLoopback { listener, address });
        }
        Self::bind_anywhere(kind, address, transport, limits)
    }

    /// Like [`Listener::bind`], but allows plain text on any address, for content without secrets.
    ///
    /// # Errors
    /// If the address can't be bound.
    pub fn bind_anywhere(
        kind: ListenerKind,
        address: SocketAddr,
        transport: Transport,
        limits: ListenerLimits,
    ) -> Result<Self, BindError> {
        let listener = kind.as_str();
        let bound = listen(address).and_then(|socket| Ok((socket.local_addr()?, socket)));
        let (address, socket) = bound.map_err(|source| {
            if source.kind() == io::ErrorKind::AddrInUse {
                return BindError::InUse { listener, address };
            }
            BindError::Refused { listener, address, source }
        })?;
        let open_connections =
            metrics::gauge!("leasehold_connections_open", "listener" => listener);
        open_connections.set(0.0);
        let bytes = FairSemaphore::new(limits.bytes_max, listener, "bytes");
        let admission_control = AdmissionControl {
            transport,
            limits,
            connection_slots: FairSemaphore::new(limits.connections_max, listener, "connections"),
            listener_state: ListenerState { bytes, listener },
            rejections: Arc::new(RejectionLog::new(kind)),
            open_connections,
            kind,
            proof: ProofSender::default(),
        };
        Ok(Self {
            socket: Arc::new(socket),
            address,
            admission_control,
            thread_watchdog: None,
            shedding: ConnectionShedding::default(),
        })
    }

    /// Gives the listener a dedicated thread for each processor. Otherwise it works on the runtime
    /// that serves it.
    #[must_use]
    pub fn with_own_threads(self, watchdog: Watchdog) -> Self {
        Self { thread_watchdog: Some(watchdog), ..self }
    }

    #[must_use]
    pub fn with_shedding(self, shedding: ConnectionShedding) -> Self {
        Self { shedding, ..self }
    }

    /// Sends a frame from `source` to each engine that verifies its vendor.
    #[must_use]
    pub fn with_proof(mut self, source: FrameSource) -> Self {
        self.admission_control.proof = ProofSender(Some(source));
        self
    }

    /// Replaces the names and addresses of engines by pseudonyms. That includes all rejected
    /// clients, because each may be an engine at the wrong port. Only the first call has an effect.
    pub fn use_pseudonyms(&self, pseudonyms: Pseudonyms) {
        let _ = self.admission_control.rejections.pseudonyms.set(pseudonyms);
    }

    /// The address that the listener is bound to.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The semaphore that limits open connections, so that a node can report how many are free.
    #[must_use]
    pub fn connection_slots(&self) -> FairSemaphore {
        self.admission_control.connection_slots.clone()
    }

    /// Registers a callback for rejected connections. It runs at most once a minute for each
    /// address. Only the first registration has an effect.
    pub fn report_rejections(&self, on_rejected: RejectionCallback) {
        let _ = self.admission_control.rejections.on_logged.set(on_rejected);
    }

    /// The clients that this listener has rejected in the last minute.
    #[must_use]
    pub fn recent_rejections(&self) -> RecentRejections {
        RecentRejections(Arc::clone(&self.admission_control.rejections))
    }

    #[must_use]
    pub fn transport(&self) -> &Transport {
        &self.admission_control.transport
    }

    /// Whether the listener uses TLS.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        matches!(self.admission_control.transport, Transport::Tls(_))
    }

    /// Starts to accept connections. Must be called on a runtime.
    #[must_use]
    pub fn incoming(self) -> IncomingConnections {
        let workers = ListenerWorkers::start(
            self.admission_control.kind.as_str(),
            self.thread_watchdog.as_ref(),
        );
        let (sender, connections) = mpsc::channel(ACCEPT_QUEUE_CAPACITY);
        tokio::spawn(self.accept_until_dropped(sender, workers.balancer.clone()));
        IncomingConnections { connections, workers }
    }

    /// The accept loop. It runs until the receiver of `sender` is dropped.
    async fn accept_until_dropped(self, sender: mpsc::Sender<Connection>, workers: WorkerBalancer) {
        let mut handshakes = HandshakeTable::default();
        loop {
            tokio::select! {
                biased;
                () = sender.closed() => return,
                // Free the slots of finished handshakes.
                Some(()) = handshakes.join_next() => {}
                accepted = self.socket.accept() => match accepted {
                    Ok((stream, address)) => {
                        let client = ClientId::from_address(address.ip());
                        let rejections = &self.admission_control.rejections;
                        let capacity = self.admission_control.limits.handshakes_max;
                        let slot = tokio::select! {
                            () = sender.closed() => return,
                            slot = handshakes.acquire_slot(client, capacity) => slot,
                        };
                        match slot {
                            HandshakeSlot::Free => {}
                            HandshakeSlot::Evicted(evicted) => {
                                rejections.record(evicted, &ConnectionRejection::HandshakeTimedOut);
                            }
                            HandshakeSlot::Unavailable => {
                                rejections.record(address, &ConnectionRejection::TooManyConnections);
                                continue;
                            }
                        }
                        // Take the socket off this runtime. The worker registers it with its own.
                        let Ok(stream) = stream.into_std() else { continue };
                        let admission_control = self.admission_control.clone();
                        let sender = sender.clone();
                        let worker = workers.least_loaded();
                        let stall_timer = StallTimer::default();
                        let scheduler = worker.clone();
                        let handshake = async move {
                            let established =
                                admission_control.establish(stream, address, scheduler).await;
                            if let Some(connection) = established {
                                // An error means that the listener is stopping.
                                let _ = sender.send(connection).await;
                            }
                        };
                        // The client's name is not known yet, so the CPU time of the handshake is
                        // charged to its address.
                        let kind = ScheduledTaskKind::Handshake(stall_timer.clone());
                        let handshake = worker.spawn_abort_on_drop(client, kind, handshake);
                        handshakes.spawn(client, address, stall_timer, handshake);
                    }
                    Err(error) => back_off_after_accept_error(&error).await,
                }
            }
        }
    }
}

impl IncomingConnections {
    /// Returns the next connection, or `None` when the runtime is shutting down.
    pub async fn next(&mut self) -> Option<Connection> {
        self.connections.recv().await
    }

    /// Stops accepting. The workers keep serving their open connections.
    pub(crate) fn into_workers(self) -> ListenerWorkers {
        self.workers
    }
}

impl AdmissionControl {
    /// Does the TLS handshake, if any, and acquires a connection slot. Returns `None` if the client
    /// is rejected. This runs on the worker of `scheduler`, whose runtime then polls the socket.
    async fn establish(
        &self,
        stream: std::net::TcpStream,
        address: SocketAddr,
        scheduler: SchedulerHandle,
    ) -> Option<Connection> {
        let stream = TcpStream::from_std(stream).ok()?;
        // Requests are small and wait for their responses, so Nagle's algorithm would only delay
        // them.
        let _ = stream.set_nodelay(true);
        let gauge = OpenConnectionGuard::new(&self.open_connections);
        let mut verification = match &self.transport {
            Transport::PlainText => None,
            Transport::Tls(tls) => Some(ClientVerification::new(tls)),
        };
        let (stream, identity, expiry) = match &mut verification {
            None => (Socket::Plain(stream), None, None),
            Some(verification) => {
                let stream = self.handshake_or_reject(verification, stream, address).await?;
                let (mut identity, expiry) = peer_identity_and_expiry(&stream).unzip();
                let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
                if let Some(identity) = &mut identity {
                    verification.accept(chain, identity);
                }
                (Socket::Tls(Box::new(stream.into())), identity.map(Arc::new), expiry)
            }
        };
        // From here on, limits apply to the name in the certificate, if there is one.
        let name = identity.as_ref().and_then(|identity| identity.name.as_deref());
        let client = name.map_or_else(|| ClientId::from_address(address.ip()), ClientId::from_name);
        // Requests of other nodes bypass the fair scheduler, because Raft replication must keep up
        // under any load.
        let scheduler = (self.kind != ListenerKind::Peers).then_some(scheduler);
        let connection_state = ConnectionState::new(
            client,
            self.listener_state.clone(),
            scheduler,
            self.limits.timeouts,
            expiry,
        );
        let Some(slot) = self.connection_slots.try_acquire(client, 1) else {
            self.rejections.record(address, &ConnectionRejection::TooManyConnections);
            // Until the rejection is sent, the connection keeps its handshake slot.
            reject_over_limit(stream, self.kind, &connection_state).await;
            return None;
        };
        let permit = ConnectionPermit { _slot: slot, _gauge: gauge };
        let next_check = Box::pin(tokio::time::sleep(Duration::ZERO));
        let certificate = match &verification {
            Some(verification) if self.kind == ListenerKind::Admin => {
                Some(verification.client_certificate(stream.peer_certificates()))
            }
            Some(_) | None => None,
        };
        let mut peer =
            PeerInfo { address, identity, certificate, person: None, client, connection_state };
        if self.kind == ListenerKind::Engines
            && let Some(pseudonyms) = self.rejections.pseudonyms.get()
        {
            peer.pseudonymize(pseudonyms);
        }
        Some(Connection { stream, peer, verification, next_check, _permit: permit })
    }

    /// Does the TLS handshake. If it fails, records the rejection and closes the socket.
    async fn handshake_or_reject(
        &self,
        verification: &ClientVerification,
        stream: TcpStream,
        address: SocketAddr,
    ) -> Option<TlsStream<TcpStream>> {
        let handshake = async {
            let result = self.tls_handshake(verification.config(), stream).await;
            (result, PRESENTED_CHAIN.with(RefCell::take))
        };
        let (result, chain) = PRESENTED_CHAIN.scope(RefCell::default(), handshake).await;
        let (rejection, stream) = match result {
            Ok(stream) => return Some(stream),
            Err(failure) => failure,
        };
        verification.record_rejected(&chain);
        let audited = chain.first().filter(|_| self.kind == ListenerKind::Admin);
        self.rejections.record_with_certificate(address, &rejection, audited.map(AsRef::as_ref));
        if let Some(stream) = stream {
            drain_before_close(stream).await;
        }
        None
    }

    /// Does the TLS handshake. If it fails, returns the reason and the socket, on which the client
    /// may still read the reason. After a timeout there is no socket.
    async fn tls_handshake(
        &self,
        config: Arc<ServerConfig>,
        stream: TcpStream,
    ) -> Result<TlsStream<TcpStream>, (ConnectionRejection, Option<TcpStream>)> {
        let handshake = async move {
            // If the verifier rejects the client's role, it leaves the reason in this task-local.
            let take_role_rejection = || ROLE_REJECTION.with(RefCell::take);
            let mut acceptor = pin!(LazyConfigAcceptor::new(Acceptor::default(), stream));
            let started = match acceptor.as_mut().await {
                Ok(started) => started,
                Err(error) => {
                    return Err((
                        ConnectionRejection::from_handshake_error(&error, take_role_rejection()),
                        acceptor.take_io(),
                    ));
                }
            };
            let accepted = started.into_stream(config).into_fallible().await;
            let mut stream = accepted.map_err(|(error, stream)| {
                (
                    ConnectionRejection::from_handshake_error(&error, take_role_rejection()),
                    Some(stream),
                )
            })?;
            match self.proof.send(&mut stream).await {
                Ok(()) => Ok(stream),
                Err(failure) => Err((failure.into(), Some(stream.into_inner().0))),
            }
        };
        let handshake = ROLE_REJECTION.scope(RefCell::new(None), handshake);
        // Boxed, because the state of a handshake takes kilobytes and this future is moved around.
        tokio::time::timeout(self.limits.handshake_timeout, Box::pin(handshake))
            .await
            .unwrap_or(Err((ConnectionRejection::HandshakeTimedOut, None)))
    }
}

impl OpenConnectionGuard {
    fn new(gauge: &Gauge) -> Self {
        gauge.increment(1.0);
        Self(gauge.clone())
    }
}

impl Drop for OpenConnectionGuard {
    fn drop(&mut self) {
        self.0.decrement(1.0);
    }
}

/// Reads and discards what a rejected client still sends. Closing a socket with unread data would
/// reset the connection. The client's next write would then fail, and the client would give up
/// before it has read why it was rejected.
async fn drain_before_close(mut stream: TcpStream) {
    let drain = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut stream.take(MAX_DRAIN_BYTES), &mut tokio::io::sink()).await
    };
    // The result does not matter: the client has read the reason by now, or never will.
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, drain).await;
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    // This lets a restarted node bind its port while old connections are in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Returns the client's identity and when its certificate expires, or `None` if it presented no
/// certificate. The verifier has parsed the certificate before, so parsing it can't fail here.
fn peer_identity_and_expiry(stream: &TlsStream<TcpStream>) -> Option<(Identity, SystemTime)> {
    let certificate = stream.get_ref().1.peer_certificates()?.first()?;
    Some((Identity::from_certificate(certificate).ok()?, certificate_expiry(certificate)?))
}

async fn back_off_after_accept_error(error: &io::Error) {
    // The client is gone already, which is no reason to pause.
    if matches!(error.kind(), io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset) {
        return;
    }
    tracing::error!(%error, "this process can't accept connections: check its limit of open files");
    tokio::time::sleep(ACCEPT_ERROR_BACKOFF).await;
}
