//! The requests that a node receives, and which method of a state machine takes each. This stands in
//! for the node's services.

use leasehold_grantor::message::{CheckoutItem, EngineUsage};
use leasehold_grantor::{Bearer, Grantor};
use leasehold_leader::allocator::Allocator;
use leasehold_leader::allocator::message::{HeartbeatRequest, OpenLeaseRequest};
use leasehold_ledger::id::{NodeId, ProcessId, RequestId};
use leasehold_ledger::time::Now;
use leasehold_ledger::{Checkpoint, Replica};
use leasehold_messages::{LedgerOperation, PeerRequest, ResponseTicket};

/// One item of an engine's request.
#[derive(Clone, Debug)]
pub enum EngineRequest {
    Checkout(CheckoutItem),
    /// A checkout for a call whose license, with this receipt, has lapsed.
    Replace {
        item: CheckoutItem,
        receipt: Vec<u8>,
    },
    Renew {
        receipt: Vec<u8>,
        age_ms: u64,
        uncounted_ms: u64,
    },
    /// The renewal of a call that has just ended.
    LastRenewal {
        receipt: Vec<u8>,
        age_ms: u64,
        uncounted_ms: u64,
    },
    Checkin {
        receipt: Vec<u8>,
        is_unbroken: bool,
    },
    Unanswered {
        request: RequestId,
        kept_receipt: Vec<u8>,
    },
}

/// A grantor's request, with what its node adds.
#[derive(Clone, Debug)]
pub enum NodeRequest {
    ToLeader(LeaderRequest),
    ToGrantor(NodeId, GrantorRequest),
}

#[derive(Clone, Debug)]
pub enum LeaderRequest {
    Open(OpenLeaseRequest),
    Heartbeat(Box<HeartbeatRequest>),
    Operate { node: NodeId, operation: LedgerOperation },
}

#[derive(Clone, Debug)]
pub enum GrantorRequest {
    HandOver { receipt: Vec<u8>, to: NodeId },
    Checkin { receipt: Vec<u8> },
}

/// What a node says about itself in its requests.
pub struct RequestSender<'a> {
    pub node: NodeId,
    pub process: ProcessId,
    pub ended_processes: &'a [ProcessId],
    pub grantor: Option<&'a Grantor>,
    pub applied: Option<Checkpoint>,
}

impl EngineRequest {
    pub fn deliver(
        self,
        grantor: &mut Grantor,
        now: Now,
        bearer: impl Into<Bearer>,
        ticket: ResponseTicket,
    ) {
        let bearer = bearer.into();
        let no_usage = EngineUsage::default();
        match self {
            Self::Checkout(item) => grantor.handle_checkout(now, item, ticket),
            Self::Replace { item, receipt } => {
                grantor.handle_replacement(now, item, &receipt, ticket)
            }
            Self::Renew { receipt, age_ms, uncounted_ms } => {
                let usage = EngineUsage { uncounted_ms, ..no_usage };
                grantor.handle_renew(now, bearer, &receipt, age_ms, &usage, ticket);
            }
            Self::LastRenewal { receipt, age_ms, uncounted_ms } => {
                grantor.handle_last_renewal(now, bearer, &receipt, age_ms, uncounted_ms, ticket);
            }
            Self::Unanswered { request, kept_receipt } => {
                grantor.handle_unanswered(now, bearer.client, request, &kept_receipt, ticket);
            }
            Self::Checkin { receipt, is_unbroken: true } => {
                grantor.handle_unbroken_checkin(now, bearer.client, &receipt, &no_usage, ticket);
            }
            Self::Checkin { receipt, is_unbroken: false } => {
                grantor.handle_checkin(now, bearer.client, &receipt, &no_usage, ticket);
            }
        }
    }
}

impl NodeRequest {
    #[must_use]
    pub fn new(sender: &RequestSender<'_>, request: PeerRequest) -> Self {
        let RequestSender { node, process, applied, .. } = *sender;
        Self::ToLeader(match request {
            PeerRequest::OpenLease { after } => LeaderRequest::Open(OpenLeaseRequest {
                node,
                process,
                after,
                ended_processes: sender.ended_processes.to_vec(),
                has_surrendered: sender.grantor.is_some_and(Grantor::has_surrendered),
            }),
            PeerRequest::Heartbeat { epoch, seq, last_answered_seq, since, report } => {
                let report = *report;
                let heartbeat = HeartbeatRequest {
                    node,
                    epoch,
                    seq,
                    last_answered_seq,
                    since,
                    applied,
                    report,
                };
                LeaderRequest::Heartbeat(Box::new(heartbeat))
            }
            PeerRequest::Operate(operation) => LeaderRequest::Operate { node, operation },
            PeerRequest::HandOver { from, receipt, .. } => {
                return Self::ToGrantor(from, GrantorRequest::HandOver { receipt, to: node });
            }
            PeerRequest::ForwardCheckin { to, receipt, .. } => {
                return Self::ToGrantor(to, GrantorRequest::Checkin { receipt });
            }
        })
    }
}

impl LeaderRequest {
    pub fn deliver(
        self,
        leader: &mut Allocator,
        now: Now,
        replica: &Replica,
        ticket: ResponseTicket,
    ) {
        match self {
            Self::Open(open) => leader.handle_open(now, replica, open, ticket),
            Self::Heartbeat(heartbeat) => leader.handle_heartbeat(now, replica, *heartbeat, ticket),
            Self::Operate { node, operation } => {
                leader.handle_operate(replica, node, operation, ticket)
            }
        }
    }
}

impl GrantorRequest {
    pub fn deliver(self, grantor: &mut Grantor, now: Now, ticket: ResponseTicket) {
        match self {
            Self::HandOver { receipt, to } => grantor.handle_hand_over(now, &receipt, to, ticket),
            Self::Checkin { receipt } => grantor.handle_forwarded_checkin(now, &receipt, ticket),
        }
    }
}
