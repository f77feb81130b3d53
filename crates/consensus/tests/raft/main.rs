//! Tests of Raft nodes with real storage and connections.

#![expect(clippy::unwrap_used, reason = "a failed unwrap is how a test helper fails its test")]

mod single_node;
mod support;
mod three_nodes;
