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
const CALLER_MEMORY: Duration = Duration::from_mins(1);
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
            let message =
                format!("node {} is sealed for a recovery", self.node_name(self.local.node));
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
                "this is node {}, but the message is for node {}: correct the address of that node",
                self.node_name(node),
                self.node_name(NodeId(header.to_node))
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

    fn node_name(&self, node: NodeId) -> String {
        self.machine.read(|replica| replica.ledger.node_name(node))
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
pub(crate) mod tests;
