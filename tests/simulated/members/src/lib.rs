//! A deterministic simulator of whole cluster members. It runs real openraft and our adapters, peer
//! services, membership, and the licensing code: the replicated ledger, the leader's allocator, and
//! the grantors that grant license units to engines. Disks and the network are in memory. The disks
//! lose what was not synced, time is simulated, and engines can ask any grantor. A *history* is the
//! run of one seed.
//!
//! ```text
//!  history (drawn from the seed) ─▶ members ── gRPC requests ─▶ network: delay, loss, repeats,
//!        │                           ▲  │                         partitions
//!        │             engines ──────┘  ▼
//!  checks after each step        directories: crashed, lost, rolled back, copied
//! ```
//!
//! A seed gives one trace, because everything runs in one thread. These invariants are checked:
//!
//! * All nodes of a cluster (a *generation*) apply the same entries, and have the same ledger.
//! * Engines never hold more units than are entitled.
//! * When a quorum of nodes runs again, the cluster grants units and has all acknowledged writes,
//!   and every member gets the log.
//!
//! Other histories lose their quorum, and are recovered: see `recovery`. In a third kind, the nodes
//! form their cluster from a list, and replace members that lost their disks: see `formation`.
//! In a fourth, disks are slow, hang or fail: see `disks`. In a fifth, an operator gives wrong commands.
//! In a sixth, the line between two sites is cut: see `cuts`.
//!
//! All clocks are equal here. `tests/simulated/sim` simulates wrong clocks, with a model of consensus.

mod bug;
mod checks;
mod cuts;
mod disks;
mod engines;
mod formation;
mod history;
mod joining;
mod mistakes;
mod moves;
mod network;
mod node;
mod recovery;
mod rng;
mod steps;
mod trace;
mod upgrades;
mod world;

pub use bug::{InjectedBug, MAX_SEARCHED_SEEDS};
pub use cuts::CutBug;
pub use disks::DiskBug;
pub use formation::FormationBug;
pub use history::{
    HistoryReport, run, run_cuts, run_disks, run_formation, run_recovery, run_removed_leader,
    run_wrong_commands,
};
pub use recovery::RecoveryBug;
pub use world::FaultCounts;
