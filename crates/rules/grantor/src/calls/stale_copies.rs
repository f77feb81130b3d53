//! Checkouts of this node whose calls are known to run at another one.

use std::collections::BTreeMap;

use leasehold_ledger::id::{CheckoutId, NodeId};
use leasehold_ledger::time::Moment;

#[derive(Debug, Default)]
pub(crate) struct StaleCopies {
    continued_at: BTreeMap<CheckoutId, NodeId>,
    /// When a retry last got the grant of a running checkout again.
    grant_repeated_at: BTreeMap<CheckoutId, Moment>,
}

impl StaleCopies {
    pub(crate) fn insert(&mut self, id: CheckoutId, continued_at: NodeId) {
        self.continued_at.insert(id, continued_at);
    }

    /// Returns where the call runs.
    pub(crate) fn remove(&mut self, id: CheckoutId) -> Option<NodeId> {
        self.continued_at.remove(&id)
    }

    pub(crate) fn repeat_grant(&mut self, id: CheckoutId, now: Moment) {
        self.grant_repeated_at.insert(id, now);
    }

    pub(crate) fn grant_repeated_at(&self, id: CheckoutId) -> Option<Moment> {
        self.grant_repeated_at.get(&id).copied()
    }

    pub(crate) fn forget_grant(&mut self, id: CheckoutId) {
        self.grant_repeated_at.remove(&id);
    }
}
