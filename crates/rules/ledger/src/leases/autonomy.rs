//! Lets a node keep granting license units during a network partition, beyond the end of a normal
//! lease. This is the ledger's side: how long it waits before it takes those units away.
//!
//! A license set may have an *autonomy*: the time after their last heartbeat for which the nodes of its
//! home site, or all nodes if it has none, may keep granting its units. Each *allocation* (the units that one node
//! holds of one feature of a set) stores its own autonomy. When that time is over, the allocation
//! *freezes*: no node may grant its units. For example, with a lease of 10 s and an autonomy of
//! 15 min:
//!
//! ```text
//! last heartbeat ───▶ at 10 s: units without autonomy freeze ───▶ at 15 min: the others freeze
//!     live            isolated: the lease continues, and a heartbeat ends the isolation
//! ```
//!
//! When an autonomy changes, a node must never grant for longer than the ledger waits:
//!
//! * An increase applies in the ledger first. The command writes the longer time on the
//!   allocations, before any node can know of it.
//! * A reduction applies at the node first. The ledger sends the shorter time in the node's *view*
//!   (the list of its allocations), but keeps the longer time on the allocation. The node confirms
//!   that view with its next heartbeat. Only then does the ledger shorten the time on the
//!   allocation.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::event::EventKind;
use crate::id::{AllocationId, Epoch, NodeId, PoolId};
use crate::{Allocation, AllocationState, FrozenLease, LeaseRecord, Ledger, Level};

/// From this format level on, a set without a home may have a timed autonomy, and a witness has none.
pub(crate) const CUT_OFF_LEVEL: Level = Level(7);

/// The nodes that have not yet confirmed a reduction of their autonomy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingAutonomyReductions {
    /// The ledger's version at the newest reduction.
    #[serde(rename = "at")]
    version: u64,
    nodes: BTreeSet<NodeId>,
}

impl Ledger {
    /// The configured autonomy: how long after its last heartbeat `node` may grant units of `pool`.
    /// 0 means that only the normal lease applies.
    pub fn configured_autonomy_ms(&self, node: NodeId, pool: PoolId) -> u64 {
        let Some(site) = self.site_of(node).filter(|_| self.may_have_autonomy(node)) else {
            return 0;
        };
        if pool.is_permits() {
            return self.permit_autonomy_ms(site, pool);
        }
        self.set_of(pool).map_or(0, |set| set.autonomy_ms_at(site))
    }

    /// A witness grants nothing, so an autonomy would only keep its units from callers.
    pub(crate) fn may_have_autonomy(&self, node: NodeId) -> bool {
        self.level < CUT_OFF_LEVEL || !self.is_witness(node)
    }

    /// The nodes whose frozen units have an autonomy, and so may be missing for long. Some come more than once.
    pub(crate) fn nodes_frozen_with_autonomy(&self) -> impl Iterator<Item = NodeId> {
        let frozen = self.allocations.frozen().take_while(|_| self.level >= CUT_OFF_LEVEL);
        frozen
            .filter_map(|id| self.allocations.get(id))
            .filter(|held| held.autonomy_ms > 0 && held.license_units() > 0)
            .map(|held| held.node)
    }

    /// Updates the allocations after sets got another home or autonomy. Takes time in proportion to
    /// all allocations, but runs only when a set has changed, or which nodes are witnesses.
    pub(crate) fn update_autonomies(&mut self) {
        let outdated = self.allocations.iter().filter_map(|(id, allocation)| {
            if allocation.state != AllocationState::Live {
                return None;
            }
            let configured_ms = self.configured_autonomy_ms(allocation.node, allocation.pool);
            let is_outdated = configured_ms != allocation.autonomy_ms;
            is_outdated.then_some((*id, allocation.node, configured_ms))
        });
        for (id, node, configured_ms) in outdated.collect::<Vec<_>>() {
            let is_reduction = self.allocations.update(id, |allocation| {
                let is_reduction = configured_ms < allocation.autonomy_ms;
                // An increase applies at once, and a reduction only in
                // `confirm_autonomy_reductions`. In both cases, the update puts the allocation into
                // the node's next view.
                allocation.autonomy_ms = allocation.autonomy_ms.max(configured_ms);
                is_reduction
            });
            if is_reduction == Some(true) {
                self.autonomy_reductions.version = self.version();
                self.autonomy_reductions.nodes.insert(node);
            }
        }
    }

    /// Applies pending reductions to a node's allocations, once its heartbeat confirms that it has
    /// received them. `view_version` is the version of the newest view that the node has applied.
    pub(crate) fn confirm_autonomy_reductions(&mut self, node: NodeId, view_version: u64) {
        if view_version < self.autonomy_reductions.version {
            return;
        }
        let was_pending = self.autonomy_reductions.nodes.remove(&node);
        if !was_pending {
            return;
        }
        for id in self.allocations.live_of(node).collect::<Vec<_>>() {
            let Some(allocation) = self.allocations.get(id) else { continue };
            let configured_ms = self.configured_autonomy_ms(node, allocation.pool);
            self.allocations.update(id, |allocation| allocation.autonomy_ms = configured_ms);
        }
    }

    pub(super) fn live_allocations_of(&self, node: NodeId) -> impl Iterator<Item = &Allocation> {
        self.allocations.live_of(node).filter_map(|id| self.allocations.get(id))
    }

    /// Units that a node holds and may grant for longer than `silent_ms` after its last heartbeat.
    fn units_with_autonomy_beyond(&self, node: NodeId, silent_ms: u64) -> u64 {
        self.live_allocations_of(node)
            .filter(|allocation| allocation.autonomy_ms > silent_ms)
            .map(Allocation::license_units)
            .sum()
    }

    /// Marks a node that has sent no heartbeat for `silent_ms` as isolated, and freezes the units
    /// that it may no longer grant. If it may grant none at all, this changes nothing and returns
    /// false. The caller then ends the lease.
    pub(crate) fn try_isolate(&mut self, node: NodeId, epoch: Epoch, silent_ms: u64) -> bool {
        let grantable_units = self.units_with_autonomy_beyond(node, silent_ms);
        if grantable_units == 0 {
            return false;
        }
        let expired = self.allocations.live_of(node).filter(|id| {
            self.allocations.get(*id).is_some_and(|allocation| allocation.autonomy_ms <= silent_ms)
        });
        let frozen = AllocationState::Frozen(FrozenLease::Ended);
        for id in expired.collect::<Vec<AllocationId>>() {
            self.allocations.update(id, |allocation| allocation.state = frozen);
        }
        let version = self.version();
        let Some(lease) = self.nodes.get_mut(&node).and_then(|member| member.lease.as_mut()) else {
            return true;
        };
        lease.partial_freeze_version = version;
        // This runs again whenever a further autonomy expires, but the event is recorded once.
        let was_isolated = std::mem::replace(&mut lease.is_isolated, true);
        if !was_isolated {
            self.record_event(EventKind::NodeIsolated { node, epoch, units: grantable_units });
        }
        true
    }

    /// Whether the node is isolated: its lease is live, but no heartbeat arrived for as long as a
    /// lease lasts.
    #[must_use]
    pub fn is_isolated(&self, node: NodeId) -> bool {
        self.lease(node).is_some_and(|lease| lease.is_isolated)
    }

    /// How long after its last heartbeat a node may grant anything. This allows for a slow clock of
    /// the node.
    #[must_use]
    pub fn max_grant_window_ms(&self, node: NodeId) -> u64 {
        let autonomies = self.live_allocations_of(node).map(|allocation| allocation.autonomy_ms);
        let longest_ms = autonomies.max().unwrap_or(0);
        self.wait_timings()
            .map_or(0, |timings| timings.extend_for_drift(longest_ms.max(timings.lease_ms)))
    }

    /// Units that an unreachable node may still be granting, so that no other node can have them.
    #[must_use]
    pub fn units_withheld(&self, node: NodeId) -> u64 {
        let mut withheld: Vec<&Allocation> = Vec::new();
        if self.is_isolated(node) {
            withheld.extend(self.live_allocations_of(node));
        }
        withheld.extend(self.allocations.maybe_live().filter(|allocation| allocation.node == node));
        withheld.into_iter().map(Allocation::license_units).fold(0, u64::saturating_add)
    }

    /// How long after the last heartbeat of a silent node the next of its allocations is due to
    /// freeze. If the node is not isolated yet, that is the duration of a lease. Takes time in
    /// proportion to what an isolated node holds.
    pub fn next_freeze_after_ms(&self, node: NodeId, lease: &LeaseRecord) -> u64 {
        let lease_ms = self.wait_timings().map_or(0, |timings| timings.lease_ms);
        if !lease.is_isolated {
            return lease_ms;
        }
        let autonomies = self.live_allocations_of(node).map(|allocation| allocation.autonomy_ms);
        autonomies.min().unwrap_or_default().max(lease_ms)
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
    /// The units, or 0 if they are permits of a cap.
    #[must_use]
    pub fn license_units(&self) -> u64 {
        if self.pool.is_permits() { 0 } else { self.units.get() }
    }

    /// How long after its last heartbeat the holder may grant the units, if a lease lasts
    /// `lease_ms`.
    #[must_use]
    pub(crate) fn grant_window_ms(&self, lease_ms: u64) -> u64 {
        self.autonomy_ms.max(lease_ms)
    }
}
