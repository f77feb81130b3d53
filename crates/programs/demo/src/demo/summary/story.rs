//! The end of the demo in a few sentences: what failed, what callers noticed, and what to try next.

use leasehold_display::{format_count, format_list};

use super::text::format_ms_or_seconds;
use super::{OutageSummary, Summary};
use crate::demo::SITES;

const NEXT_STEP: &str = "Next: `leasehold demo --manual` lets you kill sites yourself. `--details` shows all measurements.";

impl Summary {
    /// A bad verdict gets all measurements instead, because the sentences would not be true.
    pub(in crate::demo) fn story(&self) -> String {
        if !self.is_good {
            return self.text();
        }
        let mut points: Vec<String> = self.outages.iter().map(kill_text).collect();
        points.splice(1..1, self.backup_text());
        points.push(self.callers_text());
        points.push(format!(
            "The vendor bills {} of the {} recognitions that the engines did.",
            self.metered.billed, self.metered.noted
        ));
        let points: String = points.iter().map(|point| format!("  * {point}\n")).collect();
        format!("\nWhat happened:\n{points}\n{}\n{NEXT_STEP}", self.verdict_text())
    }

    fn backup_text(&self) -> Option<String> {
        let killed_ms = self.outages.first()?.outage.killed_ms;
        let after_s = self.relief.lends_from_ms?.saturating_sub(killed_ms).div_ceil(1_000);
        Some(match self.most_backup_units_in_use {
            0 => {
                format!("The backup set became active after {after_s} s, but no caller needed it.")
            }
            units => format!(
                "The backup set became active after {after_s} s, and served up to {} at once.",
                format_count(units, "call")
            ),
        })
    }

    fn callers_text(&self) -> String {
        let denied: u64 = self.denied.values().sum();
        if denied == 0 {
            return format!("No caller was turned away: all {} got a license.", self.calls_granted);
        }
        let needless = self.denied_needlessly;
        let excused = needless.callers.saturating_sub(needless.unexcused);
        let loads = &needless.by_load.0;
        let others = match excused.saturating_sub(loads.iter().map(|load| load.denied).sum()) {
            0 => String::new(),
            count => format!(", {count} more"),
        };
        let loads = loads.iter().map(|load| format!("{} at {} %", load.denied, load.load_percent));
        let loads = format_list(loads);
        let causes = [
            (
                denied.saturating_sub(needless.callers as u64),
                "all licenses were in use.".to_owned(),
            ),
            (
                excused as u64,
                format!(
                    "the idle licenses were locked at a dead node, or on their way between nodes.\n      \
                     That hits features with few to spare: {loads} load{others}."
                ),
            ),
            (needless.unexcused as u64, "no node gave them an idle license in time.".to_owned()),
        ];
        let causes = causes.iter().filter(|(count, _)| *count > 0);
        let causes: String =
            causes.map(|(count, cause)| format!("\n    - {count} because {cause}")).collect();
        format!(
            "{} got a license, and {denied} did not:{causes}",
            format_count(self.calls_granted as u64, "caller")
        )
    }
}

fn kill_text(kill: &OutageSummary) -> String {
    let outage = &kill.outage;
    let site = SITES.get(outage.site).unwrap_or(&"");
    let role = if outage.was_leader { ", which had the leader," } else { "" };
    format!(
        "Site {site}{role} was down for {} s. Its {} continued.\n    \
         Its next caller got a license at another site after {}.",
        (outage.downtime_ms() + 500) / 1_000,
        format_count(outage.calls_at_its_site as u64, "running call"),
        format_ms_or_seconds(kill.first_checkout_ms.unwrap_or(0))
    )
}
