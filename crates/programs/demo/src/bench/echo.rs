//! The benchmark's baseline: a bare gRPC server that answers every checkout (a request for a
//! license) with a canned grant.
//!
//! It shows the best that any gRPC server can do on this machine. It runs one single-threaded
//! runtime per core, and has none of a node's serving code, such as client limits and fair
//! scheduling. `leasehold bench` runs the same load against it and against a real node.

use std::net::SocketAddr;
use std::sync::Arc;

use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use leasehold_client::Endpoint;
use leasehold_transport::Transport;
use leasehold_wire::v1;
use leasehold_wire::v1::licensing_server::{Licensing, LicensingServer};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Handle};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{Request, Response, Status};

use super::node::EmbeddedNode;
use super::{FEATURE, core_count, load, open_connections, threads};

/// The server that a node is compared with. It uses the node's certificates, and stops when it is
/// dropped.
pub(super) struct EchoServer {
    address: SocketAddr,
    _stop: DropGuard,
}

/// Answers each checkout with the same prepared grant.
struct EchoService {
    granted: v1::CheckoutAnswer,
}

impl EchoServer {
    /// Starts the echo server. Its answer is a copy of a real grant from `node`, so that both
    /// servers send the same bytes.
    pub(super) async fn start(node: &EmbeddedNode) -> anyhow::Result<Self> {
        // One connection, with the certificate of engine (license client) number 0.
        let node_connections = open_connections(&node.endpoint(), &node.security(0), 1)?;
        let service = Arc::new(EchoService {
            granted: load::check_out_and_in(&node_connections[0], FEATURE).await?,
        });
        let tls = match node.engines_transport()? {
            Transport::PlainText => None,
            Transport::Tls(tls) => Some(TlsAcceptor::from(tls.config())),
        };
        let stop = CancellationToken::new();
        let runtimes = (0..core_count()).map(|_| start_runtime(stop.clone()));
        let runtimes = runtimes.collect::<std::io::Result<Vec<Handle>>>()?;
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        tokio::spawn(stop.clone().run_until_cancelled_owned(async move {
            // Connections go to the runtimes round-robin. `into_std` detaches a socket from this
            // runtime, so that `serve` can register it with the other one.
            for runtime in runtimes.iter().cycle() {
                let stream = listener.accept().await?.0.into_std()?;
                runtime.spawn(serve(stream, tls.clone(), Arc::clone(&service)));
            }
            anyhow::Ok(())
        }));
        Ok(Self { address, _stop: stop.drop_guard() })
    }

    pub(super) fn endpoint(&self) -> Endpoint {
        Endpoint { address: self.address.to_string(), site: String::new() }
    }
}

/// Starts a single-threaded runtime on a thread of its own. It runs until `stop` is canceled.
fn start_runtime(stop: CancellationToken) -> std::io::Result<Handle> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    let thread = std::thread::Builder::new().name(threads::ECHO_THREAD_NAME.to_owned());
    thread.spawn(move || runtime.block_on(stop.cancelled()))?;
    Ok(handle)
}

/// Serves one connection until it closes.
async fn serve(
    stream: std::net::TcpStream,
    tls: Option<TlsAcceptor>,
    service: Arc<EchoService>,
) -> anyhow::Result<()> {
    stream.set_nodelay(true)?;
    let stream = TcpStream::from_std(stream)?;
    let service = TowerToHyperService::new(LicensingServer::from_arc(service));
    let mut http = http2::Builder::new(TokioExecutor::new());
    http.max_concurrent_streams(1_024);
    let served = match tls {
        Some(tls) => http.serve_connection(TokioIo::new(tls.accept(stream).await?), service).await,
        None => http.serve_connection(TokioIo::new(stream), service).await,
    };
    Ok(served?)
}

#[tonic::async_trait]
impl Licensing for EchoService {
    async fn checkout(
        &self,
        request: Request<v1::CheckoutRequest>,
    ) -> Result<Response<v1::CheckoutResponse>, Status> {
        let answers = vec![self.granted.clone(); request.into_inner().items.len()];
        Ok(Response::new(v1::CheckoutResponse { answers }))
    }

    async fn renew(
        &self,
        _request: Request<v1::RenewRequest>,
    ) -> Result<Response<v1::RenewResponse>, Status> {
        Err(Status::unimplemented("the benchmark sends no renewals"))
    }

    async fn checkin(
        &self,
        request: Request<v1::CheckinRequest>,
    ) -> Result<Response<v1::CheckinResponse>, Status> {
        let accepted = v1::checkin_answer::Answer::Accepted(v1::Accepted {});
        let answer = v1::CheckinAnswer { answer: Some(accepted) };
        let answers = vec![answer; request.into_inner().items.len()];
        Ok(Response::new(v1::CheckinResponse { answers, uncounted: Vec::new() }))
    }

    async fn report(
        &self,
        _request: Request<v1::ReportRequest>,
    ) -> Result<Response<v1::ReportResponse>, Status> {
        Err(Status::unimplemented("the benchmark reports no work"))
    }

    async fn list_nodes(
        &self,
        _request: Request<v1::ListNodesRequest>,
    ) -> Result<Response<v1::ListNodesResponse>, Status> {
        Err(Status::unimplemented("the benchmark does not ask for other nodes"))
    }
}
