//! What the CLI tells the operator of a cluster in trouble, and its exit codes: silent and fenced
//! nodes, a missing leader, risky commands, and commands during an election.
//!
//! A fenced node is one whose lease an operator has ended, so it grants nothing. The exit code is 3
//! if the cluster has no leader.

use std::time::Duration;

use leasehold_cluster_tests::{
    CallPattern, Cluster, ClusterSettings, EngineGroup, run_cli, sleep_for, wait_for_running_calls,
    wait_until,
};

use crate::node_ids::other_nodes;

const ENTITLED: [(&str, u64); 1] = [("asr.tier1", 10)];
const TIMEOUT: Duration = Duration::from_secs(10);

#[tokio::test(flavor = "multi_thread")]
async fn operators_see_which_nodes_are_silent_or_fenced_and_that_there_is_no_leader() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 3, &ENTITLED).await;
    let leader = cluster.leader(1).await;
    // The two followers, in the order of their ids.
    let (queried_node, other) = if leader == 1 { (2, 3) } else { (1, 5 - leader) };
    let healthy = run_cli(&mut cluster, queried_node, "admin", &["status", "--details"]).await;
    assert_eq!(healthy.code, Some(0), "{healthy:?}");
    assert!(healthy.stdout.contains(&format!("leader       node {leader}")), "{healthy:?}");

    let unfenced = run_cli(&mut cluster, queried_node, "admin", &["node", "unfence", "3"]).await;
    assert_eq!((unfenced.code, &*unfenced.stdout), (Some(0), NOT_FENCED_OUTPUT), "{unfenced:?}");
    let promoted = run_cli(&mut cluster, queried_node, "admin", &["node", "promote", "3"]).await;
    assert_eq!((promoted.code, &*promoted.stdout), (Some(0), ALREADY_VOTER_OUTPUT), "{promoted:?}");

    run_cli(&mut cluster, queried_node, "admin", &["node", "fence", &other.to_string()]).await;
    wait_until("the node says that it is fenced", TIMEOUT, async || {
        let http = cluster.layout(other).ports.http;
        let (_, page) = leasehold_cluster_tests::http_get(http, "/readyz").await?;
        page.contains("an operator has fenced this node").then_some(())
    })
    .await;
    let readmitted =
        run_cli(&mut cluster, queried_node, "admin", &["node", "unfence", &other.to_string()])
            .await;
    assert_eq!(readmitted.stdout, format!("node {other} let in again\n"));
    cluster.wait_until_ready(other).await;

    cluster.kill_9(other);
    wait_until("the node is silent", TIMEOUT, async || {
        let status = run_cli(&mut cluster, queried_node, "admin", &["status", "--details"]).await;
        assert_eq!(status.code, Some(0), "the others still have a leader: {status:?}");
        let site = format!("site-{other}");
        let mut lines = status.stdout.lines();
        lines.find(|line| line.starts_with(&site) && line.contains("silent")).map(drop)
    })
    .await;
    cluster.kill_9(leader);
    wait_until("`status` shows that there is no leader", TIMEOUT, async || {
        let status = run_cli(&mut cluster, queried_node, "admin", &["status", "--details"]).await;
        (status.code == Some(3) && status.stdout.contains("leader       NONE")).then_some(())
    })
    .await;
    let events = run_cli(&mut cluster, queried_node, "admin", &["events"]).await;
    assert_eq!(events.code, Some(3), "{events:?}");
    assert!(events.stderr.contains("THERE IS NO LEADER"), "{events:?}");
    for kind in ["node.leads", "lease.opened", "node.fenced", "node.unfenced"] {
        assert!(events.stdout.contains(kind), "{kind}: {events:?}");
    }
    let failover = run_cli(&mut cluster, queried_node, "admin", &["failover", "status"]).await;
    assert_eq!(failover.code, Some(3), "{failover:?}");
    assert!(failover.stderr.contains("THERE IS NO LEADER"), "{failover:?}");
    assert!(failover.stdout.contains("no node answers"), "{failover:?}");
    let down =
        failover.stdout.lines().find(|row| row.starts_with(&format!("site-{leader}"))).unwrap();
    assert_eq!(down.split_whitespace().nth(2), Some("-"), "no leader has timed it: {down}");

    sleep_for(Duration::from_millis(ClusterSettings::quick().timings.lease_ms)).await;
    cluster.start_node(leader);
    wait_until("the events tell of the time without a leader", TIMEOUT, async || {
        let events = run_cli(&mut cluster, queried_node, "admin", &["events"]).await;
        events.stdout.contains("cluster.leaderless").then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_reduces_capacity_or_redundancy_warns_and_is_carried_out() {
    let mut cluster = Cluster::start(ClusterSettings::standard(), 3, &ENTITLED).await;
    let removed = if cluster.leader(1).await == 3 { "2" } else { "3" };
    let mut engines = EngineGroup::new();
    let call_pattern = CallPattern {
        features: &[("asr.tier1", 1)],
        concurrent_calls: 10,
        duration_range_ms: (600_000, 600_000),
        wait_ms: 1_000,
    };
    engines.add(1, &cluster.engine_config(&[1], "site-1"), call_pattern);
    wait_for_running_calls(engines.use_log(), 10, TIMEOUT).await;
    wait_until("the leader knows which units are in use", TIMEOUT, async || {
        let what_if = ["failover", "what-if", "site-1"];
        let planned = run_cli(&mut cluster, 1, "admin", &what_if).await;
        planned.stdout.contains("10 NOT COVERED").then_some(())
    })
    .await;
    let commands: [(&[&str], &str); 2] = [
        (&["site", "drain", "site-1", "--reason", "a test"], "10 NOT COVERED"),
        (&["node", "remove", removed], "as soon as one of the other voters fails"),
    ];
    for (command, warning) in commands {
        let output = run_cli(&mut cluster, 1, "admin", command).await;
        assert_eq!(output.code, Some(0), "{command:?}: {output:?}");
        assert!(output.stderr.contains(warning), "{command:?}: {output:?}");
    }
}

/// The error must name the wrong role, so that operators don't look for a fault in the network.
#[tokio::test(flavor = "multi_thread")]
async fn the_error_for_a_certificate_with_the_wrong_role_says_so() {
    let mut cluster = Cluster::start(ClusterSettings::standard(), 1, &ENTITLED).await;
    let refused = run_cli(&mut cluster, 1, "engine", &["status", "--details"]).await;
    assert_eq!(refused.code, Some(1), "{refused:?}");
    assert!(
        refused.stderr.contains("it does not have the role that this port requires"),
        "{refused:?}"
    );
}

const NOT_FENCED_OUTPUT: &str = "node 3 unchanged: it was not fenced\n";
const ALREADY_VOTER_OUTPUT: &str = "node 3 unchanged: it votes already\n";

/// The node that gets the command waits for the next leader. The operator does not have to repeat
/// it.
#[tokio::test(flavor = "multi_thread")]
async fn a_command_during_an_election_is_carried_out_by_the_next_leader() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 3, &ENTITLED).await;
    let leader = cluster.leader(1).await;
    let [queried_node, other] = other_nodes(leader);
    let node = other.to_string();
    let site = format!("site-{other}");
    cluster.kill_9(leader);
    let drain = ["site", "drain", &site, "--reason", "a test"];
    let drained = run_cli(&mut cluster, queried_node, "admin", &drain).await;
    assert_eq!(drained.code, Some(0), "{drained:?}");
    cluster.start_node(leader);
    cluster.wait_until_live(leader).await;

    let leader = cluster.leader(queried_node).await;
    let queried_node = if leader == queried_node { other } else { queried_node };
    cluster.start_node(4);
    // Wait until node 4 accepts admin connections.
    cluster.admin_client(4).await;
    let via = cluster.layout(queried_node).ports.peers.to_string();
    cluster.kill_9(leader);
    let joined = run_cli(&mut cluster, 4, "admin", &["cluster", "join", "--via", &via]).await;
    assert_eq!(joined.code, Some(0), "{joined:?}");
    cluster.start_node(leader);
    cluster.wait_until_live(leader).await;

    let leader = cluster.leader(queried_node).await;
    let queried_node = if leader == queried_node { 4 } else { queried_node };
    cluster.kill_9(leader);
    let fenced = run_cli(&mut cluster, queried_node, "admin", &["node", "fence", &node]).await;
    assert_eq!(fenced.code, Some(0), "{fenced:?}");
}
