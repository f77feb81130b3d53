//! Adds up the nodes' reports by pool, for `leasehold status` and the metrics.
//!
//! Reports are up to a heartbeat old, and differ in age. So a call that has just moved may be in the
//! reports of both nodes. Its units have moved in the ledger, too, so each node counts with at most
//! what the ledger allocates to it now. For example, if node 1 reported 10 units in use and has 6
//! left, and node 2 reports the other 4, then 10 are in use, not 14.

use std::collections::BTreeMap;

use leasehold_ledger::Ledger;
use leasehold_ledger::id::{NodeId, PoolId};
use leasehold_messages::GrantorReport;

/// A pool's units at the nodes that have reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClusterPoolUse {
    pub in_use: u64,
    /// Neither in use nor free, because an old receipt may still name them.
    pub held_back: u64,
    pub free: u64,
}

/// The use of all pools at some nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PoolUseSums {
    /// Sorted by pool.
    by_pool: Vec<(PoolId, ClusterPoolUse)>,
    /// As the nodes have reported it, without the ledger's limits.
    in_use_by_node: BTreeMap<NodeId, u64>,
}

impl ClusterPoolUse {
    /// Cuts the numbers so that they add up to at most `allocated`. Free units are cut first.
    #[must_use]
    pub fn limited_to(self, allocated: u64) -> Self {
        let in_use = self.in_use.min(allocated);
        let held_back = self.held_back.min(allocated - in_use);
        Self { in_use, held_back, free: self.free.min(allocated - in_use - held_back) }
    }

    fn add(&mut self, other: Self) {
        self.in_use = self.in_use.saturating_add(other.in_use);
        self.held_back = self.held_back.saturating_add(other.held_back);
        self.free = self.free.saturating_add(other.free);
    }
}

impl PoolUseSums {
    pub fn new<'a>(
        ledger: &Ledger,
        reports: impl IntoIterator<Item = (NodeId, &'a GrantorReport)>,
    ) -> Self {
        let by_pool = ledger.pools().keys().map(|pool| (*pool, ClusterPoolUse::default()));
        let mut sums = Self { by_pool: by_pool.collect(), in_use_by_node: BTreeMap::new() };
        reports.into_iter().for_each(|(node, report)| sums.add_report(ledger, node, report));
        sums
    }

    #[must_use]
    pub fn of_pool(&self, pool: PoolId) -> ClusterPoolUse {
        let index = self.by_pool.binary_search_by_key(&pool, |(pool, _)| *pool);
        index.map_or_else(|_| ClusterPoolUse::default(), |index| self.by_pool[index].1)
    }

    /// A node's units in use, over all pools. `None`: the sums lack this node.
    #[must_use]
    pub fn in_use_at(&self, node: NodeId) -> Option<u64> {
        self.in_use_by_node.get(&node).copied()
    }

    /// A merge join of the report, the node's licenses and the sums, which are all sorted by pool.
    fn add_report(&mut self, ledger: &Ledger, node: NodeId, report: &GrantorReport) {
        let mut licenses = ledger.live_licenses_of(node).peekable();
        let mut sums = self.by_pool.iter_mut().peekable();
        let mut reported_in_use: u64 = 0;
        for (pool, reported) in report.pools.iter() {
            reported_in_use = reported_in_use.saturating_add(reported.in_use);
            while licenses.next_if(|(held, _)| held < pool).is_some() {}
            let Some((_, allocated)) = licenses.next_if(|(held, _)| held == pool) else { continue };
            while sums.next_if(|(known, _)| known < pool).is_some() {}
            let Some((_, sum)) = sums.next_if(|(known, _)| known == pool) else { continue };
            let held_back = report.held_back.get(pool).copied().unwrap_or(0);
            let at_node =
                ClusterPoolUse { in_use: reported.in_use, held_back, free: reported.free };
            sum.add(at_node.limited_to(allocated.get()));
        }
        self.in_use_by_node.insert(node, reported_in_use);
    }
}

#[cfg(test)]
mod tests {
    use leasehold_ledger::command::Command;
    use leasehold_messages::PoolUse;

    use super::*;
    use crate::testing::ledgers::{apply, cluster_ledger, install_command, production_set};

    #[test]
    fn calls_that_have_moved_since_a_report_count_once() {
        let mut ledger = cluster_ledger(&["east", "west"]);
        let set = production_set("main", "2026-01-01", "2026-12-31", 100);
        apply(&mut ledger, &install_command(1, vec![set]));
        let pool = *ledger.pools().keys().next().unwrap();
        for (node, units) in [(NodeId(1), 6), (NodeId(2), 20)] {
            let epoch = ledger.node(node).unwrap().lease.as_ref().unwrap().epoch;
            let units = leasehold_ledger::units::Units::new(units).unwrap();
            apply(&mut ledger, &Command::Allocate { node, epoch, pool, units });
        }
        let report = |in_use, held_back, free| GrantorReport {
            pools: [(pool, PoolUse { in_use, free })].into_iter().collect(),
            held_back: BTreeMap::from([(pool, held_back)]),
            ..GrantorReport::default()
        };
        let before_move = report(10, 1, 2);
        let after_move = report(4, 3, 13);
        let reports = [(NodeId(1), &before_move), (NodeId(2), &after_move)];
        let sums = PoolUseSums::new(&ledger, reports);
        let expected = ClusterPoolUse { in_use: 10, held_back: 3, free: 13 };
        assert_eq!((sums.of_pool(pool), sums.in_use_at(NodeId(1))), (expected, Some(10)));
    }
}
