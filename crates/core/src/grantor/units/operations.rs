//! What a grantor requests from the ledger through the allocator, one operation at a time.

use std::collections::BTreeMap;

use crate::grantor::Grantor;
use crate::grantor::calls::hand_over::to_allocation_lines;
use crate::grantor::message::{
    AllocationRequest, AllocationResult, GrantorReport, LedgerOperation, OperationResponse,
    PeerRequest, PoolUse, Recall, has_priority_over,
};
use crate::grantor::queue::wait_queue::{GroupDemand, WaiterId};
use crate::id::{CheckoutId, Epoch, PoolId};
use crate::ledger::command::{ActionOutcome, AllocationAction};
use crate::limits::{ACTIONS_PER_OPERATION_MAX, WAIT_MS_MAX};
use crate::time::{Moment, Now};

/// A grantor's own actions in one operation. The rest of the limit is left for the allocator's draws.
const MAX_GRANTOR_ACTIONS: usize = ACTIONS_PER_OPERATION_MAX - 64;
/// The most wants in one operation. Each may need draws from several pools.
pub(crate) const MAX_REQUESTS_PER_OPERATION: usize = 32;

impl Grantor {
    /// Handles a request of the leader, which needs units for other nodes. Returns the units, by
    /// pool, that go back with the next operation.
    pub fn handle_recall(&mut self, now: Now, wanted: &[Recall]) -> Vec<(PoolId, u64)> {
        let mut returning = Vec::new();
        for recall in wanted {
            let free = self.recallable_units(now.steady, recall.pool).min(recall.units);
            if free > 0 {
                self.headroom.recall(recall.pool, free);
                returning.push((recall.pool, free));
            }
            if free < recall.units {
                self.headroom.record_remote_waiters(now.steady, *recall, recall.units - free);
            }
        }
        self.send_next_operation(now);
        returning
    }

    /// Free units of the pool, without those that came just now for requests waiting here.
    fn recallable_units(&self, now: Moment, pool: PoolId) -> u64 {
        let Some(till) = self.balances.get(pool) else { return 0 };
        let feature =
            self.catalog.directory.open_feature_of(pool).filter(|_| till.has_grown_recently(now));
        let kept = feature
            .and_then(|feature| self.waiting_units_by_feature().remove(feature))
            .unwrap_or(0);
        till.free().saturating_sub(kept)
    }

    /// Whether a request at another node goes before all requests that wait here for this pool's
    /// feature.
    pub(crate) fn has_remote_waiter_priority(&self, now: Moment, pool: PoolId) -> bool {
        let Some(waited_ms) = self.headroom.remote_wait_ms(now, pool) else { return false };
        // Requests here can't use the units of a closed pool.
        let Some(feature) = self.catalog.directory.open_feature_of(pool) else { return true };
        let since = self.queue.oldest_waiting_since(feature).unwrap_or(now);
        has_priority_over(waited_ms, now.since(since))
    }

    /// Sends the next operation, unless one is in progress. If units just became free, the
    /// operation waits for the next tick, which first gives these units to waiting requests.
    pub(crate) fn send_next_operation(&mut self, now: Now) {
        let Some(epoch) = self.lease.epoch().filter(|_| !self.queue.has_freed_units()) else {
            return;
        };
        let since = self.lease.synced_version;
        if !self.operations.is_idle() {
            if let Some(operation) = self.operations.resend_if_due(now.steady, since) {
                self.send_peer_request(PeerRequest::Operate(operation));
            }
            return;
        }
        // Before its first heartbeat is acknowledged, a grantor can't use any units.
        if self.lease.grant_until().is_none() {
            return;
        }
        let (wants, asked) = self.collect_allocation_requests(now);
        let actions = self.collect_actions(now);
        if wants.is_empty() && actions.is_empty() {
            return;
        }
        let operation = LedgerOperation { epoch, number: 0, since, actions, requests: wants };
        let (operation, question) = self.operations.begin(now.steady, operation);
        for id in asked {
            self.queue.mark_reported(id, question);
        }
        self.send_peer_request(PeerRequest::Operate(operation));
    }

    /// The actions of the next operation. Actions that engines or other nodes wait for come before
    /// merges, which can wait. The cost grows with the size of one operation.
    fn collect_actions(&mut self, now: Now) -> Vec<AllocationAction> {
        let mut actions = Vec::new();
        // `Forget` comes before all others. A checkout that left earlier may leave again in this
        // operation, and `Forget` must not remove its new trace.
        let mut checkouts =
            self.outgoing_moves.departed.take_expired(now.steady, MAX_GRANTOR_ACTIONS);
        checkouts.extend(self.merges.merged.take_expired(now.steady, MAX_GRANTOR_ACTIONS));
        if !checkouts.is_empty() {
            actions.push(AllocationAction::Forget { checkouts });
        }
        while actions.len() < MAX_GRANTOR_ACTIONS
            && let Some(action) = self.operations.pop()
        {
            actions.extend(self.adjust_for_merges(action));
        }
        actions.extend(self.take_reclaim_actions(now, MAX_GRANTOR_ACTIONS - actions.len()));
        actions.extend(self.take_return_actions(now, MAX_GRANTOR_ACTIONS - actions.len()));
        actions.extend(self.take_merge_actions(now, MAX_GRANTOR_ACTIONS - actions.len()));
        actions
    }

    /// Adjusts a queued action to the merges that were answered in the meantime. `None`: the action
    /// is not needed any more.
    fn adjust_for_merges(&self, action: AllocationAction) -> Option<AllocationAction> {
        match action {
            AllocationAction::Return { allocation, .. } if !self.balances.is_bound(allocation) => {
                None
            }
            AllocationAction::HandOver { checkout, to, lines } => {
                let known = self.checkouts.get(checkout);
                let lines = known.map_or(lines, |known| to_allocation_lines(&known.lines));
                Some(AllocationAction::HandOver { checkout, to, lines })
            }
            AllocationAction::Draw { .. }
            | AllocationAction::Return { .. }
            | AllocationAction::Reclaim { .. }
            | AllocationAction::Forget { .. }
            | AllocationAction::Merge { .. } => Some(action),
        }
    }

    /// What to ask the allocator for, and for which waiting requests.
    fn collect_allocation_requests(&mut self, now: Now) -> (Vec<AllocationRequest>, Vec<WaiterId>) {
        let is_new = self.queue.has_unreported();
        let (mut wants, mut asked) = (Vec::new(), Vec::new());
        if is_new || (self.queue.len() > 0 && self.operations.is_poll_due(now.steady)) {
            (wants, asked) = self.requests_for_waiters(now.steady);
            self.operations.schedule_next_poll(now.steady);
        }
        if wants.is_empty() {
            wants = self.headroom_requests(now);
        }
        (wants, asked)
    }

    /// The wants of waiting requests, as many as fit into one operation. Requests that the allocator
    /// does not know yet come first, then those that have waited longest.
    fn requests_for_waiters(&self, now: Moment) -> (Vec<AllocationRequest>, Vec<WaiterId>) {
        let mut wants: BTreeMap<Vec<PoolId>, AllocationRequest> = BTreeMap::new();
        let mut asked = Vec::new();
        let mut demands: Vec<GroupDemand<'_>> = self.queue.demands().collect();
        demands.sort_by_key(|demand| match demand.unreported.first() {
            Some(first) => (false, *first),
            None => (true, demand.head.id),
        });
        for demand in demands {
            let lines = demand.lines.iter().map(|line| {
                (self.pools_for(&line.feature, demand.engine_build), &line.feature, line.units)
            });
            let lines: Vec<_> = lines.filter(|(pools, ..)| !pools.is_empty()).collect();
            let new = lines.iter().filter(|(pools, ..)| !wants.contains_key(pools)).count();
            if wants.len() + new > MAX_REQUESTS_PER_OPERATION {
                continue;
            }
            let times = self.waiting_checkout_count(&demand);
            for (pools, feature, units) in lines {
                let want = wants.entry(pools).or_insert_with_key(|pools| {
                    // Headroom is for engines of any build, so only the want with all open pools of
                    // the feature includes it.
                    let is_widest = self.pools_for(feature, None) == *pools;
                    let stock = self.feature_balance(now, feature).filter(|_| is_widest);
                    let spare = stock.map_or(0, |stock| stock.headroom);
                    AllocationRequest {
                        pools: pools.clone(),
                        needed_units: 0,
                        headroom_units: spare,
                        waited_ms: 0,
                    }
                });
                want.needed_units = want.needed_units.saturating_add(units.saturating_mul(times));
                // Running calls count as waiting since time 0. The limit makes them equal to
                // running calls at other nodes.
                let waited_ms = now.since(demand.waiting_since).min(WAIT_MS_MAX);
                want.waited_ms = want.waited_ms.max(waited_ms);
            }
            asked.extend(demand.unreported);
        }
        let mut wants: Vec<AllocationRequest> = wants.into_values().collect();
        for want in &mut wants {
            let free = self.grantable_in_pools(&want.pools);
            // Free units that are left when all requests are served count as headroom. Otherwise
            // the grantor would draw too many units and give them back.
            want.headroom_units =
                want.headroom_units.saturating_sub(free.saturating_sub(want.needed_units));
            want.needed_units = want.needed_units.saturating_sub(free);
        }
        (wants, asked)
    }

    /// Handles the answer to operation `number` of `epoch`. `None`: no answer came. The operation
    /// may have been applied, so it is sent again unchanged.
    pub(crate) fn on_operation_response(
        &mut self,
        now: Now,
        epoch: Epoch,
        number: u64,
        answer: Option<OperationResponse>,
    ) {
        if self.lease.epoch() != Some(epoch) || !self.operations.is_in_flight(number) {
            return;
        }
        match answer {
            None => self.operations.retry_soon(now.steady),
            Some(OperationResponse::Refused { view }) => {
                self.lease.observe_epoch(view.newest_epoch);
                self.on_lease_ended(now);
            }
            Some(OperationResponse::Applied { outcomes, results: supplies, view }) => {
                let Some(operation) = self.operations.take_applied() else { return };
                // An outcome may say that a checkout runs at another node. This view contains the
                // current lease of that node, so take it over first.
                self.moves.apply_live_epochs(&view.live_epochs);
                let claimed = self.apply_outcomes(now, &operation.actions, &outcomes);
                self.operations.record_results(now.steady, &operation.requests, &supplies);
                self.on_view(now, &view);
                self.end_moves_without_units(now, &claimed);
                self.deny_no_wait_requests(now.steady);
            }
            Some(OperationResponse::InquiryAnswered { results: supplies, view }) => {
                let Some(operation) = self.operations.take_answered() else { return };
                self.operations.record_results(now.steady, &operation.requests, &supplies);
                if supplies.contains(&AllocationResult::Fulfilled) {
                    self.operations.poll_now(now.steady);
                }
                self.on_view(now, &view);
                self.deny_no_wait_requests(now.steady);
            }
        }
        self.on_tick(now);
    }

    /// Applies the outcome of each action. Returns the checkouts that the operation was to reclaim.
    fn apply_outcomes(
        &mut self,
        now: Now,
        actions: &[AllocationAction],
        outcomes: &[ActionOutcome],
    ) -> Vec<CheckoutId> {
        let mut claimed = Vec::new();
        for (action, outcome) in actions.iter().zip(outcomes) {
            match action {
                AllocationAction::Reclaim { checkout, .. } => {
                    self.on_reclaim_outcome(now, *checkout, outcome);
                    claimed.push(*checkout);
                }
                AllocationAction::HandOver { checkout, .. } => {
                    self.on_hand_over_outcome(now, *checkout, outcome)
                }
                AllocationAction::Merge { checkout, allocations } => {
                    self.on_merge_outcome(now, *checkout, allocations, outcome);
                }
                AllocationAction::Draw { .. }
                | AllocationAction::Return { .. }
                | AllocationAction::Forget { .. } => {}
            }
        }
        claimed
    }

    /// What this node uses and needs, for the next heartbeat.
    pub(crate) fn build_report(&self) -> GrantorReport {
        let denied = self.counters.features.iter().filter(|(_, counters)| counters.denied > 0);
        let mut report = GrantorReport {
            waiting: self.waiting_units_by_feature(),
            timings_change: self.catalog.timings_change(),
            running: self.checkouts.running_count() as u64,
            denied: denied.map(|(feature, it)| (feature.clone(), it.denied)).collect(),
            unserved_callers: self.unserved_callers(),
            overrun_ms: self.counters.pool_overrun_ms.clone(),
            clock: self.wall_clock.reading(),
            ..GrantorReport::default()
        };
        let mut pools = BTreeMap::new();
        for (pool, till) in self.balances.iter() {
            pools.insert(pool, PoolUse { in_use: till.in_use(), free: till.free() });
        }
        for (pool, units) in self.balances.bound_units() {
            pools.entry(pool).or_default().in_use += units;
        }
        report.pools = pools.into();
        let mut peaks = self.peaks.by_pool();
        peaks.retain(|pool, peak| *peak > report.peak(*pool));
        GrantorReport { peaks, ..report }
    }
}
