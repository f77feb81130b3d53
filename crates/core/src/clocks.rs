//! Finds the nodes whose wall clock is wrong, by comparison with the cluster's time of day.

use crate::grantor::message::WallClockReport;
use crate::id::NodeId;

/// The fewest clocks that show which one of them is wrong.
const MIN_CLOCKS_TO_COMPARE: usize = 3;
/// Smaller differences are ignored. Time services keep clocks within a second, and the reports of
/// the nodes are a few seconds old.
const CLOCK_SKEW_TOLERANCE_MS: i64 = 60_000;

/// What one node reported about its wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockReading {
    node: NodeId,
    /// What the clock shows now.
    wall_ms: i64,
    /// How far the clock has jumped within the last day: see [`WallClockReport`].
    jumped_ms: i64,
}

/// A clock that is wrong, or that may be wrong because it has jumped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrongClock {
    pub node: NodeId,
    /// Negative if the clock is behind.
    pub ahead_ms: i64,
    /// `false` if fewer than three nodes have reported their clocks. Then any of them may be the
    /// wrong one.
    pub is_certain: bool,
}

impl ClockReading {
    /// Computes what the clock of a node shows now, from the node's report of `ago_ms` ago. `None`
    /// if the node's version is too old to report its clock.
    #[must_use]
    pub fn from_report(
        node: NodeId,
        ago_ms: u64,
        WallClockReport { ms, jumped_ms }: WallClockReport,
    ) -> Option<Self> {
        let ago_ms = i64::try_from(ago_ms).unwrap_or(i64::MAX);
        (ms != 0).then(|| Self { node, wall_ms: ms.saturating_add(ago_ms), jumped_ms })
    }
}

/// Returns the clocks that are wrong or may be. `time_ms` is the cluster's time of day.
pub fn find_wrong_clocks(
    time_ms: i64,
    all: impl Iterator<Item = Option<ClockReading>>,
) -> Vec<WrongClock> {
    let readings: Vec<ClockReading> = all.flatten().collect();
    let is_certain = readings.len() >= MIN_CLOCKS_TO_COMPARE;
    let compared = readings.into_iter().map(|clock| {
        let ahead_ms = clock.wall_ms.saturating_sub(time_ms);
        let is_off = ahead_ms.saturating_abs() >= CLOCK_SKEW_TOLERANCE_MS;
        // With few clocks, the time of day may have followed the wrong one. Then only the jump
        // shows the error.
        let ahead_ms = if is_off || is_certain { ahead_ms } else { clock.jumped_ms };
        WrongClock { node: clock.node, ahead_ms, is_certain }
    });
    compared.filter(|it| it.ahead_ms.saturating_abs() >= CLOCK_SKEW_TOLERANCE_MS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_clock_is_certain_only_among_three_or_more() {
        const NOW: i64 = 1_795_608_000_000;
        let clock = |node, ms, jumped_ms| {
            ClockReading::from_report(NodeId(node), 2_000, WallClockReport { ms, jumped_ms })
        };
        let seen = |clocks: &[Option<ClockReading>]| {
            let wrong = find_wrong_clocks(NOW, clocks.iter().copied());
            wrong.iter().map(|it| (it.node.0, it.ahead_ms, it.is_certain)).collect::<Vec<_>>()
        };
        let right = [clock(1, NOW - 2_000, 0), clock(2, NOW - 1_500, 0), clock(4, 0, 0)];
        assert_eq!(seen(&right), []);
        let jumped = clock(3, NOW - 2_000 + 90_000, 90_000);
        assert_eq!(seen(&[&right[..], &[jumped]].concat()), [(3, 90_000, true)]);
        assert_eq!(seen(&[jumped, right[0]]), [(3, 90_000, false)]);
        // There is only one clock, so the time of day has followed it.
        assert_eq!(seen(&[clock(1, NOW - 2_000, -90_000)]), [(1, -90_000, false)]);
    }
}
