//! The versions of the speech engines in use, for reports to the vendor. Each node proposes the
//! versions that its engines give, because the leader may serve none of them. Used from format
//! level 3 on.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_types::exchange::{BuildVersion, ReportedEngine};
use leasehold_types::limits::ENGINE_VERSIONS_MAX;
use serde::{Deserialize, Serialize};

use crate::Ledger;

/// A version that stays in use costs one log entry in this time.
const REFRESH_INTERVAL_MS: u64 = 3_600_000;
/// A version without a refresh for this long is out of use.
const UNUSED_AFTER_MS: u64 = 2 * REFRESH_INTERVAL_MS;

/// When each version was last recorded, on the ledger's clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EngineVersions(BTreeMap<BuildVersion, u64>);

impl EngineVersions {
    /// At the limit, a new version replaces the one that was recorded longest ago.
    pub(super) fn record(&mut self, versions: &BTreeSet<BuildVersion>, clock_ms: u64) {
        for version in versions.iter().take(ENGINE_VERSIONS_MAX) {
            self.0.insert(*version, clock_ms);
            if self.0.len() > ENGINE_VERSIONS_MAX
                && let Some((&oldest, _)) = self.0.iter().min_by_key(|(_, seen_ms)| **seen_ms)
            {
                self.0.remove(&oldest);
            }
        }
    }

    /// The lowest version comes first.
    pub(super) fn list(&self) -> Vec<ReportedEngine> {
        self.0.keys().map(|&version| ReportedEngine { version }).collect()
    }

    /// Drops the versions in an accepted report that were out of use when it was prepared.
    pub(super) fn drop_unused(&mut self, reported: &[ReportedEngine], prepared_ms: u64) {
        self.0.retain(|&version, seen_ms| {
            prepared_ms.saturating_sub(*seen_ms) < UNUSED_AFTER_MS
                || !reported.contains(&ReportedEngine { version })
        });
    }
}

impl Ledger {
    /// Whether a node that serves an engine of this version has nothing to propose.
    #[must_use]
    pub fn has_recent_engine_version(&self, version: BuildVersion) -> bool {
        let seen_ms = self.cloud.engine_versions.0.get(&version);
        seen_ms.is_some_and(|seen_ms| self.clock_ms.saturating_sub(*seen_ms) < REFRESH_INTERVAL_MS)
    }
}
