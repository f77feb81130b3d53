//! Tests of ledger, allocator and grantors through their public API.

#![expect(clippy::unwrap_used, reason = "a failed unwrap is how a test helper fails its test")]

mod cluster;
mod costs;
mod golden;
mod messages;
mod queues;
mod scale;
mod scenario;
mod scenarios;
