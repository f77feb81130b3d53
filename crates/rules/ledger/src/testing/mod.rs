//! Fixtures for the tests of all crates with rules.

#![expect(clippy::unwrap_used, reason = "a failed unwrap is how a fixture fails its test")]

pub mod fixture;
pub mod vendor;
