//! The clock that measures leases and checkouts, and its substitutes for tests.
//!
//! The *steady clock* counts the time in which the machine was suspended. NTP never *slews* this
//! clock, which means that NTP never changes the clock's rate. No single clock of the kernel has
//! both properties.
//!
//! NTP may slew `BOOTTIME` and `MONOTONIC` by several percent. `MONOTONIC_RAW` stops during a
//! suspend, as do the `Instant`s of std and tokio. So the steady clock is a sum of three clocks:
//!
//! `MONOTONIC_RAW + (BOOTTIME − MONOTONIC)`
//!
//! The difference in parentheses is the time spent suspended. NTP slews both of its clocks alike,
//! so slewing cancels out.
//!
//! A reading is the time since this machine was booted. Such a time has no meaning on another
//! machine, so nodes send each other only durations.
//!
//! Invariants of [`Clock::Steady`]: within a process, its time never goes back. The kernel's clocks
//! can only be read one after another, so a reading may lag behind the true time. It lags by at
//! most [`SAMPLE_DURATION_NS_MAX`] and the rounding to a millisecond, unless the thread is
//! preempted repeatedly while it reads the clocks. Linux only.

mod deadline;
mod steady;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

pub use deadline::SharedDeadline;
pub use steady::SAMPLE_DURATION_NS_MAX;

/// A source of steady and of wall-clock time, cheap to clone.
#[derive(Clone, Debug, Default)]
pub enum Clock {
    /// This machine's clocks.
    #[default]
    Steady,
    /// A clock that moves only when a test moves it.
    Manual(ManualClock),
    /// A clock whose time a simulation computes.
    Simulated(SimulatedClock),
}

impl Clock {
    /// Milliseconds on the steady clock, which counts suspends and is never slewed.
    #[must_use]
    pub fn now(&self) -> u64 {
        self.reading().0
    }

    /// Unix time in milliseconds. This clock may jump, so no decision about safety may depend on
    /// it.
    #[must_use]
    pub fn wall_ms(&self) -> i64 {
        self.reading().1
    }

    /// `(steady_ms, wall_ms)`, both at the same instant. With two such pairs, a caller can compare
    /// how far each clock has advanced. If the wall clock has advanced further, the steady clock
    /// may have stopped for some time, as in a virtual machine that was paused.
    #[must_use]
    pub fn reading(&self) -> (u64, i64) {
        match self {
            Clock::Steady => steady::reading(),
            Clock::Manual(clock) => clock.reading(),
            Clock::Simulated(clock) => clock.reading(),
        }
    }
}

/// Steady and wall-clock time under a test's control; clones share one time.
#[derive(Clone, Debug, Default)]
pub struct ManualClock {
    time: Arc<ManualClockState>,
}

#[derive(Debug, Default)]
struct ManualClockState {
    steady_ms: AtomicU64,
    wall_ms: AtomicI64,
}

impl ManualClock {
    /// A clock that is stopped at these times.
    #[must_use]
    pub fn at(steady_ms: u64, wall_ms: i64) -> Self {
        let time = ManualClockState { steady_ms: steady_ms.into(), wall_ms: wall_ms.into() };
        Self { time: Arc::new(time) }
    }

    /// Advances both clocks by `ms`.
    pub fn advance(&self, ms: u64) {
        self.time.steady_ms.fetch_add(ms, Ordering::SeqCst);
        self.step_wall(i64::try_from(ms).unwrap_or(i64::MAX));
    }

    /// Makes the wall clock jump by `ms`, and not the steady clock. This happens when NTP sets the
    /// time, and after a virtual machine was paused.
    pub fn step_wall(&self, ms: i64) {
        self.time.wall_ms.fetch_add(ms, Ordering::SeqCst);
    }

    fn reading(&self) -> (u64, i64) {
        (self.time.steady_ms.load(Ordering::SeqCst), self.time.wall_ms.load(Ordering::SeqCst))
    }
}

/// A clock that gets `(steady_ms, wall_ms)` from a function. A simulation can compute them from its
/// own time, and add the error that it wants this clock to have.
#[derive(Clone)]
pub struct SimulatedClock {
    reading: Arc<dyn Fn() -> (u64, i64) + Send + Sync>,
}

impl SimulatedClock {
    #[must_use]
    pub fn new(reading: impl Fn() -> (u64, i64) + Send + Sync + 'static) -> Self {
        Self { reading: Arc::new(reading) }
    }

    fn reading(&self) -> (u64, i64) {
        (self.reading)()
    }
}

impl fmt::Debug for SimulatedClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimulatedClock").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manual_clock_moves_only_when_a_test_moves_it() {
        let manual = ManualClock::at(5, 1_000);
        let clock = Clock::Manual(manual.clone());
        assert_eq!(clock.reading(), (5, 1_000));
        manual.advance(7);
        assert_eq!((clock.now(), clock.wall_ms()), (12, 1_007));
        manual.step_wall(-500);
        assert_eq!(clock.reading(), (12, 507));
    }
}
