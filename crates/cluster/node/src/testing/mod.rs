//! Support for the tests and simulations of other crates. The product itself never uses it.

pub mod ledgers;

pub use crate::random::seed_thread;
