//! The network between the parties of a cluster: nodes, and engines that use a proxy.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::owner::process_of;
use super::proxy::{Link, Proxy, Way};

/// The ways between all parties, and the proxies. Each party has a number, which the caller
/// chooses, such as a node's id. The proxies end when this is dropped.
#[derive(Debug, Default)]
pub struct Mesh {
    shared: Arc<Mutex<Shared>>,
    proxies: Vec<Proxy>,
}

#[derive(Debug, Default)]
struct Shared {
    /// The way from the first party to the second one.
    ways: BTreeMap<(u64, u64), Way>,
    /// The party of each process id.
    parties: BTreeMap<u32, u64>,
}

impl Mesh {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Starts a proxy at `listen` for party `to`, which listens at `target`. The proxy finds out
    /// which party has opened a connection by the client's process: see [`Mesh::set_process`].
    ///
    /// # Errors
    /// If the address can't be listened on.
    pub async fn proxy_to(
        &mut self,
        to: u64,
        listen: SocketAddr,
        target: SocketAddr,
    ) -> io::Result<()> {
        let shared = Arc::clone(&self.shared);
        let link_of = move |caller| {
            let processes: Vec<u32> = lock(&shared).parties.keys().copied().collect();
            // An error means that the caller has closed the connection already.
            let process = process_of(caller, listen, &processes).ok()??;
            let mut shared = lock(&shared);
            let from = *shared.parties.get(&process)?;
            Some(shared.link(from, to))
        };
        self.proxies.push(Proxy::start(listen, target, link_of).await?);
        Ok(())
    }

    /// Like [`Mesh::proxy_to`], for clients that all belong to party `from`.
    ///
    /// # Errors
    /// If the address can't be listened on.
    pub async fn proxy_from_to(
        &mut self,
        from: u64,
        to: u64,
        listen: SocketAddr,
        target: SocketAddr,
    ) -> io::Result<()> {
        let link = lock(&self.shared).link(from, to);
        self.proxies.push(Proxy::start(listen, target, move |_| Some(link.clone())).await?);
        Ok(())
    }

    /// Records that `party` runs as this process. Call this after each start of a node.
    pub fn set_process(&self, party: u64, process: u32) {
        let mut shared = lock(&self.shared);
        shared.parties.retain(|_, known| *known != party);
        shared.parties.insert(process, party);
    }

    /// Returns the way from `from` to `to`.
    #[must_use]
    pub fn way(&self, from: u64, to: u64) -> Way {
        lock(&self.shared).way(from, to)
    }

    /// Sets the time that a request and its answer take between two parties.
    pub fn set_round_trip(&self, one: u64, other: u64, round_trip: Duration) {
        for way in [self.way(one, other), self.way(other, one)] {
            way.change(|condition| condition.delay = round_trip / 2);
        }
    }

    /// Cuts the network between two parties, in both directions.
    pub fn cut_both_ways(&self, one: u64, other: u64) {
        self.cut_one_way(one, other);
        self.cut_one_way(other, one);
    }

    /// Cuts the way from `from` to `to`. The other direction still works.
    pub fn cut_one_way(&self, from: u64, to: u64) {
        self.way(from, to).change(|condition| condition.is_cut = true);
    }

    /// Repairs all ways that were cut or slowed. Delays stay.
    pub fn heal(&self) {
        for way in lock(&self.shared).ways.values() {
            way.change(|condition| (condition.is_cut, condition.byte_every) = (false, None));
        }
    }
}

impl Shared {
    fn way(&mut self, from: u64, to: u64) -> Way {
        self.ways.entry((from, to)).or_default().clone()
    }

    fn link(&mut self, from: u64, to: u64) -> Link {
        Link { forth: self.way(from, to), back: self.way(to, from) }
    }
}

fn lock(shared: &Mutex<Shared>) -> MutexGuard<'_, Shared> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}
