//! Tests of the simulated clocks.

use leasehold_ledger::time::Moment;
use leasehold_machines::clock::{LocalClock, SECOND, WALL_START_MS};

#[test]
fn true_time_of_returns_the_first_time_at_which_the_clock_shows_a_moment() {
    for rate_ppm in [-100_000, -9_999, 0, 7, 10_000, 100_000] {
        let clock = LocalClock::new(rate_ppm, 12_345_678);
        for ms in [12_346, 12_400, 99_999, 1_234_567] {
            let true_time = clock.true_time_of(Moment(ms), 0);
            assert!(clock.moment(true_time) >= Moment(ms), "{rate_ppm} ppm, {ms} ms");
            assert!(clock.moment(true_time - 1) < Moment(ms), "{rate_ppm} ppm, {ms} ms");
        }
    }
}

#[test]
fn a_frozen_clock_stands_still_while_the_wall_clock_runs_on() {
    let mut clock = LocalClock::new(0, 0);
    clock.freeze(5 * SECOND, 10 * SECOND);
    let now = clock.now(15 * SECOND);
    assert_eq!(now.steady, Moment(5_000));
    assert_eq!(now.wall_ms, WALL_START_MS + 15_000);
    assert_eq!(clock.moment(16 * SECOND), Moment(6_000));
}
