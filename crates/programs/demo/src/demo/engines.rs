//! The demo's load: speech engines with one recognizer each. Most are a phone line with one call
//! after another, which keeps their recognizer at a fixed load. Calls for the walk-in recognizer
//! arrive as a Poisson process. A call checks out a recognizer and a voice together.

use std::time::Duration;

use anyhow::Context;
use leasehold_client::ClientConfig;
use leasehold_clock::Clock;
use leasehold_local_cluster::engines::{Call, EngineGroup, Line, RedialPolicy};
use leasehold_local_cluster::rng::SeededRng;

use super::licenses::{WALK_IN_FEATURE, next_call_features, recognizers};

/// How long phone calls last. Many outlive a checkout's lifetime of 30 s.
pub(super) const MIN_CALL_DURATION: Duration = Duration::from_secs(2);
pub(super) const MAX_CALL_DURATION: Duration = Duration::from_mins(1);
/// The mean time between two calls of an engine with the walk-in recognizer. It equals the mean
/// duration of a call, so that the engine has one call at a time on average.
const MEAN_ARRIVAL_INTERVAL: Duration = Duration::from_secs(17);
/// Each engine's first call arrives within this time. Not all arrive at once, because each of them
/// opens a connection.
const FIRST_CALL_WINDOW_MS: u64 = 3_000;

#[derive(Debug)]
pub(super) struct Engines {
    pub(super) group: EngineGroup,
    /// Engines that join the group later make no phone calls.
    count: usize,
}

impl Engines {
    /// Starts `count` engines in `group`, spread over the sites. The engines of a site take its
    /// `configs` in turn.
    pub(super) fn start(
        group: EngineGroup,
        count: usize,
        configs: &[Vec<ClientConfig>],
    ) -> anyhow::Result<Self> {
        let seed = getrandom::u64().context("the system gives no random numbers")?;
        let mut group = group.with_usage().with_seed(seed);
        let mut rng = SeededRng::new(!seed);
        for (number, (at_site, recognizer)) in
            configs.iter().cycle().zip(recognizers(count)).enumerate()
        {
            let line = Line {
                first_caller_after: Duration::from_millis(rng.below(FIRST_CALL_WINDOW_MS)),
                redialing: RedialPolicy::Never,
                next_call: Box::new(move |rng| next_call(recognizer, rng)),
            };
            group.add_lines(&at_site[number / configs.len() % at_site.len()], [line])?;
        }
        Ok(Self { group, count })
    }

    pub(super) fn running(&self) -> usize {
        self.group.use_log().calls_running_where(Clock::Steady.now(), |engine| engine < self.count)
    }

    /// The phone calls of a site's own engines, whichever node granted their licenses.
    pub(super) fn running_at(&self, site: &str) -> usize {
        let at_site = self.group.engines_at(site);
        let is_counted = |engine| engine < self.count && at_site.contains(&engine);
        self.group.use_log().calls_running_where(Clock::Steady.now(), is_counted)
    }
}

fn next_call(recognizer: &'static str, rng: &mut SeededRng) -> Call {
    let is_walk_in = recognizer == WALK_IN_FEATURE;
    Call {
        features: next_call_features(recognizer, rng),
        duration: rng.log_uniform(MIN_CALL_DURATION, MAX_CALL_DURATION),
        wait_ms: 0,
        next_caller_after: is_walk_in.then(|| rng.exponential(MEAN_ARRIVAL_INTERVAL)),
    }
}
