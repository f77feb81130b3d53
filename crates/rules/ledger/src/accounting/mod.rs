//! The accounting of license units in the ledger. `pools` has the units of each licensed feature,
//! and `allocations` those that each node holds. `operate` applies a node's requests to take and
//! return units, and `moves` transfers running checkouts between nodes. `claims` frees the units of
//! ended calls before their allocation unfreezes.

pub(super) mod allocations;
pub(super) mod claims;
pub(super) mod moves;
pub(super) mod operate;
pub(super) mod pools;
