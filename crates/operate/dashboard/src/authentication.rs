//! Finds the person behind a request, by a session cookie or by the header of an identity proxy, and
//! protects their forms against CSRF.
//!
//! A request that changes something must be a same-origin POST with the session's CSRF token. Each
//! request that fails these checks is recorded in the audit trail.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::Body;
use axum::http::StatusCode;
use axum::http::request::Parts;
use leasehold_pages::{PageQuery, http};
use leasehold_sessions::{Session, UserIdentity, generate_secret};
use leasehold_transport::PeerInfo;
use leasehold_types::limits::ENTITLEMENT_BYTES_MAX;
use leasehold_wire::v1;

use crate::api::InProcessApi;
use crate::cookies::{CookieJar, CookieKind};
use crate::server::{DashboardServer, RejectionResponse, read_form};

/// Fits the largest form: an entitlement (the vendor's license file) in Base64, and a few short
/// fields.
const MAX_FORM_BYTES: usize = 2 * ENTITLEMENT_BYTES_MAX;

pub(crate) const HOW_TO_SIGN_IN: &str = "Ask an administrator for a link. Or run \
    `leasehold dashboard` in a terminal, and open the link that it prints.";

/// The authenticated user of a request.
pub(crate) struct SignedInUser {
    pub(crate) session: Arc<Session>,
    /// The secret in the cookie. `None` if the identity proxy has named the user.
    pub(crate) session_secret: Option<String>,
    /// A value for [`CookieKind::FormSecret`] that the browser doesn't have yet.
    pub(crate) new_form_secret: Option<String>,
    /// A client for the node's admin API that has this user's identity.
    pub(crate) api: InProcessApi,
}

impl DashboardServer {
    /// A session counts before the identity proxy, so that a link can give a person another role.
    pub(crate) async fn authenticate(
        &self,
        head: &Parts,
    ) -> Result<SignedInUser, RejectionResponse> {
        let mut failure = None;
        let secrets = self.cookies(head).session_secrets();
        for secret in secrets {
            match self.backend.sessions.find(secret).await {
                Ok(session) => return self.signed_in(head, session, Some(secret.to_owned())),
                Err(error) => failure = Some(error),
            }
        }
        if let Some(user) = self.authenticate_by_proxy(head)? {
            return Ok(user);
        }
        let mut what = match failure {
            Some(error) if error.is_temporary() => {
                return Err(RejectionResponse::unavailable(&error.to_string()));
            }
            Some(error) => error.to_string(),
            None if self.cookies(head).is_ahead_of_node() => {
                return Err(RejectionResponse::unavailable("This node is in no cluster yet."));
            }
            None => "You are not signed in.".to_owned(),
        };
        let peer = connection(head)?;
        if let Some(proxy) = &self.backend.settings.identity_proxy
            && head.headers.contains_key(&proxy.header)
            && let Some(reason) = proxy.distrust(peer.address.ip(), peer.identity.as_deref())
        {
            what += &format!(" The identity header was ignored, because {reason}.");
        }
        Err(RejectionResponse::new(StatusCode::UNAUTHORIZED, "Sign in", &what, HOW_TO_SIGN_IN))
    }

    fn authenticate_by_proxy(
        &self,
        head: &Parts,
    ) -> Result<Option<SignedInUser>, RejectionResponse> {
        let Some(proxy) = &self.backend.settings.identity_proxy else { return Ok(None) };
        let peer = connection(head)?;
        let person = proxy
            .identify(peer.address.ip(), peer.identity.as_deref(), &head.headers)
            .map_err(|error| {
                self.reject(head, None, "SignIn", &format!("Single sign-on failed: {error}."))
            })?;
        let Some((name, role)) = person else { return Ok(None) };
        // The CSRF token is derived from a random cookie, so each node can verify it without a leader.
        let known_secret = self.cookies(head).get(CookieKind::FormSecret);
        let secret = known_secret.map(str::to_owned).or_else(generate_secret);
        let secret = secret
            .ok_or_else(|| RejectionResponse::unavailable("The system gave no random bytes."))?;
        let identity = UserIdentity::named(&name, role, "signed in by the identity proxy");
        let user =
            self.signed_in(head, self.backend.sessions.for_proxy(identity, &secret), None)?;
        Ok(Some(SignedInUser { new_form_secret: known_secret.is_none().then_some(secret), ..user }))
    }

    fn signed_in(
        &self,
        head: &Parts,
        session: Arc<Session>,
        session_secret: Option<String>,
    ) -> Result<SignedInUser, RejectionResponse> {
        // The API sees the browser's address, with the identity of the session.
        let mut peer = self.browser(head)?;
        peer.identity.clone_from(&session.user.identity);
        peer.certificate.clone_from(&session.user.certificate);
        peer.person = peer.identity.is_some().then(|| Arc::new(session.user.holder()));
        let api = InProcessApi { services: self.backend.services.clone(), peer };
        Ok(SignedInUser { session, session_secret, new_form_secret: None, api })
    }

    /// The request's peer. Behind a trusted proxy, it has the browser's address, with port 0.
    pub(crate) fn browser(&self, head: &Parts) -> Result<PeerInfo, RejectionResponse> {
        let mut peer = connection(head)?.clone();
        let proxies = &self.backend.settings.trusted_proxies;
        if let Some(address) = proxies.forwarded_address(peer.address.ip(), &head.headers) {
            peer.address = SocketAddr::new(address, 0);
        }
        Ok(peer)
    }

    pub(crate) fn cookies<'a>(&'a self, head: &'a Parts) -> CookieJar<'a> {
        CookieJar::new(&self.backend, &head.headers)
    }

    /// Reads a posted form, and verifies its session, its origin and its CSRF token.
    pub(crate) async fn read_verified_form(
        &self,
        head: &Parts,
        body: Body,
    ) -> Result<(SignedInUser, PageQuery), RejectionResponse> {
        let user = self.authenticate(head).await.inspect_err(|_| {
            self.record_audit(head, None, "PostForm", Some("The browser has no session."));
        })?;
        let identity = Some(&user.session.user);
        self.verify_origin(head, identity, "PostForm")?;
        let form = read_form(head, body, MAX_FORM_BYTES).await?;
        if !user.session.has_csrf_token(form.text("token")) {
            let reason = "The form is not from this session. Open its page again.";
            return Err(self.reject(head, identity, "PostForm", reason));
        }
        Ok((user, form))
    }

    pub(crate) fn verify_origin(
        &self,
        head: &Parts,
        user: Option<&UserIdentity>,
        action: &str,
    ) -> Result<(), RejectionResponse> {
        if http::is_same_origin(&head.headers, self.backend.settings.origin.as_deref()) {
            return Ok(());
        }
        let reason = "The form came from another site. If a proxy is in front of this node, set \
                      `dashboard.url`, or let the proxy pass the header Host on unchanged.";
        Err(self.reject(head, user, action, reason))
    }

    /// Records a refused request in the audit trail, and returns the page that says why.
    pub(crate) fn reject(
        &self,
        head: &Parts,
        user: Option<&UserIdentity>,
        action: &str,
        reason: &str,
    ) -> RejectionResponse {
        self.record_audit(head, user, action, Some(reason));
        let advice = if user.is_none() { HOW_TO_SIGN_IN } else { "Nothing was changed." };
        RejectionResponse::new(StatusCode::FORBIDDEN, "Refused", reason, advice)
    }

    /// Adds an entry to the audit trail. `refusal` says why the action was refused.
    pub(crate) fn record_audit(
        &self,
        head: &Parts,
        user: Option<&UserIdentity>,
        action: &str,
        refusal: Option<&str>,
    ) {
        let result = refusal.map_or(v1::AuditResult::Done, |_| v1::AuditResult::Refused);
        let named_user = user.filter(|user| user.identity.is_some());
        let holder = user.map(UserIdentity::holder).unwrap_or_default();
        (self.backend.record_audit)(v1::AuditEntry {
            who: holder.name,
            subject: holder.subject,
            fingerprint: holder.fingerprint,
            role: named_user.map_or("", |user| user.role().as_str()).to_owned(),
            address: self.browser(head).map(|peer| peer.address.to_string()).unwrap_or_default(),
            action: action.to_owned(),
            result: result.into(),
            detail: refusal.unwrap_or_default().to_owned(),
            ..v1::AuditEntry::default()
        });
    }
}

fn connection(head: &Parts) -> Result<&PeerInfo, RejectionResponse> {
    head.extensions.get().ok_or_else(|| RejectionResponse::unavailable("The client is not known."))
}
