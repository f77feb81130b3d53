//! Checks which operators may send which request, and notes changes in the audit trail.
//!
//! [`AccessLayer`] is a layer around all services at the operators' port. So no service can forget the
//! check. Requests that only read are checked, and not noted unless they are refused.

mod methods;
mod parameters;

use std::convert::Infallible;
use std::mem::replace;
use std::net::SocketAddr;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::{BodyExt, Full};
use leasehold_clock::Clock;
use leasehold_core::id::{NodeId, ShortText};
use leasehold_node::actors::audit::AuditHandle;
use leasehold_proto::v1;
use leasehold_transport::{GrpcFrameTracker, PeerInfo, Role};
use methods::method_name;
pub use methods::{ADMIN_SERVICES, required_role};
use parameters::request_parameters;
use tonic::body::Body;
use tonic::codegen::http::{Extensions, Request, Response};
use tonic::{Code, Status};
use tower::{Layer, Service};

/// The limit of tonic for a message.
const MAX_MESSAGE_BYTES: usize = 4 << 20;

/// Puts the checks around services.
#[derive(Clone)]
pub struct AccessLayer {
    pub node: NodeId,
    pub clock: Clock,
    pub audit: AuditHandle,
}

#[derive(Clone)]
pub struct AccessService<S> {
    services: S,
    access: AccessLayer,
}

/// A noted request, until its result is known. If the client stops waiting before that, the entry
/// says so.
struct AuditGuard {
    audit: AuditHandle,
    entry: v1::AuditEntry,
}

impl<S> Layer<S> for AccessLayer {
    type Service = AccessService<S>;

    fn layer(&self, services: S) -> AccessService<S> {
        AccessService { services, access: self.clone() }
    }
}

impl<S> Service<Request<Body>> for AccessService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S: Clone + Send + 'static,
    S::Future: Send,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.services.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        // The clone is not ready yet, so this call takes the service that is.
        let another = self.services.clone();
        let mut services = replace(&mut self.services, another);
        let wanted = required_role(request.uri().path());
        let peer = request.extensions().get::<PeerInfo>();
        let role = Role::highest_operator_role(peer.and_then(|peer| peer.identity.as_deref()));
        if wanted == Role::Viewer && role.is_some() {
            return Box::pin(services.call(request));
        }
        let access = self.access.clone();
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let message = match read_whole_body(body).await {
                Ok(message) => message,
                Err(status) => return Ok(status.into_http()),
            };
            let (path, extensions) = (head.uri.path(), &head.extensions);
            let attempt = access.begin_audit(path, role, extensions, &message);
            if role.is_none_or(|role| role < wanted) {
                let status = permission_denied(path, role, wanted);
                attempt.finish(Some(&status));
                return Ok(status.into_http());
            }
            let request = Request::from_parts(head, Body::new(Full::new(message)));
            let response = services.call(request).await?;
            // An error has its status in the headers, because it has no body.
            attempt.finish(Status::from_header_map(response.headers()).as_ref());
            Ok(response)
        })
    }
}

impl AccessLayer {
    /// Notes a client that was rejected before it could send a request.
    pub fn record_rejected(&self, address: SocketAddr, why: &str) {
        self.record(v1::AuditEntry {
            address: address.to_string(),
            action: "connect".to_owned(),
            result: v1::AuditResult::Refused.into(),
            detail: ShortText::from_text_lossy(why).into(),
            ..v1::AuditEntry::default()
        });
    }

    /// Notes something that is no request of the API, such as a sign-in.
    pub fn record(&self, entry: v1::AuditEntry) {
        let v1::AuditEntry { node_id, unix_ms, times, .. } = self.base_entry();
        self.audit.record(v1::AuditEntry { node_id, unix_ms, times, ..entry });
    }

    fn begin_audit(
        &self,
        path: &str,
        role: Option<Role>,
        extensions: &Extensions,
        message: &[u8],
    ) -> AuditGuard {
        let peer = extensions.get::<PeerInfo>();
        let identity = peer.and_then(|peer| peer.identity.as_deref());
        let mut parameters = request_parameters(path, message);
        let entry = v1::AuditEntry {
            who: ShortText::from_text_lossy(
                identity.and_then(|it| it.name.as_deref()).unwrap_or_default(),
            )
            .into(),
            role: identity.and(role).map_or("", Role::as_str).to_owned(),
            address: peer.map(|peer| peer.address.to_string()).unwrap_or_default(),
            action: ShortText::from_text_lossy(method_name(path)).into(),
            reason: parameters.remove("reason").unwrap_or_default(),
            parameters: parameters.into_iter().collect(),
            result: v1::AuditResult::Unknown.into(),
            ..self.base_entry()
        };
        AuditGuard { audit: self.audit.clone(), entry }
    }

    fn base_entry(&self) -> v1::AuditEntry {
        let (node_id, unix_ms) = (self.node.0, self.clock.wall_ms());
        v1::AuditEntry { node_id, unix_ms, times: 1, ..v1::AuditEntry::default() }
    }
}

impl AuditGuard {
    /// Notes the result. `None`: the request was successful.
    fn finish(mut self, status: Option<&Status>) {
        let code = status.map_or(Code::Ok, Status::code);
        let result = match code {
            Code::Ok => v1::AuditResult::Done,
            Code::PermissionDenied
            | Code::FailedPrecondition
            | Code::InvalidArgument
            | Code::NotFound
            | Code::AlreadyExists
            | Code::OutOfRange
            | Code::Unauthenticated
            | Code::Unimplemented => v1::AuditResult::Refused,
            Code::Cancelled
            | Code::Unknown
            | Code::DeadlineExceeded
            | Code::ResourceExhausted
            | Code::Aborted
            | Code::Internal
            | Code::Unavailable
            | Code::DataLoss => v1::AuditResult::Failed,
        };
        self.entry.result = result.into();
        self.entry.detail = ShortText::from_text_lossy(status.map_or("", Status::message)).into();
    }
}

impl Drop for AuditGuard {
    fn drop(&mut self) {
        self.audit.record(std::mem::take(&mut self.entry));
    }
}

fn permission_denied(path: &str, role: Option<Role>, wanted: Role) -> Status {
    let (name, wanted) = (method_name(path), wanted.as_str());
    let role = role.map_or("no role for operators", Role::as_str);
    Status::permission_denied(format!(
        "{name} needs a certificate with the role {wanted}, and yours has {role}"
    ))
}

/// Reads the whole request. One that announces too much is rejected before it has arrived.
async fn read_whole_body(mut body: Body) -> Result<Bytes, Status> {
    let (mut read, mut framing) = (Vec::new(), GrpcFrameTracker::default());
    while let Some(frame) = body.frame().await {
        let part = frame?.into_data().unwrap_or_default();
        framing.advance(&part);
        read.extend_from_slice(&part);
        let announced = read.len().saturating_add(framing.missing());
        if announced > GrpcFrameTracker::PREFIX_BYTES + MAX_MESSAGE_BYTES {
            return Err(Status::invalid_argument(format!(
                "the request is too large: it may have {MAX_MESSAGE_BYTES} bytes at most"
            )));
        }
    }
    Ok(read.into())
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use leasehold_actor::CancellationToken;
    use leasehold_node::actors::audit::{AuditTask, audit_mailbox};
    use leasehold_node::config::AuditConfig;
    use leasehold_transport::Identity;
    use tower::{ServiceExt, service_fn};

    use super::*;

    #[test]
    fn the_highest_role_counts_and_other_roles_give_no_right() {
        let with = |roles: &[Role]| {
            let roles = roles.iter().copied().collect();
            Role::highest_operator_role(Some(&Identity { roles, ..Identity::default() }))
        };
        assert_eq!(Role::highest_operator_role(None), Some(Role::Admin));
        assert_eq!(with(&[Role::Viewer, Role::Operator, Role::Peer]), Some(Role::Operator));
        assert_eq!(with(&[Role::Engine, Role::Peer]), None);
    }

    /// Otherwise the listener would tell the client to retry, because its share is too small for so much.
    #[tokio::test]
    async fn a_request_that_announces_too_much_is_rejected_for_good() {
        let prefix = |length| [&[0][..], &u32::try_from(length).unwrap().to_be_bytes()].concat();
        let read = async |length: usize, rest: Vec<u8>| {
            let body = Body::new(Full::from([prefix(length), rest].concat()));
            read_whole_body(body).await.map(|read| read.len()).map_err(|status| status.code())
        };
        let most = MAX_MESSAGE_BYTES;
        assert_eq!(read(most, vec![0; most]).await, Ok(GrpcFrameTracker::PREFIX_BYTES + most));
        assert_eq!(read(most + 1, Vec::new()).await, Err(Code::InvalidArgument));
        assert_eq!(read(0, vec![0; most + 1]).await, Err(Code::InvalidArgument));
        assert_eq!(read(0, prefix(most)).await, Err(Code::InvalidArgument), "a second message");
    }

    #[tokio::test]
    async fn a_change_is_noted_with_its_result_even_if_the_client_does_not_wait() {
        let (audit, inbox) = audit_mailbox();
        let stop = CancellationToken::new();
        let home = tempfile::tempdir().unwrap();
        let task = AuditTask::new(inbox, &AuditConfig::default(), home.path(), &Default::default())
            .unwrap();
        tokio::spawn(task.run(stop.clone()));
        let access = AccessLayer { node: NodeId(7), clock: Clock::Steady, audit: audit.clone() };
        let request = |path: &str| {
            let message = [&[0, 0, 0, 0, 2][..], b"\x08\x02"].concat();
            Request::builder().uri(path).body(Body::new(Full::from(message))).unwrap()
        };
        let answering = access.layer(service_fn(|request: Request<Body>| {
            let status = if request.uri().path().ends_with("FenceNode") {
                Status::failed_precondition("fenced already")
            } else {
                Status::ok("")
            };
            ready(Ok(status.into_http()))
        }));
        for name in ["RemoveNode", "FenceNode", "Status"] {
            let path = format!("/leasehold.v1.Admin/{name}");
            answering.clone().oneshot(request(&path)).await.unwrap();
        }
        let silent = access.layer(service_fn(|_: Request<Body>| pending()));
        let asked = silent.oneshot(request("/leasehold.v1.Admin/RemoveNode"));
        let waited = tokio::time::timeout(std::time::Duration::from_millis(1), asked).await;
        assert!(waited.is_err());
        let entries = audit.list(v1::ListAuditRequest::default()).await.unwrap();
        let seen = entries.iter().map(|it| (&*it.action, &*it.parameters["node_id"], it.result()));
        let expected = [
            ("RemoveNode", "2", v1::AuditResult::Done),
            ("FenceNode", "2", v1::AuditResult::Refused),
            ("RemoveNode", "2", v1::AuditResult::Unknown),
        ];
        assert!(seen.eq(expected), "{entries:?}");
    }
}
