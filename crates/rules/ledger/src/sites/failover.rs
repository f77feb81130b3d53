//! Automatic failover to backup license sets. A backup set grants nothing until a site (data
//! center) that it *covers* has an outage, or an operator activates it. This file is the state
//! machine of each backup set in the ledger, and runs after Raft commands.
//!
//! While a set is active, nodes *draw* (take) units from its *reserve*, the units that no node
//! holds. The set has one such reserve for each feature, in a *pool*.
//!
//! ```text
//!          outage of a covered site, or an operator           last cause is gone
//! standby ──────────────────────────────────────────▶ active ────────────────────▶ draining
//!    ▲                                                   ▲   any cause, at once       │
//!    │                                                   └────────────────────────────┤
//!    └──────────────────── all its units are back in the reserve ─────────────────────┘
//! ```
//!
//! The ledger decides this itself, in the command that changes the facts, so no late proposal can
//! activate a set for an outage that is over. An outage activates a set at once, unless its placement
//! has a delay. After an operator has *stood a set down*, the outages in
//! progress at that time don't activate it again.
//!
//! # Example
//!
//! Set `spare` covers site east. A site has recovered once it has been
//! healthy for the TTL of a checkout, here 30 s.
//!
//! | ledger's clock | event | `spare` |
//! |---|---|---|
//! | 5 s | a node in east is suspected: its outage becomes a cause | active |
//! | 6 s | nodes in west draw 40 units of `spare` | active |
//! | 60 s | east is healthy again | active |
//! | 90 s | the outage ends, and east has its own units back | draining: no new draws |
//! | 200 s | the last of the 40 units is back in the reserve | standby |
//!
//! This is recorded as one *episode* of 195 s, with a peak of 40 units. Had no call used a unit,
//! the episode would have left no record.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use leasehold_types::entitlement::SetKind;
use leasehold_types::limits::{EPISODES_MAX, SETS_MAX};
use serde::{Deserialize, Serialize};

use crate::command::{Command, CommandRefusal};
use crate::event::{EventKind, OperatorOverride};
use crate::id::{FeatureId, NodeId, PoolId, SetName, SiteName};
use crate::units::Units;
use crate::{
    FailoverMode, Ledger, Placement, SUSPICION_LEVEL, SetRecord, SetState, SetTable, is_default,
};

/// How often heartbeats check whether activations may end, on the ledger's clock.
const END_CHECK_INTERVAL_MS: u64 = 1_000;

/// Why a backup set is active.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ActivationCause {
    /// The outage with this number.
    Outage { site: SiteName, number: u64 },
    /// An operator's order. It ends at `until_ms` on the ledger's clock. If that is `None`, only
    /// another order ends it.
    Operator { until_ms: Option<u64> },
    /// This node has activated the set while it was isolated.
    Isolation { node: NodeId },
}

/// The state and the history of the backup sets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BackupSets {
    /// A set that is on standby has no entry, unless an operator's order keeps it there.
    sets: BTreeMap<SetName, BackupSetState>,
    /// Ended episodes, the newest last.
    #[serde(rename = "ended")]
    ended_episodes: VecDeque<ActivationEpisode>,
    /// Counts of all ended episodes, including those that `ended_episodes` has no room for.
    counts: BTreeMap<SetName, ActivationCounts>,
}

/// How often a backup set was activated, and for how long in total.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ActivationCounts {
    pub(crate) activations: u64,
    /// How many of the activations were drills by operators.
    pub(crate) drills: u64,
    pub(crate) active_ms: u64,
}

/// The state of a backup set that is active or draining, or that an order keeps on standby.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSetState {
    /// The set is active while it has at least one cause.
    pub causes: BTreeSet<ActivationCause>,
    pub episode: Option<ActivationEpisode>,
    /// For each site: the newest outage that must not activate the set, because an operator has
    /// stood the set down since that outage began.
    #[serde(rename = "silenced")]
    pub ignored_outages: BTreeMap<SiteName, u64>,
    /// The operator's newest order for the set, while it is in force.
    #[serde(rename = "word")]
    pub operator_override: Option<OperatorOverride>,
}

/// The time from when a backup set leaves standby to when it returns there. Times are on the
/// ledger's clock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActivationEpisode {
    /// The ledger's version with which the episode began.
    pub number: u64,
    pub set: SetName,
    pub began_ms: u64,
    pub ended_ms: Option<u64>,
    /// The activation was only an operator's drill.
    pub is_drill: bool,
    /// For each feature: the most units that were allocated at the same time or, of a resident set, in use.
    pub peak: BTreeMap<FeatureId, Units>,
    /// How much longer the set was active at an isolated node than the ledger's clock shows.
    #[serde(default, skip_serializing_if = "is_default")]
    pub uncounted_ms: u64,
    /// When a node last reported an activation of its own.
    #[serde(default, skip_serializing_if = "is_default")]
    pub adopted_ms: Option<u64>,
    /// The set has started by itself, and no call has used it. Such an episode does not count.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_unused: bool,
}

impl Ledger {
    /// The state of a backup set. `None` if the set is on standby, and no order keeps it there.
    #[must_use]
    pub fn backup_state(&self, set: &SetName) -> Option<&BackupSetState> {
        self.backups.sets.get(set)
    }

    /// Ended episodes, the newest last, and then those in progress.
    pub fn episodes(&self) -> impl Iterator<Item = &ActivationEpisode> {
        self.backups.ended_episodes.iter().chain(self.ongoing_episodes())
    }

    fn ongoing_episodes(&self) -> impl Iterator<Item = &ActivationEpisode> {
        let episodes = self.backups.sets.values().filter_map(|backup| backup.episode.as_ref());
        episodes.filter(|episode| !episode.is_unused)
    }

    /// How often each backup set was activated, including episodes in progress.
    pub(crate) fn activation_counts(&self) -> BTreeMap<&SetName, ActivationCounts> {
        let ended = self.backups.counts.iter().map(|(set, count)| (set, *count));
        let mut counts: BTreeMap<&SetName, ActivationCounts> = ended.collect();
        for episode in self.ongoing_episodes() {
            counts.entry(&episode.set).or_default().add(episode, self.clock_ms);
        }
        counts
    }

    /// How long an outage must last before it activates this set.
    #[must_use]
    pub fn activation_delay_ms(&self, set: &SetName) -> u64 {
        let custom_ms = self.placement(set).and_then(|(_, placement)| placement.activate_after_ms);
        let timings = self.timings().filter(|_| self.level < SUSPICION_LEVEL);
        let default_ms = timings.map(|timings| timings.activation_delay_ms());
        custom_ms.or(default_ms).unwrap_or(0)
    }

    /// The site whose outage is the next to activate the set without an operator, and when it does
    /// so on the ledger's clock.
    #[must_use]
    pub fn next_activation(&self, name: &SetName) -> Option<(&SiteName, u64)> {
        if self.is_manual(name, |placement| placement.activation) {
            return None;
        }
        let backup = self.backup_state(name);
        let delay_ms = self.activation_delay_ms(name);
        let set = self.sets.get(name)?;
        let covered_sites = self.sites.iter().filter(|(site, _)| set.is_backup_for(site));
        let pending = covered_sites.filter_map(|(site, health)| {
            let outage = health.outage?;
            let cause = ActivationCause::Outage { site: site.clone(), number: outage.number };
            let is_handled = backup.is_some_and(|backup| {
                backup.ignores_outage(site, outage.number) || backup.causes.contains(&cause)
            });
            let due_ms = self.activation_due_ms(health, delay_ms)?;
            (!is_handled).then_some((site, due_ms))
        });
        pending.min_by_key(|(_, due_ms)| *due_ms)
    }

    /// Whether a backup set becomes active early enough that the checkouts of a failed site can
    /// switch to it before they expire. Each checkout licenses a running phone call.
    #[must_use]
    pub fn can_save_running_calls(&self, name: &SetName) -> bool {
        let budget_ms = self.timings().map_or(0, |timings| timings.failover_budget_ms());
        budget_ms > 0 && self.activation_delay_ms(name) <= budget_ms
    }

    /// The license sets as they would be after a long outage of `site`.
    #[must_use]
    pub fn sets_after_outage(&self, site: &SiteName) -> SetTable {
        let backups = self.sets.iter().filter(|(name, set)| {
            set.is_backup_for(site) && !self.is_manual(name, |placement| placement.activation)
        });
        let backups: Vec<SetName> = backups.map(|(name, _)| name.clone()).collect();
        self.sets.after_outage(site, &backups)
    }

    /// Updates what follows from the state and the time: outages, drains, warnings, and backup
    /// sets. Called after every command.
    pub(crate) fn update_derived_state(&mut self, command: &Command) {
        // `Operate` changes neither leases nor sites, and is very frequent. If it has returned
        // units of a backup set, the next heartbeat notices that.
        if matches!(command, Command::Operate { .. }) {
            return;
        }
        self.end_due_outages_and_drains();
        self.update_contact();
        let Command::Heartbeat { elapsed_ms, .. } = command else {
            self.update_sites();
            let may_end = true;
            self.update_backups(may_end);
            return;
        };
        if !self.is_failover_idle() {
            // Checking whether activations may end is expensive. So only the first heartbeat in
            // each interval does it.
            let before_ms = self.clock_ms.saturating_sub(*elapsed_ms);
            let is_new_interval =
                before_ms / END_CHECK_INTERVAL_MS != self.clock_ms / END_CHECK_INTERVAL_MS;
            if is_new_interval && self.level >= SUSPICION_LEVEL {
                // Calls may have taken the last frozen units of a failed node along.
                self.update_sites();
            }
            self.update_backups(is_new_interval);
        }
    }

    /// Whether operators have made a step manual for this set. `mode_of` selects the step,
    /// activation or deactivation, in the set's placement (the operators' settings for it).
    pub(super) fn is_manual(
        &self,
        set: &SetName,
        mode_of: fn(&Placement) -> Option<FailoverMode>,
    ) -> bool {
        let mode = self.placement(set).and_then(|(_, placement)| mode_of(placement));
        mode == Some(FailoverMode::Manual)
    }

    /// Whether no site has an outage, and every backup set is on standby without an order that
    /// keeps it there.
    fn is_failover_idle(&self) -> bool {
        self.backups.sets.is_empty() && self.sites.values().all(|site| site.outage.is_none())
    }

    /// Updates the state of every backup set. An activation by an outage ends only if `may_end` is
    /// true, because the check whether it may end scans the allocations.
    fn update_backups(&mut self, may_end: bool) {
        let backups = self.sets.iter().filter(|(_, set)| set.kind == SetKind::Backup);
        for name in backups.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.update_backup(&name, None, may_end);
        }
        // A new entitlement may have removed a backup set, or made it a production set.
        let sets = &self.sets;
        self.backups
            .sets
            .retain(|name, _| sets.get(name).is_some_and(|set| set.kind == SetKind::Backup));
    }

    /// Updates the causes of one backup set, and derives its state from them. `new_cause` is
    /// the activation that this command orders or adopts, if there is one.
    pub(super) fn update_backup(
        &mut self,
        name: &SetName,
        new_cause: Option<ActivationCause>,
        may_end: bool,
    ) {
        let mut backup = self.backups.sets.remove(name).unwrap_or_default();
        let Some(set) = self.sets.get(name) else { return };
        let old_state = set.state;
        let old_causes = backup.causes.clone();

        let adopted_ms = backup.episode.as_ref().and_then(|episode| episode.adopted_ms);
        backup.causes.retain(|cause| self.is_cause_in_force(name, set, cause, adopted_ms, may_end));
        backup.ignored_outages.retain(|site, number| self.is_outage_ongoing(site, *number));
        if !self.is_manual(name, |placement| placement.activation) {
            self.add_due_outages(name, set, &mut backup);
        }
        backup.causes.extend(new_cause);

        // An operator's order is in force while it activates the set, or makes the set ignore an
        // outage.
        let is_activated_by_operator =
            backup.causes.iter().any(|cause| matches!(cause, ActivationCause::Operator { .. }));
        if !is_activated_by_operator && backup.ignored_outages.is_empty() {
            backup.operator_override = None;
        }

        let state = if !backup.causes.is_empty() {
            SetState::Active
        } else if old_state == SetState::Standby || (may_end && self.are_all_units_back(name)) {
            SetState::Standby
        } else {
            SetState::Draining
        };
        self.transition_backup(name, state, &mut backup);

        // An outage during a drill turns it into a real activation.
        let has_outage_cause =
            backup.causes.iter().any(|cause| matches!(cause, ActivationCause::Outage { .. }));
        if has_outage_cause && let Some(episode) = &mut backup.episode {
            episode.is_drill = false;
        }
        let has_new_cause = backup.causes.difference(&old_causes).next().is_some();
        if state != old_state || (has_new_cause && state == SetState::Active) {
            let causes = backup.causes.iter().cloned().collect();
            self.record_event(EventKind::BackupStateChanged { set: name.clone(), state, causes });
        }
        if backup != BackupSetState::default() {
            self.backups.sets.insert(name.clone(), backup);
        }
    }

    /// Whether `cause` still keeps the backup set active.
    fn is_cause_in_force(
        &self,
        name: &SetName,
        set: &SetRecord,
        cause: &ActivationCause,
        adopted_ms: Option<u64>,
        may_end: bool,
    ) -> bool {
        let needs_manual_end = self.is_manual(name, |placement| placement.deactivation);
        match cause {
            ActivationCause::Operator { until_ms } => {
                until_ms.is_none_or(|until_ms| self.clock_ms < until_ms)
            }
            ActivationCause::Outage { site, number } => {
                // After an outage, the set is needed until the site has its own units back. Without
                // `may_end`, skip that expensive check and assume that it is still needed.
                let is_needed = self.is_outage_ongoing(site, *number)
                    || !may_end
                    || !self.has_recovered_home_units(site);
                set.is_backup_for(site) && (is_needed || needs_manual_end)
            }
            // A site that is still down has become a cause of its own by the end of this time.
            ActivationCause::Isolation { .. } => {
                let lasts_ms = self.steady_after_ms();
                needs_manual_end
                    || adopted_ms
                        .is_some_and(|at_ms| self.clock_ms < at_ms.saturating_add(lasts_ms))
            }
        }
    }

    /// Adds a cause for each outage of a covered site that has lasted long enough.
    fn add_due_outages(&self, name: &SetName, set: &SetRecord, backup: &mut BackupSetState) {
        let delay_ms = self.activation_delay_ms(name);
        for (site, health) in self.sites.iter().filter(|(site, _)| set.is_backup_for(site)) {
            let Some(outage) = health.outage else { continue };
            if backup.ignores_outage(site, outage.number) {
                continue;
            }
            let Some(due_ms) = self.activation_due_ms(health, delay_ms) else { continue };
            // No delay is needed if the set is still in use, or if the outage is certain to last.
            let needs_no_delay = set.state == SetState::Draining
                || health.drain.is_some()
                || (set.is_resident_backup()
                    && (set.state == SetState::Active
                        || self.restarting_sites().any(|other| other == site)));
            if needs_no_delay || due_ms <= self.clock_ms {
                let cause = ActivationCause::Outage { site: site.clone(), number: outage.number };
                backup.causes.insert(cause);
            }
        }
    }

    /// Whether all units of the set are in the reserves of its pools, or idle at the home of a resident set.
    /// None count as back while a node may still report an activation of the set.
    fn are_all_units_back(&self, name: &SetName) -> bool {
        let resident = self.sets.get(name).filter(|set| set.is_resident_backup());
        if resident.is_some_and(|set| self.may_hear_of_activation(set)) {
            return false;
        }
        let mut pools = self.pools.iter().filter(|(_, pool)| pool.spec.set == *name);
        pools.all(|(id, pool)| {
            pool.reserve == pool.spec.entitled.to_signed()
                || (resident.is_some() && self.is_resident_pool_idle(*id))
        })
    }

    /// Sets the state of a backup set, and begins or ends its episode.
    fn transition_backup(&mut self, name: &SetName, state: SetState, backup: &mut BackupSetState) {
        let clock_ms = self.clock_ms;
        if state == SetState::Standby {
            let episode = backup.episode.take().inspect(|_| self.forget_isolated_peaks(name));
            if let Some(mut episode) = episode.filter(|episode| !episode.is_unused) {
                episode.ended_ms = Some(clock_ms);
                // Bound the counts by dropping those of sets that no longer exist.
                if self.backups.counts.len() >= SETS_MAX {
                    let sets = &self.sets;
                    self.backups.counts.retain(|set, _| sets.get(set).is_some());
                }
                self.backups.counts.entry(name.clone()).or_default().add(&episode, clock_ms);
                self.backups.ended_episodes.push_back(episode);
                while self.backups.ended_episodes.len() > EPISODES_MAX {
                    self.backups.ended_episodes.pop_front();
                }
            }
        } else {
            backup.episode.get_or_insert_with(|| ActivationEpisode {
                number: self.version(),
                set: name.clone(),
                began_ms: clock_ms,
                ended_ms: None,
                is_drill: false,
                peak: BTreeMap::new(),
                uncounted_ms: 0,
                adopted_ms: None,
                is_unused: self.level >= SUSPICION_LEVEL,
            });
        }
        if self.sets.set_state(name, state) {
            self.catalog_version += 1;
        }
    }

    /// Whether the outage with this number is still in progress.
    fn is_outage_ongoing(&self, site: &SiteName, number: u64) -> bool {
        let outage = self.sites.get(site).and_then(|site| site.outage);
        outage.is_some_and(|outage| outage.number == number)
    }

    /// Updates the peak of a backup set's episode, after units of pool `id` were drawn.
    pub(crate) fn record_episode_peak(&mut self, id: PoolId) {
        let Some(pool) = self.pools.get(&id) else { return };
        if !self.set_of(id).is_some_and(SetRecord::is_resident_backup) {
            let allocated = pool.spec.entitled.to_signed().saturating_sub(pool.reserve);
            self.raise_episode_peak(id, Units::from_reserve(allocated).get());
        }
    }

    pub(super) fn raise_episode_peak(&mut self, id: PoolId, units: u64) {
        let Some(spec) = self.pools.get(&id).map(|pool| pool.spec.clone()) else { return };
        let Some(episode) = self.episode_mut(&spec.set) else { return };
        let peak = episode.peak.entry(spec.feature).or_default();
        *peak = Units::new(units).unwrap_or(Units::MAX).max(*peak);
    }

    pub(super) fn episode_mut(&mut self, set: &SetName) -> Option<&mut ActivationEpisode> {
        self.backups.sets.get_mut(set)?.episode.as_mut()
    }

    /// Activates a backup set by an operator's order, or replaces an earlier such order.
    pub(crate) fn activate(
        &mut self,
        set: &SetName,
        for_ms: Option<u64>,
        is_drill: bool,
    ) -> Result<(), CommandRefusal> {
        let was_standby = self.require_backup(set)? == SetState::Standby;
        let until_ms = for_ms.map(|for_ms| self.clock_ms.saturating_add(for_ms));
        let operator_override = self.current_override();
        let backup = self.backups.sets.entry(set.clone()).or_default();
        backup.causes.retain(|cause| !matches!(cause, ActivationCause::Operator { .. }));
        backup.operator_override = Some(operator_override);
        let may_end = true;
        self.update_backup(set, Some(ActivationCause::Operator { until_ms }), may_end);
        self.count_activation(set);
        // Only an episode that this order begins can be a drill.
        if was_standby
            && is_drill
            && let Some(episode) = self.episode_mut(set)
        {
            episode.is_drill = true;
        }
        Ok(())
    }

    /// Ends the activation of a backup set by an operator's order. The set ignores the outages in
    /// progress from then on.
    pub(crate) fn stand_down(&mut self, set: &SetName) -> Result<(), CommandRefusal> {
        if self.require_backup(set)? == SetState::Standby {
            return Err(CommandRefusal::AlreadyOnStandby { set: set.clone() });
        }
        let outages =
            self.sites.iter().filter_map(|(name, site)| Some((name.clone(), site.outage?.number)));
        let ongoing_outages = outages.collect();
        let operator_override = self.current_override();
        let backup = self.backups.sets.entry(set.clone()).or_default();
        backup.causes.clear();
        backup.ignored_outages = ongoing_outages;
        backup.operator_override = Some(operator_override);
        let (new_cause, may_end) = (None, true);
        self.update_backup(set, new_cause, may_end);
        Ok(())
    }

    /// The state of a backup set. Refuses other sets.
    fn require_backup(&self, set: &SetName) -> Result<SetState, CommandRefusal> {
        let record =
            self.sets.get(set).ok_or_else(|| CommandRefusal::UnknownSet { set: set.clone() })?;
        match record.kind {
            SetKind::Backup => Ok(record.state),
            SetKind::Production | SetKind::Burst => {
                Err(CommandRefusal::NotBackup { set: set.clone() })
            }
        }
    }

    /// Lets the outage of this site activate backup sets that were stood down. Called when an
    /// operator drains the site, because the newer order takes precedence.
    pub(crate) fn stop_ignoring_outages(&mut self, site: &SiteName) {
        for backup in self.backups.sets.values_mut() {
            backup.ignored_outages.remove(site);
        }
    }

    /// The times on the ledger's clock at which a backup set may become active, or an operator's
    /// activation ends.
    pub(crate) fn backup_deadlines_ms(&self) -> impl Iterator<Item = u64> {
        let backups = self.sets.iter().filter(|(_, set)| set.kind == SetKind::Backup);
        let activations = backups.filter_map(|(name, _)| self.next_activation(name));
        let activations = activations.map(|(_, due_ms)| due_ms);
        let causes = self.backups.sets.values().flat_map(|backup| &backup.causes);
        activations.chain(causes.filter_map(|cause| match cause {
            ActivationCause::Operator { until_ms } => *until_ms,
            ActivationCause::Outage { .. } | ActivationCause::Isolation { .. } => None,
        }))
    }
}

impl ActivationEpisode {
    /// How long the episode has lasted when the ledger's clock shows `now_ms`.
    #[must_use]
    pub fn active_ms(&self, now_ms: u64) -> u64 {
        self.ended_ms
            .unwrap_or(now_ms)
            .saturating_sub(self.began_ms)
            .saturating_add(self.uncounted_ms)
    }
}

impl ActivationCounts {
    fn add(&mut self, episode: &ActivationEpisode, now_ms: u64) {
        let active_ms = episode.active_ms(now_ms);
        self.activations = self.activations.saturating_add(1);
        self.drills = self.drills.saturating_add(episode.is_drill.into());
        self.active_ms = self.active_ms.saturating_add(active_ms);
    }
}

impl BackupSetState {
    fn ignores_outage(&self, site: &SiteName, outage: u64) -> bool {
        self.ignored_outages.get(site).is_some_and(|newest| outage <= *newest)
    }
}
