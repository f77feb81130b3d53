//! How long an isolated node may keep granting units: as long as a lease lasts, and longer for
//! those sets of its own site that have an *autonomy*. So each allocation has a time of its own,
//! which is called its *promise*.
//!
//! ```text
//! last heartbeat ──── T ───▶ units without autonomy freeze ─── autonomy ──▶ the others freeze
//!     live                   isolated: the epoch continues, and a heartbeat ends the isolation
//! ```
//!
//! A node must never rely on a longer promise than the ledger waits for:
//!
//! * The ledger is the first to lengthen a promise. The command that does so writes the longer time
//!   on the allocations, before any node can know of it.
//! * The node is the first to shorten a promise. Its view already contains the shorter time, while
//!   the allocation keeps the longer one. The node follows its view, and confirms that with its next
//!   heartbeat. Only then the ledger shortens the time on the allocation.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::id::{AllocationId, Epoch, NodeId, PoolId};
use crate::ledger::event::EventKind;
use crate::ledger::{Allocation, AllocationState, FrozenLease, LeaseRecord, Ledger, SetRecord};

/// Which nodes may not know yet that some of their promises have become shorter.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingAutonomyReductions {
    /// The ledger's version at which a promise last became shorter.
    #[serde(rename = "at")]
    version: u64,
    nodes: BTreeSet<NodeId>,
}

impl Ledger {
    /// The configured autonomy: how long after its last heartbeat `node` may grant what it draws
    /// from `pool`. 0: no longer than a lease lasts.
    pub(crate) fn configured_autonomy_ms(&self, node: NodeId, pool: PoolId) -> u64 {
        let set = self.pools.get(&pool).and_then(|pool| self.sets.get(&pool.spec.set));
        let is_home =
            |set: &&SetRecord| set.home.is_some() && set.home.as_ref() == self.site_of(node);
        set.filter(is_home).map_or(0, |set| set.autonomy_ms)
    }

    /// Updates the promises after sets got another home or autonomy. Takes time in proportion to
    /// all allocations, but runs only when an operator or the vendor has changed a set.
    pub(crate) fn update_autonomies(&mut self) {
        let live = self.allocations.iter().filter(|(_, it)| it.state == AllocationState::Live);
        let changed = live.filter_map(|(id, it)| {
            let configured_ms = self.configured_autonomy_ms(it.node, it.pool);
            (configured_ms != it.autonomy_ms).then_some((*id, it.node, configured_ms))
        });
        for (id, node, configured_ms) in changed.collect::<Vec<_>>() {
            let is_shorter = self.allocations.update(id, |it| {
                let is_shorter = configured_ms < it.autonomy_ms;
                // A longer time applies at once, and a shorter one only after `confirm_autonomy_reductions`.
                // In both cases, the update puts the allocation into the node's next view.
                it.autonomy_ms = it.autonomy_ms.max(configured_ms);
                is_shorter
            });
            if is_shorter == Some(true) {
                self.autonomy_reductions.version = self.version();
                self.autonomy_reductions.nodes.insert(node);
            }
        }
    }

    /// Shortens the promises of a node, once its heartbeat confirms that the node knows of the
    /// shorter times. `knows` is the version of the view that the node follows.
    pub(crate) fn confirm_autonomy_reductions(&mut self, node: NodeId, knows: u64) {
        if knows < self.autonomy_reductions.version || !self.autonomy_reductions.nodes.remove(&node)
        {
            return;
        }
        for id in self.allocations.live_of(node).collect::<Vec<_>>() {
            let Some(pool) = self.allocations.get(id).map(|it| it.pool) else { continue };
            let configured_ms = self.configured_autonomy_ms(node, pool);
            self.allocations.update(id, |it| it.autonomy_ms = configured_ms);
        }
    }

    /// Units that a node holds and may grant for longer than `silent_ms` after its last heartbeat.
    fn units_with_autonomy_beyond(&self, node: NodeId, silent_ms: u64) -> u64 {
        let live = self.allocations.live_of(node).filter_map(|id| self.allocations.get(id));
        live.filter(|it| it.autonomy_ms > silent_ms).map(|it| it.units.get()).sum()
    }

    /// Marks a silent node as isolated, and freezes the units that it may no longer grant. If it
    /// may grant none at all, this changes nothing and returns false. The caller then ends the
    /// lease.
    pub(crate) fn try_isolate(&mut self, node: NodeId, epoch: Epoch, silent_ms: u64) -> bool {
        let kept = self.units_with_autonomy_beyond(node, silent_ms);
        if kept == 0 {
            return false;
        }
        let over = self
            .allocations
            .live_of(node)
            .filter(|id| self.allocations.get(*id).is_some_and(|it| it.autonomy_ms <= silent_ms));
        let ended = AllocationState::Frozen(FrozenLease::Ended);
        for id in over.collect::<Vec<AllocationId>>() {
            self.allocations.update(id, |it| it.state = ended);
        }
        let version = self.version();
        let lease = self.nodes.get_mut(&node).and_then(|member| member.lease.as_mut());
        let was_isolated = lease.is_none_or(|lease| {
            lease.partial_freeze_version = version;
            std::mem::replace(&mut lease.is_isolated, true)
        });
        if !was_isolated {
            self.record_event(EventKind::NodeIsolated { node, epoch, units: kept });
        }
        true
    }

    /// Whether the node is isolated: its lease is live, but no heartbeat arrived for as long as a
    /// lease lasts.
    pub(crate) fn is_isolated(&self, node: NodeId) -> bool {
        self.lease(node).is_some_and(|lease| lease.is_isolated)
    }

    /// How long after its last heartbeat a node may grant anything. This allows for a slow clock of
    /// the node.
    #[must_use]
    pub fn max_grant_window_ms(&self, node: NodeId) -> u64 {
        let live = self.allocations.live_of(node).filter_map(|id| self.allocations.get(id));
        let longest_ms = live.map(|it| it.autonomy_ms).max().unwrap_or(0);
        self.wait_timings()
            .map_or(0, |promised| promised.extend_for_drift(longest_ms.max(promised.lease_ms)))
    }

    /// Units that an unreachable node may still be granting, so that no other node can have them.
    #[must_use]
    pub fn units_withheld(&self, node: NodeId) -> u64 {
        let held = self.allocations.live_of(node).filter(|_| self.is_isolated(node));
        let held = held.filter_map(|id| self.allocations.get(id));
        let may_run = self.allocations.maybe_live().filter(|it| it.node == node);
        held.chain(may_run).map(|it| it.units.get()).fold(0, u64::saturating_add)
    }

    /// How long after the last heartbeat of a silent node the next of its promises ends. If the
    /// node is not isolated yet, that is when its lease ends. Takes time in proportion to what an
    /// isolated node holds.
    pub(crate) fn next_freeze_after_ms(&self, node: NodeId, lease: &LeaseRecord) -> u64 {
        let lease_ms = self.wait_timings().map_or(0, |promised| promised.lease_ms);
        if !lease.is_isolated {
            return lease_ms;
        }
        let live = self.allocations.live_of(node).filter_map(|id| self.allocations.get(id));
        live.map(|it| it.autonomy_ms).min().unwrap_or_default().max(lease_ms)
    }
}

impl LeaseRecord {
    /// Whether the lease is live and its holder is not isolated.
    #[must_use]
    pub fn is_live_and_connected(&self) -> bool {
        self.live && !self.is_isolated
    }
}

impl Allocation {
    /// How long after its last heartbeat the holder may grant the units, if a lease lasts
    /// `lease_ms`.
    #[must_use]
    pub(crate) fn grant_window_ms(&self, lease_ms: u64) -> u64 {
        self.autonomy_ms.max(lease_ms)
    }
}
