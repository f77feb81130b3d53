//! Consistency checks for the grantor, the part of a node that grants license units to engines. For
//! example, it must never have more units in use than the cluster has allocated to its node.
//!
//! The invariants hold between any two method calls, whatever engines request, as long as all views
//! come from one ledger (the Raft-replicated record of allocations). Tests and the simulator check
//! them after each method call. A running node checks them whenever it reads its
//! [status](super::GrantorStatus).

use super::Grantor;
use super::message::FeatureUnits;
use crate::id::{AllocationId, CheckoutId, Epoch};
use crate::units::Units;

/// A broken invariant. Seeing one means a bug in the grantor.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GrantorInvariantError {
    /// More units are in use or being returned than the allocation has.
    #[error("allotment {allocation} has {units} units: {used} are in use, {returning} going back")]
    MoreThanAllocated { allocation: AllocationId, units: Units, used: Units, returning: Units },
    #[error(
        "a till counts {used} units of allotment {allocation} in use, but checkouts use {in_checkouts}"
    )]
    /// The pool balances and the checkout table disagree on the units in use.
    UsedUnitsDiffer { allocation: AllocationId, used: Units, in_checkouts: Units },
    /// A checkout is being handed over to another node, but the checkout table doesn't show that.
    #[error("the ledger is moving checkout {checkout}, which is not marked as departing")]
    NotDeparting { checkout: CheckoutId },
    /// The lease's epoch (its sequence number) has already ended, or is above the newest known one.
    #[error("epoch {epoch} is in use, but it must be above {closed} and at most {newest}")]
    WrongEpoch { epoch: Epoch, newest: Epoch, closed: Epoch },
    /// The grantor did not drop its allocations when its lease ended.
    #[error("the desk has no lease, but still relies on the view of version {view_version}")]
    UnitsWithoutLease { view_version: u64 },
    /// The deadline index of the checkouts that are moving to this node is out of sync.
    #[error("{moves} checkouts are claimed, but {deadlines} claims have a deadline")]
    MoveWithoutDeadline { moves: usize, deadlines: usize },
    /// Checkouts from another node wait for substitute units, but are missing from the wait queue.
    #[error("running calls need {substitute:?}, but the queue has no entry for them")]
    SubstituteNotQueued { substitute: Vec<FeatureUnits> },
    #[error(
        "{waiting} requests wait, but the queue has {positions} places and {deadlines} deadlines"
    )]
    /// The indexes of the wait queue are out of sync.
    QueueMismatch { waiting: usize, positions: usize, deadlines: usize },
}

impl Grantor {
    /// Checks each component by itself, and compares the components that count the same units. The
    /// cost grows with the number of pools, of checkouts that are moving and of distinct requests
    /// in the queue, not with the number of running checkouts.
    ///
    /// # Errors
    /// The first broken invariant.
    pub fn check_invariants(&self) -> Result<(), GrantorInvariantError> {
        self.lease.check_invariants()?;
        self.balances.check_invariants(|allocation| self.checkouts.units_in_use(allocation))?;
        self.outgoing_moves.check_invariants(&self.checkouts)?;
        self.queue.check_invariants()?;
        self.moves.check_invariants(&self.queue)
    }
}
