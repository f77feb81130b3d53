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

mod outage;
mod over_issue;
mod story;
mod text;

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_display::reason_name;
use leasehold_local_cluster::engines::{CallCounts, GrantedCheckout};
use leasehold_local_cluster::use_summary::{self, FeatureUse, UseInterval};

pub use outage::OutageSummary;
use over_issue::check_feature_use;
use serde::Serialize;
pub(super) use text::format_seconds;

use super::backup_activity::Relief;
use super::billing_check::Metered;
use super::denials::NeedlessDenials;
use super::draws::Draw;
use super::observer::MovedCalls;
use super::timeline::NodeOutage;

/// All results of a demo, and its verdict.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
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
    /// first kill.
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
    pub denied_needlessly: NeedlessDenials,
    /// The peak of the backup set's units in calls, as the nodes reported it.
    pub most_backup_units_in_use: u64,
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
    pub(super) denied_needlessly: NeedlessDenials,
    pub(super) most_backup_units_in_use: u64,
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
        let denied = counts.denied.iter().map(|(reason, callers)| {
            (reason.map_or_else(|| "no server answered".to_owned(), reason_name), *callers)
        });
        let granted = &counts.granted;
        let took_us = sorted(granted.iter().map(|checkout| micros(checkout.took)));
        let warm_from_ms =
            granted.iter().map(|checkout| checkout.asked_ms).min().unwrap_or(0) + WARM_UP_MS;
        let is_usual = |checkout: &&GrantedCheckout| {
            checkout.asked_ms >= warm_from_ms && checkout.granted_ms < first_kill_ms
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
            denied: denied.collect(),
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
            denied_needlessly: observed.denied_needlessly,
            most_backup_units_in_use: observed.most_backup_units_in_use,
        }
    }
}

fn sorted(values: impl Iterator<Item = u64>) -> Vec<u64> {
    let mut values: Vec<u64> = values.collect();
    values.sort_unstable();
    values
}

/// Returns the nearest-rank percentile of sorted values, or 0 if there are none.
fn percentile(sorted: &[u64], percent: usize) -> u64 {
    let rank = (sorted.len() * percent).div_ceil(100);
    sorted.get(rank.saturating_sub(1)).copied().unwrap_or(0)
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use leasehold_local_cluster::loads::DenialsByLoad;

    use super::*;

    fn granted(site: usize, asked_ms: u64, granted_ms: u64) -> GrantedCheckout {
        let took = Duration::from_millis(granted_ms - asked_ms);
        GrantedCheckout { site: crate::demo::SITES[site].to_owned(), asked_ms, granted_ms, took }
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
        let by_load = DenialsByLoad::count([""; 3], &[], &[], &..);
        Summary::from_observations(DemoObservations {
            took: Duration::from_mins(1),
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
            denied_needlessly: NeedlessDenials { callers: 5, unexcused: 1, by_load },
            most_backup_units_in_use: 0,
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
    fn a_good_demo_ends_with_a_short_story_and_a_bad_one_with_its_measurements() {
        let story = |counts: &CallCounts| summary(counts, &[], &[]).story();
        let denied = BTreeMap::from([(Some(leasehold_wire::v1::Reason::Exhausted), 7)]);
        let good = story(&CallCounts { denied, ..good_counts() });
        for part in [
            "7 did not",
            "2 because all licenses",
            "4 because the idle",
            "1 because no node",
            "Verdict: good",
        ] {
            assert!(good.contains(part), "{part}: {good}");
        }
        assert!(good.lines().count() <= 14 && good.lines().all(|line| line.len() <= 100), "{good}");
        let bad = story(&CallCounts { lost: 1, ..good_counts() });
        assert!(bad.contains("a draw took") && !bad.contains("continued"), "{bad}");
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
