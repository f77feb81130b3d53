//! Running calls: how their checkouts begin, are renewed, come from other nodes or leave for them,
//! and end.

pub(super) mod book;
pub(super) mod check_in;
pub(super) mod claims;
pub(super) mod engine;
pub(super) mod hand_over;
pub(super) mod holders;
mod index;
pub(super) mod lending;
pub(super) mod merging;
pub(super) mod moving_in;
mod records;
