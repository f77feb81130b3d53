//! The license units that this node may grant: how many it holds, which license sets they come
//! from, and how it gets more from the leader and returns idle ones.

pub(super) mod headroom;
pub(super) mod operation_queue;
pub(super) mod operations;
pub(super) mod pool_balance;
pub(super) mod pool_directory;
