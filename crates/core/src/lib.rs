//! The decision logic of a license server node, as deterministic state machines without I/O
//! ("sans-I/O"). Each one takes events together with the current time, and returns effects for its
//! caller to carry out. The `node` crate runs them on real clocks, disks and networks, and the
//! simulator runs them on fake ones.
//!
//! *Engines* are the client programs. They check out *units* of a licensed feature at any node.
//! The leader allocates units to nodes in advance, so that a node can grant them from memory.
//!
//! | module | purpose |
//! |---|---|
//! | [`ledger`] | the Raft state machine: records which node may grant how many units |
//! | [`grantor`] | at each node: serves checkouts, renewals and check-ins from the node's units |
//! | [`allocator`] | at the leader: allocates units to nodes, and ends the leases of silent ones |
//! | [`vendor_sync`] | at the leader: decides when to send a report to the vendor, and what |
//! | [`recovery`] | at the operator: how the survivors of a lost quorum continue |
//! | [`tenants`] | the operators' policy for tenants: access, caps, reservations, evictions |
//! | [`usage`] | billed usage, each node's journal of it, and the history of units in use |
//! | [`activity`] | what each node has seen of calls, from which the leader records the history |
//! | [`analysis`] | read-only queries for operators: why was that denied, what if a site fails |
//! | [`receipt`] | the authenticated token that an engine holds as proof of its checkout |
//! | [`entitlement`] | the vendor-signed document that says what a cluster may grant |
//!
//! Nothing here reads a clock, generates a random number, waits, or knows a wire format. State
//! that is replicated or simulated lives in ordered maps, so that equal inputs give equal outputs.

pub mod activity;
pub mod allocator;
pub mod analysis;
pub mod clocks;
pub mod grantor;
pub mod id;
pub mod ledger;
pub mod receipt;
pub mod recovery;
pub mod tenants;
pub mod time;
pub mod units;
pub mod usage;
pub mod vendor_sync;

pub use leasehold_types::{entitlement, exchange, limits};

#[cfg(test)]
mod tests {
    mod fuzz;
}
