//! Flap damping for one node: decides whether the node has been healthy for long enough that the
//! client may move checkouts (licenses in use) to it from other nodes.
//!
//! The router (`router.rs`) keeps one tracker for each node, and feeds it the results of health
//! checks and failed requests. A node is stable after 10 s of successful checks. Each time it fails
//! again soon, that settling time doubles: 20, 40, 80, 160, and at most 320 s. It returns to 10 s
//! if the node stays healthy for 5 minutes after it has settled.

/// What the health checks of one node have shown.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeHealthTracker {
    /// `None` if the last check failed, or a request failed since.
    serving: Option<HealthyPeriod>,
    /// How many times in a row the node has failed again soon after it recovered.
    flap_count: u32,
}

/// A run of successful health checks, with the times of the first and the last one.
#[derive(Clone, Debug)]
struct HealthyPeriod {
    first_ms: u64,
    last_ms: u64,
}

/// How long a node must be healthy before checkouts move to it. A site that recovers has all its
/// nodes back within seconds.
const SETTLE_MS: u64 = 10_000;
/// If a node fails while it settles, or within this time afterwards, its settling time doubles.
/// This keeps checkouts from moving back and forth when a node flaps.
const FLAP_WINDOW_MS: u64 = 300_000;
/// The settling time is doubled at most five times, to about five minutes.
const MAX_FLAP_COUNT: u32 = 5;
/// A longer gap between two checks ends a healthy period, because the node's state in the gap is
/// unknown.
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
        let is_flap = now_ms < first_ms + self.settle_ms() + FLAP_WINDOW_MS;
        self.flap_count = if is_flap { (self.flap_count + 1).min(MAX_FLAP_COUNT) } else { 0 };
    }

    /// Whether checkouts may move to the node.
    pub(crate) fn is_stable(&self, now_ms: u64) -> bool {
        self.serving.as_ref().is_some_and(|serving| {
            let has_settled = serving.first_ms + self.settle_ms() <= serving.last_ms;
            has_settled && now_ms <= serving.last_ms + MAX_CHECK_GAP_MS
        })
    }

    fn settle_ms(&self) -> u64 {
        SETTLE_MS << self.flap_count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Passes a health check every 5 s from `from_ms` on. Returns how long the node takes to become
    /// stable.
    fn time_until_stable(health: &mut NodeHealthTracker, from_ms: u64) -> u64 {
        let mut checks = (from_ms..).step_by(5_000);
        let stable_at_ms = checks.find(|now_ms| {
            health.on_serving(*now_ms);
            health.is_stable(*now_ms)
        });
        stable_at_ms.unwrap() - from_ms
    }

    #[test]
    fn the_settling_time_doubles_each_time_a_node_flaps() {
        let mut health = NodeHealthTracker::default();
        let mut waits = Vec::new();
        for outage in 0..8 {
            let recovered_ms = outage * 1_000_000;
            let wait_ms = time_until_stable(&mut health, recovered_ms);
            waits.push(wait_ms / 1_000);
            let uptime_ms = if outage == 6 { FLAP_WINDOW_MS } else { 1_000 };
            health.on_unhealthy(recovered_ms + wait_ms + uptime_ms);
            assert!(!health.is_stable(recovered_ms + wait_ms + uptime_ms));
        }
        assert_eq!(waits, [10, 20, 40, 80, 160, 320, 320, 10]);
    }

    #[test]
    fn stale_health_checks_do_not_make_a_node_stable() {
        let mut health = NodeHealthTracker::default();
        assert_eq!(time_until_stable(&mut health, 0), 10_000);
        assert!(health.is_stable(10_000 + MAX_CHECK_GAP_MS));
        assert!(!health.is_stable(10_001 + MAX_CHECK_GAP_MS));
        assert_eq!(time_until_stable(&mut health, 100_000), 10_000);
    }
}
