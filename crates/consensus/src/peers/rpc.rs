//! One message to a peer and its answer. If the message can't be delivered, the result is an error,
//! and never an answer. Above all, a peer that can't be reached has granted no vote.
//!
//! An append is the Raft message that carries log entries. Several appends are sent to one peer at
//! the same time, and their answers are returned in order. An append is sent before the previous
//! one is answered, because waiting would cost a round trip between distant sites. Each append is a
//! separate request, so a later append may arrive first. The peer then refuses it, because its log
//! lacks the entries before it. In this case, the append is sent again after the earlier appends
//! have succeeded.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use leasehold_proto::internal::v1::raft_client::RaftClient;
use leasehold_proto::internal::v1::{Header, RaftRequest, RaftResponse};
use openraft::errors::{NetworkError, RPCError, Timeout, Unreachable};
use openraft::network::RPCTypes;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, StreamAppendResult};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::codegen::Bytes;
use tonic::{Code, Response, Status};

use super::health::{PeerHealthTracker, RaftRpcKind};
use super::message::{self, HasRaftTerms};
use super::{PeerAuthenticator, PeerGrpcChannel};
use crate::codec;
use crate::types::{LogId, TypeConfig};

pub(super) type RpcError = RPCError<TypeConfig>;
/// The outer error means that the deadline has passed. The inner error is a refusal or a broken
/// connection.
pub(super) type TimedRpcResult =
    Result<Result<Response<RaftResponse>, Status>, tokio::time::error::Elapsed>;

/// Everything that one message needs, independent of other messages.
pub(super) struct RaftRpcCall {
    pub(super) authenticator: PeerAuthenticator,
    pub(super) target: u64,
    pub(super) health: PeerHealthTracker,
    pub(super) client: RaftClient<PeerGrpcChannel>,
    pub(super) header: Header,
    /// openraft's name for the message, which its timeout error contains, and our kind, for the
    /// metrics.
    pub(super) kind: (RPCTypes, RaftRpcKind),
    /// How long the answer may take.
    pub(super) timeout: Duration,
}

impl RaftRpcCall {
    pub(super) async fn send<Q, A, F, R>(&self, request: &Q, send: F) -> Result<A, RpcError>
    where
        Q: Serialize + HasRaftTerms,
        A: DeserializeOwned + HasRaftTerms,
        F: FnOnce(RaftClient<PeerGrpcChannel>, RaftRequest) -> R,
        R: Future<Output = Result<Response<RaftResponse>, Status>>,
    {
        let payload = codec::encode(request).map_err(|error| NetworkError::new(&error))?;
        self.send_encoded(payload.into(), request.highest_term(), send).await
    }

    /// Sends an encoded message. `own_term` is the highest term in it.
    async fn send_encoded<A, F, R>(
        &self,
        payload: Bytes,
        own_term: u64,
        send: F,
    ) -> Result<A, RpcError>
    where
        A: DeserializeOwned + HasRaftTerms,
        F: FnOnce(RaftClient<PeerGrpcChannel>, RaftRequest) -> R,
        R: Future<Output = Result<Response<RaftResponse>, Status>>,
    {
        // The message counts as unanswered if `attempt` is dropped before the answer. That also
        // happens if openraft drops this future at its own deadline.
        let attempt = self.health.start_rpc(self.kind.1, payload.len());
        let request = RaftRequest { header: Some(self.header.clone()), payload };
        let answer = tokio::time::timeout(self.timeout, send(self.client.clone(), request)).await;
        if has_peer_responded(&answer) {
            attempt.record_response();
        }
        self.decode_response(own_term, answer)
    }

    pub(super) fn decode_response<A: DeserializeOwned + HasRaftTerms>(
        &self,
        own_term: u64,
        answer: TimedRpcResult,
    ) -> Result<A, RpcError> {
        let Ok(answer) = answer else {
            let (id, target) = (self.authenticator.local.node.0, self.target);
            return Err(Timeout { action: self.kind.0, id, target, timeout: self.timeout }.into());
        };
        let response = answer.map_err(|status| rpc_error(&status))?.into_inner();
        let answer: A = codec::decode(&response.payload, "an answer of a peer")
            .map_err(|error| NetworkError::new(&error))?;
        let checked = self.authenticator.check_term(self.target, own_term, answer.highest_term());
        checked.map_err(|status| NetworkError::new(&status))?;
        Ok(answer)
    }
}

/// Whether the peer itself has answered, which includes a refusal. If the connection failed, tonic
/// creates the status on this side, and that status has a source.
pub(super) fn has_peer_responded(answer: &TimedRpcResult) -> bool {
    match answer {
        Ok(Ok(_)) => true,
        Ok(Err(status)) => std::error::Error::source(status).is_none(),
        Err(_) => false,
    }
}

fn rpc_error(status: &Status) -> RpcError {
    if status.code() == Code::Unavailable || status.code() == Code::FailedPrecondition {
        // `Unreachable` makes openraft wait before its next attempt. The peer can't accept messages
        // at present.
        Unreachable::new(status).into()
    } else {
        NetworkError::new(status).into()
    }
}

/// The most unanswered appends to one peer. 4 of them are for the commits that may be in progress
/// at the same time (`node/src/actors/proposals.rs`), and 4 only report what is committed.
const MAX_APPENDS_IN_FLIGHT: usize = 8;

/// How far the peer's log matches this leader's log, or why that is unknown. This is computed from
/// the peer's answer, a `message::AppendOutcome`.
pub(super) type AppendOutcome = Result<StreamAppendResult<TypeConfig>, RpcError>;

/// One append request to a peer, with what is needed to send it again and to check its answer.
pub(super) struct PendingAppend {
    call: RaftRpcCall,
    payload: Bytes,
    /// The highest term in the message. `PeerAuthenticator::check_term` compares the answer's term with it.
    own_term: u64,
    /// The entry that comes directly before the sent ones.
    prev_log_id: Option<LogId>,
    /// The last sent entry, or `before` if none is sent.
    last_log_id: Option<LogId>,
    /// Whether this append is not the first one in its stream, so that it may overtake an earlier
    /// one.
    may_overtake: bool,
    /// How many heartbeats the peer had refused when this append was created: see `reverted.rs`.
    reversion_count: u64,
}

struct CompletedAppend {
    append: PendingAppend,
    response: AppendEntriesResponse<TypeConfig>,
}

/// Sends each append as soon as `appends` supplies it. The stream of answers ends with the first
/// append that fails.
pub(super) fn pipeline_appends<'s>(
    appends: impl Stream<Item = Result<PendingAppend, RpcError>> + Send + 's,
) -> BoxStream<'s, AppendOutcome> {
    let answers = appends.map(async |append| append?.send().await).buffered(MAX_APPENDS_IN_FLIGHT);
    stream::unfold(Some(Box::pin(answers)), next_append_outcome).boxed()
}

/// Returns the next answer, and the stream of the remaining ones. After a failure, no stream is
/// returned, so the answers end.
async fn next_append_outcome<S>(
    answers: Option<Pin<Box<S>>>,
) -> Option<(AppendOutcome, Option<Pin<Box<S>>>)>
where
    S: Stream<Item = Result<CompletedAppend, RpcError>>,
{
    let mut answers = answers?;
    let appended = match answers.next().await? {
        Ok(answered) => answered.resolve().await,
        Err(error) => Err(error),
    };
    let has_succeeded = matches!(appended, Ok(Ok(_)));
    Some((appended, has_succeeded.then_some(answers)))
}

impl PendingAppend {
    pub(super) fn new(
        call: RaftRpcCall,
        request: AppendEntriesRequest<TypeConfig>,
        may_overtake: bool,
    ) -> Result<Self, RpcError> {
        let before = request.prev_log_id;
        let last = request.entries.last().map_or(before, |entry| Some(entry.log_id));
        let message = message::WireAppendRequest::from(request);
        let own_term = message.highest_term();
        let payload = codec::encode(&message).map_err(|error| NetworkError::new(&error))?.into();
        let reversion = call.health.reversions().rejection_count();
        Ok(Self {
            call,
            payload,
            own_term,
            prev_log_id: before,
            last_log_id: last,
            may_overtake,
            reversion_count: reversion,
        })
    }

    async fn send(self) -> Result<CompletedAppend, RpcError> {
        let payload = self.payload.clone();
        let answer: message::WireAppendResponse =
            self.call.send_encoded(payload, self.own_term, send_append).await?;
        Ok(CompletedAppend { append: self, response: answer.into() })
    }

    /// Returns an error in place of an answer that would mislead openraft after the peer's log
    /// became shorter. There are two kinds of such answers: the first refused heartbeat, and
    /// answers to entries that were sent before it. `reverted.rs` says why.
    fn check_reversions(
        &self,
        answer: &AppendEntriesResponse<TypeConfig>,
    ) -> Result<(), NetworkError<TypeConfig>> {
        let reversions = self.call.health.reversions();
        let is_misleading = match self.call.kind.1 {
            RaftRpcKind::Heartbeat => reversions.record_heartbeat(answer.is_conflict()),
            RaftRpcKind::Other => reversions.rejection_count() != self.reversion_count,
        };
        if is_misleading {
            return Err(NetworkError::from_string("the peer's log has become shorter"));
        }
        Ok(())
    }
}

impl CompletedAppend {
    /// Returns the result of an append. If the append overtook an earlier one, the peer has refused
    /// it. By now, all earlier appends have succeeded, so the refused one is sent again.
    async fn resolve(self) -> AppendOutcome {
        let has_overtaken = self.response.is_conflict() && self.append.may_overtake;
        let Self { append, response: answer } =
            if has_overtaken { self.append.send().await? } else { self };
        append.check_reversions(&answer)?;
        let (before, last) = (append.prev_log_id, append.last_log_id);
        if answer.is_conflict() && before.is_none() {
            // A correct peer never refuses the very first entries of the log. Such an answer would
            // end this leader, so openraft gets an error instead.
            let why = "a peer refused the first entries of the log";
            return Err(NetworkError::from_string(why).into());
        }
        Ok(answer.into_stream_result(before, last))
    }
}

pub(super) async fn send_append(
    mut client: RaftClient<PeerGrpcChannel>,
    request: RaftRequest,
) -> Result<Response<RaftResponse>, Status> {
    client.append(request).await
}
