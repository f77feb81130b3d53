//! The leader's wall clock is a year ahead, and then a year behind. Engines must notice nothing,
//! and operators must see in the status, the metrics and the events which node's clock is wrong.

use std::fs;
use std::path::Path;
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
    let settings = ClusterSettings { certificate_years: 2, ..ClusterSettings::quick() };
    let mut cluster = Cluster::prepare(settings);
    let offset_file = cluster.path("date");
    fs::write(&offset_file, "+0").unwrap();
    // Node 1 bootstraps the cluster, so it is the leader.
    cluster.set_launcher(1, faketime_launcher(&offset_file.display().to_string()));
    cluster.form(3, &ENTITLED).await;
    let leader = cluster.leader(2).await;
    assert_eq!(leader, 1);
    let mut engines = EngineGroup::new();
    let use_log = engines.use_log().clone();
    let call_pattern = CallPattern {
        features: CALL,
        concurrent_calls: 1,
        duration_range_ms: (500, 3_000),
        wait_ms: 0,
    };
    engines.add(8, &cluster.engine_config(&[1, 2, 3], ""), call_pattern);
    wait_for_running_calls(&use_log, 6, TIMEOUT).await;

    for (offset, description) in [("+365d", "365 days ahead"), ("-365d", "365 days behind")] {
        fs::write(&offset_file, offset).unwrap();
        wait_until("`status` names the clock", TIMEOUT, async || {
            let status = run_cli(&mut cluster, 2, "admin", &["status", "--details"]).await;
            let expected = format!("the clock of node 1 is {description}");
            status.stdout.contains(&expected).then_some(())
        })
        .await;
        sleep_checkout_ttl(&settings).await;
    }
    let http = cluster.layout(2).ports.http;
    // A year is 31,536,000 s.
    wait_until("a metric shows that the clock is behind", TIMEOUT, async || {
        let (_, page) = http_get(http, "/metrics").await?;
        page.contains("leasehold_clock_wrong_seconds{of=\"1\"} -3").then_some(())
    })
    .await;
    fs::write(&offset_file, "+0").unwrap();
    wait_until("an event says that the clock is right again", TIMEOUT, async || {
        let events = run_cli(&mut cluster, 2, "admin", &["events"]).await.stdout;
        (events.contains("node.clock-wrong") && events.contains("node.clock-right")).then_some(())
    })
    .await;
    engines.stop().await;
    assert_no_loss_or_over_issue(&use_log, &ENTITLED);
    assert!(engines.errors().is_empty(), "{:?}", engines.errors());
}

/// A command prefix that shifts a process's wall clock with libfaketime. The file `offset_file` has
/// the offset, such as `+2h`, and may change while the process runs. The monotonic clock is not
/// affected.
pub(crate) fn faketime_launcher(offset_file: &str) -> Vec<String> {
    let library = "/usr/$LIB/faketime/libfaketimeMT.so.1";
    let variables = [
        format!("LD_PRELOAD={library}"),
        format!("FAKETIME_TIMESTAMP_FILE={offset_file}"),
        "FAKETIME_NO_CACHE=1".to_owned(),
        "FAKETIME_DONT_FAKE_MONOTONIC=1".to_owned(),
    ];
    ["env".to_owned()].into_iter().chain(variables).collect()
}

/// Replaces the file, so that a running process never reads it empty.
pub(crate) fn set_clock_offset(offset_file: &Path, offset: &str) {
    let next = offset_file.with_extension("next");
    fs::write(&next, offset).unwrap();
    fs::rename(next, offset_file).unwrap();
}
