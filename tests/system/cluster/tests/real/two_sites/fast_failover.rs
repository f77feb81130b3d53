//! How long new callers wait for the backup site, with the default timings and with the manual's fast ones.

use std::time::Duration;

use leasehold_clock::Clock;
use leasehold_ledger::time::Timings;

use super::FAILOVER_LIMIT_MS;
use super::fixture::{Layout, TwoSites};
use crate::recovery::run_line;

const ROUND_TRIP: Duration = Duration::from_millis(20);
/// An SDK tries for this long before it denies a caller.
const FAST_LIMIT_MS: u64 = 5_000;

pub(super) async fn start_distant(layout: Layout) -> TwoSites {
    TwoSites::start_apart(layout, Timings::default(), ROUND_TRIP).await
}

pub(super) async fn start_fast(layout: Layout) -> TwoSites {
    let timings =
        Timings { lease_ms: 3_300, heartbeat_ms: 250, election_max_ms: 500, ..Timings::default() };
    let mut sites = TwoSites::start_apart(layout, timings, ROUND_TRIP).await;
    let place = "set place spare --activate-after 0s --reason test";
    run_line(&mut sites.cluster, 1, place).await.assert_exit(0, "");
    sites
}

pub(super) async fn measure_failover(mut sites: TwoSites) {
    let limit_ms =
        if sites.timings == Timings::default() { FAILOVER_LIMIT_MS } else { FAST_LIMIT_MS };
    let mut load = sites.start_load().await;
    load.assert_denies_nobody("in calm", Clock::Steady.now()).await;
    let fault_ms = Clock::Steady.now();
    sites.power_off(sites.layout.east);
    load.assert_serves_within("outage", fault_ms, limit_ms).await;
    load.finish().await;
}
