//! Tests of *autonomy* in the ledger: a license set may allow the nodes of its home site to keep
//! granting its units during a partition, for longer than a lease lasts.
//!
//! A node that has been silent for a whole lease is *isolated*. Its ordinary units are frozen, so
//! that its checkouts can move to other nodes. Units with an autonomy stay live until that has run
//! out as well. Each test starts from [`ledger_with_autonomy`], where node 1 holds both kinds.

use leasehold_types::entitlement::LicenseSet;

use super::outcomes::apply_action;
use crate::command::{ActionOutcome, ActionRefusal, Command, CommandOutcome, Heartbeat};
use crate::event::EventKind;
use crate::id::{AllocationId, NodeId};
use crate::testing::fixture::*;
use crate::units::Units;
use crate::{AllocationState, FrozenLease, Ledger, Placement};

const LEASE_MS: u64 = 10_000;
const AUTONOMY_MS: u64 = 60_000;

/// Node 1 is at site east, and node 2 at site west. Node 1 holds 4 units of the set `eastern`,
/// which has its home at east and an autonomy of a minute, and 3 units of the set `all`, which has
/// neither. Returns both allocations of node 1, in this order.
fn ledger_with_autonomy() -> (Ledger, AllocationId, AllocationId) {
    let eastern = LicenseSet {
        autonomy_s: Some(AUTONOMY_MS / 1_000),
        ..with_home("east", production_set("eastern", &[("cpa", 10)]))
    };
    let sets = vec![eastern, production_set("all", &[("cpa", 10)])];
    let mut ledger = bootstrapped_ledger(&[(1, "east"), (2, "west")], sets);
    open_next_lease(&mut ledger, 1, 1);
    open_next_lease(&mut ledger, 2, 2);
    let autonomous = draw_allocation(&mut ledger, 1, FIRST_POOL, 4);
    let ordinary = draw_allocation(&mut ledger, 1, SECOND_POOL, 3);
    (ledger, autonomous, ordinary)
}

fn allocation_state(ledger: &Ledger, allocation: AllocationId) -> AllocationState {
    ledger.allocation(allocation).unwrap().state
}

/// Applies the next heartbeat of node 1, which acknowledges the node's view (its copy of its
/// allocations) as of ledger version `view_version`.
fn apply_next_heartbeat(ledger: &mut Ledger, view_version: u64) {
    let lease = ledger.node(NodeId(1)).unwrap().lease.clone().unwrap();
    let seq = lease.seq + 1;
    let heartbeats =
        vec![Heartbeat { node: NodeId(1), epoch: lease.epoch, seq, view_version, applied: None }];
    let heartbeat = Command::Heartbeat { heartbeats, wall_ms: 1_000, elapsed_ms: 0 };
    assert_eq!(ledger.apply(&heartbeat), CommandOutcome::LeasesRenewed(vec![true]));
}

/// Sets the autonomy of the set `eastern` by an operator's order.
fn set_autonomy(ledger: &mut Ledger, autonomy_ms: u64) {
    let set = "eastern".parse().unwrap();
    let placement = Placement { autonomy_ms: Some(autonomy_ms), ..Placement::default() };
    let after = ledger.placement_number(&set);
    apply_ok(ledger, &as_order(Command::Place { set, after, placement }));
}

#[test]
fn an_isolated_node_keeps_its_epoch_and_the_units_that_have_an_autonomy() {
    let (mut ledger, autonomous, ordinary) = ledger_with_autonomy();
    let node = NodeId(1);
    let epoch = newest_epoch(&ledger, 1);
    freeze_after_silence(&mut ledger, 1, LEASE_MS);
    assert_eq!(allocation_state(&ledger, autonomous), AllocationState::Live);
    assert_eq!(allocation_state(&ledger, ordinary), AllocationState::Frozen(FrozenLease::Ended));
    assert!(has_event(&ledger, &EventKind::NodeIsolated { node, epoch, units: 4 }));
    let view = ledger.view(node);
    assert!(view.live && view.partial_freeze_version == ledger.version());
    assert!(!ledger.view(NodeId(2)).live_epochs.contains_key(&node), "node 2 can't reach node 1");
    // Until its next heartbeat, the isolated node can return units, but gets none.
    let isolated = ActionOutcome::Refused(ActionRefusal::Isolated);
    assert_eq!(
        apply_action(&mut ledger, 1, draw(FIRST_POOL, 1)),
        ActionOutcome::Drawn { units: Units::ZERO }
    );
    assert_eq!(apply_action(&mut ledger, 1, reclaim(1, &[(ordinary, 1)])), isolated);
    assert_eq!(apply_action(&mut ledger, 1, return_units(autonomous, 1)), ActionOutcome::Done);
    apply_next_heartbeat(&mut ledger, 0);
    assert!(has_event(&ledger, &EventKind::NodeReconnected { node, epoch }));
    assert_eq!(apply_action(&mut ledger, 1, reclaim(1, &[(ordinary, 1)])), ActionOutcome::Done);
    // A silence as long as the autonomy freezes the remaining units, and ends the lease.
    freeze_after_silence(&mut ledger, 1, AUTONOMY_MS);
    assert_eq!(allocation_state(&ledger, autonomous), AllocationState::Frozen(FrozenLease::Ended));
    assert!(!ledger.view(node).live);
}

#[test]
fn units_of_an_isolated_node_are_withheld_and_other_lines_of_the_checkout_can_move() {
    let (mut ledger, autonomous, ordinary) = ledger_with_autonomy();
    freeze_after_silence(&mut ledger, 1, LEASE_MS);
    // Node 2 tries to take over a checkout of node 1, which may still grant some of its units.
    let withheld = ActionOutcome::Withheld { allocations: vec![autonomous] };
    assert_eq!(
        apply_action(&mut ledger, 2, reclaim(1, &[(autonomous, 1), (ordinary, 1)])),
        withheld
    );
    assert_eq!(apply_action(&mut ledger, 2, reclaim(1, &[(ordinary, 1)])), ActionOutcome::Done);
}

/// A view contains the configured autonomy, and not the one that is written on the allocation.
/// Otherwise a node could rely on the longer time after the ledger has shortened it.
#[test]
fn a_longer_autonomy_applies_at_once_and_a_shorter_one_once_the_node_knows_of_it() {
    let (mut ledger, autonomous, _) = ledger_with_autonomy();
    set_autonomy(&mut ledger, 2 * AUTONOMY_MS);
    let with_longer_autonomy = ledger.clone();
    freeze_after_silence(&mut ledger, 1, AUTONOMY_MS);
    assert_eq!(
        allocation_state(&ledger, autonomous),
        AllocationState::Live,
        "node 1 may know the longer time"
    );

    let mut ledger = with_longer_autonomy;
    let old_version = ledger.version();
    set_autonomy(&mut ledger, AUTONOMY_MS);
    let view = ledger.view_since(NodeId(1), old_version);
    assert!(
        view.allocations
            .iter()
            .any(|held| held.allocation == autonomous && held.autonomy_ms == AUTONOMY_MS)
    );
    let survives_silence = |ledger: &Ledger| {
        let mut ledger = ledger.clone();
        freeze_after_silence(&mut ledger, 1, AUTONOMY_MS);
        allocation_state(&ledger, autonomous) == AllocationState::Live
    };
    apply_next_heartbeat(&mut ledger, old_version);
    assert!(survives_silence(&ledger), "node 1 may still rely on the longer time");
    let view_version = ledger.version();
    apply_next_heartbeat(&mut ledger, view_version);
    assert!(!survives_silence(&ledger));
}

#[test]
fn units_that_move_to_another_site_lose_their_autonomy() {
    let (mut ledger, autonomous, _) = ledger_with_autonomy();
    assert_eq!(
        apply_action(&mut ledger, 1, hand_over(1, 2, &[(autonomous, 2)])),
        ActionOutcome::Done
    );
    freeze_after_silence(&mut ledger, 2, LEASE_MS);
    assert!(!ledger.view(NodeId(2)).live);
}
