//! Builds the grantor's requests to the allocator, and applies the responses. The grantor grants
//! license units to engines at one node. The allocator runs on the Raft leader and divides the
//! units among nodes, by pool (one feature of one license set).
//!
//! The grantor batches everything that it needs into one *operation*, and has at most one in flight
//! (see `operation_queue.rs`). An operation has two parts:
//!
//! * *Actions*, which the ledger (the replicated state machine) applies as they are. `Return` gives
//!   units back. `HandOver` transfers a checkout to another node, and `Reclaim` takes one from a
//!   dead node. `Merge` later adds the units of a transferred checkout to the node's own, and
//!   `Forget` deletes the ledger's record of the transfer.
//! * *Allocation requests* for more units: for waiting engines, or for *headroom*, the free units
//!   that a node keeps for requests to come.
//!
//! The response carries a *view*: the units that this node holds according to the ledger.
//!
//! This file also handles the leader's recalls of idle units, and builds the report for heartbeats.

use std::collections::BTreeMap;

use leasehold_ledger::command::{ActionOutcome, AllocationAction};
use leasehold_ledger::id::{CheckoutId, Epoch, FeatureId, PoolId, TenantId};
use leasehold_ledger::time::{Moment, Now};
use leasehold_messages::{
    AllocationRequest, AllocationResult, FeatureUnits, GrantorReport, LedgerOperation,
    OperationResponse, PeerRequest, PoolUse, Recall, has_priority_over,
};
use leasehold_types::limits::{ACTIONS_PER_OPERATION_MAX, RESERVATIONS_MAX, WAIT_MS_MAX};

use crate::Grantor;
use crate::calls::Calls;
use crate::calls::forwarding::Forwarding;
use crate::calls::hand_over::to_allocation_lines;
use crate::lease::catalog::CatalogCache;
use crate::queue::wait_queue::{GroupDemand, WaitQueue, WaiterId};
use crate::tenants::reserved_parts::PoolScope;
use crate::units::Pools;

/// The maximum number of the grantor's own actions in one operation. The rest of the limit is left
/// for the *draws*, the actions that the allocator appends to give this node the requested units.
const MAX_GRANTOR_ACTIONS: usize = ACTIONS_PER_OPERATION_MAX - 64;
/// The maximum number of allocation requests in one operation. Each may need draws from several
/// pools.
pub(crate) const MAX_REQUESTS_PER_OPERATION: usize = 32;

impl Grantor {
    /// Handles a recall: the leader asks for idle units, because other nodes need them. Returns the
    /// units, by pool, that go back with the next operation, and the permits that are on their way.
    pub fn handle_recall(&mut self, now: Now, recalls: &[Recall]) -> Vec<(PoolId, u64)> {
        let mut returning = Vec::new();
        for recall in recalls {
            let recallable = self.recallable_units(now.steady, recall.pool).min(recall.units);
            if recallable > 0 {
                self.pools.headroom.recall(recall.pool, recallable);
                if recall.pool.is_permits() {
                    self.tenants.review_cap(now.steady, recall.pool);
                }
            }
            // Without the permits whose commit is pending, the leader would report a full cap.
            let coming = recallable + self.tenants.permits.returning(recall.pool);
            if coming > 0 {
                returning.push((recall.pool, coming));
            }
            if recallable < recall.units {
                // Remember the shortfall, so that units which become free soon can go to that node.
                self.pools.headroom.record_remote_waiters(
                    now.steady,
                    *recall,
                    recall.units - recallable,
                );
            }
        }
        self.send_next_operation(now);
        returning
    }

    /// Free units of the pool, except those that have just arrived for requests waiting here.
    fn recallable_units(&self, now: Moment, pool: PoolId) -> u64 {
        if pool.is_permits() {
            return self.recallable_permits(now, pool);
        }
        let Some(balance) = self.pools.balances.get(pool) else { return 0 };
        // `open_feature_of` is `None` if this site may not use the pool now.
        let reserved = match self.catalog.directory.open_feature_of(pool) {
            Some(_) if pool.is_part() && balance.has_grown_recently(now) => {
                self.calls.units_waiting_for_part(&self.catalog, &self.queue, pool)
            }
            Some(feature) if balance.has_grown_recently(now) => {
                self.calls.waiting_units_by_feature(&self.queue).remove(feature).unwrap_or(0)
            }
            Some(_) | None => 0,
        };
        balance.free().saturating_sub(reserved)
    }

    /// Sends the next operation, or resends the one in flight if that is due. If units just became
    /// free, the operation waits for the next tick, which first gives these units to waiting
    /// requests.
    pub(crate) fn send_next_operation(&mut self, now: Now) {
        let Some(epoch) = self.lease.epoch() else { return };
        if self.queue.has_freed_units() || self.tenants.permit_queue.needs_serving() {
            return;
        }
        // The response will contain only the changes after this ledger version.
        let synced_version = self.lease.synced_version;
        if !self.pools.operations.is_idle() {
            if let Some(operation) = self.pools.operations.resend_if_due(now.steady, synced_version)
            {
                self.send_to_leader(now.steady, PeerRequest::Operate(operation));
            }
            return;
        }
        // Before its first heartbeat is acknowledged, a grantor can't use any units.
        if self.lease.grant_until().is_none() {
            return;
        }
        let (requests, reported_waiters) = self.collect_allocation_requests(now);
        let mut actions = self.collect_actions(now);
        let is_sent = !requests.is_empty() || !actions.is_empty();
        let room = MAX_GRANTOR_ACTIONS - actions.len();
        actions.extend(self.take_lingering_permits(now.steady, is_sent, room));
        if requests.is_empty() && actions.is_empty() {
            return;
        }
        // `begin` replaces the 0 with the operation's number in the ledger. It also returns `seq`,
        // which identifies the message, so that waiting requests can be matched to its response.
        let operation =
            LedgerOperation { epoch, number: 0, since: synced_version, actions, requests };
        let (operation, seq) = self.pools.operations.begin(now.steady, operation);
        for id in reported_waiters {
            self.queue.mark_reported(id, seq);
        }
        self.send_to_leader(now.steady, PeerRequest::Operate(operation));
    }

    /// The actions of the next operation. Actions that engines or other nodes wait for come before
    /// merges, which can wait. The running time is proportional to the number of actions, which is
    /// limited. That matters because the grantor serves no request meanwhile.
    fn collect_actions(&mut self, now: Now) -> Vec<AllocationAction> {
        let mut actions = Vec::new();
        // `Forget` deletes a checkout's forwarding records, the ledger's pointers to where its
        // units went. It must come first. Suppose a checkout left this node, came back, and leaves
        // again in this operation. A later `Forget` would delete the new record along with the old
        // one.
        let mut checkouts = self.calls.take_expired_forwardings(
            Forwarding::HandOver,
            now.steady,
            MAX_GRANTOR_ACTIONS,
        );
        checkouts.extend(self.calls.take_expired_forwardings(
            Forwarding::Merge,
            now.steady,
            MAX_GRANTOR_ACTIONS,
        ));
        if !checkouts.is_empty() {
            actions.push(AllocationAction::Forget { checkouts });
        }
        while actions.len() < MAX_GRANTOR_ACTIONS
            && let Some(action) = self.pools.operations.pop()
        {
            actions.extend(self.pools.adjust_queued_action(&self.calls, action));
        }
        actions.extend(self.take_reclaim_actions(now, MAX_GRANTOR_ACTIONS - actions.len()));
        actions.extend(self.take_permit_actions(now.steady, MAX_GRANTOR_ACTIONS - actions.len()));
        actions.extend(self.take_return_actions(now, MAX_GRANTOR_ACTIONS - actions.len()));
        actions.extend(self.calls.take_merge_actions(
            &self.pools,
            now,
            MAX_GRANTOR_ACTIONS - actions.len(),
        ));
        actions
    }

    /// The allocation requests of the next operation, and the waiters (entries of the wait queue)
    /// that the allocator learns of for the first time. Waiters have priority: requests for
    /// headroom alone are added only if the operation has no request for a waiter.
    fn collect_allocation_requests(&mut self, now: Now) -> (Vec<AllocationRequest>, Vec<WaiterId>) {
        let has_unreported = self.queue.has_unreported();
        let mut requests = Vec::new();
        let mut reported_waiters = Vec::new();
        if has_unreported || (self.queue.len() > 0 && self.pools.operations.is_poll_due(now.steady))
        {
            (requests, reported_waiters) = self.requests_for_waiters(now.steady);
            self.pools.operations.schedule_next_poll(now.steady);
        }
        if requests.is_empty() {
            requests = self.pools.headroom_requests(&self.catalog, &self.lease, now);
        }
        self.add_permit_requests(now.steady, &mut requests);
        (requests, reported_waiters)
    }

    /// Builds the allocation requests for the wait queue, one for each list of pools, as many as
    /// fit into one operation. Also returns the waiters that are reported for the first time.
    fn requests_for_waiters(&self, now: Moment) -> (Vec<AllocationRequest>, Vec<WaiterId>) {
        let mut requests: BTreeMap<Vec<PoolId>, AllocationRequest> = BTreeMap::new();
        let mut reported_waiters = Vec::new();
        let mut demands: Vec<GroupDemand<'_>> = self.queue.demands().collect();
        // Waiters that the allocator does not know yet come first, then those that have waited
        // longest.
        demands.sort_by_key(|demand| match demand.unreported.first() {
            Some(first_unreported) => (false, *first_unreported),
            None => (true, demand.head.id),
        });
        // Tenants with reserved units have their own room, because each has its own list of pools.
        let mut shared_room = MAX_REQUESTS_PER_OPERATION;
        let mut reserved_room = MAX_REQUESTS_PER_OPERATION + RESERVATIONS_MAX;
        for demand in demands {
            let lines = demand.key.lines.iter().map(|line| {
                (
                    self.pools.pools_for(&self.catalog, &line.feature, demand.key.scope),
                    &line.feature,
                    line.units,
                )
            });
            let lines: Vec<_> = lines.filter(|(pools, ..)| !pools.is_empty()).collect();
            let added_requests =
                lines.iter().filter(|(pools, ..)| !requests.contains_key(pools)).count();
            let is_shared = demand.key.scope.tenant == TenantId::NONE;
            let room = if is_shared { &mut shared_room } else { &mut reserved_room };
            let Some(room_left) = room.checked_sub(added_requests) else { continue };
            *room = room_left;
            let checkout_count = self.calls.waiting_checkout_count(&demand);
            for (pools, feature, units) in lines {
                let request = requests.entry(pools).or_insert_with_key(|pools| {
                    let headroom_units =
                        self.pools.headroom_for(&self.catalog, &self.calls, now, feature, pools);
                    // The need and the waiting time are accumulated below.
                    AllocationRequest {
                        pools: pools.clone(),
                        needed_units: 0,
                        headroom_units,
                        waited_ms: 0,
                    }
                });
                request.needed_units =
                    request.needed_units.saturating_add(units.saturating_mul(checkout_count));
                // The longest wait has the highest priority. So checkouts that have failed over to
                // this node get a `waiting_since` of 0. Their wait would then depend on when this
                // node's clock started. The cap makes it the same at all nodes.
                let waited_ms = now.since(demand.waiting_since).min(WAIT_MS_MAX);
                request.waited_ms = request.waited_ms.max(waited_ms);
            }
            reported_waiters.extend(demand.unreported);
        }
        let mut requests: Vec<AllocationRequest> = requests.into_values().collect();
        for request in &mut requests {
            let free = self.pools.grantable_in_pools(&request.pools);
            // Subtract the units that are free here: first from the need, and the rest from the
            // headroom. Otherwise the grantor would draw too many units, only to return them.
            let left_over = free.saturating_sub(request.needed_units);
            request.headroom_units = request.headroom_units.saturating_sub(left_over);
            request.needed_units = request.needed_units.saturating_sub(free);
        }
        (requests, reported_waiters)
    }

    /// Handles the response to operation `number` of `epoch`. `None`: no response arrived. The
    /// operation may have been applied, so it is retried unchanged.
    pub(crate) fn on_operation_response(
        &mut self,
        now: Now,
        epoch: Epoch,
        number: u64,
        response: Option<OperationResponse>,
    ) {
        if self.lease.epoch() != Some(epoch) || !self.pools.operations.is_in_flight(number) {
            return;
        }
        match response {
            None => self.pools.operations.retry_soon(now.steady),
            Some(OperationResponse::Refused { view }) => {
                self.lease.observe_epoch(view.newest_epoch);
                self.on_lease_ended(now);
            }
            Some(OperationResponse::Applied { outcomes, results, view }) => {
                let Some(operation) = self.pools.operations.take_applied(now.steady) else {
                    return;
                };
                // An outcome may say that a checkout runs at another node. Handling it requires the
                // current lease of that node, so apply the view's list of live leases first.
                self.calls.apply_live_epochs(&view.live_epochs);
                let reclaims = self.apply_outcomes(now, &operation.actions, &outcomes);
                self.pools.operations.record_results(now.steady, &operation.requests, &results);
                self.tenants.record_permit_results(
                    &self.catalog,
                    now.steady,
                    &operation.requests,
                    &results,
                );
                self.on_view(now, &view);
                // A takeover fails if its units did not arrive with this view.
                self.end_moves_without_units(now, &reclaims);
                self.deny_no_wait_requests(now);
                self.deny_no_wait_at_full_caps(now, &operation.requests, &results);
            }
            // An *inquiry* only asks whether units are available, and changes nothing in the
            // ledger.
            Some(OperationResponse::InquiryAnswered { results, view }) => {
                let Some(operation) = self.pools.operations.take_answered() else { return };
                self.pools.operations.record_results(now.steady, &operation.requests, &results);
                self.tenants.record_permit_results(
                    &self.catalog,
                    now.steady,
                    &operation.requests,
                    &results,
                );
                if results.contains(&AllocationResult::Fulfilled) {
                    // Units are available again, so draw them with an operation at once.
                    self.pools.operations.poll_now(now.steady);
                }
                self.on_view(now, &view);
                self.deny_no_wait_requests(now);
                self.deny_no_wait_at_full_caps(now, &operation.requests, &results);
            }
        }
        self.on_tick(now);
    }

    /// Applies the outcome of each action. Returns the checkouts whose moves have waited for these reclaims.
    fn apply_outcomes(
        &mut self,
        now: Now,
        actions: &[AllocationAction],
        outcomes: &[ActionOutcome],
    ) -> Vec<CheckoutId> {
        let mut reclaims = Vec::new();
        for (action, outcome) in actions.iter().zip(outcomes) {
            match action {
                AllocationAction::Reclaim { checkout, lines, .. } => {
                    self.calls.remember_reclaim_outcome(
                        self.config.node,
                        now.steady,
                        *checkout,
                        lines,
                        outcome,
                    );
                    // Another step may have overtaken the reclaim, and then the view may be too old for it.
                    if self.calls.awaits_reclaim(*checkout) {
                        self.on_reclaim_outcome(now, *checkout, outcome);
                        reclaims.push(*checkout);
                    }
                }
                AllocationAction::HandOver { checkout, .. } => {
                    self.on_hand_over_outcome(now, *checkout, outcome)
                }
                AllocationAction::Merge { checkout, allocations } => {
                    self.on_merge_outcome(now, *checkout, allocations, outcome);
                }
                AllocationAction::Draw { .. }
                | AllocationAction::Overdraw { .. }
                | AllocationAction::Return { .. }
                | AllocationAction::Release { .. }
                | AllocationAction::EndCall { .. }
                | AllocationAction::Forget { .. } => {}
            }
        }
        reclaims
    }

    /// What this node uses and needs, for the next heartbeat.
    pub(crate) fn build_report(&self) -> GrantorReport {
        let denied =
            self.observed.counters.features.iter().filter(|(_, counters)| counters.denied > 0);
        let mut report = GrantorReport {
            waiting: self.calls.waiting_units_by_feature(&self.queue),
            // The number of the newest change of the timings that this node knows.
            timings_change: self.catalog.timings_change(),
            running: self.calls.holdings().checkout_count() as u64,
            guest_checkouts: self.observed.guest_checkouts(&self.calls),
            denied: denied.map(|(feature, counters)| (feature.clone(), counters.denied)).collect(),
            // How long engines worked without a valid checkout.
            overrun_ms: self.observed.counters.pool_overrun_ms.clone(),
            clock: self.wall_clock.reading(),
            policy: self.policy_report(),
            autonomy: self.autonomy_report(),
            is_record_outlived: self.unlimited.inheritance.is_record_outlived,
            ..GrantorReport::default()
        };
        let mut pools: BTreeMap<PoolId, PoolUse> = BTreeMap::new();
        for (pool, balance) in self.pools.balances.iter() {
            let pool_use = pools.entry(pool.whole()).or_default();
            pool_use.in_use += balance.in_use() + balance.unclaimed();
            pool_use.free += balance.free();
        }
        for (pool, units) in self.pools.balances.bound_units_by_pool() {
            // Units that moved here with a checkout are bound to it, so they are never free.
            pools.entry(pool.whole()).or_default().in_use += units;
        }
        for (pool, pool_use) in &mut pools {
            let in_use = self.observed.activity.in_use(*pool).min(pool_use.in_use);
            if in_use < pool_use.in_use {
                report.held_back.insert(*pool, pool_use.in_use - in_use);
            }
            pool_use.in_use = in_use;
        }
        report.pools = pools;
        let mut peaks = self.observed.peaks.by_pool();
        // Report only peaks above the current use. `report` has no peaks yet, so `report.peak`
        // returns the current use.
        peaks.retain(|pool, peak| *peak > report.peak(*pool));
        GrantorReport { peaks, ..report }
    }
}

impl Pools {
    /// The headroom to ask for together with needed units of these pools.
    fn headroom_for(
        &self,
        catalog: &CatalogCache,
        calls: &Calls,
        now: Moment,
        feature: &FeatureId,
        pools: &[PoolId],
    ) -> u64 {
        if pools.iter().all(|pool| pool.is_part()) {
            return pools.first().map_or(0, |part| calls.part_headroom(catalog, *part));
        }
        // A newer engine may be limited to some pools of the feature. Headroom is for engines of
        // any build date, so only the request that lists all usable pools includes it.
        if self.pools_for(catalog, feature, PoolScope::default()) != pools {
            return 0;
        }
        self.feature_balance(catalog, now, feature).map_or(0, |balance| balance.headroom)
    }

    /// Adjusts a queued action to what has happened while it waited. A checkout from
    /// another node brings its units in a separate (*bound*) allocation, and a merge moves them
    /// into the node's own allocation. So a queued action may name the wrong allocation. `None`:
    /// the action is not needed any more.
    fn adjust_queued_action(
        &self,
        calls: &Calls,
        action: AllocationAction,
    ) -> Option<AllocationAction> {
        match action {
            // Only bound allocations are returned through the queue, and this one is gone.
            AllocationAction::Return { allocation, .. }
            | AllocationAction::Release { allocation }
                if !self.balances.is_bound(allocation) =>
            {
                None
            }
            // A queued reclaim is for only some lines, which are of no use without the others.
            AllocationAction::Reclaim { checkout, .. } => {
                calls.state(checkout).holds_units().then_some(action)
            }
            AllocationAction::HandOver { checkout, to, lines, tag } => {
                let of_record = calls.checkout(checkout).map(|record| &record.lines[..]);
                let current = calls.former_lines(checkout).or(of_record);
                let lines = current.map_or(lines, to_allocation_lines);
                Some(AllocationAction::HandOver { checkout, to, lines, tag })
            }
            AllocationAction::Draw { .. }
            | AllocationAction::Overdraw { .. }
            | AllocationAction::Return { .. }
            | AllocationAction::Release { .. }
            | AllocationAction::EndCall { .. }
            | AllocationAction::Forget { .. }
            | AllocationAction::Merge { .. } => Some(action),
        }
    }

    /// Whether a request at another node has priority over all waiting requests here that could use
    /// this pool.
    pub(crate) fn has_remote_waiter_priority(
        &self,
        catalog: &CatalogCache,
        queue: &WaitQueue,
        now: Moment,
        pool: PoolId,
    ) -> bool {
        let Some(remote_waited_ms) = self.headroom.remote_wait_ms(now, pool) else { return false };
        // If this site may not use the pool now, no request here competes for its units.
        let Some(feature) = catalog.directory.open_feature_of(pool) else { return true };
        let may_take = |scope| !pool.is_part() || catalog.may_take_part(scope, pool);
        let local_waiting_since = queue.oldest_waiting_since(feature, may_take).unwrap_or(now);
        has_priority_over(remote_waited_ms, now.since(local_waiting_since))
    }

    /// A waiting request may keep free units from a recall. If it leaves the queue without them, or a
    /// new request would take them, they go to the node that asked first.
    pub(crate) fn pass_on_kept_units(
        &mut self,
        catalog: &CatalogCache,
        queue: &WaitQueue,
        now: Moment,
        lines: &[FeatureUnits],
        scope: PoolScope,
    ) {
        for line in lines {
            for pool in self.pools_for(catalog, &line.feature, scope) {
                if self.has_remote_waiter_priority(catalog, queue, now, pool) {
                    let left =
                        self.balances.free(pool).saturating_sub(self.headroom.recalled(pool));
                    self.headroom.yield_to_remote_waiters(pool, left.min(line.units));
                }
            }
        }
    }
}
