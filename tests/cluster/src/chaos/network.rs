//! Faults of the network: connections are cut, slow or reset.

use std::time::Duration;

use super::ChaosRun;
use super::load::engine_party_at;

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
    pub(super) async fn cut_off(&mut self, node: u64, cut: CutDirection) {
        for other in self.members.iter().filter(|id| **id != node) {
            match cut {
                CutDirection::Both => self.cluster.cut_both_ways(node, *other),
                CutDirection::Outbound => self.cluster.cut_one_way(node, *other),
                CutDirection::Inbound => self.cluster.cut_one_way(*other, node),
            }
        }
        self.wait_then_heal().await;
    }

    /// Cuts a follower off from the engines of its site for a while.
    pub(super) async fn cut_off_engines(&mut self, cut: CutDirection) {
        let followers = self.followers().await;
        let node = self.pick(&followers);
        match cut {
            CutDirection::Both => self.cluster.cut_both_ways(engine_party_at(node), node),
            CutDirection::Outbound => self.cluster.cut_one_way(node, engine_party_at(node)),
            CutDirection::Inbound => self.cluster.cut_one_way(engine_party_at(node), node),
        }
        self.wait_then_heal().await;
    }

    /// Ends all connections once. New ones work.
    pub(super) async fn reset_all_connections(&mut self) {
        for node in &self.members {
            self.reset_connections(*node);
        }
        self.wait_then_heal().await;
    }

    /// Gives all connections between nodes a long round trip for a while.
    pub(super) async fn slow_network_down(&mut self) {
        let (least, most) = ROUND_TRIP_RANGE_MS;
        let round_trip = Duration::from_millis(least + self.rng.below(most - least + 1));
        self.set_round_trips(round_trip);
        self.wait_then_heal().await;
        self.set_round_trips(Duration::ZERO);
    }

    /// Lets a fault last for a random time, from a moment to three leases. Then heals the network.
    async fn wait_then_heal(&mut self) {
        let lease_ms = self.cluster.settings.timings.lease_ms;
        self.sleep_random(500, lease_ms * 3).await;
        self.cluster.heal();
    }

    fn reset_connections(&self, node: u64) {
        for other in self.members.iter().filter(|id| **id != node) {
            self.cluster.mesh().route(node, *other).reset();
        }
        for site in &self.members {
            self.cluster.mesh().route(engine_party_at(*site), node).reset();
        }
    }

    fn set_round_trips(&self, round_trip: Duration) {
        for one in &self.members {
            for other in self.members.range(one + 1..) {
                self.cluster.mesh().set_round_trip(*one, *other, round_trip);
            }
        }
    }
}
