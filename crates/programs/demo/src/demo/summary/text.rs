//! The demo's measurements as text, for `--details` and after a bad verdict.

use std::collections::BTreeMap;

use leasehold_display::Column::{Number, Text};
use leasehold_display::{Cell, format_rows};

use super::{OutageSummary, Summary};
use crate::demo::draws::free_again_text;
use crate::demo::observer::MovedCalls;
use crate::demo::timeline::NodeOutage;

impl Summary {
    /// Returns the summary as text for people.
    #[must_use]
    pub fn text(&self) -> String {
        let denial_details = self.denied_needlessly.lines();
        let denied: u64 = self.denied.values().sum();
        let MovedCalls { reclaimed, covered, handed_over } = self.moved;
        format!(
            "\nSummary, after {} with {} engines at {} sites{}\n\
             \n  calls                  {} asked for: {} granted, {denied} denied\
             \n  running calls lost     {}; {} ran longer than a checkout lives\
             \n  units over-issued      {}\
             \n  denied                 {}{denial_details}\
             \n  a checkout took        p50 {}, p99 {}, the longest {}; outages included\
             \n    in health            p50 {}, p99 {}; without the start\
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
    pub(super) fn in_round_trips(&self, took_ms: u64) -> String {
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
        let columns =
            [Text("Feature"), Number("Most in use"), Number("Entitled"), Number("Over-issued")];
        let rows = self.features.iter().map(|feature_use| {
            [
                feature_use.feature.clone(),
                feature_use.most_in_use.to_string(),
                feature_use.entitled.to_string(),
                format!("{} ms", feature_use.over_issued_ms),
            ]
            .map(Cell::from)
        });
        format_rows(&columns, rows).lines().map(|line| format!("  {line}\n")).collect()
    }

    pub(super) fn verdict_text(&self) -> String {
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

fn format_us_as_ms(us: u64) -> String {
    format!("{}.{:02} ms", us / 1_000, us % 1_000 / 10)
}

pub(super) fn format_ms_or_seconds(ms: u64) -> String {
    if ms < 1_000 { format!("{ms} ms") } else { format_seconds(ms) }
}

pub(crate) fn format_seconds(ms: u64) -> String {
    format!("{}.{} s", ms / 1_000, ms % 1_000 / 100)
}
