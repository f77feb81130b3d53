//! The model checker's steps for checkout moves. A move starts when an engine presents its receipt
//! at a node whose grantor (the part that grants license units) does not have the checkout.
//!
//! The grantor first asks the ledger to *reclaim* the checkout's unit, which succeeds if the old
//! node's lease has ended. If that node is still live, it can *hand over* the checkout. If neither
//! has happened yet, the grantor may *substitute* a free unit of its own. Each move leaves a
//! *forwarding record* in the ledger, so that an old receipt leads to the unit's new place.

use leasehold_ledger::command::AllocationAction;
use leasehold_ledger::id::{AllocationId, CheckoutId};

use crate::mutation::ModelMutation;
use crate::protocol::{LeaseModel, ModelStep};
use crate::state::{
    BACKUP, CheckinAttempt, EngineIndex, LateRequest, ModelCheckout, ModelEngine, ModelGrantor,
    ModelMessage, ModelMove, ModelMovePhase, ModelNodeIndex, ModelReceipt, ModelState, NODES,
    PRODUCTION, PoolIndex, pool_index,
};
use crate::transition::Transition;

impl LeaseModel {
    /// Adds the next steps of each move at a grantor that can reach the leader.
    pub(crate) fn add_move_steps(
        &self,
        state: &ModelState,
        node: ModelNodeIndex,
        grantor: &ModelGrantor,
        steps: &mut Vec<ModelStep>,
    ) {
        for checkout_move in &grantor.moves {
            let checkout = checkout_move.receipt.checkout;
            match checkout_move.phase {
                ModelMovePhase::Pending
                    if !grantor.has_operation_in_flight && state.is_leased(node, grantor.epoch) =>
                {
                    steps.push(ModelStep::RequestReclaim(node, checkout));
                }
                ModelMovePhase::HandingOver => {
                    for from in (0..NODES).filter(|from| *from != node) {
                        if self.can_hand_over(state, from, checkout)
                            && !self.is_reclaimed_in_error(state, from, checkout_move.receipt)
                        {
                            steps.push(ModelStep::HandOver { from, to: node, checkout });
                        }
                    }
                    self.add_substitute_steps(state, node, checkout, steps);
                }
                ModelMovePhase::AwaitingSubstitute => {
                    self.add_substitute_steps(state, node, checkout, steps);
                }
                ModelMovePhase::Pending | ModelMovePhase::Requested | ModelMovePhase::Arriving => {}
            }
        }
    }

    /// Adds a step for each pool from which the grantor can give `checkout` a free unit.
    pub(crate) fn add_substitute_steps(
        &self,
        state: &ModelState,
        node: ModelNodeIndex,
        checkout: CheckoutId,
        steps: &mut Vec<ModelStep>,
    ) {
        let Some(grantor) = &state.actors.grantors[node] else { return };
        let is_leased = state.is_leased(node, grantor.epoch) && self.can_reach_leader(state, node);
        // Dropping a forwarding record is an operation on the ledger.
        let may_drop_record = is_leased
            && !grantor.has_operation_in_flight
            && !Self::is_forwarding_needed(state, grantor, checkout);
        for pool in [PRODUCTION, BACKUP] {
            let is_possible = may_drop_record
                || !self.must_drop_forwarding_record(state, grantor, checkout, pool);
            if grantor.free_units(pool) > 0
                && self.may_grant_from(node, grantor, pool)
                && is_possible
            {
                steps.push(ModelStep::Substitute(node, checkout, pool));
            }
        }
    }

    /// Whether the engine's receipt leads through a forwarding record of this grantor. The real
    /// grantor keeps its records, and substitutes nothing, until all such receipts have expired.
    fn is_forwarding_needed(
        state: &ModelState,
        grantor: &ModelGrantor,
        checkout: CheckoutId,
    ) -> bool {
        let ledger = state.ledger();
        let mut receipts = state.actors.engines.iter().filter_map(ModelEngine::receipt);
        let Some(receipt) = receipts.find(|receipt| receipt.checkout == checkout) else {
            return false;
        };
        let mut current = receipt.allocation;
        while let Some((_, next)) =
            ledger.forwarding_records().find(|(key, _)| **key == (current, checkout))
        {
            if ledger.allocation(current).is_some_and(|source| source.epoch == grantor.epoch) {
                return true;
            }
            current = *next;
        }
        false
    }

    /// Whether the ledger has a forwarding record that this checkout has left the grantor's open
    /// allocation. The grantor must have the record dropped before it substitutes units of that
    /// allocation. Otherwise the ledger would follow the record to the wrong place.
    fn must_drop_forwarding_record(
        &self,
        state: &ModelState,
        grantor: &ModelGrantor,
        checkout: CheckoutId,
        pool: PoolIndex,
    ) -> bool {
        let has_record = grantor.pool_balances[pool].is_some_and(|(open, _)| {
            state.ledger().forwarding_records().any(|(key, _)| *key == (open, checkout))
        });
        has_record && self.mutation != Some(ModelMutation::SubstituteKeepsForwardingRecord)
    }

    fn can_hand_over(
        &self,
        state: &ModelState,
        from: ModelNodeIndex,
        checkout: CheckoutId,
    ) -> bool {
        let Some(grantor) = &state.actors.grantors[from] else { return false };
        let is_running =
            grantor.checkouts.iter().any(|entry| entry.checkout == checkout && !entry.is_departing);
        is_running && !grantor.has_operation_in_flight && self.can_reach_leader(state, from)
    }

    pub(crate) fn present_receipt(
        &self,
        state: &mut ModelState,
        node: ModelNodeIndex,
        engine: EngineIndex,
    ) {
        state.actors.budget.moves -= 1;
        let Some(receipt) = state.actors.engines[engine].receipt() else { return };
        self.start_engine_request(state, engine);
        if let Some(grantor) = &mut state.actors.grantors[node] {
            // The move of a late renewal times out first. Its reclaim may still be in flight.
            grantor.moves.retain(|late| late.receipt.checkout != receipt.checkout);
            grantor.moves.push(ModelMove {
                engine: Some(engine),
                receipt,
                phase: ModelMovePhase::Pending,
            });
        }
        self.transitions.count(Transition::ReceiptPresented);
    }

    pub(crate) fn request_reclaim(
        &self,
        state: &mut ModelState,
        node: ModelNodeIndex,
        checkout: CheckoutId,
    ) {
        let Some(grantor) = &mut state.actors.grantors[node] else { return };
        grantor.has_operation_in_flight = true;
        let epoch = grantor.epoch;
        let operation = grantor.operation + 1;
        let Some(checkout_move) = grantor.move_mut(checkout) else { return };
        checkout_move.phase = ModelMovePhase::Requested;
        let receipt = checkout_move.receipt;
        state.actors.in_flight.insert(ModelMessage::Reclaim { node, epoch, operation, receipt });
    }

    pub(crate) fn start_hand_over(
        &self,
        state: &mut ModelState,
        from: ModelNodeIndex,
        to: ModelNodeIndex,
        checkout: CheckoutId,
    ) {
        let Some(grantor) = &mut state.actors.grantors[from] else { return };
        grantor.has_operation_in_flight = true;
        let epoch = grantor.epoch;
        let operation = grantor.operation + 1;
        let Some(entry) = grantor.checkout_mut(checkout) else { return };
        entry.is_departing = true;
        let ModelCheckout { pool, allocation, .. } = *entry;
        let receipt = ModelReceipt { checkout, node: from, epoch, pool, allocation };
        state.actors.in_flight.insert(ModelMessage::HandOver {
            node: from,
            epoch,
            operation,
            receipt,
            to,
        });
    }

    pub(crate) fn substitute(
        &self,
        state: &mut ModelState,
        node: ModelNodeIndex,
        checkout: CheckoutId,
        pool: PoolIndex,
    ) {
        let Some(grantor) = &state.actors.grantors[node] else { return };
        let must_drop_record = self.must_drop_forwarding_record(state, grantor, checkout, pool);
        let Some((allocation, _)) = grantor.pool_balances[pool] else { return };
        self.transitions.count(Transition::Substituted);
        if must_drop_record {
            state.actors.has_substituted_at_source = true;
            self.operate(state, node, AllocationAction::Forget { checkouts: vec![checkout] });
            self.transitions.count(Transition::ForwardingRecordDropped);
        }
        self.add_moved_checkout(state, node, checkout, (pool, allocation));
    }

    /// The grantor learns from the ledger that units of a moved checkout have arrived.
    pub(crate) fn accept_moved_units(
        &self,
        state: &mut ModelState,
        node: ModelNodeIndex,
        allocation: AllocationId,
    ) {
        let Some(moved) = state.ledger().allocation(allocation).cloned() else { return };
        let (Some(bound), Some(grantor)) = (moved.bound, &mut state.actors.grantors[node]) else {
            return;
        };
        let pool = pool_index(moved.pool);
        let mut checkout = bound.checkout;
        // Undo the change that the mutation `ReclaimTwice` makes to the id.
        checkout.0[0] = 0;
        if grantor.has_checkout(checkout) {
            // The checkout got a substitute unit before its own unit arrived. The engine may still
            // use the old receipt, so that unit can't be returned yet.
            grantor.superseded.push((allocation, 0));
            self.transitions.count(Transition::Superseded);
            return;
        }
        self.transitions.count(Transition::MoveAccepted);
        self.add_moved_checkout(state, node, checkout, (pool, allocation));
    }

    /// Adds a checkout that another node has granted to this grantor's checkouts. If its engine
    /// still waits for a response, and the grantor may grant, the engine gets a new receipt.
    fn add_moved_checkout(
        &self,
        state: &mut ModelState,
        node: ModelNodeIndex,
        checkout: CheckoutId,
        (pool, allocation): (PoolIndex, AllocationId),
    ) {
        let Some(grantor) = &mut state.actors.grantors[node] else { return };
        grantor.checkouts.push(ModelCheckout {
            checkout,
            pool,
            allocation,
            age: 0,
            is_departing: false,
            is_proven: false,
        });
        let epoch = grantor.epoch;
        let may_grant = self.may_grant_from(node, grantor, pool);
        let position = grantor
            .moves
            .iter()
            .position(|checkout_move| checkout_move.receipt.checkout == checkout);
        let Some(checkout_move) = position.map(|index| grantor.moves.remove(index)) else { return };
        let is_guarded = self.mutation != Some(ModelMutation::MoveWithoutGuard);
        if !may_grant
            || (is_guarded && self.is_reclaimed_in_error(state, node, checkout_move.receipt))
        {
            return;
        }
        let receipt = ModelReceipt { checkout, node, epoch, pool, allocation };
        if let Some(engine) = checkout_move.engine {
            state.actors.in_flight.insert(ModelMessage::Renewed { engine, receipt });
        } else if state.actors.engines[0] == ModelEngine::Done {
            // Late renewals are those of the first engine, which checks in what it does not need.
            state
                .actors
                .late_requests
                .insert(LateRequest::Checkin(receipt, CheckinAttempt::AfterLateAnswer));
        }
    }
}
