//! The program `leasehold`. [`cli`] has its commands, one file each.

pub mod cli;

pub use leasehold_demo::{bench, demo};
