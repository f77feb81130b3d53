//! The addresses of one name, and the order in which to try them.
//!
//! A name server may answer nonsense, so an answer replaces the one before it only after one of its
//! addresses has worked. Say that a name has been `A`, and the resolver now answers `B`:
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
    /// The last answer with an address that has worked. Until one has, the first answer.
    last_good: Vec<SocketAddr>,
    /// Addresses whose last attempt has failed, the latest failure last.
    failed: Vec<SocketAddr>,
    /// The address of the last connection.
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

    /// An address of the newest answer, if all of them have failed while an earlier one works.
    pub(super) fn wrong_answer(&self) -> Option<SocketAddr> {
        let earlier_works = self.connected.is_some_and(|address| !self.failed.contains(&address));
        let all_failed = self.newest.iter().all(|address| self.failed.contains(address));
        if earlier_works && all_failed { self.newest.first().copied() } else { None }
    }

    /// Whether the last connection used an address that the newest answer lacks.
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
