//! The ledger's records about the holders of [unlimited units](super::unlimited).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::id::{NodeId, PoolId};
use crate::{AutonomyReport, Level, is_default};

/// From this format level on, only a node's report says that it waits. Its restart may be long over when it
/// reaches a leader, and must not activate a backup set then.
const REPORTED_WAITS_LEVEL: Level = Level(5);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct HolderTable(BTreeMap<NodeId, HolderRecord>);

/// What the ledger knows about a node that holds unlimited units, or has held some.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HolderRecord {
    /// After a restart, the node keeps units for its predecessor's calls.
    pub is_waiting: bool,
    /// From the announcement of a planned stop until the next lease.
    pub is_stopping: bool,
    /// Its last report had an activation of its own.
    pub is_activating: bool,
    /// See [`AutonomyReport::backup_use`].
    pub backup_use: BTreeMap<PoolId, u64>,
    /// The node's peaks while it was isolated, until the episode of their set ends.
    isolated_peaks: BTreeMap<PoolId, u64>,
    /// The time of day at its last heartbeat. `None`: it held no units then.
    pub heard_unix_ms: Option<i64>,
    /// The sum of its silences that are over.
    pub silent_ms: u64,
    pub is_gone: bool,
    /// Its lease has inherited units, and it has not reported on them yet.
    #[serde(default, skip_serializing_if = "is_default")]
    owes_report: bool,
}

impl HolderTable {
    pub(crate) fn get(&self, node: NodeId) -> Option<&HolderRecord> {
        self.0.get(&node)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (NodeId, &HolderRecord)> {
        self.0.iter().map(|(node, holder)| (*node, holder))
    }

    /// Whether this report would change nothing.
    pub(crate) fn knows(&self, node: NodeId, report: &AutonomyReport) -> bool {
        let holder = self.get(node);
        let known = holder.map(|holder| AutonomyReport {
            is_waiting: holder.is_waiting,
            backup_use: holder.backup_use.clone(),
            ..AutonomyReport::default()
        });
        *report == known.unwrap_or_default()
            && !holder.is_some_and(|holder| holder.is_activating || holder.owes_report)
    }

    /// Whether calls at a connected node may use units of this resident pool.
    pub(crate) fn may_use(&self, node: NodeId, pool: PoolId) -> bool {
        self.get(node).is_some_and(|holder| {
            holder.is_waiting
                || holder.owes_report
                || holder.is_activating
                || holder.backup_use.contains_key(&pool)
        })
    }

    pub(crate) fn on_lease_opened(&mut self, node: NodeId, inherited_units: u64, level: Level) {
        self.0.entry(node).and_modify(|holder| holder.is_stopping = false);
        if inherited_units > 0 && level >= REPORTED_WAITS_LEVEL {
            self.0.entry(node).or_default().owes_report = true;
        } else if inherited_units > 0 {
            // The node's first heartbeat tells whether it really waits.
            self.0.entry(node).or_default().is_waiting = true;
        }
    }

    pub(crate) fn on_report(&mut self, node: NodeId, report: &AutonomyReport) {
        let holder = self.0.entry(node).or_default();
        holder.owes_report = false;
        holder.is_waiting = report.is_waiting;
        holder.is_activating = !report.activations.is_empty();
        holder.backup_use.clone_from(&report.backup_use);
    }

    pub(crate) fn on_stop_announced(&mut self, node: NodeId) {
        self.0.entry(node).or_default().is_stopping = true;
    }

    pub(crate) fn on_gone(&mut self, node: NodeId) {
        self.0.entry(node).or_default().is_gone = true;
    }

    pub(crate) fn end_silence(&mut self, node: NodeId, silent_ms: u64, heard_unix_ms: Option<i64>) {
        if heard_unix_ms.is_some() || self.0.contains_key(&node) {
            let holder = self.0.entry(node).or_default();
            holder.silent_ms = holder.silent_ms.saturating_add(silent_ms);
            holder.heard_unix_ms = heard_unix_ms;
        }
    }

    /// Returns the sum of all nodes' peaks. They may have come at different times, so it is an upper bound.
    pub(crate) fn record_isolated_peak(&mut self, node: NodeId, pool: PoolId, peak: u64) -> u64 {
        self.0.entry(node).or_default().isolated_peaks.insert(pool, peak);
        let peaks = self.0.values().filter_map(|holder| holder.isolated_peaks.get(&pool));
        peaks.copied().fold(0, u64::saturating_add)
    }

    pub(crate) fn retain_isolated_peaks(&mut self, is_kept: impl Fn(&PoolId) -> bool) {
        for holder in self.0.values_mut() {
            holder.isolated_peaks.retain(|pool, _| is_kept(pool));
        }
    }
}
