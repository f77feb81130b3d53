//! The allocator's short memory of which nodes wait for which units. `allocation.rs` uses it to
//! serve the longest wait first, and to recall enough for all nodes at once.

use std::collections::BTreeMap;

use leasehold_ledger::id::{NodeId, PoolId};
use leasehold_ledger::time::Moment;
use leasehold_messages::{AllocationRequest, has_priority_over};
use leasehold_types::limits::WAIT_MS_MAX;

/// How long a node's allocation requests are remembered. A node with waiting checkouts retries
/// within this time.
const REQUEST_RETENTION_MS: u64 = 300;

/// The latest allocation requests of each node that has waiting checkouts. They tell the allocator
/// which nodes compete for a pool, and which of them has waited longest.
#[derive(Debug, Default)]
pub(super) struct RecentAllocationRequests {
    /// A node asks for all licenses together (`None`), and for the permits of each cap separately.
    by_node: BTreeMap<(Option<PoolId>, NodeId), NodeAllocationRequests>,
}

#[derive(Debug)]
struct NodeAllocationRequests {
    received_at: Moment,
    requests: Vec<AllocationRequest>,
}

/// Units that checkouts at one node are waiting for, and how long the oldest of them has waited.
struct WaitingDemand {
    units: u64,
    waited_ms: u64,
}

impl RecentAllocationRequests {
    /// Replaces the stored requests of `node`. Requests for headroom only are left out.
    pub(super) fn record(&mut self, now: Moment, node: NodeId, requests: &[AllocationRequest]) {
        let mut for_licenses = Vec::new();
        for request in requests.iter().filter(|request| request.needed_units > 0) {
            let key = (cap_of(&request.pools), node);
            if key.0.is_none() {
                for_licenses.push(request.clone());
            } else if has_priority_over(request.waited_ms, 0) {
                let requests = vec![request.clone()];
                self.by_node.insert(key, NodeAllocationRequests { received_at: now, requests });
            } else {
                // The request may be denied at once, and must then hold no permit back.
                self.by_node.remove(&key);
            }
        }
        // Requests arrive in an *operation*, a node's batch of changes. An operation that needs no
        // units may only return some, for example. It doesn't show that the wait is over, so the
        // stored requests stay.
        if !for_licenses.is_empty() {
            let stored = NodeAllocationRequests { received_at: now, requests: for_licenses };
            self.by_node.insert((None, node), stored);
        }
    }

    /// Subtracts the units that `node` has drawn from its stored request for these pools.
    pub(super) fn on_drawn(&mut self, node: NodeId, pools: &[PoolId], units: u64) {
        let Some(stored) = self.by_node.get_mut(&(cap_of(pools), node)) else { return };
        for request in &mut stored.requests {
            if request.pools == pools {
                request.needed_units = request.needed_units.saturating_sub(units);
            }
        }
    }

    /// The demand for `pool` at all nodes but the `excepted` one: one item for each recent request that
    /// lists the pool. Takes time in proportion to all recent requests.
    fn demand(
        &self,
        now: Moment,
        excepted: Option<NodeId>,
        pool: PoolId,
    ) -> impl Iterator<Item = WaitingDemand> {
        let cap = cap_of(&[pool]);
        self.by_node
            .range((cap, NodeId(0))..=(cap, NodeId(u64::MAX)))
            .filter(move |((_, node), _)| Some(*node) != excepted)
            .map(move |(_, stored)| (now.since(stored.received_at), &stored.requests))
            .filter(|(age_ms, _)| *age_ms <= REQUEST_RETENTION_MS)
            .flat_map(move |(age_ms, requests)| {
                let for_pool = requests.iter().filter(move |request| {
                    request.needed_units > 0 && request.pools.contains(&pool)
                });
                for_pool.map(move |request| WaitingDemand {
                    units: request.needed_units,
                    // The checkout has kept waiting since the request arrived.
                    waited_ms: request.waited_ms.saturating_add(age_ms).min(WAIT_MS_MAX),
                })
            })
    }

    /// Units of the pool to hold back for other nodes, where checkouts have waited longer than
    /// `waited_ms`.
    pub(super) fn reserved_for_older_waiters(
        &self,
        now: Moment,
        node: NodeId,
        waited_ms: u64,
        pool: PoolId,
    ) -> u64 {
        self.demand(now, Some(node), pool)
            .filter(|demand| demand.waited_ms > waited_ms)
            .map(|demand| demand.units)
            .fold(0, u64::saturating_add)
    }

    /// Units of the pool that checkouts wait for at all nodes except `node`.
    pub(super) fn needed_at_other_nodes(&self, now: Moment, node: NodeId, pool: PoolId) -> u64 {
        self.demand(now, Some(node), pool).map(|demand| demand.units).fold(0, u64::saturating_add)
    }

    pub(super) fn needed_anywhere(&self, now: Moment, pool: PoolId) -> u64 {
        self.demand(now, None, pool).map(|demand| demand.units).fold(0, u64::saturating_add)
    }

    /// The longest time that a checkout has waited for units of the pool at any node except `node`.
    pub(super) fn max_wait_ms(&self, now: Moment, node: NodeId, pool: PoolId) -> u64 {
        let demands = self.demand(now, Some(node), pool);
        demands.map(|demand| demand.waited_ms).max().unwrap_or(0)
    }

    pub(super) fn prune(&mut self, now: Moment) {
        self.by_node.retain(|_, stored| now.since(stored.received_at) <= REQUEST_RETENTION_MS);
    }
}

/// The pool of permits that a request is for. `None`: it is for licenses.
fn cap_of(pools: &[PoolId]) -> Option<PoolId> {
    pools.first().copied().filter(|pool| pool.is_permits())
}
