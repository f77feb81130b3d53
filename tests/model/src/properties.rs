//! Rules that must hold in every state, and situations that must occur in some state.

use std::collections::BTreeMap;

use leasehold_core::id::AllocationId;
use leasehold_core::ledger::{AllocationState, FrozenLease};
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
            "no node lends under a lease that others may treat as ended",
            |model: &LeaseModel, state: &ModelState| {
                state.ledger().allocations().all(|(id, it)| {
                    let has_ended = it.state == AllocationState::Frozen(FrozenLease::Ended);
                    let node = node_index(it.node);
                    let pool = pool_index(it.pool);
                    let lends = state.actors.grantors[node].as_ref().is_some_and(|grantor| {
                        let is_its_own = grantor.epoch == it.epoch && grantor.has_units_of(*id);
                        is_its_own && model.may_grant_from(node, grantor, pool)
                    });
                    !(has_ended && lends)
                })
            },
        ),
        Property::always(
            "no checkout takes units twice from one allotment",
            |_, state: &ModelState| {
                let mut taken: BTreeMap<(AllocationId, u8), u64> = BTreeMap::new();
                for (_, allocation) in state.ledger().allocations() {
                    if let Some(it) = allocation.bound {
                        *taken.entry((it.origin, it.checkout.0[15])).or_default() +=
                            allocation.units.get();
                    }
                }
                // A grantor may cover a checkout that it had handed over. That takes one more unit of the
                // allocation.
                let most = 1 + u64::from(state.actors.has_substituted_at_source);
                taken.values().all(|units| *units <= most)
            },
        ),
        Property::always(
            "the ledger never says that a valid checkout has ended",
            |model: &LeaseModel, state: &ModelState| {
                valid_receipts(model, state)
                    .all(|it| state.ledger().allocation(current_allocation(state, it)).is_some())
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
                let all: u64 = model.bounds.production_units.iter().sum();
                state.ledger().reserve(pool_id(PRODUCTION)).get() == all
            },
        ),
    ]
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
    let moves: BTreeMap<_, _> = state.ledger().forwarding_records().collect();
    let mut at = receipt.allocation;
    while let Some(next) = moves.get(&(at, receipt.checkout)) {
        at = **next;
    }
    at
}

/// The allocation from which the units of this one first came.
fn origin_allocation(state: &ModelState, id: AllocationId) -> AllocationId {
    let bound = state.ledger().allocation(id).and_then(|it| it.bound);
    bound.map_or(id, |bound| bound.origin)
}

/// Whether there are enough units for all checkouts in use. Units and checkouts are compared by the
/// allocation from which they first came, so moved ones are included.
fn are_all_backed(model: &LeaseModel, state: &ModelState) -> bool {
    let mut spare: BTreeMap<AllocationId, i64> = BTreeMap::new();
    for (id, allocation) in state.ledger().allocations() {
        *spare.entry(origin_allocation(state, *id)).or_default() +=
            allocation.units.get().cast_signed();
    }
    for receipt in valid_receipts(model, state) {
        *spare.entry(origin_allocation(state, current_allocation(state, receipt))).or_default() -=
            1;
    }
    spare.values().all(|units| *units >= 0)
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
        let bound = state.ledger().allocation(receipt.allocation).and_then(|it| it.bound);
        let origin = bound.and_then(|bound| state.ledger().allocation(bound.origin));
        origin.is_some_and(|origin| matches!(origin.state, AllocationState::Frozen(_)))
    })
}
