//! Requests for a lease: which of them become a command, and what they prove about the node's earlier process.

use leasehold_ledger::command::{Command, CommandOutcome, CommandRefusal};
use leasehold_ledger::id::{Epoch, NodeId};
use leasehold_ledger::time::Now;
use leasehold_ledger::{HolderStep, Replica};
use leasehold_messages::{OpenLeaseOutcome, OpenLeaseResponse, PeerResponse, ResponseTicket};

use super::due_commands::confirm_end_of_dropped_lease;
use super::message::OpenLeaseRequest;
use super::{Allocator, AllocatorProposal};

impl Allocator {
    /// Handles a node's request for a lease.
    pub fn handle_open(
        &mut self,
        now: Now,
        replica: &Replica,
        request: OpenLeaseRequest,
        ticket: ResponseTicket,
    ) {
        if replica.ledger.closure().is_some() {
            // The ledger would refuse the command, so the node's retries need not grow the log.
            let refused = CommandOutcome::Refused(CommandRefusal::Closed);
            return self
                .respond(ticket, open_lease_response(replica, request.node, Some(&refused)));
        }
        if is_from_clone(replica, &request) {
            let response = OpenLeaseResponse {
                outcome: OpenLeaseOutcome::Clone,
                view: replica.ledger.view(request.node),
            };
            return self.respond(ticket, PeerResponse::OpenLease(response));
        }
        let confirm_lease_end = confirm_end_of_dropped_lease(replica, &request);
        let OpenLeaseRequest { node, process, after, ended_processes, has_surrendered } = request;
        let is_fenced = replica.ledger.node(node).is_some_and(|member| member.fence.is_some());
        let surrender = (has_surrendered && is_fenced && replica.ledger.holds_unlimited(node))
            .then(|| Command::Holder {
                node,
                step: HolderStep::Surrender { epoch: after, used: Vec::new() },
            });
        // Another process with the same node id may still hold a lease.
        let blocking_lease = replica
            .ledger
            .lease(node)
            .filter(|lease| !lease.can_be_replaced_by(process, &ended_processes));
        // If that process has been silent for long, the requester may take over. `takeover_seq` is
        // the number of the holder's last heartbeat: see `Command::OpenLease`.
        let takeover_seq = blocking_lease
            .and_then(|lease| last_heartbeat_if_silent(now, replica, node, lease.epoch));
        let is_conflict_recorded =
            blocking_lease.is_some_and(|lease| lease.competing_process.is_some());
        if takeover_seq.is_none() && is_conflict_recorded {
            // The ledger already knows that a second process competes for the lease. Respond
            // without a command, so that the retries of that process don't grow the log.
            let outcome = OpenLeaseOutcome::HeldByOtherProcess;
            let view = replica.ledger.view(node);
            self.respond(ticket, PeerResponse::OpenLease(OpenLeaseResponse { outcome, view }));
            return;
        }
        let dead_processes = ended_processes;
        let open = Command::OpenLease { node, process, after, dead_processes, takeover_seq };
        let token =
            self.propose([open].into_iter().chain(confirm_lease_end).chain(surrender).collect());
        self.pending_proposals.insert(token, AllocatorProposal::OpenLease { node, ticket });
    }
}

pub(super) fn open_lease_response(
    replica: &Replica,
    node: NodeId,
    outcome: Option<&CommandOutcome>,
) -> PeerResponse {
    let view = replica.ledger.view(node);
    let open_outcome = match outcome {
        Some(CommandOutcome::Opened { epoch }) => OpenLeaseOutcome::Opened(*epoch),
        Some(CommandOutcome::LeaseHeld { .. }) => OpenLeaseOutcome::HeldByOtherProcess,
        Some(_) => OpenLeaseOutcome::Outdated,
        None => return PeerResponse::NoResponse,
    };
    PeerResponse::OpenLease(OpenLeaseResponse { outcome: open_outcome, view })
}

/// The number of a lease's newest heartbeat, if its holder has been silent for longer than an
/// election takes. In that case, a second process of the same node is probably the holder's
/// successor.
fn last_heartbeat_if_silent(
    now: Now,
    replica: &Replica,
    node: NodeId,
    epoch: Epoch,
) -> Option<u64> {
    let timeout_ms = replica.ledger.wait_timings()?.silence_timeout_ms();
    let (seq, applied_at) = replica.applied_times.last_heartbeat(node, epoch)?;
    (applied_at + timeout_ms <= now.steady).then_some(seq)
}

/// A clone of a node with unlimited units erases its record when it is found out. So after its restart, the lack of
/// a record tells it from the original.
fn is_from_clone(replica: &Replica, request: &OpenLeaseRequest) -> bool {
    let Some(clone) = replica.ledger.clone_of_holder(request.node) else { return false };
    let is_original = replica.ledger.lease(request.node).is_some_and(|lease| {
        lease.process == request.process || request.ended_processes.contains(&lease.process)
    });
    clone == request.process || (request.has_surrendered && !is_original)
}
