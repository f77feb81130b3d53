//! The wire format of Raft's RPCs: AppendEntries, RequestVote, InstallSnapshot and leadership
//! transfer. `codec.rs` serializes these types into the payload of a gRPC message.
//!
//! They mirror openraft's types (`convert.rs` translates), but are our own, so that another version
//! of openraft can't change the bytes. You may add a field that has a default, but never change an
//! existing field.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::types::{CommandBatch, Peer};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WireLeaderId {
    pub(super) term: u64,
    pub(super) node_id: u64,
}

/// A term, and the candidate or leader of this term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WireVote {
    pub(super) leader_id: WireLeaderId,
    /// A quorum has granted this vote, so the node that it names is the leader.
    pub(super) committed: bool,
}

/// Identifies a log entry by its index and by the leader that created it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WireLogId {
    pub(super) leader_id: WireLeaderId,
    pub(super) index: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WireEntry {
    pub(super) log_id: WireLogId,
    pub(super) payload: WireEntryPayload,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum WireEntryPayload {
    /// The no-op entry that a new leader commits first.
    Blank,
    Normal(CommandBatch),
    Membership(WireMembership),
}

/// The voters, and the details of each member. During joint consensus, `configs` has two sets of
/// voters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WireMembership {
    pub(super) configs: Vec<BTreeSet<u64>>,
    pub(super) nodes: BTreeMap<u64, Peer>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WireStoredMembership {
    /// The log entry that set these members.
    pub(super) log_id: Option<WireLogId>,
    pub(super) membership: WireMembership,
}

/// AppendEntries. Without entries, it is a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WireAppendRequest {
    pub(super) vote: WireVote,
    /// The entry that comes directly before `entries`.
    pub(super) prev_log_id: Option<WireLogId>,
    pub(super) entries: Vec<WireEntry>,
    pub(super) leader_commit: Option<WireLogId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum WireAppendResponse {
    Success,
    /// The peer's log matches only up to this entry.
    PartialSuccess(Option<WireLogId>),
    /// The peer's log doesn't contain `prev_log_id`.
    Conflict,
    /// The peer has accepted this vote, which is higher than the sender's.
    HigherVote(WireVote),
}

/// A request for a vote or a pre-vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WireVoteRequest {
    pub(super) vote: WireVote,
    pub(super) last_log_id: Option<WireLogId>,
    /// The leader has asked this candidate to take over, so voters should allow the election.
    #[serde(default)]
    pub(super) leadership_transfer: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WireVoteResponse {
    pub(super) vote: WireVote,
    pub(super) vote_granted: bool,
    pub(super) last_log_id: Option<WireLogId>,
}

/// Comes with a snapshot: the sender's vote, and the snapshot's last entry and members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WireSnapshotHeader {
    pub(super) vote: WireVote,
    pub(super) last_log_id: Option<WireLogId>,
    pub(super) last_membership: WireStoredMembership,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WireSnapshotResponse {
    pub(super) vote: WireVote,
}

/// A leader asks another node to lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WireTransferLeaderRequest {
    pub(super) from_leader: WireVote,
    pub(super) to_node_id: u64,
    /// The new leader must have all entries up to this one.
    pub(super) last_log_id: Option<WireLogId>,
}

pub(super) type WireTransferLeaderResponse = Result<(), WireTransferLeaderError>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum WireTransferLeaderError {
    VoteChanged { expected: WireVote, actual: WireVote },
    LogNotFlushed { expected: Option<WireLogId>, actual: Option<WireLogId> },
}

/// A request or response with Raft terms that this node would store.
///
/// If a node stored the highest possible term, no later election would be possible. So before a
/// node stores anything from a message, `PeerAuthenticator::check_term` rejects terms that are too
/// far ahead.
pub(super) trait HasRaftTerms {
    /// The highest of all terms in the message. 0 if the message has none.
    fn highest_term(&self) -> u64;
}

impl HasRaftTerms for WireVoteRequest {
    fn highest_term(&self) -> u64 {
        vote_term(&self.vote).max(log_id_term(self.last_log_id.as_ref()))
    }
}

impl HasRaftTerms for WireAppendRequest {
    fn highest_term(&self) -> u64 {
        let entries = self.entries.iter().map(|entry| log_id_term(Some(&entry.log_id)));
        let ids = [&self.prev_log_id, &self.leader_commit].map(|id| log_id_term(id.as_ref()));
        entries.chain(ids).fold(vote_term(&self.vote), u64::max)
    }
}

impl HasRaftTerms for WireTransferLeaderRequest {
    fn highest_term(&self) -> u64 {
        vote_term(&self.from_leader).max(log_id_term(self.last_log_id.as_ref()))
    }
}

impl HasRaftTerms for WireSnapshotHeader {
    fn highest_term(&self) -> u64 {
        let ids =
            [self.last_log_id.as_ref(), self.last_membership.log_id.as_ref()].map(log_id_term);
        ids.into_iter().fold(vote_term(&self.vote), u64::max)
    }
}

impl HasRaftTerms for WireAppendResponse {
    fn highest_term(&self) -> u64 {
        match self {
            Self::Success | Self::Conflict => 0,
            Self::PartialSuccess(matched) => log_id_term(matched.as_ref()),
            Self::HigherVote(vote) => vote_term(vote),
        }
    }
}

impl HasRaftTerms for WireVoteResponse {
    fn highest_term(&self) -> u64 {
        vote_term(&self.vote).max(log_id_term(self.last_log_id.as_ref()))
    }
}

impl HasRaftTerms for WireSnapshotResponse {
    fn highest_term(&self) -> u64 {
        vote_term(&self.vote)
    }
}

impl HasRaftTerms for WireTransferLeaderResponse {
    fn highest_term(&self) -> u64 {
        match self {
            Ok(()) => 0,
            Err(WireTransferLeaderError::VoteChanged { actual, .. }) => vote_term(actual),
            Err(WireTransferLeaderError::LogNotFlushed { actual, .. }) => {
                log_id_term(actual.as_ref())
            }
        }
    }
}

fn vote_term(vote: &WireVote) -> u64 {
    vote.leader_id.term
}

fn log_id_term(id: Option<&WireLogId>) -> u64 {
    id.map_or(0, |id| id.leader_id.term)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The highest possible term.
    const MAX_TERM: u64 = u64::MAX;

    fn id(term: u64) -> WireLogId {
        WireLogId { leader_id: WireLeaderId { term, node_id: 1 }, index: 9 }
    }

    fn vote(term: u64) -> WireVote {
        WireVote { leader_id: WireLeaderId { term, node_id: 1 }, committed: false }
    }

    #[test]
    fn the_highest_term_of_a_request_is_found_in_every_field() {
        let entry = |term| WireEntry { log_id: id(term), payload: WireEntryPayload::Blank };
        let append = |vote, prev_log_id, entries, leader_commit| {
            WireAppendRequest { vote, prev_log_id, entries, leader_commit }.highest_term()
        };
        assert_eq!(append(vote(5), Some(id(4)), vec![entry(5)], Some(id(3))), 5);
        assert_eq!(append(vote(MAX_TERM), None, vec![], None), MAX_TERM);
        assert_eq!(append(vote(5), Some(id(MAX_TERM)), vec![], None), MAX_TERM);
        assert_eq!(append(vote(5), None, vec![entry(MAX_TERM)], None), MAX_TERM);
        assert_eq!(append(vote(5), None, vec![], Some(id(MAX_TERM))), MAX_TERM);

        let vote_request = |vote, last_log_id| {
            WireVoteRequest { vote, last_log_id, leadership_transfer: false }.highest_term()
        };
        assert_eq!(vote_request(vote(5), None), 5);
        assert_eq!(vote_request(vote(MAX_TERM), None), MAX_TERM);
        assert_eq!(vote_request(vote(5), Some(id(MAX_TERM))), MAX_TERM);

        let transfer = |from_leader, last_log_id| {
            WireTransferLeaderRequest { from_leader, to_node_id: 2, last_log_id }.highest_term()
        };
        assert_eq!(transfer(vote(MAX_TERM), None), MAX_TERM);
        assert_eq!(transfer(vote(5), Some(id(MAX_TERM))), MAX_TERM);

        let snapshot_header = |vote, last_log_id, log_id| {
            let membership = WireMembership { configs: Vec::new(), nodes: [].into() };
            let last_membership = WireStoredMembership { log_id, membership };
            WireSnapshotHeader { vote, last_log_id, last_membership }.highest_term()
        };
        assert_eq!(snapshot_header(vote(5), Some(id(6)), None), 6);
        assert_eq!(snapshot_header(vote(MAX_TERM), None, None), MAX_TERM);
        assert_eq!(snapshot_header(vote(5), None, Some(id(MAX_TERM))), MAX_TERM);
    }

    #[test]
    fn the_highest_term_of_a_response_is_found_in_every_field() {
        assert_eq!(WireAppendResponse::HigherVote(vote(MAX_TERM)).highest_term(), MAX_TERM);
        assert_eq!(WireAppendResponse::PartialSuccess(Some(id(MAX_TERM))).highest_term(), MAX_TERM);
        let vote_response = |vote, last_log_id| {
            WireVoteResponse { vote, vote_granted: false, last_log_id }.highest_term()
        };
        assert_eq!(vote_response(vote(MAX_TERM), None), MAX_TERM);
        assert_eq!(vote_response(vote(5), Some(id(MAX_TERM))), MAX_TERM);
        assert_eq!(WireSnapshotResponse { vote: vote(MAX_TERM) }.highest_term(), MAX_TERM);
        let rejection: WireTransferLeaderResponse =
            Err(WireTransferLeaderError::VoteChanged { expected: vote(5), actual: vote(MAX_TERM) });
        assert_eq!(rejection.highest_term(), MAX_TERM);
    }
}
