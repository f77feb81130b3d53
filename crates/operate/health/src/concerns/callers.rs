//! The concerns about what happened to callers: running calls that lost their license, callers who
//! went without one, and *outages* (times in which no node could grant a license).
//!
//! The node judges the callers' condition, so these concerns agree with the alerts.

use std::collections::BTreeSet;

use leasehold_display::{
    SILENT_ENGINES_ADVICE, describe_caller_window, describe_harmed_calls,
    describe_isolation_limits, describe_lockout, describe_outage, describe_present_outage,
    describe_recent_callers, format_count, format_some, harmed_calls_advice, harmed_calls_cause,
    to_sentence,
};
use leasehold_wire::v1::{self, CallerCondition, DenialCause, LeaseState};

use crate::{ClusterOverview, Concern, Grade, NextStep, Subject};

/// The limit for causes of lost calls, for causes of denials, and for outages. More would hide the
/// concerns about nodes, which often explain them.
const MAX_SHOWN: usize = 5;

/// The concerns about the last minutes. The largest current harm comes first.
pub(crate) fn recent_concerns(overview: &ClusterOverview) -> Vec<(Subject, Concern)> {
    if let Some(service) = &overview.status.isolated_service {
        let what = to_sentence(&describe_isolation_limits(service));
        return vec![(
            Subject::Service,
            Concern::new("no_leader", overview.leaderless_grade(), what, ""),
        )];
    }
    let callers = &overview.callers;
    let mut concerns: Vec<(Subject, Concern)> = Vec::new();
    let grade = match callers.condition() {
        CallerCondition::Failing => Grade::Bad,
        CallerCondition::Served | CallerCondition::Recovered => Grade::Warn,
        // Old counts say nothing about the last minutes.
        CallerCondition::Unknown | CallerCondition::Unspecified => {
            let advice = "The leader collects these counts. If this lasts, check that there is a \
                          leader.";
            let what = to_sentence(&describe_recent_callers(callers));
            return vec![(
                Subject::Service,
                Concern::new("callers_unknown", Grade::Warn, what, advice),
            )];
        }
    };
    let harmed = merge_shared_causes(&callers.harmed);
    let is_worst_lost = harmed.first().is_some_and(|worst| worst.has_lost_license);
    for has_lost_license in [is_worst_lost, !is_worst_lost] {
        let (code, label, step) = if has_lost_license {
            ("calls_lost", "Lost calls", NextStep::SeeLostCalls)
        } else {
            ("callers_denied", "Denials", NextStep::SeeDenials)
        };
        let mut groups = harmed.iter().filter(|group| group.has_lost_license == has_lost_license);
        for group in groups.by_ref().take(MAX_SHOWN) {
            let last_at = overview.format_time(group.last_unix_s.saturating_mul(1_000));
            let what = format!("{} Last counted at {last_at}.", harm_sentence(callers, group));
            let concern = Concern::new(code, grade, what, harmed_calls_advice(group));
            concerns.push((harm_subject(overview, group), concern.with_steps([step.clone()])));
        }
        if groups.next().is_some() {
            let what = format!("{label} have more causes than these {MAX_SHOWN}.");
            // This joins the last group's card, if that is about a feature.
            let subject = concerns.last().map_or(Subject::Other, |(subject, _)| subject.clone());
            concerns.push((subject, Concern::new(code, grade, what, "").with_steps([step])));
        }
    }
    if let Some(for_s) = callers.without_service_for_s {
        let what = to_sentence(&describe_present_outage(for_s));
        let advice = "Check the nodes, drained sites, the contract and the vendor contact.";
        concerns.push((Subject::Service, Concern::new("no_service", Grade::Bad, what, advice)));
    }
    concerns.extend(expiry_concern(callers).map(|concern| (Subject::Other, concern)));
    concerns
}

/// The nodes can't tell whether the engines of expired checkouts still have callers.
fn expiry_concern(callers: &v1::CallerStatus) -> Option<Concern> {
    let (grade, what) = if callers.engines_silent_for_s.is_some() {
        (Grade::Bad, describe_lockout(callers)?)
    } else if callers.abandoned > callers.lost_license.unwrap_or_default().count {
        let checkouts = format_count(callers.abandoned, "checkout");
        let window = describe_caller_window(callers);
        (Grade::Warn, format!("{window}, {checkouts} expired without a check-in"))
    } else {
        return None;
    };
    let concern =
        Concern::new("checkouts_expired", grade, to_sentence(&what), SILENT_ENGINES_ADVICE);
    Some(concern.with_steps([NextStep::SeeDenials]))
}

/// A failure or an ended contract denies all features and clients alike, so its callers make one group.
fn merge_shared_causes(groups: &[v1::HarmedCalls]) -> Vec<v1::HarmedCalls> {
    let key = |group: &v1::HarmedCalls| {
        let is_shared = matches!(
            harmed_calls_cause(group),
            DenialCause::Frozen | DenialCause::NoLeader | DenialCause::ContractEnded
        );
        (is_shared && !group.has_lost_license).then_some((group.cause, group.rule))
    };
    let mut seen = BTreeSet::new();
    let firsts = groups.iter().filter(|group| key(group).is_none_or(|key| seen.insert(key)));
    let merged = firsts.map(|first| {
        let mut merged = first.clone();
        if key(first).is_some() {
            let same = || groups.iter().filter(|group| key(group) == key(first));
            let features = same().map(|group| &group.feature).filter(|feature| !feature.is_empty());
            merged.feature = format_some(BTreeSet::from_iter(features));
            merged.count = same().map(|group| group.count).sum();
            merged.last_unix_s = same().map(|group| group.last_unix_s).fold(0, i64::max);
            if same().any(|group| group.client != first.client) {
                merged.client.clear();
            }
        }
        merged
    });
    merged.collect()
}

/// The incident that has caused a group's harm. Lost calls always get their own.
pub fn harm_subject(overview: &ClusterOverview, group: &v1::HarmedCalls) -> Subject {
    let is_exhausted = group.reason == v1::Reason::Exhausted as u32
        && group.rule == 0
        && !group.feature.is_empty();
    match harmed_calls_cause(group) {
        _ if group.has_lost_license => Subject::Other,
        DenialCause::Frozen | DenialCause::NoLeader => failure_subject(overview),
        DenialCause::ContractEnded => Subject::Vendor,
        _ if is_exhausted => Subject::Feature(group.feature.clone()),
        DenialCause::Unspecified
        | DenialCause::AllInUse
        | DenialCause::TooFew
        | DenialCause::Cap
        | DenialCause::AboveCap
        | DenialCause::AboveEntitlement
        | DenialCause::StandbyOrOtherSite
        | DenialCause::Overloaded => Subject::Other,
    }
}

/// The site of the node that has failed, or the cluster if all nodes are back.
pub(super) fn failure_subject(overview: &ClusterOverview) -> Subject {
    let failed = overview.nodes().find(|node| node.lease() != LeaseState::Live);
    let failed = failed.filter(|_| overview.leaderless.is_none());
    failed.map_or(Subject::Service, |node| Subject::Site(node.site.clone()))
}

/// What happened to a group of calls, with the client and the reason.
pub(crate) fn harm_sentence(callers: &v1::CallerStatus, group: &v1::HarmedCalls) -> String {
    to_sentence(&format!("{}, {}", describe_caller_window(callers), describe_harmed_calls(group)))
}

/// The outages that have ended and that no operator has acknowledged, the newest first.
pub fn outage_concerns(overview: &ClusterOverview) -> Vec<Concern> {
    let concern = |what: String, up_to| {
        let advice = "Find the cause in the events. An outage stays here until an operator \
                      acknowledges it.";
        Concern::new("past_outage", Grade::Warn, what, advice).with_steps([
            NextStep::AcknowledgeOutages { up_to },
            NextStep::SeeEvents,
            NextStep::SeeUsage,
        ])
    };
    let mut outages = overview.callers.open_outages.iter();
    let mut concerns = Vec::new();
    for outage in outages.by_ref().take(MAX_SHOWN) {
        let what = describe_outage(outage.from_unix_s, outage.until_unix_s, |unix_ms| {
            overview.format_time(unix_ms)
        });
        concerns.push(concern(format!("Outage {}: {what}.", outage.number), outage.number));
    }
    if let Some(newest_omitted) = outages.next() {
        let omitted = overview.callers.open_outage_count.saturating_sub(MAX_SHOWN as u64);
        let what = format!("Also not acknowledged: {}.", format_count(omitted, "earlier outage"));
        concerns.push(concern(what, newest_omitted.number));
    }
    concerns
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frozen_units_of_many_features_are_told_once_and_advise_no_purchase() {
        let features = (0..60).map(|number| format!("tts.{number}"));
        let state = v1::SetState::Active.into();
        let pool = |feature| v1::PoolStatus {
            feature,
            entitled: 4,
            frozen: 4,
            state,
            ..Default::default()
        };
        let (reason, cause) = (v1::Reason::Exhausted as u32, DenialCause::Frozen as u32);
        let denied =
            |feature| v1::HarmedCalls { feature, reason, cause, count: 2, ..Default::default() };
        let overview = ClusterOverview::from_status(v1::StatusResponse {
            standing: v1::Standing::Member.into(),
            entitlement_serial: 1,
            pools: features.clone().map(pool).collect(),
            callers: Some(v1::CallerStatus {
                condition: CallerCondition::Failing.into(),
                harmed: features.map(denied).collect(),
                ..Default::default()
            }),
            ..Default::default()
        });
        let [incident] = &overview.incidents()[..] else { panic!("{:?}", overview.incidents()) };
        assert!(incident.cause.what.contains("120 callers went without tts.0, "), "{incident:?}");
        assert_eq!(incident.details.len(), 1);
        assert!(!format!("{incident:?}").contains("buy"));
    }

    #[test]
    fn many_causes_of_lost_calls_hide_neither_denials_nor_an_outage() {
        let lost = v1::HarmedCalls { has_lost_license: true, count: 2, ..Default::default() };
        let denied = v1::HarmedCalls {
            reason: v1::Reason::MaintenanceEnded as u32,
            client: "ivr-2".to_owned(),
            count: 9,
            ..Default::default()
        };
        let mut overview = ClusterOverview::from_status(v1::StatusResponse::default());
        assert!(recent_concerns(&overview)[0].1.what.contains("can't tell"));
        overview.callers = v1::CallerStatus {
            condition: CallerCondition::Failing.into(),
            harmed: [vec![lost; 19], vec![denied]].concat(),
            without_service_for_s: Some(62),
            ..Default::default()
        };
        let (_, concerns): (Vec<_>, Vec<_>) = recent_concerns(&overview).into_iter().unzip();
        assert!(concerns.iter().all(|concern| concern.grade == Grade::Bad));
        assert!(concerns[0].what.contains("2 running calls lost their licenses"));
        let [more, denied, outage] = &concerns[MAX_SHOWN..] else { panic!("{concerns:?}") };
        assert!(more.what.contains("more causes"));
        assert!(denied.what.contains("ivr-2") && denied.what.contains("MAINTENANCE_ENDED"));
        assert!(denied.advice.contains("renew the software maintenance"));
        assert!(outage.what.ends_with("for 1m 2s."));
    }
}
