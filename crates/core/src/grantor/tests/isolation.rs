//! An isolated grantor: no answer arrives for longer than a lease lasts.

use super::harness::*;
use crate::entitlement::LicenseSet;
use crate::grantor::message::{DenialKind, GrantorResponse, LedgerOperation, PeerRequest};
use crate::id::NodeId;
use crate::ledger::command::Command;
use crate::ledger::tests::fixture::*;

const AUTONOMY_MS: u64 = 60_000;

/// A grantor with ten free units of its own site's set, which it may grant for a minute while it is
/// isolated. A set for all sites has two units of another feature.
fn home_fixture() -> GrantorFixture {
    let eastern = LicenseSet {
        autonomy_s: Some(AUTONOMY_MS / 1_000),
        ..with_home("east", production_set("eastern", &[("cpa", 10)]))
    };
    let bench = home_fixture_with(vec![eastern, production_set("all", &[("asr.tier1", 2)])]);
    assert_eq!(bench.grantor.status().free_with_autonomy, 10);
    bench
}

fn home_fixture_with(sets: Vec<LicenseSet>) -> GrantorFixture {
    let mut bench = GrantorFixture::without_lease(sets);
    // Once the node has a lease, its site is up, and the site's own sets may be granted there.
    for _ in 0..2 {
        bench.deliver_catalog();
        bench.advance(1_500);
    }
    bench
}

#[test]
fn an_isolated_grantor_grants_only_units_with_an_autonomy_until_that_ends() {
    let mut bench = home_fixture();
    let own = bench.expect_granted(1, &[("cpa", 1)]);
    let shared = bench.expect_granted(2, &[("asr.tier1", 1)]);
    bench.is_connected = false;
    let end = bench.grantor.status().grant_isolated_until.unwrap();
    bench.advance(9_000);
    bench.expect_renewed(&own);
    bench.expect_renewed(&shared);
    bench.advance(2_000); // the lease is over
    let new = bench.checkout(3, &[("asr.tier1", 1)]);
    assert_eq!(bench.expect_denial(new), plain_denial(DenialKind::CutOff));
    let ticket = bench.renew(&shared, 2_000);
    assert_eq!(bench.expect_denial(ticket), plain_denial(DenialKind::CutOff));
    for request in 10..19 {
        bench.expect_granted(request, &[("cpa", 1)]);
    }
    let more = bench.checkout(19, &[("cpa", 1)]);
    assert_eq!(
        bench.expect_denial(more),
        plain_denial(DenialKind::CutOff),
        "other nodes may have free units"
    );
    while bench.now().steady + 9_000 < end {
        bench.advance(8_000);
        bench.expect_renewed(&own);
    }
    bench.advance(end.since(bench.now().steady) - 1);
    bench.expect_renewed(&own);
    bench.advance(1);
    let ticket = bench.renew(&own, 1);
    assert_eq!(bench.expect_denial(ticket), plain_denial(DenialKind::CutOff));
}

/// The views of its own ledger tell an isolated grantor which pools are overdrawn, even while an
/// operation is unanswered. Regression: after a reduction the grantor had returned a unit, but the
/// answer was lost. The grantor still took the pool for overdrawn, and granted nothing from it.
#[test]
fn an_isolated_grantor_grants_from_a_pool_that_is_not_overdrawn_any_more() {
    let mut bench = home_fixture();
    let receipts: Vec<_> = (1..10).map(|it| bench.expect_granted(it, &[("cpa", 1)])).collect();
    bench.is_connected = false;
    let eastern = LicenseSet {
        autonomy_s: Some(AUTONOMY_MS / 1_000),
        ..with_home("east", production_set("eastern", &[("cpa", 9)]))
    };
    let sets = vec![eastern, production_set("all", &[("asr.tier1", 2)])];
    bench.replica.ledger.apply(&install(2, sets));
    bench.deliver_catalog();
    deliver_ledger_view(&mut bench);
    let LedgerOperation { epoch, number: operation, actions, .. } = bench.unanswered_operation();
    assert_eq!(actions.len(), 1, "the desk returns the tenth unit");
    let returned = Command::Operate { node: NodeId(1), epoch, operation, actions };
    bench.replica.ledger.apply(&returned);
    deliver_ledger_view(&mut bench);
    bench.checkin(&receipts[0]);
    bench.advance(AFTER_LEASE_MS);
    bench.expect_granted(11, &[("cpa", 1)]);
}

/// The grantor gets a view of its own node's ledger.
fn deliver_ledger_view(bench: &mut GrantorFixture) {
    let view = bench.replica.ledger.view(NodeId(1));
    bench.grantor.on_view(bench.now(), &view);
    bench.run_effects();
}

/// The grantor may not grant the unit of the second call any longer, but it has a free unit with an
/// autonomy.
#[test]
fn an_isolated_grantor_moves_a_running_call_to_a_unit_with_an_autonomy() {
    let eastern = LicenseSet {
        autonomy_s: Some(AUTONOMY_MS / 1_000),
        ..with_home("east", production_set("eastern", &[("cpa", 1)]))
    };
    let mut bench = home_fixture_with(vec![eastern, production_set("all", &[("cpa", 1)])]);
    let own = bench.expect_granted(1, &[("cpa", 1)]);
    let shared = bench.expect_granted(2, &[("cpa", 1)]);
    assert_eq!(
        (decode_receipt(&own).lines[0].pool, decode_receipt(&shared).lines[0].pool),
        (FIRST_POOL, SECOND_POOL)
    );
    bench.is_connected = false;
    bench.checkin(&own);
    bench.advance(AFTER_LEASE_MS);
    let ticket = bench.renew(&shared, AFTER_LEASE_MS);
    let Some(GrantorResponse::Renewed { receipt: Some(mended), .. }) =
        bench.answer(ticket).cloned()
    else {
        panic!("no new receipt: {:?}", bench.answer(ticket));
    };
    assert_eq!(decode_receipt(&mended).lines[0].pool, FIRST_POOL);
}

/// A jump forward may have been a pause, so it counts as isolated time. It must not end the
/// autonomy at once: an isolated site has no leader to confirm its lease.
#[test]
fn a_jump_of_the_wall_clock_shortens_the_autonomy_by_its_length() {
    let mut bench = home_fixture();
    bench.is_connected = false;
    let end = bench.grantor.status().grant_isolated_until.unwrap();
    bench.advance(12_000);
    bench.jump_wall_clock(20_000);
    bench.expect_granted(1, &[("cpa", 1)]);
    bench.jump_wall_clock(-20_000);
    bench.expect_granted(2, &[("cpa", 1)]);
    assert_eq!(bench.grantor.status().grant_isolated_until, Some(end - 20_000));
    bench.advance(end.since(bench.now().steady) - 20_000);
    let ticket = bench.checkout(3, &[("cpa", 1)]);
    assert_eq!(bench.expect_denial(ticket), plain_denial(DenialKind::CutOff));
}

/// While the node was isolated, the ledger froze its units without an autonomy. The grantor learns
/// that from the view in a heartbeat's answer. It applies the view only after the answer to an
/// earlier operation, which is missing at first.
#[test]
fn a_heartbeat_after_an_isolation_does_not_renew_frozen_units() {
    let mut bench = home_fixture();
    let receipt = bench.expect_granted(1, &[("asr.tier1", 1)]);
    bench.is_connected = false;
    bench.checkout(2, &[("asr.tier1", 2)]);
    let unanswered = bench.unanswered_operation();
    let (node, epoch, operation) = (NodeId(1), unanswered.epoch, unanswered.number);
    let actions = unanswered.actions.clone();
    let applied = Command::Operate { node, epoch, operation, actions };
    bench.replica.ledger.apply(&applied);
    bench.advance(AFTER_LEASE_MS);
    freeze_after_silence(&mut bench.replica.ledger, 1, 10_000);
    let allocation = decode_receipt(&receipt).lines[0].allocation;
    let newest_heartbeat = |bench: &GrantorFixture| {
        let heartbeats = bench.unanswered.iter().rev();
        let mut heartbeats = heartbeats.filter(|it| matches!(it, PeerRequest::Heartbeat { .. }));
        heartbeats.next().cloned().expect("a heartbeat was sent")
    };
    let heartbeat = newest_heartbeat(&bench);
    bench.deliver_to_allocator(&heartbeat);
    assert!(!bench.grantor.would_grant_from(bench.now(), allocation));
    bench.deliver_operation(&unanswered);
    bench.advance(1_000);
    let heartbeat = newest_heartbeat(&bench);
    bench.deliver_to_allocator(&heartbeat);
    assert!(bench.grantor.would_grant(bench.now()));
    assert!(!bench.grantor.would_grant_from(bench.now(), allocation), "frozen by the ledger");
    bench.is_connected = true;
    let ticket = bench.renew(&receipt, 12_000);
    let renewed = bench.answer(ticket);
    assert!(
        matches!(renewed, Some(GrantorResponse::Renewed { receipt: Some(_), .. })),
        "{renewed:?}"
    );
}
