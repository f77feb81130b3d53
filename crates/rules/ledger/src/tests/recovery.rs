//! Tests of [`Ledger::recover`]. Node 1 at site east survives, and node 2 at site west is lost.

use leasehold_types::entitlement::LicenseSet;

use crate::command::{AllocationLine, Command, CommandOutcome, CommandRefusal};
use crate::event::EventKind;
use crate::id::{AllocationId, NodeId};
use crate::testing::fixture::*;
use crate::usage::Series;
use crate::{
    AllocationState, ClosedLease, FLOOR_LEVEL, FrozenLease, Ledger, Level, RecoveryEdit,
    RecoveryMode, SetState,
};

const REBUILD: RecoveryMode = RecoveryMode::Rebuild { longest_checkout_ms: 60_000 };

/// Node 1 holds 4 units of the set `all`, and node 2 holds 5 of `western`, whose autonomy is an
/// hour. Returns these allocations.
fn two_sites() -> (Ledger, AllocationId, AllocationId) {
    let units = [("cpa", 10)];
    let western = LicenseSet {
        autonomy_s: Some(3_600),
        ..with_home("west", production_set("western", &units))
    };
    let sets = vec![
        production_set("all", &units),
        western,
        backup_for("west", production_set("spare", &units)),
    ];
    let mut ledger = bootstrapped_ledger(&[(1, "east"), (2, "west")], sets);
    open_next_lease(&mut ledger, 1, 1);
    open_next_lease(&mut ledger, 2, 2);
    let kept = draw_allocation(&mut ledger, 1, FIRST_POOL, 4);
    let lost = draw_allocation(&mut ledger, 2, SECOND_POOL, 5);
    (ledger, kept, lost)
}

fn recover(ledger: &mut Ledger, mode: RecoveryMode, closed_leases: Vec<ClosedLease>) {
    let survivor = ledger.node(NodeId(1)).unwrap();
    ledger.recover(&RecoveryEdit {
        mode,
        survivors: [(NodeId(1), (survivor.site.clone(), survivor.name.clone()))].into(),
        closed_leases,
        order: order_by_anna(),
        wall_ms: 1_000,
        next_series: Series(ledger.version()),
    });
    assert_eq!(ledger.check_untrusted(), Ok(()));
}

#[test]
fn a_takeover_frees_the_survivors_idle_units_and_withholds_the_lost_ones_until_a_fence() {
    let (mut ledger, kept, lost) = two_sites();
    assert_eq!(ledger.takeover_wait_ms(&[NodeId(2)].into()), 3_636_000 + 30_550);
    let used = vec![AllocationLine { allocation: kept, units: unit_count(1) }];
    let closed = ClosedLease { node: NodeId(1), epoch: newest_epoch(&ledger, 1), used };
    recover(&mut ledger, RecoveryMode::Takeover, vec![closed]);
    assert_eq!(ledger.pools()[&FIRST_POOL].reserve, 9);
    let state = |ledger: &Ledger| ledger.allocation(lost).unwrap().state;
    assert_eq!(state(&ledger), AllocationState::Frozen(FrozenLease::MaybeLive));

    let epoch = newest_epoch(&ledger, 2);
    let fence = |powered_off| Command::Fence { node: NodeId(2), epoch, powered_off };
    let is_removed = CommandRefusal::RemovedNode { node: NodeId(2) };
    assert_eq!(ledger.apply(&fence(false)), CommandOutcome::Refused(is_removed));
    apply_ok(&mut ledger, &fence(true));
    assert_eq!(state(&ledger), AllocationState::Frozen(FrozenLease::Ended));
}

#[test]
fn backup_sets_cover_a_lost_site_until_operators_give_it_up_and_its_units_are_free() {
    let (mut ledger, ..) = two_sites();
    recover(&mut ledger, RecoveryMode::Takeover, Vec::new());
    let spare = |ledger: &Ledger| ledger.sets().get(&"spare".parse().unwrap()).unwrap().state;
    advance_clock(&mut ledger, 6_000);
    assert_eq!(spare(&ledger), SetState::Active);
    apply_ok(&mut ledger, &remove(NodeId(2)));
    assert_eq!(spare(&ledger), SetState::Active);
    let epoch = newest_epoch(&ledger, 2);
    apply_ok(&mut ledger, &Command::Fence { node: NodeId(2), epoch, powered_off: true });
    unfreeze_all(&mut ledger);
    assert_eq!(spare(&ledger), SetState::Standby);
}

#[test]
fn a_rebuild_opens_no_lease_until_its_own_closure_ends() {
    let (mut ledger, _, lost) = two_sites();
    recover(&mut ledger, REBUILD, Vec::new());
    assert_eq!(ledger.allocations().count(), 0);
    let first = ledger.closure().unwrap();
    assert_eq!(first.wait_ms, 60_850);
    // A second rebuild does not shorten the wait.
    recover(&mut ledger, RecoveryMode::Rebuild { longest_checkout_ms: 0 }, Vec::new());
    let second = ledger.closure().unwrap();
    assert_eq!(second.wait_ms, first.wait_ms);

    apply_ok(&mut ledger, &Command::Reopen { closure: first.number });
    let refused = ledger.apply(&open(1, 3, newest_epoch(&ledger, 1)));
    assert_eq!(refused, CommandOutcome::Refused(CommandRefusal::Closed));
    apply_ok(&mut ledger, &Command::Reopen { closure: second.number });
    assert!(open_next_lease(&mut ledger, 1, 3).0 > lost.0 + (1 << 32));
}

#[test]
fn a_rebuild_after_a_takeover_keeps_waiting_for_the_nodes_that_may_still_run() {
    let (mut ledger, kept, lost) = two_sites();
    recover(&mut ledger, RecoveryMode::Takeover, Vec::new());
    let mut restored = ledger.without_allocations();
    recover(&mut restored, REBUILD, Vec::new());
    assert_eq!([kept, lost].map(|id| allocation_units(&restored, id)), [None, Some(5)]);
}

#[test]
fn only_the_stopped_lease_of_a_removed_node_ends_without_its_autonomy() {
    let (mut ledger, _, lost) = two_sites();
    let node = NodeId(2);
    let [other_epoch, epoch] = [1, 2].map(|node| newest_epoch(&ledger, node));
    let confirm = |ledger: &mut Ledger, epoch| {
        apply_ok(ledger, &Command::ConfirmStopped { node, epoch });
        ledger.allocation(lost).unwrap().state
    };
    assert_eq!(confirm(&mut ledger, epoch), AllocationState::Live);
    apply_ok(&mut ledger, &remove(node));
    assert_eq!(confirm(&mut ledger, other_epoch), AllocationState::Frozen(FrozenLease::MaybeLive));
    assert_eq!(confirm(&mut ledger, epoch), AllocationState::Frozen(FrozenLease::Ended));
}

#[test]
fn a_recovery_raises_an_old_ledger_to_the_floor_and_no_further() {
    for mode in [RecoveryMode::Takeover, REBUILD] {
        for from in (1..=NEWEST_LEVEL.0).map(Level) {
            let (mut ledger, ..) = two_sites();
            ledger.level = from;
            recover(&mut ledger, mode, Vec::new());
            assert_eq!(ledger.level(), from.max(FLOOR_LEVEL));
            let raised = EventKind::LevelRaised { from, to: FLOOR_LEVEL };
            assert_eq!(has_event(&ledger, &raised), from < FLOOR_LEVEL);
            ledger.events = Default::default();
            assert_eq!(ledger.recovered_unix_ms(), 1_000, "the time outlasts the event log");
        }
    }
}
