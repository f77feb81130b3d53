//! The final check of a run. All faults are healed, and then all units must be available again.

use std::collections::BTreeMap;

use leasehold_core::grantor::message::{CheckoutItem, FeatureUnits};
use leasehold_core::id::{ClientId, FeatureId, RequestId};
use leasehold_core::ledger::command::Command;

use crate::clock::{MS, SECOND};
use crate::engine::EngineStage;
use crate::entitlements::{node_name, removal_commands};
use crate::event::{FinalCheckStep, SimEvent};
use crate::plan::FaultProfile;
use crate::world::SimWorld;

/// The beginning of the violation for running calls that were lost in a run with one fault at a
/// time.
pub(crate) const LOST_TO_ONE_FAULT: &str = "running calls were lost to a single fault";
/// How long a request for all free units of the cluster waits. The leader recalls idle units from
/// all nodes, and each return and each draw is a commit.
const WAIT_MS: u64 = 5_000;
/// The number of requests for all free units: one from each site.
const PASSES: usize = 2;

impl SimWorld {
    pub(crate) fn on_final_check(&mut self, probe: FinalCheckStep) {
        match probe {
            FinalCheckStep::Heal => self.heal(),
            FinalCheckStep::UndoOverrides => self.undo_overrides(),
            FinalCheckStep::CheckAccounting => self.check_accounting(),
            FinalCheckStep::RequestAllFree { pass } => self.request_all_free(pass),
            FinalCheckStep::CheckAllGranted { pass } => self.check_all_granted(pass),
        }
    }

    fn heal(&mut self) {
        self.trace(|| "everything is healed".to_owned());
        self.is_healed = true;
        self.partitions.heal(self.now);
        let network = &mut self.plan.network;
        network.peer_delay = (MS / 2, network.peer_delay.1.min(40 * MS));
        network.engine_delay = (MS / 2, network.engine_delay.1.min(20 * MS));
        self.raft.no_leader_until = 0;
        self.raft.stalled_until = 0;
        for machine in 0..self.machines.len() {
            if self.machines[machine].is_retired || self.machines[machine].is_removed {
                self.crash(machine);
            }
        }
        self.undo_overrides();
        for machine in &mut self.machines {
            machine.clock.unfreeze(self.now);
            machine.apply_stalled_until = 0;
        }
        for process in 0..self.processes.len() {
            let paused = &mut self.processes[process];
            paused.paused_until = paused.paused_until.min(self.now);
            if paused.is_draining && paused.is_running {
                let machine = paused.machine;
                if self.machines[machine].process == Some(process) {
                    self.crash(machine);
                }
            }
            self.resume(process);
        }
        for machine in self.members() {
            self.queue.push(self.now, SimEvent::Restart { machine });
        }
        for engine in 0..self.plan.engines {
            self.wind_down_engine(engine);
        }
        self.queue.push(
            self.now + self.plan.recovery_time(),
            SimEvent::FinalCheck(FinalCheckStep::CheckAccounting),
        );
    }

    /// Unfences all fenced nodes, and completes the removal of others, as soon as there is a
    /// leader. Earlier commands may still be committed, and new ones may be lost. So this is
    /// repeated for some seconds.
    fn undo_overrides(&mut self) {
        if self.now < self.plan.heal_at + 5 * SECOND {
            self.queue
                .push(self.now + SECOND / 2, SimEvent::FinalCheck(FinalCheckStep::UndoOverrides));
        }
        let ledger = &self.raft.ledger;
        let fenced = ledger.nodes().filter(|(_, node)| node.fence.is_some() && !node.removed);
        let mut commands: Vec<Command> =
            fenced.map(|(node, _)| Command::Unfence { node }).collect();
        let removed = self.machines.iter().filter(|it| it.is_removed).map(|it| it.node);
        let removed = removed.filter(|node| ledger.node(*node).is_some_and(|it| !it.removed));
        commands.extend(removed.flat_map(removal_commands));
        for machine in self.members() {
            let at = &self.machines[machine];
            if ledger.node(at.node).is_none() {
                let (node, name) = (at.node, node_name(at.node));
                commands.push(Command::Admit { node, site: at.site.clone(), name });
            }
        }
        commands.extend(self.undo_order_commands());
        if !commands.is_empty() && self.raft.leader.is_some() {
            self.append(commands, None);
        }
    }

    fn check_accounting(&mut self) {
        let due = self.plan.heal_at.max(self.grant_abandoned_at) + self.plan.recovery_time();
        if due > self.now {
            self.queue.push(due, SimEvent::FinalCheck(FinalCheckStep::CheckAccounting));
            return;
        }
        // How long a site must be healthy before its outage is over: a checkout's lifetime, on a
        // clock that may be slow.
        let steady = self
            .plan
            .timings
            .extend_for_drift(self.plan.timings.extend_for_drift(self.ledger_steady_ms()))
            * MS;
        let is_active = self.is_backup_active() && !self.is_any_unit_away();
        if (is_active || self.has_recent_pool_switch()) && self.now < due + 2 * steady + 5 * SECOND
        {
            self.queue
                .push(self.now + SECOND, SimEvent::FinalCheck(FinalCheckStep::CheckAccounting));
            return;
        }
        if is_active {
            self.record_violation("a backup set is active long after the last fault".to_owned());
        }
        self.check_nothing_frozen();
        self.check_timings_settled();
        // A grantor may not have the answer to its last operation yet. That is no leak, so wait for
        // it.
        let from = *self.accounting_started_at.get_or_insert(self.now);
        if self.has_operation_in_flight() && from + SECOND > self.now {
            self.queue
                .push(self.now + 10 * MS, SimEvent::FinalCheck(FinalCheckStep::CheckAccounting));
            return;
        }
        self.check_no_leaks();
        self.queue.push(self.now, SimEvent::FinalCheck(FinalCheckStep::RequestAllFree { pass: 0 }));
    }

    /// Whether calls are still being put on other units. That takes about a lifetime, and may not
    /// go on forever.
    fn is_switching_pools(&self) -> bool {
        let lifetime = self.plan.timings.extend_for_drift(self.ledger_steady_ms()) * MS;
        let from = self.accounting_started_at.unwrap_or(self.now);
        self.has_recent_pool_switch() && self.now < from + 4 * lifetime
    }

    fn ledger_steady_ms(&self) -> u64 {
        self.raft.ledger.steady_after_ms()
    }

    fn has_operation_in_flight(&self) -> bool {
        let mut running = self.processes.iter().filter(|it| it.is_running);
        running.any(|it| it.operation_in_flight.is_some())
    }

    fn request_all_free(&mut self, pass: usize) {
        let prober = self.plan.engines;
        let site = self.entitlements.site(pass % self.plan.sites);
        let Some(node) = self.engines[prober].nodes.iter().position(|node| {
            let machine = self.machines.iter().rev().find(|machine| machine.node == *node);
            machine.is_some_and(|machine| machine.site == site && !machine.is_removed)
        }) else {
            self.finish();
            return;
        };
        let mut free: BTreeMap<FeatureId, u64> = BTreeMap::new();
        for (pool, it) in self.raft.ledger.pools() {
            if self.raft.ledger.sets().check_draw(&it.spec, &site).is_ok() {
                *free.entry(it.spec.feature.clone()).or_default() += self.free_units(*pool);
            }
        }
        let lines = free.into_iter().filter(|(_, units)| *units > 0);
        let lines: Vec<FeatureUnits> =
            lines.map(|(feature, units)| FeatureUnits { feature, units }).collect();
        if lines.is_empty() {
            self.usage_counts.count("nothing free to ask for");
            self.finish_pass(pass);
            return;
        }
        self.trace(|| format!("somebody asks for all that is free: {lines:?}"));
        self.drawable_pools_at_request = self.count_drawable_pools();
        let request = RequestId(self.rng.bytes16());
        let client = ClientId::default();
        let item = CheckoutItem { request, client, lines, wait_ms: WAIT_MS, engine_build: None };
        self.start_checkout(prober, item, node);
        self.set_engine_wake(prober);
        let at = self.now + (WAIT_MS + 2_000) * MS;
        self.queue.push(at, SimEvent::FinalCheck(FinalCheckStep::CheckAllGranted { pass }));
    }

    fn check_all_granted(&mut self, pass: usize) {
        let prober = self.plan.engines;
        let idle = EngineStage::Idle { until: u64::MAX };
        match std::mem::replace(&mut self.engines[prober].stage, idle) {
            EngineStage::Licensed(held) => {
                self.usage_counts.count("all free units drawn in one place");
                self.check_in(prober, held.receipt, held.node, 0);
                self.finish_pass(pass);
            }
            // A running call has got some of the free units. Its own units are about to become free
            // instead, so ask again.
            EngineStage::Idle { .. } | EngineStage::Requesting(_) if self.is_switching_pools() => {
                self.usage_counts.count("a free unit went to a running call");
                self.queue.push(
                    self.now + SECOND,
                    SimEvent::FinalCheck(FinalCheckStep::RequestAllFree { pass }),
                );
            }
            EngineStage::Idle { .. } | EngineStage::Requesting(_)
                if self.count_drawable_pools() != self.drawable_pools_at_request =>
            {
                self.usage_counts
                    .count("a backup set went on standby while a request waited for it");
                self.queue.push(
                    self.now + SECOND,
                    SimEvent::FinalCheck(FinalCheckStep::RequestAllFree { pass }),
                );
            }
            EngineStage::Idle { .. } | EngineStage::Requesting(_) => {
                self.record_violation("units are free, but a node can't draw them".to_owned());
                self.finish_pass(pass);
            }
        }
    }

    fn finish_pass(&mut self, pass: usize) {
        if pass + 1 < PASSES {
            let probe = FinalCheckStep::RequestAllFree { pass: pass + 1 };
            self.queue.push(self.now + SECOND, SimEvent::FinalCheck(probe));
        } else {
            self.finish();
        }
    }

    fn finish(&mut self) {
        for process in 0..self.processes.len() {
            if self.processes[process].is_running {
                self.collect_grantor_counters(process);
            }
        }
        self.check_replicas();
        let losses = self.lost_calls.iter().filter(|loss| !loss.is_due_to_autonomy);
        let losses: Vec<&str> = losses.map(|loss| loss.description.as_str()).collect();
        if self.plan.profile == FaultProfile::SingleFault && !losses.is_empty() {
            self.record_violation(format!("{LOST_TO_ONE_FAULT}: {}", losses.join("; ")));
        }
        self.is_finished = true;
    }

    /// Checks that all members have the same ledger once they have applied the same entries.
    fn check_replicas(&mut self) {
        for machine in self.members() {
            let Some(process) = self.machines[machine].process else {
                self.record_violation(format!(
                    "machine {machine} runs no process long after the last fault"
                ));
                return;
            };
            while self.processes[process].applied < self.raft.committed {
                self.apply_next(process);
            }
            self.check_replica(process);
        }
    }
}
