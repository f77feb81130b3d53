//! Usage metering for billing. The grantor (the part of a node that grants license units to
//! engines) counts grants, time and overruns in memory, by pool: one feature of one license set. The
//! node collects the counts with [`Grantor::take_usage`] and writes them to its usage journal on
//! disk.
//!
//! *Work* is the number of recognitions, syntheses and call progress analysis (CPA) results. A
//! *receipt* is an engine's proof of a checkout. It has one *line* for each pool that the checkout
//! uses.
//!
//! | what | how it is counted |
//! |---|---|
//! | grant | once for each feature; not for a retry, or for a checkout from another node |
//! | time | since the last grant or renewal; at each renewal, check-in and move to another node |
//! | work | by the ledger, from numbered reports: see [`Grantor::attribute_usage`] |
//! | overrun (work without a valid checkout) | like work, and with each accepted renewal or check-in |
//! | denial | if it shows demand for a feature that the cluster has |
//!
//! If a checkout expires, the time since its last renewal is not counted, because its engine may
//! have continued at another node, which counts the time there.
//!
//! An engine that gets no response may retry its check-in with the same overrun. Only the first
//! check-in is counted: [`CheckinDeduplicator`] remembers it for longer than engines retry.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use leasehold_ledger::id::{CheckoutId, ClientId, FeatureId, PoolId, TenantId};
use leasehold_ledger::policy::CallTag;
use leasehold_ledger::time::{Moment, Now};
use leasehold_ledger::usage::{CounterValues, MeteredUsage, UsageCounter};
use leasehold_messages::{Denial, DenialKind};
use leasehold_types::entitlement::SetKind;
use leasehold_types::limits::OVERRUN_MS_PER_REPORT_MAX;

use crate::calls::check_in::CheckinLog;
use crate::calls::moves::CheckoutMove;
use crate::lease::catalog::CatalogCache;
use crate::lease::renewal::LeaseRenewer;
use crate::message::{AttributedUsage, EngineUsage, FeatureWork};
use crate::receipt::{Receipt, ReceiptLine};
use crate::tenants::reserved_parts::PoolList;
use crate::{EngineSlot, Grantor};

/// What the grantor keeps so that work is billed, and only once.
#[derive(Debug, Default)]
pub(crate) struct MeteringState {
    pub(crate) meter: UsageMeter,
    pub(crate) checkin_deduplicator: CheckinDeduplicator,
    /// The check-ins that the next process must know of.
    pub(crate) checkin_log: CheckinLog,
}

/// Usage that the journal has not collected yet. The maps stay small, because the journal collects
/// several times a second.
#[derive(Debug, Default)]
pub(crate) struct UsageMeter {
    by_pool: BTreeMap<(TenantId, PoolId), CounterValues>,
    /// Counts that are already assigned to a feature and a kind of set (production or backup).
    by_feature: MeteredUsage,
    /// For checkouts that have moved here: the milliseconds that their former node could not count.
    /// They count when the engine presents this node's receipt. Until then, it may have missed the
    /// answer, and another node would count the same time.
    pub(crate) time_before_move: BTreeMap<CheckoutId, u64>,
}

impl UsageMeter {
    fn count(&mut self, tenant: TenantId, pool: PoolId, counter: UsageCounter, amount: u64) {
        if amount > 0 {
            self.by_pool.entry((tenant, pool)).or_default().increment(counter, amount);
        }
    }

    /// Adds the counts of pools to the usage counts of their features. Call this before the catalog
    /// (the cluster-wide list of pools and license sets) changes, because the next catalog may have
    /// other pools and sets.
    pub(crate) fn assign_to_features(&mut self, catalog: &CatalogCache) {
        for ((tenant, pool), counts) in std::mem::take(&mut self.by_pool) {
            if let Some((feature, kind)) = catalog.billing_key(pool) {
                self.by_feature.add(tenant, feature, kind, &counts);
            }
            if let Some(pool) = catalog.named_pool(pool) {
                self.by_feature.by_set.add_work(pool, &counts);
            }
        }
    }
}

impl Grantor {
    /// Returns what was counted since the last call.
    pub fn take_usage(&mut self) -> MeteredUsage {
        self.metering.meter.assign_to_features(&self.catalog);
        std::mem::take(&mut self.metering.meter.by_feature)
    }

    /// Puts back counts from [`Grantor::take_usage`] that did not reach the journal.
    pub fn put_back_usage(&mut self, usage: &MeteredUsage) {
        self.metering.meter.by_feature.counted.add_all(&usage.counted);
        self.metering.meter.by_feature.by_tenant.add_all(&usage.by_tenant);
        self.metering.meter.by_feature.by_set.add_all(&usage.by_set);
    }

    /// Counts the time from `from` until `until`, in which an engine has used these units. If
    /// another node issued the `presented` receipt, the engine was at that node in the meantime,
    /// and that node counted the time.
    pub(crate) fn count_time(
        &mut self,
        presented: &Receipt,
        lines: &[ReceiptLine],
        from: Moment,
        until: Moment,
    ) {
        let before_move_ms =
            self.metering.meter.time_before_move.remove(&presented.checkout).unwrap_or(0);
        if !self.is_from_own_lineage(presented) {
            return;
        }
        let tenant = self.catalog.account_of(presented);
        let used_ms = until.since(from) + before_move_ms;
        for line in lines {
            let unit_ms = line.units.get().saturating_mul(used_ms);
            self.metering.meter.count(tenant, line.pool, UsageCounter::UnitMilliseconds, unit_ms);
        }
    }

    /// Counts the overrun that an engine reports, for each of these lines.
    pub(crate) fn count_overrun(
        &mut self,
        now: Moment,
        receipt: &Receipt,
        lines: &[ReceiptLine],
        usage: &EngineUsage,
    ) {
        let tenant = self.catalog.account_of(receipt);
        let overrun_ms = usage.overrun_ms.min(OVERRUN_MS_PER_REPORT_MAX);
        self.add_overrun_to_status(now, receipt, lines, overrun_ms);
        for line in lines {
            self.metering.meter.count(
                tenant,
                line.pool,
                UsageCounter::OverrunMilliseconds,
                overrun_ms,
            );
        }
    }

    /// Adds an overrun to the counters that alert operators, unless they have evicted the call themselves.
    fn add_overrun_to_status(
        &mut self,
        now: Moment,
        receipt: &Receipt,
        lines: &[ReceiptLine],
        overrun_ms: u64,
    ) {
        if overrun_ms == 0
            || self.observed.is_listed_as_evicted(receipt.checkout)
            || self.eviction_denial(now, EngineSlot::default(), receipt).is_some()
        {
            return;
        }
        self.observed.counters.overrun_ms =
            self.observed.counters.overrun_ms.saturating_add(overrun_ms);
        for line in lines {
            let total =
                self.observed.counters.pool_overrun_ms.entry(line.pool.whole()).or_default();
            *total = total.saturating_add(overrun_ms);
        }
    }

    /// Attributes an engine's numbered usage report to the features of its checkout. The grantor
    /// does not count the result. The caller passes it to the ledger, which uses the report's
    /// number to ignore duplicates.
    ///
    /// # Errors
    /// The receipt is invalid, or this node may lack the key that verifies it: see
    /// [`DenialKind::is_node_specific`].
    pub fn attribute_usage(
        &mut self,
        now: Now,
        client: ClientId,
        receipt_bytes: &[u8],
        work: &[FeatureWork],
        overrun_ms: u64,
    ) -> Result<AttributedUsage, DenialKind> {
        let (receipt, tenant) =
            open_reported_receipt(&self.catalog, &mut self.lease, now, client, receipt_bytes)?;
        let overrun_ms = overrun_ms.min(OVERRUN_MS_PER_REPORT_MAX);
        self.add_overrun_to_status(now.steady, &receipt, &receipt.lines, overrun_ms);
        // A key is `None` if the line's pool is not in the catalog.
        let billing_keys: Vec<Option<(&FeatureId, SetKind)>> =
            receipt.lines.iter().map(|line| self.catalog.billing_key(line.pool)).collect();
        let mut attributed =
            AttributedUsage { epoch: receipt.epoch, tenant, ..AttributedUsage::default() };
        for (feature, kind) in billing_keys.iter().flatten() {
            let overrun = CounterValues::single(UsageCounter::OverrunMilliseconds, overrun_ms);
            attributed.counted.add(feature, *kind, &overrun);
        }
        for work in work {
            let billing_key =
                billing_keys.iter().flatten().find(|(feature, _)| **feature == work.feature);
            let kind = match billing_key {
                Some((_, kind)) => *kind,
                // A license set of the checkout was replaced before this report arrived, so the
                // feature of one line is unknown. It may be the reported feature. The ledger counts
                // the work if the cluster ever had that feature.
                None if billing_keys.contains(&None) => SetKind::Production,
                None => {
                    attributed.unknown_features.push(work.feature.clone());
                    continue;
                }
            };
            let counts = CounterValues::single(UsageCounter::Recognitions, work.recognitions)
                .plus(&CounterValues::single(UsageCounter::Syntheses, work.syntheses))
                .plus(&CounterValues::single(UsageCounter::CpaResults, work.cpa_results));
            attributed.counted.add(&work.feature, kind, &counts);
            let mut pools =
                receipt.lines.iter().filter_map(|line| self.catalog.named_pool(line.pool));
            if let Some(pool) = pools.find(|pool| pool.feature == work.feature) {
                attributed.by_set.add_work(pool, &counts);
            }
        }
        Ok(attributed)
    }

    /// Counts a denial for the metrics, which count each attempt.
    pub(crate) fn count_denial(&mut self, denial: &Denial) {
        *self.observed.counters.denied.entry(denial.reason).or_default() += 1;
        let counters =
            wanted_feature(denial).and_then(|it| self.observed.counters.features.get_mut(it));
        if let Some(counters) = counters {
            counters.denied += 1;
        }
    }

    /// Counts a denied checkout in the usage. That is kept separately for production and backup sets, but a request
    /// names only a feature. So all denials are attributed to production sets.
    pub(crate) fn meter_denial(&mut self, denial: &Denial) {
        let known =
            wanted_feature(denial).filter(|it| self.observed.counters.features.contains_key(*it));
        let Some(feature) = known else { return };
        let counter = if denial.is_by_failure() {
            // Such a denial shows no need for more licenses.
            Some(UsageCounter::DeniedByFailure)
        } else {
            denial.reason.usage_counter()
        };
        if let Some(counter) = counter {
            self.metering.meter.by_feature.add(
                denial.tenant,
                feature,
                SetKind::Production,
                &CounterValues::single(counter, 1),
            );
        }
    }
}

/// The feature for which the denial shows a demand.
fn wanted_feature(denial: &Denial) -> Option<&FeatureId> {
    denial.feature.as_ref().filter(|_| denial.rule.is_none_or(|rule| rule.shows_demand()))
}

/// The capacity of the deduplicator: 3,000 check-ins a second for a minute, at about 50 bytes each.
/// Above this limit, a check-in is counted only if it ends a checkout here.
const MAX_REMEMBERED_CHECKINS: usize = 200_000;
/// Engines retry a check-in for this long: the default lifetime of a checkout, even if checkouts of
/// this cluster have another lifetime.
const CHECKIN_RETRY_WINDOW_MS: u64 = 30_000;

impl Grantor {
    /// Counts the usage that a check-in reports, unless the check-in is a duplicate.
    /// `ends_checkout`: the check-in ends a checkout that runs here.
    pub(crate) fn count_checkin(
        &mut self,
        now: Now,
        receipt: &Receipt,
        usage: &EngineUsage,
        ends_checkout: bool,
    ) {
        if *usage == EngineUsage::default() {
            return;
        }
        let retry_window_ms = self.catalog.timings().checkout_ttl_ms.max(CHECKIN_RETRY_WINDOW_MS);
        // Remember the check-in for twice as long as engines retry it.
        let forget_at = now.steady + retry_window_ms.saturating_mul(2);
        if !self.metering.checkin_deduplicator.record_if_first(
            now.steady,
            forget_at,
            receipt.checkout,
            ends_checkout,
        ) {
            return;
        }
        self.count_overrun(now.steady, receipt, &receipt.lines, usage);
    }
}

/// Checkouts whose check-in was counted recently, whether or not they ran here.
#[derive(Debug, Default)]
pub(crate) struct CheckinDeduplicator {
    checkouts: BTreeSet<CheckoutId>,
    /// When to forget each checkout, in the order of their check-ins.
    expiry_queue: VecDeque<(Moment, CheckoutId)>,
    /// Until this moment, `checkouts` is incomplete: a check-in was counted while the set was full,
    /// and its duplicate may still arrive.
    incomplete_until: Moment,
}

impl CheckinDeduplicator {
    /// Returns whether to count a check-in. If so, later check-ins of the same checkout are ignored
    /// until `forget_at`.
    fn record_if_first(
        &mut self,
        now: Moment,
        forget_at: Moment,
        id: CheckoutId,
        ends_checkout: bool,
    ) -> bool {
        // Remove at most two old entries for each new one, so that the queue shrinks and no
        // check-in takes long.
        for _ in 0..2 {
            if let Some((_, expired)) = self.expiry_queue.pop_front_if(|(at, _)| *at <= now) {
                self.checkouts.remove(&expired);
            }
        }
        if self.checkouts.contains(&id) || (!ends_checkout && now < self.incomplete_until) {
            return false;
        }
        if self.checkouts.len() < MAX_REMEMBERED_CHECKINS {
            self.checkouts.insert(id);
            self.expiry_queue.push_back((forget_at, id));
            return true;
        }
        // The set is full, so this check-in can't be remembered. If it ends a checkout here, it is
        // certainly the first one, and is counted. A duplicate of it would not be found in the set,
        // but would end no checkout. So until `forget_at`, only check-ins that end a checkout are
        // counted.
        if ends_checkout {
            self.incomplete_until = self.incomplete_until.max(forget_at);
        }
        ends_checkout
    }
}

impl CatalogCache {
    fn account_of(&self, receipt: &Receipt) -> TenantId {
        CallTag { tenant: self.tenant_of(receipt.client, receipt.tag), ..receipt.tag }.account()
    }
}

/// One pool for each feature in these lines. A grant counts once for each feature, even if
/// several pools serve it.
fn first_pool_per_feature(catalog: &CatalogCache, lines: &[ReceiptLine]) -> PoolList {
    let feature_of = |line: &ReceiptLine| Some(&catalog.spec(line.pool)?.feature);
    let is_first_of_feature = |index: usize| {
        !lines[..index].iter().any(|earlier| feature_of(earlier) == feature_of(&lines[index]))
    };
    (0..lines.len())
        .filter(|index| *index == 0 || is_first_of_feature(*index))
        .map(|index| lines[index].pool)
        .collect()
}

/// Verifies the receipt of a report, and finds the tenant whose work it is. The engine's certificate
/// may have been renewed under a new name, or the key retired. Such a receipt could also be stolen,
/// or forged by a removed node, so it charges only a tenant for which `client` may act.
fn open_reported_receipt(
    catalog: &CatalogCache,
    lease: &mut LeaseRenewer,
    now: Now,
    client: ClientId,
    bytes: &[u8],
) -> Result<(Receipt, TenantId), DenialKind> {
    let opened = lease.open_receipt(catalog, now, client, bytes);
    let is_proven = opened.is_ok();
    let receipt = opened.or_else(|reason| {
        let keyrings = [&catalog.receipt_keys, &catalog.retired_keys];
        keyrings.iter().find_map(|keys| keys.open(bytes).ok()).ok_or(reason)
    })?;
    let policy = catalog.policy();
    let tenant = catalog.tenant_of(receipt.client, receipt.tag);
    let may_charge = is_proven || policy.may_act_for(client, tenant);
    let account =
        if may_charge { catalog.account_of(&receipt) } else { policy.default_tenant(client) };
    Ok((receipt, account))
}

impl MeteringState {
    pub(crate) fn count_grant(
        &mut self,
        catalog: &CatalogCache,
        tenant: TenantId,
        lines: &[ReceiptLine],
    ) {
        for pool in first_pool_per_feature(catalog, lines) {
            self.meter.count(tenant, pool, UsageCounter::Checkouts, 1);
        }
    }

    /// Removes the count of a grant that no client received, unless the journal has already taken
    /// that count.
    pub(crate) fn uncount_grant(
        &mut self,
        catalog: &CatalogCache,
        tenant: TenantId,
        lines: &[ReceiptLine],
    ) {
        for pool in first_pool_per_feature(catalog, lines) {
            if let Some(counts) = self.meter.by_pool.get_mut(&(tenant, pool)) {
                counts.decrement(UsageCounter::Checkouts, 1);
            }
        }
    }

    /// Notes the time between a call's last renewal at a node that has failed or stopped, and its move.
    pub(crate) fn note_time_before_move(&mut self, now: Moment, moved: &CheckoutMove) {
        if moved.uncounted_ms > 0 {
            let waited_ms = if moved.has_call_ended { 0 } else { now.since(moved.started_at) };
            self.meter
                .time_before_move
                .insert(moved.receipt.checkout, moved.uncounted_ms + waited_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use leasehold_ledger::id::Epoch;

    #[test]
    fn with_a_full_list_only_check_ins_that_end_a_checkout_count() {
        let mut deduplicator = CheckinDeduplicator::default();
        let now = Moment(1_000);
        let forget_at = Moment(61_000);
        let id = |counter| CheckoutId::new(Epoch(1), counter);
        let capacity = MAX_REMEMBERED_CHECKINS as u64;
        assert!((0..capacity).all(|counter| deduplicator.record_if_first(
            now,
            forget_at,
            id(counter),
            counter % 2 == 0
        )));
        assert!(
            !deduplicator.record_if_first(now, forget_at, id(capacity), false),
            "perhaps a repeat"
        );
        assert!(
            deduplicator.record_if_first(now, forget_at, id(capacity + 1), true),
            "surely the first"
        );
        assert!(!deduplicator.record_if_first(now, forget_at, id(capacity + 1), false), "a repeat");
        assert_eq!(
            (deduplicator.checkouts.len(), deduplicator.expiry_queue.len()),
            (MAX_REMEMBERED_CHECKINS, MAX_REMEMBERED_CHECKINS)
        );

        let before = Moment(60_999);
        assert!(
            !deduplicator.record_if_first(before, Moment(120_999), id(0), true),
            "still in the list"
        );
        assert!(
            deduplicator.record_if_first(forget_at, Moment(121_000), id(0), false),
            "forgotten"
        );
    }

    /// The check-in is counted while the list is full. Room becomes free before the repeat arrives.
    #[test]
    fn a_check_in_counted_with_a_full_list_is_not_counted_again_when_there_is_room() {
        let mut deduplicator = CheckinDeduplicator::default();
        let id = |counter| CheckoutId::new(Epoch(1), counter);
        let capacity = MAX_REMEMBERED_CHECKINS as u64;
        assert!((0..capacity).all(|counter| deduplicator.record_if_first(
            Moment(0),
            Moment(60_000),
            id(counter),
            true
        )));
        assert!(deduplicator.record_if_first(Moment(59_000), Moment(119_000), id(capacity), true));
        assert!(!deduplicator.record_if_first(
            Moment(60_000),
            Moment(120_000),
            id(capacity),
            false
        ));
        assert!(deduplicator.checkouts.len() < MAX_REMEMBERED_CHECKINS);
        assert!(deduplicator.record_if_first(
            Moment(119_000),
            Moment(179_000),
            id(capacity + 1),
            false
        ));
    }
}
