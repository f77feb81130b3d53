//! Tests of a grantor (the part of a node that grants license units to clients) while an operator
//! changes the duration of node leases, or the TTL of checkouts. Promises made under the old
//! timings must still hold.
//!
//! The grantor learns the timings from the *catalog*, its copy of the cluster's settings, which a
//! test delivers explicitly. TTL(1+ρ) is the TTL plus the maximum clock drift of 1 %. An *engine*
//! is a client, and a call is a running checkout. Each test drives the grantor of node 1 through
//! [`GrantorFixture`], with a real ledger and a manual clock.

use leasehold_ledger::command::Command;
use leasehold_ledger::testing::fixture::*;
use leasehold_ledger::time::Timings;
use leasehold_ledger::units::Units;
use leasehold_messages::PeerRequest;

use super::harness::*;
use crate::message::GrantorResponse;
use crate::receipt::ReceiptLine;

/// An operator changes the TTL of checkouts. The grantor does not know that before its next
/// catalog.
fn set_ttl(fixture: &mut GrantorFixture, checkout_ttl_ms: u64) {
    let after = fixture.replica.ledger.timings_change_number();
    let timings = Timings { checkout_ttl_ms, ..Timings::default() };
    apply_ok(&mut fixture.replica.ledger, &Command::SetTimings { after, timings });
}

#[test]
fn a_shorter_ttl_does_not_shorten_running_checkouts() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let first_attempt = fixture.checkout(1, &[("cpa", 1)]);
    let first_response = fixture.answer(first_attempt).cloned();
    set_ttl(&mut fixture, 20_000);
    fixture.deliver_catalog();
    let retry = fixture.checkout(1, &[("cpa", 1)]);
    assert_eq!(fixture.answer(retry).cloned(), first_response, "the identical answer");
    let new_checkout = fixture.checkout(2, &[("cpa", 1)]);
    let Some(GrantorResponse::Granted { lifetime, .. }) = fixture.answer(new_checkout) else {
        panic!("not granted")
    };
    assert_eq!(lifetime.ttl_ms, 20_000);
    fixture.advance(30_200); // less than TTL(1+ρ) of 30 s
    assert_eq!(fixture.grantor.status().running, 2, "held for the longest promised TTL");
    fixture.advance(200);
    assert_eq!(fixture.grantor.status().running, 0);
}

/// Another node knew of a longer TTL, promised it to an engine, and died. The call moves to this
/// grantor, which does not have the new catalog yet, but learns of the promise from the ledger's
/// view. The engine may miss the grantor's answer, and rely on the old promise.
#[test]
fn a_call_that_moves_here_is_held_for_the_longest_ttl_that_was_promised() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let allocation = fixture.draw_at(2, FIRST_POOL, 2);
    let epoch = newest_epoch(&fixture.replica.ledger, 2);
    set_ttl(&mut fixture, 60_000);
    fixture.freeze(2);
    let lines = [ReceiptLine { pool: FIRST_POOL, allocation, units: Units::from(2) }];
    fixture.expect_renewed(&make_receipt(2, epoch, 1, &lines));
    fixture.advance(60_500); // less than TTL(1+ρ) of 60 s
    assert_eq!(fixture.grantor.status().running, 1);
    fixture.advance(200);
    assert_eq!(fixture.grantor.status().running, 0);
}

/// A grantor must not use a lease before it has the catalog from the opening of the lease.
/// Otherwise it would make promises by old timings, although the leader assumes that no node uses
/// them.
#[test]
fn a_lease_is_used_only_with_the_catalog_that_was_in_force_when_it_was_opened() {
    let mut fixture = GrantorFixture::without_lease(sets());
    let old_catalog = fixture.replica.ledger.catalog();
    set_ttl(&mut fixture, 20_000);
    fixture.grantor.on_catalog(fixture.now(), old_catalog);
    fixture.run_effects();
    fixture.advance(2_000);
    assert_eq!(fixture.grantor.status().epoch, None);
    fixture.deliver_catalog();
    fixture.advance(200);
    assert_eq!(fixture.grantor.status().epoch, Some(newest_epoch(&fixture.replica.ledger, 1)));
}

/// A leader that does not know a longer lease time yet ends the lease after the shorter time.
/// Regression: the grantor already knew the longer time when the answer to an earlier heartbeat
/// came, and counted by the longer time.
#[test]
fn a_heartbeat_extends_the_lease_by_the_time_known_when_it_was_sent() {
    let mut fixture = GrantorFixture::with_lease(sets());
    fixture.is_connected = false;
    fixture.unanswered.clear();
    let sent_at = fixture.now().steady + fixture.timings().heartbeat_ms;
    fixture.advance(fixture.timings().heartbeat_ms);
    let heartbeat = fixture
        .unanswered
        .iter()
        .find(|request| matches!(request, PeerRequest::Heartbeat { .. }))
        .cloned();
    let timings = Timings { lease_ms: 20_000, checkout_ttl_ms: 60_000, ..Timings::default() };
    apply_ok(&mut fixture.replica.ledger, &Command::SetTimings { after: 0, timings });
    fixture.deliver_catalog();
    fixture.deliver_to_allocator(&heartbeat.unwrap());
    let grant_until = fixture.grantor.status().grant_until.unwrap();
    assert!(grant_until <= sent_at + Timings::default().grant_window_ms(), "{grant_until:?}");
}

/// Regression: the TTL was raised after the backup. The restored node waited by the timings in the
/// backup, and granted units that were still in use.
#[test]
fn a_restored_grantor_waits_for_the_longer_of_the_given_ttl_and_that_of_the_backup() {
    // Each row: the TTL given with the restore, the TTL in the backup, and the expected wait.
    for (given_ms, backup_ms, wait_ms) in [(60_000, 30_000, 60_850), (60_000, 90_000, 91_150)] {
        let mut fixture = GrantorFixture::without_lease(sets());
        set_ttl(&mut fixture, backup_ms);
        fixture.grantor.on_restored(fixture.now(), given_ms);
        fixture.deliver_catalog();
        fixture.advance(wait_ms - 1);
        assert_eq!(fixture.grantor.status().epoch, None, "a backup with {backup_ms} ms");
        fixture.advance(20);
        fixture.expect_granted(1, &[("cpa", 10)]);
    }
}

fn sets() -> Vec<leasehold_types::entitlement::LicenseSet> {
    vec![production_set("all", &[("cpa", 10)])]
}
