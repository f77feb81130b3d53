//! A short chaos test. While engines make calls, it injects one fault of each of eight kinds into a
//! real cluster. The function `run` of the test library injects the faults and checks the cluster.
//! `make chaos` runs the same for half an hour.

use std::time::Duration;

use leasehold_cluster_tests::NetworkMode;
use leasehold_cluster_tests::chaos::{ChaosFault, ChaosPlan, ChaosProgress, run};
use leasehold_cluster_tests::phone_lines::LINE_COUNT;

/// How long the run may take on a busy machine. An idle machine needs a quarter of that.
const RUN_TIMEOUT: Duration = Duration::from_mins(4);
const ENGINES: usize = 60;

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_survives_the_faults_of_a_fixed_seed() {
    let fault_kinds = vec![
        ChaosFault::LeaderKilled,
        ChaosFault::AllNodesKilled,
        ChaosFault::SnapshotBitFlipped,
        ChaosFault::DiskEmptied,
        ChaosFault::ConnectionsReset,
        ChaosFault::SlowNetwork,
        ChaosFault::NodeAdded,
        ChaosFault::NodeRemoved,
    ];
    let plan = ChaosPlan {
        seed: 3,
        max_duration: RUN_TIMEOUT,
        // `run` picks the kind that has occurred least often, so each kind occurs once.
        max_faults: fault_kinds.len(),
        engines: ENGINES,
        network_mode: NetworkMode::Mesh,
        has_disks: false,
        has_backup_set: false,
        has_dependencies: false,
        checks_history: false,
        checks_denials: false,
        fault_kinds: fault_kinds.clone(),
    };
    let progress = ChaosProgress::default();
    let outcome = tokio::time::timeout(RUN_TIMEOUT, run(plan, &progress)).await;
    let outcome = outcome.unwrap_or_else(|_| {
        panic!(
            "only {} of {} faults within {RUN_TIMEOUT:?}",
            progress.faults_started.get(),
            fault_kinds.len()
        )
    });
    for fault in fault_kinds {
        assert_eq!(outcome.faults.get(&fault), Some(&1), "{fault}: {outcome:?}");
    }
    assert!(outcome.calls > ENGINES + LINE_COUNT, "{outcome:?}");
    for load in outcome.denials_by_load.0 {
        assert!(load.callers - load.denied > load.load_percent, "too few were served: {load:?}");
    }
}
