//! Authorization and audit logging for the operators' API, as a tower middleware.
//!
//! [`AccessLayer`] wraps all services on the operators' port, so no service can forget the check.
//! It compares the role in the client's certificate with the role that the method requires, and
//! records the request and its result in the audit trail. Read-only requests are checked too, but
//! are recorded only if they are refused. A dry run is such a request.
//!
//! An audited request carries its unfinished entry as an extension.

mod methods;
mod parameters;

use std::mem::replace;
use std::net::SocketAddr;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::{BodyExt, Full};
use leasehold_clock::Clock;
use leasehold_display::required_role;
use leasehold_ledger::id::{NodeId, ShortText};
use leasehold_node::actors::audit::AuditHandle;
use leasehold_transport::{CertificateHolder, GrpcFrameTracker, PeerInfo, Role};
use leasehold_wire::v1;
use methods::method_name;
use parameters::{is_dry_run, request_parameters};
use tonic::body::Body;
use tonic::codegen::http::{Extensions, Request, Response};
use tonic::{Code, Status};
use tower::{Layer, Service};

pub use methods::ADMIN_SERVICES;

/// An extension of a response. It gives the audit entry the name of what the request only numbers.
#[derive(Clone)]
pub(crate) struct AuditedName(pub(crate) String);

/// The default limit of tonic for the size of a message.
const MAX_MESSAGE_BYTES: usize = 4 << 20;

/// Wraps services in an [`AccessService`].
#[derive(Clone)]
pub struct AccessLayer {
    pub node: NodeId,
    pub clock: Clock,
    pub audit: AuditHandle,
}

/// Authorizes and audits each request, and passes the allowed ones to the inner service.
#[derive(Clone)]
pub struct AccessService<S> {
    inner: S,
    access: AccessLayer,
}

/// The audit entry of a request in flight, which is recorded when the guard is dropped. If the
/// client cancels the request before its result is known, the entry has the result `Unknown`.
struct AuditGuard {
    audit: AuditHandle,
    entry: v1::AuditEntry,
}

impl<S> Layer<S> for AccessLayer {
    type Service = AccessService<S>;

    fn layer(&self, inner: S) -> AccessService<S> {
        AccessService { inner, access: self.clone() }
    }
}

impl<S> Service<Request<Body>> for AccessService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = !>,
    S: Clone + Send + 'static,
    S::Future: Send,
{
    type Response = Response<Body>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Response<Body>, !>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), !>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        // Only the service on which `poll_ready` was called is ready, so take that one and leave a
        // clone in its place.
        let clone = self.inner.clone();
        let mut inner = replace(&mut self.inner, clone);
        let required = required_role(method_name(request.uri().path()));
        let peer = request.extensions().get::<PeerInfo>();
        let role = Role::highest_operator_role(peer.and_then(|peer| peer.identity.as_deref()));
        // Methods that require only `Viewer` are read-only, and every role may call them. Such a
        // request is not audited, so its body need not be buffered.
        if required == Role::Viewer && role.is_some() {
            return Box::pin(inner.call(request));
        }
        let access = self.access.clone();
        Box::pin(async move {
            // The audit entry lists the request's fields, so buffer the whole body first.
            let (mut parts, body) = request.into_parts();
            let message = match read_whole_body(body).await {
                Ok(message) => message,
                Err(status) => return Ok(status.into_http()),
            };
            let path = parts.uri.path();
            if role.is_some() && is_dry_run(path, &message) {
                return inner.call(Request::from_parts(parts, Body::new(Full::new(message)))).await;
            }
            let mut audit_guard = access.begin_audit(path, role, &parts.extensions, &message);
            // A revoked client's connection stays open for a few seconds.
            let peer = parts.extensions.get::<PeerInfo>();
            if peer.and_then(|peer| peer.certificate.as_ref()).is_some_and(|own| own.is_revoked()) {
                let status = Status::permission_denied("your certificate was revoked");
                audit_guard.finish(Some(&status));
                return Ok(status.into_http());
            }
            if role.is_none_or(|role| role < required) {
                let status = permission_denied(path, role, required);
                audit_guard.finish(Some(&status));
                return Ok(status.into_http());
            }
            parts.extensions.insert(audit_guard.entry.clone());
            let request = Request::from_parts(parts, Body::new(Full::new(message)));
            let response = inner.call(request).await?;
            if let Some(AuditedName(name)) = response.extensions().get() {
                audit_guard.entry.parameters.insert("name".to_owned(), name.clone());
            }
            // A gRPC error has no body, so its status is in the headers. A successful response has
            // no status there.
            audit_guard.finish(Status::from_header_map(response.headers()).as_ref());
            Ok(response)
        })
    }
}

impl AccessLayer {
    /// Audits a connection that was rejected before the client could send a request.
    pub fn record_rejected(
        &self,
        address: SocketAddr,
        reason: &str,
        holder: Option<CertificateHolder>,
    ) {
        let CertificateHolder { name, subject, fingerprint } = holder.unwrap_or_default();
        self.record(v1::AuditEntry {
            who: name,
            subject,
            fingerprint,
            address: address.to_string(),
            action: "connect".to_owned(),
            result: v1::AuditResult::Refused.into(),
            detail: ShortText::from_text_lossy(reason).into(),
            ..v1::AuditEntry::default()
        });
    }

    /// Audits an action that is not an API request, such as a sign-in to the dashboard. Fills in
    /// the node, the time, and a repeat count (`times`) of 1.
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
        let holder = peer.and_then(PeerInfo::holder).unwrap_or_default();
        let entry = v1::AuditEntry {
            who: holder.name,
            subject: holder.subject,
            fingerprint: holder.fingerprint,
            // Empty for a client without a certificate.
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
        let node_id = self.node.0;
        let unix_ms = self.clock.wall_ms();
        v1::AuditEntry { node_id, unix_ms, times: 1, ..v1::AuditEntry::default() }
    }
}

impl AuditGuard {
    /// Sets the result, and records the entry by dropping the guard. A `status` of `None` means
    /// success.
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

fn permission_denied(path: &str, role: Option<Role>, required: Role) -> Status {
    let name = method_name(path);
    let required = required.as_str();
    let role = role.map_or("no role for operators", Role::as_str);
    Status::permission_denied(format!(
        "{name} needs a certificate with the role {required}, and yours has {role}"
    ))
}

/// Buffers the request body. If a gRPC length prefix announces too many bytes, the request is
/// rejected without waiting for them.
async fn read_whole_body(mut body: Body) -> Result<Bytes, Status> {
    let mut buffer = Vec::new();
    let mut framing = GrpcFrameTracker::default();
    while let Some(frame) = body.frame().await {
        let chunk = frame?.into_data().unwrap_or_default();
        framing.advance(&chunk);
        buffer.extend_from_slice(&chunk);
        let announced_bytes = buffer.len().saturating_add(framing.missing());
        if announced_bytes > GrpcFrameTracker::PREFIX_BYTES + MAX_MESSAGE_BYTES {
            return Err(Status::invalid_argument(format!(
                "the request is too large: it may have {MAX_MESSAGE_BYTES} bytes at most"
            )));
        }
    }
    Ok(buffer.into())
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
        let highest_of = |roles: &[Role]| {
            let roles = roles.iter().copied().collect();
            Role::highest_operator_role(Some(&Identity { roles, ..Identity::default() }))
        };
        assert_eq!(Role::highest_operator_role(None), Some(Role::Admin));
        assert_eq!(highest_of(&[Role::Viewer, Role::Operator, Role::Peer]), Some(Role::Operator));
        assert_eq!(highest_of(&[Role::Engine, Role::Peer]), None);
    }

    /// Without this check, the listener would tell the client to retry, because the request exceeds
    /// the client's share of the listener.
    #[tokio::test]
    async fn an_oversized_request_is_rejected_permanently() {
        let prefix = |length| [&[0][..], &u32::try_from(length).unwrap().to_be_bytes()].concat();
        let read = async |length: usize, rest: Vec<u8>| {
            let body = Body::new(Full::from([prefix(length), rest].concat()));
            read_whole_body(body).await.map(|read| read.len()).map_err(|status| status.code())
        };
        let max = MAX_MESSAGE_BYTES;
        assert_eq!(read(max, vec![0; max]).await, Ok(GrpcFrameTracker::PREFIX_BYTES + max));
        assert_eq!(read(max + 1, Vec::new()).await, Err(Code::InvalidArgument));
        assert_eq!(read(0, vec![0; max + 1]).await, Err(Code::InvalidArgument));
        assert_eq!(read(0, prefix(max)).await, Err(Code::InvalidArgument), "a second message");
    }

    #[tokio::test]
    async fn a_change_is_audited_with_its_result_even_if_the_client_cancels() {
        let (audit, inbox) = audit_mailbox();
        let stop = CancellationToken::new();
        let home = tempfile::tempdir().unwrap();
        let task = AuditTask::new(inbox, &AuditConfig::default(), home.path(), &Default::default())
            .unwrap();
        tokio::spawn(task.run(stop.clone()));
        let access = AccessLayer { node: NodeId(7), clock: Clock::Steady, audit: audit.clone() };
        let request = |path: &str| {
            // A gRPC frame of two bytes, in which field 1 (`node_id`) is 2.
            let message = [&[0, 0, 0, 0, 2][..], b"\x08\x02"].concat();
            Request::builder().uri(path).body(Body::new(Full::from(message))).unwrap()
        };
        let responsive = access.layer(service_fn(|request: Request<Body>| {
            let status = if request.uri().path().ends_with("FenceNode") {
                Status::failed_precondition("fenced already")
            } else {
                Status::ok("")
            };
            ready(Ok(status.into_http()))
        }));
        for name in ["RemoveNode", "FenceNode", "Status"] {
            let path = format!("/leasehold.v1.Admin/{name}");
            responsive.clone().oneshot(request(&path)).await.unwrap();
        }
        let hanging = access.layer(service_fn(|_: Request<Body>| pending()));
        let in_flight = hanging.oneshot(request("/leasehold.v1.Admin/RemoveNode"));
        let outcome = tokio::time::timeout(std::time::Duration::from_millis(1), in_flight).await;
        assert!(outcome.is_err());
        let entries = audit.list(v1::ListAuditRequest::default()).await.unwrap();
        let recorded = entries
            .iter()
            .map(|entry| (&*entry.action, &*entry.parameters["node_id"], entry.result()));
        let expected = [
            ("RemoveNode", "2", v1::AuditResult::Done),
            ("FenceNode", "2", v1::AuditResult::Refused),
            ("RemoveNode", "2", v1::AuditResult::Unknown),
        ];
        assert!(recorded.eq(expected), "{entries:?}");
    }
}
