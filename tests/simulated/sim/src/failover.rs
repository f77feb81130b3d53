//! Site failover in the simulator. A backup set is a license set that grants nothing until a site
//! that it covers is down, or an operator activates it. This file carries out operators' orders for
//! backup sets and sites. It also checks that the set becomes active soon after an outage begins,
//! and that no outage activates it for a healthy site.

use std::collections::BTreeSet;

use leasehold_ledger::command::Command;
use leasehold_ledger::id::SiteName;
use leasehold_ledger::{ActivationCause, SetState};
use leasehold_machines::clock::{MS, TrueTime};
use leasehold_machines::commands::resume_command;

use crate::fault::FailoverOrder;
use crate::mutation::Mutation;
use crate::world::SimWorld;

/// How long a leader takes to report the time to the ledger's clock, and to commit that.
const CLOCK_ADVANCE_DELAY: TrueTime = 2_500 * MS;

/// What the checks of the backup set remember.
#[derive(Debug, Default)]
pub(crate) struct BackupWatch {
    /// Why the backup set was active after the last command.
    causes: BTreeSet<ActivationCause>,
    /// The number and activation delay of an outage whose backup set is not active yet, and
    /// since when there has been a working leader during it.
    pending: Option<((u64, u64), TrueTime)>,
}

impl SimWorld {
    pub(crate) fn apply_operator_order(&mut self, order: FailoverOrder) {
        let set = self.entitlements.backup_set();
        let command = match order {
            FailoverOrder::Activate { for_ms } => {
                self.event_counts.count("fault backup set activated by an operator");
                Command::Activate { set, for_ms, is_drill: false }
            }
            FailoverOrder::StandDown => Command::StandDown { set },
            FailoverOrder::Drain { site, for_ms } => {
                self.event_counts.count("fault site drained");
                Command::DrainSite { site: self.entitlements.site(site), for_ms }
            }
            FailoverOrder::Resume { site } => {
                match resume_command(&self.raft.ledger, &self.entitlements.site(site)) {
                    Some(resume) => resume,
                    None => return,
                }
            }
        };
        self.append(vec![command], None);
    }

    /// The commands that undo all orders, after the last fault.
    pub(crate) fn undo_order_commands(&self) -> Vec<Command> {
        let ledger = &self.raft.ledger;
        let mut commands: Vec<Command> =
            ledger.sites().filter_map(|(site, _)| resume_command(ledger, site)).collect();
        let set = self.entitlements.backup_set();
        let is_by_operator =
            |cause: &ActivationCause| matches!(cause, ActivationCause::Operator { .. });
        if ledger.backup_state(&set).is_some_and(|backup| backup.causes.iter().any(is_by_operator))
        {
            commands.push(Command::StandDown { set });
        }
        commands
    }

    /// Checks that a backup set becomes active soon after a site that it covers goes down. Only the
    /// time with a working leader counts.
    pub(crate) fn check_backup_activates(&mut self) {
        self.save_stale_sets();
        let outage =
            if self.working_leader().is_some() { self.outage_without_backup() } else { None };
        let Some(outage) = outage else {
            self.backup_watch.pending = None;
            return;
        };
        // New timings bring another delay, which the leader needs time to act on.
        let delay_ms = self.raft.ledger.activation_delay_ms(&self.entitlements.backup_set());
        let since = match self.backup_watch.pending {
            Some((pending, since)) if pending == (outage, delay_ms) => since,
            Some(_) | None => self.now,
        };
        self.backup_watch.pending = Some(((outage, delay_ms), since));
        // The delay is measured by the ledger's clock, which may run slower than true time.
        let timings = self.plan.timings;
        let stretched_ms = timings.extend_for_drift(timings.extend_for_drift(delay_ms));
        let drift_ms = stretched_ms.saturating_sub(delay_ms);
        let max_wait = (delay_ms + 2 * drift_ms) * MS + CLOCK_ADVANCE_DELAY;
        if since + max_wait < self.now {
            let waited_ms = (self.now - since) / MS;
            self.record_violation(format!(
                "a site was down for {waited_ms} ms under one leader, and \
                 its backup set is still on standby"
            ));
        }
    }

    /// Saves the license sets for the two mutations that give grantors outdated ones.
    fn save_stale_sets(&mut self) {
        if self.mutation == Some(Mutation::DrainingSetGranted) && self.is_backup_active() {
            self.forged.stale_sets = Some(self.raft.ledger.sets().clone());
        }
        if self.mutation == Some(Mutation::DenialsByOldSets)
            && self.forged.stale_sets.is_none()
            && self.raft.ledger.entitlement_serial().is_some()
        {
            self.forged.stale_sets = Some(self.raft.ledger.sets().clone());
        }
    }

    /// Checks that an outage activates the backup set only while the site is down.
    pub(crate) fn check_activation(&mut self) {
        let ledger = &self.raft.ledger;
        let backup = ledger.backup_state(&self.entitlements.backup_set());
        let causes = backup.map(|backup| backup.causes.clone()).unwrap_or_default();
        let is_for_healthy_site = |cause: &ActivationCause| {
            let ActivationCause::Outage { site, .. } = cause else { return false };
            ledger.sites().any(|(name, site_state)| name == site && site_state.is_healthy)
        };
        let mut new_causes = causes.difference(&self.backup_watch.causes);
        if let Some(cause) = new_causes.find(|cause| is_for_healthy_site(cause)) {
            let violation = format!("a backup set became active for a healthy site: {cause:?}");
            self.record_violation(violation);
        }
        self.backup_watch.causes = causes;
    }

    /// The number of an outage for which the backup set must become active, while it is still on
    /// standby. Outages that an operator told the set to ignore don't count.
    fn outage_without_backup(&self) -> Option<u64> {
        let ledger = &self.raft.ledger;
        let set = self.entitlements.backup_set();
        let standby = ledger.sets().get(&set).filter(|backup| backup.state == SetState::Standby)?;
        let is_ignored = |site: &SiteName| {
            ledger
                .backup_state(&set)
                .is_some_and(|backup| backup.ignored_outages.contains_key(site))
        };
        ledger
            .sites()
            .filter(|(site, site_state)| {
                standby.is_backup_for(site) && !site_state.is_healthy && !is_ignored(site)
            })
            .find_map(|(_, site_state)| Some(site_state.outage?.number))
    }

    /// Whether nodes of other sites still hold units of a set that has a home site. Until these are
    /// back, the backup set stays active.
    pub(crate) fn is_any_unit_away(&self) -> bool {
        let ledger = &self.raft.ledger;
        ledger.pools().iter().any(|(id, pool)| {
            let home = ledger.sets().get(&pool.spec.set).and_then(|set| set.home.as_ref());
            let mut remote_nodes =
                ledger.nodes().filter(|(_, node)| home.is_some_and(|home| *home != node.site));
            let parts = ledger.allocations().map(|(_, held)| held.pool);
            let parts: Vec<_> = parts.filter(|part| part.whole() == *id).collect();
            remote_nodes.any(|(node, _)| parts.iter().any(|part| ledger.has_drawn(node, *part)))
        })
    }

    /// Whether running calls were recently switched to the units of another license set.
    pub(crate) fn has_recent_pool_switch(&self) -> bool {
        let mut running = self.processes.iter().filter(|process| process.is_running);
        running.any(|process| process.grantor.status().replaced_lines > 0)
    }

    pub(crate) fn is_backup_active(&self) -> bool {
        let set = self.raft.ledger.sets().get(&self.entitlements.backup_set());
        set.is_some_and(|set| set.state == SetState::Active)
    }
}
