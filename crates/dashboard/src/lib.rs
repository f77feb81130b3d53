//! The web dashboard for operators: server-rendered HTML pages that each node can serve.
//!
//! ```text
//!  browser ─▶ server ─▶ sessions: authenticates the user
//!               ├─▶ pages, changes ─▶ api ─▶ this node's admin API, which checks roles and audits
//!               └─▶ live: renders the open page each second, and sends it as server-sent events
//! ```
//!
//! The dashboard is only a client of the admin API, like the command line, and has no rights of its
//! own. An operator requests a sign-in link with a client certificate. The dashboard then sends all
//! requests of that session with the identity and role of this certificate.
//!
//! Pages are data, which [`leasehold_pages`] turns into HTML.

mod api;
mod callers;
mod changes;
mod concerns;
mod live;
mod overview;
mod pages;
mod server;
mod sessions;
mod view;

use std::sync::Arc;

pub use api::AdminServices;
use leasehold_proto::v1;
use leasehold_transport::Role;
pub use server::router;
pub use sessions::{LINK_LIFETIME, SessionStore};
use tokio_util::sync::CancellationToken;

/// The services and settings that a node provides to its dashboard.
pub struct DashboardBackend {
    /// The admin API, including its role checks.
    pub services: AdminServices,
    /// Returns the minimum role for a request, given its gRPC path.
    pub required_role: fn(&str) -> Role,
    /// Adds an entry to the audit trail. The node fills in its id and the time.
    pub record_audit: Arc<dyn Fn(v1::AuditEntry) + Send + Sync>,
    pub sessions: SessionStore,
    /// The node's id and the listener's port. They are part of the cookie's name, because browsers
    /// send a cookie to all ports of a host.
    pub node_id: u64,
    pub port: u16,
    /// Whether the listener uses TLS. If so, the session cookie is marked `Secure`.
    pub is_encrypted: bool,
    /// Canceling this token ends the live updates of all open pages.
    pub shutdown: CancellationToken,
}
