//! A software watchdog: loops send pulses, and a thread of its own counts the checks without one.

use std::convert::Infallible;
use std::io;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use crate::blocking::spawn;
use crate::locked;

/// The time between two checks.
const CHECK_EVERY: Duration = Duration::from_millis(250);
/// The time between two pulses of a loop.
const PULSE_EVERY: Duration = Duration::from_millis(200);

/// Knows the loops that must keep running; cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Watchdog(Arc<Mutex<Vec<Arc<Pulse>>>>);

/// The loop that has sent no pulse for the longest time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Silence {
    pub name: &'static str,
    pub lasted: Duration,
}

#[derive(Debug)]
struct Pulse {
    name: &'static str,
    /// Each check adds a fixed time, and not the time since the last one. So a pause of the whole
    /// process, such as by `SIGSTOP` or a hypervisor, counts as one check.
    silent_for: Mutex<Duration>,
}

/// Takes a loop off the watchdog's list when the loop ends, unless it ends by a panic.
struct Registration {
    watchdog: Watchdog,
    pulse: Arc<Pulse>,
}

impl Watchdog {
    /// Runs `work`, and sends pulses from the same task. The pulses stop if `work` blocks its
    /// thread or panics, or if its runtime stands still.
    pub async fn watch<T>(self, name: &'static str, work: impl Future<Output = T>) -> T {
        tokio::select! {
            biased;
            never = self.watch_answers(name, || async {}) => match never {},
            result = work => result,
        }
    }

    /// Watches a loop in another task: sends a pulse after each answer to `ask`.
    pub async fn watch_answers<Answer: Future<Output = ()>>(
        self,
        name: &'static str,
        ask: impl Fn() -> Answer,
    ) -> Infallible {
        let pulse = Arc::new(Pulse { name, silent_for: Mutex::default() });
        locked(&self.0).push(Arc::clone(&pulse));
        let registration = Registration { watchdog: self, pulse };
        loop {
            ask().await;
            *locked(&registration.pulse.silent_for) = Duration::ZERO;
            tokio::time::sleep(PULSE_EVERY).await;
        }
    }

    /// Starts the thread that checks the loops four times a second, and passes each result to
    /// `on_check`. The thread ends when all clones of this watchdog are dropped.
    ///
    /// # Errors
    /// The system gives no thread.
    pub fn start(&self, mut on_check: impl FnMut(Silence) + Send + 'static) -> io::Result<()> {
        let loops = Arc::downgrade(&self.0);
        spawn("watchdog", move || {
            while let Some(watchdog) = Weak::upgrade(&loops).map(Self) {
                watchdog.check().into_iter().for_each(&mut on_check);
                drop(watchdog);
                std::thread::sleep(CHECK_EVERY);
            }
        })
    }

    /// `None`: no loop is watched.
    fn check(&self) -> Option<Silence> {
        let pulses = locked(&self.0);
        let silences = pulses.iter().map(|pulse| {
            let mut silent_for = locked(&pulse.silent_for);
            let lasted = *silent_for;
            *silent_for += CHECK_EVERY;
            Silence { name: pulse.name, lasted }
        });
        silences.max_by_key(|silence| silence.lasted)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            locked(&self.watchdog.0).retain(|pulse| !Arc::ptr_eq(pulse, &self.pulse));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::time::sleep;

    use super::*;

    async fn after_checks(watchdog: &Watchdog, checks: u32) -> Option<Silence> {
        for _ in 0..checks {
            watchdog.check();
            sleep(CHECK_EVERY).await;
        }
        watchdog.check()
    }

    #[tokio::test(start_paused = true)]
    async fn a_loop_that_waits_is_alive_and_one_that_blocks_its_thread_is_silent() {
        let watchdog = Watchdog::default();
        let own = watchdog.clone();
        let task = tokio::spawn(own.watch("desk", pending::<()>()));
        assert_eq!(after_checks(&watchdog, 40).await.unwrap().lasted, Duration::ZERO);
        // This thread is the loop's, and does not yield.
        let silence = std::iter::repeat_with(|| watchdog.check()).nth(19).flatten();
        assert_eq!(silence, Some(Silence { name: "desk", lasted: Duration::from_secs(5) }));
        task.abort();
        assert_eq!(after_checks(&watchdog, 1).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_loop_that_panicked_or_does_not_answer_is_silent() {
        let (panicked, deaf) = (Watchdog::default(), Watchdog::default());
        let (one, other) = (panicked.clone(), deaf.clone());
        tokio::spawn(one.watch("engines", async { panic!("a bug") }));
        tokio::spawn(other.watch_answers("log", pending));
        tokio::task::yield_now().await;
        for watchdog in [panicked, deaf] {
            assert_eq!(after_checks(&watchdog, 8).await.unwrap().lasted, Duration::from_secs(2));
        }
    }
}
