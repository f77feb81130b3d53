//! What must page nobody.

use leasehold_client::{CheckoutOptions, Client};
use leasehold_cluster_tests::{Cluster, run_admin, run_engine_cli, wait_until};

use super::background::Background;
use super::fleet::Fleet;
use super::on_call::OnCall;
use super::{FEATURE, PAGE_WITHIN, TIMEOUT, UNITS};
use crate::prometheus::NODES;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make slow T=alerts"]
async fn small_mistakes_a_batch_queue_and_the_night_are_no_page() {
    let mut on_call = OnCall::start(Background::None.sites()).await;
    let cluster = &mut on_call.cluster;
    let mut fleet = Fleet::start(cluster, "").await;
    run_engine_cli(cluster, 1, &["checkout", "asr.teir1"]).await.assert_exit(1, "NOT_ENTITLED");
    run_engine_cli(cluster, 2, &["checkout", FEATURE, "--wait-ms", "5000"])
        .await
        .assert_exit(0, "");
    // The program kills the engine that has started it.
    let crash = ["run", FEATURE, "--wait-ms", "5000", "--", "sh", "-c", "kill -9 $PPID"];
    let killed = run_engine_cli(cluster, 3, &crash).await;
    assert_eq!(killed.code, None, "{killed:?}");
    wait_until("two checkouts are abandoned", TIMEOUT, async || {
        cluster.status(1).await.callers.filter(|callers| callers.abandoned == 2)
    })
    .await;
    assert_eq!(fleet.denied(), 0);
    fleet.engines.stop().await;

    wait_in_a_batch_queue(cluster).await;
    let night = format!(
        "max_over_time(sum(leasehold_checkouts_running)[{}s:10s]) == 0",
        PAGE_WITHIN.as_secs()
    );
    on_call.wait_for(&night).await;
    assert_eq!(on_call.pages(), [""; 0]);
    let status = run_admin(&mut on_call.cluster, 1, &["status", "--details"]).await;
    assert!(
        status.starts_with("callers      served") && status.contains("may have been"),
        "{status}"
    );
    let history = run_admin(&mut on_call.cluster, 1, &["history"]).await;
    assert!(history.contains(FEATURE) && !history.contains("teir"), "{history}");
}

/// A job waits for all units, for longer than one checkout may.
async fn wait_in_a_batch_queue(cluster: &mut Cluster) {
    let client = Client::connect(&cluster.engine_config(&NODES, "")).unwrap();
    let options = CheckoutOptions { wait_ms: 30_000, ..CheckoutOptions::default() };
    let earlier_job = client.checkout_with(&[(FEATURE, UNITS)], options).await.unwrap();
    let work = async {
        tokio::time::sleep(PAGE_WITHIN).await;
        earlier_job.checkin().await.unwrap();
    };
    let job = run_engine_cli(cluster, 1, &["run", FEATURE, "--wait-ms", "600000", "--", "true"]);
    tokio::join!(job, work).0.assert_exit(0, "");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make slow T=alerts"]
async fn a_rolling_restart_and_a_policy_are_no_page_and_leave_the_numbers_exact() {
    let mut on_call = OnCall::start(Background::None.sites()).await;
    let cluster = &mut on_call.cluster;
    let policy = r#"[tenants]
        bank = { clients = ["*"], reserve = { "asr.tier1" = 32 } }
        dialer = { clients = ["*"], cap = { "asr.tier1" = 2 } }
        hung = { clients = ["*"] }
        default = {}"#;
    cluster.apply_policy(1, policy).await;
    let config = cluster.engine_config(&NODES, "");
    let client = Client::connect(&config).unwrap();
    let hung =
        client.checkout_for("hung", &[(FEATURE, 1)], CheckoutOptions::default()).await.unwrap();
    let bank = Fleet::start(cluster, "bank").await;
    let limited = [Fleet::start(cluster, "dialer").await, Fleet::start(cluster, "").await];
    run_admin(cluster, 1, &["evict", "--tenant", "hung", "--reason", "a test"]).await;
    wait_until("the call is evicted", TIMEOUT, async || hung.is_evicted().then_some(())).await;
    drop(hung);
    for id in NODES {
        cluster.stop(id).await;
        cluster.start_node(id);
        cluster.wait_until_live(id).await;
        bank.wait_until_served(20).await;
    }
    bank.wait_until_served(3 * PAGE_WITHIN.as_secs()).await;

    let seen = run_admin(cluster, 1, &["status", "--details"]).await;
    for options in [&[][..], &["--all-tenants"]] {
        let history = run_admin(
            cluster,
            1,
            &[&["history", "--from", "10m", "--by", "minute"], options].concat(),
        )
        .await;
        // The record begins within the first minute.
        let mut minutes: Vec<_> = history
            .lines()
            .filter(|row| row.contains(FEATURE) && row.contains('?'))
            .map(|row| &row[..16])
            .collect();
        minutes.dedup();
        assert!(history.contains(FEATURE) && minutes.len() <= 1, "{history}");
        println!("{history}");
    }
    assert_eq!(bank.denied(), 0, "{seen}");
    assert!(limited.iter().all(|fleet| fleet.denied() > 20));
    assert!(seen.contains("no call was left without a license"), "{seen}");
    assert_eq!(on_call.pages(), [""; 0]);
    let fired = on_call
        .prometheus
        .firing_alerts(r#"ALERTS{alertstate="firing",alertname!~".*Disk.*|.*LeaderChanges"}[1h]"#)
        .await;
    assert!(fired.is_empty(), "{fired:?}");
    on_call.turn_to(1).await;
    assert!(on_call.headline().contains("Calls get licenses"));
    assert!(on_call.open("/tenant?name=bank").contains("time in use"));
    println!("{seen}");
}
