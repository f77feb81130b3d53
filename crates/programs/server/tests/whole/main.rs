//! Integration tests of whole nodes, from the data directory to gRPC. The nodes run inside the test
//! process (see `support`), and the tests act as engines and operators.

#![expect(clippy::unwrap_used, reason = "a failed unwrap is how a test helper fails its test")]

mod members;
mod repeated;
mod replaced;
mod reports;
mod single;
mod support;
mod three;
