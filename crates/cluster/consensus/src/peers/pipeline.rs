//! Pipelines AppendEntries (*appends* for short) to one peer.
//!
//! The leader sends an append without waiting for the response to the previous one, because that
//! would cost a round trip between distant sites. Each append is a separate gRPC request, so they
//! can arrive out of order. Say entry 8 overtakes entry 7. The peer rejects 8 with a conflict,
//! because 7 is missing from its log. It accepts 7, and then rejects 9 and 10, too.
//!
//! The leader handles responses in the order of sending. It sees that 7 has succeeded, and resends
//! 8 to 10 as one append. One by one, each would cost a sync, while new appends pile up behind them.

use std::collections::VecDeque;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, FuturesOrdered};
use futures::{FutureExt, Stream, StreamExt};
use openraft::errors::NetworkError;
use openraft::raft::{AppendEntriesRequest, AppendResult};

use super::message::{HasRaftTerms, WireAppendRequest, WireAppendResponse};
use super::rpc::{RaftRpcCall, RpcError, send_append};
use crate::codec;
use crate::log::READ_BYTES_MAX;
use crate::types::{LogId, TypeConfig};

/// The maximum number of appends in flight to one peer. The leader has up to 7 uncommitted
/// proposals at once (`node/src/actors/proposals.rs`). Each needs one append for its entry, and one
/// that only advances the commit index.
const MAX_APPENDS_IN_FLIGHT: usize = 14;

/// How far the peer's log matches the leader's, or why that is unknown.
pub(super) type AppendOutcome = Result<AppendResult<TypeConfig>, RpcError>;

/// One append, with what is needed to send it again and to check its response.
pub(super) struct PendingAppend {
    call: RaftRpcCall,
    message: WireAppendRequest,
    /// The entry that comes directly before the sent ones.
    prev_log_id: Option<LogId>,
    /// The last sent entry, or `prev_log_id` if none is sent.
    last_log_id: Option<LogId>,
}

struct CompletedAppend {
    append: PendingAppend,
    sent_bytes: usize,
    /// Whether an earlier append was in flight when this one was sent.
    may_have_overtaken: bool,
    response: WireAppendResponse,
}

struct AppendPipeline<'s> {
    input: BoxStream<'s, Result<PendingAppend, RpcError>>,
    in_flight: FuturesOrdered<BoxFuture<'static, Result<CompletedAppend, RpcError>>>,
    /// Each waits for the response to the one before, so that none is rejected a second time.
    resends: VecDeque<PendingAppend>,
}

/// Sends each append as soon as `appends` supplies it. The stream of responses ends with the first
/// append that fails.
pub(super) fn pipeline_appends<'s>(
    appends: impl Stream<Item = Result<PendingAppend, RpcError>> + Send + 's,
) -> BoxStream<'s, AppendOutcome> {
    let pipeline = AppendPipeline {
        input: appends.fuse().boxed(),
        in_flight: FuturesOrdered::new(),
        resends: VecDeque::new(),
    };
    stream::unfold(Some(pipeline), |pipeline| async {
        let mut pipeline = pipeline?;
        let outcome = pipeline.next_result().await.transpose()?;
        let has_succeeded = matches!(outcome, Ok(Ok(_)));
        Some((outcome, has_succeeded.then_some(pipeline)))
    })
    .boxed()
}

impl AppendPipeline<'_> {
    /// `None`: the input has ended, and all appends are answered.
    async fn next_result(&mut self) -> Result<Option<AppendResult<TypeConfig>>, RpcError> {
        while let Some(mut completed) = self.next_completed().await.transpose()? {
            if completed.may_have_overtaken && completed.response == WireAppendResponse::Conflict {
                let Some(later) = self.queue_resends(completed).await? else { continue };
                completed = later;
            }
            let CompletedAppend { append, response, .. } = completed;
            let result = response.into_result(append.prev_log_id, append.last_log_id);
            return Ok(Some(result.map_err(|error| NetworkError::new(&error))?));
        }
        Ok(None)
    }

    /// Sends appends until the oldest one in flight is answered.
    async fn next_completed(&mut self) -> Option<Result<CompletedAppend, RpcError>> {
        if self.in_flight.is_empty()
            && let Some(resend) = self.resends.pop_front()
        {
            self.start(Ok(resend));
        }
        loop {
            let has_room = self.resends.is_empty() && self.in_flight.len() < MAX_APPENDS_IN_FLIGHT;
            tokio::select! {
                biased;
                Some(append) = self.input.next(), if has_room => self.start(append),
                Some(completed) = self.in_flight.next() => return Some(completed),
                else => return None,
            }
        }
    }

    fn start(&mut self, append: Result<PendingAppend, RpcError>) {
        let may_overtake = !self.in_flight.is_empty();
        self.in_flight.push_back(async move { append?.send(may_overtake).await }.boxed());
    }

    /// Merges a rejected append and all later ones into as few as possible. It awaits their
    /// responses, because a canceled RPC would count against the peer's health.
    ///
    /// If a later append has no conflict, the rejected ones had no new entries, and need no resend.
    /// That append is returned.
    async fn queue_resends(
        &mut self,
        rejected: CompletedAppend,
    ) -> Result<Option<CompletedAppend>, RpcError> {
        let mut merged = rejected.append;
        let mut merged_bytes = rejected.sent_bytes;
        while let Some(next) = self.in_flight.next().await.transpose()? {
            if next.response != WireAppendResponse::Conflict {
                self.resends.clear();
                return Ok(Some(next));
            }
            merged_bytes += next.sent_bytes;
            if merged_bytes <= READ_BYTES_MAX && merged.is_continued_by(&next.append) {
                merged.extend(next.append);
            } else {
                self.resends.push_back(std::mem::replace(&mut merged, next.append));
                merged_bytes = next.sent_bytes;
            }
        }
        self.resends.push_back(merged);
        Ok(None)
    }
}

impl PendingAppend {
    pub(super) fn new(call: RaftRpcCall, request: AppendEntriesRequest<TypeConfig>) -> Self {
        let prev_log_id = request.prev_log_id;
        let last_log_id = request.last_log_id();
        Self { call, message: request.into(), prev_log_id, last_log_id }
    }

    fn is_continued_by(&self, next: &Self) -> bool {
        self.message.vote == next.message.vote && self.last_log_id == next.prev_log_id
    }

    fn extend(&mut self, next: Self) {
        self.message.entries.extend(next.message.entries);
        self.message.leader_commit = next.message.leader_commit;
        self.last_log_id = next.last_log_id;
    }

    async fn send(self, may_have_overtaken: bool) -> Result<CompletedAppend, RpcError> {
        let payload = codec::encode(&self.message).map_err(|error| NetworkError::new(&error))?;
        let sent_bytes = payload.len();
        let term = self.message.highest_term();
        let response = self.call.send_encoded(payload.into(), term, send_append).await?;
        Ok(CompletedAppend { append: self, sent_bytes, may_have_overtaken, response })
    }
}
