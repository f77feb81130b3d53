//! The faults of the testbed's nodes and links. There is a leader while a majority of the nodes are
//! connected.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_client::state_machine::NodeIndex;
use leasehold_grantor::Grantor;
use leasehold_ledger::command::Command;
use leasehold_machines::{MachineLink, ProcessIndex};

use super::{Testbed, TestbedEvent};
use crate::event::EngineIndex;
use crate::service::mutations::on_election;

/// How long a node takes to stop. That is enough for a commit.
pub(crate) const STOP_MS: u64 = 20;
const ELECTION_MS: u64 = 1_500;

#[derive(Clone, Debug)]
pub(crate) enum TestbedFault {
    /// A clean shutdown that takes this many milliseconds.
    Stop(NodeIndex, u64),
    /// The process dies, and its machine refuses connections.
    Kill(NodeIndex),
    /// The machine answers nothing.
    PowerOff(NodeIndex),
    /// A node that does not run is removed, and its machine admitted under a new id.
    Replace(NodeIndex),
    Start(NodeIndex),
    /// The node reaches no other node, but all engines.
    SetIsolated(NodeIndex, bool),
    /// These nodes and engines reach each other, and nothing else.
    SetLineCut(Vec<NodeIndex>, Vec<EngineIndex>, bool),
    SetRequestsLost(EngineIndex, NodeIndex, bool),
    /// No answer of the node reaches an engine.
    SetAnswersLost(NodeIndex, bool),
    LoseRenewalsOf(Option<EngineIndex>),
    Order(Box<Command>),
}

/// The links between engines and nodes: their faults, and what has passed them.
#[derive(Default)]
pub(crate) struct EngineLinks {
    pub(crate) lost_requests: BTreeSet<(EngineIndex, NodeIndex)>,
    pub(crate) lost_answers: BTreeSet<(EngineIndex, NodeIndex)>,
    /// The renewals of this engine's running calls are lost.
    pub(crate) engine_without_renewals: Option<EngineIndex>,
    /// When a lost answer had a grant, and for which engine.
    pub(crate) lost_grants: Vec<(EngineIndex, u64)>,
    /// How many renewals each engine has sent to each node.
    pub(crate) renewals: BTreeMap<(EngineIndex, NodeIndex), usize>,
}

impl<Timer> Testbed<Timer> {
    pub(super) fn inject(&mut self, fault: TestbedFault) {
        match fault {
            TestbedFault::Stop(node, exit_after_ms) => self.stop_within(node, exit_after_ms),
            TestbedFault::Kill(node) => self.kill(node),
            TestbedFault::PowerOff(node) => self.power_off(node),
            TestbedFault::Replace(node) => {
                let commands = self.wipe(node);
                self.propose(commands);
            }
            TestbedFault::Start(node) => self.start(node),
            TestbedFault::SetIsolated(node, is_isolated) => self.set_isolated(node, is_isolated),
            TestbedFault::SetLineCut(nodes, engines, is_cut) => {
                self.set_line_cut(&nodes, &engines, is_cut)
            }
            TestbedFault::SetRequestsLost(engine, node, is_lost) => {
                set_lost(&mut self.links.lost_requests, (engine, node), is_lost);
            }
            TestbedFault::SetAnswersLost(node, is_lost) => {
                for engine in self.engines.keys() {
                    set_lost(&mut self.links.lost_answers, (*engine, node), is_lost);
                }
            }
            TestbedFault::LoseRenewalsOf(engine) => self.links.engine_without_renewals = engine,
            TestbedFault::Order(command) => self.propose(vec![*command]),
        }
    }

    pub(crate) fn start(&mut self, node: NodeIndex) {
        self.start_process(node);
        self.check_leadership();
    }

    /// Shuts a node down cleanly: it gives up its lease, and ends when that is committed.
    pub(crate) fn stop(&mut self, node: NodeIndex) {
        self.stop_within(node, STOP_MS);
    }

    fn stop_within(&mut self, node: NodeIndex, exit_after_ms: u64) {
        let close = self.at_machine(node, Grantor::retire);
        self.propose(close.unwrap_or_default());
        self.enqueue(exit_after_ms, TestbedEvent::Exit(node, self.machines[node].process));
    }

    /// Ends a process that has given up its lease. If it leads, another node takes over at once.
    pub(super) fn exit(&mut self, node: NodeIndex, process: Option<ProcessIndex>) {
        if self.machines[node].process.is_none_or(|running| Some(running) == process) {
            let had_leader = self.term().is_some();
            self.kill(node);
            if had_leader {
                self.elect();
            }
        }
    }

    pub(crate) fn kill(&mut self, node: NodeIndex) {
        self.end_process(node);
        self.check_leadership();
    }

    pub(crate) fn power_off(&mut self, node: NodeIndex) {
        self.cut_power(node);
        self.check_leadership();
    }

    fn set_line_cut(&mut self, nodes: &[NodeIndex], engines: &[EngineIndex], is_cut: bool) {
        for (node, host) in self.cluster.hosts.iter_mut().enumerate() {
            let is_behind = nodes.contains(&node);
            if is_behind {
                host.link = if is_cut { MachineLink::BehindCut } else { MachineLink::Connected };
            }
            for engine in self.engines.keys().filter(|engine| engines.contains(engine) != is_behind)
            {
                set_lost(&mut self.links.lost_requests, (*engine, node), is_cut);
                set_lost(&mut self.links.lost_answers, (*engine, node), is_cut);
            }
        }
        self.check_leadership();
    }

    pub(crate) fn set_isolated(&mut self, node: NodeIndex, is_isolated: bool) {
        self.hosts[node].link =
            if is_isolated { MachineLink::Isolated } else { MachineLink::Connected };
        self.check_leadership();
    }

    /// Call this whenever a node comes or goes.
    fn check_leadership(&mut self) {
        if !self.has_quorum() || !self.is_connected(self.last_leader) {
            self.end_term();
        }
        if self.term().is_none() {
            self.enqueue(ELECTION_MS, TestbedEvent::Election);
        }
    }

    pub(super) fn elect(&mut self) {
        // A witness would hand the leadership on.
        let connected = (0..self.machines.len()).filter(|node| self.is_connected(*node));
        let candidate = connected.max_by_key(|node| !self.machines[*node].is_witness());
        let Some(node) = candidate.filter(|_| self.term().is_none() && self.has_quorum()) else {
            return;
        };
        self.last_leader = node;
        self.begin_term();
        let now = self.leader_now();
        let forged =
            on_election(self.cluster.hooks.mutation, &mut self.cluster.replica, now.steady);
        if !forged.is_empty() {
            self.propose(forged);
        }
    }

    fn has_quorum(&self) -> bool {
        (0..self.machines.len()).filter(|node| self.is_connected(*node)).count()
            > self.machines.len() / 2
    }
}

fn set_lost<Link: Ord>(lost: &mut BTreeSet<Link>, link: Link, is_lost: bool) {
    if is_lost {
        lost.insert(link);
    } else {
        lost.remove(&link);
    }
}
