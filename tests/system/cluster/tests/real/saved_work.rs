//! The bill has an engine's last work exactly once: when no node answers at its end, when it has very many calls, and
//! when it has used another cluster meanwhile.

use std::process::Stdio;
use std::time::{Duration, Instant};

use futures::future::join_all;
use futures::{StreamExt, stream};
use leasehold_client::{CheckoutOptions, Client, ClientConfig, Guard, Usage};
use leasehold_cluster_tests::{Cluster, ClusterSettings, leasehold_program, wait_until};
use leasehold_local_cluster::files::copy_directory;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use crate::usage::wait_until_billed_once;

const FEATURE: &str = "asr.tier1";
const TIMEOUT: Duration = Duration::from_secs(90);

/// `leasehold run` at node 1, with its default `state_dir` in the cluster's folder `state`.
fn job(cluster: &mut Cluster, options: &[&str], script: &str) -> Command {
    let mut command = Command::new(leasehold_program());
    command.args(["run", FEATURE, &format!("--engines={}", cluster.layout(1).ports.engines)]);
    command.args(cluster.certificate_options("engine")).args(options);
    command.args(["--", "sh", "-c", script]).env("XDG_STATE_HOME", cluster.path("state"));
    command.kill_on_drop(true);
    command
}

async fn recognize(client: &Client) -> Option<Guard> {
    let options = CheckoutOptions { wait_ms: 5_000, ..CheckoutOptions::default() };
    let call = client.checkout_with(&[(FEATURE, 1)], options).await.ok()?;
    call.usage(FEATURE, Usage { recognitions: 1, ..Usage::default() });
    Some(call)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_work_of_a_job_that_ends_without_a_node_is_billed_once_by_later_jobs() {
    let mut cluster = Cluster::start(ClusterSettings::standard(), 1, &[(FEATURE, 10)]).await;
    let script = r#"echo started; cat; echo asr.tier1 recognitions=1000 >"$LEASEHOLD_WORK""#;
    let mut first = job(&mut cluster, &["--wait-ms=30000"], script);
    first.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut first = first.spawn().unwrap();
    BufReader::new(first.stdout.as_mut().unwrap()).lines().next_line().await.unwrap();
    cluster.kill_9(1);
    let output = first.wait_with_output().await.unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("the work is saved in"), "{output:?}");

    let [saved, copy] = ["state/leasehold/work-engine", "copy"].map(|name| cluster.path(name));
    copy_directory(&saved, &copy);
    cluster.start_node(1);
    for round in 1..=2 {
        let script = r#"echo asr.tier1 recognitions=1 >"$LEASEHOLD_WORK""#;
        wait_until("the node grants", TIMEOUT, async || {
            cluster.grants_at_once(1, FEATURE).await.then_some(())
        })
        .await;
        let mut jobs = [(); 2].map(|()| job(&mut cluster, &["--wait-ms=30000"], script));
        for status in join_all(jobs.iter_mut().map(Command::status)).await {
            assert!(status.unwrap().success());
        }
        wait_until_billed_once(&mut cluster, 1_000 + 2 * round).await;
        // This is what a sender leaves behind if it is killed after the answer.
        std::fs::remove_dir_all(&saved).unwrap();
        copy_directory(&copy, &saved);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_engine_returns_from_a_lab_with_the_work_of_its_own_cluster() {
    let settings = ClusterSettings { has_plain_engines: true, ..ClusterSettings::standard() };
    let start = || Cluster::start(settings, 1, &[(FEATURE, 10)]);
    let (mut home, mut lab) = tokio::join!(start(), start());
    let endpoints = [&mut home, &mut lab].map(|cluster| cluster.engine_config(&[1], "").endpoints);
    let config = ClientConfig { endpoints: endpoints.concat(), ..home.engine_config(&[1], "") };
    let client = Client::connect(&config).unwrap();
    let long_call = wait_until("a call at home", TIMEOUT, async || recognize(&client).await).await;
    assert!(client.try_flush().await);

    home.kill_9(1);
    long_call.usage(FEATURE, Usage { recognitions: 100, ..Usage::default() });
    drop(long_call);
    drop(wait_until("a call at the lab", TIMEOUT, async || recognize(&client).await).await);
    wait_until_billed_once(&mut lab, 1).await;

    home.start_node(1);
    wait_until("the engine is back", TIMEOUT, async || {
        (client.state().await.node == config.endpoints[0].address).then_some(())
    })
    .await;
    drop(wait_until("a call at home", TIMEOUT, async || recognize(&client).await).await);
    wait_until_billed_once(&mut home, 102).await;
    wait_until_billed_once(&mut lab, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the release build: make slow T=service"]
async fn the_work_of_400_000_calls_that_end_together_is_billed() {
    const CALLS: u64 = 400_000;
    let mut cluster = Cluster::start(ClusterSettings::standard(), 3, &[(FEATURE, CALLS)]).await;
    let client = Client::connect(&cluster.engine_config(&[1, 2, 3], "site-1")).unwrap();
    let options = CheckoutOptions { wait_ms: 10_000, ..CheckoutOptions::default() };
    let calls =
        stream::iter(0..CALLS).map(|_| client.checkout_with(&[(FEATURE, 1)], options.clone()));
    let calls: Vec<Guard> = calls.buffer_unordered(1_000).map(Result::unwrap).collect().await;
    let ended_at = Instant::now();
    for call in calls {
        call.usage(FEATURE, Usage { recognitions: 1, ..Usage::default() });
    }
    client.flush_within(TIMEOUT).await.unwrap();
    println!("nodes had all check-ins and all work after {:?}", ended_at.elapsed());
    wait_until_billed_once(&mut cluster, CALLS).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the release build: make slow T=service"]
async fn a_hundred_jobs_that_start_together_at_a_site_all_get_their_license() {
    let mut cluster = Cluster::start(ClusterSettings::standard(), 3, &[(FEATURE, 200)]).await;
    let script = r#"echo asr.tier1 recognitions=1 >"$LEASEHOLD_WORK""#;
    let mut jobs = [(); 100].map(|()| job(&mut cluster, &["--site=site-2"], script));
    for output in join_all(jobs.iter_mut().map(Command::output)).await {
        assert!(output.as_ref().unwrap().status.success(), "{output:?}");
    }
    wait_until_billed_once(&mut cluster, 100).await;
}
