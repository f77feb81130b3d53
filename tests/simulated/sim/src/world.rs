//! The state of one run of the discrete-event simulation, and its event loop. [`SimWorld`] holds
//! the machines, their processes, the engines, the replicated log, and what the checks remember.
//! `runner` creates one for each seed. The other modules add the event handlers and the checks as
//! `impl SimWorld` blocks.
//!
//! A machine is a computer with a clock and a disk. A process is one run of a node on it. An engine
//! is a client that checks out licenses for its calls.

use leasehold_grantor::AutonomyRecord;
use leasehold_grantor::receipt::ReceiptKeyring;
use leasehold_ledger::Ledger;
use leasehold_ledger::command::Command;
use leasehold_ledger::id::{NodeId, ProcessId, SiteName};
use leasehold_ledger::time::Moment;
use leasehold_machines::clock::{LocalClock, MS, NOON_TO_MIDNIGHT_MS, SECOND, TrueTime};
use leasehold_machines::commands::{admission_commands, node_name, place_command, receipt_keys};
use leasehold_machines::{EventQueue, NodeRole};

use crate::checkers::CheckerNotes;
use crate::engine::{EngineStage, NodeSlot, SimEngine};
use crate::entitlements::EntitlementGenerator;
use crate::event::{EngineIndex, FinalCheckStep, MachineIndex, ProcessIndex, RpcId, SimEvent};
use crate::event_counts::EventCounts;
use crate::failover::BackupWatch;
use crate::final_check::FinalCheck;
use crate::health::MachineHealth;
use crate::lease_checks::LeaseHistory;
use crate::message_mutations::ForgedState;
use crate::mutation::Mutation;
use crate::network::SimNetwork;
use crate::plan::{FaultProfile, RunPlan};
use crate::process::SimProcess;
use crate::raft::AbstractRaft;
use crate::rng::SeededRng;
use crate::sdk::{SdkEvent, SdkProgram};
use crate::tenants::TenantOracle;
use crate::two_sites::TwoSiteOracle;
use crate::waiters::FairnessTracker;

#[derive(Debug)]
pub(crate) struct SimWorld {
    pub(crate) now: TrueTime,
    pub(crate) queue: EventQueue<SimEvent>,
    pub(crate) rng: SeededRng,
    pub(crate) plan: RunPlan,
    pub(crate) event_counts: EventCounts,
    pub(crate) raft: AbstractRaft,
    pub(crate) machines: Vec<SimMachine>,
    /// All processes that ever ran, including those that have ended.
    pub(crate) processes: Vec<SimProcess>,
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
    last_rpc_id: RpcId,
}

/// A computer: its clock and its disk outlive its processes.
#[derive(Debug)]
pub(crate) struct SimMachine {
    pub(crate) node: NodeId,
    pub(crate) site: SiteName,
    pub(crate) role: NodeRole,
    pub(crate) clock: LocalClock,
    pub(crate) process: Option<ProcessIndex>,
    pub(crate) disk: SimDisk,
    pub(crate) record: Option<AutonomyRecord>,
    /// The processes that the next one on this machine will report as ended.
    pub(crate) predecessors: Vec<ProcessId>,
    /// Another machine has taken over its node id.
    pub(crate) is_retired: bool,
    pub(crate) is_removed: bool,
    /// What happened to the clocks since the grantor last read them.
    pub(crate) clock_faults: UnobservedClockFaults,
    /// Whether the wall clock ran ahead of the steady one since the process started, as after a
    /// suspend.
    pub(crate) has_jumped: bool,
    /// The machine applies no log entries before this time.
    pub(crate) apply_stalled_until: TrueTime,
    pub(crate) health: MachineHealth,
}

/// What the last process of a machine has saved.
#[derive(Clone, Debug, Default)]
pub(crate) struct SimDisk {
    /// The number of log entries that `ledger` includes.
    pub(crate) applied: usize,
    pub(crate) ledger: Ledger,
}

/// Clock faults since the grantor last read the clocks. A wall clock that is set back can hide that
/// the steady clock stood still, so the simulator never injects both between two readings.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct UnobservedClockFaults {
    pub(crate) stood_still: bool,
    pub(crate) was_set_back: bool,
}

impl SimMachine {
    pub(crate) fn is_witness(&self) -> bool {
        self.role == NodeRole::Witness
    }

    pub(crate) fn admission_commands(&self) -> Vec<Command> {
        admission_commands(self.node, node_name(self.node), &self.site, self.role)
    }
}

impl SimWorld {
    pub(crate) fn new(seed: u64, mutation: Option<Mutation>, is_traced: bool) -> Self {
        let mut rng = SeededRng::new(seed);
        let plan = RunPlan::new(seed, &mut rng);
        let entitlements = EntitlementGenerator::new(&plan);
        let mut world = Self {
            now: 0,
            queue: EventQueue::default(),
            rng,
            event_counts: EventCounts::default(),
            raft: AbstractRaft::default(),
            machines: Vec::new(),
            processes: Vec::new(),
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
            last_rpc_id: 0,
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
            self.add_machine(
                node,
                site,
                if is_witness { NodeRole::Witness } else { NodeRole::Granting },
            );
        }
        // An additional engine asks for all free units in the final check.
        for engine in 0..=self.plan.engines {
            self.add_engine(engine);
        }
        self.start_sdk();
        let mut bootstrap =
            self.entitlements.bootstrap_commands(&self.plan, &self.machines, &mut self.rng);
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
            self.start_process(machine, Vec::new());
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
        self.machines.push(SimMachine {
            node,
            site,
            role,
            clock,
            process: None,
            disk: SimDisk::default(),
            record: None,
            predecessors: Vec::new(),
            is_retired: false,
            is_removed: false,
            clock_faults: UnobservedClockFaults::default(),
            has_jumped: false,
            apply_stalled_until: 0,
            health: MachineHealth::default(),
        });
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
        for machine in &self.machines {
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

    /// Starts a process on a machine, from what is on its disk. The process knows that
    /// `ended_processes` have ended.
    pub(crate) fn start_process(&mut self, machine: MachineIndex, ended_processes: Vec<ProcessId>) {
        let process = self.processes.len();
        let id = ProcessId(self.rng.bytes16());
        let mut new_process = SimProcess::new(machine, &self.machines[machine], id);
        let host = &mut self.machines[machine];
        host.clock.unfreeze(self.now);
        host.clock_faults = UnobservedClockFaults::default();
        host.has_jumped = false;
        host.health.started_at = self.now;
        new_process.ended_predecessors.clone_from(&ended_processes);
        new_process.applied = host.disk.applied;
        new_process.replica.install(host.disk.ledger.clone(), host.clock.moment(self.now));
        host.process = Some(process);
        host.predecessors = ended_processes;
        host.predecessors.push(id);
        self.processes.push(new_process);
        self.load_record(process, machine);
        self.trace(|| format!("process {process} starts on machine {machine}"));
        self.queue.push(self.now, SimEvent::RefreshView { process });
    }

    /// The process that runs with this node id. If there are two, this is the newer one.
    pub(crate) fn process_of(&self, node: NodeId) -> Option<ProcessIndex> {
        let machine = self.machines.iter().rev().find(|machine| machine.node == node)?;
        machine.process
    }

    /// The machine that an engine reaches at the address of the node in `slot` of its list. If two
    /// machines have the same node id, the older one keeps half of the engines while it runs.
    pub(crate) fn machine_for(&self, engine: EngineIndex, slot: NodeSlot) -> MachineIndex {
        let node = self.engines[engine].nodes[slot];
        let mut candidates: Vec<MachineIndex> =
            (0..self.machines.len()).filter(|index| self.machines[*index].node == node).collect();
        let newest = candidates.pop().unwrap_or(0);
        match candidates.pop() {
            Some(older) if engine.is_multiple_of(2) && self.machines[older].process.is_some() => {
                older
            }
            Some(_) | None => newest,
        }
    }

    pub(crate) fn next_rpc_id(&mut self) -> RpcId {
        self.last_rpc_id += 1;
        self.last_rpc_id
    }

    /// Runs to the end, or to the first violation.
    pub(crate) fn run(&mut self) {
        while self.violation.is_none() {
            let Some((at, event)) = self.queue.pop() else { return };
            self.now = at;
            if !self.defer_or_drop(at, &event) {
                self.handle(event);
            }
            if self.is_finished {
                return;
            }
        }
    }

    /// Defers an event of a paused process until it continues, and drops one of a process that has
    /// ended. Returns whether it did either.
    fn defer_or_drop(&mut self, at: TrueTime, event: &SimEvent) -> bool {
        let process = match event {
            SimEvent::AtMachine { machine, .. }
            | SimEvent::Sdk(SdkEvent::AtMachine { machine, .. }) => self.machines[*machine].process,
            SimEvent::AtProcess { process, .. }
            | SimEvent::PeerTimeout { process, .. }
            | SimEvent::ProcessWake { process }
            | SimEvent::Apply { process, .. }
            | SimEvent::RefreshView { process }
            | SimEvent::Stop { process, .. }
            | SimEvent::RecordSaved { process, .. }
            | SimEvent::Proposed { process, .. } => Some(*process),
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
        let is_paused = self.processes[process].paused_until > at;
        if is_paused {
            self.processes[process].backlog.push(event.clone());
        }
        is_paused
    }

    fn handle(&mut self, event: SimEvent) {
        match event {
            SimEvent::AtMachine { machine, from, message } => {
                match self.machines[machine].process {
                    Some(process) => {
                        self.note_request(machine, &message.request);
                        self.on_engine_request(process, from, message);
                    }
                    None => self.refuse_connection(from, message.rpc_id, machine),
                }
            }
            SimEvent::AtProcess { process, message } => self.on_peer_message(process, message),
            SimEvent::AtEngine { engine, rpc_id, response } => {
                self.on_engine_response(engine, rpc_id, response)
            }
            SimEvent::PeerTimeout { process, rpc_id } => self.on_peer_timeout(process, rpc_id),
            SimEvent::EngineTimeout { engine, rpc_id } => self.on_engine_timeout(engine, rpc_id),
            SimEvent::ProcessWake { process } => self.on_process_wake(process),
            SimEvent::EngineWake { engine } => self.on_engine_wake(engine),
            SimEvent::LastRenewalDue { engine, call } => self.send_last_renewal(engine, call),
            SimEvent::Resume { process } => {
                self.resume(process);
                self.update_health();
            }
            SimEvent::Sdk(event) => self.on_sdk_event(event),
            SimEvent::RaftTick => self.on_raft_tick(),
            SimEvent::Commit { term, index } => self.on_commit(term, index),
            SimEvent::Apply { process, up_to, by_snapshot } => {
                self.on_apply(process, up_to, by_snapshot);
            }
            SimEvent::RefreshView { process } => self.on_refresh_view(process),
            SimEvent::Proposed { process, term, token, index } => {
                self.on_proposed(process, term, token, index);
            }
            SimEvent::Fault(fault) => {
                self.on_fault(&fault);
                self.update_health();
            }
            SimEvent::Stop { process, downtime } => {
                self.stop(process, downtime);
                self.update_health();
            }
            SimEvent::RecordSaved { process, record } => self.on_record_saved(process, &record),
            SimEvent::Restart { machine } => self.on_restart(machine),
            SimEvent::Retire { machine } => self.crash(machine),
            SimEvent::FinalCheck(step) => self.on_final_check(step),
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
