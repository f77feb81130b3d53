//! The report of `leasehold bench`: throughput and latency percentiles for each load, and pass or
//! fail against fixed targets, as text tables or JSON.
//!
//! Most targets are ratios between the node and the echo, a bare gRPC server that answers the same
//! requests with canned messages. A ratio depends less on the machine's speed than an absolute
//! figure does.

use std::time::Duration;

use leasehold_display::Column::{Number, Text};
use leasehold_display::{Cell, format_rows};
use serde::Serialize;

use super::load::LoadMeasurement;
use super::{Load, Plan};

/// The result of the benchmark. The JSON output has the same field names.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct BenchReport {
    /// How this program was built. Without it, the figures mean little.
    pub build: &'static str,
    /// The address of the running node that was measured. `null` if the benchmark started its own
    /// node and compared it with an echo.
    pub endpoint: Option<String>,
    pub tls: bool,
    pub cores: usize,
    pub rounds: usize,
    pub seconds_per_run: f64,
    pub connections: usize,
    pub runs: Vec<Run>,
    /// The latency of one caller, while other clients have 256 requests in flight at the node.
    /// `null` if there was no echo, or if the benchmark ran without TLS.
    pub beside_crowd: Option<Latency>,
    /// Empty if there was no echo to compare with.
    pub targets: Vec<Target>,
}

/// The results of one load at the node, and at the echo if there is one.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Run {
    pub concurrency: usize,
    /// The number of checkouts (items) in each request. In this report, a "call" is an RPC.
    pub items_per_call: usize,
    pub node: Side,
    pub echo: Option<Side>,
    /// The node's checkouts per second, divided by the echo's. The median of the rounds.
    pub throughput_ratio: Option<f64>,
    /// The node's median latency, divided by the echo's. The median of the rounds.
    pub p50_ratio: Option<f64>,
}

/// The results of one load at one server: the node or the echo.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Side {
    /// Items that were checked out and checked in. The median of the rounds.
    pub checkouts_per_s: f64,
    /// The server's processor time for one item's checkout and check-in. The median of the rounds.
    /// `null` for a running node.
    pub cpu_us: Option<f64>,
    /// The latency of the checkout requests, over all rounds.
    #[serde(flatten)]
    pub latency: Latency,
}

/// One measured figure, checked against a hard limit and against a more ambitious goal.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Target {
    /// The name of the figure.
    pub what: String,
    pub measured: f64,
    /// The hard limit, as text. If it is not `met`, something is wrong with the node or machine.
    pub expected: String,
    pub met: bool,
    /// What the project aims for.
    pub goal: String,
    pub goal_met: bool,
}

/// The limit and the goal of a figure.
#[derive(Clone, Copy, Debug)]
struct TargetBounds {
    /// Whether a larger figure is better.
    is_lower_bound: bool,
    limit: f64,
    goal: f64,
}

/// The throughput for requests with one item, as a fraction of the echo's throughput.
const SINGLE_ITEM_THROUGHPUT: TargetBounds =
    TargetBounds { is_lower_bound: true, limit: 0.56, goal: 0.9 };
/// The throughput for requests with many items, as a fraction of the echo's throughput. It is
/// lower than for one item: both servers pay for transport once per request, but the node also does
/// licensing work for each item.
const BATCHED_THROUGHPUT: TargetBounds =
    TargetBounds { is_lower_bound: true, limit: 0.32, goal: 0.65 };
/// The median latency with one request at a time, as a multiple of the echo's latency. A healthy node
/// has about 1.35, and the limit leaves a quarter more for noise.
const UNCONTENDED_P50_RATIO: TargetBounds =
    TargetBounds { is_lower_bound: false, limit: 1.7, goal: 1.15 };
/// The median latency of one caller while other clients keep the node busy. It is an absolute time,
/// not a ratio, so its limit leaves room for slow machines.
const CONTENDED_P50_MS: TargetBounds =
    TargetBounds { is_lower_bound: false, limit: 5.0, goal: 0.5 };

/// The profile of this build.
pub(super) const BUILD_PROFILE: &str =
    if cfg!(debug_assertions) { "dev (with debug assertions)" } else { "release" };

impl Run {
    pub(super) fn without_echo(load: &Load, rounds: &[LoadMeasurement]) -> Self {
        Self {
            concurrency: load.concurrency,
            items_per_call: load.items,
            node: Side::from_rounds(rounds),
            echo: None,
            throughput_ratio: None,
            p50_ratio: None,
        }
    }

    /// `rounds` holds the results of the node and of the echo, for each round.
    pub(super) fn with_echo(load: &Load, rounds: &[(LoadMeasurement, LoadMeasurement)]) -> Self {
        let (node, echo): (Vec<LoadMeasurement>, Vec<LoadMeasurement>) =
            rounds.iter().cloned().unzip();
        let p50 = |side: &LoadMeasurement| side.latencies.clone().percentiles().p50_us;
        let throughput_ratios =
            rounds.iter().map(|(node, echo)| node.checkouts_per_s / echo.checkouts_per_s);
        let p50_ratios = rounds.iter().map(|(node, echo)| p50(node) / p50(echo));
        Self {
            echo: Some(Side::from_rounds(&echo)),
            throughput_ratio: Some(median(throughput_ratios)),
            p50_ratio: Some(median(p50_ratios)),
            ..Self::without_echo(load, &node)
        }
    }

    /// Checks this run against the target for its kind of load. `None` if there was no echo.
    fn target(&self) -> Option<Target> {
        let (name, measured, bounds) = match (self.concurrency, self.items_per_call) {
            (1, 1) => {
                ("median latency of one call at a time", self.p50_ratio?, UNCONTENDED_P50_RATIO)
            }
            (_, 1) => {
                ("checkouts/s, one item a call", self.throughput_ratio?, SINGLE_ITEM_THROUGHPUT)
            }
            (_, _) => {
                ("checkouts/s, many items a call", self.throughput_ratio?, BATCHED_THROUGHPUT)
            }
        };
        // "By the echo's" means divided by the echo's figure.
        Some(bounds.evaluate(format!("{name}, by the echo's"), measured))
    }
}

impl TargetBounds {
    fn evaluate(self, what: String, measured: f64) -> Target {
        // Returns the bound as text, and whether the measured value satisfies it.
        let check = |bound: f64| {
            if self.is_lower_bound {
                (format!("at least {bound}"), measured >= bound)
            } else {
                (format!("at most {bound}"), measured <= bound)
            }
        };
        let (expected, met) = check(self.limit);
        let (goal, goal_met) = check(self.goal);
        Target { what, measured, expected, met, goal, goal_met }
    }
}

impl Side {
    fn from_rounds(rounds: &[LoadMeasurement]) -> Self {
        let mut latencies = LatencySamples::default();
        rounds.iter().for_each(|round| latencies.append(round.latencies.clone()));
        let checkouts_per_s = median(rounds.iter().map(|round| round.checkouts_per_s));
        let cpu_us: Option<Vec<f64>> = rounds.iter().map(|round| round.cpu_us).collect();
        Self { checkouts_per_s, cpu_us: cpu_us.map(median), latency: latencies.percentiles() }
    }
}

impl BenchReport {
    pub(super) fn new(
        plan: &Plan,
        endpoint: Option<String>,
        tls: bool,
        runs: Vec<Run>,
        beside_crowd: Option<Latency>,
    ) -> Self {
        let contended_target = beside_crowd.map(|latency| {
            let what = "median latency of one caller beside a crowd of 256, in ms";
            CONTENDED_P50_MS.evaluate(what.to_owned(), latency.p50_us / 1_000.0)
        });
        Self {
            build: BUILD_PROFILE,
            endpoint,
            tls,
            cores: super::core_count(),
            rounds: plan.rounds,
            seconds_per_run: plan.run.as_secs_f64(),
            connections: plan.connections,
            targets: runs.iter().filter_map(Run::target).chain(contended_target).collect(),
            runs,
            beside_crowd,
        }
    }

    /// Returns the report as text for people.
    #[must_use]
    pub fn text(&self) -> String {
        let measured_servers = match &self.endpoint {
            Some(endpoint) => format!("the node at {endpoint}; without an echo beside it"),
            None => "a node and a bare echo of the same messages, both in this process".to_owned(),
        };
        let mut text = format!(
            "build        {}\n\
             measured     {measured_servers}, {}\n\
             runs         {} rounds of {} s each, {} connections, {} cores; clients run on them too\n\
             checkout     each with its check-in; latency is that of the checkout's call\n\
             times        in µs; CPU is the server's, for one item; MAX is the longest pause that a call has seen\n\n{}",
            self.build,
            if self.tls { "over TLS" } else { "in plain text" },
            self.rounds,
            self.seconds_per_run,
            self.connections,
            self.cores,
            self.runs_table(),
        );
        if let Some(Latency { p50_us, p90_us, p99_us, max_us, .. }) = self.beside_crowd {
            text += &format!(
                "\none caller beside a crowd of 256: P50 {p50_us:.0}, P90 {p90_us:.0}, P99 {p99_us:.0}, MAX {max_us:.0} µs\n"
            );
        }
        if !self.targets.is_empty() {
            text += &format!("\n{}", self.targets_table());
        }
        text
    }

    fn runs_table(&self) -> String {
        let numbers =
            ["At a time", "Items", "Checkouts/s", "CPU", "P50", "P90", "P99", "P99.9", "Max"];
        let mut rows = Vec::new();
        for run in &self.runs {
            for (name, side) in [("node", Some(&run.node)), ("echo", run.echo.as_ref())] {
                let Some(Side { checkouts_per_s, cpu_us, latency }) = side else { continue };
                let Latency { p50_us, p90_us, p99_us, p999_us, max_us } = latency;
                let format_rounded = |value: &f64| format!("{value:.0}");
                let durations = [p50_us, p90_us, p99_us, p999_us, max_us].map(format_rounded);
                let leading_cells = [
                    name.to_owned(),
                    run.concurrency.to_string(),
                    run.items_per_call.to_string(),
                    format_rounded(checkouts_per_s),
                    cpu_us.map_or("-".to_owned(), |us| format!("{us:.1}")),
                ];
                rows.push(Vec::from_iter(
                    leading_cells.into_iter().chain(durations).map(Cell::from),
                ));
            }
        }
        format_rows(&[&[Text("Side")][..], &numbers.map(Number)].concat(), rows)
    }

    fn targets_table(&self) -> String {
        let columns =
            [Text("Figure"), Number("Measured"), Text("Expected"), Text("Verdict"), Text("Goal")];
        let rows = self.targets.iter().map(|target| {
            [
                target.what.clone(),
                format!("{:.2}", target.measured),
                target.expected.clone(),
                if target.met { "pass" } else { "FAIL" }.to_owned(),
                format!("{}: {}", target.goal, if target.goal_met { "met" } else { "missed" }),
            ]
            .map(Cell::from)
        });
        format_rows(&columns, rows)
    }
}

/// Keeps every duration, so that percentiles are exact. A few seconds of requests are only some
/// hundred thousand values.
#[derive(Clone, Debug, Default)]
pub(super) struct LatencySamples {
    nanoseconds: Vec<u64>,
}

/// Percentiles in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Latency {
    pub p50_us: f64,
    pub p90_us: f64,
    pub p99_us: f64,
    #[serde(rename = "p99_9_us")]
    pub p999_us: f64,
    pub max_us: f64,
}

impl LatencySamples {
    pub(super) fn add(&mut self, duration: Duration) {
        self.nanoseconds.push(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX));
    }

    pub(super) fn append(&mut self, mut others: Self) {
        self.nanoseconds.append(&mut others.nanoseconds);
    }

    /// Returns the percentiles, which are 0 if nothing was measured.
    pub(super) fn percentiles(mut self) -> Latency {
        self.nanoseconds.sort_unstable();
        // With 999, for example, this is the duration that 99.9 % of the requests did not exceed.
        let percentile_us = |per_mille: usize| {
            let last = self.nanoseconds.len().saturating_sub(1);
            let rank = (self.nanoseconds.len() * per_mille).div_ceil(1_000).saturating_sub(1);
            let value = self.nanoseconds.get(rank.min(last)).copied().unwrap_or(0);
            (Duration::from_nanos(value).as_secs_f64() * 1e9).round() / 1e3
        };
        Latency {
            p50_us: percentile_us(500),
            p90_us: percentile_us(900),
            p99_us: percentile_us(990),
            p999_us: percentile_us(999),
            max_us: percentile_us(1_000),
        }
    }
}

/// Returns the median. For an even number of values, it is the upper one of the two middle values.
/// Without values, it is 0.
pub(super) fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(0.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_measured_values_and_the_largest_is_the_maximum() {
        let mut samples = LatencySamples::default();
        for microseconds in (1..=1_000).rev() {
            samples.add(Duration::from_micros(microseconds));
        }
        let latency = samples.percentiles();
        assert_eq!(latency.p50_us, 500.0);
        assert_eq!(latency.p90_us, 900.0);
        assert_eq!(latency.p99_us, 990.0);
        assert_eq!(latency.p999_us, 999.0);
        assert_eq!(latency.max_us, 1_000.0);
        assert_eq!(LatencySamples::default().percentiles(), Latency::default());
    }

    #[test]
    fn a_figure_between_goal_and_limit_misses_only_the_goal() {
        let verdict = |bounds: TargetBounds, measured| {
            let Target { met, goal_met, .. } = bounds.evaluate(String::new(), measured);
            (met, goal_met)
        };
        let expected = [(true, true), (true, false), (false, false)];
        assert_eq!([0.9, 0.7, 0.5].map(|ratio| verdict(SINGLE_ITEM_THROUGHPUT, ratio)), expected);
        assert_eq!([1.15, 1.3, 2.0].map(|ratio| verdict(UNCONTENDED_P50_RATIO, ratio)), expected);
    }

    #[test]
    fn one_slow_round_does_not_move_the_median() {
        assert_eq!(median([0.8, 0.1, 0.9]), 0.8);
        assert_eq!(median([]), 0.0);
    }
}
