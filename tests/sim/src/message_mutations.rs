//! Mutations that change messages between the machines: commands before they are committed, views,
//! answers and snapshots.

use leasehold_core::grantor::message::{
    LedgerOperation, OpenLeaseOutcome, OpenLeaseResponse, OperationResponse, PeerResponse,
};
use leasehold_core::id::CheckoutId;
use leasehold_core::ledger::command::{AllocationAction, Command};
use leasehold_core::ledger::{AllocationState, Ledger, NodeView, SupportedLevels};
use leasehold_core::units::Units;

use crate::event::SimPeerRequest;
use crate::mutation::Mutation;
use crate::world::SimWorld;

/// Views are changed only from this version of the ledger on, because units must be granted first.
const MIN_MUTATED_VERSION: u64 = 40;

impl SimWorld {
    pub(crate) fn mutate_before_commit(&mut self, command: &mut Command) {
        match self.mutation {
            Some(Mutation::FreezeWithoutCompare) => self.skip_freeze_compare(command),
            Some(Mutation::LedgerClockStopped) => {
                if let Command::Heartbeat { elapsed_ms, .. } = command {
                    *elapsed_ms = 0;
                }
            }
            // Format level 1 has the old rule.
            Some(Mutation::ActiveForHealthySite) => {
                if let Command::Bootstrap(founding) = command {
                    founding.level = SupportedLevels::THIS_BUILD.lowest;
                }
            }
            Some(Mutation::AutonomyEndsWithLease) => {
                if let Command::Freeze { silent_ms, .. } = command {
                    *silent_ms = u64::MAX;
                }
            }
            Some(Mutation::AutonomyShortenedUnconfirmed) => {
                if let Command::Heartbeat { heartbeats, .. } = command {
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

    /// Gives the checkout another id in each reclaim. So the ledger never finds a trace of its
    /// earlier moves.
    fn bypass_forwarding_records(&mut self, command: &mut Command) {
        let Command::Operate { actions, .. } = command else { return };
        for action in actions {
            if let AllocationAction::Reclaim { checkout, .. } = action {
                let alias = CheckoutId(self.rng.bytes16());
                self.aliases.insert(alias, *checkout);
                *checkout = alias;
            }
        }
    }

    pub(crate) fn mutated_view(&self, mut view: NodeView) -> NodeView {
        match self.mutation {
            Some(Mutation::ReclaimedTwice) => {
                for held in &mut view.allocations {
                    let bound = held.bound.map(|it| self.aliases.get(&it).copied().unwrap_or(it));
                    held.bound = bound;
                }
            }
            Some(Mutation::ReclaimedUnitsAreFree) => view.allocations.iter_mut().for_each(|held| {
                held.bound = None;
            }),
            Some(Mutation::OldAutonomySent) => view.allocations.iter_mut().for_each(|held| {
                let written = self.raft.ledger.allocation(held.allocation);
                held.autonomy_ms = written.map_or(held.autonomy_ms, |it| it.autonomy_ms);
            }),
            Some(Mutation::FrozenRenewed) => view.partial_freeze_version = 0,
            Some(Mutation::ReductionIgnored) => view.overdrawn.clear(),
            Some(Mutation::GrantorHoldsByNewTimings) => view.wait_timings = None,
            Some(Mutation::SameEpochAfterRestart) => view.operation = 0,
            Some(Mutation::DrawnBeyondReserve) if view.version > MIN_MUTATED_VERSION => {
                view.allocations.iter_mut().filter(|held| held.bound.is_none()).for_each(|held| {
                    held.units = held.units.checked_add(Units::ONE).unwrap_or(held.units);
                });
            }
            Some(_) | None => {}
        }
        view
    }

    pub(crate) fn mutated_response(&self, reply: PeerResponse) -> PeerResponse {
        if self.mutation.is_none() {
            return reply;
        }
        match reply {
            PeerResponse::Heartbeat(mut heartbeat) => {
                heartbeat.view = self.mutated_view(heartbeat.view);
                PeerResponse::Heartbeat(heartbeat)
            }
            PeerResponse::OpenLease(mut open) => {
                open.view = self.mutated_view(open.view);
                PeerResponse::OpenLease(open)
            }
            PeerResponse::Operated(OperationResponse::Applied {
                outcomes,
                results: supplies,
                view,
            }) => {
                let number = view.operation;
                let view = NodeView { operation: number, ..self.mutated_view(view) };
                PeerResponse::Operated(OperationResponse::Applied {
                    outcomes,
                    results: supplies,
                    view,
                })
            }
            PeerResponse::Operated(OperationResponse::InquiryAnswered {
                results: supplies,
                view,
            }) => {
                let number = view.operation;
                let view = NodeView { operation: number, ..self.mutated_view(view) };
                PeerResponse::Operated(OperationResponse::InquiryAnswered {
                    results: supplies,
                    view,
                })
            }
            PeerResponse::Operated(_)
            | PeerResponse::HandOver(_)
            | PeerResponse::ForwardCheckin(_)
            | PeerResponse::NoResponse => reply,
        }
    }

    /// Answers a request for a lease with the lease of the previous process.
    pub(crate) fn reuse_previous_epoch(&self, question: &SimPeerRequest) -> Option<PeerResponse> {
        if self.mutation != Some(Mutation::SameEpochAfterRestart) {
            return None;
        }
        let SimPeerRequest::Open(asked) = question else { return None };
        let lease = self.raft.ledger.node(asked.node)?.lease.as_ref()?;
        if !lease.live || lease.process == asked.process {
            return None;
        }
        let view = self.raft.ledger.view(asked.node);
        Some(PeerResponse::OpenLease(OpenLeaseResponse {
            outcome: OpenLeaseOutcome::Opened(lease.epoch),
            view,
        }))
    }

    /// Under two mutations, changes a grantor's operation: it returns all units of an allocation, or it
    /// hides how long requests have waited.
    pub(crate) fn mutated_operation(&self, mut operation: LedgerOperation) -> LedgerOperation {
        if self.mutation == Some(Mutation::WaitTimesNotReported) {
            operation.requests.iter_mut().for_each(|want| want.waited_ms = 0);
        }
        if self.mutation != Some(Mutation::UsedUnitsReturned) {
            return operation;
        }
        for action in &mut operation.actions {
            if let AllocationAction::Return { allocation, units } = action
                && let Some(it) = self.raft.ledger.allocation(*allocation)
                && it.state == AllocationState::Live
            {
                *units = it.units.max(Units::ONE);
            }
        }
        operation
    }

    /// Under a mutation, a node that stops says that none of its units are in use.
    pub(crate) fn mutated_close(&self, mut close: Command) -> Command {
        if let Command::CloseLease { used, .. } = &mut close
            && self.mutation == Some(Mutation::UsedUnitsClosed)
        {
            used.clear();
        }
        close
    }

    /// Under a mutation, replaces the newest snapshot by an older one.
    pub(crate) fn mutated_snapshot(&mut self, newest: Ledger) -> Ledger {
        if self.mutation != Some(Mutation::StaleSnapshotRestored) {
            return newest;
        }
        self.old_snapshot.replace(newest.clone()).unwrap_or(newest)
    }
}

/// Adds an action that makes the ledger forget the traces of these checkouts at once.
fn drop_forwarding_records(
    command: &mut Command,
    traced: impl Fn(&AllocationAction) -> Option<CheckoutId>,
) {
    let Command::Operate { actions, .. } = command else { return };
    let checkouts: Vec<CheckoutId> = actions.iter().filter_map(traced).collect();
    if !checkouts.is_empty() {
        // The action comes last, because the outcomes are matched by their position.
        actions.push(AllocationAction::Forget { checkouts });
    }
}
