//! An ordinary week in short: nothing in it may wake anybody.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use leasehold_cluster_tests::{
    CallPattern, Cluster, ClusterSettings, EngineGroup, assert_no_loss_or_over_issue, fetch_metric,
    run_admin, sleep_for, wait_for_running_calls, wait_until,
};
use leasehold_local_cluster::ca::{DevelopmentCa, ValidityPeriod};
use leasehold_local_cluster::vendor::{backup_set, production_set};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::recording::{ClusterScrape, MetricsRecording, repository_root, rules_path};
use super::set_with_renewal;
use crate::renewed_certificates::write_certificate;

const FEATURE: &str = "asr.tier1";
const CALL: &[(&str, u64)] = &[(FEATURE, 1)];
const UNITS: u64 = 30;
const TIMEOUT: Duration = Duration::from_secs(20);
const SECOND: Duration = Duration::from_secs(1);
/// Longer than any alert looks back that such a week could cause.
const QUIET_SECONDS: usize = 1_000;

/// At the timings that operators find. The rules of earlier releases stay silent, too, except for
/// those that don't know whether another license set replaces one that ends.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute and a half: make slow T=alerts"]
async fn an_ordinary_week_sends_no_alert() {
    let shape = ClusterSettings { certificate_years: 1, ..ClusterSettings::standard() };
    let mut cluster = Cluster::start(shape, 3, &[(FEATURE, UNITS)]).await;
    let sets = || {
        let spare = backup_set("spare", &["site-2"], [(FEATURE, UNITS)]).unwrap();
        vec![production_set("production", None, [(FEATURE, UNITS)]).unwrap(), spare]
    };
    cluster.install_sets(sets()).await;
    let mut engines = EngineGroup::new();
    let habits = CallPattern {
        features: CALL,
        concurrent_calls: 10,
        duration_range_ms: (600_000, 600_000),
        wait_ms: 1_000,
    };
    engines.add(3, &cluster.engine_config(&[1, 2, 3], ""), habits);
    wait_for_running_calls(engines.use_log(), 30, TIMEOUT).await;
    let watcher = BackgroundScraper::start(&mut cluster);

    for id in 1..=3 {
        restart(&mut cluster, id).await;
    }
    run_admin(&mut cluster, 1, &["site", "drain", "site-2", "--reason", "new disks"]).await;
    restart(&mut cluster, 2).await;
    run_admin(&mut cluster, 1, &["site", "resume", "site-2"]).await;
    cluster.install_sets(sets().iter().flat_map(|set| set_with_renewal(set, 5)).collect()).await;
    let authority = DevelopmentCa::create("Renewed", ValidityPeriod::days(300)).unwrap();
    cluster.trust_ca(&authority);
    for id in 1..=3 {
        write_certificate(&cluster, id, &authority);
        cluster.process(id).send_sighup();
    }
    let http = cluster.layout(1).ports.http;
    wait_until("the backup set is on standby again", 6 * TIMEOUT, async || {
        fetch_metric(http, "leasehold_backup_set_active{set=\"spare\"}").await.filter(|it| *it == 0)
    })
    .await;

    let tape = watcher.finish().await;
    tape.check_ever_fired(&cluster.path(""), &rules_path(), &[]).unwrap();
    for rules in released_rules() {
        let text = std::fs::read_to_string(&rules).unwrap();
        let knows_no_successor = text.contains("leasehold_set_ends_seconds");
        let fired = if knows_no_successor { &["LeaseholdSetEnds"][..] } else { &[] };
        tape.check_ever_fired(&cluster.path(""), &rules, fired).unwrap();
    }
    engines.stop().await;
    assert_no_loss_or_over_issue(engines.use_log(), &[(FEATURE, 2 * UNITS)]);
}

async fn restart(cluster: &mut Cluster, id: u64) {
    cluster.stop(id).await;
    cluster.start_node(id);
    sleep_for(TIMEOUT / 4).await;
}

/// Those that operators may still use.
fn released_rules() -> Vec<PathBuf> {
    let releases = std::fs::read_dir(repository_root().join("tests/releases")).unwrap();
    releases.map(|release| release.unwrap().path().join("rules.yml")).collect()
}

/// Reads the pages each second, as long as the week lasts.
struct BackgroundScraper {
    stop: watch::Sender<bool>,
    reader: JoinHandle<MetricsRecording>,
}

impl BackgroundScraper {
    fn start(cluster: &mut Cluster) -> Self {
        let nodes: Vec<(u64, SocketAddr)> =
            (1..=3).map(|id| (id, cluster.layout(id).ports.http)).collect();
        let (stop, stopped) = watch::channel(false);
        let reader = tokio::spawn(async move {
            let mut tape = MetricsRecording::with_step(SECOND);
            let mut seconds = tokio::time::interval(SECOND);
            loop {
                seconds.tick().await;
                let reading = ClusterScrape::take(&nodes).await;
                if *stopped.borrow() {
                    tape.extrapolate(&reading, &reading, QUIET_SECONDS, false);
                    return tape;
                }
                tape.extrapolate(&reading, &reading, 1, false);
            }
        });
        Self { stop, reader }
    }

    async fn finish(self) -> MetricsRecording {
        self.stop.send_replace(true);
        self.reader.await.unwrap()
    }
}
