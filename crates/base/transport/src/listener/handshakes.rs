//! Limits the TLS handshakes in flight at a listener, as a defense against slowloris attacks.
//!
//! The accept loop asks the [`HandshakeTable`] for a slot for each new connection. A client, which
//! is an IP address at this point, gets at most half of the slots that the other clients leave. At
//! the limit, a new handshake can evict a *stalled* one: a handshake in which the node has waited
//! too long for the client. So clients that connect and send nothing can't lock others out.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use leasehold_types::limits::fair_share_limit;
use leasehold_types::names::ClientId;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

#[derive(Default)]
pub(crate) struct HandshakeTable {
    /// Each task returns its client and the id of its handshake.
    tasks: JoinSet<(ClientId, HandshakeId)>,
    /// By client address. An address without handshakes has no entry.
    in_flight: HashMap<ClientId, BTreeMap<HandshakeId, Handshake>>,
    /// How many handshakes all addresses have together.
    count: usize,
    /// The id of the newest handshake.
    last_id: HandshakeId,
}

/// Ids increase, so the oldest handshake has the lowest.
type HandshakeId = u64;

struct Handshake {
    address: SocketAddr,
    task: AbortHandle,
    stall_timer: StallTimer,
}

/// How long the node has waited for a client in its handshake. Time in which the node itself had
/// work to do is excluded. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct StallTimer(Arc<Mutex<StallTimerState>>);

#[derive(Debug, Default)]
struct StallTimerState {
    /// The sum of all earlier waits.
    accumulated: Duration,
    /// When the current wait began. `None` while the node has work to do for the handshake.
    running_since: Option<Instant>,
}

/// The result of [`HandshakeTable::acquire_slot`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HandshakeSlot {
    Free,
    /// A slot is free, because the stalled handshake from this address was aborted.
    Evicted(SocketAddr),
    /// The client has its full share, and none of the handshakes that were checked is stalled.
    Unavailable,
}

/// If the node has waited longer than this for a client, its handshake may be evicted.
/// A handshake needs one or two round trips, and a round trip around the globe takes 300 ms.
const STALL_THRESHOLD: Duration = Duration::from_millis(700);
/// How many of a client's oldest handshakes are searched for a stalled one.
const MAX_EVICTION_CANDIDATES: usize = 16;

impl HandshakeTable {
    /// Runs `handshake` as a task, which takes a slot until it ends.
    pub(crate) fn spawn(
        &mut self,
        client: ClientId,
        address: SocketAddr,
        stall_timer: StallTimer,
        handshake: impl Future<Output = ()> + Send + 'static,
    ) {
        self.last_id += 1;
        let id = self.last_id;
        let task = self.tasks.spawn(async move {
            handshake.await;
            (client, id)
        });
        let handshake = Handshake { address, task, stall_timer };
        self.in_flight.entry(client).or_default().insert(id, handshake);
        self.count += 1;
    }

    /// Waits until a handshake ends. Returns `None` if there is none.
    pub(crate) async fn join_next(&mut self) -> Option<()> {
        // An error means that the handshake was evicted, and its entry is gone already.
        if let Ok((client, id)) = self.tasks.join_next().await? {
            self.remove(client, id);
        }
        Some(())
    }

    /// Finds a slot for a handshake of `client`. `capacity` is the limit for all clients together.
    /// A client without any handshake waits until a slot is free.
    pub(crate) async fn acquire_slot(
        &mut self,
        client: ClientId,
        capacity: usize,
    ) -> HandshakeSlot {
        loop {
            let own_count = self.in_flight.get(&client).map_or(0, BTreeMap::len);
            if own_count < fair_share_limit(capacity, self.count - own_count) {
                return HandshakeSlot::Free;
            }
            // A client that has handshakes in flight may evict only its own. A client that has none
            // may evict a handshake of the busiest client.
            let victim = if own_count > 0 { Some(client) } else { self.busiest_client() };
            if let Some(address) = victim.and_then(|victim| self.evict_stalled(victim)) {
                return HandshakeSlot::Evicted(address);
            }
            // A client with handshakes is rejected. One without any waits for a handshake to end,
            // and then tries again.
            if own_count > 0 || self.join_next().await.is_none() {
                return HandshakeSlot::Unavailable;
            }
        }
    }

    fn busiest_client(&self) -> Option<ClientId> {
        self.in_flight
            .iter()
            .max_by_key(|(_, handshakes)| handshakes.len())
            .map(|(client, _)| *client)
    }

    /// Aborts a stalled handshake of this client, and returns its address. Returns `None` if it
    /// finds no stalled one.
    fn evict_stalled(&mut self, client: ClientId) -> Option<SocketAddr> {
        let mut oldest = self.in_flight.get(&client)?.iter().take(MAX_EVICTION_CANDIDATES);
        let (&id, stalled) = oldest.find(|(_, handshake)| handshake.stall_timer.is_stalled())?;
        let address = stalled.address;
        stalled.task.abort();
        self.remove(client, id);
        Some(address)
    }

    fn remove(&mut self, client: ClientId, id: HandshakeId) {
        let Some(handshakes) = self.in_flight.get_mut(&client) else { return };
        self.count -= usize::from(handshakes.remove(&id).is_some());
        if handshakes.is_empty() {
            self.in_flight.remove(&client);
        }
    }
}

impl StallTimer {
    /// Starts the timer, unless the client has already responded. `has_responded` is called under
    /// the lock, so it can't miss a concurrent [`StallTimer::stop`].
    pub(crate) fn start_unless(&self, has_responded: impl FnOnce() -> bool) {
        let mut timer = self.lock();
        timer.running_since = (!has_responded()).then(Instant::now);
    }

    pub(crate) fn stop(&self) {
        let mut timer = self.lock();
        let since = timer.running_since.take();
        timer.accumulated += since.map_or(Duration::ZERO, |since| since.elapsed());
    }

    /// Whether the node is waiting for the client now, and has waited too long in total.
    fn is_stalled(&self) -> bool {
        let timer = self.lock();
        timer
            .running_since
            .is_some_and(|since| timer.accumulated + since.elapsed() > STALL_THRESHOLD)
    }

    fn lock(&self) -> MutexGuard<'_, StallTimerState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_stalled_handshakes_are_evicted_and_no_address_gets_all_slots() {
        let mut handshakes = HandshakeTable::default();
        let [greedy, other, third, fourth] = [1, 2, 3, 4].map(ClientId);
        let responsive = StallTimer::default();
        let stalled = StallTimer::default();
        stalled.start_unless(|| false);
        let mut slots = Vec::new();
        // The port is the number of the handshake.
        let address =
            |port: usize| SocketAddr::from(([192, 0, 2, 1], u16::try_from(port).unwrap()));
        let mut begin = async |client, stall_timer: &StallTimer| {
            let slot = handshakes.acquire_slot(client, 6).await;
            if slot != HandshakeSlot::Unavailable {
                let work = tokio::time::sleep(60 * STALL_THRESHOLD);
                handshakes.spawn(client, address(slots.len()), stall_timer.clone(), work);
            }
            slots.push(slot);
        };
        // A single client gets at most 3 of the 6 slots.
        for stall_timer in [&responsive, &stalled, &responsive, &responsive] {
            begin(greedy, stall_timer).await;
        }
        tokio::time::advance(2 * STALL_THRESHOLD).await;
        for client in [greedy, greedy, other, other, other, third] {
            begin(client, &responsive).await;
        }
        // All 6 slots are taken, and no handshake is stalled. So a new client has to wait.
        let started_at = Instant::now();
        begin(fourth, &responsive).await;
        assert!(
            started_at.elapsed() > 50 * STALL_THRESHOLD,
            "an answering client lost its handshake"
        );
        let free = HandshakeSlot::Free;
        let evicted = HandshakeSlot::Evicted(address(1));
        let unavailable = HandshakeSlot::Unavailable;
        assert_eq!(slots[..4], [free, free, free, unavailable]);
        assert_eq!(slots[4..], [evicted, unavailable, free, free, unavailable, free, free]);
    }
}
