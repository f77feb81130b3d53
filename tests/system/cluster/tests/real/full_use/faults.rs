//! The faults of the scenes. Node 1 leads at first, unless west is to, and is in east. So is node 2, if east has two.

use std::time::Duration;

use leasehold_cluster_tests::{HANGING_SYNC, run_command, sleep_for};

use super::scene::Scene;

#[derive(Clone, Copy)]
pub(super) enum Fault {
    /// The processes end, and their machines refuse connections.
    Killed(Victims),
    /// The machines answer nothing.
    Silent(Victims),
    DiskHangs,
    /// The leader is killed, and starts again after 3 s.
    Crash,
    /// Between east's nodes and west's. At one site: between the leader and a follower.
    LinkCut,
    /// Between east and west, for nodes and engines.
    LineCut,
    /// The same, but only west receives nothing from east.
    LineHalfCut,
    /// East's nodes and engines reach nobody else.
    EastAlone,
    /// A firewall drops the packets of all present connections between nodes, and lets new ones pass.
    Firewall,
}

#[derive(Clone, Copy)]
pub(super) enum Victims {
    Leader,
    Follower,
    Site(&'static str),
}

impl Fault {
    pub(super) fn named(name: &'static str) -> Self {
        let victims = |who| match who {
            "leader" => Victims::Leader,
            "follower" => Victims::Follower,
            site => Victims::Site(site),
        };
        match name.split_once('_').unwrap_or((name, "")) {
            ("line", "cut") => Self::LineCut,
            ("line", "half") => Self::LineHalfCut,
            ("east", "alone") => Self::EastAlone,
            (who, "killed") => Self::Killed(victims(who)),
            (who, "silent") => Self::Silent(victims(who)),
            ("disk", _) => Self::DiskHangs,
            ("crash", _) => Self::Crash,
            ("link", _) => Self::LinkCut,
            ("firewall", _) => Self::Firewall,
            _ => panic!("no fault is called {name}"),
        }
    }

    /// Whether only a third site still reaches all nodes, and so has to lead.
    pub(super) fn parts_east_from_west(self) -> bool {
        matches!(self, Self::LinkCut | Self::LineCut | Self::LineHalfCut)
    }

    pub(super) async fn inject(self, scene: &mut Scene) {
        let leader = scene.cluster.leader(1).await;
        let follower = if leader == 1 { 2 } else { 1 };
        let nodes_of = |scene: &Scene, victims| match victims {
            Victims::Leader => vec![leader],
            Victims::Follower => vec![follower],
            Victims::Site(site) => scene.nodes_at(site),
        };
        match self {
            Self::Killed(victims) => {
                nodes_of(scene, victims).into_iter().for_each(|node| scene.cluster.kill_9(node));
            }
            Self::Silent(victims) => {
                for node in nodes_of(scene, victims) {
                    scene.parties().for_each(|other| scene.cluster.cut_both_ways(node, other));
                    scene.cluster.kill_9(node);
                }
            }
            Self::DiskHangs => scene.cluster.delay_syncs(leader, HANGING_SYNC),
            Self::Crash => {
                scene.cluster.kill_9(leader);
                sleep_for(Duration::from_secs(3)).await;
                scene.cluster.start_node(leader);
            }
            Self::LinkCut if scene.nodes_at("west").is_empty() => {
                scene.cluster.cut_both_ways(leader, follower)
            }
            Self::LinkCut => {
                for east in scene.nodes_at("east") {
                    scene
                        .nodes_at("west")
                        .into_iter()
                        .for_each(|west| scene.cluster.cut_both_ways(east, west));
                }
            }
            Self::LineCut | Self::LineHalfCut | Self::EastAlone => {
                let east = scene.parties_at("east");
                let others = if matches!(self, Self::EastAlone) {
                    scene.parties().filter(|it| !east.contains(it)).collect()
                } else {
                    scene.parties_at("west")
                };
                for (&near, &far) in
                    east.iter().flat_map(|near| others.iter().map(move |far| (near, far)))
                {
                    scene.cluster.cut_one_way(near, far);
                    if !matches!(self, Self::LineHalfCut) {
                        scene.cluster.cut_one_way(far, near);
                    }
                }
            }
            Self::Firewall => forget_connections(scene),
        }
    }

    pub(super) async fn repair(self, scene: &mut Scene) {
        scene.cluster.heal();
        for node in scene.nodes() {
            scene.cluster.delay_syncs(node, Duration::ZERO);
            if !scene.cluster.is_running(node) {
                // A node whose disk hangs has ended by itself.
                scene.cluster.discard(node);
                scene.cluster.start_node(node);
            }
        }
        for node in scene.nodes() {
            scene.cluster.wait_until_live(node).await;
        }
    }
}

fn forget_connections(scene: &mut Scene) {
    let mut rules = String::new();
    for node in scene.nodes() {
        let port = scene.cluster.layout(node).peer_address.unwrap().port();
        let sockets = run_command(&format!("ss -Htn state established dport = :{port}")).unwrap();
        for local in
            sockets.lines().filter_map(|row| row.split_whitespace().nth(2)?.rsplit_once(':'))
        {
            for (from, to) in
                [(local.1.to_owned(), port.to_string()), (port.to_string(), local.1.to_owned())]
            {
                rules += &format!("tcp sport {from} tcp dport {to} drop ; ");
            }
        }
    }
    assert!(!rules.is_empty(), "the nodes have no connections");
    let chain = format!("type filter hook input priority 0 ; {rules}");
    run_command(&format!("nft add table inet wall {{ chain old {{ {chain} }} ; }}")).unwrap();
}
