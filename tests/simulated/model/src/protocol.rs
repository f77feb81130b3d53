//! The lease protocol as a `stateright::Model`: the initial state, all kinds of steps, and the
//! dispatch of each step to its implementation in `grantor`, `checkout_moves`, `log` or `faults`.
//!
//! The initial state is a bootstrapped cluster of two nodes. Each has a lease, and has drawn the
//! license units that the bounds give it from the replicated ledger. Its *grantor* grants these
//! units to engines.

use std::collections::BTreeSet;
use std::sync::Arc;

use leasehold_ledger::command::{
    AllocationAction as LedgerAction, BootstrapConfig, Command, Heartbeat,
};
use leasehold_ledger::id::{AllocationId, CheckoutId, ClusterId, Epoch, ProcessId};
use leasehold_ledger::testing::fixture;
use leasehold_ledger::units::Units;
use leasehold_ledger::{Replica, SupportedLevels};
use leasehold_types::entitlement::{
    Date, Entitlement, FeatureLine, LicenseSet, SetKind, SigningKey,
};
use stateright::{Model, Property};

use crate::bounds::ModelBounds;
use crate::clocks::{TIMINGS, applied_at};
use crate::mutation::ModelMutation;
use crate::properties;
use crate::state::{
    ActorStates, BACKUP, ENGINES, EngineIndex, LateRequest, LeaseTimeRelevance, ModelEngine,
    ModelGrantor, ModelMessage, ModelNodeIndex, ModelState, NODES, PRODUCTION, PoolIndex, node_id,
    pool_id, pool_index,
};
use crate::transition::TransitionCounts;

/// The model of one check. With a `mutation`, one safety rule of the protocol is removed.
#[derive(Clone, Debug)]
pub struct LeaseModel {
    pub bounds: ModelBounds,
    pub mutation: Option<ModelMutation>,
    pub(crate) transitions: Arc<TransitionCounts>,
}

/// One step. Every enabled step may also happen later, or never.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ModelStep {
    /// One tick of time passes.
    Tick,
    SendHeartbeat(ModelNodeIndex),
    /// The node takes all unallocated production units from the ledger's reserve.
    Draw(ModelNodeIndex),
    /// The node returns its free production units to the reserve.
    ReturnUnits(ModelNodeIndex),
    Grant(ModelNodeIndex, EngineIndex, PoolIndex),
    Renew(ModelNodeIndex, EngineIndex),
    CheckIn(ModelNodeIndex, EngineIndex),
    /// The call ends, and the attempts to check it in are delayed.
    HangUp(EngineIndex),
    Receive(ModelNodeIndex, LateRequest),
    /// The engine asks a grantor that does not have its checkout to renew it. This starts a move.
    PresentReceipt(ModelNodeIndex, EngineIndex),
    /// The grantor asks the ledger for a checkout whose receipt an engine has presented.
    RequestReclaim(ModelNodeIndex, CheckoutId),
    /// The live node `from` asks the ledger to move one of its checkouts to the node `to`.
    HandOver {
        from: ModelNodeIndex,
        to: ModelNodeIndex,
        checkout: CheckoutId,
    },
    /// The grantor gives a moving checkout a free unit of its own, without waiting for the old one.
    Substitute(ModelNodeIndex, CheckoutId, PoolIndex),
    /// The grantor learns that the ledger has moved a checkout's unit to it.
    AcceptMovedUnits(ModelNodeIndex, AllocationId),
    /// The grantor returns a unit that moved here with a checkout, when it is no longer in use.
    ReturnBoundUnits(ModelNodeIndex, AllocationId),
    /// A message arrives. If it is for the ledger, it is committed and applied.
    Deliver(ModelMessage),
    /// The leader's allocator proposes a command.
    Propose(Command),
    /// A deposed leader acknowledges a heartbeat without committing it. This happens only under a
    /// mutation.
    AcknowledgeFromMemory(ModelMessage),
    Elect(ModelNodeIndex),
    Crash(ModelNodeIndex),
    /// The node closes its lease, lists its running calls, and exits.
    Stop(ModelNodeIndex),
    /// A new process opens a lease. `is_proven`: it can prove that the old process has ended.
    Restart {
        node: ModelNodeIndex,
        is_proven: bool,
    },
    Partition(ModelNodeIndex),
    Heal(ModelNodeIndex),
    /// An operator ends the node's lease while its process still runs.
    Fence(ModelNodeIndex),
    /// A running process whose lease has ended opens a new one.
    Reopen(ModelNodeIndex),
}

impl LeaseModel {
    #[must_use]
    pub fn new(bounds: ModelBounds, mutation: Option<ModelMutation>) -> Self {
        Self { bounds, mutation, transitions: Arc::default() }
    }

    /// A bootstrapped cluster. Both nodes have a lease, and the units that the bounds specify.
    fn initial_state(&self) -> ModelState {
        let mut replica = Replica::default();
        let at = applied_at(0);
        let mut commands = bootstrap_commands(&self.bounds);
        for node in 0..NODES {
            commands.push(Command::OpenLease {
                node: node_id(node),
                process: ProcessId([first_process_number(node); 16]),
                after: Epoch::default(),
                dead_processes: Vec::new(),
                takeover_seq: None,
            });
        }
        replica.apply(at, &commands);
        let mut grantors = [None, None];
        for (node, grantor) in grantors.iter_mut().enumerate() {
            *grantor = Some(self.initial_grantor(&mut replica, node));
        }
        let committed = Arc::new(replica);
        ModelState {
            tick: 0,
            arrivals: [at; NODES],
            lease_times: std::array::from_fn(|node| self.lease_time_relevance(node)),
            replicas: [Some(Arc::clone(&committed)), Some(Arc::clone(&committed))],
            committed,
            actors: ActorStates {
                leader: Some(self.bounds.first_leader),
                deposed: None,
                is_partitioned: [false; NODES],
                grantors,
                engines: [ModelEngine::Idle; ENGINES],
                in_flight: BTreeSet::new(),
                late_requests: BTreeSet::new(),
                budget: self.bounds.budget,
                has_substituted_at_source: false,
                is_repeat_applied: false,
                has_regressed: false,
            },
        }
    }

    fn lease_time_relevance(&self, node: ModelNodeIndex) -> LeaseTimeRelevance {
        let budget = self.bounds.budget;
        let has_own_wait = matches!(
            self.mutation,
            Some(
                ModelMutation::WaitFromHeartbeat
                    | ModelMutation::WaitIgnoresMove
                    | ModelMutation::WaitIgnoresAutonomy
            )
        );
        if self.bounds.is_second_reliable && node == 1 {
            LeaseTimeRelevance::Never
        } else if budget.fences > 0 || budget.stops > 0 || has_own_wait {
            LeaseTimeRelevance::Always
        } else {
            LeaseTimeRelevance::WhileLive
        }
    }

    /// A node's grantor in the initial state. Its first heartbeat has just been sent, committed and
    /// acknowledged.
    fn initial_grantor(&self, replica: &mut Replica, node: ModelNodeIndex) -> ModelGrantor {
        let id = node_id(node);
        let epoch = replica.ledger.view(id).newest_epoch;
        let heartbeats =
            vec![Heartbeat { node: id, epoch, seq: 1, view_version: 0, applied: None }];
        let draws = [
            (PRODUCTION, self.bounds.production_units[node]),
            (BACKUP, self.bounds.backup_units[node]),
        ];
        let draws = draws.into_iter().filter(|(_, units)| *units > 0);
        let actions: Vec<LedgerAction> = draws
            .map(|(pool, units)| LedgerAction::Draw {
                pool: pool_id(pool),
                units: Units::new(units).unwrap_or_default(),
            })
            .collect();
        let mut commands = vec![Command::Heartbeat { heartbeats, wall_ms: WALL_MS, elapsed_ms: 0 }];
        let mut grantor = ModelGrantor { last_seq: 1, lease_age: 0, ..ModelGrantor::open(epoch) };
        if !actions.is_empty() {
            grantor.operation = 1;
            commands.push(Command::Operate { node: id, epoch, operation: 1, actions });
        }
        replica.apply(applied_at(0), &commands);
        for allocation in replica.ledger.view(id).allocations {
            grantor.pool_balances[pool_index(allocation.pool)] =
                Some((allocation.allocation, allocation.units.get()));
        }
        let free_units = [PRODUCTION, BACKUP].map(|pool| grantor.free_units(pool));
        assert_eq!(
            free_units,
            [self.bounds.production_units[node], self.bounds.backup_units[node]],
            "a draw of the initial state was refused"
        );
        grantor
    }
}

/// The site of each node.
const SITES: [&str; NODES] = ["east", "west"];

/// The wall clock stands still, because dates are not part of this model.
pub(crate) const WALL_MS: i64 = 1_795_564_800_000;

/// The number of a node's first process. Each later process has a number that is higher by ten.
pub(crate) fn first_process_number(node: ModelNodeIndex) -> u8 {
    if node == 0 { 1 } else { 2 }
}

/// The commands that bootstrap the cluster, admit both nodes, and install an entitlement with the
/// units of `bounds`. If it has a backup set, they activate that set.
pub(crate) fn bootstrap_commands(bounds: &ModelBounds) -> Vec<Command> {
    let key = SigningKey::from_bytes(&[7; 32]);
    let cluster = ClusterId([1; 16]);
    let has_home = bounds.autonomy_ms > 0;
    let line = |units| vec![FeatureLine { feature: parse("asr.tier1"), units }];
    let production = LicenseSet {
        name: parse("production"),
        kind: SetKind::Production,
        home: has_home.then(|| parse(SITES[0])),
        covers: Vec::new(),
        starts: parse("2026-01-01"),
        contract_end: parse("2028-12-31"),
        maintenance_until: parse("2028-12-31"),
        autonomy_s: has_home.then_some(bounds.autonomy_ms / 1_000),
        features: line(bounds.production_units.iter().sum()),
    };
    let spare = LicenseSet {
        name: parse("spare"),
        kind: SetKind::Backup,
        home: None,
        covers: vec![parse(SITES[0])],
        autonomy_s: None,
        features: line(bounds.backup_units.iter().sum()),
        ..production
    };
    let has_spare = bounds.backup_units != [0, 0];
    let sets = std::iter::once(production).chain(has_spare.then_some(spare)).collect();
    let entitlement = Entitlement { cluster, ..fixture::entitlement(1, sets) };
    let config = BootstrapConfig {
        cluster,
        timings: TIMINGS,
        receipt_key: [3; 32],
        trusted_keys: vec![key.verifying_key().to_bytes()],
        level: SupportedLevels::THIS_BUILD.highest,
        contact_day_ms: leasehold_ledger::cloud::DAY_MS,
    };
    let mut commands = vec![Command::Bootstrap(config)];
    commands.extend((0..NODES).map(|node| Command::Admit {
        node: node_id(node),
        site: parse(SITES[node]),
        name: parse(&format!("node-{node}")),
    }));
    commands.push(Command::install_entitlement(entitlement.sign(&key)));
    if let Some(day) = Date::from_unix_ms(WALL_MS) {
        commands.push(Command::SetDay { day });
    }
    if has_spare {
        commands.push(Command::Activate { set: parse("spare"), for_ms: None, is_drill: false });
    }
    commands
}

/// Parses a constant of the model.
pub(crate) fn parse<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().expect("a constant of the model is well-formed")
}

impl Model for LeaseModel {
    type State = ModelState;
    type Action = ModelStep;

    fn init_states(&self) -> Vec<ModelState> {
        let mut state = self.initial_state();
        if let Some(opening) = self.bounds.opening {
            self.play_opening(&mut state, opening);
        }
        vec![state]
    }

    fn actions(&self, state: &ModelState, steps: &mut Vec<ModelStep>) {
        let is_over =
            |engine: &ModelEngine| matches!(engine, ModelEngine::Idle | ModelEngine::Done);
        if self.bounds.ends_with_last_call
            && state.actors.budget.grants == 0
            && state.actors.engines.iter().all(is_over)
        {
            return;
        }
        steps.push(ModelStep::Tick);
        self.add_grantor_steps(state, steps);
        self.add_log_steps(state, steps);
        self.add_fault_steps(state, steps);
    }

    fn next_state(&self, state: &ModelState, step: ModelStep) -> Option<ModelState> {
        let mut next = state.clone();
        self.perform(&mut next, step);
        self.prune_state(&mut next);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::all()
    }
}

impl LeaseModel {
    pub(crate) fn perform(&self, state: &mut ModelState, step: ModelStep) {
        match step {
            ModelStep::Tick => self.tick(state),
            ModelStep::SendHeartbeat(node) => self.send_heartbeat(state, node),
            ModelStep::Draw(node) => self.draw(state, node),
            ModelStep::ReturnUnits(node) => self.return_units(state, node),
            ModelStep::Grant(node, engine, pool) => self.grant(state, node, engine, pool),
            ModelStep::Renew(node, engine) => self.renew(state, node, engine),
            ModelStep::CheckIn(node, engine) => self.check_in(state, node, engine),
            ModelStep::HangUp(engine) => self.hang_up(state, engine),
            ModelStep::Receive(node, request) => self.receive(state, node, request),
            ModelStep::PresentReceipt(node, engine) => self.present_receipt(state, node, engine),
            ModelStep::RequestReclaim(node, checkout) => {
                self.request_reclaim(state, node, checkout)
            }
            ModelStep::HandOver { from, to, checkout } => {
                self.start_hand_over(state, from, to, checkout)
            }
            ModelStep::Substitute(node, checkout, pool) => {
                self.substitute(state, node, checkout, pool)
            }
            ModelStep::AcceptMovedUnits(node, allocation) => {
                self.accept_moved_units(state, node, allocation)
            }
            ModelStep::ReturnBoundUnits(node, allocation) => {
                self.return_bound_units(state, node, allocation)
            }
            ModelStep::Deliver(message) => self.deliver(state, message),
            ModelStep::Propose(command) => self.propose(state, &command),
            ModelStep::AcknowledgeFromMemory(message) => {
                self.acknowledge_from_memory(state, message)
            }
            ModelStep::Elect(node) => self.elect(state, node),
            ModelStep::Stop(node) => self.stop(state, node),
            ModelStep::Crash(node) => self.crash(state, node),
            ModelStep::Restart { node, is_proven } => self.restart(state, node, is_proven),
            ModelStep::Partition(node) => self.partition(state, node),
            ModelStep::Heal(node) => self.heal(state, node),
            ModelStep::Fence(node) => self.fence(state, node),
            ModelStep::Reopen(node) => self.reopen(state, node),
        }
    }
}
