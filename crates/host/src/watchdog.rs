//! A software watchdog: loops send pulses, and a thread of its own counts the checks without one.

use std::convert::Infallible;
use std::io;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use crate::blocking::spawn_detached;
use crate::lock_ignoring_poison;

/// The time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The time between two pulses of a loop.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);

/// Knows the loops that must keep running; cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Watchdog(Arc<Mutex<Vec<Arc<WatchedLoop>>>>);

/// The loop that has sent no pulse for the longest time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoopStall {
    pub name: &'static str,
    pub duration: Duration,
}

#[derive(Debug)]
struct WatchedLoop {
    name: &'static str,
    /// Each check adds a fixed time, and not the time since the last one. So a pause of the whole
    /// process, such as by `SIGSTOP` or a hypervisor, counts as one check.
    stalled_for: Mutex<Duration>,
}

/// Takes a loop off the watchdog's list when the loop ends, unless it ends by a panic.
struct WatchedLoopGuard {
    watchdog: Watchdog,
    watched_loop: Arc<WatchedLoop>,
}

impl Watchdog {
    /// Runs `work`, and sends pulses from the same task. The pulses stop if `work` blocks its
    /// thread or panics, or if its runtime stands still.
    pub async fn watch<T>(self, name: &'static str, work: impl Future<Output = T>) -> T {
        tokio::select! {
            biased;
            never = self.watch_with_probe(name, || async {}) => match never {},
            result = work => result,
        }
    }

    /// Watches a loop in another task: sends a pulse after each answer to `ask`.
    pub async fn watch_with_probe<Answer: Future<Output = ()>>(
        self,
        name: &'static str,
        ask: impl Fn() -> Answer,
    ) -> Infallible {
        let pulse = Arc::new(WatchedLoop { name, stalled_for: Mutex::default() });
        lock_ignoring_poison(&self.0).push(Arc::clone(&pulse));
        let registration = WatchedLoopGuard { watchdog: self, watched_loop: pulse };
        loop {
            ask().await;
            *lock_ignoring_poison(&registration.watched_loop.stalled_for) = Duration::ZERO;
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
    }

    /// Starts the thread that checks the loops four times a second, and passes each result to
    /// `on_check`. The thread ends when all clones of this watchdog are dropped.
    ///
    /// # Errors
    /// The system gives no thread.
    pub fn start(&self, mut on_check: impl FnMut(LoopStall) + Send + 'static) -> io::Result<()> {
        let loops = Arc::downgrade(&self.0);
        spawn_detached("watchdog", move || {
            while let Some(watchdog) = Weak::upgrade(&loops).map(Self) {
                watchdog.check().into_iter().for_each(&mut on_check);
                drop(watchdog);
                std::thread::sleep(CHECK_INTERVAL);
            }
        })
    }

    /// `None`: no loop is watched.
    fn check(&self) -> Option<LoopStall> {
        let pulses = lock_ignoring_poison(&self.0);
        let silences = pulses.iter().map(|pulse| {
            let mut silent_for = lock_ignoring_poison(&pulse.stalled_for);
            let lasted = *silent_for;
            *silent_for += CHECK_INTERVAL;
            LoopStall { name: pulse.name, duration: lasted }
        });
        silences.max_by_key(|silence| silence.duration)
    }
}

impl Drop for WatchedLoopGuard {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            lock_ignoring_poison(&self.watchdog.0)
                .retain(|pulse| !Arc::ptr_eq(pulse, &self.watched_loop));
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
    async fn a_loop_that_waits_is_alive_and_one_that_blocks_its_thread_is_silent() {
        let watchdog = Watchdog::default();
        let own = watchdog.clone();
        let task = tokio::spawn(own.watch("desk", pending::<()>()));
        assert_eq!(after_checks(&watchdog, 40).await.unwrap().duration, Duration::ZERO);
        // This thread is the loop's, and does not yield.
        let silence = std::iter::repeat_with(|| watchdog.check()).nth(19).flatten();
        assert_eq!(silence, Some(LoopStall { name: "desk", duration: Duration::from_secs(5) }));
        task.abort();
        assert_eq!(after_checks(&watchdog, 1).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_loop_that_panicked_or_does_not_answer_is_silent() {
        let (panicked, deaf) = (Watchdog::default(), Watchdog::default());
        let (one, other) = (panicked.clone(), deaf.clone());
        tokio::spawn(one.watch("engines", async { panic!("a bug") }));
        tokio::spawn(other.watch_with_probe("log", pending));
        tokio::task::yield_now().await;
        for watchdog in [panicked, deaf] {
            assert_eq!(after_checks(&watchdog, 8).await.unwrap().duration, Duration::from_secs(2));
        }
    }
}
