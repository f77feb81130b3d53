//! Tests of usage reporting in the licensing service: what the engine's response, the log and the
//! metrics say about reported work. They call the service of a one-node cluster in this process.

use std::fs::File;
use std::io::{Read, Seek};
use std::sync::Arc;
use std::time::Duration;

use leasehold_clock::Clock;
use leasehold_ledger::{Level, SupportedLevels};
use leasehold_wire::v1;
use leasehold_wire::v1::licensing_server::Licensing;
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::time::sleep;
use tonic::Request;

use super::LicensingService;
use super::reports::UncountedWorkLog;
use crate::actors::tests::{bootstrap_with_feature, single_member_with};

/// The service of a one-node cluster that supports these format levels.
async fn start_service(levels: SupportedLevels) -> LicensingService {
    let member = single_member_with(Clock::Steady, levels).await;
    bootstrap_with_feature(&member, "cpa").await;
    LicensingService::new(member.context, Clock::Steady)
}

/// Retries until the node grants a unit. It needs a lease first.
async fn checkout(service: &LicensingService) -> v1::Granted {
    for request in 1..100 {
        let lines = vec![v1::CheckoutLine { feature: "cpa".to_owned(), units: 1 }];
        let request_id = vec![request; 16].into();
        let item = v1::CheckoutItem { request_id, lines, ..v1::CheckoutItem::default() };
        let request = v1::CheckoutRequest { items: vec![item], ..v1::CheckoutRequest::default() };
        let response = service.checkout(Request::new(request)).await.unwrap().into_inner();
        if let Some(v1::checkout_answer::Answer::Granted(granted)) = &response.answers[0].answer {
            return granted.clone();
        }
        sleep(Duration::from_millis(100)).await;
    }
    panic!("no unit is granted within 10 s");
}

/// While some node of the cluster runs an older version, that node would not count numbered
/// reports.
#[tokio::test]
async fn a_cluster_takes_numbered_reports_from_format_level_2_on() {
    for (level, takes_reports) in [(1, false), (2, true)] {
        let service =
            start_service(SupportedLevels { highest: Level(level), ..SupportedLevels::THIS_BUILD })
                .await;
        assert_eq!(checkout(&service).await.takes_reports, takes_reports, "level {level}");
    }
}

/// Engines of earlier versions report their work with renewals and check-ins.
#[tokio::test]
async fn renewals_and_check_ins_succeed_and_name_the_work_that_was_not_counted() {
    let service = start_service(SupportedLevels::THIS_BUILD).await;
    let receipt = checkout(&service).await.receipt;
    let usage_of = |feature: &str| v1::FeatureUsage {
        feature: feature.to_owned(),
        recognitions: 1,
        ..v1::FeatureUsage::default()
    };
    let usage = vec![usage_of("cpa"), usage_of("cap"), usage_of("CPA")];
    let names = |uncounted: Vec<v1::UncountedWork>| {
        let mut names: Vec<String> = uncounted.into_iter().map(|work| work.feature).collect();
        names.sort_unstable();
        names
    };

    let item =
        v1::RenewItem { receipt: receipt.clone(), usage: usage.clone(), ..Default::default() };
    let request = v1::RenewRequest { items: vec![item], ..v1::RenewRequest::default() };
    let renewed = service.renew(Request::new(request)).await.unwrap().into_inner();
    let answer = renewed.answers[0].answer.as_ref();
    assert!(matches!(answer, Some(v1::renew_answer::Answer::Renewed(_))), "{answer:?}");
    assert_eq!(names(renewed.uncounted), ["CPA", "cap"]);

    let item = v1::CheckinItem { receipt, usage, ..v1::CheckinItem::default() };
    let request = v1::CheckinRequest { items: vec![item], ..v1::CheckinRequest::default() };
    let returned = service.checkin(Request::new(request)).await.unwrap().into_inner();
    let answer = returned.answers[0].answer.as_ref();
    assert!(matches!(answer, Some(v1::checkin_answer::Answer::Accepted(_))), "{answer:?}");
    assert_eq!(names(returned.uncounted), ["CPA", "cap"]);
}

#[test]
fn work_that_is_not_counted_is_in_a_metric_and_each_feature_once_in_the_log() {
    let mut log = tempfile::tempfile().unwrap();
    let writer: Arc<File> = Arc::new(log.try_clone().unwrap());
    let subscriber = tracing_subscriber::fmt().with_ansi(false).with_writer(writer).finish();
    let recorder = PrometheusBuilder::new().build_recorder();
    metrics::with_local_recorder(&recorder, || {
        tracing::subscriber::with_default(subscriber, || {
            let uncounted_log = UncountedWorkLog::default();
            for feature in ["cap", "CPA", "cap"] {
                let feature = feature.to_owned();
                let reason = "is it misspelt?".to_owned();
                uncounted_log.record(&[v1::UncountedWork { item: 0, feature, reason }]);
            }
        });
    });
    let metrics = recorder.handle().render();
    assert!(metrics.contains("leasehold_uncounted_work_total 3"), "{metrics}");
    let mut logged = String::new();
    log.rewind().unwrap();
    log.read_to_string(&mut logged).unwrap();
    let lines: Vec<&str> = logged.lines().collect();
    assert!(lines.len() == 2 && lines[0].contains("WARN") && lines[0].contains("cap"), "{logged}");
}
