//! Adds up the nodes' reports by pool, for `leasehold status` and the metrics.
//!
//! Reports are up to a heartbeat old, and differ in age. So a call that has just moved may be in the
//! reports of both nodes. Its units have moved in the ledger, too, so each node counts with at most
//! what the ledger allocates to it now. For example, if node 1 reported 10 units in use and has 6
//! left, and node 2 reports the other 4, then 10 are in use, not 14.

use std::collections::BTreeMap;

use foldhash::HashMap;
use leasehold_core::grantor::message::GrantorReport;
use leasehold_core::id::{NodeId, PoolId};
use leasehold_core::ledger::Ledger;

/// A pool's units at the nodes that have reported. Together, they are at most the allocated units.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClusterPoolUse {
    pub(crate) in_use: u64,
    /// Neither in use nor free, because an old receipt may still name them.
    pub(crate) held_back: u64,
    pub(crate) free: u64,
}

/// A merge join of each node's report with its licenses, which are both sorted by pool.
pub(crate) fn sum_pool_use(
    ledger: &Ledger,
    reports: &BTreeMap<NodeId, &GrantorReport>,
) -> HashMap<PoolId, ClusterPoolUse> {
    let mut sums: HashMap<PoolId, ClusterPoolUse> = HashMap::default();
    for (node, report) in reports {
        let mut licenses = ledger.live_licenses_of(*node).peekable();
        for (pool, reported) in report.pools.iter() {
            while licenses.next_if(|(held, _)| held < pool).is_some() {}
            let Some((_, allocated)) = licenses.next_if(|(held, _)| held == pool) else { continue };
            let allocated = allocated.get();
            let in_use = reported.in_use.min(allocated);
            let held_back = report.held_back.get(pool).copied().unwrap_or(0);
            let held_back = held_back.min(allocated - in_use);
            let sum = sums.entry(*pool).or_default();
            sum.in_use += in_use;
            sum.held_back += held_back;
            sum.free += reported.free.min(allocated - in_use - held_back);
        }
    }
    sums
}

#[cfg(test)]
mod tests {
    use leasehold_core::grantor::message::PoolUse;
    use leasehold_core::ledger::command::Command;
    use leasehold_node::testing::ledgers::{
        apply, cluster_ledger, install_command, production_set,
    };

    use super::*;

    #[test]
    fn calls_that_have_moved_since_a_report_count_once() {
        let mut ledger = cluster_ledger(&["east", "west"]);
        let set = production_set("main", "2026-01-01", "2026-12-31", 100);
        apply(&mut ledger, &install_command(1, vec![set]));
        let pool = *ledger.pools().keys().next().unwrap();
        for (node, units) in [(NodeId(1), 6), (NodeId(2), 20)] {
            let epoch = ledger.node(node).unwrap().lease.as_ref().unwrap().epoch;
            let units = leasehold_core::units::Units::new(units).unwrap();
            apply(&mut ledger, &Command::Allocate { node, epoch, pool, units });
        }
        let report = |in_use, held_back, free| GrantorReport {
            pools: [(pool, PoolUse { in_use, free })].into_iter().collect(),
            held_back: BTreeMap::from([(pool, held_back)]),
            ..GrantorReport::default()
        };
        let before_move = report(10, 1, 2);
        let after_move = report(4, 3, 13);
        let reports = BTreeMap::from([(NodeId(1), &before_move), (NodeId(2), &after_move)]);
        let expected = ClusterPoolUse { in_use: 10, held_back: 3, free: 13 };
        assert_eq!(sum_pool_use(&ledger, &reports)[&pool], expected);
    }
}
