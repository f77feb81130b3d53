//! The global state of the model checker: the replicas of the ledger, the nodes, the engines, and
//! the messages in flight.
//!
//! A *grantor* is the part of a node that grants license units to engines. It takes them from
//! *allocations*: units of one pool that the ledger has given to the node for one lease (*epoch*).
//! An engine holds a *receipt* for its checkout, which it can present at another node to move
//! there.
//!
//! Equality and hashing ignore absolute time and compare ages, so that the state space is finite.

use std::collections::BTreeSet;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use leasehold_ledger::id::{AllocationId, CheckoutId, Epoch, NodeId, PoolId};
use leasehold_ledger::time::Moment;
use leasehold_ledger::{AllocationState, Claim, FrozenLease, LeaseRecord, Ledger, Replica};

use crate::bounds::EventBudget;
use crate::clocks::{Age, MAX_AGE, TIMINGS, applied_at};

/// The index of a node. Its node id is higher by one.
pub(crate) type ModelNodeIndex = usize;
pub(crate) type EngineIndex = usize;

pub(crate) const NODES: usize = 2;
pub(crate) const ENGINES: usize = 2;

pub(crate) fn node_id(node: ModelNodeIndex) -> NodeId {
    NodeId(node as u64 + 1)
}

pub(crate) fn node_index(node: NodeId) -> ModelNodeIndex {
    usize::from(node == node_id(1))
}

/// The index of a pool. There is one pool of a production set, and one of an active backup set.
pub(crate) type PoolIndex = usize;
pub(crate) const POOLS: usize = 2;
pub(crate) const PRODUCTION: PoolIndex = 0;
pub(crate) const BACKUP: PoolIndex = 1;

pub(crate) fn pool_id(pool: PoolIndex) -> PoolId {
    if pool == PRODUCTION { PoolId(0) } else { PoolId(1) }
}

pub(crate) fn pool_index(pool: PoolId) -> PoolIndex {
    if pool == pool_id(PRODUCTION) { PRODUCTION } else { BACKUP }
}

#[derive(Clone, Debug)]
pub struct ModelState {
    /// True time. Two states that differ only in this count as one.
    pub(crate) tick: u32,
    /// The committed log. It is the first of `replicas`, if there is one.
    pub(crate) committed: Arc<Replica>,
    /// Each node's ledger and applied times. `None` while the node is down or partitioned, and once it
    /// can't lead any more. When it returns, it installs a snapshot of the newest ledger.
    pub(crate) replicas: [Option<Arc<Replica>>; NODES],
    pub(crate) actors: ActorStates,
    /// When a checkout last moved to each node. The replicas know that, too, but don't show it.
    pub(crate) arrivals: [Moment; NODES],
    pub(crate) lease_times: [LeaseTimeRelevance; NODES],
}

/// When the times of a node's last heartbeat and arrival can affect a later step of this check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseTimeRelevance {
    /// The lease never ends.
    Never,
    WhileLive,
    /// A wait may also be computed after the lease has ended.
    Always,
}

/// Everything outside the replicas: leadership, grantors, engines and the network.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ActorStates {
    pub leader: Option<ModelNodeIndex>,
    /// A former leader that was replaced or partitioned, and still believes that it leads.
    pub deposed: Option<ModelNodeIndex>,
    pub is_partitioned: [bool; NODES],
    pub grantors: [Option<ModelGrantor>; NODES],
    pub engines: [ModelEngine; ENGINES],
    pub in_flight: BTreeSet<ModelMessage>,
    pub late_requests: BTreeSet<LateRequest>,
    /// The events that may still occur.
    pub budget: EventBudget,
    /// Whether a grantor has given substitute units to a checkout that it had handed over earlier.
    /// The checkout then has one more unit of that allocation.
    pub has_substituted_at_source: bool,
    /// Whether a command was not idempotent: applying it twice in a row changed the state again.
    pub is_repeat_applied: bool,
    /// Whether a monotonic counter of the ledger has decreased.
    pub has_regressed: bool,
}

/// A simplified grantor. Each checkout has one unit.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ModelGrantor {
    pub epoch: Epoch,
    /// The sequence number of the last heartbeat sent.
    pub last_seq: u64,
    /// Unacknowledged heartbeats: the sequence number of each, and how long ago it was sent.
    pub unacked_heartbeats: Vec<(u64, Age)>,
    /// How long ago the newest acknowledged heartbeat was sent. The grantor's right to grant
    /// depends on it.
    pub lease_age: Age,
    /// For each pool, the open allocation and its units, as far as the grantor knows. An allocation
    /// is open if its units can serve any checkout, and are not bound to one that moved here.
    pub pool_balances: [Option<(AllocationId, u64)>; POOLS],
    pub checkouts: Vec<ModelCheckout>,
    pub moves: Vec<ModelMove>,
    /// The number of the last operation that the ledger has applied for this lease.
    pub operation: u64,
    /// Whether an operation awaits its commit. The grantor sends only one at a time.
    pub has_operation_in_flight: bool,
    /// Allocations that arrived for checkouts which already had substitute units, and how long ago
    /// they arrived.
    pub superseded: Vec<(AllocationId, Age)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ModelCheckout {
    pub checkout: CheckoutId,
    pub pool: PoolIndex,
    pub allocation: AllocationId,
    /// How long ago the checkout was granted or renewed.
    pub age: Age,
    /// Whether the grantor has asked the ledger to hand the checkout over to another node.
    pub is_departing: bool,
    /// Whether the engine has shown that a reclaimed unit is its own. The ledger does not know that.
    pub is_proven: bool,
}

/// A checkout that is moving to this grantor, because its engine has presented the receipt here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ModelMove {
    /// `None`: the renewal came late, so no engine waits for the answer.
    pub engine: Option<EngineIndex>,
    pub receipt: ModelReceipt,
    pub phase: ModelMovePhase,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ModelMovePhase {
    /// The grantor has not asked the ledger yet.
    Pending,
    /// The reclaim is in flight.
    Requested,
    /// The checkout is live at another node. Either that node hands it over, or this grantor
    /// substitutes free units of its own.
    HandingOver,
    /// The ledger has refused the hand-over, so only a substitute can help.
    AwaitingSubstitute,
    /// The ledger has moved the units to this node, and the grantor has yet to accept them.
    Arriving,
}

/// An engine's proof of its checkout. It names the lease and the allocation that granted it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ModelReceipt {
    pub checkout: CheckoutId,
    pub node: ModelNodeIndex,
    pub epoch: Epoch,
    pub pool: PoolIndex,
    pub allocation: AllocationId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ModelEngine {
    Idle,
    /// `age`: how long ago the engine sent its request.
    Requesting {
        age: Age,
    },
    /// `age`: how long ago the engine sent the last request that was answered. `request_age`: how
    /// long ago it sent the request in flight, if there is one.
    Licensed {
        receipt: ModelReceipt,
        age: Age,
        request_age: Option<Age>,
    },
    /// The engine has checked in, or its checkout has expired.
    Done,
}

/// A request that its engine has stopped waiting for. It reaches any node at any later time, or never.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum LateRequest {
    Renewal(ModelReceipt),
    Checkin(ModelReceipt, CheckinAttempt),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum CheckinAttempt {
    First,
    Retry,
    /// The receipt came after the license had ended. Only this check-in lacks `is_unbroken`.
    AfterLateAnswer,
}

/// A message in flight. It arrives at any later time, or never.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ModelMessage {
    Heartbeat {
        node: ModelNodeIndex,
        epoch: Epoch,
        seq: u64,
    },
    /// The response to a heartbeat. `lost_allocations` are those that the node still relies on,
    /// although they were frozen while it was isolated.
    Acknowledged {
        node: ModelNodeIndex,
        epoch: Epoch,
        seq: u64,
        lost_allocations: Vec<AllocationId>,
    },
    /// The leader has proposed a freeze.
    Freeze {
        node: ModelNodeIndex,
        epoch: Epoch,
        seq: u64,
        silent_ms: u64,
    },
    /// `node` asks the ledger for the units of the checkout that `receipt` names.
    Reclaim {
        node: ModelNodeIndex,
        epoch: Epoch,
        operation: u64,
        receipt: ModelReceipt,
    },
    /// `node` asks the ledger to move one of its running checkouts to the node `to`.
    HandOver {
        node: ModelNodeIndex,
        epoch: Epoch,
        operation: u64,
        receipt: ModelReceipt,
        to: ModelNodeIndex,
    },
    /// `used` has one entry for each unit in use.
    CloseLease {
        node: ModelNodeIndex,
        epoch: Epoch,
        used: Vec<AllocationId>,
    },
    /// One batch of the list of a node that stops.
    ListCall {
        node: ModelNodeIndex,
        epoch: Epoch,
        checkout: CheckoutId,
        allocation: AllocationId,
    },
    Granted {
        engine: EngineIndex,
        receipt: ModelReceipt,
    },
    Renewed {
        engine: EngineIndex,
        receipt: ModelReceipt,
    },
}

impl ModelGrantor {
    /// The grantor of a lease that was just opened. It may not grant before a heartbeat is
    /// acknowledged.
    pub(crate) fn open(epoch: Epoch) -> Self {
        Self {
            epoch,
            last_seq: 0,
            unacked_heartbeats: Vec::new(),
            lease_age: MAX_AGE,
            pool_balances: [None; POOLS],
            checkouts: Vec::new(),
            moves: Vec::new(),
            operation: 0,
            has_operation_in_flight: false,
            superseded: Vec::new(),
        }
    }

    pub(crate) fn free_units(&self, pool: PoolIndex) -> u64 {
        let Some((allocation, units)) = self.pool_balances[pool] else { return 0 };
        let in_use =
            self.checkouts.iter().filter(|entry| entry.allocation == allocation).count() as u64;
        units.saturating_sub(in_use)
    }

    pub(crate) fn checkout(&self, checkout: CheckoutId) -> Option<&ModelCheckout> {
        self.checkouts.iter().find(|entry| entry.checkout == checkout)
    }

    pub(crate) fn checkout_mut(&mut self, checkout: CheckoutId) -> Option<&mut ModelCheckout> {
        self.checkouts.iter_mut().find(|entry| entry.checkout == checkout)
    }

    /// Whether units of `allocation` are free as soon as their checkout has ended.
    pub(crate) fn is_open(&self, allocation: AllocationId) -> bool {
        self.pool_balances.iter().flatten().any(|(open, _)| *open == allocation)
    }

    /// Whether the grantor relies on having units of this allocation.
    pub(crate) fn has_units_of(&self, allocation: AllocationId) -> bool {
        let mut balances = self.pool_balances.iter().flatten();
        balances.any(|(open, units)| *open == allocation && *units > 0)
            || self.checkouts.iter().any(|entry| entry.allocation == allocation)
    }

    pub(crate) fn has_checkout(&self, checkout: CheckoutId) -> bool {
        self.checkouts.iter().any(|entry| entry.checkout == checkout)
    }
}

impl ModelEngine {
    pub(crate) fn receipt(&self) -> Option<ModelReceipt> {
        match self {
            ModelEngine::Licensed { receipt, .. } => Some(*receipt),
            ModelEngine::Idle | ModelEngine::Requesting { .. } | ModelEngine::Done => None,
        }
    }
}

impl ModelState {
    pub(crate) fn ledger(&self) -> &Ledger {
        &self.committed.ledger
    }

    /// Whether `epoch` is the live lease of `node`.
    pub(crate) fn is_leased(&self, node: ModelNodeIndex, epoch: Epoch) -> bool {
        let lease = self.ledger().node(node_id(node)).and_then(|node| node.lease.as_ref());
        lease.is_some_and(|lease| lease.live && lease.epoch == epoch)
    }

    pub(crate) fn has_same_committed_state(&self, other: &Self) -> bool {
        self.digest(&self.committed) == other.digest(&other.committed)
    }

    /// The node's grantor, if its lease still has this epoch.
    pub(crate) fn grantor_in_epoch(
        &mut self,
        node: ModelNodeIndex,
        epoch: Epoch,
    ) -> Option<&mut ModelGrantor> {
        self.actors.grantors[node].as_mut().filter(|grantor| grantor.epoch == epoch)
    }

    /// Ends the node's process, and returns its grantor.
    pub(crate) fn end_process(&mut self, node: ModelNodeIndex) -> Option<ModelGrantor> {
        self.replicas[node] = None;
        // This also ends a partition: the operator repairs the network, too.
        self.actors.is_partitioned[node] = false;
        self.actors.leader.take_if(|leader| *leader == node);
        self.actors.deposed.take_if(|deposed| *deposed == node);
        self.actors.grantors[node].take()
    }

    /// The parts of a replica that can affect later steps. Times are given as ages, capped at the
    /// longest wait that depends on them, so that states which differ only in time are equal.
    fn digest(&self, replica: &Replica) -> Vec<u64> {
        let ledger = &replica.ledger;
        let now = applied_at(self.tick);
        let has_times = self.replicas.iter().any(Option::is_some);
        let mut digest = Vec::with_capacity(64);
        digest.extend(ledger.pools().values().map(|pool| pool.reserve.cast_unsigned()));
        for (node, lease) in ledger.leases() {
            digest.extend(if has_times {
                self.lease_ages_ms(replica, node, lease)
            } else {
                [0; 3]
            });
            let is_live = u64::from(lease.live);
            digest.extend([node.0, lease.epoch.0, lease.seq, is_live, lease.operation]);
            let is_isolated = u64::from(lease.is_isolated);
            digest.extend([u64::from(lease.process.0[0]), is_isolated]);
        }
        for (id, allocation) in ledger.allocations() {
            let state = match allocation.state {
                AllocationState::Live => 0,
                AllocationState::Frozen(FrozenLease::Ended) => 1,
                AllocationState::Frozen(FrozenLease::MaybeLive) => 2,
            };
            let bound = allocation
                .bound
                .map_or([0, 0], |bound| [checkout_low_byte(bound.checkout), bound.origin.0]);
            let frozen_since = replica.applied_times.frozen_since(*id).filter(|_| has_times);
            let frozen_ms = frozen_since.map_or(0, |at| now.since(at).min(unfreeze_wait_ms()));
            let starts_in_ms = frozen_since.map_or(0, |at| at.since(now));
            digest.extend([
                id.0,
                allocation.node.0,
                allocation.epoch.0,
                allocation.units.get(),
                allocation.autonomy_ms,
                state,
            ]);
            digest.extend([bound[0], bound[1], frozen_ms, starts_in_ms]);
            digest.extend(match allocation.claim() {
                Claim::Unproven => [0, 0],
                Claim::Proven => [1, 0],
                Claim::Listed { by } => [2, by.0],
            });
        }
        // This number separates allocations from forwarding records.
        digest.push(u64::MAX);
        for ((from, checkout), to) in ledger.forwarding_records() {
            digest.extend([from.0, checkout_low_byte(*checkout), to.0]);
        }
        digest
    }

    /// The ages that decide when a lease ends, and when the wait for its frozen units is over. Those
    /// that can't affect a later step are 0.
    fn lease_ages_ms(&self, replica: &Replica, node: NodeId, lease: &LeaseRecord) -> [u64; 3] {
        let ledger = &replica.ledger;
        let has_units = ledger.allocations().any(|(_, held)| held.epoch == lease.epoch);
        let relevance = self.lease_times[node_index(node)];
        let is_relevant = match relevance {
            LeaseTimeRelevance::Never => false,
            LeaseTimeRelevance::WhileLive => lease.live,
            LeaseTimeRelevance::Always => lease.live || has_units,
        };
        let last_heartbeat = replica.applied_times.last_heartbeat(node, lease.epoch);
        let Some((_, at)) = last_heartbeat.filter(|_| is_relevant) else { return [0; 3] };
        let now = applied_at(self.tick);
        let window_ms = ledger.max_grant_window_ms(node);
        let waited_ms = |window_ms: u64| {
            now.since(self.arrivals[node_index(node)].max(at + window_ms)).min(unfreeze_wait_ms())
        };
        let is_always = relevance == LeaseTimeRelevance::Always;
        let silent_ms =
            now.since(at).min(window_ms + if is_always { unfreeze_wait_ms() } else { 0 });
        if !has_units && self.actors.budget.draws == 0 {
            // Units can come only with a checkout, and the wait then counts from that move.
            return [silent_ms, 0, 0];
        }
        [silent_ms, waited_ms(TIMINGS.end_lease_after_ms()), waited_ms(window_ms)]
    }

    /// The digest of the committed log, and those of the nodes that differ from it.
    fn digests(&self) -> (Vec<u64>, [Option<Vec<u64>>; NODES]) {
        let committed = self.digest(&self.committed);
        let differing = [0, 1].map(|node: ModelNodeIndex| {
            let replica = self.replicas[node].as_ref()?;
            if Arc::ptr_eq(replica, &self.committed) {
                return None;
            }
            Some(self.digest(replica)).filter(|digest| *digest != committed)
        });
        (committed, differing)
    }
}

/// The wait for frozen units, for a leader that reads its clock late by the margin.
fn unfreeze_wait_ms() -> u64 {
    TIMINGS.unfreeze_after_ms() - TIMINGS.margin_ms
}

/// The last byte of a checkout's id, which is enough to tell the model's checkouts apart.
fn checkout_low_byte(checkout: CheckoutId) -> u64 {
    u64::from(checkout.0[15])
}

impl Hash for ModelState {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.actors.hash(hasher);
        self.digests().hash(hasher);
    }
}

impl PartialEq for ModelState {
    fn eq(&self, other: &Self) -> bool {
        self.actors == other.actors && self.digests() == other.digests()
    }
}
