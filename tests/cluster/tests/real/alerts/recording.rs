//! What Prometheus would have read from the `/metrics` pages of real nodes, and which alerts it
//! sends for that.
//!
//! ```text
//!  nodes ── /metrics ──▶ Reading ──▶ Tape ──▶ promtool test rules ──▶ alerts that fire
//!                                     └ a page is held for as long as the rules need
//! ```
//!
//! While a page is held, counters grow as fast as they did between two readings. If the page shows
//! a failure, this lasts: gauges that measure its time grow, too, such as the age of a drain.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use leasehold_cluster_tests::http_get;

/// Values above this are points in time, and not durations: 2001 in seconds.
const MIN_UNIX_TIMESTAMP: f64 = 1e9;

/// The pages of all nodes at one time.
pub(super) struct ClusterScrape {
    at_s: f64,
    /// The value of each series. A node that does not answer has only `up`.
    values: BTreeMap<String, f64>,
    /// The series that only grow, unless their process restarts.
    counters: BTreeSet<String>,
}

impl ClusterScrape {
    /// Reads the page of each node, which is named by its id and address.
    pub(super) async fn take(nodes: &[(u64, SocketAddr)]) -> Self {
        let at = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let mut reading =
            Self { at_s: at.as_secs_f64(), values: BTreeMap::new(), counters: BTreeSet::new() };
        for (id, http) in nodes {
            let target = format!("job=\"leasehold\",instance=\"node-{id}\"");
            let page = http_get(*http, "/metrics").await;
            let is_up = f64::from(u8::from(page.is_some()));
            reading.values.insert(format!("up{{{target}}}"), is_up);
            reading.add_page(&page.map(|(_, page)| page).unwrap_or_default(), &target);
        }
        reading
    }

    fn add_page(&mut self, page: &str, target: &str) {
        let mut kind = "";
        for line in page.lines() {
            if let Some(described) = line.strip_prefix("# TYPE ") {
                kind = described.rsplit(' ').next().unwrap();
            }
            let Some((series, value)) = line.rsplit_once(' ').filter(|_| !line.starts_with('#'))
            else {
                continue;
            };
            let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
            let comma = if labels == "}" { "" } else { "," };
            let series = format!("{name}{{{target}{comma}{labels}");
            if kind != "gauge" {
                self.counters.insert(series.clone());
            }
            self.values.insert(series, value.parse().unwrap());
        }
    }
}

/// Samples of each series, one for each step.
#[derive(Clone)]
pub(super) struct MetricsRecording {
    step_s: u32,
    /// When the first page was read.
    started_at_s: Option<f64>,
    step_count: usize,
    series: BTreeMap<String, Vec<Option<f64>>>,
    /// Whether the nodes have a disk of their own. The disk of the machine that runs the tests may
    /// be slow, and this says nothing about the rules.
    has_own_disk: bool,
    /// What nodes really showed last. The tape shows more, after a page was held.
    last_scraped: BTreeMap<String, f64>,
}

impl MetricsRecording {
    pub(super) fn with_step(step: Duration) -> Self {
        Self {
            step_s: u32::try_from(step.as_secs()).unwrap(),
            started_at_s: None,
            step_count: 0,
            series: BTreeMap::new(),
            has_own_disk: false,
            last_scraped: BTreeMap::new(),
        }
    }

    pub(super) fn include_disk_metrics(&mut self) {
        self.has_own_disk = true;
    }

    /// Holds the newer page for so many steps. The older one shows how fast counters grow.
    pub(super) fn extrapolate(
        &mut self,
        older: &ClusterScrape,
        newer: &ClusterScrape,
        steps: usize,
        is_failure: bool,
    ) {
        let began_s = *self.started_at_s.get_or_insert(older.at_s);
        let passed_s = newer.at_s - older.at_s;
        // Prometheus could miss a gauge that comes and goes, so both pages must show it.
        let is_lasting = |series: &&String| {
            newer.counters.contains(*series) || older.values.contains_key(*series)
        };
        for (series, value) in newer.values.iter().filter(|(series, _)| is_lasting(series)) {
            let known = self.series.entry(series.clone()).or_default();
            known.resize(self.step_count, None);
            let grown = older.values.get(series).map_or(0.0, |before| value - before);
            let is_counter = newer.counters.contains(series);
            let first = match (is_counter, known.last(), self.last_scraped.get(series)) {
                (true, Some(Some(shown)), Some(read)) if value >= read => shown + value - read,
                _ if !is_counter && *value > MIN_UNIX_TIMESTAMP => value - began_s,
                _ => *value,
            };
            let is_time = is_failure && is_time_gauge(series, *value, grown, passed_s);
            let per_step = match passed_s > 0.0 {
                true if is_counter => grown.max(0.0) / passed_s * f64::from(self.step_s),
                true if is_time => grown.signum() * f64::from(self.step_s),
                _ => 0.0,
            };
            let mut value = first;
            for _ in 0..steps {
                known.push(Some(value));
                // A time that has run out stays at 0.
                value = if first >= 0.0 { (value + per_step).max(0.0) } else { value };
            }
        }
        self.step_count += steps;
        self.last_scraped.clone_from(&newer.values);
        self.series.values_mut().for_each(|samples| samples.resize(self.step_count, None));
    }

    /// Forgets all but the last `steps`, further back than any rule looks.
    pub(super) fn keep_last(&mut self, steps: usize) {
        let forgotten = self.step_count.saturating_sub(steps);
        self.series.values_mut().for_each(|samples| drop(samples.drain(..forgotten)));
        self.series.retain(|_, samples| samples.iter().any(Option::is_some));
        self.step_count -= forgotten;
    }

    /// Checks that exactly these alerts fire at the end of the tape.
    ///
    /// # Errors
    /// What promtool says about the difference.
    pub(super) fn check_firing_at_end(
        &self,
        directory: &Path,
        alerts: &[&str],
    ) -> Result<(), String> {
        let firing = "count by (alertname) (ALERTS{alertstate=\"firing\"}) > bool 0";
        self.run_promtool(directory, &rules_path(), firing, alerts)
    }

    /// Checks that exactly these alerts have fired within the last `steps`.
    ///
    /// # Errors
    /// What promtool says about the difference.
    pub(super) fn check_fired_within(
        &self,
        directory: &Path,
        steps: usize,
        alerts: &[&str],
    ) -> Result<(), String> {
        self.run_promtool(directory, &rules_path(), &self.fired_query(steps), alerts)
    }

    /// Checks that by other rules, too, no alerts but these have ever fired.
    ///
    /// # Errors
    /// What promtool says about the difference.
    pub(super) fn check_ever_fired(
        &self,
        directory: &Path,
        rules: &Path,
        alerts: &[&str],
    ) -> Result<(), String> {
        self.run_promtool(directory, rules, &self.fired_query(self.step_count), alerts)
    }

    fn fired_query(&self, steps: usize) -> String {
        let within_s = (steps - 1) * usize::try_from(self.step_s).unwrap();
        let ever = format!("last_over_time(ALERTS{{alertstate=\"firing\"}}[{within_s}s])");
        format!("count by (alertname) ({ever}) > bool 0")
    }

    fn run_promtool(
        &self,
        directory: &Path,
        rules: &Path,
        query: &str,
        alerts: &[&str],
    ) -> Result<(), String> {
        let file = directory.join("alerts.test.yml");
        std::fs::write(&file, self.promtool_test(rules, query, alerts)).unwrap();
        let output = Command::new("promtool").args(["test", "rules"]).arg(&file).output();
        let output =
            output.expect("no `promtool` on the PATH: run this through `scripts/test-tools`");
        let said = [output.stdout, output.stderr].concat();
        if output.status.success() {
            Ok(())
        } else {
            Err(String::from_utf8_lossy(&said).into_owned())
        }
    }

    fn promtool_test(&self, rules: &Path, query: &str, alerts: &[&str]) -> String {
        let text = std::fs::read_to_string(rules).unwrap();
        let used: BTreeSet<&str> =
            text.split(|it: char| !it.is_ascii_alphanumeric() && it != '_').collect();
        let step_s = self.step_s;
        let mut test = format!(
            "rule_files: [{}]\n\
             evaluation_interval: {step_s}s\n\
             tests:\n  - interval: {step_s}s\n    input_series:\n",
            rules.display()
        );
        for (series, samples) in &self.series {
            let name = series.split('{').next().unwrap();
            let is_of_disk = name.starts_with("leasehold_disk_wal_fsync");
            if used.contains(name) && (self.has_own_disk || !is_of_disk) {
                let _ = writeln!(
                    test,
                    "      - series: '{series}'\n        values: '{}'",
                    format_samples(samples)
                );
            }
        }
        let end_s = (self.step_count - 1) * usize::try_from(step_s).unwrap();
        let _ = write!(
            test,
            "    promql_expr_test:\n      - expr: '{query}'\n        eval_time: \
             {end_s}s\n        exp_samples:\n"
        );
        for alert in alerts {
            let _ =
                writeln!(test, "          - {{ labels: '{{alertname=\"{alert}\"}}', value: 1 }}");
        }
        test
    }
}

/// Whether a gauge has changed by about as much as time has passed.
fn is_time_gauge(series: &str, value: f64, grown: f64, passed_s: f64) -> bool {
    // Nodes add their usage to the totals every ten seconds.
    let is_regular = series.starts_with("leasehold_usage_unfolded_seconds") && value < 20.0;
    series.contains("_seconds{") && !is_regular && (grown.abs() - passed_s).abs() < 0.5 * passed_s
}

/// Samples as promtool reads them. A series that ends is marked as Prometheus marks it.
fn format_samples(samples: &[Option<f64>]) -> String {
    let mut text = String::new();
    let mut before = None;
    for sample in samples {
        let _ = match (before, sample) {
            (_, Some(value)) => write!(text, "{value} "),
            (Some(_), None) => write!(text, "stale "),
            (None, None) => write!(text, "_ "),
        };
        before = *sample;
    }
    text
}

/// The rules that operators get.
pub(super) fn rules_path() -> PathBuf {
    repository_root().join("deploy/prometheus/rules.yml")
}

pub(super) fn repository_root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap()
}
