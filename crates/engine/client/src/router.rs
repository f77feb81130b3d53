//! Chooses the node for each request, and says which nodes to ping.
//!
//! Each engine (a program that uses this client) has its own random *order* of the nodes, with those
//! of its site first. Each node has one [`NodeState`]. A request goes to the first node that is up.
//!
//! Only pings find out whether a node is back, so no caller waits for a node that has failed. They
//! go to the first node that is up and to those before it. While a request finds no node that is up,
//! they go to all nodes, and more often. So an engine of a healthy cluster has one connection.

use std::collections::BTreeMap;

use crate::flaps::FlapDamper;

/// A node's index in the client: configured nodes first, then discovered ones.
pub type NodeIndex = usize;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum NodeState {
    /// It gets all requests. Configured nodes begin in this state.
    #[default]
    Up,
    /// It answers, but says that it grants nothing new. It keeps its calls, and is the last resort for
    /// other requests: it may have some units left, or can at least say what is wrong.
    Refusing,
    /// It is new, it is late, or it may have gone dark with another node. It only keeps its calls.
    Unconfirmed,
    /// A request has failed. It gets only pings.
    Down,
}

/// Where the next attempt goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RouteDecision {
    Node(NodeIndex),
    /// Ask again at this time, or when a node recovers.
    WaitUntil(u64),
}

/// Chooses the node for each request, and tracks which nodes have failed.
#[derive(Debug)]
pub struct Router {
    nodes: Vec<NodeRecord>,
    /// Indices of `nodes`, the best first. A forgotten node is missing here.
    order: Vec<NodeIndex>,
    /// Set while a request finds no node that is up: until when to ping urgently.
    urgent_until_ms: Option<u64>,
    pub(crate) ping_timeout_ms: u64,
    rng: SeededRng,
}

#[derive(Clone, Debug, Default)]
struct NodeRecord {
    is_same_site: bool,
    state: NodeState,
    /// Since when the node is up, or is not.
    since_ms: u64,
    /// 0: never.
    answered_at_ms: u64,
    /// When a request last failed. 0: never.
    failed_at_ms: u64,
    has_ping_in_flight: bool,
    ping_at_ms: u64,
    urgent_ping_at_ms: u64,
    flaps: FlapDamper,
}

/// The pause between pings is a quarter of the time for which a node has not been up, within these
/// bounds. A node's process takes about 100 ms to restart.
const PING_PAUSE_MS_MIN: u64 = 100;
const PING_PAUSE_MS_MAX: u64 = 5_000;
const URGENT_PING_PAUSE_MS_MAX: u64 = 1_000;
/// A request that takes this long to fail has met a hanging node or a dark network.
const SLOW_FAILURE_MS: u64 = 500;
/// How long callers hope for a node that is not up. This is the default lease, with which its units end.
const STALL_MS_MAX: u64 = 10_000;

impl Router {
    /// `is_same_site` says for each node whether it is in the engine's site. `probe_timeout_ms` is the
    /// timeout of a ping. `seed` is a random number. It gives each engine a different order of the
    /// nodes, so that the nodes of a site share the load.
    pub fn new(is_same_site: &[bool], probe_timeout_ms: u64, seed: u64) -> Self {
        let mut router = Self {
            nodes: Vec::new(),
            order: Vec::new(),
            urgent_until_ms: None,
            ping_timeout_ms: probe_timeout_ms,
            rng: SeededRng(seed),
        };
        for (node, &is_same_site) in is_same_site.iter().enumerate() {
            router.nodes.push(NodeRecord { is_same_site, ..NodeRecord::default() });
            router.place_at_random(node);
        }
        router
    }

    /// Adds a node, under the index of a forgotten one if there is any. A node of the engine's site
    /// gets a random place, so that some engines prefer it. Any other comes last.
    pub(crate) fn add(&mut self, is_same_site: bool) -> NodeIndex {
        let forgotten = (0..self.nodes.len()).find(|node| !self.order.contains(node));
        let node = forgotten.unwrap_or_else(|| {
            self.nodes.push(NodeRecord::default());
            self.nodes.len() - 1
        });
        // Calls of the forgotten node may still name this index.
        let failed_at_ms = self.nodes[node].failed_at_ms;
        let flaps = FlapDamper::unproven();
        let state = NodeState::Unconfirmed;
        self.nodes[node] =
            NodeRecord { is_same_site, state, failed_at_ms, flaps, ..NodeRecord::default() };
        if is_same_site {
            self.place_at_random(node);
        } else {
            self.order.push(node);
        }
        node
    }

    pub(crate) fn prefer(&mut self, node: NodeIndex) {
        if !std::mem::replace(&mut self.nodes[node].is_same_site, true) {
            self.order.retain(|other| *other != node);
            self.place_at_random(node);
        }
    }

    /// Puts a node anywhere among those of the engine's site, or among the others.
    fn place_at_random(&mut self, node: NodeIndex) {
        let own_count = self.order.partition_point(|other| self.nodes[*other].is_same_site);
        let group =
            if self.nodes[node].is_same_site { 0..own_count } else { own_count..self.order.len() };
        let offset = usize::try_from(self.random_up_to(group.len() as u64)).unwrap_or(0);
        self.order.insert(group.start + offset, node);
    }

    pub(crate) fn forget(&mut self, now_ms: u64, node: NodeIndex) {
        self.order.retain(|other| *other != node);
        self.nodes[node].failed_at_ms = now_ms;
    }

    /// Chooses a node. `holder` is the node that has the request's checkout. `denied_until` has the
    /// nodes that denied this request, each with the earliest time for a retry there.
    pub(crate) fn route(
        &mut self,
        now_ms: u64,
        holder: Option<NodeIndex>,
        denied_until: &BTreeMap<NodeIndex, u64>,
    ) -> RouteDecision {
        let allowed = self.order.iter().copied();
        let allowed = allowed.filter(|node| denied_until.get(node).is_none_or(|ms| *ms <= now_ms));
        // The nodes take turns. A denial may take longer than the pause that the
        // one before asked for, so the first nodes could otherwise get all of its attempts.
        let turn = |node: &NodeIndex| denied_until.get(node);
        let first_in =
            |state| allowed.clone().filter(|node| self.state(*node) == state).min_by_key(turn);
        let holder = allowed
            .clone()
            .find(|node| Some(*node) == holder && self.state(*node) != NodeState::Down);
        if let Some(node) = holder.or_else(|| first_in(NodeState::Up)) {
            return RouteDecision::Node(node);
        }
        let last_resort = first_in(NodeState::Refusing);
        let ask_again_ms = now_ms + URGENT_PING_PAUSE_MS_MAX;
        self.urgent_until_ms = Some(ask_again_ms);
        let retries_ms = denied_until.values().copied().filter(|until_ms| *until_ms > now_ms);
        let wait = RouteDecision::WaitUntil(retries_ms.fold(ask_again_ms, u64::min));
        last_resort.map_or(wait, RouteDecision::Node)
    }

    /// All nodes, the best first.
    pub(crate) fn order(&self) -> &[NodeIndex] {
        &self.order
    }

    pub(crate) fn state(&self, node: NodeIndex) -> NodeState {
        self.nodes[node].state
    }

    /// Since when the node is up, or is not.
    pub(crate) fn since_ms(&self, node: NodeIndex) -> u64 {
        self.nodes[node].since_ms
    }

    pub(crate) fn is_any_up(&self) -> bool {
        self.order.iter().any(|node| self.state(*node) == NodeState::Up)
    }

    /// The node that gets new checkouts, once it has answered. `former` remains that while it is only late.
    pub(crate) fn node_in_use(&self, former: NodeIndex) -> Option<NodeIndex> {
        let is_used = |node: &NodeIndex| match self.state(*node) {
            NodeState::Up => true,
            NodeState::Unconfirmed => *node == former,
            NodeState::Refusing | NodeState::Down => false,
        };
        self.order.iter().copied().find(is_used).filter(|node| self.nodes[*node].answered_at_ms > 0)
    }

    /// The node for a request that needs no license.
    pub(crate) fn best_answering(&self) -> Option<NodeIndex> {
        let first_in = |state| self.order.iter().copied().find(|node| self.state(*node) == state);
        first_in(NodeState::Up).or_else(|| first_in(NodeState::Refusing))
    }

    /// Whether it is worth a caller's time to wait for this node.
    pub(crate) fn may_serve_soon(&self, now_ms: u64, node: NodeIndex) -> bool {
        let NodeRecord { state, since_ms, has_ping_in_flight, ping_at_ms, .. } = self.nodes[node];
        // A node behind one that is up gets no pings, so it may be back.
        let is_outdated = !has_ping_in_flight && ping_at_ms < now_ms;
        matches!(state, NodeState::Up | NodeState::Unconfirmed)
            || is_outdated
            || now_ms < since_ms + STALL_MS_MAX
    }

    /// Whether the node may have crashed since `since_ms`, even if it answers again.
    pub(crate) fn has_failed_since(&self, node: NodeIndex, since_ms: u64) -> bool {
        !self.state(node).is_answering() || self.nodes[node].failed_at_ms > since_ms
    }

    /// The node to which a checkout that is held at `current` should move: a better one of the
    /// engine's site that has been healthy for a while.
    pub(crate) fn move_target(&self, now_ms: u64, current: NodeIndex) -> Option<NodeIndex> {
        let mut better = self.order.iter().copied().take_while(|node| *node != current);
        let best = better.find(|node| self.state(*node) == NodeState::Up)?;
        (self.nodes[best].is_same_site && self.nodes[best].flaps.is_stable(now_ms)).then_some(best)
    }

    /// When the next ping is due, and for which node.
    pub(crate) fn next_ping(&self) -> Option<(u64, NodeIndex)> {
        let watched_count =
            1 + self.order.iter().take_while(|node| self.state(**node) != NodeState::Up).count();
        let due_times = self.order.iter().enumerate().filter_map(|(position, &node)| {
            let NodeRecord { has_ping_in_flight, ping_at_ms, urgent_ping_at_ms, .. } =
                self.nodes[node];
            let is_urgent =
                self.urgent_until_ms.is_some_and(|until_ms| urgent_ping_at_ms <= until_ms);
            let at_ms = if is_urgent { urgent_ping_at_ms } else { ping_at_ms };
            (!has_ping_in_flight && (is_urgent || position < watched_count))
                .then_some((at_ms, node))
        });
        due_times.min()
    }

    /// Records that a ping goes to this node. Returns `false` if one is in flight already.
    pub(crate) fn begin_ping(&mut self, node: NodeIndex) -> bool {
        !std::mem::replace(&mut self.nodes[node].has_ping_in_flight, true)
    }

    pub(crate) fn end_ping(&mut self, now_ms: u64, node: NodeIndex) {
        self.nodes[node].has_ping_in_flight = false;
        self.schedule_ping(now_ms, node);
    }

    fn schedule_ping(&mut self, now_ms: u64, node: NodeIndex) {
        let NodeRecord { state, since_ms, .. } = self.nodes[node];
        let pause_ms = if state == NodeState::Up {
            PING_PAUSE_MS_MAX
        } else {
            (now_ms.saturating_sub(since_ms) / 4).clamp(PING_PAUSE_MS_MIN, PING_PAUSE_MS_MAX)
        };
        self.nodes[node].ping_at_ms = now_ms + self.jitter(pause_ms);
        self.nodes[node].urgent_ping_at_ms =
            now_ms + self.jitter(pause_ms.min(URGENT_PING_PAUSE_MS_MAX));
    }

    /// Records an answer to any request but a ping.
    pub(crate) fn on_answer(&mut self, now_ms: u64, node: NodeIndex) {
        self.nodes[node].answered_at_ms = now_ms;
        if !self.state(node).is_answering() {
            self.set_state(now_ms, node, NodeState::Up);
        }
    }

    /// Records the answer to a ping.
    pub(crate) fn on_health(&mut self, now_ms: u64, node: NodeIndex, is_serving: bool) {
        self.nodes[node].answered_at_ms = now_ms;
        if is_serving {
            self.nodes[node].flaps.on_serving(now_ms);
            return self.set_state(now_ms, node, NodeState::Up);
        }
        if self.state(node) == NodeState::Up {
            // Without a leader, no other node is better.
            self.doubt_nodes(now_ms, now_ms);
        }
        self.set_state(now_ms, node, NodeState::Refusing);
    }

    /// Records that the node's address has a new connection, which serves. Behind a load balancer, that
    /// may be another node.
    pub(crate) fn on_reconnected(&mut self, now_ms: u64, node: NodeIndex) {
        self.nodes[node].failed_at_ms = now_ms;
        self.on_health(now_ms, node, true);
    }

    /// Records that a request has failed.
    pub(crate) fn on_failure(&mut self, now_ms: u64, node: NodeIndex, sent_ms: u64) {
        let record = &mut self.nodes[node];
        record.failed_at_ms = now_ms;
        let has_recovered_since = record.state == NodeState::Up && sent_ms < record.since_ms;
        if has_recovered_since || record.state == NodeState::Down {
            return;
        }
        let was_answering = record.state.is_answering();
        self.set_state(now_ms, node, NodeState::Down);
        if was_answering && sent_ms + SLOW_FAILURE_MS <= now_ms && self.order.len() > 1 {
            // A node whose requests hang may still answer pings, so the others get a head start.
            self.nodes[node].ping_at_ms = now_ms + PING_PAUSE_MS_MAX;
            self.nodes[node].urgent_ping_at_ms = now_ms + SLOW_FAILURE_MS;
            self.doubt_nodes(now_ms, sent_ms);
        }
    }

    /// Makes each node prove that it answers, unless it has done so after `since_ms`.
    pub(crate) fn doubt_nodes(&mut self, now_ms: u64, since_ms: u64) {
        for node in 0..self.nodes.len() {
            if self.state(node).is_answering() && self.nodes[node].answered_at_ms <= since_ms {
                self.set_state(now_ms, node, NodeState::Unconfirmed);
            }
        }
    }

    pub(crate) fn set_state(&mut self, now_ms: u64, node: NodeIndex, state: NodeState) {
        let record = &mut self.nodes[node];
        let previous = std::mem::replace(&mut record.state, state);
        if previous == state {
            return;
        }
        if previous == NodeState::Up || state == NodeState::Up {
            record.since_ms = now_ms;
        }
        match state {
            NodeState::Up => self.urgent_until_ms = None,
            NodeState::Refusing | NodeState::Down => record.flaps.on_unhealthy(now_ms),
            NodeState::Unconfirmed => {
                record.ping_at_ms = now_ms;
                record.urgent_ping_at_ms = now_ms;
                return;
            }
        }
        self.schedule_ping(now_ms, node);
    }

    /// Returns a random duration from half of `duration_ms` to all of it.
    pub(crate) fn jitter(&mut self, duration_ms: u64) -> u64 {
        duration_ms - self.random_up_to(duration_ms / 2)
    }

    /// Returns a random number from 0 to `max`, inclusive.
    pub(crate) fn random_up_to(&mut self, max: u64) -> u64 {
        self.rng.below(max + 1)
    }
}

impl NodeState {
    pub(crate) fn is_answering(self) -> bool {
        matches!(self, Self::Up | Self::Refusing)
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
    use std::assert_matches;

    use super::*;

    const NO_DENIALS: BTreeMap<NodeIndex, u64> = BTreeMap::new();

    #[test]
    fn configured_and_discovered_nodes_of_the_own_site_share_its_engines() {
        let mut first_choices = [0; 6];
        for seed in 0..300 {
            let mut router = Router::new(&[false, true, false, true], 1_000, seed);
            router.add(false);
            let joined = router.add(true);
            assert_matches!(router.route(0, None, &NO_DENIALS), RouteDecision::Node(1 | 3));
            router.on_health(1, joined, true);
            first_choices[router.best_answering().unwrap()] += 1;
        }
        assert_matches!(first_choices, [0, 70..130, 0, 70..130, 0, 70..130]);
    }

    #[test]
    fn a_failed_node_gets_no_request_until_it_answers_a_ping() {
        let mut router = Router::new(&[true, false], 1_000, 1);
        router.on_failure(1, 0, 0);
        assert_eq!(router.route(60_000, Some(0), &NO_DENIALS), RouteDecision::Node(1));
        router.on_health(60_000, 0, true);
        router.on_failure(60_001, 0, 59_000);
        assert_eq!(router.route(60_001, None, &NO_DENIALS), RouteDecision::Node(0));
    }

    #[test]
    fn a_request_reaches_the_last_node_although_the_others_deny_it_slowly() {
        for holder in [Some(0), None] {
            let mut router = Router::new(&[true, false, false, false], 1_000, 1);
            let (mut now_ms, mut denied_until) = (0, BTreeMap::new());
            for _ in 0..6 {
                let RouteDecision::Node(node) = router.route(now_ms, holder, &denied_until) else {
                    panic!("no node");
                };
                now_ms += if Some(node) == holder { 10 } else { 1_000 };
                denied_until.insert(node, now_ms + 250);
            }
            assert_eq!(denied_until.len(), 4);
        }
    }

    #[test]
    fn pings_become_rarer_unless_a_request_waits() {
        let mut router = Router::new(&[true], 1_000, 7);
        router.on_failure(1, 0, 0);
        let mut times_ms = Vec::new();
        for _ in 0..50 {
            let (now_ms, node) = router.next_ping().unwrap();
            assert!(router.begin_ping(node) && router.next_ping().is_none());
            router.end_ping(now_ms, node);
            times_ms.push(now_ms);
        }
        assert!(times_ms[0] <= 101 && times_ms[49] - times_ms[48] >= 2_500, "{times_ms:?}");
        router.route(times_ms[49], None, &NO_DENIALS);
        assert!(router.next_ping().unwrap().0 <= times_ms[49] + 1_000);
    }

    #[test]
    fn a_forgotten_node_gets_nothing_and_its_index_is_used_again() {
        let mut router = Router::new(&[true, false], 1_000, 1);
        router.forget(1, 0);
        assert_eq!(router.route(1, Some(0), &NO_DENIALS), RouteDecision::Node(1));
        assert_eq!(router.next_ping(), Some((0, 1)));
        assert_eq!(router.add(false), 0);
    }

    #[test]
    fn a_refusing_node_keeps_its_calls_and_is_the_last_resort_of_other_requests() {
        let mut router = Router::new(&[true, false], 1_000, 1);
        router.set_state(1, 0, NodeState::Refusing);
        assert_eq!(router.route(100, Some(0), &NO_DENIALS), RouteDecision::Node(0));
        assert_eq!(router.route(100, None, &NO_DENIALS), RouteDecision::Node(1));
        assert_eq!(router.route(100, None, &[(1, 300)].into()), RouteDecision::Node(0));
        let denied = [(0, 400), (1, 300)].into();
        assert_eq!(router.route(100, None, &denied), RouteDecision::WaitUntil(300));
    }
}
