//! Failover of running checkouts (units granted to one engine) from one node to another, as the
//! ledger records it. `operate.rs` calls this file when a node requests such a *move*.
//!
//! An engine proves its checkout with a *receipt*. Each *line* of the receipt names an allocation
//! (units that one node holds) and a number of units. If the engine shows the receipt at another
//! node, that node **reclaims** the checkout if the old node's lease has ended and its allocations
//! are *frozen* (no node may grant their units). If the old node is live, it **hands the checkout
//! over**. Either way, the units go to a new allocation that is *bound* to the checkout, so no
//! other engine gets them.
//!
//! The engine may show its old receipt again, for example if a response was lost. So each move
//! leaves a **forwarding record**, by which a receipt always leads to the same units, and never to
//! others.
//!
//! Later the new node **merges** the bound units into its ordinary allocation: the units that it
//! has *drawn* from the *reserve* (the units that no node holds). That keeps the ledger small,
//! because each bound allocation is a row of its own. Without merging, a node that took over from
//! another would have as many rows as calls, for hours.
//!
//! # Example
//!
//! Node X has died with 10 units in allocation #1, of which checkout `c` uses 2. Node Y has drawn 5
//! units into #2.
//!
//! | step | #1 (X) | #2 (Y) | #3 (Y, bound to `c`) | records of `c` |
//! |---|---|---|---|---|
//! | X's lease ends | 10, frozen | 5 | | |
//! | Y reclaims `c` | 8, frozen | 5 | 2 | #1 → #3 |
//! | the old receipt is shown at node Z | 8, frozen | 5 | 2 | #1 → #3 |
//! | #1 unfreezes: 8 units go to the reserve | | 5 | 2 | |
//! | Y merges `c` | | 7 | 0 | #3 → #2 |
//! | receipts that name #3 have expired: Y sends `Forget` | | 7 | | |
//!
//! Z's reclaim follows the record and gets `LiveAt { node: Y }`. Without the record, it would take
//! 2 more units from #1, which belong to other checkouts.
//!
//! If X is alive and hands `c` over, the numbers are the same, but #1 stays live with 8 units. X
//! then deletes the record #1 → #3 with `Forget`, once the receipts that name #1 have expired.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;

use leasehold_types::limits::LINES_PER_RECEIPT_MAX;
use serde::{Deserialize, Serialize, Serializer};

use crate::accounting::operate::LeaseHolder;
use crate::command::{ActionOutcome, ActionRefusal, AllocationLine};
use crate::id::{AllocationId, CheckoutId, NodeId};
use crate::policy::CallTag;
use crate::units::Units;
use crate::{Allocation, AllocationState, CheckoutBinding, FrozenLease, Ledger, Level};

/// From this format level on, a forwarding record expires with the records that it leads to.
const EXPIRING_RECORDS_LEVEL: Level = Level(5);

/// The forwarding records of all checkouts that moved out of an allocation.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(from = "BTreeMap<(AllocationId, CheckoutId), AllocationId>")]
pub(crate) struct ForwardingRecords {
    /// Maps (source allocation, checkout) to the allocation that the checkout went to.
    targets: BTreeMap<(AllocationId, CheckoutId), AllocationId>,
    /// An index of the keys of `targets`, ordered by checkout. Not stored.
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

    /// All records, grouped by checkout, as (checkout, source allocation, target allocation).
    pub(crate) fn by_checkout(
        &self,
    ) -> impl Iterator<Item = (CheckoutId, AllocationId, AllocationId)> {
        let keys = self.sources.iter();
        keys.filter_map(|(checkout, from)| Some((*checkout, *from, self.get(*from, *checkout)?)))
    }

    /// The allocations that a checkout has left.
    pub(super) fn sources_of(&self, checkout: CheckoutId) -> Vec<AllocationId> {
        let keys = (checkout, AllocationId(0))..=(checkout, AllocationId(u64::MAX));
        self.sources.range(keys).map(|(_, from)| *from).collect()
    }

    /// The checkouts that have left this allocation.
    pub(crate) fn checkouts_from(&self, from: AllocationId) -> impl Iterator<Item = CheckoutId> {
        let keys = (from, CheckoutId([0; 16]))..=(from, CheckoutId([0xff; 16]));
        self.targets.range(keys).map(|((_, checkout), _)| *checkout)
    }

    /// Whether a record of any checkout leads from this allocation.
    pub(crate) fn has_records_from(&self, from: AllocationId) -> bool {
        self.checkouts_from(from).next().is_some()
    }

    fn remove(&mut self, from: AllocationId, checkout: CheckoutId) {
        self.targets.remove(&(from, checkout));
        self.sources.remove(&(checkout, from));
    }

    pub(crate) fn remove_all_from(&mut self, from: AllocationId) {
        let checkouts: Vec<CheckoutId> = self.checkouts_from(from).collect();
        for checkout in checkouts {
            self.remove(from, checkout);
        }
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
    fn from(targets: BTreeMap<(AllocationId, CheckoutId), AllocationId>) -> Self {
        let sources = targets.keys().map(|(from, checkout)| (*checkout, *from)).collect();
        Self { targets, sources }
    }
}

impl Ledger {
    /// Moves a checkout to `holder` from nodes whose lease has ended: all its lines, or none.
    pub(crate) fn reclaim(
        &mut self,
        holder: LeaseHolder,
        checkout: CheckoutId,
        lines: &[AllocationLine],
        tag: CallTag,
    ) -> Result<ActionOutcome, ActionRefusal> {
        require_valid_lines(lines)?;
        if self.is_isolated(holder.node) {
            return Err(ActionRefusal::Isolated);
        }
        // Find out where the units of each line are. Nothing moves until every line is checked.
        let mut lines_to_move: Vec<AllocationLine> = Vec::with_capacity(lines.len());
        let mut withheld = Vec::new();
        for line in lines {
            let source = self.follow_forwarding(line.allocation, checkout)?;
            let allocation =
                self.allocations.get(source).ok_or(ActionRefusal::UnknownAllocation)?;
            match allocation.state {
                _ if self.resides_elsewhere(allocation.pool, holder.node) => {
                    withheld.push(line.allocation);
                    continue;
                }
                // An isolated node is cut off from the cluster. It can't be asked for a hand-over,
                // and may still grant these units.
                AllocationState::Live if self.is_isolated(allocation.node) => {
                    withheld.push(line.allocation);
                    continue;
                }
                // The caller has to ask that node for a hand-over. One live line is enough for this
                // outcome, because its node knows the whole checkout.
                AllocationState::Live => {
                    return Ok(ActionOutcome::LiveAt { node: allocation.node });
                }
                // The old process may still run, and could grant the same units again.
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
            // up, so that the check below covers their sum.
            match lines_to_move.iter_mut().find(|earlier| earlier.allocation == source) {
                Some(earlier) => {
                    let sum = earlier.units.checked_add(line.units);
                    earlier.units = sum.ok_or(ActionRefusal::TooFewUnits)?;
                }
                None => {
                    lines_to_move.push(AllocationLine { allocation: source, units: line.units })
                }
            }
        }
        if !withheld.is_empty() {
            return Ok(ActionOutcome::Withheld { allocations: withheld });
        }
        for line in &lines_to_move {
            let source = self.allocations.get(line.allocation);
            if source.is_none_or(|source| source.units < line.units) {
                return Err(ActionRefusal::TooFewUnits);
            }
        }
        for line in lines_to_move {
            self.move_line(holder, checkout, line, tag);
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
        tag: CallTag,
    ) -> Result<ActionOutcome, ActionRefusal> {
        require_valid_lines(lines)?;
        let receiver_lease = self
            .nodes
            .get(&to)
            .filter(|node| !node.removed)
            .and_then(|node| node.lease.as_ref())
            .filter(|lease| lease.is_live_and_connected())
            .ok_or(ActionRefusal::NoLease)?;
        let receiver = LeaseHolder { node: to, epoch: receiver_lease.epoch };
        for line in lines {
            let allocation = self.owned_live_allocation(holder, line.allocation)?;
            if allocation.units < line.units {
                return Err(ActionRefusal::TooFewUnits);
            }
            if self.resides_elsewhere(allocation.pool, to) {
                return Err(ActionRefusal::NotServedHere);
            }
        }
        for line in lines {
            self.move_line(receiver, checkout, *line, tag);
        }
        Ok(ActionOutcome::Done)
    }

    /// Adds the units that came with a checkout to those that `holder` drew itself: all of
    /// `allocations`, or none.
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
        // Suppose that a record #1 → #3 of this checkout still exists, and #3 is merged into #2. An
        // old receipt that names #1 would then lead to #2, whose units other checkouts share.
        // Earlier records could also form a cycle with the new ones.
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
        let target_id = match self.unbound_allocation(holder, pool) {
            Some((unbound_id, drawn_units)) => {
                // The sum always fits: one allocation can hold all units of a pool.
                let Some(sum) = drawn_units.checked_add(units) else { return id };
                self.allocations.update(unbound_id, |allocation| allocation.units = sum);
                unbound_id
            }
            None => self.create_allocation(holder, pool, units, None),
        };
        // The empty allocation stays in the ledger for as long as its forwarding record: see
        // `remove_forwarding_record`.
        self.allocations.update(id, |from| from.units = Units::ZERO);
        self.forwarding.insert(id, checkout, target_id);
        target_id
    }

    /// If `id` came with a checkout and was merged: the allocation that has its units now.
    pub(crate) fn merged_into(&self, id: AllocationId) -> Option<AllocationId> {
        let from = self.allocations.get(id).filter(|from| from.units.is_zero())?;
        let into = self.forwarding.get(id, from.bound?.checkout)?;
        // A move also empties a bound allocation, but its record leads to another bound one.
        let is_merged = |target: &Allocation| target.bound.is_none() && target.epoch == from.epoch;
        self.allocations.get(into).is_some_and(is_merged).then_some(into)
    }

    /// Applies `Forget`: deletes forwarding records of these checkouts. A record is deleted only if
    /// its source is a live allocation of `holder`.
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
        self.expire_records_leading_to(from);
        self.forwarding.remove(from, checkout);
        // A bound allocation without units existed only for its forwarding record.
        let is_obsolete = self
            .allocations
            .get(from)
            .is_some_and(|allocation| allocation.bound.is_some() && allocation.units.is_zero());
        if is_obsolete {
            self.allocations.remove(from);
        }
    }

    /// Call this when all receipts that name the bound allocation `id` have expired. Its checkout's
    /// earlier receipts have, too, so the first record of the way here goes. A node that restarts keeps
    /// that record for longer, and may have granted the call a substitute from the same allocation.
    /// The way would then end in nothing, as if the call had ended.
    pub(crate) fn expire_records_leading_to(&mut self, id: AllocationId) {
        let bound = self.allocations.get(id).and_then(|allocation| allocation.bound);
        let Some(CheckoutBinding { checkout, .. }) =
            bound.filter(|_| self.level >= EXPIRING_RECORDS_LEVEL)
        else {
            return;
        };
        for source in self.forwarding.sources_of(checkout) {
            let is_first = self.allocations.get(source).is_some_and(|from| from.bound.is_none());
            let mut way = successors(Some(source), |at| self.forwarding.get(*at, checkout));
            if is_first && way.any(|at| at == id) {
                self.forwarding.remove(source, checkout);
            }
        }
    }

    /// Follows the forwarding records to the allocation that has the units of a checkout's line.
    pub(super) fn follow_forwarding(
        &self,
        allocation: AllocationId,
        checkout: CheckoutId,
    ) -> Result<AllocationId, ActionRefusal> {
        let mut current = allocation;
        // The loop ends, because the records form no cycle: see `Ledger::check_forwarding_acyclic`.
        while let Some(next) = self.forwarding.get(current, checkout) {
            current = next;
            // The units were returned or unfrozen since the move.
            if !self.allocations.contains(current) {
                return Err(ActionRefusal::CheckoutEnded);
            }
        }
        Ok(current)
    }

    /// Moves the units of one line to a new bound allocation of `to`, and leaves a forwarding
    /// record. The caller has checked that the source has enough units.
    fn move_line(
        &mut self,
        to: LeaseHolder,
        checkout: CheckoutId,
        line: AllocationLine,
        tag: CallTag,
    ) {
        let Some(from) = self.allocations.get(line.allocation).cloned() else { return };
        let Some(remaining) = from.units.checked_sub(line.units) else { return };
        // The origin is the allocation that the units were first taken from. It stays the same when
        // the checkout moves again.
        let origin = from.bound.map_or(line.allocation, |bound| bound.origin);
        let pool = from.pool;
        self.allocations.update(line.allocation, |from| from.units = remaining);
        let claim = self.claim_after_move(&from);
        let bound = Some(CheckoutBinding { checkout, origin, tag, claim });
        let id = self.create_allocation(to, pool, line.units, bound);
        self.forwarding.insert(line.allocation, checkout, id);
        self.move_permits(&from, to, tag.tenant, line.units);
    }
}

/// Checks that there is at least one line and no more than a receipt can hold, that each has
/// units, and that no allocation is named twice.
pub(super) fn require_valid_lines(lines: &[AllocationLine]) -> Result<(), ActionRefusal> {
    if lines.len() > LINES_PER_RECEIPT_MAX {
        return Err(ActionRefusal::TooManyLines);
    }
    let mut seen = BTreeSet::new();
    let are_valid = lines.iter().all(|line| !line.units.is_zero() && seen.insert(line.allocation));
    if lines.is_empty() || !are_valid {
        return Err(ActionRefusal::Malformed);
    }
    Ok(())
}
