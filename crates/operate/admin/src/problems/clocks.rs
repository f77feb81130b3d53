//! Detects nodes whose wall clock is wrong, from the readings in their reports to the leader.
//! `leasehold status` shows the result as warnings, and the monitor publishes it for an alert.

use leasehold_health::{Kind, Problem};
use leasehold_leader::clocks::{ClockReading, WrongClock, find_wrong_clocks};
use leasehold_ledger::Replica;
use leasehold_ledger::time::Moment;
use leasehold_node::actors::time_of_day_ms;
use leasehold_node::peers::NodeReports;

/// Compares the clock readings that the nodes last reported to the leader with the cluster's time
/// of day. `now` is the time at which this node received the reports.
pub(crate) fn wrong_clocks(
    replica: &Replica,
    now: Moment,
    reports: &NodeReports,
) -> Vec<WrongClock> {
    let Some(time_ms) = time_of_day_ms(replica, now) else { return Vec::new() };
    let live_reports =
        reports.iter().filter(|(node, _)| replica.ledger.is_live_and_connected(**node));
    find_wrong_clocks(
        time_ms,
        live_reports
            .map(|(node, aged)| ClockReading::from_report(*node, aged.age_ms, aged.report.clock)),
    )
}

/// A problem for each clock that is wrong, or may be.
pub(super) fn collect(replica: &Replica, now: Moment, reports: &NodeReports) -> Vec<Problem> {
    let problem = |WrongClock { node, ahead_ms, is_certain }| {
        let (name, skew) = (replica.ledger.node_name(node), describe_skew(ahead_ms / 1_000));
        let (state, advice) = if is_certain {
            (format!("is {skew} what most others show"), "Set it right")
        } else {
            (
                format!("has jumped, or differs from the other's: it is {skew} what was expected"),
                "Set it right if it is wrong, because contracts start and end by it",
            )
        };
        Problem::new(Kind::Clock, format!("the clock of node {name} {state}"), advice)
            .at_node(node.0)
    };
    wrong_clocks(replica, now, reports).into_iter().map(problem).collect()
}

/// By how much a clock is off, in the largest unit that fits, such as `2 hours behind`.
pub(crate) fn describe_skew(ahead_s: i64) -> String {
    const UNITS: [(u64, &str); 4] =
        [(86_400, "day"), (3_600, "hour"), (60, "minute"), (1, "second")];
    let skew_s = ahead_s.unsigned_abs();
    // The number is rounded, not truncated, because the readings are a few seconds old. A clock
    // that is 365 days ahead may measure slightly less, and must not be shown as 364 days ahead.
    let (unit_s, name) =
        UNITS.into_iter().find(|(unit, _)| skew_s >= *unit).unwrap_or((1, "second"));
    let count = (skew_s + unit_s / 2) / unit_s;
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {name}{plural} {}", if ahead_s < 0 { "behind" } else { "ahead of" })
}

#[cfg(test)]
mod tests {
    use super::describe_skew;

    #[test]
    fn the_error_of_a_clock_is_shown_in_one_unit() {
        assert_eq!(describe_skew(31_536_000), "365 days ahead of");
        assert_eq!(describe_skew(-31_535_999), "365 days behind");
        assert_eq!(describe_skew(-80), "1 minute behind");
        assert_eq!(describe_skew(7_300), "2 hours ahead of");
    }
}
