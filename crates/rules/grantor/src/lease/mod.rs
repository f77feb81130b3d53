//! Decides whether this node may grant license units at all: its lease, the clocks on which the
//! lease is measured, and the catalog (the cluster-wide configuration), which has the timings.

pub(super) mod catalog;
mod freshness;
pub(super) mod granting_right;
pub(super) mod local_lease;
pub(super) mod renewal;
pub(super) mod wall_clock;
