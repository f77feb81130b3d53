//! The vendor's server (the License Node): it receives the usage reports of customers' clusters,
//! and replies with their entitlements, which are signed lists of licenses. Reports and replies are
//! sealed, which means encrypted to the recipient's key.
//!
//! ```text
//!  cluster ── sealed report ─▶ http: limits ─▶ exchange: one transaction ─▶ store
//!          ◀── sealed reply ──────────────────┘ └─ vault: the vendor's keys, in files
//! ```
//!
//! [`rate_limiter`] throttles requests that are not new reports. [`silence`] is a background task
//! that alerts the vendor when a cluster stops reporting.
//!
//! The License Node only answers requests. It never opens a connection, and this program contains
//! no HTTP client.

pub(crate) mod exchange;
pub(crate) mod http;
pub(crate) mod rate_limiter;
pub(crate) mod silence;
pub(crate) mod vault;
