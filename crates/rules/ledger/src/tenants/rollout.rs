//! A barrier that tells when a new policy holds in the whole cluster.
//!
//! It is not enough that each node knows the policy. Suppose a new cap is 5, and node A runs five
//! calls of the tenant. Node B draws a permit before A has taken five for its calls. B must learn
//! that the cap is exceeded, or it would grant a sixth call. So whenever running calls exceed a cap
//! during a rollout, all nodes confirm again, with a view that shows it.
//!
//! A lease that has ended confirms nothing. Its calls may run uncounted until its units are
//! released, so the barrier waits for that.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::Ledger;
use crate::id::{Epoch, NodeId};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PolicyRollout {
    /// A confirmation needs a view of at least this version of the ledger.
    since_version: u64,
    unconfirmed: BTreeMap<Epoch, NodeId>,
}

impl Ledger {
    /// The nodes that may follow an earlier policy, or whose calls may not count toward its caps.
    #[must_use]
    pub fn unconfirmed_nodes(&self) -> BTreeSet<NodeId> {
        self.tenants.rollout.unconfirmed.values().copied().collect()
    }

    /// Whether the ledger waits for this confirmation.
    pub fn awaits_confirmation(&self, epoch: Epoch, revision: u64, view: u64) -> bool {
        let rollout = &self.tenants.rollout;
        rollout.unconfirmed.contains_key(&epoch)
            && revision == self.policy().revision()
            && view >= rollout.since_version
    }

    pub(super) fn confirm_policy(&mut self, epoch: Epoch, revision: u64, view_version: u64) {
        if self.awaits_confirmation(epoch, revision, view_version) {
            self.tenants.rollout.unconfirmed.remove(&epoch);
        }
    }

    pub(super) fn begin_rollout(&mut self) {
        let unconfirmed = self.leases_with_calls();
        self.tenants.rollout = PolicyRollout { since_version: self.version(), unconfirmed };
    }

    /// Makes all live nodes confirm again, unless the rollout is over.
    pub(crate) fn repeat_confirmations(&mut self) {
        if !self.tenants.rollout.unconfirmed.is_empty() {
            let live: Vec<(Epoch, NodeId)> = self.live_epochs().collect();
            self.tenants.rollout.unconfirmed.extend(live);
            self.tenants.rollout.since_version = self.version();
        }
    }

    /// Stops waiting for leases under which no call can run any more.
    pub(crate) fn prune_rollout(&mut self) {
        if !self.tenants.rollout.unconfirmed.is_empty() {
            let leases = self.leases_with_calls();
            self.tenants.rollout.unconfirmed.retain(|epoch, _| leases.contains_key(epoch));
        }
    }

    fn live_epochs(&self) -> impl Iterator<Item = (Epoch, NodeId)> {
        self.leases().filter(|(_, lease)| lease.live).map(|(node, lease)| (lease.epoch, node))
    }

    fn leases_with_calls(&self) -> BTreeMap<Epoch, NodeId> {
        let frozen = self.allocations.frozen().filter_map(|id| self.allocations.get(id));
        let ended = frozen.filter(|allocation| !allocation.units.is_zero());
        let ended = ended.map(|allocation| (allocation.epoch, allocation.node));
        ended.chain(self.live_epochs()).collect()
    }
}
