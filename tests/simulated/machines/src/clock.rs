//! Simulated clocks with drift. Only the simulator knows the true time. Each machine and each
//! engine reads a [`LocalClock`] of its own: a steady (monotonic) clock that runs too fast or too
//! slow, and a wall clock. Faults can freeze the first and step the second.

use leasehold_ledger::time::{Moment, Now};

/// Noon of 2026-11-25 in Unix milliseconds: far from a change of the calendar day.
pub const WALL_START_MS: i64 = 1_795_608_000_000;

/// True time in microseconds since the run began.
pub type TrueTime = u64;

pub const MS: TrueTime = 1_000;
pub const SECOND: TrueTime = 1_000 * MS;

/// The time from the start of a run to the next calendar day.
pub const NOON_TO_MIDNIGHT_MS: u64 = 12 * 3_600_000;
const PPM: i64 = 1_000_000;

/// A steady clock whose rate has a fixed error, and the wall clock of the same machine.
#[derive(Clone, Debug, Default)]
pub struct LocalClock {
    /// The error of the steady clock's rate, in parts per million.
    rate_ppm: i64,
    /// The steady clock shows `base_steady` until the true time `base_true`, and runs from then on.
    base_true: TrueTime,
    base_steady: TrueTime,
    wall_offset_ms: i64,
}

impl LocalClock {
    /// If `rate_ppm` is above zero, the clock is fast. `offset` is what it shows at the start.
    pub fn new(rate_ppm: i64, offset: TrueTime) -> Self {
        Self { rate_ppm, base_true: 0, base_steady: offset, wall_offset_ms: 0 }
    }

    /// What the steady clock shows at the true time `at`, in microseconds.
    fn steady(&self, at: TrueTime) -> TrueTime {
        let true_elapsed = i128::from(at.saturating_sub(self.base_true));
        let local_elapsed = true_elapsed * i128::from(PPM + self.rate_ppm) / i128::from(PPM);
        self.base_steady + TrueTime::try_from(local_elapsed).unwrap_or(0)
    }

    pub fn moment(&self, at: TrueTime) -> Moment {
        Moment(self.steady(at) / MS)
    }

    pub fn now(&self, at: TrueTime) -> Now {
        let since_start = i64::try_from(at / MS).unwrap_or(i64::MAX);
        let wall_ms = WALL_START_MS + self.wall_offset_ms + since_start;
        Now { steady: self.moment(at), wall_ms }
    }

    /// The first true time at which this clock shows `moment`, but not before `at`.
    pub fn true_time_of(&self, moment: Moment, at: TrueTime) -> TrueTime {
        let target = moment.0.saturating_mul(MS);
        let local_elapsed = i128::from(target.saturating_sub(self.base_steady));
        let rate = i128::from(PPM + self.rate_ppm);
        // Convert clock time to true time, rounding up.
        let true_elapsed = (local_elapsed * i128::from(PPM) + rate - 1) / rate;
        let mut true_time = self
            .base_true
            .saturating_add(TrueTime::try_from(true_elapsed).unwrap_or(TrueTime::MAX));
        // Rounding of the two divisions differs by a microsecond at most.
        while true_time < TrueTime::MAX && self.steady(true_time) < target {
            true_time += 1;
        }
        true_time.max(at)
    }

    /// Stops the steady clock at `at` for `duration`. The wall clock keeps running.
    pub fn freeze(&mut self, at: TrueTime, duration: TrueTime) {
        self.base_steady = self.steady(at);
        self.base_true = at + duration;
    }

    /// Ends a freeze early: if the steady clock is stopped, it continues at `at`.
    pub fn unfreeze(&mut self, at: TrueTime) {
        self.base_true = self.base_true.min(at);
    }

    pub fn step_wall(&mut self, by_ms: i64) {
        self.wall_offset_ms += by_ms;
    }
}
