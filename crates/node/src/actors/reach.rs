//! Finds the leader, and sends requests to it and to the desks of other nodes.
//!
//! ```text
//!  desk ───── open, beat, operate ──┐             ┌─▶ steward, proposals, desk: of this node
//!  steward ── recall ───────────────┼──▶ Reach ───┤
//!  services ─ propose, node_reports ┘             └─▶ Peers ══▶ the same of another node
//! ```
//!
//! [`Reach`] holds only handles, so it can be made before the actors that use it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::future::join_all;
use leasehold_clock::Clock;
use leasehold_cloud::RefusedPassword;
use leasehold_consensus::{Consensus, ProposeError};
use leasehold_core::desk::message::{BeatAnswer, OpenAnswer, Operated, Operation, Recall, Reply};
use leasehold_core::history::Minute;
use leasehold_core::id::{NodeId, PoolId};
use leasehold_core::journal::Journal;
use leasehold_core::ledger::command::{Command, Outcome};
use leasehold_core::loss::Votes;
use leasehold_core::steward::message::{BeatRequest, OpenRequest};
use leasehold_proto::v1;
use tonic::Status;

use crate::actors::audit::AuditHandle;
use crate::actors::desk::handle::DeskHandle;
use crate::actors::desk::peer_calls::PeerCall;
use crate::actors::history::HistoryHandle;
use crate::actors::journal::JournalHandle;
use crate::actors::proposals::ProposalsHandle;
use crate::actors::steward::handle::StewardHandle;
use crate::calendar::Calendar;
use crate::expulsion::Expulsion;
use crate::observations::Observations;
use crate::peers::{NodeReports, PeerError, Peers};
use crate::retry::undone;
use crate::survey::{denials, holders, outlook};

/// Where the leader is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leader {
    Here,
    At(NodeId),
}

/// Everything that this node can send requests to; cheap to clone. Requests to actors return `None`
/// if their result is not known: try again.
#[derive(Clone, Debug)]
pub struct Reach {
    pub(crate) node: NodeId,
    pub(crate) clock: Clock,
    /// This node is a restored copy, started to rehearse a restore while the original still runs. It
    /// never reports to the vendor, and no other node can join it.
    pub(crate) is_rehearsal: bool,
    /// Shared by reports and diagnostics, so that neither sends a password that the proxy has refused.
    pub(crate) refused_password: RefusedPassword,
    pub(crate) consensus: Consensus,
    pub(crate) proposals: ProposalsHandle,
    pub(crate) steward: StewardHandle,
    pub(crate) desk: DeskHandle,
    pub(crate) journal: JournalHandle,
    pub(crate) audit: AuditHandle,
    pub(crate) history: HistoryHandle,
    pub(crate) peers: Peers,
    pub(crate) expulsion: Expulsion,
    pub(crate) observations: Observations,
    pub(crate) calendar: Calendar,
}

impl Reach {
    /// Where the leader is: here, if this node leads and reaches a majority, or at another node
    /// that was in contact lately.
    pub async fn leader(&self) -> Option<Leader> {
        if self.consensus.has_live_leader().await { self.last_leader() } else { None }
    }

    /// The node that leads.
    pub async fn leading_node(&self) -> Option<NodeId> {
        self.leader().await.map(|leader| match leader {
            Leader::Here => self.node,
            Leader::At(node) => node,
        })
    }

    /// The same as [`Reach::leader`], for callers that can't go on without a leader.
    ///
    /// # Errors
    /// `UNAVAILABLE`: no leader is known.
    pub(crate) async fn require_leader(&self) -> Result<Leader, Status> {
        self.leader()
            .await
            .ok_or_else(|| undone("no leader is known: is a majority of the nodes up?"))
    }

    /// The cluster's voters, and whether each one answers this node.
    pub(crate) async fn votes(&self) -> Votes {
        let voters = self.consensus.status().voters.into_keys();
        // Any answer counts, even from a node that is being stopped.
        let asked = voters.map(async |voter| {
            (voter, voter == self.node || self.peers.is_not_stopping(voter).await.is_ok())
        });
        Votes(join_all(asked).await.into_iter().collect())
    }

    /// The last known leader, even if it is down. [`Reach::leader`] also asks the consensus whether
    /// the leader is in contact, and the answer may take long while the consensus waits for its
    /// disk. The desk must not wait so long when it renews its lease, so its requests use only this
    /// function. If the leader is down, these requests fail.
    fn last_leader(&self) -> Option<Leader> {
        let leadership = self.consensus.leadership();
        let led = leadership.borrow();
        if led.is_leader {
            return Some(Leader::Here);
        }
        // After this node has lost the leadership, it may still be recorded as the leader.
        let others = led.leader.as_ref().filter(|(node, _)| *node != self.node);
        others.map(|(node, _)| Leader::At(*node))
    }

    /// Asks the leader for a lease of this node.
    pub async fn open(&self, request: OpenRequest) -> Option<OpenAnswer> {
        match self.last_leader()? {
            Leader::Here => self.steward.open(request).await,
            Leader::At(node) => self.end_if_removed(self.peers.open(node, request).await),
        }
    }

    /// Sends a heartbeat to the leader, which renews this node's lease.
    pub async fn beat(&self, request: BeatRequest) -> Option<BeatAnswer> {
        match self.last_leader()? {
            Leader::Here => self.steward.beat(request).await,
            Leader::At(node) => self.end_if_removed(self.peers.beat(node, request).await),
        }
    }

    /// Sends an operation of this node's desk to the leader.
    pub async fn operate(&self, operation: Operation) -> Option<Operated> {
        match self.last_leader()? {
            Leader::Here => self.steward.operate(self.node, operation).await,
            Leader::At(node) => self.end_if_removed(self.peers.operate(node, operation).await),
        }
    }

    /// Commits commands here, or at the leader if that is another node.
    ///
    /// # Errors
    /// `UNAVAILABLE`: no leader, or it is not known whether the commands were committed.
    pub async fn propose(&self, commands: Vec<Command>) -> Result<Vec<Outcome>, Status> {
        // If some member may not know a command, the command is refused here and not sent. The
        // leader itself may run an older version that can't read the command.
        if let Some(refused) = self.proposals.refuse_unknown(&commands) {
            return Ok(refused);
        }
        match self.require_leader().await? {
            Leader::Here => {
                self.proposals.propose(commands).await.map_err(|error| propose_status(&error))
            }
            Leader::At(node) => Ok(self.peers.propose(node, &commands).await?),
        }
    }

    /// What the nodes last reported to the leader, and how many log entries each node lacks.
    pub async fn node_reports(&self) -> Option<(NodeReports, BTreeMap<NodeId, u64>)> {
        // This node's own steward is asked first. If this node is a leader without a majority,
        // `leader` returns `None`, but the steward still has the last reports and their age.
        if let Some(reports) = self.steward.node_reports().await {
            return Some((reports, self.consensus.status().behind()));
        }
        match self.leader().await? {
            // This node leads, but its steward doesn't run yet.
            Leader::Here => None,
            Leader::At(node) => answer_or_log(self.peers.node_reports(node).await),
        }
    }

    /// Asks a node to return idle units. Returns how many units of each pool it will return.
    pub async fn recall(&self, node: NodeId, recalls: Vec<Recall>) -> Option<Vec<(PoolId, u64)>> {
        if node == self.node {
            return self.desk.recall(recalls).await.ok();
        }
        answer_or_log(self.peers.recall(node, recalls).await)
    }

    /// All members, and this node.
    pub(crate) fn members(&self) -> BTreeSet<NodeId> {
        self.consensus.read(|replica| {
            let members = replica.ledger.nodes().filter(|(_, node)| !node.removed);
            members.map(|(node, _)| node).chain([self.node]).collect()
        })
    }

    /// Asks all members at the same time, and this node. `None`: the node did not answer.
    pub(crate) async fn ask_members<T, F: Future<Output = Option<T>>>(
        &self,
        ask: impl Fn(NodeId) -> F,
    ) -> BTreeMap<NodeId, Option<T>> {
        let members = self.members();
        let answers = join_all(members.iter().map(|node| ask(*node))).await;
        members.into_iter().zip(answers).collect()
    }

    /// The last changes and refused attempts at a node, which may be this one.
    pub(crate) async fn audit_of(
        &self,
        node: NodeId,
        request: v1::ListAuditRequest,
    ) -> Option<Vec<v1::AuditEntry>> {
        if node == self.node {
            return self.audit.list(request).await;
        }
        answer_or_log(self.peers.audit(node, request).await)
    }

    /// Which clients hold licenses of a node, which may be this one.
    pub(crate) async fn holders_of(
        &self,
        node: NodeId,
        request: &v1::ListHoldersRequest,
    ) -> Option<v1::ListHoldersResponse> {
        if node == self.node {
            return holders::of_node(self, request).await;
        }
        answer_or_log(self.peers.holders(node, request.clone()).await)
    }

    /// The last checkouts that a node has denied.
    pub(crate) async fn denials_of(
        &self,
        node: NodeId,
        request: &v1::ListDenialsRequest,
    ) -> Option<v1::ListDenialsResponse> {
        if node == self.node {
            return denials::of_node(self, request).await;
        }
        answer_or_log(self.peers.denials(node, request.clone()).await)
    }

    /// What a node would tell an engine now.
    pub(crate) async fn outlook_of(
        &self,
        node: NodeId,
        request: &v1::ExplainRequest,
    ) -> Option<v1::ExplainResponse> {
        if node == self.node {
            return outlook::of_node(self, request).await;
        }
        answer_or_log(self.peers.outlook(node, request.clone()).await)
    }

    /// What the leader has recorded of the current minute.
    pub(crate) async fn current_history(&self) -> Option<Minute> {
        match self.last_leader()? {
            Leader::Here => self.history.current().await,
            Leader::At(node) => answer_or_log(self.peers.current_history(node).await),
        }
    }

    /// The journal of a node, with everything that it has counted.
    pub(crate) async fn journal_of(&self, node: NodeId) -> Option<Journal> {
        if node == self.node {
            return self.journal.show().await;
        }
        answer_or_log(self.peers.journal(node).await)
    }

    /// Has a node add its usage to the totals, because that node is about to be removed. If the
    /// node can't do so, the usage stays on its disk.
    pub(crate) async fn finish_usage(&self, node: NodeId) {
        answer_or_log(self.peers.finish_usage(node).await);
    }

    /// Passes receipts to the desk of a node, which may be this one. Returns one reply per receipt,
    /// in order.
    pub(super) async fn run_errand(
        &self,
        (node, peer_call): (NodeId, PeerCall),
        receipts: Vec<Bytes>,
    ) -> Option<Vec<Reply>> {
        let is_here = node == self.node;
        match peer_call {
            PeerCall::HandOver => {
                let answers = if is_here {
                    self.desk.hand_over(receipts, self.node).await.ok()
                } else {
                    answer_or_log(self.peers.hand_over(node, receipts).await)
                };
                Some(answers?.into_iter().map(Reply::HandOver).collect())
            }
            PeerCall::Checkin => {
                let ended = if is_here {
                    self.desk.take_passed_checkins(receipts).await.ok()
                } else {
                    answer_or_log(self.peers.pass_checkins(node, receipts).await)
                };
                Some(ended?.into_iter().map(Reply::PassedCheckin).collect())
            }
        }
    }

    /// Returns the leader's response, or `None` after an error. If the error says that this node
    /// was removed, this node ends.
    fn end_if_removed<T>(&self, answer: Result<T, PeerError>) -> Option<T> {
        if let Err(error) = &answer
            && error.is_removal()
        {
            self.expulsion.tell(&error.to_string());
        }
        answer_or_log(answer)
    }
}

/// Returns the response. After an error, logs the cause at debug level and returns `None`: the
/// caller can only try again.
fn answer_or_log<T>(answer: Result<T, PeerError>) -> Option<T> {
    answer.inspect_err(|error| tracing::debug!(%error, "no answer from a peer")).ok()
}

pub(crate) fn propose_status(error: &ProposeError) -> Status {
    match error {
        ProposeError::TooLarge { .. } => Status::invalid_argument(error.to_string()),
        ProposeError::NotLeader { .. } => undone(error.to_string()),
        ProposeError::Unavailable { .. } | ProposeError::Refused { .. } | ProposeError::Stopped => {
            Status::unavailable(error.to_string())
        }
    }
}
