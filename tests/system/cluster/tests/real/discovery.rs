//! Engines outlive all the nodes that they were configured with.

use std::time::Duration;

use leasehold_client::{Client, ClientConfig, Guard, Usage};
use leasehold_cluster_tests::{
    Cluster, ClusterSettings, EngineGroup, assert_no_loss_or_over_issue, wait_until,
};
use tokio::sync::oneshot;

use crate::usage::aggregated_recognitions;

const FEATURE: &str = "asr.tier1";
const CALL: &[(&str, u64)] = &[(FEATURE, 1)];
const ENTITLED: &[(&str, u64)] = &[(FEATURE, 100)];
const TIMEOUT: Duration = Duration::from_secs(40);

#[tokio::test(flavor = "multi_thread")]
async fn idle_quiet_and_busy_engines_are_served_and_billed_after_all_nodes_are_replaced() {
    let settings = ClusterSettings { max_node_id: 6, ..ClusterSettings::standard() };
    let mut cluster = Cluster::start(settings, 3, ENTITLED).await;
    let config = ClientConfig { learns_nodes: true, ..cluster.engine_config(&[1], "site-1") };
    let engines = EngineGroup::new();
    let [idle, quiet, busy] = [(); 3].map(|()| engines.client(&config));
    idle.check().await.unwrap();
    let long_call = recognize(&quiet).await;
    let (stop, stopped) = oneshot::channel();
    let busy_calls = tokio::spawn(call_until(busy.clone(), stopped));

    for (old, new) in [(1, 4), (2, 5), (3, 6)] {
        cluster.start_node(new);
        cluster.join(new, old).await;
        cluster.wait_for_voters_at(new, 4).await;
        cluster.wait_until_ready(new).await;
        cluster.remove(old, new).await;
        cluster.wait_for_removal_exit(old).await;
        let deadline_ms = long_call.deadline_ms();
        let is_renewed = async || (long_call.deadline_ms() > deadline_ms).then_some(());
        wait_until("the long call is renewed", TIMEOUT, is_renewed).await;
    }

    stop.send(()).unwrap();
    let mut performed = 1 + busy_calls.await.unwrap();
    for client in [idle, quiet, busy] {
        drop(recognize(&client).await);
        performed += 1;
        assert!(client.try_flush().await);
    }
    assert_no_loss_or_over_issue(engines.use_log(), ENTITLED);
    wait_until(&format!("{performed} recognitions are billed"), TIMEOUT, async || {
        (aggregated_recognitions(&mut cluster, 6).await == performed).then_some(())
    })
    .await;
}

async fn recognize(client: &Client) -> Guard {
    let call = client.checkout(CALL).await.unwrap();
    call.usage(FEATURE, Usage { recognitions: 1, ..Usage::default() });
    call
}

/// Makes five calls a second, and returns their number.
async fn call_until(client: Client, stopped: oneshot::Receiver<()>) -> u64 {
    let mut calls = 0;
    let mut call_ends = tokio::time::interval(Duration::from_millis(200));
    while stopped.is_empty() {
        let _call = recognize(&client).await;
        call_ends.tick().await;
        calls += 1;
    }
    calls
}
