//! Whether this node may grant anything: its lease, the clocks on which the lease is counted, and
//! the catalog, which has the timings.

pub(super) mod catalog;
mod freshness;
pub(super) mod granting_right;
pub(super) mod local_lease;
pub(super) mod renewal;
pub(super) mod wall_clock;
