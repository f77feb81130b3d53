//! Values of the operators' API in words. The command line uses the same ones.

use jiff::{SignedDuration, Timestamp};
use leasehold_client::Denial;
use leasehold_proto::v1::{self, Expectation, SetObstacle};

/// A duration, rounded up to the second, such as `1h 30m`.
#[must_use]
pub fn format_duration(ms: u64) -> String {
    let seconds = i64::try_from(ms.div_ceil(1_000)).unwrap_or(i64::MAX);
    format!("{:#}", SignedDuration::from_secs(seconds))
}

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

/// A duration in its largest unit that gives a number of at least 2, such as `59 days`.
pub(crate) fn format_rough_duration(ms: u64) -> String {
    const UNITS: [(u64, &str); 3] = [(86_400_000, "days"), (3_600_000, "hours"), (60_000, "min")];
    match UNITS.into_iter().find(|(unit_ms, _)| ms >= 2 * unit_ms) {
        Some((unit_ms, name)) => format!("{} {name}", ms / unit_ms),
        None if ms >= 10_000 => format!("{} s", ms / 1_000),
        None => format!("{}.{} s", ms / 1_000, ms % 1_000 / 100),
    }
}

/// Microseconds as milliseconds, such as `0.4 ms`.
pub(crate) fn format_us_as_ms(us: u64) -> String {
    format!("{}.{} ms", us / 1_000, us % 1_000 / 100)
}

/// A Unix time, such as `2026-12-24 18:55:52 UTC`.
pub(crate) fn format_time(unix_ms: i64) -> String {
    let at = Timestamp::from_millisecond(unix_ms).ok().filter(|_| unix_ms != 0);
    at.map_or("not known".to_owned(), |at| at.strftime("%Y-%m-%d %H:%M:%S UTC").to_string())
}

/// How many milliseconds ago a Unix time was.
pub(crate) fn ms_since(unix_ms: i64) -> u64 {
    u64::try_from(Timestamp::now().as_millisecond().saturating_sub(unix_ms)).unwrap_or(0)
}

/// A number of things, such as `1 unit` or `2 units`.
pub(crate) fn format_count(number: u64, thing: &str) -> String {
    format!("{number} {thing}{}", if number == 1 { "" } else { "s" })
}

/// The first few of some names, such as `a, b, c, d, e and 7 more`.
pub(crate) fn format_list(names: impl IntoIterator<Item = impl ToString>) -> String {
    const SHOWN: usize = 5;
    let mut names = names.into_iter();
    let first: Vec<String> = names.by_ref().take(SHOWN).map(|name| name.to_string()).collect();
    match names.count() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

/// The name of a value of an enum without its prefix, such as `on standby` for `STATE_ON_STANDBY`.
pub(crate) fn format_enum_name(name: &str, prefix: &str) -> String {
    name.trim_start_matches(prefix).to_lowercase().replace('_', " ")
}

/// A message of the API as a sentence, with a capital letter and a full stop.
pub(crate) fn to_sentence(text: &str) -> String {
    if text.is_empty() {
        return String::new();
    }
    let mut letters = text.trim_end_matches('.').chars();
    let first: String = letters.next().into_iter().flat_map(char::to_uppercase).collect();
    format!("{first}{}.", letters.as_str())
}
