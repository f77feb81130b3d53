//! The in-memory table of all checkouts at this node, with hash indexes by checkout id and by
//! request id, and a bucketed timer queue for expiry. A checkout is a grant of license units to an
//! engine, with one *line* for each allocation (a block of units that this node holds) that it
//! uses.
//!
//! An ended checkout stays in the table for a while, so that a late retry of its request is
//! recognized and not granted again.
//!
//! A million checkouts must fit into 200 MB. So the indexes store only record numbers, and a
//! checkout's *receipt* (the engine's proof of it) is rebuilt when needed, not stored. Records are
//! never visited in hash order, because that order is random.

use std::collections::VecDeque;
use std::collections::btree_map::{BTreeMap, Entry};
use std::hash::BuildHasher;

use foldhash::fast::RandomState;
use leasehold_ledger::id::{AllocationId, CheckoutId, ClientId, Epoch, RequestId, TenantId};
use leasehold_ledger::policy::CallTag;
use leasehold_ledger::time::Moment;
use leasehold_ledger::units::Units;

use super::paged_slab::PagedSlab;
use super::sharded_index::ShardedIndex;
use crate::calls::states::{CheckoutState, CheckoutUsage};
use crate::engines::{CheckoutsByEngine, EngineSlot};
use crate::receipt::{ReceiptLine, ReceiptLines};
use crate::tenants::tenant_units::TenantUnits;

/// Expiry is checked in steps of this time: late by at most one step, never early.
pub(crate) const EXPIRY_BUCKET_MS: u64 = 64;

/// How many checkouts are checked for expiry in one tick, which takes about a millisecond. After a
/// pause of the process, all checkouts may be due. Those above the limit stay due, so the next tick
/// follows at once.
const MAX_EXPIRY_CHECKS_PER_TICK: usize = 1_024;

/// Each process has 2⁴⁴ checkout ids: enough for five years of 100,000 a second.
const GENERATION_SHIFT: u32 = 44;

// With one line, a checkout's record needs no heap allocation.
const _: () = assert!(size_of::<Checkout>() <= 120, "a million checkouts must fit into 200 MB");

/// The request that was granted, and its client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CheckoutOrigin {
    /// The granted request. Zero if another node granted the checkout, and later transferred it to
    /// this node.
    pub request: RequestId,
    /// A hash of the request, to notice if its id is reused for another request.
    pub content_hash: u32,
    pub client: ClientId,
    pub engine: EngineSlot,
    pub tag: CallTag,
}

#[derive(Clone, Debug)]
pub(crate) struct Checkout {
    pub id: CheckoutId,
    pub origin: CheckoutOrigin,
    /// When the receipt was issued.
    pub issued_at: Moment,
    /// When the checkout was last granted or renewed. For an ended checkout: when it ended.
    pub renewed_at: Moment,
    /// The lifetime that the engine had left at `renewed_at`. The engine counts from its request, so a
    /// wait in the queue is deducted. A retried request gets the same deadline.
    pub ttl_ms: u32,
    pub lines: ReceiptLines,
    pub state: CheckoutState,
    pub usage: CheckoutUsage,
    /// How many responses with this grant may have reached the engine. Each retry of the request
    /// adds one, and each response that could not be delivered subtracts one. The grant may be
    /// taken back only if none has arrived. At its maximum, the count stays.
    pub receivers: u8,
    /// The grant named no tenant, although `origin` may have got one from a later policy.
    pub began_without_tenant: bool,
}

impl Checkout {
    /// The origin as the grant's receipt states it. A retry must get the same bytes, or its engine
    /// would take them for a second checkout, and check the running call in.
    pub(crate) fn origin_at_grant(&self) -> CheckoutOrigin {
        let mut origin = self.origin;
        if self.began_without_tenant {
            origin.tag.tenant = TenantId::NONE;
        }
        origin
    }

    /// When the checkout stops counting as in use, unless it is renewed. An engine uses 99 % of the
    /// lifetime, counted from before the request arrived. This is a little earlier, so that the
    /// checkout never counts together with the one that replaces it.
    pub(crate) fn in_use_until(&self) -> Moment {
        self.renewed_at + u64::from(self.ttl_ms) * 98 / 100
    }
}

/// Running checkouts of one client, and the units in them.
#[derive(Clone, Copy, Debug, Default)]
struct ClientHoldings {
    checkouts: usize,
    units: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct CheckoutTable {
    records: PagedSlab<Checkout>,
    by_checkout: ShardedIndex,
    by_request: ShardedIndex,
    /// Random for each process, so no client can choose ids that collide. No order depends on it.
    hasher: RandomState,
    /// Which checkouts to check at which time, in steps of `EXPIRY_BUCKET_MS`. Each checkout has at
    /// least one entry, whether it runs or has ended.
    expiry_buckets: BTreeMap<u64, VecDeque<CheckoutId>>,
    /// How many checkouts were granted under this node's current lease (its time-limited right to
    /// grant units). The newest one has this number in its id.
    granted_count: u64,
    running_count: usize,
    by_engine: CheckoutsByEngine,
    /// What each client holds. Clients without a running checkout have no entry.
    by_client: BTreeMap<ClientId, ClientHoldings>,
    /// The units of checkouts that have not ended. They count toward the tenants' caps.
    by_tenant: TenantUnits,
    /// Units in running checkouts, `replaced_lines` and `departing_lines`, by allocation. The grantor's
    /// accounts of free and used units (`PoolBalances`) must agree with it.
    units_in_use: BTreeMap<AllocationId, Units>,
    /// A running checkout may switch to units of another license set (`replace_lines`). The
    /// engine's old receipt still names the old line, so that line's units must stay in use until
    /// the receipt expires. `record_replaced_line` stores the line here, with that time.
    replaced_lines: VecDeque<(Moment, ReceiptLine)>,
    /// Lines that the ledger was asked to hand over, while their checkout continues on a substitute.
    departing_lines: BTreeMap<CheckoutId, Vec<ReceiptLine>>,
}

impl CheckoutTable {
    /// How many clients hold running checkouts.
    pub(crate) fn client_count(&self) -> usize {
        self.by_client.len()
    }

    /// Units in a client's running checkouts.
    pub(crate) fn units_held_by(&self, client: ClientId) -> u64 {
        self.by_client.get(&client).map_or(0, |holdings| holdings.units)
    }

    /// Running checkouts, and ended ones whose request ids are still remembered.
    pub(crate) fn len(&self) -> usize {
        self.records.len()
    }

    /// Reads the records in `page_size` slots, starting at slot `from`. Also returns where the next
    /// page starts, unless this is the last one. A record never changes its slot.
    pub(crate) fn page(
        &self,
        from: usize,
        page_size: usize,
    ) -> (impl Iterator<Item = &Checkout>, Option<usize>) {
        let end = from.saturating_add(page_size);
        let records = (from..end).filter_map(|index| self.records.get(index));
        (records, (end < self.records.slot_count()).then_some(end))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Checkout> {
        self.page(0, self.records.slot_count()).0
    }

    /// Whether it would take a noticeable time to free the table.
    pub(crate) fn is_large(&self) -> bool {
        self.records.slot_count() > 16 * MAX_EXPIRY_CHECKS_PER_TICK
    }

    /// How many checkouts have not ended.
    pub(crate) fn running_count(&self) -> usize {
        self.running_count
    }

    /// How many checkouts of an engine have not ended.
    pub(crate) fn running_count_of(&self, engine: EngineSlot) -> u64 {
        self.by_engine.get(engine)
    }

    /// Sets the engine of a checkout that has not ended.
    pub(crate) fn set_engine(&mut self, id: CheckoutId, engine: EngineSlot) {
        let checkout = self.get_mut(id).filter(|checkout| checkout.state != CheckoutState::Ended);
        let Some(checkout) = checkout else { return };
        let previous = std::mem::replace(&mut checkout.origin.engine, engine);
        self.by_engine.change(previous, -1);
        self.by_engine.change(engine, 1);
    }

    /// Points the replaced line of a bound allocation at the allocation that has its units after a
    /// merge. Returns whether there is such a line.
    pub(crate) fn merge_replaced_line(&mut self, from: AllocationId, into: AllocationId) -> bool {
        if !self.units_in_use.contains_key(&from) {
            return false;
        }
        let replaced = self.replaced_lines.iter_mut().map(|(_, line)| line);
        let mut lines = replaced.chain(self.departing_lines.values_mut().flatten());
        let Some(line) = lines.find(|line| line.allocation == from) else { return false };
        let before = *line;
        line.allocation = into;
        self.subtract_units_in_use(&[before]);
        self.add_units_in_use(&[ReceiptLine { allocation: into, ..before }]);
        true
    }

    pub(crate) fn by_tenant(&self) -> &TenantUnits {
        &self.by_tenant
    }

    /// Sets the client and the tag of a checkout that has not ended.
    pub(crate) fn set_owner(&mut self, id: CheckoutId, client: ClientId, tag: CallTag) {
        let checkout = self.get_mut(id).filter(|checkout| checkout.state != CheckoutState::Ended);
        let Some(checkout) = checkout else { return };
        let before = checkout.origin;
        let after = CheckoutOrigin { client, tag, ..before };
        checkout.origin = after;
        let lines = checkout.lines.clone();
        self.subtract_from_counts(&before, &lines);
        self.add_to_counts(&after, &lines);
    }

    /// Gives a tenant to each checkout that began without a policy, and adds those in use to `in_use`.
    /// This reads the whole table, but only for a cluster's first policy.
    pub(crate) fn assign_tenants(
        &mut self,
        tenant_of: impl Fn(ClientId) -> TenantId,
        in_use: &mut TenantUnits,
    ) {
        self.records.for_each_mut(|checkout| {
            let CheckoutOrigin { client, tag, .. } = &mut checkout.origin;
            let is_assignable = tag.tenant == TenantId::NONE && *client != ClientId::default();
            if is_assignable && checkout.state != CheckoutState::Ended {
                tag.tenant = tenant_of(*client);
                self.by_tenant.add(tag.tenant, &checkout.lines);
                if checkout.usage.is_in_use() {
                    in_use.add(tag.tenant, &checkout.lines);
                }
            }
        });
    }

    /// Skips the ids that earlier processes may have used in the same epoch.
    pub(crate) fn begin_generation(&mut self, generation: u64) {
        self.granted_count = generation << GENERATION_SHIFT;
    }

    /// Whether this process has granted the checkout in `epoch`.
    pub(crate) fn has_granted(&self, epoch: Epoch, id: CheckoutId) -> bool {
        let first = self.granted_count >> GENERATION_SHIFT << GENERATION_SHIFT;
        let last = first | ((1 << GENERATION_SHIFT) - 1);
        (CheckoutId::new(epoch, first)..=CheckoutId::new(epoch, last)).contains(&id)
    }

    /// The id of the next checkout that this node grants under the lease `epoch`.
    pub(crate) fn next_id(&mut self, epoch: Epoch) -> CheckoutId {
        self.granted_count += 1;
        CheckoutId::new(epoch, self.granted_count)
    }

    pub(crate) fn get(&self, id: CheckoutId) -> Option<&Checkout> {
        self.find_index(id).map(|index| &self.records[index])
    }

    pub(crate) fn get_mut(&mut self, id: CheckoutId) -> Option<&mut Checkout> {
        self.find_index(id).map(|index| &mut self.records[index])
    }

    /// The checkout that was granted to this request, if the table still has it.
    pub(crate) fn by_request(&self, request: RequestId) -> Option<&Checkout> {
        let hash = self.hasher.hash_one(request);
        let index = self
            .by_request
            .find(hash, |index| self.records[index as usize].origin.request == request)?;
        Some(&self.records[index as usize])
    }

    /// Records that `count` more clients were answered with the grant of this request.
    pub(crate) fn add_receivers(&mut self, request: RequestId, count: usize) {
        let Some(id) = self.by_request(request).map(|checkout| checkout.id) else { return };
        let count = u8::try_from(count).unwrap_or(u8::MAX);
        if let Some(checkout) = self.get_mut(id) {
            checkout.receivers = checkout.receivers.saturating_add(count);
        }
    }

    /// Adds a running checkout. [`CheckoutTable::take_due`] returns it once `check_at` has come.
    pub(crate) fn insert(&mut self, checkout: Checkout, check_at: Moment) {
        let id = checkout.id;
        let request = checkout.origin.request;
        self.add_to_counts(&checkout.origin, &checkout.lines);
        // Every index fits, because memory runs out long before 2^32 records.
        let Ok(index) = u32::try_from(self.records.insert(checkout)) else { return };
        let records = &self.records;
        let hasher = &self.hasher;
        self.by_checkout.insert(index, |index| hasher.hash_one(records[index as usize].id));
        // A checkout that moved here from another node has no request id.
        if request != RequestId::default() {
            let hash_of = |index| hasher.hash_one(records[index as usize].origin.request);
            self.by_request.insert(index, hash_of);
        }
        self.schedule_expiry_check(id, check_at);
    }

    /// Makes [`CheckoutTable::take_due`] return this checkout once `at` has come.
    pub(crate) fn schedule_expiry_check(&mut self, id: CheckoutId, at: Moment) {
        self.expiry_buckets.entry(at.0.div_ceil(EXPIRY_BUCKET_MS)).or_default().push_back(id);
    }

    /// When [`CheckoutTable::take_due`] or [`CheckoutTable::take_expired_replaced_line`] next has
    /// something to return.
    pub(crate) fn next_expiry_check(&self) -> Option<Moment> {
        let bucket = self.expiry_buckets.keys().next();
        let bucket = bucket.map(|bucket| Moment(bucket.saturating_mul(EXPIRY_BUCKET_MS)));
        bucket.into_iter().chain(self.replaced_lines.front().map(|(until, _)| *until)).min()
    }

    /// Checkouts to check now. Each is returned once. If a checkout continues, pass it to
    /// [`CheckoutTable::schedule_expiry_check`] again.
    pub(crate) fn take_due(&mut self, now: Moment) -> Vec<CheckoutId> {
        let mut due = Vec::new();
        while let Some(mut entry) = self.expiry_buckets.first_entry()
            && entry.key().saturating_mul(EXPIRY_BUCKET_MS) <= now.0
            && due.len() < MAX_EXPIRY_CHECKS_PER_TICK
        {
            let count = entry.get().len().min(MAX_EXPIRY_CHECKS_PER_TICK - due.len());
            due.extend(entry.get_mut().drain(..count));
            if entry.get().is_empty() {
                entry.remove();
            }
        }
        due
    }

    /// Marks a checkout as ended, and returns its lines. Its request id stays known until
    /// `remove_ended` is called.
    pub(crate) fn end(&mut self, id: CheckoutId, now: Moment) -> Option<ReceiptLines> {
        let checkout =
            self.get_mut(id).filter(|checkout| checkout.state != CheckoutState::Ended)?;
        checkout.state = CheckoutState::Ended;
        checkout.renewed_at = now;
        let lines = checkout.lines.clone();
        let origin = checkout.origin;
        self.subtract_from_counts(&origin, &lines);
        Some(lines)
    }

    /// Replaces the lines of a running checkout.
    pub(crate) fn replace_lines(&mut self, id: CheckoutId, lines: ReceiptLines) {
        let Some(checkout) = self.get_mut(id) else { return };
        let old_lines = std::mem::replace(&mut checkout.lines, lines.clone());
        let tenant = checkout.origin.tag.tenant;
        self.by_tenant.subtract(tenant, &old_lines);
        self.by_tenant.add(tenant, &lines);
        self.subtract_units_in_use(&old_lines);
        self.add_units_in_use(&lines);
    }

    /// Records that a running checkout has replaced this line with others. The line's units stay in
    /// use until `until`, because the engine may present a receipt that names the line.
    pub(crate) fn record_replaced_line(&mut self, until: Moment, line: ReceiptLine) {
        self.add_units_in_use(&[line]);
        self.replaced_lines.push_back((until, line));
    }

    /// How many lines were replaced and may still be named by a valid receipt.
    pub(crate) fn replaced_line_count(&self) -> usize {
        self.replaced_lines.len()
    }

    /// Removes a line that was replaced and that no valid receipt names any longer.
    pub(crate) fn take_expired_replaced_line(&mut self, now: Moment) -> Option<ReceiptLine> {
        let (_, line) = self.replaced_lines.pop_front_if(|(until, _)| *until <= now)?;
        self.subtract_units_in_use(&[line]);
        Some(line)
    }

    /// Keeps the former lines of a checkout in use until the ledger has decided on their hand-over.
    pub(crate) fn record_departing_lines(&mut self, id: CheckoutId, lines: &[ReceiptLine]) {
        self.add_units_in_use(lines);
        self.departing_lines.insert(id, lines.to_vec());
    }

    pub(crate) fn departing_lines(&self, id: CheckoutId) -> Option<&[ReceiptLine]> {
        self.departing_lines.get(&id).map(Vec::as_slice)
    }

    pub(crate) fn take_departing_lines(&mut self, id: CheckoutId) -> Option<Vec<ReceiptLine>> {
        let lines = self.departing_lines.remove(&id)?;
        self.subtract_units_in_use(&lines);
        Some(lines)
    }

    /// The units of an allocation that are in running checkouts, or in their former lines.
    pub(crate) fn units_in_use(&self, allocation: AllocationId) -> Units {
        self.units_in_use.get(&allocation).copied().unwrap_or_default()
    }

    pub(crate) fn units_by_allocation(&self) -> &BTreeMap<AllocationId, Units> {
        &self.units_in_use
    }

    fn add_units_in_use(&mut self, lines: &[ReceiptLine]) {
        for line in lines {
            let in_use = self.units_in_use.entry(line.allocation).or_default();
            *in_use = in_use.checked_add(line.units).unwrap_or(Units::MAX);
        }
    }

    fn subtract_units_in_use(&mut self, lines: &[ReceiptLine]) {
        for line in lines {
            let Entry::Occupied(mut in_use) = self.units_in_use.entry(line.allocation) else {
                continue;
            };
            match in_use.get().checked_sub(line.units) {
                Some(remaining) if !remaining.is_zero() => *in_use.get_mut() = remaining,
                Some(_) | None => drop(in_use.remove()),
            }
        }
    }

    fn add_to_counts(&mut self, origin: &CheckoutOrigin, lines: &[ReceiptLine]) {
        self.add_units_in_use(lines);
        self.running_count += 1;
        self.by_engine.change(origin.engine, 1);
        self.by_tenant.add(origin.tag.tenant, lines);
        let holdings = self.by_client.entry(origin.client).or_default();
        holdings.checkouts += 1;
        holdings.units = holdings.units.saturating_add(total_units(lines));
    }

    fn subtract_from_counts(&mut self, origin: &CheckoutOrigin, lines: &[ReceiptLine]) {
        debug_assert!(self.running_count > 0, "a checkout ends only once");
        self.subtract_units_in_use(lines);
        self.running_count -= 1;
        self.by_engine.change(origin.engine, -1);
        self.by_tenant.subtract(origin.tag.tenant, lines);
        if let Entry::Occupied(mut holdings) = self.by_client.entry(origin.client) {
            holdings.get_mut().checkouts -= 1;
            holdings.get_mut().units = holdings.get().units.saturating_sub(total_units(lines));
            if holdings.get().checkouts == 0 {
                holdings.remove();
            }
        }
    }

    fn find_index(&self, id: CheckoutId) -> Option<usize> {
        let hash = self.hasher.hash_one(id);
        let index = self.by_checkout.find(hash, |index| self.records[index as usize].id == id)?;
        Some(index as usize)
    }

    /// Removes a checkout that has ended, and its request id.
    pub(crate) fn remove_ended(&mut self, id: CheckoutId) {
        let Some(index) = self.find_index(id) else { return };
        if self.records[index].state != CheckoutState::Ended {
            return;
        }
        let request = self.records[index].origin.request;
        let Ok(record) = u32::try_from(index) else { return };
        self.by_checkout.remove(self.hasher.hash_one(id), record);
        self.by_request.remove(self.hasher.hash_one(request), record);
        self.records.remove(index);
    }
}

fn total_units(lines: &[ReceiptLine]) -> u64 {
    lines.iter().map(|line| line.units.get()).fold(0, u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use super::*;
    use leasehold_ledger::id::PoolId;

    /// The running checkout that was granted as number `counter`.
    fn checkout(counter: u64) -> Checkout {
        let pool = PoolId(0);
        let allocation = AllocationId(2);
        let line = ReceiptLine { pool, allocation, units: Units::ONE };
        Checkout {
            id: CheckoutId::new(Epoch(1), counter),
            origin: CheckoutOrigin {
                request: RequestId(u128::from(counter).to_be_bytes()),
                content_hash: u32::try_from(counter).unwrap(),
                client: ClientId(counter),
                engine: EngineSlot::default(),
                tag: Default::default(),
            },
            issued_at: Moment(0),
            renewed_at: Moment(0),
            ttl_ms: 0,
            lines: ReceiptLines::new(vec![line]).unwrap(),
            state: CheckoutState::Running,
            usage: CheckoutUsage::InUse,
            receivers: 1,
            began_without_tenant: true,
        }
    }

    #[test]
    fn a_client_counts_for_as_long_as_it_holds_a_checkout() {
        let mut table = CheckoutTable::default();
        let of_client = |counter, client| {
            let origin = CheckoutOrigin { client: ClientId(client), ..checkout(counter).origin };
            Checkout { origin, ..checkout(counter) }
        };
        for (counter, client) in [(1, 7), (2, 7), (3, 8)] {
            table.insert(of_client(counter, client), Moment(0));
        }
        let id = |counter| CheckoutId::new(Epoch(1), counter);
        assert_eq!(table.client_count(), 2);
        table.end(id(1), Moment(9)).unwrap();
        assert_eq!(table.end(id(1), Moment(9)), None);
        assert_eq!(table.client_count(), 2, "client 7 still has a checkout");
        table.end(id(2), Moment(9)).unwrap();
        assert_eq!(table.client_count(), 1);
        table.end(id(3), Moment(9)).unwrap();
        assert_eq!((table.client_count(), table.running_count()), (0, 0));
    }

    #[test]
    fn checkouts_are_found_by_checkout_id_and_request_id_until_they_are_forgotten() {
        let mut table = CheckoutTable::default();
        for counter in 1..=10_000 {
            table.insert(checkout(counter), Moment(counter));
        }
        for counter in 1..=10_000 {
            let expected = checkout(counter);
            assert_eq!(table.get(expected.id).unwrap().origin.client, ClientId(counter));
            assert_eq!(table.by_request(expected.origin.request).unwrap().id, expected.id);
            table.remove_ended(expected.id); // no effect, because the checkout runs
            table.end(expected.id, Moment(20_000)).expect("a running checkout is never forgotten");
            assert!(table.end(expected.id, Moment(20_000)).is_none(), "a checkout ends only once");
            assert_eq!(table.by_request(expected.origin.request).unwrap().id, expected.id);
            table.remove_ended(expected.id);
            assert!(
                table.get(expected.id).is_none()
                    && table.by_request(expected.origin.request).is_none()
            );
        }
        assert_eq!(table.running_count(), 0);
        assert!(table.records.len() == 0 && table.by_request.is_empty());
    }

    #[test]
    fn checkouts_that_are_due_together_are_returned_in_small_steps() {
        let mut table = CheckoutTable::default();
        (1..=2_500).for_each(|counter| table.insert(checkout(counter), Moment(counter % 100)));
        let step = || table.next_expiry_check().map(|_| table.take_due(Moment(1_000)).len());
        assert_eq!(
            std::iter::from_fn(step).collect::<Vec<_>>(),
            [MAX_EXPIRY_CHECKS_PER_TICK, MAX_EXPIRY_CHECKS_PER_TICK, 452]
        );
    }

    #[test]
    fn no_checkout_is_due_before_its_time() {
        let mut table = CheckoutTable::default();
        for counter in 1..=1_000 {
            table.insert(checkout(counter), Moment(counter));
        }
        for now in 0..2_000 {
            for id in table.take_due(Moment(now)) {
                assert!(u64::from(table.get(id).unwrap().origin.content_hash) <= now);
            }
        }
        assert_eq!(table.next_expiry_check(), None);
    }
}
