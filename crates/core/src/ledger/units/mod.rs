//! License units: pools, what nodes hold of them, and how units move between nodes.

pub(super) mod allocations;
pub(super) mod moves;
pub(super) mod operate;
pub(super) mod pools;
