//! Two signs that a listener's worker can't keep up. A burst of requests, or one pause of the process, gives neither.

use std::time::Duration;

use tokio::time::Instant;

/// How long a sign must last.
const OVERLOADED_AFTER: Duration = Duration::from_millis(500);
const TARGET_DELAY: Duration = Duration::from_millis(200);
/// Far longer than any step of a worker that gets a processor.
const STALL: Duration = Duration::from_millis(50);
/// A container's CPU limit stops a process once in each 100 ms.
const MAX_TIME_BETWEEN_STALLS: Duration = Duration::from_millis(250);

/// A queue that stays long, as in CoDel (K. Nichols and V. Jacobson, "Controlling Queue Delay", 2012).
#[derive(Default)]
pub(super) struct StandingQueue {
    late_since: Option<Instant>,
}

impl StandingQueue {
    pub(super) fn on_dequeued(&mut self, now: Instant, queued_at: Instant) {
        self.late_since = (now - queued_at > TARGET_DELAY).then(|| self.late_since.unwrap_or(now));
    }

    pub(super) fn is_overloaded(&self) -> bool {
        self.late_since.is_some_and(|since| since.elapsed() >= OVERLOADED_AFTER)
    }
}

/// The system stops the worker again and again. Its queue may be short, but Raft's threads are stopped, too.
#[derive(Default)]
pub(super) struct Starvation {
    /// The first and the last of the stalls that have followed each other.
    stalls: Option<(Instant, Instant)>,
}

impl Starvation {
    /// Records that one step of the worker has taken from `began` until `now`.
    pub(super) fn on_step(&mut self, began: Instant, now: Instant) {
        if now - began >= STALL {
            let earlier = self.stalls.filter(|(_, last)| now - *last <= MAX_TIME_BETWEEN_STALLS);
            self.stalls = Some((earlier.map_or(now, |(first, _)| first), now));
        }
    }

    pub(super) fn is_overloaded(&self) -> bool {
        self.stalls.is_some_and(|(first, last)| {
            last - first >= OVERLOADED_AFTER && last.elapsed() <= MAX_TIME_BETWEEN_STALLS
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn after(ms: u64) -> Instant {
        tokio::time::advance(Duration::from_millis(ms)).await;
        Instant::now()
    }

    #[tokio::test(start_paused = true)]
    async fn a_queue_that_stays_long_is_an_overload_and_a_pause_is_none() {
        let (mut queue, queued_at) = (StandingQueue::default(), Instant::now());
        for (ms, is_overloaded) in [(15_000, false), (499, false), (1, true)] {
            queue.on_dequeued(after(ms).await, queued_at);
            assert_eq!(queue.is_overloaded(), is_overloaded, "{ms}");
        }
        queue.on_dequeued(Instant::now(), Instant::now());
        assert!(!queue.is_overloaded());
    }

    #[tokio::test(start_paused = true)]
    async fn stalls_that_follow_each_other_are_an_overload_until_they_end() {
        let mut starvation = Starvation::default();
        for ms in [15_000, 100, 100, 100, 100, 100] {
            assert!(!starvation.is_overloaded());
            starvation.on_step(Instant::now(), after(ms).await);
        }
        assert!(starvation.is_overloaded());
        after(300).await;
        assert!(!starvation.is_overloaded());
    }
}
