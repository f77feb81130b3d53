//! Tests of listeners and connectors on loopback.

#![expect(clippy::unwrap_used, reason = "a failed unwrap is how a test helper fails its test")]

mod ca_formats;
mod connections;
mod support;
