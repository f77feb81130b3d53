//! A blocking SDK for engines (programs that need licenses) without a tokio runtime. The libraries
//! for C and Python wrap it.
//!
//! It adds no licensing logic. That is all in `leasehold-client`, which it runs on a dedicated I/O
//! thread.
//!
//! ```text
//!  any thread ── EmbeddedClient, License ──▶ thread lh-io: leasehold-client ══▶ nodes
//!      ▲                                          │
//!      └── PendingResult, or the EventQueue ◀─────┘
//! ```
//!
//! * The thread `lh-io` never runs code of the engine, so a slow engine delays no renewal.
//! * That thread blocks all signals, and the SDK installs no signal handler unless
//!   [`intercept_sigterm`] is called.
//! * After `fork`, the child can't use or check in the parent's licenses. It opens its own client,
//!   unless the parent never used this one. Then the client starts anew in the child.

mod checkouts;
mod client;
mod error;
mod events;
mod license;
mod log;
mod pending;
mod process;
mod settings;
mod sigterm;

pub use checkouts::CheckoutRequest;
pub use client::EmbeddedClient;
pub use error::SdkError;
pub use events::{ClientEvent, EventQueue, Severity};
pub use leasehold_client::{
    CheckoutTicket, ClientState, ClientStatus, ClusterCheck, Deadlines, Denial, Endpoint,
    PolicyRule, Reason, SiteCheck, Usage,
};
pub use license::License;
pub use pending::PendingResult;
pub use process::{ProcessLocal, locked, spawn_without_signals};
pub use settings::ClientSettings;
pub use sigterm::{close_at_sigterm, intercept_sigterm, park_if_terminating};

/// The name of a rule of the policy as the SDKs spell it, such as `CAP_REACHED`.
#[must_use]
pub fn rule_name(rule: PolicyRule) -> &'static str {
    rule.as_str_name().trim_start_matches("POLICY_RULE_")
}
