//! The recorder's checkpoint. It travels with each minute's record, so the counts and the position in
//! the nodes' logs always fit together, and no leader records an entry twice.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_ledger::id::{Epoch, FeatureId, NodeId, SiteName};
use leasehold_ledger::{ServiceOutage, is_default};
use leasehold_messages::activity::{ActivityCursor, CallFailure, CallRecord, MIN_OUTAGE_S};
use serde::{Deserialize, Serialize};

use super::burst::BurstMeter;
use super::callers::UndecidedCaller;
use super::stops::PlannedStops;
use crate::{CallerHealth, ClusterRoster};

/// Outages wait here while the format level is too low for them.
const MAX_UNSTORED_OUTAGES: usize = 100;
/// The feature under which calls are counted that have none, or one of too many unlicensed names.
pub const UNKNOWN_FEATURE: &str = "unknown";
/// How many features that are in no license set get rows of their own, each day.
const MAX_UNLICENSED_FEATURES: usize = 32;

/// What the next leader needs to continue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecorderState {
    /// The first recorded second.
    pub since_s: u64,
    /// Its `as_of_s` is the watermark: the next second to record.
    pub health: CallerHealth,
    pub(crate) cursors: BTreeMap<NodeId, ActivityCursor>,
    pub(crate) undecided: Vec<UndecidedCaller>,
    /// Until when calls of a site may run that no node reports.
    pub(crate) unseen_calls_until_s: BTreeMap<SiteName, u64>,
    pub(crate) unlicensed_features: BTreeSet<FeatureId>,
    has_served: bool,
    /// Outages that may not be in the ledger yet.
    pub(crate) ended_outages: Vec<ServiceOutage>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) stops: PlannedStops,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) burst: BurstMeter,
}

impl RecorderState {
    /// Whether the planned stop that has ended this lease is recorded.
    #[must_use]
    pub fn has_stop(&self, node: NodeId, epoch: Epoch) -> bool {
        self.stops.nodes.get(&node) == Some(&epoch)
    }

    /// Continues at another time, without recording what lies between.
    pub(crate) fn restart_at(&mut self, second: u64) {
        self.since_s = if self.since_s == 0 { second } else { self.since_s.min(second) };
        self.health.restart_at(second);
        self.undecided.clear();
        self.burst = BurstMeter::default();
        self.stops = PlannedStops::default();
        self.unseen_calls_until_s.clear();
    }

    pub(crate) fn mark_unseen_calls(&mut self, site: &SiteName, until_ms: u64) {
        let until_s = until_ms.div_ceil(1_000);
        if until_s > self.since_s {
            let known_until_s = self.unseen_calls_until_s.entry(site.clone()).or_default();
            *known_until_s = until_s.max(*known_until_s);
            self.health.mark_uncertain(CallFailure::LostLicense, until_s);
        }
    }

    pub(crate) fn record_service(&mut self, second: u64, has_service: bool) {
        self.has_served |= has_service;
        let from_s = &mut self.health.without_service_from_s;
        if !has_service && self.has_served {
            from_s.get_or_insert(second);
        } else if let Some(from_s) = from_s.take().filter(|from_s| from_s + MIN_OUTAGE_S <= second)
        {
            // The calls that stopped nodes left could not move, so their frozen units stand for no call.
            self.stops.last_ms = 0;
            if self.ended_outages.len() >= MAX_UNSTORED_OUTAGES {
                self.ended_outages.remove(0);
            }
            self.ended_outages.push(ServiceOutage { from_s, until_s: second });
        }
    }

    /// Engines can ask for any name, so the number of unlicensed features in the history is bounded.
    pub(crate) fn counted_feature(
        &mut self,
        call: &CallRecord,
        roster: &ClusterRoster,
    ) -> Option<FeatureId> {
        let named = call.counted_feature().filter(|feature| {
            if roster.bought.contains_key(*feature) {
                return true;
            }
            if self.unlicensed_features.len() < MAX_UNLICENSED_FEATURES {
                self.unlicensed_features.insert((*feature).clone());
            }
            self.unlicensed_features.contains(*feature)
        });
        named.cloned().or_else(|| UNKNOWN_FEATURE.parse().ok())
    }
}
