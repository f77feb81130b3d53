//! Limits for what clients share, such as connections and memory for requests. No client gets more
//! than half of what the others leave, so several greedy clients still leave some for the next.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use leasehold_terms::limits::share_max;
use leasehold_terms::names::ClientId;
use metrics::Counter;

/// A limited amount of something, and how much of it each client has. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Budget(Arc<Shared>);

/// A client's part of a [`Budget`]. Dropping it gives the part back.
#[derive(Debug)]
pub struct Share {
    budget: Budget,
    client: ClientId,
    amount: AtomicUsize,
}

#[derive(Debug)]
struct Shared {
    most: usize,
    refusals: Counter,
    taken: Mutex<Taken>,
}

#[derive(Debug, Default)]
struct Taken {
    total: usize,
    by_client: HashMap<ClientId, usize, foldhash::fast::RandomState>,
}

impl Budget {
    /// `most` is the limit for all clients together. The metrics count denials under the names
    /// `listener` and `limit`.
    #[must_use]
    pub fn new(most: usize, listener: &'static str, limit: &'static str) -> Self {
        let refusals = limit_reached(listener, limit);
        Self(Arc::new(Shared { most, refusals, taken: Mutex::default() }))
    }

    /// Takes `amount` for a client. Returns `None` if the client would then have more than half of
    /// what the other clients leave.
    #[must_use]
    pub fn take(&self, client: ClientId, amount: usize) -> Option<Share> {
        self.reserve(client, amount).then(|| Share {
            budget: self.clone(),
            client,
            amount: AtomicUsize::new(amount),
        })
    }

    /// How much is taken, and how much more there would be if every client took more in the same
    /// proportion. Because no client gets more than half of what the others leave, that is less
    /// than the rest: one client alone gets half of all.
    #[must_use]
    pub fn usage(&self) -> (usize, usize) {
        let taken = self.taken();
        let largest = taken.by_client.values().copied().max().unwrap_or_default();
        // With the part p of the largest client, a total T fits if pT ≤ (most − (1−p)T) / 2, and so
        // if T ≤ most / (1+p).
        let most = match taken.total {
            0 => self.0.most / 2,
            total => self.0.most.saturating_mul(total) / (total + largest),
        };
        (taken.total, most.saturating_sub(taken.total))
    }

    fn reserve(&self, client: ClientId, amount: usize) -> bool {
        let mut taken = self.taken();
        let own = taken.by_client.get(&client).copied().unwrap_or_default();
        let (others, wanted) = (taken.total - own, own.saturating_add(amount));
        let is_within = wanted <= share_max(self.0.most, others);
        if is_within {
            taken.total = others + wanted;
            taken.by_client.insert(client, wanted);
        } else {
            self.0.refusals.increment(1);
        }
        is_within
    }

    fn give_back(&self, client: ClientId, amount: usize) {
        let mut taken = self.taken();
        taken.total -= amount;
        if let Entry::Occupied(mut own) = taken.by_client.entry(client) {
            *own.get_mut() -= amount;
            if *own.get() == 0 {
                own.remove();
            }
        }
    }

    fn taken(&self) -> MutexGuard<'_, Taken> {
        self.0.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Share {
    /// Adds `more` to this share. Returns false if the client would then have too much.
    #[must_use]
    pub fn grow(&self, more: usize) -> bool {
        let has_grown = self.budget.reserve(self.client, more);
        if has_grown {
            self.amount.fetch_add(more, Ordering::Relaxed);
        }
        has_grown
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.budget.give_back(self.client, *self.amount.get_mut());
    }
}

/// Returns the counter of how often clients reach a limit.
pub(crate) fn limit_reached(listener: &'static str, limit: &'static str) -> Counter {
    metrics::counter!("leasehold_limit_reached_total", "listener" => listener, "limit" => limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_has_half_of_what_the_others_leave_and_gives_back_what_it_had() {
        let budget = Budget::new(10, "engines", "bytes");
        let [greedy, other, third] = ["a", "b", "c"].map(ClientId::named);
        let share = budget.take(greedy, 3).unwrap();
        assert!(share.grow(2) && !share.grow(1));
        assert!(budget.take(greedy, 1).is_none());
        let rest = budget.take(other, 3).unwrap();
        assert!(!rest.grow(1) && budget.take(third, 1).is_some(), "nothing is left for the third");
        assert_eq!(budget.usage(), (8, 0));
        drop(share);
        assert!(budget.take(third, 4).is_some());
        drop(rest);
        assert!(budget.taken().by_client.is_empty() && budget.taken().total == 0);
    }

    #[test]
    fn the_room_that_is_left_depends_on_how_many_clients_share_it() {
        let budget = Budget::new(100, "engines", "connections");
        assert_eq!(budget.usage(), (0, 50), "one client gets half");
        let [one, other] = ["a", "b"].map(ClientId::named);
        let _first = budget.take(one, 20).unwrap();
        assert_eq!(budget.usage(), (20, 30));
        let _second = budget.take(other, 20).unwrap();
        // Each of two equal clients gets a third.
        assert_eq!(budget.usage(), (40, 26));
    }
}
