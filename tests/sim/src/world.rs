//! The state of one run, and the loop over its events.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_core::entitlement::Date;
use leasehold_core::grantor::GrantorConfig;
use leasehold_core::id::{
    AllocationId, CheckoutId, Epoch, FeatureId, NodeId, PoolId, ProcessId, SiteName,
};
use leasehold_core::ledger::{ActivationCause, Ledger, SetTable};
use leasehold_core::receipt::ReceiptKeyring;
use leasehold_core::time::Moment;

use crate::clock::{LocalClock, MS, NOON_TO_MIDNIGHT_MS, SECOND, TrueTime};
use crate::engine::{EngineStage, SimEngine};
use crate::entitlements::{EntitlementGenerator, receipt_keys};
use crate::event::{
    CallId, EngineIndex, FinalCheckStep, MachineIndex, ProcessIndex, SimEvent, SimEventQueue,
};
use crate::event_counts::EventCounts;
use crate::health::MachineHealth;
use crate::mutation::Mutation;
use crate::network::{NetworkPeer, PartitionTable};
use crate::plan::{FaultProfile, RunPlan};
use crate::process::SimProcess;
use crate::raft::AbstractRaft;
use crate::renewal_failures::LostCall;
use crate::rng::SeededRng;
use crate::waiters::FairnessTracker;

#[derive(Debug)]
pub(crate) struct SimWorld {
    pub(crate) now: TrueTime,
    pub(crate) queue: SimEventQueue,
    pub(crate) rng: SeededRng,
    pub(crate) plan: RunPlan,
    pub(crate) usage_counts: EventCounts,
    pub(crate) raft: AbstractRaft,
    pub(crate) machines: Vec<SimMachine>,
    pub(crate) processes: Vec<SimProcess>,
    pub(crate) engines: Vec<SimEngine>,
    pub(crate) partitions: PartitionTable,
    /// When the newest message from one place to another arrives.
    pub(crate) last_arrival: BTreeMap<(NetworkPeer, NetworkPeer), TrueTime>,
    pub(crate) is_healed: bool,
    pub(crate) entitlements: EntitlementGenerator,
    pub(crate) features: Vec<FeatureId>,
    pub(crate) denied_features: Vec<FeatureId>,
    pub(crate) unmaintained_build: Date,
    pub(crate) receipt_keys: ReceiptKeyring,
    pub(crate) mutation: Option<Mutation>,
    /// The mutation `ReclaimedTwice` gives checkouts other ids: the other id, and the real one.
    pub(crate) aliases: BTreeMap<CheckoutId, CheckoutId>,
    pub(crate) old_snapshot: Option<Ledger>,
    /// License sets as they were earlier, for the mutations `DrainingSetGranted` and
    /// `DenialsByOldSets`.
    pub(crate) stale_sets: Option<SetTable>,
    /// Why the backup set was active after the last command.
    pub(crate) backup_causes: BTreeSet<ActivationCause>,
    pub(crate) violation: Option<String>,
    /// Lines of the trace, if one is kept.
    pub(crate) trace_lines: Option<Vec<String>>,
    pub(crate) lost_calls: Vec<LostCall>,
    /// The most units of a pool in use beyond those lent out.
    pub(crate) over_issued: u64,
    /// When the ledger last moved each checkout.
    pub(crate) moved_at: BTreeMap<CheckoutId, TrueTime>,
    /// The checkouts that were reclaimed, with the allocations that their units came from.
    pub(crate) reclaimed: BTreeSet<(CheckoutId, AllocationId)>,
    /// Allocations that no node may grant from any more, and epochs in which this is true for all
    /// allocations.
    pub(crate) ended_allocations: BTreeSet<AllocationId>,
    pub(crate) ended_epochs: BTreeSet<Epoch>,
    /// Since when a pool has had more units allocated than entitled, or has been closed.
    pub(crate) pool_closed_since: BTreeMap<PoolId, TrueTime>,
    /// When a lease last ended, so that its frozen units could be reclaimed.
    pub(crate) lease_ended_at: TrueTime,
    /// When units last became free.
    pub(crate) freed_at: TrueTime,
    /// The value of `count_served` when the final check asked for all free units.
    pub(crate) drawable_pools_at_request: usize,
    /// When an engine last got a grant that it neither uses nor gives back.
    pub(crate) grant_abandoned_at: TrueTime,
    pub(crate) fairness: FairnessTracker,
    /// An outage for which the backup set is not active yet, and since when there has been a leader
    /// in it.
    pub(crate) backup_pending: Option<(u64, TrueTime)>,
    /// When the final check of all units began.
    pub(crate) accounting_started_at: Option<TrueTime>,
    pub(crate) is_finished: bool,
    last_call: CallId,
}

/// A computer: its clock and its disk outlive its processes.
#[derive(Debug)]
pub(crate) struct SimMachine {
    pub(crate) node: NodeId,
    pub(crate) site: SiteName,
    pub(crate) clock: LocalClock,
    pub(crate) process: Option<ProcessIndex>,
    /// What the last process had saved: how many log entries it had applied, and the ledger at that
    /// point.
    pub(crate) disk: (usize, Ledger),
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

/// If the wall clock is set back and the steady clock stands still before the grantor reads them
/// again, the first can hide the second.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct UnobservedClockFaults {
    pub(crate) stood_still: bool,
    pub(crate) was_set_back: bool,
}

impl SimWorld {
    pub(crate) fn new(seed: u64, mutation: Option<Mutation>, is_traced: bool) -> Self {
        let mut rng = SeededRng::new(seed);
        let plan = RunPlan::new(seed, &mut rng);
        let market = EntitlementGenerator::new(&plan);
        let mut world = Self {
            now: 0,
            queue: SimEventQueue::default(),
            rng,
            usage_counts: EventCounts::default(),
            raft: AbstractRaft::default(),
            machines: Vec::new(),
            processes: Vec::new(),
            engines: Vec::new(),
            partitions: PartitionTable::default(),
            last_arrival: BTreeMap::new(),
            is_healed: false,
            features: market.features(),
            denied_features: market.denied_features(),
            unmaintained_build: market.unmaintained_build(),
            receipt_keys: receipt_keys(),
            entitlements: market,
            mutation,
            aliases: BTreeMap::new(),
            old_snapshot: None,
            stale_sets: None,
            backup_causes: BTreeSet::new(),
            violation: None,
            trace_lines: is_traced.then(Vec::new),
            lost_calls: Vec::new(),
            over_issued: 0,
            moved_at: BTreeMap::new(),
            reclaimed: BTreeSet::new(),
            ended_allocations: BTreeSet::new(),
            ended_epochs: BTreeSet::new(),
            pool_closed_since: BTreeMap::new(),
            lease_ended_at: 0,
            freed_at: 0,
            drawable_pools_at_request: 0,
            grant_abandoned_at: 0,
            fairness: FairnessTracker::default(),
            backup_pending: None,
            accounting_started_at: None,
            is_finished: false,
            last_call: 0,
            plan,
        };
        world.build();
        world
    }

    fn build(&mut self) {
        for index in 0..self.plan.machines {
            let site = self.entitlements.site(index % self.plan.sites);
            let node = NodeId(index as u64 + 1);
            self.add_machine(node, site);
        }
        // An additional engine asks for all free units in the final check.
        for engine in 0..=self.plan.engines {
            self.add_engine(engine);
        }
        let founding =
            self.entitlements.bootstrap_commands(&self.plan, &self.machines, &mut self.rng);
        self.append(founding, None);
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

    pub(crate) fn add_machine(&mut self, node: NodeId, site: SiteName) -> MachineIndex {
        let limit = i64::try_from(self.plan.initial_timings.clock_drift_ppm).unwrap_or(0);
        let mut clock = self.random_clock(limit);
        if let Some(at) = self.plan.midnight_at {
            let early_ms = NOON_TO_MIDNIGHT_MS.saturating_sub(at / MS);
            clock.step_wall(i64::try_from(early_ms).unwrap_or(0));
        }
        self.machines.push(SimMachine {
            node,
            site,
            clock,
            process: None,
            disk: (0, Ledger::default()),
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

    fn random_clock(&mut self, limit_ppm: i64) -> LocalClock {
        let span = u64::try_from(limit_ppm).unwrap_or(0);
        let drawn = i64::try_from(self.rng.below(2 * span + 1)).unwrap_or(0) - limit_ppm;
        let rate_ppm = match (self.plan.has_extreme_clocks, drawn < 0) {
            (false, _) => drawn,
            (true, true) => -limit_ppm,
            (true, false) => limit_ppm,
        };
        match rate_ppm {
            it if it >= limit_ppm => self.usage_counts.count("fault clock as fast as may be"),
            it if it <= -limit_ppm => self.usage_counts.count("fault clock as slow as may be"),
            _ => {}
        }
        LocalClock::new(rate_ppm, self.rng.below(1_000_000 * SECOND))
    }

    fn add_engine(&mut self, engine: EngineIndex) {
        let limit = i64::try_from(self.plan.initial_timings.clock_drift_ppm).unwrap_or(0);
        let clock = self.random_clock(limit);
        let site = self.entitlements.site(engine % self.plan.sites);
        let mut nodes: Vec<(bool, u64, NodeId)> = Vec::new();
        for machine in &self.machines {
            nodes.push((machine.site != site, self.rng.below(1_000), machine.node));
        }
        nodes.sort();
        let until = self.rng.below(2 * self.plan.timings.lease_ms * MS);
        self.engines.push(SimEngine {
            clock,
            avoid_until: vec![Moment::default(); nodes.len()],
            nodes: nodes.into_iter().map(|(_, _, node)| node).collect(),
            stage: EngineStage::Idle { until },
            calls: BTreeMap::new(),
            accepts_late_responses: self.rng.chance(300),
            wake_at: None,
            lapsed: None,
            is_done: engine == self.plan.engines,
            renews_late: self.plan.profile != FaultProfile::SingleFault && self.rng.chance(200),
            last_message_fault_at: None,
        });
        self.set_engine_wake(engine);
    }

    /// Starts a process on a machine, from what is on its disk.
    pub(crate) fn start_process(&mut self, machine: MachineIndex, gone: Vec<ProcessId>) {
        let process = self.processes.len();
        let at = &self.machines[machine];
        let config =
            GrantorConfig { node: at.node, site: at.site.clone(), max_units_per_client: None };
        let id = ProcessId(self.rng.bytes16());
        let mut started = SimProcess::new(machine, config, id);
        let at = &mut self.machines[machine];
        at.clock.unfreeze(self.now);
        at.clock_faults = UnobservedClockFaults::default();
        at.has_jumped = false;
        started.ended_predecessors.clone_from(&gone);
        started.applied = at.disk.0;
        started.replica.install(at.disk.1.clone(), at.clock.moment(self.now));
        at.process = Some(process);
        at.predecessors = gone;
        at.predecessors.push(id);
        self.processes.push(started);
        self.trace(|| format!("process {process} starts on machine {machine}"));
        self.queue.push(self.now, SimEvent::RefreshView { process });
    }

    /// The process that runs with this node id. If there are two, this is the newer one.
    pub(crate) fn process_of(&self, node: NodeId) -> Option<ProcessIndex> {
        let machine = self.machines.iter().rev().find(|machine| machine.node == node)?;
        machine.process
    }

    /// The machine that an engine reaches at the address of its node number `node`. If two machines
    /// have the same node id, the older one keeps half of its engines while it runs.
    pub(crate) fn machine_for(&self, engine: EngineIndex, node: usize) -> MachineIndex {
        let node = self.engines[engine].nodes[node];
        let mut found: Vec<MachineIndex> =
            (0..self.machines.len()).filter(|index| self.machines[*index].node == node).collect();
        let newest = found.pop().unwrap_or(0);
        match found.pop() {
            Some(older) if engine.is_multiple_of(2) && self.machines[older].process.is_some() => {
                older
            }
            Some(_) | None => newest,
        }
    }

    pub(crate) fn next_call_id(&mut self) -> CallId {
        self.last_call += 1;
        self.last_call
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

    /// Events of a paused process wait until it continues. Events of a process that has ended are
    /// dropped.
    fn defer_or_drop(&mut self, at: TrueTime, event: &SimEvent) -> bool {
        let process = match event {
            SimEvent::AtMachine { machine, .. } => self.machines[*machine].process,
            SimEvent::AtProcess { process, .. }
            | SimEvent::PeerTimeout { process, .. }
            | SimEvent::ProcessWake { process }
            | SimEvent::Apply { process, .. }
            | SimEvent::RefreshView { process }
            | SimEvent::Stop { process, .. }
            | SimEvent::Proposed { process, .. } => Some(*process),
            SimEvent::AtEngine { .. }
            | SimEvent::EngineTimeout { .. }
            | SimEvent::EngineWake { .. }
            | SimEvent::Resume { .. }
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
                    Some(process) => self.on_engine_request(process, from, message),
                    None => self.refuse_connection(from, message.call, machine),
                }
            }
            SimEvent::AtProcess { process, message } => self.on_peer_message(process, message),
            SimEvent::AtEngine { engine, call, reply } => {
                self.on_engine_response(engine, call, reply)
            }
            SimEvent::PeerTimeout { process, call } => self.on_peer_timeout(process, call),
            SimEvent::EngineTimeout { engine, call } => self.on_engine_timeout(engine, call),
            SimEvent::ProcessWake { process } => self.on_process_wake(process),
            SimEvent::EngineWake { engine } => self.on_engine_wake(engine),
            SimEvent::Resume { process } => {
                self.resume(process);
                self.update_health();
            }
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
            SimEvent::Stop { process, downtime: down } => {
                self.stop(process, down);
                self.update_health();
            }
            SimEvent::Restart { machine } => self.on_restart(machine),
            SimEvent::Retire { machine } => self.crash(machine),
            SimEvent::FinalCheck(probe) => self.on_final_check(probe),
        }
    }

    pub(crate) fn record_violation(&mut self, what: String) {
        if self.mutation.is_some_and(|mutation| !mutation.is_detected_by(&what)) {
            return;
        }
        self.trace(|| format!("VIOLATION {what}"));
        self.violation.get_or_insert(what);
    }
}
