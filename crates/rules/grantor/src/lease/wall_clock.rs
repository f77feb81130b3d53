//! Detects jumps of the node's wall clock by comparing it with the steady (monotonic) clock.
//!
//! The node takes a reading before each heartbeat and reports it to the leader, so that operators
//! can see a clock that is wrong. Leases don't depend on this detector.

use leasehold_ledger::time::Now;
use leasehold_messages::WallClockReport;

/// The smallest difference that counts as a jump. Between two checks, the clocks of one machine
/// drift apart by less. The usual corrections of time services such as NTP are smaller, too.
const MIN_JUMP_MS: i64 = 10_000;
/// How long a jump is reported. After that time an operator has seen it, or nothing is wrong.
const JUMP_RETENTION_MS: u64 = 24 * 60 * 60 * 1_000;

#[derive(Debug, Default)]
pub(crate) struct ClockJumpDetector {
    last_reading: Option<Now>,
    last_jump: Option<ClockJump>,
}

#[derive(Clone, Copy, Debug)]
struct ClockJump {
    /// When the wall clock last jumped.
    at: Now,
    /// The sum of this jump and the earlier ones that are still reported, forward and back.
    total_ms: i64,
}

impl ClockJumpDetector {
    /// Compares both clocks with the last call, and records a jump.
    pub(crate) fn observe(&mut self, now: Now) {
        let Some(last) = self.last_reading.replace(now) else { return };
        let elapsed_ms = i64::try_from(now.steady.since(last.steady)).unwrap_or(i64::MAX);
        let jumped_ms = now.wall_ms.saturating_sub(last.wall_ms).saturating_sub(elapsed_ms);
        if jumped_ms.saturating_abs() >= MIN_JUMP_MS {
            let total_ms = self.total_jump_ms().saturating_add(jumped_ms);
            self.last_jump = Some(ClockJump { at: now, total_ms });
        }
        self.last_jump = self.last_jump.filter(|jump| {
            // A clock that has jumped back to the right time is no problem.
            let is_still_off = jump.total_ms.saturating_abs() >= MIN_JUMP_MS;
            is_still_off && now.steady.since(jump.at.steady) < JUMP_RETENTION_MS
        });
    }

    /// The latest reading, for the next heartbeat.
    pub(crate) fn reading(&self) -> WallClockReport {
        let ms = self.last_reading.map_or(0, |last| last.wall_ms);
        WallClockReport { ms, jumped_ms: self.total_jump_ms() }
    }

    fn total_jump_ms(&self) -> i64 {
        self.last_jump.map_or(0, |jump| jump.total_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use leasehold_ledger::time::Moment;

    #[test]
    fn a_jump_is_reported_for_a_day_or_until_the_clock_is_right_again() {
        const YEAR_MS: i64 = 31_536_000_000;
        // The wall clock runs ahead of the steady clock by `ahead_ms`.
        let at = |ms: u64, ahead_ms| {
            let wall_ms = 1_795_608_000_000 + i64::try_from(ms).unwrap() + ahead_ms;
            Now { steady: Moment(ms), wall_ms }
        };
        let mut detector = ClockJumpDetector::default();
        // The jump that is reported at this moment.
        let mut jumped_ms = |now: Now| {
            detector.observe(now);
            assert_eq!(detector.reading().ms, now.wall_ms);
            detector.reading().jumped_ms
        };
        assert_eq!(jumped_ms(at(0, 0)), 0);
        assert_eq!(jumped_ms(at(1_000, 900)), 0, "a correction of 0.9 s is no jump");
        assert_eq!(jumped_ms(at(2_000, 900 + YEAR_MS)), YEAR_MS);
        assert_eq!(jumped_ms(at(3_000, 900 + YEAR_MS)), YEAR_MS);
        assert_eq!(jumped_ms(at(4_000, 900)), 0);
        assert_eq!(jumped_ms(at(5_000, -YEAR_MS)), -YEAR_MS - 900);
        assert_eq!(jumped_ms(at(5_000 + JUMP_RETENTION_MS, -YEAR_MS)), 0);
    }
}
