//! The properties that the model checker verifies: invariants (`always`) that must hold in every
//! state, and situations (`sometimes`) that some state must reach.
//!
//! The ledger gives license units to nodes in *allocations*. An engine's *receipt* names the
//! allocation of its unit. When a checkout moves to another node, its unit goes into a new
//! allocation that is *bound* to this checkout and remembers its *origin*. A *frozen* allocation
//! belongs to a lease that was ended.

use std::collections::BTreeMap;

use leasehold_ledger::id::AllocationId;
use leasehold_ledger::{AllocationState, FrozenLease};
use stateright::Property;

use crate::protocol::LeaseModel;
use crate::state::{
    ModelEngine, ModelReceipt, ModelState, POOLS, PRODUCTION, node_index, pool_id, pool_index,
};

pub(crate) fn all() -> Vec<Property<LeaseModel>> {
    vec![
        Property::always("never over-issued", |model: &LeaseModel, state: &ModelState| {
            let entitled = [model.bounds.production_units, model.bounds.backup_units];
            (0..POOLS).all(|pool| {
                let used = valid_receipts(model, state).filter(|receipt| receipt.pool == pool);
                used.count() as u64 <= entitled[pool].iter().sum()
            })
        }),
        Property::always("every valid checkout is backed by units", are_all_backed),
        Property::always(
            "no node grants under a lease that others may treat as ended",
            no_node_grants_under_ended_lease,
        ),
        Property::always(
            "no checkout takes units twice from one allocation",
            no_checkout_takes_units_twice,
        ),
        Property::always(
            "the ledger never says that a valid checkout has ended",
            |model: &LeaseModel, state: &ModelState| {
                valid_receipts(model, state).all(|receipt| {
                    state.ledger().allocation(current_allocation(state, receipt)).is_some()
                })
            },
        ),
        Property::always("conservation", |_, state: &ModelState| {
            state.ledger().check_invariants().is_ok()
        }),
        Property::always("numbers only rise", |_, state: &ModelState| !state.actors.has_regressed),
        Property::always("a repeated command changes nothing", |_, state: &ModelState| {
            !state.actors.is_repeat_applied
        }),
        Property::sometimes(
            "a reclaim with an expired receipt takes the units of another checkout",
            |model: &LeaseModel, state: &ModelState| !has_units_for_each_checkout(model, state),
        ),
        Property::sometimes("a reclaimed checkout is in use", is_reclaimed_checkout_in_use),
        Property::sometimes(
            "all units can be drawn again",
            |model: &LeaseModel, state: &ModelState| {
                let entitled: u64 = model.bounds.production_units.iter().sum();
                state.ledger().reserve(pool_id(PRODUCTION)).get() == entitled
            },
        ),
    ]
}

/// Whether every node has stopped granting from the allocations whose lease the ledger treats as
/// certainly ended.
fn no_node_grants_under_ended_lease(model: &LeaseModel, state: &ModelState) -> bool {
    state.ledger().allocations().all(|(id, allocation)| {
        let has_ended = allocation.state == AllocationState::Frozen(FrozenLease::Ended);
        let node = node_index(allocation.node);
        let pool = pool_index(allocation.pool);
        let may_grant = state.actors.grantors[node].as_ref().is_some_and(|grantor| {
            let holds_units = grantor.epoch == allocation.epoch && grantor.has_units_of(*id);
            holds_units && model.may_grant_from(node, grantor, pool)
        });
        !(has_ended && may_grant)
    })
}

/// Whether each checkout has moved at most one unit out of each allocation.
fn no_checkout_takes_units_twice(_: &LeaseModel, state: &ModelState) -> bool {
    // By origin, and by the last byte of the checkout's id.
    let mut moved_units: BTreeMap<(AllocationId, u8), u64> = BTreeMap::new();
    for (_, allocation) in state.ledger().allocations() {
        if let Some(bound) = allocation.bound {
            let key = (bound.origin, bound.checkout.0[15]);
            *moved_units.entry(key).or_default() += allocation.units.get();
        }
    }
    // A node may give a substitute unit to a checkout that it had handed over. That takes one more
    // unit of the allocation.
    let max_units = 1 + u64::from(state.actors.has_substituted_at_source);
    moved_units.values().all(|units| *units <= max_units)
}

/// The receipts that engines may use now.
fn valid_receipts<'a>(
    model: &'a LeaseModel,
    state: &'a ModelState,
) -> impl Iterator<Item = ModelReceipt> + 'a {
    state.actors.engines.iter().filter_map(|engine| match engine {
        ModelEngine::Licensed { receipt, age, .. } if model.is_valid(*age) => Some(*receipt),
        ModelEngine::Idle
        | ModelEngine::Requesting { .. }
        | ModelEngine::Licensed { .. }
        | ModelEngine::Done => None,
    })
}

/// The allocation that has the checkout's unit now, after all moves in the ledger.
fn current_allocation(state: &ModelState, receipt: ModelReceipt) -> AllocationId {
    let forwarding_records: BTreeMap<_, _> = state.ledger().forwarding_records().collect();
    let mut allocation = receipt.allocation;
    while let Some(next) = forwarding_records.get(&(allocation, receipt.checkout)) {
        allocation = **next;
    }
    allocation
}

/// The allocation from which the units of this one first came.
fn origin_allocation(state: &ModelState, id: AllocationId) -> AllocationId {
    let bound = state.ledger().allocation(id).and_then(|allocation| allocation.bound);
    bound.map_or(id, |bound| bound.origin)
}

/// Whether there are enough units for all checkouts in use. Units and checkouts are compared by the
/// allocation from which they first came, so moved ones are included.
fn are_all_backed(model: &LeaseModel, state: &ModelState) -> bool {
    let mut surplus: BTreeMap<AllocationId, i64> = BTreeMap::new();
    for (id, allocation) in state.ledger().allocations() {
        *surplus.entry(origin_allocation(state, *id)).or_default() +=
            allocation.units.get().cast_signed();
    }
    for receipt in valid_receipts(model, state) {
        *surplus
            .entry(origin_allocation(state, current_allocation(state, receipt)))
            .or_default() -= 1;
    }
    surplus.values().all(|units| *units >= 0)
}

/// Whether each allocation has a unit for each checkout in use that leads to it.
fn has_units_for_each_checkout(model: &LeaseModel, state: &ModelState) -> bool {
    let mut used: BTreeMap<AllocationId, u64> = BTreeMap::new();
    for receipt in valid_receipts(model, state) {
        *used.entry(current_allocation(state, receipt)).or_default() += 1;
    }
    used.iter().all(|(id, units)| {
        state.ledger().allocation(*id).is_some_and(|allocation| allocation.units.get() >= *units)
    })
}

/// Whether an engine uses a unit that moved with its checkout out of a frozen allocation.
fn is_reclaimed_checkout_in_use(model: &LeaseModel, state: &ModelState) -> bool {
    valid_receipts(model, state).any(|receipt| {
        let bound =
            state.ledger().allocation(receipt.allocation).and_then(|allocation| allocation.bound);
        let origin = bound.and_then(|bound| state.ledger().allocation(bound.origin));
        origin.is_some_and(|origin| matches!(origin.state, AllocationState::Frozen(_)))
    })
}
