//! The decision logic of a node, without I/O. Each module takes events together with the time, and
//! returns effects: what its caller has to do.
//!
//! | module | purpose |
//! |---|---|
//! | [`ledger`] | the replicated record of which node may grant what: `apply(command) -> outcome` |
//! | [`grantor`] | one node's checkouts, renewals and check-ins, out of the units that it holds |
//! | [`allocator`] | the leader's allocator: gives units to nodes, takes back those of silent ones |
//! | [`vendor_sync`] | at the leader: when to send a report to the vendor, and what it says |
//! | [`usage`], [`journal`] | billed usage, and the part of it that the ledger does not have yet |
//! | [`history`] | how many units were in use, minute by minute |
//! | [`explain`] | why a site gets no units of a feature |
//! | [`served_elsewhere`] | sites whose engines can't reach their own nodes |
//! | [`peaks`] | the most units that were in use at the same time |
//! | [`loss`] | what would be left if a site or a node were lost |
//! | [`shortfall`] | which units go missing when contracts end |
//! | [`preview`] | what an operator's command would change |
//! | [`receipt`] | the proof of a checkout that an engine holds |
//! | [`entitlement`] | the vendor-signed document that says what a cluster may grant |
//!
//! Nothing here reads a clock, makes a random number, waits, or knows a wire format. State that is
//! replicated or simulated lives in ordered maps, so that equal inputs give equal outputs.

pub mod allocator;
pub mod clocks;
pub mod explain;
#[cfg(test)]
mod fuzz;
pub mod grantor;
pub mod history;
pub mod id;
pub mod journal;
pub mod ledger;
pub mod loss;
pub mod peaks;
pub mod preview;
pub mod receipt;
pub mod served_elsewhere;
pub mod shortfall;
pub mod time;
pub mod units;
pub mod usage;
pub mod vendor_sync;

pub use leasehold_terms::{entitlement, exchange, limits};
