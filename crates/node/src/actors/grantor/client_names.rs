//! An in-memory cache of client names, so that operators can see who holds or was denied a license.
//!
//! The grantor (the actor that grants license units) knows clients only by id. A name is cached
//! only while its client holds or waits for units at this node, or was denied recently. Client
//! names are not in the receipts that clients get for their licenses, in the replicated state, in
//! logs or in reports.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use leasehold_core::id::{ClientId, ShortText};
use leasehold_transport::{Identity, PeerInfo};

/// Who a client is: the name in its certificate, or else its address.
#[derive(Clone, Debug)]
pub struct ClientName {
    identity: Option<Arc<Identity>>,
    address: SocketAddr,
}

impl ClientName {
    #[must_use]
    pub fn from_peer(peer: &PeerInfo) -> Self {
        Self { identity: peer.identity.clone(), address: peer.address }
    }
}

impl std::fmt::Display for ClientName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.identity.as_ref().and_then(|identity| identity.name.as_deref()) {
            Some(name) => f.write_str(ShortText::from_text_lossy(name).as_str()),
            None => write!(f, "{}", self.address.ip()),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct ClientNames {
    names: BTreeMap<ClientId, ClientName>,
    /// The last client that [`ClientNames::prune_some`] has checked.
    prune_cursor: ClientId,
}

/// How many names are checked at a time. This takes a fraction of a millisecond.
const MAX_NAMES_PER_PRUNE: usize = 1_000;

impl ClientNames {
    pub(super) fn record(&mut self, client: ClientId, name: ClientName) {
        self.names.entry(client).or_insert(name);
    }

    pub(super) fn get(&self, client: ClientId) -> Option<String> {
        self.names.get(&client).map(ToString::to_string)
    }

    /// Checks the next chunk of names, and removes those for which `is_needed` returns `false`.
    pub(super) fn prune_some(&mut self, is_needed: impl Fn(ClientId) -> bool) {
        let chunk =
            self.names.range((Excluded(self.prune_cursor), Unbounded)).take(MAX_NAMES_PER_PRUNE);
        let chunk: Vec<ClientId> = chunk.map(|(client, _)| *client).collect();
        // A short chunk is the last one, so the next call starts over.
        self.prune_cursor = match chunk.last() {
            Some(last) if chunk.len() == MAX_NAMES_PER_PRUNE => *last,
            Some(_) | None => ClientId::default(),
        };
        for client in chunk.into_iter().filter(|client| !is_needed(*client)) {
            self.names.remove(&client);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_are_not_needed_are_pruned_in_chunks() {
        let mut names = ClientNames::default();
        let name = ClientName { identity: None, address: "192.0.2.1:9".parse().unwrap() };
        (1..=2_500).for_each(|client| names.record(ClientId(client), name.clone()));
        let name_count = |names: &ClientNames| names.names.len();
        let counts: Vec<usize> = (0..3)
            .map(|_| {
                names.prune_some(|client| client.0 % 10 == 0);
                name_count(&names)
            })
            .collect();
        assert_eq!(counts, [1_600, 700, 250]);
        assert_eq!(names.get(ClientId(10)).as_deref(), Some("192.0.2.1"));
        assert_eq!(names.get(ClientId(11)), None);
    }
}
