//! Compatibility of the newest release with the current build, in one cluster. Nodes of both
//! versions lead, receive snapshots and log entries from each other, and change the membership. At
//! the end, no replica may have diverged.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use leasehold_client::Client;
use leasehold_cluster_tests::{
    Cluster, ClusterSettings, fetch_metric, leasehold_program, released_programs, wait_until,
};
use leasehold_wire::v1::SetNodeAddressRequest;

/// The smallest `snapshots.every_entries` that a node accepts.
const ENTRIES_PER_SNAPSHOT: u64 = 100;
const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "builds an earlier release: make slow T=upgrade"]
async fn nodes_of_two_versions_lead_replicate_change_members_and_take_snapshots() {
    let old_program = released_program();
    let new_program = leasehold_program();
    let settings = ClusterSettings {
        snapshot_every: Some(ENTRIES_PER_SNAPSHOT),
        keeps_log: false,
        ..ClusterSettings::quick()
    };
    let mut cluster = Cluster::prepare(settings);
    cluster.set_program(&old_program);
    cluster.form(2, &[("cpa", 100)]).await;
    // Node 3, with the current build, gets a snapshot from a leader of the release. Then node 4, of
    // the release, gets one from node 3.
    for (id, version, leader) in [(3, &new_program, 1), (4, &old_program, 3)] {
        make_leader(&mut cluster, leader).await;
        force_log_compaction(&mut cluster, leader).await;
        cluster.set_program(version);
        cluster.start_node(id);
        cluster.join(id, leader).await;
        cluster.wait_for_voters_at(leader, usize::try_from(id).unwrap()).await;
        cluster.draw_units(id, "cpa", 5).await;
        let snapshots = cluster.layout(id).data_dir().join("snapshots");
        assert!(snapshots.read_dir().unwrap().next().is_some(), "node {id} got no snapshot");
        wait_until_status_has_a_call_of_node_2(&mut cluster, id).await;
    }
    for (program, node) in
        [&old_program, &new_program].into_iter().flat_map(|it| [(it, 3), (it, 4)])
    {
        expect_true_answers(program, &mut cluster, node);
    }
    for (removed, leader) in [(2, 3), (3, 1)] {
        make_leader(&mut cluster, leader).await;
        cluster.remove(removed, leader).await;
        cluster.wait_for_removal_exit(removed).await;
    }
    for id in cluster.started_nodes() {
        cluster.draw_units(id, "cpa", 5).await;
        for member in 1..=4 {
            let series = format!("leasehold_replica_divergences_total{{member=\"{member}\"}}");
            let divergences = fetch_metric(cluster.layout(id).ports.http, &series).await;
            assert_eq!(
                divergences.unwrap_or(0),
                0,
                "the ledger of node {member}, as node {id} sees it"
            );
        }
    }
}

/// What operators and the playbook for patches ask, with a program and a node of any version.
fn expect_true_answers(program: &Path, cluster: &mut Cluster, node: u64) {
    for (line, code, words) in [
        ("status", 0, "node-4"),
        ("status --output json", 0, "needs_you"),
        ("events", 0, "became the leader"),
        ("failover what-if --node node-2 --wait 30s", 0, "OK"),
        ("failover what-if site-1 --output json", 0, "votes_left"),
    ] {
        let mut command = Command::new(program);
        let admin = cluster.layout(node).ports.admin.to_string();
        command.args(line.split(' ')).args(["--admin", &admin]);
        let output = command.args(cluster.certificate_options("admin")).output().unwrap();
        let has_words = String::from_utf8_lossy(&output.stdout).contains(words);
        assert!(
            output.status.code() == Some(code) && has_words,
            "{program:?} {line} at {node}: {output:?}"
        );
    }
}

/// The leader adds up the use for node `id`, which has the other version.
async fn wait_until_status_has_a_call_of_node_2(cluster: &mut Cluster, id: u64) {
    let client = Client::connect(&cluster.engine_config(&[2], "")).unwrap();
    let check_out = async || client.checkout(&[("cpa", 7)]).await.ok();
    let license = wait_until("node 2 grants", TIMEOUT, check_out).await;
    wait_until("the status has the call", TIMEOUT, async || {
        (cluster.pool(id, "cpa").await.in_use == 7).then_some(())
    })
    .await;
    license.checkin().await.unwrap();
}

/// Restarts one leader after another, until node `target` is elected.
async fn make_leader(cluster: &mut Cluster, target: u64) {
    loop {
        let leader = cluster.leader(target).await;
        if leader == target {
            return;
        }
        cluster.stop(leader).await;
        wait_until("another node leads", TIMEOUT, async || {
            cluster.status(target).await.leader.filter(|next| *next != leader)
        })
        .await;
        // The node keeps its version: only node 3 has the current build.
        let version = if leader == 3 { leasehold_program() } else { released_program() };
        cluster.set_program(&version);
        cluster.start_node(leader);
        cluster.wait_until_ready(leader).await;
    }
}

fn released_program() -> PathBuf {
    released_programs().join("leasehold")
}

/// Fills the log, so that a new node needs a snapshot. Each request is a log entry.
async fn force_log_compaction(cluster: &mut Cluster, leader: u64) {
    let own = cluster.layout(leader).ports.peers;
    let mut admin = cluster.admin_client(leader).await;
    // Only a change is an entry, and a node purges its log in batches of 256.
    for _ in 0..2 * ENTRIES_PER_SNAPSHOT {
        for peer_address in [format!("localhost:{}", own.port()), own.to_string()] {
            let request =
                SetNodeAddressRequest { node_id: leader, peer_address, reason: String::new() };
            admin.set_node_address(request).await.unwrap();
        }
    }
}
