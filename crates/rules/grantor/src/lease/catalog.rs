//! The grantor's cached copy of the catalog: the cluster-wide configuration from the replicated
//! ledger, with pools (one feature of one license set), timings and receipt keys. (A *receipt* is
//! an engine's authenticated proof of a checkout.) The grantor, which grants license units to
//! engines, reads it for every request.
//!
//! Operators can shorten the timings at run time, but leases and checkouts that began earlier still
//! rely on the old values. So the cache also has the *promised* timings, the longest that may still
//! be in force. The grantor uses the promised timings whenever it waits for a checkout to expire.

use std::collections::BTreeMap;

use leasehold_ledger::id::{ClusterId, FeatureId, PoolId, SetName, SiteName, TenantId};
use leasehold_ledger::policy::{ActivePolicy, EvictionFilter, ReservedPart};
use leasehold_ledger::time::{Moment, Timings};
use leasehold_ledger::{Catalog, ContractPhase, PoolSpec, SetRecord, SetState};
use leasehold_messages::FeatureUnits;
use leasehold_types::entitlement::{Date, SetKind};
use leasehold_types::exchange::NamedPool;

use crate::LocalDecisions;
use crate::message::CheckoutLifetime;
use crate::receipt::{ReceiptKeyring, ReceiptLine};
use crate::units::pool_directory::PoolDirectory;

#[derive(Debug, Default)]
pub(crate) struct CatalogCache {
    catalog: Catalog,
    /// Which pools serve this node's site, derived from the catalog.
    pub(crate) directory: PoolDirectory,
    local_decisions: LocalDecisions,
    pub(crate) receipt_keys: ReceiptKeyring,
    pub(crate) retired_keys: ReceiptKeyring,
    /// The longest timings that nodes or engines may still rely on. `None`: the current timings are
    /// the longest.
    promised_timings: Option<Timings>,
    /// The version of the catalog that `promised_timings` comes from.
    promised_version: u64,
}

impl CatalogCache {
    /// Replaces the catalog by a newer one.
    pub(crate) fn replace(&mut self, now: Moment, catalog: Catalog, site: &SiteName) {
        debug_assert!(catalog.version > self.catalog.version, "a catalog never goes back");
        self.receipt_keys.update(catalog.cluster, &catalog.receipt_keys, now);
        self.retired_keys.update(catalog.cluster, &catalog.retired_keys, now);

        self.apply_promised(catalog.version, catalog.wait_timings);
        self.catalog = catalog;
        self.rebuild_directory(site);
    }

    /// Returns whether anything has changed.
    pub(crate) fn decide_locally(&mut self, decisions: LocalDecisions, site: &SiteName) -> bool {
        let has_changed = decisions != self.local_decisions;
        if has_changed {
            self.local_decisions = decisions;
            self.rebuild_directory(site);
        }
        has_changed
    }

    pub(crate) fn local_decisions(&self) -> &LocalDecisions {
        &self.local_decisions
    }

    fn rebuild_directory(&mut self, site: &SiteName) {
        self.directory = if self.local_decisions == LocalDecisions::default() {
            PoolDirectory::new(&self.catalog, site)
        } else {
            PoolDirectory::new(&self.local_decisions.applied_to(self.catalog.clone()), site)
        };
    }

    pub(crate) fn has_unlimited_sets(&self) -> bool {
        !self.catalog.unlimited_sets.is_empty()
    }

    /// Whether such a set is active or draining.
    pub(crate) fn is_resident_backup_in_use(&self) -> bool {
        let mut sets =
            self.catalog.unlimited_sets.keys().filter_map(|name| self.catalog.sets.get(name));
        !self.local_decisions.activated.is_empty()
            || sets.any(|set| set.is_resident_backup() && set.state != SetState::Standby)
    }

    pub(crate) fn has_active_backup_set(&self) -> bool {
        let mut sets = self.catalog.sets.iter();
        sets.any(|(_, set)| set.kind == SetKind::Backup && set.state == SetState::Active)
    }

    /// The pool's set and the silence that activates it, if a node may do so today.
    pub(crate) fn local_activation_delay(&self, pool: PoolId) -> Option<(&SetName, u64)> {
        let (name, set) = self.catalog.unlimited_sets.get_key_value(&self.spec(pool)?.set)?;
        let is_running = match self.set_of(pool)?.contract {
            ContractPhase::NotStarted => {
                self.local_decisions.today.is_some_and(|today| today.date >= set.starts)
            }
            ContractPhase::Running => true,
            ContractPhase::Ended => false,
        };
        is_running.then_some((name, set.activation_silence_ms(self.timings())?))
    }

    pub(crate) fn set_of(&self, pool: PoolId) -> Option<&SetRecord> {
        self.catalog.sets.get(&self.spec(pool)?.set)
    }

    /// Whether all these lines are of sets with an unlimited autonomy.
    pub(crate) fn are_unlimited(&self, lines: &[ReceiptLine]) -> bool {
        lines.iter().all(|line| self.set_of(line.pool).is_some_and(SetRecord::is_unlimited))
    }

    /// The catalog's version. 0: no catalog is known yet.
    pub(crate) fn version(&self) -> u64 {
        self.catalog.version
    }

    /// `None`: no catalog is known yet.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        (self.version() > 0).then_some(self.catalog.cluster)
    }

    /// Whether a newer catalog is known to exist. The leader's responses state the current catalog
    /// version, and `apply_promised` stores it in `promised_version`.
    pub(crate) fn is_outdated(&self) -> bool {
        self.promised_version > self.catalog.version
    }

    pub(crate) fn timings(&self) -> &Timings {
        &self.catalog.timings
    }

    /// The longest value of each timing that any engine or node may rely on.
    pub(crate) fn promised(&self) -> Timings {
        let timings = *self.timings();
        self.promised_timings.map_or(timings, |promised| promised.fieldwise_max(timings))
    }

    /// Adopts the promised timings of a catalog, unless they are from an older catalog than the
    /// stored ones. A response of the leader may contain them before the catalog itself arrives
    /// here.
    pub(crate) fn apply_promised(&mut self, catalog_version: u64, promised: Option<Timings>) {
        if catalog_version >= self.promised_version {
            self.promised_version = catalog_version;
            self.promised_timings = promised;
        }
    }

    /// The sequence number of the newest change of the timings that this grantor knows.
    pub(crate) fn timings_change(&self) -> u64 {
        self.catalog.timings_change
    }

    /// The license pool with this id, or the one that it is a part of.
    pub(crate) fn spec(&self, pool: PoolId) -> Option<&PoolSpec> {
        self.catalog.pools.get(&pool.whole())
    }

    pub(crate) fn policy(&self) -> &ActivePolicy {
        &self.catalog.policy
    }

    pub(crate) fn reserved_parts(&self) -> &BTreeMap<PoolId, ReservedPart> {
        &self.catalog.reserved_parts
    }

    pub(crate) fn max_duration_s(&self, tenant: TenantId) -> Option<u32> {
        match self.policy().rules(tenant) {
            Some(rules) => rules.max_duration_s,
            None => self.catalog.former_max_durations_s.get(&tenant).copied(),
        }
    }

    pub(crate) fn evictions(&self) -> &[EvictionFilter] {
        &self.catalog.evictions
    }

    /// The end of maintenance of the pool's license set. Engines built later may not use the set.
    pub(crate) fn maintenance_until(&self, pool: PoolId) -> Option<Date> {
        Some(self.set_of(pool)?.maintenance_until)
    }

    /// Whether the home site of the pool's license set may grant it during a partition.
    pub(crate) fn has_autonomy(&self, pool: PoolId) -> bool {
        self.set_of(pool).is_some_and(|set| set.autonomy_ms > 0)
    }

    /// The key under which a pool's usage is billed: its feature, and production or backup.
    pub(crate) fn billing_key(&self, pool: PoolId) -> Option<(&FeatureId, SetKind)> {
        let spec = self.spec(pool)?;
        Some((&spec.feature, self.catalog.sets.get(&spec.set)?.kind.in_totals()))
    }

    pub(crate) fn named_pool(&self, pool: PoolId) -> Option<NamedPool> {
        self.catalog.sets.name_pool(self.spec(pool)?)
    }

    pub(crate) fn is_burst(&self, pool: PoolId) -> bool {
        self.directory.has_burst_sets() && self.set_of(pool).is_some_and(SetRecord::is_burst)
    }

    /// The lifetime of a checkout that is granted or renewed at `starts_at`.
    pub(crate) fn lifetime_from(&self, starts_at: Moment) -> CheckoutLifetime {
        let Timings { checkout_ttl_ms, clock_drift_ppm, .. } = *self.timings();
        CheckoutLifetime { starts_at, ttl_ms: checkout_ttl_ms, clock_drift_ppm }
    }

    /// The TTL in the type that a checkout stores. Every valid TTL fits.
    pub(crate) fn ttl_ms(&self) -> u32 {
        u32::try_from(self.timings().checkout_ttl_ms).unwrap_or(u32::MAX)
    }

    /// Until when the units of a checkout stay reserved for its engine after a renewal: for
    /// TTL(1+ρ) + 1 ms, where ρ is the maximum clock drift. With the defaults (30 s, 1 %) that is
    /// 30,301 ms.
    ///
    /// The engine's clock may be slow while this one is fast, and a clock of whole milliseconds can
    /// lag by up to 1 ms. The longest promised TTL is used, because an earlier renewal or another
    /// node may have promised more than the current TTL.
    pub(crate) fn held_until(&self, renewed_at: Moment) -> Moment {
        let promised = self.promised();
        renewed_at + promised.extend_for_drift(promised.checkout_ttl_ms) + 1
    }

    /// When every receipt issued before `now` has expired, unless its checkout was renewed since.
    pub(crate) fn old_receipts_expired_at(&self, now: Moment) -> Moment {
        self.held_until(now) + self.timings().margin_ms
    }

    /// Whether a receipt of this age may be in the second half of its lifetime. 0: the age is unknown.
    pub(crate) fn is_overdue(&self, age_ms: u64) -> bool {
        !(1..self.timings().checkout_ttl_ms / 2).contains(&age_ms)
    }

    /// Whether `lines` have fewer units of some feature than the `presented` lines of the same call.
    pub(crate) fn would_shrink(&self, presented: &[ReceiptLine], lines: &[ReceiptLine]) -> bool {
        presented != lines
            && presented.iter().any(|line| {
                let feature = self.feature_of(line);
                self.count_units(lines, feature) < self.count_units(presented, feature)
            })
    }

    /// `None`: the line's pool was deleted, or is newer than this node's catalog.
    pub(crate) fn feature_of(&self, line: &ReceiptLine) -> Option<&FeatureId> {
        self.spec(line.pool).map(|spec| &spec.feature)
    }

    /// The units of a feature, or of all features if it is unknown.
    fn count_units(&self, lines: &[ReceiptLine], feature: Option<&FeatureId>) -> u64 {
        let counted =
            lines.iter().filter(|line| feature.is_none() || self.feature_of(line) == feature);
        counted.map(|line| line.units.get()).sum()
    }

    /// The units of each feature in `lines`. `None`: this node does not know one of the pools.
    pub(crate) fn feature_units(&self, lines: &[ReceiptLine]) -> Option<Vec<FeatureUnits>> {
        let mut units: BTreeMap<FeatureId, u64> = BTreeMap::new();
        for line in lines {
            // Look up the line's feature among the license sets of all sites, because the line's
            // set may be only for another site. That is no reason for a denial: the checkout may
            // continue at that site, or here once the ledger has moved its units.
            let spec = self.spec(line.pool)?;
            *units.entry(spec.feature.clone()).or_default() += line.units.get();
        }
        Some(units.into_iter().map(|(feature, units)| FeatureUnits { feature, units }).collect())
    }

    /// An engine that has crashed has been silent for two thirds of the TTL when its first checkout expires.
    pub(crate) fn engine_silence_ms(&self) -> u64 {
        self.timings().checkout_ttl_ms / 2
    }

    /// Whether this site may draw from the pool now, and calls may stay on its units.
    pub(crate) fn is_pool_open(&self, pool: PoolId) -> bool {
        self.directory.open_feature_of(pool).is_some() && !self.is_burst(pool)
    }
}
