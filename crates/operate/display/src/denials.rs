//! Describes denied checkouts. A *checkout* is a request for license units that a speech engine
//! makes for a phone call. The texts say why a node denies it, when a unit is expected to be free,
//! and what became of the caller. The commands `denials` and `explain` and the dashboard use them.

use std::collections::BTreeMap;

use leasehold_pages::Column::{MinorNumber, MinorText, Number, Text};
use leasehold_pages::{Cell, Table, Tone};
use leasehold_wire::cause::{CauseText, describe_cause, describe_denial, describe_failure};
use leasehold_wire::v1::{
    self, CallCount, DenialCause, DeniedCaller, Expectation, PolicyRule, Reason, SetObstacle,
};

use crate::callers::REJECTION_ADVICE;
use crate::holders::{insert_tenants, or_dash};
use crate::{format_duration, format_list};

/// A denial's cause as a stable JSON value, such as `all_in_use`.
#[must_use]
pub fn cause_name(cause: DenialCause) -> Option<&'static str> {
    describe_cause(cause).map(|cause| cause.name)
}

/// What helps against a cause. Empty if it is not known.
#[must_use]
pub fn cause_advice(cause: DenialCause) -> &'static str {
    describe_cause(cause).map_or("", |cause| cause.advice)
}

/// Why a listed call got no license, or lost it.
fn cause_of(call: &v1::DeniedCheckout) -> CauseText {
    let reason = (call.reason != 0).then(|| call.reason());
    describe_failure(call.caller() == DeniedCaller::LostLicense, reason, call.rule(), call.cause())
}

/// A paragraph for each cause that has left a listed call without a license, the newest first. Each says when that
/// was, because the cause may have ended. `format_time` gets a Unix time in milliseconds.
pub fn describe_past_causes(
    response: &v1::ListDenialsResponse,
    format_time: impl Fn(i64) -> String,
) -> Vec<String> {
    // A node that only refers a caller to another one names no cause.
    let denied = response.denials.iter().filter(|row| {
        row.caller() == DeniedCaller::WentWithout
            || (row.cause != 0 && row.caller() != DeniedCaller::GotItLater)
    });
    let mut causes: BTreeMap<(&str, &str), i64> = BTreeMap::new();
    for call in denied.chain(response.lost_calls.iter().filter(|row| is_lost_call(row))) {
        let CauseText { meaning, advice, .. } = cause_of(call);
        let is_rejected = !call.rejection.is_empty();
        let key =
            if is_rejected { (&*call.rejection, REJECTION_ADVICE) } else { (meaning, advice) };
        let last_ms = causes.entry(key).or_default();
        *last_ms = call.unix_ms.max(*last_ms);
    }
    let mut causes = Vec::from_iter(causes);
    causes.sort_by_key(|(_, last)| *last);
    let paragraphs = causes.into_iter().rev().map(|((meaning, advice), last_ms)| {
        let last = format_time(last_ms);
        format!("The cause \"{meaning}\" occurred last at {last}. If that is still so: {advice}")
    });
    paragraphs.collect()
}

/// How a terminal or a page shows a Unix time in milliseconds, and a node.
pub trait CellFormats {
    fn time(&self, unix_ms: i64) -> Cell;
    fn node(&self, id: u64) -> Cell;
}

pub fn denials_table(denials: &[&v1::DeniedCheckout], formats: &impl CellFormats) -> Table {
    let mut table = calls_table("denials", "Wanted", denials, formats);
    table.insert_column(5, MinorNumber("In use then"), denials.iter().map(|row| units_cell(row)));
    table.insert_column(8, Text("The caller"), denials.iter().map(|row| caller_cell(row)));
    insert_tenants(table, 2, denials.iter().map(|row| (&*row.tenant, 0)))
}

/// Calls that were lost, evicted or abandoned. `name` is that of the table on a page.
pub fn ended_calls_table(
    name: &'static str,
    calls: &[&v1::DeniedCheckout],
    formats: &impl CellFormats,
) -> Table {
    let table = calls_table(name, "Held", calls, formats);
    insert_tenants(table, 2, calls.iter().map(|row| (&*row.tenant, 0)))
}

fn calls_table(
    name: &'static str,
    units_label: &str,
    calls: &[&v1::DeniedCheckout],
    formats: &impl CellFormats,
) -> Table {
    let columns = [
        Text("Time"),
        Text("Client"),
        MinorText("Address"),
        Text(units_label),
        Text("Reason"),
        MinorText("Site"),
        MinorText("Node"),
    ];
    let rows = calls.iter().map(|call| {
        let units = call.wanted.iter().map(|item| format!("{} {}", item.units, item.feature));
        let is_lost = call.caller() == DeniedCaller::LostLicense && is_lost_call(call);
        let tone = if is_lost { Tone::Bad } else { Tone::Plain };
        [
            formats.time(call.unix_ms),
            or_dash(&call.client),
            or_dash(&call.address),
            or_dash(&format_list(units)),
            Cell::from(describe_last_answer(call)).with_tone(tone),
            Cell::from(&call.site),
            formats.node(call.node_id),
        ]
    });
    Table::new(name, &columns, rows)
}

/// The reason and the cause's name, such as `EXHAUSTED: frozen (3 times)` or `RECEIPT_INVALID`.
fn describe_last_answer(call: &v1::DeniedCheckout) -> String {
    if !call.rejection.is_empty() {
        return call.rejection.clone();
    }
    if call.is_abandoned {
        return "abandoned".to_owned();
    }
    let (reason, name) = (reason_name(call.reason()), cause_of(call).name);
    let text = match call.reason {
        0 => name.replace('_', " "),
        _ if call.cause == 0 && call.rule == 0 => reason,
        _ => format!("{reason}: {}", name.replace('_', " ")),
    };
    if call.times > 1 { format!("{text} ({} times)", call.times) } else { text }
}

/// The units of a denial's moment, such as `3 of 4, 1 frozen`.
fn units_cell(row: &v1::DeniedCheckout) -> Cell {
    let v1::DeniedCheckout { units_in_use, units_frozen, units_entitled, .. } = row;
    // A node denies these without a look at the units in use.
    let is_above = matches!(row.cause(), DenialCause::AboveCap | DenialCause::AboveEntitlement);
    let in_use = if is_above { "?".to_owned() } else { units_in_use.to_string() };
    let frozen = if *units_frozen > 0 { format!(", {units_frozen} frozen") } else { String::new() };
    (*units_entitled > 0).then(|| format!("{in_use} of {units_entitled}{frozen}")).into()
}

/// What became of a caller, such as `went without` or `got it 2s later`.
fn caller_cell(row: &v1::DeniedCheckout) -> Cell {
    if row.caller() == DeniedCaller::GotItLater {
        return format!("got it {} later", format_duration(row.got_it_after_ms)).into();
    }
    if row.is_optional {
        return "had a fallback".into();
    }
    if is_intended_denial(row) {
        return "denied by policy".into();
    }
    let tone = if row.caller() == DeniedCaller::WentWithout { Tone::Bad } else { Tone::Plain };
    Cell::from(denied_caller_name(row.caller()).replace('_', " ")).with_tone(tone)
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
    /// the next three, they are in no other sum.
    pub denied_by_policy: u64,
    /// Checkouts for which the engine had a fallback.
    pub optional: u64,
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
        let (optional, needed): (Vec<_>, Vec<_>) =
            response.denials.iter().partition(|row| row.is_optional);
        let (by_policy, others): (Vec<&v1::DeniedCheckout>, Vec<_>) = needed
            .into_iter()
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
            optional: optional.len() as u64,
            evicted,
            abandoned,
            is_cut: longest >= limit.min(ROWS_KEPT_BY_A_NODE) as usize,
        }
    }

    /// The sums with their labels. The rare ones are left out if they are 0.
    #[must_use]
    pub fn labeled(&self) -> Vec<(&'static str, CallCount)> {
        let exact = |count| CallCount { count, is_exact: true };
        let mut sums = vec![
            ("Lost calls", self.lost_calls),
            ("Went without", self.went_without),
            ("Got it soon after", exact(self.got_it_later)),
            ("Not decided yet", exact(self.undecided)),
            ("Outcome not known", exact(self.unknown)),
        ];
        let rare = [
            ("Denied by policy", exact(self.denied_by_policy)),
            ("Had a fallback", exact(self.optional)),
            ("Evicted", exact(self.evicted)),
            ("Abandoned", exact(self.abandoned)),
        ];
        sums.extend(rare.into_iter().filter(|(_, sum)| sum.count > 0));
        sums
    }
}

/// The rule that has caused a denial, as a stable JSON value, such as `cap_reached`.
#[must_use]
pub fn policy_rule_name(rule: PolicyRule) -> Option<String> {
    (rule != PolicyRule::Unspecified).then(|| leasehold_client::rule_name(rule))
}

/// Whether operators have asked for this denial, by a full cap, a reservation or an eviction.
fn is_intended_denial(call: &v1::DeniedCheckout) -> bool {
    match call.rule() {
        PolicyRule::CapReached | PolicyRule::ReservedForOthers => !call.is_below_limit,
        PolicyRule::Evicted | PolicyRule::TooOld => true,
        PolicyRule::Unspecified | PolicyRule::TenantNotAllowed | PolicyRule::FeatureNotAllowed => {
            false
        }
    }
}

/// Whether a row of `lost_calls` counts as one, because it was neither evicted nor abandoned.
#[must_use]
pub fn is_lost_call(call: &v1::DeniedCheckout) -> bool {
    !call.is_abandoned && !is_intended_denial(call)
}

/// Whether the rule denies a client's calls however few units are in use.
#[must_use]
pub fn is_lockout(rule: PolicyRule) -> bool {
    matches!(rule, PolicyRule::TenantNotAllowed | PolicyRule::FeatureNotAllowed)
}

/// Why a dry run was denied. `None`: it was not, or not by a node.
#[must_use]
pub fn describe_dry_run_denial(dry_run: &v1::SiteOutlook) -> Option<CauseText> {
    (dry_run.reason != 0)
        .then(|| describe_denial(dry_run.reason(), dry_run.rule(), dry_run.cause()))
}

/// The license sets that have the feature of a dry run, at each site.
#[must_use]
pub fn dry_run_table(sites: &[v1::SiteOutlook]) -> Table {
    let columns = [
        Text("Site"),
        Text("Set"),
        MinorNumber("Entitled"),
        MinorNumber("In use"),
        Number("Free"),
        MinorNumber("Frozen"),
        Text("Serves the engine"),
    ];
    let rows = sites.iter().flat_map(|site| {
        site.sets.iter().map(|set| {
            [
                Cell::from(&site.site),
                (&set.set).into(),
                set.units_entitled.into(),
                set.units_in_use.into(),
                set.units_free.into(),
                set.units_frozen.into(),
                describe_obstacle(set.obstacle()).into(),
            ]
        })
    });
    Table::new("sets", &columns, rows)
}

/// The tenant of a dry run, and what the policy leaves to it. Returns `None` without a policy.
#[must_use]
pub fn describe_dry_run_tenant(dry_run: &v1::SiteOutlook) -> Option<String> {
    let tenant = Some(&dry_run.tenant).filter(|tenant| !tenant.is_empty())?;
    let mut text = match &dry_run.cap {
        None => format!("tenant {tenant} has no cap for this feature"),
        Some(v1::CapOutlook { features, units, units_in_use, units_free, units_frozen }) => {
            format!(
                "tenant {tenant} has a cap of {units} for {features}: {units_in_use} in use, \
             {units_free} free, {units_frozen} frozen"
            )
        }
    };
    let reserved = dry_run.sets.iter().map(|set| set.units_reserved_for_others);
    let reserved = reserved.fold(0, u64::saturating_add);
    if reserved > 0 {
        text += &format!("; idle units that are reserved for others: {reserved}");
    }
    Some(text)
}

/// Answers whether an engine could get units of a license set (a bundle of licenses): `yes`, or
/// `no` with the cause.
fn describe_obstacle(obstacle: SetObstacle) -> &'static str {
    match obstacle {
        SetObstacle::None | SetObstacle::Unspecified => "yes",
        SetObstacle::NotEntitled => "no: not in the entitlement for this site",
        SetObstacle::NotStarted => "no: the contract has not begun",
        SetObstacle::ContractEnded => "no: the contract has ended",
        SetObstacle::MaintenanceEnded => "no: the engine is newer than the maintenance",
        SetObstacle::Standby => "no: not active until an outage or an operator activates it",
        SetObstacle::AwayFromHome => {
            "no: for another site while that site is up or holds the units"
        }
        SetObstacle::SiteDrained => "no: an operator has drained this site",
    }
}

/// Says when a unit is expected to be free. `dry_run` is the result of a simulated checkout that
/// was denied at one site. Returns `None` if the node has no estimate.
#[must_use]
pub fn describe_expectation(dry_run: &v1::SiteOutlook) -> Option<String> {
    let duration = format_duration(dry_run.expected_in_ms?);
    match dry_run.expectation() {
        Expectation::Unspecified => None,
        Expectation::CallsEnd => {
            Some(format!("a unit becomes free about every {duration}, when a call ends"))
        }
        Expectation::UnitsReleased => {
            Some(format!("the units of a node that is gone become free within {duration}"))
        }
        Expectation::BackupActivated => Some(format!("a backup set becomes active in {duration}")),
    }
}

/// Returns a reason's name without the API's prefix, such as `EXHAUSTED`.
#[must_use]
pub fn reason_name(reason: Reason) -> String {
    reason.as_str_name().trim_start_matches("REASON_").to_owned()
}

/// What became of a caller after a denial, as a stable JSON value, such as `went_without`.
#[must_use]
pub fn denied_caller_name(caller: DeniedCaller) -> String {
    caller.as_str_name().trim_start_matches("DENIED_CALLER_").to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format_call_count;

    #[test]
    fn advice_says_when_its_cause_was_last_seen() {
        let row = |unix_ms, cause: DenialCause, caller: DeniedCaller| v1::DeniedCheckout {
            unix_ms,
            reason: Reason::Exhausted.into(),
            cause: cause.into(),
            caller: caller.into(),
            ..Default::default()
        };
        let denials = vec![
            row(1, DenialCause::Frozen, DeniedCaller::WentWithout),
            row(2, DenialCause::AllInUse, DeniedCaller::WentWithout),
            row(3, DenialCause::Frozen, DeniedCaller::WentWithout),
            row(4, DenialCause::AllInUse, DeniedCaller::GotItLater),
        ];
        let response = v1::ListDenialsResponse { denials, ..Default::default() };
        let causes = describe_past_causes(&response, |unix_ms| unix_ms.to_string());
        assert!(causes.len() == 2 && causes[0].contains(" occurred last at 3."), "{causes:?}");
        let start =
            "The cause \"all units are in use\" occurred last at 2. If that is still so: Check";
        assert!(causes[1].starts_with(start), "{causes:?}");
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
