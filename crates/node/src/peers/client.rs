//! Requests to other nodes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use leasehold_consensus::{Consensus, Wire, says_removed};
use leasehold_core::desk::message::{
    BeatAnswer, HandOver, OpenAnswer, Operated, Operation, Recall,
};
use leasehold_core::history::Minute;
use leasehold_core::id::{Epoch, NodeId, PoolId};
use leasehold_core::journal::Journal;
use leasehold_core::ledger::command::{Command, Order, Outcome};
use leasehold_core::steward::message::{BeatRequest, OpenRequest};
use leasehold_proto::internal::v1 as wire;
use leasehold_proto::internal::v1::desk_client::DeskClient;
use leasehold_proto::internal::v1::history_client::HistoryClient;
use leasehold_proto::internal::v1::membership_client::MembershipClient;
use leasehold_proto::internal::v1::steward_client::StewardClient;
use leasehold_proto::internal::v1::survey_client::SurveyClient;
use leasehold_proto::v1;
use tokio::runtime::Handle;
use tonic::{Request, Status};

use super::connect::Dialer;
use super::{Change, NodeReports, VIEW_BYTES_MAX, decode, encode, figures};
use crate::retry::{is_undone, undone};

/// For requests to the leader's steward: the time of a commit across sites. It can be short,
/// because the caller tries again.
const STEWARD_DEADLINE: Duration = Duration::from_secs(3);
/// For receipts that are sent to another node. Before that node hands over a checkout, the ledger
/// must move it, and an engine waits for that.
const HAND_OVER_DEADLINE: Duration = Duration::from_millis(700);
/// For a recall: one round trip. The node answers from memory, and a checkout elsewhere waits for
/// the units.
const RECALL_DEADLINE: Duration = Duration::from_millis(300);
/// For the reports of all nodes: one round trip. An operator waits, and gets only this node's own
/// status if there is no answer.
const NODE_REPORTS_DEADLINE: Duration = Duration::from_secs(1);
/// For a node's journal. The node may first wait for the commit that adds its usage to the totals.
const USAGE_DEADLINE: Duration = Duration::from_secs(2);
/// For [`Peers::is_not_stopping`]: one round trip. A leader that is being stopped waits for it.
const NOT_STOPPING_DEADLINE: Duration = Duration::from_millis(500);
/// For what operators ask all nodes. An operator waits, and is told which nodes did not answer.
const SURVEY_DEADLINE: Duration = Duration::from_secs(4);
/// For operators' orders. A change of members takes two commits, and an operator waits for it.
const CHANGE_DEADLINE: Duration = Duration::from_secs(10);

/// Connections to every other node of the cluster; cheap to clone.
#[derive(Clone)]
pub struct Peers {
    pub(super) consensus: Consensus,
    dialer: Dialer,
    channels: Arc<Mutex<Channels>>,
    /// Runs the connections of [`Lane::Work`], whichever thread sends their first request.
    runtime: Handle,
}

/// The channels to other nodes. Each one is kept with its address, so that a changed address is
/// noticed.
type Channels = BTreeMap<(NodeId, Lane), (String, Wire)>;

/// Selects one of the two connections to a node. If one connection is slow or breaks, requests on
/// the other one are not affected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lane {
    /// Only for opening and renewing leases, so that no other request delays them. Only the desk
    /// may use this lane: a connection runs on the thread that sends its first request, and the
    /// desk has a thread of its own.
    Lease,
    /// For all other requests.
    Work,
}

/// Why another node gave no answer.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    #[error("node {node} is not a member that this node knows")]
    Unknown { node: NodeId },
    #[error("this node belongs to no cluster yet")]
    NoCluster,
    #[error("the address of node {node} can't be used")]
    Address { node: NodeId, source: tonic::transport::Error },
    #[error("node {node}: {}", .status.message())]
    Call { node: NodeId, status: Status },
}

impl PeerError {
    /// Whether a member of this cluster says that this node was removed from it.
    #[must_use]
    pub fn is_removal(&self) -> bool {
        matches!(self, Self::Call { status, .. } if says_removed(status))
    }
}

impl From<PeerError> for Status {
    /// The error for a client whose request this node passed on to another node.
    fn from(error: PeerError) -> Self {
        match error {
            PeerError::Call { status, .. } if is_undone(&status) => undone(status.message()),
            PeerError::Call { status, .. } => Self::new(status.code(), status.message()),
            PeerError::Unknown { .. } | PeerError::NoCluster | PeerError::Address { .. } => {
                undone(error.to_string())
            }
        }
    }
}

impl Peers {
    #[must_use]
    pub fn new(consensus: Consensus, dialer: Dialer) -> Self {
        Self { consensus, dialer, channels: Arc::default(), runtime: Handle::current() }
    }

    /// Asks the leader for a lease of this node.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn open(&self, leader: NodeId, asked: OpenRequest) -> Result<OpenAnswer, PeerError> {
        let mut steward = self.steward(leader, Lane::Lease)?;
        let message = |header| Ok(wire::OpenRequest { header, payload: encode(&asked)? });
        let send = async |request| decode(&steward.open(request).await?.get_ref().payload);
        self.ask(leader, STEWARD_DEADLINE, message, send).await
    }

    /// Sends a heartbeat to the leader, which renews this node's lease.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn beat(&self, leader: NodeId, asked: BeatRequest) -> Result<BeatAnswer, PeerError> {
        let mut steward = self.steward(leader, Lane::Lease)?;
        let message = |header| {
            let payload = encode(&(&asked.report, asked.applied, asked.since))?;
            let BeatRequest { epoch: Epoch(epoch), seq, heard: heard_seq, .. } = asked;
            Ok(wire::BeatRequest { header, epoch, seq, heard_seq, payload })
        };
        let send = async |request| decode(&steward.beat(request).await?.get_ref().payload);
        self.ask(leader, STEWARD_DEADLINE, message, send).await
    }

    /// Sends an operation of this node's desk to the leader.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn operate(&self, leader: NodeId, asked: Operation) -> Result<Operated, PeerError> {
        let mut steward = self.steward(leader, Lane::Work)?;
        let message = |header| {
            let payload = encode(&(&asked.actions, &asked.wants, asked.since))?;
            let Operation { epoch: Epoch(epoch), number: operation, .. } = asked;
            Ok(wire::OperateRequest { header, epoch, operation, payload })
        };
        let send = async |request| decode(&steward.operate(request).await?.get_ref().payload);
        self.ask(leader, STEWARD_DEADLINE, message, send).await
    }

    /// Asks the node `from` for running checkouts. Returns one answer per receipt, in order.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn hand_over(
        &self,
        from: NodeId,
        receipts: Vec<Bytes>,
    ) -> Result<Vec<HandOver>, PeerError> {
        let mut desk = self.desk(from)?;
        let message = |header| Ok(wire::HandOverRequest { header, receipts });
        let send = async |request| decode(&desk.hand_over(request).await?.get_ref().payload);
        self.ask(from, HAND_OVER_DEADLINE, message, send).await
    }

    /// Passes on check-ins to the node that has the checkouts. Returns whether each checkout has
    /// ended there, in order.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn pass_checkins(
        &self,
        to: NodeId,
        receipts: Vec<Bytes>,
    ) -> Result<Vec<bool>, PeerError> {
        let mut desk = self.desk(to)?;
        let message = |header| Ok(wire::PassCheckinRequest { header, receipts });
        let send = async |request| Ok(desk.pass_checkin(request).await?.into_inner().ended);
        self.ask(to, HAND_OVER_DEADLINE, message, send).await
    }

    /// Asks a node to return idle units. Returns how many units of each pool it will return.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn recall(
        &self,
        node: NodeId,
        recalls: Vec<Recall>,
    ) -> Result<Vec<(PoolId, u64)>, PeerError> {
        let mut desk = self.desk(node)?;
        let message = |header| Ok(wire::RecallRequest { header, payload: encode(&recalls)? });
        let send = async |request| decode(&desk.recall(request).await?.get_ref().payload);
        self.ask(node, RECALL_DEADLINE, message, send).await
    }

    /// Returns the node's journal, with everything that the node has counted.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn journal(&self, node: NodeId) -> Result<Journal, PeerError> {
        self.usage(node, false).await
    }

    /// Has the node add its usage to the totals. Returns what is left in the node's journal.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn finish_usage(&self, node: NodeId) -> Result<Journal, PeerError> {
        self.usage(node, true).await
    }

    async fn usage(&self, node: NodeId, finish: bool) -> Result<Journal, PeerError> {
        let mut desk = self.desk(node)?;
        let message = |header| Ok(wire::UsageRequest { header, finish });
        let send = async |request| decode(&desk.usage(request).await?.get_ref().payload);
        self.ask(node, USAGE_DEADLINE, message, send).await
    }

    /// Returns the last changes and refused attempts at a node.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn audit(
        &self,
        node: NodeId,
        request: v1::ListAuditRequest,
    ) -> Result<Vec<v1::AuditEntry>, PeerError> {
        let mut survey = self.survey(node)?;
        let message = |header| Ok(wire::AuditSurvey { header, request: Some(request) });
        let send = async |request| {
            Ok(survey.audit(request).await?.into_inner().response.unwrap_or_default().entries)
        };
        self.ask(node, SURVEY_DEADLINE, message, send).await
    }

    /// Returns which clients hold licenses of a node.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn holders(
        &self,
        node: NodeId,
        request: v1::ListHoldersRequest,
    ) -> Result<v1::ListHoldersResponse, PeerError> {
        let mut survey = self.survey(node)?;
        let message = |header| Ok(wire::HoldersSurvey { header, request: Some(request) });
        let send = async |request| {
            Ok(survey.holders(request).await?.into_inner().response.unwrap_or_default())
        };
        self.ask(node, SURVEY_DEADLINE, message, send).await
    }

    /// Returns the last checkouts that a node has denied.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn denials(
        &self,
        node: NodeId,
        request: v1::ListDenialsRequest,
    ) -> Result<v1::ListDenialsResponse, PeerError> {
        let mut survey = self.survey(node)?;
        let message = |header| Ok(wire::DenialsSurvey { header, request: Some(request) });
        let send = async |request| {
            Ok(survey.denials(request).await?.into_inner().response.unwrap_or_default())
        };
        self.ask(node, SURVEY_DEADLINE, message, send).await
    }

    /// Returns what a node would tell an engine now.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn outlook(
        &self,
        node: NodeId,
        request: v1::ExplainRequest,
    ) -> Result<v1::ExplainResponse, PeerError> {
        let mut survey = self.survey(node)?;
        let message = |header| Ok(wire::OutlookSurvey { header, request: Some(request) });
        let send = async |request| {
            Ok(survey.outlook(request).await?.into_inner().response.unwrap_or_default())
        };
        self.ask(node, SURVEY_DEADLINE, message, send).await
    }

    /// Sends the record of a minute to a node.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn keep_history(
        &self,
        node: NodeId,
        payload: Bytes,
        is_over: bool,
    ) -> Result<(), PeerError> {
        let mut history = self.history(node)?;
        let message = |header| Ok(wire::KeepRequest { header, payload, is_over });
        let send = async |request| history.keep(request).await.map(drop);
        self.ask(node, SURVEY_DEADLINE, message, send).await
    }

    /// Returns a block of a node's history.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn fetch_history(
        &self,
        node: NodeId,
        quarters: bool,
        block: u64,
    ) -> Result<wire::FetchResponse, PeerError> {
        let mut history = self.history(node)?;
        let message = |header| Ok(wire::FetchRequest { header, quarters, block });
        let send = async |request| Ok(history.fetch(request).await?.into_inner());
        self.ask(node, SURVEY_DEADLINE, message, send).await
    }

    /// Returns what the leader has recorded of the current minute.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn current_history(&self, leader: NodeId) -> Result<Minute, PeerError> {
        let mut history = self.history(leader)?;
        let message = |header| Ok(wire::CurrentRequest { header });
        let send = async |request| decode(&history.current(request).await?.get_ref().payload);
        self.ask(leader, SURVEY_DEADLINE, message, send).await
    }

    /// Returns what every node last reported to the leader, and how many log entries each node
    /// lacks.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn node_reports(
        &self,
        leader: NodeId,
    ) -> Result<(NodeReports, BTreeMap<NodeId, u64>), PeerError> {
        let mut steward = self.steward(leader, Lane::Work)?;
        let message = |header| Ok(wire::FiguresRequest { header, takes_lists: true });
        let send = async |request| figures::unpack(steward.figures(request).await?.into_inner());
        self.ask(leader, NODE_REPORTS_DEADLINE, message, send).await
    }

    /// Has the leader commit commands.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn propose(
        &self,
        leader: NodeId,
        commands: &[Command],
    ) -> Result<Vec<Outcome>, PeerError> {
        let mut members = self.membership(leader)?;
        let message = |header| Ok(wire::ProposeRequest { header, payload: encode(&commands)? });
        let send = async |request| decode(&members.propose(request).await?.get_ref().payload);
        self.ask(leader, CHANGE_DEADLINE, message, send).await
    }

    /// Has the leader change a member. Returns `false` if there was nothing to change.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn change(
        &self,
        leader: NodeId,
        NodeId(node_id): NodeId,
        change: Change,
        order: &Order,
    ) -> Result<bool, PeerError> {
        let mut members = self.membership(leader)?;
        let (by, reason) = (order.by.to_string(), order.reason.to_string());
        let change = Some(change.into_wire());
        let message = |header| Ok(wire::ChangeRequest { header, node_id, change, by, reason });
        let send = async |request| Ok(!members.change(request).await?.into_inner().was_so);
        self.ask(leader, CHANGE_DEADLINE, message, send).await
    }

    /// Whether a node answers and is not being stopped. Older versions never report a stop.
    ///
    /// # Errors
    /// No answer in time.
    pub async fn is_not_stopping(&self, node: NodeId) -> Result<bool, PeerError> {
        let mut members = self.membership(node)?;
        // This request can stay empty, because every response says whether the node is being
        // stopped.
        let message = |_| Ok(wire::CallBackRequest::default());
        let send = async |request| Ok(!members.call_back(request).await?.get_ref().leaves);
        self.ask(node, NOT_STOPPING_DEADLINE, message, send).await
    }

    /// Sends one request to another node. `message` builds the request around the header, and
    /// `send` sends it and reads the response.
    async fn ask<Q, A, S: Future<Output = Result<A, Status>>>(
        &self,
        node: NodeId,
        deadline: Duration,
        message: impl FnOnce(Option<wire::Header>) -> Result<Q, Status>,
        send: impl FnOnce(Request<Q>) -> S,
    ) -> Result<A, PeerError> {
        let header = self.consensus.header(node).ok_or(PeerError::NoCluster)?;
        let failed = |status| PeerError::Call { node, status };
        let mut request = Request::new(message(Some(header)).map_err(failed)?);
        request.set_timeout(deadline);
        send(request).await.map_err(failed)
    }

    fn steward(&self, node: NodeId, lane: Lane) -> Result<StewardClient<Wire>, PeerError> {
        let client = self.channel(node, lane).map(StewardClient::new)?;
        Ok(client.max_decoding_message_size(VIEW_BYTES_MAX))
    }

    fn membership(&self, node: NodeId) -> Result<MembershipClient<Wire>, PeerError> {
        self.channel(node, Lane::Work).map(MembershipClient::new)
    }

    fn desk(&self, node: NodeId) -> Result<DeskClient<Wire>, PeerError> {
        self.channel(node, Lane::Work).map(DeskClient::new)
    }

    fn survey(&self, node: NodeId) -> Result<SurveyClient<Wire>, PeerError> {
        let client = self.channel(node, Lane::Work).map(SurveyClient::new)?;
        Ok(client.max_decoding_message_size(VIEW_BYTES_MAX))
    }

    fn history(&self, node: NodeId) -> Result<HistoryClient<Wire>, PeerError> {
        let client = self.channel(node, Lane::Work).map(HistoryClient::new)?;
        Ok(client.max_decoding_message_size(VIEW_BYTES_MAX))
    }

    /// The channel to a node. If the node's address has changed, this makes a new one.
    pub(super) fn channel(&self, node: NodeId, lane: Lane) -> Result<Wire, PeerError> {
        let address = self.consensus.address(node).ok_or(PeerError::Unknown { node })?;
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((known, channel)) = channels.get(&(node, lane))
            && *known == address
        {
            return Ok(channel.clone());
        }
        let _runtime = (lane == Lane::Work).then(|| self.runtime.enter());
        let made = self.dialer.channel(&address, self.consensus.expected(Some(node)));
        let made = made.map_err(|source| PeerError::Address { node, source })?;
        channels.insert((node, lane), (address, made.clone()));
        Ok(made)
    }
}

impl std::fmt::Debug for Peers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Peers").finish_non_exhaustive()
    }
}
