//! Unlimited autonomy in the cluster simulation. From [`FIRST_TWO_SITE_SEED`] on, the set `eastern` has it at east,
//! and `backup` at west. These seeds add many restarts to the usual faults, and half of them have tenants.
//!
//! | file | contents |
//! |---|---|
//! | `mod` | the plan, the operators, and the disk of each node's record |
//! | `checks` | what must hold for unlimited units and for activations |
//! | `mutations` | the mutations |

mod checks;
mod mutations;

use std::collections::{BTreeMap, BTreeSet};

use leasehold_grantor::AutonomyRecord;
use leasehold_ledger::command::{AllocationAction, Command};
use leasehold_ledger::id::{CheckoutId, NodeId};
use leasehold_ledger::{HolderStep, Placement, SetState};
use leasehold_machines::EngineRequest;
use leasehold_machines::clock::{MS, SECOND, TrueTime};
use leasehold_machines::commands::{parse, place_command, unlimited_at};

use crate::event::{EngineIndex, MachineIndex, ProcessEvent, ProcessIndex, RpcId, SimEvent};
use crate::fault::{FaultTarget, MembershipFault, SimFault};
use crate::plan::{FaultProfile, PROFILE_PERIOD};
use crate::world::SimWorld;

pub const FIRST_TWO_SITE_SEED: u64 = 2_000_000_000;

/// The longest time for a write of the record.
pub(crate) const MAX_WRITE_TIME: TrueTime = 10 * MS;

#[derive(Debug, Default)]
pub(crate) struct TwoSiteOracle {
    /// The processes that have an activation of their own.
    activating: BTreeSet<ProcessIndex>,
    /// For each node: how often it has activated the backup set, and the episodes that have adopted that.
    activations: BTreeMap<NodeId, (usize, BTreeSet<u64>)>,
    /// The newest renewal of each checkout, and its sender.
    renewals: BTreeMap<CheckoutId, (EngineIndex, EngineRequest)>,
    /// The node whose activation the ledger has adopted last, until the backup set is on standby.
    last_activator: Option<NodeId>,
}

pub(crate) fn has_tenants(seed: u64) -> bool {
    seed < FIRST_TWO_SITE_SEED || seed / PROFILE_PERIOD % 2 == 1
}

impl SimWorld {
    pub(crate) fn plan_two_sites(&mut self, bootstrap: &mut Vec<Command>) {
        if !self.plan.has_unlimited_sets {
            return;
        }
        let mut homes = vec![("eastern", "east"), ("backup", "west")];
        homes.extend([("floating", "east"), ("floating", "west")].get(self.rng.index(3)));
        for (set, home) in homes {
            bootstrap.push(place_command(&self.raft.ledger, set, unlimited_at(home)));
            if self.plan.profile != FaultProfile::SingleFault && self.rng.chance_per_mille(150) {
                let at = self.rng.below(self.plan.heal_at);
                self.plan
                    .faults
                    .push((at, SimFault::Place { set, placement: Placement::default() }));
                self.plan.faults.push((
                    self.rng.between(at, self.plan.heal_at),
                    SimFault::Place { set, placement: unlimited_at(home) },
                ));
            }
        }
        // A clone that no leader notices is outside of the assumptions.
        for (_, fault) in &mut self.plan.faults {
            if let SimFault::DuplicateProcess { machine, lasts, .. } = *fault {
                *fault = SimFault::Members(MembershipFault::Fence { machine, lasts });
            }
        }
        if self.plan.profile != FaultProfile::SingleFault {
            self.plan_restarts();
        }
    }

    fn plan_restarts(&mut self) {
        let lease = self.plan.timings.lease_ms * MS;
        for _ in 0..self.rng.between(1, 4) {
            let victim = FaultTarget::Machine(self.rng.index(self.plan.machines));
            let mut at = self.rng.between(lease, self.plan.heal_at);
            for _ in 0..self.rng.between(1, 2) {
                let downtime = self.rng.below(SECOND);
                let restart = match self.rng.below(5) {
                    0 | 1 => SimFault::Drain { victim, downtime },
                    kind => SimFault::Crash { victim, downtime, is_proven: kind > 2 },
                };
                self.plan.faults.push((at, restart));
                at += self.rng.between(SECOND, 2 * lease);
            }
        }
    }

    /// After the last fault, no removed node will run again.
    pub(crate) fn declarations_of_gone_nodes(&self) -> Vec<Command> {
        let is_member = |node: NodeId| {
            self.members().iter().any(|machine| self.machines[*machine].node == node)
        };
        let ledger = &self.raft.ledger;
        let gone = ledger
            .nodes()
            .map(|(node, _)| node)
            .filter(|node| ledger.holds_unlimited(*node) && !is_member(*node));
        gone.flat_map(|node| {
            [Command::Remove { node }, Command::Holder { node, step: HolderStep::DeclareGone }]
        })
        .collect()
    }

    pub(crate) fn load_record(&mut self, process: ProcessIndex, machine: MachineIndex) {
        let Some(record) = self.machines[machine].record.clone() else { return };
        if !record.allocations.is_empty() {
            self.event_counts.count(if record.stop.is_some() {
                "resumed after a planned stop"
            } else {
                "resumed after a crash"
            });
        }
        if checks::has_activation(&record) {
            self.event_counts.count("resumed with an activation");
            self.two_sites.activating.insert(process);
        }
        let record = self.mutated_loaded_record(record);
        let state = &mut self.processes[process];
        state.grantor.load_record(record, state.id);
    }

    /// A crash during the write leaves the old record or the new one.
    pub(crate) fn begin_record_write(
        &mut self,
        process: ProcessIndex,
        record: Box<AutonomyRecord>,
    ) {
        self.trace(|| format!("process {process} saves {record:?}"));
        self.note_activation(process, checks::has_activation(&record));
        let machine = self.processes[process].machine;
        if self.machines[machine]
            .record
            .as_ref()
            .is_some_and(|old| old.timings_change < record.timings_change)
        {
            self.mark_unhealthy(machine);
        }
        if self.rng.chance_per_mille(500) {
            self.store_record(process, &record);
        }
        let at = self.now + self.rng.between(MS, MAX_WRITE_TIME);
        self.schedule(at, process, ProcessEvent::RecordSaved(record));
    }

    pub(crate) fn on_record_saved(&mut self, process: ProcessIndex, record: &AutonomyRecord) {
        self.store_record(process, record);
        let now = self.clock_of(process);
        self.processes[process].grantor.on_record_saved(now);
        self.run_until_idle(process);
        self.finish_stop(process);
    }

    fn store_record(&mut self, process: ProcessIndex, record: &AutonomyRecord) {
        let machine = self.processes[process].machine;
        let old = self.machines[machine].record.take().unwrap_or_default();
        if checks::has_activation(&old) && !checks::has_activation(record) {
            self.check_activation_adopted(machine);
        }
        self.machines[machine].record =
            Some(self.mutated_stored_record(process, old, record.clone()));
    }

    /// Sometimes kills a node whose operation has just given units away, before it learns of that.
    pub(crate) fn kill_after_giving_away(&mut self, command: &Command) {
        let Command::Operate { node, actions, .. } = command else { return };
        if !self.raft.ledger.holds_unlimited(*node)
            || self.plan.profile == FaultProfile::SingleFault
        {
            return;
        }
        let handed_over = actions.iter().find_map(|action| {
            let AllocationAction::HandOver { checkout, .. } = action else { return None };
            Some(checkout)
        });
        if self.rng.chance_per_mille(if handed_over.is_some() { 700 } else { 3 })
            && let Some((machine, started_at)) = self.crash_briefly(*node)
            && let Some((from, request)) =
                handed_over.and_then(|checkout| self.two_sites.renewals.remove(checkout))
        {
            // An earlier attempt of the renewal, for which the engine waits no more, reaches the next process.
            let arrival = SimEvent::AtMachine { machine, from, rpc_id: RpcId::MAX, request };
            self.queue.push(started_at + MAX_WRITE_TIME + MS, arrival);
        }
    }

    pub(crate) fn remember_renewal(&mut self, engine: EngineIndex, request: &EngineRequest) {
        if self.plan.has_unlimited_sets
            && let EngineRequest::Renew { receipt, .. } = request
            && let Ok(receipt) = self.receipt_keys.open(receipt)
        {
            self.two_sites.renewals.insert(receipt.checkout, (engine, request.clone()));
        }
    }

    /// Kills a node when its activation is over, so that it would report one that is still on its disk.
    pub(crate) fn kill_after_activation(&mut self) {
        let backup = self.raft.ledger.sets().get(&parse("backup"));
        if self.plan.profile != FaultProfile::SingleFault
            && backup.is_some_and(|set| set.state == SetState::Standby)
            && let Some(node) = self.two_sites.last_activator.take()
        {
            self.crash_briefly(node);
        }
    }

    /// Returns where and when the next process starts.
    fn crash_briefly(&mut self, node: NodeId) -> Option<(MachineIndex, TrueTime)> {
        if self.is_healed {
            return None;
        }
        let machine = self.processes[self.process_of(node)?].machine;
        let downtime = self.rng.below(SECOND / 2);
        let crash =
            SimFault::Crash { victim: FaultTarget::Machine(machine), downtime, is_proven: true };
        self.queue.push(self.now, SimEvent::Fault(crash));
        Some((machine, self.now + downtime))
    }
}
