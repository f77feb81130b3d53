//! The server side of the Raft transport: the gRPC service that receives other nodes' RPCs.
//!
//! Each handler authenticates the sender, decodes the payload, checks that its terms are plausible,
//! and passes the request to openraft. Four cases need more:
//!
//! * The first AppendEntries tells a joining node that it was admitted, which it records on disk.
//! * A heartbeat may be acknowledged without openraft, if openraft is waiting for a slow disk.
//! * A leadership transfer may wait longer for a slow disk than openraft does.
//! * A snapshot is reassembled from chunks and validated before openraft gets it.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use leasehold_ledger::id::{ClusterId, Generation};
use leasehold_wire::internal::v1::raft_server::{Raft as RaftRpc, RaftServer};
use leasehold_wire::internal::v1::{Header, RaftRequest, RaftResponse, SnapshotChunk};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::RaftError;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, FlushPoint, TransferLeaderError, TransferLeaderRequest,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Extensions, Request, Response, Status, Streaming};

use super::convert::transfer_response_to_wire;
use super::message::{
    HasRaftTerms, WireAppendRequest, WireAppendResponse, WireSnapshotHeader, WireSnapshotResponse,
    WireTransferLeaderRequest, WireTransferLeaderResponse, WireVoteRequest, WireVoteResponse,
};
use super::{
    MESSAGE_BYTES_MAX, PeerAuthenticator, PeerCertificate, PeerNetwork, ReceiverRole, sender_id,
};
use crate::codec;
use crate::pacer::{ElectionPacer, PreVote};
use crate::state_machine::LedgerStateMachine;
use crate::status::read_raft_state;
use crate::types::{LogId, Raft, Snapshot, TypeConfig, Vote};

/// The largest snapshot that a node accepts. Without a limit, a sender could make the node allocate
/// all of its memory. A state with a million records of nodes and licenses would fit.
const SNAPSHOT_BYTES_MAX: u64 = 1 << 30;

/// How long a heartbeat waits for openraft's response, before `RaftService::handle_heartbeat` tries
/// to respond without openraft. This is far shorter than the heartbeat interval.
const HEARTBEAT_FALLBACK_DELAY: Duration = Duration::from_millis(20);

/// Reads the peer's certificate from a message's connection. `None` without TLS.
pub type PeerCertificateExtractor = fn(&Extensions) -> Option<PeerCertificate>;

/// Records on disk that this joining node has become a member of the cluster. The `Generation` is a
/// secret id that tells apart two clusters with the same cluster id.
pub type AdmissionCallback =
    Arc<dyn Fn(ClusterId, Generation) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// The service `leasehold.internal.v1.Raft` of one node.
pub struct RaftService {
    authenticator: PeerAuthenticator,
    raft: Raft,
    pacer: ElectionPacer,
    /// Canceled when this node stops or fails.
    closed: CancellationToken,
    extract_certificate: PeerCertificateExtractor,
    on_admitted: AdmissionCallback,
}

pub(crate) fn new_raft_server(
    authenticator: PeerAuthenticator,
    raft: Raft,
    network: &PeerNetwork,
    extract_certificate: PeerCertificateExtractor,
    on_admitted: AdmissionCallback,
) -> RaftServer<RaftService> {
    let pacer = network.pacer.clone();
    let closed = network.closed.clone();
    let service =
        RaftService { authenticator, raft, pacer, closed, extract_certificate, on_admitted };
    RaftServer::new(service)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

impl RaftService {
    /// Authenticates and decodes a request that only members accept.
    fn accept_request<Req>(&self, request: Request<RaftRequest>) -> Result<Req, Status>
    where
        Req: DeserializeOwned + HasRaftTerms,
    {
        let certificate = (self.extract_certificate)(request.extensions());
        self.authenticator.check_header(request.get_ref().header.as_ref(), certificate.as_ref())?;
        self.decode_request(request)
    }

    /// Authenticates and decodes an AppendEntries. A joining node accepts these, too, and the first
    /// one proves that it was admitted. The node records its admission on disk before it accepts
    /// entries.
    async fn accept_append<Req>(&self, request: Request<RaftRequest>) -> Result<Req, Status>
    where
        Req: DeserializeOwned + HasRaftTerms,
    {
        let certificate = (self.extract_certificate)(request.extensions());
        let header = request.get_ref().header.as_ref();
        match self.authenticator.check_append_header(header, certificate.as_ref())? {
            ReceiverRole::Member => {}
            ReceiverRole::Joiner { cluster, generation } => {
                (self.on_admitted)(cluster, generation).await.map_err(Status::unavailable)?;
            }
        }
        self.decode_request(request)
    }

    fn decode_request<Req>(&self, request: Request<RaftRequest>) -> Result<Req, Status>
    where
        Req: DeserializeOwned + HasRaftTerms,
    {
        self.require_connected()?;
        let RaftRequest { header, payload } = request.into_inner();
        record_received_bytes(header.as_ref(), payload.len());
        let message: Req = decode(&payload)?;
        self.check_terms(header.as_ref(), &message)?;
        Ok(message)
    }

    fn require_connected(&self) -> Result<(), Status> {
        if self.closed.is_cancelled() {
            return Err(Status::unavailable("consensus has stopped on this node"));
        }
        Ok(())
    }

    fn check_terms(
        &self,
        header: Option<&Header>,
        message: &impl HasRaftTerms,
    ) -> Result<(), Status> {
        let local_term = self.raft.metrics().borrow_watched().current_term;
        self.authenticator.check_term(sender_id(header), local_term, message.highest_term())
    }

    /// Handles a heartbeat. A successful response confirms two facts: this node accepts the sender
    /// as the leader, and its log holds the heartbeat's `prev_log_id`.
    ///
    /// openraft's response can be queued behind work that waits for the disk, such as installing a
    /// snapshot. With slow disks, a leader that reaches every node could lose its quorum. So if
    /// openraft takes long, this function checks the two facts itself, and responds as soon as
    /// `prev_log_id` is on disk.
    async fn handle_heartbeat(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendResult<TypeConfig>, RaftError<TypeConfig>> {
        let vote = request.vote;
        let prev_log_id = request.prev_log_id;
        let mut raft_response = pin!(self.raft.append_entries(request));
        if let Ok(response) =
            tokio::time::timeout(HEARTBEAT_FALLBACK_DELAY, &mut raft_response).await
        {
            return response;
        }
        // The Raft core handles requests in order, so it runs this check after the heartbeat.
        let is_accepted = read_raft_state(&self.raft, move |state| {
            let is_in_log = |id: LogId| state.log_ids.get(id.index()) == Some(id);
            *state.vote_ref() == vote && prev_log_id.is_none_or(is_in_log)
        });
        if is_accepted.await != Some(true) {
            return raft_response.await;
        }
        let mut flush_progress = self.raft.watch_log_progress();
        let flush_point = Some(FlushPoint::new(vote, prev_log_id));
        tokio::select! {
            biased;
            response = &mut raft_response => response,
            Ok(_) = flush_progress.wait_until_ge(&flush_point) => Ok(Ok(prev_log_id)),
        }
    }

    /// Checks the sender of a snapshot, and puts the chunks together.
    async fn receive_snapshot(
        &self,
        mut chunks: Streaming<SnapshotChunk>,
        certificate: Option<PeerCertificate>,
    ) -> Result<ReceivedSnapshot, Status> {
        let first = chunks.message().await?;
        let first = first.ok_or_else(|| Status::invalid_argument("the snapshot has no chunk"))?;
        self.authenticator.check_header(first.header.as_ref(), certificate.as_ref())?;
        self.require_connected()?;
        let description = decode(&first.description)?;
        self.check_terms(first.header.as_ref(), &description)?;
        let declared_bytes = first.content_bytes;
        if declared_bytes > SNAPSHOT_BYTES_MAX {
            return Err(Status::resource_exhausted(format!(
                "a snapshot of {declared_bytes} bytes is too large: expected at most {SNAPSHOT_BYTES_MAX}"
            )));
        }
        let mut content = first.content.to_vec();
        while let Some(chunk) = chunks.message().await? {
            content.extend_from_slice(&chunk.content);
            if content.len() as u64 > declared_bytes {
                break;
            }
        }
        if content.len() as u64 != declared_bytes {
            return Err(Status::data_loss(format!(
                "{} bytes of a snapshot of {declared_bytes} have arrived",
                content.len()
            )));
        }
        record_received_bytes(first.header.as_ref(), content.len());
        Ok(ReceivedSnapshot { header: description, content })
    }
}

/// Counts received bytes by sender. Only messages from checked senders are counted, so that
/// strangers can't create time series.
fn record_received_bytes(header: Option<&Header>, payload_bytes: usize) {
    let from = sender_id(header).to_string();
    metrics::counter!("leasehold_network_peer_received_bytes_total", "from" => from)
        .increment(payload_bytes as u64);
}

struct ReceivedSnapshot {
    header: WireSnapshotHeader,
    content: Vec<u8>,
}

impl ReceivedSnapshot {
    /// Validates the snapshot. If openraft got a snapshot that this node can't use, it would stop
    /// the node, and would do so again after each restart.
    fn into_snapshot(self, machine: &LedgerStateMachine) -> Result<(Vote, Snapshot), Status> {
        let (vote, meta) = self.header.into_parts().map_err(malformed_status)?;
        machine.decode_snapshot(&self.content).map_err(|error| {
            tracing::error!(%error, "this node can't use the snapshot that the leader has sent");
            malformed_status(error)
        })?;
        Ok((vote, Snapshot { meta, snapshot: self.content }))
    }
}

#[tonic::async_trait]
impl RaftRpc for RaftService {
    async fn append(
        &self,
        request: Request<RaftRequest>,
    ) -> Result<Response<RaftResponse>, Status> {
        let append: WireAppendRequest = self.accept_append(request).await?;
        let request = AppendEntriesRequest::try_from(append).map_err(malformed_status)?;
        let result = if request.entries.is_empty() {
            self.handle_heartbeat(request).await
        } else {
            self.raft.append_entries(request).await
        };
        encode_response::<WireAppendResponse, _, _>(result)
    }

    async fn vote(&self, request: Request<RaftRequest>) -> Result<Response<RaftResponse>, Status> {
        let vote_request: WireVoteRequest = self.accept_request(request)?;
        // While this node has a live leader, openraft votes only in a transfer from that leader.
        // The wire names no leader, so each transfer counts as one from this node's leader.
        let transfer_from = if vote_request.leadership_transfer {
            // If the core has stopped, `vote` reports that.
            self.raft.with_raft_state(|state| *state.vote_ref()).await.ok()
        } else {
            None
        };
        let result = self.raft.vote(vote_request.into_request(transfer_from)).await;
        encode_response::<WireVoteResponse, _, _>(result)
    }

    async fn pre_vote(
        &self,
        request: Request<RaftRequest>,
    ) -> Result<Response<RaftResponse>, Status> {
        let vote_request: WireVoteRequest = self.accept_request(request)?;
        let request = vote_request.into_request(None);
        let (candidate, last_log_id) = (request.vote.leader_id.node_id, request.last_log_id);
        let mut result = self.raft.pre_vote(request).await;
        if let Ok(response) = &mut result
            && response.vote_granted
        {
            let voters = self.raft.metrics().borrow_watched().membership_config.voter_ids().count();
            response.vote_granted = self.pacer.admit_pre_vote(PreVote {
                candidate,
                last_entry_term: last_log_id.map_or(0, |id| id.committed_leader_id().term),
                has_longer_log: last_log_id > response.last_log_id,
                voters,
            });
        }
        encode_response::<WireVoteResponse, _, _>(result)
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<SnapshotChunk>>,
    ) -> Result<Response<RaftResponse>, Status> {
        let certificate = (self.extract_certificate)(request.extensions());
        let received = self.receive_snapshot(request.into_inner(), certificate).await?;
        let (vote, snapshot) = received.into_snapshot(&self.authenticator.machine)?;
        encode_response::<WireSnapshotResponse, _, _>(
            self.raft.install_full_snapshot(vote, snapshot).await,
        )
    }

    async fn transfer_leader(
        &self,
        request: Request<RaftRequest>,
    ) -> Result<Response<RaftResponse>, Status> {
        let transfer: WireTransferLeaderRequest = self.accept_request(request)?;
        let transfer: TransferLeaderRequest<TypeConfig> = transfer.into();
        let deadline = Instant::now() + self.pacer.pause_for_transfer();
        let result = loop {
            // At the successor, each attempt waits up to one election timeout for the log's sync.
            let result = self.raft.handle_transfer_leader(transfer.clone()).await;
            let is_syncing = matches!(result, Ok(Err(TransferLeaderError::LogNotFlushed { .. })));
            if !is_syncing || Instant::now() >= deadline {
                break result;
            }
        };
        encode_response::<WireTransferLeaderResponse, _, _>(result.map(transfer_response_to_wire))
    }
}

/// The status for a message that this node can never accept, however often it is sent.
fn malformed_status(error: io::Error) -> Status {
    Status::failed_precondition(error.to_string())
}

fn decode<Req: DeserializeOwned>(payload: &[u8]) -> Result<Req, Status> {
    codec::decode(payload, "the payload")
        .map_err(|error| Status::invalid_argument(error.to_string()))
}

/// Encodes a response. A rejection is a response, too. An error means that the Raft core has
/// stopped.
fn encode_response<Wire: Serialize, R: Into<Wire>, E: std::fmt::Display>(
    result: Result<R, E>,
) -> Result<Response<RaftResponse>, Status> {
    let response = result.map_err(|error| Status::unavailable(error.to_string()))?;
    let payload =
        codec::encode(&response.into()).map_err(|error| Status::internal(error.to_string()))?;
    Ok(Response::new(RaftResponse { payload: payload.into() }))
}

#[cfg(test)]
mod tests {
    use leasehold_clock::Clock;
    use leasehold_ledger::command::{BootstrapConfig, Command};
    use leasehold_ledger::{Ledger, Level, SupportedLevels};

    use super::*;
    use crate::types::SnapshotMeta;

    /// openraft stops a node that gets an unusable snapshot. Regression: such a snapshot stopped a
    /// node, and stopped it again after each restart.
    #[test]
    fn an_unusable_snapshot_is_rejected_before_openraft_gets_it() {
        let mut ledger = Ledger::default();
        let bootstrap = BootstrapConfig {
            cluster: ClusterId([1; 16]),
            timings: leasehold_ledger::time::Timings::default(),
            receipt_key: [1; 32],
            trusted_keys: Vec::new(),
            level: Level(3),
            contact_day_ms: leasehold_ledger::cloud::DAY_MS,
        };
        ledger.apply(&Command::Bootstrap(bootstrap));
        let data = codec::encode(&ledger).unwrap();
        let rejection_message = |content: &[u8], highest| {
            let levels = SupportedLevels { lowest: Level(1), highest: Level(highest) };
            let machine = LedgerStateMachine::new(Clock::Steady, None, levels);
            let description = WireSnapshotHeader::new(Vote::new(1, 1), SnapshotMeta::default());
            let received = ReceivedSnapshot { header: description, content: content.to_vec() };
            let rejection = received.into_snapshot(&machine).err();
            assert_eq!(machine.unsupported_level(), None, "the node keeps running");
            rejection.map(|status| status.message().to_owned()).unwrap_or_default()
        };
        assert_eq!(rejection_message(&data, 3), "");
        let too_high = rejection_message(&data, 2);
        assert!(too_high.contains("is at format level 3"), "{too_high}");
        let truncated = rejection_message(&data[..data.len() / 2], 3);
        assert!(truncated.contains("can't be decoded"), "{truncated}");
    }
}
