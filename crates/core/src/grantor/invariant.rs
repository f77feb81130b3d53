//! Invariants of a grantor's state. They hold between two method calls, whatever engines request, as
//! long as all views come from one ledger. Tests and the simulator check them after each method
//! call. A running node checks them whenever it reads its [status](super::GrantorStatus).

use super::Grantor;
use super::message::FeatureUnits;
use crate::id::{AllocationId, CheckoutId, Epoch};
use crate::units::Units;

/// A broken invariant. Seeing one means a bug in the grantor.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GrantorInvariantError {
    #[error("allotment {allocation} has {units} units: {used} are in use, {returning} going back")]
    MoreThanAllocated { allocation: AllocationId, units: Units, used: Units, returning: Units },
    #[error(
        "a till counts {used} units of allotment {allocation} in use, but checkouts use {in_checkouts}"
    )]
    UsedUnitsDiffer { allocation: AllocationId, used: Units, in_checkouts: Units },
    #[error("the ledger is moving checkout {checkout}, which is not marked as departing")]
    NotDeparting { checkout: CheckoutId },
    #[error("epoch {epoch} is in use, but it must be above {closed} and at most {newest}")]
    WrongEpoch { epoch: Epoch, newest: Epoch, closed: Epoch },
    #[error("the desk has no lease, but still relies on the view of version {view_version}")]
    UnitsWithoutLease { view_version: u64 },
    #[error("{moves} checkouts are claimed, but {deadlines} claims have a deadline")]
    MoveWithoutDeadline { moves: usize, deadlines: usize },
    #[error("running calls need {substitute:?}, but the queue has no entry for them")]
    SubstituteNotQueued { substitute: Vec<FeatureUnits> },
    #[error(
        "{waiting} requests wait, but the queue has {positions} places and {deadlines} deadlines"
    )]
    QueueMismatch { waiting: usize, positions: usize, deadlines: usize },
}

impl Grantor {
    /// Checks each part by itself, and compares the parts that count the same units. The cost grows
    /// with the number of pools, of checkouts that are moving and of different needs in the queue,
    /// not with the number of running checkouts.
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
