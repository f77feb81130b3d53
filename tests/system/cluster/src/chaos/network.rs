//! The network faults of a chaos run: partitions, added latency and connection resets.
//!
//! [`ChaosRun::inject`] calls one of these methods. Each injects its fault, waits for a random
//! time, and heals the network. Every node is a site of its own, and the engines (SDK clients) of a
//! site are cut off as one group.

use std::time::Duration;

use leasehold_clock::Clock;

use super::ChaosRun;
use super::checker::Outage;
use super::load::engine_party_at;
use crate::denials::RESUMPTION_MS;
use crate::wait::sleep_for;

/// Round trips between sites: from a metropolitan area to two continents.
const ROUND_TRIP_RANGE_MS: (u64, u64) = (10, 80);

/// The directions in which the connections between a node and others are cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CutDirection {
    Both,
    /// Nothing from the node reaches the others.
    Outbound,
    /// Nothing from the others reaches the node.
    Inbound,
}

impl ChaosRun {
    /// Cuts `node` off from all other nodes for a while.
    pub(super) async fn cut_off(&mut self, node: u64, direction: CutDirection) {
        for peer in self.members.iter().filter(|id| **id != node) {
            match direction {
                CutDirection::Both => self.cluster.cut_both_ways(node, *peer),
                CutDirection::Outbound => self.cluster.cut_one_way(node, *peer),
                CutDirection::Inbound => self.cluster.cut_one_way(*peer, node),
            }
        }
        self.sleep_random(500, self.longest_partition_ms()).await;
        self.cluster.heal();
    }

    /// Cuts a node and the engines of its site off from all others, until the cluster has granted its
    /// units again. If the node kept granting, its engines would use them, too.
    pub(super) async fn cut_off_site(&mut self) {
        let from_ms = Clock::Steady.now();
        let node = self.pick_member();
        for other in self.members.iter().filter(|id| **id != node) {
            self.cluster.cut_both_ways(node, *other);
            self.cluster.cut_both_ways(engine_party_at(node), *other);
            self.cluster.cut_both_ways(engine_party_at(*other), node);
        }
        sleep_for(Duration::from_millis(self.longest_partition_ms())).await;
        self.cluster.heal();
        self.checker.note_outage(Outage {
            span_ms: from_ms..Clock::Steady.now() + RESUMPTION_MS,
            engines: Some(self.load.engines().engines_at(&format!("site-{node}"))),
        });
    }

    /// An election and a lease, the freeze of the node's units, and time for other calls to take them.
    fn longest_partition_ms(&self) -> u64 {
        let timings = self.cluster.settings.timings;
        3 * timings.lease_ms + timings.unfreeze_after_ms()
    }

    /// Cuts a follower off from the engines of its site for a while.
    pub(super) async fn cut_off_engines(&mut self, direction: CutDirection) {
        let followers = self.followers().await;
        let node = self.pick(&followers);
        match direction {
            CutDirection::Both => self.cluster.cut_both_ways(engine_party_at(node), node),
            CutDirection::Outbound => self.cluster.cut_one_way(node, engine_party_at(node)),
            CutDirection::Inbound => self.cluster.cut_one_way(engine_party_at(node), node),
        }
        self.wait_then_heal().await;
    }

    /// Resets all open connections once. New connections work.
    pub(super) async fn reset_all_connections(&mut self) {
        for node in &self.members {
            self.reset_connections(*node);
        }
        self.wait_then_heal().await;
    }

    /// Gives all connections between nodes a long round trip for a while.
    pub(super) async fn slow_network_down(&mut self) {
        let (min_ms, max_ms) = ROUND_TRIP_RANGE_MS;
        let round_trip = Duration::from_millis(min_ms + self.rng.below(max_ms - min_ms + 1));
        self.set_round_trips(round_trip);
        self.wait_then_heal().await;
        self.set_round_trips(Duration::ZERO);
    }

    /// Lets the fault last for a random time between 500 ms and three node leases. Then heals the
    /// network.
    async fn wait_then_heal(&mut self) {
        let lease_ms = self.cluster.settings.timings.lease_ms;
        self.sleep_random(500, lease_ms * 3).await;
        self.cluster.heal();
    }

    /// Resets the connections between `node` and its peers, and those from the engines of all
    /// sites.
    fn reset_connections(&self, node: u64) {
        for peer in self.members.iter().filter(|id| **id != node) {
            self.cluster.mesh().route(node, *peer).reset();
        }
        for site in &self.members {
            self.cluster.mesh().route(engine_party_at(*site), node).reset();
        }
    }

    /// Sets the round-trip time for each pair of members.
    fn set_round_trips(&self, round_trip: Duration) {
        for node in &self.members {
            for peer in self.members.range(node + 1..) {
                self.cluster.mesh().set_round_trip(*node, *peer, round_trip);
            }
        }
    }
}
