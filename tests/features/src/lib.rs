//! This package has no code. Selecting it turns on the same features as `--workspace` does.
//!
//! Cargo derives the features of all dependencies from the packages that a command selects. So
//! `cargo test -p leasehold-node` builds about 50 crates again, with fewer features. With
//! `-p leasehold-features` added, it reuses those of `make test`, and builds nothing more.
//!
//! The dependency on `proptest` does the same for `cargo build`, which ignores the dependencies of
//! tests. `make lint` checks that no feature is missing here.
