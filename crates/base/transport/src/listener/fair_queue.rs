//! A round-robin queue with one FIFO for each client, so that a client with many items can't starve
//! the others. If client A has queued `a1 a2 a3`, client B adds `b1`, and A is next, they are
//! popped as `a1 b1 a2 a3`. A node uses this queue for license requests.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use leasehold_types::names::ClientId;

/// A client may have tens of thousands of items. One buffer for them would take many megabytes, and
/// no other client would be served while it grows by copying.
const ITEMS_PER_SEGMENT: usize = 128;

#[derive(Debug)]
pub struct FairQueue<T> {
    /// Each client's items, in segments. No segment is empty, and no client is without one.
    clients: BTreeMap<ClientId, VecDeque<VecDeque<T>>>,
    /// The client of the item that was popped last.
    last_served: ClientId,
}

impl<T> FairQueue<T> {
    #[must_use]
    pub fn new() -> Self {
        Self { clients: BTreeMap::new(), last_served: ClientId::default() }
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.clients.is_empty()
    }

    pub fn push(&mut self, client: ClientId, item: T) {
        let segments = self.clients.entry(client).or_default();
        match segments.back_mut() {
            Some(newest) if newest.len() < ITEMS_PER_SEGMENT => newest.push_back(item),
            Some(_) | None => segments.push_back(VecDeque::from([item])),
        }
    }

    /// Removes and returns the oldest item of the next client.
    pub fn pop(&mut self) -> Option<T> {
        // Clients are served in the order of their ids. After the last client, the first is next.
        let higher_ids = (Bound::Excluded(self.last_served), Bound::Unbounded);
        let (&client, _) =
            self.clients.range(higher_ids).next().or_else(|| self.clients.first_key_value())?;
        self.last_served = client;
        let segments = self.clients.get_mut(&self.last_served)?;
        let item = segments.front_mut()?.pop_front();
        segments.pop_front_if(|oldest| oldest.is_empty());
        if segments.is_empty() {
            self.clients.remove(&self.last_served);
        }
        item
    }
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_queue_keeps_its_order_and_has_no_large_buffer() {
        let mut queue = FairQueue::new();
        (0..1_000).for_each(|item| queue.push(ClientId(1), item));
        let largest = queue.clients.values().flatten().map(VecDeque::capacity).max();
        assert_eq!(largest, Some(ITEMS_PER_SEGMENT));
        assert!(std::iter::from_fn(|| queue.pop()).eq(0..1_000));
        assert!(queue.is_empty());
    }
}
