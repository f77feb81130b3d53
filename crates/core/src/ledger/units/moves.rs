//! Running checkouts that change nodes: reclaimed from a dead node, or handed over by a live one.
//!
//! When a checkout moves from node X to node Y, its units go from their allocation to a new one of
//! Y, which is bound to the checkout. The move leaves a trace, so that the same receipt always
//! leads to the same units, and never to others.
//!
//! ```text
//! allocation of X ──Reclaim, HandOver──▶ bound to the checkout ──Merge──▶ units that Y drew itself
//!       └ trace, until its receipts expire       └ trace, until receipts that name it expire
//! ```
//!
//! Merging keeps the ledger small, because each bound allocation is a row of its own. Without
//! merging, a node that took over from another would have as many rows as calls, for hours.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize, Serializer};

use crate::id::{AllocationId, CheckoutId, NodeId};
use crate::ledger::command::{ActionOutcome, ActionRefusal, AllocationLine};
use crate::ledger::units::operate::LeaseHolder;
use crate::ledger::{AllocationState, CheckoutBinding, FrozenLease, Ledger};
use crate::limits::LINES_PER_RECEIPT_MAX;
use crate::units::Units;

/// The traces of all checkouts that left an allocation.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(from = "BTreeMap<(AllocationId, CheckoutId), AllocationId>")]
pub(crate) struct ForwardingRecords {
    /// For each allocation and each checkout that left it: the allocation that the checkout went to.
    #[serde(rename = "to")]
    targets: BTreeMap<(AllocationId, CheckoutId), AllocationId>,
    /// The keys of `to`, ordered by checkout. Not stored.
    sources: BTreeSet<(CheckoutId, AllocationId)>,
}

impl ForwardingRecords {
    pub(crate) fn iter(
        &self,
    ) -> impl Iterator<Item = (&(AllocationId, CheckoutId), &AllocationId)> {
        self.targets.iter()
    }

    pub(crate) fn get(&self, from: AllocationId, checkout: CheckoutId) -> Option<AllocationId> {
        self.targets.get(&(from, checkout)).copied()
    }

    pub(crate) fn insert(&mut self, from: AllocationId, checkout: CheckoutId, to: AllocationId) {
        self.targets.insert((from, checkout), to);
        self.sources.insert((checkout, from));
    }

    /// All traces, grouped by checkout, as (checkout, former allocation, next allocation).
    pub(crate) fn by_checkout(
        &self,
    ) -> impl Iterator<Item = (CheckoutId, AllocationId, AllocationId)> {
        let traces = self.sources.iter();
        traces.filter_map(|(checkout, from)| Some((*checkout, *from, self.get(*from, *checkout)?)))
    }

    /// The allocations that a checkout has left.
    fn sources_of(&self, checkout: CheckoutId) -> Vec<AllocationId> {
        let all = (checkout, AllocationId(0))..=(checkout, AllocationId(u64::MAX));
        self.sources.range(all).map(|(_, from)| *from).collect()
    }

    /// Whether a trace of any checkout leads from this allocation.
    pub(crate) fn has_records_from(&self, from: AllocationId) -> bool {
        let all = (from, CheckoutId([0; 16]))..=(from, CheckoutId([0xff; 16]));
        self.targets.range(all).next().is_some()
    }

    fn remove(&mut self, from: AllocationId, checkout: CheckoutId) {
        self.targets.remove(&(from, checkout));
        self.sources.remove(&(checkout, from));
    }

    pub(crate) fn remove_all_from(&mut self, from: AllocationId) {
        let all = (from, CheckoutId([0; 16]))..=(from, CheckoutId([0xff; 16]));
        let gone: Vec<CheckoutId> = self.targets.range(all).map(|((_, it), _)| *it).collect();
        gone.into_iter().for_each(|checkout| self.remove(from, checkout));
    }
}

impl PartialEq for ForwardingRecords {
    fn eq(&self, other: &Self) -> bool {
        self.targets == other.targets
    }
}

impl Eq for ForwardingRecords {}

impl Serialize for ForwardingRecords {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.targets.serialize(serializer)
    }
}

impl From<BTreeMap<(AllocationId, CheckoutId), AllocationId>> for ForwardingRecords {
    fn from(to: BTreeMap<(AllocationId, CheckoutId), AllocationId>) -> Self {
        let sources = to.keys().map(|(from, checkout)| (*checkout, *from)).collect();
        Self { targets: to, sources }
    }
}

impl Ledger {
    /// Moves a checkout to `holder` from nodes whose lease has ended: all its lines, or none.
    pub(crate) fn reclaim(
        &mut self,
        holder: LeaseHolder,
        checkout: CheckoutId,
        lines: &[AllocationLine],
    ) -> Result<ActionOutcome, ActionRefusal> {
        require_valid_lines(lines)?;
        if self.is_isolated(holder.node) {
            return Err(ActionRefusal::Isolated);
        }
        let mut frozen = Vec::with_capacity(lines.len());
        let mut withheld = Vec::new();
        for line in lines {
            let at = self.follow_forwarding(line.allocation, checkout)?;
            let allocation = self.allocations.get(at).ok_or(ActionRefusal::UnknownAllocation)?;
            match allocation.state {
                AllocationState::Live if self.is_isolated(allocation.node) => {
                    withheld.push(line.allocation);
                    continue;
                }
                // One live line is enough for the answer, because its node knows the whole
                // checkout.
                AllocationState::Live => {
                    return Ok(ActionOutcome::LiveAt { node: allocation.node });
                }
                AllocationState::Frozen(FrozenLease::MaybeLive) => {
                    withheld.push(line.allocation);
                    continue;
                }
                AllocationState::Frozen(FrozenLease::Ended) => {}
            }
            if allocation.bound.is_some_and(|bound| bound.checkout != checkout) {
                return Err(ActionRefusal::NotYours);
            }
            // After a merge, several lines may lead to the same allocation. Their units are added
            // up.
            let mut known = frozen.iter_mut();
            match known.find(|found: &&mut AllocationLine| found.allocation == at) {
                Some(found) => {
                    let sum = found.units.checked_add(line.units);
                    found.units = sum.ok_or(ActionRefusal::TooFewUnits)?;
                }
                None => frozen.push(AllocationLine { allocation: at, units: line.units }),
            }
        }
        if !withheld.is_empty() {
            return Ok(ActionOutcome::Withheld { allocations: withheld });
        }
        for line in &frozen {
            if self.allocations.get(line.allocation).is_none_or(|it| it.units < line.units) {
                return Err(ActionRefusal::TooFewUnits);
            }
        }
        for line in frozen {
            self.move_line(holder, checkout, line);
        }
        Ok(ActionOutcome::Done)
    }

    /// Moves a running checkout of `holder` to node `to`: all its lines, or none.
    pub(crate) fn hand_over(
        &mut self,
        holder: LeaseHolder,
        checkout: CheckoutId,
        to: NodeId,
        lines: &[AllocationLine],
    ) -> Result<ActionOutcome, ActionRefusal> {
        require_valid_lines(lines)?;
        let lease = self.nodes.get(&to).filter(|node| !node.removed);
        let lease = lease
            .and_then(|node| node.lease.as_ref())
            .filter(|lease| lease.is_live_and_connected());
        let receiver = LeaseHolder { node: to, epoch: lease.ok_or(ActionRefusal::NoLease)?.epoch };
        for line in lines {
            let allocation = self.owned_live_allocation(holder, line.allocation)?;
            if allocation.units < line.units {
                return Err(ActionRefusal::TooFewUnits);
            }
        }
        for line in lines {
            self.move_line(receiver, checkout, *line);
        }
        Ok(ActionOutcome::Done)
    }

    /// Adds the units that came with a checkout to those that `holder` drew itself.
    pub(crate) fn merge(
        &mut self,
        holder: LeaseHolder,
        checkout: CheckoutId,
        allocations: &[AllocationId],
    ) -> Result<ActionOutcome, ActionRefusal> {
        if allocations.len() > LINES_PER_RECEIPT_MAX {
            return Err(ActionRefusal::TooManyLines);
        }
        let distinct: BTreeSet<AllocationId> = allocations.iter().copied().collect();
        if allocations.is_empty() || distinct.len() < allocations.len() {
            return Err(ActionRefusal::Malformed);
        }
        for id in allocations {
            let allocation = self.owned_live_allocation(holder, *id)?;
            if allocation.bound.is_none_or(|bound| bound.checkout != checkout) {
                return Err(ActionRefusal::NotYours);
            }
            if allocation.units.is_zero() {
                return Err(ActionRefusal::TooFewUnits);
            }
        }
        // While the ledger still has an earlier trace of this checkout, an old receipt would lead
        // to units that other checkouts share. Earlier traces could also form a cycle with the new
        // ones.
        if !self.forwarding.sources_of(checkout).is_empty() {
            return Err(ActionRefusal::OldReceiptMayBeValid);
        }
        let into = allocations.iter().map(|id| self.merge_line(holder, checkout, *id));
        Ok(ActionOutcome::Merged { into: into.collect() })
    }

    /// Merges one allocation of a checkout. Returns the allocation that has its units afterwards.
    fn merge_line(
        &mut self,
        holder: LeaseHolder,
        checkout: CheckoutId,
        id: AllocationId,
    ) -> AllocationId {
        let Some((pool, units)) = self.allocations.get(id).map(|from| (from.pool, from.units))
        else {
            return id;
        };
        let into = match self.unbound_allocation(holder, pool) {
            Some((open, held)) => {
                // The sum always fits: one allocation can hold all units of a pool.
                let Some(sum) = held.checked_add(units) else { return id };
                self.allocations.update(open, |allocation| allocation.units = sum);
                open
            }
            None => self.create_allocation(holder, pool, units, None),
        };
        // The empty allocation stays in the ledger for as long as its trace: see `remove_forwarding_record`.
        self.allocations.update(id, |from| from.units = Units::ZERO);
        self.forwarding.insert(id, checkout, into);
        into
    }

    /// If `id` came with a checkout and was merged: the allocation that has its units now.
    pub(crate) fn merged_into(&self, id: AllocationId) -> Option<AllocationId> {
        let from = self.allocations.get(id).filter(|from| from.units.is_zero())?;
        let into = self.forwarding.get(id, from.bound?.checkout)?;
        let is_merged =
            |it: &crate::ledger::Allocation| it.bound.is_none() && it.epoch == from.epoch;
        self.allocations.get(into).is_some_and(is_merged).then_some(into)
    }

    /// Forgets the traces of these checkouts that lead from the holder's own live allocations.
    pub(crate) fn prune_forwarding(&mut self, holder: LeaseHolder, checkouts: &[CheckoutId]) {
        for checkout in checkouts {
            for id in self.forwarding.sources_of(*checkout) {
                if self.owned_live_allocation(holder, id).is_ok() {
                    self.remove_forwarding_record(id, *checkout);
                }
            }
        }
    }

    fn remove_forwarding_record(&mut self, from: AllocationId, checkout: CheckoutId) {
        self.forwarding.remove(from, checkout);
        // A bound allocation without units was only kept for its trace.
        let spent = self
            .allocations
            .get(from)
            .is_some_and(|allocation| allocation.bound.is_some() && allocation.units.is_zero());
        if spent {
            self.allocations.remove(from);
        }
    }

    /// Follows the traces to the allocation that has the units of a checkout's line now.
    fn follow_forwarding(
        &self,
        allocation: AllocationId,
        checkout: CheckoutId,
    ) -> Result<AllocationId, ActionRefusal> {
        let mut at = allocation;
        // The loop ends, because traces form no cycle: see `Ledger::check_forwarding_acyclic`.
        while let Some(next) = self.forwarding.get(at, checkout) {
            at = next;
            if !self.allocations.contains(at) {
                return Err(ActionRefusal::CheckoutEnded);
            }
        }
        Ok(at)
    }

    /// Moves the units of one line to a new allocation of `to`, and leaves a trace.
    fn move_line(&mut self, to: LeaseHolder, checkout: CheckoutId, line: AllocationLine) {
        let Some(from) = self.allocations.get(line.allocation) else { return };
        let Some(left) = from.units.checked_sub(line.units) else { return };
        let origin = from.bound.map_or(line.allocation, |bound| bound.origin);
        let pool = from.pool;
        self.allocations.update(line.allocation, |from| from.units = left);
        let bound = Some(CheckoutBinding { checkout, origin });
        let id = self.create_allocation(to, pool, line.units, bound);
        self.forwarding.insert(line.allocation, checkout, id);
    }
}

fn require_valid_lines(lines: &[AllocationLine]) -> Result<(), ActionRefusal> {
    if lines.len() > LINES_PER_RECEIPT_MAX {
        return Err(ActionRefusal::TooManyLines);
    }
    let mut seen = BTreeSet::new();
    let distinct = lines.iter().all(|line| !line.units.is_zero() && seen.insert(line.allocation));
    if lines.is_empty() || !distinct {
        return Err(ActionRefusal::Malformed);
    }
    Ok(())
}
