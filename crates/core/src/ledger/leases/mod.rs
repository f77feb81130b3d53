//! Nodes: who belongs to the cluster, which of them may grant units, and for how long.

pub(super) mod autonomy;
pub(super) mod lease;
pub(super) mod members;
pub(super) mod receipt_keys;
pub(super) mod timings_change;
