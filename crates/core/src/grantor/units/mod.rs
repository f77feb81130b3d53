//! The units that this node may grant: what it holds, draws, gives back, and from which license
//! sets they come.

pub(super) mod headroom;
pub(super) mod operation_queue;
pub(super) mod operations;
pub(super) mod pool_balance;
pub(super) mod pool_directory;
