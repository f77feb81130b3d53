//! One process's replica of the ledger, plus state that is not replicated: when this process
//! applied each heartbeat and freeze, and whether its ledger agrees with those of the other nodes.
//! Committed log entries enter through [`Replica::apply`].
//!
//! The applied times drive the leader's timeouts. A leader may end a lease one lease duration (plus
//! an allowance for clock drift) after it has applied the newest heartbeat itself. The node's
//! *allocations* (the license units that it holds) then *freeze*: no node may grant them until a
//! second timeout has passed. Followers record these times too, so a new leader does not have to
//! restart the waits.
//!
//! The times are never stored or sent, because they have a meaning on one clock only. After a
//! restart or an installed snapshot, all heartbeats and freezes are treated as if they had been
//! applied at that moment. That is safe, because it can only end a lease later than necessary.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_types::limits::ELAPSED_MS_MAX;

use crate::command::{Command, CommandOutcome};
use crate::id::{AllocationId, Epoch, NodeId};
use crate::time::Moment;
use crate::{
    Allocation, AllocationState, DivergenceDetector, FrozenLease, Ledger, Level, SupportedLevels,
};

/// The ledger as this process has applied it, with what only this process knows.
#[derive(Clone, Debug, Default)]
pub struct Replica {
    pub ledger: Ledger,
    pub applied_times: AppliedTimes,
    pub divergence_detector: DivergenceDetector,
    /// The format levels that this process can apply.
    pub supported_levels: SupportedLevels,
}

/// When this process applied heartbeats and freezes, on its own clock.
#[derive(Clone, Debug, Default)]
pub struct AppliedTimes {
    /// The newest heartbeat of each node.
    heartbeats: BTreeMap<NodeId, AppliedHeartbeat>,
    /// When a checkout last moved to each node. Its former node may have renewed it until then.
    arrivals: BTreeMap<NodeId, Moment>,
    /// For each frozen allocation: the state of its lease, and when the wait before its unfreeze
    /// begins.
    frozen_since: BTreeMap<AllocationId, (FrozenLease, Moment)>,
    /// An index of `frozen_since`, sorted by the state of the lease and then by time.
    frozen_by_time: BTreeSet<(FrozenLease, Moment, AllocationId)>,
    /// The number of the newest key that signs receipts (the engines' proofs of their checkouts),
    /// and when this process first saw that key.
    receipt_key: Option<(u64, Moment)>,
    /// When the ledger's clock last advanced.
    clock_advanced_at: Moment,
    /// The format level (the version of commands and stored data) that all members support, if it
    /// is above the ledger's. With it, the time since which they all support it.
    next_level: Option<(Level, Moment)>,
    /// When this process last loaded the ledger from a snapshot. A rebuilt ledger always comes so.
    installed_at: Moment,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct AppliedHeartbeat {
    epoch: Epoch,
    seq: u64,
    at: Moment,
    /// The ledger's time of day at the heartbeat. `None` if the heartbeat came with a snapshot.
    wall_ms: Option<i64>,
}

impl Replica {
    /// Applies the commands of one log entry in order.
    pub fn apply(&mut self, now: Moment, commands: &[Command]) -> Vec<CommandOutcome> {
        let mut outcomes = Vec::with_capacity(commands.len());
        for command in commands {
            let outcome = self.ledger.apply(command);
            self.divergence_detector.record_checkpoint(self.ledger.checkpoint());
            if let (Command::Heartbeat { heartbeats, .. }, CommandOutcome::LeasesRenewed(renewed)) =
                (command, &outcome)
            {
                self.divergence_detector.compare(&self.ledger, heartbeats, renewed);
            }
            self.applied_times.record_changes(&self.ledger, command, now);
            outcomes.push(outcome);
        }
        outcomes
    }

    /// Skips the commands of log entry `index`, as operators have ordered.
    pub fn skip(&mut self, index: u64, commands: &[Command]) -> Vec<CommandOutcome> {
        let skipped = commands.iter().map(|command| {
            let outcome = self.ledger.skip(index, command);
            self.divergence_detector.record_checkpoint(self.ledger.checkpoint());
            outcome
        });
        skipped.collect()
    }

    /// The ledger's clock, plus the time since it last advanced. For display only: the ledger
    /// decides by its own clock.
    #[must_use]
    pub fn clock_ms(&self, now: Moment) -> u64 {
        let unreported_ms = now.since(self.applied_times.clock_advanced_at).min(ELAPSED_MS_MAX);
        self.ledger.clock_ms().saturating_add(unreported_ms)
    }

    /// When this process, as the leader, would reopen the ledger after a rebuild. `None` if the
    /// ledger is open.
    #[must_use]
    pub fn reopens_at(&self) -> Option<Moment> {
        Some(self.applied_times.installed_at + self.ledger.closure()?.wait_ms)
    }

    /// For each removed node that has frozen units: when this process, as the leader, would release
    /// the last of them. This leaves out those that time never frees.
    #[must_use]
    pub fn releases_of_removed_nodes(&self) -> BTreeMap<NodeId, Moment> {
        let mut releases = BTreeMap::new();
        for (allocation, released_at) in self.releases() {
            if self.ledger.node(allocation.node).is_some_and(|node| node.removed) {
                let release: &mut Moment = releases.entry(allocation.node).or_default();
                *release = released_at.max(*release);
            }
        }
        releases
    }

    /// Each frozen allocation that time frees, and when this process, as the leader, would release it.
    pub fn releases(&self) -> impl Iterator<Item = (&Allocation, Moment)> {
        let wait_ms = self.ledger.wait_timings().map_or(0, |timings| timings.unfreeze_after_ms());
        let frozen = self.applied_times.frozen_since.iter();
        frozen.filter(|(_, (_, since))| *since != Moment::NEVER).filter_map(
            move |(id, (_, since))| Some((self.ledger.allocation(*id)?, *since + wait_ms)),
        )
    }

    /// Replaces the ledger, after a restart or by a snapshot. All heartbeats and freezes get the
    /// time `now`.
    pub fn install(&mut self, ledger: Ledger, now: Moment) {
        self.ledger = ledger;
        self.divergence_detector.reset(self.ledger.checkpoint());
        self.applied_times = AppliedTimes::default();
        self.applied_times.record_all(&self.ledger, now);
    }
}

impl AppliedTimes {
    /// The number of the newest heartbeat in `node`'s epoch, and when this process applied it.
    #[must_use]
    pub fn last_heartbeat(&self, node: NodeId, epoch: Epoch) -> Option<(u64, Moment)> {
        let applied = self.heartbeats.get(&node).filter(|applied| applied.epoch == epoch)?;
        Some((applied.seq, applied.at))
    }

    /// The cluster's time of day at `node`'s newest heartbeat, as Unix time. For display only.
    /// Unlike the time of [`Self::last_heartbeat`], it stays right when this process replays its
    /// log. `None` if it is not known, because a snapshot does not contain it.
    #[must_use]
    pub fn last_heartbeat_wall_ms(&self, node: NodeId) -> Option<i64> {
        self.heartbeats.get(&node)?.wall_ms
    }

    /// When the wait before an unfreeze begins: the last moment at which a checkout of these units
    /// may have been granted or renewed. If their lease may still be live, that is in the future.
    #[must_use]
    pub fn frozen_since(&self, allocation: AllocationId) -> Option<Moment> {
        self.frozen_since.get(&allocation).map(|(_, since)| *since)
    }

    /// Allocations frozen in this lease state whose wait began at `cutoff` or before, oldest first.
    pub fn frozen_at_or_before(
        &self,
        lease: FrozenLease,
        cutoff: Moment,
    ) -> impl Iterator<Item = AllocationId> {
        let keys = (lease, Moment(0), AllocationId(0))..=(lease, cutoff, AllocationId(u64::MAX));
        self.frozen_by_time.range(keys).map(|(_, _, id)| *id)
    }

    /// The number of the newest receipt key, and when this process first saw it.
    pub fn newest_receipt_key(&self) -> Option<(u64, Moment)> {
        self.receipt_key
    }

    /// When the ledger's clock last advanced. That clock is the sum of the elapsed times that
    /// leaders have committed. A new leader commits the time since this moment, so that the
    /// duration of the election is not lost.
    #[must_use]
    pub fn clock_advanced_at(&self) -> Moment {
        self.clock_advanced_at
    }

    /// The level that all members can apply, if it is above the ledger's, and since when they can.
    #[must_use]
    pub fn next_level(&self) -> Option<(Level, Moment)> {
        self.next_level
    }

    /// Records times for the whole ledger, as if all of it had been applied at `now`.
    fn record_all(&mut self, ledger: &Ledger, now: Moment) {
        self.installed_at = now;
        self.clock_advanced_at = now;
        self.record_next_level(ledger, now);
        self.record_receipt_key(ledger, now);
        for id in ledger.frozen_allocations() {
            self.record_freeze(ledger, id, now);
        }
        for (node, _) in ledger.leases() {
            self.record_heartbeat(ledger, node, now);
        }
        self.heartbeats.values_mut().for_each(|heartbeat| heartbeat.wall_ms = None);
    }

    /// Records what the last command has changed. Takes time in proportion to the changes.
    fn record_changes(&mut self, ledger: &Ledger, command: &Command, now: Moment) {
        self.record_receipt_key(ledger, now);
        // Freezes come first, because they need the time of the old lease's last heartbeat, which
        // `record_heartbeat` may replace below.
        for id in ledger.touched_allocations() {
            self.record_freeze(ledger, *id, now);
        }
        match command {
            Command::Heartbeat { heartbeats, elapsed_ms, .. } => {
                for heartbeat in heartbeats {
                    self.record_heartbeat(ledger, heartbeat.node, now);
                }
                if *elapsed_ms > 0 {
                    self.clock_advanced_at = now;
                }
            }
            // Opening a lease counts as its first heartbeat.
            Command::OpenLease { node, .. } => self.record_heartbeat(ledger, *node, now),
            // These may change the members, the levels that they support, or the ledger's level.
            Command::Bootstrap(_)
            | Command::Admit { .. }
            | Command::Remove { .. }
            | Command::Announce { .. }
            | Command::RaiseLevel { .. }
            | Command::Ordered { .. } => self.record_next_level(ledger, now),
            Command::InstallEntitlement { .. }
            | Command::Operate { .. }
            | Command::Freeze { .. }
            | Command::Allocate { .. }
            | Command::Fence { .. }
            | Command::ConfirmLeaseEnd { .. }
            | Command::Unfreeze { .. }
            | Command::RotateReceiptKey { .. }
            | Command::RetireKeys { .. }
            | Command::SetDay { .. }
            | Command::SetMorning { .. }
            | Command::CloseLease { .. }
            | Command::ListCalls { .. }
            | Command::Unfence { .. }
            | Command::RecordConfiguration { .. }
            | Command::ConfirmStopped { .. }
            | Command::RecordBackup
            | Command::Suspect { .. }
            | Command::CountActivation { .. }
            | Command::SetTwoSites(_)
            | Command::CountBurstUse { .. }
            | Command::RevokeCertificate { .. }
            | Command::Holder { .. }
            | Command::RecordMemberChange { .. }
            | Command::SetTimings { .. }
            | Command::FinishTimingsChange { .. }
            | Command::Place { .. }
            | Command::Activate { .. }
            | Command::StandDown { .. }
            | Command::DrainSite { .. }
            | Command::ResumeSite { .. }
            | Command::AggregateUsage { .. }
            | Command::CountReports { .. }
            | Command::Reopen { .. }
            | Command::RecordOutage(_)
            | Command::AcknowledgeOutages { .. }
            | Command::SignIn(_)
            | Command::Tenants(_)
            | Command::Cloud(_) => {}
        }
    }

    fn record_next_level(&mut self, ledger: &Ledger, now: Moment) {
        let next = ledger.next_level();
        if self.next_level.map(|(level, _)| level) != next {
            self.next_level = next.map(|level| (level, now));
        }
    }

    fn record_receipt_key(&mut self, ledger: &Ledger, now: Moment) {
        let newest = ledger.receipt_keys.newest_number();
        if self.receipt_key.map(|(number, _)| number) != newest {
            self.receipt_key = newest.map(|number| (number, now));
        }
    }

    /// Starts the wait of allocation `id` if it has just frozen or its lease state has changed.
    /// Drops the wait if the allocation is gone.
    fn record_freeze(&mut self, ledger: &Ledger, id: AllocationId, now: Moment) {
        let Some(allocation) = ledger.allocation(id) else {
            self.remove_freeze(id);
            return;
        };
        let AllocationState::Frozen(lease_state) = allocation.state else {
            // A new lease may have inherited the allocation.
            self.remove_freeze(id);
            if allocation.bound.is_some() {
                self.arrivals.insert(allocation.node, now);
            }
            return;
        };
        if self.frozen_since.get(&id).is_some_and(|(recorded, _)| *recorded == lease_state) {
            return;
        }
        // The old process may keep granting for a while after its last heartbeat.
        let grant_window_ms = ledger.wait_timings().map_or(0, |timings| {
            timings.extend_for_drift(allocation.grant_window_ms(timings.lease_ms))
        });
        let last_heartbeat = self.last_heartbeat(allocation.node, allocation.epoch);
        let lease_ends_at = last_heartbeat.map_or(now, |(_, at)| at) + grant_window_ms;
        let since = match lease_state {
            // Without a leader, the lease may have ended long before this freeze.
            FrozenLease::Ended => {
                let last_arrival = self.arrivals.get(&allocation.node).copied().unwrap_or_default();
                lease_ends_at.max(last_arrival).min(now)
            }
            FrozenLease::MaybeLive => lease_ends_at.max(now),
        };
        self.remove_freeze(id);
        self.frozen_since.insert(id, (lease_state, since));
        self.frozen_by_time.insert((lease_state, since, id));
    }

    fn remove_freeze(&mut self, id: AllocationId) {
        if let Some((lease_state, since)) = self.frozen_since.remove(&id) {
            self.frozen_by_time.remove(&(lease_state, since, id));
        }
    }

    fn record_heartbeat(&mut self, ledger: &Ledger, node: NodeId, now: Moment) {
        let lease = ledger.lease(node);
        let Some((epoch, seq)) = lease.map(|lease| (lease.epoch, lease.seq)) else { return };
        // A duplicate or stale heartbeat leaves the lease as it was, and must not restart the wait.
        let recorded = self.heartbeats.get(&node);
        let is_recorded = recorded.is_some_and(|last| last.epoch == epoch && last.seq == seq);
        if !is_recorded {
            // The time of day is 0 until the cluster's first heartbeat.
            let wall_ms = Some(ledger.wall_ms()).filter(|wall_ms| *wall_ms != 0);
            self.heartbeats.insert(node, AppliedHeartbeat { epoch, seq, at: now, wall_ms });
        }
    }
}
