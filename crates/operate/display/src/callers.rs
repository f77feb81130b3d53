//! Describes what happened to callers: running calls that lost their license, callers who went
//! without one, and outages (times in which no node could grant a license).
//!
//! A count that is not exact is what the nodes have seen, and the true number may differ. Commands
//! show it as `4?`. An inexact 0 is shown as `?`, because a reader takes any 0 for "none".

use leasehold_wire::cause::{CauseText, describe_failure};
use leasehold_wire::v1::{self, CallCount, CallerCondition, DenialCause, PolicyRule, Reason};

use crate::{format_count, format_duration, format_list, policy_rule_name, reason_name};

/// The footnote of a table that has an inexact count.
pub const INEXACT_COUNT_NOTE: &str = "? marks a count that is not exact: it is what the nodes have \
                                      seen, and the true number may differ";
/// Where a list of denials begins.
pub const OLDER_DENIALS_NOTE: &str =
    "a node lists denials since it started, and its log has older ones";
/// The warning for a list of holders that may be incomplete.
pub const UNLISTED_CALLS_NOTE: &str = "calls that are moving, or whose node has restarted or lost its lease, are missing until they have renewed";

/// A count for a table: `4`, `4?` or `?`.
#[must_use]
pub fn format_call_count(count: CallCount) -> String {
    match count {
        CallCount { count, is_exact: true } => count.to_string(),
        CallCount { count: 0, is_exact: false } => "?".to_owned(),
        CallCount { count, is_exact: false } => format!("{count}?"),
    }
}

/// A count for JSON and CSV. Returns `None` for an inexact 0.
#[must_use]
pub fn known_call_count(count: CallCount) -> Option<u64> {
    (count.is_exact || count.count > 0).then_some(count.count)
}

/// The callers who went without a license in a row of the history. Records of release 0.2.0 have a
/// count for each node by itself, so their number is not exact.
#[must_use]
pub fn history_went_without(row: &v1::HistoryRow) -> Option<CallCount> {
    let of_older_record = row.used.map(|used| CallCount { count: used.without, is_exact: false });
    let counted = row.calls.map(|calls| CallCount {
        count: calls.went_without,
        is_exact: calls.is_went_without_exact,
    });
    counted.or(of_older_record)
}

/// The calls that lost their license in a row of the history.
#[must_use]
pub fn history_lost_calls(row: &v1::HistoryRow) -> Option<CallCount> {
    row.calls
        .map(|calls| CallCount { count: calls.lost_license, is_exact: calls.is_lost_license_exact })
}

/// The callers' condition as a stable JSON value: `served`, `recovered`, `failing` or `unknown`.
#[must_use]
pub fn caller_condition_name(condition: CallerCondition) -> &'static str {
    match condition {
        CallerCondition::Served => "served",
        CallerCondition::Recovered => "recovered",
        CallerCondition::Failing => "failing",
        CallerCondition::Unknown | CallerCondition::Unspecified => "unknown",
    }
}

/// The time that the counts of the status cover, such as `in the last 10 minutes`.
#[must_use]
pub fn describe_caller_window(callers: &v1::CallerStatus) -> String {
    format!("in the last {}", format_count(callers.window_s / 60, "minute"))
}

/// Names the engines that don't reach the nodes, whose callers no node can count.
#[must_use]
pub fn describe_lockout(callers: &v1::CallerStatus) -> Option<String> {
    let clients = format_list(&callers.locked_out_clients);
    if !clients.is_empty() {
        return Some(format!(
            "the engines of {clients} get no licenses, because their certificate has expired or was revoked"
        ));
    }
    let for_s = callers.engines_silent_for_s?;
    (callers.condition() == CallerCondition::Failing).then(|| {
        format!(
            "engines have fallen silent with running calls, and none has held a license for {}",
            format_seconds(for_s)
        )
    })
}

/// What an operator can do about checkouts that have expired.
pub const SILENT_ENGINES_ADVICE: &str =
    "Check whether the engines run, and whether they can reach the nodes' port for engines.";

/// The totals of the last minutes in one sentence, or why they are not known.
#[must_use]
pub fn describe_recent_callers(callers: &v1::CallerStatus) -> String {
    if let Some(cause) = describe_lockout(callers) {
        return cause;
    }
    if callers.has_no_licenses {
        return "no license set is in force, so new calls get no licenses".to_owned();
    }
    if matches!(callers.condition(), CallerCondition::Unknown | CallerCondition::Unspecified) {
        return match callers.age_s {
            Some(age_s) => format!(
                "this node can't tell if callers get licenses: its newest counts are {} old",
                format_seconds(age_s)
            ),
            None => "this node can't tell if callers get licenses: it has received no counts yet"
                .to_owned(),
        };
    }
    let [lost, went_without] =
        [callers.lost_license, callers.went_without].map(Option::unwrap_or_default);
    format!(
        "{}, the nodes granted {}; {}",
        describe_caller_window(callers),
        format_count(callers.granted, "checkout"),
        describe_harm_totals(lost, went_without)
    )
}

/// How many calls lost their license, and how many callers went without one.
fn describe_harm_totals(lost: CallCount, went_without: CallCount) -> String {
    let parts = [(true, lost.count), (false, went_without.count)].into_iter();
    let parts = parts.filter(|(_, count)| *count > 0);
    let parts: Vec<String> =
        parts.map(|(has_lost, count)| describe_harm(has_lost, count, "")).collect();
    match (parts.join(", and "), lost.is_exact && went_without.is_exact) {
        (harm, true) if harm.is_empty() => "no call was left without a license".to_owned(),
        (harm, false) if harm.is_empty() => {
            "the counts are incomplete, so calls may have been left without a license".to_owned()
        }
        (harm, true) => harm,
        (harm, false) => format!("{harm} (as far as the nodes have seen)"),
    }
}

/// Such as `2 callers went without asr.tier1`. `feature` may be empty.
fn describe_harm(has_lost_license: bool, count: u64, feature: &str) -> String {
    if !has_lost_license {
        let license = if feature.is_empty() { "a license" } else { feature };
        return format!("{} went without {license}", format_count(count, "caller"));
    }
    let license = if count == 1 { "its license" } else { "their licenses" };
    let for_feature = if feature.is_empty() { String::new() } else { format!(" for {feature}") };
    format!("{} lost {license}{for_feature}", format_count(count, "running call"))
}

/// What a group of calls was told last. Returns `None` if no request reached a node.
#[must_use]
pub fn harmed_calls_reason(group: &v1::HarmedCalls) -> Option<Reason> {
    let known = i32::try_from(group.reason).ok().and_then(|number| Reason::try_from(number).ok());
    (group.reason != 0).then(|| known.unwrap_or(Reason::Unspecified))
}

/// The rule of the policy that has denied a group of callers.
#[must_use]
pub fn harmed_calls_rule(group: &v1::HarmedCalls) -> PolicyRule {
    PolicyRule::try_from(group.rule.cast_signed()).unwrap_or_default()
}

#[must_use]
pub fn harmed_calls_cause(group: &v1::HarmedCalls) -> DenialCause {
    DenialCause::try_from(group.cause.cast_signed()).unwrap_or_default()
}

fn harmed_calls_text(group: &v1::HarmedCalls) -> CauseText {
    let (rule, cause) = (harmed_calls_rule(group), harmed_calls_cause(group));
    describe_failure(group.has_lost_license, harmed_calls_reason(group), rule, cause)
}

/// A group of calls with its feature, client and reason, such as `2 callers went without asr.tier1
/// (client ivr-2): all units are in use (EXHAUSTED)`.
#[must_use]
pub fn describe_harmed_calls(group: &v1::HarmedCalls) -> String {
    let harm = describe_harm(group.has_lost_license, group.count, &group.feature);
    let client = match group.client.as_str() {
        "" => String::new(),
        client => format!(" (client {client})"),
    };
    if !group.rejection.is_empty() {
        return format!("{harm}{client}: {}", group.rejection);
    }
    // With a cause, the rule is not what has denied the call: a cap with frozen units is not reached.
    let rule = policy_rule_name(harmed_calls_rule(group)).filter(|_| group.cause == 0);
    let code = rule.or(harmed_calls_reason(group).map(reason_name));
    let code = code.map_or_default(|code| format!(" ({code})"));
    format!("{harm}{client}: {}{code}", harmed_calls_text(group).meaning)
}

/// For engines whose certificate has kept them from reaching a node.
pub(crate) const REJECTION_ADVICE: &str =
    "Give these engines a new certificate, unless you have revoked theirs on purpose.";

/// What an operator can do for a group of calls.
#[must_use]
pub fn harmed_calls_advice(group: &v1::HarmedCalls) -> &'static str {
    if group.rejection.is_empty() { harmed_calls_text(group).advice } else { REJECTION_ADVICE }
}

/// Says for how long the present outage has lasted.
#[must_use]
pub fn describe_present_outage(for_s: u64) -> String {
    format!("no node has been able to grant a license for {}", format_seconds(for_s))
}

/// Describes an outage. `format_time` turns a Unix time in milliseconds into text.
#[must_use]
pub fn describe_outage(
    from_unix_s: i64,
    until_unix_s: i64,
    format_time: impl Fn(i64) -> String,
) -> String {
    format!(
        "no node could grant a license for {}, from {}",
        format_seconds(until_unix_s.abs_diff(from_unix_s)),
        format_time(from_unix_s.saturating_mul(1_000))
    )
}

/// A duration in seconds, such as `1m 2s`.
#[must_use]
pub fn format_seconds(seconds: u64) -> String {
    format_duration(seconds.saturating_mul(1_000))
}

/// The first 8 hexadecimal digits of an engine process's id. Empty if the engine states none.
#[must_use]
pub fn format_engine_instance(instance: &[u8]) -> String {
    hex::encode(instance.get(..4).unwrap_or(instance))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inexact_zero_is_never_shown_as_zero() {
        let counts = [(0, true), (0, false), (4, false)]
            .map(|(count, is_exact)| CallCount { count, is_exact });
        assert_eq!(counts.map(format_call_count), ["0", "?", "4?"]);
        assert_eq!(counts.map(known_call_count), [Some(0), None, Some(4)]);
        assert!(describe_harm_totals(counts[0], counts[1]).contains("incomplete"));
    }

    #[test]
    fn a_group_is_described_by_the_cause_that_its_engines_were_told() {
        use DenialCause::{AboveEntitlement, Frozen};
        for (reason, rule, cause, end, advice) in [
            (
                Reason::NotEntitled,
                PolicyRule::Unspecified,
                AboveEntitlement,
                "many units (NOT_ENTITLED)",
                "fewer units",
            ),
            (
                Reason::Quota,
                PolicyRule::CapReached,
                Frozen,
                "failed or stopped (QUOTA)",
                "`soft_caps`",
            ),
        ] {
            let [reason, rule, cause] = [reason as u32, rule as u32, cause as u32];
            let group = v1::HarmedCalls { reason, rule, cause, ..Default::default() };
            assert!(describe_harmed_calls(&group).ends_with(end), "{group:?}");
            assert!(harmed_calls_advice(&group).contains(advice), "{group:?}");
        }
    }
}
