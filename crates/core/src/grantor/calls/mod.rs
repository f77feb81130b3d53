//! Running calls: how their checkouts begin, are renewed, come from other nodes or leave for them,
//! and end.

pub(super) mod check_in;
pub(super) mod checkout_moves;
pub(super) mod checkout_table;
pub(super) mod engine_requests;
pub(super) mod granting;
pub(super) mod hand_over;
pub(super) mod holders;
pub(super) mod incoming_moves;
pub(super) mod merging;
mod paged_slab;
mod sharded_index;
