//! The `Dashboard` gRPC service: it creates sign-in links and invitations, lists and revokes them
//! and their sessions, and shows the node's settings and certificates.
//!
//! A browser that opens a sign-in link gets the identity of the client that requested the link.
//! An invitation has a name, a role and a lifetime of its own.

mod ledger_sessions;
mod link_rate;

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use leasehold_ledger::cloud::DAY_MS;
use leasehold_ledger::id::ShortText;
use leasehold_ledger::sign_ins::{Inviter, SignInLink, SignInRole};
use leasehold_node::actors::history::cluster_time_ms;
use leasehold_node::actors::node_context::NodeContext;
use leasehold_node::certificates::Certificates;
use leasehold_sessions::{
    InvitationNumber, LINK_LIFETIME, MAX_SESSION_AGE, SessionStore, UserIdentity, generate_secret,
    hash_secret, shared_token,
};
use leasehold_transport::{ClientCertificate, PeerInfo, Role};
use leasehold_wire::v1::dashboard_server::Dashboard;
use leasehold_wire::{parse_field, v1};
use tonic::{Request, Response, Status};

use super::orders::parse_order;

pub use ledger_sessions::LedgerSessions;

/// If the cluster has not stored a personal link after this time, the client gets a local one.
const SHARED_LINK_TIMEOUT: Duration = Duration::from_secs(2);
/// Browsers keep no cookie for more than 400 days.
const INVITATION_LIFETIMES_MS: RangeInclusive<u64> = 1_000..=400 * DAY_MS;
/// An unused link must not wait in a mailbox for months.
const INVITATION_LINK_LIFETIME_MS: u64 = 7 * DAY_MS;
/// Leaves room for the inviter in the 200 bytes with which the audit trail names a person.
const MAX_NAME_BYTES: usize = 80;

#[derive(Clone)]
pub struct DashboardService {
    /// Where the dashboard listens, and whether with TLS. `None`: this node has no dashboard.
    pub listener: Option<(SocketAddr, bool)>,
    /// The dashboard's public URL, if the configuration has one.
    pub url: Option<String>,
    pub sessions: SessionStore,
    pub shared_sessions: Arc<LedgerSessions>,
    /// The node's configuration, as lines for display.
    pub settings: Vec<String>,
    pub certificates: Certificates,
    pub monitoring: crate::http::HttpState,
    pub context: NodeContext,
}

#[tonic::async_trait]
impl Dashboard for DashboardService {
    async fn create_sign_in_link(
        &self,
        request: Request<v1::CreateSignInLinkRequest>,
    ) -> Result<Response<v1::CreateSignInLinkResponse>, Status> {
        let location = self.location()?;
        let peer = peer_info(&request)?;
        let (link, secret) = self.personal_link(peer)?;
        let share = async {
            if !self.shared_sessions.has_leader().await || !self.shared_sessions.admit(&link) {
                return None;
            }
            let (number, _) = self.shared_sessions.create(link).await.ok()?;
            Some(shared_token(number, &secret))
        };
        let shared = tokio::time::timeout(SHARED_LINK_TIMEOUT, share).await.ok().flatten();
        let is_shared = shared.is_some();
        let local = || self.sessions.create_link(peer.identity.clone(), peer.certificate.clone());
        Ok(Response::new(v1::CreateSignInLinkResponse {
            path: link_path(&shared.or_else(local).ok_or_else(no_random_bytes)?),
            valid_for_ms: LINK_LIFETIME.as_secs() * 1_000,
            is_shared,
            ..location
        }))
    }

    async fn create_invitation(
        &self,
        request: Request<v1::CreateInvitationRequest>,
    ) -> Result<Response<v1::CreateInvitationResponse>, Status> {
        let location = self.location()?;
        let v1::CreateInvitationRequest { name, role, lifetime_ms, reason, if_missing } =
            request.get_ref();
        let order = parse_order(&request, reason)?;
        if !INVITATION_LIFETIMES_MS.contains(lifetime_ms) {
            return Err(Status::invalid_argument("the lifetime must be from 1 s to 400 days"));
        }
        let is_same = |entry: &v1::DashboardSession| {
            entry.who == name.trim() && entry.role == *role && !entry.invited_by.is_empty()
        };
        if let Some(earlier) = self.list().filter(is_same).last().filter(|_| *if_missing) {
            let (number, lifetime_ms) = (earlier.number, earlier.ends_in_ms);
            return Ok(Response::new(v1::CreateInvitationResponse {
                link: None,
                number,
                lifetime_ms,
                was_so: true,
            }));
        }
        let (own, secret) = self.personal_link(peer_info(&request)?)?;
        let inviter = Inviter {
            name: if own.name == ShortText::default() { order.by } else { own.name.clone() },
            invitation: request.extensions().get::<InvitationNumber>().map(|number| number.0),
        };
        // Only administrators get here, so no role is above the inviter's.
        let link = SignInLink {
            name: parse_name(name)?,
            role: parse_role(role)?,
            inviter: Some(inviter),
            link_ends_ms: own.created_ms.saturating_add_unsigned(INVITATION_LINK_LIFETIME_MS),
            session_ends_ms: own.created_ms.saturating_add_unsigned(*lifetime_ms),
            ..own
        };
        let (number, lifetime_ms) = self.shared_sessions.create(link).await?;
        let link = Some(v1::CreateSignInLinkResponse {
            path: link_path(&shared_token(number, &secret)),
            valid_for_ms: lifetime_ms.min(INVITATION_LINK_LIFETIME_MS),
            is_shared: true,
            ..location
        });
        Ok(Response::new(v1::CreateInvitationResponse { link, number, lifetime_ms, was_so: false }))
    }

    async fn list_sessions(
        &self,
        _request: Request<v1::ListSessionsRequest>,
    ) -> Result<Response<v1::ListSessionsResponse>, Status> {
        Ok(Response::new(v1::ListSessionsResponse { sessions: self.list().collect() }))
    }

    async fn show_metrics(
        &self,
        _request: Request<v1::ShowMetricsRequest>,
    ) -> Result<Response<v1::ShowMetricsResponse>, Status> {
        let (_, readiness) = self.monitoring.readiness.report(true);
        let metrics = self.monitoring.telemetry.render().await;
        Ok(Response::new(v1::ShowMetricsResponse { metrics, readiness }))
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
            time_zone: self.context.calendar.time_zone_name().to_owned(),
            certificates: certificates.collect(),
            cluster_unix_ms: Some(cluster_time_ms(&self.context)),
            sessions: self.list().filter(|entry| !entry.is_unused_link).collect(),
        }))
    }

    async fn end_session(
        &self,
        request: Request<v1::EndSessionRequest>,
    ) -> Result<Response<v1::EndSessionResponse>, Status> {
        let v1::EndSessionRequest { number, reason } = request.get_ref();
        // This only validates the reason, which the access layer writes to the audit trail.
        parse_order(&request, reason)?;
        let session = self.list().find(|session| session.number == *number);
        let has_ended =
            self.sessions.end_local(*number) || self.shared_sessions.revoke(*number).await?;
        let mut response = Response::new(v1::EndSessionResponse { was_so: !has_ended });
        if let Some(session) = session.filter(|session| !session.who.is_empty()) {
            response.extensions_mut().insert(crate::access::AuditedName(session.who));
        }
        Ok(response)
    }
}

impl DashboardService {
    /// The fields of a link that say where the dashboard is.
    fn location(&self) -> Result<v1::CreateSignInLinkResponse, Status> {
        let (listen, is_encrypted) = self.listener.ok_or_else(|| {
            Status::failed_precondition(
                "this node serves no dashboard: add a section [dashboard] to its configuration, with \
                 `listen` and either `plain_text` or [dashboard.tls], and restart it",
            )
        })?;
        let listen = listen.to_string();
        let url = self.url.clone().unwrap_or_default();
        Ok(v1::CreateSignInLinkResponse { listen, is_encrypted, url, ..Default::default() })
    }

    /// A link with the client's own identity, and its secret. It is not stored yet.
    fn personal_link(&self, peer: &PeerInfo) -> Result<(SignInLink, String), Status> {
        let secret = generate_secret().ok_or_else(no_random_bytes)?;
        let user = UserIdentity::of_certificate(peer.identity.clone(), peer.certificate.clone());
        let created_ms = self.shared_sessions.now_ms();
        let after = |time: Duration| created_ms.saturating_add_unsigned(time.as_secs() * 1_000);
        let link = SignInLink {
            hash: hash_secret(&secret),
            name: ShortText::from_text_lossy(&user.name()),
            role: parse_role(user.role().as_str())?,
            inviter: None,
            chain: peer.certificate.as_ref().map(ClientCertificate::to_chain).unwrap_or_default(),
            created_ms,
            link_ends_ms: after(LINK_LIFETIME),
            session_ends_ms: after(MAX_SESSION_AGE),
        };
        Ok((link, secret))
    }

    fn list(&self) -> impl Iterator<Item = v1::DashboardSession> {
        self.shared_sessions.list().into_iter().chain(self.sessions.list_local())
    }
}

fn parse_name(text: &str) -> Result<ShortText, Status> {
    let name = text.trim();
    if name.is_empty() || name.len() > MAX_NAME_BYTES {
        let message = format!("the name must have 1 to {MAX_NAME_BYTES} bytes");
        return Err(Status::invalid_argument(message));
    }
    parse_field("name", name)
}

fn parse_role(text: &str) -> Result<SignInRole, Status> {
    match Role::from_name(text) {
        Some(Role::Viewer) => Ok(SignInRole::Viewer),
        Some(Role::Operator) => Ok(SignInRole::Operator),
        Some(Role::Admin) => Ok(SignInRole::Admin),
        Some(Role::Engine | Role::Peer) | None => {
            Err(Status::invalid_argument("the role must be viewer, operator or admin"))
        }
    }
}

fn peer_info<T>(request: &Request<T>) -> Result<&PeerInfo, Status> {
    request.extensions().get().ok_or_else(|| Status::internal("the client is not known"))
}

fn link_path(token: &str) -> String {
    format!("/sign-in?link={token}")
}

fn no_random_bytes() -> Status {
    Status::internal("the system gave no random bytes")
}
