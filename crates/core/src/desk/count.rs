//! Counts usage (grants, time and work) by pool, until the journal takes the counts.
//!
//! | what | how it is counted |
//! |---|---|
//! | grant | once for each feature; repeated answers and checkouts from other nodes don't count |
//! | time | at each renewal, check-in and hand-over: the time since the last grant or renewal |
//! | work, overrun | as engines report it, with each accepted report |
//! | denial | if it shows demand for a feature that the cluster has |
//!
//! If a checkout expires, the time since its last renewal is not counted, because its engine may
//! have continued at another node, which counts the time there.
//!
//! An engine that gets no answer may repeat its check-in with the whole report. Only the first
//! check-in counts. To recognize repeats, the node remembers a check-in for longer than engines
//! repeat it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::desk::Desk;
use crate::desk::lease::catalog::KnownCatalog;
use crate::desk::message::{AssignedWork, Denial, FeatureUnits, Reason, Usage};
use crate::entitlement::SetKind;
use crate::id::{CheckoutId, ClientId, FeatureId, PoolId};
use crate::ledger::Catalog;
use crate::limits::OVERRUN_MS_PER_REPORT_MAX;
use crate::receipt::{Receipt, ReceiptLine};
use crate::time::{Moment, Now};
use crate::usage::{Counter, Counts, Tally};

/// Counts by pool. There are only a few at a time, because the journal takes them several times a
/// second.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    pools: BTreeMap<PoolId, Counts>,
    /// Counts that are already assigned to a feature and a kind of set (production or backup).
    tally: Tally,
}

impl Meter {
    fn count(&mut self, pool: PoolId, counter: Counter, more: u64) {
        if more > 0 {
            self.pools.entry(pool).or_default().count(counter, more);
        }
    }

    /// Adds the counts of pools to the tally of their features. Call this before the catalog
    /// changes, because the next catalog may have other pools and sets.
    pub(crate) fn assign_to_features(&mut self, catalog: &KnownCatalog) {
        for (pool, counts) in std::mem::take(&mut self.pools) {
            if let Some((feature, kind)) = catalog.billed(pool) {
                self.tally.add(feature, kind, &counts);
            }
        }
    }
}

impl Desk {
    /// Returns what was counted since the last call.
    pub fn take_usage(&mut self) -> Tally {
        self.meter.assign_to_features(&self.catalog);
        std::mem::take(&mut self.meter.tally)
    }

    /// Adds counts again that were lost on their way to the journal.
    pub fn put_back_usage(&mut self, taken: &Tally) {
        self.meter.tally.add_all(taken);
    }

    /// Creates counters for the features of a catalog. Counters last as long as the process. Their
    /// number stays small, because requests of engines create none.
    pub(crate) fn count_features_of(&mut self, catalog: &Catalog) {
        for pool in catalog.pools.values() {
            self.counters.features.entry(pool.feature.clone()).or_default();
            self.denials.count_for(&pool.feature);
        }
    }

    pub(crate) fn count_asked(&mut self, lines: &[FeatureUnits]) {
        for line in lines {
            if let Some(counters) = self.counters.features.get_mut(&line.feature) {
                counters.asked += 1;
            }
        }
    }

    pub(crate) fn count_grant(&mut self, lines: &[ReceiptLine]) {
        for pool in self.first_pools(lines) {
            self.meter.count(pool, Counter::Checkouts, 1);
        }
    }

    /// Removes the count of a grant that no client received, unless the journal has already taken
    /// that count.
    pub(crate) fn uncount_grant(&mut self, lines: &[ReceiptLine]) {
        for pool in self.first_pools(lines) {
            if let Some(counts) = self.meter.pools.get_mut(&pool) {
                counts.uncount(Counter::Checkouts, 1);
            }
        }
    }

    /// One pool for each feature in these lines. A grant counts once for each feature, even if
    /// several pools serve it.
    fn first_pools(&self, lines: &[ReceiptLine]) -> Vec<PoolId> {
        let feature = |line: &ReceiptLine| Some(&self.catalog.pools().get(&line.pool)?.feature);
        let is_first = |at: usize| !lines[..at].iter().any(|it| feature(it) == feature(&lines[at]));
        (0..lines.len()).filter(|at| *at == 0 || is_first(*at)).map(|at| lines[at].pool).collect()
    }

    /// Counts the time from `from` until `until`, in which an engine has used these units. If
    /// another node made the receipt, the engine was at that node in the meantime, and that node
    /// counted the time.
    pub(crate) fn count_time(
        &mut self,
        shown: &Receipt,
        lines: &[ReceiptLine],
        from: Moment,
        until: Moment,
    ) {
        if !self.is_of_this_epoch(shown) {
            return;
        }
        for line in lines {
            let unit_ms = line.units.get().saturating_mul(until.since(from));
            self.meter.count(line.pool, Counter::UnitMilliseconds, unit_ms);
        }
    }

    /// Counts the work that an engine reports for features of these lines.
    pub(crate) fn count_work(&mut self, lines: &[ReceiptLine], usage: &Usage) {
        for done in &usage.work {
            let serves = |line: &&ReceiptLine| {
                self.catalog.pools().get(&line.pool).is_some_and(|it| it.feature == done.feature)
            };
            let Some(pool) = lines.iter().find(serves).map(|line| line.pool) else { continue };
            self.meter.count(pool, Counter::Recognitions, done.recognitions);
            self.meter.count(pool, Counter::Syntheses, done.syntheses);
            self.meter.count(pool, Counter::CpaResults, done.cpa_results);
        }
        self.count_overrun(lines, usage.overrun_ms);
    }

    fn count_overrun(&mut self, lines: &[ReceiptLine], overrun_ms: u64) {
        let overrun_ms = overrun_ms.min(OVERRUN_MS_PER_REPORT_MAX);
        self.show_overrun(lines, overrun_ms);
        for line in lines {
            self.meter.count(line.pool, Counter::OverrunMilliseconds, overrun_ms);
        }
    }

    /// Adds an overrun to the counters that operators see. They are not billed.
    fn show_overrun(&mut self, lines: &[ReceiptLine], overrun_ms: u64) {
        if overrun_ms == 0 {
            return;
        }
        self.counters.overrun_ms = self.counters.overrun_ms.saturating_add(overrun_ms);
        for line in lines {
            let total = self.counters.pool_overrun_ms.entry(line.pool).or_default();
            *total = total.saturating_add(overrun_ms);
        }
    }

    /// Finds out what an engine's numbered report counts for. The desk does not count it: the caller
    /// passes it to the ledger, which counts each number once.
    ///
    /// # Errors
    /// The receipt is invalid, or this node may lack its key: see [`Reason::concerns_one_node`].
    pub fn assign_work(
        &mut self,
        now: Now,
        by: ClientId,
        shown: &[u8],
        usage: &Usage,
    ) -> Result<AssignedWork, Reason> {
        let receipt = self.open_receipt(now, by, shown)?;
        let overrun_ms = usage.overrun_ms.min(OVERRUN_MS_PER_REPORT_MAX);
        self.show_overrun(&receipt.lines, overrun_ms);
        let billed = receipt.lines.iter().map(|line| self.catalog.billed(line.pool));
        let billed: Vec<Option<(&FeatureId, SetKind)>> = billed.collect();
        let mut assigned = AssignedWork::default();
        for (feature, kind) in billed.iter().flatten() {
            let overrun = Counts::of(Counter::OverrunMilliseconds, overrun_ms);
            assigned.counted.add(feature, *kind, &overrun);
        }
        for done in &usage.work {
            let line = billed.iter().flatten().find(|(feature, _)| **feature == done.feature);
            let kind = match line {
                Some((_, kind)) => *kind,
                // The report comes late, and a set of the checkout was replaced meanwhile. The ledger
                // counts the work if the cluster ever had the feature.
                None if billed.contains(&None) => SetKind::Production,
                None => {
                    assigned.unknown.push(done.feature.clone());
                    continue;
                }
            };
            let counts = Counts::of(Counter::Recognitions, done.recognitions)
                .and(&Counts::of(Counter::Syntheses, done.syntheses))
                .and(&Counts::of(Counter::CpaResults, done.cpa_results));
            assigned.counted.add(&done.feature, kind, &counts);
        }
        Ok(assigned)
    }

    /// Counts a denial. It counts for production sets, because engines ask for a feature and not
    /// for a kind of set.
    pub(crate) fn count_denial(&mut self, denial: &Denial) {
        *self.counters.denied.entry(denial.reason).or_default() += 1;
        let Some(feature) = &denial.feature else { return };
        let Some(counters) = self.counters.features.get_mut(feature) else { return };
        counters.denied += 1;
        if let Some(counter) = denial.reason.counter() {
            self.meter.tally.add(feature, SetKind::Production, &Counts::of(counter, 1));
        }
    }
}

/// The most check-ins that are remembered: 3,000 a second for a minute, at about 50 bytes each.
/// Above this limit, a check-in counts only if it ends a checkout here.
const COUNTED_MAX: usize = 200_000;
/// Engines repeat a check-in for this long: the default lifetime of a checkout, even if checkouts
/// of this cluster have another lifetime.
const REPEATED_FOR_MS: u64 = 30_000;

impl Desk {
    /// Counts the usage of a check-in, unless the check-in is a repeat. `ends_it`: the check-in
    /// ends a checkout that runs here.
    pub(crate) fn count_checkin(
        &mut self,
        now: Now,
        receipt: &Receipt,
        usage: &Usage,
        ends_it: bool,
    ) {
        if *usage == Usage::default() {
            return;
        }
        let repeated_for_ms = self.catalog.timings().checkout_ttl_ms.max(REPEATED_FOR_MS);
        // Remember the check-in for twice as long as engines repeat it.
        let forget_at = now.steady + repeated_for_ms.saturating_mul(2);
        if !self.counted_checkins.is_first(now.steady, forget_at, receipt.checkout, ends_it) {
            return;
        }
        self.count_work(&receipt.lines, usage);
    }
}

/// Checkouts whose check-in was counted recently, whether or not they ran here.
#[derive(Debug, Default)]
pub(crate) struct CountedCheckins {
    checkouts: BTreeSet<CheckoutId>,
    /// When to forget each checkout, in the order of their check-ins.
    queue: VecDeque<(Moment, CheckoutId)>,
    /// Until this moment, a check-in may be the repeat of one that was counted while there was no
    /// room to remember it.
    unsure_until: Moment,
}

impl CountedCheckins {
    /// Whether to count a check-in. If it counts, no other check-in of the same checkout counts
    /// until `forget_at`.
    fn is_first(&mut self, now: Moment, forget_at: Moment, id: CheckoutId, ends_it: bool) -> bool {
        // Remove at most two old entries for each new one, so that the queue shrinks and no
        // check-in takes long.
        for _ in 0..2 {
            if let Some((_, due)) = self.queue.pop_front_if(|(at, _)| *at <= now) {
                self.checkouts.remove(&due);
            }
        }
        if self.checkouts.contains(&id) || (!ends_it && now < self.unsure_until) {
            return false;
        }
        if self.checkouts.len() < COUNTED_MAX {
            self.checkouts.insert(id);
            self.queue.push_back((forget_at, id));
            return true;
        }
        // There is no room to remember this check-in. If it ends a checkout here, it is certainly
        // the first one, and counts. Its repeat would end nothing, so until `forget_at` no check-in
        // counts that ends nothing.
        if ends_it {
            self.unsure_until = self.unsure_until.max(forget_at);
        }
        ends_it
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::Epoch;

    #[test]
    fn with_a_full_list_only_check_ins_that_end_a_checkout_count() {
        let mut counted = CountedCheckins::default();
        let (now, forget_at) = (Moment(1_000), Moment(61_000));
        let id = |counter| CheckoutId::of(Epoch(1), counter);
        let most = COUNTED_MAX as u64;
        assert!((0..most).all(|it| counted.is_first(now, forget_at, id(it), it % 2 == 0)));
        assert!(!counted.is_first(now, forget_at, id(most), false), "perhaps a repeat");
        assert!(counted.is_first(now, forget_at, id(most + 1), true), "surely the first");
        assert!(!counted.is_first(now, forget_at, id(most + 1), false), "a repeat");
        assert_eq!((counted.checkouts.len(), counted.queue.len()), (COUNTED_MAX, COUNTED_MAX));

        let before = Moment(60_999);
        assert!(!counted.is_first(before, Moment(120_999), id(0), true), "still in the list");
        assert!(counted.is_first(forget_at, Moment(121_000), id(0), false), "forgotten");
    }

    /// The check-in is counted while the list is full. Room becomes free before the repeat arrives.
    #[test]
    fn a_check_in_counted_with_a_full_list_is_not_counted_again_when_there_is_room() {
        let mut counted = CountedCheckins::default();
        let id = |counter| CheckoutId::of(Epoch(1), counter);
        let most = COUNTED_MAX as u64;
        assert!((0..most).all(|it| counted.is_first(Moment(0), Moment(60_000), id(it), true)));
        assert!(counted.is_first(Moment(59_000), Moment(119_000), id(most), true));
        assert!(!counted.is_first(Moment(60_000), Moment(120_000), id(most), false));
        assert!(counted.checkouts.len() < COUNTED_MAX);
        assert!(counted.is_first(Moment(119_000), Moment(179_000), id(most + 1), false));
    }
}
