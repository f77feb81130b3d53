//! Tests of the node lease of a grantor (the part of a node that grants license units to clients),
//! of the lifetimes of its checkouts, and of moving a call (a running checkout) between nodes.
//!
//! A grantor may grant and renew only under a lease, which heartbeats to the leader extend. Each
//! new lease has a higher *epoch*. A client (an *engine*) holds a *receipt* for its checkout. If it
//! renews at another node, that node asks for a *hand-over* of the units, or *substitutes* free
//! ones. TTL is the lifetime of a checkout (30 s), and ρ the maximum clock drift (1 %).
//!
//! Each test drives the grantor of node 1 through [`GrantorFixture`], with a real ledger and a
//! manual clock.

use leasehold_ledger::id::{ClientId, Epoch, NodeId};
use leasehold_ledger::testing::fixture::*;
use leasehold_ledger::time::{Moment, Now};
use leasehold_ledger::units::Units;
use leasehold_messages::{
    DenialKind, HandOverOutcome, OpenLeaseOutcome, OpenLeaseResponse, PeerRequest,
};

use super::harness::*;
use crate::message::{EngineUsage, GrantorResponse};
use crate::receipt::ReceiptLine;

#[test]
fn a_grantor_grants_until_its_lease_runs_out_and_not_a_moment_longer() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let receipt = fixture.expect_granted(1, &[("cpa", 1)]);
    fixture.is_connected = false;
    let grant_until = fixture.grantor.status().grant_until.unwrap();
    fixture.advance_without_tick(grant_until.since(fixture.now().steady) - 1);
    fixture.expect_renewed(&receipt);
    fixture.expect_granted(2, &[("cpa", 1)]);
    fixture.advance_without_tick(1);
    let checkout = fixture.checkout(3, &[("cpa", 1)]);
    let renewal = fixture.renew(&receipt, 1);
    assert_eq!(fixture.expect_denial(checkout), plain_denial(DenialKind::CutOff));
    assert_eq!(fixture.expect_denial(renewal), plain_denial(DenialKind::CutOff));
}

#[test]
fn a_lease_counts_from_when_its_heartbeat_was_sent() {
    let mut fixture = GrantorFixture::without_lease(sets());
    fixture.deliver_catalog();
    let sent_at = fixture.now().steady;
    fixture.advance(20);
    let grant_until = fixture.grantor.status().grant_until.unwrap();
    assert_eq!(grant_until, sent_at + fixture.timings().grant_window_ms());
}

/// A hand-over sends an early heartbeat, but not while another heartbeat is unanswered. Regression:
/// each hand-over sent another heartbeat, although the leader had not answered the one before. A
/// thousand calls that moved caused some hundred heartbeats.
#[test]
fn hand_overs_send_no_heartbeat_while_one_is_unanswered() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let allocation = fixture.draw_at(2, FIRST_POOL, 5);
    let epoch = newest_epoch(&fixture.replica.ledger, 2);
    let line = ReceiptLine { pool: FIRST_POOL, allocation, units: Units::ONE };
    let receipts = [1, 2, 3, 4, 5].map(|counter| make_receipt(2, epoch, counter, &[line]));
    for receipt in &receipts {
        fixture.renew(receipt, 1);
    }
    fixture.is_connected = false;
    fixture.unanswered.clear();
    for receipt in &receipts {
        fixture.answer_hand_over(decode_receipt(receipt).checkout, Some(HandOverOutcome::Moved));
        fixture.advance(30);
    }
    let heartbeat_count = fixture
        .unanswered
        .iter()
        .filter(|request| matches!(request, PeerRequest::Heartbeat { .. }))
        .count();
    assert!(
        (1..=2).contains(&heartbeat_count),
        "{heartbeat_count} heartbeats, expected 1, or 2 with a regular one"
    );
}

#[test]
fn a_retried_request_gets_the_same_grant_after_the_lease_ran_out() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let receipt = fixture.expect_granted(1, &[("cpa", 1)]);
    fixture.is_connected = false;
    fixture.advance(AFTER_LEASE_MS);
    assert_eq!(fixture.expect_granted(1, &[("cpa", 1)]), receipt);
}

/// A forward jump of the wall clock may mean that the machine was paused while its steady clock
/// stood still. The lease may then have expired.
#[test]
fn a_wall_clock_that_jumps_stops_granting_until_a_later_heartbeat_is_acknowledged() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let receipt = fixture.expect_granted(1, &[("cpa", 1)]);
    fixture.jump_wall_clock(300); // more than the margin of 250 ms
    let denied = [fixture.checkout(2, &[("cpa", 1)]), fixture.renew(&receipt, 1)];
    for ticket in denied {
        assert_eq!(fixture.expect_denial(ticket), plain_denial(DenialKind::CutOff));
    }
    fixture.advance(1_000);
    fixture.expect_granted(3, &[("cpa", 1)]);
    fixture.expect_renewed(&receipt);
}

#[test]
fn a_wall_clock_that_is_set_back_or_is_slewed_stops_nothing() {
    let mut fixture = GrantorFixture::with_lease(sets());
    fixture.jump_wall_clock(-3_600_000);
    fixture.expect_granted(1, &[("cpa", 1)]);
    for request in 2..5 {
        fixture.jump_wall_clock(200); // less than the margin of 250 ms
        fixture.expect_granted(request, &[("cpa", 1)]);
        fixture.advance(fixture.timings().heartbeat_ms);
    }
}

#[test]
fn a_pause_is_noticed_even_if_no_engine_sends_a_request() {
    let mut fixture = GrantorFixture::with_lease(sets());
    fixture.is_connected = false;
    fixture.jump_wall_clock(60_000);
    fixture.advance(AFTER_HEARTBEAT_MS);
    let Now { steady, .. } = fixture.now();
    assert!(fixture.grantor.status().grant_until.unwrap() > steady, "the lease has not ended");
    let ticket = fixture.checkout(1, &[("cpa", 1)]);
    assert_eq!(fixture.expect_denial(ticket), plain_denial(DenialKind::CutOff));
}

#[test]
fn a_renewal_never_shortens_a_checkout() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let receipt = fixture.expect_granted(1, &[("cpa", 1)]);
    fixture.advance(5_000);
    let first_renewal = fixture.expect_renewed(&receipt);
    assert_eq!(first_renewal.starts_at, fixture.now().steady);
    // The grantor may handle a request whose time was read earlier than that of the request before
    // it.
    let earlier_now = Now { steady: fixture.now().steady - 2_000, ..fixture.now() };
    let ticket = fixture.next_ticket();
    fixture.grantor.handle_renew(
        earlier_now,
        ClientId::ANYONE,
        &receipt,
        0,
        &EngineUsage::default(),
        ticket,
    );
    fixture.run_effects();
    let Some(GrantorResponse::Renewed { lifetime, .. }) = fixture.answer(ticket) else {
        panic!("not renewed")
    };
    assert_eq!(lifetime.starts_at, first_renewal.starts_at);
}

#[test]
fn a_lifetime_is_rounded_down_for_the_engine_and_up_for_the_grantor() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let ticket = fixture.checkout(1, &[("cpa", 1)]);
    let Some(GrantorResponse::Granted { receipt, lifetime }) = fixture.answer(ticket).cloned()
    else {
        panic!("not granted");
    };
    let granted_at = fixture.now().steady;
    assert_eq!(lifetime.valid_for_ms(granted_at), 30_000);
    assert_eq!(lifetime.valid_for_ms(granted_at + 1_000), 28_990);
    assert_eq!(lifetime.valid_for_ms(granted_at + 29_703), 0);
    // The grantor's clock may be fast, so it holds the checkout for TTL(1+ρ): 30,300 ms.
    fixture.advance(30_299);
    assert_eq!(fixture.grantor.status().running, 1);
    fixture.advance(AFTER_EXPIRY_MS - 30_299);
    assert_eq!(fixture.grantor.status().running, 0, "expired");
    let ticket = fixture.renew(&receipt, 1);
    assert_eq!(fixture.expect_denial(ticket), plain_denial(DenialKind::ReceiptExpired));
}

#[test]
fn a_receipt_older_than_the_ttl_is_not_renewed() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let receipt = fixture.expect_granted(1, &[("cpa", 1)]);
    for (age_ms, is_renewed) in [(0, true), (30_000, true), (30_001, false)] {
        let ticket = fixture.renew(&receipt, age_ms);
        let renewed =
            matches!(fixture.answer(ticket), Some(GrantorResponse::Renewed { receipt: None, .. }));
        assert_eq!(renewed, is_renewed, "age {age_ms}");
    }
}

#[test]
fn after_a_new_epoch_running_calls_come_back_with_their_receipts() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let first_epoch = fixture.grantor.status().epoch.unwrap();
    let receipt = fixture.expect_granted(1, &[("cpa", 1)]);
    fixture.freeze(1);
    fixture.advance(AFTER_HEARTBEAT_MS);
    let status = fixture.grantor.status();
    let second_epoch = status.epoch.unwrap();
    assert!(second_epoch > first_epoch);
    assert_eq!((status.running, status.report.pools.len()), (0, 0));
    let ticket = fixture.renew(&receipt, 1);
    let Some(GrantorResponse::Renewed { receipt: Some(new_receipt), .. }) = fixture.answer(ticket)
    else {
        panic!("{:?}", fixture.answer(ticket));
    };
    let old_receipt = decode_receipt(&receipt);
    let new_receipt = decode_receipt(new_receipt);
    assert_eq!((new_receipt.checkout, new_receipt.epoch), (old_receipt.checkout, second_epoch));
    assert_eq!(new_receipt.lines[0].units, old_receipt.lines[0].units);
    assert_ne!(
        new_receipt.lines[0].allocation, old_receipt.lines[0].allocation,
        "units bound to the checkout"
    );
    assert_eq!(fixture.grantor.status().counters.reclaimed, 1);
}

#[test]
fn a_late_answer_of_an_older_epoch_is_ignored() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let first_epoch = fixture.grantor.status().epoch.unwrap();
    let old_view = fixture.replica.ledger.view(NodeId(1));
    fixture.freeze(1);
    fixture.advance(AFTER_HEARTBEAT_MS);
    let before = fixture.grantor.status();
    assert_ne!(before.epoch, Some(first_epoch));
    let ack =
        leasehold_messages::HeartbeatAck { live: true, is_renewed: true, view: old_view.clone() };
    fixture.grantor.on_heartbeat_response(fixture.now(), first_epoch, 1, Some(ack));
    fixture.grantor.on_view(fixture.now(), &old_view);
    fixture.grantor.on_operation_response(fixture.now(), first_epoch, 1, None);
    assert_eq!(fixture.grantor.status(), before);
}

#[test]
fn a_grantor_retries_its_lease_request_even_if_it_is_woken_often() {
    let mut fixture = GrantorFixture::without_lease(sets());
    fixture.is_connected = false;
    fixture.deliver_catalog();
    assert_eq!(fixture.unanswered, [PeerRequest::OpenLease { after: Epoch(0) }]);
    fixture.grantor.on_open_response(fixture.now(), None);
    for _ in 0..10 {
        fixture.advance_without_tick(20);
        fixture.grantor.on_tick(fixture.now());
    }
    fixture.run_effects();
    assert_eq!(fixture.unanswered.len(), 2, "retried within 200 ms");
}

/// A request for a lease ends the epoch that it replaces, so the grantor must grant nothing under
/// that epoch any longer. Regression: the ledger had opened an epoch, but the answer was late. The
/// grantor saw the epoch in its own replica, and asked to replace it. Then the late answer arrived,
/// and the grantor granted under an epoch that it had told the ledger to end.
#[test]
fn a_grantor_never_grants_under_an_epoch_that_it_has_asked_to_replace() {
    let mut fixture = GrantorFixture::without_lease(sets());
    fixture.is_connected = false;
    fixture.deliver_catalog();
    let first_epoch = open_next_lease(&mut fixture.replica.ledger, 1, 1);
    let view = fixture.replica.ledger.view(NodeId(1));
    fixture.grantor.on_view(fixture.now(), &view);
    fixture.advance(600);
    let request = fixture.unanswered.pop();
    assert_eq!(request, Some(PeerRequest::OpenLease { after: first_epoch }));

    fixture.is_connected = true;
    let response = OpenLeaseResponse { outcome: OpenLeaseOutcome::Opened(first_epoch), view };
    fixture.grantor.on_open_response(fixture.now(), Some(response));
    fixture.run_effects();
    assert_eq!(fixture.grantor.status().grant_until, None);
    fixture.deliver_to_allocator(&PeerRequest::OpenLease { after: first_epoch });
    assert!(fixture.grantor.status().epoch > Some(first_epoch));
    fixture.expect_granted(1, &[("cpa", 1)]);
}

#[test]
fn a_grantor_without_a_lease_asks_for_no_wake_up_in_the_past() {
    let mut fixture = GrantorFixture::with_lease(sets());
    fixture.is_connected = false;
    let ticket = fixture.submit(with_wait(20_000, checkout_item(1, &[("cpa", 5)])));
    fixture.freeze(1);
    let view = fixture.replica.ledger.view(NodeId(1));
    fixture.grantor.on_view(fixture.now(), &view);
    fixture.run_effects();
    for _ in 0..50 {
        fixture.advance_without_tick(20);
        fixture.grantor.on_tick(fixture.now());
        fixture.run_effects();
        assert!(fixture.grantor.next_wake() > fixture.now().steady, "no busy loop");
    }
    assert_eq!(fixture.answer(ticket), None, "the request still waits");
}

#[test]
fn a_draining_grantor_denies_waiting_requests_and_still_renews_running_calls() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let receipt = fixture.expect_granted(1, &[("cpa", 5)]);
    let waiting = fixture.submit(with_wait(20_000, checkout_item(2, &[("cpa", 1)])));
    assert_eq!(fixture.answer(waiting), None);
    fixture.grantor.drain(fixture.now());
    fixture.run_effects();
    assert_eq!(fixture.expect_denial(waiting), plain_denial(DenialKind::Draining));
    fixture.expect_renewed(&receipt);
    fixture.checkin(&receipt);
    let ticket = fixture.checkout(3, &[("cpa", 1)]);
    assert_eq!(fixture.expect_denial(ticket), plain_denial(DenialKind::Draining));
}

#[test]
fn a_checkout_that_leaves_ends_here_when_the_ledger_has_moved_it() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let receipt = fixture.expect_granted(1, &[("cpa", 2)]);
    fixture.draw_at(2, SECOND_POOL, 1);
    let ticket = fixture.hand_over(&receipt, 2);
    assert_eq!(fixture.answer(ticket), Some(&GrantorResponse::HandOver(HandOverOutcome::Moved)));
    let status = fixture.grantor.status();
    assert_eq!((status.running, status.counters.handed_over), (0, 1));
}

#[test]
fn a_checkout_that_was_checked_in_has_ended_for_other_nodes_too() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let receipt = fixture.expect_granted(1, &[("cpa", 2)]);
    fixture.draw_at(2, SECOND_POOL, 1);
    fixture.checkin(&receipt);
    let ticket = fixture.hand_over(&receipt, 2);
    assert_eq!(fixture.answer(ticket), Some(&GrantorResponse::HandOver(HandOverOutcome::Ended)));
}

#[test]
fn a_checkout_stays_here_if_the_other_node_has_no_lease() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let receipt = fixture.expect_granted(1, &[("cpa", 2)]);
    let ticket = fixture.hand_over(&receipt, 3); // node 3 has no lease
    assert_eq!(fixture.answer(ticket), Some(&GrantorResponse::HandOver(HandOverOutcome::NotNow)));
    fixture.expect_renewed(&receipt);
    assert_eq!(fixture.grantor.status().running, 1);
}

#[test]
fn a_checkout_at_a_live_node_gets_substitute_units_if_the_hand_over_fails() {
    for outcome in [Some(HandOverOutcome::NotNow), None] {
        let mut fixture = GrantorFixture::with_lease(sets());
        let allocation = fixture.draw_at(2, FIRST_POOL, 2);
        let epoch = newest_epoch(&fixture.replica.ledger, 2);
        let line = ReceiptLine { pool: FIRST_POOL, allocation, units: Units::from(2) };
        let receipt = make_receipt(2, epoch, 1, &[line]);
        let ticket = fixture.renew(&receipt, 10_000);
        let checkout = decode_receipt(&receipt).checkout;
        let request = PeerRequest::HandOver { from: NodeId(2), checkout, receipt };
        assert_eq!(fixture.unanswered, [request]);
        fixture.answer_hand_over(checkout, outcome);
        let Some(GrantorResponse::Renewed { receipt: Some(new_receipt), lifetime }) =
            fixture.answer(ticket)
        else {
            panic!("{:?}", fixture.answer(ticket));
        };
        let new_receipt = decode_receipt(new_receipt);
        assert_eq!((new_receipt.checkout, new_receipt.node), (checkout, NodeId(1)));
        assert_eq!(lifetime.starts_at, fixture.now().steady);
        assert_eq!(fixture.grantor.status().counters.substituted, 1);
    }
}

#[test]
fn a_checkout_that_has_ended_at_its_node_is_expired() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let allocation = fixture.draw_at(2, FIRST_POOL, 2);
    let epoch = newest_epoch(&fixture.replica.ledger, 2);
    let line = ReceiptLine { pool: FIRST_POOL, allocation, units: Units::from(2) };
    let receipt = make_receipt(2, epoch, 1, &[line]);
    let ticket = fixture.renew(&receipt, 1);
    fixture.answer_hand_over(decode_receipt(&receipt).checkout, Some(HandOverOutcome::Ended));
    assert_eq!(fixture.expect_denial(ticket), plain_denial(DenialKind::ReceiptExpired));
}

#[test]
fn a_renewal_is_denied_after_a_second_if_the_other_node_does_not_answer() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let allocation = fixture.draw_at(2, FIRST_POOL, 2);
    let epoch = newest_epoch(&fixture.replica.ledger, 2);
    let line = ReceiptLine { pool: FIRST_POOL, allocation, units: Units::from(2) };
    let ticket = fixture.renew(&make_receipt(2, epoch, 1, &[line]), 1);
    let requested_at = fixture.now().steady;
    fixture.advance(999);
    assert_eq!(fixture.answer(ticket), None);
    fixture.advance(1);
    assert_eq!(fixture.expect_denial(ticket), plain_denial(DenialKind::NotReady));
    assert_eq!(fixture.now().steady, requested_at + 1_000);
    assert_eq!(fixture.grantor.status().moves, 0);
}

#[test]
fn a_check_in_during_a_checkout_move_ends_the_checkout_when_it_arrives() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let receipt = fixture.expect_granted(1, &[("cpa", 2)]);
    fixture.freeze(1);
    fixture.advance(AFTER_HEARTBEAT_MS);
    fixture.is_connected = false;
    let renewal = fixture.renew(&receipt, 1);
    let operation = fixture.unanswered_operation();
    let checkin = fixture.checkin(&receipt);
    assert_eq!(fixture.answer(checkin), None);
    fixture.is_connected = true;
    fixture.deliver_operation(&operation);
    assert_eq!(fixture.expect_denial(renewal), plain_denial(DenialKind::ReceiptExpired));
    assert_eq!(fixture.answer(checkin), Some(&GrantorResponse::Accepted));
    fixture.advance(AFTER_HEARTBEAT_MS);
    assert_eq!(fixture.grantor.status().running, 0);
    let total = fixture.replica.ledger.all_pool_totals()[&FIRST_POOL];
    assert_eq!(total.live, Units::ZERO, "the units are back in the ledger: {total:?}");
}

#[test]
fn a_grantor_whose_ledger_has_diverged_grants_nothing_and_hands_running_calls_over() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let receipt = fixture.expect_granted(1, &[("cpa", 2)]);
    fixture.draw_at(2, FIRST_POOL, 1);
    let waiting = fixture.submit(with_wait(5_000, checkout_item(2, &[("cpa", 5)])));
    fixture.grantor.on_ledger_compared(fixture.now(), true); // the ledger differs
    fixture.run_effects();
    assert_eq!(fixture.expect_denial(waiting).reason, DenialKind::NotReady);
    let new_checkout = fixture.checkout(3, &[("cpa", 1)]);
    let renewal = fixture.renew(&receipt, 1);
    assert_eq!(fixture.expect_denial(new_checkout), plain_denial(DenialKind::NotReady));
    assert_eq!(fixture.expect_denial(renewal), plain_denial(DenialKind::NotReady));
    assert!(fixture.grantor.status().is_diverged && !fixture.grantor.would_grant(fixture.now()));
    let hand_over = fixture.hand_over(&receipt, 2);
    assert_eq!(fixture.answer(hand_over), Some(&GrantorResponse::HandOver(HandOverOutcome::Moved)));
    fixture.advance(3_000);
    let allocations = fixture.replica.ledger.view(NodeId(1)).allocations;
    assert!(
        allocations.iter().all(|allocation| allocation.units.is_zero()),
        "all free units go back: {allocations:?}"
    );
    let later_checkout = fixture.checkout(4, &[("cpa", 1)]);
    assert_eq!(
        fixture.expect_denial(later_checkout),
        plain_denial(DenialKind::NotReady),
        "the ledger still differs"
    );
}

/// A grantor grants again when its ledger agrees with the others again. Regression: all nodes of a
/// cluster were started with the option to skip a log entry. Heartbeats from before that were still
/// in the log, and seemed to show each node that its ledger differs from the others. So no node
/// granted anything again.
#[test]
fn a_grantor_whose_ledger_agrees_again_grants_again() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let receipt = fixture.expect_granted(1, &[("cpa", 2)]);
    fixture.grantor.on_ledger_compared(fixture.now(), true); // the ledger differs
    fixture.grantor.on_ledger_compared(fixture.now(), false);
    fixture.expect_renewed(&receipt);
    fixture.expect_granted(2, &[("cpa", 1)]);
}

/// A grantor whose clock stood still can't tell how much of a checkout's lifetime is left.
/// Regression: a machine was paused right after a grant, and its steady clock stood still. The
/// node's lease was over when the engine retried its request. The answer promised a whole lifetime
/// again, which is longer than the units stay frozen.
#[test]
fn a_grantor_whose_clock_stood_still_does_not_repeat_an_earlier_grant() {
    let mut fixture = GrantorFixture::with_lease(sets());
    fixture.expect_granted(1, &[("cpa", 1)]);
    fixture.is_connected = false;
    fixture.jump_wall_clock(7_000); // the machine was paused for 7 s
    let retry = fixture.checkout(1, &[("cpa", 1)]);
    assert_eq!(fixture.expect_denial(retry), plain_denial(DenialKind::CutOff));
}

#[test]
fn a_retried_check_in_is_counted_once() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let receipt = fixture.expect_granted(1, &[("cpa", 1)]);
    for _ in 0..3 {
        fixture.checkin(&receipt);
    }
    assert_eq!(fixture.grantor.status().counters.checked_in, 1);
    assert_eq!(fixture.grantor.status().report.pool_use(FIRST_POOL).in_use, 0);
}

/// A new grantor must run its timers at once, even if its clock starts at 0.
#[test]
fn a_new_grantor_is_due_for_a_tick_at_once() {
    let mut fixture = GrantorFixture::without_lease(sets());
    assert!(fixture.grantor.next_wake() <= Moment(0));
    fixture.grantor.on_tick(fixture.now());
    assert!(fixture.grantor.next_wake() > fixture.now().steady);
}

fn sets() -> Vec<leasehold_types::entitlement::LicenseSet> {
    vec![production_set("all", &[("cpa", 5), ("asr.tier1", 5)])]
}
