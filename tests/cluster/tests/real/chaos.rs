//! A short run of chaos, with one fault of each of eight kinds. `make chaos` runs for half an hour.

use std::time::Duration;

use leasehold_cluster_tests::NetworkMode;
use leasehold_cluster_tests::chaos::{ChaosFault, ChaosPlan, ChaosProgress, run};

/// How long the run may take on a busy machine. An idle machine needs a quarter of that.
const RUN_TIMEOUT: Duration = Duration::from_secs(240);
const ENGINES: usize = 60;

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_survives_the_faults_of_a_fixed_seed() {
    let among = vec![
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
        // The rarest kind comes next, so each kind comes once.
        max_faults: among.len(),
        engines: ENGINES,
        network_mode: NetworkMode::Mesh,
        has_disks: false,
        has_backup_set: false,
        has_dependencies: false,
        fault_kinds: among.clone(),
    };
    let progress = ChaosProgress::default();
    let outcome = tokio::time::timeout(RUN_TIMEOUT, run(plan, &progress)).await;
    let outcome = outcome.unwrap_or_else(|_| {
        panic!(
            "only {} of {} faults within {RUN_TIMEOUT:?}",
            progress.faults_started.get(),
            among.len()
        )
    });
    for fault in among {
        assert_eq!(outcome.faults.get(&fault), Some(&1), "{fault}: {outcome:?}");
    }
    assert!(outcome.calls > ENGINES, "{outcome:?}");
}
