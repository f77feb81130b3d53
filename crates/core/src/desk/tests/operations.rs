//! The operations of a desk: when it sends one, how it uses the answer, and how long requests wait
//! for that.

use super::bench::*;
use crate::desk::message::{Answer, Operated, Operation, Question, Reason, Recall, Want};
use crate::id::NodeId;
use crate::ledger::command::Action;
use crate::ledger::tests::fixture::*;

#[test]
fn an_operation_without_an_answer_is_sent_again_unchanged_and_applied_once() {
    let mut bench = Bench::open(sets(10));
    bench.is_connected = false;
    let ticket = bench.ask(waiting(5_000, item(1, &[("cpa", 3)])));
    let asked = bench.unanswered_operation();
    // The ledger applies the operation, but the answer is lost. Meanwhile, a second request
    // arrives.
    let applied = apply(&mut bench, &asked);
    bench.ask(waiting(5_000, item(2, &[("cpa", 1)])));
    bench.desk.on_operated(bench.now(), asked.epoch, asked.number, None);
    bench.unanswered.clear();
    bench.pass(200);
    assert_eq!(bench.unanswered, [Question::Operate(asked.clone())], "sent again unchanged");
    let before = bench.replica.ledger.totals()[&FIRST];
    bench.is_connected = true;
    bench.operation_answered(&asked);
    assert!(matches!(bench.answer(ticket), Some(Answer::Granted { .. })));
    let after = bench.replica.ledger.totals()[&FIRST];
    assert!(
        before.live.get() >= 3 && after.live >= before.live,
        "{applied:?}: {before:?} {after:?}"
    );
}

/// The pause before an operation is sent again doubles each time, but a heartbeat that is answered
/// ends it. Regression: a new leader answered heartbeats for seconds while the desk still waited to
/// send its operation again. So running calls could not move.
#[test]
fn an_operation_is_sent_again_as_soon_as_a_leader_answers() {
    let mut bench = Bench::open(sets(10));
    bench.is_connected = false;
    let ticket = bench.ask(waiting(20_000, item(1, &[("cpa", 3)])));
    bench.pass(4_000);
    bench.is_connected = true;
    bench.pass(bench.timings().heartbeat_ms + 150);
    let answer = bench.answer(ticket);
    assert!(matches!(answer, Some(Answer::Granted { .. })), "{answer:?}");
}

#[test]
fn only_one_operation_is_in_progress() {
    let mut bench = Bench::open(sets(10));
    bench.is_connected = false;
    for request in 1..=5 {
        bench.ask(waiting(5_000, item(request, &[("cpa", 1)])));
    }
    let operations =
        bench.unanswered.iter().filter(|it| matches!(it, Question::Operate(_))).count();
    assert_eq!(operations, 1);
    let asked = bench.unanswered_operation();
    bench.is_connected = true;
    bench.operation_answered(&asked);
    assert_eq!(bench.desk.status().running, 5, "the next operation asks for the other requests");
}

#[test]
fn a_view_that_contains_an_unanswered_operation_is_ignored() {
    let mut bench = Bench::open(sets(10));
    bench.is_connected = false;
    let ticket = bench.ask(waiting(5_000, item(1, &[("cpa", 3)])));
    let asked = bench.unanswered_operation();
    apply(&mut bench, &asked);
    let view = bench.replica.ledger.view(NodeId(1));
    bench.desk.on_view(bench.now(), &view);
    bench.pump();
    assert_eq!(bench.answer(ticket), None);
    assert!(bench.desk.status().report.pools.iter().next().is_none());
}

#[test]
fn a_view_older_than_the_newest_is_ignored() {
    let mut bench = Bench::open(sets(10));
    let old = bench.replica.ledger.view(NodeId(1));
    bench.granted(1, &[("cpa", 3)]);
    let before = bench.desk.status();
    bench.desk.on_view(bench.now(), &old);
    assert_eq!(bench.desk.status(), before);
}

#[test]
fn a_refused_operation_ends_the_lease_and_a_new_one_is_opened() {
    let mut bench = Bench::open(sets(10));
    let first = bench.desk.status().epoch.unwrap();
    bench.granted(1, &[("cpa", 3)]);
    bench.freeze(1);
    let ticket = bench.ask(waiting(5_000, item(2, &[("cpa", 4)])));
    bench.pass(500);
    assert!(bench.desk.status().epoch.unwrap() > first);
    assert!(matches!(bench.answer(ticket), Some(Answer::Granted { .. })), "with a new lease");
}

#[test]
fn a_refusal_of_an_operation_that_was_not_sent_is_ignored() {
    let mut bench = Bench::open(sets(10));
    let receipt = bench.granted(1, &[("cpa", 3)]);
    let view = bench.replica.ledger.view(NodeId(1));
    let (epoch, wrong_number) = (view.newest_epoch, view.operation + 7);
    let refused = Operated::Refused { view };
    bench.desk.on_operated(bench.now(), epoch, wrong_number, Some(refused));
    bench.renewed(&receipt);
}

/// Units that a waiting request needs don't count as idle. Regression: a request for many units
/// waited for the last of them. Meanwhile, its desk returned the other units with each heartbeat,
/// and drew them again. That took two more round trips to the leader each time.
#[test]
fn units_that_a_waiting_request_needs_are_not_given_back() {
    let mut bench = Bench::open(sets(10));
    bench.granted(9, &[("cpa", 2)]);
    let ticket = bench.ask(waiting(20_000, item(1, &[("cpa", 9)])));
    bench.pass(1_000);
    for _ in 0..1_300 {
        bench.pass(10);
        assert_eq!(bench.replica.ledger.totals()[&FIRST].live.get(), 10);
    }
    assert_eq!(bench.answer(ticket), None, "two of the ten units are in use");
}

#[test]
fn a_waiting_request_is_answered_at_its_deadline() {
    let mut bench = Bench::open(sets(2));
    bench.granted(9, &[("cpa", 2)]);
    bench.pass(AFTER_HEARTBEAT_MS);
    let asked_at = bench.now().steady;
    let ticket = bench.ask(waiting(3_000, item(1, &[("cpa", 1)])));
    bench.pass(2_999);
    assert_eq!(bench.answer(ticket), None);
    bench.pass(1);
    assert_eq!(bench.now().steady, asked_at + 3_000);
    assert_eq!(bench.denial(ticket), denial_of(Reason::Exhausted, "cpa", 2, 2));
}

/// While a leader has answered a heartbeat recently, the reason is NOT_READY, because the leader
/// may only be slow. After that, it is CUT_OFF. Regression: the reason was always CUT_OFF.
#[test]
fn a_request_without_a_wait_is_answered_within_half_a_second_even_without_a_leader() {
    let mut bench = Bench::open(sets(2));
    bench.is_connected = false;
    for (request, reason) in [(1, Reason::NotReady), (2, Reason::CutOff)] {
        let ticket = bench.checkout(request, &[("cpa", 1)]);
        bench.pass(449);
        assert_eq!(bench.answer(ticket), None);
        bench.pass(1);
        assert_eq!(bench.denial(ticket), plain(reason));
        bench.pass(2 * bench.timings().heartbeat_ms);
    }
}

#[test]
fn a_repeated_request_joins_the_waiting_one_and_both_are_answered() {
    let mut bench = Bench::open(sets(2));
    let receipt = bench.granted(9, &[("cpa", 2)]);
    let first = bench.ask(waiting(3_000, item(1, &[("cpa", 1)])));
    let second = bench.ask(waiting(3_000, item(1, &[("cpa", 1)])));
    let other = bench.ask(waiting(3_000, item(1, &[("cpa", 2)])));
    assert_eq!(bench.denial(other), plain(Reason::RequestReused));
    bench.checkin(&receipt);
    assert!(matches!(bench.answer(first), Some(Answer::Granted { .. })));
    assert_eq!(bench.answer(first), bench.answer(second));
    assert_eq!(bench.desk.status().running, 1);
}

/// If units were scarce a moment ago, the desk only asks whether they still are. That needs no
/// commit. Regression: each denial cost a commit, although nothing changed in the ledger.
#[test]
fn a_second_denial_for_an_exhausted_feature_costs_no_commit() {
    let mut bench = Bench::open(sets(2));
    let allotment = bench.draw_at(2, FIRST, 2);
    bench.pass(AFTER_HEARTBEAT_MS);
    let first = bench.checkout(1, &[("cpa", 1)]);
    bench.pass(100);
    let denied = denial_of(Reason::Exhausted, "cpa", 2, 2);
    assert_eq!(bench.denial(first), denied);
    let version = bench.replica.ledger.version();
    for request in 2..5 {
        let ticket = bench.checkout(request, &[("cpa", 1)]);
        assert_eq!(bench.denial(ticket), denied);
    }
    assert_eq!(bench.replica.ledger.version(), version);
    // Units that come back to the reserve are drawn at once.
    operated(&mut bench.replica.ledger, 2, &[give_back(allotment, 2)]);
    bench.granted(6, &[("cpa", 1)]);
}

#[test]
fn recalled_units_go_back_with_the_next_operation_and_are_not_lent_meanwhile() {
    let mut bench = Bench::open(sets(10));
    bench.granted(1, &[("cpa", 1)]);
    let free = bench.desk.status().report.pools.of(FIRST).free;
    assert!(free > 0);
    bench.is_connected = false;
    let returning = bench.desk.handle_recall(
        bench.now(),
        &[FIRST, SECOND].map(|pool| Recall { pool, units: 99, waited_ms: 0 }),
    );
    bench.pump();
    assert_eq!(returning, [(FIRST, free)]);
    let asked = bench.unanswered_operation();
    let allotment = bench.replica.ledger.view(NodeId(1)).held[0].allotment;
    assert_eq!(asked.actions, [Action::Return { allotment, units: some(free) }]);
    assert_eq!(bench.desk.status().report.pools.of(FIRST).free, 0);
    let ticket = bench.ask(waiting(5_000, item(2, &[("cpa", 1)])));
    assert_eq!(bench.answer(ticket), None, "recalled units are not granted");
}

#[test]
fn units_beyond_twice_the_headroom_are_returned_with_a_heartbeat() {
    let mut bench = Bench::open(sets(40));
    let receipt = bench.granted(1, &[("cpa", 20)]);
    bench.checkin(&receipt);
    // For some seconds, the headroom is as large as the 20 units that were just granted.
    bench.pass(9_000);
    let held = bench.replica.ledger.totals()[&FIRST].live;
    assert!(held.get() <= 4, "the desk keeps {held} units, but the headroom is 2");
}

#[test]
fn an_overdrawn_pool_lends_nothing_and_returns_its_free_units() {
    let mut bench = Bench::open(sets(10));
    let receipt = bench.granted(1, &[("cpa", 4)]);
    bench.replica.ledger.apply(&install(2, sets(3)));
    bench.give_catalog();
    bench.pass(AFTER_HEARTBEAT_MS);
    assert_eq!(bench.desk.status().report.pools.of(FIRST).free, 0);
    assert_eq!(bench.replica.ledger.totals()[&FIRST].reserve, -1);
    let ticket = bench.checkout(2, &[("cpa", 1)]);
    assert_eq!(bench.denial(ticket), denial_of(Reason::Exhausted, "cpa", 4, 3));
    bench.renewed(&receipt);
}

#[test]
fn waiting_requests_are_denied_when_the_contract_of_their_set_ends() {
    let mut bench = Bench::open(sets(1));
    bench.granted(1, &[("cpa", 1)]);
    let ticket = bench.ask(waiting(20_000, item(2, &[("cpa", 1)])));
    done(
        &mut bench.replica.ledger,
        &crate::ledger::command::Command::Day { day: date("2030-01-01") },
    );
    bench.give_catalog();
    assert_eq!(bench.denial(ticket), denial_of(Reason::ContractEnded, "cpa", 0, 1));
}

#[test]
fn the_first_operation_asks_for_the_units_that_requests_need() {
    let mut bench = Bench::open(sets(10));
    bench.is_connected = false;
    bench.ask(waiting(5_000, item(1, &[("cpa", 3)])));
    let Operation { number, actions, wants, .. } = bench.unanswered_operation();
    assert_eq!((number, actions), (1, vec![]));
    assert_eq!(wants, [Want { pools: vec![FIRST], need: 3, spare: 0, waited_ms: 0 }]);
}

/// The ledger applies the operation, with draws for its wants. The desk gets no answer.
fn apply(bench: &mut Bench, asked: &Operation) -> crate::ledger::command::Outcome {
    let mut actions = asked.actions.clone();
    for want in &asked.wants {
        actions.push(draw(FIRST, want.need));
    }
    bench.replica.ledger.apply(&operate(1, asked.epoch, asked.number, &actions))
}

fn sets(cpa: u64) -> Vec<crate::entitlement::LicenseSet> {
    vec![set("all", &[("cpa", cpa), ("asr.tier1", 5)])]
}

/// Regression: a call that was shorter than the time between two reports was in none of them. All
/// units were in use, and every number was 0.
#[test]
fn a_report_has_the_peak_of_units_that_were_in_use_since_the_last_one() {
    let mut bench = Bench::open(vec![set("all", &[("cpa", 10)])]);
    let receipts: Vec<_> = (1..=10).map(|id| bench.granted(id, &[("cpa", 1)])).collect();
    for receipt in &receipts {
        bench.checkin(receipt);
    }
    let report = bench.desk.status().report;
    let in_use = report.pools.of(FIRST).in_use;
    assert_eq!((in_use, report.peak(FIRST)), (0, 10));
    bench.pass(4_000);
    assert_eq!(bench.desk.status().report.peak(FIRST), 0);
}
