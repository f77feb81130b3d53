//! The ledger's records of nodes: which belong to the cluster, which have a lease to grant license
//! units, and for how long. The timings of leases and the keys that sign receipts (the clients'
//! proofs of their checkouts) are here, too.

pub(super) mod autonomy;
pub(super) mod holders;
pub(super) mod lease;
pub(super) mod members;
pub(super) mod receipt_keys;
pub(super) mod recovery;
pub(super) mod suspicion;
pub(super) mod timings_change;
pub(super) mod unlimited;
