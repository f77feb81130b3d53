//! The read side of the ledger, the Raft state machine that records how many license units each
//! node may grant.
//!
//! The *grantor* is the part of each node that grants units to engines (the client programs) from
//! memory. It caches two projections of the ledger. A [`NodeView`] has the node's own lease and
//! *allocations*, which are the units that it holds in each *pool* (one feature of one license
//! set). The [`Catalog`] has the cluster-wide settings.
//!
//! The other functions are getters and totals for the leader and for the admin services.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use leasehold_types::entitlement::Date;

use crate::command::BootstrapConfig;
use crate::id::{
    AllocationId, CheckoutId, ClusterId, Epoch, NodeId, PoolId, SetName, SiteName, TenantId,
};
use crate::policy::{ActivePolicy, CallTag, EvictionFilter, ReservedPart};
use crate::record::digest::Checkpoint;
use crate::record::event::LedgerEvent;
use crate::replay::OldRule;
use crate::time::Timings;
use crate::units::Units;
use crate::{
    Allocation, AllocationState, AutonomyView, Claim, LeaseRecord, Ledger, LicenseHolding,
    NodeRecord, Pool, PoolSpec, SetTable, UnlimitedSet, is_default,
};

/// What one node holds after `version` commands: all of its allocations, or only those that have
/// changed since a version that the node already knows.
///
/// A grantor relies on views alone, and ignores a view that is older than the newest one received.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct NodeView {
    /// Commands applied when the view was taken.
    pub version: u64,
    /// The number of the node's newest lease, its *epoch* (0 before the first).
    pub newest_epoch: Epoch,
    /// Whether the lease of `newest_epoch` is live.
    pub live: bool,
    /// The ledger's version at which some of the node's allocations last froze (were taken from the
    /// node) although the lease continued. A later heartbeat renews the lease, but not these
    /// allocations. A node with an older view would keep granting them. So the node relies on such
    /// a heartbeat only once it has a view of this version or a later one.
    #[serde(rename = "cut_at", default)]
    pub partial_freeze_version: u64,
    /// The sequence number of the node's newest `Command::Operate` that was applied in
    /// `newest_epoch`.
    pub operation: u64,
    /// If this is not 0, the view is a delta: `allocations` and `removed` contain only what has
    /// changed since this version.
    #[serde(default)]
    pub since: u64,
    /// The live allocations of `newest_epoch`: all, or those that have changed.
    #[serde(rename = "held")]
    pub allocations: Vec<AllocationView>,
    /// Changed allocations that are no longer live.
    #[serde(rename = "gone", default)]
    pub removed: Vec<AllocationId>,
    /// Pools of which nodes hold too many units, because the vendor or the policy has reduced them.
    /// The node grants no more units of them, and returns free ones.
    pub overdrawn: Vec<PoolId>,
    /// How many license units too many the nodes hold of those pools. A node that is cut off can't
    /// return them, so it keeps that many free, and grants the rest.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub excess: BTreeMap<PoolId, u64>,
    /// The version of the catalog that belongs to this view.
    pub catalog_version: u64,
    /// A copy of [`Catalog::wait_timings`], because the view may arrive before its catalog.
    #[serde(rename = "promised", default)]
    pub wait_timings: Option<Box<Timings>>,
    /// An operator has fenced this node: it can't open a lease.
    pub fenced: bool,
    /// The epochs of all live leases, except for those of isolated nodes (nodes that are cut off
    /// from the leader). This node can take over the checkouts of any other epoch, unless an
    /// isolated node may still be granting their units.
    pub live_epochs: BTreeMap<NodeId, Epoch>,
    /// The ledger's clock, which dates calls. `None` if the node has never had a lease.
    #[serde(default, skip_serializing_if = "is_default")]
    pub clock_ms: Option<u64>,
    /// `None`: the cluster has no unlimited autonomy.
    #[serde(default, skip_serializing_if = "is_default")]
    pub autonomy: Option<Box<AutonomyView>>,
}

/// A live allocation, as its node sees it.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct AllocationView {
    #[serde(rename = "allotment")]
    pub allocation: AllocationId,
    pub pool: PoolId,
    pub units: Units,
    /// The node may grant the units for this long after its last heartbeat, or for as long as a
    /// lease lasts, if that is longer.
    pub autonomy_ms: u64,
    /// Set if the units are *bound* to (reserved for) one checkout that this node has taken over
    /// from another node.
    pub bound: Option<CheckoutId>,
    /// The tag of that checkout.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tag: CallTag,
    #[serde(default, skip_serializing_if = "is_default")]
    pub claim: Claim,
    /// See [`Ledger::doubtful_sources`]. They matter when the units arrive, so a later change of them
    /// alone is in no delta.
    #[serde(default, skip_serializing_if = "is_default")]
    pub doubtful_sources: Vec<AllocationId>,
}

/// What a grantor needs to know in addition to its allocations. Changes rarely.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Catalog {
    pub version: u64,
    pub cluster: ClusterId,
    pub timings: Timings,
    /// The number of the newest change of the timings; 0 if there was none since the bootstrap.
    pub timings_change: u64,
    /// While a change of the timings is in progress: the maximum of each timing that a node or an
    /// engine may still rely on. `None` if `timings` applies to all of them.
    #[serde(rename = "promised")]
    pub wait_timings: Option<Timings>,
    /// Keys that verify receipts, the engines' proofs of their checkouts. The last key also signs
    /// new receipts.
    pub receipt_keys: Vec<[u8; 32]>,
    /// Whether an entitlement (the vendor's signed list of licenses) is installed.
    pub entitled: bool,
    /// Whether the vendor has not answered for too long, so that nodes grant nothing new.
    #[serde(rename = "has_lapsed")]
    pub has_contact_lapsed: bool,
    /// The license sets, which decide at which sites nodes may get units of each pool.
    pub sets: SetTable,
    /// The whole license pools.
    pub pools: BTreeMap<PoolId, PoolSpec>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub policy: Arc<ActivePolicy>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub reserved_parts: BTreeMap<PoolId, ReservedPart>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub evictions: Vec<EvictionFilter>,
    /// The last `max_duration` of each removed tenant. It still applies to the tenant's running calls.
    #[serde(default, skip_serializing_if = "is_default")]
    pub former_max_durations_s: BTreeMap<TenantId, u32>,
    /// Keys that verify receipts only in reports of work.
    #[serde(default, skip_serializing_if = "is_default")]
    pub retired_keys: Vec<[u8; 32]>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub unlimited_sets: BTreeMap<SetName, UnlimitedSet>,
}

/// Where the units of one pool are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PoolTotals {
    pub entitled: Units,
    /// The units that are allocated to no node. Negative after the vendor has reduced the pool,
    /// until enough checkouts have ended.
    pub reserve: i64,
    pub live: Units,
    pub frozen: Units,
}

impl Ledger {
    /// The complete view of what a node holds.
    #[must_use]
    pub fn view(&self, node: NodeId) -> NodeView {
        self.view_since(node, 0)
    }

    /// The view for a reader that knows what the node held after `since` commands (0 if it knows
    /// nothing). The view contains only what has changed since then, if the ledger still has these
    /// changes. Takes time in proportion to the view and the number of nodes.
    #[must_use]
    pub fn view_since(&self, node: NodeId, since: u64) -> NodeView {
        let member = self.nodes.get(&node);
        let fenced = member.is_some_and(|member| member.fence.is_some());
        let Some(lease) = member.and_then(|member| member.lease.as_ref()) else {
            return NodeView { version: self.version(), fenced, ..NodeView::default() };
        };
        let changed_ids =
            if since > 0 { self.allocations.changed_since(node, since) } else { None };
        let view_of = |id: AllocationId| self.allocation_view(node, id);
        let (since, allocations, removed) = match changed_ids {
            // A delta. A changed allocation is either still live at this node, or removed.
            Some(ids) => {
                let (mut updated, mut removed) = (Vec::new(), Vec::new());
                for id in ids {
                    match view_of(id) {
                        Some(held) => updated.push(held),
                        None => removed.push(id),
                    }
                }
                (since, updated, removed)
            }
            // The full view.
            None => (0, self.allocations.live_of(node).filter_map(view_of).collect(), Vec::new()),
        };
        NodeView {
            version: self.version(),
            newest_epoch: lease.epoch,
            live: lease.live,
            partial_freeze_version: lease.partial_freeze_version,
            operation: lease.operation,
            since,
            allocations,
            removed,
            overdrawn: self.overdrawn_pools(),
            excess: self.excess_units(),
            catalog_version: self.catalog_version,
            wait_timings: self.pending_timings_change().map(|(_, timings)| Box::new(timings)),
            fenced,
            live_epochs: self.connected_leases().map(|(node, lease)| (node, lease.epoch)).collect(),
            clock_ms: (!self.replays(OldRule::NoClockInViews)).then_some(self.clock_ms),
            autonomy: self.autonomy_view(node, since == 0),
        }
    }

    #[must_use]
    pub fn catalog(&self) -> Catalog {
        let config = self.bootstrap_config.as_ref();
        Catalog {
            version: self.catalog_version,
            cluster: config.map(|config| config.cluster).unwrap_or_default(),
            timings: self.timings().unwrap_or_default(),
            timings_change: self.timings_change_number(),
            wait_timings: self.pending_timings_change().map(|(_, timings)| timings),
            receipt_keys: self.receipt_keys.secrets(),
            retired_keys: self.receipt_keys.retired_secrets(),
            entitled: self.entitlement.is_some(),
            has_contact_lapsed: self.has_contact_lapsed(),
            sets: self.sets.clone(),
            unlimited_sets: self.unlimited_sets(),
            pools: self.pools.iter().map(|(id, pool)| (*id, pool.spec.clone())).collect(),
            policy: self.policy().clone(),
            reserved_parts: self.reserved_parts().clone(),
            former_max_durations_s: self.former_max_durations_s(),
            evictions: self.evictions().iter().map(|order| order.filter.clone()).collect(),
        }
    }

    /// Rises with every change of the catalog.
    #[must_use]
    pub fn catalog_version(&self) -> u64 {
        self.catalog_version
    }

    #[must_use]
    pub fn bootstrap_config(&self) -> Option<&BootstrapConfig> {
        self.bootstrap_config.as_ref()
    }

    /// The time of day at the newest heartbeat, as Unix time; 0 before the first.
    #[must_use]
    pub fn wall_ms(&self) -> i64 {
        self.events.wall_ms
    }

    /// The calendar day by which contracts start and end.
    #[must_use]
    pub fn today(&self) -> Option<Date> {
        self.today
    }

    /// The number of commands applied.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.checkpoint.version
    }

    /// The version and digest of this replica.
    #[must_use]
    pub fn checkpoint(&self) -> Checkpoint {
        self.checkpoint
    }

    #[must_use]
    pub fn node(&self, node: NodeId) -> Option<&NodeRecord> {
        self.nodes.get(&node)
    }

    /// What people call a node: its name, or its id if it is unknown or was given no name.
    #[must_use]
    pub fn node_name(&self, node: NodeId) -> String {
        let name = self.node(node).map(|record| &record.name).filter(|name| **name != node.into());
        name.map_or_else(|| node.to_string(), ToString::to_string)
    }

    /// A member's newest lease, even if it has ended.
    pub fn lease(&self, node: NodeId) -> Option<&LeaseRecord> {
        self.nodes.get(&node)?.lease.as_ref()
    }

    /// Whether a node has a live lease and is not isolated.
    #[must_use]
    pub fn is_live_and_connected(&self, node: NodeId) -> bool {
        self.connected_epoch(node).is_some()
    }

    pub fn nodes(&self) -> impl Iterator<Item = (NodeId, &NodeRecord)> {
        self.nodes.iter().map(|(id, node)| (*id, node))
    }

    /// The newest lease of every node that opened one.
    pub fn leases(&self) -> impl Iterator<Item = (NodeId, &LeaseRecord)> {
        self.nodes().filter_map(|(id, node)| node.lease.as_ref().map(|lease| (id, lease)))
    }

    /// The live leases of the nodes that are not isolated.
    pub fn connected_leases(&self) -> impl Iterator<Item = (NodeId, &LeaseRecord)> {
        self.leases().filter(|(_, lease)| lease.is_live_and_connected())
    }

    /// The epoch of a node's live lease, unless the node is isolated.
    #[must_use]
    pub fn connected_epoch(&self, node: NodeId) -> Option<Epoch> {
        self.lease(node).filter(|lease| lease.is_live_and_connected()).map(|lease| lease.epoch)
    }

    #[must_use]
    pub fn site_of(&self, node: NodeId) -> Option<&SiteName> {
        self.nodes.get(&node).map(|node| &node.site)
    }

    #[must_use]
    pub fn allocation(&self, id: AllocationId) -> Option<&Allocation> {
        self.allocations.get(id)
    }

    pub(crate) fn frozen_allocations(&self) -> impl Iterator<Item = AllocationId> {
        self.allocations.frozen()
    }

    /// Allocations that the last command has created, changed or removed.
    pub(crate) fn touched_allocations(&self) -> &BTreeSet<AllocationId> {
        self.allocations.touched()
    }

    /// All allocations, also those of permits and of reserved parts: see [`PoolId`].
    pub fn allocations(&self) -> impl Iterator<Item = (&AllocationId, &Allocation)> {
        self.allocations.iter()
    }

    /// Where each checkout that moved out of an allocation went, as
    /// `((source allocation, checkout), target allocation)`.
    pub fn forwarding_records(
        &self,
    ) -> impl Iterator<Item = (&(AllocationId, CheckoutId), &AllocationId)> {
        self.forwarding.iter()
    }

    /// The whole license pools.
    #[must_use]
    pub fn pools(&self) -> &BTreeMap<PoolId, Pool> {
        &self.pools
    }

    /// The stored events, oldest first.
    pub fn events(&self) -> impl DoubleEndedIterator<Item = &LedgerEvent> {
        self.events.entries.iter()
    }

    #[must_use]
    pub fn all_pool_totals(&self) -> BTreeMap<PoolId, PoolTotals> {
        self.pools.keys().filter_map(|id| Some((*id, self.pool_totals(*id)?))).collect()
    }

    /// Whether calls may run that no node lists until they renew: those of a lease that has ended, or
    /// of an earlier process of `node`. `listed_epoch` is that of the node's list.
    #[must_use]
    pub fn may_have_unlisted_calls(&self, node: NodeId, listed_epoch: Option<Epoch>) -> bool {
        let lease = self.node(node).and_then(|record| record.lease.as_ref());
        lease.is_some_and(|lease| lease.live && Some(lease.epoch) > listed_epoch)
            || self.nodes().any(|(node, _)| self.live_and_frozen_units(node).1 > 0)
    }

    /// The live and the frozen license units of a node, over all pools.
    #[must_use]
    pub fn live_and_frozen_units(&self, node: NodeId) -> (u64, u64) {
        self.allocations.units_of(node)
    }

    /// The live license units of a node, in the order of the whole pools. Pools without any are
    /// left out.
    pub fn live_licenses_of(&self, node: NodeId) -> impl Iterator<Item = (PoolId, Units)> {
        self.allocations.live_licenses_of(node)
    }

    pub fn holdings_of(&self, node: NodeId) -> impl Iterator<Item = LicenseHolding> {
        self.allocations.holdings_of(node)
    }

    /// Where the units of a pool, a reserved part or a cap are. A whole pool includes its parts.
    #[must_use]
    pub fn pool_totals(&self, pool: PoolId) -> Option<PoolTotals> {
        let (entitled, reserve) = if pool.is_permits() {
            (self.policy().caps().get(&pool)?.units, self.permit_reserve(pool))
        } else if pool.is_part() {
            (self.reserved_parts().get(&pool)?.units, self.license_reserve(pool))
        } else {
            let Pool { spec, reserve } = self.pools.get(&pool)?;
            (spec.entitled, *reserve)
        };
        let allocated = self.allocations.pool_sums(pool);
        Some(PoolTotals { entitled, reserve, live: allocated.live(), frozen: allocated.frozen() })
    }

    /// Whether a node holds units of the pool that are bound to no checkout.
    #[must_use]
    pub fn has_drawn(&self, node: NodeId, pool: PoolId) -> bool {
        let mut unbound = self.allocations.unbound_of(node, pool);
        unbound.any(|id| self.allocations.get(id).is_some_and(|drawn| !drawn.units.is_zero()))
    }

    /// The view of allocation `id`, if it is live and belongs to `node`.
    fn allocation_view(&self, node: NodeId, id: AllocationId) -> Option<AllocationView> {
        let allocation = self.allocations.get(id)?;
        let is_held = allocation.node == node && allocation.state == AllocationState::Live;
        is_held.then(|| AllocationView {
            allocation: id,
            pool: allocation.pool,
            units: allocation.units,
            // Not `allocation.autonomy_ms`. After a reduction, that field keeps the old, longer
            // time until the node confirms the new one, and the node learns the new one here.
            autonomy_ms: self.configured_autonomy_ms(node, allocation.pool),
            bound: allocation.bound.map(|bound| bound.checkout),
            tag: allocation.bound.map(|bound| bound.tag).unwrap_or_default(),
            claim: allocation.claim(),
            doubtful_sources: self.doubtful_sources(id),
        })
    }
}
