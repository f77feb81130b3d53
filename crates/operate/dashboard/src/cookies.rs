//! The names and attributes of the dashboard's cookies.
//!
//! Browsers send a cookie to all ports of a host, so each name has the cluster's id: tunnels to two
//! clusters on `localhost` then don't disturb each other. All cookies are `SameSite=Lax`, so that
//! links from a chat work. That is safe, because a GET changes nothing.

use std::time::Duration;

use axum::http::header::{ORIGIN, SET_COOKIE};
use axum::http::{HeaderMap, HeaderValue};
use axum::response::{IntoResponse, Response};
use leasehold_pages::http;

use crate::DashboardBackend;

#[derive(Clone, Copy)]
pub(crate) enum CookieKind {
    /// A session that works at every node.
    SharedSession,
    /// A session that only this node knows.
    NodeSession,
    /// The secret behind the CSRF token of a person whom the identity proxy has signed in.
    FormSecret,
    /// A flash message. The page that shows it may come from another node.
    Notice,
    /// The page that the browser asked for before it signed in.
    NextPage,
}

/// The cookies of one request, and the changes that its response makes.
pub(crate) struct CookieJar<'a> {
    backend: &'a DashboardBackend,
    headers: &'a HeaderMap,
    cluster: String,
    changes: Vec<String>,
}

/// Stands for the cluster's id at a node that has no cluster yet.
const NO_CLUSTER: &str = "new";

impl<'a> CookieJar<'a> {
    pub(crate) fn new(backend: &'a DashboardBackend, headers: &'a HeaderMap) -> Self {
        let cluster = backend.sessions.cluster_id().unwrap_or_else(|| NO_CLUSTER.to_owned());
        Self { backend, headers, cluster, changes: Vec::new() }
    }

    pub(crate) fn get(&self, kind: CookieKind) -> Option<&'a str> {
        self.values(kind).first().copied()
    }

    /// The secrets of the browser's sessions. This node's own come first, because they are newer:
    /// a shared sign-in removes them.
    pub(crate) fn session_secrets(&self) -> Vec<&'a str> {
        [self.values(CookieKind::NodeSession), self.values(CookieKind::SharedSession)].concat()
    }

    /// Whether the browser has a session in a cluster, but this node has not joined one yet.
    pub(crate) fn is_ahead_of_node(&self) -> bool {
        let shared = self.suffix(CookieKind::SharedSession);
        let mut names = http::all_cookies(self.headers).map(|(name, _)| name);
        self.cluster == NO_CLUSTER
            && names.any(|name| name.contains("leasehold-") && name.ends_with(&shared))
    }

    /// Without a lifetime, the browser keeps the cookie until it closes.
    pub(crate) fn set(&mut self, kind: CookieKind, value: &str, lifetime: Option<Duration>) {
        // A form's origin shows whether the browser uses TLS, even if the proxy doesn't say so.
        let origin = self.headers.get(ORIGIN);
        let is_secure =
            self.is_https() || origin.is_some_and(|url| url.as_bytes().starts_with(b"https:"));
        let prefix = if is_secure { self.secure_prefix() } else { "" };
        let name = format!("{prefix}leasehold-{}-{}", self.cluster, self.suffix(kind));
        self.write(&name, value, lifetime);
    }

    /// Returns a cookie's value, and removes the cookie.
    pub(crate) fn take(&mut self, kind: CookieKind) -> Option<&'a str> {
        let suffix = self.suffix(kind);
        self.remove_if(|other| other == suffix);
        self.get(kind)
    }

    /// Removes the cookies of all sessions in this cluster, including those of other nodes.
    pub(crate) fn remove_sessions(&mut self) {
        let shared = self.suffix(CookieKind::SharedSession);
        self.remove_if(|suffix| suffix.starts_with(&shared));
    }

    pub(crate) fn attach_to(self, response: impl IntoResponse) -> Response {
        let mut response = response.into_response();
        for cookie in self.changes.into_iter().filter_map(|text| HeaderValue::try_from(text).ok()) {
            response.headers_mut().append(SET_COOKIE, cookie);
        }
        response
    }

    fn values(&self, kind: CookieKind) -> Vec<&'a str> {
        /// A browser may have one with and one without TLS. Each can cost a wait for the leader.
        const MAX_VALUES: usize = 2;
        let suffix = self.suffix(kind);
        let cookies = http::all_cookies(self.headers);
        let cookies = cookies.filter(|(name, _)| self.parse_suffix(name) == Some(suffix.as_str()));
        cookies.map(|(_, value)| value).take(MAX_VALUES).collect()
    }

    fn remove_if(&mut self, is_removed: impl Fn(&str) -> bool) {
        for (name, _) in http::all_cookies(self.headers) {
            if self.parse_suffix(name).is_some_and(&is_removed) {
                self.write(name, "", Some(Duration::ZERO));
            }
        }
    }

    fn write(&mut self, name: &str, value: &str, lifetime: Option<Duration>) {
        // Without a path, the browser takes the folder of the request: the sub-path through the
        // proxy, and `/` at the node itself. Other applications of the host then don't get the cookie.
        let path = if self.has_sub_path() { "" } else { "; Path=/" };
        let age = lifetime.map(|time| format!("; Max-Age={}", time.as_secs())).unwrap_or_default();
        let secure = if name.starts_with(self.secure_prefix()) { "; Secure" } else { "" };
        self.changes.retain(|earlier| earlier.split('=').next() != Some(name));
        self.changes.push(format!("{name}={value}{path}{age}; HttpOnly; SameSite=Lax{secure}"));
    }

    fn suffix(&self, kind: CookieKind) -> String {
        match kind {
            CookieKind::SharedSession => "session".to_owned(),
            CookieKind::NodeSession => format!("session-{}", self.backend.node_id),
            CookieKind::FormSecret => "form".to_owned(),
            CookieKind::Notice => "notice".to_owned(),
            CookieKind::NextPage => "next".to_owned(),
        }
    }

    /// Returns `None` if the cookie is not one of this cluster. Over TLS, a cookie needs the prefix,
    /// because a plain-text response could have planted one without it.
    fn parse_suffix<'n>(&self, name: &'n str) -> Option<&'n str> {
        let name = name.strip_prefix(self.secure_prefix()).or((!self.is_https()).then_some(name))?;
        let name = name.strip_prefix("leasehold-")?;
        // A session outlasts the moment at which its node joins a cluster.
        name.strip_prefix(&self.cluster).or(name.strip_prefix(NO_CLUSTER))?.strip_prefix('-')
    }

    /// Any client may send the header, because it only makes that client's cookies stricter.
    fn is_https(&self) -> bool {
        self.backend.is_encrypted
            || self.headers.get("x-forwarded-proto").is_some_and(|scheme| scheme == "https")
    }

    /// Browsers accept both only over TLS. `__Host-` also binds the cookie to the exact host, but
    /// needs the path `/`.
    fn secure_prefix(&self) -> &'static str {
        if self.has_sub_path() { "__Secure-" } else { "__Host-" }
    }

    fn has_sub_path(&self) -> bool {
        !self.backend.settings.sub_path.is_empty()
    }
}
