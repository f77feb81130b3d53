//! Sets with an autonomy keep their idle units at their home site. If that site is cut off, its
//! nodes can't get more units. The free units are spread evenly over these nodes.

use std::collections::BTreeMap;

use super::Allocator;
use super::message::AllocatorEffect;
use crate::grantor::message::Recall;
use crate::id::{NodeId, PoolId, SiteName};
use crate::ledger::command::Command;
use crate::ledger::{AwayPolicy, Ledger, Replica, SetRecord};
use crate::time::Now;
use crate::units::Units;

/// How often units are moved to their home sites. That is rare compared with all other work. A node
/// that lacks units at once asks for them itself.
const PREALLOCATION_INTERVAL_MS: u64 = 2_000;
/// How many `Allocate` commands one log entry takes: some tens of KiB. The others follow with the next
/// tick.
const MAX_ALLOCATIONS_PER_ENTRY: usize = 1_024;
/// A node is asked to return what it has above its share, but only if that is more than a quarter
/// of the share and more than two units. Smaller differences don't matter, because calls come and
/// go.
const IMBALANCE_DIVISOR: u64 = 4;
const MIN_IMBALANCE_UNITS: u64 = 2;

/// Free units of one pool at the nodes of its home.
type FreeUnitsByNode = BTreeMap<NodeId, u64>;

impl Allocator {
    /// Moves units from the reserve to their home site. If there are none to move, it recalls free
    /// units from nodes that have far more than the others.
    pub(super) fn preallocate(&mut self, now: Now, replica: &Replica) -> Vec<Command> {
        if now.steady < self.next_preallocation_at {
            return Vec::new();
        }
        self.next_preallocation_at = now.steady + PREALLOCATION_INTERVAL_MS;
        let (ledger, mut commands) = (&replica.ledger, Vec::new());
        let sets = ledger.sets().iter().filter(|(_, set)| set.autonomy_ms > 0);
        for (name, set) in sets {
            let Some(home) = set.home.as_ref().filter(|home| is_stably_healthy(ledger, home))
            else {
                continue;
            };
            let pools = ledger.pools().iter().filter(|(_, pool)| pool.spec.set == *name);
            for pool in pools.map(|(id, _)| *id) {
                if commands.len() >= MAX_ALLOCATIONS_PER_ENTRY {
                    self.next_preallocation_at = now.steady;
                    return commands;
                }
                let Some(free) = self.free_units_at_home(ledger, home, pool) else { continue };
                let units = units_to_preallocate(ledger, home, set, pool);
                if units > 0 {
                    commands.extend(distribute_evenly(&free, units).filter_map(|(node, units)| {
                        let epoch = ledger.lease(node)?.epoch;
                        Some(Command::Allocate { node, epoch, pool, units })
                    }));
                } else {
                    self.rebalance(&free, pool);
                }
            }
        }
        commands
    }

    /// Free units of the pool at each node of its home site. `None`: a node there has not reported
    /// its use yet, or no node there is in contact.
    fn free_units_at_home(
        &self,
        ledger: &Ledger,
        home: &SiteName,
        pool: PoolId,
    ) -> Option<FreeUnitsByNode> {
        let heard = ledger.leases().filter(|(_, lease)| lease.is_live_and_connected());
        let at_home = heard.filter(|(node, _)| ledger.site_of(*node) == Some(home));
        let free = at_home.map(|(node, lease)| {
            let known = self.node_reports.get(&node).filter(|known| known.epoch == lease.epoch)?;
            Some((node, known.free_units(pool)))
        });
        free.collect::<Option<FreeUnitsByNode>>().filter(|free| !free.is_empty())
    }

    fn rebalance(&mut self, free: &FreeUnitsByNode, pool: PoolId) {
        for (node, units) in surpluses(free) {
            let recalls = vec![Recall { pool, units, waited_ms: 0 }];
            self.effects.push_back(AllocatorEffect::Recall { node, recalls });
        }
    }
}

/// Nodes that have far more free units than their share, and how many more. Reported numbers are
/// not trusted, so the sums saturate.
fn surpluses(free: &FreeUnitsByNode) -> impl Iterator<Item = (NodeId, u64)> {
    let sum = free.values().fold(0, |sum: u64, it| sum.saturating_add(*it));
    let share = sum / free.len().max(1) as u64;
    let uneven = (share / IMBALANCE_DIVISOR).max(MIN_IMBALANCE_UNITS);
    let surplus = free.iter().map(move |(node, free)| (*node, free.saturating_sub(share)));
    surplus.filter(move |(_, surplus)| *surplus > uneven)
}

/// Whether the site is healthy and its last outage is over: that ends only after the site has been
/// healthy for some time. A site that fails again and again gets no units. Each time, it would take
/// them away from all other sites, for long.
fn is_stably_healthy(ledger: &Ledger, home: &SiteName) -> bool {
    let site = ledger.sites().find(|(name, _)| *name == home);
    site.is_some_and(|(_, site)| site.is_healthy && site.outage.is_none())
}

/// Units of the reserve that are to move to the home site. If other sites may use idle units
/// (`AwayPolicy::Idle`), only as many move as the home lacks of the units kept for it. Otherwise all
/// move.
fn units_to_preallocate(ledger: &Ledger, home: &SiteName, set: &SetRecord, pool: PoolId) -> u64 {
    let may_draw = ledger
        .pools()
        .get(&pool)
        .is_some_and(|it| ledger.sets().check_draw(&it.spec, home).is_ok());
    let reserve = if may_draw { ledger.reserve(pool).get() } else { 0 };
    match set.away {
        AwayPolicy::Idle => {
            reserve.min(set.keep.saturating_sub(ledger.units_drawn_by_site(home, pool)))
        }
        AwayPolicy::Never | AwayPolicy::HomeDown => reserve,
    }
}

/// Gives the units to the nodes that have the fewest, until these have equal numbers.
fn distribute_evenly(free: &FreeUnitsByNode, units: u64) -> impl Iterator<Item = (NodeId, Units)> {
    let mut poorest: Vec<(u64, NodeId)> = free.iter().map(|(node, free)| (*free, *node)).collect();
    poorest.sort_unstable();
    let mut sum = poorest.iter().fold(units, |sum, (free, _)| sum.saturating_add(*free));
    // Leave out nodes that already have more than an equal share.
    while let Some((most, _)) = poorest.last().copied()
        && most > sum / poorest.len() as u64
    {
        sum = sum.saturating_sub(most);
        poorest.pop();
    }
    let nodes = poorest.len().max(1) as u64;
    let (share, more) = (sum / nodes, sum % nodes);
    (0..).zip(poorest).filter_map(move |(place, (free, node))| {
        let units = (share + u64::from(place < more)).saturating_sub(free);
        Some((node, Units::new(units).ok().filter(|units| !units.is_zero())?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_with_far_more_free_units_than_others_return_the_surplus() {
        let of = |free: &[u64]| {
            let free = (1..).map(NodeId).zip(free.iter().copied()).collect();
            surpluses(&free).map(|(node, units)| (node.0, units)).collect::<Vec<_>>()
        };
        assert_eq!(of(&[1_000, 0]), [(1, 500)]);
        assert_eq!(of(&[u64::MAX]), []);
        assert_eq!(of(&[u64::MAX, u64::MAX, 0]), [(1, u64::MAX / 3 * 2), (2, u64::MAX / 3 * 2)]);
    }

    #[test]
    fn nodes_with_the_fewest_free_units_get_the_most() {
        let shared = |free: &[u64], units| {
            let free = (1..).map(NodeId).zip(free.iter().copied()).collect();
            let mut shares: Vec<(u64, u64)> = distribute_evenly(&free, units)
                .map(|(node, units)| (node.0, units.get()))
                .collect();
            shares.sort_unstable();
            shares
        };
        assert_eq!(shared(&[0, 0, 0], 100), [(1, 34), (2, 33), (3, 33)]);
        assert_eq!(shared(&[0, 50, 10], 30), [(1, 20), (3, 10)]);
        assert_eq!(shared(&[5], 1), [(1, 1)]);
        assert_eq!(shared(&[5, 5], 0), []);
    }
}
