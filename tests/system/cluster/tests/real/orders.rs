//! A customer gets an order without a command, and can check the statement.

use std::time::Duration;

use leasehold_client::Usage;
use leasehold_cluster_tests::{
    ClusterSettings, EngineGroup, SOLD_UNITS, run_admin, run_cli, start_enrolled, wait_until,
};
use leasehold_local_cluster::vendor::production_set;
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(40);

/// An hour of this cluster lasts 5 s, and its daily report is due after 115 s.
#[tokio::test(flavor = "multi_thread")]
async fn denied_callers_are_served_within_an_hour_of_the_order_by_one_more_report() {
    let settings = ClusterSettings { contact_day_ms: 120_000, ..ClusterSettings::quick() };
    let (mut cluster, license_node) =
        start_enrolled(settings, 1, &["--accept-test-clusters"]).await;
    let client = EngineGroup::new().client(&cluster.engine_config(&[1], ""));
    let _calls =
        wait_until("a grant", TIMEOUT, async || client.checkout(&[SOLD_UNITS]).await.ok()).await;
    let caller = [(SOLD_UNITS.0, 1)];
    client.checkout(&caller).await.unwrap_err();
    let mut reports = async || {
        let history: Value = run_admin(&mut cluster, 1, &["cloud", "history", "--output", "json"])
            .await
            .parse()
            .unwrap();
        history["exchanges"].as_array().unwrap().len()
    };
    let before = reports().await;
    license_node.order_sets("more", &[production_set("add-on", None, caller).unwrap()]).unwrap();
    wait_until("the caller is served", Duration::from_secs(20), async || {
        client.checkout(&caller).await.ok()
    })
    .await;
    assert_eq!(reports().await, before + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_form_of_the_statement_reconciles_and_a_changed_one_does_not() {
    let (mut cluster, license_node) = start_enrolled(ClusterSettings::quick(), 1, &[]).await;
    let client = EngineGroup::new().client(&cluster.engine_config(&[1], ""));
    let call =
        wait_until("a grant", TIMEOUT, async || client.checkout(&[SOLD_UNITS]).await.ok()).await;
    call.usage(SOLD_UNITS.0, Usage { recognitions: 987_654, ..Usage::default() });
    call.checkin().await.unwrap();
    client.flush().await;
    let months = wait_until("the work is counted", TIMEOUT, async || {
        Some(run_admin(&mut cluster, 1, &["usage", "months", "--output", "json"]).await)
            .filter(|it| it.contains("987654"))
    });
    let months: Value = months.await.parse().unwrap();
    let month = months["rows"][0]["month"].as_str().unwrap();
    run_admin(&mut cluster, 1, &["cloud", "sync"]).await;
    let file = cluster.path("statement").display().to_string();
    let id = cluster.id().to_string();
    for format in [&["--csv"][..], &["--csv", "--by-set"], &["--json"]] {
        let statement = license_node
            .run(&[&["statement", "close", month, "--dry-run"], format].concat())
            .unwrap();
        for (from, to, exit, expected) in [
            ("", "", 0, "Each line matches."),
            ("987654", "987655", 1, "recognitions 987655 billed and 987654 counted"),
            (SOLD_UNITS.0, "other", 1, "recognitions 0 billed and 987654 counted"),
            (&id, &"a".repeat(32), 1, "for another cluster"),
        ] {
            std::fs::write(&file, statement.replace(from, to)).unwrap();
            run_cli(&mut cluster, 1, "admin", &["usage", "reconcile", &file])
                .await
                .assert_exit(exit, expected);
        }
    }
}
