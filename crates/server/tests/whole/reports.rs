//! Numbered reports of the work that the vendor bills.

use std::time::{Duration, Instant};

use leasehold_proto::v1;
use leasehold_proto::v1::usage_client::UsageClient;

use crate::support::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_report_counts_once_although_two_nodes_have_it() {
    let (_homes, [first, second]) = start_cluster().await;
    let mut engine = first.engine().await;
    let granted = checkout_once_ready(&mut engine, 1).await;
    assert!(granted.takes_reports);
    let done = |feature: &str, recognitions| v1::FeatureUsage {
        feature: feature.to_owned(),
        recognitions,
        ..v1::FeatureUsage::default()
    };
    let usage = vec![done("asr.tier1", 7), done("asr.teir1", 1), done("ASR", 1)];
    let item = v1::ReportItem { receipt: granted.receipt.clone(), usage, overrun_ms: 0 };
    let engine_instance = vec![7; 16].into();
    let report = v1::ReportRequest { engine_instance, number: 1, items: vec![item], age_ms: 0 };
    for node in [&first, &second, &first] {
        let answer = node.engine().await.report(report.clone()).await.unwrap().into_inner();
        let mut uncounted: Vec<_> = answer.uncounted.iter().map(|it| &*it.feature).collect();
        uncounted.sort_unstable();
        assert_eq!(uncounted, ["ASR", "asr.teir1"], "{answer:?}");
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
        let (folded, waiting) = (count(&row.folded), count(&row.waiting));
        assert!(folded + waiting <= 14, "{row:?}");
        if folded == 14 {
            break;
        }
        assert!(began.elapsed() < Duration::from_secs(30), "{totals:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    let nameless = v1::ReportRequest { engine_instance: vec![].into(), ..report.clone() };
    let refused = engine.report(nameless).await.unwrap_err();
    assert!(refused.message().contains("engine_instance"), "{refused}");
    let foreign = v1::ReportItem { receipt: vec![1; 40].into(), ..report.items[0].clone() };
    let foreign = v1::ReportRequest { number: 3, items: vec![foreign], ..report };
    let answer = engine.report(foreign).await.unwrap().into_inner();
    assert!(answer.uncounted[0].reason.contains("did not make the receipt"), "{answer:?}");
    second.stop().await;
    first.stop().await;
}
