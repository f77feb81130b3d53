//! Mutations that change messages between the state machines: commands before they are
//! committed, views (what the ledger tells a node about its allocations), responses and snapshots.
//! A mutation removes one rule of the design, to test that the simulator detects that. `mutation`
//! lists and describes them all.
//!
//! The simulator passes each such message through a function of this file. Unless the run has the
//! matching mutation, the message stays unchanged.

use std::collections::BTreeMap;

use leasehold_ledger::command::{AllocationAction, Command, CommandOutcome};
use leasehold_ledger::id::CheckoutId;
use leasehold_ledger::testing::fixture::set_level;
use leasehold_ledger::units::Units;
use leasehold_ledger::{AllocationState, Ledger, Level, NodeView, SetTable};
use leasehold_machines::LeaderRequest;
use leasehold_machines::commands::parse;
use leasehold_messages::{OpenLeaseOutcome, OpenLeaseResponse, OperationResponse, PeerResponse};

use crate::entitlements::{LAST_DAY, NEXT_DAY};
use crate::mutation::Mutation;
use crate::tenants::mutations;
use crate::world::SimWorld;

/// Views are changed only from this version of the ledger on, because units must be granted first.
const MIN_MUTATED_VERSION: u64 = 40;

/// The last format level at which a witness has an autonomy, and its failure is never an outage.
pub(crate) const LEVEL_WITH_AUTONOMOUS_WITNESSES: Level = Level(6);

/// What mutations remember.
#[derive(Debug, Default)]
pub(crate) struct ForgedState {
    /// For the mutation `ReclaimedTwice`, which gives checkouts other ids: the real id of each
    /// alias.
    pub(crate) aliases: BTreeMap<CheckoutId, CheckoutId>,
    /// The previous snapshot, for the mutation `StaleSnapshotRestored`.
    pub(crate) old_snapshot: Option<Ledger>,
    /// License sets as they were earlier, for the mutations `DrainingSetGranted` and
    /// `DenialsByOldSets`.
    pub(crate) stale_sets: Option<SetTable>,
}

impl SimWorld {
    /// Applies a committed command to the ledger that the checks read.
    pub(crate) fn apply_with_mutation(&mut self, command: &Command) -> CommandOutcome {
        let ledger = &mut self.raft.ledger;
        let is_heartbeat = matches!(command, Command::Heartbeat { .. });
        if self.mutation != Some(Mutation::ActiveForHealthySite) || !is_heartbeat {
            return ledger.apply(command);
        }
        // The replay of format level 1 lacks the rule.
        let level = ledger.level();
        set_level(ledger, Level(1));
        let outcome = ledger.apply(command);
        set_level(ledger, level);
        outcome
    }

    pub(crate) fn mutate_before_commit(&mut self, command: &mut Command) {
        mutations::mutate_command(self.mutation, &self.raft.ledger, command);
        match self.mutation {
            Some(Mutation::FreezeWithoutCompare) => self.skip_freeze_compare(command),
            Some(Mutation::LedgerClockStopped) => {
                if let Command::Heartbeat { elapsed_ms, .. } = command {
                    *elapsed_ms = 0;
                }
            }
            Some(Mutation::MidnightMissed) if matches!(command, Command::SetMorning { .. }) => {
                *command = Command::SetDay { day: parse(LAST_DAY) };
            }
            Some(Mutation::TermBeginsEarly) if matches!(command, Command::SetDay { .. }) => {
                *command = Command::SetMorning { day: parse(NEXT_DAY) };
            }
            Some(Mutation::WitnessGetsShare) => {
                if let Command::Announce { announcement, .. } = command {
                    announcement.grants_licenses = true;
                }
            }
            Some(Mutation::WitnessHasAutonomy) => {
                if let Command::Bootstrap(config) = command {
                    config.level = LEVEL_WITH_AUTONOMOUS_WITNESSES;
                }
            }
            Some(Mutation::FloatingAutonomyNotAwaited) => {
                // Only a set without a home has an autonomy at west.
                if let Command::Freeze { node, silent_ms, .. } = command
                    && self.raft.ledger.site_of(*node) == Some(&self.entitlements.site(1))
                {
                    *silent_ms = u64::MAX;
                }
            }
            Some(Mutation::AutonomyEndsWithLease) => {
                if let Command::Freeze { silent_ms, .. } = command {
                    // The node counts as silent for longer than any autonomy.
                    *silent_ms = u64::MAX;
                }
            }
            Some(Mutation::AutonomyShortenedUnconfirmed) => {
                if let Command::Heartbeat { heartbeats, .. } = command {
                    // Each node seems to have seen the newest view.
                    heartbeats.iter_mut().for_each(|heartbeat| heartbeat.view_version = u64::MAX);
                }
            }
            Some(Mutation::ReclaimedTwice) => self.bypass_forwarding_records(command),
            Some(Mutation::ForwardingRecordDroppedAtOnce) => {
                drop_forwarding_records(command, |action| {
                    if let AllocationAction::HandOver { checkout, .. } = action {
                        Some(*checkout)
                    } else {
                        None
                    }
                })
            }
            Some(Mutation::MergeRecordDroppedAtOnce) => {
                drop_forwarding_records(command, |action| {
                    if let AllocationAction::Merge { checkout, .. } = action {
                        Some(*checkout)
                    } else {
                        None
                    }
                });
            }
            _ => {}
        }
    }

    /// Gives the checkout another id in each reclaim. So the ledger never finds a forwarding record
    /// of its earlier moves.
    fn bypass_forwarding_records(&mut self, command: &mut Command) {
        let Command::Operate { actions, .. } = command else { return };
        for action in actions {
            if let AllocationAction::Reclaim { checkout, .. } = action {
                let alias = CheckoutId(self.rng.bytes16());
                self.forged.aliases.insert(alias, *checkout);
                *checkout = alias;
            }
        }
    }

    pub(crate) fn mutated_view(&self, mut view: NodeView) -> NodeView {
        mutations::mutate_view(self.mutation, &mut view);
        match self.mutation {
            Some(Mutation::ReclaimedTwice) => {
                // The grantor knows the checkout by its real id, so undo the alias.
                let real_id = |id| self.forged.aliases.get(&id).copied().unwrap_or(id);
                for allocation in &mut view.allocations {
                    allocation.bound = allocation.bound.map(real_id);
                }
            }
            Some(Mutation::ReclaimedUnitsAreFree) => {
                for allocation in &mut view.allocations {
                    allocation.bound = None;
                }
            }
            Some(Mutation::OldAutonomySent) => {
                for allocation in &mut view.allocations {
                    if let Some(stored) = self.raft.ledger.allocation(allocation.allocation) {
                        allocation.autonomy_ms = stored.autonomy_ms;
                    }
                }
            }
            Some(Mutation::FrozenRenewed) => view.partial_freeze_version = 0,
            Some(Mutation::ReductionIgnored) => {
                view.overdrawn.clear();
                view.excess.clear();
            }
            Some(Mutation::GrantorHoldsByNewTimings) => view.wait_timings = None,
            Some(Mutation::SameEpochAfterRestart) => view.operation = 0,
            Some(Mutation::DrawnBeyondReserve) if view.version > MIN_MUTATED_VERSION => {
                for allocation in &mut view.allocations {
                    if allocation.bound.is_none() {
                        let units = allocation.units;
                        allocation.units = units.checked_add(Units::ONE).unwrap_or(units);
                    }
                }
            }
            Some(_) | None => {}
        }
        view
    }

    /// Mutates the view in a response of the leader.
    pub(crate) fn mutated_response(&self, response: PeerResponse) -> PeerResponse {
        if self.mutation.is_none() {
            return response;
        }
        map_view(response, |view| self.mutated_view(view))
    }

    /// Under the mutation `SameEpochAfterRestart`, answers a request for a lease with the lease of
    /// the previous process.
    pub(crate) fn reuse_previous_epoch(&self, request: &LeaderRequest) -> Option<PeerResponse> {
        if self.mutation != Some(Mutation::SameEpochAfterRestart) {
            return None;
        }
        let LeaderRequest::Open(open) = request else { return None };
        let lease = self.raft.ledger.node(open.node)?.lease.as_ref()?;
        if !lease.live || lease.process == open.process {
            return None;
        }
        let view = self.raft.ledger.view(open.node);
        Some(PeerResponse::OpenLease(OpenLeaseResponse {
            outcome: OpenLeaseOutcome::Opened(lease.epoch),
            view,
        }))
    }

    pub(crate) fn mutate_request(&self, request: &mut LeaderRequest) {
        let ledger = &self.raft.ledger;
        match (self.mutation, request) {
            // The holder of the node's lease counts as ended, even if it still runs.
            (Some(Mutation::PredecessorDeclaredEnded), LeaderRequest::Open(open)) => {
                open.ended_processes =
                    Vec::from_iter(ledger.lease(open.node).map(|lease| lease.process));
            }
            (Some(Mutation::OneWayHeartbeatsCommitted), LeaderRequest::Heartbeat(heartbeat)) => {
                heartbeat.last_answered_seq = heartbeat.seq;
            }
            (Some(Mutation::UsedUnitsReturned), LeaderRequest::Operate { operation, .. }) => {
                for action in &mut operation.actions {
                    if let AllocationAction::Return { allocation, units } = action
                        && let Some(stored) = ledger.allocation(*allocation)
                        && stored.state == AllocationState::Live
                    {
                        *units = stored.units.max(Units::ONE);
                    }
                }
            }
            _ => {}
        }
    }

    /// Under the mutation `UsedUnitsClosed`, a node that stops reports that none of its units are
    /// in use.
    pub(crate) fn mutated_close(&self, mut close: Command) -> Command {
        if let Command::CloseLease { used, .. } = &mut close
            && self.mutation == Some(Mutation::UsedUnitsClosed)
        {
            used.clear();
        }
        close
    }

    /// Under the mutation `StaleSnapshotRestored`, replaces the newest snapshot with the previous
    /// one.
    pub(crate) fn mutated_snapshot(&mut self, newest: Ledger) -> Ledger {
        if self.mutation != Some(Mutation::StaleSnapshotRestored) {
            return newest;
        }
        self.forged.old_snapshot.replace(newest.clone()).unwrap_or(newest)
    }
}

/// Adds an action that makes the ledger forget at once where some checkouts have moved.
/// `moved_checkout` selects them from the command's actions.
fn drop_forwarding_records(
    command: &mut Command,
    moved_checkout: impl Fn(&AllocationAction) -> Option<CheckoutId>,
) {
    let Command::Operate { actions, .. } = command else { return };
    let checkouts: Vec<CheckoutId> = actions.iter().filter_map(moved_checkout).collect();
    if !checkouts.is_empty() {
        // The action comes last, because the outcomes are matched by their position.
        actions.push(AllocationAction::Forget { checkouts });
    }
}

/// Changes the view in a response. The response to an operation keeps its operation number.
pub(crate) fn map_view(
    response: PeerResponse,
    change: impl Fn(NodeView) -> NodeView,
) -> PeerResponse {
    match response {
        PeerResponse::Heartbeat(mut heartbeat) => {
            heartbeat.view = change(heartbeat.view);
            PeerResponse::Heartbeat(heartbeat)
        }
        PeerResponse::OpenLease(mut open) => {
            open.view = change(open.view);
            PeerResponse::OpenLease(open)
        }
        PeerResponse::Operated(OperationResponse::Applied { outcomes, results, view }) => {
            let operation = view.operation;
            let view = NodeView { operation, ..change(view) };
            PeerResponse::Operated(OperationResponse::Applied { outcomes, results, view })
        }
        PeerResponse::Operated(OperationResponse::InquiryAnswered { results, view }) => {
            let operation = view.operation;
            let view = NodeView { operation, ..change(view) };
            PeerResponse::Operated(OperationResponse::InquiryAnswered { results, view })
        }
        PeerResponse::Operated(_)
        | PeerResponse::HandOver(_)
        | PeerResponse::ForwardCheckin(_)
        | PeerResponse::NoResponse => response,
    }
}
