//! Waits for conditions. If a condition does not come true in time, the test fails with a message.

use std::time::{Duration, Instant};

use leasehold_clock::Clock;
use leasehold_local_cluster::use_log::UseLog;

use crate::settings::ClusterSettings;

/// The time between two checks. It is much shorter than every duration that a test measures.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How late a machine may wake a task at most.
const MAX_WAKE_DELAY: Duration = Duration::from_secs(10);

/// Calls `look` until it returns something, and returns that. `what` names the condition for the
/// error message.
///
/// # Panics
/// If `look` has returned nothing after `within`.
pub async fn wait_until<Found>(
    what: &str,
    within: Duration,
    mut look: impl AsyncFnMut() -> Option<Found>,
) -> Found {
    let began = Instant::now();
    loop {
        if let Some(found) = look().await {
            return found;
        }
        assert!(began.elapsed() < within, "waited {within:?} in vain for this: {what}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until `time` has passed on the clock of engines and nodes.
///
/// # Panics
/// If that clock does not move.
pub async fn sleep_for(time: Duration) {
    let end_ms = Clock::Steady.now() + u64::try_from(time.as_millis()).expect("not for ages");
    wait_until("time passes", time + MAX_WAKE_DELAY, async || {
        (Clock::Steady.now() > end_ms).then_some(())
    })
    .await;
}

/// Waits for the lifetime of a checkout. After that, every checkout has lapsed that could not be
/// renewed meanwhile.
///
/// # Panics
/// If the clock does not move.
pub async fn sleep_checkout_ttl(shape: &ClusterSettings) {
    sleep_for(Duration::from_millis(shape.timings.checkout_ttl_ms)).await;
}

/// Waits until at least `calls` calls run.
///
/// # Panics
/// If fewer calls run after `within`.
pub async fn wait_for_running_calls(record: &UseLog, calls: usize, within: Duration) {
    wait_until(&format!("{calls} calls run"), within, async || {
        (record.calls_running(Clock::Steady.now()) >= calls).then_some(())
    })
    .await;
}

/// Waits until more than `calls` calls have begun.
///
/// # Panics
/// If no more have begun after `within`.
pub async fn wait_for_started_calls(record: &UseLog, calls: usize, within: Duration) {
    wait_until(&format!("{calls} calls have begun"), within, async || {
        (record.calls_started() > calls).then_some(())
    })
    .await;
}
