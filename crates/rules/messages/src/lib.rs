//! What the state machines of different nodes tell each other. Grantor, leader and history all use these types,
//! so none of them depends on another.

pub mod activity;
mod denial;
mod peer;
mod report;

pub use denial::*;
pub use peer::*;
pub use report::*;
