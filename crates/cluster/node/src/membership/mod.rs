//! Cluster membership. This file has the join protocol. The submodules have the leader's side of
//! all changes (`change`), their routing (`forward`), background repair (`reconcile`),
//! leadership transfer (`succession`), its use at a cut line (`reach`), members that lost their disk (`replacement`), the records
//! that a leaving node passes on (`hand_over`), a new name or address (`configuration`), how a node
//! learns of its removal (`survey`), and its last request (`leave`).
//!
//! ```text
//!  operator ─ join via M ─▶ new node ── Describe ──▶ M            which cluster, who leads
//!           ─ add N at M ─▶ M ── Invite ──▶ new node N            M asks N to join via M
//!                               │ records on disk that it joins
//!                               └───── Join ──▶ leader
//!                               ◀── CallBack ──── is it the node that asks?
//!                                                 Admit in the ledger, learner in Raft
//!                               ◀──── answer ──── the generation: it is a member
//!                                                 └─ promoted once it has caught up
//! ```
//!
//! M is any member of the cluster. The ledger is the Raft state machine, and the generation is a
//! secret id that all messages between members carry. If the leader definitely refuses, the node
//! deletes its record of joining. If there is no answer, the node stays in the joining state, and
//! the leader's first log entries tell it that it was admitted.
//!
//! The ledger keeps every node id forever. A node that has lost its disk must not return under its
//! old id, because it may have cast a vote that it no longer remembers.

mod change;
mod configuration;
mod forward;
mod hand_over;
mod leave;
mod reach;
mod reconcile;
mod replacement;
mod succession;
mod survey;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leasehold_actor::CancellationToken;
use leasehold_consensus::{Consensus, Peer, PeerGrpcChannel, node_removed_status};
use leasehold_ledger::command::{Command, OperatorOrder};
use leasehold_ledger::id::{Address, ClusterId, Generation, NodeId, ProcessId};
use leasehold_ledger::{Level, SupportedLevels};
use leasehold_storage::MembershipStore;
use leasehold_wire::internal::v1 as wire;
use leasehold_wire::internal::v1::membership_client::MembershipClient;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tonic::Status;

use crate::actors::node_context::NodeContext;
use crate::peers::{DialError, Dialer};
use crate::purpose::Purpose;
use crate::retry::{not_executed, was_not_executed};

pub(crate) use self::configuration::configuration_command;
pub use self::leave::Departure;
pub use crate::peers::MembershipChange;

/// How long another node may take to answer. The answer to a request to join takes longest, because
/// the leader needs two round trips and a commit for it.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the leader may take to connect back to a node that joins, with one round trip. The node
/// waits meanwhile, and must get its answer within [`JOIN_TIMEOUT`].
const CALL_BACK_TIMEOUT: Duration = Duration::from_secs(3);
const CALL_BACK_RETRY_DELAY: Duration = Duration::from_millis(200);

/// This node's handle for joining a cluster and for changing its members; cheap to clone.
#[derive(Clone)]
pub struct Membership {
    pub(crate) node: NodeId,
    pub(crate) peer: Peer,
    pub(crate) consensus: Consensus,
    pub(crate) dialer: Dialer,
    pub(crate) directory: Arc<Mutex<dyn MembershipStore>>,
    pub(crate) context: NodeContext,
    /// The id of this process, if the node was restored from a backup at this start.
    pub(crate) restored_process: Option<ProcessId>,
    /// This process, and the earlier ones whose end the lock on the data directory proves.
    pub(crate) processes: Arc<[ProcessId]>,
    /// Locked during a change of members. A change takes two commits. Without the lock, the
    /// reconciliation loop would mistake a change between its commits for an interrupted one.
    pub(crate) change_lock: Arc<Mutex<()>>,
    /// Set when this node is being stopped, so that it is not made the leader.
    pub(crate) is_stopping: Arc<AtomicBool>,
    /// The voters that reached fewer members than this leader, and until when they are not asked again.
    pub(crate) skipped_successors: Arc<Mutex<BTreeMap<NodeId, Instant>>>,
    /// Cancelled when a step of a recovery is on the disk, and needs a new process.
    pub(crate) restart: CancellationToken,
}

#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    #[error("{reason}")]
    Refused { reason: String },
    /// The node that asks to join is a member already, but the values in its request differ from
    /// the recorded ones.
    #[error("{reason}")]
    Mismatch { reason: String },
    /// The request may succeed later. A part of it may have been executed.
    #[error("{reason}; ask again")]
    Unavailable { reason: String },
    /// The request may succeed later. Certainly no part of it was executed.
    #[error("{reason}; ask again")]
    NotExecuted { reason: String },
}

impl From<MembershipError> for Status {
    fn from(error: MembershipError) -> Self {
        match error {
            MembershipError::Refused { .. } => Self::failed_precondition(error.to_string()),
            MembershipError::Mismatch { .. } => Self::already_exists(error.to_string()),
            MembershipError::Unavailable { .. } => Self::unavailable(error.to_string()),
            MembershipError::NotExecuted { .. } => not_executed(error.to_string()),
        }
    }
}

impl MembershipError {
    fn reason(self) -> String {
        match self {
            Self::Refused { reason }
            | Self::Mismatch { reason }
            | Self::Unavailable { reason }
            | Self::NotExecuted { reason } => reason,
        }
    }
}

impl Membership {
    /// Joins the cluster that the node at `via` belongs to. After an error, the next attempt
    /// continues what was begun. A node that is a member already may join again, because it may
    /// have lost the log entry that told it of its admission. `order` names the operator and the
    /// reason, for the event log.
    ///
    /// # Errors
    /// No node answers there, this node belongs to another cluster, or the leader refuses it.
    pub async fn join(
        &self,
        via: &str,
        order: &OperatorOrder,
    ) -> Result<ClusterId, MembershipError> {
        self.join_by_list(via, order, &[]).await
    }

    /// Like [`Membership::join`], but in place of this node's former self, if it had one. An empty list
    /// of members leaves that to an operator.
    pub(crate) async fn join_by_list(
        &self,
        via: &str,
        order: &OperatorOrder,
        listed_members: &[Address],
    ) -> Result<ClusterId, MembershipError> {
        let mut directory = self.directory.lock().await;
        self.refuse_in_development()?;
        if self.peer.address.is_empty() {
            return Err(refused("this node has no section [peers]: the others could not reach it"));
        }
        let description = self.fetch_description(via).await?;
        let cluster =
            <[u8; 16]>::try_from(&description.cluster_id[..]).map(ClusterId).map_err(|_| {
                refused(format!(
                    "the node at {via} belongs to no cluster yet: found one there first"
                ))
            })?;
        if description.is_removed {
            return Err(error_from_status(&node_removed_status(self.node)));
        }
        if description.leader_address.is_empty() {
            let reason = format!("the node at {via} knows no leader");
            return Err(MembershipError::NotExecuted { reason });
        }
        // The node records on disk that it joins, and only then asks the leader. Until it knows the
        // result, it must neither bootstrap a cluster nor vote, even after a restart.
        directory.begin_joining(cluster).map_err(|error| refused(error.to_string()))?;
        self.consensus.set_membership_state(directory.membership_state());
        let result = self.request_join(cluster, &description, order, listed_members).await;
        match result {
            Ok(generation) => {
                directory
                    .become_member(cluster, generation)
                    .map_err(|error| unavailable(error.to_string()))?;
            }
            Err(MembershipError::Refused { .. }) => {
                directory.abort_joining().map_err(|error| unavailable(error.to_string()))?;
            }
            // The node was admitted, or may have been. The leader's log entries will tell.
            Err(
                MembershipError::Mismatch { .. }
                | MembershipError::Unavailable { .. }
                | MembershipError::NotExecuted { .. },
            ) => {}
        }
        self.consensus.set_membership_state(directory.membership_state());
        result.map(|_| cluster)
    }

    /// Forgets a request to join that got no answer. That is safe, because a node that has accepted
    /// a log entry is a member, and stays one.
    pub(crate) async fn abandon_join(&self) -> Result<(), MembershipError> {
        let mut directory = self.directory.lock().await;
        directory.abort_joining().map_err(|error| unavailable(error.to_string()))?;
        self.consensus.set_membership_state(directory.membership_state());
        Ok(())
    }

    async fn request_join(
        &self,
        cluster: ClusterId,
        description: &wire::DescribeResponse,
        order: &OperatorOrder,
        listed_members: &[Address],
    ) -> Result<Generation, MembershipError> {
        let request = wire::JoinRequest {
            cluster_id: cluster.0.to_vec().into(),
            node_id: self.node.0,
            site: self.peer.site.to_string(),
            name: self.peer.name.to_string(),
            peer_address: self.peer.address.clone(),
            incarnation: self.peer.incarnation.0.to_vec().into(),
            by: order.by.to_string(),
            reason: order.reason.to_string(),
            listed_members: listed_members.iter().map(ToString::to_string).collect(),
        };
        let leader = Some(NodeId(description.leader));
        let client = self.connect(&description.leader_address, leader, JOIN_TIMEOUT).await;
        // The leader may have died since the node at `via` named it. Nothing was sent to it, so the
        // error is `NotExecuted`.
        let mut client =
            client.map_err(|error| MembershipError::NotExecuted { reason: error.reason() })?;
        let response = client.join(request).await.map_err(|error| error_from_status(&error))?;
        let generation = <[u8; 16]>::try_from(&response.into_inner().generation[..]);
        generation
            .map(Generation)
            .map_err(|_| unavailable("the leader's answer names no generation"))
    }

    /// Records that this node, which asked to join, is a member. Called when the leader's first log
    /// entries show that the node was admitted.
    ///
    /// # Errors
    /// The node belongs to another cluster, or the directory can't be written.
    pub(crate) async fn record_admission(
        &self,
        cluster: ClusterId,
        generation: Generation,
    ) -> Result<(), String> {
        let mut directory = self.directory.lock().await;
        directory.become_member(cluster, generation).map_err(|error| error.to_string())?;
        self.consensus.set_membership_state(directory.membership_state());
        Ok(())
    }

    /// Answers a leader that calls back to check which node has this address. The leader sends the
    /// id of a data directory (the *incarnation*), and `is_meant` says whether that id is this
    /// node's. The response does not reveal the id, because the id works like a password: this node
    /// accepts a sender as its leader if the sender knows the id.
    #[must_use]
    pub fn answer_call_back(&self, request: &wire::CallBackRequest) -> wire::CallBackResponse {
        let levels = self.consensus.read(|replica| replica.supported_levels);
        wire::CallBackResponse {
            node_id: self.node.0,
            is_meant: request.incarnation == self.peer.incarnation.0[..],
            format: leasehold_consensus::MESSAGE_FORMAT,
            lowest_level: levels.lowest.0,
            highest_level: levels.highest.0,
            // `leaves` means that this node is being stopped, and must not become the leader.
            leaves: self.is_stopping.load(Ordering::Relaxed),
        }
    }

    /// At the leader: checks that `node` really answers at the address in `peer`, and returns the
    /// format levels (versions of the log format) that it supports. With a wrong address, the node
    /// would stay a learner forever, and the address would stay in the log.
    pub(super) async fn call_back(
        &self,
        cluster: ClusterId,
        node: NodeId,
        peer: &Peer,
    ) -> Result<SupportedLevels, MembershipError> {
        let address = &peer.address;
        let unreachable = |reason: String| {
            let name = self.consensus.node_name(node);
            refused(format!(
                "the peer_address {address} of node {name} can't be reached from here: {reason}"
            ))
        };
        let retry_until = Instant::now() + CALL_BACK_TIMEOUT;
        let mut client = loop {
            match self.connect(address, Some(node), CALL_BACK_TIMEOUT).await {
                Ok(client) => break client,
                // One broken connection does not prove that the address is wrong.
                Err(MembershipError::Unavailable { .. }) if Instant::now() < retry_until => {
                    tokio::time::sleep(CALL_BACK_RETRY_DELAY).await;
                }
                // The node that asked to join gets a definite refusal.
                Err(error) => return Err(unreachable(error.reason())),
            }
        };
        let request = wire::CallBackRequest {
            cluster_id: cluster.0.to_vec().into(),
            incarnation: peer.incarnation.0.to_vec().into(),
        };
        let response = client.call_back(request).await;
        let callee =
            response.map_err(|status| unreachable(status.message().to_owned()))?.into_inner();
        if callee.node_id != node.0 {
            let other = self.consensus.node_name(NodeId(callee.node_id));
            return Err(unreachable(format!("node {other} answers there")));
        }
        if !callee.is_meant {
            return Err(unreachable(
                "a node of the same id with another data directory answers there".to_owned(),
            ));
        }
        if callee.format != leasehold_consensus::MESSAGE_FORMAT {
            return Err(unreachable(format!(
                "its messages have format {}, this node's {}: install the version that runs here",
                callee.format,
                leasehold_consensus::MESSAGE_FORMAT
            )));
        }
        Ok(SupportedLevels {
            lowest: Level(callee.lowest_level),
            highest: Level(callee.highest_level),
        })
    }

    /// Makes the node whose `peers` listener is at `address` join this node's cluster.
    ///
    /// # Errors
    /// This node has no cluster or no `peers` listener, nothing answers there, or that
    /// node or the leader refuses.
    pub async fn invite(
        &self,
        address: &str,
        order: &OperatorOrder,
    ) -> Result<NodeId, MembershipError> {
        self.refuse_in_development()?;
        if self.peer.address.is_empty() {
            return Err(refused("this node has no section [peers]: ask a node that has one"));
        }
        if self.consensus.membership_state().generation().is_none() {
            return Err(refused(
                "this node belongs to no cluster yet: `leasehold status` says whether to run `leasehold cluster init`",
            ));
        }
        let request = wire::InviteRequest {
            via: self.peer.address.clone(),
            by: order.by.to_string(),
            reason: order.reason.to_string(),
        };
        let mut client = self.connect(address, None, JOIN_TIMEOUT).await?;
        let joined = client.invite(request).await.map_err(|error| error_from_status(&error))?;
        Ok(NodeId(joined.into_inner().node_id))
    }

    /// Whether this process ends only to start anew, for a recovery.
    #[must_use]
    pub fn is_restarting(&self) -> bool {
        self.restart.is_cancelled()
    }

    fn refuse_in_development(&self) -> Result<(), MembershipError> {
        if self.context.purpose == Purpose::Development {
            return Err(refused("this node is for development only, and always runs alone"));
        }
        Ok(())
    }

    /// Asks the node at an address which cluster it belongs to, and who leads there.
    async fn fetch_description(
        &self,
        address: &str,
    ) -> Result<wire::DescribeResponse, MembershipError> {
        let request =
            wire::DescribeRequest { node_id: self.node.0, ..wire::DescribeRequest::default() };
        let response = self.connect(address, None, JOIN_TIMEOUT).await?.describe(request).await;
        response.map(tonic::Response::into_inner).map_err(|status| {
            // A status has a `source` only if the connection failed, not if the other node sent it.
            if std::error::Error::source(&status).is_some() {
                return unavailable(format!(
                    "{address} closed the connection: check that this is a node's peer_address, and not another port"
                ));
            }
            error_from_status(&status)
        })
    }

    /// Connects to an address. `node` is the node that must be there, if that is known.
    async fn connect(
        &self,
        address: &str,
        node: Option<NodeId>,
        timeout: Duration,
    ) -> Result<MembershipClient<PeerGrpcChannel>, MembershipError> {
        let expected = self.consensus.expected_peer(node);
        let connected = self.dialer.connect(address, expected, timeout).await;
        connected.map(MembershipClient::new).map_err(|error| match error {
            DialError::InvalidAddress { .. } => refused(error.to_string()),
            DialError::NoConnection { .. } => unavailable(error.to_string()),
        })
    }
}

/// Adds to a command who ordered it, and why.
pub fn with_order(order: OperatorOrder, command: Command) -> Command {
    Command::Ordered { order, command: Box::new(command) }
}

/// The members of a new cluster: this node alone.
pub(crate) fn initial_members(node: NodeId, peer: &Peer) -> BTreeMap<NodeId, Peer> {
    BTreeMap::from([(node, peer.clone())])
}

fn refused(reason: impl Into<String>) -> MembershipError {
    MembershipError::Refused { reason: reason.into() }
}

fn unavailable(reason: impl Into<String>) -> MembershipError {
    MembershipError::Unavailable { reason: reason.into() }
}

/// Converts another node's error. The codes below are definite answers. Any other code may come
/// from a connection that broke during the request, so what was asked may have happened.
fn error_from_status(status: &Status) -> MembershipError {
    use tonic::Code::{
        AlreadyExists, FailedPrecondition, InvalidArgument, PermissionDenied, Unauthenticated,
        Unimplemented,
    };
    if was_not_executed(status) {
        return MembershipError::NotExecuted { reason: status.message().to_owned() };
    }
    if status.code() == AlreadyExists {
        return MembershipError::Mismatch { reason: status.message().to_owned() };
    }
    let is_definite = matches!(
        status.code(),
        FailedPrecondition | InvalidArgument | PermissionDenied | Unauthenticated | Unimplemented
    );
    if is_definite { refused(status.message()) } else { unavailable(status.message()) }
}
