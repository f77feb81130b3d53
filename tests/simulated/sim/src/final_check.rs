//! The liveness check at the end of a simulated run: after the last fault, all units must become
//! available again. It runs as a sequence of [`FinalCheckStep`] events:
//!
//! * `Heal` ends all faults, and `UndoOverrides` takes back the operators' orders.
//! * After the recovery time, `CheckAccounting` checks that no unit is frozen or leaked.
//! * In `RequestAllFree`, an extra engine (the prober) requests all free units at one node, and
//!   `CheckAllGranted` checks that it got them. This is done at each site, and for each tenant.
//!
//! If faults stay, `lasting_faults` takes over after the recovery time.

use std::collections::BTreeMap;

use leasehold_grantor::EngineSlot;
use leasehold_grantor::message::CheckoutItem;
use leasehold_ledger::command::Command;
use leasehold_ledger::id::{ClientId, FeatureId, NodeId, RequestId};
use leasehold_machines::clock::{MS, SECOND, TrueTime};
use leasehold_machines::commands::{parse, removal_commands};
use leasehold_messages::FeatureUnits;

use crate::engine::EngineStage;
use crate::event::{FinalCheckStep, SimEvent};
use crate::tenants::PROBED_TENANTS;
use crate::world::SimWorld;

/// How long a request for all free units of the cluster waits. The leader recalls idle units from
/// all nodes, and each return and each draw is a commit.
pub(crate) const WAIT_MS: u64 = 5_000;
/// The number of requests for all free units: one from each site.
const PASSES: usize = 2;
const CHAINED_SWITCHES_MAX: u64 = 8;

/// What the final check waits for, and how far it has come.
#[derive(Debug, Default)]
pub(crate) struct FinalCheck {
    /// The value of `count_drawable_pools` when the final check asked for all free units.
    drawable_pools_at_request: usize,
    /// Whether running calls were being switched to other pools at that time, or since.
    pub(crate) has_switched_since_request: bool,
    /// Whether it has asked a second time because a backup set was active.
    has_asked_again: bool,
    /// When an engine last got a grant that it neither uses nor gives back.
    pub(crate) grant_abandoned_at: TrueTime,
    /// When the final check of all units began.
    accounting_started_at: Option<TrueTime>,
    /// Since when that check waits only for the answers to operations.
    operations_awaited_since: Option<TrueTime>,
    /// When the leader last allocated units that no grantor had asked for.
    pub(crate) preallocated_at: TrueTime,
}

impl SimWorld {
    pub(crate) fn schedule_final_check(&mut self, at: TrueTime, step: FinalCheckStep) {
        self.queue.push(at, SimEvent::FinalCheck(step));
    }

    pub(crate) fn on_final_check(&mut self, step: FinalCheckStep) {
        match step {
            FinalCheckStep::Heal => self.heal(),
            FinalCheckStep::UndoOverrides => self.undo_overrides(),
            FinalCheckStep::CheckAccounting => self.check_accounting(),
            FinalCheckStep::RequestAllFree { pass } => self.request_all_free(pass),
            FinalCheckStep::RequestAtCore { attempt } => self.request_at_core(attempt),
            FinalCheckStep::CheckServedAtCore { attempt } => self.check_served_at_core(attempt),
            FinalCheckStep::CheckAllGranted { pass } => self.check_all_granted(pass),
        }
    }

    /// Ends all faults: heals partitions, resumes paused processes, and restarts dead and draining
    /// ones. Machines that are no longer members stop.
    fn heal(&mut self) {
        self.trace(|| "everything is healed".to_owned());
        if self.plan.has_lasting_faults {
            self.leave_faults_in_place();
        } else {
            self.network.partitions.heal(self.now);
        }
        self.is_healed = true;
        if self.plan.network.speed_up() {
            (0..self.machines.len()).for_each(|machine| self.mark_unhealthy(machine));
        }
        self.raft.no_leader_until = 0;
        self.raft.stalled_until = 0;
        for machine in 0..self.machines.len() {
            if !self.health[machine].is_member() {
                self.crash(machine);
            }
        }
        self.undo_overrides();
        for (machine, health) in self.cluster.machines.iter_mut().zip(&mut self.health) {
            machine.clock.unfreeze(self.cluster.now);
            health.apply_stalled_until = 0;
        }
        for process in 0..self.processes.len() {
            let machine = self.processes[process].machine;
            if self.outsiders.contains(&machine) {
                continue;
            }
            let interruption = &mut self.interruptions[process];
            interruption.paused_until = interruption.paused_until.min(self.cluster.now);
            if interruption.is_draining && self.processes[process].is_running {
                self.crash(machine);
            }
            self.resume(process);
        }
        for machine in self.members() {
            self.queue.push(self.now, SimEvent::Restart { machine });
        }
        for engine in 0..self.plan.engines {
            self.wind_down_engine(engine);
        }
        // Calls that end while faults stay may not reach their node with the check-in.
        let last_calls =
            if self.outsiders.is_empty() { 0 } else { self.plan.timings.checkout_ttl_ms * MS };
        let recovered_at = self.now + last_calls + self.plan.recovery_time();
        self.schedule_final_check(recovered_at, FinalCheckStep::CheckAccounting);
    }

    /// Unfences all fenced nodes, completes removals and admissions, and takes back failover
    /// orders, as soon as there is a leader. Earlier commands may still be committed, and new ones
    /// may be lost. So this is repeated for some seconds.
    fn undo_overrides(&mut self) {
        if self.now < self.plan.heal_at + 5 * SECOND {
            self.schedule_final_check(self.now + SECOND / 2, FinalCheckStep::UndoOverrides);
        }
        let ledger = &self.raft.ledger;
        let fenced = ledger.nodes().filter(|(_, node)| node.fence.is_some() && !node.removed);
        let mut commands: Vec<Command> =
            fenced.map(|(node, _)| Command::Unfence { node }).collect();
        for (machine, health) in self.machines.iter().zip(&self.health) {
            if health.is_removed && ledger.node(machine.node).is_some_and(|record| !record.removed)
            {
                commands.extend(removal_commands(machine.node));
            }
        }
        for machine in self.members() {
            let host = &self.machines[machine];
            if ledger.node(host.node).is_none() {
                commands.extend(host.admission_commands());
            }
        }
        commands.extend(self.undo_order_commands());
        commands.extend(self.declarations_of_gone_nodes());
        if !commands.is_empty() && self.raft.leader.is_some() {
            self.append(commands, None);
        }
    }

    /// Checks that all units are accounted for. If the cluster may still be recovering, the check
    /// is postponed, but only for a limited time.
    fn check_accounting(&mut self) {
        let awaited_since = self.final_check.operations_awaited_since.take().unwrap_or(self.now);
        let recovered_at =
            self.plan.heal_at.max(self.final_check.grant_abandoned_at) + self.plan.recovery_time();
        if recovered_at > self.now {
            self.schedule_final_check(recovered_at, FinalCheckStep::CheckAccounting);
            return;
        }
        if !self.outsiders.is_empty() {
            return self.request_at_core(0);
        }
        if self.has_call_with_deadline() {
            self.schedule_final_check(self.now + SECOND, FinalCheckStep::CheckAccounting);
            return;
        }
        // How long a site must be healthy before its outage is over: a checkout's lifetime, on a
        // clock that may be slow.
        let timings = self.plan.timings;
        let steady_ms = timings.extend_for_drift(timings.extend_for_drift(self.ledger_steady_ms()));
        let give_up_at = recovered_at + 2 * steady_ms * MS + 5 * SECOND;
        // A backup set rightly stays active while units are away from their home site.
        let is_backup_overdue = self.is_backup_active() && !self.is_any_unit_away();
        // A switch of pools may wait for the units that the one before it holds back.
        let is_switching = self.has_recent_pool_switch()
            && self.now < give_up_at + CHAINED_SWITCHES_MAX * steady_ms * MS;
        if is_switching || (is_backup_overdue && self.now < give_up_at) {
            self.schedule_final_check(self.now + SECOND, FinalCheckStep::CheckAccounting);
            return;
        }
        if is_backup_overdue {
            self.record_violation("a backup set is active long after the last fault".to_owned());
        }
        self.check_nothing_frozen();
        self.check_timings_settled();
        self.check_policy_confirmed();
        // A grantor may not have the answer to its last operation yet. That is no leak, so wait for
        // it, and for the operations that begin meanwhile.
        self.final_check.accounting_started_at.get_or_insert(self.now);
        let is_preallocation_in_flight = self.now < self.final_check.preallocated_at + SECOND;
        if (self.has_operation_in_flight() || is_preallocation_in_flight)
            && awaited_since + 5 * SECOND > self.now
        {
            self.final_check.operations_awaited_since = Some(awaited_since);
            self.schedule_final_check(self.now + 10 * MS, FinalCheckStep::CheckAccounting);
            return;
        }
        self.check_no_leaks();
        self.schedule_final_check(self.now, FinalCheckStep::RequestAllFree { pass: 0 });
    }

    /// Whether running calls are still being switched to the units of other pools. That takes about
    /// a checkout's lifetime, and may not go on forever.
    pub(crate) fn is_switching_pools(&self) -> bool {
        let lifetime = self.plan.timings.extend_for_drift(self.ledger_steady_ms()) * MS;
        let started_at = self.final_check.accounting_started_at.unwrap_or(self.now);
        self.has_recent_pool_switch() && self.now < started_at + 4 * lifetime
    }

    fn ledger_steady_ms(&self) -> u64 {
        self.raft.ledger.steady_after_ms()
    }

    /// An operation that gives unlimited units away first waits for the disk.
    fn has_operation_in_flight(&self) -> bool {
        self.running_processes().any(|process| {
            self.observed[process].operation_in_flight.is_some()
                || !self.processes[process].grantor.is_record_saved()
        })
    }

    /// Makes the prober request all free units that the site of this pass may draw, at a node of
    /// that site.
    fn request_all_free(&mut self, pass: usize) {
        let prober = self.plan.engines;
        let site = self.entitlements.site(pass % self.plan.sites);
        let is_at_site = |node: &NodeId| {
            self.machine_of(*node).is_some_and(|machine| {
                let host = &self.machines[machine];
                host.site == site && !self.health[machine].is_removed && !host.is_witness()
            })
        };
        let Some(node) = self.engines[prober].nodes.iter().position(is_at_site) else {
            self.finish();
            return;
        };
        let (client, name) = PROBED_TENANTS[pass];
        let client = ClientId::from_name(client);
        let name = self.tenants.is_enabled.then(|| parse(name));
        let tenant = self.raft.ledger.policy().resolve(client, name.as_ref());
        let mut free: BTreeMap<FeatureId, u64> = BTreeMap::new();
        for (pool_id, pool) in self.raft.ledger.pools() {
            if self.raft.ledger.sets().check_draw(&pool.spec, &site).is_ok() {
                *free.entry(pool.spec.feature.clone()).or_default() +=
                    self.free_units_for(tenant, *pool_id);
            }
        }
        let lines = free.into_iter().filter(|(_, units)| *units > 0);
        let mut lines: Vec<FeatureUnits> =
            lines.map(|(feature, units)| FeatureUnits { feature, units }).collect();
        self.fit_to_policy(tenant, &mut lines);
        if lines.is_empty() {
            self.event_counts.count("nothing free to ask for");
            self.finish_pass(pass);
            return;
        }
        self.trace(|| format!("somebody asks for all that is free: {lines:?}"));
        self.final_check.drawable_pools_at_request = self.count_drawable_pools();
        self.final_check.has_switched_since_request = self.is_switching_pools();
        let item = self.probe(pass, lines);
        self.start_checkout(prober, item, node);
        self.set_engine_wake(prober);
        // A tenant's call may have a longest duration, so it is checked as soon as it is granted.
        let at = self.now + if self.tenants.is_enabled { 0 } else { (WAIT_MS + 2_000) * MS };
        self.schedule_final_check(at, FinalCheckStep::CheckAllGranted { pass });
    }

    /// The prober's request in this pass.
    pub(crate) fn probe(&mut self, pass: usize, lines: Vec<FeatureUnits>) -> CheckoutItem {
        let (client, tenant) = PROBED_TENANTS[pass];
        CheckoutItem {
            request: RequestId(self.rng.bytes16()),
            client: ClientId::from_name(client),
            lines,
            wait_ms: WAIT_MS,
            engine_build: None,
            is_optional: false,
            tenant: self.tenants.is_enabled.then(|| parse(tenant)),
            engine: EngineSlot::default(),
        }
    }

    fn check_all_granted(&mut self, pass: usize) {
        let prober = self.plan.engines;
        if self.tenants.is_enabled
            && matches!(self.engines[prober].stage, EngineStage::Requesting(_))
        {
            let step = FinalCheckStep::CheckAllGranted { pass };
            return self.schedule_final_check(self.now + 100 * MS, step);
        }
        let idle = EngineStage::Idle { until: u64::MAX };
        match std::mem::replace(&mut self.engines[prober].stage, idle) {
            EngineStage::Licensed(licensed) => {
                self.event_counts.count("all free units drawn in one place");
                self.check_in(prober, licensed.receipt, licensed.node);
                self.finish_pass(pass);
            }
            // A running call has got some of the free units. Its own units are about to become free
            // instead, so retry.
            EngineStage::Idle { .. } | EngineStage::Requesting(_)
                if self.final_check.has_switched_since_request || self.is_switching_pools() =>
            {
                self.event_counts.count("a free unit went to a running call");
                self.schedule_final_check(
                    self.now + SECOND,
                    FinalCheckStep::RequestAllFree { pass },
                );
            }
            // The pools that may be drawn from have changed since the request, so retry.
            EngineStage::Idle { .. } | EngineStage::Requesting(_)
                if self.count_drawable_pools() != self.final_check.drawable_pools_at_request =>
            {
                self.event_counts
                    .count("a backup set went on standby while a request waited for it");
                self.schedule_final_check(
                    self.now + SECOND,
                    FinalCheckStep::RequestAllFree { pass },
                );
            }
            // While another site's backup set is active, a caller is sent there, and does not wait for
            // a unit that is just being returned.
            EngineStage::Idle { .. }
                if self.is_backup_active() && !self.final_check.has_asked_again =>
            {
                self.final_check.has_asked_again = true;
                self.event_counts.count("a request for all free units was referred");
                self.schedule_final_check(
                    self.now + SECOND,
                    FinalCheckStep::RequestAllFree { pass },
                );
            }
            EngineStage::Idle { .. } | EngineStage::Requesting(_) => {
                self.record_violation("units are free, but a node can't draw them".to_owned());
                self.finish_pass(pass);
            }
        }
    }

    fn finish_pass(&mut self, pass: usize) {
        let passes = if self.tenants.is_enabled { PROBED_TENANTS.len() } else { PASSES };
        if pass + 1 < passes {
            let step = FinalCheckStep::RequestAllFree { pass: pass + 1 };
            self.schedule_final_check(self.now + SECOND, step);
        } else {
            self.finish();
        }
    }

    pub(crate) fn finish(&mut self) {
        for process in self.running_processes().collect::<Vec<_>>() {
            self.collect_grantor_counters(process);
        }
        if self.outsiders.is_empty() {
            self.check_replicas();
            self.check_tenant_usage();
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
            while self.raft.nodes[process].applied < self.raft.committed {
                self.apply_next(process);
            }
            self.check_replica(process);
        }
    }
}
