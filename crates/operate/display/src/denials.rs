//! Describes denied checkouts. A *checkout* is a request for license units that a speech engine
//! makes for a phone call. The texts say why a node denies it, when a unit is expected to be free,
//! and what became of the caller. The commands `denials` and `explain` and the dashboard use them.

use std::collections::BTreeSet;

use leasehold_client::{Denial, describe_cause};
use leasehold_wire::v1::{self, DenialCause, DeniedCaller, Expectation, PolicyRule, SetObstacle};

use crate::{format_duration, to_sentence};

/// What a denial reason means, in the same words that the client library gives to engines.
#[must_use]
pub fn describe_reason(reason: v1::Reason) -> String {
    Denial::from(v1::Denied { reason: reason.into(), ..v1::Denied::default() }).to_string()
}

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

/// One sentence with advice for each cause that has left a caller of the list without a license.
pub fn describe_causes(denials: &[v1::DeniedCheckout]) -> impl Iterator<Item = String> {
    let unserved = denials.iter().filter(|row| row.caller() != DeniedCaller::GotItLater);
    let causes = BTreeSet::from_iter(unserved.map(v1::DeniedCheckout::cause));
    let causes = causes.into_iter().filter_map(describe_cause);
    causes.map(|cause| format!("{} {}", to_sentence(cause.meaning), cause.advice))
}

/// The units of a denial's moment, such as `3 of 4, 1 frozen`. `None`: the node did not know them.
#[must_use]
pub fn describe_denied_units(row: &v1::DeniedCheckout) -> Option<String> {
    let v1::DeniedCheckout { units_in_use, units_frozen, units_entitled, .. } = row;
    let frozen = if *units_frozen > 0 { format!(", {units_frozen} frozen") } else { String::new() };
    (*units_entitled > 0).then(|| format!("{units_in_use} of {units_entitled}{frozen}"))
}

/// The rule that has caused a denial, as a stable JSON value, such as `cap_reached`.
#[must_use]
pub fn policy_rule_name(rule: PolicyRule) -> Option<String> {
    (rule != PolicyRule::Unspecified).then(|| leasehold_client::rule_name(rule))
}

/// Whether operators have asked for this denial, by a full cap, a reservation or an eviction.
#[must_use]
pub fn is_intended_denial(call: &v1::DeniedCheckout) -> bool {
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

/// Why a dry run was denied. It names the key of the policy that is the cause.
#[must_use]
pub fn describe_dry_run_denial(dry_run: &v1::SiteOutlook) -> String {
    let tenant = &dry_run.tenant;
    if let Some(cause) =
        describe_cause(dry_run.cause()).filter(|_| dry_run.cause() != DenialCause::Cap)
    {
        return cause.meaning.to_owned();
    }
    match dry_run.rule() {
        PolicyRule::CapReached => format!("the checkout would exceed the `cap` of tenant {tenant}"),
        PolicyRule::TenantNotAllowed if tenant == "default" => {
            "this client is in the `clients` of several tenants, and must name one of them"
                .to_owned()
        }
        PolicyRule::TenantNotAllowed => {
            format!("this client is not in the `clients` of tenant {tenant}")
        }
        PolicyRule::FeatureNotAllowed => {
            format!("this feature is not in the `features` of tenant {tenant}")
        }
        PolicyRule::ReservedForOthers => {
            "the missing units are idle, but in the `reserve` of other tenants".to_owned()
        }
        PolicyRule::Unspecified | PolicyRule::Evicted | PolicyRule::TooOld => {
            describe_reason(dry_run.reason())
        }
    }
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
#[must_use]
pub fn describe_obstacle(obstacle: SetObstacle) -> &'static str {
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
pub fn reason_name(reason: v1::Reason) -> String {
    reason.as_str_name().trim_start_matches("REASON_").to_owned()
}

/// What became of a caller after a denial, as a stable JSON value, such as `went_without`.
#[must_use]
pub fn denied_caller_name(caller: DeniedCaller) -> String {
    caller.as_str_name().trim_start_matches("DENIED_CALLER_").to_lowercase()
}

/// What became of a caller after a denial, for people, such as `went without` or `got it 2s later`.
/// `granted_after_ms` is the time from the denial to the grant, if it is known.
#[must_use]
pub fn describe_denied_caller(caller: DeniedCaller, granted_after_ms: Option<u64>) -> String {
    match (caller, granted_after_ms) {
        (DeniedCaller::GotItLater, Some(ms)) => format!("got it {} later", format_duration(ms)),
        _ => denied_caller_name(caller).replace('_', " "),
    }
}
