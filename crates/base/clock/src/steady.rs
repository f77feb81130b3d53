//! The implementation of the steady clock: a monotonic clock that counts suspends, and whose rate
//! NTP never changes. Its time is `MONOTONIC_RAW + (BOOTTIME − MONOTONIC)`, where the difference is
//! the time spent suspended.
//!
//! These three clocks and the wall clock can only be read one after another. To approximate one
//! instant, a sample measures how long its reads took, and is retried if that was too long.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};

/// The longest time, including suspends, in which all clocks of a sample may be read. A sample that
/// took longer is taken again. The limit is far below a millisecond, to which readings are rounded,
/// and far above the time that the reads take (~100 ns).
pub const SAMPLE_DURATION_NS_MAX: i128 = 50_000;

/// How many samples to take at most. If all of them take too long, because the thread is preempted
/// each time, the last one is used, although its error is larger. That does no harm. A sample takes
/// about 100 ns, so only a badly overloaded machine preempts four in a row. Such a machine delays
/// its responses by more than this error anyway.
const SAMPLES_MAX: usize = 4;

/// The latest time that a reading in this process has returned. No later reading may return less.
/// Without this value, that could happen: of two threads, the one that reads the clocks first may
/// return last.
static LATEST_MS: AtomicU64 = AtomicU64::new(0);

/// The steady clock and the wall clock at the same instant, in milliseconds.
pub(crate) fn reading() -> (u64, i64) {
    let mut sample = ClockSample::take();
    for _ in 1..SAMPLES_MAX {
        if sample.duration_ns <= SAMPLE_DURATION_NS_MAX {
            break;
        }
        sample = ClockSample::take();
    }
    (clamp_to_latest(sample.steady_ms()), sample.wall_ms())
}

/// Reads only `BOOTTIME`, in milliseconds. It counts suspends, but NTP may slew it.
pub(crate) fn boot_ms() -> u64 {
    let time = clock_gettime(ClockId::Boottime);
    time.tv_sec.unsigned_abs() * 1_000 + time.tv_nsec.unsigned_abs() / 1_000_000
}

/// All clocks, read one after another. `BOOTTIME` is read first and last, and `duration_ns` is the
/// time between these two reads. `BOOTTIME` continues during a suspend, so `duration_ns` also shows
/// a suspend between the reads. `MONOTONIC` would hide it.
struct ClockSample {
    /// Lags behind the true time by at most `duration_ns`. It is never ahead: `BOOTTIME` is read
    /// before `MONOTONIC`, so their difference can only be too small.
    steady_ns: i128,
    wall_ns: i128,
    duration_ns: i128,
}

impl ClockSample {
    fn take() -> Self {
        let boot = read_clock_ns(ClockId::Boottime);
        let monotonic = read_clock_ns(ClockId::Monotonic);
        let raw = read_clock_ns(ClockId::MonotonicRaw);
        let wall_ns = wall_ns();
        let duration_ns = read_clock_ns(ClockId::Boottime) - boot;
        Self { steady_ns: raw + (boot - monotonic), wall_ns, duration_ns }
    }

    fn steady_ms(&self) -> u64 {
        u64::try_from(self.steady_ns / NS_PER_MS).unwrap_or(0)
    }

    fn wall_ms(&self) -> i64 {
        i64::try_from(self.wall_ns.div_euclid(NS_PER_MS)).unwrap_or(i64::MAX)
    }
}

/// Returns `ms` or the latest earlier reading, whichever is larger, so that time never goes back.
fn clamp_to_latest(ms: u64) -> u64 {
    // Only the first reading in each millisecond writes. The others only load the value, so that
    // processors can share its cache line.
    let latest = LATEST_MS.load(Ordering::Relaxed);
    if ms <= latest { latest } else { LATEST_MS.fetch_max(ms, Ordering::Relaxed).max(ms) }
}

const NS_PER_MS: i128 = 1_000_000;

/// The wall clock is read through the C library, so that tests can make it wrong with `faketime`.
fn wall_ns() -> i128 {
    let to_ns = |time: Duration| i128::try_from(time.as_nanos()).unwrap_or(i128::MAX);
    match SystemTime::now().duration_since(UNIX_EPOCH) {
        Ok(since_epoch) => to_ns(since_epoch),
        Err(before_epoch) => -to_ns(before_epoch.duration()),
    }
}

fn read_clock_ns(clock: ClockId) -> i128 {
    let time = clock_gettime(clock);
    i128::from(time.tv_sec) * 1_000_000_000 + i128::from(time.tv_nsec)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant, SystemTime};

    use super::*;

    #[test]
    fn a_reading_never_goes_back_between_threads() {
        let latest = AtomicU64::new(0);
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for _ in 0..50_000 {
                        // The latest reading that a thread returned before this one began to read.
                        let before = latest.load(Ordering::SeqCst);
                        let (now, _) = reading();
                        assert!(now >= before, "{now} was read after {before}");
                        latest.fetch_max(now, Ordering::SeqCst);
                    }
                });
            }
        });
    }

    #[test]
    fn the_steady_clock_runs_at_the_normal_rate() {
        let start_ms = reading().0;
        let started_at = Instant::now();
        let mut elapsed = Duration::ZERO;
        while elapsed < Duration::from_millis(100) {
            elapsed = started_at.elapsed();
        }
        let counted = reading().0 - start_ms;
        // 100 ms have passed on the clock of `Instant`, which NTP may slew by up to a tenth.
        // Preemption can only add to `counted`.
        assert!((89..5_000).contains(&counted), "100 ms were counted as {counted} ms");
    }

    #[test]
    fn the_wall_clock_is_unix_time() {
        let before = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
        let (_, wall_ms) = reading();
        let ahead = i128::from(wall_ms) - i128::try_from(before.as_millis()).unwrap();
        assert!((-1..5_000).contains(&ahead), "{ahead} ms ahead");
    }

    #[test]
    fn suspended_time_counts() {
        let raw_ms = read_clock_ns(ClockId::MonotonicRaw) / NS_PER_MS;
        let suspended_ns = read_clock_ns(ClockId::Boottime) - read_clock_ns(ClockId::Monotonic);
        let min_ms = raw_ms + suspended_ns / NS_PER_MS - 1;
        assert!(i128::from(reading().0) >= min_ms);
    }
}
