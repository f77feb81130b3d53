//! The timeline of a feature that runs out: the recent events that may have changed its
//! units, and the last caller who went without it.

use leasehold_display::EventType;
use leasehold_health::{ClusterOverview, Subject, harm_subject};
use leasehold_pages::Tone;
use leasehold_pages::incident::Step;
use leasehold_wire::v1;

use super::{event_steps, past_step, shorten};

/// An older event hardly explains today's shortage.
const MAX_EVENT_AGE_MS: u64 = 24 * 3_600_000;

pub(super) fn steps(overview: &ClusterOverview, feature: &str, events: &[v1::Event]) -> Vec<Step> {
    let pools = overview.status.pools.iter().filter(|pool| pool.feature == feature);
    let sets: Vec<&String> = pools.map(|pool| &pool.set).collect();
    let since_ms = overview.unix_ms_before(MAX_EVENT_AGE_MS);
    let relevant = events.iter().rev().filter(|event| {
        event.unix_ms >= since_ms
            && (EventType::of(event) == Some(EventType::EntitlementInstalled)
                || sets.contains(&&event.set))
    });
    let named: Vec<_> = relevant.map(|event| (event, event.set.as_str())).collect();

    let subject = Subject::Feature(feature.to_owned());
    let harmed =
        overview.callers.harmed.iter().filter(|group| harm_subject(overview, group) == subject);
    let denied_s = harmed.map(|group| group.last_unix_s).max();
    // The caller's time has whole seconds.
    let is_earlier = |unix_ms: i64| denied_s.is_none_or(|denied_s| unix_ms / 1_000 <= denied_s);
    let (before, after) = named.split_at(named.partition_point(|(it, _)| is_earlier(it.unix_ms)));

    let mut steps = event_steps(overview, before);
    steps.extend(denied_s.map(|unix_s| {
        let text = "Last caller who went without was counted".to_owned();
        past_step(overview, unix_s.saturating_mul(1_000), Tone::Bad, text)
    }));
    steps.extend(event_steps(overview, after));
    shorten(&mut steps);
    steps
}

#[cfg(test)]
mod tests {
    use super::super::tests::texts;
    use super::*;
    use crate::map::tests::cluster;

    #[test]
    fn the_last_caller_stands_among_the_recent_events_of_the_features_sets() {
        let mut overview = cluster("a");
        let pool = |(feature, set): (&str, &str)| v1::PoolStatus {
            feature: feature.to_owned(),
            set: set.to_owned(),
            ..Default::default()
        };
        overview.status.pools =
            [("cpa", "main"), ("cpa", "spare"), ("asr", "other")].map(pool).into();
        let minutes_ago = |minutes: u64| overview.unix_ms_before(minutes * 60_000);
        let events = [
            (1, "set.activated", "spare"),
            (3, "set.closed", "other"),
            (4, "set.closed", "main"),
            (5, "entitlement.installed", ""),
            (25 * 60, "set.opened", "main"),
        ];
        let events = events.map(|(minutes, kind, set)| v1::Event {
            unix_ms: minutes_ago(minutes),
            kind: kind.to_owned(),
            set: set.to_owned(),
            ..Default::default()
        });
        overview.callers.harmed = vec![v1::HarmedCalls {
            reason: v1::Reason::Exhausted as u32,
            feature: "cpa".to_owned(),
            last_unix_s: minutes_ago(2) / 1_000,
            ..Default::default()
        }];
        let expected = [
            "Entitlement installed",
            "Set main grants nothing",
            "Last caller who went without was counted",
            "Backup set spare activated",
        ];
        assert_eq!(texts(&steps(&overview, "cpa", &events)), expected);
    }
}
