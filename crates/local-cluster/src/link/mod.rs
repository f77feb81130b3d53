//! A network whose faults can be changed while it is in use: TCP proxies in front of the nodes.
//!
//! ```text
//!  caller ──▶ Proxy ── forth: Way ──▶ node        A Way leads from one party to another. A node's
//!         ◀──       ◀─ back:  Way ───             answers take the way back.
//! ```
//!
//! Bytes are delayed, held or slowed, but never changed, dropped or reordered, because TCP itself
//! repairs loss. If a way is cut, its connections stay open and nothing arrives, not even the news
//! that a connection was closed. After the repair, everything that was sent arrives late, like
//! retransmitted segments. A delay does not limit the throughput. Memory is limited: if a way holds
//! [`MAX_BUFFERED_BYTES`] bytes of a connection, it stops reading, which has the same effect on the
//! sender as a full socket.

mod mesh;
mod proxy;
mod socket_owner;
#[cfg(test)]
mod tests;

pub use mesh::ProxyMesh;
pub use proxy::{DuplexLink, FaultProxy, MAX_BUFFERED_BYTES, OneWayRoute, RouteCondition};
