//! Prometheus metrics on what happened to callers: those who went without a license, calls that lost
//! one, and time without service.
//!
//! The leader counts for the whole cluster, and sends each node a copy. So all nodes publish the same
//! numbers, which outlast an election. `leasehold status` shows them, too, and [`caller_status`]
//! decides for both whether they are exact.

use std::collections::BTreeMap;

use leasehold_history::{CallerHealth, HarmedCalls};
use leasehold_ledger::Ledger;
use leasehold_ledger::id::FeatureId;
use leasehold_ledger::policy::PolicyRule;
use leasehold_messages::DenialKind;
use leasehold_messages::activity::CallFailure;
use leasehold_wire::v1::{self, CallerCondition};
use metrics::{counter, gauge};

use super::publish::{bool_to_gauge, text_label, to_gauge};
use crate::service::callers::caller_status;

/// Clients choose their names and features, so each outcome has at most this many series of causes.
const MAX_CAUSES: usize = 10;

/// The counters of these reasons begin at 0, because Prometheus can't see a rise from "no counter"
/// to 1.
const USUAL_DENIAL_REASONS: [DenialKind; 8] = [
    DenialKind::Exhausted,
    DenialKind::Quota,
    DenialKind::NoEntitlement,
    DenialKind::NotEntitled,
    DenialKind::ContractEnded,
    DenialKind::MaintenanceEnded,
    DenialKind::ContactLapsed,
    DenialKind::CutOff,
];
const USUAL_LOSS_REASONS: [DenialKind; 4] = [
    DenialKind::Exhausted,
    DenialKind::CutOff,
    DenialKind::ReceiptExpired,
    DenialKind::ReceiptInvalid,
];

/// The leader's counts at one moment.
pub(super) struct CallerSnapshot {
    /// `None`: no leader has sent any since this process started.
    health: Option<CallerHealth>,
    status: v1::CallerStatus,
    unacknowledged_outage_s: u64,
}

impl CallerSnapshot {
    /// `now_s` is the cluster's time of day.
    pub(super) fn new(ledger: &Ledger, health: Option<CallerHealth>, now_s: u64) -> Self {
        let open = ledger.outages().filter(|recorded| !recorded.is_acknowledged);
        let durations_s = open.map(|recorded| recorded.outage.seconds_within(0, u64::MAX));
        Self {
            status: caller_status(ledger, health.as_ref(), now_s),
            health,
            unacknowledged_outage_s: durations_s.fold(0, u64::saturating_add),
        }
    }

    /// Whether the leader's recorder is up to date, and has passed this time of day.
    pub(super) fn is_recorded_after(&self, unix_s: u64) -> bool {
        self.fresh_health().is_some_and(|health| health.as_of_s > unix_s)
    }

    pub(super) fn publish(&self, totals: &mut CallerTotals) {
        let status = &self.status;
        gauge!("leasehold_outages_unacknowledged").set(to_gauge(status.open_outage_count));
        gauge!("leasehold_outages_unacknowledged_seconds")
            .set(to_gauge(self.unacknowledged_outage_s));
        for (failure, count) in [
            (CallFailure::Denied, status.went_without),
            (CallFailure::LostLicense, status.lost_license),
        ] {
            gauge!("leasehold_callers_exact", "outcome" => outcome_label(failure))
                .set(bool_to_gauge(count.is_some_and(|count| count.is_exact)));
        }
        // A counter that began at 0 and then got the leader's total would show a rise that never was.
        let Some((health, age_s)) = self.health.as_ref().zip(status.age_s) else { return };
        gauge!("leasehold_callers_age_seconds").set(to_gauge(age_s));
        totals.update(&health.totals);
        totals.publish();
        // An isolated node would show its last window forever.
        if self.fresh_health().is_some() {
            gauge!("leasehold_without_service_seconds")
                .set(to_gauge(status.without_service_for_s.unwrap_or(0)));
            gauge!("leasehold_engines_silent_seconds")
                .set(to_gauge(status.engines_silent_for_s.unwrap_or(0)));
            publish_causes(&health.harmed_calls());
        }
    }

    fn fresh_health(&self) -> Option<&CallerHealth> {
        self.health.as_ref().filter(|_| self.status.condition() != CallerCondition::Unknown)
    }
}

/// Publishes the largest groups of each outcome, which come first in `harmed`. The others share the
/// last series, so that the sum stays right.
fn publish_causes(harmed: &[HarmedCalls]) {
    for failure in [CallFailure::Denied, CallFailure::LostLicense] {
        let groups = harmed.iter().filter(|group| group.failure == failure);
        for (index, group) in groups.enumerate() {
            let (reason, feature, client) = if index < MAX_CAUSES - 1 {
                let feature = group.feature.as_ref().map_or("", FeatureId::as_str);
                (
                    group.rule.map_or(reason_label(failure, group.reason), PolicyRule::as_str),
                    feature,
                    group.client.as_str(),
                )
            } else {
                ("other", "", "")
            };
            let labels = [
                ("outcome", outcome_label(failure).to_owned()),
                ("reason", reason.to_owned()),
                ("feature", feature.to_owned()),
                ("client", text_label(client)),
            ];
            gauge!("leasehold_callers_harmed", &labels).increment(to_gauge(group.count));
        }
    }
}

/// The highest totals that this node has seen.
///
/// A new leader may continue from a slightly older checkpoint. Prometheus would take that step back
/// for a restart from 0, and count the whole total again.
#[derive(Default)]
pub(super) struct CallerTotals(BTreeMap<(CallFailure, Option<DenialKind>), u64>);

impl CallerTotals {
    fn update(&mut self, totals: &[HarmedCalls]) {
        let sum = totals.iter().map(|group| group.count).fold(0, u64::saturating_add);
        if sum < self.0.values().copied().fold(0, u64::saturating_add) / 2 {
            // The history has begun again, so this is a restart.
            self.0.clear();
        }
        let denials = USUAL_DENIAL_REASONS.map(|reason| (CallFailure::Denied, Some(reason)));
        let losses = USUAL_LOSS_REASONS.map(|reason| (CallFailure::LostLicense, Some(reason)));
        let unanswered = [(CallFailure::Denied, None), (CallFailure::LostLicense, None)];
        for key in denials.into_iter().chain(losses).chain(unanswered) {
            self.0.entry(key).or_default();
        }
        for group in totals {
            let highest = self.0.entry((group.failure, group.reason)).or_default();
            *highest = group.count.max(*highest);
        }
    }

    fn publish(&self) {
        for ((failure, reason), count) in &self.0 {
            let label = [("reason", reason_label(*failure, *reason))];
            let counter = match failure {
                CallFailure::Denied => counter!("leasehold_callers_went_without_total", &label),
                CallFailure::LostLicense => counter!("leasehold_calls_lost_license_total", &label),
            };
            counter.absolute(*count);
        }
    }
}

fn outcome_label(failure: CallFailure) -> &'static str {
    match failure {
        CallFailure::Denied => "went_without",
        CallFailure::LostLicense => "lost_license",
    }
}

/// Without a reason, no request of the engine reached a node.
fn reason_label(failure: CallFailure, reason: Option<DenialKind>) -> &'static str {
    match (reason, failure) {
        (Some(reason), _) => reason.as_str(),
        (None, CallFailure::Denied) => "unreachable",
        (None, CallFailure::LostLicense) => "expired",
    }
}

#[cfg(test)]
mod tests {
    use leasehold_ledger::id::ShortText;

    use super::*;
    use crate::monitor::tests::render_series;

    fn group(failure: CallFailure, client: &str, count: u64) -> HarmedCalls {
        let client = ShortText::from_text_lossy(client);
        HarmedCalls {
            failure,
            reason: None,
            feature: None,
            client,
            count,
            last_s: 0,
            cause: None,
            rule: None,
        }
    }

    #[test]
    fn many_causes_have_few_series_with_the_right_sum_for_each_outcome() {
        let groups = [CallFailure::LostLicense, CallFailure::Denied]
            .map(|failure| (0..50).map(move |client| group(failure, &format!("ivr-{client}"), 2)));
        let series =
            render_series(|| publish_causes(&Vec::from_iter(groups.into_iter().flatten())));
        assert_eq!(series.len(), 20);
        for outcome in ["went_without", "lost_license"] {
            let lines = series.iter().filter(|line| line.contains(outcome));
            let counts = lines.map(|line| line.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap());
            assert_eq!(counts.sum::<u64>(), 100, "{outcome}");
        }
    }

    #[test]
    fn names_of_clients_stay_text() {
        let names = [r#"a",b="c"#, r#"a\",b="c"#, r"d\\e\"];
        let groups = names.map(|name| group(CallFailure::Denied, name, 1));
        let series = render_series(|| publish_causes(&groups));
        let values = series.iter().map(|line| line.split_once("client=").unwrap().1);
        let expected = [r#""a\",b=\"c"} 1"#, r#""a\\\",b=\"c"} 1"#, r#""d\\\\e\\"} 1"#];
        assert_eq!(Vec::from_iter(values), expected);
    }

    #[test]
    fn a_counter_falls_only_if_the_history_begins_again() {
        let mut totals = CallerTotals::default();
        for (recorded, expected) in [(0, 0), (100, 100), (97, 100), (104, 104), (1, 1)] {
            totals.update(&[group(CallFailure::Denied, "", recorded)]);
            let line = format!(
                "leasehold_callers_went_without_total{{reason=\"unreachable\"}} {expected}"
            );
            assert!(render_series(|| totals.publish()).contains(&line), "{line}");
        }
    }

    #[test]
    fn counts_that_are_missing_or_stale_are_not_shown_as_current() {
        let mut health = CallerHealth::default();
        health.as_of_s = 1_000;
        // Whether the page has counters, and whether it is current.
        for (health, now_s, expected) in [
            (None, 1_002, (false, false)),
            (Some(health.clone()), 1_002, (true, true)),
            (Some(health), 1_100, (true, false)),
        ] {
            let snapshot = CallerSnapshot::new(&Ledger::default(), health, now_s);
            let page = render_series(|| snapshot.publish(&mut CallerTotals::default())).join("\n");
            let has_counters = page.contains("lost_license_total{reason=\"expired\"} 0");
            let is_exact = page.contains("leasehold_callers_exact{outcome=\"went_without\"} 1");
            assert_eq!((has_counters, is_exact), expected, "{page}");
            assert_eq!(page.contains("leasehold_without_service_seconds 0"), is_exact, "{page}");
        }
    }
}
