//! Flap damping for one node: decides whether the node has been healthy for long enough that the
//! client may move checkouts (licenses in use) to it from other nodes.
//!
//! A node is stable 10 s after it has recovered. Each time it fails again soon, that settling time
//! doubles: 20, 40, 80, 160, and at most 320 s. It returns to 10 s if the node stays healthy for
//! 5 minutes after it has settled.

#[derive(Clone, Debug, Default)]
pub(crate) struct FlapDamper {
    is_unhealthy: bool,
    /// When the node settles after its last recovery. `None`: it has had none.
    settled_at_ms: Option<u64>,
    /// How many times in a row the node has failed again soon after it recovered.
    flap_count: u32,
}

/// A site that recovers has all its nodes back within this time.
const SETTLE_MS: u64 = 10_000;
const FLAP_WINDOW_MS: u64 = 300_000;
const MAX_FLAP_COUNT: u32 = 5;

impl FlapDamper {
    /// For a new node, which has to settle first.
    pub(crate) fn unproven() -> Self {
        Self { is_unhealthy: true, ..Self::default() }
    }

    pub(crate) fn on_serving(&mut self, now_ms: u64) {
        if std::mem::take(&mut self.is_unhealthy) {
            self.settled_at_ms = Some(now_ms + (SETTLE_MS << self.flap_count));
        }
    }

    pub(crate) fn on_unhealthy(&mut self, now_ms: u64) {
        if !std::mem::replace(&mut self.is_unhealthy, true) {
            let is_flap = self.settled_at_ms.is_some_and(|at_ms| now_ms < at_ms + FLAP_WINDOW_MS);
            self.flap_count = if is_flap { (self.flap_count + 1).min(MAX_FLAP_COUNT) } else { 0 };
        }
    }

    pub(crate) fn is_stable(&self, now_ms: u64) -> bool {
        !self.is_unhealthy && self.settled_at_ms.is_none_or(|at_ms| at_ms <= now_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_settling_time_doubles_each_time_a_node_flaps() {
        let mut damper = FlapDamper::unproven();
        let mut waits_s = Vec::new();
        for outage in 0..8 {
            let recovered_ms = outage * 1_000_000;
            damper.on_serving(recovered_ms);
            let wait_s = (0..999).find(|s| damper.is_stable(recovered_ms + s * 1_000)).unwrap();
            waits_s.push(wait_s);
            let uptime_ms = if outage == 6 { FLAP_WINDOW_MS } else { 1_000 };
            let failed_ms = recovered_ms + wait_s * 1_000 + uptime_ms;
            damper.on_unhealthy(failed_ms);
            assert!(!damper.is_stable(failed_ms));
        }
        assert_eq!(waits_s, [10, 20, 40, 80, 160, 320, 320, 10]);
    }
}
