//! Sends a caller to another site that has more units for it, because SDKs take `EXHAUSTED` as final.
//!
//! A standby site may have a few units, such as those of an add-on set without a home. If they are in use,
//! it refers the caller to the production site, which can use them all, and its own. An engine that reaches
//! no other site comes back with the same request. It then waits in the queue, or gets burst units.

use leasehold_ledger::id::RequestId;
use leasehold_ledger::time::Moment;
use leasehold_messages::{Denial, DenialKind, FeatureUnits};

use crate::Grantor;
use crate::expiring_set::ExpiringSet;
use crate::lease::catalog::CatalogCache;
use crate::message::CheckoutItem;
use crate::queue::wait_queue::Waiter;

/// Enough for an engine to ask this site's other nodes, and then the other site.
const RETRY_AFTER_MS: u64 = 1_000;
/// After this time, a request that still waits is referred again.
const MEMORY_MS: u64 = 10_000;

/// The requests that this node has referred.
#[derive(Debug, Default)]
pub(crate) struct Referrals(ExpiringSet<RequestId>);

impl Grantor {
    /// The denial of a waiting request, or its referral.
    pub(crate) fn refer_or_deny(&self, waiter: &Waiter, denial: Denial) -> Denial {
        if denial.reason == DenialKind::Exhausted {
            if waiter.scope.may_refer {
                return referral();
            }
            // The other site has stopped serving meanwhile. The next attempt gets its whole wait.
            if waiter.is_referred && !refers_any(&self.catalog, &waiter.lines) {
                return DenialKind::NotReady.into();
            }
        }
        self.soften_allocation_denial(denial)
    }
}

pub(crate) fn referral() -> Denial {
    Denial { retry_after_ms: RETRY_AFTER_MS, ..DenialKind::NotReady.into() }
}

pub(crate) fn refers_any(catalog: &CatalogCache, lines: &[FeatureUnits]) -> bool {
    lines.iter().any(|line| catalog.directory.is_referred(&line.feature))
}

/// Whether a request that is too large for this site's pools may fit into those of another.
pub(crate) fn may_fit_elsewhere(catalog: &CatalogCache, denial: &Denial) -> bool {
    let directory = &catalog.directory;
    denial.reason == DenialKind::NotEntitled
        && denial.feature.as_ref().is_some_and(|it| directory.has_more_elsewhere(it))
}

impl Referrals {
    /// Whether a shortage sends this request to the production site.
    pub(crate) fn may_refer(
        &self,
        catalog: &CatalogCache,
        now: Moment,
        item: &CheckoutItem,
    ) -> bool {
        let directory = &catalog.directory;
        let has_come_back = || {
            let forget_at = self.0.expires_at(item.request);
            let left_ms = forget_at.map_or(0, |at| at.since(now));
            (1..=MEMORY_MS - RETRY_AFTER_MS).contains(&left_ms)
        };
        item.lines.iter().any(|line| directory.has_more_elsewhere(&line.feature))
            && !has_come_back()
    }

    pub(crate) fn remember(&mut self, now: Moment, request: RequestId) {
        self.0.take_expired(now, 2);
        if self.0.expires_at(request).is_none_or(|at| at <= now) {
            self.0.insert(request, now + MEMORY_MS);
        }
    }
}
