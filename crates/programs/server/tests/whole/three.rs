//! A cluster of three nodes in three sites, which share the same license units and survive the stop
//! of a node.
//!
//! Each test runs real nodes in this process, with `UNITS` units of each feature, and node 1 as the
//! first leader. When a node's lease ends, its units are *frozen* until their checkouts must have
//! expired. The event `units.thawed` marks their release.

use std::time::{Duration, Instant};

use leasehold_wire::v1;
use leasehold_wire::v1::admin_client::AdminClient;
use tonic::transport::Channel;

use crate::support::*;

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_share_one_pool_and_a_running_call_outlives_its_node() {
    let (_data_dirs, [first, second, third]) = start_cluster().await;

    // The second node has drawn no units yet, and can get all units of the pool.
    let mut second_engine = second.engine().await;
    let all_but_one = checkout_once_ready(&mut second_engine, UNITS - 1).await;
    let mut third_engine = third.engine().await;
    checkout_once_ready(&mut third_engine, 1).await;
    let denied = checkout(&mut third_engine, checkout_item(250, 1)).await.unwrap_err();
    assert_eq!(denied.reason(), v1::Reason::Exhausted, "CUT_OFF would mean: not certain");
    assert_eq!((denied.units_in_use, denied.units_entitled), (UNITS, UNITS));

    for node in [&first, &second, &third] {
        wait_for_complete_status(node).await;
    }

    // The call continues at another node, with the same units.
    second.stop().await;
    let renewed = renew_once_ready(&mut third_engine, &all_but_one.receipt).await;
    let kinds = event_kinds(&third).await;
    assert!(kinds.contains(&"lease.closed".to_owned()), "the node kept its lease: {kinds:?}");
    assert!(!kinds.contains(&"lease.ended".to_owned()), "the leader ended the lease: {kinds:?}");
    assert!(!renewed.receipt.is_empty());
    let denied = checkout(&mut third_engine, checkout_item(251, 1)).await.unwrap_err();
    assert_eq!(denied.reason(), v1::Reason::Exhausted, "the call's unit was granted twice");

    first.stop().await;
    third.stop().await;
}

/// A node that stops returns its idle units to the reserve. If they froze with the units in use,
/// new calls would wait for them up to the TTL after each restart.
#[tokio::test(flavor = "multi_thread")]
async fn idle_units_of_a_stopped_node_can_be_granted_elsewhere_before_any_unfreeze() {
    let (_data_dirs, [first, second, third]) = start_cluster().await;
    let mut second_engine = second.engine().await;
    checkout_once_ready(&mut second_engine, 1).await;
    second.stop().await;

    let mut third_engine = third.engine().await;
    checkout_once_ready(&mut third_engine, UNITS - 1).await;
    let kinds = event_kinds(&third).await;
    assert!(!kinds.contains(&"units.thawed".to_owned()), "the units were frozen first: {kinds:?}");
    first.stop().await;
    third.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_leader_hands_over_without_an_election_timeout() {
    let (_data_dirs, [first, second, third]) = start_cluster().await;
    first.stop().await;
    wait_for_leader(&second).await;
    second.stop().await;
    third.stop().await;
}

/// A leader that has lost its majority must not write an operator's order into its own log. A later
/// leader could find the order there and commit it, although the operator got an error.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_majority_refuses_orders_because_there_is_no_leader() {
    let (_data_dirs, [first, second, third]) = start_cluster().await;
    first.stop().await;
    second.stop().await;
    let mut admin = third.admin().await;
    let began = Instant::now();
    while let Some(leader) = status(&mut admin).await.leader {
        assert!(began.elapsed() < Duration::from_secs(10), "status still shows leader {leader}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let unfence = v1::UnfenceNodeRequest { node_id: 1, reason: String::new() };
    let refused = admin.unfence_node(unfence).await.unwrap_err();
    assert!(refused.message().contains("no leader is known"), "{refused:?}");
    third.stop().await;
}

async fn status(admin: &mut AdminClient<Channel>) -> v1::StatusResponse {
    admin.status(v1::StatusRequest::default()).await.unwrap().into_inner()
}

/// Waits until the status of this node shows the use of all nodes. Every node can show that, and
/// not only the leader.
async fn wait_for_complete_status(node: &WholeTestNode) {
    let mut admin = node.admin().await;
    let began = Instant::now();
    loop {
        let status = status(&mut admin).await;
        let pool = &status.pools[0];
        let checkouts: Vec<Option<u64>> = status.nodes.iter().map(|node| node.checkouts).collect();
        if status.cluster_wide
            && (pool.in_use, pool.free_at_nodes) == (UNITS, 0)
            && pool.denied > 0
            && checkouts == [Some(0), Some(1), Some(1)]
        {
            let sites: Vec<(u32, u32)> =
                status.sites.iter().map(|site| (site.nodes, site.live_nodes)).collect();
            assert_eq!(sites, [(1, 1); 3]);
            assert!(status.figures_age_ms.unwrap() < 5_000, "the reports are old");
            return;
        }
        assert!(began.elapsed() < Duration::from_secs(15), "a node's use is missing: {status:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
