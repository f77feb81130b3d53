//! The dashboard: pages for operators, served by a node.
//!
//! ```text
//!  browser ─▶ server ─▶ sessions: who is it?
//!               ├─▶ pages, changes ─▶ api ─▶ the operators' API of this node, with roles and audit
//!               └─▶ live: the same pages again, each second, over one stream
//! ```
//!
//! The dashboard knows nothing that the command line can't ask, and has no rights of its own. It sends
//! each request in the name of the certificate that asked for the sign-in link.
//!
//! Pages are data (`view`), and only the templates write HTML. They escape every text, so nothing that
//! people type can become markup.

mod api;
mod changes;
mod concerns;
mod live;
mod overview;
mod pages;
mod query;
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

/// What the dashboard needs of its node.
pub struct DashboardBackend {
    /// The operators' API, behind the checks of roles.
    pub services: AdminServices,
    /// The least role for a request, by its gRPC path.
    pub required_role: fn(&str) -> Role,
    /// Adds an entry to the audit trail. The node fills in its id and the time.
    pub record_audit: Arc<dyn Fn(v1::AuditEntry) + Send + Sync>,
    pub sessions: SessionStore,
    /// The node's id and the listener's port. They are part of the cookie's name, because browsers send a
    /// cookie to all ports of a host.
    pub node_id: u64,
    pub port: u16,
    pub is_encrypted: bool,
    /// Ends the streams.
    pub shutdown: CancellationToken,
}
