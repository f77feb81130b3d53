//! Operators' orders for backup sets and sites. Also checks that a backup set becomes active soon
//! after a site that it covers goes down.

use leasehold_core::id::SiteName;
use leasehold_core::ledger::command::Command;
use leasehold_core::ledger::{ActivationCause, SetState};

use crate::clock::{MS, TrueTime};
use crate::fault::{FailoverOrder, SimFault};
use crate::mutation::Mutation;
use crate::world::SimWorld;

/// How long a leader takes to report the time to the ledger's clock, and to commit that.
const CLOCK_ADVANCE_DELAY: TrueTime = 2_500 * MS;

impl SimWorld {
    pub(crate) fn apply_operator_order(&mut self, ordered: FailoverOrder) {
        if self.raft.leader.is_none() {
            let fault = crate::event::SimEvent::Fault(SimFault::Order(ordered));
            self.queue.push(self.now + 200 * MS, fault);
            return;
        }
        let set = self.entitlements.backup_set();
        let command = match ordered {
            FailoverOrder::Activate { for_ms } => {
                self.usage_counts.count("fault backup set activated by an operator");
                Command::Activate { set, for_ms, is_drill: false }
            }
            FailoverOrder::StandDown => Command::StandDown { set },
            FailoverOrder::Drain { site, for_ms } => {
                self.usage_counts.count("fault site drained");
                Command::DrainSite { site: self.entitlements.site(site), for_ms }
            }
            FailoverOrder::Resume { site } => {
                match self.resume_command(&self.entitlements.site(site)) {
                    Some(resume) => resume,
                    None => return,
                }
            }
        };
        self.append(vec![command], None);
    }

    fn resume_command(&self, site: &SiteName) -> Option<Command> {
        let (name, known) = self.raft.ledger.sites().find(|(name, _)| *name == site)?;
        Some(Command::ResumeSite {
            site: name.clone(),
            drain: known.drain.as_ref()?.operator_override.number,
        })
    }

    /// The commands that undo all orders, after the last fault.
    pub(crate) fn undo_order_commands(&self) -> Vec<Command> {
        let ledger = &self.raft.ledger;
        let drained = ledger.sites().filter_map(|(site, _)| self.resume_command(site));
        let set = self.entitlements.backup_set();
        let causes = ledger.backup_state(&set).into_iter().flat_map(|backup| &backup.causes);
        let mut by_operator =
            causes.filter(|cause| matches!(cause, ActivationCause::Operator { .. }));
        let stand_down = by_operator.next().map(|_| Command::StandDown { set: set.clone() });
        drained.chain(stand_down).collect()
    }

    /// Checks that a backup set becomes active soon after a site that it covers goes down. Only the
    /// time with a working leader counts.
    pub(crate) fn check_backup_activates(&mut self) {
        if self.mutation == Some(Mutation::DrainingSetGranted) && self.is_backup_active() {
            self.stale_sets = Some(self.raft.ledger.sets().clone());
        }
        if self.mutation == Some(Mutation::DenialsByOldSets) && self.stale_sets.is_none() {
            let ledger = &self.raft.ledger;
            self.stale_sets = ledger.entitlement_serial().map(|_| ledger.sets().clone());
        }
        let after_ms = self.raft.ledger.activation_delay_ms(&self.entitlements.backup_set());
        let out = self.outage_without_backup();
        let leader = self.raft.leader.filter(|leader| self.has_quorum(*leader));
        let is_led = leader.is_some_and(|leader| {
            let lead = self.processes[leader].leader_state.as_ref();
            let applies_at = self.machines[self.processes[leader].machine].apply_stalled_until;
            lead.is_some_and(|lead| lead.term == self.raft.term)
                && self.raft.stalled_until.max(applies_at) <= self.now
        });
        let Some(outage) = out.filter(|_| is_led) else {
            self.backup_pending = None;
            return;
        };
        let known = self.backup_pending.filter(|(known, _)| *known == outage);
        let (_, since) = *self.backup_pending.insert(known.unwrap_or((outage, self.now)));
        let stretched_ms =
            self.plan.timings.extend_for_drift(self.plan.timings.extend_for_drift(after_ms));
        let longest =
            2 * stretched_ms.saturating_sub(after_ms) * MS + after_ms * MS + CLOCK_ADVANCE_DELAY;
        if since + longest < self.now {
            let waited_ms = (self.now - since) / MS;
            self.record_violation(format!(
                "a site was down for {waited_ms} ms under one leader, and its backup set stands by"
            ));
        }
    }

    /// Checks that an outage activates the backup set only while the site is down.
    pub(crate) fn check_activation(&mut self) {
        let ledger = &self.raft.ledger;
        let backup = ledger.backup_state(&self.entitlements.backup_set());
        let causes = backup.map(|backup| backup.causes.clone()).unwrap_or_default();
        let is_healthy = |cause: &ActivationCause| {
            let ActivationCause::Outage { site, .. } = cause else { return false };
            ledger.sites().any(|(name, known)| name == site && known.is_healthy)
        };
        if let Some(cause) = causes.difference(&self.backup_causes).find(|it| is_healthy(it)) {
            let violation = format!("a backup set became active for a healthy site: {cause:?}");
            self.record_violation(violation);
        }
        self.backup_causes = causes;
    }

    /// An outage for which the backup set must become active, while it is still on standby.
    fn outage_without_backup(&self) -> Option<u64> {
        let (ledger, set) = (&self.raft.ledger, self.entitlements.backup_set());
        let standby = ledger.sets().get(&set).filter(|it| it.state == SetState::Standby)?;
        let is_silenced = |site: &SiteName| {
            ledger
                .backup_state(&set)
                .is_some_and(|backup| backup.ignored_outages.contains_key(site))
        };
        let mut covered =
            ledger.sites().filter(|(site, known)| standby.is_backup_for(site) && !known.is_healthy);
        covered.find_map(|(site, known)| Some(known.outage?.number).filter(|_| !is_silenced(site)))
    }

    /// Whether nodes elsewhere still hold units of a set with a home. Until these are back, the
    /// backup set stays active.
    pub(crate) fn is_any_unit_away(&self) -> bool {
        let ledger = &self.raft.ledger;
        ledger.pools().iter().any(|(id, pool)| {
            let home = ledger.sets().get(&pool.spec.set).and_then(|set| set.home.as_ref());
            let mut others =
                ledger.nodes().filter(|(_, node)| home.is_some_and(|it| *it != node.site));
            others.any(|(node, _)| ledger.has_drawn(node, *id))
        })
    }

    /// Whether calls were put on other units lately.
    pub(crate) fn has_recent_pool_switch(&self) -> bool {
        let mut running = self.processes.iter().filter(|it| it.is_running);
        running.any(|it| it.grantor.status().replaced_lines > 0)
    }

    pub(crate) fn is_backup_active(&self) -> bool {
        let set = self.raft.ledger.sets().get(&self.entitlements.backup_set());
        set.is_some_and(|set| set.state == SetState::Active)
    }
}
