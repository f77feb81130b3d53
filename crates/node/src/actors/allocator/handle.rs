//! Requests to the allocator actor.

use std::time::Duration;

use leasehold_actor::{Inbox, Mailbox, ReplyTo, mailbox};
use leasehold_core::allocator::message::{HeartbeatRequest, OpenLeaseRequest};
use leasehold_core::grantor::message::{
    HeartbeatAck, LedgerOperation, OpenLeaseResponse, OperationResponse, PeerResponse,
};
use leasehold_core::id::NodeId;

use crate::peers::NodeReports;

/// Room for all requests that can wait: every node has one heartbeat and one operation under way,
/// and no cluster has a thousand nodes.
const MAILBOX_CAPACITY: usize = 4_096;
/// How long to wait for an answer, which takes a commit. A node without an answer asks again.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(crate) enum AllocatorRequest {
    OpenLease(OpenLeaseRequest, ReplyTo<PeerResponse>),
    Heartbeat(Box<HeartbeatRequest>, ReplyTo<PeerResponse>),
    Operate(NodeId, LedgerOperation, ReplyTo<PeerResponse>),
    NodeReports(ReplyTo<Option<NodeReports>>),
}

impl AllocatorRequest {
    /// Answers a request that only the leader's allocator can handle.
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
}

impl AllocatorHandle {
    /// Opens a node's lease. `None`: this node does not lead, or the result is not known.
    pub async fn open_lease(&self, request: OpenLeaseRequest) -> Option<OpenLeaseResponse> {
        let asked = self
            .mailbox
            .ask(REQUEST_TIMEOUT, |reply| AllocatorRequest::OpenLease(request, reply))
            .await;
        if let Ok(PeerResponse::OpenLease(answer)) = asked { Some(answer) } else { None }
    }

    /// Renews a node's lease. `None`: this node does not lead, or the result is not known.
    pub async fn heartbeat(&self, request: HeartbeatRequest) -> Option<HeartbeatAck> {
        let request = Box::new(request);
        let asked = self
            .mailbox
            .ask(REQUEST_TIMEOUT, |reply| AllocatorRequest::Heartbeat(request, reply))
            .await;
        if let Ok(PeerResponse::Heartbeat(answer)) = asked { Some(answer) } else { None }
    }

    /// Handles an operation of a node's grantor. `None`: this node does not lead, or the result is not
    /// known.
    pub async fn operate(
        &self,
        node: NodeId,
        operation: LedgerOperation,
    ) -> Option<OperationResponse> {
        let request = |reply| AllocatorRequest::Operate(node, operation, reply);
        let asked = self.mailbox.ask(REQUEST_TIMEOUT, request).await;
        if let Ok(PeerResponse::Operated(answer)) = asked { Some(answer) } else { None }
    }

    /// What the nodes last reported; `None` while this node does not lead.
    pub async fn node_reports(&self) -> Option<NodeReports> {
        self.mailbox.ask(REQUEST_TIMEOUT, AllocatorRequest::NodeReports).await.ok().flatten()
    }
}

/// The allocator's mailbox. It is made before the allocator, because grantor and allocator
/// need each other's handles.
pub struct AllocatorInbox(pub(crate) Inbox<AllocatorRequest>);

#[must_use]
pub fn allocator_mailbox() -> (AllocatorHandle, AllocatorInbox) {
    let (mailbox, inbox) = mailbox("steward", MAILBOX_CAPACITY);
    (AllocatorHandle { mailbox }, AllocatorInbox(inbox))
}
