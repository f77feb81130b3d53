//! The lease of a grantor, and the lifetimes of the checkouts that it grants.

use super::harness::*;
use crate::grantor::message::{
    DenialKind, EngineUsage, GrantorResponse, HandOverOutcome, OpenLeaseOutcome, OpenLeaseResponse,
    PeerRequest,
};
use crate::id::{ClientId, Epoch, NodeId};
use crate::ledger::tests::fixture::*;
use crate::receipt::ReceiptLine;
use crate::time::{Moment, Now};
use crate::units::Units;

#[test]
fn a_grantor_lends_until_its_lease_runs_out_and_not_a_moment_longer() {
    let mut bench = GrantorFixture::with_lease(sets());
    let receipt = bench.expect_granted(1, &[("cpa", 1)]);
    bench.is_connected = false;
    let until = bench.grantor.status().grant_until.unwrap();
    bench.advance_without_tick(until.since(bench.now().steady) - 1);
    bench.expect_renewed(&receipt);
    bench.expect_granted(2, &[("cpa", 1)]);
    bench.advance_without_tick(1);
    let (checkout, renewal) = (bench.checkout(3, &[("cpa", 1)]), bench.renew(&receipt, 1));
    assert_eq!(bench.expect_denial(checkout), plain_denial(DenialKind::CutOff));
    assert_eq!(bench.expect_denial(renewal), plain_denial(DenialKind::CutOff));
}

#[test]
fn a_lease_counts_from_the_sending_of_its_heartbeat() {
    let mut bench = GrantorFixture::without_lease(sets());
    bench.deliver_catalog();
    let sent = bench.now().steady;
    bench.advance(20);
    let until = bench.grantor.status().grant_until.unwrap();
    assert_eq!(until, sent + bench.timings().grant_window_ms());
}

/// A hand-over sends an early heartbeat, but not while another heartbeat is unanswered. Regression:
/// each hand-over sent another heartbeat, although the leader had not answered the one before. A
/// thousand calls that moved caused some hundred heartbeats.
#[test]
fn hand_overs_send_no_heartbeat_while_one_is_unanswered() {
    let mut bench = GrantorFixture::with_lease(sets());
    let allocation = bench.draw_at(2, FIRST_POOL, 5);
    let epoch = newest_epoch(&bench.replica.ledger, 2);
    let line = ReceiptLine { pool: FIRST_POOL, allocation, units: Units::ONE };
    let receipts = [1, 2, 3, 4, 5].map(|counter| make_receipt(2, epoch, counter, &[line]));
    for receipt in &receipts {
        bench.renew(receipt, 1);
    }
    bench.is_connected = false;
    bench.unanswered.clear();
    for receipt in &receipts {
        bench.answer_hand_over(decode_receipt(receipt).checkout, Some(HandOverOutcome::Moved));
        bench.advance(30);
    }
    let heartbeats =
        bench.unanswered.iter().filter(|it| matches!(it, PeerRequest::Heartbeat { .. })).count();
    assert!(
        (1..=2).contains(&heartbeats),
        "{heartbeats} heartbeats, expected 1, or 2 with a regular one"
    );
}

#[test]
fn a_repeated_request_is_answered_the_same_after_the_lease_ran_out() {
    let mut bench = GrantorFixture::with_lease(sets());
    let receipt = bench.expect_granted(1, &[("cpa", 1)]);
    bench.is_connected = false;
    bench.advance(AFTER_LEASE_MS);
    assert_eq!(bench.expect_granted(1, &[("cpa", 1)]), receipt);
}

#[test]
fn a_wall_clock_that_jumps_stops_lending_until_a_later_heartbeat_is_acknowledged() {
    let mut bench = GrantorFixture::with_lease(sets());
    let receipt = bench.expect_granted(1, &[("cpa", 1)]);
    bench.jump_wall_clock(300); // more than the margin of 250 ms
    let denied = [bench.checkout(2, &[("cpa", 1)]), bench.renew(&receipt, 1)];
    for ticket in denied {
        assert_eq!(bench.expect_denial(ticket), plain_denial(DenialKind::CutOff));
    }
    bench.advance(1_000);
    bench.expect_granted(3, &[("cpa", 1)]);
    bench.expect_renewed(&receipt);
}

#[test]
fn a_wall_clock_that_is_set_back_or_is_slewed_stops_nothing() {
    let mut bench = GrantorFixture::with_lease(sets());
    bench.jump_wall_clock(-3_600_000);
    bench.expect_granted(1, &[("cpa", 1)]);
    for request in 2..5 {
        bench.jump_wall_clock(200); // less than the margin of 250 ms
        bench.expect_granted(request, &[("cpa", 1)]);
        bench.advance(bench.timings().heartbeat_ms);
    }
}

#[test]
fn a_pause_is_noticed_even_if_no_engine_sends_a_request() {
    let mut bench = GrantorFixture::with_lease(sets());
    bench.is_connected = false;
    bench.jump_wall_clock(60_000);
    bench.advance(AFTER_HEARTBEAT_MS);
    let Now { steady, .. } = bench.now();
    assert!(bench.grantor.status().grant_until.unwrap() > steady, "the lease has not ended");
    let ticket = bench.checkout(1, &[("cpa", 1)]);
    assert_eq!(bench.expect_denial(ticket), plain_denial(DenialKind::CutOff));
}

#[test]
fn a_renewal_never_shortens_a_checkout() {
    let mut bench = GrantorFixture::with_lease(sets());
    let receipt = bench.expect_granted(1, &[("cpa", 1)]);
    bench.advance(5_000);
    let later = bench.expect_renewed(&receipt);
    assert_eq!(later.starts_at, bench.now().steady);
    // The grantor may handle a request whose time was read earlier than that of the request before it.
    let early = Now { steady: bench.now().steady - 2_000, ..bench.now() };
    let ticket = bench.next_ticket();
    bench.grantor.handle_renew(
        early,
        ClientId::ANYONE,
        &receipt,
        0,
        &EngineUsage::default(),
        ticket,
    );
    bench.run_effects();
    let Some(GrantorResponse::Renewed { lifetime: life, .. }) = bench.answer(ticket) else {
        panic!("not renewed")
    };
    assert_eq!(life.starts_at, later.starts_at);
}

#[test]
fn a_lifetime_is_rounded_down_for_the_engine_and_up_for_the_grantor() {
    let mut bench = GrantorFixture::with_lease(sets());
    let ticket = bench.checkout(1, &[("cpa", 1)]);
    let Some(GrantorResponse::Granted { receipt, lifetime: life }) = bench.answer(ticket).cloned()
    else {
        panic!("not granted");
    };
    let from = bench.now().steady;
    assert_eq!(life.valid_for_ms(from), 30_000);
    assert_eq!(life.valid_for_ms(from + 1_000), 28_990);
    assert_eq!(life.valid_for_ms(from + 29_703), 0);
    // The grantor's clock may be fast, so it holds the checkout for TTL(1+ρ): 30,300 ms.
    bench.advance(30_299);
    assert_eq!(bench.grantor.status().running, 1);
    bench.advance(AFTER_EXPIRY_MS - 30_299);
    assert_eq!(bench.grantor.status().running, 0, "expired");
    let ticket = bench.renew(&receipt, 1);
    assert_eq!(bench.expect_denial(ticket), plain_denial(DenialKind::ReceiptExpired));
}

#[test]
fn a_receipt_older_than_the_ttl_is_not_renewed() {
    let mut bench = GrantorFixture::with_lease(sets());
    let receipt = bench.expect_granted(1, &[("cpa", 1)]);
    for (age_ms, is_renewed) in [(0, true), (30_000, true), (30_001, false)] {
        let ticket = bench.renew(&receipt, age_ms);
        let renewed =
            matches!(bench.answer(ticket), Some(GrantorResponse::Renewed { receipt: None, .. }));
        assert_eq!(renewed, is_renewed, "age {age_ms}");
    }
}

#[test]
fn after_a_new_epoch_running_calls_come_back_with_their_receipts() {
    let mut bench = GrantorFixture::with_lease(sets());
    let first = bench.grantor.status().epoch.unwrap();
    let receipt = bench.expect_granted(1, &[("cpa", 1)]);
    bench.freeze(1);
    bench.advance(AFTER_HEARTBEAT_MS);
    let status = bench.grantor.status();
    let second = status.epoch.unwrap();
    assert!(second > first);
    assert_eq!((status.running, status.report.pools.iter().count()), (0, 0));
    let ticket = bench.renew(&receipt, 1);
    let Some(GrantorResponse::Renewed { receipt: Some(newer), .. }) = bench.answer(ticket) else {
        panic!("{:?}", bench.answer(ticket));
    };
    let (old, newer) = (decode_receipt(&receipt), decode_receipt(newer));
    assert_eq!((newer.checkout, newer.epoch), (old.checkout, second));
    assert_eq!(newer.lines[0].units, old.lines[0].units);
    assert_ne!(newer.lines[0].allocation, old.lines[0].allocation, "units bound to the checkout");
    assert_eq!(bench.grantor.status().counters.reclaimed, 1);
}

#[test]
fn a_late_answer_of_an_older_epoch_is_ignored() {
    let mut bench = GrantorFixture::with_lease(sets());
    let first = bench.grantor.status().epoch.unwrap();
    let old_view = bench.replica.ledger.view(NodeId(1));
    bench.freeze(1);
    bench.advance(AFTER_HEARTBEAT_MS);
    let before = bench.grantor.status();
    assert_ne!(before.epoch, Some(first));
    let answer = crate::grantor::message::HeartbeatAck {
        live: true,
        is_renewed: true,
        view: old_view.clone(),
    };
    bench.grantor.on_heartbeat_response(bench.now(), first, 1, Some(answer));
    bench.grantor.on_view(bench.now(), &old_view);
    bench.grantor.on_operation_response(bench.now(), first, 1, None);
    assert_eq!(bench.grantor.status(), before);
}

#[test]
fn a_grantor_asks_again_for_a_lease_even_if_it_is_woken_often() {
    let mut bench = GrantorFixture::without_lease(sets());
    bench.is_connected = false;
    bench.deliver_catalog();
    assert_eq!(bench.unanswered, [PeerRequest::OpenLease { after: Epoch(0) }]);
    bench.grantor.on_open_response(bench.now(), None);
    for _ in 0..10 {
        bench.advance_without_tick(20);
        bench.grantor.on_tick(bench.now());
    }
    bench.run_effects();
    assert_eq!(bench.unanswered.len(), 2, "asked again within 200 ms");
}

/// A request for a lease ends the epoch that it replaces, so the grantor must grant nothing under that
/// epoch any longer. Regression: the ledger had opened an epoch, but the answer was late. The grantor
/// saw the epoch in its own replica, and asked to replace it. Then the late answer arrived, and the
/// grantor granted under an epoch that it had told the ledger to end.
#[test]
fn a_grantor_never_lends_under_an_epoch_that_it_has_asked_to_replace() {
    let mut bench = GrantorFixture::without_lease(sets());
    bench.is_connected = false;
    bench.deliver_catalog();
    let first = open_next_lease(&mut bench.replica.ledger, 1, 1);
    let view = bench.replica.ledger.view(NodeId(1));
    bench.grantor.on_view(bench.now(), &view);
    bench.advance(600);
    let asked = bench.unanswered.pop();
    assert_eq!(asked, Some(PeerRequest::OpenLease { after: first }));

    bench.is_connected = true;
    let answer = OpenLeaseResponse { outcome: OpenLeaseOutcome::Opened(first), view };
    bench.grantor.on_open_response(bench.now(), Some(answer));
    bench.run_effects();
    assert_eq!(bench.grantor.status().grant_until, None);
    bench.deliver_to_allocator(&PeerRequest::OpenLease { after: first });
    assert!(bench.grantor.status().epoch > Some(first));
    bench.expect_granted(1, &[("cpa", 1)]);
}

#[test]
fn a_grantor_without_a_lease_asks_for_no_wake_up_in_the_past() {
    let mut bench = GrantorFixture::with_lease(sets());
    bench.is_connected = false;
    let ticket = bench.submit(with_wait(20_000, checkout_item(1, &[("cpa", 5)])));
    bench.freeze(1);
    let view = bench.replica.ledger.view(NodeId(1));
    bench.grantor.on_view(bench.now(), &view);
    bench.run_effects();
    for _ in 0..50 {
        bench.advance_without_tick(20);
        bench.grantor.on_tick(bench.now());
        bench.run_effects();
        assert!(bench.grantor.next_wake() > bench.now().steady, "no busy loop");
    }
    assert_eq!(bench.answer(ticket), None, "the request still waits");
}

#[test]
fn a_draining_grantor_denies_waiting_requests_and_still_renews_running_calls() {
    let mut bench = GrantorFixture::with_lease(sets());
    let receipt = bench.expect_granted(1, &[("cpa", 5)]);
    let waiting = bench.submit(with_wait(20_000, checkout_item(2, &[("cpa", 1)])));
    assert_eq!(bench.answer(waiting), None);
    bench.grantor.drain(bench.now());
    bench.run_effects();
    assert_eq!(bench.expect_denial(waiting), plain_denial(DenialKind::Draining));
    bench.expect_renewed(&receipt);
    bench.checkin(&receipt);
    let ticket = bench.checkout(3, &[("cpa", 1)]);
    assert_eq!(bench.expect_denial(ticket), plain_denial(DenialKind::Draining));
}

#[test]
fn a_checkout_that_leaves_ends_here_when_the_ledger_has_moved_it() {
    let mut bench = GrantorFixture::with_lease(sets());
    let receipt = bench.expect_granted(1, &[("cpa", 2)]);
    bench.draw_at(2, SECOND_POOL, 1);
    let ticket = bench.hand_over(&receipt, 2);
    assert_eq!(bench.answer(ticket), Some(&GrantorResponse::HandOver(HandOverOutcome::Moved)));
    let status = bench.grantor.status();
    assert_eq!((status.running, status.counters.handed_over), (0, 1));
}

#[test]
fn a_checkout_that_was_checked_in_has_ended_for_other_nodes_too() {
    let mut bench = GrantorFixture::with_lease(sets());
    let receipt = bench.expect_granted(1, &[("cpa", 2)]);
    bench.draw_at(2, SECOND_POOL, 1);
    bench.checkin(&receipt);
    let ticket = bench.hand_over(&receipt, 2);
    assert_eq!(bench.answer(ticket), Some(&GrantorResponse::HandOver(HandOverOutcome::Ended)));
}

#[test]
fn a_checkout_stays_here_if_the_other_node_has_no_lease() {
    let mut bench = GrantorFixture::with_lease(sets());
    let receipt = bench.expect_granted(1, &[("cpa", 2)]);
    let ticket = bench.hand_over(&receipt, 3); // node 3 has no lease
    assert_eq!(bench.answer(ticket), Some(&GrantorResponse::HandOver(HandOverOutcome::NotNow)));
    bench.expect_renewed(&receipt);
    assert_eq!(bench.grantor.status().running, 1);
}

#[test]
fn a_checkout_at_a_live_node_is_requested_and_then_covered() {
    for answer in [Some(HandOverOutcome::NotNow), None] {
        let mut bench = GrantorFixture::with_lease(sets());
        let allocation = bench.draw_at(2, FIRST_POOL, 2);
        let epoch = newest_epoch(&bench.replica.ledger, 2);
        let line = ReceiptLine { pool: FIRST_POOL, allocation, units: Units::from(2) };
        let receipt = make_receipt(2, epoch, 1, &[line]);
        let ticket = bench.renew(&receipt, 10_000);
        let checkout = decode_receipt(&receipt).checkout;
        let asked = PeerRequest::HandOver { from: NodeId(2), checkout, receipt };
        assert_eq!(bench.unanswered, [asked]);
        bench.answer_hand_over(checkout, answer);
        let Some(GrantorResponse::Renewed { receipt: Some(newer), lifetime: life }) =
            bench.answer(ticket)
        else {
            panic!("{:?}", bench.answer(ticket));
        };
        let newer = decode_receipt(newer);
        assert_eq!((newer.checkout, newer.node), (checkout, NodeId(1)));
        assert_eq!(life.starts_at, bench.now().steady);
        assert_eq!(bench.grantor.status().counters.substituted, 1);
    }
}

#[test]
fn a_checkout_that_has_ended_at_its_node_is_expired() {
    let mut bench = GrantorFixture::with_lease(sets());
    let allocation = bench.draw_at(2, FIRST_POOL, 2);
    let epoch = newest_epoch(&bench.replica.ledger, 2);
    let line = ReceiptLine { pool: FIRST_POOL, allocation, units: Units::from(2) };
    let receipt = make_receipt(2, epoch, 1, &[line]);
    let ticket = bench.renew(&receipt, 1);
    bench.answer_hand_over(decode_receipt(&receipt).checkout, Some(HandOverOutcome::Ended));
    assert_eq!(bench.expect_denial(ticket), plain_denial(DenialKind::ReceiptExpired));
}

#[test]
fn a_renewal_is_denied_after_a_second_if_the_other_node_does_not_answer() {
    let mut bench = GrantorFixture::with_lease(sets());
    let allocation = bench.draw_at(2, FIRST_POOL, 2);
    let epoch = newest_epoch(&bench.replica.ledger, 2);
    let line = ReceiptLine { pool: FIRST_POOL, allocation, units: Units::from(2) };
    let ticket = bench.renew(&make_receipt(2, epoch, 1, &[line]), 1);
    let asked_at = bench.now().steady;
    bench.advance(999);
    assert_eq!(bench.answer(ticket), None);
    bench.advance(1);
    assert_eq!(bench.expect_denial(ticket), plain_denial(DenialKind::NotReady));
    assert_eq!(bench.now().steady, asked_at + 1_000);
    assert_eq!(bench.grantor.status().moves, 0);
}

#[test]
fn a_check_in_during_a_claim_ends_the_checkout_when_it_arrives() {
    let mut bench = GrantorFixture::with_lease(sets());
    let receipt = bench.expect_granted(1, &[("cpa", 2)]);
    bench.freeze(1);
    bench.advance(AFTER_HEARTBEAT_MS);
    bench.is_connected = false;
    let renewal = bench.renew(&receipt, 1);
    let asked = bench.unanswered_operation();
    let checkin = bench.checkin(&receipt);
    assert_eq!(bench.answer(checkin), None);
    bench.is_connected = true;
    bench.deliver_operation(&asked);
    assert_eq!(bench.expect_denial(renewal), plain_denial(DenialKind::ReceiptExpired));
    assert_eq!(bench.answer(checkin), Some(&GrantorResponse::Accepted));
    bench.advance(AFTER_HEARTBEAT_MS);
    assert_eq!(bench.grantor.status().running, 0);
    let total = bench.replica.ledger.all_pool_totals()[&FIRST_POOL];
    assert_eq!(total.live, Units::ZERO, "the units are back in the ledger: {total:?}");
}

#[test]
fn a_grantor_whose_ledger_differs_lends_nothing_and_hands_running_calls_over() {
    let mut bench = GrantorFixture::with_lease(sets());
    let receipt = bench.expect_granted(1, &[("cpa", 2)]);
    bench.draw_at(2, FIRST_POOL, 1);
    let waits = bench.submit(with_wait(5_000, checkout_item(2, &[("cpa", 5)])));
    bench.grantor.on_ledger_compared(bench.now(), true); // the ledger differs
    bench.run_effects();
    assert_eq!(bench.expect_denial(waits).reason, DenialKind::NotReady);
    let (new, renewal) = (bench.checkout(3, &[("cpa", 1)]), bench.renew(&receipt, 1));
    assert_eq!(bench.expect_denial(new), plain_denial(DenialKind::NotReady));
    assert_eq!(bench.expect_denial(renewal), plain_denial(DenialKind::NotReady));
    assert!(bench.grantor.status().is_diverged && !bench.grantor.would_grant(bench.now()));
    let asked = bench.hand_over(&receipt, 2);
    assert_eq!(bench.answer(asked), Some(&GrantorResponse::HandOver(HandOverOutcome::Moved)));
    bench.advance(3_000);
    let held = bench.replica.ledger.view(NodeId(1)).allocations;
    assert!(held.iter().all(|it| it.units.is_zero()), "all free units go back: {held:?}");
    let later = bench.checkout(4, &[("cpa", 1)]);
    assert_eq!(
        bench.expect_denial(later),
        plain_denial(DenialKind::NotReady),
        "the ledger still differs"
    );
}

/// A grantor grants again when its ledger agrees with the others again. Regression: all nodes of a
/// cluster were started with the order to skip a log entry. Heartbeats from before that were still
/// in the log, and seemed to show each node that its ledger differs from the others. So no node
/// granted anything again.
#[test]
fn a_grantor_whose_ledger_agrees_again_lends_again() {
    let mut bench = GrantorFixture::with_lease(sets());
    let receipt = bench.expect_granted(1, &[("cpa", 2)]);
    bench.grantor.on_ledger_compared(bench.now(), true); // the ledger differs
    bench.grantor.on_ledger_compared(bench.now(), false);
    bench.expect_renewed(&receipt);
    bench.expect_granted(2, &[("cpa", 1)]);
}

/// A grantor whose clock stood still can't tell how much of a checkout's lifetime is left. Regression:
/// a machine was paused right after a grant, and its steady clock stood still. The node's lease was
/// over when the engine repeated its request. The answer promised a whole lifetime again, which is
/// longer than the units stay frozen.
#[test]
fn a_grantor_whose_clock_stood_still_does_not_repeat_an_earlier_grant() {
    let mut bench = GrantorFixture::with_lease(sets());
    bench.expect_granted(1, &[("cpa", 1)]);
    bench.is_connected = false;
    bench.jump_wall_clock(7_000); // the machine was paused for 7 s
    let repeated = bench.checkout(1, &[("cpa", 1)]);
    assert_eq!(bench.expect_denial(repeated), plain_denial(DenialKind::CutOff));
}

#[test]
fn a_repeated_check_in_is_counted_once() {
    let mut bench = GrantorFixture::with_lease(sets());
    let receipt = bench.expect_granted(1, &[("cpa", 1)]);
    for _ in 0..3 {
        bench.checkin(&receipt);
    }
    assert_eq!(bench.grantor.status().counters.checked_in, 1);
    assert_eq!(bench.grantor.status().report.pools.get_or_default(FIRST_POOL).in_use, 0);
}

/// A new grantor must run its timers at once, even if its clock starts at 0.
#[test]
fn a_new_grantor_is_due_for_a_tick_at_once() {
    let mut bench = GrantorFixture::without_lease(sets());
    assert!(bench.grantor.next_wake() <= Moment(0));
    bench.grantor.on_tick(bench.now());
    assert!(bench.grantor.next_wake() > bench.now().steady);
}

fn sets() -> Vec<crate::entitlement::LicenseSet> {
    vec![production_set("all", &[("cpa", 5), ("asr.tier1", 5)])]
}
