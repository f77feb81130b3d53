//! Integration tests of listeners and connectors on loopback sockets, in one test program.

#![expect(clippy::unwrap_used, reason = "a failed unwrap is how a test helper fails its test")]

mod ca_formats;
mod connections;
mod reverse_proxy;
mod support;
