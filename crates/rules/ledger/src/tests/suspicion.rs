//! Backup sets start on a suspicion, and count on use.

use crate::command::{Command, CommandOutcome, CommandRefusal};
use crate::id::{NodeId, SetName};
use crate::testing::fixture::*;
use crate::{Ledger, SetState};

/// Two nodes at one site, and a backup set. Node 1 holds units.
fn one_site() -> Ledger {
    let spare = backup_for("east", production_set("spare", &[("cpa", 3)]));
    let sets = vec![production_set("all", &[("cpa", 4)]), spare];
    let mut ledger = bootstrapped_ledger(&[(1, "east"), (2, "east")], sets);
    open_next_lease(&mut ledger, 1, 1);
    open_next_lease(&mut ledger, 2, 1);
    draw_allocation(&mut ledger, 1, FIRST_POOL, 2);
    ledger
}

fn spare() -> SetName {
    "spare".parse().unwrap()
}

fn state(ledger: &Ledger) -> SetState {
    ledger.sets().get(&spare()).unwrap().state
}

fn suspect(ledger: &Ledger) -> Command {
    Command::Suspect { node: NodeId(1), epoch: newest_epoch(ledger, 1), seq: 0 }
}

fn hear(ledger: &mut Ledger) {
    ledger.apply(&heartbeat(1, newest_epoch(ledger, 1), 1));
}

#[test]
fn a_suspicion_starts_the_set_at_once_and_counts_only_if_a_unit_was_used() {
    for is_used in [false, true] {
        let mut ledger = one_site();
        ledger.apply(&suspect(&ledger));
        assert_eq!(state(&ledger), SetState::Active);
        assert_eq!(ledger.pool_totals(FIRST_POOL).unwrap().live.get(), 2);
        if is_used {
            apply_ok(&mut ledger, &Command::CountActivation { set: spare() });
        }
        assert_eq!(ledger.activation_counts().len(), usize::from(is_used));
        hear(&mut ledger);
        advance_clock(&mut ledger, 30_000);
        assert_eq!(state(&ledger), SetState::Standby);
        assert_eq!(ledger.episodes().count(), usize::from(is_used));
    }
}

#[test]
fn a_suspicion_that_a_heartbeat_has_overtaken_is_refused() {
    let mut ledger = one_site();
    hear(&mut ledger);
    let outcome = ledger.apply(&suspect(&ledger));
    assert_eq!(outcome, CommandOutcome::Refused(CommandRefusal::Renewed { seq: 0 }));
}

#[test]
fn frozen_units_are_an_outage_after_a_crash_but_not_after_a_planned_stop() {
    let mut stopped = one_site();
    let (&allocation, _) = stopped.allocations().next().unwrap();
    let used = vec![crate::command::AllocationLine { allocation, units: unit_count(1) }];
    let epoch = newest_epoch(&stopped, 1);
    apply_ok(&mut stopped, &Command::CloseLease { node: NodeId(1), epoch, used });
    assert_eq!(state(&stopped), SetState::Standby);

    let mut crashed = one_site();
    open_next_lease(&mut crashed, 1, 1);
    advance_clock(&mut crashed, 40_000);
    assert_eq!(state(&crashed), SetState::Active);
    unfreeze_all(&mut crashed);
    advance_clock(&mut crashed, 30_000);
    assert_eq!(state(&crashed), SetState::Standby);
}

#[test]
fn the_failure_of_a_witness_starts_no_set() {
    let mut ledger = one_site();
    let announcement = crate::command::Announcement { grants_licenses: false, ..announcement("1") };
    let (node, epoch) = (NodeId(2), newest_epoch(&ledger, 2));
    apply_ok(&mut ledger, &Command::Announce { node, announcement });
    apply_ok(&mut ledger, &Command::Suspect { node, epoch, seq: 0 });
    assert_eq!(state(&ledger), SetState::Standby);
}
