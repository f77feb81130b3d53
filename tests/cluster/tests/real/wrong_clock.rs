//! The leader's clock is a year wrong. Engines notice nothing, and operators see whose clock it is.

use std::fs;
use std::time::Duration;

use leasehold_cluster_tests::{
    CallPattern, Cluster, ClusterSettings, EngineGroup, assert_no_loss_or_over_issue, http_get,
    run_cli, sleep_checkout_ttl, wait_for_running_calls, wait_until,
};

/// More units than the engines need. An engine may begin a call before the check-in of the last one
/// has arrived.
const ENTITLED: [(&str, u64); 1] = [("asr.tier1", 100)];
const CALL: &[(&str, u64)] = &[("asr.tier1", 1)];
const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_clock_of_the_leader_ends_no_contract_and_is_reported() {
    let shape = ClusterSettings { certificate_years: 2, ..ClusterSettings::quick() };
    let mut cluster = Cluster::prepare(shape);
    let date = cluster.path("date");
    fs::write(&date, "+0").unwrap();
    // Node 1 founds the cluster, and leads.
    cluster.set_launcher(1, faketime_launcher(&date.display().to_string()));
    cluster.form(3, &ENTITLED).await;
    let leader = cluster.leader(2).await;
    assert_eq!(leader, 1);
    let mut engines = EngineGroup::new();
    let record = engines.use_log().clone();
    let habits = CallPattern {
        features: CALL,
        concurrent_calls: 1,
        duration_range_ms: (500, 3_000),
        wait_ms: 0,
    };
    engines.add(8, &cluster.engine_config(&[1, 2, 3], ""), habits);
    wait_for_running_calls(&record, 6, TIMEOUT).await;

    for (wrong, said) in [("+365d", "365 days ahead"), ("-365d", "365 days behind")] {
        fs::write(&date, wrong).unwrap();
        wait_until("`status` names the clock", TIMEOUT, async || {
            let status = run_cli(&mut cluster, 2, "admin", &["status"]).await;
            let clock = format!("the clock of node 1 is {said}");
            status.stdout.contains(&clock).then_some(())
        })
        .await;
        sleep_checkout_ttl(&shape).await;
    }
    let http = cluster.layout(2).ports.http;
    // A year is 31,536,000 s.
    wait_until("a metric shows that the clock is behind", TIMEOUT, async || {
        let (_, page) = http_get(http, "/metrics").await?;
        page.contains("leasehold_clock_wrong_seconds{of=\"1\"} -3").then_some(())
    })
    .await;
    fs::write(&date, "+0").unwrap();
    wait_until("an event says that the clock is right again", TIMEOUT, async || {
        let events = run_cli(&mut cluster, 2, "admin", &["events"]).await.stdout;
        (events.contains("node.clock-wrong") && events.contains("node.clock-right")).then_some(())
    })
    .await;
    engines.stop().await;
    assert_no_loss_or_over_issue(&record, &ENTITLED);
    assert!(engines.errors().all().is_empty(), "{:?}", engines.errors().all());
}

/// The words in front of a command that change its wall clock. The file `date` says by how much.
pub(crate) fn faketime_launcher(date: &str) -> Vec<String> {
    let library = "/usr/$LIB/faketime/libfaketimeMT.so.1";
    let settings = [
        format!("LD_PRELOAD={library}"),
        format!("FAKETIME_TIMESTAMP_FILE={date}"),
        "FAKETIME_NO_CACHE=1".to_owned(),
        "FAKETIME_DONT_FAKE_MONOTONIC=1".to_owned(),
    ];
    ["env".to_owned()].into_iter().chain(settings).collect()
}
