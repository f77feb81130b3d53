//! A service that answers engines' requests with prepared messages, and does nothing else.

use std::thread::{self, JoinHandle};
use std::time::Duration;

use leasehold_client::Endpoint;
use leasehold_proto::v1;
use leasehold_proto::v1::licensing_server::{Licensing, LicensingServer};
use leasehold_tls::{Limits, Listener, ListenerKind, VisitLimits, serve_grpc};
use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::node::EmbeddedNode;
use super::{FEATURE, connections, load};

/// The server that a node is compared with. It uses the node's certificates and settings.
pub(super) struct Echo {
    endpoint: Endpoint,
    stop: CancellationToken,
    server: JoinHandle<()>,
}

/// Answers each checkout with the same prepared grant.
#[derive(Clone)]
struct EchoService {
    granted: v1::CheckoutAnswer,
}

impl Echo {
    /// Starts the echo. Its answer is a copy of a grant that `node` made, so that both servers send
    /// the same bytes.
    pub(super) async fn start(node: &EmbeddedNode) -> anyhow::Result<Self> {
        let to_node = connections(&node.endpoint(), &node.security(), 1)?;
        let granted = load::granted_once(&to_node[0], FEATURE).await?;
        let address = "127.0.0.1:0".parse()?;
        let transport = node.engines_transport()?;
        let kind = ListenerKind::Engines;
        // A listener closes a connection that has no request within `first_request`. A node reports
        // its requests to the listener, but the echo does not. So the echo gets a limit that is
        // longer than the benchmark.
        let visit = VisitLimits { first_request: Duration::from_secs(3_600), ..Default::default() };
        let limits = Limits { visit, ..Limits::of(kind) };
        let listener = Listener::bind(kind, address, transport, limits)?;
        let endpoint =
            Endpoint { address: listener.address().to_string(), site: node.endpoint().site };
        let stop = CancellationToken::new();
        let routes = Routes::new(LicensingServer::new(EchoService { granted })).prepare();
        let served = serve_grpc(listener, routes, stop.clone());
        // The echo runs on its own threads, like a node's listener. The clients run on other
        // threads.
        let runtime = Runtime::new()?;
        let server = thread::spawn(move || runtime.block_on(served));
        Ok(Self { endpoint, stop, server })
    }

    pub(super) fn endpoint(&self) -> Endpoint {
        self.endpoint.clone()
    }

    pub(super) fn stop(self) {
        self.stop.cancel();
        // An error does not matter here, because all measurements are done.
        let _ = self.server.join();
    }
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
