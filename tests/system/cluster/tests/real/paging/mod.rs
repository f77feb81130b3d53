//! Each incident that harms callers is one page, and ordinary work is none. Nodes, Prometheus and
//! Alertmanager run with their shipped timings, so these tests run only with `make slow T=pages`.

mod on_call;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use leasehold_client::{CheckoutOptions, Client};
use leasehold_cluster_tests::{Cluster, run_admin, run_cli, run_engine_cli, wait_until};
use leasehold_local_cluster::ca::{CertificateAuthority, CertificateSubject, ValidityPeriod};
use leasehold_transport::{Identity, Role};
use on_call::OnCall;

use crate::prometheus::NODES;

const FEATURE: &str = "asr.tier1";
const UNITS: u64 = 40;
/// A page resolves 5 minutes after the last harm.
const TIMEOUT: Duration = Duration::from_secs(480);
const PAGE_WITHIN: Duration = Duration::from_secs(120);
const YEAR: Duration = Duration::from_secs(365 * 86_400);
const NO_WAIT: CheckoutOptions = CheckoutOptions { wait_ms: 0, build_date: None };

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make slow T=pages"]
async fn a_dead_cluster_is_one_page() {
    let mut on_call = OnCall::start().await;
    let callers = Callers::start(&mut on_call.cluster, "").await;
    NODES.into_iter().for_each(|id| on_call.cluster.kill_9(id));
    expect_page(&on_call, &callers, "LeaseholdNoService", "no node answers").await;
    NODES.into_iter().for_each(|id| on_call.cluster.start_node(id));
    expect_end(&on_call, &callers).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make slow T=pages"]
async fn a_lost_quorum_is_one_page() {
    let mut on_call = OnCall::start().await;
    let callers = Callers::start(&mut on_call.cluster, "").await;
    (2..=3).for_each(|id| on_call.cluster.kill_9(id));
    expect_page(&on_call, &callers, "LeaseholdNoService", "no leader").await;
    expect_cause(&mut on_call, "has no leader").await;
    (2..=3).for_each(|id| on_call.cluster.start_node(id));
    expect_end(&on_call, &callers).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make slow T=pages"]
async fn a_policy_that_denies_a_fleet_is_one_page() {
    let mut on_call = OnCall::start().await;
    on_call.cluster.apply_policy(1, "tenants.acme.clients = ['engine']").await;
    let callers = Callers::start(&mut on_call.cluster, "acme").await;
    on_call.cluster.apply_policy(1, "tenants.acme.clients = ['Engine']").await;
    expect_page(&on_call, &callers, "LeaseholdCallersWentWithout", "tenant_not_allowed").await;
    expect_cause(&mut on_call, "tenant_not_allowed").await;
    run_admin(&mut on_call.cluster, 2, &["policy", "apply", "--revision", "1"]).await;
    expect_end(&on_call, &callers).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make slow T=pages"]
async fn an_expired_certificate_of_a_fleet_is_one_page() {
    let mut on_call = OnCall::start().await;
    issue_engine_certificate(&on_call.cluster, Duration::from_secs(15));
    let callers = Callers::start(&mut on_call.cluster, "").await;
    expect_page(&on_call, &callers, "LeaseholdEnginesLockedOut", "certificate has expired").await;
    expect_cause(&mut on_call, "certificate has expired").await;
    issue_engine_certificate(&on_call.cluster, YEAR / 2);
    expect_end(&on_call, &callers).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make slow T=pages"]
async fn exhausted_licenses_are_one_page() {
    let mut on_call = OnCall::start().await;
    let callers = Callers::start(&mut on_call.cluster, "").await;
    on_call.cluster.install_features(&[(FEATURE, 3)]).await;
    expect_page(&on_call, &callers, "LeaseholdCallersWentWithout", "exhausted").await;
    expect_cause(&mut on_call, "EXHAUSTED").await;
    on_call.cluster.install_features(&[(FEATURE, UNITS)]).await;
    expect_end(&on_call, &callers).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make slow T=pages"]
async fn ordinary_work_is_no_page_and_leaves_the_numbers_exact() {
    let mut on_call = OnCall::start().await;
    let cluster = &mut on_call.cluster;
    let policy = r#"[tenants]
        bank = { clients = ["*"], reserve = { "asr.tier1" = 32 } }
        dialer = { clients = ["*"], cap = { "asr.tier1" = 2 } }
        hung = { clients = ["*"] }"#;
    cluster.apply_policy(1, policy).await;
    let config = cluster.engine_config(&NODES, "");
    let client = Client::connect(&config).unwrap();
    let hung =
        client.checkout_for("hung", &[(FEATURE, 1)], CheckoutOptions::default()).await.unwrap();
    run_engine_cli(cluster, 2, &["checkout", FEATURE, "--wait-ms", "5000"])
        .await
        .assert_exit(0, "");
    // The program kills the engine that has started it.
    let killed =
        run_engine_cli(cluster, 3, &["run", FEATURE, "--", "sh", "-c", "kill -9 $PPID"]).await;
    assert_eq!(killed.code, None, "{killed:?}");
    let bank = Callers::start(cluster, "bank").await;
    let limited = [Callers::start(cluster, "dialer").await, Callers::start(cluster, "").await];
    run_admin(cluster, 1, &["evict", "--tenant", "hung", "--reason", "a test"]).await;
    wait_until("two checkouts are abandoned", TIMEOUT, async || {
        cluster.status(1).await.callers.filter(|callers| callers.abandoned == 2)
    })
    .await;
    drop(hung);
    for id in NODES {
        cluster.stop(id).await;
        cluster.start_node(id);
        cluster.wait_until_live(id).await;
        wait_for_more(&bank.served, 20).await;
    }
    wait_for_more(&bank.served, 2 * PAGE_WITHIN.as_secs()).await;

    let seen = run_admin(cluster, 1, &["status"]).await;
    for options in [&[][..], &["--all-tenants"]] {
        let history = run_admin(
            cluster,
            1,
            &[&["history", "--from", "10m", "--by", "minute"], options].concat(),
        )
        .await;
        // The record begins within the first minute.
        let mut minutes: Vec<_> = history
            .lines()
            .filter(|row| row.contains(FEATURE) && row.contains('?'))
            .map(|row| &row[..16])
            .collect();
        minutes.dedup();
        assert!(history.contains(FEATURE) && minutes.len() <= 1, "{history}");
        println!("{history}");
    }
    assert_eq!(bank.denied.load(Ordering::Relaxed), 0, "{seen}");
    assert!(limited.iter().all(|callers| callers.denied.load(Ordering::Relaxed) > 20));
    assert!(seen.contains("no call was left without a license"), "{seen}");
    assert_eq!(on_call.pages(), [""; 0]);
    let fired = on_call
        .prometheus
        .firing_alerts(r#"ALERTS{alertstate="firing",alertname!~".*Disk.*|.*LeaderChanges"}[1h]"#)
        .await;
    assert!(fired.is_empty(), "{fired:?}");
    on_call.sign_in().await;
    assert!(on_call.headline().contains("Calls get licenses"));
    assert!(on_call.open("/tenant?name=bank").contains("time in use"));
    println!("{seen}");
}

/// Expects one page in time, which lasts while callers are denied.
async fn expect_page(on_call: &OnCall, callers: &Callers, alert: &str, cause: &str) {
    let began = Instant::now();
    let page = wait_until("a page", PAGE_WITHIN, async || on_call.pages().pop()).await;
    println!("after {:.0?}: {page}", began.elapsed());
    assert!(page.starts_with(&format!("firing {alert}")) && page.contains(cause), "{page}");
    on_call
        .wait_for(&format!(
            r#"count_over_time(ALERTS{{alertname="{alert}",alertstate="firing"}}[2m]) >= 11"#
        ))
        .await;
    wait_for_more(&callers.denied, 1).await;
    assert_eq!(on_call.pages(), [page]);
}

async fn expect_cause(on_call: &mut OnCall, cause: &str) {
    let status = run_cli(&mut on_call.cluster, 1, "admin", &["status"]).await.stdout;
    assert!(status.lines().take(2).any(|line| line.contains(cause)), "{status}");
    let headline = on_call.headline();
    assert!(headline.contains(cause), "{headline}");
}

/// Expects that the page resolves, and that the engines' late reports cause no other.
async fn expect_end(on_call: &OnCall, callers: &Callers) {
    wait_for_more(&callers.served, 10).await;
    wait_until("the page resolves", TIMEOUT, async || on_call.pages().into_iter().nth(1)).await;
    on_call.wait_for("absent_over_time(job:leasehold_ready:paged[1m])").await;
    let pages = on_call.pages();
    assert!(pages.len() == 2 && pages[1].starts_with("resolved"), "{pages:#?}");
}

/// An engine that gets two calls of 5 s each second, until the test ends.
#[derive(Default)]
struct Callers {
    served: AtomicU64,
    denied: AtomicU64,
}

impl Callers {
    async fn start(cluster: &mut Cluster, tenant: &'static str) -> Arc<Self> {
        let client = Client::connect(&cluster.engine_config(&NODES, "")).unwrap();
        let callers = Arc::new(Self::default());
        let counts = Arc::clone(&callers);
        tokio::spawn(async move {
            loop {
                let (client, counts) = (client.clone(), Arc::clone(&counts));
                tokio::spawn(async move {
                    let license = client.checkout_for(tenant, &[(FEATURE, 1)], NO_WAIT).await;
                    let counter = if license.is_ok() { &counts.served } else { &counts.denied };
                    counter.fetch_add(1, Ordering::Relaxed);
                    tokio::time::sleep(Duration::from_secs(5)).await;
                });
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        });
        wait_for_more(&callers.served, 2).await;
        callers
    }
}

async fn wait_for_more(counter: &AtomicU64, more: u64) {
    let goal = counter.load(Ordering::Relaxed) + more;
    wait_until("more callers", TIMEOUT, async || {
        (counter.load(Ordering::Relaxed) >= goal).then_some(())
    })
    .await;
}

fn issue_engine_certificate(cluster: &Cluster, time_left: Duration) {
    let [ca, key] = ["certs/ca.pem", "certs/ca-key.pem"]
        .map(|file| std::fs::read_to_string(cluster.path(file)).unwrap());
    let until = SystemTime::now() + time_left;
    let subject = CertificateSubject {
        identity: Identity::new(Role::Engine, "engine"),
        hosts: Vec::new(),
        validity: ValidityPeriod { from: until - YEAR, until },
    };
    let issued = CertificateAuthority::from_pem(ca, &key).unwrap().issue(&subject).unwrap();
    ["certs/engine.pem", "certs/engine-key.pem"]
        .map(|file| std::fs::remove_file(cluster.path(file)))
        .into_iter()
        .for_each(Result::unwrap);
    issued.write(&cluster.path("certs"), "engine").unwrap();
}
