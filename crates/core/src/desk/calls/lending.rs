//! Which request gets which units, in which order, and when a checkout ends.

use std::collections::BTreeMap;

use smallvec::SmallVec;

use crate::desk::Desk;
use crate::desk::calls::book::{Checkout, CheckoutState, Origin};
use crate::desk::lease::granting_right::GrantingRight;
use crate::desk::message::{Answer, CheckoutItem, FeatureUnits, Reason};
use crate::desk::queue::waiting::{Demand, Place, Purpose, Waiter};
use crate::desk::units::till::{TakenBack, Till};
use crate::entitlement::Date;
use crate::id::{CheckoutId, FeatureId, PoolId};
use crate::ledger::command::Action;
use crate::limits::LINES_PER_RECEIPT_MAX;
use crate::receipt::{ReceiptLine, ReceiptLines};
use crate::time::{Moment, Now};

/// A departing checkout is checked again after this time, because the operation that moves it will
/// be answered soon.
const DEPARTING_CHECK_MS: u64 = 1_000;

/// Units of each feature that are reserved for waiting requests.
type Reserved = BTreeMap<FeatureId, u64>;

/// Units of some pools. Most requests need few, and so no allocation.
type UnitsByPool = SmallVec<[(PoolId, u64); 4]>;

fn add_reserved(reserved: &mut Reserved, line: &FeatureUnits, times: u64) {
    let units = reserved.entry(line.feature.clone()).or_default();
    *units = units.saturating_add(line.units.saturating_mul(times));
}

/// Too few units are free for some line, or they are in more pools than one receipt can name.
#[derive(Debug)]
pub(crate) struct CannotAllocate;

/// Which pools a request takes its units from first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PoolOrder {
    /// The pools that the catalog prefers.
    Preferred,
    /// The pools with the most free units. Then the units come from fewer pools, and a receipt can
    /// name only a few.
    LargestFirst,
}

impl Desk {
    /// Takes all the requested units out of the tills, or none.
    pub(crate) fn allocate(
        &mut self,
        now: Now,
        lines: &[FeatureUnits],
        engine_build: Option<Date>,
    ) -> Result<ReceiptLines, CannotAllocate> {
        let right = self.granting_right(now);
        let mut plan = self.plan(right, lines, engine_build, PoolOrder::Preferred)?;
        if plan.len() > LINES_PER_RECEIPT_MAX {
            // These pools don't fit into one receipt. Try with fewer, larger ones.
            plan = self.plan(right, lines, engine_build, PoolOrder::LargestFirst)?;
        }
        if plan.len() > LINES_PER_RECEIPT_MAX {
            return Err(CannotAllocate);
        }
        let lent: Vec<ReceiptLine> = plan
            .into_iter()
            .filter_map(|(pool, units)| {
                self.note_stock(pool);
                let line = self.tills.lend(now.steady, pool, units);
                self.peaks.note(now.steady, pool, self.tills.in_use(pool));
                line
            })
            .collect();
        ReceiptLines::new(lent).ok_or(CannotAllocate)
    }

    /// Decides how many free units to take from which pools.
    fn plan(
        &self,
        right: GrantingRight,
        lines: &[FeatureUnits],
        engine_build: Option<Date>,
        order: PoolOrder,
    ) -> Result<UnitsByPool, CannotAllocate> {
        let mut plan = UnitsByPool::new();
        for line in lines {
            let pools = self.catalog.directory.open_pools(&line.feature, engine_build);
            let may_lend = |pool: &PoolId| {
                let autonomy_ms = || self.tills.till(*pool).map_or(0, Till::autonomy_ms);
                right == GrantingRight::Leased || self.may_lend(right, autonomy_ms())
            };
            let free = pools.filter(may_lend).map(|pool| match right {
                GrantingRight::Leased => (pool, self.lendable(pool)),
                // Recalled units count, too, because an isolated node can't return them now.
                GrantingRight::Alone { .. } | GrantingRight::Nothing(_) => {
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
                return Err(CannotAllocate);
            }
        }
        Ok(plan)
    }

    /// Grants these units to the client of a request: enters the checkout in the book and makes its
    /// receipt.
    pub(crate) fn grant(&mut self, now: Now, origin: Origin, lines: ReceiptLines) -> Answer {
        self.counters.granted += 1;
        let id = self.book.next_id(self.lease.epoch().unwrap_or_default());
        let receipt = self.receipt(id, now.steady, origin.client, &lines);
        self.count_grant(&lines);
        self.note_served(now.steady, &origin, &lines);
        self.record_checkout(now, id, origin, lines);
        Answer::Granted { receipt, life: self.catalog.life(now.steady) }
    }

    /// Adds a running checkout to the book.
    pub(crate) fn record_checkout(
        &mut self,
        now: Now,
        id: CheckoutId,
        origin: Origin,
        lines: ReceiptLines,
    ) {
        let checkout = Checkout {
            id,
            origin,
            issued: now.steady,
            renewed: now.steady,
            ttl_ms: self.catalog.ttl_ms(),
            lines,
            state: CheckoutState::Running,
            receivers: 1,
        };
        let check_at = self.catalog.held_until(now.steady);
        self.book.insert(checkout, check_at);
    }

    /// Ends a checkout. Its units become free. Units that moved here with the checkout go back to
    /// the ledger instead.
    pub(crate) fn end_checkout(&mut self, now: Now, id: CheckoutId) {
        let is_departing =
            self.book.get(id).is_some_and(|known| known.state == CheckoutState::Departing);
        if is_departing {
            // The ledger may have moved the units already. In that case, the new node ends the
            // checkout.
            return;
        }
        let Some(lines) = self.book.end(id, now.steady) else { return };
        for line in lines.iter() {
            self.take_back(now, line);
        }
    }

    /// Takes back the units of a line that no engine uses any longer. Units that moved here with a
    /// checkout, and units that other nodes need more, go back to the ledger.
    pub(crate) fn take_back(&mut self, now: Now, line: &ReceiptLine) {
        self.queue.serve_soon(now.steady);
        match self.tills.take_back(line) {
            TakenBack::Bound { allotment, units } => {
                self.post.push(Action::Return { allotment, units });
            }
            TakenBack::Free(pool) if self.headroom.is_overdrawn(pool) => {
                self.headroom.recall(pool, u64::MAX);
            }
            TakenBack::Free(pool) if self.rival_comes_first(now.steady, pool) => {
                self.headroom.give_to_rival(pool, line.units.get());
            }
            TakenBack::Free(_) | TakenBack::Gone => {}
        }
    }

    /// Ends checkouts whose lifetime is over, and forgets those that ended long ago.
    pub(crate) fn end_overdue_checkouts(&mut self, now: Now) {
        for id in self.book.due(now.steady) {
            let Some(known) = self.book.get(id) else { continue };
            // If the checkout has ended, `renewed` is when it ended. The checkout's request id is
            // remembered for as long as a running checkout is held.
            let held_until = self.catalog.held_until(known.renewed);
            match known.state {
                CheckoutState::Departing => self.book.check_at(id, now.steady + DEPARTING_CHECK_MS),
                _ if held_until > now.steady => self.book.check_at(id, held_until),
                CheckoutState::Ended => self.book.forget(id),
                CheckoutState::Running => {
                    self.counters.expired += 1;
                    self.end_checkout(now, id);
                    self.book.check_at(id, self.catalog.held_until(now.steady));
                }
            }
        }
    }

    /// Serves waiting requests as far as free units last. The cost grows with the number of
    /// different needs.
    pub(crate) fn serve_queue(&mut self, now: Now) {
        self.remove_abandoned_wishes();
        self.queue.begin_serving(now.steady);
        if self.queue.len() == 0 {
            return;
        }
        let right = self.granting_right(now);
        if !matches!(right, GrantingRight::Nothing(_)) {
            self.serve_in_order(now, right);
        }
        let is_over = self.lease.until().is_some_and(|until| until <= now.steady);
        if right != GrantingRight::Leased && is_over {
            // This node can't grant its units any longer, but other nodes may have free units.
            self.deny_new_waiters(now.steady, Reason::CutOff);
        }
    }

    /// Serves the queue by the rules in `queue/waiting.rs`. Requests that can't be served may
    /// reserve units.
    fn serve_in_order(&mut self, now: Now, right: GrantingRight) {
        let mut reserved = Reserved::new();
        let mut order = self.queue.firsts();
        while let Some(place) = order.pop_first() {
            let Some(waiter) = self.queue.get(place.id) else { continue };
            let (lines, build) = (waiter.lines.clone(), waiter.engine_build);
            if self.is_free_beyond(&reserved, &lines, build)
                && let Ok(lent) = self.allocate(now, &lines, build)
                && let Some(waiter) = self.queue.remove(place.id)
            {
                self.serve(now, waiter, lent);
                order.extend(self.queue.first_of(&lines, build));
            } else if right == GrantingRight::Leased {
                self.add_reserved_by(now.steady, place, &lines, &mut reserved);
            }
        }
    }

    /// Whether a new request can be served now without taking units reserved for waiting ones.
    pub(crate) fn leaves_reserved_units(&self, now: Now, item: &CheckoutItem) -> bool {
        let mut reserved = Reserved::new();
        let is_wanted =
            |demand: &Demand<'_>| item.lines.iter().any(|line| demand.units_of(&line.feature) > 0);
        for demand in self.queue.demands().filter(is_wanted) {
            self.add_reserved_by(now.steady, demand.first, demand.lines, &mut reserved);
            if self.queue.must_serve() {
                // Units just became free, perhaps enough for all requests with this need. So
                // reserve units for the requests behind the first one, too.
                let others = self.checkouts_for(&demand).saturating_sub(1);
                demand.lines.iter().for_each(|line| add_reserved(&mut reserved, line, others));
            }
        }
        self.is_free_beyond(&reserved, &item.lines, item.engine_build)
    }

    /// Adds the units that a waiting request reserves, if it reserves any now.
    fn add_reserved_by(
        &self,
        now: Moment,
        place: Place,
        lines: &[FeatureUnits],
        reserved: &mut Reserved,
    ) {
        if !self.queue.reserves(place, now) {
            return;
        }
        // All running calls with the same wish share one place in the queue.
        let times = if place.is_new { 1 } else { self.claims.count_with_wish(lines) as u64 };
        lines.iter().for_each(|line| add_reserved(reserved, line, times));
    }

    /// Whether enough units are free to leave the reserved ones untouched.
    fn is_free_beyond(
        &self,
        reserved: &Reserved,
        lines: &[FeatureUnits],
        build: Option<Date>,
    ) -> bool {
        lines.iter().all(|line| {
            reserved.get(&line.feature).is_none_or(|reserved| {
                let free = self.free_of(&self.pools_for(&line.feature, build));
                free >= reserved.saturating_add(line.units)
            })
        })
    }

    /// Gives these units to a request from the queue, or to the running calls that it stands for.
    fn serve(&mut self, now: Now, waiter: Waiter, lines: ReceiptLines) {
        match waiter.purpose {
            Purpose::New(origin) => {
                let answer = self.grant(now, origin, lines);
                self.book.add_receivers(origin.request, waiter.tickets.len().saturating_sub(1));
                for ticket in waiter.tickets {
                    self.answer(ticket, answer.clone());
                }
            }
            Purpose::Cover => {
                self.cover(now, &waiter.lines, lines);
                if self.claims.count_with_wish(&waiter.lines) > 0 {
                    // The next claim with this wish gets a new place, behind the wishes of other
                    // running calls.
                    self.queue.push(waiter);
                }
            }
        }
    }

    /// Units of each feature that waiting requests need.
    pub(crate) fn wanted(&self) -> BTreeMap<FeatureId, u64> {
        let mut wanted: BTreeMap<FeatureId, u64> = BTreeMap::new();
        for demand in self.queue.demands() {
            let times = self.checkouts_for(&demand);
            for line in demand.lines {
                let units = wanted.entry(line.feature.clone()).or_default();
                *units = units.saturating_add(line.units.saturating_mul(times));
            }
        }
        wanted
    }

    /// How many checkouts wait for these units: new ones, and running calls of other nodes.
    pub(crate) fn checkouts_for(&self, demand: &Demand<'_>) -> u64 {
        let is_new = demand.first.is_new;
        let running = if is_new { 0 } else { self.claims.count_with_wish(demand.lines) as u64 };
        demand.new + running
    }

    /// The pools that may serve a line, the preferred one first.
    pub(crate) fn pools_for(&self, feature: &FeatureId, engine_build: Option<Date>) -> Vec<PoolId> {
        self.catalog.directory.open_pools(feature, engine_build).collect()
    }

    /// Free units of these pools that may be granted.
    pub(crate) fn free_of(&self, pools: &[PoolId]) -> u64 {
        pools.iter().map(|pool| self.lendable(*pool)).sum()
    }

    /// Free units of the pool that may be granted, without those that are about to be returned.
    fn lendable(&self, pool: PoolId) -> u64 {
        self.free_unless_overdrawn(pool).saturating_sub(self.headroom.recalled(pool))
    }

    /// Free units of the pool, or 0 if it is overdrawn.
    fn free_unless_overdrawn(&self, pool: PoolId) -> u64 {
        if self.headroom.is_overdrawn(pool) { 0 } else { self.tills.free(pool) }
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
impl Desk {
    /// Replaces the lines that a running checkout should leave, as far as other units are free.
    /// Returns the previous lines if they have changed.
    pub(crate) fn mend(
        &mut self,
        now: Now,
        right: GrantingRight,
        id: CheckoutId,
    ) -> Option<ReceiptLines> {
        let known = self.book.get(id)?;
        // Most calls have nothing to leave, and every renewal checks this.
        if !known.lines.iter().any(|line| self.is_to_leave(right, line)) {
            return None;
        }
        let before = known.lines.clone();
        let (leaving, staying): (Vec<ReceiptLine>, Vec<ReceiptLine>) =
            known.lines.iter().partition(|line| self.is_to_leave(right, line));
        let mut lines = staying;
        let mut left = Vec::new();
        for line in leaving {
            match self.take_replacement(now, &line) {
                Some(replacement) if lines.len() + replacement.len() <= LINES_PER_RECEIPT_MAX => {
                    lines.extend(replacement.iter().copied());
                    left.push(line);
                }
                Some(replacement) => {
                    replacement.iter().for_each(|line| self.take_back(now, line));
                    lines.push(line);
                }
                None => lines.push(line),
            }
        }
        let lines = ReceiptLines::joined(lines).filter(|_| !left.is_empty())?;
        self.book.replace_lines(id, lines);
        let until = self.catalog.held_until(now.steady);
        left.into_iter().for_each(|line| self.book.note_exchanged(until, line));
        Some(before)
    }

    /// Lines of a checkout that this desk does not hold, or may not grant now.
    pub(crate) fn lacking(&self, right: GrantingRight, id: CheckoutId) -> Option<ReceiptLines> {
        let lines = self.book.get(id)?.lines.iter();
        let lacking: Vec<ReceiptLine> =
            lines.filter(|it| !self.may_lend_line(right, it)).copied().collect();
        ReceiptLines::new(lacking)
    }

    fn may_lend_line(&self, right: GrantingRight, line: &ReceiptLine) -> bool {
        let held = self.tills.autonomy_of(line.allotment);
        held.is_some_and(|autonomy_ms| self.may_lend(right, autonomy_ms))
    }

    /// Whether a checkout should leave this line, because the line's pool is closed here, or
    /// because an isolated node may no longer grant its units. Units that came with a checkout stay
    /// with it until they are merged. If a desk with a lease lacks a line, it does not replace the
    /// line but reclaims it.
    fn is_to_leave(&self, right: GrantingRight, line: &ReceiptLine) -> bool {
        let is_over = right != GrantingRight::Leased && !self.may_lend_line(right, line);
        let is_closed = || self.catalog.directory.open_feature_of(line.pool).is_none();
        is_over || (self.queue.len() == 0 && is_closed() && !self.tills.is_bound(line.allotment))
    }

    /// Takes as many free units of the same feature as the line has, from sets that serve every
    /// engine that the line's set serves.
    fn take_replacement(&mut self, now: Now, line: &ReceiptLine) -> Option<ReceiptLines> {
        let feature = self.catalog.pools().get(&line.pool)?.feature.clone();
        let newest_build = self.catalog.maintenance_until(line.pool)?;
        let units = line.units.get();
        self.allocate(now, &[FeatureUnits { feature, units }], Some(newest_build)).ok()
    }

    /// Takes back lines that calls exchanged for others and that no valid receipt names any longer.
    pub(crate) fn take_back_exchanged_lines(&mut self, now: Now) {
        while let Some(line) = self.book.take_exchanged(now.steady) {
            self.take_back(now, &line);
        }
    }
}
