//! Values of the operators' API in words.

use leasehold_client::Denial;
use leasehold_proto::v1::{self, Expectation, SetObstacle};

use crate::format_duration;

/// What a reason for a denial means.
#[must_use]
pub fn describe_reason(reason: v1::Reason) -> String {
    Denial::from(v1::Denied { reason: reason.into(), ..v1::Denied::default() }).to_string()
}

/// Whether a license set serves an engine, and why not.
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

/// When a unit is expected to be free. `None`: that is not known.
#[must_use]
pub fn describe_expectation(outlook: &v1::SiteOutlook) -> Option<String> {
    let time = format_duration(outlook.expected_in_ms?);
    match outlook.expectation() {
        Expectation::Unspecified => None,
        Expectation::CallsEnd => {
            Some(format!("a unit becomes free about every {time}, when a call ends"))
        }
        Expectation::UnitsReleased => {
            Some(format!("the units of a node that is gone become free within {time}"))
        }
        Expectation::BackupActivated => Some(format!("a backup set becomes active in {time}")),
    }
}

/// Returns a reason's name without the API's prefix, such as `EXHAUSTED`.
#[must_use]
pub fn reason_name(reason: v1::Reason) -> String {
    reason.as_str_name().trim_start_matches("REASON_").to_owned()
}
