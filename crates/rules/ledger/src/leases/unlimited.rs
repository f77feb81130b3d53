//! Unlimited autonomy: units that time never frees (`docs/internals/adr/0028-unlimited-autonomy.md`).
//!
//! Their *holder* records them on its disk, and may grant them after any restart. So they belong to a data
//! directory, and not to a lease:
//!
//! ```text
//!       CloseLease, Fence, Remove                      Surrender, DeclareGone
//! Live ───────────────────────────▶ Frozen(MaybeLive) ────────────────────────▶ Frozen(Ended)
//!   ▲                                     │
//!   └──── OpenLease inherits them ────────┘
//! ```

use std::collections::{BTreeMap, BTreeSet};

use leasehold_types::entitlement::SetKind;
use serde::{Deserialize, Serialize};

use crate::cloud::ContactCount;
use crate::command::{AllocationLine, CommandRefusal, MemberChange};
use crate::event::EventKind;
use crate::id::{AllocationId, CheckoutId, Epoch, NodeId, PoolId, ProcessId, SetName, SiteName};
use crate::units::Units;
use crate::{
    Allocation, AllocationState, AutonomyReport, EpisodeAge, FrozenLease, Ledger, Level, is_default,
};

/// From this format level on, a view names the node's process and the members of its site.
const NAMED_VIEWS_LEVEL: Level = Level(5);

/// The value of `autonomy_ms` that stands for no limit.
pub const UNLIMITED_AUTONOMY_MS: u64 = u64::MAX;

/// A command about the unlimited units of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HolderStep {
    /// Follows heartbeat `seq` in its log entry.
    Report { epoch: Epoch, seq: u64, report: AutonomyReport },
    /// The node is about to stop. If it is the last of its site, this activates the backup sets that cover it.
    AnnounceStop { epoch: Epoch },
    /// The node has erased the units from its disk. If its lease is live, this closes it as `CloseLease` does.
    Surrender { epoch: Epoch, used: Vec<AllocationLine> },
    /// An operator states that the data directory of a fenced or removed node will never run again.
    DeclareGone,
}

/// A node that holds unlimited units, or has held some.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HolderStatus {
    pub node: NodeId,
    pub units: u64,
    /// For how long the node has been silent now. Less than a lease counts as 0.
    pub silent_ms: u64,
    /// All its silences together, including this one.
    pub total_silent_ms: u64,
    /// An operator has stated that its data directory will never run again.
    pub is_gone: bool,
}

/// What a grantor must know to act without a leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AutonomyView {
    /// Whether the ledger counts any unlimited units as this node's, even without a lease.
    pub holds_units: bool,
    /// Another node of the site is connected and not stopping, so it could take the units.
    pub has_site_peer: bool,
    /// The node's last report had an activation of its own, so the ledger has counted that.
    pub is_activation_counted: bool,
    /// The cluster's time of day.
    pub unix_ms: i64,
    pub contact: ContactCount,
    /// The backup sets that are not on standby.
    pub episodes: BTreeMap<SetName, EpisodeAge>,
    /// Only in a complete view: the checkouts that have left the node's live allocations.
    pub handed_over: BTreeSet<CheckoutId>,
    /// The process of the node's newest lease.
    #[serde(default, skip_serializing_if = "is_default")]
    pub process: Option<ProcessId>,
    /// The members at the node's site.
    #[serde(default, skip_serializing_if = "is_default")]
    pub site_nodes: BTreeSet<NodeId>,
}

impl Allocation {
    /// Whether these are licenses that outlast their lease. Permits never do, because no node records them.
    #[must_use]
    pub fn is_unlimited(&self) -> bool {
        self.autonomy_ms == UNLIMITED_AUTONOMY_MS
            && self.license_units() > 0
            && self.state != AllocationState::Frozen(FrozenLease::Ended)
    }

    /// Freezes the allocation at the end of its lease. The node has no licenses with more than `longest_autonomy_ms`.
    pub(super) fn freeze(&mut self, lease: FrozenLease, longest_autonomy_ms: u64) {
        if self.autonomy_ms == UNLIMITED_AUTONOMY_MS {
            // Permits and empty allocations must not wait for ever when the licenses don't.
            self.autonomy_ms = longest_autonomy_ms;
        }
        self.state = AllocationState::Frozen(if self.is_unlimited() {
            FrozenLease::MaybeLive
        } else {
            lease
        });
    }
}

impl Ledger {
    #[must_use]
    pub fn holds_unlimited(&self, node: NodeId) -> bool {
        self.allocations.unlimited_of(node).next().is_some()
    }

    /// Whether any set has an unlimited autonomy, or any node still holds such units.
    #[must_use]
    pub fn has_unlimited_autonomy(&self) -> bool {
        self.allocations.unlimited_holders().next().is_some()
            || self.sets.iter().any(|(_, set)| set.is_unlimited())
    }

    #[must_use]
    pub fn holders(&self) -> Vec<HolderStatus> {
        let recorded = self.holders.iter().map(|(node, _)| node);
        let nodes: BTreeSet<NodeId> =
            recorded.chain(self.allocations.unlimited_holders()).collect();
        let statuses = nodes.into_iter().map(|node| {
            let record = self.holders.get(node);
            let silent_ms = self.silence_of(node);
            HolderStatus {
                node,
                units: self.allocations.unlimited_of(node).map(Allocation::license_units).sum(),
                silent_ms,
                total_silent_ms: silent_ms
                    .saturating_add(record.map_or(0, |record| record.silent_ms)),
                is_gone: record.is_some_and(|record| record.is_gone),
            }
        });
        statuses.collect()
    }

    /// Whether a node may grant unlimited units without the leader's knowledge.
    pub fn has_absent_holder(&self) -> bool {
        self.allocations.unlimited_holders().any(|node| !self.is_live_and_connected(node))
    }

    /// The holders whose units are stranded, or are not free yet after [`HolderStep::DeclareGone`].
    pub(crate) fn holders_with_frozen_units(&self) -> impl Iterator<Item = NodeId> {
        self.holders.iter().map(|(node, _)| node).filter(|node| {
            let (_, frozen) = self.allocations.units_of(*node);
            frozen > 0
        })
    }

    /// The licenses that isolated nodes hold. No report tells how many of them are in use.
    pub fn isolated_units(&self) -> impl Iterator<Item = (PoolId, Units)> {
        let isolated = self.leases().filter(|(_, lease)| !lease.is_live_and_connected());
        isolated.flat_map(|(node, _)| self.allocations.live_licenses_of(node))
    }

    /// Whether the ledger has applied the node's [`HolderStep::AnnounceStop`].
    #[must_use]
    pub fn has_announced_stop(&self, node: NodeId) -> bool {
        self.holders.get(node).is_some_and(|holder| holder.is_stopping)
    }

    /// For how long a node serves after it has announced its stop. It gives its unlimited units to a peer at its
    /// site, and they are stranded if that stops, too. So a fresh heartbeat has to show that the peer stays.
    #[must_use]
    pub fn wait_before_stop_ms(&self, node: NodeId) -> u64 {
        let timings =
            self.timings().filter(|_| self.holds_unlimited(node) && self.has_site_peer(node));
        timings.map_or(0, |timings| 2 * timings.heartbeat_ms)
    }

    /// The sites at which a restart keeps production units from new callers.
    pub(crate) fn restarting_sites(&self) -> impl Iterator<Item = &SiteName> {
        let restarting = self.holders.iter().filter(|(node, holder)| {
            let will_surrender = self.is_live_and_connected(*node) && self.has_site_peer(*node);
            (holder.is_waiting || (holder.is_stopping && !will_surrender))
                && self.holds_unlimited_production(*node)
        });
        restarting.filter_map(|(node, _)| self.site_of(node))
    }

    /// The process that has run beside the holder of unlimited units. The holder's silence does not make it a successor.
    pub fn clone_of_holder(&self, node: NodeId) -> Option<ProcessId> {
        let competitor = self.lease(node)?.competing_process?;
        (competitor.is_reported && self.holds_unlimited(node)).then_some(competitor.process)
    }

    pub(crate) fn autonomy_view(
        &self,
        node: NodeId,
        is_complete: bool,
    ) -> Option<Box<AutonomyView>> {
        if !self.has_unlimited_autonomy() {
            return None;
        }
        let mut handed_over = BTreeSet::new();
        if is_complete {
            let live = self.allocations.live_of(node);
            handed_over.extend(live.flat_map(|id| self.forwarding.checkouts_from(id)));
        }
        let is_named = self.level >= NAMED_VIEWS_LEVEL;
        let at_site = self.nodes().filter(|(_, other)| {
            is_named && !other.removed && Some(&other.site) == self.site_of(node)
        });
        Some(Box::new(AutonomyView {
            holds_units: self.holds_unlimited(node),
            has_site_peer: self.has_site_peer(node),
            is_activation_counted: self.holders.get(node).is_some_and(|it| it.is_activating),
            unix_ms: self.wall_ms(),
            contact: self.contact_count(),
            episodes: self.episode_ages(),
            handed_over,
            process: self.lease(node).filter(|_| is_named).map(|lease| lease.process),
            site_nodes: at_site.map(|(id, _)| id).collect(),
        }))
    }

    pub(crate) fn apply_holder_step(
        &mut self,
        node: NodeId,
        step: &HolderStep,
    ) -> Result<(), CommandRefusal> {
        match step {
            HolderStep::Report { epoch, seq, report } => {
                self.apply_autonomy_report(node, *epoch, *seq, report)
            }
            HolderStep::AnnounceStop { epoch } => self.announce_stop(node, *epoch)?,
            HolderStep::Surrender { epoch, used } => self.surrender(node, *epoch, used)?,
            HolderStep::DeclareGone => self.declare_gone(node)?,
        }
        Ok(())
    }

    /// Gives the unlimited units of a node's earlier leases to `epoch`. Returns their number.
    pub(super) fn inherit(&mut self, node: NodeId, epoch: Epoch) -> u64 {
        let mut inherited_units = 0;
        for id in self.frozen_without_limit(node) {
            self.allocations.update(id, |allocation| {
                if allocation.is_unlimited() {
                    allocation.epoch = epoch;
                    allocation.state = AllocationState::Live;
                    inherited_units += allocation.license_units();
                } else {
                    allocation.state = AllocationState::Frozen(FrozenLease::Ended);
                }
            });
        }
        self.holders.on_lease_opened(node, inherited_units, self.level);
        if inherited_units > 0 {
            self.update_autonomies();
            self.repeat_confirmations();
            self.prune_rollout();
        }
        inherited_units
    }

    pub(super) fn announce_stop(
        &mut self,
        node: NodeId,
        epoch: Epoch,
    ) -> Result<(), CommandRefusal> {
        self.live_lease_mut(node, epoch)?;
        if self.holds_unlimited(node) {
            self.holders.on_stop_announced(node);
        }
        Ok(())
    }

    /// A late duplicate does nothing, because a newer lease has inherited the units.
    fn surrender(
        &mut self,
        node: NodeId,
        epoch: Epoch,
        used: &[AllocationLine],
    ) -> Result<(), CommandRefusal> {
        let lease = self.lease(node).filter(|lease| lease.epoch == epoch);
        if !lease.ok_or(CommandRefusal::LeaseEnded { epoch })?.live {
            self.release_unlimited(node);
            return Ok(());
        }
        for id in self.allocations.live_of(node).collect::<Vec<_>>() {
            self.allocations.update(id, |allocation| {
                // A short autonomy would date the freeze back to the end of a normal lease.
                allocation.autonomy_ms = allocation.autonomy_ms.min(UNLIMITED_AUTONOMY_MS - 1);
            });
        }
        self.end_silence(node);
        self.close_lease(node, epoch, used)
    }

    fn declare_gone(&mut self, node: NodeId) -> Result<(), CommandRefusal> {
        let member = self.node(node).ok_or(CommandRefusal::UnknownNode { node })?;
        if !member.removed && member.fence.is_none() {
            return Err(CommandRefusal::NotFenced { node });
        }
        if self.holds_unlimited(node) {
            self.record_gone(node);
        }
        Ok(())
    }

    pub(super) fn record_gone(&mut self, node: NodeId) {
        self.release_unlimited(node);
        self.holders.on_gone(node);
        self.record_event(EventKind::MemberChanged { node, change: MemberChange::DeclaredGone });
    }

    /// Runs when a node is heard, and when it has lost its units.
    pub(super) fn end_silence(&mut self, node: NodeId) {
        let heard_unix_ms = self.holds_unlimited(node).then(|| self.wall_ms());
        self.holders.end_silence(node, self.silence_of(node), heard_unix_ms);
    }

    /// By the time of day, because the ledger's own clock stands still without a leader.
    fn silence_of(&self, node: NodeId) -> u64 {
        let heard_unix_ms = self.holders.get(node).and_then(|holder| holder.heard_unix_ms);
        let gap_ms = heard_unix_ms.map_or(0, |heard_ms| self.wall_ms().saturating_sub(heard_ms));
        let gap_ms = u64::try_from(gap_ms).unwrap_or(0);
        if gap_ms < self.timings().unwrap_or_default().lease_ms { 0 } else { gap_ms }
    }

    fn release_unlimited(&mut self, node: NodeId) {
        for id in self.frozen_without_limit(node) {
            self.mark_lease_ended(id);
        }
        self.end_silence(node);
    }

    /// The frozen licenses and permits of a node that no timer ends.
    fn frozen_without_limit(&self, node: NodeId) -> Vec<AllocationId> {
        let is_stranded = |allocation: &Allocation| {
            allocation.node == node
                && allocation.autonomy_ms == UNLIMITED_AUTONOMY_MS
                && allocation.state == AllocationState::Frozen(FrozenLease::MaybeLive)
        };
        let frozen = self.allocations.frozen();
        frozen.filter(|id| self.allocations.get(*id).is_some_and(is_stranded)).collect()
    }

    fn holds_unlimited_production(&self, node: NodeId) -> bool {
        let mut sets =
            self.allocations.unlimited_of(node).filter_map(|held| self.set_of(held.pool));
        sets.any(|set| set.kind == SetKind::Production)
    }

    fn has_site_peer(&self, node: NodeId) -> bool {
        self.connected_leases().any(|(other, _)| {
            other != node
                && self.may_have_autonomy(other)
                && !self.has_announced_stop(other)
                && self.site_of(other) == self.site_of(node)
        })
    }
}
