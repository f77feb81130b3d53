//! The decisions that one node makes for the whole cluster, as state machines without I/O.
//!
//! | module | decides |
//! |---|---|
//! | [`allocator`] | how many units each node gets, and when the leases of silent nodes end |
//! | [`clocks`] | whose wall clock is wrong |
//! | [`vendor_sync`] | when to send a report to the vendor, and what |
//! | [`recovery`] | how the survivors of a lost quorum continue; this runs at the operator |

pub mod allocator;
pub mod clocks;
pub mod recovery;
pub mod vendor_sync;
