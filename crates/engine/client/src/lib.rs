//! The SDK for speech engines. `client.checkout(&[("asr.tier1", 1)]).await?` returns a [`Guard`].
//! The client renews the license for as long as the guard exists. When the guard is dropped, the
//! client gives the license back by a check-in.
//!
//! ```text
//!   Client, Guard ──requests──▶ task ──gRPC───▶ connection to each node
//!        ▲                       │ ▲                   │
//!        └──── state, answers ───┘ └──── completions ──┘
//!                                │
//!                         state machine: decides (no I/O, time is an argument)
//! ```
//!
//! What the client guarantees, whatever nodes and networks do:
//! * A license is valid only until its deadline. A node grants it for a lifetime, such as 30 s. The
//!   client uses 99 % of that lifetime, because its clock may be slow. It measures from when it
//!   *sent* the request, with a clock that also runs while the host is suspended.
//! * After the deadline, the guard is [`GuardState::Lapsed`], even if a late answer extends the
//!   checkout. While the guard exists, the client tries to check the same features out again. It
//!   reports to the cluster how long the engine ran without a license (the *overrun*).
//! * The client never replaces a license that an operator has taken back ([`Guard::is_evicted`]).
//! * The client renews after a third of the lifetime, and batches all renewals for a node in one
//!   message. If a node fails or reports that it can't serve, the client fails over to another
//!   node, preferably of the engine's own site (data center).
//! * While checkouts are held at another site, the client checks the health of the nodes of its own
//!   site. When such a node has been healthy for a while, the checkouts move there gradually. If
//!   the node does not accept a checkout, the checkout stays where it is.
//! * The client reads its certificate files again for each new connection, and finds nodes that
//!   join the cluster. So neither a renewed certificate nor a new node needs a restart of the
//!   engine.
//! * The client reports what the engine passed to [`Guard::usage`] with the RPC `Report`: within a
//!   second after a check-in, and every 10 s while a call runs. Reports are numbered. The client
//!   retries each until a node has it, and the cluster counts each number once. With a
//!   [`state_dir`](Client::set_state_dir), the next process sends what this one could not.
//! * Every request has a deadline. If a checkout gets no answer, the client retries it with the
//!   same request id, so that no node grants it twice. If its node answers no ping either, the
//!   client asks a second node within a few round trips, and keeps the first grant.
//! * Equal checkouts that begin at the same moment share a request. Renewals never wait behind
//!   checkouts.
//! * With vendor keys ([`Client::connect_trusting`]), the client sends requests only to nodes that
//!   have proved that the vendor licenses their cluster.
//!
//! The client does not stop an engine whose license has expired. The engine may finish the running
//! phone call, and must start nothing new with that license.

mod backlog;
mod certificate_watch;
mod check;
mod client;
mod cluster_pin;
mod config;
// The hidden modules are public only for Leasehold's own programs and simulators.
#[doc(hidden)]
pub mod connection;
mod error;
mod failure_reporter;
mod flaps;
mod folder;
mod guard;
mod mailbox;
mod nodes;
mod observer;
mod router;
mod rule;
mod saved_report;
mod site_check;
mod state;
#[doc(hidden)]
pub mod state_machine;
mod task;
mod trust;
mod usage;

pub use check::{ClusterCheck, UsableFeature};
pub use client::{CheckoutOptions, Client, ClientStatus};
pub use config::{
    AddressList, ClientConfig, Deadlines, Endpoint, InvalidConfig, Security, TlsFiles, TlsSources,
};
pub use connection::{CallError, new_request_id};
pub use error::{
    CheckError, CheckinError, CheckoutError, ConnectError, Denial, FlushError, UnknownFeature,
};
#[doc(hidden)]
pub use folder::{NODES_FILE, PROFILES_FILE};
pub use guard::{Guard, GuardProbe, GuardState};
pub use leasehold_transport::PemSource;
pub use leasehold_types::proof::{InvalidVendorKeys, VendorKeys};
pub use leasehold_wire::cause::{CauseText, describe_cause, describe_denial, describe_rule};
pub use leasehold_wire::v1::{DenialCause, PolicyRule, Reason};
#[doc(hidden)]
pub use mailbox::{CheckoutResult, CheckoutTicket, ResultSink};
pub use nodes::unknown_site_warning;
pub use observer::{Observer, Use};
pub use rule::rule_name;
pub use saved_report::UnconfirmedWork;
pub use site_check::{SiteCheck, SiteReach};
pub use state::ClientState;
pub use usage::Usage;

/// Compiles the examples in the documentation.
#[cfg(doctest)]
#[doc = include_str!("../../../../docs/integrate/sdks.md")]
struct Examples;
