//! The demo's final report and its verdict. In the demo, simulated speech engines check out *units*
//! (licenses) for phone calls while nodes are killed. The report is computed mostly from the
//! engines' own records. The verdict is good if all of this holds:
//!
//! * Calls ran, and none lost its license.
//! * No feature was *over-issued*: had more units in use than the customer is entitled to.
//! * Service continued after each kill.
//! * The backup set (extra units for the outage of a site) was activated, and is on standby again.
//! * Billing matches, and all units are free again at the end.
//!
//! A *draw* is the slow path of a checkout, in which the node must first get units from the leader.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_display::{new_table, render_table};
use leasehold_local_cluster::use_summary::{self, FeatureUse, UseInterval};
use serde::Serialize;

use super::backup_activity::Relief;
use super::billing_check::Metered;
use super::denials::NeedlessDenials;
use super::draws::{Draw, free_again_text};
use super::engines::{CallCounts, GrantedCheckout};
use super::licenses::SCARCE_FEATURE;
use super::observer::MovedCalls;
use super::timeline::NodeOutage;

/// All results of a demo. [`Summary`] is released and can get no fields, so further ones go here.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct DemoReport {
    #[serde(flatten)]
    pub summary: Summary,
    pub denied_needlessly: NeedlessDenials,
}

impl DemoReport {
    /// Returns the report as text for people.
    #[must_use]
    pub fn text(&self) -> String {
        self.summary.text_with(&self.denied_needlessly.line())
    }
}

/// All results on which the verdict is based.
#[derive(Clone, Debug, Serialize)]
pub struct Summary {
    pub took_ms: u64,
    pub engines: usize,
    pub sites: usize,
    /// The time for a request and its answer between two sites. `null`: no delay.
    pub round_trip_ms: Option<u64>,
    pub calls_asked: u64,
    pub calls_granted: usize,
    pub calls_lost: u64,
    /// Calls that ran longer than a checkout lives without a renewal.
    pub calls_that_outlived_a_lifetime: u64,
    /// How many calls were denied, by reason.
    pub denied: BTreeMap<String, u64>,
    pub denied_by_feature: BTreeMap<String, u64>,
    /// Times of all checkouts in microseconds, including those during outages.
    pub checkout_p50_us: u64,
    pub checkout_p99_us: u64,
    pub checkout_longest_us: u64,
    /// Times of the checkouts while all nodes were healthy: after the first seconds and before the
    /// first kill. This leaves out the scarce feature, which has too few units on purpose.
    pub usual_p50_us: u64,
    pub usual_p99_us: u64,
    /// Phone calls whose licenses moved to another node, as the nodes counted them.
    pub moved: MovedCalls,
    /// Draws by nodes that are not the leader, while all nodes were healthy.
    pub draws: usize,
    pub draw_p50_ms: u64,
    pub draw_longest_ms: u64,
    pub outages: Vec<OutageSummary>,
    /// When the backup set was active.
    pub relief: Relief,
    /// The usage as the engines, the nodes and the vendor counted it.
    pub metered: Metered,
    pub features: Vec<FeatureUse>,
    /// Units that could not be checked out again at the end, by feature.
    pub not_free_again: BTreeMap<String, u64>,
    pub is_good: bool,
}

/// The effect of killing a node.
#[derive(Clone, Debug, Serialize)]
pub struct OutageSummary {
    #[serde(flatten)]
    pub outage: NodeOutage,
    /// By how many units the use at the other sites' nodes grew after the kill.
    pub units_moved: u64,
    /// The longest time without a new checkout at the other sites, from the kill until the node was
    /// started again.
    pub pause_elsewhere_ms: u64,
    /// The longest time without a new checkout at the other sites, in an equally long span before
    /// the kill.
    pub pause_before_ms: u64,
    /// Time from the kill to the first new checkout by the site's own engines. `null` if there was
    /// none.
    pub first_checkout_ms: Option<u64>,
    /// Time from the kill to the first draw by another node. `null` if there was none.
    pub first_draw_ms: Option<u64>,
}

/// The observations from which the summary is made.
#[derive(Debug)]
pub(super) struct DemoObservations<'a> {
    pub(super) took: Duration,
    pub(super) engines: usize,
    pub(super) sites: usize,
    pub(super) round_trip: Option<Duration>,
    pub(super) counts: &'a CallCounts,
    /// When engines used units, before the final check. That check takes all units at once, to show
    /// that they are free again.
    pub(super) call_intervals: &'a [UseInterval],
    /// When engines used units, including the final check.
    pub(super) all_intervals: &'a [UseInterval],
    /// All units that the customer has bought, including the backup set.
    pub(super) entitled: &'a BTreeMap<String, u64>,
    /// The units without the backup set: after the first order, and after a later order for more
    /// units. Until a site has failed, no more than these may be in use.
    pub(super) production_units: [&'a BTreeMap<String, u64>; 2],
    /// When the later order was placed.
    pub(super) later_order_at_ms: u64,
    pub(super) outages: Vec<NodeOutage>,
    pub(super) backup_activity: Relief,
    pub(super) billing_check: Metered,
    pub(super) moved: MovedCalls,
    pub(super) draws: &'a [Draw],
    pub(super) not_free_again: BTreeMap<String, u64>,
}

/// `usual_p50_us` and `usual_p99_us` leave out the checkouts of the first seconds: all engines
/// begin at once, and the nodes have no units yet.
const WARM_UP_MS: u64 = 5_000;

impl Summary {
    pub(super) fn from_observations(observed: DemoObservations<'_>) -> Self {
        let first_kill_ms =
            observed.outages.iter().map(|outage| outage.killed_ms).min().unwrap_or(u64::MAX);
        let features = check_feature_use(&observed, first_kill_ms);
        let DemoObservations { counts, draws, not_free_again, .. } = observed;
        let granted = &counts.granted;
        let took_us = sorted(granted.iter().map(|checkout| micros(checkout.took)));
        let warm_from_ms =
            granted.iter().map(|checkout| checkout.asked_ms).min().unwrap_or(0) + WARM_UP_MS;
        let is_usual = |checkout: &&GrantedCheckout| {
            !checkout.is_scarce
                && checkout.asked_ms >= warm_from_ms
                && checkout.granted_ms < first_kill_ms
        };
        let usual = granted.iter().filter(is_usual);
        let usual_us = sorted(usual.map(|checkout| micros(checkout.took)));
        let draws_ms = draws.iter().filter(|draw| !draw.at_a_kill).map(|draw| draw.took_ms);
        let draws_ms = sorted(draws_ms);
        let outages: Vec<OutageSummary> = observed
            .outages
            .into_iter()
            .map(|outage| OutageSummary::from_outage(outage, granted, draws))
            .collect();
        let backup_activity = observed.backup_activity;
        let billing_check = observed.billing_check;
        let took_ms = micros(observed.took) / 1_000;
        let is_good = counts.lost == 0
            && counts.ended > 0
            && use_summary::is_within_entitlement(&features)
            && not_free_again.is_empty()
            && billing_check.discrepancy(outages.len(), took_ms).is_none()
            && outages.iter().all(OutageSummary::is_good)
            && backup_activity.is_good(outages.iter().map(|kill| &kill.outage));
        Self {
            took_ms,
            engines: observed.engines,
            sites: observed.sites,
            round_trip_ms: observed.round_trip.map(|round_trip| micros(round_trip) / 1_000),
            calls_asked: counts.asked,
            calls_granted: granted.len(),
            calls_lost: counts.lost,
            calls_that_outlived_a_lifetime: counts.outlived_a_lifetime,
            denied: counts.denied.clone(),
            denied_by_feature: counts.denied_by_feature.clone(),
            checkout_p50_us: percentile(&took_us, 50),
            checkout_p99_us: percentile(&took_us, 99),
            checkout_longest_us: percentile(&took_us, 100),
            usual_p50_us: percentile(&usual_us, 50),
            usual_p99_us: percentile(&usual_us, 99),
            moved: observed.moved,
            draws: draws_ms.len(),
            draw_p50_ms: percentile(&draws_ms, 50),
            draw_longest_ms: percentile(&draws_ms, 100),
            outages,
            relief: backup_activity,
            metered: billing_check,
            features,
            not_free_again,
            is_good,
        }
    }

    /// Returns the summary as text for people.
    #[must_use]
    pub fn text(&self) -> String {
        self.text_with("")
    }

    fn text_with(&self, denial_details: &str) -> String {
        let denied: u64 = self.denied.values().sum();
        let MovedCalls { reclaimed, covered, handed_over } = self.moved;
        format!(
            "\nSummary, after {} with {} engines at {} sites{}\n\
             \n  calls                  {} asked for: {} granted, {denied} denied\
             \n  running calls lost     {}; {} ran longer than a checkout lives\
             \n  units over-issued      {}\
             \n  denied                 {}{denial_details}\
             \n  a checkout took        p50 {}, p99 {}, the longest {}; outages included\
             \n    in health            p50 {}, p99 {}; without the start, and without {SCARCE_FEATURE}\
             \n  a draw took            p50 {}, the longest {}, of {} by followers\
             \n  calls that moved       {}: {covered} got other units; {reclaimed} kept theirs, \
                                        because the dead node's\
             \n                         lease had ended; {handed_over} came from a live node\
             \n  the backup set         {}\
             \n  billed by the vendor   {}\
             \n  free again at the end  {}\
             \n\n{}\
             \nMost units in use at once, added up from what each engine noted:\n\n{}\n{}\n",
            format_seconds(self.took_ms),
            self.engines,
            self.sites,
            self.round_trip_ms.map_or(String::new(), |ms| format!(", {ms} ms from each other")),
            self.calls_asked,
            self.calls_granted,
            self.calls_lost,
            self.calls_that_outlived_a_lifetime,
            self.over_issued_text(),
            denials_text(&self.denied, &self.denied_by_feature),
            format_us_as_ms(self.checkout_p50_us),
            format_us_as_ms(self.checkout_p99_us),
            format_us_as_ms(self.checkout_longest_us),
            format_us_as_ms(self.usual_p50_us),
            format_us_as_ms(self.usual_p99_us),
            self.in_round_trips(self.draw_p50_ms),
            self.in_round_trips(self.draw_longest_ms),
            self.draws,
            reclaimed + covered + handed_over,
            self.relief.text(self.outages.iter().map(|kill| kill.outage.killed_ms).min()),
            self.metered.text(),
            free_again_text(&self.not_free_again),
            self.kills_table(),
            self.features_table(),
            self.verdict_text()
        )
    }

    /// Returns a duration as text. If the sites are far from each other, the text also gives it as
    /// a number of round trips.
    fn in_round_trips(&self, took_ms: u64) -> String {
        match self.round_trip_ms {
            Some(round_trip_ms) => {
                let tenths = took_ms * 10 / round_trip_ms.max(1);
                format!("{took_ms} ms ({}.{} round trips)", tenths / 10, tenths % 10)
            }
            None => format!("{took_ms} ms"),
        }
    }

    /// Returns a table with one column for each kill.
    fn kills_table(&self) -> String {
        let row = |label: &str, value: &dyn Fn(&OutageSummary) -> String| {
            let values: String =
                self.outages.iter().map(|outage| format!("  {:>20}", value(outage))).collect();
            format!("  {label:<52}{values}\n")
        };
        let time_or_never = |ms: Option<u64>| ms.map_or("NEVER".to_owned(), format_ms_or_seconds);
        [
            row("KILLED", &|kill| format!("{}, {}", kill.outage.node, kill.role())),
            row("calls that ran", &|kill| kill.outage.calls_running.to_string()),
            row("  of its own site's engines", &|kill| kill.outage.calls_at_its_site.to_string()),
            row("started again after", &|kill| format_seconds(kill.outage.downtime_ms())),
            row("its engines' first new call, at another site, after", &|kill| {
                time_or_never(kill.first_checkout_ms)
            }),
            row("first draw by another node, after", &|kill| time_or_never(kill.first_draw_ms)),
            row("other sites: longest time without a new call", &|kill| {
                format_ms_or_seconds(kill.pause_elsewhere_ms)
            }),
            row("  in as long a time before the kill", &|kill| {
                format_ms_or_seconds(kill.pause_before_ms)
            }),
            row("units in use at its node", &|kill| kill.outage.units_in_use.to_string()),
            row("units in use at other sites, and the most after that", &|kill| {
                let NodeOutage { units_in_use_elsewhere, most_in_use_elsewhere, .. } = kill.outage;
                format!("{units_in_use_elsewhere} -> {most_in_use_elsewhere}")
            }),
            row("  moved there, about", &|kill| kill.units_moved.to_string()),
        ]
        .concat()
    }

    fn over_issued_text(&self) -> String {
        let over_issued: Vec<String> = self
            .features
            .iter()
            .filter(|feature_use| feature_use.over_issued_ms > 0)
            .map(|feature_use| {
                format!("{} for {} ms", feature_use.feature, feature_use.over_issued_ms)
            })
            .collect();
        if over_issued.is_empty() { "0".to_owned() } else { over_issued.join(", ") }
    }

    fn features_table(&self) -> String {
        let numeric_headers = ["MOST IN USE", "ENTITLED", "OVER-ISSUED"];
        let headers = [&["FEATURE"][..], &numeric_headers].concat();
        let mut table = new_table(&headers, &numeric_headers);
        for feature_use in &self.features {
            table.add_row([
                feature_use.feature.clone(),
                feature_use.most_in_use.to_string(),
                feature_use.entitled.to_string(),
                format!("{} ms", feature_use.over_issued_ms),
            ]);
        }
        let rendered = render_table(&table);
        rendered.lines().map(|line| format!("  {line}\n")).collect()
    }

    fn verdict_text(&self) -> String {
        if self.is_good {
            return "Verdict: good. No running call was lost, no unit was over-issued.".to_owned();
        }
        let over_issued_ms: u64 =
            self.features.iter().map(|feature_use| feature_use.over_issued_ms).sum();
        let mut problems = Vec::new();
        if self.calls_granted == 0 {
            problems.push("no call was granted".to_owned());
        }
        if self.calls_lost > 0 {
            problems.push(format!("{} running calls lost their license", self.calls_lost));
        }
        if over_issued_ms > 0 {
            problems.push(format!("units were over-issued for {over_issued_ms} ms"));
        }
        if !self.not_free_again.is_empty() {
            problems.push("units did not become free again".to_owned());
        }
        problems.extend(self.metered.discrepancy(self.outages.len(), self.took_ms));
        if !self.relief.is_good(self.outages.iter().map(|kill| &kill.outage)) {
            problems.push("the backup set was not active, or is not on standby again".to_owned());
        }
        for outage in self.outages.iter().filter(|outage| !outage.is_good()) {
            problems.push(format!("service did not come back after {} died", outage.outage.node));
        }
        format!("Verdict: BAD: {}.", problems.join("; "))
    }
}

impl OutageSummary {
    /// Works out from all checkouts and draws how one outage affected the engines.
    fn from_outage(outage: NodeOutage, granted: &[GrantedCheckout], draws: &[Draw]) -> Self {
        let NodeOutage { site, killed_ms, started_ms, .. } = outage;
        let grants_elsewhere = sorted(
            granted
                .iter()
                .filter(|checkout| checkout.site != site)
                .map(|checkout| checkout.granted_ms),
        );
        let grants_to_own_engines = granted
            .iter()
            .filter(|checkout| checkout.site == site && checkout.asked_ms > killed_ms);
        let draws_during_outage = draws
            .iter()
            .filter(|draw| draw.at_a_kill && (killed_ms..=started_ms).contains(&draw.asked_ms));
        Self {
            units_moved: outage.most_in_use_elsewhere.saturating_sub(outage.units_in_use_elsewhere),
            pause_elsewhere_ms: longest_pause(&grants_elsewhere, killed_ms, started_ms),
            pause_before_ms: longest_pause(
                &grants_elsewhere,
                killed_ms.saturating_sub(outage.downtime_ms()),
                killed_ms,
            ),
            first_checkout_ms: grants_to_own_engines
                .map(|checkout| checkout.granted_ms - killed_ms)
                .min(),
            first_draw_ms: draws_during_outage
                .map(|draw| draw.asked_ms - killed_ms + draw.took_ms)
                .min(),
            outage,
        }
    }

    /// Whether service continued after the kill: the site's own engines got a new checkout, and
    /// another node could draw units.
    fn is_good(&self) -> bool {
        self.first_checkout_ms.is_some() && self.first_draw_ms.is_some()
    }

    fn role(&self) -> &'static str {
        if self.outage.was_leader { "leader" } else { "follower" }
    }
}

/// Returns the longest time without an event between `from_ms` and `until_ms`. `times` are sorted.
fn longest_pause(times: &[u64], from_ms: u64, until_ms: u64) -> u64 {
    let within = times.iter().copied().filter(|at_ms| (from_ms..until_ms).contains(at_ms));
    let ends = within.chain(std::iter::once(until_ms));
    let mut longest = 0;
    let mut last_ms = from_ms;
    for at_ms in ends {
        longest = longest.max(at_ms - last_ms);
        last_ms = at_ms;
    }
    longest
}

fn sorted(values: impl Iterator<Item = u64>) -> Vec<u64> {
    let mut values: Vec<u64> = values.collect();
    values.sort_unstable();
    values
}

fn denials_text(denied: &BTreeMap<String, u64>, by_feature: &BTreeMap<String, u64>) -> String {
    if denied.is_empty() {
        return "none".to_owned();
    }
    let list = |map: &BTreeMap<String, u64>| {
        let parts: Vec<_> = map.iter().map(|(name, count)| format!("{count} {name}")).collect();
        parts.join(", ")
    };
    if by_feature.is_empty() {
        return list(denied);
    }
    format!("{} (by feature: {})", list(denied), list(by_feature))
}

/// Returns the nearest-rank percentile of sorted values, or 0 if there are none.
fn percentile(sorted: &[u64], percent: usize) -> u64 {
    let rank = (sorted.len() * percent).div_ceil(100);
    sorted.get(rank.saturating_sub(1)).copied().unwrap_or(0)
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

fn format_us_as_ms(us: u64) -> String {
    format!("{}.{:02} ms", us / 1_000, us % 1_000 / 10)
}

fn format_ms_or_seconds(ms: u64) -> String {
    if ms < 1_000 { format!("{ms} ms") } else { format_seconds(ms) }
}

pub(super) fn format_seconds(ms: u64) -> String {
    format!("{}.{} s", ms / 1_000, ms % 1_000 / 100)
}

/// Checks each feature for over-issue. The limit rises twice during the demo. It starts at the
/// units of the first order. The later order adds units, and the first kill adds the backup set.
fn check_feature_use(observed: &DemoObservations<'_>, first_kill_ms: u64) -> Vec<FeatureUse> {
    let mut features =
        overall_feature_use(observed.call_intervals, observed.all_intervals, observed.entitled);
    let [after_first_order, after_later_order] = observed.production_units;
    // Check each early phase, from the start until `end_ms`, against the limit of that phase.
    for (end_ms, entitled) in [
        (observed.later_order_at_ms.min(first_kill_ms), after_first_order),
        (first_kill_ms, after_later_order),
    ] {
        let phase_uses =
            use_summary::use_by_feature(&clip_intervals(observed.call_intervals, end_ms), entitled);
        for feature_use in &mut features {
            let in_phase = phase_uses.iter().find(|used| used.feature == feature_use.feature);
            let over_issued_in_phase_ms = in_phase.map_or(0, |used| used.over_issued_ms);
            feature_use.over_issued_ms = feature_use.over_issued_ms.max(over_issued_in_phase_ms);
        }
    }
    features
}

/// Checks the use over the whole demo. The peak, `most_in_use`, leaves out the final check, because
/// that uses all units at the same time.
fn overall_feature_use(
    call_intervals: &[UseInterval],
    all_intervals: &[UseInterval],
    entitled: &BTreeMap<String, u64>,
) -> Vec<FeatureUse> {
    let mut features = use_summary::use_by_feature(all_intervals, entitled);
    let uses_by_calls = use_summary::use_by_feature(call_intervals, entitled);
    for feature_use in &mut features {
        let by_calls = uses_by_calls.iter().find(|used| used.feature == feature_use.feature);
        feature_use.most_in_use = by_calls.map_or(0, |used| used.most_in_use);
    }
    features
}

/// Returns the parts of the intervals that lie before `end_ms`.
fn clip_intervals(intervals: &[UseInterval], end_ms: u64) -> Vec<UseInterval> {
    let before = intervals.iter().filter(|interval| interval.from_ms < end_ms);
    before
        .map(|interval| UseInterval { until_ms: interval.until_ms.min(end_ms), ..interval.clone() })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn granted(site: usize, asked_ms: u64, granted_ms: u64) -> GrantedCheckout {
        let took = Duration::from_millis(granted_ms - asked_ms);
        GrantedCheckout { site, is_scarce: false, asked_ms, granted_ms, took }
    }

    fn outage() -> NodeOutage {
        NodeOutage {
            node: "east-1".to_owned(),
            site: 0,
            was_leader: true,
            killed_ms: 10_000,
            started_ms: 13_000,
            calls_running: 4,
            calls_at_its_site: 1,
            units_in_use: 15,
            units_in_use_elsewhere: 20,
            most_in_use_elsewhere: 32,
        }
    }

    fn draw(asked_ms: u64, took_ms: u64, at_a_kill: bool) -> Draw {
        Draw { site: 1, asked_ms, took_ms, at_a_kill }
    }

    fn summary(counts: &CallCounts, intervals: &[UseInterval], missing: &[(&str, u64)]) -> Summary {
        let entitled = BTreeMap::from([("cpa".to_owned(), 1)]);
        let missing = missing.iter().map(|(feature, units)| ((*feature).to_owned(), *units));
        let draws = [draw(5_000, 7, false), draw(10_003, 1_900, true), draw(90_000, 1, true)];
        Summary::from_observations(DemoObservations {
            took: Duration::from_secs(60),
            engines: 3,
            sites: 2,
            round_trip: Some(Duration::from_millis(3)),
            counts,
            call_intervals: intervals,
            all_intervals: intervals,
            entitled: &entitled,
            production_units: [&entitled, &entitled],
            later_order_at_ms: 0,
            outages: vec![outage()],
            backup_activity: Relief::default(),
            billing_check: Metered::default(),
            moved: MovedCalls::default(),
            draws: &draws,
            not_free_again: missing.collect(),
        })
    }

    /// At site 1, engines get a checkout every 100 ms, except from 11.0 to 11.7 s. At site 0, whose
    /// node is killed at 10 s, the next checkout is requested at 10.2 s and granted at 11.4 s.
    fn good_counts() -> CallCounts {
        let at_other_site = (0..150).map(|n| granted(1, n * 100, n * 100 + 2));
        let at_killed_site = [granted(0, 9_999, 10_050), granted(0, 10_200, 11_400)];
        let granted: Vec<GrantedCheckout> = at_other_site
            .filter(|checkout| !(11_000..11_700).contains(&checkout.asked_ms))
            .chain(at_killed_site)
            .collect();
        CallCounts { asked: 150, ended: 145, granted, ..CallCounts::default() }
    }

    #[test]
    fn a_summary_shows_how_an_outage_affected_other_sites_and_the_engines_of_its_own_site() {
        let summary = summary(&good_counts(), &[], &[]);
        let outage = &summary.outages[0];
        assert_eq!((outage.pause_elsewhere_ms, outage.pause_before_ms), (800, 100));
        // The checkout that was requested just before the kill does not count.
        assert_eq!(outage.first_checkout_ms, Some(1_400));
        assert_eq!(outage.first_draw_ms, Some(1_903));
        assert_eq!(outage.units_moved, 12);
        assert_eq!((summary.draws, summary.draw_longest_ms), (1, 7));
        assert_eq!((summary.checkout_p50_us, summary.checkout_longest_us), (2_000, 1_200_000));
        assert_eq!(summary.usual_p99_us, 2_000, "without checkouts after the kill");
        assert_eq!(summary.in_round_trips(summary.draw_longest_ms), "7 ms (2.3 round trips)");
        assert!(summary.is_good, "{}", summary.text());
        assert!(summary.text().ends_with("no unit was over-issued.\n"), "{}", summary.text());
    }

    #[test]
    fn the_verdict_is_bad_if_calls_were_lost_units_over_issued_or_units_are_not_free_again() {
        let lost = CallCounts { lost: 1, ..good_counts() };
        let text = summary(&lost, &[], &[]).text();
        assert!(text.contains("BAD: 1 running calls lost their license"), "{text}");

        let overlapping = [0, 5].map(|from_ms| UseInterval {
            lines: vec![("cpa".to_owned(), 1)],
            from_ms,
            until_ms: 6,
        });
        let text = summary(&good_counts(), &overlapping, &[]).text();
        assert!(text.contains("BAD: units were over-issued for 1 ms"), "{text}");

        let text = summary(&good_counts(), &[], &[("cpa", 1)]).text();
        assert!(text.contains("BAD: units did not become free again"), "{text}");

        let no_grant_after_kill = CallCounts { granted: vec![granted(0, 0, 1)], ..good_counts() };
        let text = summary(&no_grant_after_kill, &[], &[]).text();
        assert!(text.contains("BAD: service did not come back after east-1 died"), "{text}");
    }
}
