//! Histories in which a cluster loses its quorum, and an operator recovers it with the product's
//! own coordinator, or restores a backup. The operator's statements are true, except in `wrong_commands`.
//!
//! The seed selects a `Scene`, the ledger's format level, and the write of a survivor before or
//! after which it crashes. Besides the checks of every history, these hold at the end:
//!
//! * A takeover has lost no acknowledged write, and has rejected no valid receipt.
//! * No number of an epoch is used again, no term goes back, and no usage total hides below a
//!   higher one of the same series.
//! * All survivors vote, engines get units, and the lost nodes end when they return.

mod bug;
mod link;
mod operator;
mod scenes;
mod verdict;
pub(crate) mod wrong_commands;

pub use bug::RecoveryBug;
pub(crate) use operator::Operator;
pub(crate) use scenes::run_history;
