//! Which request gets which units, in which order, and when a checkout ends.

use std::collections::BTreeMap;

use smallvec::SmallVec;

use crate::entitlement::Date;
use crate::grantor::Grantor;
use crate::grantor::calls::checkout_table::{Checkout, CheckoutOrigin, CheckoutState};
use crate::grantor::lease::granting_right::GrantingRight;
use crate::grantor::message::{CheckoutItem, DenialKind, FeatureUnits, GrantorResponse};
use crate::grantor::queue::wait_queue::{GroupDemand, QueuePosition, Waiter, WaiterKind};
use crate::grantor::units::pool_balance::{PoolBalance, ReleasedUnits};
use crate::id::{CheckoutId, FeatureId, PoolId};
use crate::ledger::command::AllocationAction;
use crate::limits::LINES_PER_RECEIPT_MAX;
use crate::receipt::{ReceiptLine, ReceiptLines};
use crate::time::{Moment, Now};

/// A departing checkout is checked again after this time, because the operation that moves it will
/// be answered soon.
const DEPARTING_RECHECK_MS: u64 = 1_000;

/// Units of each feature that are reserved for waiting requests.
type ReservedUnits = BTreeMap<FeatureId, u64>;

/// Units of some pools. Most requests need few, and so no allocation.
type UnitsByPool = SmallVec<[(PoolId, u64); 4]>;

fn add_reserved(reserved: &mut ReservedUnits, line: &FeatureUnits, times: u64) {
    let units = reserved.entry(line.feature.clone()).or_default();
    *units = units.saturating_add(line.units.saturating_mul(times));
}

/// Too few units are free for some line, or they are in more pools than one receipt can name.
#[derive(Debug)]
pub(crate) struct NotEnoughFreeUnits;

/// Which pools a request takes its units from first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PoolOrder {
    /// The pools that the catalog prefers.
    Preferred,
    /// The pools with the most free units. Then the units come from fewer pools, and a receipt can
    /// name only a few.
    LargestFirst,
}

impl Grantor {
    /// Takes all the requested units out of the tills, or none.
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
        let lent: Vec<ReceiptLine> = plan
            .into_iter()
            .filter_map(|(pool, units)| {
                self.mark_feature_dirty(pool);
                let line = self.balances.grant(now.steady, pool, units);
                self.peaks.record(now.steady, pool, self.balances.in_use(pool));
                line
            })
            .collect();
        ReceiptLines::new(lent).ok_or(NotEnoughFreeUnits)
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
        for line in lines {
            let pools = self.catalog.directory.open_pools(&line.feature, engine_build);
            let may_lend = |pool: &PoolId| {
                let autonomy_ms = || self.balances.get(*pool).map_or(0, PoolBalance::autonomy_ms);
                right == GrantingRight::Leased || self.may_grant(right, autonomy_ms())
            };
            let free = pools.filter(may_lend).map(|pool| match right {
                GrantingRight::Leased => (pool, self.grantable_in_pool(pool)),
                // Recalled units count, too, because an isolated node can't return them now.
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

    /// Grants these units to the client of a request: enters the checkout in the book and makes its
    /// receipt.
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
        self.resolve_denials_on_grant(now.steady, &origin, &lines);
        self.record_checkout(now, id, origin, lines);
        GrantorResponse::Granted { receipt, lifetime: self.catalog.lifetime_from(now.steady) }
    }

    /// Adds a running checkout to the book.
    pub(crate) fn record_checkout(
        &mut self,
        now: Now,
        id: CheckoutId,
        origin: CheckoutOrigin,
        lines: ReceiptLines,
    ) {
        let checkout = Checkout {
            id,
            origin,
            issued_at: now.steady,
            renewed_at: now.steady,
            ttl_ms: self.catalog.ttl_ms(),
            lines,
            state: CheckoutState::Running,
            receivers: 1,
        };
        let check_at = self.catalog.held_until(now.steady);
        self.checkouts.insert(checkout, check_at);
    }

    /// Ends a checkout. Its units become free. Units that moved here with the checkout go back to
    /// the ledger instead.
    pub(crate) fn end_checkout(&mut self, now: Now, id: CheckoutId) {
        let is_departing =
            self.checkouts.get(id).is_some_and(|known| known.state == CheckoutState::Departing);
        if is_departing {
            // The ledger may have moved the units already. In that case, the new node ends the
            // checkout.
            return;
        }
        let Some(lines) = self.checkouts.end(id, now.steady) else { return };
        for line in lines.iter() {
            self.release_line(now, line);
        }
    }

    /// Takes back the units of a line that no engine uses any longer. Units that moved here with a
    /// checkout, and units that other nodes need more, go back to the ledger.
    pub(crate) fn release_line(&mut self, now: Now, line: &ReceiptLine) {
        self.queue.on_units_freed(now.steady);
        match self.balances.release(line) {
            ReleasedUnits::Bound { allocation, units } => {
                self.operations.push(AllocationAction::Return { allocation, units });
            }
            ReleasedUnits::Free(pool) if self.headroom.is_overdrawn(pool) => {
                self.headroom.recall(pool, u64::MAX);
            }
            ReleasedUnits::Free(pool) if self.has_remote_waiter_priority(now.steady, pool) => {
                self.headroom.yield_to_remote_waiters(pool, line.units.get());
            }
            ReleasedUnits::Free(_) | ReleasedUnits::NotHeld => {}
        }
    }

    /// Ends checkouts whose lifetime is over, and forgets those that ended long ago.
    pub(crate) fn expire_checkouts(&mut self, now: Now) {
        for id in self.checkouts.take_due(now.steady) {
            let Some(known) = self.checkouts.get(id) else { continue };
            // If the checkout has ended, `renewed` is when it ended. The checkout's request id is
            // remembered for as long as a running checkout is held.
            let held_until = self.catalog.held_until(known.renewed_at);
            match known.state {
                CheckoutState::Departing => {
                    self.checkouts.schedule_expiry_check(id, now.steady + DEPARTING_RECHECK_MS)
                }
                _ if held_until > now.steady => {
                    self.checkouts.schedule_expiry_check(id, held_until)
                }
                CheckoutState::Ended => self.checkouts.remove_ended(id),
                CheckoutState::Running => {
                    self.counters.expired += 1;
                    self.end_checkout(now, id);
                    self.checkouts.schedule_expiry_check(id, self.catalog.held_until(now.steady));
                }
            }
        }
    }

    /// Serves waiting requests as far as free units last. The cost grows with the number of
    /// different needs.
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
        let is_over = self.lease.grant_until().is_some_and(|until| until <= now.steady);
        if right != GrantingRight::Leased && is_over {
            // This node can't grant its units any longer, but other nodes may have free units.
            self.deny_new_waiters(now.steady, DenialKind::CutOff);
        }
    }

    /// Serves the queue by the rules in `queue/waiting.rs`. Requests that can't be served may
    /// reserve units.
    fn serve_in_order(&mut self, now: Now, right: GrantingRight) {
        let mut reserved = ReservedUnits::new();
        let mut order = self.queue.group_heads();
        while let Some(place) = order.pop_first() {
            let Some(waiter) = self.queue.get(place.id) else { continue };
            let (lines, build) = (waiter.lines.clone(), waiter.engine_build);
            if self.has_unreserved_units(&reserved, &lines, build)
                && let Ok(lent) = self.take_units(now, &lines, build)
                && let Some(waiter) = self.queue.remove(place.id)
            {
                self.serve_waiter(now, waiter, lent);
                order.extend(self.queue.group_head(&lines, build));
            } else if right == GrantingRight::Leased {
                self.reserve_for_waiter(now.steady, place, &lines, &mut reserved);
            }
        }
    }

    /// Whether a new request can be served now without taking units reserved for waiting ones.
    pub(crate) fn can_bypass_queue(&self, now: Now, item: &CheckoutItem) -> bool {
        let mut reserved = ReservedUnits::new();
        let is_wanted = |demand: &GroupDemand<'_>| {
            item.lines.iter().any(|line| demand.units_of(&line.feature) > 0)
        };
        for demand in self.queue.demands().filter(is_wanted) {
            self.reserve_for_waiter(now.steady, demand.head, demand.lines, &mut reserved);
            if self.queue.has_freed_units() {
                // Units just became free, perhaps enough for all requests with this need. So
                // reserve units for the requests behind the first one, too.
                let others = self.waiting_checkout_count(&demand).saturating_sub(1);
                demand.lines.iter().for_each(|line| add_reserved(&mut reserved, line, others));
            }
        }
        self.has_unreserved_units(&reserved, &item.lines, item.engine_build)
    }

    /// Adds the units that a waiting request reserves, if it reserves any now.
    fn reserve_for_waiter(
        &self,
        now: Moment,
        place: QueuePosition,
        lines: &[FeatureUnits],
        reserved: &mut ReservedUnits,
    ) {
        if !self.queue.is_reserving(place, now) {
            return;
        }
        // All running calls with the same wish share one place in the queue.
        let times =
            if place.is_new { 1 } else { self.moves.count_awaiting_substitute(lines) as u64 };
        lines.iter().for_each(|line| add_reserved(reserved, line, times));
    }

    /// Whether enough units are free to leave the reserved ones untouched.
    fn has_unreserved_units(
        &self,
        reserved: &ReservedUnits,
        lines: &[FeatureUnits],
        build: Option<Date>,
    ) -> bool {
        lines.iter().all(|line| {
            reserved.get(&line.feature).is_none_or(|reserved| {
                let free = self.grantable_in_pools(&self.pools_for(&line.feature, build));
                free >= reserved.saturating_add(line.units)
            })
        })
    }

    /// Gives these units to a request from the queue, or to the running calls that it stands for.
    fn serve_waiter(&mut self, now: Now, waiter: Waiter, lines: ReceiptLines) {
        match waiter.purpose {
            WaiterKind::NewCheckout(origin) => {
                let answer = self.grant(now, origin, lines);
                self.checkouts
                    .add_receivers(origin.request, waiter.tickets.len().saturating_sub(1));
                for ticket in waiter.tickets {
                    self.answer(ticket, answer.clone());
                }
            }
            WaiterKind::Substitute => {
                self.complete_substitution(now, &waiter.lines, lines);
                if self.moves.count_awaiting_substitute(&waiter.lines) > 0 {
                    // The next claim with this wish gets a new place, behind the wishes of other
                    // running calls.
                    self.queue.push(waiter);
                }
            }
        }
    }

    /// Units of each feature that waiting requests need.
    pub(crate) fn waiting_units_by_feature(&self) -> BTreeMap<FeatureId, u64> {
        let mut wanted: BTreeMap<FeatureId, u64> = BTreeMap::new();
        for demand in self.queue.demands() {
            let times = self.waiting_checkout_count(&demand);
            for line in demand.lines {
                let units = wanted.entry(line.feature.clone()).or_default();
                *units = units.saturating_add(line.units.saturating_mul(times));
            }
        }
        wanted
    }

    /// How many checkouts wait for these units: new ones, and running calls of other nodes.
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

/// Moves running calls to units of another license set if this site must give up their own units.
/// This happens with a renewal, if enough other units are free. These units are given up:
///
/// * units of a backup set that is no longer needed, of a set whose home is up again, or of a set
///   whose contract has ended, once no request is waiting
/// * units that this node may no longer grant while it is isolated
///
/// Until the engine has certainly received its new receipt, it may show the old one, here or, if
/// this node dies, at another node. So the units of the old line stay in use until the old receipt
/// must have expired.
impl Grantor {
    /// Replaces the lines that a running checkout should leave, as far as other units are free.
    /// Returns the previous lines if they have changed.
    pub(crate) fn switch_pool(
        &mut self,
        now: Now,
        right: GrantingRight,
        id: CheckoutId,
    ) -> Option<ReceiptLines> {
        let known = self.checkouts.get(id)?;
        // Most calls have nothing to leave, and every renewal checks this.
        if !known.lines.iter().any(|line| self.should_switch_pool(right, line)) {
            return None;
        }
        let before = known.lines.clone();
        let (leaving, staying): (Vec<ReceiptLine>, Vec<ReceiptLine>) =
            known.lines.iter().partition(|line| self.should_switch_pool(right, line));
        let mut lines = staying;
        let mut left = Vec::new();
        for line in leaving {
            match self.take_replacement(now, &line) {
                Some(replacement) if lines.len() + replacement.len() <= LINES_PER_RECEIPT_MAX => {
                    lines.extend(replacement.iter().copied());
                    left.push(line);
                }
                Some(replacement) => {
                    replacement.iter().for_each(|line| self.release_line(now, line));
                    lines.push(line);
                }
                None => lines.push(line),
            }
        }
        let lines = ReceiptLines::coalesce(lines).filter(|_| !left.is_empty())?;
        self.checkouts.replace_lines(id, lines);
        let until = self.catalog.held_until(now.steady);
        left.into_iter().for_each(|line| self.checkouts.record_replaced_line(until, line));
        Some(before)
    }

    /// Lines of a checkout that this grantor does not hold, or may not grant now.
    pub(crate) fn missing_lines(
        &self,
        right: GrantingRight,
        id: CheckoutId,
    ) -> Option<ReceiptLines> {
        let lines = self.checkouts.get(id)?.lines.iter();
        let lacking: Vec<ReceiptLine> =
            lines.filter(|it| !self.may_grant_line(right, it)).copied().collect();
        ReceiptLines::new(lacking)
    }

    fn may_grant_line(&self, right: GrantingRight, line: &ReceiptLine) -> bool {
        let held = self.balances.autonomy_of(line.allocation);
        held.is_some_and(|autonomy_ms| self.may_grant(right, autonomy_ms))
    }

    /// Whether a checkout should leave this line, because the line's pool is closed here, or
    /// because an isolated node may no longer grant its units. Units that came with a checkout stay
    /// with it until they are merged. If a grantor with a lease lacks a line, it does not replace the
    /// line but reclaims it.
    fn should_switch_pool(&self, right: GrantingRight, line: &ReceiptLine) -> bool {
        let is_over = right != GrantingRight::Leased && !self.may_grant_line(right, line);
        let is_closed = || self.catalog.directory.open_feature_of(line.pool).is_none();
        is_over
            || (self.queue.len() == 0 && is_closed() && !self.balances.is_bound(line.allocation))
    }

    /// Takes as many free units of the same feature as the line has, from sets that serve every
    /// engine that the line's set serves.
    fn take_replacement(&mut self, now: Now, line: &ReceiptLine) -> Option<ReceiptLines> {
        let feature = self.catalog.pools().get(&line.pool)?.feature.clone();
        let newest_build = self.catalog.maintenance_until(line.pool)?;
        let units = line.units.get();
        self.take_units(now, &[FeatureUnits { feature, units }], Some(newest_build)).ok()
    }

    /// Takes back lines that calls exchanged for others and that no valid receipt names any longer.
    pub(crate) fn release_replaced_lines(&mut self, now: Now) {
        while let Some(line) = self.checkouts.take_expired_replaced_line(now.steady) {
            self.release_line(now, &line);
        }
    }
}
