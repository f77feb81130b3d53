//! What is due by this process's own notes: leases to end, units to release, a new day.

use super::Allocator;
use super::message::OpenLeaseRequest;
use crate::entitlement::Date;
use crate::id::{AllocationId, Epoch, NodeId};
use crate::ledger::command::Command;
use crate::ledger::{FrozenLease, Replica};
use crate::time::{Moment, Now};

/// How many frozen allocations one command may name. They take some tens of KiB of a log entry, and
/// the same entry also ends leases.
const MAX_FROZEN_PER_ENTRY: usize = 4_096;

/// How long after an upgrade the format level rises. Until then, operators can go back to the
/// former version. Most faults show in that time.
pub const RAISE_LEVEL_AFTER_MS: u64 = 24 * 60 * 60 * 1_000;

/// Ends the leases whose holders must have stopped: T(1+ρ) after this process applied their newest
/// heartbeat. Units with an autonomy are frozen later, at their own time.
pub(super) fn freeze_expired_leases(now: Now, replica: &Replica) -> Vec<Command> {
    let Some(promised) = replica.ledger.wait_timings() else { return Vec::new() };
    let live = replica.ledger.leases().filter(|(_, lease)| lease.live);
    live.filter_map(|(node, lease)| {
        let (seq, at) = replica.applied_times.last_heartbeat(node, lease.epoch)?;
        let silent_ms = replica.ledger.next_freeze_after_ms(node, lease);
        let freeze = Command::Freeze { node, epoch: lease.epoch, seq, silent_ms };
        (at + promised.extend_for_drift(silent_ms) <= now.steady).then_some(freeze)
    })
    .collect()
}

/// Reports that the leases of some frozen allocations have ended by now. When these allocations
/// froze, their leases might still run.
pub(super) fn lapse_if_due(now: Now, replica: &Replica) -> Option<Command> {
    let allocations = allocations_frozen_for(now, replica, FrozenLease::MaybeLive, 0);
    (!allocations.is_empty()).then_some(Command::ConfirmLeaseEnd { allocations })
}

/// Reports that a process no longer uses its frozen allocations. The process was fenced, and its
/// request for a new lease shows that it has dropped its units. So there is no need to wait until
/// its old lease must have ended.
pub(super) fn lapse_dropped_allocations(
    replica: &Replica,
    asked: &OpenLeaseRequest,
) -> Option<Command> {
    let lease = replica.ledger.lease(asked.node)?;
    if lease.live || (lease.process, lease.epoch) != (asked.process, asked.after) {
        return None;
    }
    let may_run =
        replica.applied_times.frozen_at_or_before(FrozenLease::MaybeLive, Moment(u64::MAX));
    let its = may_run.filter(|id| {
        replica.ledger.allocation(*id).is_some_and(|allocation| allocation.epoch == lease.epoch)
    });
    let allocations: Vec<AllocationId> = its.take(MAX_FROZEN_PER_ENTRY).collect();
    (!allocations.is_empty()).then_some(Command::ConfirmLeaseEnd { allocations })
}

/// Releases frozen allocations under which every checkout must have ended.
pub(super) fn unfreeze_if_due(now: Now, replica: &Replica) -> Option<Command> {
    let wait_ms = replica.ledger.wait_timings()?.unfreeze_after_ms();
    let allocations = allocations_frozen_for(now, replica, FrozenLease::Ended, wait_ms);
    (!allocations.is_empty()).then_some(Command::Unfreeze { allocations })
}

/// Allocations frozen in this lease state whose wait began at least `ms` milliseconds ago, as many
/// as one entry takes. The others follow with the next ticks. Takes time in proportion to the
/// result.
fn allocations_frozen_for(
    now: Now,
    replica: &Replica,
    lease: FrozenLease,
    ms: u64,
) -> Vec<AllocationId> {
    let Some(from) = now.steady.0.checked_sub(ms) else { return Vec::new() };
    replica
        .applied_times
        .frozen_at_or_before(lease, Moment(from))
        .take(MAX_FROZEN_PER_ENTRY)
        .collect()
}

/// Raises the format level once every member has been able to apply a higher one for long enough.
/// This process must be able to apply that level, too: its node may have announced a higher one
/// before its last start.
pub(super) fn raise_level_if_due(now: Now, replica: &Replica) -> Option<Command> {
    let (next, since) = replica.applied_times.next_level()?;
    let (from, to) = (replica.ledger.level(), next.min(replica.supported_levels.highest));
    let is_due = since + RAISE_LEVEL_AFTER_MS <= now.steady;
    (is_due && to > from).then_some(Command::RaiseLevel { from, to })
}

impl Allocator {
    /// Retires the receipt keys before the newest one, once the receipts made with them have
    /// expired. Nodes may have made some of these receipts after the newest key was made, because
    /// they were cut off or received the key late.
    pub(super) fn retire_keys_if_due(&mut self, now: Now, replica: &Replica) -> Option<Command> {
        let ttl_ms = replica.ledger.wait_timings()?.unfreeze_after_ms();
        let (newest, known_since) = replica.applied_times.newest_receipt_key()?;
        let mut live = replica.ledger.leases().filter(|(_, lease)| lease.live);
        let all_have_it = live.all(|(node, lease)| {
            let report = self.node_reports.get(&node).filter(|report| report.epoch == lease.epoch);
            report.is_some_and(|report| report.applied_version >= newest)
        });
        if !all_have_it || !replica.ledger.has_old_receipt_keys() {
            self.newest_key_everywhere = None;
            return None;
        }
        let known = self.newest_key_everywhere.filter(|(key, _)| *key == newest);
        let (_, had_since) = known.unwrap_or((newest, now.steady));
        self.newest_key_everywhere = Some((newest, had_since));
        // The first wait is for nodes that were cut off when the key was made. Such a node grants
        // until its lease ends, and its last receipts live for a TTL. The second wait is for nodes
        // with a lease that received the key late.
        let is_due = known_since + 2 * ttl_ms <= now.steady && had_since + ttl_ms <= now.steady;
        is_due.then_some(Command::RetireKeys { before: newest })
    }

    /// Ends the wait that follows a change of the timings. All nodes with a lease must follow the
    /// change, and since then a checkout's longest life must have passed. Then all earlier promises
    /// have expired. Only leases older than the change are checked, if they are live or may still
    /// run: under a newer lease, a grantor grants nothing before it has the catalog with the change.
    pub(super) fn settle_timings_if_due(&mut self, now: Now, replica: &Replica) -> Option<Command> {
        let (change, promised) = replica.ledger.pending_timings_change()?;
        // Epochs and changes of the timings have numbers from one sequence.
        let is_older = |epoch: Epoch| epoch.0 < change;
        let follows_change = |(node, epoch): (NodeId, Epoch)| {
            let known = self.node_reports.get(&node).filter(|known| known.epoch == epoch);
            known.is_some_and(|known| known.report.timings_change >= change)
        };
        let live = replica.ledger.leases().filter(|(_, lease)| lease.live);
        let mut older = live.map(|(node, lease)| (node, lease.epoch)).filter(|it| is_older(it.1));
        let may_run =
            replica.applied_times.frozen_at_or_before(FrozenLease::MaybeLive, Moment(u64::MAX));
        let mut may_run = may_run.filter_map(|id| replica.ledger.allocation(id));
        if !older.all(follows_change) || may_run.any(|it| is_older(it.epoch)) {
            return None;
        }
        let known = self.timings_everywhere.filter(|(known, _)| *known == change);
        let (_, since) = *self.timings_everywhere.insert(known.unwrap_or((change, now.steady)));
        let is_over = since + promised.unfreeze_after_ms() <= now.steady;
        is_over.then_some(Command::FinishTimingsChange { change })
    }
}

pub(super) fn change_day_if_due(wall_ms: i64, replica: &Replica) -> Option<Command> {
    replica.ledger.bootstrap_config()?;
    let day = Date::from_unix_ms(wall_ms)?;
    (replica.ledger.today() != Some(day)).then_some(Command::SetDay { day })
}
