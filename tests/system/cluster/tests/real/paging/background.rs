//! What else is going on when callers are harmed.

use std::time::Duration;

use leasehold_client::{Client, Security};
use leasehold_cluster_tests::{run_admin, wait_until};
use leasehold_local_cluster::vendor::{backup_set, production_set};

use super::fleet::issue_certificate;
use super::on_call::{LAB, OnCall};
use super::{FEATURE, TIMEOUT, UNITS};
use crate::prometheus::NODES;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Background {
    None,
    SilentFollower,
    SilentLeader,
    DrainedSite,
    /// The certificate of one other engine has expired, which pages.
    LockedOutLab,
    TwoSitesWithoutLeader,
}

impl Background {
    pub(super) fn sites(self) -> [&'static str; 3] {
        if self == Self::TwoSitesWithoutLeader {
            ["east", "east", "west"]
        } else {
            ["east", "west", "central"]
        }
    }

    pub(super) async fn establish(self, on_call: &mut OnCall) {
        let cluster = &mut on_call.cluster;
        let leader = cluster.leader(1).await;
        let follower = if leader == 3 { 2 } else { 3 };
        match self {
            Self::None => {}
            Self::SilentFollower => power_off(on_call, &[follower], leader).await,
            Self::SilentLeader => power_off(on_call, &[leader], follower).await,
            Self::DrainedSite => {
                run_admin(cluster, 1, &["site", "drain", "central", "--reason", "a test"]).await;
                on_call.wait_for("member_site:leasehold_site_drained:leader").await;
            }
            Self::LockedOutLab => lock_out_lab(on_call).await,
            Self::TwoSitesWithoutLeader => {
                arm_west(on_call).await;
                power_off(on_call, &[1, 2], 3).await;
                on_call.wait_for("instance:leasehold_isolated_set_open:unlimited offset 1m").await;
            }
        }
    }
}

/// Waits until that is an alert, which takes a minute.
async fn power_off(on_call: &mut OnCall, nodes: &[u64], survivor: u64) {
    on_call.turn_to(survivor).await;
    for &node in nodes {
        on_call.cluster.power_off(node);
        on_call.cluster.discard(node);
    }
    on_call.wait_for(r#"ALERTS{alertname="LeaseholdNodeDown",alertstate="firing"}"#).await;
}

async fn lock_out_lab(on_call: &mut OnCall) {
    let cluster = &mut on_call.cluster;
    issue_certificate(cluster, LAB, Duration::from_secs(10));
    let mut config = cluster.engine_config(&NODES, "");
    let Security::Tls(files) = &mut config.security else { unreachable!() };
    let path = |ending| cluster.path(&format!("certs/{LAB}{ending}"));
    files.identity = Some((path(".pem"), path("-key.pem")));
    let lab = Client::connect(&config).unwrap();
    lab.check().await.unwrap();
    wait_until("the lab pages", TIMEOUT, async || on_call.has_paged_for_lab().then_some(())).await;
}

async fn arm_west(on_call: &mut OnCall) {
    let cluster = &mut on_call.cluster;
    let production = production_set("production", None, [(FEATURE, UNITS)]).unwrap();
    cluster
        .install_sets(vec![production, backup_set("spare", &["east"], [(FEATURE, UNITS)]).unwrap()])
        .await;
    for (set, home) in [("production", "east"), ("spare", "west")] {
        let line = format!("set place {set} --home {home} --autonomy unlimited --reason test");
        run_admin(cluster, 1, &line.split(' ').collect::<Vec<_>>()).await;
    }
    on_call.wait_for("count(leasehold_autonomy_left_seconds offset 10s == Inf) == 3").await;
}
