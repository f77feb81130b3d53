//! Preallocation: the leader pushes idle license units to nodes before they ask for them.
//!
//! A license set may have a *home* site and an *autonomy*. The autonomy is a duration: for that
//! long, the home's nodes may keep granting the set's units during a network partition. They can't
//! get more units while they are cut off, so they must hold them beforehand.
//!
//! A *pool* is one feature of one set, and its *reserve* is the units that no node holds. Every
//! 2 s, the leader spreads each reserve over the home's nodes. If there is nothing to spread, it
//! rebalances their free units by a *recall*, which asks a node to return units to the reserve.
//!
//! Example with three nodes at the home site, and no checkouts in between:
//!
//! ```text
//! round   reserve   free units    action
//!   1       30       0  50  10    allocate 20 to the first node and 10 to the third
//!   2        0      20  50  20    an equal share is 30, so recall 20 from the second
//!   3       20      20  30  20    allocate 10 each to the first and the third
//!   4        0      30  30  30    none
//! ```

use std::collections::BTreeMap;

use leasehold_ledger::command::Command;
use leasehold_ledger::id::{NodeId, PoolId, SiteName};
use leasehold_ledger::time::Now;
use leasehold_ledger::units::Units;
use leasehold_ledger::{AwayPolicy, Ledger, Replica, SetRecord};
use leasehold_messages::Recall;

use super::Allocator;
use super::message::AllocatorEffect;

/// How often units are moved to their home sites. That is rare compared with all other work. A node
/// that needs units at once requests them itself.
const PREALLOCATION_INTERVAL_MS: u64 = 2_000;
/// The batch size of `Allocate` commands in one log entry: some tens of KiB. The rest follows with
/// the next tick.
const MAX_ALLOCATIONS_PER_ENTRY: usize = 1_024;
/// A node's surplus is its free units above an equal share. The surplus is recalled only if it is
/// more than a quarter of the share and more than two units. Smaller differences don't matter,
/// because checkouts come and go.
const IMBALANCE_DIVISOR: u64 = 4;
const MIN_IMBALANCE_UNITS: u64 = 2;

/// Free units of one pool at the nodes of its home site.
type FreeUnitsByNode = BTreeMap<NodeId, u64>;

impl Allocator {
    /// Runs a round of preallocation, if one is due. Returns the commands that move units from the
    /// reserve to their home site. Recalls need no commit, so they are queued as effects.
    pub(super) fn preallocate(&mut self, now: Now, replica: &Replica) -> Vec<Command> {
        if now.steady < self.next_preallocation_at {
            return Vec::new();
        }
        self.next_preallocation_at = now.steady + PREALLOCATION_INTERVAL_MS;
        let ledger = &replica.ledger;
        let mut commands = Vec::new();
        let sets_with_autonomy = ledger.sets().iter().filter(|(_, set)| set.autonomy_ms > 0);
        for (set_name, set) in sets_with_autonomy {
            let Some(home) = &set.home else { continue };
            // No other site could use a resident set anyway.
            if !is_stably_healthy(ledger, home) && !set.is_resident_backup() {
                continue;
            }
            let pools = ledger.pools().iter().filter(|(_, pool)| pool.spec.set == *set_name);
            for pool in pools.flat_map(|(id, _)| ledger.parts_of(*id).chain([*id])) {
                if commands.len() >= MAX_ALLOCATIONS_PER_ENTRY {
                    // The log entry is full, so run again with the next tick.
                    self.next_preallocation_at = now.steady;
                    return commands;
                }
                let Some(free_by_node) = self.free_units_at_home(ledger, home, pool) else {
                    continue;
                };
                // A node may have returned these units for a caller who waits at another one.
                let awaited = self.recent_requests.needed_anywhere(now.steady, pool);
                let units_to_move =
                    units_to_preallocate(ledger, home, set, pool).saturating_sub(awaited);
                if units_to_move > 0 {
                    let shares = distribute_evenly(&free_by_node, units_to_move);
                    commands.extend(shares.filter_map(|(node, units)| {
                        let epoch = ledger.lease(node)?.epoch;
                        Some(Command::Allocate { node, epoch, pool, units })
                    }));
                } else {
                    self.rebalance(&free_by_node, pool);
                }
            }
        }
        commands
    }

    /// Free units of the pool at each connected node of its home site, except witnesses. `None` if
    /// one of these nodes has not reported yet, or if there is none.
    fn free_units_at_home(
        &self,
        ledger: &Ledger,
        home: &SiteName,
        pool: PoolId,
    ) -> Option<FreeUnitsByNode> {
        let mut free_by_node = FreeUnitsByNode::new();
        for (node, lease) in ledger.connected_leases() {
            if ledger.node(node).is_some_and(|record| record.site == *home && !record.is_witness())
            {
                let report = self.report_in_epoch(node, lease.epoch)?;
                free_by_node.insert(node, report.free_units(pool));
            }
        }
        if free_by_node.is_empty() { None } else { Some(free_by_node) }
    }

    /// Recalls the surplus of each node. A later round distributes it from the reserve.
    fn rebalance(&mut self, free_by_node: &FreeUnitsByNode, pool: PoolId) {
        for (node, units) in surpluses(free_by_node) {
            // No request waits for these units, so the recall has the lowest priority.
            let recalls = vec![Recall { pool, units, waited_ms: 0 }];
            self.effects.push_back(AllocatorEffect::Recall { node, recalls });
        }
    }
}

/// The nodes that have far more free units than an equal share, and how many more.
fn surpluses(free_by_node: &FreeUnitsByNode) -> impl Iterator<Item = (NodeId, u64)> {
    // Reported numbers are not trusted, so the sum saturates.
    let total_free = free_by_node.values().copied().fold(0, u64::saturating_add);
    let share = total_free / free_by_node.len().max(1) as u64;
    let tolerance = (share / IMBALANCE_DIVISOR).max(MIN_IMBALANCE_UNITS);
    free_by_node
        .iter()
        .map(move |(node, free)| (*node, free.saturating_sub(share)))
        .filter(move |(_, surplus)| *surplus > tolerance)
}

/// Whether the site is healthy and its last outage is over. An outage ends only after the site has
/// been healthy for some time, so a flapping site gets no units. That matters because units at a
/// failed site stay locked until their autonomy is over. Each new failure would lock the
/// preallocated units again, and no other site could use them.
fn is_stably_healthy(ledger: &Ledger, home: &SiteName) -> bool {
    let site = ledger.sites().find(|(name, _)| *name == home);
    site.is_some_and(|(_, site)| site.is_healthy && site.outage.is_none())
}

/// How many units of the reserve should move to the home site.
fn units_to_preallocate(ledger: &Ledger, home: &SiteName, set: &SetRecord, pool: PoolId) -> u64 {
    // The set may be unusable even at its home, for example because its contract has ended.
    let is_usable_at_home = ledger
        .pools()
        .get(&pool.whole())
        .is_some_and(|record| ledger.sets().check_draw(&record.spec, home).is_ok());
    let reserve = if is_usable_at_home || ledger.may_stock(home, pool) {
        ledger.reserve(pool).get()
    } else {
        0
    };
    // `away` says when sites other than the home may use the set.
    match set.away {
        // Other sites may use idle units, but `set.keep` units are set aside for the home. So the
        // home is only topped up to that number.
        AwayPolicy::Idle => {
            let held_at_home = ledger.units_drawn_by_site(home, pool);
            let missing = set.keep.saturating_sub(held_at_home);
            reserve.min(missing)
        }
        // No other site may use the units while the home is up, so all of them move.
        AwayPolicy::Never | AwayPolicy::HomeDown => reserve,
    }
}

/// Distributes `units` by water filling: the nodes with the fewest free units are filled up to a
/// common level. Returns the units for each node that gets any.
///
/// Example: 30 units for nodes with 0, 50 and 10 free units. The level of all three would be
/// 90 / 3 = 30, so the node with 50 is left out. The level of the other two is 40 / 2 = 20, so they
/// get 20 and 10 units.
fn distribute_evenly(
    free_by_node: &FreeUnitsByNode,
    units: u64,
) -> impl Iterator<Item = (NodeId, Units)> {
    // Sorted by free units, the fewest first.
    let mut recipients: Vec<(u64, NodeId)> =
        free_by_node.iter().map(|(node, free)| (*free, *node)).collect();
    recipients.sort_unstable();
    let mut total = recipients.iter().map(|(free, _)| *free).fold(units, u64::saturating_add);
    // Leave out nodes that are already above the level.
    while let Some((max_free, _)) = recipients.last().copied()
        && max_free > total / recipients.len() as u64
    {
        total = total.saturating_sub(max_free);
        recipients.pop();
    }
    let recipient_count = recipients.len().max(1) as u64;
    let level = total / recipient_count;
    let remainder = total % recipient_count;
    (0..).zip(recipients).filter_map(move |(rank, (free, node))| {
        // The first nodes get one unit of the remainder each.
        let target = level + u64::from(rank < remainder);
        let units = Units::new(target.saturating_sub(free)).ok()?;
        if units.is_zero() { None } else { Some((node, units)) }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_with_far_more_free_units_than_others_return_the_surplus() {
        let surpluses_of = |free: &[u64]| {
            let free = (1..).map(NodeId).zip(free.iter().copied()).collect();
            surpluses(&free).map(|(node, units)| (node.0, units)).collect::<Vec<_>>()
        };
        assert_eq!(surpluses_of(&[1_000, 0]), [(1, 500)]);
        assert_eq!(surpluses_of(&[u64::MAX]), []);
        assert_eq!(
            surpluses_of(&[u64::MAX, u64::MAX, 0]),
            [(1, u64::MAX / 3 * 2), (2, u64::MAX / 3 * 2)]
        );
    }

    #[test]
    fn nodes_with_the_fewest_free_units_are_filled_up_first() {
        let distribute = |free: &[u64], units| {
            let free = (1..).map(NodeId).zip(free.iter().copied()).collect();
            let mut shares: Vec<(u64, u64)> = distribute_evenly(&free, units)
                .map(|(node, units)| (node.0, units.get()))
                .collect();
            shares.sort_unstable();
            shares
        };
        assert_eq!(distribute(&[0, 0, 0], 100), [(1, 34), (2, 33), (3, 33)]);
        assert_eq!(distribute(&[0, 50, 10], 30), [(1, 20), (3, 10)]);
        assert_eq!(distribute(&[5], 1), [(1, 1)]);
        assert_eq!(distribute(&[5, 5], 0), []);
    }
}
