//! The handshakes in progress at a listener, and which of them is dropped for another.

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
    /// Each task returns its client and the number of its handshake.
    tasks: JoinSet<(ClientId, HandshakeId)>,
    /// By client address. An address without handshakes has no entry.
    in_flight: HashMap<ClientId, BTreeMap<HandshakeId, Handshake>>,
    /// How many handshakes all addresses have together.
    count: usize,
    /// The number of the newest handshake.
    last_id: HandshakeId,
}

/// Numbers count up, so the oldest handshake has the lowest.
type HandshakeId = u64;

struct Handshake {
    address: SocketAddr,
    task: AbortHandle,
    stall_timer: StallTimer,
}

/// How long the node has waited for a client in its handshake. Time in which the node itself had
/// work to do does not count. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct StallTimer(Arc<Mutex<StallTimerState>>);

#[derive(Debug, Default)]
struct StallTimerState {
    /// The sum of all earlier waits.
    accumulated: Duration,
    /// When the current wait began. `None` while the node has something to do.
    running_since: Option<Instant>,
}

/// The result of asking for a place for another handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HandshakeSlot {
    Free,
    /// There is a place, because the handshake of this address was dropped: its client had stopped
    /// answering.
    Evicted(SocketAddr),
    /// There is no place: the client has its full share, and answers in all handshakes that were
    /// checked.
    Unavailable,
}

/// If the node has waited longer than this for a client, its handshake may be dropped for another.
/// A client needs one or two round trips for a handshake, and one around the globe takes 300 ms.
const STALL_THRESHOLD: Duration = Duration::from_millis(700);
/// How many of a client's oldest handshakes are checked for a silent one.
const MAX_EVICTION_CANDIDATES: usize = 16;

impl HandshakeTable {
    pub(crate) fn spawn(
        &mut self,
        client: ClientId,
        address: SocketAddr,
        silence: StallTimer,
        handshake: impl Future<Output = ()> + Send + 'static,
    ) {
        self.last_id += 1;
        let number = self.last_id;
        let task = self.tasks.spawn(async move {
            handshake.await;
            (client, number)
        });
        let handshake = Handshake { address, task, stall_timer: silence };
        self.in_flight.entry(client).or_default().insert(number, handshake);
        self.count += 1;
    }

    /// Waits until a handshake ends. Returns `None` if there is none.
    pub(crate) async fn join_next(&mut self) -> Option<()> {
        // An error means that the handshake was dropped for another, and its entry is gone already.
        if let Ok((client, number)) = self.tasks.join_next().await? {
            self.remove(client, number);
        }
        Some(())
    }

    /// Finds a place for a handshake of `client`. `most` is the limit for all addresses together. A
    /// client without any handshake waits until there is a place.
    pub(crate) async fn acquire_slot(&mut self, client: ClientId, most: usize) -> HandshakeSlot {
        loop {
            let count = self.in_flight.get(&client).map_or(0, BTreeMap::len);
            if count < fair_share_limit(most, self.count - count) {
                return HandshakeSlot::Free;
            }
            // A client with handshakes can only replace one of its own. A client without any can
            // replace one of the client that has the most.
            let victim = if count > 0 { Some(client) } else { self.busiest_client() };
            if let Some(address) = victim.and_then(|client| self.evict_stalled(client)) {
                return HandshakeSlot::Evicted(address);
            }
            if count > 0 || self.join_next().await.is_none() {
                return HandshakeSlot::Unavailable;
            }
        }
    }

    fn busiest_client(&self) -> Option<ClientId> {
        self.in_flight.iter().max_by_key(|(_, own)| own.len()).map(|(client, _)| *client)
    }

    /// Drops a silent handshake of this client, and returns its address. Returns `None` if there is
    /// no silent one.
    fn evict_stalled(&mut self, client: ClientId) -> Option<SocketAddr> {
        let mut first = self.in_flight.get(&client)?.iter().take(MAX_EVICTION_CANDIDATES);
        let (&number, silent) = first.find(|(_, it)| it.stall_timer.is_stalled())?;
        let address = silent.address;
        silent.task.abort();
        self.remove(client, number);
        Some(address)
    }

    fn remove(&mut self, client: ClientId, number: HandshakeId) {
        let Some(own) = self.in_flight.get_mut(&client) else { return };
        self.count -= usize::from(own.remove(&number).is_some());
        if own.is_empty() {
            self.in_flight.remove(&client);
        }
    }
}

impl StallTimer {
    /// `has_answered` is asked under the lock, so it can't miss a call of [`StallTimer::stop`].
    pub(crate) fn start_unless(&self, has_answered: impl FnOnce() -> bool) {
        let mut waited = self.lock();
        waited.running_since = (!has_answered()).then(Instant::now);
    }

    pub(crate) fn stop(&self) {
        let mut waited = self.lock();
        let since = waited.running_since.take();
        waited.accumulated += since.map_or(Duration::ZERO, |since| since.elapsed());
    }

    fn is_stalled(&self) -> bool {
        let waited = self.lock();
        waited
            .running_since
            .is_some_and(|since| waited.accumulated + since.elapsed() > STALL_THRESHOLD)
    }

    fn lock(&self) -> MutexGuard<'_, StallTimerState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_silent_handshakes_are_dropped_and_no_address_gets_all_places() {
        let mut handshakes = HandshakeTable::default();
        let [crowd, other, third, fourth] = [1, 2, 3, 4].map(ClientId);
        let (answering, silent) = (StallTimer::default(), StallTimer::default());
        silent.start_unless(|| false);
        let mut places = Vec::new();
        // The port is the number of the handshake.
        let address =
            |port: usize| SocketAddr::from(([192, 0, 2, 1], u16::try_from(port).unwrap()));
        let mut begin = async |client, silence: &StallTimer| {
            let place = handshakes.acquire_slot(client, 6).await;
            if place != HandshakeSlot::Unavailable {
                let work = tokio::time::sleep(60 * STALL_THRESHOLD);
                handshakes.spawn(client, address(places.len()), silence.clone(), work);
            }
            places.push(place);
        };
        // With 6 places for all, a client gets 3 at most while it is alone.
        for silence in [&answering, &silent, &answering, &answering] {
            begin(crowd, silence).await;
        }
        tokio::time::advance(2 * STALL_THRESHOLD).await;
        for client in [crowd, crowd, other, other, other, third] {
            begin(client, &answering).await;
        }
        let began = Instant::now();
        begin(fourth, &answering).await;
        assert!(began.elapsed() > 50 * STALL_THRESHOLD, "an answering client lost its handshake");
        let (free, given_up, none) =
            (HandshakeSlot::Free, HandshakeSlot::Evicted(address(1)), HandshakeSlot::Unavailable);
        assert_eq!(places[..4], [free, free, free, none]);
        assert_eq!(places[4..], [given_up, none, free, free, none, free, free]);
    }
}
