//! The operators' part of the life simulation. They ask `failover what-if` first, and put off what it advises against.

use leasehold_client::state_machine::NodeIndex;
use leasehold_grantor::Grantor;
use leasehold_ledger::command::Command;
use leasehold_machines::NodeRole;
use leasehold_machines::commands::parse;

use super::Verdict;
use super::contracts::FIRST_UNITS;
use super::site::{SETTLE_MS, SITES, TwoSites};

/// Enough for a commit, or for a write to a disk.
const STEP_MS: u64 = 50;
/// It has at most a witness.
const THIRD_SITE: &str = "north";

impl TwoSites {
    /// A witness joins, maybe at the home of a set. One is enough.
    pub(super) fn add_witness(&mut self) -> Verdict {
        if self.cluster.machines.iter().any(|machine| machine.role == NodeRole::Witness) {
            return Ok(());
        }
        let site = *SITES.get(self.rng.index(SITES.len() + 1)).unwrap_or(&THIRD_SITE);
        self.without_lost_calls("a new witness", |sites| {
            sites.cluster.add_node(None, site, NodeRole::Witness);
            sites.wait(SETTLE_MS / 2);
        })
    }

    pub(super) fn reboot_each_node(&mut self) -> Verdict {
        let mut nodes: Vec<NodeIndex> = (0..self.cluster.machines.len()).collect();
        if self.rng.chance_per_mille(500) {
            nodes.reverse();
        }
        nodes.into_iter().try_for_each(|node| {
            self.if_covered("a reboot", node, |sites| {
                sites.stop(&[node]);
                let downtime_ms = sites.rng.between(1_000, 60_000);
                sites.wait(downtime_ms);
                sites.cluster.start(node);
                let pause_ms = sites.rng.between(35_000, SETTLE_MS);
                sites.wait(pause_ms);
            })
        })
    }

    pub(super) fn drain_site(&mut self) -> Verdict {
        let site = SITES[self.rng.index(SITES.len())];
        self.if_covered("a drain", self.nodes_at(site)[0], |sites| {
            let for_ms = sites.rng.between(10_000, 90_000);
            sites
                .cluster
                .propose(vec![Command::DrainSite { site: parse(site), for_ms: Some(for_ms) }]);
            sites.wait(for_ms + SETTLE_MS);
        })
    }

    /// A machine dies with its disk. Without a quorum, the commands stand for those of a takeover.
    pub(super) fn replace_node(&mut self) -> Verdict {
        let node = self.rng.index(self.cluster.machines.len());
        self.if_covered("a replacement", node, |sites| {
            sites.cluster.power_off(node);
            sites.wait(SETTLE_MS / 2);
            let commands = sites.cluster.wipe(node);
            sites.cluster.apply(&commands);
            sites.cluster.start(node);
            sites.wait(SETTLE_MS);
        })
    }

    /// All machines are shut down together, and east starts alone.
    pub(super) fn shut_down(&mut self) -> Verdict {
        self.end_all_calls();
        self.wait(SETTLE_MS / 2);
        self.stop(&(0..self.cluster.machines.len()).collect::<Vec<_>>());
        self.wait(20_000);
        self.nodes_at("east").into_iter().for_each(|node| self.cluster.start(node));
        self.wait(20_000);
        let units = self.count_free_units(0);
        let others = [self.nodes_at("west"), self.nodes_at(THIRD_SITE)].concat();
        others.into_iter().for_each(|node| self.cluster.start(node));
        self.wait(SETTLE_MS / 2);
        if units < FIRST_UNITS {
            Err(format!("east has started with {units} units"))
        } else {
            Ok(())
        }
    }

    pub(super) fn without_lost_calls(
        &mut self,
        during: &str,
        work: impl FnOnce(&mut Self),
    ) -> Verdict {
        let lost_calls = self.lost_calls;
        work(self);
        match self.lost_calls - lost_calls {
            0 => Ok(()),
            lost => Err(format!("{during} has cost {lost} calls")),
        }
    }

    fn if_covered(
        &mut self,
        during: &str,
        node: NodeIndex,
        work: impl FnOnce(&mut Self),
    ) -> Verdict {
        let site = self.cluster.machines[node].site.clone();
        // New callers compete with the calls that move, so some units must be left.
        if self.what_if(&site).spare_units() < 2 {
            return Ok(());
        }
        self.without_lost_calls(during, work)
    }

    /// The steps of a node's planned stop. These nodes begin them shortly after each other.
    fn stop(&mut self, nodes: &[NodeIndex]) {
        let mut stops = Vec::new();
        for &node in nodes {
            let id = self.cluster.machines[node].node;
            self.cluster.announce_stop(node);
            self.wait(STEP_MS);
            stops.push((
                self.cluster.now_ms() + self.cluster.ledger().wait_before_stop_ms(id),
                node,
            ));
        }
        stops.sort_unstable();
        for (at_ms, node) in stops {
            self.wait(at_ms.saturating_sub(self.cluster.now_ms()));
            let commands = self.cluster.at_machine(node, Grantor::retire);
            self.wait(STEP_MS);
            self.cluster.propose(commands.unwrap_or_default());
            self.wait(STEP_MS);
            self.cluster.power_off(node);
        }
    }
}
