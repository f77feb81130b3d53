//! Describes denied checkouts. A *checkout* is a request for license units that a speech engine
//! makes for a phone call. The texts say why a node denies it, when a unit is expected to be free,
//! and what became of the caller. The commands `denials` and `explain` and the dashboard use them.

use leasehold_client::Denial;
use leasehold_proto::v1::{self, DeniedCaller, Expectation, SetObstacle};

use crate::format_duration;

/// What a denial reason means, in the same words that the client library gives to engines.
#[must_use]
pub fn describe_reason(reason: v1::Reason) -> String {
    Denial::from(v1::Denied { reason: reason.into(), ..v1::Denied::default() }).to_string()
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
        SetObstacle::Standby => "no: on standby until an outage or an operator activates it",
        SetObstacle::AwayFromHome => "no: for another site while that site is up",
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
