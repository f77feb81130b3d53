//! An independent check of the numbers that operators see. Engines note what happened to each
//! caller, and a checker compares that with the history, the denials and the holders that the cluster
//! reports. Half of the engines run the SDK, and the others ask node after node.
//!
//! A run has several *scenarios* of four minutes. Each has one disturbance, and then time to settle.
//!
//! | file | contents |
//! |---|---|
//! | `scenarios` | the licenses and the disturbances that follow from a seed |
//! | `world` | the loop, and the callers |
//! | `observations` | what the engines saw |
//! | `reports` | what the cluster says, from the real recorder |
//! | `checker` | what each scenario must show to [`leasehold_history_check`], and the lists of denials and holders |
//! | `burst` | the same for the bill of a burst set |

mod burst;
mod checker;
mod observations;
mod reports;
mod scenarios;
mod world;

use std::ops::Range;

pub use scenarios::SCENARIO_KINDS;
use world::HistoryWorld;

use crate::runner::{SeedProgressFn, SeedReport, SeedsSummary, run_each};

/// From this seed on, the cluster has a burst set.
pub const FIRST_BURST_SEED: u64 = 1_000_000_000;

/// A wrong way to count, which the checker must notice. It changes what the nodes report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CountingMutation {
    /// Units that a node only holds back for safety count as in use.
    HeldBackUnitsInUse,
    /// The cluster's peak is the sum of the peaks that the nodes had between two polls.
    PeaksOfNodesAdded,
    /// A request that two nodes have granted is in use at both.
    DoubleGrantsCountedTwice,
    /// Each node counts the callers that it has denied.
    CallersCountedAtEachNode,
    /// A count is called exact although nodes were down.
    GapsCalledExact,
    /// No count is ever called exact.
    NothingCalledExact,
    OutagesNotRecorded,
    LostCallsNotCounted,
    /// All engines of a client are listed under one address.
    EnginesMerged,
}

/// Runs one seed.
#[must_use]
pub fn run(seed: u64, mutation: Option<CountingMutation>) -> SeedReport {
    let (violation, event_counts) = HistoryWorld::new(seed, mutation).run();
    SeedReport {
        seed,
        option: Some("--history-check"),
        violation,
        event_counts,
        ..SeedReport::default()
    }
}

/// Runs a range of seeds on all cores.
#[must_use]
pub fn run_many(seeds: Range<u64>, on_progress: SeedProgressFn<'_>) -> SeedsSummary {
    run_each(seeds, |seed| run(seed, None), on_progress)
}
