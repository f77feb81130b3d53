//! Discrete time for the model checker: true time in ticks, and what clocks show under worst-case
//! drift.
//!
//! A process that *holds* a lease or a checkout always has the slowest clock. A process that waits
//! to take it *back* always has the fastest one, even if both are the same process. Other clocks
//! are safer: a holder stops earlier, or a reclaimer waits longer. So this covers every clock
//! within the drift bound, even one whose rate changes, and clocks need no states of their own.

use leasehold_ledger::time::{Moment, Timings};

/// The number of whole ticks since an event. It stops at [`MAX_AGE`].
pub(crate) type Age = u8;

/// A tick is so long that rounding errors never add up to one.
const TICK_MS: u64 = 100_000;
/// A node lease lasts 2 ticks and a checkout 4 ticks. Clocks drift by up to 10 %, and the safety
/// margin is 1 ms. These are the shortest leases that `Timings::validate` accepts and in which a
/// heartbeat, its response and the end of the lease are at different ticks.
pub(crate) const TIMINGS: Timings = Timings {
    lease_ms: 2 * TICK_MS,
    heartbeat_ms: TICK_MS / 2,
    checkout_ttl_ms: 4 * TICK_MS,
    clock_drift_ppm: 100_000,
    margin_ms: 1,
    election_max_ms: 1,
};
/// How long an isolated home site may keep granting, in the check that allows it: one tick more
/// than a lease.
pub(crate) const AUTONOMY_MS: u64 = 3 * TICK_MS;
/// At this age, even the longest wait has passed: the one before frozen units are released.
pub(crate) const MAX_AGE: Age = 5;

/// What the slowest clock shows after `age` ticks.
pub(crate) fn slowest_clock_ms(age: Age) -> u64 {
    TIMINGS.shorten_for_drift(u64::from(age) * TICK_MS)
}

/// What the fastest clock shows after `age` ticks.
pub(crate) fn fastest_clock_ms(age: Age) -> u64 {
    TIMINGS.extend_for_drift(u64::from(age) * TICK_MS)
}

/// The time at `tick` on the clock with which a process records when it applied a log entry.
pub(crate) fn applied_at(tick: u32) -> Moment {
    Moment(u64::from(tick) * TIMINGS.extend_for_drift(TICK_MS))
}

/// The time at `tick` on the same clock, when the leader's allocator decides to end a lease or to
/// release units. That reading may be late by the safety margin.
pub(crate) fn decided_at(tick: u32) -> Moment {
    applied_at(tick) + TIMINGS.margin_ms
}

/// Whether an engine may use a checkout `age` ticks after it sent the request that was answered.
pub(crate) fn is_valid_at_engine(age: Age) -> bool {
    slowest_clock_ms(age) < TIMINGS.shorten_for_drift(TIMINGS.checkout_ttl_ms)
}

/// Whether a node may grant the units of a checkout again `age` ticks after it was granted or
/// renewed.
pub(crate) fn is_expired_at_grantor(age: Age) -> bool {
    fastest_clock_ms(age) >= TIMINGS.extend_for_drift(TIMINGS.checkout_ttl_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_wait_ends_at_the_first_tick_that_is_safe() {
        TIMINGS.validate().unwrap();
        assert!(is_valid_at_engine(3) && !is_valid_at_engine(4));
        assert!(!is_expired_at_grantor(3) && is_expired_at_grantor(4));
        let unfreeze_at = applied_at(0) + TIMINGS.unfreeze_after_ms();
        assert!(decided_at(3) < unfreeze_at && unfreeze_at <= decided_at(4));
        let end_at = applied_at(0) + TIMINGS.end_lease_after_ms();
        assert!(decided_at(1) < end_at && end_at <= decided_at(2));
        let end_at = applied_at(0) + TIMINGS.extend_for_drift(AUTONOMY_MS);
        assert!(decided_at(2) < end_at && end_at <= decided_at(3));
    }
}
