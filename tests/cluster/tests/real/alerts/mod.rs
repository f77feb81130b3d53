//! Each alert of `deploy/prometheus/rules.yml` fires from the metrics of real nodes, and resolves;
//! and in an ordinary week none fires.
//!
//! Each test brings nodes into the conditions, and `promtool` evaluates the rules on their pages.
//! `make test` runs the quick ones, and `make slow T=alerts` all. `deploy/check-metrics` fails if
//! an alert is named nowhere in this folder.

mod licenses;
mod machines;
mod recording;
mod sites;
mod vendor;
mod week;

use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use leasehold_cluster_tests::{Cluster, ClusterSettings, sleep_for};
use leasehold_core::entitlement::{Date, LicenseSet};
use recording::{ClusterScrape, MetricsRecording};

use crate::scripts::assert_succeeds;

/// Alerts whose condition only a defect in the product can bring about. `rules.test.yml` shows from
/// made-up metrics that they fire.
const ONLY_BY_DEFECTS: [(&str, &str); 3] = [
    ("LeaseholdActorRestarted", "an actor fails only because of a bug"),
    (
        "LeaseholdInvariantViolated",
        "the books of a node contradict each other only because of a bug",
    ),
    ("LeaseholdReplicasDiffer", "ledgers differ only after a bug, or if a disk returns wrong data"),
];

/// The time between two readings of a page. Nodes renew their pages each second.
const SCRAPE_INTERVAL: Duration = Duration::from_millis(1_500);
/// Pages are held for a little more than an hour, because alerts look back so far.
const HOUR_OF_STEPS: (Duration, usize) = (Duration::from_secs(60), 66);
/// Pages are held for eight weeks, until the vendor must answer.
const WEEKS_OF_STEPS: (Duration, usize) = (Duration::from_secs(6 * 3_600), 224);
/// How long a node may take until it is in the expected condition and shows it.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A cluster whose pages are put on a tape.
struct MonitoredCluster {
    cluster: Cluster,
    nodes: Vec<(u64, SocketAddr)>,
    recording: MetricsRecording,
    /// For how many steps of the tape each page is held.
    steps: usize,
}

impl MonitoredCluster {
    fn new(cluster: Cluster, nodes: u64) -> Self {
        Self::with_steps(HOUR_OF_STEPS, cluster, nodes)
    }

    fn for_weeks(cluster: Cluster, nodes: u64) -> Self {
        Self::with_steps(WEEKS_OF_STEPS, cluster, nodes)
    }

    fn with_steps((step, steps): (Duration, usize), mut cluster: Cluster, nodes: u64) -> Self {
        let nodes = (1..=nodes).map(|id| (id, cluster.layout(id).ports.http)).collect();
        Self { cluster, nodes, recording: MetricsRecording::with_step(step), steps }
    }

    /// Waits until the pages show a state in which exactly these alerts fire, and puts it on the
    /// tape. No alerts: those that fired before have resolved, and what is regular goes on.
    async fn expect_alerts(&mut self, state: &str, alerts: &[&str]) {
        let began = Instant::now();
        loop {
            let older = ClusterScrape::take(&self.nodes).await;
            sleep_for(SCRAPE_INTERVAL).await;
            let newer = ClusterScrape::take(&self.nodes).await;
            let mut tape = self.recording.clone();
            tape.keep_last(self.steps);
            tape.extrapolate(&older, &newer, self.steps, !alerts.is_empty());
            let directory = self.cluster.path("");
            let fires = match alerts {
                [] => tape.check_firing_at_end(&directory, alerts),
                _ => tape.check_fired_within(&directory, self.steps, alerts),
            };
            match fires {
                Ok(()) => {
                    self.recording = tape;
                    return;
                }
                Err(said) => assert!(began.elapsed() < TIMEOUT, "{state}: {said}"),
            }
        }
    }
}

/// Nodes whose certificates last for a year, as operators have them.
fn cluster_settings() -> ClusterSettings {
    ClusterSettings { certificate_years: 1, ..ClusterSettings::quick() }
}

/// The set with a contract that ends soon, and the set that replaces it after that day.
fn set_with_renewal(set: &LicenseSet, days_left: i64) -> [LicenseSet; 2] {
    let starts = date_in_days(days_left + 1);
    let name = format!("{}-{starts}", set.name).parse().unwrap();
    let old = LicenseSet { contract_end: date_in_days(days_left), ..set.clone() };
    [old, LicenseSet { name, starts, ..set.clone() }]
}

fn date_in_days(days: i64) -> Date {
    let today = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis();
    Date::from_unix_ms(i64::try_from(today).unwrap() + days * 86_400_000).unwrap()
}

#[test]
fn each_rule_fires_as_expected_from_made_up_metrics() {
    for tests in ["rules.test.yml", "rules-day.test.yml"] {
        assert_succeeds("promtool", &["test", "rules", &format!("deploy/prometheus/{tests}")]);
    }
}

#[test]
fn the_rules_contain_each_alert_that_only_a_defect_can_cause() {
    let rules = std::fs::read_to_string(recording::rules_path()).unwrap();
    for (alert, why) in ONLY_BY_DEFECTS {
        assert!(
            rules.contains(&format!("- alert: {alert}\n")),
            "{alert} is listed here, because {why}"
        );
    }
}
