//! The book: all checkouts of a grantor, found by checkout id or request id, and when to check whether
//! each of them has expired.
//!
//! A million checkouts must fit into 200 MB. So two tables of indices lead to the records, and
//! receipts are rebuilt when needed, not stored. Records are never visited in hash order, because
//! that order is random.

use std::collections::VecDeque;
use std::collections::btree_map::{BTreeMap, Entry};
use std::hash::BuildHasher;

use foldhash::fast::RandomState;

use super::paged_slab::PagedSlab;
use super::sharded_index::ShardedIndex;
use crate::id::{AllocationId, CheckoutId, ClientId, Epoch, RequestId};
use crate::receipt::{ReceiptLine, ReceiptLines};
use crate::time::Moment;
use crate::units::Units;

/// Expiry is checked in steps of this time: late by at most one step, never early.
pub(crate) const EXPIRY_BUCKET_MS: u64 = 64;

/// How many checkouts are checked in one step, which takes about a millisecond. After a pause of the
/// process, all may be due. The others stay due, so the next step follows at once.
const MAX_EXPIRY_CHECKS_PER_TICK: usize = 1_024;

// With one line, a checkout's record needs no memory outside itself.
const _: () = assert!(size_of::<Checkout>() <= 104, "a million checkouts must fit into 200 MB");

/// The request that was granted, and its client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CheckoutOrigin {
    /// The granted request. Zero for a checkout that moved here.
    pub request: RequestId,
    /// A hash of the request, to notice if its id is reused for another request.
    pub content_hash: u64,
    pub client: ClientId,
}

#[derive(Clone, Debug)]
pub(crate) struct Checkout {
    pub id: CheckoutId,
    pub origin: CheckoutOrigin,
    /// When the receipt was made.
    pub issued_at: Moment,
    /// When the checkout was last granted or renewed. For an ended checkout: when it ended.
    pub renewed_at: Moment,
    /// The lifetime promised to the engine at the time `renewed`. It is stored because a repeated
    /// request gets the same answer.
    pub ttl_ms: u32,
    pub lines: ReceiptLines,
    pub state: CheckoutState,
    /// How many clients may have received this grant: the answers sent, minus those that are known
    /// not to have arrived.
    pub receivers: u16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CheckoutState {
    Running,
    /// The ledger has been asked to move the checkout to another node.
    Departing,
    Ended,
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
    /// Which checkouts to check at which time, in steps of `EXPIRY_BUCKET_MS`. Each checkout has at least
    /// one entry, whether it runs or has ended.
    expiry_buckets: BTreeMap<u64, VecDeque<CheckoutId>>,
    /// How many checkouts were granted under the current lease. The newest one has this number in
    /// its id.
    granted_count: u64,
    running_count: usize,
    /// What each client holds. Clients without a running checkout have no entry.
    by_client: BTreeMap<ClientId, ClientHoldings>,
    /// Units in running checkouts and in `exchanged`, by allocation. The tills count the same units.
    units_in_use: BTreeMap<AllocationId, Units>,
    /// Lines that running checkouts exchanged for others, and until when an engine may show a
    /// receipt that names the line.
    replaced_lines: VecDeque<(Moment, ReceiptLine)>,
}

impl CheckoutTable {
    /// How many clients hold running checkouts.
    pub(crate) fn client_count(&self) -> usize {
        self.by_client.len()
    }

    /// Units in a client's running checkouts.
    pub(crate) fn units_held_by(&self, client: ClientId) -> u64 {
        self.by_client.get(&client).map_or(0, |held| held.units)
    }

    /// Running checkouts, and ended ones whose request ids are still remembered.
    pub(crate) fn len(&self) -> usize {
        self.records.len()
    }

    /// Reads up to `most` records that begin at `from`. Also returns where to go on, unless these are
    /// the last ones. A record never changes its place.
    pub(crate) fn page(
        &self,
        from: usize,
        most: usize,
    ) -> (impl Iterator<Item = &Checkout>, Option<usize>) {
        let end = from.saturating_add(most);
        let records = (from..end).filter_map(|index| self.records.get(index));
        (records, (end < self.records.slot_count()).then_some(end))
    }

    /// Whether it would take a noticeable time to free the book.
    pub(crate) fn is_large(&self) -> bool {
        self.records.slot_count() > 16 * MAX_EXPIRY_CHECKS_PER_TICK
    }

    /// How many checkouts have not ended.
    pub(crate) fn running_count(&self) -> usize {
        self.running_count
    }

    /// The id of the next checkout that this grantor grants.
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

    /// The checkout that was granted to this request, while its id is remembered.
    pub(crate) fn by_request(&self, request: RequestId) -> Option<&Checkout> {
        let hash = self.hasher.hash_one(request);
        let found = self
            .by_request
            .find(hash, |index| self.records[index as usize].origin.request == request)?;
        Some(&self.records[found as usize])
    }

    /// Notes that `more` further clients were answered with the grant of this request.
    pub(crate) fn add_receivers(&mut self, request: RequestId, more: usize) {
        let Some(id) = self.by_request(request).map(|known| known.id) else { return };
        let more = u16::try_from(more).unwrap_or(u16::MAX);
        if let Some(known) = self.get_mut(id) {
            known.receivers = known.receivers.saturating_add(more);
        }
    }

    /// Adds a running checkout. [`CheckoutTable::take_due`] returns it once `schedule_expiry_check` has come.
    pub(crate) fn insert(&mut self, checkout: Checkout, check_at: Moment) {
        let (id, CheckoutOrigin { request, client, .. }) = (checkout.id, checkout.origin);
        self.add_units_in_use(&checkout.lines);
        let units = total_units(&checkout.lines);
        // Every index fits, because memory ends long before 2^32 records.
        let Ok(index) = u32::try_from(self.records.insert(checkout)) else { return };
        let records = &self.records;
        let hasher = &self.hasher;
        self.by_checkout.insert(index, |index| hasher.hash_one(records[index as usize].id));
        if request != RequestId::default() {
            let hash_of = |index| hasher.hash_one(records[index as usize].origin.request);
            self.by_request.insert(index, hash_of);
        }
        self.running_count += 1;
        let held = self.by_client.entry(client).or_default();
        held.checkouts += 1;
        held.units = held.units.saturating_add(units);
        self.schedule_expiry_check(id, check_at);
    }

    /// Makes [`CheckoutTable::take_due`] return this checkout once `at` has come.
    pub(crate) fn schedule_expiry_check(&mut self, id: CheckoutId, at: Moment) {
        self.expiry_buckets.entry(at.0.div_ceil(EXPIRY_BUCKET_MS)).or_default().push_back(id);
    }

    /// When [`CheckoutTable::take_due`] or [`CheckoutTable::take_expired_replaced_line`] next has something to return.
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

    /// Marks a checkout as ended, and returns its lines. Its request id stays known until the
    /// checkout is forgotten.
    pub(crate) fn end(&mut self, id: CheckoutId, now: Moment) -> Option<ReceiptLines> {
        let checkout = self.get_mut(id).filter(|it| it.state != CheckoutState::Ended)?;
        checkout.state = CheckoutState::Ended;
        checkout.renewed_at = now;
        let (lines, client) = (checkout.lines.clone(), checkout.origin.client);
        self.subtract_ended_checkout(client, &lines);
        Some(lines)
    }

    /// Replaces the lines of a running checkout.
    pub(crate) fn replace_lines(&mut self, id: CheckoutId, lines: ReceiptLines) {
        let Some(checkout) = self.get_mut(id) else { return };
        let before = std::mem::replace(&mut checkout.lines, lines.clone());
        self.subtract_units_in_use(&before);
        self.add_units_in_use(&lines);
    }

    /// Notes that a running checkout has exchanged this line for others. The line's units stay in
    /// use until `until`, because the engine may show a receipt that names the line.
    pub(crate) fn record_replaced_line(&mut self, until: Moment, line: ReceiptLine) {
        self.add_units_in_use(&[line]);
        self.replaced_lines.push_back((until, line));
    }

    /// How many lines were exchanged and may still be named by a valid receipt.
    pub(crate) fn replaced_lines(&self) -> usize {
        self.replaced_lines.len()
    }

    /// Removes a line that was exchanged and that no valid receipt names any longer.
    pub(crate) fn take_expired_replaced_line(&mut self, now: Moment) -> Option<ReceiptLine> {
        let (_, line) = self.replaced_lines.pop_front_if(|(until, _)| *until <= now)?;
        self.subtract_units_in_use(&[line]);
        Some(line)
    }

    /// Units of an allocation in running checkouts, and in lines that these have exchanged.
    pub(crate) fn units_in_use(&self, allocation: AllocationId) -> Units {
        self.units_in_use.get(&allocation).copied().unwrap_or_default()
    }

    fn add_units_in_use(&mut self, lines: &[ReceiptLine]) {
        for line in lines {
            let lent = self.units_in_use.entry(line.allocation).or_default();
            *lent = lent.checked_add(line.units).unwrap_or(Units::MAX);
        }
    }

    fn subtract_units_in_use(&mut self, lines: &[ReceiptLine]) {
        for line in lines {
            let Entry::Occupied(mut lent) = self.units_in_use.entry(line.allocation) else {
                continue;
            };
            match lent.get().checked_sub(line.units) {
                Some(left) if !left.is_zero() => *lent.get_mut() = left,
                Some(_) | None => drop(lent.remove()),
            }
        }
    }

    fn subtract_ended_checkout(&mut self, client: ClientId, lines: &[ReceiptLine]) {
        debug_assert!(self.running_count > 0, "a checkout ends only once");
        self.subtract_units_in_use(lines);
        self.running_count -= 1;
        if let Entry::Occupied(mut held) = self.by_client.entry(client) {
            held.get_mut().checkouts -= 1;
            held.get_mut().units = held.get().units.saturating_sub(total_units(lines));
            if held.get().checkouts == 0 {
                held.remove();
            }
        }
    }

    fn find_index(&self, id: CheckoutId) -> Option<usize> {
        let hash = self.hasher.hash_one(id);
        let found = self.by_checkout.find(hash, |index| self.records[index as usize].id == id)?;
        Some(found as usize)
    }

    /// Forgets a checkout that has ended, and its request id.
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
    use crate::id::PoolId;

    /// The running checkout that was granted as number `counter`.
    fn checkout(counter: u64) -> Checkout {
        let (pool, allocation) = (PoolId(0), AllocationId(2));
        let line = ReceiptLine { pool, allocation, units: Units::ONE };
        Checkout {
            id: CheckoutId::new(Epoch(1), counter),
            origin: CheckoutOrigin {
                request: RequestId(u128::from(counter).to_be_bytes()),
                content_hash: counter,
                client: ClientId(counter),
            },
            issued_at: Moment(0),
            renewed_at: Moment(0),
            ttl_ms: 0,
            lines: ReceiptLines::new(vec![line]).unwrap(),
            state: CheckoutState::Running,
            receivers: 1,
        }
    }

    #[test]
    fn a_client_counts_for_as_long_as_it_holds_a_checkout() {
        let mut book = CheckoutTable::default();
        let of_client = |counter, client| {
            let origin = CheckoutOrigin { client: ClientId(client), ..checkout(counter).origin };
            Checkout { origin, ..checkout(counter) }
        };
        for (counter, client) in [(1, 7), (2, 7), (3, 8)] {
            book.insert(of_client(counter, client), Moment(0));
        }
        let id = |counter| CheckoutId::new(Epoch(1), counter);
        assert_eq!(book.client_count(), 2);
        book.end(id(1), Moment(9)).unwrap();
        assert_eq!(book.end(id(1), Moment(9)), None);
        assert_eq!(book.client_count(), 2, "client 7 still has a checkout");
        book.end(id(2), Moment(9)).unwrap();
        assert_eq!(book.client_count(), 1);
        book.end(id(3), Moment(9)).unwrap();
        assert_eq!((book.client_count(), book.running_count()), (0, 0));
    }

    #[test]
    fn checkouts_are_found_by_checkout_id_and_request_id_until_they_are_forgotten() {
        let mut book = CheckoutTable::default();
        for counter in 1..=10_000 {
            book.insert(checkout(counter), Moment(counter));
        }
        for counter in 1..=10_000 {
            let it = checkout(counter);
            assert_eq!(book.get(it.id).unwrap().origin.content_hash, counter);
            assert_eq!(book.by_request(it.origin.request).unwrap().id, it.id);
            book.remove_ended(it.id); // no effect, because the checkout runs
            book.end(it.id, Moment(20_000)).expect("a running checkout is never forgotten");
            assert!(book.end(it.id, Moment(20_000)).is_none(), "a checkout ends only once");
            assert_eq!(book.by_request(it.origin.request).unwrap().id, it.id);
            book.remove_ended(it.id);
            assert!(book.get(it.id).is_none() && book.by_request(it.origin.request).is_none());
        }
        assert_eq!(book.running_count(), 0);
        assert!(book.records.len() == 0 && book.by_request.is_empty());
    }

    #[test]
    fn checkouts_that_are_due_together_are_returned_in_small_steps() {
        let mut book = CheckoutTable::default();
        (1..=2_500).for_each(|counter| book.insert(checkout(counter), Moment(counter % 100)));
        let step = || book.next_expiry_check().map(|_| book.take_due(Moment(1_000)).len());
        assert_eq!(
            std::iter::from_fn(step).collect::<Vec<_>>(),
            [MAX_EXPIRY_CHECKS_PER_TICK, MAX_EXPIRY_CHECKS_PER_TICK, 452]
        );
    }

    #[test]
    fn no_checkout_is_due_before_its_time() {
        let mut book = CheckoutTable::default();
        for counter in 1..=1_000 {
            book.insert(checkout(counter), Moment(counter));
        }
        for now in 0..2_000 {
            for id in book.take_due(Moment(now)) {
                assert!(book.get(id).unwrap().origin.content_hash <= now);
            }
        }
        assert_eq!(book.next_expiry_check(), None);
    }
}
