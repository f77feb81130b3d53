//! What a customer has bought, and how an order changes that.

pub mod draft;
pub mod effects;
pub mod issuer;
pub(crate) mod late_units;
#[cfg(test)]
mod properties;
pub mod sets_file;
pub mod undo;
pub mod written_sets;
