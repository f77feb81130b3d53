//! Field-by-field conversions between openraft's RPC types and our wire types in `message.rs`.
//!
//! The Raft client and server convert every message here, so that an openraft upgrade can't change
//! the bytes on the wire. A conversion fails for a message that no correct peer sends.
//! The tests compare each message with the bytes that the first release sends.

use std::io;

use openraft::impls::leader_id_adv::LeaderId;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, Membership};

use super::message::{
    WireAppendRequest, WireAppendResponse, WireEntry, WireEntryPayload, WireLeaderId, WireLogId,
    WireMembership, WireSnapshotHeader, WireSnapshotResponse, WireStoredMembership,
    WireTransferLeaderError, WireTransferLeaderRequest, WireTransferLeaderResponse, WireVote,
    WireVoteRequest, WireVoteResponse,
};
use crate::codec;
use crate::types::{self, Peer, SnapshotMeta, TypeConfig};

impl From<types::Vote> for WireVote {
    fn from(vote: types::Vote) -> Self {
        let LeaderId { term, node_id } = vote.leader_id;
        Self { leader_id: WireLeaderId { term, node_id }, committed: vote.committed }
    }
}

impl From<WireVote> for types::Vote {
    fn from(WireVote { leader_id: WireLeaderId { term, node_id }, committed }: WireVote) -> Self {
        if committed { Self::new_committed(term, node_id) } else { Self::new(term, node_id) }
    }
}

impl From<types::LogId> for WireLogId {
    fn from(id: types::LogId) -> Self {
        let leader = id.committed_leader_id();
        let leader_id = WireLeaderId { term: leader.term, node_id: leader.node_id };
        Self { leader_id, index: id.index() }
    }
}

impl From<WireLogId> for types::LogId {
    fn from(WireLogId { leader_id: WireLeaderId { term, node_id }, index }: WireLogId) -> Self {
        Self::new(LeaderId { term, node_id }.to_committed(), index)
    }
}

impl From<Membership<u64, Peer>> for WireMembership {
    fn from(membership: Membership<u64, Peer>) -> Self {
        let nodes = membership.nodes().map(|(id, peer)| (*id, peer.clone())).collect();
        Self { configs: membership.get_joint_config().clone(), nodes }
    }
}

impl TryFrom<WireMembership> for Membership<u64, Peer> {
    type Error = io::Error;

    fn try_from(WireMembership { configs, nodes }: WireMembership) -> io::Result<Self> {
        if configs.iter().any(|voters| voters.is_empty()) {
            return Err(codec::invalid_data(
                "the membership has an empty set of voters".to_owned(),
            ));
        }
        Self::new(configs, nodes)
            .map_err(|error| codec::invalid_data(format!("the membership is not valid: {error}")))
    }
}

impl From<types::Entry> for WireEntry {
    fn from(entry: types::Entry) -> Self {
        let payload = match entry.payload {
            EntryPayload::Blank => WireEntryPayload::Blank,
            EntryPayload::Normal(batch) => WireEntryPayload::Normal(batch),
            EntryPayload::Membership(membership) => WireEntryPayload::Membership(membership.into()),
        };
        Self { log_id: entry.log_id.into(), payload }
    }
}

fn entry_from_wire(WireEntry { log_id, payload }: WireEntry) -> io::Result<types::Entry> {
    let payload = match payload {
        WireEntryPayload::Blank => EntryPayload::Blank,
        WireEntryPayload::Normal(batch) => EntryPayload::Normal(batch),
        WireEntryPayload::Membership(members) => EntryPayload::Membership(members.try_into()?),
    };
    Ok(types::Entry { log_id: log_id.into(), payload })
}

impl From<AppendEntriesRequest<TypeConfig>> for WireAppendRequest {
    fn from(request: AppendEntriesRequest<TypeConfig>) -> Self {
        Self {
            vote: request.vote.into(),
            prev_log_id: request.prev_log_id.map(Into::into),
            entries: request.entries.into_iter().map(Into::into).collect(),
            leader_commit: request.leader_commit.map(Into::into),
        }
    }
}

impl TryFrom<WireAppendRequest> for AppendEntriesRequest<TypeConfig> {
    type Error = io::Error;

    fn try_from(append: WireAppendRequest) -> io::Result<Self> {
        let entries: io::Result<_> = append.entries.into_iter().map(entry_from_wire).collect();
        Ok(Self {
            vote: append.vote.into(),
            prev_log_id: append.prev_log_id.map(Into::into),
            entries: entries?,
            leader_commit: append.leader_commit.map(Into::into),
        })
    }
}

impl From<AppendResult<TypeConfig>> for WireAppendResponse {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            // openraft accepts all entries of a request, or none.
            Ok(_) => Self::Success,
            // The wire has no field for openraft's hint, so the leader searches for the match.
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote.into()),
        }
    }
}

impl WireAppendResponse {
    /// The result of an append of the entries after `prev_log_id`, up to `last_log_id`.
    pub(super) fn into_result(
        self,
        prev_log_id: Option<types::LogId>,
        last_log_id: Option<types::LogId>,
    ) -> io::Result<AppendResult<TypeConfig>> {
        Ok(match self {
            Self::Success => Ok(last_log_id),
            Self::PartialSuccess(matched) => Ok(matched.map(Into::into)),
            Self::Conflict => {
                // A conflict means that the peer lacks `prev_log_id`, so there must be one.
                let log_id = prev_log_id.ok_or_else(|| {
                    codec::invalid_data("a peer refused the first entries of the log".to_owned())
                })?;
                Err(AppendError::Conflict { log_id, hint: None })
            }
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote.into())),
        })
    }
}

impl From<VoteRequest<TypeConfig>> for WireVoteRequest {
    fn from(request: VoteRequest<TypeConfig>) -> Self {
        let VoteRequest { vote, last_log_id, leadership_transfer_from } = request;
        let leadership_transfer = leadership_transfer_from.is_some();
        Self { vote: vote.into(), last_log_id: last_log_id.map(Into::into), leadership_transfer }
    }
}

impl WireVoteRequest {
    /// The wire doesn't name the leader that transfers its leadership, so the caller does.
    pub(crate) fn into_request(
        self,
        leadership_transfer_from: Option<types::Vote>,
    ) -> VoteRequest<TypeConfig> {
        let last_log_id = self.last_log_id.map(Into::into);
        VoteRequest { vote: self.vote.into(), last_log_id, leadership_transfer_from }
    }
}

impl From<VoteResponse<TypeConfig>> for WireVoteResponse {
    fn from(VoteResponse { vote, vote_granted, last_log_id }: VoteResponse<TypeConfig>) -> Self {
        Self { vote: vote.into(), vote_granted, last_log_id: last_log_id.map(Into::into) }
    }
}

impl From<WireVoteResponse> for VoteResponse<TypeConfig> {
    fn from(WireVoteResponse { vote, vote_granted, last_log_id }: WireVoteResponse) -> Self {
        Self { vote: vote.into(), vote_granted, last_log_id: last_log_id.map(Into::into) }
    }
}

impl WireSnapshotHeader {
    pub(super) fn new(vote: types::Vote, meta: SnapshotMeta) -> Self {
        let membership = meta.last_membership;
        let log_id = membership.log_id().as_ref().map(|id| (*id).into());
        Self {
            vote: vote.into(),
            last_log_id: meta.last_log_id.map(Into::into),
            last_membership: WireStoredMembership {
                log_id,
                membership: membership.membership().clone().into(),
            },
        }
    }

    pub(super) fn into_parts(self) -> io::Result<(types::Vote, SnapshotMeta)> {
        let WireStoredMembership { log_id, membership } = self.last_membership;
        let last_membership =
            types::Membership::new(log_id.map(Into::into), membership.try_into()?);
        let last_log_id = self.last_log_id.map(Into::into);
        Ok((self.vote.into(), SnapshotMeta { last_log_id, last_membership }))
    }
}

impl From<SnapshotResponse<TypeConfig>> for WireSnapshotResponse {
    fn from(response: SnapshotResponse<TypeConfig>) -> Self {
        Self { vote: response.vote.into() }
    }
}

impl From<WireSnapshotResponse> for SnapshotResponse<TypeConfig> {
    fn from(wire_response: WireSnapshotResponse) -> Self {
        Self::new(wire_response.vote.into())
    }
}

impl From<TransferLeaderRequest<TypeConfig>> for WireTransferLeaderRequest {
    fn from(request: TransferLeaderRequest<TypeConfig>) -> Self {
        Self {
            from_leader: (*request.from_leader()).into(),
            to_node_id: *request.to_node_id(),
            last_log_id: request.last_log_id().map(|id| (*id).into()),
        }
    }
}

impl From<WireTransferLeaderRequest> for TransferLeaderRequest<TypeConfig> {
    fn from(
        WireTransferLeaderRequest { from_leader, to_node_id, last_log_id }: WireTransferLeaderRequest,
    ) -> Self {
        Self::new(from_leader.into(), to_node_id, last_log_id.map(Into::into))
    }
}

pub(super) fn transfer_response_to_wire(
    response: TransferLeaderResponse<TypeConfig>,
) -> WireTransferLeaderResponse {
    response.map_err(|error| match error {
        TransferLeaderError::VoteChanged { expected, actual } => {
            WireTransferLeaderError::VoteChanged {
                expected: expected.into(),
                actual: actual.into(),
            }
        }
        TransferLeaderError::LogNotFlushed { expected, actual } => {
            WireTransferLeaderError::LogNotFlushed {
                expected: expected.map(Into::into),
                actual: actual.map(Into::into),
            }
        }
    })
}

pub(super) fn transfer_response_from_wire(
    wire_response: WireTransferLeaderResponse,
) -> TransferLeaderResponse<TypeConfig> {
    wire_response.map_err(|error| match error {
        WireTransferLeaderError::VoteChanged { expected, actual } => {
            TransferLeaderError::VoteChanged { expected: expected.into(), actual: actual.into() }
        }
        WireTransferLeaderError::LogNotFlushed { expected, actual } => {
            TransferLeaderError::LogNotFlushed {
                expected: expected.map(Into::into),
                actual: actual.map(Into::into),
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::fmt::Debug;

    use leasehold_ledger::command::Command;
    use leasehold_ledger::id::NodeId;
    use openraft::entry::RaftEntry;
    use serde::Serialize;
    use serde::de::DeserializeOwned;

    use super::*;
    use crate::types::CommandBatch;

    // Fragments of the expected MessagePack, written as `escape_ascii` prints them.
    const LOG_ID: &str = r"\x82\xa9leader_id\x82\xa4term\x04\xa7node_id\x01\xa5index\t";
    const VOTE: &str = r"\x82\xa9leader_id\x82\xa4term\x05\xa7node_id\x01\xa9committed\xc3";
    const OTHER_VOTE: &str = r"\x82\xa9leader_id\x82\xa4term\x06\xa7node_id\x02\xa9committed\xc2";
    const ENTRY: &str =
        r"\x82\xa6log_id\x82\xa9leader_id\x82\xa4term\x05\xa7node_id\x01\xa5index\t\xa7payload";
    const MEMBERS: &str = r"\x82\xa7configs\x92\x92\x01\x02\x93\x01\x02\x03\xa5nodes\x83";
    const PEER: &str = concat!(
        r"\x84\xa7address\xa3a:1\xa4site\xa7nowhere\xa4name\xa6nobody\xabincarnation\xdc\x00\x10",
        r"\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00"
    );

    fn log_id(term: u64) -> types::LogId {
        WireLogId { leader_id: WireLeaderId { term, node_id: 1 }, index: 9 }.into()
    }

    fn members() -> Membership<u64, Peer> {
        let peer = Peer { address: "a:1".to_owned(), ..Peer::default() };
        let configs = vec![BTreeSet::from([1, 2]), BTreeSet::from([1, 2, 3])];
        let nodes = BTreeMap::from([1, 2, 3].map(|id| (id, peer.clone())));
        Membership::new(configs, nodes).unwrap()
    }

    fn members_bytes() -> String {
        format!(r"{MEMBERS}\x01{PEER}\x02{PEER}\x03{PEER}")
    }

    /// Checks that the message is encoded as these bytes, and decoded from them again.
    fn assert_wire_bytes<T>(message: &T, bytes: &str)
    where
        T: Serialize + DeserializeOwned + PartialEq + Debug,
    {
        let encoded = codec::encode(message).unwrap();
        assert_eq!(encoded.escape_ascii().to_string(), format!(r"\x01{bytes}"));
        assert_eq!(&codec::decode::<T>(&encoded, "a message").unwrap(), message);
    }

    #[test]
    fn an_append_is_sent_as_the_first_release_sends_it() {
        let commands = CommandBatch(vec![Command::Unfence { node: NodeId(2) }]);
        let request = AppendEntriesRequest {
            vote: types::Vote::new_committed(5, 1),
            prev_log_id: Some(log_id(4)),
            entries: vec![
                types::Entry::new_blank(log_id(5)),
                types::Entry::new_normal(log_id(5), commands),
                types::Entry::new_membership(log_id(5), members()),
            ],
            leader_commit: None,
        };
        let entries = [
            format!(r"{ENTRY}\xa5Blank"),
            format!(r"{ENTRY}\x81\xa6Normal\x91\x81\xa7Unfence\x81\xa4node\x02"),
            format!(r"{ENTRY}\x81\xaaMembership{}", members_bytes()),
        ];
        let append = WireAppendRequest::from(request);
        assert_wire_bytes(
            &append,
            &format!(
                r"\x84\xa4vote{VOTE}\xabprev_log_id{LOG_ID}\xa7entries\x93{}\xadleader_commit\xc0",
                entries.concat()
            ),
        );
        let round_tripped = AppendEntriesRequest::try_from(append.clone()).unwrap();
        assert_eq!(WireAppendRequest::from(round_tripped), append);
    }

    #[test]
    fn responses_to_an_append_are_sent_as_the_first_release_sends_them() {
        let matched = format!(r"\x81\xaePartialSuccess{LOG_ID}");
        let higher = format!(r"\x81\xaaHigherVote{OTHER_VOTE}");
        let previous = Some(log_id(3));
        let last = Some(log_id(5));
        let cases: [(AppendResult<TypeConfig>, &str); 3] = [
            (Ok(last), r"\xa7Success"),
            (Err(AppendError::Conflict { log_id: log_id(3), hint: None }), r"\xa8Conflict"),
            (Err(AppendError::HigherVote(types::Vote::new(6, 2))), higher.as_str()),
        ];
        for (result, bytes) in cases {
            let wire_response = WireAppendResponse::from(result.clone());
            assert_wire_bytes(&wire_response, bytes);
            assert_eq!(wire_response.into_result(previous, last).unwrap(), result);
        }
        let partial = WireAppendResponse::PartialSuccess(Some(log_id(4).into()));
        assert_wire_bytes(&partial, &matched);
        assert_eq!(partial.into_result(previous, last).unwrap(), Ok(Some(log_id(4))));
    }

    #[test]
    fn messages_that_no_correct_peer_sends_are_rejected() {
        WireAppendResponse::Conflict.into_result(None, Some(log_id(4))).unwrap_err();
        for voters in [BTreeSet::new(), BTreeSet::from([1])] {
            let membership = WireMembership { configs: vec![voters], nodes: BTreeMap::new() };
            Membership::<u64, Peer>::try_from(membership).unwrap_err();
        }
    }

    #[test]
    fn votes_and_snapshots_are_sent_as_the_first_release_sends_them() {
        let mut request = VoteRequest::<TypeConfig>::new(types::Vote::new(6, 2), Some(log_id(4)));
        request.leadership_transfer_from = Some(types::Vote::new_committed(5, 1));
        let wire_request = WireVoteRequest::from(request.clone());
        let request_fields = format!(r"\xa4vote{OTHER_VOTE}\xablast_log_id{LOG_ID}");
        assert_wire_bytes(
            &wire_request,
            &format!(r"\x83{request_fields}\xb3leadership_transfer\xc3"),
        );
        assert_eq!(wire_request.into_request(request.leadership_transfer_from), request);

        let response = VoteResponse::new(types::Vote::new(6, 2), None, true);
        let wire_response = WireVoteResponse::from(response.clone());
        let response_bytes =
            format!(r"\x83\xa4vote{OTHER_VOTE}\xacvote_granted\xc3\xablast_log_id\xc0");
        assert_wire_bytes(&wire_response, &response_bytes);
        assert_eq!(VoteResponse::from(wire_response), response);

        let wire_response =
            WireSnapshotResponse::from(SnapshotResponse::new(types::Vote::new(6, 2)));
        assert_wire_bytes(&wire_response, &format!(r"\x81\xa4vote{OTHER_VOTE}"));

        let last_membership = types::Membership::new(Some(log_id(4)), members());
        let meta = SnapshotMeta { last_log_id: Some(log_id(4)), last_membership };
        let vote = types::Vote::new_committed(5, 1);
        let description = WireSnapshotHeader::new(vote, meta.clone());
        let header_fields =
            format!(r"\x83\xa4vote{VOTE}\xablast_log_id{LOG_ID}\xaflast_membership");
        let stored = format!(r"\x82\xa6log_id{LOG_ID}\xaamembership{}", members_bytes());
        assert_wire_bytes(&description, &format!("{header_fields}{stored}"));
        assert_eq!(description.into_parts().unwrap(), (vote, meta));
    }

    #[test]
    fn a_transfer_is_sent_as_the_first_release_sends_it() {
        let request =
            TransferLeaderRequest::new(types::Vote::new_committed(5, 1), 3, Some(log_id(4)));
        let transfer = WireTransferLeaderRequest::from(request.clone());
        let bytes = format!(r"\x83\xabfrom_leader{VOTE}\xaato_node_id\x03\xablast_log_id{LOG_ID}");
        assert_wire_bytes(&transfer, &bytes);
        assert_eq!(TransferLeaderRequest::from(transfer), request);

        let expected = types::Vote::new_committed(5, 1);
        let actual = types::Vote::new(6, 2);
        let vote_changed =
            format!(r"\x81\xa3Err\x81\xabVoteChanged\x82\xa8expected{VOTE}\xa6actual{OTHER_VOTE}");
        let log_not_flushed =
            format!(r"\x81\xa3Err\x81\xadLogNotFlushed\x82\xa8expected{LOG_ID}\xa6actual\xc0");
        for (response, bytes) in [
            (Ok(()), r"\x81\xa2Ok\xc0"),
            (Err(TransferLeaderError::VoteChanged { expected, actual }), &vote_changed),
            (
                Err(TransferLeaderError::LogNotFlushed { expected: Some(log_id(4)), actual: None }),
                &log_not_flushed,
            ),
        ] {
            let wire_response = transfer_response_to_wire(response.clone());
            assert_wire_bytes(&wire_response, bytes);
            assert_eq!(transfer_response_from_wire(wire_response), response);
        }
    }
}
