//! Tests of *autonomy* in the ledger: a license set may allow the nodes of its home site to keep
//! granting its units during a partition, for longer than a lease lasts.
//!
//! A node that has been silent for a whole lease is *isolated*. Its ordinary units are frozen, so
//! that its checkouts can move to other nodes. Units with an autonomy stay live until that has run
//! out as well. Each test starts from [`ledger_with_autonomy`], where node 1 holds both kinds.

use leasehold_types::entitlement::LicenseSet;

use super::outcomes::apply_action;
use crate::command::{
    ActionOutcome, ActionRefusal, Announcement, Command, CommandOutcome, Heartbeat,
};
use crate::event::EventKind;
use crate::id::{AllocationId, NodeId};
use crate::testing::fixture::*;
use crate::units::Units;
use crate::{AllocationState, FrozenLease, Ledger, Level, Placement};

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
    apply_ok(ledger, &place_autonomy(ledger, "eastern", autonomy_ms));
}

fn place_autonomy(ledger: &Ledger, set: &str, autonomy_ms: u64) -> Command {
    let set = set.parse().unwrap();
    let placement = Placement { autonomy_ms: Some(autonomy_ms), ..Placement::default() };
    as_order(Command::Place { after: ledger.placement_number(&set), set, placement })
}

fn announce_role(ledger: &mut Ledger, grants_licenses: bool) {
    let announcement = Announcement { grants_licenses, ..announcement("0.7.0") };
    apply_ok(ledger, &Command::Announce { node: NodeId(1), announcement });
}

fn is_east_healthy(ledger: &Ledger) -> Option<bool> {
    ledger.sites().find(|(name, _)| name.as_str() == "east").map(|(_, site)| site.is_healthy)
}

#[test]
fn from_level_7_on_an_operator_can_give_a_set_without_a_home_an_autonomy_at_all_sites() {
    let (mut ledger, _, floating) = ledger_with_autonomy();
    let place = place_autonomy(&ledger, "all", AUTONOMY_MS);
    set_level(&mut ledger, Level(6));
    assert!(matches!(ledger.apply(&place), CommandOutcome::Refused(_)));
    ledger.enter_level(Level(7));
    apply_ok(&mut ledger, &place);
    assert_eq!(ledger.configured_autonomy_ms(NodeId(2), SECOND_POOL), AUTONOMY_MS);
    freeze_after_silence(&mut ledger, 1, LEASE_MS);
    assert_eq!(allocation_state(&ledger, floating), AllocationState::Live);
    // The backup sets must go on while the units are missing.
    apply_ok(&mut ledger, &remove(NodeId(1)));
    assert_eq!(is_east_healthy(&ledger), Some(false));
    let powered_off = true;
    let fence = Command::Fence { node: NodeId(1), epoch: newest_epoch(&ledger, 1), powered_off };
    apply_ok(&mut ledger, &as_order(fence));
    unfreeze_all(&mut ledger);
    assert_eq!(is_east_healthy(&ledger), None);
}

#[test]
fn level_7_does_not_revive_the_autonomy_of_a_set_that_has_lost_its_home() {
    let (mut ledger, ..) = ledger_with_autonomy();
    set_level(&mut ledger, Level(6));
    set_autonomy(&mut ledger, AUTONOMY_MS);
    let sets = || ["eastern", "all"].map(|name| production_set(name, &[("cpa", 10)])).to_vec();
    apply_ok(&mut ledger, &install(2, sets()));
    ledger.enter_level(Level(7));
    apply_ok(&mut ledger, &install(3, sets()));
    assert_eq!(ledger.configured_autonomy_ms(NodeId(1), FIRST_POOL), 0);
}

#[test]
fn a_witness_has_no_autonomy_and_is_an_outage_only_while_it_has_units() {
    let (mut ledger, autonomous, _) = ledger_with_autonomy();
    apply_ok(&mut ledger, &admit(3, "east"));
    open_next_lease(&mut ledger, 3, 3);
    let stored_ms = |ledger: &Ledger| ledger.allocation(autonomous).unwrap().autonomy_ms;
    announce_role(&mut ledger, false);
    let version = ledger.version();
    apply_next_heartbeat(&mut ledger, version);
    assert_eq!(stored_ms(&ledger), 0);

    let mut failed = ledger.clone();
    freeze(&mut failed, 1);
    assert_eq!(is_east_healthy(&failed), Some(false));
    unfreeze_all(&mut failed);
    assert_eq!(is_east_healthy(&failed), Some(true));

    announce_role(&mut ledger, true);
    assert_eq!(stored_ms(&ledger), AUTONOMY_MS);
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
