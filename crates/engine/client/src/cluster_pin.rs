//! Keeps a client with one cluster, even if its addresses lead to several. Each request names that
//! cluster, and the nodes of others reject it, so they count as down.
//!
//! An address may name the client's *home* cluster. Otherwise it is that of the first address or, if that does not
//! answer at the start, of the first node that does. While its home is silent, the client may use another cluster,
//! which may have replaced it. It returns as soon as its home answers.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use leasehold_types::names::ClusterId;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::metadata::AsciiMetadataValue;

use crate::state_machine::ClusterIndex;

/// After this long without an answer, a cluster may have been replaced, and its calls have lapsed.
const FORGET_AFTER: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(crate) struct ClusterPin {
    state: Mutex<PinState>,
    first_address: String,
    /// Whether checkouts wait for the first address.
    is_waiting: watch::Sender<bool>,
}

#[derive(Debug)]
struct PinState {
    /// All that the client has used. It is empty until a node has told its cluster.
    clusters: Vec<UsedCluster>,
    home: ClusterIndex,
    in_use: ClusterIndex,
    /// When a node first told its cluster.
    pinned_at: Instant,
    answered_at: Instant,
    /// The addresses of other clusters that the log has named.
    reported: BTreeSet<String>,
}

#[derive(Debug)]
struct UsedCluster {
    id: ClusterId,
    header: AsciiMetadataValue,
    /// The node that has told the id. `None`: it is configured, and the client uses no other cluster.
    learned_from: Option<String>,
    clock_ms: u64,
}

impl ClusterPin {
    pub(crate) fn new(configured: Option<ClusterId>, first_address: &str) -> Self {
        let state = PinState {
            clusters: Vec::from_iter(configured.and_then(|id| UsedCluster::new(id, None))),
            home: 0,
            in_use: 0,
            pinned_at: Instant::now(),
            answered_at: Instant::now(),
            reported: BTreeSet::new(),
        };
        let first_address = first_address.to_owned();
        Self { state: Mutex::new(state), first_address, is_waiting: watch::Sender::new(false) }
    }

    /// The id of the cluster in use, as requests name it.
    pub(crate) fn id(&self) -> Option<AsciiMetadataValue> {
        let state = self.lock();
        state.clusters.get(state.in_use).map(|cluster| cluster.header.clone())
    }

    /// The cluster in use, and the last value seen of its clock.
    pub(crate) fn in_use(&self) -> (ClusterIndex, u64) {
        let state = self.lock();
        (state.in_use, state.clusters.get(state.in_use).map_or(0, |cluster| cluster.clock_ms))
    }

    /// The ids of all clusters that the client has used, by their indexes.
    pub(crate) fn used_ids(&self) -> Vec<ClusterId> {
        self.lock().clusters.iter().map(|cluster| cluster.id).collect()
    }

    pub(crate) fn is_away_from_home(&self) -> bool {
        let state = self.lock();
        state.in_use != state.home
    }

    pub(crate) fn set_waiting(&self, is_waiting: bool) {
        self.is_waiting.send_replace(is_waiting);
    }

    pub(crate) async fn wait_for_first_address(&self) {
        if *self.is_waiting.borrow() {
            // This fails only without a sender, which is a part of `self`.
            let _ = self.is_waiting.subscribe().wait_for(|is_waiting| !is_waiting).await;
        }
    }

    pub(crate) fn on_answer(&self) {
        self.lock().answered_at = Instant::now();
    }

    /// The node at `address` belongs to the cluster `id`, which is empty if it has not said. So is `clock_ms` 0.
    pub(crate) fn on_cluster_seen(&self, address: &str, id: &str, clock_ms: u64) {
        let Ok(id) = id.parse() else { return };
        let mut state = self.lock();
        state.follow(address, id, address == self.first_address);
        if let Some(cluster) = state.clusters.iter_mut().find(|it| it.id == id && clock_ms > 0) {
            cluster.clock_ms = clock_ms;
        }
    }

    fn lock(&self) -> MutexGuard<'_, PinState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PinState {
    fn follow(&mut self, address: &str, id: ClusterId, is_first_address: bool) {
        let Some(home) = self.clusters.get(self.home) else {
            self.pinned_at = Instant::now();
            return self.switch_to(address, id);
        };
        let is_learned = home.learned_from.is_some();
        let is_homes_address = home.learned_from.as_deref() == Some(address);
        if self.clusters[self.in_use].id == id {
            if is_homes_address {
                // The home cluster was replaced.
                self.home = self.in_use;
            }
        } else if home.id == id {
            tracing::warn!(
                "this engine's cluster answers again, at {address}, so the engine returns to it"
            );
            self.switch_to(address, id);
        } else if is_learned
            && is_first_address
            && !is_homes_address
            && self.pinned_at.elapsed() <= FORGET_AFTER
        {
            tracing::warn!(
                "this engine has begun with another cluster than that of its first address, {address}, and changes to \
                 that one: correct the engine's addresses"
            );
            self.switch_to(address, id);
            self.home = self.in_use;
        } else if is_learned && self.answered_at.elapsed() > FORGET_AFTER {
            tracing::warn!(
                "this engine's cluster is gone, so it uses another cluster, at {address}"
            );
            self.switch_to(address, id);
        } else if self.reported.insert(address.to_owned()) {
            let own =
                self.clusters[self.in_use].learned_from.as_deref().unwrap_or("its configuration");
            tracing::warn!(
                "{address} belongs to another cluster than {own}, so this engine does not use it: correct the \
                 engine's addresses"
            );
        }
    }

    fn switch_to(&mut self, address: &str, id: ClusterId) {
        if self.clusters.iter().all(|cluster| cluster.id != id) {
            self.clusters.extend(UsedCluster::new(id, Some(address.to_owned())));
        }
        self.in_use = self.clusters.iter().position(|it| it.id == id).unwrap_or(self.in_use);
        self.answered_at = Instant::now();
    }
}

impl UsedCluster {
    fn new(id: ClusterId, learned_from: Option<String>) -> Option<Self> {
        Some(Self { id, header: id.to_string().parse().ok()?, learned_from, clock_ms: 0 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tells the pin that the node at `address` is of the cluster with this byte. Returns that of the one in use.
    fn see(pin: &ClusterPin, address: &str, cluster: u8) -> u8 {
        pin.on_cluster_seen(address, &ClusterId([cluster; 16]).to_string(), 0);
        pin.used_ids()[pin.in_use().0].0[0]
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_learned_cluster_is_left_after_its_silence_and_only_until_it_answers() {
        let [learned, configured] =
            [None, Some(ClusterId([1; 16]))].map(|id| ClusterPin::new(id, "a:1"));
        learned.on_cluster_seen("old:1", "", 0);
        assert_eq!(see(&learned, "a:1", 1), 1);
        tokio::time::advance(FORGET_AFTER).await;
        assert_eq!(see(&learned, "lab:1", 2), 1);
        tokio::time::advance(FORGET_AFTER).await;
        assert_eq!([see(&learned, "lab:1", 2), see(&configured, "lab:1", 2)], [2, 1]);
        assert!(learned.is_away_from_home());
        assert_eq!([see(&learned, "b:1", 1), see(&learned, "lab:1", 2)], [1, 1]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_cluster_at_the_address_of_the_former_one_has_replaced_it() {
        let pin = ClusterPin::new(None, "a:1");
        see(&pin, "a:1", 1);
        tokio::time::advance(2 * FORGET_AFTER).await;
        assert_eq!([see(&pin, "b:1", 2), see(&pin, "a:1", 2), see(&pin, "c:1", 1)], [2; 3]);
        assert!(!pin.is_away_from_home());
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_address_decides_even_if_it_is_slow_at_the_start() {
        for (delay, expected) in [(Duration::from_secs(1), 1), (2 * FORGET_AFTER, 2)] {
            let pin = ClusterPin::new(None, "a:1");
            see(&pin, "lab:1", 2);
            tokio::time::advance(delay).await;
            pin.on_answer();
            assert_eq!([see(&pin, "a:1", 1), see(&pin, "lab:1", 2)], [expected; 2]);
        }
    }
}
