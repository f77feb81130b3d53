//! The addresses of members that have moved. Raft's membership changes only with a leader, and an
//! election may need the new addresses first. So a node keeps them in memory until then.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use crate::types::Peer;

/// Clones share the addresses.
#[derive(Clone, Default)]
pub(crate) struct Redirects(Arc<Mutex<BTreeMap<u64, Redirect>>>);

struct Redirect {
    /// The address in Raft's membership. The redirect ends when that changes.
    from: String,
    to: String,
}

impl Redirects {
    pub(crate) fn insert(&self, node: u64, recorded: &Peer, to: String) {
        let redirect = Redirect { from: recorded.address.clone(), to };
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(node, redirect);
    }

    /// The member with its new address, if it has one.
    pub(crate) fn follow(&self, node: u64, recorded: &Peer) -> Option<Peer> {
        let mut redirects = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let redirect = redirects.get(&node)?;
        if redirect.from != recorded.address {
            redirects.remove(&node);
            return None;
        }
        Some(Peer { address: redirect.to.clone(), ..recorded.clone() })
    }
}
