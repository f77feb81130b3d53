//! Receives the other nodes' messages.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use leasehold_core::id::{ClusterId, Generation};
use leasehold_proto::internal::v1::raft_server::{Raft as RaftRpc, RaftServer};
use leasehold_proto::internal::v1::{Header, RaftRequest, RaftResponse, SnapshotChunk};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::RaftError;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, FlushPoint};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::{Extensions, Request, Response, Status, Streaming};

use super::convert::transfer_response_to_wire;
use super::message::{
    HasRaftTerms, WireAppendRequest, WireAppendResponse, WireSnapshotHeader, WireSnapshotResponse,
    WireTransferLeaderRequest, WireTransferLeaderResponse, WireVoteRequest, WireVoteResponse,
};
use super::{MESSAGE_BYTES_MAX, PeerAuthenticator, PeerCertificate, ReceiverRole, sender_id};
use crate::codec;
use crate::state_machine::LedgerStateMachine;
use crate::types::{LogId, Raft, Snapshot, TypeConfig, Vote};

/// The largest snapshot that a node accepts. Without a limit, a sender could make the node allocate
/// all of its memory. The state of a million nodes and pools would fit.
const SNAPSHOT_BYTES_MAX: u64 = 1 << 30;

/// How long a heartbeat waits for openraft's answer. After that, `RaftService::handle_heartbeat` tries to
/// answer without openraft. The wait is far shorter than the time between two heartbeats.
const HEARTBEAT_FALLBACK_DELAY: Duration = Duration::from_millis(20);

/// Reads the peer's certificate from a message's connection. `None` without TLS.
pub type PeerCertificateExtractor = fn(&Extensions) -> Option<PeerCertificate>;

/// Records on disk that this node, which has asked to join, has become a member.
pub type AdmissionCallback =
    Arc<dyn Fn(ClusterId, Generation) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// The service `leasehold.internal.v1.Raft` of one node.
pub struct RaftService {
    authenticator: PeerAuthenticator,
    raft: Raft,
    extract_certificate: PeerCertificateExtractor,
    on_admitted: AdmissionCallback,
}

pub(crate) fn new_raft_server(
    route: PeerAuthenticator,
    raft: Raft,
    certified: PeerCertificateExtractor,
    admitted: AdmissionCallback,
) -> RaftServer<RaftService> {
    RaftServer::new(RaftService {
        authenticator: route,
        raft,
        extract_certificate: certified,
        on_admitted: admitted,
    })
    .max_decoding_message_size(MESSAGE_BYTES_MAX)
    .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

impl RaftService {
    fn accept_request<Q>(&self, request: Request<RaftRequest>) -> Result<Q, Status>
    where
        Q: DeserializeOwned + HasRaftTerms,
    {
        let certificate = (self.extract_certificate)(request.extensions());
        self.authenticator.check_header(request.get_ref().header.as_ref(), certificate.as_ref())?;
        self.decode_request(request)
    }

    /// Reads an append. A joining node accepts appends, too, and the first one shows the node that
    /// it was admitted. The node records its admission on disk before it accepts entries.
    async fn accept_append<Q>(&self, request: Request<RaftRequest>) -> Result<Q, Status>
    where
        Q: DeserializeOwned + HasRaftTerms,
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

    fn decode_request<Q>(&self, request: Request<RaftRequest>) -> Result<Q, Status>
    where
        Q: DeserializeOwned + HasRaftTerms,
    {
        let RaftRequest { header, payload } = request.into_inner();
        record_received_bytes(header.as_ref(), payload.len());
        let message: Q = decode(&payload)?;
        self.check_terms(header.as_ref(), &message)?;
        Ok(message)
    }

    fn check_terms(
        &self,
        header: Option<&Header>,
        message: &impl HasRaftTerms,
    ) -> Result<(), Status> {
        let own = self.raft.metrics().borrow_watched().current_term;
        self.authenticator.check_term(sender_id(header), own, message.highest_term())
    }

    /// Answers a heartbeat. The answer confirms that the sender leads, and that this node's log
    /// holds the entry that the heartbeat names.
    ///
    /// In openraft 0.10.0-alpha.37, the answer waits until all entries that arrived before the
    /// heartbeat are on disk. With slow disks, a leader that reaches every node would lose its
    /// majority. So if openraft takes long, this function checks the two facts itself. It then
    /// answers as soon as the named entry is on disk.
    async fn handle_heartbeat(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RaftError<TypeConfig>> {
        let (vote, named) = (request.vote, request.prev_log_id);
        let mut answered = pin!(self.raft.append_entries(request));
        if let Ok(answer) = tokio::time::timeout(HEARTBEAT_FALLBACK_DELAY, &mut answered).await {
            return answer;
        }
        // The Raft core handles requests in order, so it runs this check after the heartbeat.
        let is_accepted = self.raft.with_raft_state(move |state| {
            let holds = |id: LogId| state.log_ids.get(id.index()) == Some(id);
            *state.vote_ref() == vote && named.is_none_or(holds)
        });
        if !matches!(is_accepted.await, Ok(true)) {
            return answered.await;
        }
        let mut written = self.raft.watch_log_progress();
        let named = Some(FlushPoint::new(vote, named));
        tokio::select! {
            biased;
            answer = &mut answered => answer,
            Ok(_) = written.wait_until_ge(&named) => Ok(AppendEntriesResponse::Success),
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
        let description = decode(&first.description)?;
        self.check_terms(first.header.as_ref(), &description)?;
        let bytes = first.content_bytes;
        if bytes > SNAPSHOT_BYTES_MAX {
            return Err(Status::resource_exhausted(format!(
                "a snapshot of {bytes} bytes is too large: expected at most {SNAPSHOT_BYTES_MAX}"
            )));
        }
        let mut content = first.content.to_vec();
        while let Some(chunk) = chunks.message().await? {
            content.extend_from_slice(&chunk.content);
            if content.len() as u64 > bytes {
                break;
            }
        }
        if content.len() as u64 != bytes {
            return Err(Status::data_loss(format!(
                "{} bytes of a snapshot of {bytes} have arrived",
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
    /// Checks the snapshot. openraft must never get one that this node can't use, because openraft
    /// would then end the node, and end it again after each restart.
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
        let appended = if request.entries.is_empty() {
            self.handle_heartbeat(request).await
        } else {
            self.raft.append_entries(request).await
        };
        encode_response::<WireAppendResponse, _, _>(appended)
    }

    async fn vote(&self, request: Request<RaftRequest>) -> Result<Response<RaftResponse>, Status> {
        let ask: WireVoteRequest = self.accept_request(request)?;
        encode_response::<WireVoteResponse, _, _>(self.raft.vote(ask.into()).await)
    }

    async fn pre_vote(
        &self,
        request: Request<RaftRequest>,
    ) -> Result<Response<RaftResponse>, Status> {
        let ask: WireVoteRequest = self.accept_request(request)?;
        encode_response::<WireVoteResponse, _, _>(self.raft.pre_vote(ask.into()).await)
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<SnapshotChunk>>,
    ) -> Result<Response<RaftResponse>, Status> {
        let certificate = (self.extract_certificate)(request.extensions());
        let parts = self.receive_snapshot(request.into_inner(), certificate).await?;
        let (vote, snapshot) = parts.into_snapshot(&self.authenticator.machine)?;
        encode_response::<WireSnapshotResponse, _, _>(
            self.raft.install_full_snapshot(vote, snapshot).await,
        )
    }

    async fn transfer_leader(
        &self,
        request: Request<RaftRequest>,
    ) -> Result<Response<RaftResponse>, Status> {
        let transfer: WireTransferLeaderRequest = self.accept_request(request)?;
        let handled = self.raft.handle_transfer_leader(transfer.into()).await;
        encode_response::<WireTransferLeaderResponse, _, _>(handled.map(transfer_response_to_wire))
    }
}

/// The status for a message that this node can never accept, however often it is sent.
fn malformed_status(error: io::Error) -> Status {
    Status::failed_precondition(error.to_string())
}

fn decode<Q: DeserializeOwned>(payload: &[u8]) -> Result<Q, Status> {
    codec::decode(payload, "the payload")
        .map_err(|error| Status::invalid_argument(error.to_string()))
}

/// Encodes an answer. A refusal is an answer, too. An error means that the Raft core has stopped.
fn encode_response<A: Serialize, R: Into<A>, E: std::fmt::Display>(
    result: Result<R, E>,
) -> Result<Response<RaftResponse>, Status> {
    let answer = result.map_err(|error| Status::unavailable(error.to_string()))?;
    let payload =
        codec::encode(&answer.into()).map_err(|error| Status::internal(error.to_string()))?;
    Ok(Response::new(RaftResponse { payload: payload.into() }))
}

#[cfg(test)]
mod tests {
    use leasehold_clock::Clock;
    use leasehold_core::ledger::command::{BootstrapConfig, Command};
    use leasehold_core::ledger::{Ledger, Level, SupportedLevels};

    use super::*;
    use crate::types::SnapshotMeta;

    /// openraft ends a node that gets an unusable snapshot. Regression: such a snapshot ended a
    /// node, and ended it again after each restart.
    #[test]
    fn an_unusable_snapshot_is_refused_before_openraft_gets_it() {
        let mut ledger = Ledger::default();
        let founding = BootstrapConfig {
            cluster: ClusterId([1; 16]),
            timings: leasehold_core::time::Timings::default(),
            receipt_key: [1; 32],
            trusted_keys: Vec::new(),
            level: Level(3),
            contact_day_ms: leasehold_core::ledger::cloud::DAY_MS,
        };
        ledger.apply(&Command::Bootstrap(founding));
        let data = codec::encode(&ledger).unwrap();
        let sent = |content: &[u8], highest| {
            let levels = SupportedLevels { lowest: Level(1), highest: Level(highest) };
            let machine = LedgerStateMachine::new(Clock::Steady, None, levels);
            let description = WireSnapshotHeader::new(Vote::new(1, 1), SnapshotMeta::default());
            let parts = ReceivedSnapshot { header: description, content: content.to_vec() };
            let refused = parts.into_snapshot(&machine).err();
            assert_eq!(machine.unsupported_level(), None, "the node keeps running");
            refused.map(|status| status.message().to_owned()).unwrap_or_default()
        };
        assert_eq!(sent(&data, 3), "");
        let too_high = sent(&data, 2);
        assert!(too_high.contains("is at format level 3"), "{too_high}");
        let torn = sent(&data[..data.len() / 2], 3);
        assert!(torn.contains("can't be decoded"), "{torn}");
    }
}
