//! The addresses of one name, and the order in which to try them.
//!
//! An *answer* is the list of addresses that one DNS lookup returns. A name server may give a wrong
//! answer, so the previous answer is kept until a connection to a new address has worked. Suppose a
//! name used to resolve to `A`, and now resolves to `B`:
//!
//! | what happens | the order from then on |
//! |---|---|
//! | nothing yet | `B`, `A` |
//! | a connection to `B` works: the node has moved | `B` |
//! | a connection to `B` fails: the answer is wrong | `A`, `B` |

use std::net::SocketAddr;

#[derive(Debug, Default)]
pub(super) struct ResolvedAddresses {
    /// The resolver's last answer.
    newest: Vec<SocketAddr>,
    /// The last answer that led to a connection. Before any connection, this is the first answer.
    last_good: Vec<SocketAddr>,
    /// Addresses whose last attempt has failed, the latest failure last.
    failed: Vec<SocketAddr>,
    /// The address of the last successful connection.
    connected: Option<SocketAddr>,
}

impl ResolvedAddresses {
    /// Stores the addresses that a successful lookup has returned.
    pub(super) fn record_answer(&mut self, answer: Vec<SocketAddr>) {
        if self.last_good.is_empty() {
            self.last_good.clone_from(&answer);
        }
        self.failed.retain(|address| answer.contains(address) || self.last_good.contains(address));
        self.newest = answer;
    }

    pub(super) fn newest(&self) -> &[SocketAddr] {
        &self.newest
    }

    /// The newest answer, then the last good one. Addresses that have failed move to the end.
    pub(super) fn in_attempt_order(&self) -> Vec<SocketAddr> {
        let earlier = self.last_good.iter().filter(|address| !self.newest.contains(address));
        let mut addresses: Vec<SocketAddr> = self.newest.iter().chain(earlier).copied().collect();
        // The sort is stable, and `None` comes first. So addresses that have not failed keep their
        // order, and the latest failure comes last.
        addresses.sort_by_key(|address| self.failed.iter().position(|failed| failed == address));
        addresses
    }

    /// Detects a wrong answer: all addresses of the newest answer have failed, but an address of an
    /// earlier answer still works. Returns the first wrong address, for the error message.
    pub(super) fn wrong_answer(&self) -> Option<SocketAddr> {
        let earlier_works = self.connected.is_some_and(|address| !self.failed.contains(&address));
        let all_failed = self.newest.iter().all(|address| self.failed.contains(address));
        if earlier_works && all_failed { self.newest.first().copied() } else { None }
    }

    /// Whether the answer has changed, and no connection has confirmed it yet: the last connection
    /// used an address that is not in the newest answer.
    pub(super) fn is_answer_unproven(&self) -> bool {
        self.connected.is_some_and(|address| !self.newest.contains(&address))
    }

    pub(super) fn on_connected(&mut self, address: SocketAddr) {
        self.failed.retain(|failed| *failed != address);
        self.connected = Some(address);
        if self.newest.contains(&address) {
            self.last_good.clone_from(&self.newest);
        }
    }

    pub(super) fn on_failed(&mut self, address: SocketAddr) {
        self.failed.retain(|failed| *failed != address);
        self.failed.push(address);
    }
}
