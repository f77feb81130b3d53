//! The engines of two data centers, and the verdicts on what they saw.
//!
//! The SDK does not tell from which set a unit is. So each set also has a *marker*, a feature that the other one
//! lacks. Both sites always want more of each marker than there is, and would get any unit that is granted twice.

use std::time::Duration;

use leasehold_client::ClientConfig;
use leasehold_clock::Clock;
use leasehold_cluster_tests::{
    CallPattern, EngineGroup, RedialPolicy, assert_not_over_issued, wait_for_running_calls,
    wait_until,
};
use leasehold_ledger::time::Timings;

use super::TIMEOUT;

/// Each set has these units.
pub(super) const UNITS: (&str, u64) = ("asr.tier1", 40);
pub(crate) const PRODUCTION_MARKER: (&str, u64) = ("marker.production", 2);
pub(crate) const SPARE_MARKER: (&str, u64) = ("marker.spare", 2);
/// The phone lines use 36 units, and all belong to this tenant.
pub(super) const POLICY: &str = "soft_caps = true\n[tenants.acme]\nclients = [\"*\"]\ncap = { \"asr.tier1\" = 38 }\n[tenants.default]";
/// Each site has this many engines with long calls, and as many with short ones.
const ENGINES: [(&str, usize, CallPattern); 2] = [("east", 4, LONG_CALLS), ("west", 2, WEST_CALLS)];
const LONG_CALLS: CallPattern = CallPattern {
    features: &[(UNITS.0, 1)],
    concurrent_calls: 3,
    duration_range_ms: (3_600_000, 3_600_000),
    wait_ms: 0,
};
/// These stay on the backup set until they end, because engines move no call away from their own site.
const WEST_CALLS: CallPattern = CallPattern { duration_range_ms: (35_000, 50_000), ..LONG_CALLS };
const SHORT_CALLS: CallPattern = CallPattern { duration_range_ms: (1_000, 5_000), ..LONG_CALLS };
pub(crate) const MARKER_CALLS: [&[(&str, u64)]; 2] =
    [&[(PRODUCTION_MARKER.0, 1)], &[(SPARE_MARKER.0, 1)]];

pub(super) struct Load {
    timings: Timings,
    sites: Vec<(&'static str, EngineGroup)>,
    markers: EngineGroup,
    configs: [ClientConfig; 2],
}

impl Load {
    /// Returns when all phone lines are busy. `configs` are those of east and west.
    pub(super) async fn start(timings: Timings, configs: &[ClientConfig; 2]) -> Self {
        let markers = EngineGroup::new();
        let mut load = Self { timings, sites: Vec::new(), markers, configs: configs.clone() };
        for ((site, count, long_calls), config) in ENGINES.into_iter().zip(configs) {
            let mut engines = EngineGroup::for_tenant("acme").with_usage();
            engines.add(count, config, long_calls);
            engines.add(count, config, SHORT_CALLS);
            let lines = count * (LONG_CALLS.concurrent_calls + SHORT_CALLS.concurrent_calls);
            wait_for_running_calls(engines.use_log(), lines, TIMEOUT).await;
            load.sites.push((site, engines));
        }
        load.restart_markers().await;
        load
    }

    /// Counts the markers from now on. At the end of a term, its calls continue beside those of the next one.
    pub(super) async fn restart_markers(&mut self) {
        self.markers.stop().await;
        self.markers = EngineGroup::new();
        for config in &self.configs {
            for features in MARKER_CALLS {
                self.markers.add_engine(
                    config,
                    CallPattern { features, ..SHORT_CALLS },
                    RedialPolicy::Never,
                );
            }
        }
    }

    /// Prints how long after `fault_ms` the engines of each site were last refused, and then served.
    /// That must be within `limit_ms`, and no call may be lost.
    pub(super) async fn assert_serves_within(&self, step: &str, fault_ms: u64, limit_ms: u64) {
        // By then, each call that runs now is either renewed or lost.
        let settled_ms = Clock::Steady.now() + self.timings.unfreeze_after_ms();
        for (site, engines) in &self.sites {
            let gap_ms = wait_until("callers are served without a refusal", TIMEOUT, async || {
                let errors = engines.errors();
                let refusal = errors.last().filter(|(at_ms, _)| *at_ms >= fault_ms);
                let refused_ms = refusal.map_or(fault_ms, |(at_ms, _)| *at_ms);
                let after_ms = refused_ms - fault_ms;
                assert!(after_ms <= limit_ms, "{step}: {site} after {after_ms} ms: {refusal:?}");
                let calls = engines.use_log().intervals();
                let grants = calls.iter().map(|call| call.from_ms).filter(|ms| *ms >= refused_ms);
                let quiet_ms = settled_ms.max(refused_ms + self.timings.lease_ms);
                let gap_ms = if refusal.is_some() { grants.clone().min()? - fault_ms } else { 0 };
                (grants.max()? > quiet_ms).then_some(gap_ms)
            })
            .await;
            let gap_s = Duration::from_millis(gap_ms).as_secs_f64();
            let wait = engines.take_waits().pop().unwrap_or_default();
            let denied = engines.errors().iter().filter(|(at_ms, _)| *at_ms >= fault_ms).count();
            println!(
                "{step}: {site} is served after {gap_s:.1}s, with {denied} denials; the slowest grant took {wait:.1?}"
            );
            assert!(gap_ms <= limit_ms, "{step}: {site} is served too late");
        }
        self.assert_safe(step);
    }

    pub(super) async fn assert_denies_nobody(&self, step: &str, since_ms: u64) {
        self.assert_serves_within(step, since_ms, 0).await;
    }

    /// Ends all calls, and returns their recognitions.
    pub(super) async fn finish(&mut self) -> u64 {
        self.markers.stop().await;
        let mut calls = 0;
        for (_, engines) in &mut self.sites {
            engines.stop().await;
            calls += engines.use_log().calls_started();
        }
        self.assert_safe("at the end");
        calls as u64
    }

    fn assert_safe(&self, step: &str) {
        assert_not_over_issued(self.markers.use_log(), &[PRODUCTION_MARKER, SPARE_MARKER]);
        let now_ms = Clock::Steady.now();
        for (site, engines) in &self.sites {
            let lost = engines.use_log().lost_calls();
            assert!(lost.is_empty(), "{step}: by {now_ms}, {site} has lost {lost:?}");
        }
    }
}
