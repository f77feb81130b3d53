//! The state of one run of the discrete-event simulation, and its event loop. [`SimWorld`] holds
//! a [`MemoryCluster`], the engines, the replicated log, and what the checks remember.
//! `runner` creates one for each seed. The other modules add the event handlers and the checks as
//! `impl SimWorld` blocks.

use std::ops::{Deref, DerefMut};

use leasehold_grantor::receipt::ReceiptKeyring;

use leasehold_ledger::id::{NodeId, ProcessId, SiteName};
use leasehold_ledger::time::Moment;
use leasehold_machines::clock::{LocalClock, MS, NOON_TO_MIDNIGHT_MS, SECOND, TrueTime};
use leasehold_machines::commands::{place_command, receipt_keys};
use leasehold_machines::{ClusterMachine, EventQueue, MemoryCluster, NodeRole};

use crate::checkers::CheckerNotes;
use crate::engine::{EngineStage, NodeSlot, SimEngine};
use crate::entitlements::EntitlementGenerator;
use crate::event::{
    EngineIndex, FinalCheckStep, MachineIndex, ProcessEvent, ProcessIndex, SimEvent,
};
use crate::event_counts::EventCounts;
use crate::failover::BackupWatch;
use crate::fault_injection::Interruption;
use crate::final_check::FinalCheck;
use crate::health::MachineHealth;
use crate::lease_checks::LeaseHistory;
use crate::message_mutations::ForgedState;
use crate::mutation::Mutation;
use crate::network::SimNetwork;
use crate::plan::{FaultProfile, RunPlan};
use crate::process::ProcessObservations;
use crate::raft::{AbstractRaft, RaftNode};
use crate::rng::SeededRng;
use crate::sdk::{SdkEvent, SdkProgram};
use crate::tenants::TenantOracle;
use crate::two_sites::TwoSiteOracle;
use crate::waiters::FairnessTracker;

#[derive(Debug)]
pub(crate) struct SimWorld {
    pub(crate) cluster: MemoryCluster,
    pub(crate) queue: EventQueue<SimEvent>,
    pub(crate) rng: SeededRng,
    pub(crate) plan: RunPlan,
    pub(crate) event_counts: EventCounts,
    pub(crate) raft: AbstractRaft,
    /// By machine.
    pub(crate) health: Vec<MachineHealth>,
    /// By process.
    pub(crate) interruptions: Vec<Interruption>,
    /// By process.
    pub(crate) observed: Vec<ProcessObservations>,
    pub(crate) engines: Vec<SimEngine>,
    pub(crate) sdk: Option<SdkProgram>,
    /// Whether all faults have ended, so that the final check has begun.
    pub(crate) is_healed: bool,
    /// The members whose faults stay after that.
    pub(crate) outsiders: Vec<MachineIndex>,
    pub(crate) entitlements: EntitlementGenerator,
    /// Lets the checks read the receipts that engines hold.
    pub(crate) receipt_keys: ReceiptKeyring,
    pub(crate) mutation: Option<Mutation>,
    /// The first broken rule. It ends the run.
    pub(crate) violation: Option<String>,
    /// Lines of the trace, if one is kept.
    pub(crate) trace_lines: Option<Vec<String>>,
    pub(crate) notes: CheckerNotes,
    /// The calls that were lost with an excuse.
    pub(crate) lost_calls: Vec<String>,
    /// The largest excess of a pool's units in use over its allocated units.
    pub(crate) over_issued: u64,
    pub(crate) tenants: TenantOracle,
    pub(crate) two_sites: TwoSiteOracle,
    pub(crate) fairness: FairnessTracker,
    pub(crate) network: SimNetwork,
    pub(crate) forged: ForgedState,
    pub(crate) leases: LeaseHistory,
    pub(crate) backup_watch: BackupWatch,
    pub(crate) final_check: FinalCheck,
    pub(crate) is_finished: bool,
}

impl Deref for SimWorld {
    type Target = MemoryCluster;

    fn deref(&self) -> &MemoryCluster {
        &self.cluster
    }
}

impl DerefMut for SimWorld {
    fn deref_mut(&mut self) -> &mut MemoryCluster {
        &mut self.cluster
    }
}

impl SimWorld {
    pub(crate) fn new(seed: u64, mutation: Option<Mutation>, is_traced: bool) -> Self {
        let mut rng = SeededRng::new(seed);
        let plan = RunPlan::new(seed, &mut rng);
        let entitlements = EntitlementGenerator::new(&plan);
        let mut world = Self {
            cluster: MemoryCluster::default(),
            queue: EventQueue::default(),
            rng,
            event_counts: EventCounts::default(),
            raft: AbstractRaft::default(),
            health: Vec::new(),
            interruptions: Vec::new(),
            observed: Vec::new(),
            engines: Vec::new(),
            sdk: None,
            is_healed: false,
            outsiders: Vec::new(),
            receipt_keys: receipt_keys(),
            entitlements,
            mutation,
            violation: None,
            trace_lines: is_traced.then(Vec::new),
            notes: CheckerNotes::default(),
            lost_calls: Vec::new(),
            over_issued: 0,
            tenants: TenantOracle::new(seed),
            two_sites: TwoSiteOracle::default(),
            fairness: FairnessTracker::default(),
            network: SimNetwork::default(),
            forged: ForgedState::default(),
            leases: LeaseHistory::default(),
            backup_watch: BackupWatch::default(),
            final_check: FinalCheck::default(),
            is_finished: false,
            plan,
        };
        world.build();
        world
    }

    /// Creates the machines and engines, bootstraps the cluster, and schedules the faults.
    fn build(&mut self) {
        for index in 0..self.plan.machines {
            let site = self.entitlements.site(index % self.plan.sites);
            let node = NodeId(index as u64 + 1);
            let is_witness = self.plan.witness == Some(index);
            let role = if is_witness { NodeRole::Witness } else { NodeRole::Granting };
            self.add_machine(node, site, role);
        }
        // An additional engine asks for all free units in the final check.
        for engine in 0..=self.plan.engines {
            self.add_engine(engine);
        }
        self.start_sdk();
        let mut bootstrap =
            self.entitlements.bootstrap_commands(&self.plan, &self.cluster.machines, &mut self.rng);
        if self.plan.has_floating_autonomy {
            self.event_counts.count("run with an autonomy without a home");
            bootstrap.push(place_command(
                &self.raft.ledger,
                "floating",
                self.plan.timed_autonomy(),
            ));
        }
        self.plan_two_sites(&mut bootstrap);
        self.plan_tenant_faults(&mut bootstrap);
        self.append(bootstrap, None);
        self.commit_next();
        for machine in 0..self.machines.len() {
            self.start_process(machine);
        }
        self.queue.push(0, SimEvent::RaftTick);
        for (at, fault) in std::mem::take(&mut self.plan.faults) {
            self.queue.push(at, SimEvent::Fault(fault));
        }
        self.queue.push(self.plan.heal_at, SimEvent::FinalCheck(FinalCheckStep::Heal));
    }

    pub(crate) fn add_machine(
        &mut self,
        node: NodeId,
        site: SiteName,
        role: NodeRole,
    ) -> MachineIndex {
        let limit_ppm = i64::try_from(self.plan.initial_timings.clock_drift_ppm).unwrap_or(0);
        let mut clock = self.random_clock(limit_ppm);
        if let Some(at) = self.plan.last_day_ends_at {
            // Wall clocks start at noon. Set this one forward, so that the term ends on time.
            let half_days = if self.plan.has_next_term { 1 } else { 2 };
            let skip_ms = (half_days * NOON_TO_MIDNIGHT_MS).saturating_sub(at / MS);
            clock.step_wall(i64::try_from(skip_ms).unwrap_or(0));
        }
        self.machines.push(ClusterMachine::new(node, site, role, clock));
        self.health.push(MachineHealth::default());
        self.raft.snapshots.push(Default::default());
        self.machines.len() - 1
    }

    /// A clock whose rate is off by at most `limit_ppm`, and which starts at a random value.
    fn random_clock(&mut self, limit_ppm: i64) -> LocalClock {
        let span = u64::try_from(limit_ppm).unwrap_or(0);
        let random_ppm = i64::try_from(self.rng.below(2 * span + 1)).unwrap_or(0) - limit_ppm;
        let rate_ppm = match (self.plan.has_extreme_clocks, random_ppm < 0) {
            (false, _) => random_ppm,
            (true, true) => -limit_ppm,
            (true, false) => limit_ppm,
        };
        if rate_ppm >= limit_ppm {
            self.event_counts.count("fault clock at its fastest allowed rate");
        } else if rate_ppm <= -limit_ppm {
            self.event_counts.count("fault clock at its slowest allowed rate");
        }
        LocalClock::new(rate_ppm, self.rng.below(1_000_000 * SECOND))
    }

    fn add_engine(&mut self, engine: EngineIndex) {
        let limit_ppm = i64::try_from(self.plan.initial_timings.clock_drift_ppm).unwrap_or(0);
        let clock = self.random_clock(limit_ppm);
        let site = self.entitlements.site(engine % self.plan.sites);
        // The engine prefers the nodes of its own site. Otherwise, their order is random.
        let mut nodes: Vec<(bool, u64, NodeId)> = Vec::new();
        for machine in &self.cluster.machines {
            let is_remote = machine.site != site;
            let random_rank = self.rng.below(1_000);
            nodes.push((is_remote, random_rank, machine.node));
        }
        nodes.sort();
        let until = self.rng.below(2 * self.plan.timings.lease_ms * MS);
        self.engines.push(SimEngine {
            clock,
            avoid_until: vec![Moment::default(); nodes.len()],
            nodes: nodes.into_iter().map(|(_, _, node)| node).collect(),
            stage: EngineStage::Idle { until },
            rpcs_in_flight: Default::default(),
            accepts_late_responses: self.rng.chance_per_mille(300),
            wake_at: None,
            lapsed: None,
            is_done: engine == self.plan.engines,
            renews_late: self.plan.profile != FaultProfile::SingleFault
                && self.rng.chance_per_mille(200),
            last_message_fault_at: None,
        });
        self.set_engine_wake(engine);
    }

    /// Starts a process on a machine, from what is on its disk.
    pub(crate) fn start_process(&mut self, machine: MachineIndex) {
        let process = self.cluster.spawn(machine, ProcessId(self.rng.bytes16()));
        self.cluster.machines[machine].clock.unfreeze(self.cluster.now);
        self.health[machine].on_start(self.cluster.now);
        let node = RaftNode::restore(&self.raft.snapshots[machine], self.now_at(machine).steady);
        self.raft.nodes.push(node);
        self.interruptions.push(Interruption::default());
        self.observed.push(ProcessObservations::default());
        self.load_record(process, machine);
        self.trace(|| format!("process {process} starts on machine {machine}"));
        self.schedule(self.now, process, ProcessEvent::RefreshView);
    }

    /// The machine that an engine reaches at the address of the node in `slot` of its list. If two
    /// machines have the same node id, the older one keeps half of the engines while it runs.
    pub(crate) fn machine_for(&self, engine: EngineIndex, slot: NodeSlot) -> MachineIndex {
        let mut candidates = self.machines_with(self.engines[engine].nodes[slot]);
        let newest = candidates.next_back().unwrap_or(0);
        match candidates.next_back() {
            Some(older) if engine.is_multiple_of(2) && self.machines[older].process.is_some() => {
                older
            }
            Some(_) | None => newest,
        }
    }

    pub(crate) fn schedule(&mut self, at: TrueTime, process: ProcessIndex, event: ProcessEvent) {
        self.queue.push(at, SimEvent::AtProcess(process, event));
    }

    /// Runs to the end, or to the first violation.
    pub(crate) fn run(&mut self) {
        while self.violation.is_none() {
            let Some((at, event)) = self.queue.pop() else { return };
            self.now = at;
            if !self.defer_or_drop(&event) {
                self.handle(event);
            }
            if self.is_finished {
                return;
            }
        }
    }

    /// Defers an event of a paused process until it continues, and drops one of a process that has
    /// ended. Returns whether it did either.
    fn defer_or_drop(&mut self, event: &SimEvent) -> bool {
        let process = match event {
            SimEvent::AtMachine { machine, .. }
            | SimEvent::Sdk(SdkEvent::AtMachine { machine, .. }) => self.machines[*machine].process,
            SimEvent::AtProcess(process, _) => Some(*process),
            SimEvent::AtEngine { .. }
            | SimEvent::EngineTimeout { .. }
            | SimEvent::EngineWake { .. }
            | SimEvent::LastRenewalDue { .. }
            | SimEvent::Resume { .. }
            | SimEvent::Sdk(SdkEvent::Wake | SdkEvent::Completed { .. })
            | SimEvent::RaftTick
            | SimEvent::Commit { .. }
            | SimEvent::Fault(_)
            | SimEvent::Restart { .. }
            | SimEvent::Retire { .. }
            | SimEvent::FinalCheck(_) => None,
        };
        let Some(process) = process else { return false };
        if !self.processes[process].is_running {
            return true;
        }
        let is_paused = self.is_paused(process);
        if is_paused {
            self.interruptions[process].backlog.push(event.clone());
        }
        is_paused
    }

    fn handle(&mut self, event: SimEvent) {
        match event {
            SimEvent::AtMachine { machine, from, rpc_id, request } => {
                match self.machines[machine].process {
                    Some(process) => {
                        self.note_request(machine, &request);
                        self.on_engine_request(process, from, rpc_id, request);
                    }
                    None => self.refuse_connection(from, rpc_id, machine),
                }
            }
            SimEvent::AtProcess(process, event) => self.handle_at_process(process, event),
            SimEvent::AtEngine { engine, rpc_id, response } => {
                self.on_engine_response(engine, rpc_id, response)
            }
            SimEvent::EngineTimeout { engine, rpc_id } => self.on_engine_timeout(engine, rpc_id),
            SimEvent::EngineWake { engine } => self.on_engine_wake(engine),
            SimEvent::LastRenewalDue { engine, call } => self.send_last_renewal(engine, call),
            SimEvent::Resume { process } => {
                self.resume(process);
                self.update_health();
            }
            SimEvent::Sdk(event) => self.on_sdk_event(event),
            SimEvent::RaftTick => self.on_raft_tick(),
            SimEvent::Commit { term, index } => self.on_commit(term, index),
            SimEvent::Fault(fault) => {
                self.on_fault(&fault);
                self.update_health();
            }
            SimEvent::Restart { machine } => self.on_restart(machine),
            SimEvent::Retire { machine } => self.crash(machine),
            SimEvent::FinalCheck(step) => self.on_final_check(step),
        }
    }

    fn handle_at_process(&mut self, process: ProcessIndex, event: ProcessEvent) {
        match event {
            ProcessEvent::Request(rpc, request) => self.on_peer_request(process, rpc, request),
            ProcessEvent::Response(rpc, response) => self.on_peer_response(rpc, response),
            ProcessEvent::Wake => self.on_process_wake(process),
            ProcessEvent::Apply { up_to, by_snapshot } => {
                self.on_apply(process, up_to, by_snapshot)
            }
            ProcessEvent::RefreshView => self.on_refresh_view(process),
            ProcessEvent::Proposed { term, token, index } => {
                self.on_proposed(process, term, token, index)
            }
            ProcessEvent::Stop { downtime } => {
                self.stop(process, downtime);
                self.update_health();
            }
            ProcessEvent::RecordSaved(record) => self.on_record_saved(process, &record),
        }
    }

    /// Records a broken rule, which ends the run. Under a mutation, a violation that is only a side
    /// effect of the mutation is ignored.
    pub(crate) fn record_violation(&mut self, violation: String) {
        if self.mutation.is_some_and(|mutation| !mutation.is_detected_by(&violation)) {
            return;
        }
        self.trace_units();
        self.trace(|| format!("VIOLATION {violation}"));
        self.violation.get_or_insert(violation);
    }
}
