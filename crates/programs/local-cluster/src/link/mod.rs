//! Network fault injection for tests, in the manner of Toxiproxy: TCP proxies in front of the
//! nodes, whose faults can be changed while connections are open.
//!
//! ```text
//!  caller ──▶ FaultProxy ── to_node: OneWayRoute ────▶ node
//!         ◀──            ◀─ to_client: OneWayRoute ──
//! ```
//!
//! Each direction between two hosts is a *route* with its own faults. Bytes are delayed, held or
//! slowed, but never changed, dropped or reordered, because TCP itself repairs loss. If a route is
//! cut, its connections stay open and nothing arrives, not even the news that a connection was
//! closed. After the repair, everything that was sent arrives late, like retransmitted segments. A
//! delay does not limit the throughput. Memory is limited: if a route holds [`MAX_BUFFERED_BYTES`]
//! bytes of a connection, it stops reading, which has the same effect on the sender as a full
//! socket.

mod mesh;
mod proxy;
mod socket_owner;
#[cfg(test)]
mod tests;

pub use mesh::ProxyMesh;
pub use proxy::{DuplexLink, FaultProxy, MAX_BUFFERED_BYTES, OneWayRoute, RouteCondition};
