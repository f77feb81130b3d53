//! The vendor's server (the License Node): it receives the usage reports of customers' clusters,
//! and replies with their entitlements, which are signed lists of licenses. Reports and replies are
//! sealed, which means encrypted to the recipient's key.
//!
//! ```text
//!  cluster ── sealed report ─▶ http: limits ─▶ exchange: one transaction ─▶ store
//!          ◀── sealed reply ──────────────────┘ └─ vault: the vendor's keys, in files
//! ```
//!
//! [`rate_limiter`] throttles requests that are not new reports. [`monitor`] is a background task
//! that alerts the vendor when a cluster stops reporting, or a contract ends.
//!
//! The License Node only answers requests. It connects to nothing but its database, and this
//! program contains no HTTP client.

pub(crate) mod health;
pub(crate) mod http;
pub(crate) mod monitor;
pub(crate) mod rate_limiter;
