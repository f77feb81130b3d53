//! The handshakes in progress at a listener, and which of them is dropped for another.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use leasehold_terms::limits::share_max;
use leasehold_terms::names::ClientId;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

#[derive(Default)]
pub(crate) struct Handshakes {
    /// Each task returns its client and the number of its handshake.
    tasks: JoinSet<(ClientId, Number)>,
    /// By client address. An address without handshakes has no entry.
    under_way: HashMap<ClientId, BTreeMap<Number, Handshake>>,
    /// How many handshakes all addresses have together.
    count: usize,
    /// The number of the newest handshake.
    last: Number,
}

/// Numbers count up, so the oldest handshake has the lowest.
type Number = u64;

struct Handshake {
    address: SocketAddr,
    task: AbortHandle,
    silence: Silence,
}

/// How long the node has waited for a client in its handshake. Time in which the node itself had
/// work to do does not count. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Silence(Arc<Mutex<Waited>>);

#[derive(Debug, Default)]
struct Waited {
    /// The sum of all earlier waits.
    before: Duration,
    /// When the current wait began. `None` while the node has something to do.
    since: Option<Instant>,
}

/// The result of asking for a place for another handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    Free,
    /// There is a place, because the handshake of this address was dropped: its client had stopped
    /// answering.
    GivenUp(SocketAddr),
    /// There is no place: the client has its full share, and answers in all handshakes that were
    /// checked.
    None,
}

/// If the node has waited longer than this for a client, its handshake may be dropped for another.
/// A client needs one or two round trips for a handshake, and one around the globe takes 300 ms.
const SILENCE_MAX: Duration = Duration::from_millis(700);
/// How many of a client's oldest handshakes are checked for a silent one.
const LOOKED_AT: usize = 16;

impl Handshakes {
    pub(crate) fn begin(
        &mut self,
        client: ClientId,
        address: SocketAddr,
        silence: Silence,
        handshake: impl Future<Output = ()> + Send + 'static,
    ) {
        self.last += 1;
        let number = self.last;
        let task = self.tasks.spawn(async move {
            handshake.await;
            (client, number)
        });
        let handshake = Handshake { address, task, silence };
        self.under_way.entry(client).or_default().insert(number, handshake);
        self.count += 1;
    }

    /// Waits until a handshake ends. Returns `None` if there is none.
    pub(crate) async fn next_end(&mut self) -> Option<()> {
        // An error means that the handshake was dropped for another, and its entry is gone already.
        if let Ok((client, number)) = self.tasks.join_next().await? {
            self.forget(client, number);
        }
        Some(())
    }

    /// Finds a place for a handshake of `client`. `most` is the limit for all addresses together. A
    /// client without any handshake waits until there is a place.
    pub(crate) async fn place_for(&mut self, client: ClientId, most: usize) -> Place {
        loop {
            let count = self.under_way.get(&client).map_or(0, BTreeMap::len);
            if count < share_max(most, self.count - count) {
                return Place::Free;
            }
            // A client with handshakes can only replace one of its own. A client without any can
            // replace one of the client that has the most.
            let victim = if count > 0 { Some(client) } else { self.busiest() };
            if let Some(address) = victim.and_then(|client| self.give_up_one(client)) {
                return Place::GivenUp(address);
            }
            if count > 0 || self.next_end().await.is_none() {
                return Place::None;
            }
        }
    }

    fn busiest(&self) -> Option<ClientId> {
        self.under_way.iter().max_by_key(|(_, own)| own.len()).map(|(client, _)| *client)
    }

    /// Drops a silent handshake of this client, and returns its address. Returns `None` if there is
    /// no silent one.
    fn give_up_one(&mut self, client: ClientId) -> Option<SocketAddr> {
        let mut first = self.under_way.get(&client)?.iter().take(LOOKED_AT);
        let (&number, silent) = first.find(|(_, it)| it.silence.is_long())?;
        let address = silent.address;
        silent.task.abort();
        self.forget(client, number);
        Some(address)
    }

    fn forget(&mut self, client: ClientId, number: Number) {
        let Some(own) = self.under_way.get_mut(&client) else { return };
        self.count -= usize::from(own.remove(&number).is_some());
        if own.is_empty() {
            self.under_way.remove(&client);
        }
    }
}

impl Silence {
    /// `has_answered` is asked under the lock, so it can't miss a call of [`Silence::ends`].
    pub(crate) fn begins_unless(&self, has_answered: impl FnOnce() -> bool) {
        let mut waited = self.waited();
        waited.since = (!has_answered()).then(Instant::now);
    }

    pub(crate) fn ends(&self) {
        let mut waited = self.waited();
        let since = waited.since.take();
        waited.before += since.map_or(Duration::ZERO, |since| since.elapsed());
    }

    fn is_long(&self) -> bool {
        let waited = self.waited();
        waited.since.is_some_and(|since| waited.before + since.elapsed() > SILENCE_MAX)
    }

    fn waited(&self) -> MutexGuard<'_, Waited> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_silent_handshakes_are_dropped_and_no_address_gets_all_places() {
        let mut handshakes = Handshakes::default();
        let [crowd, other, third, fourth] = [1, 2, 3, 4].map(ClientId);
        let (answering, silent) = (Silence::default(), Silence::default());
        silent.begins_unless(|| false);
        let mut places = Vec::new();
        // The port is the number of the handshake.
        let address =
            |port: usize| SocketAddr::from(([192, 0, 2, 1], u16::try_from(port).unwrap()));
        let mut begin = async |client, silence: &Silence| {
            let place = handshakes.place_for(client, 6).await;
            if place != Place::None {
                let work = tokio::time::sleep(60 * SILENCE_MAX);
                handshakes.begin(client, address(places.len()), silence.clone(), work);
            }
            places.push(place);
        };
        // With 6 places for all, a client gets 3 at most while it is alone.
        for silence in [&answering, &silent, &answering, &answering] {
            begin(crowd, silence).await;
        }
        tokio::time::advance(2 * SILENCE_MAX).await;
        for client in [crowd, crowd, other, other, other, third] {
            begin(client, &answering).await;
        }
        let began = Instant::now();
        begin(fourth, &answering).await;
        assert!(began.elapsed() > 50 * SILENCE_MAX, "an answering client lost its handshake");
        let (free, given_up, none) = (Place::Free, Place::GivenUp(address(1)), Place::None);
        assert_eq!(places[..4], [free, free, free, none]);
        assert_eq!(places[4..], [given_up, none, free, free, none, free, free]);
    }
}
