//! Leases and checkouts while an operator changes the cluster's timings.

use super::bench::*;
use crate::desk::message::{Answer, Question};
use crate::ledger::command::Command;
use crate::ledger::tests::fixture::*;
use crate::receipt::ReceiptLine;
use crate::time::Timings;
use crate::units::Units;

/// An operator changes the TTL of checkouts. The desk does not know that before its next catalog.
fn set_ttl(bench: &mut Bench, checkout_ttl_ms: u64) {
    let after = bench.replica.ledger.timings_change();
    let timings = Timings { checkout_ttl_ms, ..Timings::default() };
    done(&mut bench.replica.ledger, &Command::SetTimings { after, timings });
}

#[test]
fn a_shorter_ttl_does_not_shorten_running_checkouts() {
    let mut bench = Bench::open(sets());
    let asked = bench.checkout(1, &[("cpa", 1)]);
    let granted = bench.answer(asked).cloned();
    set_ttl(&mut bench, 20_000);
    bench.give_catalog();
    let repeated = bench.checkout(1, &[("cpa", 1)]);
    assert_eq!(bench.answer(repeated).cloned(), granted, "the identical answer");
    let new = bench.checkout(2, &[("cpa", 1)]);
    let Some(Answer::Granted { life, .. }) = bench.answer(new) else { panic!("not granted") };
    assert_eq!(life.ttl_ms, 20_000);
    bench.pass(30_200); // less than TTL(1+ρ) of 30 s
    assert_eq!(bench.desk.status().running, 2, "held for the longest promised TTL");
    bench.pass(200);
    assert_eq!(bench.desk.status().running, 0);
}

/// Another node knew of a longer TTL, promised it to an engine, and died. The call moves to this
/// desk, which does not have the new catalog yet, but learns of the promise from the ledger's view.
/// The engine may miss the desk's answer, and rely on the old promise.
#[test]
fn a_call_that_moves_here_is_held_for_the_longest_ttl_that_was_promised() {
    let mut bench = Bench::open(sets());
    let allotment = bench.draw_at(2, FIRST, 2);
    let epoch = newest_epoch(&bench.replica.ledger, 2);
    set_ttl(&mut bench, 60_000);
    bench.freeze(2);
    let lines = [ReceiptLine { pool: FIRST, allotment, units: Units::from(2) }];
    bench.renewed(&receipt_of(2, epoch, 1, &lines));
    bench.pass(60_500); // less than TTL(1+ρ) of 60 s
    assert_eq!(bench.desk.status().running, 1);
    bench.pass(200);
    assert_eq!(bench.desk.status().running, 0);
}

/// A desk must not use a lease before it has the catalog from the opening of the lease. Otherwise
/// it would make promises by old timings, although the leader assumes that no node uses them.
#[test]
fn a_lease_is_used_only_with_the_catalog_that_was_in_force_when_it_was_opened() {
    let mut bench = Bench::unopened(sets());
    let before = bench.replica.ledger.catalog();
    set_ttl(&mut bench, 20_000);
    bench.desk.on_catalog(bench.now(), before);
    bench.pump();
    bench.pass(2_000);
    assert_eq!(bench.desk.status().epoch, None);
    bench.give_catalog();
    bench.pass(200);
    assert_eq!(bench.desk.status().epoch, Some(newest_epoch(&bench.replica.ledger, 1)));
}

/// A leader that does not know a longer lease time yet ends the lease after the shorter time.
/// Regression: the desk already knew the longer time when the answer to an earlier heartbeat came,
/// and counted by the longer time.
#[test]
fn a_heartbeat_extends_the_lease_by_the_time_known_when_it_was_sent() {
    let mut bench = Bench::open(sets());
    bench.is_connected = false;
    bench.unanswered.clear();
    let sent = bench.now().steady + bench.timings().heartbeat_ms;
    bench.pass(bench.timings().heartbeat_ms);
    let beat = bench.unanswered.iter().find(|it| matches!(it, Question::Beat { .. })).cloned();
    let timings = Timings { lease_ms: 20_000, checkout_ttl_ms: 60_000, ..Timings::default() };
    done(&mut bench.replica.ledger, &Command::SetTimings { after: 0, timings });
    bench.give_catalog();
    bench.reach_steward(&beat.unwrap());
    let until = bench.desk.status().lend_until.unwrap();
    assert!(until <= sent + Timings::default().lend_for_ms(), "{until:?}");
}

/// Regression: the TTL was raised after the backup. The restored node waited by the timings in the
/// backup, and granted units that were still in use.
#[test]
fn a_restored_desk_waits_for_the_longer_of_the_given_ttl_and_that_of_the_backup() {
    for (given_ms, backup_ms, wait_ms) in [(60_000, 30_000, 60_850), (60_000, 90_000, 91_150)] {
        let mut bench = Bench::unopened(sets());
        set_ttl(&mut bench, backup_ms);
        bench.desk.on_restored(bench.now(), given_ms);
        bench.give_catalog();
        bench.pass(wait_ms - 1);
        assert_eq!(bench.desk.status().epoch, None, "a backup with {backup_ms} ms");
        bench.pass(20);
        bench.granted(1, &[("cpa", 10)]);
    }
}

fn sets() -> Vec<crate::entitlement::LicenseSet> {
    vec![set("all", &[("cpa", 10)])]
}
