//! Tests of the exchange with the vendor: the leader sends a usage report to the vendor's License
//! Node, and applies the reply.
//!
//! Each recognition must be billed exactly once, at whichever step the leader is killed. A
//! [`VendorProxy`] between the two holds the exchange at that step. Other tests check that a
//! cluster grants nothing new after sixty days without a reply, and that reports leak no names.

use std::time::{Duration, Instant};

use leasehold_client::{CheckoutError, Client};
use leasehold_cluster_tests::{
    Cluster, ClusterSettings, EngineGroup, SOLD_UNITS, enroll, run_admin, run_cli, sleep_for,
    start_enrolled, wait_until,
};
use leasehold_wire::v1;

use crate::node_ids::other_nodes;
use crate::usage::{aggregated_recognitions, report_recognitions};
use crate::vendor_connectivity::replace_urls;
use crate::vendor_proxy::{RequestHandling, VendorProxy};

const TIMEOUT: Duration = Duration::from_mins(1);
const CALL: &[(&str, u64)] = &[(SOLD_UNITS.0, 1)];

/// The moment at which the leader dies, in its exchange with the vendor.
#[derive(Clone, Copy, Debug)]
enum KillPoint {
    /// The leader was asked for a report. It may not have fixed the report's content yet.
    Requested,
    /// The report's content is fixed in the Raft log, and the leader can't connect to the vendor.
    Cut,
    /// The report is sent, and has not arrived.
    Sending,
    /// The vendor has stored the report, and the reply is lost.
    Stored,
    /// The reply is just arriving at the leader.
    ReplyArriving,
    /// The reply is in the Raft log.
    Settled,
    /// There is no report to send.
    Idle,
}

const KILL_POINTS: [KillPoint; 7] = [
    KillPoint::Requested,
    KillPoint::Cut,
    KillPoint::Sending,
    KillPoint::Stored,
    KillPoint::ReplyArriving,
    KillPoint::Settled,
    KillPoint::Idle,
];

#[tokio::test(flavor = "multi_thread")]
async fn the_vendor_counts_each_recognition_once_whenever_the_leader_dies() {
    kill_leaders(1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a quarter of an hour: make slow T=vendor"]
async fn at_each_moment_the_leader_dies_twenty_times_and_the_bill_is_right() {
    kill_leaders(20).await;
}

/// Kills the leader once at each kill point, in each of `rounds` rounds.
async fn kill_leaders(rounds: u64) {
    let (mut cluster, license_node) = start_enrolled(ClusterSettings::quick(), 3, &[]).await;
    let proxy = VendorProxy::start(license_node.address()).await;
    replace_urls(&mut cluster, &[&proxy.url()]).await;
    let mut total_recognitions = 0;
    for round in 0..rounds {
        for kill_point in KILL_POINTS {
            let leader = cluster.leader(1 + total_recognitions % 3).await;
            let [follower, other] = other_nodes(leader);
            // Report at a node that stays alive, because a killed process loses its newest counts.
            report_recognitions(&mut cluster, other, 3).await;
            total_recognitions += 3;
            wait_until("the recognitions are in the totals", TIMEOUT, async || {
                (aggregated_recognitions(&mut cluster, follower).await == total_recognitions)
                    .then_some(())
            })
            .await;
            exchange_until(kill_point, &proxy, &mut cluster, follower).await;
            cluster.kill_9(leader);
            proxy.set_handling(RequestHandling::Forward);
            wait_until("the next leader has reported", TIMEOUT, async || {
                let output = run_cli(&mut cluster, follower, "admin", &["cloud", "sync"]).await;
                (output.code == Some(0)).then_some(())
            })
            .await;
            cluster.start_node(leader);
            cluster.wait_until_ready(leader).await;
            let billed: u64 = license_node.recognitions().unwrap().values().sum();
            assert_eq!(billed, total_recognitions, "{kill_point:?}, round {round}");
        }
        println!(
            "exchange: {:>2} leaders killed at each moment, {total_recognitions} recognitions, each billed once",
            round + 1
        );
    }
    let cluster_list = license_node.run(&["cluster", "list", "--json"]).unwrap();
    assert!(
        cluster_list.contains(r#""flags": """#),
        "the vendor has flagged the cluster: {cluster_list}"
    );
}

/// Starts an exchange with the vendor, and returns when it has reached `kill_point`. `follower` is
/// a node that is not about to be killed.
async fn exchange_until(
    kill_point: KillPoint,
    proxy: &VendorProxy,
    cluster: &mut Cluster,
    follower: u64,
) {
    let requests = proxy.requests().len();
    let replies = proxy.reply_count();
    proxy.set_handling(match kill_point {
        KillPoint::Cut => RequestHandling::Refuse,
        KillPoint::Sending => RequestHandling::DropRequest,
        KillPoint::Stored => RequestHandling::DropReply,
        KillPoint::Requested | KillPoint::ReplyArriving | KillPoint::Settled | KillPoint::Idle => {
            RequestHandling::Forward
        }
    });
    if matches!(kill_point, KillPoint::Idle) {
        return;
    }
    let previous_exchange = last_exchange_number(cluster, follower).await;
    let request = v1::AskVendorRequest::default();
    cluster.cloud_client(follower).await.ask_vendor(request).await.unwrap();
    match kill_point {
        KillPoint::Requested | KillPoint::Idle => {}
        KillPoint::Cut => {
            wait_until("the report is cut", TIMEOUT, async || {
                let status = cloud_status(cluster, follower).await;
                (status.report_under_way > 0).then_some(())
            })
            .await;
        }
        KillPoint::Sending => proxy.wait_for(requests + 1, replies).await,
        KillPoint::Stored | KillPoint::ReplyArriving => {
            proxy.wait_for(requests + 1, replies + 1).await
        }
        KillPoint::Settled => {
            wait_until("the exchange has ended", TIMEOUT, async || {
                (last_exchange_number(cluster, follower).await > previous_exchange).then_some(())
            })
            .await;
        }
    }
}

/// The number of the last exchange that has ended.
async fn last_exchange_number(cluster: &mut Cluster, node: u64) -> u64 {
    cloud_status(cluster, node).await.exchanges.last().map_or(0, |exchange| exchange.number)
}

async fn cloud_status(cluster: &mut Cluster, node: u64) -> v1::CloudStatusResponse {
    let mut client = cluster.cloud_client(node).await;
    client.cloud_status(v1::CloudStatusRequest {}).await.unwrap().into_inner()
}

/// In this test, a day takes a quarter of a second.
#[tokio::test(flavor = "multi_thread")]
async fn after_sixty_days_without_the_vendor_running_calls_continue_and_new_ones_are_denied() {
    let day_ms = 250;
    let settings = ClusterSettings { contact_day_ms: day_ms, ..ClusterSettings::quick() };
    let (mut cluster, mut license_node) =
        start_enrolled(settings, 1, &["--accept-test-clusters"]).await;
    let engine = EngineGroup::new().client(&cluster.engine_config(&[1], ""));
    let running_call = engine.checkout(CALL).await.unwrap();
    // The last contact is not before this time, however busy the machine is.
    let last_contact = Instant::now();
    run_admin(&mut cluster, 1, &["cloud", "sync"]).await;
    license_node.kill();
    wait_until("`status` warns that the vendor could not be reached", TIMEOUT, async || {
        let status = run_cli(&mut cluster, 1, "admin", &["status", "--details"]).await.stdout;
        status.contains("there was no reply from the vendor for").then_some(())
    })
    .await;
    let denial = wait_until("the node denies new checkouts", TIMEOUT, async || {
        match engine.checkout(CALL).await {
            Ok(guard) => drop(guard.checkin().await),
            Err(CheckoutError::Denied(denial)) => return Some(denial),
            Err(_) => {}
        }
        None
    })
    .await;
    assert_eq!(denial.reason, v1::Reason::ContactLapsed);
    // Not 60: `cloud sync` may have completed a report that was a day old.
    let earliest = Duration::from_millis(59 * day_ms);
    assert!(last_contact.elapsed() >= earliest, "after {:?}", last_contact.elapsed());
    // After this, the running call has its license only if the node still renews it.
    sleep_for(Duration::from_millis(settings.timings.checkout_ttl_ms)).await;
    assert!(running_call.deadline_ms().is_some(), "the running call has lost its license");
    let status = run_admin(&mut cluster, 1, &["cloud", "status"]).await;
    assert!(status.contains("LAPSED") && status.contains("no good answer"), "{status}");

    license_node.start(&["--accept-test-clusters"]).await.unwrap();
    let new_call =
        wait_until("the node grants checkouts after the next reply", TIMEOUT, async || {
            engine.checkout(CALL).await.ok()
        })
        .await;
    new_call.checkin().await.unwrap();
    running_call.checkin().await.unwrap();
    let events = run_admin(&mut cluster, 1, &["events"]).await;
    for kind in ["contact.overdue", "contact.lapsed", "contact.restored"] {
        assert!(events.contains(kind), "{kind}: {events}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_carries_files_is_overdue_only_in_its_last_days() {
    let settings = ClusterSettings { contact_day_ms: 250, ..ClusterSettings::quick() };
    let (mut cluster, _license_node) =
        start_enrolled(settings, 1, &["--accept-test-clusters"]).await;
    run_admin(&mut cluster, 1, &["cloud", "endpoints", "--by-file"]).await;
    let days = wait_until("the contact is late", TIMEOUT, async || {
        let status = cloud_status(&mut cluster, 1).await;
        (status.contact() != v1::ContactState::Current)
            .then(|| status.contact_age_ms / status.day_ms)
    })
    .await;
    assert!(days >= 50, "after {days} days");
    let status = run_cli(&mut cluster, 1, "admin", &["status", "--details"]).await.stdout;
    assert!(status.contains("export"), "{status}");
}

/// `cloud sample` shows the content of a report byte for byte. A report has no names of nodes or
/// sites.
#[tokio::test(flavor = "multi_thread")]
async fn a_report_equals_the_sample_and_contains_no_names() {
    let (mut cluster, license_node) = start_enrolled(ClusterSettings::quick(), 2, &[]).await;
    // Enrolls again to know the code, which must not be in any log.
    let code = enroll(&mut cluster, &license_node).await;
    let proxy = VendorProxy::start(license_node.address()).await;
    replace_urls(&mut cluster, &[&proxy.url()]).await;
    report_recognitions(&mut cluster, 2, 7).await;
    give_engine_version_to_follower(&mut cluster).await;
    wait_until("the totals are 7", TIMEOUT, async || {
        (aggregated_recognitions(&mut cluster, 1).await == 7).then_some(())
    })
    .await;
    proxy.set_handling(RequestHandling::DropRequest);
    let request = v1::AskVendorRequest::default();
    cluster.cloud_client(1).await.ask_vendor(request).await.unwrap();
    proxy.wait_for(1, 0).await;
    // By then, every node has the report in its log, and has checked several times what to do.
    sleep_for(Duration::from_secs(2)).await;
    assert_eq!(proxy.requests().len(), 1, "only the leader sends a report, and only once");
    let sample = run_admin(&mut cluster, 2, &["cloud", "sample", "--raw"]).await;
    proxy.set_handling(RequestHandling::Forward);
    let leader = cluster.leader(1).await;
    cluster.kill_9(leader);
    cluster.start_node(leader);
    wait_until("the next leader has sent the report", TIMEOUT, async || {
        let output = run_cli(&mut cluster, 1, "admin", &["cloud", "sync"]).await;
        (output.code == Some(0)).then_some(())
    })
    .await;
    let id = cluster.id().to_string();
    let reports = license_node.run(&["cluster", "reports", &id]).unwrap();
    assert!(reports.lines().any(|report| report == sample), "{sample}\nis none of\n{reports}");
    assert!(sample.contains(r#""recognitions":7"#), "{sample}");
    assert!(sample.contains(REPORTED_ENGINES), "{sample}");
    // The name of this field contains one of the canaries.
    let reports = reports.replace(REPORTED_ENGINES, "");

    let host = std::fs::read_to_string("/etc/hostname").unwrap_or_default();
    // Canaries that must not leak to the vendor: parts of the names of nodes and sites, of
    // addresses, of paths, and of names in certificates.
    let canaries =
        ["node-", "site-", "127.0.0.1", "leasehold-test", "admin", "engine", host.trim()];
    let log = std::fs::read_to_string(license_node.log_path()).unwrap();
    for canary in canaries.into_iter().filter(|canary| !canary.is_empty()) {
        assert!(!reports.contains(canary), "{canary} was reported: {reports}");
        let is_absent_or_own_address =
            log.lines().all(|line| !line.contains(canary) || line.contains("listening"));
        assert!(is_absent_or_own_address, "{canary} is in the License Node's log: {log}");
    }
    for node in [1, 2] {
        let log = std::fs::read_to_string(cluster.layout(node).log_path()).unwrap();
        for secret in ["recognitions", "reply_key", "\"code\"", &code[..6], "PRIVATE"] {
            assert!(!log.contains(secret), "{secret} is in the log of node {node}");
        }
    }
}

const REPORTED_ENGINES: &str = r#""engines":[{"version":"14.1.100"}]"#;

async fn give_engine_version_to_follower(cluster: &mut Cluster) {
    let leader = cluster.leader(1).await;
    let follower = if leader == 1 { 2 } else { 1 };
    let mut config = cluster.engine_config(&[follower], "");
    config.learns_nodes = false;
    let client = Client::connect(&config).unwrap();
    client.set_engine_version(14, 1, 100);
    client.checkout(CALL).await.unwrap().checkin().await.unwrap();
    wait_until("the leader's sample has the engine's version", TIMEOUT, async || {
        let sample = run_admin(cluster, leader, &["cloud", "sample", "--raw"]).await;
        sample.contains(REPORTED_ENGINES).then_some(())
    })
    .await;
}
