//! Tests a Raft cluster of three nodes over gRPC: elections, replication, failover, leadership
//! transfer and membership changes.
//!
//! `start_three` returns the running nodes by id, and their addresses for restarts. Tests stop a
//! node by removing it from that map. They write with `bootstrap_command` and `admit_command`, and
//! then compare the ledgers of all nodes with `assert_all_equal`.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_consensus::testing::{MemoryDisk, SyncBehavior};
use leasehold_consensus::{ConsensusConfig, Peer, ProposeError};
use leasehold_ledger::command::CommandOutcome;
use leasehold_ledger::id::NodeId;
use leasehold_local_cluster::files::copy_directory;
use tokio::net::TcpListener;

use crate::support::{
    self, TEST_TIMEOUT, TestDataRoot, TestNode, admit_command, bootstrap_command, config, listener,
    peer,
};

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_keep_working_after_their_leader_stops() {
    let data_root = TestDataRoot::new();
    let (mut nodes, members) = start_three(&data_root, config).await;
    let old_leader = wait_for_leader(&nodes).await;
    nodes[&old_leader].propose(bootstrap_command()).await.unwrap();
    for id in 1..=50 {
        assert_eq!(nodes[&old_leader].propose(admit_command(id)).await, Ok(CommandOutcome::Done));
    }
    assert_all_equal(&nodes, old_leader).await;

    let follower = nodes.keys().copied().find(|node| *node != old_leader).unwrap();
    let error = nodes[&follower].propose(admit_command(99)).await.unwrap_err();
    let leader_peer = members[&NodeId(old_leader)].clone();
    let expected =
        ProposeError::NotLeader { leader: Some((NodeId(old_leader), leader_peer.clone())) };
    assert_eq!(error, expected);

    nodes.remove(&old_leader).unwrap().stop().await;
    let new_leader = wait_for_leader(&nodes).await;
    assert_ne!(new_leader, old_leader);
    for id in 51..=60 {
        assert_eq!(nodes[&new_leader].propose(admit_command(id)).await, Ok(CommandOutcome::Done));
    }

    let listener = TcpListener::bind(&leader_peer.address).await.unwrap();
    let restarted =
        TestNode::start(config(old_leader), &data_root.node_directory(old_leader), listener).await;
    restarted.wait_until("follows", |leadership| leadership.leader.is_some()).await;
    nodes.insert(old_leader, restarted);
    assert_all_equal(&nodes, new_leader).await;
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "computes for long: make system-test"]
async fn a_node_that_needs_purged_entries_gets_a_snapshot() {
    let data_root = TestDataRoot::new();
    let short_log = |node| ConsensusConfig {
        snapshot_after_entries: 100,
        retained_entries: 10,
        ..config(node)
    };
    let (mut nodes, members) = start_three(&data_root, short_log).await;
    let leader = wait_for_leader(&nodes).await;
    nodes[&leader].propose(bootstrap_command()).await.unwrap();
    let lagging = nodes.keys().copied().find(|node| *node != leader).unwrap();
    nodes.remove(&lagging).unwrap().stop().await;
    for id in 1..=500 {
        assert_eq!(nodes[&leader].propose(admit_command(id)).await, Ok(CommandOutcome::Done));
    }
    let listener = TcpListener::bind(&members[&NodeId(lagging)].address).await.unwrap();
    let restarted =
        TestNode::start(short_log(lagging), &data_root.node_directory(lagging), listener).await;
    nodes.insert(lagging, restarted);
    let current_leader = wait_for_leader(&nodes).await;
    assert_all_equal(&nodes, current_leader).await;
    stop_all(nodes).await;
}

/// The leader must keep running, and send the lost entries again. Regression: the leader exited
/// when it noticed that the follower's log was shorter. That left even fewer copies of these
/// entries.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_stays_and_updates_a_follower_whose_disk_was_rolled_back() {
    let data_root = TestDataRoot::new();
    let (mut nodes, members) = start_three(&data_root, config).await;
    let leader = wait_for_leader(&nodes).await;
    nodes[&leader].propose(bootstrap_command()).await.unwrap();
    let restored = nodes.keys().copied().find(|node| *node != leader).unwrap();
    let restart_follower = async || {
        let address = &members[&NodeId(restored)].address;
        let listener = TcpListener::bind(address).await.unwrap();
        TestNode::start(config(restored), &data_root.node_directory(restored), listener).await
    };
    nodes[&restored].wait_until_caught_up(&nodes[&leader]).await;
    nodes.remove(&restored).unwrap().stop().await;
    let backup = TestDataRoot::new();
    copy_directory(&data_root.node_directory(restored), &backup.node_directory(restored));
    nodes.insert(restored, restart_follower().await);
    for id in 1..=50 {
        assert_eq!(nodes[&leader].propose(admit_command(id)).await, Ok(CommandOutcome::Done));
    }
    nodes[&restored].wait_until_caught_up(&nodes[&leader]).await;
    let term = nodes[&leader].consensus.status().term;

    nodes.remove(&restored).unwrap().stop().await;
    std::fs::remove_dir_all(data_root.node_directory(restored)).unwrap();
    copy_directory(&backup.node_directory(restored), &data_root.node_directory(restored));
    nodes.insert(restored, restart_follower().await);
    let description = "the leader knows that the follower has the whole log again";
    poll_until(description, async || {
        let status = nodes[&leader].consensus.status();
        status.matched[&NodeId(restored)] == status.last_log
    })
    .await;
    assert_all_equal(&nodes, leader).await;
    assert_eq!(nodes[&leader].propose(admit_command(51)).await, Ok(CommandOutcome::Done));
    let status = nodes[&leader].consensus.status();
    assert_eq!((status.leader, status.term), (Some(NodeId(leader)), term), "no other node has led");
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_transfers_leadership_on_request() {
    let data_root = TestDataRoot::new();
    let (nodes, _) = start_three(&data_root, config).await;
    let leader = wait_for_leader(&nodes).await;
    let successor = nodes.keys().copied().find(|node| *node != leader).unwrap();
    nodes[&successor].wait_until_caught_up(&nodes[&leader]).await;
    assert_eq!(nodes[&leader].consensus.transfer_leader(NodeId(successor)).await, Ok(true));
    nodes[&successor].wait_until_ready().await;
    stop_all(nodes).await;
}

/// A leader that has started a transfer commits nothing more in its term.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_starts_an_election_if_its_successor_is_down() {
    let data_root = TestDataRoot::new();
    // `transfer_leader` waits this long for the election, which must end before, even on a busy
    // machine.
    let slow_elections = |node| ConsensusConfig { election_max_ms: 3_000, ..config(node) };
    let (mut nodes, _) = start_three(&data_root, slow_elections).await;
    let leader = wait_for_leader(&nodes).await;
    let stopped = nodes.keys().copied().find(|node| *node != leader).unwrap();
    nodes.remove(&stopped).unwrap().stop().await;
    let term = nodes[&leader].consensus.status().term;
    assert_eq!(nodes[&leader].consensus.transfer_leader(NodeId(stopped)).await, Ok(false));
    let leadership = nodes[&leader].consensus.leadership().borrow().clone();
    assert!(
        leadership.term > term && leadership.leader.is_some(),
        "the election is over: {leadership:?}"
    );
    let new_leader = wait_for_leader(&nodes).await;
    nodes[&new_leader].propose(bootstrap_command()).await.unwrap();
    stop_all(nodes).await;
}

/// The response to a heartbeat waits only for the entry that the heartbeat names. Regression: the
/// response waited until all entries that had arrived before were on disk.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_keeps_leading_while_its_followers_disks_are_slow() {
    let disks: Vec<_> = (1..=3)
        .map(|seed| MemoryDisk::new(seed, Duration::ZERO, SyncBehavior::AckAfterSync))
        .collect();
    let mut nodes = Nodes::new();
    let mut members = BTreeMap::new();
    for (id, disk) in (1..).zip(&disks) {
        let listener = listener().await;
        members.insert(NodeId(id), peer(id, listener.local_addr().unwrap()));
        nodes.insert(id, TestNode::start_in_memory(config(id), disk, listener).await);
    }
    nodes[&1].consensus.initialize(members).await.unwrap();
    let leader = wait_for_leader(&nodes).await;
    nodes[&leader].propose(bootstrap_command()).await.unwrap();
    let term = nodes[&leader].consensus.status().term;
    for (id, disk) in (1..).zip(&disks) {
        if id != leader {
            disk.set_max_sync_latency(Duration::from_secs(3));
        }
    }
    for id in 1..=3 {
        let admitted =
            nodes[&leader].consensus.propose(vec![admit_command(id)], TEST_TIMEOUT).await;
        assert_eq!(admitted, Ok(vec![CommandOutcome::Done]));
    }
    assert_eq!(nodes[&leader].consensus.status().term, term, "no other node was elected");
    disks.iter().for_each(|disk| disk.set_max_sync_latency(Duration::ZERO));
    stop_all(nodes).await;
}

/// `ConsensusStatus::leader` keeps naming a dead leader, so it is no sign of contact. Regression:
/// an alert relied on it, and never fired.
#[tokio::test(flavor = "multi_thread")]
async fn a_follower_without_a_quorum_reports_no_leader() {
    let data_root = TestDataRoot::new();
    let (mut nodes, _) = start_three(&data_root, config).await;
    let leader = wait_for_leader(&nodes).await;
    for node in nodes.values() {
        poll_until("each node has a leader", async || node.consensus.has_live_leader().await).await;
    }
    let isolated = nodes.keys().copied().find(|node| *node != leader).unwrap();
    let others: Vec<u64> = nodes.keys().copied().filter(|node| *node != isolated).collect();
    for other in others {
        nodes.remove(&other).unwrap().stop().await;
    }
    let node = &nodes[&isolated];
    poll_until("the last node has no leader", async || !node.consensus.has_live_leader().await)
        .await;
    stop_all(nodes).await;
}

/// Regression: a leader without a quorum still counted itself as the leader, and reported that it
/// was ready.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_a_quorum_reports_no_leader() {
    let data_root = TestDataRoot::new();
    let (mut nodes, _) = start_three(&data_root, config).await;
    let leader = wait_for_leader(&nodes).await;
    poll_until("the leader leads", async || nodes[&leader].consensus.has_live_leader().await).await;
    let others: Vec<u64> = nodes.keys().copied().filter(|node| *node != leader).collect();
    for other in others {
        nodes.remove(&other).unwrap().stop().await;
    }
    let node = &nodes[&leader];
    poll_until("the leader misses its majority", async || !node.consensus.has_live_leader().await)
        .await;
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_grows_from_one_to_three_and_shrinks_again() {
    let data_root = TestDataRoot::new();
    let first_node = support::start_single(config(1), &data_root).await;
    first_node.propose(bootstrap_command()).await.unwrap();
    let mut nodes = BTreeMap::from([(1, first_node)]);
    for id in 2..=3 {
        let listener = listener().await;
        let peer = peer(id, listener.local_addr().unwrap());
        let node = TestNode::start(config(id), &data_root.node_directory(id), listener).await;
        nodes[&1].consensus.add_learner(NodeId(id), peer).await.unwrap();
        node.wait_until_caught_up(&nodes[&1]).await;
        nodes[&1].consensus.promote(NodeId(id)).await.unwrap();
        nodes.insert(id, node);
    }
    assert_eq!(nodes[&1].consensus.status().voters.len(), 3);
    assert_all_equal(&nodes, 1).await;
    nodes[&1].consensus.remove(NodeId(3)).await.unwrap();
    let status = nodes[&1].consensus.status();
    assert_eq!(status.voters.keys().copied().collect::<Vec<_>>(), [NodeId(1), NodeId(2)]);
    assert!(status.learners.is_empty(), "{status:?}");
    stop_all(nodes).await;
}

/// A change of voters needs two commits: one enters joint consensus, and one leaves it. If the
/// leader is lost after the first, each commit needs a quorum of both the old and the new voters,
/// until another leader completes the change.
#[tokio::test(flavor = "multi_thread")]
async fn another_leader_completes_an_unfinished_change_of_voters() {
    let data_root = TestDataRoot::new();
    let (mut nodes, members) = start_three(&data_root, config).await;
    let leader = wait_for_leader(&nodes).await;
    nodes[&leader].propose(bootstrap_command()).await.unwrap();
    let mut others = nodes.keys().copied().filter(|node| *node != leader);
    let second = others.next().unwrap();
    let third = others.next().unwrap();
    nodes[&second].wait_until_caught_up(&nodes[&leader]).await;

    // Without the second node, the joint configuration gets into the log, but can't be committed.
    nodes.remove(&second).unwrap().stop().await;
    interrupt_voter_removal(&nodes[&leader], third).await;
    let listener = TcpListener::bind(&members[&NodeId(second)].address).await.unwrap();
    nodes.insert(
        second,
        TestNode::start(config(second), &data_root.node_directory(second), listener).await,
    );
    poll_until("the second node has the first step", async || {
        nodes[&second].consensus.status().is_joint
    })
    .await;
    poll_until("the second node leads", async || {
        let is_leader = |node: &TestNode| node.consensus.leadership().borrow().is_leader;
        if let Some(other) = nodes.values().find(|node| is_leader(node))
            && !is_leader(&nodes[&second])
        {
            // The transfer fails while the second node lacks entries.
            let _ = other.consensus.transfer_leader(NodeId(second)).await;
        }
        nodes[&second].consensus.leadership().borrow().is_ready
    })
    .await;
    assert!(nodes[&second].consensus.status().is_joint);
    nodes[&second].consensus.finish_joint_consensus().await.unwrap();
    let status = nodes[&second].consensus.status();
    let remaining_voters: Vec<u64> = status.voters.keys().map(|node| node.0).collect();
    assert_eq!(
        (status.is_joint, remaining_voters.len(), remaining_voters.contains(&third)),
        (false, 2, false)
    );
    assert!(status.learners.is_empty(), "{status:?}");
    stop_all(nodes).await;
}

/// Begins to remove a voter, and cancels the request as soon as the joint configuration is in the
/// log.
async fn interrupt_voter_removal(leader: &TestNode, voter: u64) {
    let joint = async {
        while !leader.consensus.status().is_joint {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        biased;
        () = joint => {}
        removed = leader.consensus.remove(NodeId(voter)) => panic!("already done: {removed:?}"),
    }
}

type Nodes = BTreeMap<u64, TestNode>;

async fn start_three(
    data_root: &TestDataRoot,
    config: impl Fn(u64) -> ConsensusConfig,
) -> (Nodes, BTreeMap<NodeId, Peer>) {
    let mut nodes = Nodes::new();
    let mut members = BTreeMap::new();
    for id in 1..=3 {
        let listener = listener().await;
        members.insert(NodeId(id), peer(id, listener.local_addr().expect("an address")));
        nodes
            .insert(id, TestNode::start(config(id), &data_root.node_directory(id), listener).await);
    }
    nodes[&1].consensus.initialize(members.clone()).await.expect("a new cluster");
    (nodes, members)
}

/// Waits until a node leads and is ready, and returns this node.
async fn wait_for_leader(nodes: &Nodes) -> u64 {
    let ready = nodes.iter().map(|(id, node)| {
        let mut leadership = node.consensus.leadership();
        Box::pin(async move {
            leadership.wait_for(|leadership| leadership.is_ready).await.expect("a live node");
            *id
        })
    });
    let first_ready = futures::future::select_all(ready);
    tokio::time::timeout(TEST_TIMEOUT, first_ready).await.expect("a leader").0
}

async fn poll_until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let polls = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    assert!(
        tokio::time::timeout(TEST_TIMEOUT, polls).await.is_ok(),
        "not in {TEST_TIMEOUT:?}: {description}"
    );
}

async fn assert_all_equal(nodes: &Nodes, reference: u64) {
    let expected = nodes[&reference].consensus.read(|replica| replica.ledger.clone());
    for (id, node) in nodes {
        node.wait_until_caught_up(&nodes[&reference]).await;
        let ledger = node.consensus.read(|replica| replica.ledger.clone());
        assert!(ledger == expected, "node {id} differs from node {reference}");
    }
}

async fn stop_all(nodes: Nodes) {
    for node in nodes.into_values() {
        node.stop().await;
    }
}
