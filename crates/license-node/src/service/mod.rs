//! The License Node itself: it receives clusters' reports and answers them.
//!
//! ```text
//!  cluster ── sealed report ─▶ http: limits ─▶ exchange: one transaction ─▶ store
//!          ◀── sealed reply ──────────────────┘ └─ vault: the vendor's keys, in files
//! ```
//!
//! The License Node only answers requests. It never opens a connection, and this program contains
//! no HTTP client.

pub(crate) mod exchange;
pub(crate) mod http;
pub(crate) mod rate_limiter;
pub(crate) mod silence;
pub(crate) mod vault;
