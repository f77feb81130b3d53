//! Counts the demo's callers who were denied although a unit (license) was free.

use std::collections::BTreeMap;

use leasehold_local_cluster::denials::{needless_denials, unexcused_denials};
use leasehold_local_cluster::loads::DenialsByLoad;
use leasehold_local_cluster::use_log::FailedCall;
use leasehold_local_cluster::use_summary::UseInterval;
use serde::Serialize;

use super::licenses::LINE_FEATURES;
use super::timeline::{MAX_RECOVERY_MS, NodeOutage};

/// Callers who were denied although a unit was in no call during their whole attempt.
#[derive(Clone, Copy, Debug, Serialize)]
#[non_exhaustive]
pub struct NeedlessDenials {
    pub callers: usize,
    /// Those for whom the unit was neither frozen after a kill, nor in transit between two nodes.
    pub unexcused: usize,
    /// The callers of the three recognizers that have enough units.
    pub by_load: DenialsByLoad,
}

impl NeedlessDenials {
    /// `usable` has the units that every caller may use at any time.
    pub(super) fn count(
        refused: &[FailedCall],
        intervals: &[UseInterval],
        usable: &BTreeMap<String, u64>,
        outages: &[NodeOutage],
    ) -> Self {
        let freeze_ms = |outage: &NodeOutage| outage.killed_ms..outage.killed_ms + MAX_RECOVERY_MS;
        let excused_ms: Vec<_> = outages.iter().map(freeze_ms).collect();
        let needless = needless_denials(refused, intervals, usable);
        Self {
            callers: needless.len(),
            by_load: DenialsByLoad::count(LINE_FEATURES, &needless, intervals, &..),
            unexcused: unexcused_denials(refused, intervals, usable, &excused_ms).len(),
        }
    }

    /// Returns the lines of the summary, which follow that of all denials.
    pub(super) fn lines(self) -> String {
        let Self { callers, unexcused, by_load } = self;
        let loads = by_load.0.iter().zip(LINE_FEATURES).map(|(load, feature)| {
            let label = format!("at {} % load", load.load_percent);
            format!("\n      {label:<19}{} of {} callers of {feature}", load.denied, load.callers)
        });
        format!(
            "\n    with a unit free     {callers}; \
             {unexcused} not explained by a kill or by a unit in transit{}",
            loads.collect::<String>()
        )
    }
}
