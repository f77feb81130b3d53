//! The server side of the RPCs between nodes. Each handler authenticates the sender, decodes the
//! request, and passes it to a local actor. The traits have the names of the wire protocol:
//!
//! * `Steward`: the leader's allocator, which allocates license units and leases to nodes.
//! * `Desk`: this node's grantor, which grants units to engines, and its usage journal.
//! * `Survey`: the queries that operators fan out to all nodes.
//! * `History`: replication of the usage history.
//!
//! A *checkout* is a grant of units to an engine (a licensed program), and a *receipt* is the
//! engine's proof of it.

use bytes::Bytes;
use leasehold_consensus::{PeerCertificate, node_removed_status};
use leasehold_leader::allocator::message::{HeartbeatRequest, OpenLeaseRequest};
use leasehold_ledger::Checkpoint;
use leasehold_ledger::command::AllocationAction;
use leasehold_ledger::id::{Epoch, NodeId};
use leasehold_messages::{AllocationRequest, GrantorReport, LedgerOperation, Recall};
use leasehold_transport::PeerInfo;
use leasehold_types::limits::ITEMS_PER_REQUEST_MAX;
use leasehold_wire::internal::v1 as wire;
use leasehold_wire::internal::v1::desk_server::Desk;
use leasehold_wire::internal::v1::history_server::History;
use leasehold_wire::internal::v1::steward_server::Steward;
use leasehold_wire::internal::v1::survey_server::Survey;
use leasehold_wire::v1;
use tonic::{Extensions, Request, Response, Status};

use crate::actors::node_context::NodeContext;
use crate::client_certificates::KnownCertificates;
use crate::fanout::{denials, dry_run, holders, running_calls};
use crate::peers::{decode, encode, node_reports};

/// The services for other nodes, except Raft's and [membership](crate::services::members). These
/// services don't check whether this node leads, because the allocator actor rejects requests if
/// this node does not lead.
#[derive(Clone)]
pub struct PeerService {
    pub context: NodeContext,
}

impl PeerService {
    /// Checks that a message is from a member of this cluster and for this node.
    /// Returns the sender.
    pub fn verify_sender(
        &self,
        header: Option<&wire::Header>,
        extensions: &Extensions,
    ) -> Result<NodeId, Status> {
        self.context.consensus.check_header(header, peer_certificate(extensions).as_ref())?;
        let from = NodeId(header.map_or(0, |header| header.from_node));
        let is_removed = self
            .context
            .consensus
            .read(|replica| replica.ledger.node(from).map(|member| member.removed));
        let Some(is_removed) = is_removed else {
            // This node may be behind, and not have applied the sender's admission yet.
            return Err(Status::unavailable(format!("node {from} is not known here yet")));
        };
        if !is_removed {
            return Ok(from);
        }
        if !self.context.consensus.has_left(from) {
            // The ledger has removed the sender, but Raft's membership still has it. If it were
            // told now, it would exit. But Raft may need its acknowledgment to commit the removal.
            let name = self.context.consensus.node_name(from);
            return Err(Status::unavailable(format!("node {name} is being removed")));
        }
        Err(node_removed_status(from))
    }
}

#[tonic::async_trait]
impl Steward for PeerService {
    async fn open(
        &self,
        request: Request<wire::OpenRequest>,
    ) -> Result<Response<wire::OpenResponse>, Status> {
        let from = self.verify_sender(request.get_ref().header.as_ref(), request.extensions())?;
        let open: OpenLeaseRequest = decode(&request.get_ref().payload)?;
        let answer =
            self.context.open_lease_as_leader(OpenLeaseRequest { node: from, ..open }).await;
        let payload = encode(&answer.ok_or_else(outcome_unknown_status)?)?;
        Ok(Response::new(wire::OpenResponse { payload }))
    }

    /// A heartbeat, which renews the sender's lease.
    async fn beat(
        &self,
        request: Request<wire::BeatRequest>,
    ) -> Result<Response<wire::BeatResponse>, Status> {
        let node = self.verify_sender(request.get_ref().header.as_ref(), request.extensions())?;
        let wire::BeatRequest { epoch, seq, heard_seq, payload, .. } = request.into_inner();
        // `applied` is the state of the sender's replica. The response lists the changes to the
        // sender's units after the ledger version `since`.
        let (report, applied, since): (GrantorReport, Option<Checkpoint>, u64) = decode(&payload)?;
        let epoch = Epoch(epoch);
        let heartbeat = HeartbeatRequest {
            node,
            epoch,
            seq,
            last_answered_seq: heard_seq,
            since,
            applied,
            report,
        };
        let answer =
            self.context.allocator.heartbeat(heartbeat).await.ok_or_else(outcome_unknown_status)?;
        Ok(Response::new(wire::BeatResponse { payload: encode(&answer)? }))
    }

    /// The sender's request to take, return or move units in the ledger.
    async fn operate(
        &self,
        request: Request<wire::OperateRequest>,
    ) -> Result<Response<wire::OperateResponse>, Status> {
        let node = self.verify_sender(request.get_ref().header.as_ref(), request.extensions())?;
        let wire::OperateRequest { epoch, operation: number, payload, .. } = request.into_inner();
        let (actions, requests, since): (Vec<AllocationAction>, Vec<AllocationRequest>, u64) =
            decode(&payload)?;
        let epoch = Epoch(epoch);
        let operation = LedgerOperation { epoch, number, since, actions, requests };
        let answer = self
            .context
            .allocator
            .operate(node, operation)
            .await
            .ok_or_else(outcome_unknown_status)?;
        Ok(Response::new(wire::OperateResponse { payload: encode(&answer)? }))
    }

    /// The latest reports of all nodes, and their replication lag.
    async fn figures(
        &self,
        request: Request<wire::FiguresRequest>,
    ) -> Result<Response<wire::FiguresResponse>, Status> {
        self.verify_sender(request.get_ref().header.as_ref(), request.extensions())?;
        let reports = self.context.allocator.node_reports().await;
        let reports = reports.ok_or_else(|| Status::unavailable("not the leader"))?;
        let lag = self.context.consensus.status().replication_lag();
        node_reports::pack(reports, lag).map(Response::new)
    }

    async fn sum_tenant_use(
        &self,
        request: Request<wire::SumTenantUseRequest>,
    ) -> Result<Response<wire::SumTenantUseResponse>, Status> {
        self.verify_sender(request.get_ref().header.as_ref(), request.extensions())?;
        let sums = self.context.sum_tenant_use().await;
        let sums = sums.ok_or_else(|| Status::unavailable("not the leader"))?;
        Ok(Response::new(wire::SumTenantUseResponse { payload: encode(&sums)? }))
    }
}

#[tonic::async_trait]
impl Desk for PeerService {
    /// Transfers running checkouts from this node to the sender, where their engines now renew
    /// them.
    async fn hand_over(
        &self,
        request: Request<wire::HandOverRequest>,
    ) -> Result<Response<wire::HandOverResponse>, Status> {
        let to = self.verify_sender(request.get_ref().header.as_ref(), request.extensions())?;
        let receipts = require_receipt_limit(request.into_inner().receipts)?;
        let answers =
            self.context.grantor.hand_over(receipts, to).await.map_err(ask_error_to_status)?;
        Ok(Response::new(wire::HandOverResponse { payload: encode(&answers)? }))
    }

    /// The holder hands its checkouts over. Any other node passes the sender's own request on to it.
    async fn relay_hand_over(
        &self,
        request: Request<wire::RelayHandOverRequest>,
    ) -> Result<Response<wire::RelayHandOverResponse>, Status> {
        let from = self.verify_sender(request.get_ref().header.as_ref(), request.extensions())?;
        let wire::RelayHandOverRequest { receipts, holder, to_node, .. } = request.into_inner();
        let (receipts, holder) = (require_receipt_limit(receipts)?, NodeId(holder));
        let answers = if holder == self.context.node {
            let handed = self.context.grantor.hand_over(receipts, NodeId(to_node)).await;
            handed.map_err(ask_error_to_status)?
        } else {
            let relayed = self.context.peers.relay_hand_over(holder, holder, from, receipts).await;
            relayed.map_err(|error| Status::unavailable(error.to_string()))?
        };
        Ok(Response::new(wire::RelayHandOverResponse { payload: encode(&answers)? }))
    }

    /// Ends checkouts that engines have checked in at the sender.
    async fn pass_checkin(
        &self,
        request: Request<wire::PassCheckinRequest>,
    ) -> Result<Response<wire::PassCheckinResponse>, Status> {
        self.verify_sender(request.get_ref().header.as_ref(), request.extensions())?;
        let receipts = require_receipt_limit(request.into_inner().receipts)?;
        let ended = self
            .context
            .grantor
            .handle_forwarded_checkins(receipts)
            .await
            .map_err(ask_error_to_status)?;
        Ok(Response::new(wire::PassCheckinResponse { ended }))
    }

    /// The leader asks this node to return idle units.
    async fn recall(
        &self,
        request: Request<wire::RecallRequest>,
    ) -> Result<Response<wire::RecallResponse>, Status> {
        self.verify_sender(request.get_ref().header.as_ref(), request.extensions())?;
        let recalls: Vec<Recall> = decode(&request.into_inner().payload)?;
        let returning = self.context.grantor.recall(recalls).await.map_err(ask_error_to_status)?;
        Ok(Response::new(wire::RecallResponse { payload: encode(&returning)? }))
    }

    /// This node's usage journal: billable usage that is not in the ledger yet. With `finish`, the
    /// journal is flushed to the ledger first.
    async fn usage(
        &self,
        request: Request<wire::UsageRequest>,
    ) -> Result<Response<wire::UsageResponse>, Status> {
        self.verify_sender(request.get_ref().header.as_ref(), request.extensions())?;
        if request.get_ref().finish {
            self.context.journal.flush().await;
        }
        let journal = self.context.journal.snapshot(request.get_ref().part).await;
        let journal = journal.ok_or_else(|| Status::unavailable("the journal gives no answer"))?;
        Ok(Response::new(wire::UsageResponse { payload: encode(&journal)? }))
    }
}

#[tonic::async_trait]
impl Survey for PeerService {
    async fn audit(
        &self,
        request: Request<wire::AuditSurvey>,
    ) -> Result<Response<wire::AuditAnswer>, Status> {
        self.verify_sender(request.get_ref().header.as_ref(), request.extensions())?;
        let query = request.into_inner().request.unwrap_or_default();
        let entries = self.context.audit.list(query).await.ok_or_else(too_busy_status)?;
        let response = Some(v1::ListAuditResponse { entries, silent_nodes: Vec::new() });
        Ok(Response::new(wire::AuditAnswer { response }))
    }

    async fn exchange_audit(
        &self,
        request: Request<wire::ExchangeAuditRequest>,
    ) -> Result<Response<wire::ExchangeAuditResponse>, Status> {
        self.verify_sender(request.get_ref().header.as_ref(), request.extensions())?;
        let wire::ExchangeAuditRequest { entries, digests, .. } = request.into_inner();
        let answer = self.context.audit.exchange(entries, digests).await;
        answer.map(Response::new).ok_or_else(too_busy_status)
    }

    async fn holders(
        &self,
        request: Request<wire::HoldersSurvey>,
    ) -> Result<Response<wire::HoldersAnswer>, Status> {
        self.verify_sender(request.get_ref().header.as_ref(), request.extensions())?;
        let query = request.into_inner().request.unwrap_or_default();
        let answer = holders::local_response(&self.context, &query).await;
        Ok(Response::new(wire::HoldersAnswer {
            response: Some(answer.ok_or_else(too_busy_status)?),
        }))
    }

    async fn scan_calls(
        &self,
        request: Request<wire::ScanCallsRequest>,
    ) -> Result<Response<wire::ScanCallsResponse>, Status> {
        self.verify_sender(request.get_ref().header.as_ref(), request.extensions())?;
        let query = decode(&request.get_ref().payload)?;
        let calls = running_calls::local_response(&self.context, &query).await;
        let payload = encode(&calls.ok_or_else(too_busy_status)?)?;
        Ok(Response::new(wire::ScanCallsResponse { payload }))
    }

    async fn denials(
        &self,
        request: Request<wire::DenialsSurvey>,
    ) -> Result<Response<wire::DenialsAnswer>, Status> {
        self.verify_sender(request.get_ref().header.as_ref(), request.extensions())?;
        let wire::DenialsSurvey { request: query, .. } = request.into_inner();
        let answer = denials::local_response(&self.context, &query.unwrap_or_default()).await;
        Ok(Response::new(wire::DenialsAnswer {
            response: Some(answer.ok_or_else(too_busy_status)?),
        }))
    }

    /// A dry run of a checkout.
    async fn outlook(
        &self,
        request: Request<wire::OutlookSurvey>,
    ) -> Result<Response<wire::OutlookAnswer>, Status> {
        self.verify_sender(request.get_ref().header.as_ref(), request.extensions())?;
        let query = request.into_inner().request.unwrap_or_default();
        let answer = dry_run::local_response(&self.context, &query).await;
        Ok(Response::new(wire::OutlookAnswer {
            response: Some(answer.ok_or_else(too_busy_status)?),
        }))
    }

    async fn known_certificates(
        &self,
        request: Request<wire::KnownCertificatesRequest>,
    ) -> Result<Response<wire::KnownCertificatesResponse>, Status> {
        self.verify_sender(request.get_ref().header.as_ref(), request.extensions())?;
        let known = KnownCertificates::of(&self.context.clients, request.get_ref().only_revoked);
        Ok(Response::new(wire::KnownCertificatesResponse { payload: encode(&known)? }))
    }
}

#[tonic::async_trait]
impl History for PeerService {
    /// Stores one minute of usage that the leader has broadcast. `is_over`: the minute is complete.
    async fn keep(
        &self,
        request: Request<wire::KeepRequest>,
    ) -> Result<Response<wire::KeepResponse>, Status> {
        self.verify_sender(request.get_ref().header.as_ref(), request.extensions())?;
        let wire::KeepRequest { payload, is_over, .. } = request.into_inner();
        self.context.history.store_minute(decode(&payload)?, is_over);
        Ok(Response::new(wire::KeepResponse {}))
    }

    /// A block of history for the sender's backfill.
    async fn fetch(
        &self,
        request: Request<wire::FetchRequest>,
    ) -> Result<Response<wire::FetchResponse>, Status> {
        self.verify_sender(request.get_ref().header.as_ref(), request.extensions())?;
        let answer = self.context.history.fetch_block(request.into_inner()).await;
        answer.map(Response::new).ok_or_else(too_busy_status)
    }

    async fn inventory(
        &self,
        request: Request<wire::InventoryRequest>,
    ) -> Result<Response<wire::InventoryResponse>, Status> {
        self.verify_sender(request.get_ref().header.as_ref(), request.extensions())?;
        let answer = self.context.history.inventory(request.into_inner()).await;
        answer
            .map(Response::new)
            .ok_or_else(|| Status::unavailable("this node can't read its history"))
    }

    async fn current(
        &self,
        request: Request<wire::CurrentRequest>,
    ) -> Result<Response<wire::CurrentResponse>, Status> {
        self.verify_sender(request.get_ref().header.as_ref(), request.extensions())?;
        let current = self.context.history.current_minute().await.ok_or_else(too_busy_status)?;
        Ok(Response::new(wire::CurrentResponse { payload: encode(&current)? }))
    }

    async fn activity(
        &self,
        request: Request<wire::ActivityRequest>,
    ) -> Result<Response<wire::ActivityResponse>, Status> {
        self.verify_sender(request.get_ref().header.as_ref(), request.extensions())?;
        let page = self.context.read_activity(decode(&request.get_ref().payload)?).await;
        let payload = encode(&page.map_err(ask_error_to_status)?)?;
        Ok(Response::new(wire::ActivityResponse { payload }))
    }
}

/// The identity in the sender's certificate; `None` on plain text.
pub fn peer_certificate(extensions: &Extensions) -> Option<PeerCertificate> {
    let identity = extensions.get::<PeerInfo>()?.identity.clone()?;
    Some(PeerCertificate { node: identity.node, cluster: identity.cluster })
}

/// Limits the receipts of a request. The grantor numbers the items of a request with 16 bits, so
/// their count must be bounded.
fn require_receipt_limit(receipts: Vec<Bytes>) -> Result<Vec<Bytes>, Status> {
    let count = receipts.len();
    if count <= ITEMS_PER_REQUEST_MAX {
        return Ok(receipts);
    }
    Err(Status::invalid_argument(format!("receipts: {count}, at most {ITEMS_PER_REQUEST_MAX}")))
}

fn outcome_unknown_status() -> Status {
    Status::unavailable("not committed, or it is not known whether it was: ask again")
}

fn too_busy_status() -> Status {
    Status::unavailable("this node is too busy to answer")
}

fn ask_error_to_status(error: leasehold_actor::AskError) -> Status {
    Status::unavailable(error.to_string())
}
