//! Integration tests that run Raft nodes in one process, with real storage and gRPC over loopback.
//! `support` has the fixture. The other modules test clusters of one and of three nodes.

#![expect(clippy::unwrap_used, reason = "a failed unwrap is how a test helper fails its test")]

mod single_node;
mod support;
mod three_nodes;
