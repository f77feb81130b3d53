//! A guard against stale reads: decides whether the grantor's copy of the catalog (the cluster's
//! license sets, keys and timings) is recent enough to deny an engine's request for good.
//!
//! An engine that gets a final denial, such as "not entitled", tries no other node. But a node that
//! lags behind may not know of a new entitlement, a new TTL, or a new key for verifying engines'
//! proofs of checkout. So a node gives a final denial only if it has a valid lease, a recently
//! acknowledged heartbeat, and the catalog version that the acknowledgement named. Otherwise the
//! denial is *softened*: the engine gets a node-specific reason, such as "not ready", which makes
//! it retry at another node.

use leasehold_ledger::time::Now;
use leasehold_messages::{Denial, DenialKind};

use crate::Grantor;

impl Grantor {
    /// If the catalog may be stale, returns the node-specific reason to give instead of a final
    /// one. `None`: the catalog is recent.
    pub(crate) fn stale_catalog_reason(&mut self, now: Now) -> Option<DenialKind> {
        self.not_granting_reason(now).or_else(|| {
            let is_ack_overdue = self.lease.is_response_overdue(now.steady, self.catalog.timings());
            // The leader may refuse what this node has decided while it was isolated.
            let ignores_drains = self.catalog.local_decisions().is_on_its_own;
            (is_ack_overdue || ignores_drains || self.catalog.is_outdated())
                .then_some(DenialKind::NotReady)
        })
    }

    /// Softens a denial that is based on the catalog, if the catalog may be stale.
    pub(crate) fn soften_catalog_denial(&mut self, now: Now, denial: Denial) -> Denial {
        if denial.reason.is_node_specific() {
            return denial;
        }
        self.stale_catalog_reason(now).map_or(denial, Denial::from)
    }

    /// Softens a denial that is based on the leader's response to a request for units, if a newer
    /// catalog exists. The grantor has asked only for the license sets that it knows, and the newer
    /// catalog may have others. A shortage is not final either if another site's backup set is active,
    /// or if both sites serve and this node only waits after a restart.
    pub(crate) fn soften_allocation_denial(&self, denial: Denial) -> Denial {
        let may_be_stale = self.catalog.is_outdated() && !denial.reason.is_node_specific();
        let is_referred = denial.reason == DenialKind::Exhausted
            && denial
                .feature
                .as_ref()
                .is_some_and(|feature| self.catalog.directory.is_referred(feature));
        let is_waiting = denial.reason == DenialKind::Exhausted
            && self.catalog.is_resident_backup_in_use()
            && self.is_waiting_for_claims();
        if may_be_stale || is_referred || is_waiting { DenialKind::NotReady.into() } else { denial }
    }
}
