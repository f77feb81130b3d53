//! A short run of chaos, with one fault of each of eight kinds. `make chaos` runs for half an hour.

use std::time::Duration;

use leasehold_cluster_tests::Wires;
use leasehold_cluster_tests::chaos::{Fault, Plan, Progress, run};

/// How long the run may take on a busy machine. An idle machine needs a quarter of that.
const CAP: Duration = Duration::from_secs(240);
const ENGINES: usize = 60;

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_survives_the_faults_of_a_fixed_seed() {
    let among = vec![
        Fault::LeaderKilled,
        Fault::AllNodesKilled,
        Fault::SnapshotFlipped,
        Fault::DiskEmptied,
        Fault::ConnectionsReset,
        Fault::SlowNetwork,
        Fault::NodeAdded,
        Fault::NodeRemoved,
    ];
    let plan = Plan {
        seed: 3,
        time: CAP,
        // The rarest kind comes next, so each kind comes once.
        faults: among.len(),
        engines: ENGINES,
        wires: Wires::Mesh,
        has_disks: false,
        has_backup_set: false,
        has_surroundings: false,
        among: among.clone(),
    };
    let progress = Progress::default();
    let outcome = tokio::time::timeout(CAP, run(plan, &progress)).await;
    let outcome = outcome.unwrap_or_else(|_| {
        panic!("only {} of {} faults within {CAP:?}", progress.faults.get(), among.len())
    });
    for fault in among {
        assert_eq!(outcome.faults.get(&fault), Some(&1), "{fault}: {outcome:?}");
    }
    assert!(outcome.calls > ENGINES, "{outcome:?}");
}
