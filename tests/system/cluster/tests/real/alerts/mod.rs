//! End-to-end tests of the Prometheus alert rules in `deploy/prometheus/rules.yml`. Each alert
//! fires from the metrics of real nodes and resolves, and in an ordinary week none fires.
//!
//! A test puts nodes into a condition and scrapes their `/metrics` pages. It does not wait for an
//! alert's `for` time: [`MonitoredCluster`] extrapolates the scrapes over an hour or over weeks,
//! and `promtool` evaluates the rules on that recording.
//!
//! `make system-test` runs the quick tests, and `make slow T=alerts` runs all. `deploy/check-metrics`
//! fails if an alert is named nowhere in this folder.

mod callers;
mod licenses;
mod machines;
mod recording;
mod sites;
mod tenants;
mod vendor;
mod week;

use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use leasehold_cluster_tests::{Cluster, ClusterSettings, sleep_for};
use leasehold_types::entitlement::{Date, LicenseSet};
use recording::{ClusterScrape, MetricsRecording};

use crate::scripts::assert_succeeds;

/// Alerts that only a defect, or no node at all, can trigger, each with the reason. `rules.test.yml`
/// shows with synthetic metrics that they fire.
const ONLY_BY_DEFECTS: [(&str, &str); 5] = [
    ("LeaseholdNoTargets", "it is about Prometheus, and no node is scraped"),
    ("LeaseholdCallersUnknown", "a leader stops counting callers only because of a bug"),
    ("LeaseholdActorRestarted", "an actor fails only because of a bug"),
    (
        "LeaseholdInvariantViolated",
        "the counts of a node contradict each other only because of a bug",
    ),
    ("LeaseholdReplicasDiffer", "ledgers differ only after a bug, or if a disk returns wrong data"),
];

/// The time between two scrapes. Nodes refresh their metrics every second.
const SCRAPE_INTERVAL: Duration = Duration::from_millis(1_500);
/// The length and number of steps that cover a little more than an hour, because alert rules look
/// back that far.
const HOUR_OF_STEPS: (Duration, usize) = (Duration::from_mins(1), 66);
/// The length and number of steps that cover eight weeks, by which time the vendor must answer.
const WEEKS_OF_STEPS: (Duration, usize) = (Duration::from_hours(6), 224);
/// How long a node may take to get into the expected condition and show it in its metrics.
const TIMEOUT: Duration = Duration::from_mins(2);

/// A cluster, with the recording of its metrics on which the alert rules are evaluated.
struct MonitoredCluster {
    cluster: Cluster,
    /// The id and the HTTP address of each node.
    nodes: Vec<(u64, SocketAddr)>,
    recording: MetricsRecording,
    /// The number of steps over which each scrape is extrapolated.
    steps: usize,
}

impl MonitoredCluster {
    fn new(cluster: Cluster, node_count: u64) -> Self {
        Self::with_steps(HOUR_OF_STEPS, cluster, node_count)
    }

    fn for_weeks(cluster: Cluster, node_count: u64) -> Self {
        Self::with_steps(WEEKS_OF_STEPS, cluster, node_count)
    }

    fn with_steps((step, steps): (Duration, usize), mut cluster: Cluster, node_count: u64) -> Self {
        let nodes = (1..=node_count).map(|id| (id, cluster.layout(id).ports.http)).collect();
        Self { cluster, nodes, recording: MetricsRecording::with_step(step), steps }
    }

    /// Waits until the metrics trigger exactly these alerts, and appends them to the recording. An
    /// empty list means that earlier alerts have resolved, and that normal operation triggers none.
    /// `condition` describes the situation in the message of a failure.
    async fn expect_alerts(&mut self, condition: &str, alerts: &[&str]) {
        let started_at = Instant::now();
        loop {
            let older = ClusterScrape::take(&self.nodes).await;
            sleep_for(SCRAPE_INTERVAL).await;
            let newer = ClusterScrape::take(&self.nodes).await;
            // Work on a copy, because the nodes may not be in the expected condition yet.
            let mut candidate = self.recording.clone();
            candidate.keep_last(self.steps);
            candidate.extrapolate(&older, &newer, self.steps, !alerts.is_empty());
            let directory = self.cluster.path("");
            let check = match alerts {
                // Counters that only seem to rest would jump in the next step, and fire there.
                [] if newer.is_stale_since(&older) => Err("a page was not refreshed".to_owned()),
                [] => candidate.check_firing_at_end(&directory, alerts),
                _ => candidate.check_fired_within(&directory, self.steps, alerts),
            };
            match check {
                Ok(()) => {
                    self.recording = candidate;
                    return;
                }
                Err(difference) => {
                    assert!(started_at.elapsed() < TIMEOUT, "{condition}: {difference}")
                }
            }
        }
    }
}

/// Settings with certificates that are valid for a year, as in production.
fn cluster_settings() -> ClusterSettings {
    ClusterSettings { certificate_years: 1, ..ClusterSettings::quick() }
}

/// Returns `set` with a contract that ends in `days_left` days, and a set that replaces it on the
/// day after.
fn set_with_renewal(set: &LicenseSet, days_left: i64) -> [LicenseSet; 2] {
    let starts = date_in_days(days_left + 1);
    let name = format!("{}-{starts}", set.name).parse().unwrap();
    let ending_set = LicenseSet { contract_end: date_in_days(days_left), ..set.clone() };
    [ending_set, LicenseSet { name, starts, ..set.clone() }]
}

pub(crate) fn date_in_days(days: i64) -> Date {
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis();
    Date::from_unix_ms(i64::try_from(now_ms).unwrap() + days * 86_400_000).unwrap()
}

#[test]
fn each_rule_fires_as_expected_from_made_up_metrics() {
    for test_file in ["rules.test.yml", "rules-day.test.yml"] {
        assert_succeeds("promtool", &["test", "rules", &format!("deploy/prometheus/{test_file}")]);
    }
}

#[test]
fn the_rules_contain_each_alert_that_only_a_defect_can_cause() {
    let rules = std::fs::read_to_string(recording::rules_path()).unwrap();
    for (alert, reason) in ONLY_BY_DEFECTS {
        assert!(
            rules.contains(&format!("- alert: {alert}\n")),
            "{alert} is listed here, because {reason}"
        );
    }
}
