//! The lease of a desk, and the lifetimes of the checkouts that it grants.

use super::bench::*;
use crate::desk::message::{Answer, HandOver, OpenAnswer, Opening, Question, Reason, Usage};
use crate::id::{ClientId, Epoch, NodeId};
use crate::ledger::tests::fixture::*;
use crate::receipt::ReceiptLine;
use crate::time::{Moment, Now};
use crate::units::Units;

#[test]
fn a_desk_lends_until_its_lease_runs_out_and_not_a_moment_longer() {
    let mut bench = Bench::open(sets());
    let receipt = bench.granted(1, &[("cpa", 1)]);
    bench.is_connected = false;
    let until = bench.desk.status().lend_until.unwrap();
    bench.jump(until.since(bench.now().steady) - 1);
    bench.renewed(&receipt);
    bench.granted(2, &[("cpa", 1)]);
    bench.jump(1);
    let (checkout, renewal) = (bench.checkout(3, &[("cpa", 1)]), bench.renew(&receipt, 1));
    assert_eq!(bench.denial(checkout), plain(Reason::CutOff));
    assert_eq!(bench.denial(renewal), plain(Reason::CutOff));
}

#[test]
fn a_lease_counts_from_the_sending_of_its_beat() {
    let mut bench = Bench::unopened(sets());
    bench.give_catalog();
    let sent = bench.now().steady;
    bench.pass(20);
    let until = bench.desk.status().lend_until.unwrap();
    assert_eq!(until, sent + bench.timings().lend_for_ms());
}

/// A hand-over sends an early heartbeat, but not while another heartbeat is unanswered. Regression:
/// each hand-over sent another heartbeat, although the leader had not answered the one before. A
/// thousand calls that moved caused some hundred heartbeats.
#[test]
fn hand_overs_send_no_heartbeat_while_one_is_unanswered() {
    let mut bench = Bench::open(sets());
    let allotment = bench.draw_at(2, FIRST, 5);
    let epoch = newest_epoch(&bench.replica.ledger, 2);
    let line = ReceiptLine { pool: FIRST, allotment, units: Units::ONE };
    let receipts = [1, 2, 3, 4, 5].map(|counter| receipt_of(2, epoch, counter, &[line]));
    for receipt in &receipts {
        bench.renew(receipt, 1);
    }
    bench.is_connected = false;
    bench.unanswered.clear();
    for receipt in &receipts {
        bench.answer_hand_over(read(receipt).checkout, Some(HandOver::Coming));
        bench.pass(30);
    }
    let beats = bench.unanswered.iter().filter(|it| matches!(it, Question::Beat { .. })).count();
    assert!((1..=2).contains(&beats), "{beats} heartbeats, expected 1, or 2 with a regular one");
}

#[test]
fn a_repeated_request_is_answered_the_same_after_the_lease_ran_out() {
    let mut bench = Bench::open(sets());
    let receipt = bench.granted(1, &[("cpa", 1)]);
    bench.is_connected = false;
    bench.pass(AFTER_LEASE_MS);
    assert_eq!(bench.granted(1, &[("cpa", 1)]), receipt);
}

#[test]
fn a_wall_clock_that_jumps_stops_lending_until_a_later_beat_is_acknowledged() {
    let mut bench = Bench::open(sets());
    let receipt = bench.granted(1, &[("cpa", 1)]);
    bench.jump_wall(300); // more than the margin of 250 ms
    let denied = [bench.checkout(2, &[("cpa", 1)]), bench.renew(&receipt, 1)];
    for ticket in denied {
        assert_eq!(bench.denial(ticket), plain(Reason::CutOff));
    }
    bench.pass(1_000);
    bench.granted(3, &[("cpa", 1)]);
    bench.renewed(&receipt);
}

#[test]
fn a_wall_clock_that_is_set_back_or_is_slewed_stops_nothing() {
    let mut bench = Bench::open(sets());
    bench.jump_wall(-3_600_000);
    bench.granted(1, &[("cpa", 1)]);
    for request in 2..5 {
        bench.jump_wall(200); // less than the margin of 250 ms
        bench.granted(request, &[("cpa", 1)]);
        bench.pass(bench.timings().heartbeat_ms);
    }
}

#[test]
fn a_pause_is_noticed_even_if_no_engine_sends_a_request() {
    let mut bench = Bench::open(sets());
    bench.is_connected = false;
    bench.jump_wall(60_000);
    bench.pass(AFTER_HEARTBEAT_MS);
    let Now { steady, .. } = bench.now();
    assert!(bench.desk.status().lend_until.unwrap() > steady, "the lease has not ended");
    let ticket = bench.checkout(1, &[("cpa", 1)]);
    assert_eq!(bench.denial(ticket), plain(Reason::CutOff));
}

#[test]
fn a_renewal_never_shortens_a_checkout() {
    let mut bench = Bench::open(sets());
    let receipt = bench.granted(1, &[("cpa", 1)]);
    bench.pass(5_000);
    let later = bench.renewed(&receipt);
    assert_eq!(later.from, bench.now().steady);
    // The desk may handle a request whose time was read earlier than that of the request before it.
    let early = Now { steady: bench.now().steady - 2_000, ..bench.now() };
    let ticket = bench.ticket();
    bench.desk.handle_renew(early, ClientId::ANYONE, &receipt, 0, &Usage::default(), ticket);
    bench.pump();
    let Some(Answer::Renewed { life, .. }) = bench.answer(ticket) else { panic!("not renewed") };
    assert_eq!(life.from, later.from);
}

#[test]
fn a_lifetime_is_rounded_down_for_the_engine_and_up_for_the_desk() {
    let mut bench = Bench::open(sets());
    let ticket = bench.checkout(1, &[("cpa", 1)]);
    let Some(Answer::Granted { receipt, life }) = bench.answer(ticket).cloned() else {
        panic!("not granted");
    };
    let from = bench.now().steady;
    assert_eq!(life.valid_for_ms(from), 30_000);
    assert_eq!(life.valid_for_ms(from + 1_000), 28_990);
    assert_eq!(life.valid_for_ms(from + 29_703), 0);
    // The desk's clock may be fast, so it holds the checkout for TTL(1+ρ): 30,300 ms.
    bench.pass(30_299);
    assert_eq!(bench.desk.status().running, 1);
    bench.pass(AFTER_EXPIRY_MS - 30_299);
    assert_eq!(bench.desk.status().running, 0, "expired");
    let ticket = bench.renew(&receipt, 1);
    assert_eq!(bench.denial(ticket), plain(Reason::ReceiptExpired));
}

#[test]
fn a_receipt_older_than_the_ttl_is_not_renewed() {
    let mut bench = Bench::open(sets());
    let receipt = bench.granted(1, &[("cpa", 1)]);
    for (age_ms, is_renewed) in [(0, true), (30_000, true), (30_001, false)] {
        let ticket = bench.renew(&receipt, age_ms);
        let renewed = matches!(bench.answer(ticket), Some(Answer::Renewed { receipt: None, .. }));
        assert_eq!(renewed, is_renewed, "age {age_ms}");
    }
}

#[test]
fn after_a_new_epoch_running_calls_come_back_with_their_receipts() {
    let mut bench = Bench::open(sets());
    let first = bench.desk.status().epoch.unwrap();
    let receipt = bench.granted(1, &[("cpa", 1)]);
    bench.freeze(1);
    bench.pass(AFTER_HEARTBEAT_MS);
    let status = bench.desk.status();
    let second = status.epoch.unwrap();
    assert!(second > first);
    assert_eq!((status.running, status.report.pools.iter().count()), (0, 0));
    let ticket = bench.renew(&receipt, 1);
    let Some(Answer::Renewed { receipt: Some(newer), .. }) = bench.answer(ticket) else {
        panic!("{:?}", bench.answer(ticket));
    };
    let (old, newer) = (read(&receipt), read(newer));
    assert_eq!((newer.checkout, newer.epoch), (old.checkout, second));
    assert_eq!(newer.lines[0].units, old.lines[0].units);
    assert_ne!(newer.lines[0].allotment, old.lines[0].allotment, "units bound to the checkout");
    assert_eq!(bench.desk.status().counters.reclaimed, 1);
}

#[test]
fn a_late_answer_of_an_older_epoch_is_ignored() {
    let mut bench = Bench::open(sets());
    let first = bench.desk.status().epoch.unwrap();
    let old_view = bench.replica.ledger.view(NodeId(1));
    bench.freeze(1);
    bench.pass(AFTER_HEARTBEAT_MS);
    let before = bench.desk.status();
    assert_ne!(before.epoch, Some(first));
    let answer =
        crate::desk::message::BeatAnswer { live: true, is_renewed: true, view: old_view.clone() };
    bench.desk.on_beat(bench.now(), first, 1, Some(answer));
    bench.desk.on_view(bench.now(), &old_view);
    bench.desk.on_operated(bench.now(), first, 1, None);
    assert_eq!(bench.desk.status(), before);
}

#[test]
fn a_desk_asks_again_for_a_lease_even_if_it_is_woken_often() {
    let mut bench = Bench::unopened(sets());
    bench.is_connected = false;
    bench.give_catalog();
    assert_eq!(bench.unanswered, [Question::Open { after: Epoch(0) }]);
    bench.desk.on_opened(bench.now(), None);
    for _ in 0..10 {
        bench.jump(20);
        bench.desk.on_tick(bench.now());
    }
    bench.pump();
    assert_eq!(bench.unanswered.len(), 2, "asked again within 200 ms");
}

/// A request for a lease ends the epoch that it replaces, so the desk must grant nothing under that
/// epoch any longer. Regression: the ledger had opened an epoch, but the answer was late. The desk
/// saw the epoch in its own replica, and asked to replace it. Then the late answer arrived, and the
/// desk granted under an epoch that it had told the ledger to end.
#[test]
fn a_desk_never_lends_under_an_epoch_that_it_has_asked_to_replace() {
    let mut bench = Bench::unopened(sets());
    bench.is_connected = false;
    bench.give_catalog();
    let first = opened(&mut bench.replica.ledger, 1, 1);
    let view = bench.replica.ledger.view(NodeId(1));
    bench.desk.on_view(bench.now(), &view);
    bench.pass(600);
    let asked = bench.unanswered.pop();
    assert_eq!(asked, Some(Question::Open { after: first }));

    bench.is_connected = true;
    let answer = OpenAnswer { opening: Opening::Opened(first), view };
    bench.desk.on_opened(bench.now(), Some(answer));
    bench.pump();
    assert_eq!(bench.desk.status().lend_until, None);
    bench.reach_steward(&Question::Open { after: first });
    assert!(bench.desk.status().epoch > Some(first));
    bench.granted(1, &[("cpa", 1)]);
}

#[test]
fn a_desk_without_a_lease_asks_for_no_wake_up_in_the_past() {
    let mut bench = Bench::open(sets());
    bench.is_connected = false;
    let ticket = bench.ask(waiting(20_000, item(1, &[("cpa", 5)])));
    bench.freeze(1);
    let view = bench.replica.ledger.view(NodeId(1));
    bench.desk.on_view(bench.now(), &view);
    bench.pump();
    for _ in 0..50 {
        bench.jump(20);
        bench.desk.on_tick(bench.now());
        bench.pump();
        assert!(bench.desk.next_wake() > bench.now().steady, "no busy loop");
    }
    assert_eq!(bench.answer(ticket), None, "the request still waits");
}

#[test]
fn a_draining_desk_denies_waiting_requests_and_still_renews_running_calls() {
    let mut bench = Bench::open(sets());
    let receipt = bench.granted(1, &[("cpa", 5)]);
    let waiting = bench.ask(waiting(20_000, item(2, &[("cpa", 1)])));
    assert_eq!(bench.answer(waiting), None);
    bench.desk.drain(bench.now());
    bench.pump();
    assert_eq!(bench.denial(waiting), plain(Reason::Draining));
    bench.renewed(&receipt);
    bench.checkin(&receipt);
    let ticket = bench.checkout(3, &[("cpa", 1)]);
    assert_eq!(bench.denial(ticket), plain(Reason::Draining));
}

#[test]
fn a_checkout_that_leaves_ends_here_when_the_ledger_has_moved_it() {
    let mut bench = Bench::open(sets());
    let receipt = bench.granted(1, &[("cpa", 2)]);
    bench.draw_at(2, SECOND, 1);
    let ticket = bench.hand_over(&receipt, 2);
    assert_eq!(bench.answer(ticket), Some(&Answer::HandOver(HandOver::Coming)));
    let status = bench.desk.status();
    assert_eq!((status.running, status.counters.handed_over), (0, 1));
}

#[test]
fn a_checkout_that_was_checked_in_has_ended_for_other_nodes_too() {
    let mut bench = Bench::open(sets());
    let receipt = bench.granted(1, &[("cpa", 2)]);
    bench.draw_at(2, SECOND, 1);
    bench.checkin(&receipt);
    let ticket = bench.hand_over(&receipt, 2);
    assert_eq!(bench.answer(ticket), Some(&Answer::HandOver(HandOver::Ended)));
}

#[test]
fn a_checkout_stays_here_if_the_other_node_has_no_lease() {
    let mut bench = Bench::open(sets());
    let receipt = bench.granted(1, &[("cpa", 2)]);
    let ticket = bench.hand_over(&receipt, 3); // node 3 has no lease
    assert_eq!(bench.answer(ticket), Some(&Answer::HandOver(HandOver::NotNow)));
    bench.renewed(&receipt);
    assert_eq!(bench.desk.status().running, 1);
}

#[test]
fn a_checkout_at_a_live_node_is_requested_and_then_covered() {
    for answer in [Some(HandOver::NotNow), None] {
        let mut bench = Bench::open(sets());
        let allotment = bench.draw_at(2, FIRST, 2);
        let epoch = newest_epoch(&bench.replica.ledger, 2);
        let line = ReceiptLine { pool: FIRST, allotment, units: Units::from(2) };
        let receipt = receipt_of(2, epoch, 1, &[line]);
        let ticket = bench.renew(&receipt, 10_000);
        let checkout = read(&receipt).checkout;
        let asked = Question::HandOver { from: NodeId(2), checkout, receipt };
        assert_eq!(bench.unanswered, [asked]);
        bench.answer_hand_over(checkout, answer);
        let Some(Answer::Renewed { receipt: Some(newer), life }) = bench.answer(ticket) else {
            panic!("{:?}", bench.answer(ticket));
        };
        let newer = read(newer);
        assert_eq!((newer.checkout, newer.node), (checkout, NodeId(1)));
        assert_eq!(life.from, bench.now().steady);
        assert_eq!(bench.desk.status().counters.covered, 1);
    }
}

#[test]
fn a_checkout_that_has_ended_at_its_node_is_expired() {
    let mut bench = Bench::open(sets());
    let allotment = bench.draw_at(2, FIRST, 2);
    let epoch = newest_epoch(&bench.replica.ledger, 2);
    let line = ReceiptLine { pool: FIRST, allotment, units: Units::from(2) };
    let receipt = receipt_of(2, epoch, 1, &[line]);
    let ticket = bench.renew(&receipt, 1);
    bench.answer_hand_over(read(&receipt).checkout, Some(HandOver::Ended));
    assert_eq!(bench.denial(ticket), plain(Reason::ReceiptExpired));
}

#[test]
fn a_renewal_is_denied_after_a_second_if_the_other_node_does_not_answer() {
    let mut bench = Bench::open(sets());
    let allotment = bench.draw_at(2, FIRST, 2);
    let epoch = newest_epoch(&bench.replica.ledger, 2);
    let line = ReceiptLine { pool: FIRST, allotment, units: Units::from(2) };
    let ticket = bench.renew(&receipt_of(2, epoch, 1, &[line]), 1);
    let asked_at = bench.now().steady;
    bench.pass(999);
    assert_eq!(bench.answer(ticket), None);
    bench.pass(1);
    assert_eq!(bench.denial(ticket), plain(Reason::NotReady));
    assert_eq!(bench.now().steady, asked_at + 1_000);
    assert_eq!(bench.desk.status().claims, 0);
}

#[test]
fn a_check_in_during_a_claim_ends_the_checkout_when_it_arrives() {
    let mut bench = Bench::open(sets());
    let receipt = bench.granted(1, &[("cpa", 2)]);
    bench.freeze(1);
    bench.pass(AFTER_HEARTBEAT_MS);
    bench.is_connected = false;
    let renewal = bench.renew(&receipt, 1);
    let asked = bench.unanswered_operation();
    let checkin = bench.checkin(&receipt);
    assert_eq!(bench.answer(checkin), None);
    bench.is_connected = true;
    bench.operation_answered(&asked);
    assert_eq!(bench.denial(renewal), plain(Reason::ReceiptExpired));
    assert_eq!(bench.answer(checkin), Some(&Answer::Accepted));
    bench.pass(AFTER_HEARTBEAT_MS);
    assert_eq!(bench.desk.status().running, 0);
    let total = bench.replica.ledger.totals()[&FIRST];
    assert_eq!(total.live, Units::ZERO, "the units are back in the ledger: {total:?}");
}

#[test]
fn a_desk_whose_ledger_differs_lends_nothing_and_hands_running_calls_over() {
    let mut bench = Bench::open(sets());
    let receipt = bench.granted(1, &[("cpa", 2)]);
    bench.draw_at(2, FIRST, 1);
    let waits = bench.ask(waiting(5_000, item(2, &[("cpa", 5)])));
    bench.desk.on_compared(bench.now(), true); // the ledger differs
    bench.pump();
    assert_eq!(bench.denial(waits).reason, Reason::NotReady);
    let (new, renewal) = (bench.checkout(3, &[("cpa", 1)]), bench.renew(&receipt, 1));
    assert_eq!(bench.denial(new), plain(Reason::NotReady));
    assert_eq!(bench.denial(renewal), plain(Reason::NotReady));
    assert!(bench.desk.status().is_diverged && !bench.desk.would_lend(bench.now()));
    let asked = bench.hand_over(&receipt, 2);
    assert_eq!(bench.answer(asked), Some(&Answer::HandOver(HandOver::Coming)));
    bench.pass(3_000);
    let held = bench.replica.ledger.view(NodeId(1)).held;
    assert!(held.iter().all(|it| it.units.is_zero()), "all free units go back: {held:?}");
    let later = bench.checkout(4, &[("cpa", 1)]);
    assert_eq!(bench.denial(later), plain(Reason::NotReady), "the ledger still differs");
}

/// A desk grants again when its ledger agrees with the others again. Regression: all nodes of a
/// cluster were started with the order to skip a log entry. Heartbeats from before that were still
/// in the log, and seemed to show each node that its ledger differs from the others. So no node
/// granted anything again.
#[test]
fn a_desk_whose_ledger_agrees_again_lends_again() {
    let mut bench = Bench::open(sets());
    let receipt = bench.granted(1, &[("cpa", 2)]);
    bench.desk.on_compared(bench.now(), true); // the ledger differs
    bench.desk.on_compared(bench.now(), false);
    bench.renewed(&receipt);
    bench.granted(2, &[("cpa", 1)]);
}

/// A desk whose clock stood still can't tell how much of a checkout's lifetime is left. Regression:
/// a machine was paused right after a grant, and its steady clock stood still. The node's lease was
/// over when the engine repeated its request. The answer promised a whole lifetime again, which is
/// longer than the units stay frozen.
#[test]
fn a_desk_whose_clock_stood_still_does_not_repeat_an_earlier_grant() {
    let mut bench = Bench::open(sets());
    bench.granted(1, &[("cpa", 1)]);
    bench.is_connected = false;
    bench.jump_wall(7_000); // the machine was paused for 7 s
    let repeated = bench.checkout(1, &[("cpa", 1)]);
    assert_eq!(bench.denial(repeated), plain(Reason::CutOff));
}

#[test]
fn a_repeated_check_in_is_counted_once() {
    let mut bench = Bench::open(sets());
    let receipt = bench.granted(1, &[("cpa", 1)]);
    for _ in 0..3 {
        bench.checkin(&receipt);
    }
    assert_eq!(bench.desk.status().counters.checked_in, 1);
    assert_eq!(bench.desk.status().report.pools.of(FIRST).in_use, 0);
}

/// A new desk must run its timers at once, even if its clock starts at 0.
#[test]
fn a_new_desk_is_due_for_a_tick_at_once() {
    let mut bench = Bench::unopened(sets());
    assert!(bench.desk.next_wake() <= Moment(0));
    bench.desk.on_tick(bench.now());
    assert!(bench.desk.next_wake() > bench.now().steady);
}

fn sets() -> Vec<crate::entitlement::LicenseSet> {
    vec![set("all", &[("cpa", 5), ("asr.tier1", 5)])]
}
