//! The decision logic of a node, without I/O. Each module takes events together with the time, and
//! returns effects: what its caller has to do.
//!
//! | module | purpose |
//! |---|---|
//! | [`ledger`] | the replicated record of which node may grant what: `apply(command) -> outcome` |
//! | [`grantor`] | one node's checkouts, renewals and check-ins, out of the units that it holds |
//! | [`allocator`] | the leader's allocator: gives units to nodes, takes back those of silent ones |
//! | [`vendor_sync`] | at the leader: when to send a report to the vendor, and what it says |
//! | [`usage`] | billed usage, each node's journal of it, and the history of units in use |
//! | [`analysis`] | read-only answers for operators: why was that denied, and what if a site fails |
//! | [`receipt`] | the proof of a checkout that an engine holds |
//! | [`entitlement`] | the vendor-signed document that says what a cluster may grant |
//!
//! Nothing here reads a clock, makes a random number, waits, or knows a wire format. State that is
//! replicated or simulated lives in ordered maps, so that equal inputs give equal outputs.

pub mod allocator;
pub mod analysis;
pub mod clocks;
pub mod grantor;
pub mod id;
pub mod ledger;
pub mod receipt;
pub mod time;
pub mod units;
pub mod usage;
pub mod vendor_sync;

pub use leasehold_types::{entitlement, exchange, limits};

#[cfg(test)]
mod tests {
    mod fuzz;
}
