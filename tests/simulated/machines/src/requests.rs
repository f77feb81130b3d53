//! The requests that a node receives, and which method of a state machine takes each. This stands in
//! for the node's services.

use leasehold_grantor::message::{CheckoutItem, EngineUsage};
use leasehold_grantor::{Bearer, Grantor};
use leasehold_leader::allocator::Allocator;
use leasehold_leader::allocator::message::{HeartbeatRequest, OpenLeaseRequest};
use leasehold_ledger::Replica;
use leasehold_ledger::id::{NodeId, PoolId, RequestId};
use leasehold_ledger::time::Now;
use leasehold_messages::{LedgerOperation, PeerRequest, PeerResponse, Recall, ResponseTicket};

use crate::{ClusterProcess, ProcessIndex};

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

/// Matches a response to the request of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PeerRpc {
    pub sender: ProcessIndex,
    pub id: u64,
}

/// The request of a state machine, with what its node adds.
#[derive(Clone, Debug)]
pub enum NodeRequest {
    ToLeader(LeaderRequest),
    ToGrantor(NodeId, GrantorRequest),
    Recall(NodeId, Vec<Recall>),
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

#[derive(Clone, Debug)]
pub enum NodeResponse {
    ToGrantor(Box<PeerResponse>),
    /// How many units of each pool the node returns after a recall.
    Recalled(Vec<(PoolId, u64)>),
    TimedOut,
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
    pub fn is_hand_over(&self) -> bool {
        matches!(self, Self::ToGrantor(_, GrantorRequest::HandOver { .. }))
    }

    /// The driver has the log, so it adds to a heartbeat how much of that the node has applied.
    pub(crate) fn new(sender: &ClusterProcess, request: PeerRequest) -> Self {
        let node = sender.node;
        Self::ToLeader(match request {
            PeerRequest::OpenLease { after } => LeaderRequest::Open(OpenLeaseRequest {
                node,
                process: sender.id,
                after,
                ended_processes: sender.ended_predecessors.clone(),
                has_surrendered: sender.grantor.has_surrendered(),
            }),
            PeerRequest::Heartbeat { epoch, seq, last_answered_seq, since, report } => {
                LeaderRequest::Heartbeat(Box::new(HeartbeatRequest {
                    node,
                    epoch,
                    seq,
                    last_answered_seq,
                    since,
                    applied: None,
                    report: *report,
                }))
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
    pub(crate) fn deliver(self, grantor: &mut Grantor, now: Now, ticket: ResponseTicket) {
        match self {
            Self::HandOver { receipt, to } => grantor.handle_hand_over(now, &receipt, to, ticket),
            Self::Checkin { receipt } => grantor.handle_forwarded_checkin(now, &receipt, ticket),
        }
    }
}

impl NodeResponse {
    pub(crate) fn for_grantor(self) -> PeerResponse {
        if let Self::ToGrantor(response) = self { *response } else { PeerResponse::NoResponse }
    }

    /// `None`: the node did not respond.
    pub(crate) fn returning(&self) -> Option<&[(PoolId, u64)]> {
        if let Self::Recalled(returning) = self { Some(returning) } else { None }
    }
}

impl From<PeerResponse> for NodeResponse {
    fn from(response: PeerResponse) -> Self {
        Self::ToGrantor(Box::new(response))
    }
}
