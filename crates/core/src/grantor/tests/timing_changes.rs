//! Leases and checkouts while an operator changes the cluster's timings.

use super::harness::*;
use crate::grantor::message::{GrantorResponse, PeerRequest};
use crate::ledger::command::Command;
use crate::ledger::tests::fixture::*;
use crate::receipt::ReceiptLine;
use crate::time::Timings;
use crate::units::Units;

/// An operator changes the TTL of checkouts. The grantor does not know that before its next catalog.
fn set_ttl(bench: &mut GrantorFixture, checkout_ttl_ms: u64) {
    let after = bench.replica.ledger.timings_change_number();
    let timings = Timings { checkout_ttl_ms, ..Timings::default() };
    apply_ok(&mut bench.replica.ledger, &Command::SetTimings { after, timings });
}

#[test]
fn a_shorter_ttl_does_not_shorten_running_checkouts() {
    let mut bench = GrantorFixture::with_lease(sets());
    let asked = bench.checkout(1, &[("cpa", 1)]);
    let granted = bench.answer(asked).cloned();
    set_ttl(&mut bench, 20_000);
    bench.deliver_catalog();
    let repeated = bench.checkout(1, &[("cpa", 1)]);
    assert_eq!(bench.answer(repeated).cloned(), granted, "the identical answer");
    let new = bench.checkout(2, &[("cpa", 1)]);
    let Some(GrantorResponse::Granted { lifetime: life, .. }) = bench.answer(new) else {
        panic!("not granted")
    };
    assert_eq!(life.ttl_ms, 20_000);
    bench.advance(30_200); // less than TTL(1+ρ) of 30 s
    assert_eq!(bench.grantor.status().running, 2, "held for the longest promised TTL");
    bench.advance(200);
    assert_eq!(bench.grantor.status().running, 0);
}

/// Another node knew of a longer TTL, promised it to an engine, and died. The call moves to this
/// grantor, which does not have the new catalog yet, but learns of the promise from the ledger's view.
/// The engine may miss the grantor's answer, and rely on the old promise.
#[test]
fn a_call_that_moves_here_is_held_for_the_longest_ttl_that_was_promised() {
    let mut bench = GrantorFixture::with_lease(sets());
    let allocation = bench.draw_at(2, FIRST_POOL, 2);
    let epoch = newest_epoch(&bench.replica.ledger, 2);
    set_ttl(&mut bench, 60_000);
    bench.freeze(2);
    let lines = [ReceiptLine { pool: FIRST_POOL, allocation, units: Units::from(2) }];
    bench.expect_renewed(&make_receipt(2, epoch, 1, &lines));
    bench.advance(60_500); // less than TTL(1+ρ) of 60 s
    assert_eq!(bench.grantor.status().running, 1);
    bench.advance(200);
    assert_eq!(bench.grantor.status().running, 0);
}

/// A grantor must not use a lease before it has the catalog from the opening of the lease. Otherwise
/// it would make promises by old timings, although the leader assumes that no node uses them.
#[test]
fn a_lease_is_used_only_with_the_catalog_that_was_in_force_when_it_was_opened() {
    let mut bench = GrantorFixture::without_lease(sets());
    let before = bench.replica.ledger.catalog();
    set_ttl(&mut bench, 20_000);
    bench.grantor.on_catalog(bench.now(), before);
    bench.run_effects();
    bench.advance(2_000);
    assert_eq!(bench.grantor.status().epoch, None);
    bench.deliver_catalog();
    bench.advance(200);
    assert_eq!(bench.grantor.status().epoch, Some(newest_epoch(&bench.replica.ledger, 1)));
}

/// A leader that does not know a longer lease time yet ends the lease after the shorter time.
/// Regression: the grantor already knew the longer time when the answer to an earlier heartbeat came,
/// and counted by the longer time.
#[test]
fn a_heartbeat_extends_the_lease_by_the_time_known_when_it_was_sent() {
    let mut bench = GrantorFixture::with_lease(sets());
    bench.is_connected = false;
    bench.unanswered.clear();
    let sent = bench.now().steady + bench.timings().heartbeat_ms;
    bench.advance(bench.timings().heartbeat_ms);
    let heartbeat =
        bench.unanswered.iter().find(|it| matches!(it, PeerRequest::Heartbeat { .. })).cloned();
    let timings = Timings { lease_ms: 20_000, checkout_ttl_ms: 60_000, ..Timings::default() };
    apply_ok(&mut bench.replica.ledger, &Command::SetTimings { after: 0, timings });
    bench.deliver_catalog();
    bench.deliver_to_allocator(&heartbeat.unwrap());
    let until = bench.grantor.status().grant_until.unwrap();
    assert!(until <= sent + Timings::default().grant_window_ms(), "{until:?}");
}

/// Regression: the TTL was raised after the backup. The restored node waited by the timings in the
/// backup, and granted units that were still in use.
#[test]
fn a_restored_grantor_waits_for_the_longer_of_the_given_ttl_and_that_of_the_backup() {
    for (given_ms, backup_ms, wait_ms) in [(60_000, 30_000, 60_850), (60_000, 90_000, 91_150)] {
        let mut bench = GrantorFixture::without_lease(sets());
        set_ttl(&mut bench, backup_ms);
        bench.grantor.on_restored(bench.now(), given_ms);
        bench.deliver_catalog();
        bench.advance(wait_ms - 1);
        assert_eq!(bench.grantor.status().epoch, None, "a backup with {backup_ms} ms");
        bench.advance(20);
        bench.expect_granted(1, &[("cpa", 10)]);
    }
}

fn sets() -> Vec<crate::entitlement::LicenseSet> {
    vec![production_set("all", &[("cpa", 10)])]
}
