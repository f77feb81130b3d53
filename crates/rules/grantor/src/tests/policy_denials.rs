//! Tests of how calls that the policy fails are listed by a grantor, and counted by the leader.

use leasehold_history::HistoryRecorder;
use leasehold_ledger::TenantCommand;
use leasehold_ledger::command::Command;
use leasehold_ledger::id::{CheckoutId, ClientId, Epoch, RequestId, TenantId};
use leasehold_ledger::policy::{CallTag, Policy, PolicyRule};
use leasehold_ledger::testing::fixture::*;
use leasehold_messages::DenialKind;
use leasehold_messages::activity::CallOutcome;
use serde_json::json;

use super::harness::*;
use super::recorded_scene::Scene;
use crate::ReportedFailure;
use crate::message::CheckoutItem;

#[test]
fn an_evicted_call_counts_once_and_not_as_lost_whatever_follows_its_denial() {
    for has_new_leader in [false, true] {
        let mut scene = Scene::new(json!({"default": {"max_duration_s": 2}}));
        let receipt = scene.node.expect_granted(1, &[("cpa", 1)]);
        scene.run_for_s(5);
        scene.node.renew(&receipt, 5_000);
        scene.node.renew(&receipt, 5_000);
        scene.run_for_s(3);
        if has_new_leader {
            scene.recorder = HistoryRecorder::resume(scene.recorder.current(), scene.node.now());
        }
        let reason = Some(DenialKind::ReceiptExpired);
        let replacement = RequestId([2; 16]);
        scene.report(ReportedFailure::Lapsed { receipt, replacement, reason, age_ms: 3_000 });
        scene.run_for_s(30);
        assert_eq!(scene.node.grantor.status().counters.expired, 1);
        assert_eq!(scene.listed_rules(), [Some(PolicyRule::TooOld)]);
        assert_eq!(scene.counts(), (0, vec![(PolicyRule::TooOld, 1)]));
    }
}

#[test]
fn a_retry_gets_the_same_receipt_although_a_policy_has_given_the_call_a_tenant() {
    let mut scene = Scene::new(json!({}));
    let receipt = scene.node.expect_granted(1, &[("cpa", 1)]);
    let policy = Policy { tenants: serde_json::from_value(json!({"default": {}})).unwrap() };
    let after = scene.node.replica.ledger.policy().revision();
    let command = Command::Tenants(TenantCommand::SetPolicy { after, policy });
    apply_ok(&mut scene.node.replica.ledger, &command);
    scene.node.deliver_catalog();
    assert_eq!(scene.node.expect_granted(1, &[("cpa", 1)]), receipt);
}

#[test]
fn the_expiry_of_a_call_that_was_evicted_at_another_node_is_no_loss() {
    let mut scene = Scene::new(json!({"default": {"max_duration_s": 2}}));
    scene.node.expect_granted(1, &[("cpa", 1)]);
    scene.run_for_s(35);
    assert_eq!(scene.listed_rules(), [Some(PolicyRule::TooOld)]);
    assert_eq!(scene.counts(), (0, Vec::new()));
}

/// The ledger's clock may have stood still while the node heard nothing.
#[test]
fn an_isolated_node_does_not_guess_the_age_of_a_call_that_began_elsewhere_meanwhile() {
    let scene = Scene::new(json!({"default": {"max_duration_s": 20}}));
    let grantor = &scene.node.grantor;
    let own_epoch = grantor.status().epoch.unwrap();
    let a_minute_later = scene.node.now().steady + 60_000;
    for (epoch, started_s, expected) in [
        (Epoch(99), 1, Some(PolicyRule::TooOld)),
        (Epoch(99), 30, None),
        (own_epoch, 30, Some(PolicyRule::TooOld)),
    ] {
        let id = CheckoutId::new(epoch, 1);
        let tag = CallTag { tenant: TenantId::DEFAULT, started_s, is_undeclared: false };
        let rule = grantor.eviction_rule(a_minute_later, id, ClientId(1).into(), tag, &[]);
        assert_eq!(rule, expected, "{epoch} {started_s}");
    }
}

#[test]
fn an_expired_checkout_is_replaced_unless_its_call_is_evicted() {
    for (max_duration_s, is_granted) in [(2, false), (100, true)] {
        let mut scene = Scene::new(json!({"default": {"max_duration_s": max_duration_s}}));
        let receipt = scene.node.expect_granted(1, &[("cpa", 1)]);
        scene.run_for_s(35);
        let now = scene.node.now();
        scene.node.grantor.handle_replacement(now, checkout_item(2, &[("cpa", 1)]), &receipt, 99);
        scene.run_for_s(1);
        assert_eq!(scene.node.grantor.status().counters.granted, 1 + u64::from(is_granted));
    }
}

#[test]
fn a_caller_at_a_cap_is_no_demand_even_if_its_engine_reports_it() {
    let mut scene = Scene::new(json!({"default": {"cap": {"cpa": 1}}}));
    let item = checkout_item(1, &[("cpa", 2)]);
    scene.node.submit(item.clone());
    scene.run_for_s(5);
    let reason = Some(DenialKind::Quota);
    scene.report(ReportedFailure::GaveUp {
        request: item.request,
        lines: item.lines,
        reason,
        age_ms: 0,
    });
    scene.run_for_s(3);
    assert_eq!(scene.listed_rules(), [Some(PolicyRule::CapReached)]);
    assert_eq!(scene.counts(), (0, vec![(PolicyRule::CapReached, 1)]));
    assert_eq!(scene.missing_units, 0);
}

#[test]
fn only_a_denial_at_a_limit_that_works_is_no_harm() {
    for (tenants, harmed, rule) in [
        (json!({"menu": {"reserve": {"cpa": 8}}}), 0, PolicyRule::ReservedForOthers),
        (json!({"menu": {"reserve": {"cpa": 9}}}), 1, PolicyRule::ReservedForOthers),
        (json!({"default": {"features": []}}), 1, PolicyRule::FeatureNotAllowed),
    ] {
        let mut scene = Scene::new(tenants);
        scene.node.checkout(1, &[("cpa", 2)]);
        scene.run_for_s(14);
        assert_eq!(scene.counts(), (harmed, vec![(rule, 1)]));
    }
}

#[test]
fn a_used_up_reservation_is_no_shortage_while_a_slow_leader_may_have_shared_units() {
    let mut node = Scene::new(json!({"default": {"reserve": {"cpa": 1}}})).node;
    node.is_connected = false;
    let ticket = node.checkout(1, &[("cpa", 9)]);
    node.advance(100);
    node.deliver_operation(&node.unanswered_operation());
    node.advance(600);
    assert_eq!(node.expect_denial(ticket).reason, DenialKind::NotReady);
}

#[test]
fn an_expired_checkout_is_abandoned_until_its_engine_misses_it() {
    let mut scene = Scene::new(json!({}));
    let receipt = scene.node.expect_granted(1, &[("cpa", 1)]);
    scene.run_for_s(35);
    assert!(scene.node.grantor.recent_calls()[0].is_abandoned);
    assert_eq!(scene.counts().0, 0);
    scene.report(ReportedFailure::Lapsed {
        receipt,
        replacement: RequestId([2; 16]),
        reason: None,
        age_ms: 5_000,
    });
    scene.run_for_s(3);
    assert!(!scene.node.grantor.recent_calls()[0].is_abandoned);
    assert_eq!(scene.counts().0, 1);
}

#[test]
fn a_flood_of_one_tenant_does_not_push_another_out_of_the_list() {
    let capped = json!({"clients": ["*"], "cap": {"cpa": 1}});
    let mut scene = Scene::new(json!({"default": {"cap": {"cpa": 1}}, "menu": capped}));
    scene
        .node
        .submit(CheckoutItem { tenant: "menu".parse().ok(), ..checkout_item(1, &[("cpa", 2)]) });
    for request in 2..1_100 {
        scene.node.checkout(request, &[("cpa", 2)]);
    }
    scene.run_for_s(5);
    let menu =
        scene.node.grantor.recent_calls().into_iter().find(|call| call.tenant != TenantId::DEFAULT);
    assert_eq!(menu.unwrap().outcome, CallOutcome::WentWithout);
}

#[test]
fn a_flood_at_a_cap_does_not_push_other_denials_out_of_the_list() {
    let mut scene = Scene::new(json!({"default": {"cap": {"cpa": 1}}}));
    scene.node.checkout(1, &[("unsold", 1)]);
    for request in 2..1_100 {
        scene.node.checkout(request, &[("cpa", 2)]);
    }
    let rules = scene.listed_rules();
    assert_eq!((rules.len(), rules[0]), (1_000, None));
}
