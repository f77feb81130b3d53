//! The `Dashboard` gRPC service, which manages this node's web dashboard: it creates sign-in links,
//! shows the node's settings, certificates and browser sessions, and ends sessions.
//!
//! A browser that opens a sign-in link gets the identity of the client that requested the link.

use std::net::SocketAddr;

use leasehold_dashboard::{LINK_LIFETIME, SessionStore};
use leasehold_node::certificates::Certificates;
use leasehold_proto::v1;
use leasehold_proto::v1::dashboard_server::Dashboard;
use leasehold_transport::PeerInfo;
use tonic::{Request, Response, Status};

use super::orders::parse_order;

#[derive(Clone)]
pub struct DashboardService {
    /// Where the dashboard listens, and whether with TLS. `None`: this node has no dashboard.
    pub listener: Option<(SocketAddr, bool)>,
    pub sessions: SessionStore,
    /// The node's configuration, as lines for display.
    pub settings: Vec<String>,
    pub certificates: Certificates,
}

#[tonic::async_trait]
impl Dashboard for DashboardService {
    async fn create_sign_in_link(
        &self,
        request: Request<v1::CreateSignInLinkRequest>,
    ) -> Result<Response<v1::CreateSignInLinkResponse>, Status> {
        let (listen, is_encrypted) = self.listener.ok_or_else(|| {
            Status::failed_precondition(
                "this node serves no dashboard: add a section [dashboard] to its configuration, with \
                 `listen` and either `plain_text` or [dashboard.tls], and restart it",
            )
        })?;
        let peer = request.extensions().get::<PeerInfo>();
        let peer = peer.ok_or_else(|| Status::internal("the client is not known"))?;
        let link = self.sessions.create_link(peer.identity.clone(), peer.certificate.clone());
        let link = link.ok_or_else(|| Status::internal("the system gave no random bytes"))?;
        Ok(Response::new(v1::CreateSignInLinkResponse {
            path: format!("/sign-in?link={link}"),
            valid_for_ms: LINK_LIFETIME.as_secs() * 1_000,
            listen: listen.to_string(),
            is_encrypted,
        }))
    }

    async fn show_settings(
        &self,
        _request: Request<v1::ShowSettingsRequest>,
    ) -> Result<Response<v1::ShowSettingsResponse>, Status> {
        let to_unix_s = |time_s: Option<u64>| {
            time_s.and_then(|time_s| time_s.try_into().ok()).unwrap_or(i64::MAX)
        };
        // A chain is valid only until the earliest expiry among its certificates.
        let certificates = self.certificates.expiries().map(|(file, chain)| v1::CertificateInUse {
            file: file.display().to_string(),
            ends_unix_s: to_unix_s(chain.iter().map(|expiry| expiry.ends_s).min()),
            warn_from_unix_s: to_unix_s(chain.iter().map(|expiry| expiry.warn_from_s).min()),
        });
        Ok(Response::new(v1::ShowSettingsResponse {
            settings: self.settings.clone(),
            certificates: certificates.collect(),
            sessions: self.sessions.list(),
        }))
    }

    async fn end_session(
        &self,
        request: Request<v1::EndSessionRequest>,
    ) -> Result<Response<v1::EndSessionResponse>, Status> {
        let v1::EndSessionRequest { number, reason } = request.get_ref();
        // `parse_order` returns the operator's name and reason for a Raft log entry. Ending a
        // session writes no entry, so it is called only to validate the reason.
        parse_order(&request, reason)?;
        if !self.sessions.end(*number) {
            return Err(Status::not_found(format!("this node has no session {number}")));
        }
        Ok(Response::new(v1::EndSessionResponse {}))
    }
}
