//! Whether the grantor's catalog is recent enough for a final denial.
//!
//! An engine that gets a final denial asks no other node. But a node that lags behind may not know
//! of a new entitlement, receipt key or TTL. So a denial that rests on the catalog needs a lease,
//! a heartbeat that was acknowledged lately, and the catalog that the answer to it has named.
//! Otherwise the engine gets a reason that sends it to another node.

use crate::grantor::Grantor;
use crate::grantor::message::{Denial, DenialKind};
use crate::time::Now;

impl Grantor {
    /// Why the catalog may be old, as a reason that is not final. `None`: it is recent.
    pub(crate) fn stale_catalog_reason(&mut self, now: Now) -> Option<DenialKind> {
        self.not_granting_reason(now).or_else(|| {
            let is_silent = self.lease.is_response_overdue(now.steady, self.catalog.timings());
            (is_silent || self.catalog.is_outdated()).then_some(DenialKind::NotReady)
        })
    }

    /// Returns a denial that follows from the catalog, unless the catalog may be old.
    pub(crate) fn soften_catalog_denial(&mut self, now: Now, denial: Denial) -> Denial {
        if denial.reason.is_node_specific() {
            return denial;
        }
        self.stale_catalog_reason(now).map_or(denial, Denial::from)
    }

    /// Returns a denial that follows from the leader's answer about some pools, unless a newer
    /// catalog exists. That catalog may have other pools for the request.
    pub(crate) fn soften_allocation_denial(&self, denial: Denial) -> Denial {
        let is_doubtful = self.catalog.is_outdated() && !denial.reason.is_node_specific();
        if is_doubtful { DenialKind::NotReady.into() } else { denial }
    }
}
