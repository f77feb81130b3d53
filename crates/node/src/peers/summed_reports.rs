//! The nodes' reports as `leasehold status` and each page of the dashboard need them.
//!
//! With 1,000 pools at 100 nodes, the reports have 100,000 entries. The leader's allocator adds them
//! up, so no node copies or encodes them. It leaves out the node that asks, because that node has
//! newer numbers of its own.

use leasehold_core::grantor::message::GrantorReport;
use leasehold_core::id::{Epoch, NodeId};
use leasehold_core::ledger::Ledger;

use super::pool_use::PoolUseSums;
use super::{AgedReport, NodeReports};

#[derive(Clone, Debug, Default)]
pub struct SummedReports {
    /// If there are sums, only the report of the node that has asked has the use of pools.
    pub reports: NodeReports,
    /// The use at all other nodes that have a live lease and are not isolated. `None`: the reports
    /// are whole, as a leader of an older release sends them.
    pub other_nodes: Option<PoolUseSums>,
}

impl From<NodeReports> for SummedReports {
    fn from(reports: NodeReports) -> Self {
        Self { reports, other_nodes: None }
    }
}

impl SummedReports {
    pub fn new<'a>(
        ledger: &Ledger,
        asking_node: NodeId,
        reports: impl Iterator<Item = (NodeId, AgedReport<&'a GrantorReport>)> + Clone,
    ) -> Self {
        let live_others = (reports.clone())
            .filter(|(node, aged)| *node != asking_node && is_live(ledger, *node, aged.epoch));
        let sums = PoolUseSums::new(ledger, live_others.map(|(node, aged)| (node, aged.report)));
        let copies = reports.map(|(node, aged)| {
            let is_whole = node == asking_node;
            (
                node,
                aged.map(
                    |&report| if is_whole { report.clone() } else { report.without_pool_use() },
                ),
            )
        });
        Self { reports: copies.collect(), other_nodes: Some(sums) }
    }

    /// Whether the sums have the nodes that are live in this ledger. Just after a lease has begun or
    /// ended, the leader may have chosen others.
    #[must_use]
    pub fn fits(&self, ledger: &Ledger, asking_node: NodeId) -> bool {
        let live_others = (self.reports.iter())
            .filter(|(node, aged)| **node != asking_node && is_live(ledger, **node, aged.epoch));
        let live_others = live_others.map(|(node, _)| node);
        self.other_nodes.as_ref().is_none_or(|sums| live_others.eq(sums.nodes()))
    }

    /// The use at all live nodes: the sums, plus the reports that are not in them.
    #[must_use]
    pub fn pool_use(&self, ledger: &Ledger) -> PoolUseSums {
        let no_sums = PoolUseSums::default();
        let summed = self.other_nodes.as_ref().unwrap_or(&no_sums);
        let not_summed = self.reports.iter().filter(|(node, aged)| {
            summed.in_use_at(**node).is_none() && is_live(ledger, **node, aged.epoch)
        });
        let not_summed = not_summed.map(|(node, aged)| (*node, &aged.report));
        PoolUseSums::new(ledger, not_summed).merged_with(summed)
    }
}

fn is_live(ledger: &Ledger, node: NodeId, epoch: Epoch) -> bool {
    ledger.connected_epoch(node) == Some(epoch)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use leasehold_core::entitlement::LicenseSet;

    use super::super::node_reports::{pack, unpack};
    use super::*;
    use crate::testing::ledgers::{
        apply, freeze, install_command, ledger_with_reports, production_set, sum_at_leader,
    };

    const ASKING_NODE: NodeId = NodeId(1);

    fn units_in_use(summed: &SummedReports, ledger: &Ledger) -> u64 {
        summed.pool_use(ledger).of_pool(*ledger.pools().keys().next().unwrap()).in_use
    }

    #[test]
    fn sums_and_whole_reports_give_the_same_use_without_ended_leases() {
        let (mut ledger, mut reports) = ledger_with_reports(&[1, 2, 4, 8]);
        freeze(&mut ledger, NodeId(3));
        reports.get_mut(&NodeId(4)).unwrap().epoch = Epoch(99);
        for sent in [sum_at_leader(&ledger, ASKING_NODE, &reports), reports.into()] {
            let (received, _) = unpack(pack(sent, BTreeMap::new(), true).unwrap()).unwrap();
            assert!(received.fits(&ledger, ASKING_NODE));
            assert_eq!(units_in_use(&received, &ledger), 1 + 2);
        }
    }

    #[test]
    fn the_use_at_an_isolated_node_is_not_in_the_sums() {
        let (mut ledger, reports) = ledger_with_reports(&[1, 2, 4]);
        let autonomous = LicenseSet {
            home: Some("east".parse().unwrap()),
            autonomy_s: Some(900),
            ..production_set("main", "2026-01-01", "2026-12-31", 30)
        };
        apply(&mut ledger, &install_command(2, vec![autonomous]));
        freeze(&mut ledger, NodeId(3));
        assert!(ledger.leases().all(|(_, lease)| lease.live));
        let summed = sum_at_leader(&ledger, ASKING_NODE, &reports);
        assert_eq!(units_in_use(&summed, &ledger), 1 + 2);
    }

    #[test]
    fn sums_do_not_fit_a_ledger_in_which_other_nodes_are_live() {
        let (before, reports) = ledger_with_reports(&[1, 2, 4]);
        let mut after = before.clone();
        freeze(&mut after, NodeId(3));
        for (at_leader, here) in [(&before, &after), (&after, &before)] {
            assert!(!sum_at_leader(at_leader, ASKING_NODE, &reports).fits(here, ASKING_NODE));
        }
    }

    #[test]
    fn other_reports_lose_their_pools_and_keep_the_free_units_of_reserved_parts() {
        let (ledger, mut reports) = ledger_with_reports(&[1, 2]);
        let part = ledger.pools().keys().next().unwrap().parts().start;
        let other = &mut reports.get_mut(&NodeId(2)).unwrap().report;
        (other.running, other.policy.free) = (2, [(part, 5)].into());
        let expected = GrantorReport { pools: Default::default(), ..other.clone() };
        let summed = sum_at_leader(&ledger, ASKING_NODE, &reports);
        assert_eq!(summed.reports[&NodeId(2)].report, expected);
        assert_eq!(summed.reports[&ASKING_NODE].report, reports[&ASKING_NODE].report);
    }
}
