//! The problems about what happened to callers: running calls that lost their license, callers who
//! went without one, and *outages* (times in which no node could grant a license).
//!
//! The node judges the callers' condition, so these problems agree with the alerts.

use std::collections::BTreeSet;

use leasehold_display::{
    SILENT_ENGINES_ADVICE, describe_caller_window, describe_harmed_calls,
    describe_isolation_limits, describe_lockout, describe_outage, describe_present_outage,
    describe_recent_callers, format_count, format_list, format_rough_duration, harmed_calls_advice,
    harmed_calls_cause, harmed_calls_reason, to_sentence,
};
use leasehold_wire::v1::{self, CallerCondition, DenialCause, LeaseState};

use crate::{ClusterOverview, Grade, Kind, NextStep, Problem, Subject};

/// The limit for causes of lost calls, for causes of denials, and for outages. More would hide the
/// problems about nodes, which often explain them.
const MAX_SHOWN: usize = 5;

/// The problems about the last minutes. The largest current harm comes first.
pub(crate) fn recent_problems(overview: &ClusterOverview) -> Vec<(Subject, Problem)> {
    if let Some(service) = &overview.status.isolated_service {
        let what = to_sentence(&describe_isolation_limits(service));
        return vec![(
            Subject::Service,
            Problem::graded(Kind::NoLeader, overview.leaderless_grade(), what, ""),
        )];
    }
    let callers = &overview.callers;
    let mut problems: Vec<(Subject, Problem)> = Vec::new();
    let grade = match callers.condition() {
        CallerCondition::Failing => Grade::Bad,
        CallerCondition::Served | CallerCondition::Recovered => Grade::Warn,
        // Old counts say nothing about the last minutes.
        CallerCondition::Unknown | CallerCondition::Unspecified => {
            let advice = "The leader collects these counts. If this lasts, check that there is a \
                          leader.";
            let what = to_sentence(&describe_recent_callers(callers));
            return vec![(Subject::Service, Problem::new(Kind::CallersUnknown, what, advice))];
        }
    };
    let pause = pause_problem(overview);
    let harmed = merge_shared_causes(&callers.harmed);
    let is_worst_lost = harmed.first().is_some_and(|worst| worst.has_lost_license);
    for has_lost_license in [is_worst_lost, !is_worst_lost] {
        let (kind, label, step) = if has_lost_license {
            (Kind::CallsLost, "Lost calls", NextStep::SeeLostCalls)
        } else {
            (Kind::CallersDenied, "Denials", NextStep::SeeDenials)
        };
        let mut groups = harmed.iter().filter(|group| group.has_lost_license == has_lost_license);
        for group in groups.by_ref().take(MAX_SHOWN) {
            let last_at = overview.format_time(group.last_unix_s.saturating_mul(1_000));
            let what = format!("{} Last counted at {last_at}.", harm_sentence(callers, group));
            let mut problem = Problem::graded(kind, grade, what, harmed_calls_advice(group));
            let is_unexplained = harmed_calls_reason(group)
                .map_or(group.rejection.is_empty(), |it| it == v1::Reason::ReceiptExpired);
            if is_unexplained && pause.is_some() {
                problem.drop_advice();
            }
            problems.push((harm_subject(overview, group), problem.with_steps([step.clone()])));
        }
        if groups.next().is_some() {
            let what = format!("{label} have more causes than these {MAX_SHOWN}.");
            // This joins the last group's card, if that is about a feature.
            let subject = problems.last().map_or(Subject::Other, |(subject, _)| subject.clone());
            problems.push((subject, Problem::graded(kind, grade, what, "").with_steps([step])));
        }
    }
    if let Some(for_s) = callers.without_service_for_s {
        let what = to_sentence(&describe_present_outage(for_s));
        let advice = "Check the nodes, drained sites, the contract and the vendor contact.";
        let since = overview.unix_ms_before(for_s.saturating_mul(1_000));
        let problem = Problem::graded(Kind::NoService, Grade::Bad, what, advice).since(since);
        problems.push((Subject::Service, problem));
    }
    let mut expiry = expiry_problem(callers);
    if let Some(pause) = pause.filter(|_| !harmed.is_empty() || expiry.is_some()) {
        expiry.iter_mut().for_each(Problem::drop_advice);
        problems.push((Subject::Other, pause));
    }
    problems.extend(expiry.map(|problem| (Subject::Other, problem)));
    problems
}

/// A node that stood still saw no renewals, so its engines are not to blame.
fn pause_problem(overview: &ClusterOverview) -> Option<Problem> {
    let node = overview.nodes().filter(|node| node.paused_ms > 0).max_by_key(|it| it.paused_ms)?;
    let cause = format!(
        "{}, node {} stood still for {}",
        describe_caller_window(&overview.callers),
        node.name,
        format_rough_duration(node.paused_ms)
    );
    let advice = "Check its machine for swapping, snapshots, live migration and processor limits.";
    Some(
        Problem::new(Kind::NodePaused, cause, advice).with_steps([NextStep::SeeNode(node.node_id)]),
    )
}

/// The nodes can't tell whether the engines of expired checkouts still have callers.
fn expiry_problem(callers: &v1::CallerStatus) -> Option<Problem> {
    let (grade, what) = if callers.engines_silent_for_s.is_some() {
        (Grade::Bad, describe_lockout(callers)?)
    } else if callers.abandoned > callers.lost_license.unwrap_or_default().count {
        let checkouts = format_count(callers.abandoned, "checkout");
        let window = describe_caller_window(callers);
        (Grade::Warn, format!("{window}, {checkouts} expired without a check-in"))
    } else {
        return None;
    };
    let problem =
        Problem::graded(Kind::CheckoutsExpired, grade, to_sentence(&what), SILENT_ENGINES_ADVICE);
    Some(problem.with_steps([NextStep::SeeDenials]))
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
            merged.feature = format_list(BTreeSet::from_iter(features));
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
pub fn outage_problems(overview: &ClusterOverview) -> Vec<Problem> {
    let problem = |what: String, up_to| {
        let advice = "Find the cause in the events. An outage stays here until an operator \
                      acknowledges it.";
        Problem::new(Kind::PastOutage, what, advice).with_steps([
            NextStep::AcknowledgeOutages { up_to },
            NextStep::SeeEvents,
            NextStep::SeeUsage,
        ])
    };
    let mut outages = overview.callers.open_outages.iter();
    let mut problems = Vec::new();
    for outage in outages.by_ref().take(MAX_SHOWN) {
        let what = describe_outage(outage.from_unix_s, outage.until_unix_s, |unix_ms| {
            overview.format_time(unix_ms)
        });
        let problem = problem(format!("Outage {}: {what}.", outage.number), outage.number);
        problems.push(problem.since(outage.from_unix_s.saturating_mul(1_000)));
    }
    if let Some(newest_omitted) = outages.next() {
        let omitted = overview.callers.open_outage_count.saturating_sub(MAX_SHOWN as u64);
        let what = format!("Also not acknowledged: {}.", format_count(omitted, "earlier outage"));
        problems.push(problem(what, newest_omitted.number));
    }
    problems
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
        assert!(
            incident.cause.cause().contains("120 callers went without tts.0, "),
            "{incident:?}"
        );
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
        assert!(recent_problems(&overview)[0].1.cause().contains("can't tell"));
        overview.callers = v1::CallerStatus {
            condition: CallerCondition::Failing.into(),
            harmed: [vec![lost; 19], vec![denied]].concat(),
            without_service_for_s: Some(62),
            ..Default::default()
        };
        let (_, problems): (Vec<_>, Vec<_>) = recent_problems(&overview).into_iter().unzip();
        assert!(problems.iter().all(|problem| problem.grade == Grade::Bad));
        assert!(problems[0].cause().contains("2 running calls lost their licenses"));
        let [more, denied, outage] = &problems[MAX_SHOWN..] else { panic!("{problems:?}") };
        assert!(more.cause().contains("more causes"));
        assert!(denied.cause().contains("ivr-2") && denied.cause().contains("MAINTENANCE_ENDED"));
        assert!(denied.advice().contains("renew the software maintenance"));
        assert!(outage.cause().ends_with("for 1m 2s."));
    }

    #[test]
    fn a_pause_of_a_node_is_not_blamed_on_engines() {
        let mut overview = crate::rules::tests::overview(&[LeaseState::Live]);
        let lost = v1::HarmedCalls { has_lost_license: true, count: 2, ..Default::default() };
        (overview.callers.harmed, overview.callers.abandoned) = (vec![lost], 3);
        overview.callers.set_condition(CallerCondition::Failing);
        let mut text = |paused_ms| {
            overview.status.nodes[0].paused_ms = paused_ms;
            String::from_iter(recent_problems(&overview).iter().map(|(_, it)| it.message()))
        };
        assert!(text(0).contains("engines"));
        assert!(
            text(40_000).contains("n1 stood still for 40 s") && !text(40_000).contains("engines")
        );
    }
}
