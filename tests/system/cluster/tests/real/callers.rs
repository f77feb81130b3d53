//! What the callers of an engine get from the SDK: waits that are long or canceled, a site that goes
//! dark, and errors that name their cause.

use std::time::{Duration, Instant};

use leasehold_client::{CheckoutOptions, Client, ClientConfig, Endpoint, Security};
use leasehold_cluster_tests::{Cluster, ClusterSettings, NetworkMode, fetch_metric, wait_until};
use tokio::task::JoinSet;

use crate::node_ids::other_nodes;

const CALL: &[(&str, u64)] = &[("asr.tier1", 1)];
const TIMEOUT: Duration = Duration::from_secs(20);

fn wait_of(wait_ms: u64) -> CheckoutOptions {
    CheckoutOptions { wait_ms, ..CheckoutOptions::default() }
}

async fn wait_for_queue(cluster: &mut Cluster, is_expected: impl Fn(u64) -> bool) {
    wait_until("the queue has the expected length", TIMEOUT, async || {
        is_expected(cluster.status(1).await.pools[0].waiting).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn canceled_waits_leave_the_queue_and_a_long_wait_outlasts_the_limit_of_the_node() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 1, &[("asr.tier1", 1)]).await;
    let client = Client::connect(&cluster.engine_config(&[1], "site-1")).unwrap();
    let running = client.checkout_with(CALL, wait_of(4_000)).await.unwrap();
    let mut waiters = JoinSet::new();
    for _ in 0..1_500 {
        let client = client.clone();
        waiters.spawn(async move { client.checkout_with(CALL, wait_of(60_000)).await });
    }
    wait_for_queue(&mut cluster, |waiting| waiting >= 500).await;
    let deadline_ms = running.deadline_ms();
    wait_until("the running call is renewed", TIMEOUT, async || {
        (running.deadline_ms() > deadline_ms).then_some(())
    })
    .await;
    assert!(waiters.try_join_next().is_none(), "a wait has ended early");
    waiters.shutdown().await;
    wait_for_queue(&mut cluster, |waiting| waiting == 0).await;

    // The node ends a wait after half of a checkout's lifetime, which is 4 s here.
    let patient = client.checkout_with(CALL, wait_of(30_000));
    tokio::pin!(patient);
    let early = tokio::time::timeout(Duration::from_millis(4_500), &mut patient).await;
    assert!(early.is_err(), "the wait has ended early: {early:?}");
    assert!(running.is_valid());
    drop(running);
    patient.await.unwrap();
}

/// `make bench` measures the wait. Here it only has to be shorter than the timeout of a request.
#[tokio::test(flavor = "multi_thread")]
async fn a_caller_gets_its_license_at_another_site_before_its_dark_node_times_out() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 3, &[("asr.tier1", 100)]).await;
    let leader = cluster.leader(1).await;
    let [home, other] = other_nodes(leader);
    let mut config = cluster.engine_config(&[leader, home, other], &format!("site-{home}"));
    config.deadlines.call_ms = 30_000;
    config.deadlines.checkout_ms = 30_000;
    let client = Client::connect(&config).unwrap();
    client.checkout(CALL).await.unwrap().checkin().await.unwrap();

    cluster.process(home).pause();
    let started_at = Instant::now();
    let license = client.checkout(CALL).await.unwrap();
    assert!(started_at.elapsed() < Duration::from_secs(10), "{:?}", started_at.elapsed());
    cluster.process(home).resume();

    // The node grants the first request late, and the client returns that license.
    let http = cluster.layout(home).ports.http;
    wait_until("new calls begin at home again", TIMEOUT, async || {
        let before = fetch_metric(http, "leasehold_checkouts_granted_total").await?;
        client.checkout(CALL).await.ok()?.checkin().await.ok()?;
        (before >= 3).then_some(())
    })
    .await;
    assert!(license.is_valid());
    license.checkin().await.unwrap();
    wait_until("all units are free", TIMEOUT, async || {
        (cluster.status(leader).await.pools[0].in_use == 0).then_some(())
    })
    .await;
}

/// The checkout would expire only long after [`TIMEOUT`].
#[tokio::test(flavor = "multi_thread")]
async fn a_grant_whose_answer_was_lost_is_free_when_its_node_answers_again() {
    const ENGINE: u64 = 1_000;
    let mut settings =
        ClusterSettings { network_mode: NetworkMode::Mesh, ..ClusterSettings::quick() };
    settings.timings.checkout_ttl_ms = 120_000;
    let mut cluster = Cluster::start(settings, 1, &[("asr.tier1", 2)]).await;
    let config = cluster.engine_config_for_party(ENGINE, &[1], "site-1").await;
    let client = Client::connect(&ClientConfig { learns_nodes: false, ..config }).unwrap();
    let running = client.checkout_with(CALL, wait_of(10_000)).await.unwrap();
    cluster.cut_one_way(1, ENGINE);
    client.checkout(CALL).await.unwrap_err();
    let wait_for_use = async |cluster: &mut Cluster, units| {
        wait_until(&format!("{units} units are in use"), TIMEOUT, async || {
            (cluster.status(1).await.pools[0].in_use == units).then_some(())
        })
        .await;
    };
    wait_for_use(&mut cluster, 2).await;
    cluster.heal();
    wait_for_use(&mut cluster, 1).await;
    assert!(running.is_valid());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_errors_of_ordinary_mistakes_name_their_cause() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 1, &[("asr.tier1", 1)]).await;
    let mut config = cluster.engine_config(&[1], "site-1");
    let error_of = async |config: &ClientConfig, feature| {
        let client = Client::connect(config).unwrap();
        client.checkout(&[(feature, 1)]).await.unwrap_err().to_string()
    };
    let error = error_of(&config, "asr.teir1").await;
    assert!(error.contains("misspelled"), "{error}");

    config.deadlines.checkout_ms = 1_000;
    let error =
        error_of(&ClientConfig { security: Security::Plain, ..config.clone() }, "cpa").await;
    assert!(error.contains("seems to expect TLS"), "{error}");

    // The resolver rejects an empty label without asking a name server.
    config.endpoints = vec![Endpoint { address: "no..host:7400".to_owned(), site: String::new() }];
    let error = error_of(&config, "cpa").await;
    assert!(error.contains("no..host") && !error.contains("does the node run"), "{error}");
}
