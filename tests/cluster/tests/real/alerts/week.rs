//! An ordinary week in short: nothing in it may wake anybody.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use leasehold_cluster_tests::{
    Cluster, Engines, Habits, Shape, assert_clean, metric, order, pass_time, until, until_running,
};
use leasehold_rig::authority::{Authority, Validity};
use leasehold_rig::vendor::{backup, production};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::renewed;
use super::tape::{Reading, Tape, repository, rules};
use crate::renewed_certificates::write_certificate;

const FEATURE: &str = "asr.tier1";
const CALL: &[(&str, u64)] = &[(FEATURE, 1)];
const UNITS: u64 = 30;
const SOON: Duration = Duration::from_secs(20);
const SECOND: Duration = Duration::from_secs(1);
/// Longer than any alert looks back that such a week could cause.
const CALM_SECONDS: usize = 1_000;

/// At the timings that operators find. The rules of earlier releases stay silent, too, except for
/// those that don't know whether another license set replaces one that ends.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute and a half: make slow T=alerts"]
async fn an_ordinary_week_sends_no_alert() {
    let shape = Shape { certificate_years: 1, ..Shape::standard() };
    let mut cluster = Cluster::start(shape, 3, &[(FEATURE, UNITS)]).await;
    let sets = || {
        let spare = backup("spare", &["site-2"], [(FEATURE, UNITS)]).unwrap();
        vec![production("production", None, [(FEATURE, UNITS)]).unwrap(), spare]
    };
    cluster.install_sets(sets()).await;
    let mut engines = Engines::new();
    let habits = Habits { features: CALL, calls: 10, call_ms: (600_000, 600_000), wait_ms: 1_000 };
    engines.add(3, &cluster.engine_config(&[1, 2, 3], ""), habits);
    until_running(engines.record(), 30, SOON).await;
    let watcher = Watcher::begin(&mut cluster);

    for id in 1..=3 {
        restart(&mut cluster, id).await;
    }
    order(&mut cluster, 1, &["site", "drain", "site-2", "--reason", "new disks"]).await;
    restart(&mut cluster, 2).await;
    order(&mut cluster, 1, &["site", "resume", "site-2"]).await;
    cluster.install_sets(sets().iter().flat_map(|set| renewed(set, 5)).collect()).await;
    let authority = Authority::create("Renewed", Validity::days(300)).unwrap();
    cluster.trust(&authority);
    for id in 1..=3 {
        write_certificate(&cluster, id, &authority);
        cluster.process(id).hang_up();
    }
    let http = cluster.layout(1).ports.http;
    until("the backup set is on standby again", 6 * SOON, async || {
        metric(http, "leasehold_backup_set_active{set=\"spare\"}").await.filter(|it| *it == 0)
    })
    .await;

    let tape = watcher.end().await;
    tape.ever_fired_by(&cluster.path(""), &rules(), &[]).unwrap();
    for rules in released_rules() {
        let text = std::fs::read_to_string(&rules).unwrap();
        let knows_no_successor = text.contains("leasehold_set_ends_seconds");
        let fired = if knows_no_successor { &["LeaseholdSetEnds"][..] } else { &[] };
        tape.ever_fired_by(&cluster.path(""), &rules, fired).unwrap();
    }
    engines.stop().await;
    assert_clean(engines.record(), &[(FEATURE, 2 * UNITS)]);
}

async fn restart(cluster: &mut Cluster, id: u64) {
    cluster.stop(id).await;
    cluster.start_node(id);
    pass_time(SOON / 4).await;
}

/// Those that operators may still use.
fn released_rules() -> Vec<PathBuf> {
    let releases = std::fs::read_dir(repository().join("tests/releases")).unwrap();
    releases.map(|release| release.unwrap().path().join("rules.yml")).collect()
}

/// Reads the pages each second, as long as the week lasts.
struct Watcher {
    stop: watch::Sender<bool>,
    reader: JoinHandle<Tape>,
}

impl Watcher {
    fn begin(cluster: &mut Cluster) -> Self {
        let nodes: Vec<(u64, SocketAddr)> =
            (1..=3).map(|id| (id, cluster.layout(id).ports.http)).collect();
        let (stop, stopped) = watch::channel(false);
        let reader = tokio::spawn(async move {
            let mut tape = Tape::with_steps_of(SECOND);
            let mut seconds = tokio::time::interval(SECOND);
            loop {
                seconds.tick().await;
                let reading = Reading::take(&nodes).await;
                if *stopped.borrow() {
                    tape.hold(&reading, &reading, CALM_SECONDS, false);
                    return tape;
                }
                tape.hold(&reading, &reading, 1, false);
            }
        });
        Self { stop, reader }
    }

    async fn end(self) -> Tape {
        self.stop.send_replace(true);
        self.reader.await.unwrap()
    }
}
