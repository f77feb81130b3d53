//! A lock-free deadline that one thread sets, and that any thread can check very quickly. The
//! client SDK keeps the expiry of a license checkout in it, so that a program can check its license
//! often.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::{Clock, steady};

/// A time on the steady clock. No function takes a lock or allocates.
///
/// The steady clock counts suspends, and NTP never changes its rate. Reading it takes five reads of
/// the kernel's clocks. While the deadline is far away, a fast path reads only `BOOTTIME`, once.
#[derive(Debug)]
pub struct SharedDeadline {
    clock: Clock,
    at_ms: AtomicU64,
    /// Before this time of `BOOTTIME`, the deadline has certainly not passed.
    fast_path_until_ms: AtomicU64,
}

impl SharedDeadline {
    /// A deadline that has passed.
    #[must_use]
    pub fn new(clock: Clock) -> Self {
        Self { clock, at_ms: AtomicU64::new(0), fast_path_until_ms: AtomicU64::new(0) }
    }

    /// Moves the deadline. Only one thread may call this.
    pub fn set(&self, at_ms: u64) {
        let fast_path_until_ms = match self.clock {
            Clock::Steady => {
                let boot_ms = steady::boot_ms();
                fast_path_until(boot_ms, at_ms.saturating_sub(self.clock.now()))
            }
            // These clocks are unrelated to `BOOTTIME`, so they have no fast path.
            Clock::Manual(_) | Clock::Simulated(_) => 0,
        };
        self.fast_path_until_ms.store(fast_path_until_ms, Ordering::SeqCst);
        self.at_ms.store(at_ms, Ordering::SeqCst);
    }

    #[must_use]
    pub fn has_passed(&self) -> bool {
        steady::boot_ms() >= self.fast_path_until_ms.load(Ordering::SeqCst)
            && self.remaining_ms() == 0
    }

    /// The time until the deadline. 0: it has passed.
    #[must_use]
    pub fn remaining_ms(&self) -> u64 {
        match self.at_ms.load(Ordering::SeqCst) {
            0 => 0,
            at_ms => at_ms.saturating_sub(self.clock.now()),
        }
    }
}

/// Returns the `BOOTTIME` before which `remaining_ms` has certainly not elapsed.
///
/// Linux lets NTP slow `BOOTTIME` down by little more than a tenth. So while `BOOTTIME` has
/// advanced by less than three quarters of a duration, that duration can't be over. 2 ms are
/// subtracted, because `BOOTTIME` and the steady clock are each rounded to milliseconds. With 30 s
/// remaining, the fast path ends after 22,498 ms.
fn fast_path_until(boot_ms: u64, remaining_ms: u64) -> u64 {
    boot_ms.saturating_add(remaining_ms / 4 * 3).saturating_sub(2)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ManualClock;

    #[test]
    fn a_deadline_passes_with_its_own_clock() {
        let manual = ManualClock::at(5, 0);
        let deadline = SharedDeadline::new(Clock::Manual(manual.clone()));
        assert!(deadline.has_passed());
        deadline.set(30_005);
        manual.advance(29_999);
        assert_eq!((deadline.has_passed(), deadline.remaining_ms()), (false, 1));
        manual.advance(1);
        assert!(deadline.has_passed());
    }

    #[test]
    fn the_fast_path_never_extends_a_deadline() {
        let deadline = SharedDeadline::new(Clock::Steady);
        deadline.set(Clock::Steady.now() + 60_000);
        assert!(!deadline.has_passed());
        let at_ms = Clock::Steady.now() + 20;
        deadline.set(at_ms);
        while Clock::Steady.now() < at_ms {}
        assert!(deadline.has_passed());
    }
}
