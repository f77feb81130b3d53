//! Reports to the vendor. Each recognition is billed once, even if leaders die. After sixty days
//! without a reply, a cluster grants nothing new.

use std::time::{Duration, Instant};

use leasehold_client::CheckoutError;
use leasehold_cluster_tests::{
    Cluster, ClusterSettings, EngineGroup, SOLD_UNITS, enroll, run_admin, run_cli, sleep_for,
    start_enrolled, wait_until,
};
use leasehold_proto::v1;

use crate::usage::{aggregated_recognitions, report_recognitions};
use crate::vendor_proxy::{RequestHandling, VendorProxy};

const TIMEOUT: Duration = Duration::from_secs(60);
const CALL: &[(&str, u64)] = &[(SOLD_UNITS.0, 1)];

/// The moment at which the leader dies, in its exchange with the vendor.
#[derive(Clone, Copy, Debug)]
enum KillPoint {
    /// The leader was asked for a report. It may not have cut the report yet.
    Requested,
    /// The report is cut, and the leader can't connect to the License Node.
    Cut,
    /// The report is sent, and has not arrived.
    Sending,
    /// The vendor has stored the report, and the reply is lost.
    Stored,
    /// The reply is just arriving at the leader.
    ReplyArriving,
    /// The reply is in the log.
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
#[ignore = "takes a quarter of an hour: make slow T=exchange"]
async fn at_each_moment_the_leader_dies_twenty_times_and_the_bill_is_right() {
    kill_leaders(20).await;
}

async fn kill_leaders(times: u64) {
    let (mut cluster, license_node) = start_enrolled(ClusterSettings::quick(), 3, &[]).await;
    let proxy = VendorProxy::start(license_node.address()).await;
    run_admin(&mut cluster, 1, &["cloud", "endpoints", &proxy.url()]).await;
    let mut done = 0;
    for round in 0..times {
        for moment in KILL_POINTS {
            let leader = cluster.leader(1 + done % 3).await;
            let (witness, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
            // At a node that stays alive, because a killed process loses its newest counts.
            report_recognitions(&mut cluster, other, 3).await;
            done += 3;
            wait_until("the recognitions are in the totals", TIMEOUT, async || {
                (aggregated_recognitions(&mut cluster, witness).await == done).then_some(())
            })
            .await;
            exchange_until(moment, &proxy, &mut cluster, witness).await;
            cluster.kill_9(leader);
            proxy.set_handling(RequestHandling::Forward);
            wait_until("the next leader has reported", TIMEOUT, async || {
                let output = run_cli(&mut cluster, witness, "admin", &["cloud", "sync"]).await;
                (output.code == Some(0)).then_some(())
            })
            .await;
            cluster.start_node(leader);
            cluster.wait_until_ready(leader).await;
            let billed: u64 = license_node.recognitions().unwrap().values().sum();
            assert_eq!(billed, done, "{moment:?}, round {round}");
        }
        println!(
            "exchange: {:>2} leaders killed at each moment, {done} recognitions, each billed once",
            round + 1
        );
    }
    let flags = license_node.run(&["cluster", "list", "--json"]).unwrap();
    assert!(flags.contains(r#""flags": """#), "the vendor has flagged the cluster: {flags}");
}

/// Lets the leader exchange a report with the vendor until `moment`. `witness` is another node.
async fn exchange_until(
    moment: KillPoint,
    proxy: &VendorProxy,
    cluster: &mut Cluster,
    witness: u64,
) {
    let (requests, replies) = (proxy.requests().len(), proxy.reply_count());
    proxy.set_handling(match moment {
        KillPoint::Cut => RequestHandling::Refuse,
        KillPoint::Sending => RequestHandling::DropRequest,
        KillPoint::Stored => RequestHandling::DropReply,
        KillPoint::Requested | KillPoint::ReplyArriving | KillPoint::Settled | KillPoint::Idle => {
            RequestHandling::Forward
        }
    });
    if matches!(moment, KillPoint::Idle) {
        return;
    }
    let before = last_exchange_number(cluster, witness).await;
    let ask = v1::AskVendorRequest::default();
    cluster.cloud_client(witness).await.ask_vendor(ask).await.unwrap();
    match moment {
        KillPoint::Requested | KillPoint::Idle => {}
        KillPoint::Cut => {
            wait_until("the report is cut", TIMEOUT, async || {
                let status = cloud_status(cluster, witness).await;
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
                (last_exchange_number(cluster, witness).await > before).then_some(())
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
    let shape = ClusterSettings { contact_day_ms: day_ms, ..ClusterSettings::quick() };
    let (mut cluster, mut license_node) =
        start_enrolled(shape, 1, &["--accept-test-clusters"]).await;
    let engine = EngineGroup::new().client(&cluster.engine_config(&[1], ""));
    let call = engine.checkout(CALL).await.unwrap();
    // The last contact is not before this time, however busy the machine is.
    let last_contact = Instant::now();
    run_admin(&mut cluster, 1, &["cloud", "sync"]).await;
    license_node.kill();
    wait_until("`status` warns that the vendor could not be reached", TIMEOUT, async || {
        let status = run_cli(&mut cluster, 1, "admin", &["status"]).await.stdout;
        status.contains("the vendor could not be reached for").then_some(())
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
    sleep_for(Duration::from_millis(shape.timings.checkout_ttl_ms)).await;
    assert!(call.deadline_ms().is_some(), "the running call has lost its license");
    let status = run_admin(&mut cluster, 1, &["cloud", "status"]).await;
    assert!(status.contains("LAPSED") && status.contains("no good answer"), "{status}");

    license_node.start(&["--accept-test-clusters"]).await.unwrap();
    let began = wait_until("the node grants checkouts after the next reply", TIMEOUT, async || {
        engine.checkout(CALL).await.ok()
    })
    .await;
    began.checkin().await.unwrap();
    call.checkin().await.unwrap();
    let events = run_admin(&mut cluster, 1, &["events"]).await;
    for kind in ["contact.overdue", "contact.lapsed", "contact.restored"] {
        assert!(events.contains(kind), "{kind}: {events}");
    }
}

/// `cloud sample` shows the content of a report byte for byte. A report has no names of nodes or
/// sites.
#[tokio::test(flavor = "multi_thread")]
async fn a_report_equals_the_sample_and_contains_no_names() {
    let (mut cluster, license_node) = start_enrolled(ClusterSettings::quick(), 2, &[]).await;
    // Enrolls again to know the code, which must not be in any log.
    let code = enroll(&mut cluster, &license_node).await;
    let proxy = VendorProxy::start(license_node.address()).await;
    run_admin(&mut cluster, 1, &["cloud", "endpoints", &proxy.url()]).await;
    report_recognitions(&mut cluster, 2, 7).await;
    wait_until("the totals are 7", TIMEOUT, async || {
        (aggregated_recognitions(&mut cluster, 1).await == 7).then_some(())
    })
    .await;
    proxy.set_handling(RequestHandling::DropRequest);
    let ask = v1::AskVendorRequest::default();
    cluster.cloud_client(1).await.ask_vendor(ask).await.unwrap();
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

    // Parts of the names of nodes and sites, of addresses, of paths, and of names in certificates.
    let host = std::fs::read_to_string("/etc/hostname").unwrap_or_default();
    let canaries =
        ["node-", "site-", "127.0.0.1", "leasehold-test", "admin", "engine", host.trim()];
    let log = std::fs::read_to_string(license_node.log_path()).unwrap();
    for canary in canaries.into_iter().filter(|canary| !canary.is_empty()) {
        assert!(!reports.contains(canary), "{canary} was reported: {reports}");
        let is_own = log.lines().all(|line| !line.contains(canary) || line.contains("listening"));
        assert!(is_own, "{canary} is in the License Node's log: {log}");
    }
    for node in [1, 2] {
        let log = std::fs::read_to_string(cluster.layout(node).log_path()).unwrap();
        for secret in ["recognitions", "reply_key", "\"code\"", &code[..6], "PRIVATE"] {
            assert!(!log.contains(secret), "{secret} is in the log of node {node}");
        }
    }
}
