//! The model checker's steps for the environment: time passes, nodes crash or are partitioned,
//! leaders change, and operators *fence* nodes (end their leases by order).
//!
//! This file also prunes each new state. It removes what can't affect any later step, so that
//! equivalent states become equal and the checker has fewer to visit. A *grantor* is the part of a
//! node that grants license units to engines, while its lease runs.

use std::sync::Arc;

use leasehold_ledger::command::{Command, CommandOutcome};
use leasehold_ledger::id::Epoch;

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
            let is_reliable = self.bounds.is_second_reliable && node == 1;
            let is_up = state.actors.grantors[node].is_some();
            let is_partitioned = state.actors.is_partitioned[node];
            if is_partitioned {
                steps.push(ModelStep::Heal(node));
            }
            if budget.elections > 0 && is_up && !is_partitioned && state.actors.leader != Some(node)
            {
                steps.push(ModelStep::Elect(node));
            }
            if budget.crashes > 0 && is_up && !is_reliable {
                steps.push(ModelStep::Crash(node));
            }
            if budget.stops > 0 && is_up && !is_reliable {
                steps.push(ModelStep::Stop(node));
            }
            if budget.partitions > 0 && is_up && !is_partitioned && !is_reliable {
                steps.push(ModelStep::Partition(node));
            }
            // The remaining steps commit a command, so they need a leader.
            if state.actors.leader.is_none() {
                continue;
            }
            if !is_up && !is_partitioned && budget.opens > 0 {
                steps.extend([true, false].map(|is_proven| ModelStep::Restart { node, is_proven }));
            }
            if let Some(grantor) = &state.actors.grantors[node] {
                let is_leased = state.is_leased(node, grantor.epoch);
                if is_leased && budget.fences > 0 && !is_reliable {
                    steps.push(ModelStep::Fence(node));
                }
                if !is_leased && budget.opens > 0 && !is_partitioned {
                    steps.push(ModelStep::Reopen(node));
                }
            }
        }
    }

    pub(crate) fn elect(&self, state: &mut ModelState, node: ModelNodeIndex) {
        state.actors.budget.elections -= 1;
        let transition = match state.actors.leader {
            Some(leader) => {
                state.actors.deposed = Some(leader);
                Transition::LeaderChanged
            }
            None => Transition::LeaderElected,
        };
        self.transitions.count(transition);
        state.actors.leader = Some(node);
    }

    pub(crate) fn crash(&self, state: &mut ModelState, node: ModelNodeIndex) {
        state.actors.budget.crashes -= 1;
        state.end_process(node);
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
            // The real allocator sets `takeover_seq` only if the old process is silent. The model
            // sets it whenever the end of that process is unproven, which is the worst case.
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

    /// Advances all ages by one tick, and frees the units of checkouts that expire.
    pub(crate) fn tick(&self, state: &mut ModelState) {
        state.tick += 1;
        let grow_older = |age: &mut Age| *age = (*age + 1).min(MAX_AGE);
        for engine in &mut state.actors.engines {
            match engine {
                ModelEngine::Requesting { age } => grow_older(age),
                ModelEngine::Licensed { age, request_age, .. } => {
                    grow_older(age);
                    request_age.iter_mut().for_each(grow_older);
                }
                ModelEngine::Idle | ModelEngine::Done => {}
            }
        }
        for (node, grantor) in state.actors.grantors.iter_mut().enumerate() {
            let Some(grantor) = grantor else { continue };
            // The heartbeats of a reliable node always arrive, so its lease never ages.
            if !(self.bounds.is_second_reliable && node == 1) {
                grow_older(&mut grantor.lease_age);
            }
            grantor.unacked_heartbeats.iter_mut().for_each(|(_, age)| grow_older(age));
            grantor.superseded.iter_mut().for_each(|(_, age)| grow_older(age));
            grantor.checkouts.iter_mut().for_each(|entry| grow_older(&mut entry.age));
            let before = grantor.checkouts.len();
            grantor.free_expired();
            for _ in grantor.checkouts.len()..before {
                self.transitions.count(Transition::Expired);
            }
        }
    }

    /// Whether an engine may still use a checkout of this age.
    pub(crate) fn is_valid(&self, age: Age) -> bool {
        is_valid_at_engine(age)
    }

    /// Removes everything from `state` that can't affect a later step.
    pub(crate) fn prune_state(&self, state: &mut ModelState) {
        for node in 0..NODES {
            self.prune_grantor(state, node);
        }
        self.prune_engines(state);
        Self::prune_replicas(state);
        let in_flight = std::mem::take(&mut state.actors.in_flight);
        state.actors.in_flight =
            in_flight.into_iter().filter(|message| self.can_matter(state, message)).collect();
        // A deposed leader acts only under this mutation.
        if self.mutation != Some(ModelMutation::AcknowledgeFromMemory) {
            state.actors.deposed = None;
        }
    }

    /// Applied times matter only at a node that leads, or may still be elected.
    fn prune_replicas(state: &mut ModelState) {
        for (node, replica) in state.replicas.iter_mut().enumerate() {
            if state.actors.budget.elections == 0 && state.actors.leader != Some(node) {
                *replica = None;
            }
        }
        if let Some(replica) = state.replicas.iter().flatten().next() {
            state.committed = Arc::clone(replica);
        }
    }

    fn prune_grantor(&self, state: &mut ModelState, node: ModelNodeIndex) {
        let Some(grantor) = &state.actors.grantors[node] else { return };
        let is_leased = state.is_leased(node, grantor.epoch);
        let engines = state.actors.engines;
        let counts_from_response = self.mutation == Some(ModelMutation::HolderCountsFromResponse);
        let can_extend_lease = |age: Age| counts_from_response || self.may_grant_any(node, age);
        let Some(grantor) = &mut state.actors.grantors[node] else { return };
        grantor.unacked_heartbeats.retain(|(_, age)| can_extend_lease(*age));
        // All ages at which the grantor may not grant are equivalent.
        if !self.may_grant_any(node, grantor.lease_age) {
            grantor.lease_age = MAX_AGE;
        }
        let may_ever_grant =
            is_leased || grantor.lease_age < MAX_AGE || !grantor.unacked_heartbeats.is_empty();
        if !may_ever_grant {
            *grantor = ModelGrantor::open(grantor.epoch);
            return;
        }
        // An engine's move matters only while the engine still uses the checkout.
        grantor.moves.retain(|checkout_move| {
            match checkout_move.engine.map(|engine| engines[engine]) {
                Some(ModelEngine::Licensed { receipt, age, .. }) => {
                    receipt.checkout == checkout_move.receipt.checkout && self.is_valid(age)
                }
                Some(ModelEngine::Idle | ModelEngine::Requesting { .. } | ModelEngine::Done) => {
                    false
                }
                None => true,
            }
        });
    }

    /// Marks engines as done whose checkouts have expired.
    fn prune_engines(&self, state: &mut ModelState) {
        let counts_from_response = self.mutation == Some(ModelMutation::EngineCountsFromResponse);
        let has_response_in_flight: Vec<bool> = (0..state.actors.engines.len())
            .map(|index| {
                state.actors.in_flight.iter().any(|message| match message {
                    ModelMessage::Granted { engine, .. } | ModelMessage::Renewed { engine, .. } => {
                        *engine == index
                    }
                    ModelMessage::Heartbeat { .. }
                    | ModelMessage::Acknowledged { .. }
                    | ModelMessage::Freeze { .. }
                    | ModelMessage::CloseLease { .. }
                    | ModelMessage::ListCall { .. }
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
            // Under this mutation, a late response starts a whole new lifetime.
            let may_revive = counts_from_response && has_response_in_flight[index];
            if !self.is_valid(age) && !may_revive {
                *engine = ModelEngine::Done;
            }
        }
    }

    /// Whether the delivery of `message` could still change anything.
    fn can_matter(&self, state: &ModelState, message: &ModelMessage) -> bool {
        let runs_in_epoch = |node: ModelNodeIndex, epoch: Epoch| {
            state.actors.grantors[node].as_ref().is_some_and(|grantor| grantor.epoch == epoch)
        };
        match *message {
            ModelMessage::Heartbeat { node, epoch, .. } => {
                state.is_leased(node, epoch)
                    || (runs_in_epoch(node, epoch)
                        && self.mutation == Some(ModelMutation::AcknowledgeFromMemory))
            }
            ModelMessage::ListCall { allocation, .. } => {
                state.ledger().allocation(allocation).is_some()
            }
            ModelMessage::Freeze { node, epoch, .. }
            | ModelMessage::CloseLease { node, epoch, .. }
            | ModelMessage::Reclaim { node, epoch, .. }
            | ModelMessage::HandOver { node, epoch, .. } => state.is_leased(node, epoch),
            ModelMessage::Acknowledged { node, epoch, seq, .. } => {
                state.actors.grantors[node].as_ref().is_some_and(|grantor| {
                    grantor.epoch == epoch
                        && grantor.unacked_heartbeats.iter().any(|(sent_seq, _)| *sent_seq == seq)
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
