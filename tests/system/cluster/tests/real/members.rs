//! Raft membership changes under load. A cluster grows from three nodes to five, survives the death
//! of two, and shrinks to three again. No call may be lost, and no unit granted twice.
//!
//! `draw_units` checks out units that a node must first get from the leader, so it shows that the
//! cluster can commit.

use std::time::Duration;

use leasehold_cluster_tests::{
    CallPattern, Cluster, ClusterSettings, EngineGroup, assert_no_loss_or_over_issue,
    sleep_checkout_ttl, wait_for_started_calls,
};

const ENTITLED: [(&str, u64); 3] = [("asr.tier1", 200), ("tts.chris", 200), ("cpa", 1_000)];
const CALL: &[(&str, u64)] = &[("asr.tier1", 1), ("tts.chris", 1)];
const ALL_NODES: [u64; 5] = [1, 2, 3, 4, 5];

#[tokio::test(flavor = "multi_thread")]
async fn no_call_is_lost_while_nodes_are_added_killed_and_removed() {
    let settings = ClusterSettings::quick();
    let mut cluster = Cluster::start(settings, 3, &ENTITLED).await;
    let mut engines = EngineGroup::new();
    for id in [1, 2, 3] {
        let config = cluster.engine_config(&ALL_NODES, &format!("site-{id}"));
        let long_calls = CallPattern {
            features: CALL,
            concurrent_calls: 4,
            duration_range_ms: (600_000, 600_000),
            wait_ms: 0,
        };
        engines.add(5, &config, long_calls);
        engines.add(
            10,
            &config,
            CallPattern { concurrent_calls: 1, duration_range_ms: (200, 2_000), ..long_calls },
        );
    }
    wait_for_started_calls(engines.use_log(), 80, Duration::from_secs(10)).await;

    for (id, via) in [(4, 1), (5, 4)] {
        cluster.start_node(id);
        cluster.join(id, via).await;
        cluster.wait_for_voters(usize::try_from(id).unwrap()).await;
        cluster.wait_until_ready(id).await;
        cluster.draw_units(id, "cpa", 50).await;
    }

    let leader = cluster.leader(4).await;
    let dying: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != leader).take(2).collect();
    dying.iter().for_each(|id| cluster.kill_9(*id));
    let draw_time = cluster.draw_units(5, "cpa", 200).await;
    assert!(draw_time < Duration::from_secs(6), "with three of five a draw took {draw_time:?}");
    for id in &dying {
        cluster.start_node(*id);
        cluster.wait_until_ready(*id).await;
    }

    // Remove a follower, and then the leader.
    for remove_leader in [false, true] {
        let members = cluster.started_nodes();
        let leader = cluster.leader(members[0]).await;
        let removed = *members.iter().find(|id| (**id == leader) == remove_leader).unwrap();
        let via = *members.iter().find(|id| **id != removed).unwrap();
        cluster.remove(removed, via).await;
        cluster.wait_for_removal_exit(removed).await;
        cluster.wait_for_voters_at(via, members.len() - 1).await;
        cluster.draw_units(via, "cpa", 100).await;
    }
    sleep_checkout_ttl(&settings).await;
    engines.stop().await;
    assert_no_loss_or_over_issue(engines.use_log(), &ENTITLED);
}
