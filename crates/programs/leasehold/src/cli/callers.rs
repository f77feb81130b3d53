//! The first lines of `leasehold status`: what callers were told in the last minutes, and the
//! outages that no operator has acknowledged.

use leasehold_display::{
    caller_condition_name, cause_name, describe_harmed_calls, describe_isolated_service,
    describe_isolation_limits, describe_outage, describe_present_outage, describe_recent_callers,
    format_count, format_timestamp, harmed_calls_cause, harmed_calls_reason, harmed_calls_rule,
    known_call_count, policy_rule_name, reason_name,
};
use leasehold_wire::v1::{self, CallerCondition};
use serde::Serialize;

use super::outage::OutageRow;
use super::print::non_empty;

/// The text has at most this many lines of lost calls, of denied callers and of outages each.
const MAX_LINES: usize = 5;

#[derive(Debug, Serialize)]
pub(super) struct CallersOutput {
    /// `failing`: a call was left without a license in the last minute, or no node can grant one.
    /// `recovered`: that happened earlier in the window. Otherwise `served` or `unknown`.
    condition: &'static str,
    /// The counts are for this many seconds, and for the rest of the minute in which they begin.
    window_s: u64,
    /// How old the counts are. `null` if there are none.
    age_s: Option<u64>,
    granted: Option<u64>,
    /// Running calls that lost their license. `null` if none is known and the count is not exact.
    lost_calls: Option<u64>,
    lost_calls_exact: bool,
    /// Callers who got no license from any node. `null` like `lost_calls`.
    went_without: Option<u64>,
    went_without_exact: bool,
    /// Checkouts that expired at a healthy node. Those of several silent engines are also in `lost_calls`.
    #[serde(skip_serializing_if = "Option::is_none")]
    abandoned: Option<u64>,
    /// The causes of both: those of the last minute first, then the most frequent. At most 20.
    causes: Vec<CauseRow>,
    /// For how long no node has been able to grant a license. `null` if one can.
    without_service_for_s: Option<u64>,
    /// For how long no engine has held a license, after several have fallen silent.
    #[serde(skip_serializing_if = "Option::is_none")]
    engines_silent_for_s: Option<u64>,
    /// The newest 20 outages that no operator has acknowledged, the newest first.
    open_outages: Vec<OutageRow>,
    open_outage_count: u64,
    /// What the answering node does while it has no leader, and units with an autonomy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) isolated: Option<IsolatedOutput>,
    /// Whether callers are served.
    #[serde(skip)]
    headline: String,
    /// Who was not, and the outages.
    #[serde(skip)]
    details: String,
}

#[derive(Debug, Serialize)]
pub(super) struct IsolatedOutput {
    sets: Vec<String>,
    activated_sets: Vec<String>,
    /// Why the node grants no new checkout. `null` if it grants some.
    obstacle: Option<String>,
    exhausted_features: Vec<String>,
    free_units: u64,
    contact_left_ms: Option<u64>,
}

#[derive(Debug, Serialize)]
struct CauseRow {
    /// `lost_license` or `went_without`.
    caller: &'static str,
    /// `null`: no request reached a node.
    reason: Option<String>,
    /// What is behind the reason, such as `frozen`.
    #[serde(skip_serializing_if = "Option::is_none")]
    cause: Option<&'static str>,
    /// The rule of the policy that is the cause.
    #[serde(skip_serializing_if = "Option::is_none")]
    rule: Option<String>,
    /// `certificate expired` or `certificate revoked`, if that kept the client from reaching a node.
    #[serde(skip_serializing_if = "Option::is_none")]
    rejection: Option<String>,
    /// `null`: not known, or several.
    feature: Option<String>,
    client: Option<String>,
    count: u64,
    last_at: Option<String>,
}

impl From<v1::CallerStatus> for CallersOutput {
    fn from(callers: v1::CallerStatus) -> Self {
        let (headline, details) = (headline(&callers), details(&callers));
        let [lost, went_without] =
            [callers.lost_license, callers.went_without].map(Option::unwrap_or_default);
        Self {
            condition: caller_condition_name(callers.condition()),
            window_s: callers.window_s,
            age_s: callers.age_s,
            granted: callers.age_s.map(|_| callers.granted),
            lost_calls: known_call_count(lost),
            lost_calls_exact: lost.is_exact,
            went_without: known_call_count(went_without),
            went_without_exact: went_without.is_exact,
            abandoned: Some(callers.abandoned).filter(|count| *count > 0),
            causes: callers.harmed.into_iter().map(CauseRow::from).collect(),
            without_service_for_s: callers.without_service_for_s,
            engines_silent_for_s: callers.engines_silent_for_s,
            open_outages: callers.open_outages.iter().map(OutageRow::from).collect(),
            open_outage_count: callers.open_outage_count,
            isolated: None,
            headline,
            details,
        }
    }
}

impl CallersOutput {
    pub(super) fn text(&self) -> String {
        self.headline.clone() + &self.details
    }

    /// Names the cause in the first line, because the cluster's counts end with the last leader.
    pub(super) fn with_leader(self, leader: Option<u64>, holds_unlimited: bool) -> Self {
        if leader.is_some() {
            return self;
        }
        let outlook = if holds_unlimited {
            "this node has no leader. When its lease ends, only sets with an autonomy can serve"
        } else {
            "this node has no leader, so it stops granting licenses, except from sets with an autonomy. It can't tell if other nodes serve"
        };
        Self { headline: line("callers", outlook), ..self }
    }

    /// Replaces the first line by what this node does without a leader.
    pub(super) fn with_isolation(self, service: Option<v1::IsolatedService>) -> Self {
        let Some(service) = service else { return self };
        let is_served = service.obstacle.is_empty() && service.exhausted_features.is_empty();
        let verdict = if is_served { "served here" } else { "FAILING here" };
        let headline =
            line("callers", &format!("{verdict}: {}", describe_isolated_service(&service)))
                + &line("meanwhile", &describe_isolation_limits(&service));
        let isolated = Some(IsolatedOutput {
            sets: service.sets,
            activated_sets: service.activated_sets,
            obstacle: non_empty(service.obstacle),
            exhausted_features: service.exhausted_features,
            free_units: service.free_units,
            contact_left_ms: service.contact_left_ms,
        });
        Self { isolated, headline, ..self }
    }
}

impl From<v1::HarmedCalls> for CauseRow {
    fn from(group: v1::HarmedCalls) -> Self {
        Self {
            caller: if group.has_lost_license { "lost_license" } else { "went_without" },
            reason: harmed_calls_reason(&group).map(reason_name),
            cause: cause_name(harmed_calls_cause(&group)),
            rule: policy_rule_name(harmed_calls_rule(&group)),
            rejection: non_empty(group.rejection),
            feature: non_empty(group.feature),
            client: non_empty(group.client),
            count: group.count,
            last_at: format_timestamp(group.last_unix_s.saturating_mul(1_000)),
        }
    }
}

fn line(label: &str, text: &str) -> String {
    format!("{label:<13}{text}\n")
}

fn headline(callers: &v1::CallerStatus) -> String {
    let verdict = match callers.condition() {
        CallerCondition::Served => "served: ",
        CallerCondition::Recovered => "recovered: ",
        CallerCondition::Failing => "FAILING: ",
        CallerCondition::Unknown | CallerCondition::Unspecified => "",
    };
    line("callers", &format!("{verdict}{}", describe_recent_callers(callers)))
}

fn details(callers: &v1::CallerStatus) -> String {
    let mut text = String::new();
    let is_worst_lost = callers.harmed.first().is_some_and(|worst| worst.has_lost_license);
    for has_lost in [is_worst_lost, !is_worst_lost] {
        let label = if has_lost { "lost calls" } else { "denied" };
        let mut groups = callers.harmed.iter().filter(|group| group.has_lost_license == has_lost);
        for group in groups.by_ref().take(MAX_LINES) {
            text += &line(label, &describe_harmed_calls(group));
        }
        if groups.next().is_some() {
            text += &line(label, "there are more causes: see `leasehold denials`");
        }
    }
    if callers.abandoned > 0 {
        let checkouts = format_count(callers.abandoned, "checkout");
        text += &line(
            "abandoned",
            &format!("{checkouts} expired without a check-in: see `leasehold denials`"),
        );
    }
    if let Some(for_s) = callers.without_service_for_s {
        text += &line("no service", &describe_present_outage(for_s));
    }
    for outage in callers.open_outages.iter().take(MAX_LINES) {
        let format_time = |unix_ms| format_timestamp(unix_ms).unwrap_or_default();
        let what = describe_outage(outage.from_unix_s, outage.until_unix_s, format_time);
        text += &line("outage", &format!("number {}: {what}", outage.number));
    }
    if let Some(newest) = callers.open_outages.first() {
        let outages = format_count(callers.open_outage_count, "outage");
        let command = format!("leasehold outage acknowledge {}", newest.number);
        text += &line("outage", &format!("to acknowledge {outages}, run `{command}`"));
    }
    text
}
