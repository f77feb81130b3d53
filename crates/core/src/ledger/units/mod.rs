//! The ledger's accounting of license units: the pools, the allocations that nodes hold of them,
//! the operations by which nodes draw and return units, and moves of checkouts between nodes.

pub(super) mod allocations;
pub(super) mod moves;
pub(super) mod operate;
pub(super) mod pools;
