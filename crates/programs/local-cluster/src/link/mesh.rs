//! A set of fault-injecting TCP proxies that forms the network of a test cluster. A *party* is a
//! node, or a group of clients that share a proxy. Each ordered pair of parties has its own one-way
//! *route*, so a test can create any partition, including an asymmetric one, or add latency.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::proxy::{DuplexLink, FaultProxy, OneWayRoute};
use super::socket_owner::find_owner_pid;

/// The routes between all parties, and the proxies. Each party has a number, which the caller
/// chooses, such as a node's id. The proxies end when this is dropped.
#[derive(Debug, Default)]
pub struct ProxyMesh {
    state: Arc<Mutex<MeshState>>,
    proxies: Vec<FaultProxy>,
}

#[derive(Debug, Default)]
struct MeshState {
    /// The route from the first party to the second one.
    routes: BTreeMap<(u64, u64), OneWayRoute>,
    /// The party of each process id.
    party_by_pid: BTreeMap<u32, u64>,
}

impl ProxyMesh {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Starts a proxy at `listen` for party `to`, which listens at `target`. For each connection,
    /// the proxy looks up the process that opened it. [`ProxyMesh::set_process`] maps that process
    /// to its party.
    ///
    /// # Errors
    /// If the address can't be listened on.
    pub async fn start_proxy_to(
        &mut self,
        to: u64,
        listen: SocketAddr,
        target: SocketAddr,
    ) -> io::Result<()> {
        let state = Arc::clone(&self.state);
        let link_for_caller = move |caller| {
            let pids: Vec<u32> = lock(&state).party_by_pid.keys().copied().collect();
            // An error means that the caller has closed the connection already.
            let pid = find_owner_pid(caller, listen, &pids).ok()??;
            let mut state = lock(&state);
            let from = *state.party_by_pid.get(&pid)?;
            Some(state.link(from, to))
        };
        self.proxies.push(FaultProxy::start(listen, target, link_for_caller).await?);
        Ok(())
    }

    /// Like [`ProxyMesh::start_proxy_to`], for clients that all belong to party `from`.
    ///
    /// # Errors
    /// If the address can't be listened on.
    pub async fn start_proxy_between(
        &mut self,
        from: u64,
        to: u64,
        listen: SocketAddr,
        target: SocketAddr,
    ) -> io::Result<()> {
        let link = lock(&self.state).link(from, to);
        self.proxies.push(FaultProxy::start(listen, target, move |_| Some(link.clone())).await?);
        Ok(())
    }

    /// Records that `party` runs as this process. Call this after each start of a node.
    pub fn set_process(&self, party: u64, pid: u32) {
        let mut state = lock(&self.state);
        // Forget the party's previous process.
        state.party_by_pid.retain(|_, mapped_party| *mapped_party != party);
        state.party_by_pid.insert(pid, party);
    }

    /// Returns the route from `from` to `to`.
    #[must_use]
    pub fn route(&self, from: u64, to: u64) -> OneWayRoute {
        lock(&self.state).route(from, to)
    }

    /// Sets the time that a request and its answer take between two parties.
    pub fn set_round_trip(&self, first: u64, second: u64, round_trip: Duration) {
        for route in [self.route(first, second), self.route(second, first)] {
            route.update(|condition| condition.delay = round_trip / 2);
        }
    }

    /// Cuts the network between two parties, in both directions.
    pub fn cut_both_ways(&self, first: u64, second: u64) {
        self.cut_one_way(first, second);
        self.cut_one_way(second, first);
    }

    /// Cuts the route from `from` to `to`. The other direction still works.
    pub fn cut_one_way(&self, from: u64, to: u64) {
        self.route(from, to).update(|condition| condition.is_cut = true);
    }

    /// Repairs all routes that were cut or slowed. Delays stay.
    pub fn heal(&self) {
        for route in lock(&self.state).routes.values() {
            route.update(|condition| {
                condition.is_cut = false;
                condition.byte_interval = None;
            });
        }
    }
}

impl MeshState {
    fn route(&mut self, from: u64, to: u64) -> OneWayRoute {
        self.routes.entry((from, to)).or_default().clone()
    }

    fn link(&mut self, from: u64, to: u64) -> DuplexLink {
        DuplexLink { to_node: self.route(from, to), to_client: self.route(to, from) }
    }
}

fn lock(state: &Mutex<MeshState>) -> MutexGuard<'_, MeshState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}
