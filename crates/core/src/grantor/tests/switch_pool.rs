//! Running calls that move to units of another set, because their site may not draw from the
//! present set any longer.

use super::harness::*;
use crate::grantor::message::GrantorResponse;
use crate::id::{PoolId, SetName};
use crate::ledger::command::Command;
use crate::ledger::tests::fixture::*;

/// The pool of the production set.
const PRODUCTION: PoolId = PoolId(0);
/// The pool of the backup set.
const BACKUP: PoolId = PoolId(1);

/// A grantor with two running calls: one uses the only production unit, and one a unit of the backup
/// set. Then the backup set stands down. Returns the receipts of both calls.
fn with_a_draining_backup_set() -> (GrantorFixture, Vec<u8>, Vec<u8>) {
    let sets = vec![
        production_set("all", &[("cpa", 1)]),
        backup_for("west", production_set("spare", &[("cpa", 3)])),
    ];
    let mut bench = GrantorFixture::with_lease(sets);
    apply_operator_command(
        &mut bench,
        Command::Activate { set: backup_set_name(), for_ms: None, is_drill: false },
    );
    let on_production = bench.expect_granted(1, &[("cpa", 1)]);
    let on_backup = bench.expect_granted(2, &[("cpa", 1)]);
    assert_eq!((pools_of(&on_production), pools_of(&on_backup)), (vec![PRODUCTION], vec![BACKUP]));
    apply_operator_command(&mut bench, Command::StandDown { set: backup_set_name() });
    (bench, on_production, on_backup)
}

fn backup_set_name() -> SetName {
    "spare".parse().unwrap()
}

/// Applies an operator's order, and gives the grantor the new catalog.
fn apply_operator_command(bench: &mut GrantorFixture, command: Command) {
    apply_ok(&mut bench.replica.ledger, &command);
    bench.deliver_catalog();
}

fn pools_of(receipt: &[u8]) -> Vec<PoolId> {
    decode_receipt(receipt).lines.iter().map(|line| line.pool).collect()
}

/// The receipt in the answer to a renewal. `None`: the old receipt is still right.
fn renew_for_new_receipt(bench: &mut GrantorFixture, receipt: &[u8]) -> Option<Vec<u8>> {
    let ticket = bench.renew(receipt, 1_000);
    match bench.answer(ticket) {
        Some(GrantorResponse::Renewed { receipt, .. }) => receipt.clone(),
        other => panic!("not renewed: {other:?}"),
    }
}

#[test]
fn a_call_moves_from_a_backup_unit_to_a_free_production_unit() {
    let (mut bench, on_production, on_backup) = with_a_draining_backup_set();
    assert_eq!(renew_for_new_receipt(&mut bench, &on_backup), None, "no production unit is free");
    bench.checkin(&on_production);
    let mended = renew_for_new_receipt(&mut bench, &on_backup).expect("a new receipt");
    assert_eq!(pools_of(&mended), [PRODUCTION]);
    let again = renew_for_new_receipt(&mut bench, &on_backup);
    assert_eq!(again.as_ref(), Some(&mended), "the old receipt is renewed, too");
    assert_eq!(renew_for_new_receipt(&mut bench, &mended), None);
}

/// The engine may not have received the new receipt. If this node died, the engine would show the
/// old receipt at another node.
#[test]
fn the_backup_unit_is_returned_when_the_old_receipt_has_expired() {
    let (mut bench, on_production, on_backup) = with_a_draining_backup_set();
    bench.checkin(&on_production);
    bench.renew(&on_backup, 1_000);
    let allocated =
        |bench: &GrantorFixture| bench.replica.ledger.pool_totals(BACKUP).unwrap().live.get();
    let ttl_ms = bench.timings().checkout_ttl_ms;
    bench.advance(ttl_ms / 2);
    bench.renew(&on_backup, 1_000);
    bench.advance(ttl_ms / 2 - 100);
    assert_eq!(allocated(&bench), 1);
    bench.advance(2_000);
    assert_eq!(allocated(&bench), 0);
    assert_eq!(bench.grantor.status().running, 1, "the call still runs");
}

#[test]
fn waiting_requests_get_free_units_before_running_calls_move_to_them() {
    let (mut bench, on_production, on_backup) = with_a_draining_backup_set();
    let waiting = bench.submit(with_wait(5_000, checkout_item(3, &[("cpa", 1)])));
    bench.advance(100);
    assert_eq!(renew_for_new_receipt(&mut bench, &on_backup), None);
    bench.checkin(&on_production);
    bench.advance(500);
    assert!(matches!(bench.answer(waiting), Some(GrantorResponse::Granted { .. })));
}
