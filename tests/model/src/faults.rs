//! Steps that are not caused by grantors or engines: time passes, nodes die or are cut off, leaders
//! change, and operators fence nodes. This file also removes parts of a state that can't make a
//! difference any more, so that the checker has fewer states to visit.

use leasehold_core::id::Epoch;
use leasehold_core::ledger::command::{Command, CommandOutcome};

use crate::clocks::{Age, MAX_AGE, is_valid_at_engine};
use crate::mutation::ModelMutation;
use crate::protocol::{LeaseModel, ModelStep};
use crate::state::{
    ModelEngine, ModelGrantor, ModelMessage, ModelNodeIndex, ModelState, NODES, node_id,
};
use crate::transition::Transition;

impl LeaseModel {
    pub(crate) fn add_fault_steps(&self, state: &ModelState, steps: &mut Vec<ModelStep>) {
        let budget = &state.actors.budget;
        for node in 0..NODES {
            let is_steady = self.bounds.is_second_reliable && node == 1;
            let is_up = state.actors.grantors[node].is_some();
            let is_cut = state.actors.is_partitioned[node];
            if is_cut {
                steps.push(ModelStep::Heal(node));
            }
            if budget.elections > 0 && is_up && !is_cut && state.actors.leader != Some(node) {
                steps.push(ModelStep::Elect(node));
            }
            if budget.crashes > 0 && is_up && !is_steady {
                steps.push(ModelStep::Crash(node));
            }
            if budget.partitions > 0 && is_up && !is_cut && !is_steady {
                steps.push(ModelStep::Partition(node));
            }
            if state.actors.leader.is_none() {
                continue;
            }
            if !is_up && !is_cut && budget.opens > 0 {
                steps.extend([true, false].map(|is_proven| ModelStep::Restart { node, is_proven }));
            }
            if let Some(grantor) = &state.actors.grantors[node] {
                let is_leased = state.is_leased(node, grantor.epoch);
                if is_leased && budget.fences > 0 && !is_steady {
                    steps.push(ModelStep::Fence(node));
                }
                if !is_leased && budget.opens > 0 && !is_cut {
                    steps.push(ModelStep::Reopen(node));
                }
            }
        }
    }

    pub(crate) fn elect(&self, state: &mut ModelState, node: ModelNodeIndex) {
        state.actors.budget.elections -= 1;
        let changed = match state.actors.leader {
            Some(leader) => {
                state.actors.deposed = Some(leader);
                Transition::LeaderChanged
            }
            None => Transition::LeaderElected,
        };
        self.transitions.count(changed);
        state.actors.leader = Some(node);
    }

    pub(crate) fn crash(&self, state: &mut ModelState, node: ModelNodeIndex) {
        state.actors.budget.crashes -= 1;
        state.actors.grantors[node] = None;
        state.replicas[node] = None;
        // A dead node is not cut off. Its operator repairs the network, too.
        state.actors.is_partitioned[node] = false;
        if state.actors.leader == Some(node) {
            state.actors.leader = None;
        }
        if state.actors.deposed == Some(node) {
            state.actors.deposed = None;
        }
        self.transitions.count(Transition::Crashed);
    }

    pub(crate) fn restart(&self, state: &mut ModelState, node: ModelNodeIndex, is_proven: bool) {
        self.install_snapshot(state, node);
        self.open_lease(state, node, is_proven, true);
        self.transitions.count(if is_proven {
            Transition::Restarted
        } else {
            Transition::RestartedUnproven
        });
    }

    pub(crate) fn reopen(&self, state: &mut ModelState, node: ModelNodeIndex) {
        self.open_lease(state, node, false, false);
        self.transitions.count(Transition::LeaseOpened);
    }

    fn open_lease(
        &self,
        state: &mut ModelState,
        node: ModelNodeIndex,
        is_proven: bool,
        is_new_process: bool,
    ) {
        state.actors.budget.opens -= 1;
        let lease = state.ledger().node(node_id(node)).and_then(|node| node.lease.clone());
        let Some(lease) = lease else { return };
        let process =
            if is_new_process { self.next_process_id(lease.process) } else { lease.process };
        let command = Command::OpenLease {
            node: node_id(node),
            process,
            after: lease.epoch,
            dead_processes: is_proven.then_some(lease.process).into_iter().collect(),
            // The real allocator sets `contest` only if the old process is silent. The model always
            // sets it, which is the worst case.
            takeover_seq: (!is_proven).then_some(lease.seq),
        };
        if let CommandOutcome::Opened { epoch } = self.commit(state, &command) {
            state.actors.grantors[node] = Some(ModelGrantor::open(epoch));
        }
    }

    pub(crate) fn partition(&self, state: &mut ModelState, node: ModelNodeIndex) {
        state.actors.budget.partitions -= 1;
        state.actors.is_partitioned[node] = true;
        state.replicas[node] = None;
        if state.actors.leader == Some(node) {
            state.actors.leader = None;
            state.actors.deposed = Some(node);
        }
        self.transitions.count(Transition::Partitioned);
    }

    pub(crate) fn heal(&self, state: &mut ModelState, node: ModelNodeIndex) {
        state.actors.is_partitioned[node] = false;
        self.install_snapshot(state, node);
        self.transitions.count(Transition::Healed);
    }

    pub(crate) fn fence(&self, state: &mut ModelState, node: ModelNodeIndex) {
        state.actors.budget.fences -= 1;
        let Some(epoch) = state.actors.grantors[node].as_ref().map(|grantor| grantor.epoch) else {
            return;
        };
        self.commit(state, &Command::Fence { node: node_id(node), epoch, powered_off: false });
        self.transitions.count(Transition::Fenced);
    }

    pub(crate) fn tick(&self, state: &mut ModelState) {
        state.tick += 1;
        let older = |age: &mut Age| *age = (*age + 1).min(MAX_AGE);
        for engine in &mut state.actors.engines {
            match engine {
                ModelEngine::Requesting { age } => older(age),
                ModelEngine::Licensed { age, request_age: asked, .. } => {
                    older(age);
                    asked.iter_mut().for_each(older);
                }
                ModelEngine::Idle | ModelEngine::Done => {}
            }
        }
        for (node, grantor) in state.actors.grantors.iter_mut().enumerate() {
            let Some(grantor) = grantor else { continue };
            if !(self.bounds.is_second_reliable && node == 1) {
                older(&mut grantor.lease_age);
            }
            grantor.unacked_heartbeats.iter_mut().for_each(|(_, age)| older(age));
            grantor.superseded.iter_mut().for_each(|(_, age)| older(age));
            grantor.checkouts.iter_mut().for_each(|entry| older(&mut entry.age));
            let before = grantor.checkouts.len();
            grantor.free_expired();
            for _ in grantor.checkouts.len()..before {
                self.transitions.count(Transition::Expired);
            }
        }
    }

    pub(crate) fn is_valid(&self, age: Age) -> bool {
        is_valid_at_engine(age)
    }

    pub(crate) fn prune_state(&self, state: &mut ModelState) {
        for node in 0..NODES {
            self.prune_grantor(state, node);
        }
        self.prune_engines(state);
        let wire = std::mem::take(&mut state.actors.in_flight);
        state.actors.in_flight = wire.into_iter().filter(|it| self.can_matter(state, it)).collect();
        if self.mutation != Some(ModelMutation::AcknowledgeFromMemory) {
            state.actors.deposed = None;
        }
    }

    fn prune_grantor(&self, state: &mut ModelState, node: ModelNodeIndex) {
        let Some(grantor) = &state.actors.grantors[node] else { return };
        let is_leased = state.is_leased(node, grantor.epoch);
        let engines = state.actors.engines;
        let counts_from_answer = self.mutation == Some(ModelMutation::HolderCountsFromAnswer);
        let can_count = |age: Age| counts_from_answer || self.may_grant_any(node, age);
        let Some(grantor) = &mut state.actors.grantors[node] else { return };
        grantor.unacked_heartbeats.retain(|(_, age)| can_count(*age));
        if !self.may_grant_any(node, grantor.lease_age) {
            grantor.lease_age = MAX_AGE;
        }
        let may_ever_lend =
            is_leased || grantor.lease_age < MAX_AGE || !grantor.unacked_heartbeats.is_empty();
        if !may_ever_lend {
            *grantor = ModelGrantor::open(grantor.epoch);
            return;
        }
        grantor.moves.retain(|claim| match engines[claim.engine] {
            ModelEngine::Licensed { receipt, age, .. } => {
                receipt.checkout == claim.receipt.checkout && self.is_valid(age)
            }
            ModelEngine::Idle | ModelEngine::Requesting { .. } | ModelEngine::Done => false,
        });
    }

    fn prune_engines(&self, state: &mut ModelState) {
        let can_revive = self.mutation == Some(ModelMutation::EngineCountsFromAnswer);
        let is_answered: Vec<bool> = (0..state.actors.engines.len())
            .map(|index| {
                state.actors.in_flight.iter().any(|message| match message {
                    ModelMessage::Granted { engine, .. } | ModelMessage::Renewed { engine, .. } => {
                        *engine == index
                    }
                    ModelMessage::Heartbeat { .. }
                    | ModelMessage::Acknowledged { .. }
                    | ModelMessage::Freeze { .. }
                    | ModelMessage::Reclaim { .. }
                    | ModelMessage::HandOver { .. } => false,
                })
            })
            .collect();
        for (index, engine) in state.actors.engines.iter_mut().enumerate() {
            let age = match engine {
                ModelEngine::Requesting { age } | ModelEngine::Licensed { age, .. } => *age,
                ModelEngine::Idle | ModelEngine::Done => continue,
            };
            let may_hear = can_revive && is_answered[index];
            if !self.is_valid(age) && !may_hear {
                *engine = ModelEngine::Done;
            }
        }
    }

    fn can_matter(&self, state: &ModelState, message: &ModelMessage) -> bool {
        let holds = |node: ModelNodeIndex, epoch: Epoch| {
            state.actors.grantors[node].as_ref().is_some_and(|grantor| grantor.epoch == epoch)
        };
        match *message {
            ModelMessage::Heartbeat { node, epoch, .. } => {
                state.is_leased(node, epoch)
                    || (holds(node, epoch)
                        && self.mutation == Some(ModelMutation::AcknowledgeFromMemory))
            }
            ModelMessage::Freeze { node, epoch, .. }
            | ModelMessage::Reclaim { node, epoch, .. }
            | ModelMessage::HandOver { node, epoch, .. } => state.is_leased(node, epoch),
            ModelMessage::Acknowledged { node, epoch, seq, .. } => {
                state.actors.grantors[node].as_ref().is_some_and(|it| {
                    it.epoch == epoch && it.unacked_heartbeats.iter().any(|(sent, _)| *sent == seq)
                })
            }
            ModelMessage::Granted { engine, .. } => {
                matches!(state.actors.engines[engine], ModelEngine::Requesting { .. })
            }
            ModelMessage::Renewed { engine, .. } => {
                matches!(
                    state.actors.engines[engine],
                    ModelEngine::Licensed { request_age: Some(_), .. }
                )
            }
        }
    }
}
