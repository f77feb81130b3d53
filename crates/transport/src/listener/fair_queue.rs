//! A round-robin queue with one FIFO for each client, so that a client with many items can't starve
//! the others. If client A has queued `a1 a2 a3`, client B adds `b1`, and A is next, they are
//! popped as `a1 b1 a2 a3`. A node uses this queue for license requests.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use leasehold_types::names::ClientId;

#[derive(Debug)]
pub struct FairQueue<T> {
    /// A client without items has no entry.
    clients: BTreeMap<ClientId, VecDeque<T>>,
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
        self.clients.entry(client).or_default().push_back(item);
    }

    /// Removes and returns the oldest item of the next client.
    pub fn pop(&mut self) -> Option<T> {
        // Clients are served in the order of their ids. After the last client, the first is next.
        let higher_ids = (Bound::Excluded(self.last_served), Bound::Unbounded);
        let (&client, _) =
            self.clients.range(higher_ids).next().or_else(|| self.clients.first_key_value())?;
        self.last_served = client;
        let items = self.clients.get_mut(&self.last_served)?;
        let item = items.pop_front();
        if items.is_empty() {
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
