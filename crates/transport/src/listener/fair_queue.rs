//! A queue in which clients take turns, however many items one of them has in it.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use leasehold_types::names::ClientId;

#[derive(Debug)]
pub struct FairQueue<T> {
    /// A client without items has no entry.
    clients: BTreeMap<ClientId, VecDeque<T>>,
    /// The client that had the last turn.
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

    /// Returns the first item of the client whose turn is next.
    pub fn pop(&mut self) -> Option<T> {
        // Turns follow the order of client ids. After the last client, the first is next.
        let after = (Bound::Excluded(self.last_served), Bound::Unbounded);
        let next = self.clients.range(after).next().or_else(|| self.clients.first_key_value());
        self.last_served = *next?.0;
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
