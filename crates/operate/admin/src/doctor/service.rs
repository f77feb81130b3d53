//! The gRPC handlers of the network diagnostics, which delegate to the [`Doctor`].
//!
//! Operators use the `Diagnostics` service to start, list and show runs of the diagnostics. Other
//! nodes use the internal `Doctor` service: `Echo` tests their connection to this node, and
//! `CheckPaths` asks this node to test its own connections.

use leasehold_ledger::id::ShortText;
use leasehold_node::services::peers::PeerService;
use leasehold_transport::PeerInfo;
use leasehold_wire::internal::v1 as wire;
use leasehold_wire::internal::v1::doctor_server::{self, DoctorServer};
use leasehold_wire::v1;
use leasehold_wire::v1::diagnostics_server::Diagnostics;
use tonic::{Extensions, Request, Response, Status};

use crate::doctor::{Doctor, MAX_FILLER_BYTES};

#[derive(Clone)]
pub struct DoctorService {
    pub doctor: Doctor,
}

impl DoctorService {
    /// The internal service, for the listener that other nodes connect to.
    pub fn for_peers(&self) -> DoctorServer<Self> {
        DoctorServer::new(self.clone())
    }

    /// Authenticates the sender as a node of this cluster.
    fn require_member(
        &self,
        header: Option<&wire::Header>,
        extensions: &Extensions,
    ) -> Result<(), Status> {
        PeerService { context: self.doctor.context().clone() }
            .verify_sender(header, extensions)
            .map(drop)
    }
}

#[tonic::async_trait]
impl Diagnostics for DoctorService {
    async fn run_diagnostics(
        &self,
        request: Request<v1::RunDiagnosticsRequest>,
    ) -> Result<Response<v1::RunDiagnosticsResponse>, Status> {
        let holder = request.extensions().get::<PeerInfo>().and_then(PeerInfo::holder);
        let requested_by = ShortText::from_text_lossy(&holder.unwrap_or_default().name);
        Ok(Response::new(self.doctor.run(request.get_ref().all, requested_by).await))
    }

    async fn list_diagnostics(
        &self,
        _request: Request<v1::ListDiagnosticsRequest>,
    ) -> Result<Response<v1::ListDiagnosticsResponse>, Status> {
        Ok(Response::new(v1::ListDiagnosticsResponse { runs: self.doctor.list().await? }))
    }

    async fn show_diagnostics(
        &self,
        request: Request<v1::ShowDiagnosticsRequest>,
    ) -> Result<Response<v1::ShowDiagnosticsResponse>, Status> {
        self.doctor.show(request.into_inner()).await.map(Response::new)
    }
}

#[tonic::async_trait]
impl doctor_server::Doctor for DoctorService {
    async fn echo(
        &self,
        request: Request<wire::EchoRequest>,
    ) -> Result<Response<wire::EchoResponse>, Status> {
        self.require_member(request.get_ref().header.as_ref(), request.extensions())?;
        let response_bytes = request.get_ref().wanted_bytes.min(MAX_FILLER_BYTES);
        let filler = vec![0; response_bytes as usize].into();
        let unix_ms = self.doctor.context().clock.wall_ms();
        Ok(Response::new(wire::EchoResponse { unix_ms, filler }))
    }

    async fn check_paths(
        &self,
        request: Request<wire::CheckPathsRequest>,
    ) -> Result<Response<wire::CheckPathsResponse>, Status> {
        self.require_member(request.get_ref().header.as_ref(), request.extensions())?;
        Ok(Response::new(wire::CheckPathsResponse { paths: self.doctor.check_own_paths().await }))
    }
}
