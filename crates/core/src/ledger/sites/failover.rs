//! Backup sets: when they become active for a site, and when they return to standby.
//!
//! ```text
//!          outage of a covered site, or an operator           last cause is gone
//! standby ──────────────────────────────────────────▶ active ────────────────────▶ draining
//!    ▲                                                   ▲   any cause, at once       │
//!    │                                                   └────────────────────────────┤
//!    └──────────────────── all its units are back in the reserve ─────────────────────┘
//! ```
//!
//! The ledger itself decides, in the command that changes the facts. So no late proposal can
//! activate a set for an outage that is over. An outage counts only after some seconds, and an
//! operator's order counts at once. After an operator has stood a set down, the outages known at
//! that time don't activate it again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use crate::entitlement::SetKind;
use crate::id::{FeatureId, PoolId, SetName, SiteName};
use crate::ledger::command::{Command, CommandRefusal};
use crate::ledger::event::{EventKind, OperatorOverride};
use crate::ledger::{FailoverMode, Ledger, Placement, SetState, SetTable};
use crate::limits::{EPISODES_MAX, SETS_MAX};
use crate::units::Units;

/// Why a backup set is active.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ActivationCause {
    /// The outage with this number.
    Outage { site: SiteName, number: u64 },
    /// An operator's order. It ends at `until_ms` on the ledger's clock or, without that, by
    /// another order.
    Operator { until_ms: Option<u64> },
}

/// The state and the history of the backup sets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BackupSets {
    /// A set that is on standby is missing here, unless an order keeps it there.
    sets: BTreeMap<SetName, BackupSetState>,
    /// Ended episodes, the newest last.
    #[serde(rename = "ended")]
    ended_episodes: VecDeque<ActivationEpisode>,
    /// Counts of all ended episodes, including those that `ended` has no room for.
    counts: BTreeMap<SetName, ActivationCounts>,
}

/// How often a backup set was needed, and for how long in all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ActivationCounts {
    pub(crate) activations: u64,
    /// How many of the activations were operators' exercises.
    pub(crate) drills: u64,
    pub(crate) active_ms: u64,
}

/// The state of a backup set that is active or draining, or that an order keeps on standby.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSetState {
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
    /// The activation was only an operator's exercise.
    pub is_drill: bool,
    /// The most units of each feature that were allocated at the same time.
    pub peak: BTreeMap<FeatureId, Units>,
}

impl Ledger {
    /// The state of a backup set. `None` if the set is on standby, and no order keeps it there.
    #[must_use]
    pub fn backup_state(&self, set: &SetName) -> Option<&BackupSetState> {
        self.backups.sets.get(set)
    }

    /// Ended episodes, the newest last, and then those in progress.
    pub fn episodes(&self) -> impl Iterator<Item = &ActivationEpisode> {
        let lasting = self.backups.sets.values().filter_map(|backup| backup.episode.as_ref());
        self.backups.ended_episodes.iter().chain(lasting)
    }

    /// How often each backup set was needed, including episodes in progress.
    pub(crate) fn activation_counts(&self) -> BTreeMap<&SetName, ActivationCounts> {
        let ended = self.backups.counts.iter().map(|(set, count)| (set, *count));
        let mut counts: BTreeMap<&SetName, ActivationCounts> = ended.collect();
        for episode in self.backups.sets.values().filter_map(|backup| backup.episode.as_ref()) {
            counts.entry(&episode.set).or_default().add(episode, self.clock_ms);
        }
        counts
    }

    /// How long an outage must last before it activates this set.
    #[must_use]
    pub fn activation_delay_ms(&self, set: &SetName) -> u64 {
        let placed = self.placement(set).and_then(|(_, placement)| placement.activate_after_ms);
        placed.or(self.timings().map(|timings| timings.activation_delay_ms())).unwrap_or(0)
    }

    /// The site whose outage is the next to activate the set without an operator, and when it does
    /// so on the ledger's clock.
    #[must_use]
    pub fn next_activation(&self, name: &SetName) -> Option<(&SiteName, u64)> {
        if self.is_manual(name, |placement| placement.activation) {
            return None;
        }
        let (known, after_ms) = (self.backup_state(name), self.activation_delay_ms(name));
        let set = self.sets.get(name)?;
        let covered = self.sites.iter().filter(|(site, _)| set.is_backup_for(site));
        let sites = covered.filter_map(|(site, of_site)| {
            let outage = of_site.outage?;
            let cause = ActivationCause::Outage { site: site.clone(), number: outage.number };
            let is_handled = known.is_some_and(|it| {
                it.ignores_outage(site, outage.number) || it.causes.contains(&cause)
            });
            let due_ms = self.activation_due_ms(of_site, after_ms)?;
            (!is_handled).then_some((site, due_ms))
        });
        sites.min_by_key(|(_, due_ms)| *due_ms)
    }

    /// Whether a backup set becomes active early enough to save the calls that run when a site
    /// fails.
    #[must_use]
    pub fn can_save_running_calls(&self, name: &SetName) -> bool {
        let within_ms = self.timings().map_or(0, |timings| timings.failover_budget_ms());
        within_ms > 0 && self.activation_delay_ms(name) <= within_ms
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
            self.update_backups(true);
            return;
        };
        if !self.is_failover_idle() {
            // The check whether activations may end takes time. So only the first heartbeat in each
            // second of the ledger's clock makes it.
            let before_ms = self.clock_ms.saturating_sub(*elapsed_ms);
            self.update_backups(before_ms / 1_000 != self.clock_ms / 1_000);
        }
    }

    /// Whether only operators take a step for the set, and the ledger does not. `of` selects the
    /// step in the placement.
    fn is_manual(&self, set: &SetName, of: fn(&Placement) -> Option<FailoverMode>) -> bool {
        self.placement(set).and_then(|(_, placement)| of(placement)) == Some(FailoverMode::Manual)
    }

    /// Whether no site has an outage, and every backup set is on standby without an order that
    /// keeps it there.
    fn is_failover_idle(&self) -> bool {
        self.backups.sets.is_empty() && self.sites.values().all(|it| it.outage.is_none())
    }

    /// Updates the state of every backup set. An activation ends only if `may_end` is true, because
    /// the check whether it may end looks through the allocations.
    fn update_backups(&mut self, may_end: bool) {
        let backups = self.sets.iter().filter(|(_, set)| set.kind == SetKind::Backup);
        for name in backups.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.update_backup(&name, None, may_end);
        }
        let sets = &self.sets;
        self.backups
            .sets
            .retain(|name, _| sets.get(name).is_some_and(|it| it.kind == SetKind::Backup));
    }

    /// Updates the state of one backup set. `ordered` is the operator's order that is being
    /// applied, if there is one.
    fn update_backup(&mut self, name: &SetName, ordered: Option<ActivationCause>, may_end: bool) {
        let mut backup = self.backups.sets.remove(name).unwrap_or_default();
        let Some(record) = self.sets.get(name) else { return };
        let covered = |site: &SiteName| record.is_backup_for(site);
        let (was, before) = (record.state, backup.causes.clone());
        let is_ended_by_hand = self.is_manual(name, |placement| placement.deactivation);
        let after_ms = self.activation_delay_ms(name);
        backup.causes.retain(|cause| match cause {
            ActivationCause::Operator { until_ms } => {
                until_ms.is_none_or(|until| self.clock_ms < until)
            }
            ActivationCause::Outage { site, number } => {
                // After an outage, the set is needed until the site has its own units back.
                let is_needed = self.is_outage_ongoing(site, *number)
                    || !may_end
                    || !self.has_recovered_home_units(site);
                covered(site) && (is_needed || is_ended_by_hand)
            }
        });
        backup.ignored_outages.retain(|site, number| self.is_outage_ongoing(site, *number));
        let is_manual = self.is_manual(name, |placement| placement.activation);
        let covered_sites = self.sites.iter().filter(|(site, _)| covered(site) && !is_manual);
        for (name, site) in covered_sites {
            let Some(outage) = site.outage.filter(|it| !backup.ignores_outage(name, it.number))
            else {
                continue;
            };
            let Some(due_ms) = self.activation_due_ms(site, after_ms) else { continue };
            // Two cases need no delay: the set is still draining, or an operator drained the site
            // on purpose.
            let needs_no_delay = was == SetState::Draining || site.drain.is_some();
            if needs_no_delay || due_ms <= self.clock_ms {
                let (site, number) = (name.clone(), outage.number);
                backup.causes.insert(ActivationCause::Outage { site, number });
            }
        }
        backup.causes.extend(ordered);
        let is_by_operator =
            backup.causes.iter().any(|cause| matches!(cause, ActivationCause::Operator { .. }));
        backup.operator_override.take_if(|_| !is_by_operator && backup.ignored_outages.is_empty());
        let are_units_back = || {
            let mut pools = self.pools.values().filter(|pool| pool.spec.set == *name);
            pools.all(|pool| pool.reserve == pool.spec.entitled.to_signed())
        };
        let state = match backup.causes.is_empty() {
            false => SetState::Active,
            true if was == SetState::Standby || (may_end && are_units_back()) => SetState::Standby,
            true => SetState::Draining,
        };
        self.transition_backup(name, state, &mut backup);
        // An outage during an exercise turns it into a real activation.
        let is_needed =
            backup.causes.iter().any(|cause| matches!(cause, ActivationCause::Outage { .. }));
        if let Some(episode) = backup.episode.as_mut().filter(|_| is_needed) {
            episode.is_drill = false;
        }
        let has_new = backup.causes.difference(&before).next().is_some();
        if state != was || (has_new && state == SetState::Active) {
            let causes = backup.causes.iter().cloned().collect();
            self.record_event(EventKind::BackupStateChanged { set: name.clone(), state, causes });
        }
        if backup != BackupSetState::default() {
            self.backups.sets.insert(name.clone(), backup);
        }
    }

    fn transition_backup(&mut self, name: &SetName, state: SetState, backup: &mut BackupSetState) {
        let (number, clock_ms) = (self.version(), self.clock_ms);
        if state == SetState::Standby {
            if let Some(mut episode) = backup.episode.take() {
                episode.ended_ms = Some(clock_ms);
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
                number,
                set: name.clone(),
                began_ms: clock_ms,
                ended_ms: None,
                is_drill: false,
                peak: BTreeMap::new(),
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

    /// Updates the most units that were allocated of a backup set, after units were drawn.
    pub(crate) fn record_episode_peak(&mut self, id: PoolId) {
        let Some(pool) = self.pools.get(&id) else { return };
        let backup = self.backups.sets.get_mut(&pool.spec.set);
        let Some(episode) = backup.and_then(|backup| backup.episode.as_mut()) else { return };
        let lent = pool.spec.entitled.to_signed().saturating_sub(pool.reserve);
        let lent = Units::from_reserve(lent);
        let peak = episode.peak.entry(pool.spec.feature.clone()).or_default();
        *peak = lent.max(*peak);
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
        let word = Some(self.current_override());
        let backup = self.backups.sets.entry(set.clone()).or_default();
        backup.causes.retain(|cause| !matches!(cause, ActivationCause::Operator { .. }));
        backup.operator_override = word;
        self.update_backup(set, Some(ActivationCause::Operator { until_ms }), true);
        let backup = self.backups.sets.get_mut(set).filter(|_| was_standby && is_drill);
        if let Some(episode) = backup.and_then(|backup| backup.episode.as_mut()) {
            episode.is_drill = true;
        }
        Ok(())
    }

    /// Ends the activation of a backup set by an operator's order, and silences the outages in
    /// progress.
    pub(crate) fn stand_down(&mut self, set: &SetName) -> Result<(), CommandRefusal> {
        if self.require_backup(set)? == SetState::Standby {
            return Err(CommandRefusal::AlreadyOnStandby { set: set.clone() });
        }
        let outages =
            self.sites.iter().filter_map(|(name, site)| Some((name.clone(), site.outage?.number)));
        let silenced = outages.collect();
        let word = Some(self.current_override());
        let backup = self.backups.sets.entry(set.clone()).or_default();
        (backup.causes, backup.ignored_outages, backup.operator_override) =
            (BTreeSet::new(), silenced, word);
        self.update_backup(set, None, true);
        Ok(())
    }

    /// The state of a backup set. Refuses other sets.
    fn require_backup(&self, set: &SetName) -> Result<SetState, CommandRefusal> {
        let record =
            self.sets.get(set).ok_or_else(|| CommandRefusal::UnknownSet { set: set.clone() })?;
        match record.kind {
            SetKind::Backup => Ok(record.state),
            SetKind::Production => Err(CommandRefusal::NotBackup { set: set.clone() }),
        }
    }

    /// Lets outages of this site activate backup sets again, after an operator's newer order for
    /// the site.
    pub(crate) fn stop_ignoring_outages(&mut self, site: &SiteName) {
        for backup in self.backups.sets.values_mut() {
            backup.ignored_outages.remove(site);
        }
    }

    /// The times on the ledger's clock at which a backup set may become active, or an operator's
    /// activation ends.
    pub(crate) fn backup_deadlines_ms(&self) -> impl Iterator<Item = u64> {
        let backups = self.sets.iter().filter(|(_, set)| set.kind == SetKind::Backup);
        let activations = backups.filter_map(|(name, _)| Some(self.next_activation(name)?.1));
        let causes = self.backups.sets.values().flat_map(|backup| &backup.causes);
        activations.chain(causes.filter_map(|cause| match cause {
            ActivationCause::Operator { until_ms } => *until_ms,
            ActivationCause::Outage { .. } => None,
        }))
    }
}

impl ActivationCounts {
    fn add(&mut self, episode: &ActivationEpisode, now_ms: u64) {
        let active_ms = now_ms.saturating_sub(episode.began_ms);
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
