//! A non-blocking counting semaphore with a per-client limit, for resources that clients share,
//! such as connections and memory for requests. An acquire that exceeds the limit fails at once.
//!
//! A client may hold at most half of what the other clients leave, rounded up. So several greedy
//! clients still leave some for the next one. For example, with a capacity of 100, three clients
//! arrive one after another and take all that they can:
//!
//! | client | held by others | its limit | free afterwards |
//! |---|--:|--:|--:|
//! | A | 0 | 50 | 50 |
//! | B | 50 | 25 | 25 |
//! | C | 75 | 13 | 12 |
//!
//! Nothing is taken away from A. But its limit is now (100 − 38) / 2 = 31, so it can acquire more
//! only after it has dropped below that. Over time, each of the three gets about a quarter.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use leasehold_types::limits::fair_share_limit;
use leasehold_types::names::ClientId;
use metrics::Counter;

/// A limited resource, and how much of it each client holds. Cheap to clone.
#[derive(Clone, Debug)]
pub struct FairSemaphore(Arc<SemaphoreState>);

/// An amount that a client has acquired from a [`FairSemaphore`]. Dropping the permit releases it.
#[derive(Debug)]
pub struct FairPermit {
    semaphore: FairSemaphore,
    client: ClientId,
    amount: AtomicUsize,
}

#[derive(Debug)]
struct SemaphoreState {
    capacity: usize,
    rejections: Counter,
    usage: Mutex<PermitUsage>,
}

#[derive(Debug, Default)]
struct PermitUsage {
    total: usize,
    by_client: HashMap<ClientId, usize, foldhash::fast::RandomState>,
}

impl FairSemaphore {
    /// `capacity` is the limit for all clients together. `listener` and `limit` are the labels of
    /// the metric that counts rejections.
    #[must_use]
    pub fn new(capacity: usize, listener: &'static str, limit: &'static str) -> Self {
        let rejections = limit_reached_counter(listener, limit);
        Self(Arc::new(SemaphoreState { capacity, rejections, usage: Mutex::default() }))
    }

    /// Acquires `amount` for a client. Returns `None` if the client would then hold more than half
    /// of what the other clients leave.
    #[must_use]
    pub fn try_acquire(&self, client: ClientId, amount: usize) -> Option<FairPermit> {
        self.try_reserve(client, amount).then(|| FairPermit {
            semaphore: self.clone(),
            client,
            amount: AtomicUsize::new(amount),
        })
    }

    /// Returns `(in_use, available)`. `available` is how much more could be acquired if all clients
    /// grew in proportion to what they hold.
    ///
    /// That is less than the free capacity, because of the per-client limit. With a capacity of
    /// 100, a single client that holds 20 can grow to 50, so this returns `(20, 30)`. Two clients
    /// that hold 20 each can grow to 33 each, so this returns `(40, 26)`.
    #[must_use]
    pub fn usage(&self) -> (usize, usize) {
        let usage = self.lock_usage();
        let largest = usage.by_client.values().copied().max().unwrap_or_default();
        // The largest client reaches its limit first. If it holds the fraction p of a total T, it
        // is within its limit while pT ≤ (capacity − (1−p)T) / 2, that is T ≤ capacity / (1+p).
        let max_total = match usage.total {
            0 => self.0.capacity / 2,
            total => self.0.capacity.saturating_mul(total) / (total + largest),
        };
        (usage.total, max_total.saturating_sub(usage.total))
    }

    /// Adds `amount` to what the client holds, if that is within its limit. Returns whether it is.
    fn try_reserve(&self, client: ClientId, amount: usize) -> bool {
        let mut usage = self.lock_usage();
        let held = usage.by_client.get(&client).copied().unwrap_or_default();
        let held_by_others = usage.total - held;
        let held_after = held.saturating_add(amount);
        let is_within_limit = held_after <= fair_share_limit(self.0.capacity, held_by_others);
        if is_within_limit {
            usage.total = held_by_others + held_after;
            usage.by_client.insert(client, held_after);
        } else {
            self.0.rejections.increment(1);
        }
        is_within_limit
    }

    fn release(&self, client: ClientId, amount: usize) {
        let mut usage = self.lock_usage();
        usage.total -= amount;
        if let Entry::Occupied(mut held) = usage.by_client.entry(client) {
            *held.get_mut() -= amount;
            if *held.get() == 0 {
                held.remove();
            }
        }
    }

    fn lock_usage(&self) -> MutexGuard<'_, PermitUsage> {
        self.0.usage.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl FairPermit {
    /// Adds `extra` to this permit. Returns `false` if the client would exceed its limit.
    #[must_use]
    pub fn try_grow(&self, extra: usize) -> bool {
        let has_grown = self.semaphore.try_reserve(self.client, extra);
        if has_grown {
            self.amount.fetch_add(extra, Ordering::Relaxed);
        }
        has_grown
    }
}

impl Drop for FairPermit {
    fn drop(&mut self) {
        self.semaphore.release(self.client, *self.amount.get_mut());
    }
}

/// Returns the counter of how often clients reach a limit.
pub(crate) fn limit_reached_counter(listener: &'static str, limit: &'static str) -> Counter {
    metrics::counter!("leasehold_limit_reached_total", "listener" => listener, "limit" => limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_gets_half_of_what_the_others_leave_and_releases_it_on_drop() {
        let semaphore = FairSemaphore::new(10, "engines", "bytes");
        let [greedy, other, third] = ["a", "b", "c"].map(ClientId::from_name);
        let greedy_permit = semaphore.try_acquire(greedy, 3).unwrap();
        assert!(greedy_permit.try_grow(2) && !greedy_permit.try_grow(1));
        assert!(semaphore.try_acquire(greedy, 1).is_none());
        let other_permit = semaphore.try_acquire(other, 3).unwrap();
        assert!(
            !other_permit.try_grow(1) && semaphore.try_acquire(third, 1).is_some(),
            "nothing is left for the third"
        );
        assert_eq!(semaphore.usage(), (8, 0));
        drop(greedy_permit);
        assert!(semaphore.try_acquire(third, 4).is_some());
        drop(other_permit);
        assert!(semaphore.lock_usage().by_client.is_empty() && semaphore.lock_usage().total == 0);
    }

    #[test]
    fn the_available_amount_depends_on_how_many_clients_share_the_semaphore() {
        let semaphore = FairSemaphore::new(100, "engines", "connections");
        assert_eq!(semaphore.usage(), (0, 50), "one client gets half");
        let [first_client, other] = ["a", "b"].map(ClientId::from_name);
        let _first = semaphore.try_acquire(first_client, 20).unwrap();
        assert_eq!(semaphore.usage(), (20, 30));
        let _second = semaphore.try_acquire(other, 20).unwrap();
        // Each of two equal clients gets a third.
        assert_eq!(semaphore.usage(), (40, 26));
    }
}
