//! Sends one Raft RPC to a peer, and pipelines AppendEntries. `client.rs` prepares the calls.
//!
//! If an RPC can't be delivered, the result is an error and never a made-up response. Above all, a
//! peer that can't be reached has granted no vote.
//!
//! The leader sends an AppendEntries (*append* for short) without waiting for the response to the
//! previous one, because that would cost a round trip between distant sites. Each append is a
//! separate gRPC request, so they can arrive out of order. Say entry 8 overtakes entry 7. The peer
//! rejects 8 with a conflict, because 7 is missing from its log, and then accepts 7. The leader
//! handles responses in the order of sending: it sees that 7 has succeeded, resends 8, and only
//! then reports the result of 8 to openraft.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use leasehold_wire::internal::v1::raft_client::RaftClient;
use leasehold_wire::internal::v1::{Header, RaftRequest, RaftResponse};
use openraft::errors::{NetworkError, RPCError, Timeout, Unreachable};
use openraft::network::RPCTypes;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio_util::sync::CancellationToken;
use tonic::codegen::Bytes;
use tonic::{Code, Response, Status};

use super::health::{PeerHealthTracker, RaftRpcKind};
use super::message::{self, HasRaftTerms};
use super::{PeerAuthenticator, PeerGrpcChannel};
use crate::codec;
use crate::types::{LogId, TypeConfig};

pub(super) type RpcError = RPCError<TypeConfig>;
/// The outer error means that the deadline has passed. The inner error is a rejection or a broken
/// connection.
pub(super) type TimedRpcResult =
    Result<Result<Response<RaftResponse>, Status>, tokio::time::error::Elapsed>;

/// One prepared RPC. It owns everything that it needs, so several can be in flight at once.
pub(super) struct RaftRpcCall {
    pub(super) authenticator: PeerAuthenticator,
    pub(super) target: u64,
    pub(super) health: PeerHealthTracker,
    pub(super) client: RaftClient<PeerGrpcChannel>,
    pub(super) header: Header,
    /// openraft's name for the RPC, which goes into its timeout error.
    pub(super) action: RPCTypes,
    /// Whether the RPC is a heartbeat.
    pub(super) kind: RaftRpcKind,
    /// How long the response may take.
    pub(super) timeout: Duration,
    /// Canceled when this node stops.
    pub(super) closed: CancellationToken,
}

impl RaftRpcCall {
    /// Encodes `request`, sends it with the gRPC method `send`, and decodes the response.
    pub(super) async fn send<Req, Resp, SendFn, SendFuture>(
        &self,
        request: &Req,
        send: SendFn,
    ) -> Result<Resp, RpcError>
    where
        Req: Serialize + HasRaftTerms,
        Resp: DeserializeOwned + HasRaftTerms,
        SendFn: FnOnce(RaftClient<PeerGrpcChannel>, RaftRequest) -> SendFuture,
        SendFuture: Future<Output = Result<Response<RaftResponse>, Status>>,
    {
        let payload = codec::encode(request).map_err(|error| NetworkError::new(&error))?;
        self.send_encoded(payload.into(), request.highest_term(), send).await
    }

    /// Sends an encoded message. `request_term` is the highest term in it.
    async fn send_encoded<Resp, SendFn, SendFuture>(
        &self,
        payload: Bytes,
        request_term: u64,
        send: SendFn,
    ) -> Result<Resp, RpcError>
    where
        Resp: DeserializeOwned + HasRaftTerms,
        SendFn: FnOnce(RaftClient<PeerGrpcChannel>, RaftRequest) -> SendFuture,
        SendFuture: Future<Output = Result<Response<RaftResponse>, Status>>,
    {
        // The message counts as unanswered if `in_flight` is dropped before the response. That also
        // happens if openraft drops this future.
        let in_flight = self.health.start_rpc(self.kind, payload.len());
        let request = RaftRequest { header: Some(self.header.clone()), payload };
        let response = tokio::time::timeout(self.timeout, send(self.client.clone(), request));
        let result = self.closed.run_until_cancelled(response).await;
        let result = result.ok_or_else(stopping_error)?;
        if has_peer_responded(&result) {
            in_flight.record_response();
        }
        self.decode_response(request_term, result)
    }

    /// Maps failures to openraft's errors, and decodes a response. Rejects a response whose term is
    /// implausibly far above `request_term`, the highest term in the request.
    pub(super) fn decode_response<Resp: DeserializeOwned + HasRaftTerms>(
        &self,
        request_term: u64,
        result: TimedRpcResult,
    ) -> Result<Resp, RpcError> {
        let Ok(result) = result else {
            let timeout = Timeout {
                action: self.action,
                id: self.authenticator.local.node.0,
                target: self.target,
                timeout: self.timeout,
            };
            return Err(timeout.into());
        };
        let encoded = result.map_err(|status| rpc_error(&status))?.into_inner();
        let response: Resp = codec::decode(&encoded.payload, "an answer of a peer")
            .map_err(|error| NetworkError::new(&error))?;
        let checked =
            self.authenticator.check_term(self.target, request_term, response.highest_term());
        checked.map_err(|status| NetworkError::new(&status))?;
        Ok(response)
    }
}

/// Whether the peer itself has responded, which includes a rejection. If the connection failed,
/// tonic creates the status on this side, and attaches the connection's error as its `source`. A
/// status from the peer has no `source`.
pub(super) fn has_peer_responded(result: &TimedRpcResult) -> bool {
    match result {
        Ok(Ok(_)) => true,
        Ok(Err(status)) => std::error::Error::source(status).is_none(),
        Err(_) => false,
    }
}

pub(super) fn stopping_error() -> RpcError {
    Unreachable::from_string("this node stops").into()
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

/// The maximum number of appends in flight to one peer. The leader has up to 5 uncommitted
/// proposals at once (`node/src/actors/proposals.rs`). Each needs one append for its entry, and one
/// that only advances the commit index.
const MAX_APPENDS_IN_FLIGHT: usize = 10;

/// How far the peer's log matches the leader's, or why that is unknown. It is computed from the
/// peer's response, a `message::WireAppendResponse`.
pub(super) type AppendOutcome = Result<AppendResult<TypeConfig>, RpcError>;

/// One append request to a peer, with what is needed to send it again and to check its response.
pub(super) struct PendingAppend {
    call: RaftRpcCall,
    payload: Bytes,
    /// The highest term in the message. `PeerAuthenticator::check_term` compares the response's
    /// term with it.
    request_term: u64,
    /// The entry that comes directly before the sent ones.
    prev_log_id: Option<LogId>,
    /// The last sent entry, or `prev_log_id` if none is sent.
    last_log_id: Option<LogId>,
    /// Whether this append may overtake an earlier one. `false` only for the first in its stream.
    may_overtake: bool,
}

/// An append and the peer's response, before `resolve` has checked it.
struct CompletedAppend {
    append: PendingAppend,
    response: message::WireAppendResponse,
}

/// Sends each append as soon as `appends` supplies it. The stream of responses ends with the first
/// append that fails.
pub(super) fn pipeline_appends<'s>(
    appends: impl Stream<Item = Result<PendingAppend, RpcError>> + Send + 's,
) -> BoxStream<'s, AppendOutcome> {
    let responses =
        appends.map(async |append| append?.send().await).buffered(MAX_APPENDS_IN_FLIGHT);
    stream::unfold(Some(Box::pin(responses)), next_append_outcome).boxed()
}

/// Returns the next response, and the stream of the remaining ones. After a failure, no stream is
/// returned, so the responses end.
async fn next_append_outcome<S>(
    responses: Option<Pin<Box<S>>>,
) -> Option<(AppendOutcome, Option<Pin<Box<S>>>)>
where
    S: Stream<Item = Result<CompletedAppend, RpcError>>,
{
    let mut responses = responses?;
    let outcome = match responses.next().await? {
        Ok(completed) => completed.resolve().await,
        Err(error) => Err(error),
    };
    let has_succeeded = matches!(outcome, Ok(Ok(_)));
    Some((outcome, has_succeeded.then_some(responses)))
}

impl PendingAppend {
    pub(super) fn new(
        call: RaftRpcCall,
        request: AppendEntriesRequest<TypeConfig>,
        may_overtake: bool,
    ) -> Result<Self, RpcError> {
        let prev_log_id = request.prev_log_id;
        let last_log_id = request.last_log_id();
        let message = message::WireAppendRequest::from(request);
        let request_term = message.highest_term();
        let payload = codec::encode(&message).map_err(|error| NetworkError::new(&error))?.into();
        Ok(Self { call, payload, request_term, prev_log_id, last_log_id, may_overtake })
    }

    async fn send(self) -> Result<CompletedAppend, RpcError> {
        let payload = self.payload.clone();
        let response: message::WireAppendResponse =
            self.call.send_encoded(payload, self.request_term, send_append).await?;
        Ok(CompletedAppend { append: self, response })
    }
}

impl CompletedAppend {
    /// Returns the result of an append. If the append overtook an earlier one, the peer has
    /// rejected it. By now, all earlier appends have succeeded, so the rejected one is sent again.
    async fn resolve(self) -> AppendOutcome {
        let has_overtaken =
            self.response == message::WireAppendResponse::Conflict && self.append.may_overtake;
        let Self { append, response } =
            if has_overtaken { self.append.send().await? } else { self };
        let result = response.into_result(append.prev_log_id, append.last_log_id);
        Ok(result.map_err(|error| NetworkError::new(&error))?)
    }
}

pub(super) async fn send_append(
    mut client: RaftClient<PeerGrpcChannel>,
    request: RaftRequest,
) -> Result<Response<RaftResponse>, Status> {
    client.append(request).await
}
