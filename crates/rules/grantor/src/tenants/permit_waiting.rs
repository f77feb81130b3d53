//! The first of a request's two waits: for the permits of its tenant's caps. It then keeps them
//! while it waits for licenses, under the same deadline. Free permits go to the first request that
//! can use them.

use leasehold_ledger::id::PoolId;
use leasehold_ledger::policy::PolicyRule;
use leasehold_ledger::time::{Moment, Now};
use leasehold_messages::{
    AllocationRequest, AllocationResult, Cause, Denial, DenialKind, UnitBreakdown,
    has_priority_over,
};

use crate::Grantor;
use crate::lease::catalog::CatalogCache;
use crate::lease::granting_right::GrantingRight;
use crate::queue::wait_queue::{Waiter, WaiterId};
use crate::tenants::TenantState;
use crate::units::operation_queue::{POLL_AFTER_RECALL_MS, POLL_INTERVAL_MS};

/// The most caps that one operation asks for. Each takes one draw.
const MAX_PERMIT_REQUESTS: usize = 192;
/// A no-wait request is denied only if the cap is still full this long after its arrival. The
/// permit of a call that has just ended at another node needs a commit to come back.
const PERMIT_TRAVEL_MS: u64 = 50;
/// The same while a backup set is active. A call that ends as it moves counts again until its check-in arrives.
const PERMIT_TRAVEL_IN_FAILOVER_MS: u64 = 400;

impl Grantor {
    /// Queues a request for its permits, or denies it if a queue is full.
    pub(crate) fn wait_for_permits(&mut self, now: Now, waiter: Waiter) {
        let needs = self.catalog.permit_needs(waiter.tenant(), &waiter.lines);
        let caps = self.catalog.policy().caps();
        let is_full = |pool: &PoolId| {
            let cap = caps.get(pool).map_or(0, |cap| cap.units.get());
            !self.tenants.permit_queue.has_room(*pool, cap, needs.len() == 1)
        };
        if let Some(pool) = needs.iter().map(|(pool, _)| *pool).find(is_full) {
            let shortage = self.tenants.permit_queue.shortage_since(pool, Moment::default());
            let denial = self.cap_denial(&waiter, pool, shortage.unwrap_or_default());
            let denial = self.lease.soften_catalog_denial(&self.catalog, now, denial);
            self.deny_removed_waiter(now, waiter, denial);
        } else if needs.is_empty() {
            self.wait_for_licenses(now, waiter);
        } else {
            self.tenants.permit_queue.push(now.steady, waiter, needs);
        }
    }

    pub(crate) fn serve_permit_queues(&mut self, now: Now, right: GrantingRight) {
        while let Some(pool) = self.tenants.permit_queue.take_cap_to_serve() {
            self.yield_permits_to_longer_wait(now.steady, right, pool);
            let mut position = 0;
            while self.grantable_permits(right, pool) > 0
                && let Some(id) = self.tenants.permit_queue.next_in(pool, position)
            {
                position = id;
                if self.lacking_caps(right, id).next().is_none()
                    && let Some(waiter) = self.tenants.permit_queue.remove(id)
                    && let Some(waiter) = self.serve_at_once(now, waiter)
                {
                    if self.lease.is_cut_off(now, right) {
                        self.deny_removed_waiter(now, waiter, DenialKind::CutOff.into());
                    } else {
                        self.wait_for_licenses(now, waiter);
                    }
                }
            }
        }
    }

    /// Gives free permits to a request at another node that has waited much longer.
    fn yield_permits_to_longer_wait(&mut self, now: Moment, right: GrantingRight, pool: PoolId) {
        let Some(remote_ms) = self.pools.headroom.remote_wait_ms(now, pool) else { return };
        if has_priority_over(remote_ms, self.tenants.permit_queue.waited_ms(now, pool))
            && !self.tenants.permits.has_grown_recently(now, pool)
        {
            self.pools.headroom.yield_to_remote_waiters(pool, self.grantable_permits(right, pool));
        }
    }

    /// The caps of which too few permits are free for a waiting request.
    fn lacking_caps(&self, right: GrantingRight, id: WaiterId) -> impl Iterator<Item = PoolId> {
        let needs = self.tenants.permit_queue.get(id).into_iter().flat_map(|(_, needs)| needs);
        needs
            .filter(move |(pool, units)| self.grantable_permits(right, *pool) < *units)
            .map(|(pool, _)| *pool)
    }

    /// Adds the requests for permits that are due to those of the next operation.
    pub(crate) fn add_permit_requests(
        &mut self,
        now: Moment,
        requests: &mut Vec<AllocationRequest>,
    ) {
        let limit = requests.len() + MAX_PERMIT_REQUESTS;
        while requests.len() < limit
            && let Some(pool) = self.tenants.permit_queue.take_due_poll(now)
        {
            self.tenants.permit_queue.poll_by(now + POLL_INTERVAL_MS, pool);
            let Some(cap) = self.catalog.policy().caps().get(&pool) else { continue };
            let free = self.grantable_permits(GrantingRight::Leased, pool);
            let needed_units = self.permits_worth_drawing(pool).saturating_sub(free);
            if needed_units > 0 {
                requests.push(AllocationRequest {
                    pools: vec![pool],
                    needed_units,
                    headroom_units: self.calls.sources.idle_limit(cap.units).div_ceil(2),
                    waited_ms: self.tenants.permit_queue.waited_ms(now, pool),
                });
            }
        }
    }

    /// The permits that requests wait for. One that is stuck at a full cap asks only for that cap,
    /// so that it keeps no permits of its other caps from calls that could use them.
    fn permits_worth_drawing(&self, pool: PoolId) -> u64 {
        let is_full =
            |cap: &PoolId| self.tenants.permit_queue.shortage_since(*cap, Moment(0)).is_some();
        let stuck = self.tenants.permit_queue.of_several_caps(pool).filter(|(id, _)| {
            let mut lacking = self.lacking_caps(GrantingRight::Leased, *id);
            lacking.find(is_full).is_some_and(|full| full != pool)
        });
        self.tenants.permit_queue.units_wanted(pool) - stuck.map(|(_, units)| units).sum::<u64>()
    }

    /// Denies the no-wait requests at the caps that these results report as full.
    pub(crate) fn deny_no_wait_at_full_caps(
        &mut self,
        now: Now,
        requests: &[AllocationRequest],
        results: &[AllocationResult],
    ) {
        for (pool, result) in results_by_cap(requests, results) {
            if !matches!(result, AllocationResult::Exhausted(_)) {
                continue;
            }
            for id in self.tenants.permit_queue.no_wait_in(pool) {
                if self.lacking_caps(GrantingRight::Leased, id).any(|lacking| lacking == pool)
                    && let Some((waiter, _)) = self.tenants.permit_queue.get(id)
                    && let Some(shortage) = self
                        .tenants
                        .permit_queue
                        .shortage_since(pool, certain_at(&self.catalog, waiter))
                {
                    let denial = self.cap_denial(waiter, pool, shortage);
                    self.deny_permit_waiter(now, id, denial);
                }
            }
        }
    }

    pub(crate) fn time_out_permit_waiters(&mut self, now: Now) {
        while let Some(id) = self.tenants.permit_queue.first_overdue(now.steady) {
            let at_cap = self.lacking_caps(GrantingRight::Leased, id).find_map(|pool| {
                let (waiter, _) = self.tenants.permit_queue.get(id)?;
                if waiter.is_no_wait && self.may_permits_come(now.steady, pool) {
                    return None;
                }
                let shortage =
                    self.tenants.permit_queue.shortage_since(pool, waiter.waiting_since)?;
                Some(self.cap_denial(waiter, pool, shortage))
            });
            let denial =
                at_cap.unwrap_or_else(|| self.lease.unanswered_reason(&self.catalog, now).into());
            self.deny_permit_waiter(now, id, denial);
        }
    }

    /// Whether only commits or the leader's answer are missing. The engine of a no-wait request then tries again.
    fn may_permits_come(&self, now: Moment, pool: PoolId) -> bool {
        match self.pools.operations.last_result(&[pool]) {
            _ if self.pools.operations.is_delayed(now) => true,
            Some(AllocationResult::Fulfilled) => true,
            // The cap has grown by the permits of a failed node.
            Some(AllocationResult::Recalling(_)) if self.catalog.has_active_backup_set() => true,
            Some(AllocationResult::Recalling(permits)) => {
                !permits.has_silent_holder
                    && permits.in_use.saturating_add(permits.frozen) < permits.entitled
            }
            Some(AllocationResult::Exhausted(_) | AllocationResult::NotServed) | None => false,
        }
    }

    pub(crate) fn deny_permit_waiters(&mut self, now: Now, reason: DenialKind) {
        for waiter in self.tenants.permit_queue.take_all() {
            self.deny_removed_waiter(now, waiter, reason.into());
        }
    }

    fn deny_permit_waiter(&mut self, now: Now, id: WaiterId, denial: Denial) {
        if let Some(waiter) = self.tenants.permit_queue.remove(id) {
            self.deny_removed_waiter(now, waiter, self.soften_allocation_denial(denial));
        }
    }

    /// What a request that has waited for permits would have been told.
    pub(crate) fn last_cap_denial(&self, waiter: &Waiter) -> Denial {
        let denial = self.catalog.permit_needs(waiter.tenant(), &waiter.lines).iter().find_map(
            |(pool, _)| {
                Some(self.cap_denial(
                    waiter,
                    *pool,
                    self.tenants.permit_queue.shortage_since(*pool, Moment(0))?,
                ))
            },
        );
        denial.unwrap_or_else(|| PolicyRule::CapReached.into())
    }

    /// The denial at a full cap. Its figures are those of the tenant, and not of the licenses.
    fn cap_denial(&self, waiter: &Waiter, pool: PoolId, shortage: UnitBreakdown) -> Denial {
        let denial = PolicyRule::CapReached.into();
        let Some(cap) = self.catalog.policy().caps().get(&pool) else { return denial };
        let mut capped = waiter.lines.iter().filter(|line| cap.features.matches(&line.feature));
        let units_in_use = shortage.in_use.saturating_sub(self.free_permits(pool));
        let wanted = capped.clone().map(|line| line.units).fold(units_in_use, u64::saturating_add);
        let is_by_failure =
            shortage.has_silent_holder || (shortage.frozen > 0 && wanted <= cap.units.get());
        Denial {
            feature: capped.next().map(|line| line.feature.clone()),
            units_in_use,
            cause: Some(if is_by_failure { Cause::Frozen } else { Cause::Cap }),
            units_frozen: shortage.frozen,
            units_entitled: cap.units.get(),
            ..denial
        }
    }
}

fn results_by_cap(
    requests: &[AllocationRequest],
    results: &[AllocationResult],
) -> impl Iterator<Item = (PoolId, AllocationResult)> {
    requests.iter().zip(results).filter_map(|(request, result)| {
        request.pools.first().filter(|pool| pool.is_permits()).map(|pool| (*pool, *result))
    })
}

/// The earliest time at which a full cap denies a no-wait request.
fn certain_at(catalog: &CatalogCache, waiter: &Waiter) -> Moment {
    let is_failover = catalog.has_active_backup_set();
    waiter.waiting_since + if is_failover { PERMIT_TRAVEL_IN_FAILOVER_MS } else { PERMIT_TRAVEL_MS }
}

impl TenantState {
    /// Records the leader's results for permits. Call this before the view that came with them is
    /// applied, because that sends the next operation, and a poll that misses it waits for a commit.
    pub(crate) fn record_permit_results(
        &mut self,
        catalog: &CatalogCache,
        now: Moment,
        requests: &[AllocationRequest],
        results: &[AllocationResult],
    ) {
        let asked_at = self.permit_queue.asked_at();
        for (pool, result) in results_by_cap(requests, results) {
            self.review_cap(now, pool);
            let poll_at = match result {
                AllocationResult::Fulfilled => Some(now),
                AllocationResult::Recalling(breakdown) => {
                    self.permit_queue.record_shortage(pool, breakdown);
                    Some(asked_at + POLL_AFTER_RECALL_MS)
                }
                AllocationResult::Exhausted(breakdown) => {
                    self.permit_queue.record_shortage(pool, breakdown);
                    let no_wait = self.permit_queue.no_wait_in(pool).into_iter();
                    let waiters = no_wait.filter_map(|id| self.permit_queue.get(id));
                    waiters.map(|(waiter, _)| certain_at(catalog, waiter)).find(|at| *at > asked_at)
                }
                // The cap is gone, or is about to grow with a backup set.
                AllocationResult::NotServed => {
                    self.permit_queue.forget_shortage(pool);
                    None
                }
            };
            if let Some(poll_at) = poll_at {
                self.permit_queue.poll_by(poll_at.max(now), pool);
            }
        }
    }
}
