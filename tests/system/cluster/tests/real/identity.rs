//! Split-brain protection. A lost disk, a copied data directory or a mistaken command must not lead
//! to a second cluster, to a second Raft vote of one member, or to a second process that grants the
//! same units.

use std::time::{Duration, Instant};

use leasehold_cluster_tests::{
    Cluster, ClusterSettings, EngineGroup, NodeLayout, NodePorts, expect_startup_failure,
    expect_startup_failure_with, http_get, node_command, sleep_checkout_ttl, wait_until,
};
use leasehold_local_cluster::files::copy_directory;
use leasehold_wire::v1;
use tonic::Code;

use crate::node_ids::next_node;

const ENTITLED: [(&str, u64); 1] = [("asr.tier1", 10)];
const TIMEOUT: Duration = Duration::from_secs(30);

/// A node may vote only after the leader has admitted it. If a node with an empty disk voted, the
/// new leader could lack entries that the lost disk had acknowledged, and grant units twice.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_lost_its_disk_is_refused_and_gives_no_vote() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 3, &ENTITLED).await;
    let leader = cluster.leader(1).await;
    let [wiped, other] = [1, 2, 3].into_iter().filter(|id| *id != leader).collect::<Vec<_>>()[..]
    else {
        panic!("three nodes without one are two")
    };
    cluster.kill_9(wiped);
    std::fs::remove_dir_all(cluster.layout(wiped).data_dir()).unwrap();
    cluster.start_node(wiped);
    let refused = cluster.try_join(wiped, leader).await.expect_err("the node lost its votes");
    assert!(refused.message().contains("with another data directory"), "{refused}");
    // The file `metadata` has the directory's metadata, and `standing` is its membership state.
    let metadata = std::fs::read_to_string(cluster.layout(wiped).data_dir().join("stamp")).unwrap();
    assert!(metadata.contains("standing fresh\n"), "a refused node is no member: {metadata}");

    // The remaining follower could win an election only with the vote of the empty node.
    cluster.kill_9(leader);
    wait_until("the other follower knows no leader", TIMEOUT, async || {
        cluster.status(other).await.leader.is_none().then_some(())
    })
    .await;
    let term = cluster.status(other).await.term;
    let election_max = Duration::from_millis(ClusterSettings::quick().timings.election_max_ms);
    let deadline = Instant::now() + 10 * election_max;
    while Instant::now() < deadline {
        let status = cluster.status(other).await;
        assert_eq!((status.leader, status.term), (None, term), "one vote of three is no majority");
    }
    cluster.start_node(leader);
    cluster.leader(other).await;
    let client = EngineGroup::new().client(&cluster.engine_config(&[leader, other], ""));
    let guard = client.checkout(&[("asr.tier1", 1)]).await.expect("two of three are a majority");
    guard.checkin().await.expect("an acknowledgement");
}

/// The node must not advise `cluster init`, which would bootstrap a second cluster at its address.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_an_empty_disk_says_so_and_bootstraps_a_cluster_only_if_forced() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 3, &ENTITLED).await;
    let wiped = next_node(cluster.leader(1).await);
    cluster.kill_9(wiped);
    std::fs::remove_dir_all(cluster.layout(wiped).data_dir()).unwrap();
    cluster.start_node(wiped);
    let membership_notice = format!("cluster {} counts node {wiped} as a member", cluster.id());
    let http = cluster.layout(wiped).ports.http;
    let page = wait_until("the node says that it is a member", TIMEOUT, async || {
        http_get(http, "/readyz")
            .await
            .map(|(_, page)| page)
            .filter(|page| page.contains(&membership_notice))
    })
    .await;
    assert!(!page.contains("cluster init"), "{page}");
    assert_eq!(cluster.status(wiped).await.counted_by_cluster_id, cluster.id().0[..]);

    let mut admin = cluster.admin_client(wiped).await;
    let refused = admin.init_cluster(bootstrap_request()).await.expect_err("the node is a member");
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
    assert!(refused.message().contains(&membership_notice), "{refused}");
    let forced = v1::InitClusterRequest { force: true, ..bootstrap_request() };
    admin.init_cluster(forced).await.expect("a second cluster");
    assert!(cluster.status(wiped).await.counted_by_cluster_id.is_empty());
}

/// A second cluster with the id of the first would make one entitlement valid in both.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_has_joined_bootstraps_no_second_cluster() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 2, &ENTITLED).await;
    let request = bootstrap_request();
    let refused = cluster
        .admin_client(2)
        .await
        .init_cluster(request)
        .await
        .expect_err("the node is a member");
    assert_eq!(refused.code(), Code::AlreadyExists, "{refused}");
    assert!(refused.message().contains("already belongs to cluster"), "{refused}");
}

/// The leader loses its disk, and an operator bootstraps a new cluster on it. It then tells the
/// other nodes that they belong to another cluster. If they believed that, they would exit after
/// every start.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_returns_as_another_cluster_ends_no_other_node() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 3, &ENTITLED).await;
    let leader = cluster.leader(1).await;
    for id in [1, 2, 3] {
        cluster.kill_9(id);
    }
    std::fs::remove_dir_all(cluster.layout(leader).data_dir()).unwrap();
    cluster.start_node(leader);
    let request = bootstrap_request();
    let bootstrapped = cluster.admin_client(leader).await.init_cluster(request).await;
    bootstrapped.expect("an empty node can bootstrap a cluster");
    let others: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != leader).collect();
    for id in &others {
        cluster.start_node(*id);
    }
    for id in &others {
        cluster.wait_until_ready(*id).await;
        assert!(cluster.is_running(*id), "node {id} has ended");
    }
    cluster.draw_units(others[0], "asr.tier1", 10).await;
}

/// The leader tests the address before it admits the node. Otherwise a node with a wrong address
/// would stay a learner forever.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_can_join_only_with_an_address_that_leads_to_it() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 1, &ENTITLED).await;
    let correct_layout = cluster.layout(2);
    let unused_address = NodePorts::find_free().unwrap().peers;
    let other_nodes_address = cluster.layout(1).ports.peers;
    for (wrong_address, expected) in [
        (other_nodes_address, "the certificate is that of node 1"),
        (unused_address, "no connection to"),
    ] {
        NodeLayout { peer_address: Some(wrong_address), ..correct_layout.clone() }
            .write_config()
            .unwrap();
        cluster.start_node(2);
        let refused = cluster.try_join(2, 1).await.expect_err("the leader can't reach the node");
        assert!(refused.message().contains("can't be reached from here"), "{refused}");
        assert!(refused.message().contains(expected), "{refused}");
        assert_eq!(cluster.status(1).await.nodes.len(), 1, "the refused node is a member");
        cluster.stop(2).await;
    }
    correct_layout.write_config().unwrap();
    cluster.start_node(2);
    cluster.join(2, 1).await;
    cluster.wait_for_voters(2).await;
}

/// In Raft, the original and the copy would be one voter with two votes.
#[tokio::test(flavor = "multi_thread")]
async fn a_copied_directory_is_refused_and_a_moved_one_needs_a_flag() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 1, &ENTITLED).await;
    let original = cluster.layout(1);
    let copy = NodeLayout {
        directory: cluster.path("copy"),
        ports: NodePorts::find_free().unwrap(),
        ..original.clone()
    };
    copy.write_config().unwrap();
    cluster.stop(1).await;
    copy_directory(&original.data_dir(), &copy.data_dir());
    let refusal = expect_startup_failure(&copy.config_path()).await;
    assert_eq!(refusal.code, Some(1));
    for expected in ["is a copy, or was restored", "serve --moved"] {
        assert!(refusal.stderr.contains(expected), "no `{expected}` in {}", refusal.stderr);
    }
    cluster.start_node(1);
    cluster.wait_until_ready(1).await;

    cluster.kill_9(1);
    std::fs::remove_dir_all(original.data_dir()).unwrap();
    std::fs::rename(copy.data_dir(), original.data_dir()).unwrap();
    let mut moved = node_command(&original.config_path());
    let mut moved = moved.arg("--moved").kill_on_drop(true).spawn().unwrap();
    let mut admin = cluster.admin_client(1).await;
    wait_until("the moved node leads", TIMEOUT, async || {
        admin.status(v1::StatusRequest::default()).await.ok()?.into_inner().leader
    })
    .await;
    moved.kill().await.unwrap();
    cluster.start_node(1);
    cluster.wait_until_ready(1).await;
}

/// An operator starts a copy with `--moved`, although the original runs. The older process keeps
/// the node's lease. If each process could end the other's lease, they would do so many times a
/// second: running calls would lapse, and the event log would fill up.
#[tokio::test(flavor = "multi_thread")]
async fn of_two_processes_with_one_node_id_the_older_one_grants_and_one_event_reports_them() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 3, &ENTITLED).await;
    let leader = cluster.leader(1).await;
    let duplicated = [1, 2, 3].into_iter().find(|id| *id != leader).expect("two do not lead");
    let original = cluster.layout(duplicated);
    let copy = NodeLayout {
        directory: cluster.path("copy"),
        ports: NodePorts::find_free().unwrap(),
        ..original.clone()
    };
    copy.write_config().unwrap();
    cluster.stop(duplicated).await;
    copy_directory(&original.data_dir(), &copy.data_dir());
    cluster.start_node(duplicated);
    cluster.wait_until_ready(duplicated).await;
    let epoch = epoch_of(&mut cluster, leader, duplicated).await;

    let refusal = expect_startup_failure_with(&copy.config_path(), &["--moved"]).await;
    assert!(refusal.stderr.contains("which still runs at"), "{refusal:?}");
    let refusal = expect_startup_failure(&copy.config_path()).await;
    assert!(refusal.stderr.contains("is a copy, or was restored"), "{refusal:?}");
    // With the original's address, the copy can't tell the two apart.
    let copy = NodeLayout { peer_address: Some(original.ports.peers), ..copy };
    copy.write_config().unwrap();
    let mut copy_command = node_command(&copy.config_path());
    let _copy_process = copy_command.arg("--moved").kill_on_drop(true).spawn().unwrap();
    let count_contested_events = async |cluster: &mut Cluster| {
        let request = v1::EventsRequest { since: 0, follow: false };
        let mut events =
            cluster.admin_client(leader).await.events(request).await.unwrap().into_inner();
        let mut count = 0;
        while let Some(event) = events.message().await.unwrap() {
            count += usize::from(event.event.is_some_and(|event| event.kind == "node.contested"));
        }
        count
    };
    wait_until("an event reports the second process", TIMEOUT, async || {
        (count_contested_events(&mut cluster).await > 0).then_some(())
    })
    .await;
    assert!(cluster.status(leader).await.warnings.concat().contains("a second process has asked"));
    wait_until("the second process says why it is not ready", TIMEOUT, async || {
        let (_, page) = http_get(copy.ports.http, "/readyz").await?;
        page.contains("another process has this node's lease").then_some(())
    })
    .await;
    sleep_checkout_ttl(&ClusterSettings::quick()).await;
    assert_eq!(count_contested_events(&mut cluster).await, 1, "one event for each lease");
    assert_eq!(epoch_of(&mut cluster, leader, duplicated).await, epoch, "the lease must stay");
    cluster.wait_until_ready(duplicated).await;
}

fn bootstrap_request() -> v1::InitClusterRequest {
    let trusted_keys = vec![vec![1; 32].into()];
    v1::InitClusterRequest { trusted_keys, ..v1::InitClusterRequest::default() }
}

/// The epoch of `node`, as `queried_node` knows it. It rises whenever the node opens a new lease.
async fn epoch_of(cluster: &mut Cluster, queried_node: u64, node: u64) -> u64 {
    let status = cluster.status(queried_node).await;
    status.nodes.iter().find(|member| member.node_id == node).expect("a member").epoch
}

/// The copy must not cause an election. If the leader and its copy deposed each other, the whole
/// cluster would be out of service.
#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_the_leader_does_not_disturb_the_cluster() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 3, &ENTITLED).await;
    let mut copies = Vec::new();
    for id in [1, 2, 3] {
        cluster.stop(id).await;
        let original = cluster.layout(id);
        let directory = cluster.path(&format!("copy-{id}"));
        let copy = NodeLayout {
            directory,
            ports: NodePorts::find_free().unwrap(),
            peer_address: Some(original.ports.peers),
            ..original.clone()
        };
        copy.write_config().unwrap();
        copy_directory(&original.data_dir(), &copy.data_dir());
        copies.push(copy);
    }
    for id in [1, 2, 3] {
        cluster.start_node(id);
    }
    for id in [1, 2, 3] {
        cluster.wait_until_ready(id).await;
    }
    // The leader may be another one than before the restart.
    let leader = cluster.leader(1).await;
    let term = cluster.status(leader).await.term;

    let copy = &copies[usize::try_from(leader).unwrap() - 1];
    let _copy_process =
        node_command(&copy.config_path()).arg("--moved").kill_on_drop(true).spawn().unwrap();
    wait_until("the copy runs", TIMEOUT, async || http_get(copy.ports.http, "/livez").await).await;
    sleep_checkout_ttl(&ClusterSettings::quick()).await;
    let status = cluster.status(leader).await;
    assert_eq!((status.term, status.leader), (term, Some(leader)), "there was an election");
    for id in [1, 2, 3] {
        cluster.wait_until_ready(id).await;
        cluster.draw_units(id, "asr.tier1", 10).await;
    }
    assert_ne!(http_get(copy.ports.http, "/readyz").await.unwrap().0, 200, "the copy grants units");
}
