//! The phone lines that load three features to 70, 90 and 100 % of their units.

use std::collections::BTreeMap;
use std::ops::RangeBounds;

use leasehold_client::ClientConfig;
use leasehold_local_cluster::denials::needless_denials;
use leasehold_local_cluster::loads::{DenialsByLoad, LOAD_PERCENTS};
use leasehold_local_cluster::use_log::{FailedCall, UseLog};

use crate::cluster::Cluster;
use leasehold_local_cluster::engines::{CallPattern, EngineGroup, RedialPolicy};

/// What the cluster must be entitled to. With 100 units, a percent of load is one line.
pub const LINE_UNITS: [(&str, u64); 3] =
    [("asr.load70", 100), ("asr.load90", 100), ("asr.load100", 100)];
pub const LINE_COUNT: usize = LOAD_PERCENTS[0] + LOAD_PERCENTS[1] + LOAD_PERCENTS[2];
/// A third of the lines have calls that outlast a fault.
pub const LONG_CALL_MS: (u64, u64) = (60_000, 120_000);
pub const SHORT_CALL_MS: (u64, u64) = (5_000, 25_000);
/// What a call checks out at each load.
const CALLS: [&[(&str, u64)]; 3] =
    [&[(LINE_UNITS[0].0, 1)], &[(LINE_UNITS[1].0, 1)], &[(LINE_UNITS[2].0, 1)]];

/// Adds all lines, spread evenly over the sites of the nodes 1 to 3.
pub fn add(engines: &mut EngineGroup, cluster: &mut Cluster) {
    let nodes = [1, 2, 3];
    let sites = nodes.map(|id| cluster.engine_config(&nodes, &format!("site-{id}")));
    add_at(engines, &sites, RedialPolicy::FirstCaller);
}

/// The same for engines that the network can cut off together, as `party`.
pub async fn add_as(engines: &mut EngineGroup, cluster: &mut Cluster, party: u64) {
    let nodes = [1, 2, 3];
    let mut sites = Vec::new();
    for id in nodes {
        sites.push(cluster.engine_config_for_party(party, &nodes, &format!("site-{id}")).await);
    }
    add_at(engines, &sites, RedialPolicy::FirstCaller);
}

/// `sites` has the configuration of an engine at each site.
pub(crate) fn add_at(engines: &mut EngineGroup, sites: &[ClientConfig], redialing: RedialPolicy) {
    for (index, config) in sites.iter().enumerate() {
        for (features, lines) in CALLS.into_iter().zip(LOAD_PERCENTS) {
            let at_site = (lines + index) / sites.len();
            for (concurrent_calls, duration_range_ms) in
                [(at_site / 3, LONG_CALL_MS), (at_site - at_site / 3, SHORT_CALL_MS)]
            {
                let calls =
                    CallPattern { features, concurrent_calls, duration_range_ms, wait_ms: 0 };
                engines.add_engine(config, calls, redialing);
            }
        }
    }
}

/// The lines' callers who were denied needlessly.
#[must_use]
pub fn denied_callers(use_log: &UseLog) -> Vec<FailedCall> {
    let usable = BTreeMap::from(LINE_UNITS.map(|(feature, units)| (feature.to_owned(), units)));
    needless_denials(&use_log.refused_callers(), &use_log.intervals(), &usable)
}

/// Counts the lines' callers in `span_ms`.
#[must_use]
pub fn denials_by_load(use_log: &UseLog, span_ms: impl RangeBounds<u64>) -> DenialsByLoad {
    let features = LINE_UNITS.map(|(feature, _)| feature);
    DenialsByLoad::count(features, &denied_callers(use_log), &use_log.intervals(), &span_ms)
}
