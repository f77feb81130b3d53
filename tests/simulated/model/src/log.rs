//! The model checker's steps for the replicated log: the leader proposes commands, and messages in
//! flight are delivered or committed.
//!
//! The real code of `crates/rules` runs here: the *ledger* (which node holds which license units), and the
//! *allocator*, the part of the leader that ends the leases of silent nodes. The end of a lease
//! *freezes* the node's units, so that no node grants them while engines may still use them.
//!
//! Consensus itself is assumed to work: all nodes that are up and not partitioned apply what is
//! committed. A proposal can be committed at any time after it was made, even under a later leader.

use std::collections::BTreeSet;
use std::sync::Arc;

use leasehold_leader::allocator::Allocator;
use leasehold_leader::allocator::message::AllocatorEffect;
use leasehold_ledger::command::{
    ActionOutcome, AllocationAction, AllocationLine, Command, CommandOutcome, Heartbeat,
};
use leasehold_ledger::id::{AllocationId, Epoch, ProcessId};
use leasehold_ledger::policy::CallTag;
use leasehold_ledger::time::{Moment, Now};
use leasehold_ledger::units::Units;
use leasehold_ledger::{AllocationState, FrozenLease, Replica, check_transition};

use crate::claims::one_unit_of;
use crate::clocks::{AUTONOMY_MS, TIMINGS, applied_at, decided_at};
use crate::mutation::ModelMutation;
use crate::protocol::{LeaseModel, ModelStep, WALL_MS};
use crate::state::{
    EngineIndex, ModelEngine, ModelGrantor, ModelMessage, ModelMovePhase, ModelNodeIndex,
    ModelReceipt, ModelState, node_id, node_index,
};
use crate::transition::Transition;

impl LeaseModel {
    pub(crate) fn add_log_steps(&self, state: &ModelState, steps: &mut Vec<ModelStep>) {
        for message in &state.actors.in_flight {
            // A list has no effect before the lease has ended.
            if let ModelMessage::ListCall { node, epoch, .. } = *message
                && state.is_leased(node, epoch)
            {
                continue;
            }
            let is_for_engine =
                matches!(message, ModelMessage::Granted { .. } | ModelMessage::Renewed { .. });
            let is_ack = matches!(message, ModelMessage::Acknowledged { .. });
            // All other messages become log entries, so they need a leader.
            if is_for_engine || is_ack || state.actors.leader.is_some() {
                steps.push(ModelStep::Deliver(message.clone()));
            }
            let is_heartbeat = matches!(message, ModelMessage::Heartbeat { .. });
            let may_skip_commit = self.mutation == Some(ModelMutation::AcknowledgeFromMemory);
            if may_skip_commit && is_heartbeat && state.actors.deposed.is_some() {
                steps.push(ModelStep::AcknowledgeFromMemory(message.clone()));
            }
        }
        steps.extend(self.proposals(state).into_iter().map(ModelStep::Propose));
    }

    /// The commands that the real allocator would propose at the current leader.
    fn proposals(&self, state: &ModelState) -> Vec<Command> {
        let Some(leader) = state.actors.leader else { return Vec::new() };
        let Some(replica) = &state.replicas[leader] else { return Vec::new() };
        let now = Now { steady: decided_at(state.tick), wall_ms: WALL_MS };
        let mut allocator = Allocator::new(now);
        // A leader ends leases only after it has committed for a while. The worst case is that it always has.
        let listening_since = Moment(now.steady.0.saturating_sub(TIMINGS.listen_ms()));
        allocator.on_proposed(Now { steady: listening_since, ..now }, replica, 0, Some(&[]));
        allocator.on_tick(now, replica);
        let proposed = allocator.take_effects().into_iter().flat_map(|effect| match effect {
            AllocatorEffect::Propose { commands, .. } => commands,
            AllocatorEffect::Respond { .. } | AllocatorEffect::Recall { .. } => Vec::new(),
        });
        // Its empty batches of heartbeats only report the time, or try whether entries commit.
        let proposed = proposed.filter(|command| !matches!(command, Command::Heartbeat { .. }));
        let mut proposals: Vec<Command> =
            proposed.filter(|command| !self.is_skipped_freeze(state, command)).collect();
        proposals.extend(self.premature_proposal(now.steady, replica));
        proposals
    }

    /// Whether `command` is a freeze that is already in flight, or that would end the lease of a
    /// node that never fails.
    fn is_skipped_freeze(&self, state: &ModelState, command: &Command) -> bool {
        let Command::Freeze { node, epoch, seq, silent_ms } = *command else { return false };
        let node = node_index(node);
        let message = ModelMessage::Freeze { node, epoch, seq, silent_ms };
        (self.bounds.is_second_reliable && node == 1) || state.actors.in_flight.contains(&message)
    }

    /// The command that a mutated leader proposes without the required wait. `None` under other
    /// mutations, or if no allocation is frozen in the state that the command applies to.
    fn premature_proposal(&self, now: Moment, replica: &Replica) -> Option<Command> {
        let frozen_allocations = |lease: FrozenLease| {
            let state = AllocationState::Frozen(lease);
            let frozen = replica
                .ledger
                .allocations()
                .filter(move |(_, allocation)| allocation.state == state);
            frozen.map(|(id, _)| *id).collect::<Vec<_>>()
        };
        let unfreeze_after_silence = |window_ms: u64| {
            let mut allocations = frozen_allocations(FrozenLease::Ended);
            allocations.retain(|id| {
                let frozen = replica.ledger.allocation(*id);
                frozen
                    .and_then(|frozen| {
                        replica.applied_times.last_heartbeat(frozen.node, frozen.epoch)
                    })
                    .is_some_and(|(_, at)| at + window_ms + TIMINGS.unfreeze_after_ms() <= now)
            });
            Command::Unfreeze { allocations }
        };
        let command = match self.mutation {
            Some(ModelMutation::WaitFromHeartbeat) => unfreeze_after_silence(0),
            // The bounds of each have only the case that it names.
            Some(ModelMutation::WaitIgnoresMove | ModelMutation::WaitIgnoresAutonomy) => {
                unfreeze_after_silence(TIMINGS.end_lease_after_ms())
            }
            Some(ModelMutation::UnfreezeWithoutWait) => {
                Command::Unfreeze { allocations: frozen_allocations(FrozenLease::Ended) }
            }
            Some(ModelMutation::ConfirmLeaseEndWithoutWait) => {
                Command::ConfirmLeaseEnd { allocations: frozen_allocations(FrozenLease::MaybeLive) }
            }
            Some(_) | None => return None,
        };
        let (Command::Unfreeze { allocations } | Command::ConfirmLeaseEnd { allocations }) =
            &command
        else {
            return None;
        };
        (!allocations.is_empty()).then_some(command)
    }

    /// Proposes a command. A freeze may be committed later, when it is stale. `Unfreeze` and
    /// `ConfirmLeaseEnd` can't become stale, so they are committed at once.
    pub(crate) fn propose(&self, state: &mut ModelState, command: &Command) {
        if let Command::Freeze { node, epoch, seq, silent_ms } = *command {
            let node = node_index(node);
            state.actors.in_flight.insert(ModelMessage::Freeze { node, epoch, seq, silent_ms });
            return;
        }
        self.commit(state, command);
        let is_unfreeze = matches!(command, Command::Unfreeze { .. });
        self.transitions.count(if is_unfreeze {
            Transition::Unfrozen
        } else {
            Transition::LeaseEndConfirmed
        });
    }

    /// Commits a command. All nodes that are up and not partitioned apply it. This also records for
    /// `properties` whether the command lowered a counter, and whether it is idempotent.
    pub(crate) fn commit(&self, state: &mut ModelState, command: &Command) -> CommandOutcome {
        let at = applied_at(state.tick);
        let before = Arc::clone(&state.committed);
        let mut committed = Replica::clone(&before);
        let outcome = committed.apply(at, std::slice::from_ref(command)).remove(0);
        for (id, allocation) in committed.ledger.allocations() {
            if before.ledger.allocation(*id) == Some(allocation) {
                continue;
            }
            if allocation.state == AllocationState::Live && allocation.bound.is_some() {
                state.arrivals[node_index(allocation.node)] = at;
            }
            let is_backdated =
                committed.applied_times.frozen_since(*id).is_some_and(|since| since < at);
            if is_backdated && before.applied_times.frozen_since(*id).is_none() {
                self.transitions.count(Transition::FrozenLate);
            }
        }
        state.committed = Arc::new(committed);
        for replica in state.replicas.iter_mut().flatten() {
            // A replica that was installed from a snapshot has applied times of its own, so it
            // can't share the result.
            if Arc::ptr_eq(replica, &before) {
                *replica = Arc::clone(&state.committed);
            } else {
                Arc::make_mut(replica).apply(at, std::slice::from_ref(command));
            }
        }
        state.actors.has_regressed |= check_transition(&before.ledger, state.ledger()).is_err();
        // Apply the command a second time, to a copy, to check that it is idempotent.
        let mut repeated = state.clone();
        let mut committed = Replica::clone(&state.committed);
        committed.apply(at, std::slice::from_ref(command));
        repeated.committed = Arc::new(committed);
        state.actors.is_repeat_applied |= !state.has_same_committed_state(&repeated);
        outcome
    }

    /// Commits an operation of a node, which gets the outcome at once. The ledger must accept it.
    pub(crate) fn operate(
        &self,
        state: &mut ModelState,
        node: ModelNodeIndex,
        action: AllocationAction,
    ) {
        let Some(grantor) = &mut state.actors.grantors[node] else { return };
        grantor.operation += 1;
        let ModelGrantor { epoch, operation, .. } = *grantor;
        let command =
            Command::Operate { node: node_id(node), epoch, operation, actions: vec![action] };
        let outcome = self.commit(state, &command);
        let is_accepted = matches!(&outcome, CommandOutcome::Operated(outcomes)
            if !matches!(outcomes[0], ActionOutcome::Refused(_)));
        assert!(is_accepted, "{command:?}: {outcome:?}");
    }

    pub(crate) fn deliver(&self, state: &mut ModelState, message: ModelMessage) {
        state.actors.in_flight.remove(&message);
        match message {
            ModelMessage::Heartbeat { node, epoch, seq } => {
                self.apply_heartbeat(state, node, epoch, seq)
            }
            ModelMessage::Acknowledged { node, seq, lost_allocations, .. } => {
                self.on_heartbeat_acknowledged(state, node, seq, &lost_allocations);
            }
            ModelMessage::Freeze { node, epoch, seq, silent_ms } => {
                self.apply_freeze(state, node, epoch, seq, silent_ms);
            }
            ModelMessage::Reclaim { node, epoch, operation, receipt } => {
                self.apply_reclaim(state, node, epoch, operation, receipt);
            }
            ModelMessage::HandOver { node, epoch, operation, receipt, to } => {
                self.apply_hand_over(state, node, epoch, operation, receipt, to);
            }
            ModelMessage::CloseLease { node, epoch, used } => {
                let used = used.into_iter().map(one_unit_of).collect();
                self.commit(state, &Command::CloseLease { node: node_id(node), epoch, used });
                self.transitions.count(Transition::LeaseClosed);
            }
            ModelMessage::ListCall { node, epoch, checkout, allocation } => {
                self.apply_list(state, node, epoch, checkout, allocation)
            }
            ModelMessage::Granted { engine, receipt } => self.on_grant(state, engine, receipt),
            ModelMessage::Renewed { engine, receipt } => self.on_renewal(state, engine, receipt),
        }
    }

    fn apply_heartbeat(
        &self,
        state: &mut ModelState,
        node: ModelNodeIndex,
        epoch: Epoch,
        seq: u64,
    ) {
        let heartbeats =
            vec![Heartbeat { node: node_id(node), epoch, seq, view_version: 0, applied: None }];
        let was_isolated =
            state.ledger().leases().any(|(id, lease)| id == node_id(node) && lease.is_isolated);
        let outcome =
            self.commit(state, &Command::Heartbeat { heartbeats, wall_ms: WALL_MS, elapsed_ms: 0 });
        self.transitions.count(if was_isolated {
            Transition::Reconnected
        } else {
            Transition::HeartbeatApplied
        });
        if outcome == CommandOutcome::LeasesRenewed(vec![true]) {
            let lost_allocations = Self::lost_allocations(state, node);
            state.actors.in_flight.insert(ModelMessage::Acknowledged {
                node,
                epoch,
                seq,
                lost_allocations,
            });
        }
    }

    /// Under the mutation `AcknowledgeFromMemory`: acknowledges a heartbeat that is never
    /// committed.
    pub(crate) fn acknowledge_from_memory(&self, state: &mut ModelState, message: ModelMessage) {
        let ModelMessage::Heartbeat { node, epoch, seq } = message else { return };
        state.actors.in_flight.remove(&message);
        state.actors.in_flight.insert(ModelMessage::Acknowledged {
            node,
            epoch,
            seq,
            lost_allocations: Vec::new(),
        });
    }

    /// The allocations that the grantor still relies on, although they are not live any more.
    fn lost_allocations(state: &ModelState, node: ModelNodeIndex) -> Vec<AllocationId> {
        let Some(grantor) = &state.actors.grantors[node] else { return Vec::new() };
        let open = grantor.pool_balances.iter().flatten().map(|(id, _)| *id);
        let in_use = grantor
            .checkouts
            .iter()
            .filter(|entry| !entry.is_departing)
            .map(|entry| entry.allocation);
        let is_live = |id: &AllocationId| {
            state
                .ledger()
                .allocation(*id)
                .is_some_and(|allocation| allocation.state == AllocationState::Live)
        };
        let lost_allocations: BTreeSet<AllocationId> =
            open.chain(in_use).filter(|id| !is_live(id)).collect();
        lost_allocations.into_iter().collect()
    }

    fn on_heartbeat_acknowledged(
        &self,
        state: &mut ModelState,
        node: ModelNodeIndex,
        seq: u64,
        lost_allocations: &[AllocationId],
    ) {
        let Some(grantor) = &mut state.actors.grantors[node] else { return };
        let Some((_, age)) =
            grantor.unacked_heartbeats.iter().find(|(sent_seq, _)| *sent_seq == seq).copied()
        else {
            return;
        };
        let counts_from_response = self.mutation == Some(ModelMutation::HolderCountsFromResponse);
        grantor.unacked_heartbeats.retain(|(sent_seq, _)| *sent_seq > seq);
        // The lease counts from when the heartbeat was sent, because the leader may have applied it
        // at any time since then.
        grantor.lease_age = grantor.lease_age.min(if counts_from_response { 0 } else { age });
        // The grantor must stop using the units that were frozen while it was isolated.
        if self.mutation != Some(ModelMutation::FrozenUnitsGranted) {
            for balance in &mut grantor.pool_balances {
                *balance = balance.filter(|(allocation, _)| !lost_allocations.contains(allocation));
            }
            grantor.checkouts.retain(|entry| !lost_allocations.contains(&entry.allocation));
        }
        self.transitions.count(Transition::HeartbeatAcknowledged);
    }

    fn apply_freeze(
        &self,
        state: &mut ModelState,
        node: ModelNodeIndex,
        epoch: Epoch,
        mut seq: u64,
        mut silent_ms: u64,
    ) {
        if self.mutation == Some(ModelMutation::FreezeWithoutCompare) {
            let lease = state.ledger().node(node_id(node)).and_then(|node| node.lease.as_ref());
            // Name the newest heartbeat, so that the ledger's compare-and-set always succeeds.
            seq = lease.map_or(seq, |lease| lease.seq);
        }
        if self.mutation == Some(ModelMutation::AutonomyEndsWithLease) {
            // Pretend that the node has been silent for its whole autonomy.
            silent_ms = AUTONOMY_MS;
        }
        let freeze = Command::Freeze { node: node_id(node), epoch, seq, silent_ms };
        if self.commit(state, &freeze) != CommandOutcome::Done {
            self.transitions.count(Transition::FreezeRefused);
            return;
        }
        // A node keeps its lease after a freeze if it has units with an autonomy, which it may
        // grant for longer without contact.
        if state.is_leased(node, epoch) {
            self.transitions.count(Transition::Isolated);
            return;
        }
        self.transitions.count(Transition::LeaseEnded);
        if state.actors.budget.elections < self.bounds.budget.elections {
            self.transitions.count(Transition::LeaseEndedByNewLeader);
        }
    }

    /// Commits a node's request for the unit of the checkout that `receipt` names, and advances the
    /// move at that node according to the outcome.
    fn apply_reclaim(
        &self,
        state: &mut ModelState,
        node: ModelNodeIndex,
        epoch: Epoch,
        operation: u64,
        receipt: ModelReceipt,
    ) {
        let lines = vec![AllocationLine { allocation: receipt.allocation, units: Units::ONE }];
        let mut checkout = receipt.checkout;
        if self.mutation == Some(ModelMutation::ReclaimTwice) {
            // Gives the checkout an id that the ledger does not know.
            checkout.0[0] = u8::try_from(epoch.0 * 16 + operation).unwrap_or(u8::MAX);
        }
        let moved_before = state.ledger().forwarding_records().any(|((_, id), _)| *id == checkout);
        let actions = vec![AllocationAction::Reclaim { checkout, lines, tag: CallTag::default() }];
        let command = Command::Operate { node: node_id(node), epoch, operation, actions };
        let outcome = self.commit(state, &command);
        let action_outcome = match &outcome {
            CommandOutcome::Operated(outcomes) => outcomes.first(),
            CommandOutcome::Done
            | CommandOutcome::Opened { .. }
            | CommandOutcome::LeaseHeld { .. }
            | CommandOutcome::LeasesRenewed(_)
            | CommandOutcome::Installed { .. }
            | CommandOutcome::Refused(_) => None,
        };
        let (transition, phase) = match action_outcome {
            Some(ActionOutcome::Done) if moved_before => {
                (Transition::ReclaimedAgain, Some(ModelMovePhase::Arriving))
            }
            Some(ActionOutcome::Done) => (Transition::Reclaimed, Some(ModelMovePhase::Arriving)),
            Some(ActionOutcome::LiveAt { node: holder }) if *holder == node_id(node) => {
                (Transition::LiveElsewhere, Some(ModelMovePhase::Arriving))
            }
            Some(ActionOutcome::LiveAt { .. }) => {
                (Transition::LiveElsewhere, Some(ModelMovePhase::HandingOver))
            }
            Some(
                ActionOutcome::Drawn { .. }
                | ActionOutcome::Merged { .. }
                | ActionOutcome::Withheld { .. }
                | ActionOutcome::Refused(_),
            )
            | None => (Transition::ReclaimRefused, None),
        };
        self.transitions.count(transition);
        let Some(grantor) = state.grantor_in_epoch(node, epoch) else { return };
        grantor.operation = operation;
        grantor.has_operation_in_flight = false;
        match phase {
            Some(phase) => {
                if let Some(checkout_move) = grantor.move_mut(receipt.checkout) {
                    checkout_move.phase = phase;
                }
            }
            // The reclaim failed, so the move ends.
            None => grantor
                .moves
                .retain(|checkout_move| checkout_move.receipt.checkout != receipt.checkout),
        }
    }

    /// Commits a node's request to move a running checkout to the node `to`. If the ledger accepts
    /// it, the node drops the checkout and its unit.
    fn apply_hand_over(
        &self,
        state: &mut ModelState,
        node: ModelNodeIndex,
        epoch: Epoch,
        operation: u64,
        receipt: ModelReceipt,
        to: ModelNodeIndex,
    ) {
        let lines = vec![AllocationLine { allocation: receipt.allocation, units: Units::ONE }];
        let checkout = receipt.checkout;
        let tag = CallTag::default();
        let actions = vec![AllocationAction::HandOver { checkout, to: node_id(to), lines, tag }];
        let command = Command::Operate { node: node_id(node), epoch, operation, actions };
        let is_done =
            self.commit(state, &command) == CommandOutcome::Operated(vec![ActionOutcome::Done]);
        self.transitions.count(if is_done {
            Transition::HandedOver
        } else {
            Transition::HandOverRefused
        });
        // Without this, one move could cause refusals without end, each with a new operation number.
        if !is_done
            && let Some(receiver) = &mut state.actors.grantors[to]
            && let Some(waiting) = receiver.move_mut(checkout)
            && waiting.phase == ModelMovePhase::HandingOver
        {
            waiting.phase = ModelMovePhase::AwaitingSubstitute;
        }
        let Some(grantor) = state.grantor_in_epoch(node, epoch) else { return };
        grantor.operation = operation;
        grantor.has_operation_in_flight = false;
        if let Some(entry) = grantor.checkout_mut(checkout) {
            entry.is_departing = false;
        }
        if is_done {
            grantor.checkouts.retain(|entry| entry.checkout != checkout);
            if let Some((open, units)) = &mut grantor.pool_balances[receipt.pool]
                && *open == receipt.allocation
            {
                *units -= 1;
            }
        }
    }

    fn on_grant(&self, state: &mut ModelState, engine: EngineIndex, receipt: ModelReceipt) {
        let ModelEngine::Requesting { age } = state.actors.engines[engine] else { return };
        let counts_from_response = self.mutation == Some(ModelMutation::EngineCountsFromResponse);
        let age = if counts_from_response { 0 } else { age };
        state.actors.engines[engine] = ModelEngine::Licensed { receipt, age, request_age: None };
        self.transitions.count(Transition::GrantReceived);
    }

    fn on_renewal(&self, state: &mut ModelState, engine: EngineIndex, receipt: ModelReceipt) {
        let ModelEngine::Licensed { age, request_age: Some(request_age), .. } =
            state.actors.engines[engine]
        else {
            return;
        };
        let counts_from_response = self.mutation == Some(ModelMutation::EngineCountsFromResponse);
        // An engine does not revive a checkout that expired before the response arrived.
        if !self.is_valid(age) {
            return;
        }
        let age = if counts_from_response { 0 } else { age.min(request_age) };
        state.actors.engines[engine] = ModelEngine::Licensed { receipt, age, request_age: None };
        self.transitions.count(Transition::RenewalReceived);
    }

    /// The id of the process that follows `process` at the same node.
    pub(crate) fn next_process_id(&self, process: ProcessId) -> ProcessId {
        ProcessId([process.0[0] + 10; 16])
    }

    /// Gives `node` the newest ledger, without the times at which earlier entries were applied.
    pub(crate) fn install_snapshot(&self, state: &mut ModelState, node: ModelNodeIndex) {
        let mut replica = Replica::default();
        replica.install(state.ledger().clone(), applied_at(state.tick));
        state.replicas[node] = Some(Arc::new(replica));
    }
}
