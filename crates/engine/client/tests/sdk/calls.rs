//! Tests of the SDK over real gRPC: checkouts, renewals, check-ins and usage reports, also when
//! nodes fail.
//!
//! Each test starts one or two [`FakeNode`]s, with a name and the lifetime of their checkouts in
//! milliseconds. A node's script sets how it answers, and records the requests that it received.
//! The first node of a client is in the engine's own site.

use std::assert_matches;

use leasehold_client::connection::Connection;
use leasehold_client::{CheckoutError, CheckoutOptions, GuardState, Reason, Usage, Use};
use leasehold_wire::v1::{CheckinItem, CheckoutItem, CheckoutLine, RenewItem};

use crate::support::{FakeNode, client, config};

/// The units that one phone call needs.
const CALL_FEATURES: &[(&str, u64)] = &[("asr.tier1", 1), ("tts.chris", 1)];

#[tokio::test]
async fn the_usage_of_a_checkout_is_reported_after_its_check_in() {
    let node = FakeNode::start("a", 30_000).await;
    let (client, recorder) = client(&[&node]);
    let options = CheckoutOptions { wait_ms: 0, build_date: Some("2026-11-25".to_owned()) };
    let guard = client.checkout_with(CALL_FEATURES, options).await.unwrap();
    assert_matches!(guard.state(), GuardState::Active { .. });
    assert_eq!(client.status().await.active, 1);
    guard.usage("asr.tier1", Usage { recognitions: 2, ..Usage::default() });
    guard.usage("tts.chris", Usage { syntheses: 1, ..Usage::default() });
    guard.usage("asr.tier1", Usage { recognitions: 1, ..Usage::default() });
    guard.checkin().await.unwrap();
    client.flush().await;

    let script = node.script();
    let checkout = &script.checkouts[0];
    let lines: Vec<_> =
        checkout.lines.iter().map(|line| (line.feature.as_str(), line.units)).collect();
    assert_eq!(lines, CALL_FEATURES);
    assert_eq!(
        (checkout.request_id.len(), checkout.engine_build_date.as_str()),
        (16, "2026-11-25")
    );
    let usage: Vec<_> = script.reports[0].items[0]
        .usage
        .iter()
        .map(|usage| (usage.feature.as_str(), usage.recognitions, usage.syntheses))
        .collect();
    assert_eq!(usage, [("asr.tier1", 3, 0), ("tts.chris", 0, 1)]);
    assert_eq!(&script.checkins[0].receipt[..], b"a-0");
    let events = recorder.events();
    assert_matches!(events[..], [Use::Began { .. }, Use::Ended { .. }], "{events:?}");
}

/// The first attempt may have been counted, so the client sends the same report again.
#[tokio::test]
async fn an_unanswered_report_is_retried_with_the_same_number() {
    let node = FakeNode::start("first", 30_000).await;
    node.update_script(|script| script.reports_unanswered = 2);
    let (client, _) = client(&[&node]);
    let options = CheckoutOptions::default();
    let guard = client.checkout_with(&[("asr.tier1", 1)], options).await.unwrap();
    guard.usage("asr.tier1", Usage { recognitions: 3, ..Usage::default() });
    let misspelt = guard.report("asr.teir1", Usage::default()).unwrap_err().to_string();
    assert_eq!(misspelt, "this checkout has no feature \"asr.teir1\": it has asr.tier1");
    guard.checkin().await.unwrap();
    client.flush().await;
    let mut script = node.script();
    // Only the times may differ between the attempts.
    let clocks =
        Vec::from_iter(script.reports.iter_mut().map(|it| it.first_attempt_clock_ms.take()));
    assert_eq!(clocks, [None, Some(0), Some(0)]);
    script.reports.iter_mut().for_each(|report| report.age_ms = 0);
    let [first, second, third] = &script.reports[..] else { panic!("{:?}", script.reports) };
    assert!(first == second && second == third, "{:?}", script.reports);
    assert_eq!((first.number, first.items[0].usage[0].recognitions), (1, 3));
    assert_eq!((&first.items[0].receipt[..], first.engine_instance.len()), (&b"first-0"[..], 16));
    assert!(script.checkins[0].usage.is_empty(), "the work is reported once");
}

#[tokio::test]
async fn a_dropped_guard_and_an_abandoned_checkout_are_checked_in() {
    let node = FakeNode::start("a", 30_000).await;
    let (client, _) = client(&[&node]);
    drop(client.checkout(CALL_FEATURES).await.unwrap());
    client.flush().await;
    assert_eq!(node.script().checkins.len(), 1);

    let other_handle = client.clone();
    let abandoned =
        tokio::spawn(async move { other_handle.checkout(CALL_FEATURES).await.map(drop) });
    node.wait_until(|script| script.checkouts.len() == 2).await;
    abandoned.abort();
    node.wait_until(|script| script.checkins.len() == 2).await;
}

#[tokio::test]
async fn a_guard_is_checked_in_even_if_the_client_was_dropped_before() {
    let node = FakeNode::start("a", 30_000).await;
    let (client, _) = client(&[&node]);
    let guard = client.checkout(CALL_FEATURES).await.unwrap();
    drop(client);
    drop(guard);
    node.wait_until(|script| script.checkins.len() == 1).await;
}

#[tokio::test]
async fn renewals_keep_licenses_alive_for_many_lifetimes() {
    let node = FakeNode::start("a", 2_000).await;
    let (client, recorder) = client(&[&node]);
    let first = client.checkout(CALL_FEATURES).await.unwrap();
    let second = client.checkout(CALL_FEATURES).await.unwrap();
    let script = node.wait_until(|script| script.renewals.len() >= 6).await;
    for guard in [&first, &second] {
        assert_matches!(guard.state(), GuardState::Active { .. }, "{:?}", guard.state());
    }
    assert!(script.renewals.iter().any(|items| items.len() == 2), "one message has both renewals");
    assert!(script.renewals.iter().flatten().all(|item| item.age_ms < 2_000));
    assert!(!recorder.events().iter().any(|event| matches!(event, Use::Lapsed { .. })));
}

#[tokio::test]
async fn when_a_node_fails_another_node_renews_its_licenses() {
    let near = FakeNode::start("near", 3_000).await;
    let far = FakeNode::start("far", 3_000).await;
    let (client, recorder) = client(&[&near, &far]);
    let guard = client.checkout(CALL_FEATURES).await.unwrap();
    assert_eq!(near.script().checkouts.len(), 1, "the node of the own site gets the checkout");
    near.update_script(|script| script.is_down = true);
    let script = far.wait_until(|script| !script.renewals.is_empty()).await;
    assert_eq!(&script.renewals[0][0].receipt[..], b"near-0");
    far.wait_until(|script| script.renewals.len() == 2).await;
    assert_matches!(guard.state(), GuardState::Active { .. });
    assert!(!recorder.events().iter().any(|event| matches!(event, Use::Lapsed { .. })));
    guard.checkin().await.unwrap();
    assert!(far.script().checkins[0].receipt.starts_with(b"far-"), "not the old receipt");
}

#[tokio::test]
async fn a_license_that_cannot_be_renewed_lapses_and_becomes_active_again() {
    let node = FakeNode::start("a", 600).await;
    node.update_script(|script| script.hangs_on_renew = true);
    let (client, recorder) = client(&[&node]);
    let guard = client.checkout(CALL_FEATURES).await.unwrap();
    node.update_script(|script| script.denies = Some(Reason::Exhausted));
    let since_ms = guard.lapsed().await;
    node.wait_until(|script| script.checkouts.len() >= 2).await;
    node.update_script(|script| {
        script.denies = None;
        script.hangs_on_renew = false;
    });
    let valid_until_ms = guard.active().await;
    assert!(valid_until_ms > since_ms);
    client.flush().await;
    let overrun_ms = node.script().reports[0].items[0].overrun_ms;
    let events = recorder.events();
    let [Use::Began { .. }, Use::Lapsed { at_ms, .. }, Use::Began { at_ms: regranted_ms, .. }, ..] =
        events[..]
    else {
        panic!("{events:?}");
    };
    assert_eq!(at_ms, since_ms);
    assert!(overrun_ms > 0 && overrun_ms.abs_diff(regranted_ms - since_ms) < 100, "{overrun_ms}");
}

#[tokio::test]
async fn a_denial_names_the_feature_and_its_units() {
    let node = FakeNode::start("a", 30_000).await;
    node.update_script(|script| script.denies = Some(Reason::Exhausted));
    let (client, _) = client(&[&node]);
    let error = client.checkout(CALL_FEATURES).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "checkout denied (EXHAUSTED): no unit is free: feature `asr.tier1`, 10 of 10 units in use; \
         try again in 250 ms"
    );
    assert_matches!(error, CheckoutError::Denied(denial) if denial.reason == Reason::Exhausted);
}

#[tokio::test]
async fn a_checkout_that_a_cut_off_node_denies_goes_to_another_node() {
    let near = FakeNode::start("near", 30_000).await;
    let far = FakeNode::start("far", 30_000).await;
    near.update_script(|script| script.denies = Some(Reason::CutOff));
    let (client, _) = client(&[&near, &far]);
    let _guard = client.checkout(CALL_FEATURES).await.unwrap();
    assert_eq!((near.script().checkouts.len(), far.script().checkouts.len()), (1, 1));
}

#[tokio::test]
async fn a_checkout_that_reaches_no_node_fails_with_the_last_error() {
    let mut node = FakeNode::start("a", 30_000).await;
    // Nothing listens on port 1.
    "127.0.0.1:1".clone_into(&mut node.address);
    let (client, _) = client(&[&node]);
    let error = client.checkout(CALL_FEATURES).await.unwrap_err().to_string();
    assert!(error.contains("127.0.0.1:1: Unavailable"), "{error}");
    assert!(error.to_lowercase().contains("refused"), "{error}");
}

#[tokio::test]
async fn a_connection_sends_checkouts_renewals_and_check_ins_without_a_client() {
    let node = FakeNode::start("a", 30_000).await;
    let connection = Connection::to_all(&config(&[&node])).unwrap().remove(0);
    let request_id = leasehold_client::new_request_id().unwrap();
    let item = CheckoutItem {
        request_id: request_id.to_vec().into(),
        lines: vec![CheckoutLine { feature: "cpa".to_owned(), units: 1 }],
        ..CheckoutItem::default()
    };
    assert_eq!(connection.checkout(vec![item]).await.unwrap().len(), 1);
    let item = RenewItem { receipt: "a-0".into(), age_ms: 5, ..RenewItem::default() };
    assert_eq!(connection.renew(vec![item]).await.unwrap().len(), 1);
    let item = CheckinItem { receipt: "a-0".into(), ..CheckinItem::default() };
    assert_eq!(connection.checkin(vec![item]).await.unwrap().len(), 1);

    node.update_script(|script| script.is_down = true);
    let error = connection.renew(Vec::new()).await.unwrap_err();
    assert_eq!(error.code, tonic::Code::Unavailable);
    assert!(!error.was_not_done, "the node has answered, so it may have done something");
}

/// The client must find new nodes by itself, because all nodes in its configuration may have been
/// replaced since the engine started.
#[tokio::test]
async fn the_client_finds_new_nodes_through_those_in_its_configuration() {
    let configured = FakeNode::start("a", 30_000).await;
    let discovered = FakeNode::start("b", 30_000).await;
    configured.update_script(|script| {
        script.listed_nodes = vec![configured.address.clone(), discovered.address.clone()]
    });
    let (client, _) = client(&[&configured]);
    client.checkout(&[("cpa", 1)]).await.unwrap().checkin().await.unwrap();
    configured.update_script(|script| script.is_down = true);
    client.checkout(&[("cpa", 1)]).await.unwrap();
    assert_eq!(discovered.script().checkouts.len(), 1);
}
