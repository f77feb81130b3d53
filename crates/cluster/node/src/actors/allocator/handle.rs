//! The handle and mailbox of the allocator actor, which allocates license units and leases to the
//! nodes while this node is the Raft leader.
//!
//! Requests come from the grantors (the actors that grant units to engines): from the local one
//! through `NodeContext`, and from those of other nodes through `PeerService`. A grantor opens its
//! node's lease, renews it by heartbeats, and sends *operations*: requests to take, return or move
//! units in the ledger.

use std::time::Duration;

use leasehold_actor::{Inbox, Mailbox, ReplyTo, mailbox};
use leasehold_consensus::Consensus;
use leasehold_leader::allocator::message::{HeartbeatRequest, OpenLeaseRequest};
use leasehold_ledger::id::NodeId;
use leasehold_messages::{
    HeartbeatAck, LedgerOperation, OpenLeaseResponse, OperationResponse, PeerResponse,
};

use crate::actors::proposals::lease_timeout;
use crate::peers::NodeReports;

/// Enough for all requests that can wait: each node has at most one heartbeat and one operation in
/// flight, and no cluster has a thousand nodes.
const MAILBOX_CAPACITY: usize = 4_096;
/// How long to wait for the reports, which need no commit.
const REPORTS_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(crate) enum AllocatorRequest {
    OpenLease(OpenLeaseRequest, ReplyTo<PeerResponse>),
    Heartbeat(Box<HeartbeatRequest>, ReplyTo<PeerResponse>),
    Operate(NodeId, LedgerOperation, ReplyTo<PeerResponse>),
    NodeReports(ReplyTo<Option<NodeReports>>),
}

impl AllocatorRequest {
    /// Rejects the request, because this node is not the leader.
    pub(crate) fn reply_not_leader(self) {
        match self {
            Self::OpenLease(_, reply) | Self::Heartbeat(_, reply) | Self::Operate(_, _, reply) => {
                reply.send(PeerResponse::NoResponse);
            }
            Self::NodeReports(reply) => reply.send(None),
        }
    }
}

#[derive(Clone, Debug)]
pub struct AllocatorHandle {
    mailbox: Mailbox<AllocatorRequest>,
    consensus: Consensus,
}

impl AllocatorHandle {
    /// Opens a node's lease. `None`: this node does not lead, or the result is not known.
    pub async fn open_lease(&self, request: OpenLeaseRequest) -> Option<OpenLeaseResponse> {
        let response = self
            .mailbox
            .ask(lease_timeout(&self.consensus), |reply| {
                AllocatorRequest::OpenLease(request, reply)
            })
            .await;
        if let Ok(PeerResponse::OpenLease(answer)) = response { Some(answer) } else { None }
    }

    /// Renews a node's lease. `None`: this node does not lead, or the result is not known.
    pub async fn heartbeat(&self, request: HeartbeatRequest) -> Option<HeartbeatAck> {
        let request = Box::new(request);
        let response = self
            .mailbox
            .ask(lease_timeout(&self.consensus), |reply| {
                AllocatorRequest::Heartbeat(request, reply)
            })
            .await;
        if let Ok(PeerResponse::Heartbeat(answer)) = response { Some(answer) } else { None }
    }

    /// Handles the request of `node` to take, return or move units in the ledger.
    /// `None`: this node does not lead, or the result is not known.
    pub async fn operate(
        &self,
        node: NodeId,
        operation: LedgerOperation,
    ) -> Option<OperationResponse> {
        let request = |reply| AllocatorRequest::Operate(node, operation, reply);
        let response = self.mailbox.ask(lease_timeout(&self.consensus), request).await;
        if let Ok(PeerResponse::Operated(answer)) = response { Some(answer) } else { None }
    }

    /// The status report in each node's latest heartbeat. `None` while this node does not lead.
    pub async fn node_reports(&self) -> Option<NodeReports> {
        self.mailbox.ask(REPORTS_TIMEOUT, AllocatorRequest::NodeReports).await.ok().flatten()
    }
}

/// The allocator's mailbox. It is created before the allocator, because grantor and allocator need
/// each other's handles.
pub struct AllocatorInbox(pub(crate) Inbox<AllocatorRequest>);

#[must_use]
pub fn allocator_mailbox(consensus: Consensus) -> (AllocatorHandle, AllocatorInbox) {
    // "steward" is the allocator's name in metrics and error messages.
    let (mailbox, inbox) = mailbox("steward", MAILBOX_CAPACITY);
    (AllocatorHandle { mailbox, consensus }, AllocatorInbox(inbox))
}
