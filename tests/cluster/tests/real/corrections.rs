//! Corrections by operators: a member's address, a restored directory, a skipped log entry. The
//! event log names the operator and the reason.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use leasehold_cluster_tests::{
    Cluster, Layout, Ports, Shape, enrolled, expect_refusal_with, get, leasehold, order,
    program_command, until,
};
use leasehold_consensus::Skip;
use leasehold_consensus::testing::newest_skip;
use leasehold_core::id::{Incarnation, NodeId};
use leasehold_proto::v1;
use leasehold_storage::{DataDirectory, Use};
use tokio::process::Child;
use tonic::Code;

use crate::vendor_proxy::VendorProxy;

const ENTITLED: [(&str, u64); 1] = [("asr.tier1", 10)];
const PATIENCE: Duration = Duration::from_secs(30);

/// The leader must use the corrected address without a restart. openraft by itself goes on
/// connecting to the old one.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_gets_the_log_at_its_new_address_once_an_operator_has_corrected_it() {
    let mut cluster = Cluster::start(Shape::quick(), 3, &ENTITLED).await;
    let leader = cluster.leader(1).await;
    let mover = [1, 2, 3].into_iter().find(|id| *id != leader).expect("two do not lead");
    cluster.stop(mover).await;
    let old = cluster.layout(mover);
    let moved = Layout { ports: Ports { peers: Ports::free().unwrap().peers, ..old.ports }, ..old };
    moved.write().unwrap();
    cluster.start_node(mover);

    let mut admin = cluster.admin(leader).await;
    let wrong = cluster.layout(leader).ports.peers;
    let refused = set_address(&mut admin, mover, wrong.to_string()).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
    assert!(
        refused.message().contains(&format!("the certificate is that of node {leader}")),
        "{refused}"
    );

    let address = moved.ports.peers.to_string();
    until("the member answers at its new address", PATIENCE, async || {
        set_address(&mut admin, mover, address.clone()).await.ok()
    })
    .await;
    cluster.wait_until_ready(mover).await;
    let status = cluster.status(leader).await;
    let known = status.nodes.iter().find(|node| node.node_id == mover).unwrap();
    assert_eq!((&known.peer_address, status.leader), (&address, Some(leader)), "no election");
}

async fn set_address(
    admin: &mut v1::admin_client::AdminClient<tonic::transport::Channel>,
    node_id: u64,
    peer_address: String,
) -> Result<(), tonic::Status> {
    let request = v1::SetNodeAddressRequest { node_id, peer_address, reason: String::new() };
    admin.set_node_address(request).await.map(drop)
}

/// The node itself waits for the end of the checkouts that are missing in the restored directory.
/// Its operator can start it at once.
#[tokio::test(flavor = "multi_thread")]
async fn a_restored_node_waits_until_all_forgotten_checkouts_have_ended() {
    let mut cluster = Cluster::start(Shape::quick(), 1, &ENTITLED).await;
    let layout = cluster.layout(1);
    cluster.stop(1).await;
    let backup = cluster.path("backup");
    copy(&layout.data(), &backup);
    cluster.start_node(1);
    cluster.draw(1, "asr.tier1", 10).await;
    cluster.kill_9(1);
    let killed_at = Instant::now();

    std::fs::remove_dir_all(layout.data()).unwrap();
    copy(&backup, &layout.data());
    let mut restored = program_command(&layout.config());
    // The TTL in the backup is longer than this option, so the node must wait for that TTL.
    restored.args(["--restored", "--longest-checkout", "1s"]);
    let _restored = restored.kill_on_drop(true).spawn().unwrap();
    let http = layout.ports.http;
    until("the node says that it waits because its directory was restored", PATIENCE, async || {
        let (code, page) = get(http, "/readyz").await?;
        (code == 503 && page.contains("the data directory was restored")).then_some(())
    })
    .await;
    until("the node is ready", PATIENCE, async || {
        (get(http, "/readyz").await?.0 == 200).then_some(())
    })
    .await;
    let ttl = Duration::from_millis(Shape::quick().timings.checkout_ttl_ms);
    assert!(killed_at.elapsed() > ttl, "ready only {:?} after the kill", killed_at.elapsed());
}

/// In this test, a day takes a quarter of a second. So an enrolled cluster reports all the time.
#[tokio::test(flavor = "multi_thread")]
async fn a_rehearsal_of_a_restore_never_calls_the_vendor() {
    let shape = Shape { contact_day_ms: 250, ..Shape::quick() };
    let (mut cluster, license_node) = enrolled(shape, 1, &["--accept-test-clusters"]).await;
    let proxy = VendorProxy::to(license_node.address()).await;
    order(&mut cluster, 1, &["cloud", "endpoints", &proxy.url()]).await;
    proxy.wait_for(2, 2).await;
    let layout = cluster.layout(1);
    cluster.stop(1).await;
    let reports = proxy.requests().len();
    let original = cluster.path("original");
    std::fs::rename(layout.data(), &original).unwrap();
    copy(&original, &layout.data());
    let mut rehearsal = program_command(&layout.config());
    rehearsal.args(["--restored", "--rehearsal", "--longest-checkout", "1s"]);
    let mut process = rehearsal.kill_on_drop(true).spawn().unwrap();
    cluster.wait_until_ready(1).await;
    process.kill().await.unwrap();
    // Later starts have no flags.
    cluster.start_node(1);
    cluster.wait_until_ready(1).await;
    let status = order(&mut cluster, 1, &["status"]).await;
    assert!(status.contains("this cluster is a rehearsal of a restore"), "{status}");
    for arguments in [&["cloud", "sync"][..], &["cloud", "export", "report"]] {
        let refused = leasehold(&mut cluster, 1, "admin", arguments).await;
        assert!(refused.stderr.contains("it never reports to the vendor"), "{refused:?}");
    }
    assert_eq!(proxy.requests().len(), reports);
}

/// A restored member has forgotten its votes, and could vote twice. So it refuses to start, with
/// and without `--restored`. If `--restored` was a mistake, the member can start again without it.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_was_one_of_several_refuses_to_be_restored() {
    let mut cluster = Cluster::start(Shape::quick(), 3, &ENTITLED).await;
    let leader = cluster.leader(1).await;
    let follower = [1, 2, 3].into_iter().find(|id| *id != leader).expect("two do not lead");
    cluster.stop(follower).await;
    let layout = cluster.layout(follower);
    let backup = cluster.path("backup");
    copy(&layout.data(), &backup);
    std::fs::remove_dir_all(layout.data()).unwrap();
    copy(&backup, &layout.data());
    for (arguments, said) in
        [(&["--restored"][..], "the members are [1, 2, 3]"), (&[], "is a copy, or was restored")]
    {
        let refusal = expect_refusal_with(&layout.config(), arguments).await;
        assert_eq!(refusal.code, Some(1), "{}", refusal.stderr);
        assert!(refusal.stderr.contains(said), "no `{said}` in {}", refusal.stderr);
    }

    cluster.stop(leader).await;
    let refusal = expect_refusal_with(&cluster.layout(leader).config(), &["--restored"]).await;
    assert!(refusal.stderr.contains("the members are [1, 2, 3]"), "{}", refusal.stderr);
    cluster.start_node(leader);
    cluster.wait_until_ready(leader).await;
}

/// If an entry can't be applied, all nodes have to skip it. If an operator lets only one node skip
/// an entry, its ledger differs from the others' from then on.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_alone_skips_an_entry_grants_nothing_and_all_together_continue() {
    let mut cluster = Cluster::start(Shape::quick(), 3, &ENTITLED).await;
    let leader = cluster.leader(1).await;
    let mistaken = [1, 2, 3].into_iter().find(|id| *id != leader).expect("two do not lead");
    cluster.stop(mistaken).await;
    let layout = cluster.layout(mistaken);
    let skip = skip_newest(mistaken, &layout);
    let mut alone = skipping(&layout, skip);
    let said = format!("leasehold_replica_divergences_total{{member=\"{mistaken}\"}}");
    let page = until("the leader's metrics name the differing ledger", PATIENCE, async || {
        let (_, page) = get(cluster.layout(leader).ports.http, "/metrics").await?;
        page.lines().find(|line| line.starts_with(&said)).map(str::to_owned)
    })
    .await;
    assert!(!page.ends_with(" 0"), "{page}");
    until("the node says why it grants nothing", PATIENCE, async || {
        let (code, page) = get(layout.ports.http, "/readyz").await?;
        (code == 503 && page.contains("ledger differs from the others'")).then_some(())
    })
    .await;
    cluster.draw(leader, "asr.tier1", 10).await;

    alone.kill().await.unwrap();
    for id in [1, 2, 3].into_iter().filter(|id| *id != mistaken) {
        cluster.stop(id).await;
    }
    let layouts = [1, 2, 3].map(|id| cluster.layout(id));
    let _all = layouts.each_ref().map(|layout| skipping(layout, skip));
    for layout in &layouts {
        until("every node is ready", PATIENCE, async || {
            (get(layout.ports.http, "/readyz").await?.0 == 200).then_some(())
        })
        .await;
    }
    let kinds = event_kinds(&mut cluster, leader).await;
    assert!(kinds.iter().any(|kind| kind == "log.skipped"), "{kinds:?}");
}

/// The argument of `--skip-entry` for the newest entry with commands in a stopped node's log.
fn skip_newest(id: u64, layout: &Layout) -> Skip {
    let incarnation = Incarnation::default();
    let by = Use {
        node: NodeId(id),
        incarnation,
        was_moved: false,
        was_restored: false,
        is_rehearsal: false,
    };
    let directory = DataDirectory::open(&layout.data(), by).unwrap();
    newest_skip(&directory.open_log().unwrap()).unwrap().expect("an entry of commands")
}

/// Starts a node that skips an entry. Dropping the result ends the node.
fn skipping(layout: &Layout, skip: Skip) -> Child {
    let mut command = program_command(&layout.config());
    command.arg("--skip-entry").arg(skip.to_string()).kill_on_drop(true).spawn().unwrap()
}

async fn event_kinds(cluster: &mut Cluster, node: u64) -> Vec<String> {
    let request = v1::EventsRequest { since: 0, follow: false };
    let mut events = cluster.admin(node).await.events(request).await.unwrap().into_inner();
    let mut kinds = Vec::new();
    while let Some(event) = events.message().await.unwrap() {
        kinds.extend(event.event.map(|event| event.kind));
    }
    kinds
}

fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").args([from, to]).status().unwrap();
    assert!(copied.success(), "{} to {}", from.display(), to.display());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_event_log_says_who_ordered_a_change_and_why() {
    let mut cluster = Cluster::start(Shape::quick(), 2, &ENTITLED).await;
    let leader = cluster.leader(1).await;
    let follower = 3 - leader;
    // The follower forwards the order to the leader.
    let mut admin = cluster.admin(follower).await;
    let fence = |reason: &str| v1::FenceNodeRequest {
        node_id: follower,
        powered_off: false,
        reason: reason.to_owned(),
    };
    let refused = admin.fence_node(fence("two\nlines")).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
    admin.fence_node(fence("a new rack")).await.unwrap();
    let request = v1::EventsRequest { since: 0, follow: false };
    let mut events = cluster.admin(leader).await.events(request).await.unwrap().into_inner();
    let mut fenced = None;
    while let Some(event) = events.message().await.unwrap() {
        fenced = fenced.or(event.event.filter(|event| event.kind == "node.fenced"));
    }
    let fenced = fenced.expect("the event");
    assert_eq!((fenced.by.as_str(), fenced.reason.as_str()), ("admin", "a new rack"));
    let status = cluster.status(leader).await;
    for node in status.nodes {
        assert_eq!(node.software_version, env!("CARGO_PKG_VERSION"), "node {}", node.node_id);
        assert!(node.engine_address.starts_with("127.0.0.1:"), "{}", node.engine_address);
    }
}
