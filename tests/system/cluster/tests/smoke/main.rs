//! The product's main job on real processes, for `make test`. These tests need no root and no other
//! software. They use the default timings, which hold on a busy machine.

#![allow(clippy::unwrap_used)] // Clippy exempts tests, but not their helpers.

mod failover;
mod readme;
mod released;
