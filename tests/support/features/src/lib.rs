//! A "workspace hack": this package has no code, and depends on the libraries of all our crates.
//!
//! Cargo derives the features of libraries from the packages that a command selects. So
//! `cargo test -p leasehold-node` would build about 50 libraries again, with fewer features. Each
//! crate with tests has this package as a dev-dependency, and so gets the features of the whole
//! workspace. Releases and engines never build it. `make lint` checks that no feature is missing.
