//! The names of clients, for operators. They are kept in memory only, and only for clients that hold
//! or await something here, or that were denied lately. Receipts, the ledger, logs and reports have
//! no name of a client.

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
    /// The last client that [`ClientNames::prune_some`] has looked at.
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

    /// Looks at the next names, and forgets those of clients that are not `needed`.
    pub(super) fn prune_some(&mut self, needed: impl Fn(ClientId) -> bool) {
        let next =
            self.names.range((Excluded(self.prune_cursor), Unbounded)).take(MAX_NAMES_PER_PRUNE);
        let next: Vec<ClientId> = next.map(|(client, _)| *client).collect();
        // After the last name, it begins with the first one again.
        self.prune_cursor =
            next.last().copied().filter(|_| next.len() == MAX_NAMES_PER_PRUNE).unwrap_or_default();
        for client in next.into_iter().filter(|client| !needed(*client)) {
            self.names.remove(&client);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_forgotten_step_by_step_once_nothing_needs_them() {
        let mut names = ClientNames::default();
        let name = ClientName { identity: None, address: "192.0.2.1:9".parse().unwrap() };
        (1..=2_500).for_each(|client| names.record(ClientId(client), name.clone()));
        let kept = |names: &ClientNames| names.names.len();
        let seen: Vec<usize> = (0..3)
            .map(|_| {
                names.prune_some(|client| client.0 % 10 == 0);
                kept(&names)
            })
            .collect();
        assert_eq!(seen, [1_600, 700, 250]);
        assert_eq!(names.get(ClientId(10)).as_deref(), Some("192.0.2.1"));
        assert_eq!(names.get(ClientId(11)), None);
    }
}
