//! A scale test in simulated time, with many features and many calls. Its engines run the SDK's
//! real `ClientMachine`. The other simulations are too small to show how the design scales.
//!
//! Nodes die, restart and are stopped, one after the other, so their checkouts must move to other
//! nodes. There are exactly as many units as the calls need, and no running call may be lost.
//! Messages and log entries must stay within the limits of a node. The size of the ledger must
//! depend on the calls that moved recently, and not on all running calls.
//!
//! Time is in milliseconds, all clocks are equal, and the leader never fails. The other simulations
//! cover wrong clocks and changes of the leader.

mod world;

use world::CrowdWorld;

pub use crate::testbed::ClusterTraffic;

/// How large a run is.
#[derive(Clone, Copy, Debug)]
pub struct CrowdSize {
    pub features: usize,
    /// The number of calls that begin at each of the three nodes. Each call needs one unit of two
    /// features.
    pub calls: usize,
}

impl CrowdSize {
    /// A size that is small enough for `make system-test`.
    pub const SMALL: CrowdSize = CrowdSize { features: 300, calls: 2_000 };
    /// The size of a busy data center.
    pub const LARGE: CrowdSize = CrowdSize { features: 1_000, calls: 50_000 };
}

/// The result of a run.
#[derive(Clone, Debug, Default)]
pub struct CrowdReport {
    /// Broken rules, such as a lost call, or a message that is too large for a node.
    pub violations: Vec<String>,
    /// Renewals that were granted.
    pub renewed: u64,
    pub traffic: ClusterTraffic,
    /// The renewals of the first node's engines from 90 s after that node returned: those that went
    /// to that node, and the others.
    pub home_renewals: usize,
    pub away_renewals: usize,
    /// Allocations and forwarding records in the ledger: the highest number, and the number at the
    /// end.
    pub max_rows: usize,
    pub final_rows: usize,
}

/// Runs a cluster of three nodes. The first one dies and starts again. Then the second one is
/// stopped and starts again.
#[must_use]
pub fn run(size: CrowdSize) -> CrowdReport {
    CrowdWorld::new(size).run()
}
