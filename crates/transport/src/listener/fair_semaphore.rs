//! Limits for what clients share, such as connections and memory for requests. No client gets more
//! than half of what the others leave, so several greedy clients still leave some for the next.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use leasehold_types::limits::fair_share_limit;
use leasehold_types::names::ClientId;
use metrics::Counter;

/// A limited amount of something, and how much of it each client has. Cheap to clone.
#[derive(Clone, Debug)]
pub struct FairSemaphore(Arc<SemaphoreState>);

/// A client's part of a [`FairSemaphore`]. Dropping it gives the part back.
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
    /// `most` is the limit for all clients together. The metrics count denials under the names
    /// `listener` and `limit`.
    #[must_use]
    pub fn new(most: usize, listener: &'static str, limit: &'static str) -> Self {
        let refusals = limit_reached_counter(listener, limit);
        Self(Arc::new(SemaphoreState {
            capacity: most,
            rejections: refusals,
            usage: Mutex::default(),
        }))
    }

    /// Takes `amount` for a client. Returns `None` if the client would then have more than half of
    /// what the other clients leave.
    #[must_use]
    pub fn try_acquire(&self, client: ClientId, amount: usize) -> Option<FairPermit> {
        self.try_reserve(client, amount).then(|| FairPermit {
            semaphore: self.clone(),
            client,
            amount: AtomicUsize::new(amount),
        })
    }

    /// How much is taken, and how much more there would be if every client took more in the same
    /// proportion. Because no client gets more than half of what the others leave, that is less
    /// than the rest: one client alone gets half of all.
    #[must_use]
    pub fn usage(&self) -> (usize, usize) {
        let taken = self.lock_usage();
        let largest = taken.by_client.values().copied().max().unwrap_or_default();
        // With the part p of the largest client, a total T fits if pT ≤ (most − (1−p)T) / 2, and so
        // if T ≤ most / (1+p).
        let most = match taken.total {
            0 => self.0.capacity / 2,
            total => self.0.capacity.saturating_mul(total) / (total + largest),
        };
        (taken.total, most.saturating_sub(taken.total))
    }

    fn try_reserve(&self, client: ClientId, amount: usize) -> bool {
        let mut taken = self.lock_usage();
        let own = taken.by_client.get(&client).copied().unwrap_or_default();
        let (others, wanted) = (taken.total - own, own.saturating_add(amount));
        let is_within = wanted <= fair_share_limit(self.0.capacity, others);
        if is_within {
            taken.total = others + wanted;
            taken.by_client.insert(client, wanted);
        } else {
            self.0.rejections.increment(1);
        }
        is_within
    }

    fn release(&self, client: ClientId, amount: usize) {
        let mut taken = self.lock_usage();
        taken.total -= amount;
        if let Entry::Occupied(mut own) = taken.by_client.entry(client) {
            *own.get_mut() -= amount;
            if *own.get() == 0 {
                own.remove();
            }
        }
    }

    fn lock_usage(&self) -> MutexGuard<'_, PermitUsage> {
        self.0.usage.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl FairPermit {
    /// Adds `more` to this share. Returns false if the client would then have too much.
    #[must_use]
    pub fn try_grow(&self, more: usize) -> bool {
        let has_grown = self.semaphore.try_reserve(self.client, more);
        if has_grown {
            self.amount.fetch_add(more, Ordering::Relaxed);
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
    fn a_client_has_half_of_what_the_others_leave_and_gives_back_what_it_had() {
        let budget = FairSemaphore::new(10, "engines", "bytes");
        let [greedy, other, third] = ["a", "b", "c"].map(ClientId::from_name);
        let share = budget.try_acquire(greedy, 3).unwrap();
        assert!(share.try_grow(2) && !share.try_grow(1));
        assert!(budget.try_acquire(greedy, 1).is_none());
        let rest = budget.try_acquire(other, 3).unwrap();
        assert!(
            !rest.try_grow(1) && budget.try_acquire(third, 1).is_some(),
            "nothing is left for the third"
        );
        assert_eq!(budget.usage(), (8, 0));
        drop(share);
        assert!(budget.try_acquire(third, 4).is_some());
        drop(rest);
        assert!(budget.lock_usage().by_client.is_empty() && budget.lock_usage().total == 0);
    }

    #[test]
    fn the_room_that_is_left_depends_on_how_many_clients_share_it() {
        let budget = FairSemaphore::new(100, "engines", "connections");
        assert_eq!(budget.usage(), (0, 50), "one client gets half");
        let [one, other] = ["a", "b"].map(ClientId::from_name);
        let _first = budget.try_acquire(one, 20).unwrap();
        assert_eq!(budget.usage(), (20, 30));
        let _second = budget.try_acquire(other, 20).unwrap();
        // Each of two equal clients gets a third.
        assert_eq!(budget.usage(), (40, 26));
    }
}
