//! Starts, stops and isolates the testbed's nodes. There is a leader while a majority of them are
//! connected.

use leasehold_client::state_machine::NodeIndex;
use leasehold_grantor::Grantor;
use leasehold_ledger::command::Command;
use leasehold_ledger::id::{NodeId, ProcessId};

use super::{NODES, Testbed, TestbedEvent};
use crate::entitlements::{node_name, removal_commands};
use crate::memory_cluster::{ClusterMachine, MachineLink};
use crate::service::tampering::on_election;

/// How long a node takes to stop. That is enough for a commit.
const STOP_MS: u64 = 20;
const ELECTION_MS: u64 = 1_500;

impl<Timer> Testbed<Timer> {
    pub(crate) fn start(&mut self, node: NodeIndex) {
        self.start_process(node);
        self.check_leadership();
    }

    /// Shuts a node down cleanly: it gives up its lease, and ends when that is committed.
    pub(crate) fn stop(&mut self, node: NodeIndex) {
        self.stop_within(node, STOP_MS);
    }

    pub(crate) fn stop_within(&mut self, node: NodeIndex, exit_after_ms: u64) {
        let close = self.at_machine(node, Grantor::retire);
        self.propose(close.unwrap_or_default());
        self.enqueue(exit_after_ms, TestbedEvent::Exit(node, self.machines[node].process));
    }

    /// Ends a process that has given up its lease. If it leads, another node takes over at once.
    pub(super) fn exit(&mut self, node: NodeIndex, process: ProcessId) {
        if self.machines[node].process == process {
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

    /// Removes a node that does not run, and admits its machine under a new id.
    pub(crate) fn replace(&mut self, node: NodeIndex) {
        let ClusterMachine { id, site, .. } = &mut self.machines[node];
        let mut commands = removal_commands(*id).to_vec();
        *id = NodeId(id.0 + NODES as u64);
        commands.push(Command::Admit { node: *id, site: site.clone(), name: node_name(*id) });
        self.propose(commands);
    }

    pub(crate) fn set_isolated(&mut self, node: NodeIndex, is_isolated: bool) {
        self.machines[node].link =
            if is_isolated { MachineLink::Isolated } else { MachineLink::Connected };
        self.check_leadership();
    }

    /// Call this whenever a node comes or goes.
    fn check_leadership(&mut self) {
        if !self.has_quorum() || !self.machines[self.driver.last_leader].is_connected() {
            self.end_term();
        }
        if self.term().is_none() {
            self.enqueue(ELECTION_MS, TestbedEvent::Election);
        }
    }

    pub(super) fn elect(&mut self) {
        let candidate = self.machines.iter().rposition(ClusterMachine::is_connected);
        let Some(node) = candidate.filter(|_| self.term().is_none() && self.has_quorum()) else {
            return;
        };
        self.driver.last_leader = node;
        self.begin_term();
        let now = self.now();
        let forged = on_election(self.driver.mutation, &mut self.replica, now.steady);
        if !forged.is_empty() {
            self.propose(forged);
        }
    }

    fn has_quorum(&self) -> bool {
        self.machines.iter().filter(|machine| machine.is_connected()).count()
            > self.machines.len() / 2
    }
}
