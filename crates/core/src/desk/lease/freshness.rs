//! Whether the desk's catalog is recent enough for a final denial.
//!
//! An engine that gets a final denial asks no other node. But a node that lags behind may not know
//! of a new entitlement, receipt key or TTL. So a denial that rests on the catalog needs a lease,
//! a heartbeat that was acknowledged lately, and the catalog that the answer to it has named.
//! Otherwise the engine gets a reason that sends it to another node.

use crate::desk::Desk;
use crate::desk::message::{Denial, Reason};
use crate::time::Now;

impl Desk {
    /// Why the catalog may be old, as a reason that is not final. `None`: it is recent.
    pub(crate) fn why_catalog_may_be_old(&mut self, now: Now) -> Option<Reason> {
        self.why_not_lending(now).or_else(|| {
            let is_silent = self.lease.is_answer_overdue(now.steady, self.catalog.timings());
            (is_silent || self.catalog.is_outdated()).then_some(Reason::NotReady)
        })
    }

    /// Returns a denial that follows from the catalog, unless the catalog may be old.
    pub(crate) fn denial_by_catalog(&mut self, now: Now, denial: Denial) -> Denial {
        if denial.reason.concerns_one_node() {
            return denial;
        }
        self.why_catalog_may_be_old(now).map_or(denial, Denial::from)
    }

    /// Returns a denial that follows from the leader's answer about some pools, unless a newer
    /// catalog exists. That catalog may have other pools for the request.
    pub(crate) fn denial_by_supply(&self, denial: Denial) -> Denial {
        let is_doubtful = self.catalog.is_outdated() && !denial.reason.concerns_one_node();
        if is_doubtful { Reason::NotReady.into() } else { denial }
    }
}
