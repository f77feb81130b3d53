//! Claims: receipts that engines show at another node than the one that made them. Their units move
//! to that node, or free units cover them.

use leasehold_core::id::{AllocationId, CheckoutId};
use leasehold_core::ledger::command::AllocationAction;

use crate::mutation::ModelMutation;
use crate::protocol::{LeaseModel, ModelStep};
use crate::state::{
    BACKUP, EngineIndex, ModelCheckout, ModelGrantor, ModelMessage, ModelMove, ModelMovePhase,
    ModelNodeIndex, ModelReceipt, ModelState, NODES, PRODUCTION, PoolIndex, pool_index,
};
use crate::transition::Transition;

impl LeaseModel {
    pub(crate) fn add_move_steps(
        &self,
        state: &ModelState,
        node: ModelNodeIndex,
        grantor: &ModelGrantor,
        steps: &mut Vec<ModelStep>,
    ) {
        for claim in &grantor.moves {
            let checkout = claim.receipt.checkout;
            match claim.phase {
                ModelMovePhase::Pending
                    if !grantor.has_operation_in_flight && state.is_leased(node, grantor.epoch) =>
                {
                    steps.push(ModelStep::RequestReclaim(node, checkout));
                }
                ModelMovePhase::HandingOver => {
                    for from in (0..NODES).filter(|from| *from != node) {
                        if self.can_hand_over(state, from, checkout) {
                            steps.push(ModelStep::HandOver { from, to: node, checkout });
                        }
                    }
                    self.add_substitute_steps(state, node, checkout, steps);
                }
                ModelMovePhase::Pending | ModelMovePhase::Requested | ModelMovePhase::Arriving => {}
            }
        }
    }

    pub(crate) fn add_substitute_steps(
        &self,
        state: &ModelState,
        node: ModelNodeIndex,
        checkout: CheckoutId,
        steps: &mut Vec<ModelStep>,
    ) {
        let Some(grantor) = &state.actors.grantors[node] else { return };
        let is_leased = state.is_leased(node, grantor.epoch) && self.can_reach_leader(state, node);
        let may_forget = is_leased && !grantor.has_operation_in_flight;
        for pool in [PRODUCTION, BACKUP] {
            let is_possible =
                may_forget || !self.must_drop_forwarding_record(state, grantor, checkout, pool);
            if grantor.free_units(pool) > 0
                && self.may_grant_from(node, grantor, pool)
                && is_possible
            {
                steps.push(ModelStep::Substitute(node, checkout, pool));
            }
        }
    }

    /// Whether the ledger has a trace that this checkout has left the grantor's open allocation. The
    /// grantor must have it forgotten before it covers the checkout with units of that allocation.
    /// Otherwise the ledger would follow the trace to the wrong place.
    fn must_drop_forwarding_record(
        &self,
        state: &ModelState,
        grantor: &ModelGrantor,
        checkout: CheckoutId,
        pool: PoolIndex,
    ) -> bool {
        let has_left = grantor.pool_balances[pool].is_some_and(|(till, _)| {
            state.ledger().forwarding_records().any(|(key, _)| *key == (till, checkout))
        });
        has_left && self.mutation != Some(ModelMutation::SubstituteKeepsForwardingRecord)
    }

    fn can_hand_over(
        &self,
        state: &ModelState,
        from: ModelNodeIndex,
        checkout: CheckoutId,
    ) -> bool {
        let Some(grantor) = &state.actors.grantors[from] else { return false };
        let runs = grantor.checkouts.iter().any(|it| it.checkout == checkout && !it.is_departing);
        runs && !grantor.has_operation_in_flight && self.can_reach_leader(state, from)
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
            grantor.moves.push(ModelMove { engine, receipt, phase: ModelMovePhase::Pending });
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
        let (epoch, operation) = (grantor.epoch, grantor.operation + 1);
        let Some(claim) = grantor.move_mut(checkout) else { return };
        claim.phase = ModelMovePhase::Requested;
        let receipt = claim.receipt;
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
        let (epoch, operation) = (grantor.epoch, grantor.operation + 1);
        let Some(entry) = grantor.checkout_mut(checkout) else { return };
        entry.is_departing = true;
        let (pool, allocation) = (entry.pool, entry.allocation);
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
        let is_left = self.must_drop_forwarding_record(state, grantor, checkout, pool);
        let Some((allocation, _)) = grantor.pool_balances[pool] else { return };
        self.transitions.count(Transition::Substituted);
        if is_left {
            state.actors.has_substituted_at_source = true;
            self.operate(state, node, AllocationAction::Forget { checkouts: vec![checkout] });
            self.transitions.count(Transition::ForwardingRecordDropped);
        }
        self.add_moved_checkout(state, node, checkout, (pool, allocation));
    }

    /// The grantor learns from its view that units of a moved checkout have arrived.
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
        checkout.0[0] = 0;
        if grantor.has_checkout(checkout) {
            // The checkout was covered before its own units arrived. The engine may still use the
            // old receipt, so they can't be returned yet.
            grantor.superseded.push((allocation, 0));
            self.transitions.count(Transition::Superseded);
            return;
        }
        self.transitions.count(Transition::MoveAccepted);
        self.add_moved_checkout(state, node, checkout, (pool, allocation));
    }

    /// Adds a checkout that another node has granted to this grantor's book. If its engine still waits
    /// for an answer, it gets a new receipt.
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
        });
        let epoch = grantor.epoch;
        let lends = self.may_grant_from(node, grantor, pool);
        let claim = grantor.moves.iter().position(|claim| claim.receipt.checkout == checkout);
        let Some(claim) = claim.map(|at| grantor.moves.remove(at)) else { return };
        if lends {
            let receipt = ModelReceipt { checkout, node, epoch, pool, allocation };
            state.actors.in_flight.insert(ModelMessage::Renewed { engine: claim.engine, receipt });
        }
    }
}
