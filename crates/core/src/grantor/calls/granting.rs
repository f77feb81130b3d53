//! The core of the grantor, the in-memory state machine that grants this node's license units to
//! engines. It picks the pools for a request, records the checkout, serves the wait queue, and
//! releases the units when a checkout ends or expires. `engine_requests.rs` calls it for each
//! request, and `Grantor::on_tick` for timed work.
//!
//! A *pool* is one feature of one license set, and a feature may have several. A request has one
//! *line* for each feature. The *receipt*, the engine's proof of its checkout, has one line for
//! each pool used, and holds only a few lines. The node gets its units from the *ledger*, the
//! replicated state machine, and returns them to it.
//!
//! Besides new requests, the queue holds *substitutions*. These are checkouts that have failed over
//! from another node, and need free units here because their own are unavailable.

use std::collections::BTreeMap;

use smallvec::SmallVec;

use crate::entitlement::Date;
use crate::grantor::Grantor;
use crate::grantor::calls::checkout_table::{
    Checkout, CheckoutOrigin, CheckoutState, CheckoutUsage,
};
use crate::grantor::lease::granting_right::GrantingRight;
use crate::grantor::message::{CheckoutItem, DenialKind, FeatureUnits, GrantorResponse};
use crate::grantor::queue::wait_queue::{GroupDemand, QueuePosition, Waiter, WaiterKind};
use crate::grantor::units::pool_balance::{PoolBalance, ReleasedUnits};
use crate::id::{CheckoutId, FeatureId, PoolId};
use crate::ledger::command::AllocationAction;
use crate::limits::LINES_PER_RECEIPT_MAX;
use crate::receipt::{ReceiptLine, ReceiptLines};
use crate::time::{Moment, Now};

/// A checkout that is being transferred to another node is checked for expiry again after this
/// time. The ledger will soon confirm or refuse the transfer.
const DEPARTING_RECHECK_MS: u64 = 1_000;

/// Units of each feature that are reserved for waiting requests.
type ReservedUnits = BTreeMap<FeatureId, u64>;

/// Units of some pools. Most requests need few, so the list stays on the stack.
type UnitsByPool = SmallVec<[(PoolId, u64); 4]>;

fn add_reserved(reserved: &mut ReservedUnits, line: &FeatureUnits, checkout_count: u64) {
    let units = reserved.entry(line.feature.clone()).or_default();
    *units = units.saturating_add(line.units.saturating_mul(checkout_count));
}

/// Too few units are free for some line, or they are in more pools than one receipt can name.
#[derive(Debug)]
pub(crate) struct NotEnoughFreeUnits;

/// Which pools a request takes its units from first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PoolOrder {
    /// The normal order, which starts with the license sets of this site.
    Preferred,
    /// The pools with the most free units. This needs fewer pools, which helps if the normal order
    /// needs more than a receipt can name.
    LargestFirst,
}

impl Grantor {
    /// Takes all the requested units out of the pool balances, or none.
    pub(crate) fn take_units(
        &mut self,
        now: Now,
        lines: &[FeatureUnits],
        engine_build: Option<Date>,
    ) -> Result<ReceiptLines, NotEnoughFreeUnits> {
        let right = self.granting_right(now);
        let mut plan = self.choose_pools(right, lines, engine_build, PoolOrder::Preferred)?;
        if plan.len() > LINES_PER_RECEIPT_MAX {
            // These pools don't fit into one receipt. Try with fewer, larger ones.
            plan = self.choose_pools(right, lines, engine_build, PoolOrder::LargestFirst)?;
        }
        if plan.len() > LINES_PER_RECEIPT_MAX {
            return Err(NotEnoughFreeUnits);
        }
        let granted: Vec<ReceiptLine> = plan
            .into_iter()
            .filter_map(|(pool, units)| {
                self.mark_feature_dirty(pool);
                self.balances.grant(now.steady, pool, units)
            })
            .collect();
        ReceiptLines::new(granted).ok_or(NotEnoughFreeUnits)
    }

    /// Decides how many free units to take from which pools.
    fn choose_pools(
        &self,
        right: GrantingRight,
        lines: &[FeatureUnits],
        engine_build: Option<Date>,
        order: PoolOrder,
    ) -> Result<UnitsByPool, NotEnoughFreeUnits> {
        let mut plan = UnitsByPool::new();
        // Fill each line greedily from the pools of its feature, in the given order.
        for line in lines {
            let pools = self.catalog.directory.open_pools(&line.feature, engine_build);
            // A node that is isolated from the leader may grant only units whose *autonomy* (a
            // grace period for partitions) has not run out.
            let may_grant = |pool: &PoolId| {
                let autonomy_ms = || self.balances.get(*pool).map_or(0, PoolBalance::autonomy_ms);
                right == GrantingRight::Leased || self.may_grant(right, autonomy_ms())
            };
            let free = pools.filter(may_grant).map(|pool| match right {
                GrantingRight::Leased => (pool, self.grantable_in_pool(pool)),
                // Include units that the leader has asked this node to return, because an isolated
                // node can't return them now.
                GrantingRight::Isolated { .. } | GrantingRight::Denied(_) => {
                    (pool, self.free_unless_overdrawn(pool))
                }
            });
            let mut free: UnitsByPool = free.filter(|(_, free)| *free > 0).collect();
            if order == PoolOrder::LargestFirst {
                free.sort_by_key(|(_, free)| std::cmp::Reverse(*free));
            }
            let mut missing = line.units;
            for (pool, free) in free {
                if missing == 0 {
                    break;
                }
                plan.push((pool, missing.min(free)));
                missing -= missing.min(free);
            }
            if missing > 0 {
                return Err(NotEnoughFreeUnits);
            }
        }
        Ok(plan)
    }

    /// Grants these units to the client of a request: records the checkout and issues its receipt.
    pub(crate) fn grant(
        &mut self,
        now: Now,
        origin: CheckoutOrigin,
        lines: ReceiptLines,
    ) -> GrantorResponse {
        self.counters.granted += 1;
        let id = self.checkouts.next_id(self.lease.epoch().unwrap_or_default());
        let receipt = self.seal_receipt(id, now.steady, origin.client, &lines);
        self.count_grant(&lines);
        self.activity.record_grant(now.steady, origin.request.into(), id);
        self.record_checkout(now, id, origin, lines);
        GrantorResponse::Granted { receipt, lifetime: self.catalog.lifetime_from(now.steady) }
    }

    /// Adds a running checkout to the checkout table.
    pub(crate) fn record_checkout(
        &mut self,
        now: Now,
        id: CheckoutId,
        origin: CheckoutOrigin,
        lines: ReceiptLines,
    ) {
        self.add_in_use(now.steady, &lines);
        let checkout = Checkout {
            id,
            origin,
            issued_at: now.steady,
            renewed_at: now.steady,
            ttl_ms: self.catalog.ttl_ms(),
            lines,
            state: CheckoutState::Running,
            usage: CheckoutUsage::InUse,
            receivers: 1,
        };
        let check_at = checkout.in_use_until();
        self.checkouts.insert(checkout, check_at);
    }

    /// Ends a checkout. Its units become free. Units that moved here with the checkout go back to
    /// the ledger instead.
    pub(crate) fn end_checkout(&mut self, now: Now, id: CheckoutId) {
        let Some(checkout) = self.checkouts.get_mut(id) else { return };
        if checkout.state == CheckoutState::Departing {
            // The ledger may have moved the units already. In that case, the new node ends the
            // checkout.
            return;
        }
        let usage = std::mem::replace(&mut checkout.usage, CheckoutUsage::HeldBack);
        let Some(lines) = self.checkouts.end(id, now.steady) else { return };
        if usage.is_in_use() {
            self.subtract_in_use(now.steady, &lines);
        } else {
            self.continued_at.remove(&id);
        }
        for line in lines.iter() {
            self.release_line(now, line);
        }
    }

    /// Releases the units of a line that no engine uses any longer. They normally become free here.
    /// They go back to the ledger if they moved here with the checkout, if the pool is overdrawn
    /// (more units are allocated than entitled), or if a request at another node has priority.
    pub(crate) fn release_line(&mut self, now: Now, line: &ReceiptLine) {
        self.queue.on_units_freed(now.steady);
        match self.balances.release(line) {
            ReleasedUnits::Bound { allocation, units } => {
                self.operations.push(AllocationAction::Return { allocation, units });
            }
            ReleasedUnits::Free(pool) if self.headroom.is_overdrawn(pool) => {
                // Return all free units of the pool.
                self.headroom.recall(pool, u64::MAX);
            }
            ReleasedUnits::Free(pool) if self.has_remote_waiter_priority(now.steady, pool) => {
                self.headroom.yield_to_remote_waiters(pool, line.units.get());
            }
            ReleasedUnits::Free(_) | ReleasedUnits::NotHeld => {}
        }
    }

    /// Ends checkouts whose lifetime is over, and removes those that ended long ago.
    pub(crate) fn expire_checkouts(&mut self, now: Now) {
        for id in self.checkouts.take_due(now.steady) {
            let Some(checkout) = self.checkouts.get(id) else { continue };
            // If the checkout has ended, `renewed_at` is when it ended. Its record then stays for
            // one more lifetime, so that a late retry of its request is recognized.
            let held_until = self.catalog.held_until(checkout.renewed_at);
            let in_use_until = checkout.in_use_until().min(held_until);
            let is_in_use = checkout.usage.is_in_use();
            self.engines.touch(now.steady, checkout.origin.engine);
            match checkout.state {
                CheckoutState::Departing => {
                    self.checkouts.schedule_expiry_check(id, now.steady + DEPARTING_RECHECK_MS)
                }
                // The checkout was renewed or has ended since this check was scheduled.
                _ if is_in_use && in_use_until > now.steady => {
                    self.checkouts.schedule_expiry_check(id, in_use_until)
                }
                _ if held_until > now.steady => {
                    if is_in_use {
                        self.stop_counting(now.steady, id, CheckoutUsage::HeldBack);
                    }
                    self.checkouts.schedule_expiry_check(id, held_until)
                }
                CheckoutState::Ended => self.checkouts.remove_ended(id),
                CheckoutState::Running => {
                    self.counters.expired += 1;
                    self.record_expiry(now, id);
                    self.end_checkout(now, id);
                    self.checkouts.schedule_expiry_check(id, self.catalog.held_until(now.steady));
                }
            }
        }
    }

    /// Serves waiting requests as far as free units last. The running time is proportional to the
    /// number of groups of identical requests. That matters because the grantor serves no request
    /// meanwhile.
    pub(crate) fn serve_queue(&mut self, now: Now) {
        self.remove_abandoned_substitutes();
        self.queue.begin_serving(now.steady);
        if self.queue.len() == 0 {
            return;
        }
        let right = self.granting_right(now);
        if !matches!(right, GrantingRight::Denied(_)) {
            self.serve_in_order(now, right);
        }
        let is_lease_expired = self.lease.grant_until().is_some_and(|until| until <= now.steady);
        if right != GrantingRight::Leased && is_lease_expired {
            // This node can't grant its units any longer, but other nodes may have free units.
            self.deny_new_waiters(now, DenialKind::CutOff);
        }
    }

    /// Serves the queue by the rules in `queue/wait_queue.rs`. Requests that can't be served may
    /// reserve units.
    fn serve_in_order(&mut self, now: Now, right: GrantingRight) {
        let mut reserved = ReservedUnits::new();
        let mut heads = self.queue.group_heads();
        while let Some(position) = heads.pop_first() {
            let Some(waiter) = self.queue.get(position.id) else { continue };
            let lines = waiter.lines.clone();
            let engine_build = waiter.engine_build;
            if self.has_unreserved_units(&reserved, &lines, engine_build)
                && let Ok(granted) = self.take_units(now, &lines, engine_build)
                && let Some(waiter) = self.queue.remove(position.id)
            {
                self.serve_waiter(now, waiter, granted);
                // The next request of the same group competes at its own position.
                heads.extend(self.queue.group_head(&lines, engine_build));
            } else if right == GrantingRight::Leased {
                self.reserve_for_waiter(now.steady, position, &lines, &mut reserved);
            }
        }
    }

    /// Whether a new request can be served now without taking units reserved for waiting ones.
    pub(crate) fn can_bypass_queue(&self, now: Now, item: &CheckoutItem) -> bool {
        let mut reserved = ReservedUnits::new();
        let shares_feature = |demand: &GroupDemand<'_>| {
            item.lines.iter().any(|line| demand.units_of(&line.feature) > 0)
        };
        for demand in self.queue.demands().filter(shares_feature) {
            self.reserve_for_waiter(now.steady, demand.head, demand.lines, &mut reserved);
            if self.queue.has_freed_units() {
                // Units just became free, perhaps enough for all requests of this group. So reserve
                // units for the requests behind the first one, too.
                let behind_head = self.waiting_checkout_count(&demand).saturating_sub(1);
                demand.lines.iter().for_each(|line| add_reserved(&mut reserved, line, behind_head));
            }
        }
        self.has_unreserved_units(&reserved, &item.lines, item.engine_build)
    }

    /// Adds the units that a waiting request reserves, if it reserves any now.
    fn reserve_for_waiter(
        &self,
        now: Moment,
        position: QueuePosition,
        lines: &[FeatureUnits],
        reserved: &mut ReservedUnits,
    ) {
        if !self.queue.is_reserving(position, now) {
            return;
        }
        // All substitutions that need the same units share one position in the queue.
        let checkout_count =
            if position.is_new { 1 } else { self.moves.count_awaiting_substitute(lines) as u64 };
        lines.iter().for_each(|line| add_reserved(reserved, line, checkout_count));
    }

    /// Whether enough units are free to leave the reserved ones untouched.
    fn has_unreserved_units(
        &self,
        reserved: &ReservedUnits,
        lines: &[FeatureUnits],
        engine_build: Option<Date>,
    ) -> bool {
        lines.iter().all(|line| {
            reserved.get(&line.feature).is_none_or(|reserved| {
                let free = self.grantable_in_pools(&self.pools_for(&line.feature, engine_build));
                free >= reserved.saturating_add(line.units)
            })
        })
    }

    /// Gives these units to a request from the queue, or to one of the substitutions that share the
    /// entry.
    fn serve_waiter(&mut self, now: Now, waiter: Waiter, lines: ReceiptLines) {
        match waiter.kind {
            WaiterKind::NewCheckout(origin) => {
                let answer = self.grant(now, origin, lines);
                // `grant` has counted one receiver. Each further ticket is a retry that waits, too.
                self.checkouts
                    .add_receivers(origin.request, waiter.tickets.len().saturating_sub(1));
                for ticket in waiter.tickets {
                    self.answer(ticket, answer.clone());
                }
            }
            WaiterKind::Substitute => {
                self.complete_substitution(now, &waiter.lines, lines);
                if self.moves.count_awaiting_substitute(&waiter.lines) > 0 {
                    // More substitutions wait for the same units. Requeue their entry, behind the
                    // entries of other substitutions.
                    self.queue.push(waiter);
                }
            }
        }
    }

    /// Units of each feature that waiting requests need.
    pub(crate) fn waiting_units_by_feature(&self) -> BTreeMap<FeatureId, u64> {
        let mut waiting_units: BTreeMap<FeatureId, u64> = BTreeMap::new();
        for demand in self.queue.demands() {
            let checkout_count = self.waiting_checkout_count(&demand);
            for line in demand.lines {
                let units = waiting_units.entry(line.feature.clone()).or_default();
                *units = units.saturating_add(line.units.saturating_mul(checkout_count));
            }
        }
        waiting_units
    }

    /// How many checkouts wait for these units: new checkouts and substitutions.
    pub(crate) fn waiting_checkout_count(&self, demand: &GroupDemand<'_>) -> u64 {
        let is_new = demand.head.is_new;
        let running =
            if is_new { 0 } else { self.moves.count_awaiting_substitute(demand.lines) as u64 };
        demand.new_checkouts + running
    }

    /// The pools that may serve a line, the preferred one first.
    pub(crate) fn pools_for(&self, feature: &FeatureId, engine_build: Option<Date>) -> Vec<PoolId> {
        self.catalog.directory.open_pools(feature, engine_build).collect()
    }

    /// Free units of these pools that may be granted.
    pub(crate) fn grantable_in_pools(&self, pools: &[PoolId]) -> u64 {
        pools.iter().map(|pool| self.grantable_in_pool(*pool)).sum()
    }

    /// Free units of the pool that may be granted, without those that are about to be returned.
    fn grantable_in_pool(&self, pool: PoolId) -> u64 {
        self.free_unless_overdrawn(pool).saturating_sub(self.headroom.recalled(pool))
    }

    /// Free units of the pool, or 0 if it is overdrawn.
    fn free_unless_overdrawn(&self, pool: PoolId) -> u64 {
        if self.headroom.is_overdrawn(pool) { 0 } else { self.balances.free(pool) }
    }
}

/// Pool switching: moves a running checkout to units of another license set if this site must give
/// up the checkout's current units. This happens at a renewal, if enough other units are free.
/// These units are given up:
///
/// * units of a pool that is *closed* to this site, once no request is waiting. For example, a
///   backup set is no longer needed, a set's home site is up again, or a contract has ended.
/// * units that this node may no longer grant while it is isolated from the leader
///
/// The response with the new receipt may be lost. The engine then presents the old receipt again,
/// here or at another node. So the units of the old line stay in use until the old receipt must
/// have expired.
impl Grantor {
    /// Replaces the lines that a running checkout should leave, as far as other units are free.
    /// Returns the previous lines if they have changed.
    pub(crate) fn switch_pool(
        &mut self,
        now: Now,
        right: GrantingRight,
        id: CheckoutId,
    ) -> Option<ReceiptLines> {
        let checkout = self.checkouts.get(id)?;
        // Fast path: every renewal runs this check, and few checkouts have to switch.
        if !checkout.lines.iter().any(|line| self.should_switch_pool(right, line)) {
            return None;
        }
        let old_lines = checkout.lines.clone();
        let (leaving, staying): (Vec<ReceiptLine>, Vec<ReceiptLine>) =
            checkout.lines.iter().partition(|line| self.should_switch_pool(right, line));
        let mut lines = staying;
        let mut replaced = Vec::new();
        for line in leaving {
            match self.take_replacement(now, &line) {
                Some(replacement) if lines.len() + replacement.len() <= LINES_PER_RECEIPT_MAX => {
                    lines.extend(replacement.iter().copied());
                    replaced.push(line);
                }
                Some(replacement) => {
                    // The replacement does not fit into the receipt, so keep the old line.
                    replacement.iter().for_each(|line| self.release_line(now, line));
                    lines.push(line);
                }
                None => lines.push(line),
            }
        }
        if replaced.is_empty() {
            return None;
        }
        let lines = ReceiptLines::coalesce(lines)?;
        self.replace_counted_lines(now.steady, id, lines);
        let until = self.catalog.held_until(now.steady);
        replaced.into_iter().for_each(|line| self.checkouts.record_replaced_line(until, line));
        Some(old_lines)
    }

    /// Lines of a checkout that this grantor does not hold, or may not grant now.
    pub(crate) fn missing_lines(
        &self,
        right: GrantingRight,
        id: CheckoutId,
    ) -> Option<ReceiptLines> {
        let lines = self.checkouts.get(id)?.lines.iter();
        let missing: Vec<ReceiptLine> =
            lines.filter(|line| !self.may_grant_line(right, line)).copied().collect();
        ReceiptLines::new(missing)
    }

    fn may_grant_line(&self, right: GrantingRight, line: &ReceiptLine) -> bool {
        let autonomy_ms = self.balances.autonomy_of(line.allocation);
        autonomy_ms.is_some_and(|autonomy_ms| self.may_grant(right, autonomy_ms))
    }

    /// Whether a checkout should leave this line, because the line's pool is closed to this site,
    /// or because an isolated node may no longer grant its units.
    ///
    /// Units that came with the checkout from another node don't leave a closed pool until they
    /// have joined this node's own units (see `merging.rs`). A grantor with a valid lease also
    /// doesn't switch a line just because it lacks the units. It fetches them from the ledger
    /// instead.
    fn should_switch_pool(&self, right: GrantingRight, line: &ReceiptLine) -> bool {
        let is_out_of_autonomy =
            right != GrantingRight::Leased && !self.may_grant_line(right, line);
        let is_closed = || self.catalog.directory.open_feature_of(line.pool).is_none();
        is_out_of_autonomy
            || (self.queue.len() == 0 && is_closed() && !self.balances.is_bound(line.allocation))
    }

    /// Takes free units to replace a line: the same number, of the same feature. The checkout does
    /// not store its engine's build date, so this assumes the newest build that the line's set
    /// allows.
    fn take_replacement(&mut self, now: Now, line: &ReceiptLine) -> Option<ReceiptLines> {
        let feature = self.catalog.pools().get(&line.pool)?.feature.clone();
        let newest_build = self.catalog.maintenance_until(line.pool)?;
        let units = line.units.get();
        self.take_units(now, &[FeatureUnits { feature, units }], Some(newest_build)).ok()
    }

    /// Releases the lines that `switch_pool` has replaced and that no valid receipt names any
    /// longer.
    pub(crate) fn release_replaced_lines(&mut self, now: Now) {
        while let Some(line) = self.checkouts.take_expired_replaced_line(now.steady) {
            self.release_line(now, &line);
        }
    }
}
