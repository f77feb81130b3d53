//! A set of ids in which each entry has an expiry time.

use std::collections::{BTreeMap, VecDeque};

use leasehold_ledger::id::CheckoutId;
use leasehold_ledger::time::Moment;

pub(crate) type ExpiringCheckoutSet = ExpiringSet<CheckoutId>;

#[derive(Debug)]
pub(crate) struct ExpiringSet<Id> {
    /// When each id may be forgotten.
    expires_at: BTreeMap<Id, Moment>,
    /// The same ids, ordered by time. If the time differs from the one in `expires_at`, the
    /// entry is stale: the id was inserted again or removed.
    expiry_queue: VecDeque<(Moment, Id)>,
}

impl<Id> Default for ExpiringSet<Id> {
    fn default() -> Self {
        Self { expires_at: BTreeMap::new(), expiry_queue: VecDeque::new() }
    }
}

impl<Id: Copy + Ord> ExpiringSet<Id> {
    pub(crate) fn insert(&mut self, id: Id, forget_at: Moment) {
        self.expires_at.insert(id, forget_at);
        self.expiry_queue.push_back((forget_at, id));
    }

    pub(crate) fn remove(&mut self, id: Id) {
        self.expires_at.remove(&id);
    }

    pub(crate) fn contains(&self, id: Id) -> bool {
        self.expires_at.contains_key(&id)
    }

    /// When an id may be forgotten. `None`: it is not remembered.
    pub(crate) fn expires_at(&self, id: Id) -> Option<Moment> {
        self.expires_at.get(&id).copied()
    }

    pub(crate) fn unexpired(&self, now: Moment) -> impl Iterator<Item = Id> {
        self.expires_at.iter().filter(move |(_, at)| now < **at).map(|(id, _)| *id)
    }

    /// Removes and returns up to `limit` expired ids.
    pub(crate) fn take_expired(&mut self, now: Moment, limit: usize) -> Vec<Id> {
        let mut expired = Vec::new();
        while expired.len() < limit
            && let Some((at, id)) = self.expiry_queue.front().copied()
            && at <= now
        {
            self.expiry_queue.pop_front();
            if self.expires_at.get(&id) == Some(&at) {
                self.expires_at.remove(&id);
                expired.push(id);
            }
        }
        expired
    }

    pub(crate) fn clear(&mut self) {
        self.expires_at.clear();
        self.expiry_queue.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A second departure counts anew. Regression: a checkout left, came back and left again. The
    /// grantor forgot it when the receipts of the first departure had expired. The engine still
    /// held a receipt from the second stay, and was told that its running call had ended.
    #[test]
    fn a_checkout_that_left_twice_is_remembered_from_its_second_departure() {
        let [twice, once] = [1, 2].map(|byte| CheckoutId([byte; 16]));
        let mut departed = ExpiringCheckoutSet::default();
        departed.insert(twice, Moment(1_000));
        departed.insert(once, Moment(1_500));
        departed.insert(twice, Moment(2_000));
        assert_eq!(departed.take_expired(Moment(1_999), 10), [once]);
        assert!(departed.contains(twice) && !departed.contains(once));
        assert_eq!(departed.take_expired(Moment(2_000), 0), []);
        assert_eq!(departed.take_expired(Moment(2_000), 10), [twice]);
        assert!(!departed.contains(twice));
    }
}
