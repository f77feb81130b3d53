//! A simulator of whole members: real openraft and our adapters, peer services, membership, grantors,
//! allocators and the ledger. Disks and the network are in memory. The disks lose what was not
//! synced, time is simulated, and engines can ask any grantor.
//!
//! ```text
//!  history (drawn from the seed) ─▶ members ── gRPC requests ─▶ network: late, lost, twice, cut
//!        │                           ▲  │
//!        │             engines ──────┘  ▼
//!  checks after each step        directories: crash, lost, set back, copied
//! ```
//!
//! A seed gives one trace, because everything runs in one thread. These rules are checked:
//!
//! * All nodes of a generation apply the same entries, and have the same ledger.
//! * Engines never hold more units than are entitled.
//! * When a majority of nodes runs again, the cluster grants units and has all acknowledged writes,
//!   and every member gets the log.
//!
//! All clocks are equal here. `tests/sim` simulates wrong clocks, with a model of consensus.

mod bug;
mod checks;
mod engines;
mod history;
mod joining;
mod mistakes;
mod moves;
mod network;
mod node;
mod rng;
mod steps;
mod trace;
mod upgrades;
mod world;

pub use bug::{InjectedBug, MAX_SEARCHED_SEEDS};
pub use history::{HistoryReport, run};
pub use world::FaultCounts;
