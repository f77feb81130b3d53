//! Serves HTTP on a listener: pages, and gRPC.
//!
//! Each connection has a task, and so has each gRPC request on it. All of these tasks are started
//! here, so that each uses a processor only when it is its client's turn.

use std::convert::Infallible;
use std::error::Error;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::{Body as HttpBody, Incoming};
use hyper::header::HeaderValue;
use hyper::rt::Executor;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::{Code, Status};
use tower::{Service, ServiceExt};

use crate::connection::Socket;
use crate::listener::connection_state::ConnectionState;
use crate::{Listener, ListenerKind, PeerInfo};

/// Time to receive the head of a request. It fits in one packet, so a client that needs longer only
/// holds a connection.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the server pings an idle connection, so that a client that vanished frees its place. A
/// client that answers is alive, even if it has not sent a request yet. So the interval is shorter
/// than [`ConnectionTimeouts::first_request`](crate::VisitLimits::first_request).
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Requests in progress on one connection. An engine host with a thousand phone calls batches its
/// requests.
const STREAMS_PER_CONNECTION_MAX: u32 = 1_024;
/// Requests that a client may cancel before the node has read them: as many as may be in progress.
/// hyper's own limit is some twenty. With that, an engine that cancels all its requests at once
/// would lose its connection, and running phone calls would lose their renewals.
const MAX_RESET_STREAMS: usize = STREAMS_PER_CONNECTION_MAX as usize;
/// How long requests in progress may take when a server stops. A client that stalls can't delay the
/// stop for longer.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Serves pages until `stop`, then lets requests in progress finish. The service finds a
/// [`PeerInfo`] in the extensions of each request. If this panics, start it again with a clone of
/// the listener, whose socket is still bound.
pub async fn serve_http<S, B>(listener: Listener, service: S, stop: CancellationToken)
where
    S: Service<Request<Incoming>, Response = Response<B>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<Box<dyn Error + Send + Sync>>,
    B: HttpBody + Send + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let tracked = tower::service_fn(move |request: Request<Incoming>| {
        // While `call` exists, the connection counts as used. It reserves 0 bytes, because the
        // service itself limits what a request may send.
        let call = request
            .extensions()
            .get()
            .and_then(|peer: &PeerInfo| peer.connection_state.try_begin_request(0));
        let answered = service.clone().oneshot(request);
        async move {
            let answer = answered.await;
            drop(call);
            answer
        }
    });
    serve(listener, http1_builder, tracked, stop).await;
}

/// Like [`serve_http`], for gRPC services such as tonic's `Routes`.
pub async fn serve_grpc<S>(listener: Listener, service: S, stop: CancellationToken)
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>
        + Clone
        + Send
        + 'static,
    S::Future: Send,
{
    let service = service.map_request(|request: Request<Incoming>| request.map(Body::new));
    serve(listener, http2_builder, service, stop).await;
}

fn http1_builder(executor: ClientExecutor) -> Builder<ClientExecutor> {
    // HTTP/1 only: a client that begins HTTP/2 and then stops would hold its connection forever.
    let mut builder = Builder::new(executor).http1_only();
    builder.http1().timer(TokioTimer::new()).header_read_timeout(HEADER_READ_TIMEOUT);
    builder
}

fn http2_builder(executor: ClientExecutor) -> Builder<ClientExecutor> {
    let mut builder = Builder::new(executor).http2_only();
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
        .max_pending_accept_reset_streams(MAX_RESET_STREAMS)
        .max_local_error_reset_streams(MAX_RESET_STREAMS);
    builder
}

async fn serve<S, B>(
    listener: Listener,
    protocol: fn(ClientExecutor) -> Builder<ClientExecutor>,
    service: S,
    stop: CancellationToken,
) where
    S: Service<Request<Incoming>, Response = Response<B>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<Box<dyn Error + Send + Sync>>,
    B: HttpBody + Send + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let mut incoming = listener.incoming();
    let mut open = JoinSet::new();
    loop {
        let connection = tokio::select! {
            biased;
            () = stop.cancelled() => break,
            Some(_) = open.join_next() => continue,
            connection = incoming.next() => match connection {
                Some(connection) => connection,
                // The listener has stopped accepting.
                None => break,
            },
        };
        let peer = connection.peer().clone();
        let visit = Arc::clone(&peer.connection_state);
        let builder = protocol(ClientExecutor(Arc::clone(&visit)));
        let with_peer = service.clone().map_request(move |mut request: Request<Incoming>| {
            request.extensions_mut().insert(peer.clone());
            request
        });
        let stop = stop.clone();
        let client = Arc::clone(&visit);
        client.spawn_connection(&mut open, async move {
            let service = TowerToHyperService::new(with_peer);
            let mut served = pin!(builder.serve_connection(TokioIo::new(connection), service));
            let ended = tokio::select! {
                ended = &mut served => Some(ended),
                () = stop.cancelled() => None,
                () = visit.wait_for_max_age() => None,
            };
            let ended = match ended {
                Some(ended) => ended,
                // The server stops, or the connection is too old. Requests in progress may finish.
                None => {
                    served.as_mut().graceful_shutdown();
                    served.await
                }
            };
            if let Err(error) = ended {
                tracing::debug!(%error, "an HTTP connection ended early");
            }
        });
    }
    let workers = incoming.into_workers();
    let ended = async { while open.join_next().await.is_some() {} };
    let _ = tokio::time::timeout(SHUTDOWN_GRACE_PERIOD, ended).await;
    workers.stop().await;
}

/// Starts a task for each gRPC request of a connection. hyper calls this.
#[derive(Clone, Debug)]
struct ClientExecutor(Arc<ConnectionState>);

impl<F> Executor<F> for ClientExecutor
where
    F: Future<Output = ()> + Send + 'static,
{
    fn execute(&self, work: F) {
        self.0.spawn_request(work);
    }
}

/// The message of the gRPC status `UNAVAILABLE`, or the page, that such a client gets.
pub const NO_FREE_CONNECTIONS: &str = "this node has no free connections: use another node, or \
                                       close connections that are not needed";
/// How long such a client may take to send its first request, and to read the response. A client
/// connects because it has a request, so one round trip is enough.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether a node answered a request only to say that it has no free connections. Then it did
/// nothing else.
#[must_use]
pub fn is_connection_limit_error(status: &Status) -> bool {
    status.code() == Code::Unavailable && status.message() == NO_FREE_CONNECTIONS
}

/// Tells a client that the node has no free connections: answers the first request on this
/// connection, and closes it. With an ordinary response, the client knows the reason, and that the
/// node did nothing.
pub(crate) async fn reject_over_limit(
    stream: Socket,
    kind: ListenerKind,
    visit: &Arc<ConnectionState>,
) {
    let (protocol, answer): (fn(_) -> _, fn() -> _) = match kind {
        ListenerKind::Engines | ListenerKind::Admin | ListenerKind::Peers => {
            (http2_builder, connection_limit_status)
        }
        ListenerKind::Http | ListenerKind::Dashboard | ListenerKind::Exchange => {
            (http1_builder, connection_limit_page)
        }
    };
    let answered = Arc::new(Notify::new());
    let asked = Arc::clone(&answered);
    let service = tower::service_fn(move |_: Request<Incoming>| {
        asked.notify_one();
        std::future::ready(Ok::<_, Infallible>(answer()))
    });
    let builder = protocol(ClientExecutor(Arc::clone(visit)));
    let service = TowerToHyperService::new(service);
    let mut served = pin!(builder.serve_connection(TokioIo::new(stream), service));
    let serve = async {
        tokio::select! {
            _ = &mut served => return,
            () = answered.notified() => {}
        }
        // The client gets the response, and may not send further requests.
        served.as_mut().graceful_shutdown();
        let _ = served.await;
    };
    // The result does not matter: the client has read the reason by now, or never will.
    let _ = tokio::time::timeout(REJECTION_TIMEOUT, serve).await;
}

fn connection_limit_status() -> Response<Body> {
    Status::unavailable(NO_FREE_CONNECTIONS).into_http()
}

fn connection_limit_page() -> Response<Body> {
    let mut page = Response::new(Body::new(format!("{NO_FREE_CONNECTIONS}\n")));
    *page.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    let text = HeaderValue::from_static("text/plain; charset=utf-8");
    page.headers_mut().insert(hyper::header::CONTENT_TYPE, text);
    page
}
