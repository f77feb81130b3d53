//! Authenticates messages between nodes. Every message carries a header, which this file creates
//! for the sender and checks for the receiver, before Raft or any other handler sees the payload.
//!
//! The header names:
//!
//! * The sender. Its TLS certificate must name it, too, so that no node can impersonate another.
//!   Messages from removed nodes are rejected.
//! * The receiver, because its address may have been reassigned to another node.
//! * The *incarnation* of both nodes, which is the random id of a data directory. A node that lost
//!   its disk has lost its votes, too, and must not pass for the same member.
//! * The cluster and its *generation*, a secret id that only members know. So messages from another
//!   cluster are rejected, even if it was bootstrapped with the same cluster id.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use leasehold_ledger::id::{ClusterId, Generation, Incarnation, NodeId};
use leasehold_storage::MembershipState;
use leasehold_wire::internal::v1::Header;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};

use super::{ExpectedPeer, PeerCertificate, sender_id};
use crate::state_machine::LedgerStateMachine;

/// Creates the headers of this node's messages, and checks the headers of received ones. All clones
/// share the list of rejections that were logged.
#[derive(Clone)]
pub(crate) struct PeerAuthenticator {
    pub(super) local: LocalNodeIdentity,
    membership_state: watch::Receiver<MembershipState>,
    pub(super) machine: Arc<LedgerStateMachine>,
    logged_rejections: Arc<Mutex<BTreeSet<RejectionKey>>>,
    /// The first cluster that addressed this node as a member while the node belonged to none.
    contacted_by: Arc<OnceLock<ClusterId>>,
    /// The last cluster that called a member at this node's address, whatever that member's id.
    last_caller: Arc<Mutex<Option<(ClusterId, Instant)>>>,
    /// A node that is sealed for a recovery neither sends nor accepts messages with a header.
    is_sealed: bool,
}

/// A node has lost its data: a cluster counts it as a member, but its data directory names no
/// cluster. The error message tells operators how to recover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "cluster {cluster} counts node {node} as a member, but this node's data directory is empty. If \
     its data still exists, start the node with that data. Otherwise run `leasehold node remove \
     {node}` at another node, and let this machine join under a new id"
)]
pub struct LostMembership {
    pub node: NodeId,
    pub cluster: ClusterId,
}

/// The id and the data directory of this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LocalNodeIdentity {
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
}

/// What the committed log says about a node, as far as this node has applied it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberRecord {
    /// The log doesn't name the node. The node may have been admitted by an entry that this node
    /// doesn't have yet, and may even lead by now. So its messages are accepted.
    Unknown,
    Member(Incarnation),
    /// The node was removed, and is no longer a member.
    Removed,
}

/// Whether the receiver of a message, which is this node, is a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReceiverRole {
    Member,
    /// This node has asked to join. The message shows that it was admitted to this cluster.
    Joiner {
        cluster: ClusterId,
        generation: Generation,
    },
}

/// The node id that the sender declares, and the reason why its messages are rejected.
type RejectionKey = (u64, &'static str);
/// The reason for a rejection, which is a metric label, and the status to return to the sender.
type HeaderRejection = (&'static str, Status);

/// The version of the header and of the payload's encoding. The commands inside the payload have a
/// separate version, the *format level*. It is part of the replicated state, and rises only when
/// all nodes support the new level.
///
/// A build that introduces a new message format must still read the previously released one. It
/// sends the old format until the format level shows that all nodes can read the new one.
pub const MESSAGE_FORMAT: u32 = 2;
/// How far the term in a message may be above this node's own term. No node misses so many
/// elections: at one election a millisecond, that would take 49 days.
const TERM_AHEAD_MAX: u64 = 1 << 32;
/// How long a node remembers that a cluster has called. A leader calls every few seconds.
const CALLER_MEMORY: Duration = Duration::from_secs(60);
/// The maximum number of distinct rejections that are logged. If there are more, the node is under
/// attack, which the metrics show.
const LOGGED_REJECTIONS_MAX: usize = 64;

impl PeerAuthenticator {
    pub(crate) fn new(
        local: LocalNodeIdentity,
        membership_state: watch::Receiver<MembershipState>,
        machine: Arc<LedgerStateMachine>,
    ) -> Self {
        Self {
            local,
            membership_state,
            machine,
            logged_rejections: Arc::default(),
            contacted_by: Arc::default(),
            last_caller: Arc::default(),
            is_sealed: false,
        }
    }

    pub(crate) fn sealed_if(self, is_sealed: bool) -> Self {
        Self { is_sealed, ..self }
    }

    pub(crate) fn membership_state(&self) -> MembershipState {
        *self.membership_state.borrow()
    }

    /// Returns `Some` if this node belongs to no cluster, but a cluster has addressed it as a
    /// member since the process started.
    pub(crate) fn lost_membership(&self) -> Option<LostMembership> {
        let cluster = *self.contacted_by.get()?;
        if self.membership_state().cluster().is_some() {
            return None;
        }
        Some(LostMembership { node: self.local.node, cluster })
    }

    /// Notes that an authenticated node of `cluster` expects a member at this node's address.
    pub(crate) fn note_caller(&self, cluster: ClusterId) {
        let mut last_caller = self.last_caller.lock().unwrap_or_else(PoisonError::into_inner);
        *last_caller = Some((cluster, Instant::now()));
    }

    pub(crate) fn recent_caller(&self) -> Option<ClusterId> {
        let last_caller = *self.last_caller.lock().unwrap_or_else(PoisonError::into_inner);
        last_caller.filter(|(_, at)| at.elapsed() < CALLER_MEMORY).map(|(cluster, _)| cluster)
    }

    /// The identity that a peer's certificate must name: `node` and this node's cluster. If `node`
    /// is `None`, any node matches.
    pub(crate) fn expected_peer(&self, node: Option<NodeId>) -> ExpectedPeer {
        ExpectedPeer { node, cluster: self.membership_state().cluster() }
    }

    /// The header of a message to node `to` with the data directory `incarnation`. `None` while
    /// this node belongs to no cluster, is still joining one, or is sealed.
    pub(crate) fn header_for(&self, to: NodeId, incarnation: Incarnation) -> Option<Header> {
        let (cluster, generation) =
            self.membership_state().generation().filter(|_| !self.is_sealed)?;
        Some(Header {
            cluster_id: cluster.0.to_vec().into(),
            from_node: self.local.node.0,
            to_node: to.0,
            format: MESSAGE_FORMAT,
            generation: generation.0.to_vec().into(),
            from_incarnation: self.local.incarnation.0.to_vec().into(),
            to_incarnation: incarnation.0.to_vec().into(),
        })
    }

    /// Checks a message that only members accept.
    pub(crate) fn check_header(
        &self,
        header: Option<&Header>,
        certificate: Option<&PeerCertificate>,
    ) -> Result<(), Status> {
        match self.validate_header(header, certificate) {
            Ok(ReceiverRole::Member) => Ok(()),
            Ok(ReceiverRole::Joiner { cluster, .. }) => {
                let message = format!(
                    "node {} is joining cluster {cluster}, and does not know yet whether it was admitted",
                    self.local.node
                );
                Err(self
                    .record_rejection(sender_id(header), ("joining", Status::unavailable(message))))
            }
            Err(rejection) => Err(self.record_rejection(sender_id(header), rejection)),
        }
    }

    /// Checks the header of an AppendEntries. Unlike other messages, a joining node accepts these.
    pub(crate) fn check_append_header(
        &self,
        header: Option<&Header>,
        certificate: Option<&PeerCertificate>,
    ) -> Result<ReceiverRole, Status> {
        self.validate_header(header, certificate)
            .map_err(|rejection| self.record_rejection(sender_id(header), rejection))
    }

    /// Checks the sender of a request that has no header, because one of the two nodes may not
    /// belong to a cluster yet. `declared_sender` is the node id that the request gives for its
    /// sender. Returns the node id in the certificate or, without TLS, `declared_sender`.
    pub(crate) fn check_caller(
        &self,
        certificate: Option<&PeerCertificate>,
        declared_sender: Option<NodeId>,
    ) -> Result<Option<NodeId>, Status> {
        // For the log line of a rejection. 0 stands for an unknown sender.
        let from = declared_sender
            .or(certificate.and_then(|certificate| certificate.node))
            .map_or(0, |node| node.0);
        let certified_node = validate_certificate(certificate, self.expected_peer(declared_sender));
        let certified_node =
            certified_node.map_err(|rejection| self.record_rejection(from, rejection))?;
        Ok(certified_node.or(declared_sender))
    }

    /// Checks the highest term in a message from node `from`, before this node stores it.
    ///
    /// If a node stored the highest possible term, no election would be possible any more. So a
    /// term that is too far ahead is rejected. An election raises the term only by one, so a
    /// healthy cluster never reaches the limit.
    pub(crate) fn check_term(
        &self,
        from: u64,
        local_term: u64,
        message_term: u64,
    ) -> Result<(), Status> {
        if message_term.saturating_sub(local_term) <= TERM_AHEAD_MAX {
            return Ok(());
        }
        let message = format!(
            "term {message_term} is more than {TERM_AHEAD_MAX} above term {local_term} of node {}: no election \
             leads there",
            self.local.node
        );
        Err(self.record_rejection(from, ("term", Status::invalid_argument(message))))
    }

    /// Counts a rejection in the metrics. The log gets one line for each sender and reason.
    fn record_rejection(&self, from: u64, (reason, status): HeaderRejection) -> Status {
        metrics::counter!("leasehold_network_peer_refused_total", "reason" => reason).increment(1);
        if self.should_log((from, reason)) {
            let message = status.message();
            tracing::warn!(
                from_node = from,
                reason,
                "this node rejects the messages of another node: {message}"
            );
        }
        status
    }

    fn validate_header(
        &self,
        header: Option<&Header>,
        certificate: Option<&PeerCertificate>,
    ) -> Result<ReceiverRole, HeaderRejection> {
        let header = header
            .ok_or_else(|| ("no_header", Status::invalid_argument("the header is missing")))?;
        if header.format != MESSAGE_FORMAT {
            let message =
                format!("format {} is unknown, this node knows {MESSAGE_FORMAT}", header.format);
            return Err(("format", Status::invalid_argument(message)));
        }
        if self.is_sealed {
            let message = format!("node {} is sealed for a recovery", self.local.node);
            return Err(("sealed", Status::unavailable(message)));
        }
        let role = self.validate_cluster(header, certificate)?;
        self.validate_receiver(header)?;
        validate_certificate(certificate, self.expected_peer(Some(NodeId(header.from_node))))?;
        self.validate_sender(header)?;
        Ok(role)
    }

    fn validate_cluster(
        &self,
        header: &Header,
        certificate: Option<&PeerCertificate>,
    ) -> Result<ReceiverRole, HeaderRejection> {
        let node = self.local.node;
        let membership_state = self.membership_state();
        let Some(cluster) = membership_state.cluster() else {
            let message = self.detect_lost_membership(header, certificate).map_or_else(
                || format!("node {node} belongs to no cluster yet: let it join first"),
                |lost| lost.to_string(),
            );
            return Err(("no_cluster", Status::unavailable(message)));
        };
        if header.cluster_id != cluster.0[..] {
            let message = format!(
                "node {node} belongs to cluster {cluster}, but the message is for another cluster"
            );
            return Err(("other_cluster", Status::failed_precondition(message)));
        }
        let generation = <[u8; 16]>::try_from(&header.generation[..]).map(Generation);
        match (membership_state.generation(), generation) {
            (Some((_, local_generation)), Ok(generation)) if local_generation == generation => {
                Ok(ReceiverRole::Member)
            }
            // A joining node doesn't know the generation yet, and learns it from this message.
            (None, Ok(generation)) => Ok(ReceiverRole::Joiner { cluster, generation }),
            (Some(_) | None, Ok(_) | Err(_)) => {
                let message = format!(
                    "the message comes from another generation of cluster {cluster}: another cluster \
                     was founded, or recovered, under the same id"
                );
                Err(("other_generation", Status::failed_precondition(message)))
            }
        }
    }

    /// Handles a message that arrives while this node belongs to no cluster. Only members get
    /// messages with a header, so the node must have lost its data. The node draws this conclusion
    /// only if the message is for this node's id and the sender has a matching certificate.
    fn detect_lost_membership(
        &self,
        header: &Header,
        certificate: Option<&PeerCertificate>,
    ) -> Option<LostMembership> {
        let node = self.local.node;
        let cluster = ClusterId(header.cluster_id[..].try_into().ok()?);
        let sender = ExpectedPeer { node: Some(NodeId(header.from_node)), cluster: Some(cluster) };
        validate_certificate(certificate, sender).ok()?;
        self.note_caller(cluster);
        if header.to_node != node.0 {
            return None;
        }
        self.contacted_by.get_or_init(|| cluster);
        Some(LostMembership { node, cluster })
    }

    /// Checks that this node is the receiver. If it isn't, the sender is not at fault: it has used
    /// the address and the incarnation that the Raft membership lists, and one of them is out of
    /// date.
    fn validate_receiver(&self, header: &Header) -> Result<(), HeaderRejection> {
        let LocalNodeIdentity { node, incarnation } = self.local;
        if header.to_node != node.0 {
            let message = format!(
                "this is node {node}, but the message is for node {}: correct the address of that \
                 node",
                header.to_node
            );
            return Err(("other_node", Status::unavailable(message)));
        }
        if header.to_incarnation != incarnation.0[..] {
            let message = format!(
                "node {node} runs from another data directory than the one that was admitted: \
                 remove node {node}, and have this one join under a new id"
            );
            return Err(("other_incarnation", Status::unavailable(message)));
        }
        Ok(())
    }

    fn validate_sender(&self, header: &Header) -> Result<(), HeaderRejection> {
        let from = NodeId(header.from_node);
        match self.machine.member_record(from) {
            MemberRecord::Member(incarnation) if header.from_incarnation != incarnation.0[..] => {
                let message = format!(
                    "node {from} was admitted with another data directory: it has forgotten what it \
                     promised, and joins under a new id after `leasehold node remove {from}`"
                );
                Err(("sender_incarnation", Status::failed_precondition(message)))
            }
            MemberRecord::Removed => Err(("removed", node_removed_status(from))),
            MemberRecord::Unknown | MemberRecord::Member(_) => Ok(()),
        }
    }

    /// Whether to log this rejection. Returns `true` once for each sender and reason.
    fn should_log(&self, key: RejectionKey) -> bool {
        let mut logged = self.logged_rejections.lock().unwrap_or_else(PoisonError::into_inner);
        logged.len() < LOGGED_REJECTIONS_MAX && logged.insert(key)
    }
}

/// Checks the sender's certificate, and returns the node that it names. `None` without TLS.
fn validate_certificate(
    certificate: Option<&PeerCertificate>,
    expected: ExpectedPeer,
) -> Result<Option<NodeId>, HeaderRejection> {
    let certified_node =
        certificate.map(|certificate| certificate.verify_identity(expected)).transpose();
    certified_node.map_err(|error| ("certificate", Status::permission_denied(error.to_string())))
}

/// The metadata key that marks the response to a removed node. Only a member of the node's own
/// cluster sends this response.
const REMOVED_METADATA_KEY: &str = "leasehold-removed";

/// The gRPC status that tells a node that it was removed from the cluster.
#[must_use]
pub fn node_removed_status(node: NodeId) -> Status {
    let mut metadata = MetadataMap::new();
    metadata.insert(REMOVED_METADATA_KEY, MetadataValue::from_static("1"));
    let message = format!(
        "node {node} was removed from the cluster, and stops. To use the machine again, start it with a new id and an \
         empty data directory"
    );
    Status::with_metadata(Code::FailedPrecondition, message, metadata)
}

/// Whether a member of this node's own cluster reports that this node was removed. Any other
/// rejection proves nothing. For example, the responding node may have lost its disk and joined
/// another cluster.
#[must_use]
pub fn is_node_removed_status(status: &Status) -> bool {
    status.metadata().contains_key(REMOVED_METADATA_KEY)
}

#[cfg(test)]
pub(crate) mod tests {
    use leasehold_clock::Clock;
    use leasehold_ledger::SupportedLevels;

    use super::*;

    const CLUSTER: ClusterId = ClusterId([7; 16]);
    const GENERATION: Generation = Generation([8; 16]);
    const MEMBER: MembershipState =
        MembershipState::Member { cluster: CLUSTER, generation: GENERATION };

    /// The authenticator of `node`. Each byte of its incarnation is the node's number.
    pub(crate) fn test_authenticator(
        node: u64,
        membership_state: MembershipState,
    ) -> PeerAuthenticator {
        let local = LocalNodeIdentity { node: NodeId(node), incarnation: incarnation(node) };
        let machine =
            Arc::new(LedgerStateMachine::new(Clock::Steady, None, SupportedLevels::THIS_BUILD));
        PeerAuthenticator::new(local, watch::Sender::new(membership_state).subscribe(), machine)
    }

    pub(crate) fn member_authenticator(node: u64) -> PeerAuthenticator {
        test_authenticator(node, MEMBER)
    }

    fn incarnation(node: u64) -> Incarnation {
        Incarnation([u8::try_from(node).unwrap(); 16])
    }

    fn header_from_1_to_2() -> Header {
        member_authenticator(1).header_for(NodeId(2), incarnation(2)).unwrap()
    }

    #[test]
    fn a_message_for_another_cluster_generation_or_node_is_rejected() {
        let header = header_from_1_to_2();
        member_authenticator(2).check_header(Some(&header), None).unwrap();
        let (cluster, generation) = (ClusterId([9; 16]), Generation([9; 16]));
        let other_cluster = MembershipState::Member { cluster, generation: GENERATION };
        let other_generation = MembershipState::Member { cluster: CLUSTER, generation };
        let lost_disk = || {
            let local = LocalNodeIdentity {
                incarnation: Incarnation([99; 16]),
                ..member_authenticator(2).local
            };
            PeerAuthenticator { local, ..member_authenticator(2) }
        };
        for (receiver, code, expected) in [
            (
                test_authenticator(2, MembershipState::Fresh),
                Code::Unavailable,
                "counts node 2 as a member",
            ),
            (
                test_authenticator(2, other_cluster),
                Code::FailedPrecondition,
                "the message is for another cluster",
            ),
            (
                test_authenticator(2, other_generation),
                Code::FailedPrecondition,
                "generation of cluster",
            ),
            (
                member_authenticator(3),
                Code::Unavailable,
                "this is node 3, but the message is for node 2",
            ),
            (
                lost_disk(),
                Code::Unavailable,
                "another data directory than the one that was admitted",
            ),
        ] {
            let status = receiver.check_header(Some(&header), None).unwrap_err();
            assert_eq!(status.code(), code, "{}", status.message());
            assert!(status.message().contains(expected), "{}", status.message());
        }
        for membership_state in
            [MembershipState::Fresh, MembershipState::Joining { cluster: CLUSTER }]
        {
            assert_eq!(
                test_authenticator(1, membership_state).header_for(NodeId(2), incarnation(2)),
                None
            );
        }
    }

    #[test]
    fn an_empty_node_detects_that_a_cluster_addresses_it_as_a_member() {
        let membership_state = watch::Sender::new(MembershipState::Fresh);
        let empty_node = PeerAuthenticator {
            membership_state: membership_state.subscribe(),
            ..member_authenticator(2)
        };
        let certificate_for = |node| PeerCertificate { node, cluster: None };
        let other_receiver = Header { to_node: 3, ..header_from_1_to_2() };
        empty_node.check_append_header(Some(&other_receiver), None).unwrap_err();
        empty_node
            .check_append_header(Some(&header_from_1_to_2()), Some(&certificate_for(None)))
            .unwrap_err();
        assert_eq!(empty_node.lost_membership(), None);

        empty_node
            .check_append_header(
                Some(&header_from_1_to_2()),
                Some(&certificate_for(Some(NodeId(1)))),
            )
            .unwrap_err();
        let lost = LostMembership { node: NodeId(2), cluster: CLUSTER };
        assert_eq!(empty_node.lost_membership(), Some(lost));
        membership_state.send_replace(MEMBER);
        assert_eq!(empty_node.lost_membership(), None, "an operator has forced a new cluster");
    }

    /// A node is no member before it is admitted. Regression: a node was recorded as a member
    /// before it had asked the leader to join. So it voted even if the leader rejected it.
    #[test]
    fn a_joining_node_accepts_only_the_entries_of_its_cluster() {
        let joiner = test_authenticator(2, MembershipState::Joining { cluster: CLUSTER });
        let header = header_from_1_to_2();
        let role = joiner.check_append_header(Some(&header), None).unwrap();
        assert_eq!(role, ReceiverRole::Joiner { cluster: CLUSTER, generation: GENERATION });
        let status = joiner.check_header(Some(&header), None).unwrap_err();
        assert!(status.message().contains("does not know yet whether it was admitted"), "{status}");

        let other_receiver = Header { to_incarnation: vec![1; 16].into(), ..header.clone() };
        joiner.check_append_header(Some(&other_receiver), None).unwrap_err();
        let other_cluster = Header { cluster_id: vec![1; 16].into(), ..header };
        joiner.check_append_header(Some(&other_cluster), None).unwrap_err();
    }

    #[test]
    fn a_certificate_must_name_the_sender() {
        let header = header_from_1_to_2();
        let certificate_for = |node, cluster| PeerCertificate { node, cluster };
        for certificate in [
            certificate_for(Some(NodeId(1)), None),
            certificate_for(Some(NodeId(1)), Some(CLUSTER)),
        ] {
            member_authenticator(2).check_header(Some(&header), Some(&certificate)).unwrap();
        }
        for (certificate, expected) in [
            (certificate_for(None, None), "the certificate names no node"),
            (certificate_for(Some(NodeId(3)), None), "the certificate is that of node 3"),
            (
                certificate_for(Some(NodeId(1)), Some(ClusterId([1; 16]))),
                "the certificate is for cluster 01",
            ),
        ] {
            let status = member_authenticator(2)
                .check_header(Some(&header), Some(&certificate))
                .unwrap_err();
            assert_eq!(status.code(), Code::PermissionDenied);
            assert!(status.message().contains(expected), "{}", status.message());
        }
    }

    /// The certificate must name a node and, if it names a cluster, this one. Regression: with a
    /// certificate of another cluster, a node could join. With a certificate that names no node, a
    /// caller could learn which node leads, or make a node join.
    #[test]
    fn the_certificate_names_the_sender_of_a_request_without_a_header() {
        let certificate_for = |node, cluster| PeerCertificate { node, cluster };
        let joiner = test_authenticator(2, MembershipState::Joining { cluster: CLUSTER });
        for receiver in [member_authenticator(2), joiner] {
            let valid = certificate_for(Some(NodeId(1)), Some(CLUSTER));
            for declared_sender in [None, Some(NodeId(1))] {
                let caller = receiver.check_caller(Some(&valid), declared_sender).unwrap();
                assert_eq!(caller, Some(NodeId(1)));
            }
            receiver.check_caller(Some(&valid), Some(NodeId(3))).unwrap_err();
            receiver.check_caller(Some(&certificate_for(None, None)), None).unwrap_err();
            let other = certificate_for(Some(NodeId(1)), Some(ClusterId([1; 16])));
            let status = receiver.check_caller(Some(&other), None).unwrap_err();
            assert_eq!(status.code(), Code::PermissionDenied);
            assert!(status.message().contains("certificate is for cluster 01"), "{status}");
        }
        assert_eq!(
            member_authenticator(2).check_caller(None, Some(NodeId(1))).unwrap(),
            Some(NodeId(1))
        );
    }

    #[test]
    fn a_message_without_a_header_or_in_another_format_is_rejected() {
        let header = header_from_1_to_2();
        for format in [MESSAGE_FORMAT - 1, MESSAGE_FORMAT + 1] {
            let other = Header { format, ..header.clone() };
            let status = member_authenticator(2).check_header(Some(&other), None).unwrap_err();
            assert_eq!(status.code(), Code::InvalidArgument);
        }
        assert_eq!(
            member_authenticator(2).check_header(None, None).unwrap_err().code(),
            Code::InvalidArgument
        );
        let truncated = Header { generation: vec![8; 15].into(), ..header };
        member_authenticator(2).check_header(Some(&truncated), None).unwrap_err();
    }

    #[test]
    fn a_term_that_is_too_far_ahead_is_rejected() {
        let authenticator = member_authenticator(2);
        authenticator.check_term(1, 5, 5 + TERM_AHEAD_MAX).unwrap();
        authenticator.check_term(1, 5, 0).unwrap();
        for term in [5 + TERM_AHEAD_MAX + 1, u64::MAX] {
            let status = authenticator.check_term(1, 5, term).unwrap_err();
            assert_eq!(status.code(), Code::InvalidArgument);
            let message = status.message();
            assert!(message.contains(&format!("term {term} ")), "{message}");
            assert!(message.contains("term 5 of node 2"), "{message}");
        }
        assert!(!authenticator.should_log((1, "term")), "the refusal was logged already");
    }

    #[test]
    fn each_sender_and_reason_is_logged_once_up_to_a_limit() {
        let authenticator = member_authenticator(1);
        assert!(authenticator.should_log((2, "other_cluster")));
        assert!(!authenticator.should_log((2, "other_cluster")));
        assert!(authenticator.should_log((2, "other_node")));
        let logged = (0..1_000).filter(|from| authenticator.should_log((*from, "format"))).count();
        // Two rejections were logged before.
        assert_eq!(logged, LOGGED_REJECTIONS_MAX - 2);
    }
}
