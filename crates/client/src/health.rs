//! Whether a node has served for long enough that running calls may move to it.

/// What the health checks of one node have shown.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeHealthTracker {
    /// `None` if the last check failed, or a request failed since.
    serving: Option<HealthyPeriod>,
    /// How often the node failed again soon.
    flap_count: u32,
}

/// A time in which each check has found the node serving.
#[derive(Clone, Debug)]
struct HealthyPeriod {
    first_ms: u64,
    last_ms: u64,
}

/// How long a node has to serve before calls move to it. A site that returns has all its nodes
/// again within seconds.
const SETTLE_MS: u64 = 10_000;
/// A node that fails again within this time has to serve for twice as long the next time. So calls
/// don't follow a node that comes and goes.
const FLAP_WINDOW_MS: u64 = 300_000;
/// The settling time is doubled at most five times, to about five minutes.
const MAX_FLAP_COUNT: u32 = 5;
/// After a longer pause between two checks, the time before that pause does not count.
const MAX_CHECK_GAP_MS: u64 = 15_000;

impl NodeHealthTracker {
    /// Records a check that found the node serving.
    pub(crate) fn on_serving(&mut self, now_ms: u64) {
        match &mut self.serving {
            Some(serving) if now_ms <= serving.last_ms + MAX_CHECK_GAP_MS => {
                serving.last_ms = now_ms
            }
            Some(_) | None => {
                self.serving = Some(HealthyPeriod { first_ms: now_ms, last_ms: now_ms })
            }
        }
    }

    /// Records a failed request, or an answer that the node can't serve.
    pub(crate) fn on_unhealthy(&mut self, now_ms: u64) {
        let Some(HealthyPeriod { first_ms, .. }) = self.serving.take() else { return };
        let is_relapse = now_ms < first_ms + self.settle_ms() + FLAP_WINDOW_MS;
        self.flap_count = if is_relapse { (self.flap_count + 1).min(MAX_FLAP_COUNT) } else { 0 };
    }

    /// Whether calls may move to the node.
    pub(crate) fn is_stable(&self, now_ms: u64) -> bool {
        self.serving.as_ref().is_some_and(|serving| {
            serving.first_ms + self.settle_ms() <= serving.last_ms
                && now_ms <= serving.last_ms + MAX_CHECK_GAP_MS
        })
    }

    fn settle_ms(&self) -> u64 {
        SETTLE_MS << self.flap_count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how long the node has to serve, from `from_ms` on, until calls may move to it.
    fn time_until_stable(health: &mut NodeHealthTracker, from_ms: u64) -> u64 {
        let mut checks = (from_ms..).step_by(5_000);
        let steady_ms = checks.find(|now_ms| {
            health.on_serving(*now_ms);
            health.is_stable(*now_ms)
        });
        steady_ms.unwrap() - from_ms
    }

    #[test]
    fn a_node_that_comes_and_goes_has_to_serve_for_longer_each_time() {
        let mut health = NodeHealthTracker::default();
        let mut waits = Vec::new();
        for outage in 0..8 {
            let back_ms = outage * 1_000_000;
            let wait_ms = time_until_stable(&mut health, back_ms);
            waits.push(wait_ms / 1_000);
            let lasts_ms = if outage == 6 { FLAP_WINDOW_MS } else { 1_000 };
            health.on_unhealthy(back_ms + wait_ms + lasts_ms);
            assert!(!health.is_stable(back_ms + wait_ms + lasts_ms));
        }
        assert_eq!(waits, [10, 20, 40, 80, 160, 320, 320, 10]);
    }

    #[test]
    fn checks_long_ago_say_nothing_about_a_node() {
        let mut health = NodeHealthTracker::default();
        assert_eq!(time_until_stable(&mut health, 0), 10_000);
        assert!(health.is_stable(10_000 + MAX_CHECK_GAP_MS));
        assert!(!health.is_stable(10_001 + MAX_CHECK_GAP_MS));
        assert_eq!(time_until_stable(&mut health, 100_000), 10_000);
    }
}
