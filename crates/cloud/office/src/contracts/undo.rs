//! Takes an order back, as a revert does in version control: by a new order, which keeps what others have changed
//! since. This module does no I/O.
//!
//! Afterwards, the sets must be those that the remaining orders give. So a later order about the same contract is in
//! the way, even if it has changed nothing, as when a renewal is booked twice.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::bail;
use leasehold_types::entitlement::{Date, LicenseSet};
use leasehold_types::names::SetName;
use serde::{Deserialize, Serialize};

use crate::calendar::day_of;
use crate::contracts::issuer::{OrderChange, apply_order};
use crate::rejection::RejectionKind::Conflict;
use crate::store::sales::Order;
use crate::text::quoted;

/// All that orders change in an installation.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SoldTerms {
    pub sets: Vec<LicenseSet>,
    pub contact_days: u32,
}

/// What an order is about.
struct OrderEffect<'a> {
    order: &'a Order,
    /// The order itself, or the one that its chain of undos begins with.
    original: &'a Order,
    /// Whether it takes `original` back, and doesn't put it in force.
    is_inverse: bool,
    /// `None` for the orders of releases before 0.4.
    before: Option<SoldTerms>,
    contracts: BTreeSet<SetName>,
}

/// Returns `current` without the order `reference`. `orders` are those of the installation, the oldest first.
pub(crate) fn undo_order(
    orders: &[Order],
    reference: &str,
    current: &SoldTerms,
    today: Date,
) -> anyhow::Result<SoldTerms> {
    let refuse =
        |reason: &str| Conflict.of("undo", format!("order {} {reason}", quoted(reference)));
    let Some(index) = orders.iter().position(|order| order.reference == reference) else {
        bail!(refuse("is not one of this installation"));
    };
    if let Some(earlier) = orders.iter().find(|order| order.undoes() == Some(reference)) {
        bail!(refuse(&format!("was undone already, by {}", quoted(&earlier.reference))));
    }
    let effect = OrderEffect::of(orders, index, current)?;
    let mut later = Vec::new();
    for index in uncanceled(orders, index + 1) {
        later.push(OrderEffect::of(orders, index, current)?);
    }
    later.retain(|other| effect.overlaps(other));
    let inverse = effect.inverse_changes();
    let in_the_way = later.iter().rfind(|other| inverse.is_none() || !other.is_relative());
    if let Some(other) = in_the_way {
        let other = quoted(&other.order.reference);
        bail!(refuse(&format!(
            "is about the same licenses as the later order {other}: undo that first"
        )));
    }
    match (effect.before.as_ref().filter(|_| later.is_empty()), inverse) {
        (Some(before), _) => Ok(effect.restore(before, current)),
        (None, Some(inverse)) => {
            Ok(SoldTerms { sets: apply_order(&current.sets, &inverse, today)?, ..*current })
        }
        (None, None) => bail!(refuse(
            "was placed before release 0.4, so what it replaced is not stored: order the earlier sets"
        )),
    }
}

/// The orders that an undo has taken back, unless that was undone in turn.
pub fn undone_references(orders: &[Order]) -> BTreeSet<&str> {
    let mut undone = BTreeSet::new();
    for order in orders.iter().rev() {
        if !undone.contains(order.reference.as_str()) {
            undone.extend(order.undoes());
        }
    }
    undone
}

/// Whether the last standing order about sets has ended the installation.
pub(crate) fn is_ended(orders: &[Order]) -> bool {
    let undone = undone_references(orders);
    let stands = |order: &&Order| order.undoes().is_none() && !undone.contains(&*order.reference);
    let newest = orders.iter().filter(stands).rfind(|order| !order.changes.is_empty());
    newest.is_some_and(|order| order.changes == [OrderChange::End])
}

/// The terms after the order at `index`. `None` if a release before 0.4 has placed the next one.
pub(crate) fn terms_after(
    orders: &[Order],
    index: usize,
    current: &SoldTerms,
) -> serde_json::Result<Option<SoldTerms>> {
    orders.get(index + 1).map_or(Ok(Some(current.clone())), Order::terms_before)
}

/// The indexes from `first` on, without each pair of an order and its undo.
fn uncanceled(orders: &[Order], first: usize) -> BTreeSet<usize> {
    let mut open = BTreeMap::new();
    for (index, order) in orders.iter().enumerate().skip(first) {
        if order.undoes().and_then(|reference| open.remove(reference)).is_none() {
            open.insert(order.reference.as_str(), index);
        }
    }
    open.into_values().collect()
}

impl Order {
    fn undoes(&self) -> Option<&str> {
        if let [OrderChange::Undo(reference)] = &self.changes[..] { Some(reference) } else { None }
    }
}

impl<'a> OrderEffect<'a> {
    fn of(orders: &'a [Order], index: usize, current: &SoldTerms) -> anyhow::Result<Self> {
        let order = &orders[index];
        let (mut original, mut is_inverse) = (order, false);
        while let Some(reference) = original.undoes()
            && let Some(undone) = orders[..index].iter().find(|other| other.reference == reference)
        {
            (original, is_inverse) = (undone, !is_inverse);
        }
        let before = order.terms_before()?;
        let sets_before = before.as_ref().map_or(&[][..], |terms| &terms.sets);
        let contract_of = |name: &SetName| {
            let set = sets_before.iter().find(|set| set.name == *name);
            set.map_or_else(|| name.clone(), LicenseSet::contract_name)
        };
        let named = original.changes.iter().filter_map(|change| match change {
            OrderChange::Put(set) => Some(set.contract_name()),
            OrderChange::Remove(set)
            | OrderChange::Units { set, .. }
            | OrderChange::Renew { set, .. } => Some(contract_of(set)),
            OrderChange::Undo(_) | OrderChange::End | OrderChange::RenewAll(_) => None,
        });
        let mut contracts: BTreeSet<SetName> = named.collect();
        if original.changes.iter().any(|change| matches!(change, OrderChange::RenewAll(_))) {
            contracts.extend(sets_before.iter().map(LicenseSet::contract_name));
        }
        if let Some(after) = terms_after(orders, index, current)?.filter(|_| before.is_some()) {
            // Any order drops sets that ended long ago, which makes it no order about them.
            let day = day_of(order.placed_at)?;
            let is_end = original.changes == [OrderChange::End];
            let changed = sets_before.iter().chain(&after.sets).filter(|set| {
                !(sets_before.contains(set) && after.sets.contains(set))
                    && (is_end || set.contract_end >= day)
            });
            contracts.extend(changed.map(LicenseSet::contract_name));
        }
        Ok(Self { order, original, is_inverse, before, contracts })
    }

    fn overlaps(&self, later: &Self) -> bool {
        !self.contracts.is_disjoint(&later.contracts)
            || (self.has_contact_days() && later.has_contact_days())
            // An end is about all earlier orders, including those that come back.
            || (later.is_end() && !later.is_inverse && !self.original.changes.is_empty())
            || (self.is_end() && later.order.undoes().is_some())
    }

    fn is_end(&self) -> bool {
        self.original.changes == [OrderChange::End]
    }

    fn has_contact_days(&self) -> bool {
        self.original.contact_days.is_some()
    }

    /// Whether units that an earlier order has added are still there afterwards.
    fn is_relative(&self) -> bool {
        let keeps_units = |change| {
            matches!(
                change,
                &OrderChange::Units { .. } | &OrderChange::Renew { .. } | &OrderChange::RenewAll(_)
            )
        };
        self.original.changes.iter().all(keeps_units)
    }

    /// More or fewer units add up in any sequence. `None`: the order changes something else.
    fn inverse_changes(&self) -> Option<Vec<OrderChange>> {
        let invert = |change: &OrderChange| {
            let OrderChange::Units { set, feature, delta } = change.clone() else { return None };
            let delta = if self.is_inverse { delta } else { delta.checked_neg()? };
            Some(OrderChange::Units { set, feature, delta })
        };
        let inverse: Option<_> = self.original.changes.iter().rev().map(invert).collect();
        inverse.filter(|_| !self.has_contact_days())
    }

    fn restore(&self, before: &SoldTerms, current: &SoldTerms) -> SoldTerms {
        let is_own = |set: &&LicenseSet| self.contracts.contains(&set.contract_name());
        let others = current.sets.iter().filter(|set| !is_own(set));
        SoldTerms {
            sets: others.chain(before.sets.iter().filter(is_own)).cloned().collect(),
            contact_days: if self.has_contact_days() { before } else { current }.contact_days,
        }
    }
}
