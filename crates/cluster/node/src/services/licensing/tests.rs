//! Tests of usage reporting in the licensing service: what the engine's response, the log and the
//! metrics say about reported work. They call the service of a one-node cluster in this process.

use std::assert_matches;
use std::fs::File;
use std::io::{Read, Seek};
use std::sync::Arc;
use std::time::Duration;

use leasehold_clock::Clock;
use leasehold_ledger::SupportedLevels;
use leasehold_wire::v1;
use leasehold_wire::v1::licensing_server::Licensing;
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::time::sleep;
use tonic::Request;

use super::LicensingService;
use super::reports::UncountedWorkLog;
use crate::actors::tests::{bootstrap_with_feature, single_member_with};

/// The service of a one-node cluster.
async fn start_service() -> LicensingService {
    let member = single_member_with(Clock::Steady, SupportedLevels::THIS_BUILD).await;
    bootstrap_with_feature(&member, "cpa").await;
    LicensingService::new(member.context, Clock::Steady, None)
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

#[tokio::test]
async fn a_renewal_or_check_in_with_usage_is_denied_and_the_checkout_goes_on() {
    use v1::checkin_answer::Answer as Checkin;
    use v1::renew_answer::Answer as Renewal;
    let service = start_service().await;
    let v1::Granted { receipt, .. } = checkout(&service).await;
    let usage =
        vec![v1::FeatureUsage { feature: "cpa".to_owned(), recognitions: 1, ..Default::default() }];
    let denied = v1::Denied {
        reason: v1::Reason::BadRequest.into(),
        field: "usage".to_owned(),
        expected: "none: send work with Report, or upgrade the SDK".to_owned(),
        ..v1::Denied::default()
    };
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);

    let item =
        v1::CheckinItem { receipt: receipt.clone(), usage: usage.clone(), ..Default::default() };
    let request = v1::CheckinRequest { items: vec![item], ..v1::CheckinRequest::default() };
    let answers = service.checkin(Request::new(request)).await.unwrap().into_inner().answers;
    assert_eq!(answers[0].answer, Some(Checkin::Denied(denied.clone())));

    let without_usage = v1::RenewItem { receipt, overrun_ms: 5, ..Default::default() };
    let items = vec![v1::RenewItem { usage, ..without_usage.clone() }, without_usage];
    let request = v1::RenewRequest { items, ..v1::RenewRequest::default() };
    let answers = service.renew(Request::new(request)).await.unwrap().into_inner().answers;
    assert_eq!(answers[0].answer, Some(Renewal::Denied(denied)));
    assert_matches!(answers[1].answer, Some(Renewal::Renewed(_)), "{answers:?}");

    let metrics = recorder.handle().render();
    assert!(metrics.contains("leasehold_uncounted_work_total 2"), "{metrics}");
}

#[test]
fn work_that_is_not_counted_is_in_a_metric_and_each_feature_once_in_the_log() {
    // `tracing` caches at a line's first use whether anyone listens, and asks again when a
    // subscriber is made. So that use comes first here, and not later in another test's thread.
    UncountedWorkLog::default().record(&[v1::UncountedWork::default()]);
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
