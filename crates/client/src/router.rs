//! Client-side load balancing and failover, with a circuit breaker for each node.
//!
//! The client's state machine asks the [`Router`] where to send each RPC, and reports the outcome.
//!
//! * **Order.** Each engine (a program that uses this client) prefers the nodes of its own site
//!   (data center). It shuffles the nodes, so that the engines of a site spread over its nodes.
//! * **Backoff.** A node that failed is avoided for a random time: up to 100 ms after the first
//!   failure, up to 200 ms after the second, and so on, up to 2 s.
//! * **Probe.** Then a single request goes to that node (the breaker is half open). If the node is
//!   still down, only this probe has to wait for its deadline.
//! * **Silence.** A node that has stopped answering gets no new checkouts, even before a request has
//!   timed out. Running checkouts ignore this, because the verdict may be wrong.
//! * **Affinity.** A running checkout stays at its node, unless a node that comes earlier in the
//!   order has been healthy for a while ([`Router::move_target`]).

use std::collections::BTreeMap;

use crate::health::NodeHealthTracker;

/// A node's index in the client: configured nodes first, then discovered ones.
pub type NodeIndex = usize;

/// Where the next attempt goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RouteDecision {
    Node(NodeIndex),
    /// All nodes are backed off until this time.
    WaitUntil(u64),
}

/// Chooses the node for each request, and tracks which nodes have failed.
#[derive(Debug)]
pub struct Router {
    nodes: Vec<NodeRoutingState>,
    /// Indices of `nodes`, the best first.
    order: Vec<NodeIndex>,
    /// How many nodes are in the engine's site. They are the first in `order`.
    same_site_count: usize,
    /// Discovered nodes of the engine's site that have not passed a health check yet. Their address
    /// may not work from here, so they come last among that site's nodes in `order`.
    untried: Vec<NodeIndex>,
    /// After a probe was sent, its node gets no other request for this long, unless the node
    /// answers sooner.
    probe_timeout_ms: u64,
    rng: SeededRng,
}

#[derive(Clone, Debug, Default)]
struct NodeRoutingState {
    /// Failures since the node last answered.
    failures: u32,
    /// The node gets no requests before this time.
    avoid_until_ms: u64,
    /// When a request last failed. 0: never.
    failed_at_ms: u64,
    /// The node is considered slow until this time, because a request to it took long to fail. A
    /// slow node gets requests only if all nodes are slow.
    slow_until_ms: u64,
    /// The node has not answered since it was declared silent.
    is_silent: bool,
    health: NodeHealthTracker,
}

/// After its first failure, a node is avoided for a random time, from 1 ms to twice this value. A
/// node's process takes about 100 ms to restart.
const BACKOFF_BASE_MS: u64 = 50;
/// The longest time for which a node is avoided after a failure. So the client finds a recovered
/// node within this time. If ten thousand engines probe a node, their probes are spread evenly over
/// this time.
const BACKOFF_MAX_MS: u64 = 2_000;
/// A node is considered slow if a request to it takes at least this long to fail.
const SLOW_THRESHOLD_MS: u64 = 500;
/// How long a node is considered slow. Suppose that all nodes of the engine's site hang. While a
/// renewal waits for one of them, the backoff of another ends. Without this penalty, the renewal
/// would alternate between these nodes and never reach another site before the license expires.
const SLOW_PENALTY_MS: u64 = 5_000;
/// A node that reports that it can't serve gets no requests for at least this long.
const AVOID_MS_MIN: u64 = 250;

impl Router {
    /// `is_same_site` says for each node whether it is in the engine's site. `seed` is a random
    /// number. It gives each engine a different order of the nodes, so that the nodes of a site
    /// share the load. After a probe was sent, its node gets no other request for
    /// `probe_timeout_ms`, unless the node answers sooner.
    pub fn new(is_same_site: &[bool], probe_timeout_ms: u64, seed: u64) -> Self {
        let mut rng = SeededRng(seed);
        let mut order: Vec<NodeIndex> = (0..is_same_site.len()).collect();
        // A Fisher-Yates shuffle. The sort below is stable, so each of its two groups stays
        // shuffled.
        for last in (1..order.len()).rev() {
            let other = usize::try_from(rng.below(last as u64 + 1)).unwrap_or(last);
            order.swap(last, other);
        }
        order.sort_by_key(|node| !is_same_site[*node]);
        let same_site_count = is_same_site.iter().filter(|is_same_site| **is_same_site).count();
        let nodes = vec![NodeRoutingState::default(); is_same_site.len()];
        Self { nodes, order, same_site_count, untried: Vec::new(), probe_timeout_ms, rng }
    }

    /// Adds a node and returns its index. A new node of the engine's site is tried after the other
    /// nodes of that site, until it passes a health check. Any other new node is tried last of all.
    pub(crate) fn add(&mut self, is_same_site: bool) -> NodeIndex {
        let node = self.nodes.len();
        self.nodes.push(NodeRoutingState::default());
        if is_same_site {
            self.order.insert(self.same_site_count, node);
            self.same_site_count += 1;
            self.untried.push(node);
        } else {
            self.order.push(node);
        }
        node
    }

    /// Chooses a node: `preferred` if it is available, else the first available node in the order.
    /// `denied_until` has the nodes that denied this request, each with the earliest time for a
    /// retry there.
    pub(crate) fn route(
        &mut self,
        now_ms: u64,
        preferred: Option<NodeIndex>,
        denied_until: &BTreeMap<NodeIndex, u64>,
    ) -> RouteDecision {
        let ready_at = |node: &NodeIndex| {
            let denied_until_ms = denied_until.get(node).copied().unwrap_or(0);
            self.nodes[*node].avoid_until_ms.max(denied_until_ms)
        };
        let is_slow = |node: &NodeIndex| {
            let state = &self.nodes[*node];
            now_ms < state.slow_until_ms || (state.is_silent && preferred.is_none())
        };
        let are_all_slow = self.order.iter().all(is_slow);
        let is_eligible = |node: &&NodeIndex| are_all_slow || !is_slow(node);
        let mut candidates = preferred.iter().chain(&self.order).filter(is_eligible);
        if let Some(node) = candidates.find(|node| ready_at(node) <= now_ms).copied() {
            self.on_request_sent(now_ms, node);
            return RouteDecision::Node(node);
        }
        let soonest = self.order.iter().filter(is_eligible).map(ready_at).min();
        RouteDecision::WaitUntil(soonest.unwrap_or(now_ms + self.probe_timeout_ms))
    }

    /// Chooses the node for the second request of a checkout whose first one is at the `silent`
    /// node. The neighbors of that node come last, because the whole site may be dark.
    pub(crate) fn route_hedge(
        &self,
        now_ms: u64,
        silent: NodeIndex,
        denied_until: &BTreeMap<NodeIndex, u64>,
    ) -> Option<NodeIndex> {
        let is_available = |node: &NodeIndex| {
            let state = &self.nodes[*node];
            let denied_until_ms = denied_until.get(node).copied().unwrap_or(0);
            let ready_at_ms = state.avoid_until_ms.max(state.slow_until_ms).max(denied_until_ms);
            !state.is_silent && ready_at_ms <= now_ms
        };
        let available = self.order.iter().copied().filter(is_available);
        // Nodes that have failed lately come after the others. Of equal nodes, the first one wins.
        available.min_by_key(|node| {
            let NodeRoutingState { failures, failed_at_ms, .. } = self.nodes[*node];
            let has_failed_lately = failures > 0 && now_ms < failed_at_ms + SLOW_PENALTY_MS;
            (has_failed_lately, self.neighbors_of(silent).any(|other| other == *node))
        })
    }

    /// The nodes that are known to be in the site of `node`. Only those of the engine's site are.
    pub(crate) fn neighbors_of(&self, node: NodeIndex) -> impl Iterator<Item = NodeIndex> {
        let own_site = &self.order[..self.same_site_count];
        let site = if own_site.contains(&node) { own_site } else { &[] };
        site.iter().copied()
    }

    /// All nodes, the best first.
    pub(crate) fn order(&self) -> &[NodeIndex] {
        &self.order
    }

    pub(crate) fn node_count(&self) -> usize {
        self.nodes.len()
    }

    pub(crate) fn set_silent(&mut self, node: NodeIndex) {
        self.nodes[node].is_silent = true;
    }

    pub(crate) fn is_silent(&self, node: NodeIndex) -> bool {
        self.nodes[node].is_silent
    }

    /// Whether the node may have crashed since `since_ms`, even if it answers again.
    pub(crate) fn has_failed_since(&self, node: NodeIndex, since_ms: u64) -> bool {
        self.nodes[node].is_silent || self.nodes[node].failed_at_ms > since_ms
    }

    /// The nodes of the engine's own site that come before `current` in this engine's order.
    pub(crate) fn better_than(&self, current: NodeIndex) -> impl Iterator<Item = NodeIndex> {
        let same_site_nodes = self.order.iter().take(self.same_site_count).copied();
        same_site_nodes.take_while(move |node| *node != current)
    }

    /// The node to which a checkout that is held at `current` should move, if there is a better one
    /// that has been healthy for a while.
    pub(crate) fn move_target(&self, now_ms: u64, current: NodeIndex) -> Option<NodeIndex> {
        self.better_than(current).find(|node| {
            let node = &self.nodes[*node];
            !node.is_silent && node.avoid_until_ms <= now_ms && node.health.is_stable(now_ms)
        })
    }

    /// Discovered nodes of the engine's site that have not passed a health check yet.
    pub(crate) fn untried(&self) -> &[NodeIndex] {
        &self.untried
    }

    /// Records the result of a health check. When a new node of the engine's site passes its first
    /// check, it gets a random place in the order. So some of the site's engines prefer it.
    pub(crate) fn on_health(&mut self, now_ms: u64, node: NodeIndex, is_serving: bool) {
        if !is_serving {
            self.nodes[node].health.on_unhealthy(now_ms);
            return;
        }
        self.nodes[node].health.on_serving(now_ms);
        if let Some(index) = self.untried.iter().position(|untried| *untried == node) {
            self.untried.remove(index);
            // Insert `node` anywhere among the site's other tried nodes. The 1 excludes `node`.
            let tried_count = self.same_site_count - 1 - self.untried.len();
            let position =
                usize::try_from(self.rng.below(tried_count as u64 + 1)).unwrap_or(tried_count);
            self.order.retain(|other| *other != node);
            self.order.insert(position, node);
        }
    }

    /// Records that a request goes to this node. If the node has failed since its last answer, this
    /// request is the probe. The node gets no other request until the probe completes or times out.
    fn on_request_sent(&mut self, now_ms: u64, node: NodeIndex) {
        let node = &mut self.nodes[node];
        if node.failures > 0 {
            node.avoid_until_ms = now_ms + self.probe_timeout_ms;
        }
    }

    /// Records that an attempt sent at `sent_ms` failed. An attempt that was sent before the node's
    /// last failure is ignored, because it only shows the same failure again.
    pub(crate) fn on_failure(&mut self, now_ms: u64, node: NodeIndex, sent_ms: u64) {
        let node = &mut self.nodes[node];
        if node.failures > 0 && sent_ms < node.failed_at_ms {
            return;
        }
        node.health.on_unhealthy(now_ms);
        node.failures = node.failures.saturating_add(1);
        node.failed_at_ms = now_ms;
        // Exponential backoff with full jitter. `min(10)` keeps the shift from overflowing.
        let window_ms = (BACKOFF_BASE_MS << node.failures.min(10)).min(BACKOFF_MAX_MS);
        node.avoid_until_ms = now_ms + 1 + self.rng.below(window_ms);
        if sent_ms + SLOW_THRESHOLD_MS <= now_ms {
            node.slow_until_ms = now_ms + SLOW_PENALTY_MS;
        }
    }

    /// Records that the node answered. Returns true if the node had failed or was silent, and so
    /// has recovered.
    pub(crate) fn on_success(&mut self, node: NodeIndex) -> bool {
        let node = &mut self.nodes[node];
        let was_silent = std::mem::take(&mut node.is_silent);
        let has_failed = node.failures > 0;
        if has_failed {
            // Reset the backoff, but keep the history of flaps.
            *node = NodeRoutingState {
                health: node.health.clone(),
                failed_at_ms: node.failed_at_ms,
                ..NodeRoutingState::default()
            };
        }
        has_failed || was_silent
    }

    /// Keeps requests away from a node, because the node has reported that it can't serve.
    pub(crate) fn avoid(&mut self, now_ms: u64, node: NodeIndex, retry_after_ms: u64) {
        let node = &mut self.nodes[node];
        node.health.on_unhealthy(now_ms);
        node.avoid_until_ms = node.avoid_until_ms.max(now_ms + retry_after_ms.max(AVOID_MS_MIN));
    }

    /// Returns a random duration from half of `duration_ms` to all of it.
    pub(crate) fn jitter(&mut self, duration_ms: u64) -> u64 {
        duration_ms - self.rng.below(duration_ms / 2 + 1)
    }

    /// Returns a random number from 0 to `max`, inclusive.
    pub(crate) fn random_up_to(&mut self, max: u64) -> u64 {
        self.rng.below(max + 1)
    }
}

/// The random number generator splitmix64 (Steele, Lea and Flood, 2014). It spreads load and is not
/// used for secrets.
#[derive(Debug)]
struct SeededRng(u64);

impl SeededRng {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (mixed ^ (mixed >> 31)) % bound.max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_DENIALS: BTreeMap<NodeIndex, u64> = BTreeMap::new();

    #[test]
    fn nodes_of_the_own_site_come_first_and_share_the_engines() {
        let mut first_choice_counts = [0; 4];
        for seed in 0..200 {
            let mut router = Router::new(&[false, true, false, true], 1_000, seed);
            match router.route(0, None, &NO_DENIALS) {
                RouteDecision::Node(node) => first_choice_counts[node] += 1,
                RouteDecision::WaitUntil(_) => panic!("every node may be asked"),
            }
        }
        assert_eq!((first_choice_counts[0], first_choice_counts[2]), (0, 0));
        assert!(
            first_choice_counts[1] > 50 && first_choice_counts[3] > 50,
            "{first_choice_counts:?}"
        );
    }

    #[test]
    fn a_discovered_node_of_the_own_site_comes_before_the_nodes_of_other_sites() {
        let mut router = Router::new(&[false, true], 1_000, 1);
        assert_eq!((router.add(false), router.add(true)), (2, 3));
        assert_eq!(router.order, [1, 3, 0, 2]);
    }

    /// The address of a discovered node may not work from here, so the node must first pass a
    /// health check.
    #[test]
    fn nodes_that_join_a_site_get_their_share_of_its_engines_once_they_serve() {
        let mut first_choice_counts = [0; 5];
        for seed in 0..300 {
            let mut router = Router::new(&[true, false], 1_000, seed);
            let joined = [router.add(true), router.add(true)];
            router.on_health(0, joined[0], false);
            assert_eq!(router.order, [0, 2, 3, 1]);
            joined.iter().for_each(|node| router.on_health(1, *node, true));
            assert_eq!((router.order[3], router.untried()), (1, &[][..]));
            first_choice_counts[router.order[0]] += 1;
        }
        assert!(
            [0, 2, 3].iter().all(|node| first_choice_counts[*node] > 70),
            "{first_choice_counts:?}"
        );
    }

    #[test]
    fn a_failed_node_gets_one_probe_and_further_requests_after_its_answer() {
        let mut router = Router::new(&[true, false], 1_000, 1);
        router.on_failure(0, 0, 0);
        assert_eq!(router.route(0, Some(0), &NO_DENIALS), RouteDecision::Node(1));
        let later = BACKOFF_MAX_MS + 1; // The backoff has ended by then.
        assert_eq!(router.route(later, None, &NO_DENIALS), RouteDecision::Node(0), "the probe");
        assert_eq!(
            router.route(later, None, &NO_DENIALS),
            RouteDecision::Node(1),
            "no second probe"
        );
        assert!(router.on_success(0));
        assert_eq!(router.route(later, None, &NO_DENIALS), RouteDecision::Node(0));
    }

    #[test]
    fn the_client_waits_longer_after_each_failure_of_its_only_node_up_to_a_maximum() {
        let mut router = Router::new(&[true], 1_000, 7);
        let mut now_ms = 0;
        let mut longest = 0;
        for _ in 0..100 {
            router.on_failure(now_ms, 0, now_ms);
            match router.route(now_ms, None, &NO_DENIALS) {
                RouteDecision::WaitUntil(until_ms) => {
                    longest = longest.max(until_ms - now_ms);
                    now_ms = until_ms;
                }
                RouteDecision::Node(_) => panic!("a node that just failed was asked at once"),
            }
        }
        assert!((1_000..=BACKOFF_MAX_MS).contains(&longest), "{longest}");
    }

    #[test]
    fn failures_of_attempts_sent_before_the_last_failure_count_once() {
        let mut router = Router::new(&[true], 1_000, 3);
        for _ in 0..30 {
            router.on_failure(500, 0, 400);
        }
        assert_eq!(router.nodes[0].failures, 1);
    }

    #[test]
    fn a_slow_node_gets_no_requests_for_a_while_unless_all_nodes_are_slow() {
        let mut router = Router::new(&[true, false], 1_000, 1);
        router.on_failure(2_000, 0, 0);
        let denied = BTreeMap::from([(1, 4_250)]);
        assert_eq!(router.route(4_000, Some(0), &denied), RouteDecision::WaitUntil(4_250));
        assert_eq!(router.route(4_250, Some(0), &denied), RouteDecision::Node(1));
        assert_eq!(
            router.route(2_000 + SLOW_PENALTY_MS, Some(0), &NO_DENIALS),
            RouteDecision::Node(0)
        );
        router.on_failure(9_000, 0, 7_000);
        router.on_failure(9_000, 1, 7_000);
        assert_eq!(
            router.route(12_000, None, &NO_DENIALS),
            RouteDecision::Node(0),
            "both nodes are slow"
        );
    }

    #[test]
    fn a_node_that_denied_a_request_gets_it_again_only_after_the_given_time() {
        let mut router = Router::new(&[true, false], 1_000, 1);
        let denied = BTreeMap::from([(0, 300)]);
        assert_eq!(router.route(100, Some(0), &denied), RouteDecision::Node(1));
        router.avoid(100, 1, 500);
        assert_eq!(router.route(100, Some(0), &denied), RouteDecision::WaitUntil(300));
        assert_eq!(router.route(300, Some(0), &denied), RouteDecision::Node(0));
    }
}
