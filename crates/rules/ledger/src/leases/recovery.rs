//! Disaster recovery in the ledger: the edit with which the survivors of a lost quorum, or a
//! restored backup, continue without the other nodes.
//!
//! [`Ledger::recover`] is no log command, because nothing can be committed without a quorum. One
//! node calls it, and the others get the result as a snapshot. `leasehold_leader::recovery` chooses that node.
//!
//! * In a **takeover**, the ledger has everything that was ever committed. So the lost nodes are
//!   removed as usual: their units stay frozen until they must have stopped granting them.
//! * In a **rebuild**, the ledger may lack any number of changes. So it forgets who holds which
//!   units, and stays *closed* until every checkout must have ended.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::accounting::allocations::AllocationTable;
use crate::command::{AllocationLine, CommandRefusal, MemberChange, OperatorOrder};
use crate::event::EventKind;
use crate::id::{Epoch, NodeId, NodeName, SiteName};
use crate::replay::OldRule;
use crate::usage::Series;
use crate::{
    AllocationState, FLOOR_LEVEL, FrozenLease, Ledger, Level, NodeRecord, UNLIMITED_AUTONOMY_MS,
};

/// A rebuild skips this many numbers, so that no old receipt names a new epoch or allocation. A
/// cluster that gives out 100 numbers a second needs 16 months for them.
const NUMBERS_SKIPPED: u64 = 1 << 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryMode {
    /// The survivors are half of the voters, so the others can't have committed anything alone.
    Takeover,
    /// The survivors are fewer, or the ledger comes from a backup. No checkout has had a longer
    /// lifetime than `longest_checkout_ms`.
    Rebuild { longest_checkout_ms: u64 },
}

/// A lease that a survivor gave up while there was no quorum to commit `Command::CloseLease`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClosedLease {
    pub node: NodeId,
    pub epoch: Epoch,
    pub used: Vec<AllocationLine>,
}

/// The arguments of [`Ledger::recover`].
#[derive(Clone, Debug)]
pub struct RecoveryEdit {
    pub mode: RecoveryMode,
    /// The members from now on. Each must be a member already, or have an id that was never used.
    pub survivors: BTreeMap<NodeId, (SiteName, NodeName)>,
    pub closed_leases: Vec<ClosedLease>,
    pub order: OperatorOrder,
    /// When the operator gave the order. Of two generations that meet, the later one continues.
    pub wall_ms: i64,
    /// A random id for the usage totals after a rebuild.
    pub next_series: Series,
}

/// What remains of backups and recoveries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecoveryState {
    closure: Option<Closure>,
    /// The lost nodes whose site has had no member since. Such a site counts as down, so that
    /// backup sets cover it.
    unreplaced: BTreeSet<NodeId>,
    /// The time of day of the newest recovery. It rises with each, whatever the clocks say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    recovered_unix_ms: Option<i64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    last_backup_unix_ms: Option<i64>,
}

/// No node gets a lease, because checkouts that the ledger has forgotten may still run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Closure {
    /// The ledger's version at the rebuild.
    pub number: u64,
    /// How long the leader waits after it has loaded this ledger.
    pub wait_ms: u64,
}

impl Ledger {
    /// Makes `edit.survivors` the only members, and raises a lower format level to [`FLOOR_LEVEL`].
    pub fn recover(&mut self, edit: &RecoveryEdit) {
        self.recover_with_floor(edit, FLOOR_LEVEL);
    }

    pub(crate) fn recover_with_floor(&mut self, edit: &RecoveryEdit, floor: Level) {
        if edit.mode != RecoveryMode::Takeover {
            *self = self.without_allocations();
        }
        self.begin_command();
        self.events.set_wall_time(edit.wall_ms);
        self.events.begin_order(&edit.order);
        if self.level < floor {
            self.enter_level(floor);
        }
        if !self.replays(OldRule::NoRecoveryTime) {
            let earliest_ms = self.recovered_unix_ms().saturating_add(1);
            self.recovery.recovered_unix_ms = Some(edit.wall_ms.max(earliest_ms));
        }
        let members = self.nodes.iter().filter(|(_, node)| !node.removed).map(|(id, _)| *id);
        let lost: Vec<NodeId> = members.filter(|id| !edit.survivors.contains_key(id)).collect();
        self.record_event(EventKind::Recovered { mode: edit.mode, lost: lost.clone() });
        for node in lost {
            // This can't be refused, because the node is a member.
            let _ = self.remove_member(node);
            self.recovery.unreplaced.insert(node);
            // A rebuild has freed the node's units, for which the operator had to make this statement.
            if edit.mode != RecoveryMode::Takeover && self.holders.get(node).is_some() {
                self.record_gone(node);
            }
        }
        match edit.mode {
            RecoveryMode::Takeover => {
                for ClosedLease { node, epoch, used } in &edit.closed_leases {
                    // A refusal means that the log has ended this lease already.
                    let _ = self.close_lease(*node, *epoch, used);
                }
            }
            RecoveryMode::Rebuild { longest_checkout_ms } => {
                self.rebuild(edit, longest_checkout_ms)
            }
        }
        for (site, _) in edit.survivors.values() {
            self.forget_lost_nodes_of(site);
        }
        // Lost disks and backups have the old keys.
        self.receipt_keys.request_rotation();
        // A refusal means that the cluster has no URL of the vendor.
        let _ = self.request_exchange();
        self.events.end_order();
        self.update_sites();
    }

    fn rebuild(&mut self, edit: &RecoveryEdit, longest_checkout_ms: u64) {
        for node in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.end_lease(node, FrozenLease::Ended);
        }
        // A backup may be restored under a new id, or at another site.
        for (id, (site, name)) in &edit.survivors {
            let new_record = || NodeRecord::new(site.clone(), name.clone());
            let member = self.nodes.entry(*id).or_insert_with(new_record);
            member.site = site.clone();
            member.name = name.clone();
        }
        // The old cluster may have had a leader long after this ledger's last heartbeat.
        self.events.renewed_ms = 0;
        self.last_number += NUMBERS_SKIPPED;
        self.tenants.skip_numbers();
        // The vendor may have higher totals of the old series, which would hide new usage.
        self.usage.begin_series(edit.next_series, self.level);
        let wait_ms = self.rebuild_wait_ms(longest_checkout_ms);
        self.recovery.closure = Some(Closure { number: self.version(), wait_ms });
    }

    /// A copy in which the members' units are in their reserves. It is all that a rebuild needs, so
    /// backups contain no more. Takes no time for live allocations, which are most of a large ledger.
    /// The copy has no dashboard sessions, so that a restore revives no revoked one.
    ///
    /// Units that a removed node may still grant stay frozen. After a takeover, such a node may run
    /// for hours, and an operator may not think of it in a later rebuild.
    #[must_use]
    pub fn without_allocations(&self) -> Self {
        let mut pools = self.pools.clone();
        for id in self.pools.keys() {
            pools.update(*id, |pool| pool.reserve = pool.spec.entitled.to_signed());
        }
        let mut allocations = AllocationTable::default();
        for id in self.allocations.frozen() {
            let Some(allocation) = self.allocations.get(id) else { continue };
            let is_of_removed = self.node(allocation.node).is_some_and(|node| node.removed);
            if is_of_removed && allocation.state == AllocationState::Frozen(FrozenLease::MaybeLive)
            {
                pools.update(allocation.pool.whole(), |pool| {
                    pool.reserve -= allocation.units.to_signed()
                });
                allocations.insert(id, allocation.clone());
            }
        }
        Self {
            bootstrap_config: self.bootstrap_config.clone(),
            receipt_keys: self.receipt_keys.clone(),
            two_sites: self.two_sites.clone(),
            entitlement: self.entitlement.clone(),
            sites: self.sites.clone(),
            sets: self.sets.clone(),
            placements: self.placements.clone(),
            outages: self.outages.clone(),
            sign_ins: self.sign_ins.emptied(),
            backups: self.backups.clone(),
            pools,
            nodes: self.nodes.clone(),
            allocations,
            autonomy_reductions: Default::default(),
            forwarding: Default::default(),
            usage: self.usage.clone(),
            cloud: self.cloud.clone(),
            events: self.events.clone(),
            recovery: self.recovery.clone(),
            tenants: self.tenants.without_holders(),
            holders: self.holders.clone(),
            revoked_certificates: self.revoked_certificates.clone(),
            ..*self
        }
    }

    /// Replaces a node's configured address by the one at which Raft reaches it. Backups and
    /// recoveries drop Raft's members, and must still find that node. This is no log command, so
    /// call it only on a copy of the ledger.
    pub fn keep_address(&mut self, node: NodeId, address: &str) {
        let configured = self.nodes.get_mut(&node).and_then(|record| record.configured.as_mut());
        if let Some((configured, address)) = configured.zip(address.parse().ok()) {
            configured.peer_address = Some(address);
        }
    }

    /// The totals for a report whose newest receipt has this epoch.
    ///
    /// If the receipt is older than a rebuild, the lost log may have counted the report, and the vendor
    /// may have it in the series of that time. The vendor takes the highest totals of each series, so
    /// the report counts once there, but twice in a new series.
    #[must_use]
    pub fn series_for_report(&self, epoch: Epoch) -> Series {
        let rebuilds = self.last_number.saturating_sub(epoch.0) / NUMBERS_SKIPPED;
        let used = self.usage.earlier.iter().rev().filter(|totals| !totals.is_unused);
        let of_that_time = used.take(usize::try_from(rebuilds).unwrap_or(usize::MAX)).last();
        of_that_time.unwrap_or(&self.usage.totals).series
    }

    /// How long a rebuild would close the ledger. That is never shorter than a closure that is
    /// still in force.
    #[must_use]
    pub fn rebuild_wait_ms(&self, longest_checkout_ms: u64) -> u64 {
        let timings = self.wait_timings().unwrap_or_default();
        let earlier_wait_ms = self.closure().map_or(0, |closure| closure.wait_ms);
        timings.wait_after_restore_ms(longest_checkout_ms).max(earlier_wait_ms)
    }

    /// How long after a takeover the units of these nodes would be free. 0 if they hold none.
    /// This leaves out those that time never frees.
    #[must_use]
    pub fn takeover_wait_ms(&self, lost: &BTreeSet<NodeId>) -> u64 {
        let timings = self.wait_timings().unwrap_or_default();
        let held = self.allocations().filter(|(_, allocation)| lost.contains(&allocation.node));
        let windows_ms = held.map(|(_, allocation)| {
            let has_ended = allocation.state == AllocationState::Frozen(FrozenLease::Ended);
            if has_ended { timings.lease_ms } else { allocation.grant_window_ms(timings.lease_ms) }
        });
        windows_ms.filter(|ms| *ms != UNLIMITED_AUTONOMY_MS).max().map_or(0, |window_ms| {
            timings.extend_for_drift(window_ms).saturating_add(timings.unfreeze_after_ms())
        })
    }

    /// When the cluster was last recovered or restored, or 0. At lower format levels, only the event
    /// log knows that.
    #[must_use]
    pub fn recovered_unix_ms(&self) -> i64 {
        self.recovery.recovered_unix_ms.unwrap_or_else(|| {
            let recoveries =
                self.events().filter(|event| matches!(event.kind, EventKind::Recovered { .. }));
            recoveries.map(|event| event.wall_ms).max().unwrap_or(0)
        })
    }

    /// Copies the time of a recovery out of the event log, which would forget it.
    pub(crate) fn keep_recovery_time(&mut self) {
        let unix_ms = self.recovered_unix_ms();
        if !self.replays(OldRule::NoRecoveryTime) && unix_ms > 0 {
            self.recovery.recovered_unix_ms = Some(unix_ms);
        }
    }

    /// Whether the event log shows that a recovery has removed this node, and not an operator's order.
    #[must_use]
    pub fn was_declared_lost(&self, node: NodeId) -> bool {
        self.events().any(|event| matches!(&event.kind, EventKind::Recovered { lost, .. } if lost.contains(&node)))
    }

    /// The node of another generation that a member has met last, if that was within this time.
    #[must_use]
    pub fn split_brain_within(&self, within_ms: u64) -> Option<NodeId> {
        let recent =
            self.events().filter(|event| self.wall_ms().abs_diff(event.wall_ms) < within_ms);
        let meetings = recent.filter_map(|event| {
            let EventKind::MemberChanged {
                change: MemberChange::MetOtherGeneration { other }, ..
            } = event.kind
            else {
                return None;
            };
            Some((event.wall_ms, other))
        });
        meetings.max().map(|(_, other)| other)
    }

    pub(crate) fn record_backup(&mut self) {
        self.recovery.last_backup_unix_ms = Some(self.wall_ms());
    }

    #[must_use]
    pub fn last_backup_unix_ms(&self) -> Option<i64> {
        self.recovery.last_backup_unix_ms
    }

    /// The time since the last backup or, without one, for how long the cluster has run.
    #[must_use]
    pub fn time_without_backup_ms(&self) -> u64 {
        let age_ms = self.last_backup_unix_ms().map(|saved_ms| self.wall_ms().abs_diff(saved_ms));
        age_ms.unwrap_or(self.clock_ms())
    }

    #[must_use]
    pub fn closure(&self) -> Option<Closure> {
        self.recovery.closure
    }

    /// Ends the closure with this number. A late duplicate does not end a later one.
    pub(crate) fn reopen(&mut self, number: u64) {
        if self.recovery.closure.take_if(|closure| closure.number == number).is_some() {
            self.record_event(EventKind::Reopened);
        }
    }

    pub(crate) fn require_open(&self) -> Result<(), CommandRefusal> {
        if self.closure().is_some() { Err(CommandRefusal::Closed) } else { Ok(()) }
    }

    /// The lost nodes whose site has had no member since the recovery.
    pub fn unreplaced_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.recovery.unreplaced.iter().copied()
    }

    /// Stops waiting for a replacement of this node. Returns whether the ledger has waited for one.
    pub(crate) fn forget_lost_node(&mut self, node: NodeId) -> bool {
        self.recovery.unreplaced.remove(&node)
    }

    pub(crate) fn forget_lost_nodes_of(&mut self, site: &SiteName) {
        let nodes = &self.nodes;
        self.recovery.unreplaced.retain(|id| nodes.get(id).is_some_and(|node| node.site != *site));
    }
}
