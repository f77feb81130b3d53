//! *Resident* backup sets: those with a home and an unlimited autonomy. Their units wait at the home's nodes,
//! which activate them without a quorum. So the ledger can't tell their use from its allocations. It learns
//! that from reports that come with heartbeats, and *adopts* what a node has done while it was isolated.
//!
//! An activation counts once, because its episode lasts while a node of the set's home reports it, or a holder
//! of its units is absent.

use std::collections::BTreeMap;

use leasehold_types::entitlement::{Date, SetKind};
use serde::{Deserialize, Serialize};

use crate::cloud::ContactCount;
use crate::id::{Epoch, NodeId, PoolId, SetName};
use crate::time::Timings;
use crate::{ActivationCause, Ledger, Level, SUSPICION_LEVEL, SetRecord};

/// From this format level on, an episode also waits for a node that has returned the set's units.
const AWAITED_ACTIVATORS_LEVEL: Level = Level(5);

/// What a node has to tell the ledger about its unlimited units. Most of the time, it has its default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AutonomyReport {
    /// The node keeps units for the calls of its predecessor.
    pub is_waiting: bool,
    /// The most units of each resident backup pool that were in use during the last seconds.
    pub backup_use: BTreeMap<PoolId, u64>,
    pub activations: BTreeMap<SetName, LocalActivation>,
    /// After an isolation: the node's own count of the time without contact to the vendor.
    pub contact: Option<ContactCount>,
}

/// A backup set that an isolated node has activated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalActivation {
    pub active_ms: u64,
    pub peaks: BTreeMap<PoolId, u64>,
    /// The episode that was in progress when the isolation began.
    pub continues: Option<EpisodeAge>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpisodeAge {
    pub number: u64,
    pub active_ms: u64,
}

/// What an isolated node needs to decide about a set with an unlimited autonomy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnlimitedSet {
    pub starts: Date,
    /// The delay after the lease's end. `None`: this is a production set, or only operators activate it.
    pub activate_after_ms: Option<u64>,
    /// A node activates the set as soon as the leader's response is overdue.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub starts_early: bool,
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub ends_at_noon: bool,
}

impl UnlimitedSet {
    /// How long after its last acknowledged heartbeat a node activates the set, if it does.
    #[must_use]
    pub fn activation_silence_ms(&self, timings: &Timings) -> Option<u64> {
        let after_lease_ms = timings.grant_window_ms().saturating_add(self.activate_after_ms?);
        let overdue_ms = timings.response_overdue_ms().max(timings.suspicion_ms());
        Some(if self.starts_early { overdue_ms.min(after_lease_ms) } else { after_lease_ms })
    }
}

impl Ledger {
    #[must_use]
    pub fn unlimited_sets(&self) -> BTreeMap<SetName, UnlimitedSet> {
        let sets = self.entitlement.iter().flat_map(|installed| &installed.entitlement.sets);
        sets.filter(|set| self.sets.get(&set.name).is_some_and(SetRecord::is_unlimited))
            .map(|set| {
                let is_automatic = set.kind == SetKind::Backup
                    && !self.is_manual(&set.name, |placement| placement.activation);
                let activate_after_ms = is_automatic.then(|| self.activation_delay_ms(&set.name));
                let starts_early = activate_after_ms == Some(0) && self.level >= SUSPICION_LEVEL;
                let ends_at_noon = self.ends_at_noon(set, self.entitled_sets());
                (
                    set.name.clone(),
                    UnlimitedSet {
                        starts: set.starts,
                        activate_after_ms,
                        starts_early,
                        ends_at_noon,
                    },
                )
            })
            .collect()
    }

    pub(crate) fn episode_ages(&self) -> BTreeMap<SetName, EpisodeAge> {
        let episodes =
            self.sets.iter().filter_map(|(name, _)| self.backup_state(name)?.episode.as_ref());
        episodes
            .map(|episode| {
                (
                    episode.set.clone(),
                    EpisodeAge {
                        number: episode.number,
                        active_ms: episode.active_ms(self.clock_ms),
                    },
                )
            })
            .collect()
    }

    /// Whether the pool belongs to a resident backup set of another site than the node's.
    pub(crate) fn resides_elsewhere(&self, pool: PoolId, node: NodeId) -> bool {
        self.set_of(pool)
            .is_some_and(|set| set.is_resident_backup() && set.home.as_ref() != self.site_of(node))
    }

    /// Whether this report would change nothing.
    pub fn knows_autonomy_report(&self, node: NodeId, report: &AutonomyReport) -> bool {
        self.holders.knows(node, report)
    }

    /// Applies the report of heartbeat `seq`, unless a newer heartbeat has overtaken it.
    pub(crate) fn apply_autonomy_report(
        &mut self,
        node: NodeId,
        epoch: Epoch,
        seq: u64,
        report: &AutonomyReport,
    ) {
        if !self.live_lease_mut(node, epoch).is_ok_and(|lease| lease.seq == seq) {
            return;
        }
        self.holders.on_report(node, report);
        for (set, activation) in &report.activations {
            self.adopt_activation(node, set, activation);
        }
        for pool in report.backup_use.keys() {
            let in_use =
                self.holders.iter().filter(|(other, _)| self.is_live_and_connected(*other));
            let in_use = in_use.filter_map(|(_, holder)| holder.backup_use.get(pool).copied());
            self.raise_episode_peak(*pool, in_use.fold(0, u64::saturating_add));
        }
        if let Some(contact) = report.contact {
            self.adopt_contact_count(contact);
        }
    }

    fn adopt_activation(&mut self, node: NodeId, set: &SetName, activation: &LocalActivation) {
        if self.sets.get(set).is_none_or(|record| record.kind != SetKind::Backup) {
            return;
        }
        let may_end = false;
        self.update_backup(set, Some(ActivationCause::Isolation { node }), may_end);
        let clock_ms = self.clock_ms;
        if let Some(episode) = self.episode_mut(set) {
            episode.adopted_ms = Some(clock_ms);
            episode.is_drill = false;
            episode.is_unused &= activation.peaks.is_empty();
            let before = activation.continues.filter(|age| age.number == episode.number);
            let active_ms =
                activation.active_ms.saturating_add(before.map_or(0, |age| age.active_ms));
            episode.uncounted_ms += active_ms.saturating_sub(episode.active_ms(clock_ms));
        }
        for (pool, peak) in &activation.peaks {
            let sum = self.holders.record_isolated_peak(node, *pool, *peak);
            self.raise_episode_peak(*pool, sum);
        }
    }

    /// Whether a node may report an activation of this resident set again, because its disk still has it.
    pub(super) fn may_hear_of_activation(&self, set: &SetRecord) -> bool {
        self.level >= AWAITED_ACTIVATORS_LEVEL
            && self.holders.iter().any(|(node, holder)| {
                holder.is_activating
                    && self.site_of(node) == set.home.as_ref()
                    && (self.holds_unlimited(node) || self.is_live_and_connected(node))
            })
    }

    /// Whether certainly no call uses units of this resident pool.
    pub(super) fn is_resident_pool_idle(&self, pool: PoolId) -> bool {
        let may_use = |node| !self.is_live_and_connected(node) || self.holders.may_use(node, pool);
        let has_units = |node: &NodeId| self.live_licenses_of(*node).any(|(held, _)| held == pool);
        self.allocations.pool_sums(pool).frozen().is_zero()
            && !self.nodes.keys().copied().filter(has_units).any(may_use)
    }

    /// Runs when the episode of `set` ends.
    pub(super) fn forget_isolated_peaks(&mut self, set: &SetName) {
        let is_of_other_set =
            |id: &PoolId| self.pools.get(id).is_some_and(|pool| pool.spec.set != *set);
        self.holders.retain_isolated_peaks(is_of_other_set);
    }
}

#[cfg(test)]
mod tests {
    use leasehold_types::entitlement::{LicenseSet, UNLIMITED_AUTONOMY_S};

    use super::*;
    use crate::command::Command;
    use crate::testing::fixture::*;
    use crate::{HolderStep, SetState};

    #[test]
    fn an_episode_lasts_while_a_node_without_its_units_could_report_it_again() {
        let mut ledger = bootstrapped_ledger(&[(1, "east")], Vec::new());
        ledger.level = AWAITED_ACTIVATORS_LEVEL;
        let spare = with_home("east", backup_for("west", production_set("spare", &[("cpa", 9)])));
        let spare = LicenseSet { autonomy_s: Some(UNLIMITED_AUTONOMY_S), ..spare };
        let set = spare.name.clone();
        let envelope = entitlement(1, vec![spare]).sign(&vendor_key());
        let parser = ledger.entitlement_parser();
        ledger.apply(&Command::InstallEntitlement { envelope, parser });
        let epoch = open_next_lease(&mut ledger, 1, 1);
        ledger.apply(&heartbeat(1, epoch, 1));
        let activated = [(set.clone(), LocalActivation::default())].into();
        for (activations, state) in
            [(activated, SetState::Draining), ([].into(), SetState::Standby)]
        {
            let report = AutonomyReport { activations, ..AutonomyReport::default() };
            let step = HolderStep::Report { epoch, seq: 1, report };
            apply_ok(&mut ledger, &Command::Holder { node: NodeId(1), step });
            ledger.apply(&Command::StandDown { set: set.clone() });
            assert_eq!(ledger.sets.get(&set).unwrap().state, state);
        }
    }
}
