//! Engines report the work that the vendor bills in numbered reports, which count exactly once.
//!
//! The test sends the same report to two real nodes, and polls the cluster's usage totals. In the
//! API, `aggregated` is the usage that is aggregated into the totals, and `waiting` is still in the
//! nodes' journals.

use std::time::{Duration, Instant};

use leasehold_wire::v1;
use leasehold_wire::v1::usage_client::UsageClient;

use crate::support::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_report_counts_once_although_two_nodes_have_it() {
    let (_data_dirs, [first, second]) = start_cluster().await;
    let mut engine = first.engine().await;
    let granted = checkout_once_ready(&mut engine, 1).await;
    let feature_usage = |feature: &str, recognitions| v1::FeatureUsage {
        feature: feature.to_owned(),
        recognitions,
        ..v1::FeatureUsage::default()
    };
    // The checkout has only the first of these features.
    let usage =
        vec![feature_usage("asr.tier1", 7), feature_usage("asr.teir1", 1), feature_usage("ASR", 1)];
    let item = v1::ReportItem { receipt: granted.receipt.clone(), usage, overrun_ms: 0 };
    let engine_instance = vec![7; 16].into();
    let report =
        v1::ReportRequest { engine_instance, number: 1, items: vec![item], ..Default::default() };
    for node in [&first, &second, &first] {
        let response = node.engine().await.report(report.clone()).await.unwrap().into_inner();
        let mut uncounted: Vec<_> =
            response.uncounted.iter().map(|entry| &*entry.feature).collect();
        uncounted.sort_unstable();
        assert_eq!(uncounted, ["ASR", "asr.teir1"], "{response:?}");
    }
    let next = v1::ReportRequest { number: 2, ..report.clone() };
    second.engine().await.report(next).await.unwrap();

    let mut usage = UsageClient::connect(format!("http://{}", first.admin)).await.unwrap();
    let began = Instant::now();
    loop {
        let totals = usage.usage_totals(v1::UsageTotalsRequest {}).await.unwrap().into_inner();
        let row = totals.rows.iter().find(|row| row.feature == "asr.tier1").unwrap();
        let count = |counts: &std::collections::HashMap<String, u64>| {
            counts.get("recognitions").copied().unwrap_or(0)
        };
        let aggregated = count(&row.folded);
        let waiting = count(&row.waiting);
        // Reports 1 and 2 have 7 recognitions each. A duplicate must never add to that.
        assert!(aggregated + waiting <= 14, "{row:?}");
        if aggregated == 14 {
            break;
        }
        assert!(began.elapsed() < Duration::from_secs(30), "{totals:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    let without_instance = v1::ReportRequest { engine_instance: vec![].into(), ..report.clone() };
    let refused = engine.report(without_instance).await.unwrap_err();
    assert!(refused.message().contains("engine_instance"), "{refused}");
    let foreign = v1::ReportItem { receipt: vec![1; 40].into(), ..report.items[0].clone() };
    let foreign = v1::ReportRequest { number: 3, items: vec![foreign], ..report };
    let response = engine.report(foreign).await.unwrap().into_inner();
    assert!(response.uncounted[0].reason.contains("did not make the receipt"), "{response:?}");
    second.stop().await;
    first.stop().await;
}
