//! The web dashboard for operators: server-rendered HTML pages that each node can serve.
//!
//! ```text
//!  browser ─▶ server ─▶ authentication, sign_in ─▶ sessions
//!               ├─▶ pages, changes ─▶ api ─▶ this node's admin API, which checks roles and audits
//!               └─▶ live: renders the open page each second, and sends it as server-sent events
//! ```
//!
//! The dashboard is only a client of the admin API, like the command line, and has no rights of its
//! own. It sends each request with the name and role of the signed-in person.
//!
//! [`leasehold_health`] judges the cluster. Pages are data, which [`leasehold_pages`] turns into HTML.

mod api;
mod authentication;
mod changes;
mod cookies;
mod live;
mod map;
mod overview;
mod pages;
mod server;
mod sign_in;
mod timeline;
mod view;

use std::sync::Arc;

pub use api::AdminServices;
pub use leasehold_sessions::SessionStore;
use leasehold_transport::{IdentityProxy, TrustedProxies};
use leasehold_wire::v1;
pub use server::router;
use tokio_util::sync::CancellationToken;

/// The services and settings that a node provides to its dashboard.
pub struct DashboardBackend {
    /// The admin API, including its role checks.
    pub services: AdminServices,
    /// Adds an entry to the audit trail. The node fills in its id and the time.
    pub record_audit: Arc<dyn Fn(v1::AuditEntry) + Send + Sync>,
    pub sessions: SessionStore,
    pub settings: DashboardSettings,
    pub node_id: u64,
    /// Whether the listener uses TLS. If so, the session cookie is marked `Secure`.
    pub is_encrypted: bool,
    /// Canceling this token ends the live updates of all open pages.
    pub shutdown: CancellationToken,
}

/// How browsers reach the dashboard. The default is for a node without a proxy.
#[derive(Clone, Debug, Default)]
pub struct DashboardSettings {
    /// The scheme, host and port of the public URL.
    pub origin: Option<String>,
    /// The path of the public URL: empty, or such as `/leasehold`.
    pub sub_path: String,
    /// Names the cluster on each page.
    pub label: Option<String>,
    /// The proxies whose `X-Forwarded-For` counts.
    pub trusted_proxies: TrustedProxies,
    pub identity_proxy: Option<IdentityProxy>,
}
