//! Polling helpers for tests. Each waits for a condition, and fails the test with a message if it
//! times out. A *call* is a phone call of a simulated engine, which holds a license while it runs.

use std::time::{Duration, Instant};

use leasehold_clock::Clock;
use leasehold_local_cluster::use_log::UseLog;

use crate::settings::ClusterSettings;

/// The time between two polls. It is much shorter than every duration that a test measures.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The longest delay with which the machine may wake a task.
const MAX_WAKE_DELAY: Duration = Duration::from_secs(10);

/// Calls `poll` until it returns `Some`, and returns that value. `description` names the condition
/// in the panic message.
///
/// # Panics
/// If `poll` has returned nothing after `timeout`.
pub async fn wait_until<T>(
    description: &str,
    timeout: Duration,
    mut poll: impl AsyncFnMut() -> Option<T>,
) -> T {
    let started_at = Instant::now();
    loop {
        if let Some(value) = poll().await {
            return value;
        }
        assert!(
            started_at.elapsed() < timeout,
            "waited {timeout:?} in vain for this: {description}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until `duration` has passed on the clock of engines and nodes.
///
/// # Panics
/// If that clock does not move.
pub async fn sleep_for(duration: Duration) {
    let end_ms = Clock::Steady.now() + u64::try_from(duration.as_millis()).expect("not for ages");
    wait_until("time passes", duration + MAX_WAKE_DELAY, async || {
        (Clock::Steady.now() > end_ms).then_some(())
    })
    .await;
}

/// Waits for one checkout TTL. After that, every checkout that could not be renewed in the meantime
/// has lapsed.
///
/// # Panics
/// If the clock does not move.
pub async fn sleep_checkout_ttl(settings: &ClusterSettings) {
    sleep_for(Duration::from_millis(settings.timings.checkout_ttl_ms)).await;
}

/// Waits until at least `calls` calls run.
///
/// # Panics
/// If fewer calls run after `timeout`.
pub async fn wait_for_running_calls(use_log: &UseLog, calls: usize, timeout: Duration) {
    wait_until(&format!("{calls} calls run"), timeout, async || {
        (use_log.calls_running(Clock::Steady.now()) >= calls).then_some(())
    })
    .await;
}

/// Waits until more than `calls` calls have begun.
///
/// # Panics
/// If no more have begun after `timeout`.
pub async fn wait_for_started_calls(use_log: &UseLog, calls: usize, timeout: Duration) {
    wait_until(&format!("{calls} calls have begun"), timeout, async || {
        (use_log.calls_started() > calls).then_some(())
    })
    .await;
}
