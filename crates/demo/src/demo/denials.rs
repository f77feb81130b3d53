//! Counts the demo's callers who were denied although a unit (license) was free.

use std::collections::BTreeMap;

use leasehold_local_cluster::denials::{needless_denials, unexcused_denials};
use leasehold_local_cluster::use_log::FailedCall;
use leasehold_local_cluster::use_summary::UseInterval;
use serde::Serialize;

use super::timeline::{MAX_RECOVERY_MS, NodeOutage};

/// Callers who were denied although a unit was in no call during their whole attempt.
#[derive(Clone, Copy, Debug, Serialize)]
#[non_exhaustive]
pub struct NeedlessDenials {
    pub callers: usize,
    /// Those for whom the unit was neither frozen after a kill, nor in transit between two nodes.
    pub unexcused: usize,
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
        Self {
            callers: needless_denials(refused, intervals, usable).len(),
            unexcused: unexcused_denials(refused, intervals, usable, &excused_ms).len(),
        }
    }

    /// Returns the line of the summary, which follows that of all denials.
    pub(super) fn line(self) -> String {
        let Self { callers, unexcused } = self;
        format!(
            "\n    with a unit free     {callers}; \
             {unexcused} not explained by a kill or by a unit in transit"
        )
    }
}
