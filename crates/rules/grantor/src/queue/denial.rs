//! The rules for denying a request that is in the wait queue.
//!
//! A request waits there while the grantor (the part of a node that grants units) asks the
//! allocator on the leader for more. It is denied when its deadline passes, or when a new catalog
//! (the cluster-wide configuration) rules it out. A *no-wait* request is denied as soon as the
//! allocator reports that no unit is free anywhere.

use leasehold_ledger::id::{FeatureId, PoolId};
use leasehold_ledger::policy::PolicyRule;
use leasehold_ledger::time::Now;
use leasehold_messages::{
    AllocationResult, Cause, Denial, DenialKind, FeatureUnits, UnitBreakdown,
};

use crate::Grantor;
use crate::queue::wait_queue::{Waiter, WaiterId, WaiterKind};
use crate::tenants::reserved_parts::{PoolReach, PoolScope};

impl Grantor {
    /// Denies one entry of the queue: a request for a new checkout, or a `Substitute` entry. The
    /// latter stands for all checkouts that have failed over from other nodes and need the same
    /// free units in place of their own.
    pub(crate) fn deny_waiter(&mut self, now: Now, id: WaiterId, denial: Denial) {
        if let Some(waiter) = self.queue.remove(id) {
            self.deny_removed_waiter(now, waiter, denial);
        }
    }

    pub(crate) fn deny_removed_waiter(&mut self, now: Now, waiter: Waiter, denial: Denial) {
        let denial = Denial { tenant: waiter.tenant(), ..denial };
        for (pool, _) in self.catalog.permit_needs(denial.tenant, &waiter.lines) {
            self.tenants.review_cap(now.steady, pool);
        }
        self.pools.pass_on_kept_units(
            &self.catalog,
            &self.queue,
            now.steady,
            &waiter.lines,
            waiter.scope,
        );
        match waiter.kind {
            WaiterKind::NewCheckout(origin) => {
                for ticket in waiter.tickets {
                    self.deny(ticket, denial.clone());
                }
                self.record_denial(
                    now,
                    origin.engine,
                    origin.request,
                    waiter.lines,
                    waiter.is_optional,
                    &denial,
                );
            }
            WaiterKind::Substitute => self.abort_substitutions(&waiter.queue_key(), &denial),
        }
    }

    /// Denies the new checkouts that wait for licenses. Running checkouts from other nodes keep waiting.
    pub(crate) fn deny_new_waiters(&mut self, now: Now, reason: DenialKind) {
        let is_new_checkout = |waiter: &Waiter| matches!(waiter.kind, WaiterKind::NewCheckout(_));
        let new_checkouts = self.queue.iter().filter(|(_, waiter)| is_new_checkout(waiter));
        for id in new_checkouts.map(|(id, _)| id).collect::<Vec<_>>() {
            self.deny_waiter(now, id, reason.into());
        }
    }

    pub(crate) fn deny_all_waiters(&mut self, now: Now, reason: DenialKind) {
        self.deny_permit_waiters(now, reason);
        for id in self.queue.iter().map(|(id, _)| id).collect::<Vec<_>>() {
            self.deny_waiter(now, id, reason.into());
        }
    }

    /// Denies no-wait requests if it is certain that no units are available for them now.
    pub(crate) fn deny_no_wait_requests(&mut self, now: Now) {
        let mut denials: Vec<(WaiterId, Denial)> = Vec::new();
        for demand in self.queue.demands().filter(|demand| !demand.no_wait.is_empty()) {
            let denial = self.definite_denial(&demand.key.lines, demand.key.scope);
            let Some(denial) = denial else { continue };
            // The denial applies only to requests that the allocator has already answered.
            for id in demand.no_wait {
                if let Some(waiter) = self.queue.get(*id)
                    && self.pools.operations.is_answered(waiter.reported_in)
                {
                    denials.push((*id, self.refer_or_deny(waiter, denial.clone())));
                }
            }
        }
        for (id, denial) in denials {
            self.deny_waiter(now, id, denial);
        }
    }

    /// The denial that is certain now. `None`: units may still come.
    pub(crate) fn definite_denial(
        &self,
        lines: &[FeatureUnits],
        scope: PoolScope,
    ) -> Option<Denial> {
        lines.iter().find_map(|line| {
            // A pool is the feature's units in one license set.
            let pools = self.pools.pools_for(&self.catalog, &line.feature, scope);
            if pools.is_empty() {
                return self.catalog.directory.feature_denial(&line.feature, scope.engine_build);
            }
            let free = self.pools.grantable_in_pools(&pools);
            // Enough units of this feature are free. The request lacks another feature, or earlier
            // requests have reserved these units for the rest of the priority window (see
            // `wait_queue.rs`).
            if free >= line.units {
                return None;
            }
            match self.pools.operations.last_result(&pools)? {
                AllocationResult::Exhausted(breakdown) => {
                    Some(self.shortage_denial(line, scope, *breakdown))
                }
                // `NotServed`: the leader says that this node may use none of the pools, although
                // the local catalog allows it. The next catalog will give the reason, or open a
                // backup set. In the other cases, units may still come.
                AllocationResult::NotServed
                | AllocationResult::Fulfilled
                | AllocationResult::Recalling { .. } => None,
            }
        })
    }

    /// Denies requests whose deadline has passed. If the allocator has not answered the message
    /// that reported the request, the reason is a slow leader (`NotReady`) or no leader (`CutOff`).
    pub(crate) fn time_out_waiters(&mut self, now: Now) {
        for id in self.queue.overdue(now.steady) {
            let Some(waiter) = self.queue.remove(id) else { continue };
            let Some(waiter) = self.fall_back_to_shared_units(now, waiter) else { continue };
            let was_answered = self.pools.operations.is_answered(waiter.reported_in);
            let denial = match self.definite_denial(&waiter.lines, waiter.scope) {
                Some(denial) if was_answered => denial,
                Some(_) | None if was_answered => self.timeout_denial(now, &waiter),
                Some(_) | None => self.lease.unanswered_reason(&self.catalog, now).into(),
            };
            let denial = self.refer_or_deny(&waiter, denial);
            self.deny_removed_waiter(now, waiter, denial);
        }
    }

    /// Grants free shared units to a request whose reserved ones did not come in time, as during an
    /// election. Returns the request if it was not served.
    fn fall_back_to_shared_units(&mut self, now: Now, mut waiter: Waiter) -> Option<Waiter> {
        if waiter.scope.reach != PoolReach::OwnFirst {
            return Some(waiter);
        }
        waiter.scope.reach = PoolReach::OwnAndShared;
        let right = self.granting_right(now);
        if !self.has_kept_permits(right, waiter.tenant(), &waiter.lines) {
            return Some(waiter);
        }
        self.serve_at_once(now, waiter)
    }

    /// The denial if too few units are free for a line. It says if reservations are the cause.
    fn shortage_denial(
        &self,
        line: &FeatureUnits,
        scope: PoolScope,
        breakdown: UnitBreakdown,
    ) -> Denial {
        let parts = self.catalog.open_parts(&line.feature, scope.engine_build);
        let foreign: Vec<PoolId> =
            parts.filter(|(_, owner)| *owner != scope.tenant).map(|(part, _)| part).collect();
        let usable = self.pools.pools_for(&self.catalog, &line.feature, scope);
        let free = self.pools.grantable_in_pools(&usable) + self.pools.grantable_in_pools(&foreign);
        let denial = exhausted_denial(&line.feature, breakdown, free);
        let is_reserved = !foreign.is_empty()
            && denial.idle_units() >= line.units
            && self.pools.operations.is_scarce(&usable);
        let cause = if breakdown.has_silent_holder || self.is_waiting_for_claims() {
            Some(Cause::Frozen)
        } else {
            Cause::of_shortage(
                line.units,
                denial.units_in_use,
                breakdown.frozen,
                breakdown.entitled,
            )
        };
        Denial { rule: is_reserved.then_some(PolicyRule::ReservedForOthers), cause, ..denial }
    }

    /// The denial for a request that has timed out although units may exist. They are still on
    /// their way here, or went to earlier requests. If only commits are missing, a no-wait request
    /// gets `NotReady`, so that its engine tries again.
    fn timeout_denial(&self, now: Now, waiter: &Waiter) -> Denial {
        let missing_line = waiter.lines.iter().find(|line| {
            self.pools.grantable_in_pools(&self.pools.pools_for(
                &self.catalog,
                &line.feature,
                waiter.scope,
            )) < line.units
        });
        let Some(line) = missing_line.or(waiter.lines.first()) else {
            return DenialKind::Exhausted.into();
        };
        let pools = self.pools.pools_for(&self.catalog, &line.feature, waiter.scope);
        let entitled =
            self.catalog.directory.entitled_units(&line.feature, waiter.scope.engine_build);
        let breakdown = match self.pools.operations.last_result(&pools) {
            // `None`: the answer was about other pools, such as the tenant's reserved ones.
            Some(AllocationResult::Fulfilled) | None if waiter.is_no_wait => {
                return DenialKind::NotReady.into();
            }
            Some(AllocationResult::Recalling(breakdown))
                if waiter.is_no_wait
                    && (self.pools.operations.is_delayed(now.steady)
                        || self.are_units_coming(line, waiter.scope, *breakdown)) =>
            {
                return DenialKind::NotReady.into();
            }
            Some(
                AllocationResult::Recalling(breakdown) | AllocationResult::Exhausted(breakdown),
            ) => *breakdown,
            Some(AllocationResult::NotServed) => return DenialKind::NotReady.into(),
            // This node does not know how many units are in use.
            Some(AllocationResult::Fulfilled) | None => UnitBreakdown::default(),
        };
        self.shortage_denial(line, waiter.scope, UnitBreakdown { entitled, ..breakdown })
    }

    /// Whether the leader knows of enough idle units that nothing keeps from this line.
    fn are_units_coming(
        &self,
        line: &FeatureUnits,
        scope: PoolScope,
        breakdown: UnitBreakdown,
    ) -> bool {
        let denial = self.shortage_denial(line, scope, breakdown);
        !breakdown.has_silent_holder && denial.rule.is_none() && denial.idle_units() >= line.units
    }

    /// After a catalog change, denies the waiting requests that no license set can satisfy anymore.
    pub(crate) fn deny_unservable_waiters(&mut self, now: Now) {
        let mut unservable: Vec<(WaiterId, Denial)> = Vec::new();
        for (id, waiter) in self.queue.iter() {
            // Only requests for new checkouts are denied. A running checkout still has its old
            // units, and another site may serve it.
            if matches!(waiter.kind, WaiterKind::NewCheckout(_))
                && let Some(denial) =
                    self.catalog.directory.request_denial(&waiter.lines, waiter.scope.engine_build)
            {
                unservable.push((id, denial));
            }
        }
        for (id, denial) in unservable {
            let denial = self.lease.soften_catalog_denial(&self.catalog, now, denial);
            self.deny_waiter(now, id, denial);
        }
    }
}

/// The denial if too few units are free. `free`: units that are free at this grantor, although the
/// leader counts them as in use.
fn exhausted_denial(feature: &FeatureId, breakdown: UnitBreakdown, free: u64) -> Denial {
    let denial: Denial = DenialKind::Exhausted.into();
    // If a backup set is about to add units, tell the engine to wait at least until then.
    let retry_after_ms = match breakdown.backup_activates_in_ms {
        0 => denial.retry_after_ms,
        activates_in_ms => denial.retry_after_ms.max(activates_in_ms),
    };
    Denial {
        retry_after_ms,
        feature: Some(feature.clone()),
        units_in_use: breakdown.in_use.saturating_sub(free),
        units_frozen: breakdown.frozen,
        units_entitled: breakdown.entitled,
        ..denial
    }
}
