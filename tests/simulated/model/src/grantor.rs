//! The model checker's steps for grantors and engines: heartbeats, draws and returns of units,
//! grants, renewals and check-ins.
//!
//! A *grantor* is the part of a node that grants license units to engines. It *draws* them from the
//! replicated ledger, and may grant only while its lease runs. The `add_*_steps` functions list the
//! steps that are enabled in a state. The other functions perform them.
//!
//! An engine's request and its handling by the grantor are one step, and the response is a message
//! in flight. An engine that sent its request earlier only has less time left. `claims` has the
//! requests that arrive after their engine has stopped waiting.

use leasehold_ledger::AllocationState;
use leasehold_ledger::command::AllocationAction;
use leasehold_ledger::id::{AllocationId, CheckoutId, Epoch};
use leasehold_ledger::units::Units;

use crate::clocks::{Age, MAX_AGE, TIMINGS, is_expired_at_grantor};
use crate::mutation::{ModelMutation, may_grant};
use crate::protocol::{LeaseModel, ModelStep};
use crate::state::{
    BACKUP, CheckinAttempt, ENGINES, EngineIndex, LateRequest, ModelCheckout, ModelEngine,
    ModelGrantor, ModelMessage, ModelMove, ModelMovePhase, ModelNodeIndex, ModelReceipt,
    ModelState, NODES, PRODUCTION, PoolIndex, node_id, pool_id,
};
use crate::transition::Transition;

impl LeaseModel {
    pub(crate) fn add_grantor_steps(&self, state: &ModelState, steps: &mut Vec<ModelStep>) {
        for engine in 0..ENGINES {
            if state.actors.budget.hang_ups > 0 && state.actors.engines[engine].receipt().is_some()
            {
                steps.push(ModelStep::HangUp(engine));
            }
        }
        for node in 0..NODES {
            let Some(grantor) = &state.actors.grantors[node] else { continue };
            self.add_ledger_steps(state, node, grantor, steps);
            self.add_late_request_steps(state, node, grantor, steps);
            for engine in 0..ENGINES {
                self.add_engine_steps(state, node, grantor, engine, steps);
            }
        }
    }

    /// Whether this node can reach a leader now.
    pub(crate) fn can_reach_leader(&self, state: &ModelState, node: ModelNodeIndex) -> bool {
        state.actors.leader.is_some() && !state.actors.is_partitioned[node]
    }

    /// Adds the steps that a grantor takes without a request of an engine.
    fn add_ledger_steps(
        &self,
        state: &ModelState,
        node: ModelNodeIndex,
        grantor: &ModelGrantor,
        steps: &mut Vec<ModelStep>,
    ) {
        let budget = &state.actors.budget;
        let is_reliable = self.bounds.is_second_reliable && node == 1;
        if budget.heartbeats[node] > 0 && !is_reliable && !state.actors.is_partitioned[node] {
            steps.push(ModelStep::SendHeartbeat(node));
        }
        if !self.can_reach_leader(state, node) {
            // The ledger is out of reach, so a moving checkout can only get substitute units.
            for pending in
                grantor.moves.iter().filter(|pending| pending.phase == ModelMovePhase::Pending)
            {
                self.add_substitute_steps(state, node, pending.receipt.checkout, steps);
            }
            return;
        }
        let may_operate = state.is_leased(node, grantor.epoch) && !grantor.has_operation_in_flight;
        if may_operate && budget.draws > 0 {
            if !state.ledger().reserve(pool_id(PRODUCTION)).is_zero() {
                steps.push(ModelStep::Draw(node));
            }
            if grantor.free_units(PRODUCTION) > 0 {
                steps.push(ModelStep::ReturnUnits(node));
            }
        }
        // A bound allocation has the unit of one checkout that moved to this node.
        for allocated in &state.ledger().view(node_id(node)).allocations {
            let id = allocated.allocation;
            let is_accepted = grantor.checkouts.iter().any(|entry| entry.allocation == id)
                || grantor.superseded.iter().any(|(allocation, _)| *allocation == id);
            if allocated.bound.is_some() && !allocated.units.is_zero() && !is_accepted {
                steps.push(ModelStep::AcceptMovedUnits(node, id));
            }
        }
        let bound_allocations = grantor
            .checkouts
            .iter()
            .filter(|entry| !entry.is_departing && !grantor.is_open(entry.allocation))
            .map(|entry| (entry.allocation, entry.age))
            .chain(grantor.superseded.iter().copied());
        if may_operate {
            for (allocation, _) in bound_allocations.filter(|(_, age)| is_expired_at_grantor(*age))
            {
                // The ledger would refuse a unit that it has frozen while the node was isolated.
                if state
                    .ledger()
                    .allocation(allocation)
                    .is_some_and(|held| held.state == AllocationState::Live)
                {
                    steps.push(ModelStep::ReturnBoundUnits(node, allocation));
                }
            }
        }
        self.add_move_steps(state, node, grantor, steps);
    }

    /// How long after its last heartbeat `node` may grant units of this pool, before allowing for
    /// clock errors. Only the production set at its home, the first node, can have an autonomy: a
    /// window that is longer than the lease.
    fn grant_window_ms(&self, node: ModelNodeIndex, pool: PoolIndex) -> u64 {
        let is_home = node == 0 && pool == PRODUCTION;
        TIMINGS.lease_ms.max(if is_home { self.bounds.autonomy_ms } else { 0 })
    }

    pub(crate) fn may_grant_from(
        &self,
        node: ModelNodeIndex,
        grantor: &ModelGrantor,
        pool: PoolIndex,
    ) -> bool {
        may_grant(grantor.lease_age, self.grant_window_ms(node, pool), self.mutation)
    }

    /// Whether `node` may grant anything `age` ticks after it sent a heartbeat that was
    /// acknowledged.
    pub(crate) fn may_grant_any(&self, node: ModelNodeIndex, age: Age) -> bool {
        may_grant(age, self.grant_window_ms(node, PRODUCTION), self.mutation)
    }

    fn add_engine_steps(
        &self,
        state: &ModelState,
        node: ModelNodeIndex,
        grantor: &ModelGrantor,
        engine: EngineIndex,
        steps: &mut Vec<ModelStep>,
    ) {
        let budget = &state.actors.budget;
        match state.actors.engines[engine] {
            ModelEngine::Idle => {
                // Symmetry reduction: all engines are equal, so they can start in index order.
                let is_next = engine == 0 || state.actors.engines[engine - 1] != ModelEngine::Idle;
                if !is_next || budget.grants == 0 {
                    return;
                }
                for pool in [PRODUCTION, BACKUP] {
                    if grantor.free_units(pool) > 0 && self.may_grant_from(node, grantor, pool) {
                        steps.push(ModelStep::Grant(node, engine, pool));
                    }
                }
            }
            ModelEngine::Licensed { receipt, age, .. } if self.is_valid(age) => {
                let entry =
                    grantor.checkouts.iter().find(|entry| entry.checkout == receipt.checkout);
                let is_running = entry
                    .is_some_and(|entry| !entry.is_departing && !is_expired_at_grantor(entry.age));
                if is_running && budget.checkins > 0 {
                    steps.push(ModelStep::CheckIn(node, engine));
                }
                let may_grant =
                    |entry: &ModelCheckout| self.may_grant_from(node, grantor, entry.pool);
                if is_running
                    && entry.is_some_and(may_grant)
                    && budget.renewals > 0
                    && (self.mutation == Some(ModelMutation::RenewalWithoutGuard)
                        || !self.is_reclaimed_in_error(state, node, receipt))
                {
                    steps.push(ModelStep::Renew(node, engine));
                }
                let is_own_receipt = receipt.node == node
                    && receipt.epoch == grantor.epoch
                    && grantor.has_units_of(receipt.allocation);
                // The engine can't present its receipt again before the grantor has asked the
                // ledger for the checkout. After that it can, because it may time out and retry.
                let has_pending_move = grantor.moves.iter().any(|checkout_move| {
                    checkout_move.engine == Some(engine)
                        && checkout_move.phase == ModelMovePhase::Pending
                });
                let may_respond = self.may_grant_any(node, grantor.lease_age);
                let may_present =
                    budget.moves > 0 && may_respond && !is_own_receipt && !has_pending_move;
                if may_present && entry.is_none() {
                    steps.push(ModelStep::PresentReceipt(node, engine));
                }
            }
            ModelEngine::Licensed { .. } | ModelEngine::Requesting { .. } | ModelEngine::Done => {}
        }
    }

    pub(crate) fn send_heartbeat(&self, state: &mut ModelState, node: ModelNodeIndex) {
        state.actors.budget.heartbeats[node] -= 1;
        let Some(grantor) = &mut state.actors.grantors[node] else { return };
        grantor.last_seq += 1;
        let epoch = grantor.epoch;
        let seq = grantor.last_seq;
        grantor.unacked_heartbeats.push((seq, 0));
        state.actors.in_flight.insert(ModelMessage::Heartbeat { node, epoch, seq });
        self.transitions.count(Transition::HeartbeatSent);
    }

    pub(crate) fn draw(&self, state: &mut ModelState, node: ModelNodeIndex) {
        state.actors.budget.draws -= 1;
        let pool = pool_id(PRODUCTION);
        let units = state.ledger().reserve(pool);
        self.operate(state, node, AllocationAction::Draw { pool, units });
        let view = state.ledger().view(node_id(node));
        if let Some(grantor) = &mut state.actors.grantors[node] {
            let open = view
                .allocations
                .iter()
                .find(|allocated| allocated.bound.is_none() && allocated.pool == pool);
            grantor.pool_balances[PRODUCTION] =
                open.map(|allocated| (allocated.allocation, allocated.units.get()));
        }
        self.transitions.count(Transition::Drawn);
    }

    pub(crate) fn return_units(&self, state: &mut ModelState, node: ModelNodeIndex) {
        state.actors.budget.draws -= 1;
        let Some(grantor) = &mut state.actors.grantors[node] else { return };
        let free = grantor.free_units(PRODUCTION);
        let Some((allocation, units)) = &mut grantor.pool_balances[PRODUCTION] else { return };
        *units -= free;
        let allocation = *allocation;
        self.operate(
            state,
            node,
            AllocationAction::Return { allocation, units: Units::new(free).unwrap_or_default() },
        );
        self.transitions.count(Transition::Returned);
    }

    pub(crate) fn return_bound_units(
        &self,
        state: &mut ModelState,
        node: ModelNodeIndex,
        allocation: AllocationId,
    ) {
        let mut is_proven = state.claim_of(allocation).is_proven()
            || self.mutation == Some(ModelMutation::AnyMovedCallFrees);
        if let Some(grantor) = &mut state.actors.grantors[node] {
            is_proven |= grantor
                .checkouts
                .iter()
                .any(|entry| entry.allocation == allocation && entry.is_proven);
            grantor.checkouts.retain(|entry| entry.allocation != allocation);
            grantor.superseded.retain(|(id, _)| *id != allocation);
        }
        if is_proven {
            self.operate(state, node, AllocationAction::Release { allocation });
            return self.transitions.count(Transition::Released);
        }
        self.operate(state, node, AllocationAction::Return { allocation, units: Units::ONE });
        self.transitions.count(Transition::Returned);
    }

    pub(crate) fn grant(
        &self,
        state: &mut ModelState,
        node: ModelNodeIndex,
        engine: EngineIndex,
        pool: PoolIndex,
    ) {
        let budget = &mut state.actors.budget;
        budget.grants -= 1;
        // This id is unique as long as there are fewer than 100 grants.
        let checkout = CheckoutId::new(Epoch(1), u64::from(100 - budget.grants));
        let Some(grantor) = &mut state.actors.grantors[node] else { return };
        let Some((allocation, _)) = grantor.pool_balances[pool] else { return };
        grantor.checkouts.push(ModelCheckout {
            checkout,
            pool,
            allocation,
            age: 0,
            is_departing: false,
            is_proven: false,
        });
        let receipt = ModelReceipt { checkout, node, epoch: grantor.epoch, pool, allocation };
        if engine == 0 && state.actors.budget.late_renewals > 0 {
            state.actors.late_requests.insert(LateRequest::Renewal(receipt));
        }
        state.actors.engines[engine] = ModelEngine::Requesting { age: 0 };
        state.actors.in_flight.insert(ModelMessage::Granted { engine, receipt });
        self.transitions.count(if self.can_reach_leader(state, node) {
            Transition::Granted
        } else {
            Transition::GrantedIsolated
        });
    }

    pub(crate) fn renew(&self, state: &mut ModelState, node: ModelNodeIndex, engine: EngineIndex) {
        state.actors.budget.renewals -= 1;
        let Some(old_receipt) = state.actors.engines[engine].receipt() else { return };
        if state.prove_claim(node, old_receipt) {
            self.transitions.count(Transition::ProvenByRenewal);
        }
        let Some(grantor) = &mut state.actors.grantors[node] else { return };
        let epoch = grantor.epoch;
        let Some(entry) = grantor.checkout_mut(old_receipt.checkout) else { return };
        entry.age = 0;
        let ModelCheckout { pool, allocation, .. } = *entry;
        let receipt =
            ModelReceipt { checkout: old_receipt.checkout, node, epoch, pool, allocation };
        self.start_engine_request(state, engine);
        state.actors.in_flight.insert(ModelMessage::Renewed { engine, receipt });
        self.transitions.count(Transition::Renewed);
    }

    /// The engine sends a request, and ignores responses to its earlier ones from now on.
    pub(crate) fn start_engine_request(&self, state: &mut ModelState, engine: EngineIndex) {
        state.actors.in_flight.retain(
            |message| !matches!(message, ModelMessage::Renewed { engine: to, .. } if *to == engine),
        );
        for grantor in state.actors.grantors.iter_mut().flatten() {
            grantor.moves.retain(|checkout_move| checkout_move.engine != Some(engine));
        }
        if let ModelEngine::Licensed { request_age, .. } = &mut state.actors.engines[engine] {
            *request_age = Some(0);
        }
    }

    pub(crate) fn check_in(
        &self,
        state: &mut ModelState,
        node: ModelNodeIndex,
        engine: EngineIndex,
    ) {
        state.actors.budget.checkins -= 1;
        let Some(receipt) = state.actors.engines[engine].receipt() else { return };
        state.actors.engines[engine] = ModelEngine::Done;
        self.handle_checkin(state, node, receipt, CheckinAttempt::First);
    }
}

impl ModelGrantor {
    pub(crate) fn move_mut(&mut self, checkout: CheckoutId) -> Option<&mut ModelMove> {
        self.moves.iter_mut().find(|checkout_move| checkout_move.receipt.checkout == checkout)
    }

    /// Ends a checkout. Units of an open allocation are free at once. Others must be returned by an
    /// operation.
    pub(crate) fn end_checkout(&mut self, checkout: CheckoutId) {
        if let Some(entry) = self.checkout_mut(checkout) {
            entry.age = MAX_AGE;
        }
        self.free_expired();
    }

    /// Removes expired checkouts, if their units belong to an open allocation.
    pub(crate) fn free_expired(&mut self) {
        let mut checkouts = std::mem::take(&mut self.checkouts);
        checkouts.retain(|entry| {
            let is_free = self.is_open(entry.allocation) && is_expired_at_grantor(entry.age);
            !is_free || entry.is_departing
        });
        self.checkouts = checkouts;
    }
}
