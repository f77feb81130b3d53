//! Describes what happened to callers: running calls that lost their license, callers who went
//! without one, and outages (times in which no node could grant a license).
//!
//! A count that is not exact is what the nodes have seen, and the true number may differ. Commands
//! show it as `4?`. An inexact 0 is shown as `?`, because a reader takes any 0 for "none".

use leasehold_client::describe_cause;
use leasehold_wire::v1::{
    self, CallCount, CallerCondition, DenialCause, DeniedCaller, PolicyRule, Reason,
};

use crate::{
    cause_advice, cause_name, describe_reason, format_count, format_duration, format_list,
    is_intended_denial, is_lost_call, policy_rule_name, reason_name,
};

/// The footnote of a table that has an inexact count.
pub const INEXACT_COUNT_NOTE: &str = "? marks a count that is not exact: it is what the nodes have \
                                      seen, and the true number may differ";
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

/// What the policy has done to a group of callers, and what an operator can do.
fn policy_cause_and_advice(group: &v1::HarmedCalls) -> Option<(&'static str, &'static str)> {
    const CORRECT: &str = "Correct the policy or the engines. `leasehold policy apply --revision N` restores an earlier policy.";
    Some(match harmed_calls_rule(group) {
        PolicyRule::TenantNotAllowed => {
            ("the call names no tenant that the policy allows this client", CORRECT)
        }
        PolicyRule::FeatureNotAllowed => {
            ("the policy does not allow the tenant this feature", CORRECT)
        }
        PolicyRule::ReservedForOthers => (
            "the policy reserves all units that are left for other tenants",
            "Reserve fewer units, or start the nodes that have failed.",
        ),
        PolicyRule::Unspecified
        | PolicyRule::CapReached
        | PolicyRule::Evicted
        | PolicyRule::TooOld => return None,
    })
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
    let meaning = describe_cause(harmed_calls_cause(group)).map(|cause| cause.meaning);
    let meaning = meaning.or(policy_cause_and_advice(group).map(|(meaning, _)| meaning));
    let code =
        policy_rule_name(harmed_calls_rule(group)).or(harmed_calls_reason(group).map(reason_name));
    if let Some((meaning, code)) = meaning.zip(code) {
        return format!("{harm}{client}: {meaning} ({code})");
    }
    let cause = match harmed_calls_reason(group) {
        // The SDK's text for this reason ends with a hint for the engine's developer.
        Some(Reason::NotEntitled) => {
            "no set in force at the node's site has these units (NOT_ENTITLED)".to_owned()
        }
        Some(reason) => format!("{} ({})", describe_reason(reason), reason_name(reason)),
        None if !group.rejection.is_empty() => group.rejection.clone(),
        None if group.has_lost_license => {
            "no renewal or check-in reached a node in time".to_owned()
        }
        None => "no request reached a node".to_owned(),
    };
    format!("{harm}{client}: {cause}")
}

/// What an operator can do for a group of calls.
#[must_use]
pub fn harmed_calls_advice(group: &v1::HarmedCalls) -> &'static str {
    if !group.rejection.is_empty() {
        return "Give these engines a new certificate, unless you have revoked theirs on purpose.";
    }
    if let Some(cause) = describe_cause(harmed_calls_cause(group)) {
        return if harmed_calls_rule(group) == PolicyRule::CapReached {
            "They become free by themselves, usually within a minute. `soft_caps` in the policy bridges that time."
        } else {
            cause.advice
        };
    }
    if let Some((_, advice)) = policy_cause_and_advice(group) {
        return advice;
    }
    let Some(reason) = harmed_calls_reason(group) else {
        return "Check whether the client's engines hang, or can't reach the nodes.";
    };
    match reason {
        Reason::Exhausted => "See the denials, and the calls that hold the units.",
        Reason::NoEntitlement => "Install the entitlement from your vendor.",
        Reason::NotEntitled => {
            "Check the feature's name in the engine, and which sites may use its license sets. If \
             no set has the feature, buy it."
        }
        Reason::Quota => "Check whether the client leaks units. If not, raise its limit.",
        Reason::ContractEnded => cause_advice(DenialCause::ContractEnded),
        Reason::MaintenanceEnded => {
            "Roll the engines back to an older build, or renew the software maintenance."
        }
        Reason::ContactLapsed => "Repair the connection to the vendor, and send a report.",
        Reason::CutOff => cause_advice(DenialCause::NoLeader),
        Reason::NotReady => {
            "Check that the nodes have a leader and enough processor time, and that the engines can \
             reach the nodes of other sites."
        }
        Reason::Draining | Reason::Quarantined => {
            "The engines asked only nodes that were stopping, drained or fenced. Check that they \
             know and can reach other nodes."
        }
        Reason::ReceiptInvalid => {
            "Check whether the name in the engines' certificate changed while calls ran, and \
             whether the engines use nodes of another cluster."
        }
        Reason::ReceiptExpired => {
            "The engines renewed too late. Check them for pauses, and check their network."
        }
        Reason::RequestReused | Reason::BadRequest => {
            "The engine sends invalid requests. Report this to its developers."
        }
        Reason::Unspecified => "See the log of the client's engines.",
    }
}

/// The reason in a list of denials or lost calls, such as `EXHAUSTED: frozen (3 times)` or `evicted`.
#[must_use]
pub fn describe_last_answer(call: &v1::DeniedCheckout) -> String {
    if !call.rejection.is_empty() {
        return call.rejection.clone();
    }
    let cause = match (policy_rule_name(call.rule()), call.reason(), call.caller()) {
        _ if call.is_abandoned => return "abandoned".to_owned(),
        (Some(rule), ..) => rule.replace('_', " "),
        (None, Reason::Unspecified, DeniedCaller::LostLicense) => {
            return "not renewed in time".to_owned();
        }
        (None, Reason::Unspecified, _) => return "no node reached".to_owned(),
        (None, reason, _) => reason_name(reason),
    };
    let cause = match (call.cause(), cause_name(call.cause())) {
        // The other causes would only repeat the reason or the rule.
        (
            DenialCause::AllInUse
            | DenialCause::TooFew
            | DenialCause::Frozen
            | DenialCause::NoLeader,
            Some(name),
        ) => {
            let reason = reason_name(call.reason());
            format!("{reason}: {}", name.replace('_', " "))
        }
        _ => cause,
    };
    if call.times > 1 { format!("{cause} ({} times)", call.times) } else { cause }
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

/// The sums of a list of denials. They cover only the rows of the list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DenialTotals {
    pub lost_calls: CallCount,
    pub went_without: CallCount,
    pub got_it_later: u64,
    /// Callers that some node may still grant a license.
    pub undecided: u64,
    /// Callers of which the nodes can't tell whether they got a license.
    pub unknown: u64,
    /// Callers that a full cap or a reservation has denied, and that got no license later. Like
    /// `evicted` and `abandoned`, they are in no other sum.
    pub denied_by_policy: u64,
    pub evicted: u64,
    pub abandoned: u64,
    /// Whether older rows may be missing, because a list has reached its limit.
    pub is_cut: bool,
}

impl DenialTotals {
    /// `limit` is that of the request.
    #[must_use]
    pub fn new(response: &v1::ListDenialsResponse, limit: u32) -> Self {
        const ROWS_KEPT_BY_A_NODE: u32 = 1_000;
        let (by_policy, others): (Vec<&v1::DeniedCheckout>, Vec<_>) = response
            .denials
            .iter()
            .partition(|row| is_intended_denial(row) && row.caller() != DeniedCaller::GotItLater);
        let evicted =
            response.lost_calls.iter().filter(|row| is_intended_denial(row)).count() as u64;
        let abandoned = response.lost_calls.iter().filter(|row| row.is_abandoned).count() as u64;
        let count = |callers: &[DeniedCaller]| {
            others.iter().filter(|row| callers.contains(&row.caller())).count() as u64
        };
        let undecided = count(&[DeniedCaller::Undecided]);
        let unknown = count(&[
            DeniedCaller::Unknown,
            DeniedCaller::AskedElsewhere,
            DeniedCaller::Unspecified,
        ]);
        let is_complete = response.silent_nodes.is_empty();
        let longest = response.denials.len().max(response.lost_calls.len());
        Self {
            lost_calls: CallCount {
                count: response.lost_calls.iter().filter(|row| is_lost_call(row)).count() as u64,
                is_exact: is_complete && !response.are_lost_calls_uncertain,
            },
            went_without: CallCount {
                count: count(&[DeniedCaller::WentWithout]),
                is_exact: is_complete
                    && !response.are_denials_uncertain
                    && undecided + unknown == 0,
            },
            got_it_later: count(&[DeniedCaller::GotItLater]),
            undecided,
            unknown,
            denied_by_policy: by_policy.len() as u64,
            evicted,
            abandoned,
            is_cut: longest >= limit.min(ROWS_KEPT_BY_A_NODE) as usize,
        }
    }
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
    fn totals_are_inexact_while_a_caller_is_undecided_or_a_node_is_silent() {
        let totals = |caller: DeniedCaller, silent_nodes, limit| {
            let denials = [DeniedCaller::WentWithout, caller].map(|caller| v1::DeniedCheckout {
                caller: caller.into(),
                call_key: Some(1),
                ..Default::default()
            });
            let denials = denials.into();
            let response = v1::ListDenialsResponse { denials, silent_nodes, ..Default::default() };
            let totals = DenialTotals::new(&response, limit);
            (format_call_count(totals.went_without), totals.is_cut)
        };
        assert_eq!(totals(DeniedCaller::GotItLater, vec![], 50), ("1".to_owned(), false));
        assert_eq!(totals(DeniedCaller::Undecided, vec![], 50), ("1?".to_owned(), false));
        assert_eq!(totals(DeniedCaller::Unknown, vec![], 50), ("1?".to_owned(), false));
        assert_eq!(totals(DeniedCaller::WentWithout, vec![3], 2), ("2?".to_owned(), true));
    }
}
