//! A software watchdog that detects event loops that hang.
//!
//! Each watched loop has a stall timer, which it resets with a heartbeat every 500 ms. A dedicated
//! thread advances all timers every 250 ms, and passes the longest stall to a callback. The server
//! decides there whether the process is still alive.

use std::io;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use crate::blocking::spawn_detached;
use crate::lock_ignoring_poison;

/// The time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The time between two heartbeats of a loop.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);

/// The list of the loops that must keep running; cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Watchdog(Arc<Mutex<Vec<Arc<WatchedLoop>>>>);

/// The loop that has sent no heartbeat for the longest time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoopStall {
    pub name: &'static str,
    pub duration: Duration,
}

#[derive(Debug)]
struct WatchedLoop {
    name: &'static str,
    /// Each check adds [`CHECK_INTERVAL`], not the time that has really passed. So if `SIGSTOP` or
    /// a hypervisor pauses the whole process, the timer advances only once, and no loop seems hung.
    stalled_for: Mutex<Duration>,
}

/// Takes a loop off the watchdog's list when the loop ends. After a panic the loop stays on the
/// list, so it is reported as stalled.
struct WatchedLoopGuard {
    watchdog: Watchdog,
    watched_loop: Arc<WatchedLoop>,
}

impl Watchdog {
    /// Runs `work`, and sends heartbeats from the same task. The heartbeats stop if `work` blocks
    /// its thread or panics, or if its runtime hangs.
    pub async fn watch<T>(self, name: &'static str, work: impl Future<Output = T>) -> T {
        tokio::select! {
            biased;
            never = self.watch_with_probe(name, || async {}) => match never {},
            result = work => result,
        }
    }

    /// Watches a loop in another task: sends a heartbeat each time that `probe` completes.
    pub async fn watch_with_probe<Probe: Future<Output = ()>>(
        self,
        name: &'static str,
        probe: impl Fn() -> Probe,
    ) -> ! {
        let watched_loop = Arc::new(WatchedLoop { name, stalled_for: Mutex::default() });
        lock_ignoring_poison(&self.0).push(Arc::clone(&watched_loop));
        let guard = WatchedLoopGuard { watchdog: self, watched_loop };
        loop {
            probe().await;
            *lock_ignoring_poison(&guard.watched_loop.stalled_for) = Duration::ZERO;
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
    }

    /// Starts the thread that checks the loops four times a second, and passes each result to
    /// `on_check`. The thread ends when all clones of this watchdog are dropped.
    ///
    /// # Errors
    /// The OS can't start a thread.
    pub fn start(&self, mut on_check: impl FnMut(LoopStall) + Send + 'static) -> io::Result<()> {
        let loops = Arc::downgrade(&self.0);
        spawn_detached("watchdog", move || {
            while let Some(watchdog) = Weak::upgrade(&loops).map(Self) {
                if let Some(stall) = watchdog.check() {
                    on_check(stall);
                }
                // Hold no strong reference during the sleep.
                drop(watchdog);
                std::thread::sleep(CHECK_INTERVAL);
            }
        })
    }

    /// Advances all stall timers. Returns the longest stall, or `None` if no loop is watched.
    fn check(&self) -> Option<LoopStall> {
        let loops = lock_ignoring_poison(&self.0);
        let stalls = loops.iter().map(|watched_loop| {
            let mut stalled_for = lock_ignoring_poison(&watched_loop.stalled_for);
            let duration = *stalled_for;
            *stalled_for += CHECK_INTERVAL;
            LoopStall { name: watched_loop.name, duration }
        });
        stalls.max_by_key(|stall| stall.duration)
    }
}

impl Drop for WatchedLoopGuard {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            lock_ignoring_poison(&self.watchdog.0)
                .retain(|watched_loop| !Arc::ptr_eq(watched_loop, &self.watched_loop));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::time::sleep;

    use super::*;

    async fn after_checks(watchdog: &Watchdog, checks: u32) -> Option<LoopStall> {
        for _ in 0..checks {
            watchdog.check();
            sleep(CHECK_INTERVAL).await;
        }
        watchdog.check()
    }

    #[tokio::test(start_paused = true)]
    async fn a_loop_that_waits_is_alive_and_one_that_blocks_its_thread_is_stalled() {
        let watchdog = Watchdog::default();
        let handle = watchdog.clone();
        let task = tokio::spawn(handle.watch("grantor", pending::<()>()));
        let before = after_checks(&watchdog, 40).await.unwrap().duration;
        assert!(before < HEARTBEAT_INTERVAL);
        // This thread is the loop's, and does not yield.
        let stall = std::iter::repeat_with(|| watchdog.check()).nth(19).flatten();
        assert_eq!(
            stall,
            Some(LoopStall { name: "grantor", duration: before + Duration::from_secs(5) })
        );
        task.abort();
        assert_eq!(after_checks(&watchdog, 1).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_loop_that_panicked_or_does_not_respond_is_stalled() {
        let panicked = Watchdog::default();
        let unresponsive = Watchdog::default();
        tokio::spawn(panicked.clone().watch("engines", async { panic!("a bug") }));
        tokio::spawn(unresponsive.clone().watch_with_probe("log", pending));
        tokio::task::yield_now().await;
        for watchdog in [panicked, unresponsive] {
            assert_eq!(after_checks(&watchdog, 8).await.unwrap().duration, Duration::from_secs(2));
        }
    }
}
