//! A node that is removed from its cluster while it runs in a container. Normally a removed node
//! exits, but a container manager would restart it in an endless loop.

use std::time::Duration;

use leasehold_cluster_tests::{Cluster, ClusterSettings, http_get, run_engine_cli, wait_until};

const TIMEOUT: Duration = Duration::from_secs(20);

/// With `--stay-if-removed`, the node stays up and fails its health check, also after a restart.
#[tokio::test(flavor = "multi_thread")]
async fn a_removed_node_in_a_container_stays_up_and_says_why_it_does_nothing() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 2, &[("asr.tier1", 10)]).await;
    // This writes the configuration of node 3.
    cluster.layout(3);
    cluster.start_node_with(3, &["--stay-if-removed"]);
    cluster.join(3, 1).await;
    cluster.wait_for_voters(3).await;
    cluster.remove(3, 1).await;
    let http = cluster.layout(1).ports.http;
    wait_until("no alert can take the removed node for one that is down", TIMEOUT, async || {
        let (_, page) = http_get(http, "/metrics").await?;
        (page.matches("\nleasehold_member_lease_live{").count() == 2).then_some(())
    })
    .await;
    for start in 1..=2 {
        wait_until("the health check says that the node was removed", TIMEOUT, async || {
            let health = run_engine_cli(&mut cluster, 3, &["health"]).await;
            (health.code != Some(0) && health.stderr.contains("removed")).then_some(())
        })
        .await;
        cluster.stop(3).await;
        if start == 1 {
            cluster.start_node_with(3, &["--stay-if-removed"]);
        }
    }
}
