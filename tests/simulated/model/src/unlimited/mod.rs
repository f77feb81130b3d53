//! A model of an unlimited autonomy. One node, the *holder*, has two units for two calls, and a record of them on
//! its disk. The ledger is the real one, and the holder's processes are simplified.
//!
//! These units don't depend on the time of a lease, so there are no heartbeats, and the leader's timers for a lease
//! may fire at any moment. A request commits at any later time, even after its sender has died, and reading the answer
//! is a step of its own. That covers partitions and lost answers. The other node uses each unit that it can get.

mod process;
mod steps;

use std::collections::BTreeSet;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use leasehold_ledger::id::{AllocationId, Epoch, NodeId, PoolId};
use leasehold_ledger::{Allocation, AllocationState, Ledger};
use process::{HolderProcess, ModelRecord};
use stateright::{Model, Property};
use steps::{HolderModelStep, HolderRequest};

const HOLDER: NodeId = NodeId(1);
const PEER: NodeId = NodeId(2);
const POOL: PoolId = PoolId(0);
const UNITS: u64 = 2;
const CALLS: usize = 2;
/// The shortest lifetime with which one call can outlast a wait, and another one can't.
const TTL_TICKS: u8 = 2;

/// How often each kind of event may still occur.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct HolderBounds {
    pub name: &'static str,
    restarts: u8,
    /// Requests for a lease.
    opens: u8,
    /// Returns and hand-overs.
    transfers: u8,
    /// Fences, removals, and leases that run out.
    lease_faults: u8,
}

impl HolderBounds {
    const RESTARTS: Self =
        Self { name: "unlimited, restarts", restarts: 2, opens: 0, transfers: 0, lease_faults: 0 };
    const TRANSFER: Self =
        Self { name: "unlimited, transfer", restarts: 1, opens: 1, transfers: 1, lease_faults: 0 };
    const FENCE: Self =
        Self { name: "unlimited, fence", restarts: 1, opens: 1, transfers: 0, lease_faults: 1 };
    pub const QUICK: [Self; 3] = [Self::RESTARTS, Self::TRANSFER, Self::FENCE];
    pub const COMBINED: Self =
        Self { name: "unlimited, combined", restarts: 2, opens: 1, transfers: 1, lease_faults: 1 };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HolderMutation {
    SilenceFrees,
    PoweredOffFrees,
    RemovalFrees,
    OpenLeaseFrees,
    TransferBeforeWrite,
    SurrenderBeforeWrite,
    NoGracePeriod,
    ReturnsUnclaimed,
    RenewsHandedOver,
    ListUsedTwice,
    ReceiptProvesClaim,
    UnrecordedAreFree,
}

impl HolderMutation {
    /// Each mutation, the bounds that refute it, and its title.
    pub(crate) const ALL: [(Self, HolderBounds, &str); 12] = [
        (Self::SilenceFrees, HolderBounds::FENCE, "the end of a lease frees unlimited units"),
        (Self::PoweredOffFrees, HolderBounds::FENCE, "--powered-off frees unlimited units"),
        (Self::RemovalFrees, HolderBounds::FENCE, "a removal frees unlimited units"),
        (Self::OpenLeaseFrees, HolderBounds::TRANSFER, "a new lease frees unlimited units"),
        (Self::TransferBeforeWrite, HolderBounds::TRANSFER, "the record shrinks after a return"),
        (Self::SurrenderBeforeWrite, HolderBounds::FENCE, "the record shrinks after a surrender"),
        (Self::NoGracePeriod, HolderBounds::RESTARTS, "a crashed node grants at once"),
        (Self::ReturnsUnclaimed, HolderBounds::TRANSFER, "a node returns unclaimed units"),
        (Self::RenewsHandedOver, HolderBounds::TRANSFER, "a handed-over call claims a unit"),
        (Self::ListUsedTwice, HolderBounds::RESTARTS, "the list of a planned stop is used twice"),
        (Self::ReceiptProvesClaim, HolderBounds::RESTARTS, "any receipt proves a claim"),
        (Self::UnrecordedAreFree, HolderBounds::TRANSFER, "units that the record lacks are free"),
    ];
}

pub(crate) struct HolderModel {
    pub(crate) bounds: HolderBounds,
    pub(crate) mutation: Option<HolderMutation>,
}

#[derive(Clone, Debug, PartialEq, Hash)]
pub(crate) struct HolderState {
    ledger: SharedLedger,
    /// The holder's only allocation.
    allocation: AllocationId,
    /// For how long the allocation has been frozen with an ended lease.
    frozen_ticks: u8,
    disk: ModelRecord,
    process: Option<HolderProcess>,
    /// For each call that has begun: for how many more ticks it relies on a unit of the holder. At 0 it has ended or
    /// moved, but its requests may still arrive.
    calls: [Option<u8>; CALLS],
    /// The calls whose units the ledger has moved to the other node.
    has_moved: [bool; CALLS],
    in_flight: BTreeSet<HolderRequest>,
    budget: HolderBounds,
}

/// Compares only those parts of a ledger that can affect a later step.
#[derive(Clone, Debug)]
struct SharedLedger(Arc<Ledger>);

impl SharedLedger {
    fn digest(&self) -> impl Hash + PartialEq + use<> {
        let member = self.0.node(HOLDER).map(|member| {
            let lease = member.lease.as_ref().map(|lease| {
                (lease.epoch, lease.process, lease.live, lease.is_isolated, lease.operation)
            });
            (member.removed, member.fence.is_some(), lease)
        });
        let allocations = self.0.allocations().map(|(id, held)| {
            (*id, held.units.get(), held.state == AllocationState::Live, held.is_unlimited())
        });
        (member, allocations.collect::<Vec<_>>())
    }
}

impl Hash for SharedLedger {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.digest().hash(hasher);
    }
}

impl PartialEq for SharedLedger {
    fn eq(&self, other: &Self) -> bool {
        self.digest() == other.digest()
    }
}

impl HolderState {
    fn held(&self) -> Option<&Allocation> {
        self.ledger.0.allocation(self.allocation)
    }

    /// The units that the ledger keeps from the other node.
    fn held_units(&self) -> u64 {
        self.held().map_or(0, Allocation::license_units)
    }

    fn running_calls(&self) -> u64 {
        self.calls.iter().filter(|ticks| **ticks > Some(0)).count() as u64
    }

    fn has_process(&self, condition: impl FnOnce(&HolderProcess) -> bool) -> bool {
        self.process.as_ref().is_some_and(condition)
    }
}

impl Model for HolderModel {
    type State = HolderState;
    type Action = HolderModelStep;

    /// The record grows only after units have arrived, so it may lack some.
    fn init_states(&self) -> Vec<HolderState> {
        (0..=UNITS).map(|recorded_units| HolderState::new(self.bounds, recorded_units)).collect()
    }

    fn actions(&self, state: &HolderState, steps: &mut Vec<HolderModelStep>) {
        state.add_steps(steps);
    }

    fn next_state(&self, state: &HolderState, step: HolderModelStep) -> Option<HolderState> {
        let mut next = state.clone();
        next.perform(step, self.mutation)?;
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            // Free units count, because a further caller would get them.
            Property::always("never over-issued", |_, state: &HolderState| {
                let free = state.process.as_ref().map_or(0, HolderProcess::free);
                state.running_calls() + free <= state.held_units()
            }),
            Property::sometimes(
                "a successor renews a call without a lease",
                |_, state: &HolderState| {
                    state.running_calls() == UNITS
                        && state.has_process(|process| {
                            process.epoch.is_none()
                                && process.in_use() == UNITS
                                && process.grace_ticks > 0
                        })
                },
            ),
            Property::sometimes("a successor has free units at once", |_, state: &HolderState| {
                state.has_process(|process| process.grace_ticks == TTL_TICKS && process.free() > 0)
            }),
            Property::sometimes("a new lease has inherited units", |_, state: &HolderState| {
                // Epochs and allocations share one counter.
                state.has_process(|process| {
                    process.epoch > Some(Epoch(state.allocation.0)) && process.free() == UNITS
                })
            }),
            Property::sometimes("an unlimited unit was handed over", |_, state: &HolderState| {
                state.has_moved.contains(&true)
            }),
            Property::sometimes("a fenced holder's units are back", |_, state: &HolderState| {
                state.is_excluded() && state.held_units() == 0
            }),
        ]
    }
}

/// Disables a step unless `condition` holds.
fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}
