//! Membership changes: operators add, fence and remove nodes, including the leader.
//!
//! Each test runs real nodes in this process, and drives them through the admin API.
//! `start_cluster` returns nodes 1 to N, of which node 1 has bootstrapped the cluster and leads.

use std::time::{Duration, Instant};

use leasehold_wire::v1;
use leasehold_wire::v1::licensing_client::LicensingClient;
use tonic::transport::Channel;

use crate::support::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_member_adds_a_new_node_to_its_cluster() {
    let data_dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let first = start(1, data_dirs[0].path()).await;
    let second = start(2, data_dirs[1].path()).await;
    let mut admin = first.admin().await;
    let add = |address: String| v1::AddNodeRequest { peer_address: address, reason: String::new() };
    let without_cluster = admin.add_node(add(second.peers.to_string())).await.unwrap_err();
    assert!(without_cluster.message().contains("cluster init"), "{without_cluster:?}");

    bootstrap(&first).await;
    let unreachable = admin.add_node(add("127.0.0.1:1".to_owned())).await.unwrap_err();
    assert!(unreachable.message().contains("127.0.0.1:1"), "{unreachable:?}");
    let added = admin.add_node(add(second.peers.to_string())).await.unwrap().into_inner();
    assert_eq!(added.node_id, 2);
    wait_for_voters(&first, 2).await;
    let repeated = admin.add_node(add(second.peers.to_string())).await.unwrap().into_inner();
    assert_eq!(repeated.node_id, 2, "a repeat gets the same answer");
    second.stop().await;
    first.stop().await;
}

/// A node that was bootstrapped for a trial often has no address for other nodes, or `127.0.0.1`.
#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_of_one_node_can_grow_after_its_address_has_changed() {
    let data_dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let original = start(1, data_dirs[0].path()).await;
    bootstrap(&original).await;
    original.stop().await;
    let first = start(1, data_dirs[0].path()).await;
    let second = start(2, data_dirs[1].path()).await;
    let mut admin = second.admin().await;
    let began = Instant::now();
    while let Err(refused) = admin.join_cluster(join_request(first.peers.to_string())).await {
        assert!(began.elapsed() < Duration::from_secs(20), "{refused:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    wait_for_voters(&first, 2).await;
    second.stop().await;
    first.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_node_ends_by_itself_and_its_id_is_never_used_again() {
    let (_data_dirs, [first, second, third]) = start_cluster().await;

    let empty = tempfile::tempdir().unwrap();
    let impostor = start(3, empty.path()).await;
    let via = first.peers.to_string();
    let refused = impostor.admin().await.join_cluster(join_request(via)).await;
    let message = refused.unwrap_err().message().to_owned();
    assert!(message.contains("joins under a new id"), "{message}");
    impostor.stop().await;

    // The second node is a follower, and passes the change on to the leader.
    second.admin().await.remove_node(remove_request(3)).await.unwrap();
    let message = third.wait_for_exit().await.unwrap_err();
    assert!(message.contains("removed"), "{message}");
    second.stop().await;
    first.stop().await;
}

/// The removed node knows the old key, and could still make receipts with it.
#[tokio::test(flavor = "multi_thread")]
async fn after_a_removal_running_checkouts_get_receipts_under_a_new_key() {
    let (_data_dirs, [first, second, third]) = start_cluster().await;
    let mut engine = first.engine().await;
    let granted = checkout_once_ready(&mut engine, 1).await;
    let renewed = renew_once_ready(&mut engine, &granted.receipt).await;
    assert!(renewed.receipt.is_empty(), "the engine got a new receipt before the removal");
    first.admin().await.remove_node(remove_request(3)).await.unwrap();
    third.wait_for_exit().await.unwrap_err();
    let began = Instant::now();
    let renewed = loop {
        let renewed = renew_once_ready(&mut engine, &granted.receipt).await;
        if !renewed.receipt.is_empty() {
            break renewed;
        }
        assert!(began.elapsed() < Duration::from_secs(20), "no receipt with a new key");
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    // Byte 1 is the number of the key. The next 32 are the checkout, its node and its epoch.
    assert_eq!(renewed.receipt[2..34], granted.receipt[2..34]);
    let repeated = renew_once_ready(&mut engine, &renewed.receipt).await;
    assert!(repeated.receipt.is_empty(), "the engine got another receipt after the new one");
    second.stop().await;
    first.stop().await;
}

/// With two voters, a removal needs the vote of the removed node, so that node must not end before
/// the removal is committed.
#[tokio::test(flavor = "multi_thread")]
async fn every_leader_can_be_removed_until_one_node_is_left() {
    let (_data_dirs, [first, second, third]) = start_cluster().await;

    first.admin().await.remove_node(remove_request(1)).await.unwrap();
    let message = first.wait_for_exit().await.unwrap_err();
    assert!(message.contains("removed"), "{message}");
    let leader = wait_for_leader(&second).await;
    let (leader_node, follower_node) = if leader == 2 { (second, third) } else { (third, second) };

    leader_node.admin().await.remove_node(remove_request(leader)).await.unwrap();
    let message = leader_node.wait_for_exit().await.unwrap_err();
    assert!(message.contains("removed"), "{message}");
    checkout_once_ready(&mut follower_node.engine().await, 1).await;
    // Nodes 2 and 3 were left, and one of them was the leader.
    let last = 5 - leader;
    let refused = follower_node.admin().await.remove_node(remove_request(last)).await;
    assert!(refused.unwrap_err().message().contains("the last voter"));
    follower_node.stop().await;
}

/// No other node sends messages to a removed node, so the node itself must ask.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_was_removed_while_it_was_down_ends_after_its_next_start() {
    let (data_dirs, [first, second, third]) = start_cluster().await;
    third.stop().await;
    first.admin().await.remove_node(remove_request(3)).await.unwrap();
    let message = start(3, data_dirs[2].path()).await.wait_for_exit().await.unwrap_err();
    assert!(message.contains("removed"), "{message}");
    second.stop().await;
    first.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fenced_node_grants_nothing_until_it_is_unfenced() {
    let (_data_dirs, [first, second]) = start_cluster().await;
    let mut engine = second.engine().await;
    checkout_once_ready(&mut engine, 1).await;

    let fence = v1::FenceNodeRequest { node_id: 2, ..Default::default() };
    second.admin().await.fence_node(fence).await.unwrap();
    wait_for_lease(&first, 2, v1::LeaseState::Fenced).await;
    // The fenced node grants units until it learns of the fence. The leader knows of it first.
    assert_eq!(first_denial(&mut engine).await.reason(), v1::Reason::Quarantined);
    let unknown = v1::FenceNodeRequest { node_id: 77, ..Default::default() };
    let refused = first.admin().await.fence_node(unknown).await.unwrap_err();
    assert!(refused.message().contains("node 77 is not a member"), "{refused:?}");

    first
        .admin()
        .await
        .unfence_node(v1::UnfenceNodeRequest { node_id: 2, reason: String::new() })
        .await
        .unwrap();
    wait_for_lease(&first, 2, v1::LeaseState::Live).await;
    checkout_once_ready(&mut engine, 1).await;
    second.stop().await;
    first.stop().await;
}

/// Checks units out and in again, until the node denies that.
async fn first_denial(engine: &mut LicensingClient<Channel>) -> v1::Denied {
    // The request ids below 100 belong to `checkout_once_ready`.
    for request in 100..=250 {
        let receipt = match checkout(engine, checkout_item(request, 1)).await {
            Err(denied) => return denied,
            Ok(granted) => granted.receipt,
        };
        let items = vec![v1::CheckinItem { receipt, ..v1::CheckinItem::default() }];
        let request = v1::CheckinRequest { items, ..v1::CheckinRequest::default() };
        engine.checkin(request).await.unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("the fenced node still grants units");
}

async fn wait_for_lease(observer: &WholeTestNode, node: u64, lease: v1::LeaseState) {
    let began = Instant::now();
    loop {
        let status =
            observer.admin().await.status(v1::StatusRequest::default()).await.unwrap().into_inner();
        if status.nodes.iter().any(|member| member.node_id == node && member.lease() == lease) {
            return;
        }
        assert!(began.elapsed() < Duration::from_secs(20), "no lease {lease:?}: {status:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
