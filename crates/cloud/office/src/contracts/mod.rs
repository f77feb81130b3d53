//! What a customer has bought, and how an order changes that.

pub mod draft;
pub mod effects;
pub mod issuer;
pub(crate) mod late_units;
#[cfg(test)]
mod properties;
pub mod renewals;
pub mod sets_file;
pub(crate) mod shortfalls;
pub mod undo;
mod wording;
pub mod written_sets;
