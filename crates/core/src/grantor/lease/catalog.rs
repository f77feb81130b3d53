//! The newest catalog that a grantor knows, and what follows from it: which pools serve this site, the
//! timings, and the keys that receipts are made with.

use std::collections::BTreeMap;

use crate::entitlement::{Date, SetKind};
use crate::grantor::message::CheckoutLifetime;
use crate::grantor::units::pool_directory::PoolDirectory;
use crate::id::{FeatureId, PoolId, SiteName};
use crate::ledger::{Catalog, PoolSpec};
use crate::receipt::ReceiptKeyring;
use crate::time::{Moment, Timings};

#[derive(Debug, Default)]
pub(crate) struct CatalogCache {
    catalog: Catalog,
    /// Which pools serve this node's site, derived from the catalog.
    pub(crate) directory: PoolDirectory,
    pub(crate) receipt_keys: ReceiptKeyring,
    /// The version of a catalog, and the longest timings that nodes or engines may still rely on by
    /// that catalog. `None`: the current timings are the longest.
    promised: (u64, Option<Timings>),
}

impl CatalogCache {
    /// Replaces the catalog by a newer one.
    pub(crate) fn replace(&mut self, now: Moment, catalog: Catalog, site: &SiteName) {
        debug_assert!(catalog.version > self.catalog.version, "a catalog never goes back");
        self.receipt_keys.update(catalog.cluster, &catalog.receipt_keys, now);
        self.directory = PoolDirectory::new(&catalog, site);
        self.apply_promised(catalog.version, catalog.wait_timings);
        self.catalog = catalog;
    }

    /// The catalog's version. 0: no catalog is known yet.
    pub(crate) fn version(&self) -> u64 {
        self.catalog.version
    }

    /// Whether a view of the ledger has named a newer catalog.
    pub(crate) fn is_outdated(&self) -> bool {
        self.promised.0 > self.catalog.version
    }

    pub(crate) fn timings(&self) -> &Timings {
        &self.catalog.timings
    }

    /// The longest value of each timing that any engine or node may rely on.
    pub(crate) fn promised(&self) -> Timings {
        let timings = *self.timings();
        self.promised.1.map_or(timings, |promised| promised.fieldwise_max(timings))
    }

    /// Adopts the promised timings of a catalog, unless they are from an older catalog than the
    /// present ones. A view of the ledger may contain them before the catalog itself arrives here.
    pub(crate) fn apply_promised(&mut self, catalog_version: u64, promised: Option<Timings>) {
        if catalog_version >= self.promised.0 {
            self.promised = (catalog_version, promised);
        }
    }

    /// The number of the newest change of the timings that this grantor knows.
    pub(crate) fn timings_change(&self) -> u64 {
        self.catalog.timings_change
    }

    pub(crate) fn pools(&self) -> &BTreeMap<PoolId, PoolSpec> {
        &self.catalog.pools
    }

    /// The newest build date of an engine that the pool's license set serves.
    pub(crate) fn maintenance_until(&self, pool: PoolId) -> Option<Date> {
        let set = &self.catalog.pools.get(&pool)?.set;
        Some(self.catalog.sets.get(set)?.maintenance_until)
    }

    /// The feature and the kind of set for which a pool's use is counted.
    pub(crate) fn billing_key(&self, pool: PoolId) -> Option<(&FeatureId, SetKind)> {
        let terms = self.catalog.pools.get(&pool)?;
        Some((&terms.feature, self.catalog.sets.get(&terms.set)?.kind))
    }

    /// The lifetime of a checkout that is granted or renewed at `from`.
    pub(crate) fn lifetime_from(&self, from: Moment) -> CheckoutLifetime {
        let Timings { checkout_ttl_ms, clock_drift_ppm, .. } = *self.timings();
        CheckoutLifetime { starts_at: from, ttl_ms: checkout_ttl_ms, clock_drift_ppm }
    }

    /// The TTL in the type that a checkout stores. Every valid TTL fits.
    pub(crate) fn ttl_ms(&self) -> u32 {
        u32::try_from(self.timings().checkout_ttl_ms).unwrap_or(u32::MAX)
    }

    /// Until when a checkout renewed at `renewed` is held for its engine: for TTL(1+ρ) + 1 ms. The
    /// engine's clock may be slow while this one is fast, and a clock of whole milliseconds can lag
    /// by up to 1 ms. The longest promised TTL counts, because an earlier renewal or another node
    /// may have promised more than the current TTL.
    pub(crate) fn held_until(&self, renewed: Moment) -> Moment {
        let promised = self.promised();
        renewed + promised.extend_for_drift(promised.checkout_ttl_ms) + 1
    }

    /// When every receipt made before `now` has expired, unless its checkout was renewed since.
    pub(crate) fn old_receipts_expired_at(&self, now: Moment) -> Moment {
        self.held_until(now) + self.timings().margin_ms
    }
}
