//! Invariant checks for the ledger, the Raft state machine that records how many license units each
//! node may grant. The main invariant is conservation: every unit of a *pool* (one feature of one
//! license set) is either in the pool's *reserve*, or in exactly one *allocation* (units that one
//! node holds). An allocation is *live* while its node may grant the units, and *frozen* after the
//! node's lease has ended.
//!
//! [`Ledger::check_invariants`] checks one state, and [`check_transition`] two successive states.
//! Debug builds and the simulator check the invariants as they apply commands. In production, each
//! node checks them periodically, and reports a violation as a metric.

use std::collections::BTreeMap;

use leasehold_types::limits::SEQUENCE_NUMBER_MAX;

use crate::id::{AllocationId, CheckoutId, NodeId, PoolId};
use crate::units::Units;
use crate::{AllocationState, Ledger, Level};

/// A broken invariant. It means a bug in the ledger, or damaged data from elsewhere.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvariantViolation {
    #[error("pool {pool}: reserve {reserve} + allotted {allocated} is not {entitled}, as entitled")]
    Conservation { pool: PoolId, reserve: i64, allocated: Units, entitled: Units },
    #[error("more units of pool {pool} are allotted than any pool can have")]
    TooManyAllocated { pool: PoolId },
    #[error("{name} is {value}, which is higher than any ledger can have counted")]
    CountTooHigh { name: &'static str, value: u64 },
    #[error("the traces of a checkout that left allotment {allocation} form a cycle")]
    ForwardingCycle { allocation: AllocationId },
    #[error("allotment {allocation} is live, but its lease has ended")]
    LiveWithoutLease { allocation: AllocationId },
    #[error("a node may grant allotment {allocation} for longer than the ledger waits for its end")]
    AutonomyExceedsWait { allocation: AllocationId },
    #[error("allotment {allocation} names pool {pool}, which does not exist")]
    UnknownPool { allocation: AllocationId, pool: PoolId },
    #[error("number {number} was given out twice, or its counter went back")]
    NumberReused { number: u64 },
    #[error("the number of node {node}'s epoch, heartbeat or operation went back")]
    LeaseWentBack { node: NodeId },
    #[error("the entitlement's serial went back to {serial}")]
    SerialWentBack { serial: u64 },
    #[error("the format level went back to {level}")]
    LevelWentBack { level: Level },
    #[error("a total of counted usage, or the number of a node's last segment, went back")]
    UsageWentBack,
    #[error(
        "the number of a report or key set went back, or the content of report {seq} has changed"
    )]
    ReportChanged { seq: u64 },
}

impl Ledger {
    /// Checks what must hold in every state.
    ///
    /// # Errors
    /// The first invariant that is broken.
    pub fn check_invariants(&self) -> Result<(), InvariantViolation> {
        self.check_conservation()?;
        self.check_forwarding_acyclic()?;
        // Pools, changes of the timings and epochs (leases) are numbered by counters. No number may
        // be ahead of its counter, because the counter would issue it again.
        if let Some((id, _)) = self.pools.last_key_value()
            && *id >= self.pools.next_id()
        {
            return Err(InvariantViolation::NumberReused { number: id.0.into() });
        }
        if self.timings_change_number() > self.last_number {
            return Err(InvariantViolation::NumberReused { number: self.timings_change_number() });
        }
        if let Some((_, lease)) = self.leases().find(|(_, lease)| lease.epoch.0 > self.last_number)
        {
            return Err(InvariantViolation::NumberReused { number: lease.epoch.0 });
        }
        for (id, allocation) in self.allocations.iter() {
            if allocation.state == AllocationState::Live && !self.is_under_live_lease(allocation) {
                return Err(InvariantViolation::LiveWithoutLease { allocation: *id });
            }
            let configured_ms = self.configured_autonomy_ms(allocation.node, allocation.pool);
            // `configured_ms` is how long the node may keep granting these units while it is cut
            // off from the leader. `allocation.autonomy_ms` is how long the ledger waits before it
            // freezes them, so it must not be shorter.
            if allocation.state == AllocationState::Live && allocation.autonomy_ms < configured_ms {
                return Err(InvariantViolation::AutonomyExceedsWait { allocation: *id });
            }
            if id.0 > self.last_number {
                return Err(InvariantViolation::NumberReused { number: id.0 });
            }
        }
        Ok(())
    }

    /// Checks a ledger that came from elsewhere, such as a snapshot: every invariant holds, and no
    /// counter is close to its maximum.
    ///
    /// # Errors
    /// The first check that fails.
    pub fn check_untrusted(&self) -> Result<(), InvariantViolation> {
        self.check_invariants()?;
        self.check_counter_limits()
    }

    /// Checks that the forwarding records of each checkout form no cycle. Such a record is an edge
    /// from the allocation that a checkout has left to the one that it went to.
    ///
    /// Most edges lead to a new allocation, which has a higher id. Only an edge from merging two
    /// allocations of one node may lead to a lower id. Every cycle contains such a backward edge,
    /// so it is enough to start a walk at each of them. Takes time in proportion to the records.
    fn check_forwarding_acyclic(&self) -> Result<(), InvariantViolation> {
        // The allocations visited, each with the start of the walk that visited it.
        let mut visited: BTreeMap<(CheckoutId, AllocationId), AllocationId> = BTreeMap::new();
        let backward_edges = self.forwarding.by_checkout().filter(|(_, from, to)| to <= from);
        for (checkout, start, _) in backward_edges {
            let mut current = start;
            while let Some(next) = self.forwarding.get(current, checkout) {
                match visited.insert((checkout, current), start) {
                    Some(walk_start) if walk_start == start => {
                        return Err(InvariantViolation::ForwardingCycle { allocation: start });
                    }
                    // An earlier walk has followed the records from here on.
                    Some(_) => break,
                    None => current = next,
                }
            }
        }
        Ok(())
    }

    /// Conservation: per pool, `reserve + Σ live + Σ frozen = entitled units`.
    fn check_conservation(&self) -> Result<(), InvariantViolation> {
        let mut allocated_by_pool: BTreeMap<PoolId, Units> = BTreeMap::new();
        for (id, allocation) in self.allocations.iter() {
            let pool = allocation.pool.whole();
            if !self.pools.contains_key(&pool) && !self.policy().caps().contains_key(&pool) {
                return Err(InvariantViolation::UnknownPool {
                    allocation: *id,
                    pool: allocation.pool,
                });
            }
            let sum = allocated_by_pool.entry(pool).or_default();
            *sum = sum
                .checked_add(allocation.units)
                .ok_or(InvariantViolation::TooManyAllocated { pool })?;
        }
        for (id, pool) in self.pools.iter() {
            let allocated = allocated_by_pool.get(id).copied().unwrap_or_default();
            let entitled = pool.spec.entitled;
            if pool.reserve.checked_add(allocated.to_signed()) != Some(entitled.to_signed()) {
                return Err(InvariantViolation::Conservation {
                    pool: *id,
                    reserve: pool.reserve,
                    allocated,
                    entitled,
                });
            }
        }
        Ok(())
    }

    /// Checks that no counter is so high that it could overflow.
    fn check_counter_limits(&self) -> Result<(), InvariantViolation> {
        let operations = self.leases().map(|(_, lease)| ("operation", lease.operation));
        let counts = [
            ("version", self.version()),
            ("last_number", self.last_number),
            ("catalog_version", self.catalog_version),
            ("clock", self.clock_ms()),
            ("segment of usage", self.usage.max_segment_number()),
            ("report", self.cloud.last_seq()),
            ("receipt key", self.receipt_keys.newest_number().unwrap_or(0)),
            // Pool numbers have only 32 bits. The shift scales them to the 64-bit limit.
            ("pool number", u64::from(self.pools.next_id().0) << 32),
            ("event number", self.events.entries.back().map_or(0, |event| event.number)),
        ];
        let mut counters = counts.into_iter().chain(operations);
        match counters.find(|(_, value)| *value > SEQUENCE_NUMBER_MAX) {
            Some((name, value)) => Err(InvariantViolation::CountTooHigh { name, value }),
            None => Ok(()),
        }
    }

    fn is_under_live_lease(&self, allocation: &super::Allocation) -> bool {
        let lease = self.lease(allocation.node);
        lease.is_some_and(|lease| lease.live && lease.epoch == allocation.epoch)
    }
}

/// Checks what must hold between a state and a later one: numbers only rise.
///
/// # Errors
/// The first invariant that is broken.
pub fn check_transition(before: &Ledger, after: &Ledger) -> Result<(), InvariantViolation> {
    if after.last_number < before.last_number {
        return Err(InvariantViolation::NumberReused { number: after.last_number });
    }
    for (id, _) in after.allocations.iter() {
        let is_new = !before.allocations.contains(*id);
        if is_new && id.0 <= before.last_number {
            return Err(InvariantViolation::NumberReused { number: id.0 });
        }
    }
    for (node, old) in before.leases() {
        let Some(new) = after.lease(node) else { continue };
        let same_epoch_went_back =
            new.epoch == old.epoch && (new.seq < old.seq || new.operation < old.operation);
        if new.epoch < old.epoch || same_epoch_went_back {
            return Err(InvariantViolation::LeaseWentBack { node });
        }
    }
    let serial = |ledger: &Ledger| ledger.entitlement_serial().unwrap_or(0);
    if serial(after) < serial(before) {
        return Err(InvariantViolation::SerialWentBack { serial: serial(after) });
    }
    if after.level < before.level {
        return Err(InvariantViolation::LevelWentBack { level: after.level });
    }
    if !after.usage.is_valid_successor_of(&before.usage) {
        return Err(InvariantViolation::UsageWentBack);
    }
    if !after.cloud.is_valid_successor_of(&before.cloud) {
        return Err(InvariantViolation::ReportChanged { seq: after.cloud.last_seq() });
    }
    Ok(())
}
