//! The gRPC client for requests to other nodes, with one method per RPC and a cache of channels.
//!
//! `NodeContext` calls it when a request's target is not this node. Each method builds a request
//! around the common header, and sends it with its own timeout. Most payloads are MessagePack. The
//! generated clients have the names of the wire protocol:
//!
//! * `Steward` is the leader's allocator, which allocates license units and leases to nodes.
//! * `Desk` is a node's grantor, which grants units to engines.
//! * `Survey` serves the queries that operators fan out to all nodes.
//!
//! A *checkout* is a grant of units to an engine (a licensed program), and a *receipt* is the
//! engine's proof of it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use leasehold_consensus::{Consensus, PeerGrpcChannel};
use leasehold_history::MinuteRecord;
use leasehold_leader::allocator::message::{HeartbeatRequest, OpenLeaseRequest};
use leasehold_ledger::command::{Command, CommandOutcome, OperatorOrder};
use leasehold_ledger::id::{Epoch, NodeId, PoolId};
use leasehold_ledger::usage::journal::Journal;
use leasehold_messages::activity::{ActivityPage, ActivityRequest};
use leasehold_messages::{
    HandOverOutcome, HeartbeatAck, LedgerOperation, OpenLeaseResponse, OperationResponse, Recall,
};
use leasehold_wire::internal::v1 as wire;
use leasehold_wire::internal::v1::desk_client::DeskClient;
use leasehold_wire::internal::v1::history_client::HistoryClient;
use leasehold_wire::internal::v1::membership_client::MembershipClient;
use leasehold_wire::internal::v1::steward_client::StewardClient;
use leasehold_wire::internal::v1::survey_client::SurveyClient;
use leasehold_wire::v1;
use tokio::runtime::Handle;
use tonic::{Request, Status};

use super::connect::Dialer;
use super::deadline::send_with_deadline;
use super::error::PeerError;
use super::node_reports::ReplicationLag;
use super::tenant_use::ClusterTenantUse;
use super::{MAX_RESPONSE_BYTES, MembershipChange, decode, encode};
use crate::actors::proposals::lease_timeout;
use crate::fanout::running_calls::{CallQuery, ClusterCalls};

/// For receipts that are sent to another node. To transfer a checkout, that node needs a commit. An
/// engine waits for its renewal meanwhile.
pub(super) const HAND_OVER_TIMEOUT: Duration = Duration::from_millis(700);
/// For a request to return idle units: one round trip. The node answers from memory, and a checkout
/// elsewhere waits for the units.
const RECALL_TIMEOUT: Duration = Duration::from_millis(300);
/// For the reports of all nodes: one round trip. An operator waits, and gets only this node's own
/// status if there is no answer.
const NODE_REPORTS_TIMEOUT: Duration = Duration::from_secs(1);
/// For a node's usage journal. The node may first wait for the commit that adds its usage to the
/// totals.
const USAGE_TIMEOUT: Duration = Duration::from_secs(2);
/// For a probe: one or two round trips. A leader that is being stopped waits for it.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// For a poll of the activity log, which is repeated every two seconds.
const ACTIVITY_TIMEOUT: Duration = Duration::from_millis(1_500);
/// For operators' fan-out queries. An operator waits, and is told which nodes did not answer.
const FANOUT_TIMEOUT: Duration = Duration::from_secs(4);
/// For changes that operators request. A change of members takes two commits, and an operator waits
/// for it.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Connections to every other node of the cluster; cheap to clone.
#[derive(Clone)]
pub struct Peers {
    pub(super) consensus: Consensus,
    dialer: Dialer,
    channels: Arc<Mutex<PeerChannels>>,
    /// Runs the connections of [`PeerLane::General`], whichever thread sends their first request.
    runtime: Handle,
}

/// The channels to other nodes. Each one is stored with its address, so that a changed address is
/// noticed.
type PeerChannels = BTreeMap<(NodeId, PeerLane), (String, PeerGrpcChannel)>;

/// Selects one of the two connections to a node. If one connection is slow or breaks, requests on
/// the other one are not affected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PeerLane {
    /// Only for opening and renewing leases, so that no other request delays them. Only the grantor
    /// may use this lane: a connection runs on the thread that sends its first request, and the
    /// grantor has a thread of its own.
    Lease,
    /// For all other requests.
    General,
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
    pub async fn open_lease(
        &self,
        leader: NodeId,
        open: OpenLeaseRequest,
    ) -> Result<OpenLeaseResponse, PeerError> {
        let mut allocator = self.allocator_client(leader, PeerLane::Lease)?;
        let build_request = |header| Ok(wire::OpenRequest { header, payload: encode(&open)? });
        let send = async |request| decode(&allocator.open(request).await?.get_ref().payload);
        self.call(leader, lease_timeout(&self.consensus), build_request, send).await
    }

    /// Sends a heartbeat to the leader, which renews this node's lease.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn heartbeat(
        &self,
        leader: NodeId,
        heartbeat: HeartbeatRequest,
    ) -> Result<HeartbeatAck, PeerError> {
        let mut allocator = self.allocator_client(leader, PeerLane::Lease)?;
        let build_request = |header| {
            let payload = encode(&(&heartbeat.report, heartbeat.applied, heartbeat.since))?;
            let HeartbeatRequest { epoch: Epoch(epoch), seq, last_answered_seq, .. } = heartbeat;
            Ok(wire::BeatRequest { header, epoch, seq, heard_seq: last_answered_seq, payload })
        };
        let send = async |request| decode(&allocator.beat(request).await?.get_ref().payload);
        self.call(leader, lease_timeout(&self.consensus), build_request, send).await
    }

    /// Asks the leader to change this node's units in the ledger: to allocate more, to take some
    /// back, or to move some to another node.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn operate(
        &self,
        leader: NodeId,
        operation: LedgerOperation,
    ) -> Result<OperationResponse, PeerError> {
        let mut allocator = self.allocator_client(leader, PeerLane::General)?;
        let build_request = |header| {
            let payload = encode(&(&operation.actions, &operation.requests, operation.since))?;
            let LedgerOperation { epoch: Epoch(epoch), number, .. } = operation;
            Ok(wire::OperateRequest { header, epoch, operation: number, payload })
        };
        let send = async |request| decode(&allocator.operate(request).await?.get_ref().payload);
        self.call(leader, lease_timeout(&self.consensus), build_request, send).await
    }

    /// Asks the node `from` to transfer running checkouts to this node. The receipts identify them.
    /// Returns one answer per receipt, in order.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn hand_over(
        &self,
        from: NodeId,
        receipts: Vec<Bytes>,
    ) -> Result<Vec<HandOverOutcome>, PeerError> {
        let mut grantor = self.grantor_client(from)?;
        let build_request = |header| Ok(wire::HandOverRequest { header, receipts });
        let send = async |request| decode(&grantor.hand_over(request).await?.get_ref().payload);
        self.call(from, HAND_OVER_TIMEOUT, build_request, send).await
    }

    /// Forwards check-ins (requests to end a checkout) to the node that has the checkouts. Returns
    /// whether each checkout has ended there, in order.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn forward_checkins(
        &self,
        to: NodeId,
        receipts: Vec<Bytes>,
    ) -> Result<Vec<bool>, PeerError> {
        let mut grantor = self.grantor_client(to)?;
        let build_request = |header| Ok(wire::PassCheckinRequest { header, receipts });
        let send = async |request| Ok(grantor.pass_checkin(request).await?.into_inner().ended);
        self.call(to, HAND_OVER_TIMEOUT, build_request, send).await
    }

    /// Asks a node to return idle units. Returns how many units it will return of each pool (one
    /// feature of one license set).
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn recall(
        &self,
        node: NodeId,
        recalls: Vec<Recall>,
    ) -> Result<Vec<(PoolId, u64)>, PeerError> {
        let mut grantor = self.grantor_client(node)?;
        let build_request = |header| Ok(wire::RecallRequest { header, payload: encode(&recalls)? });
        let send = async |request| decode(&grantor.recall(request).await?.get_ref().payload);
        self.call(node, RECALL_TIMEOUT, build_request, send).await
    }

    /// Returns the node's usage journal: the billable usage that the node has counted, and not yet
    /// added to the ledger's totals.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn journal(&self, node: NodeId, part: u64) -> Result<Journal, PeerError> {
        self.usage(node, part, false).await
    }

    /// Asks the node to add its usage to the ledger's totals. Returns what is left in the node's
    /// journal.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn flush_usage(&self, node: NodeId) -> Result<Journal, PeerError> {
        self.usage(node, 0, true).await
    }

    async fn usage(&self, node: NodeId, part: u64, finish: bool) -> Result<Journal, PeerError> {
        let mut grantor = self.grantor_client(node)?;
        let build_request = |header| Ok(wire::UsageRequest { header, finish, part });
        let send = async |request| decode(&grantor.usage(request).await?.get_ref().payload);
        self.call(node, USAGE_TIMEOUT, build_request, send).await
    }

    /// Returns the newest audit entries of a node.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn audit(
        &self,
        node: NodeId,
        request: v1::ListAuditRequest,
    ) -> Result<Vec<v1::AuditEntry>, PeerError> {
        let mut fanout = self.fanout_client(node)?;
        let build_request = |header| Ok(wire::AuditSurvey { header, request: Some(request) });
        let send = async |request| {
            Ok(fanout.audit(request).await?.into_inner().response.unwrap_or_default().entries)
        };
        self.call(node, FANOUT_TIMEOUT, build_request, send).await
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
        let mut fanout = self.fanout_client(node)?;
        let build_request = |header| Ok(wire::HoldersSurvey { header, request: Some(request) });
        let send = async |request| {
            Ok(fanout.holders(request).await?.into_inner().response.unwrap_or_default())
        };
        self.call(node, FANOUT_TIMEOUT, build_request, send).await
    }

    /// Returns the sums of a node's running calls.
    pub(crate) async fn scan_calls(
        &self,
        node: NodeId,
        query: &CallQuery,
    ) -> Result<ClusterCalls, PeerError> {
        let mut fanout = self.fanout_client(node)?;
        let build_request = |header| Ok(wire::ScanCallsRequest { header, payload: encode(query)? });
        let send = async |request| decode(&fanout.scan_calls(request).await?.into_inner().payload);
        self.call(node, FANOUT_TIMEOUT, build_request, send).await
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
        let mut fanout = self.fanout_client(node)?;
        let build_request = |header| Ok(wire::DenialsSurvey { header, request: Some(request) });
        let send = async |request| {
            Ok(fanout.denials(request).await?.into_inner().response.unwrap_or_default())
        };
        self.call(node, FANOUT_TIMEOUT, build_request, send).await
    }

    /// Returns the response that a node would give to a checkout now.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn dry_run(
        &self,
        node: NodeId,
        request: v1::ExplainRequest,
    ) -> Result<v1::ExplainResponse, PeerError> {
        let mut fanout = self.fanout_client(node)?;
        let build_request = |header| Ok(wire::OutlookSurvey { header, request: Some(request) });
        let send = async |request| {
            Ok(fanout.outlook(request).await?.into_inner().response.unwrap_or_default())
        };
        self.call(node, FANOUT_TIMEOUT, build_request, send).await
    }

    /// Sends one minute of the usage history to a node. If the minute is not complete, a newer
    /// version follows.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn send_history_minute(
        &self,
        node: NodeId,
        payload: Bytes,
        is_complete: bool,
    ) -> Result<(), PeerError> {
        let mut history = self.history_client(node)?;
        let build_request =
            |header| Ok(wire::KeepRequest { header, payload, is_over: is_complete });
        let send = async |request| history.keep(request).await.map(drop);
        self.call(node, FANOUT_TIMEOUT, build_request, send).await
    }

    /// Returns a block of a node's usage history: a day of quarter-hour records, or an hour of
    /// one-minute records.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn fetch_history(
        &self,
        node: NodeId,
        is_quarter_hours: bool,
        block: u64,
    ) -> Result<wire::FetchResponse, PeerError> {
        let mut history = self.history_client(node)?;
        let build_request =
            |header| Ok(wire::FetchRequest { header, quarters: is_quarter_hours, block });
        let send = async |request| Ok(history.fetch(request).await?.into_inner());
        self.call(node, FANOUT_TIMEOUT, build_request, send).await
    }

    /// Returns a node's copy of the minute that is still being recorded.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn open_minute(&self, node: NodeId) -> Result<MinuteRecord, PeerError> {
        let mut history = self.history_client(node)?;
        let build_request = |header| Ok(wire::CurrentRequest { header });
        let send = async |request| decode(&history.current(request).await?.get_ref().payload);
        self.call(node, ACTIVITY_TIMEOUT, build_request, send).await
    }

    /// Reads on in a node's activity log.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn activity(
        &self,
        node: NodeId,
        poll: &ActivityRequest,
    ) -> Result<ActivityPage, PeerError> {
        let mut history = self.history_client(node)?;
        let build_request = |header| Ok(wire::ActivityRequest { header, payload: encode(poll)? });
        let send = async |request| decode(&history.activity(request).await?.get_ref().payload);
        self.call(node, ACTIVITY_TIMEOUT, build_request, send).await
    }

    /// Returns what every node last reported to the leader, and each node's replication lag.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn node_reports(
        &self,
        leader: NodeId,
    ) -> Result<(super::NodeReports, ReplicationLag), PeerError> {
        let mut allocator = self.allocator_client(leader, PeerLane::General)?;
        // `Figures` is the wire name of the reports.
        let build_request = |header| Ok(wire::FiguresRequest { header });
        let send = async |request| decode(&allocator.figures(request).await?.get_ref().payload);
        self.call(leader, NODE_REPORTS_TIMEOUT, build_request, send).await
    }

    /// Asks the leader for the units that each tenant uses.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn tenant_use(&self, leader: NodeId) -> Result<ClusterTenantUse, PeerError> {
        let mut allocator = self.allocator_client(leader, PeerLane::General)?;
        let build_request = |header| Ok(wire::SumTenantUseRequest { header });
        let send =
            async |request| decode(&allocator.sum_tenant_use(request).await?.get_ref().payload);
        self.call(leader, NODE_REPORTS_TIMEOUT, build_request, send).await
    }

    /// Has the leader commit commands.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn propose(
        &self,
        leader: NodeId,
        commands: &[Command],
    ) -> Result<Vec<CommandOutcome>, PeerError> {
        let mut membership = self.membership_client(leader)?;
        let build_request =
            |header| Ok(wire::ProposeRequest { header, payload: encode(&commands)? });
        let send = async |request| decode(&membership.propose(request).await?.get_ref().payload);
        self.call(leader, CHANGE_TIMEOUT, build_request, send).await
    }

    /// Has the leader change a member. Returns `false` if there was nothing to change.
    ///
    /// # Errors
    /// No answer in time, or a refusal.
    pub async fn change_member(
        &self,
        leader: NodeId,
        NodeId(node_id): NodeId,
        change: MembershipChange,
        order: &OperatorOrder,
        audit_entry: Option<v1::AuditEntry>,
    ) -> Result<bool, PeerError> {
        let mut membership = self.membership_client(leader)?;
        let by = order.by.to_string();
        let reason = order.reason.to_string();
        let change = Some(change.into_wire());
        let build_request =
            |header| Ok(wire::ChangeRequest { header, node_id, change, by, reason, audit_entry });
        // `was_so` means that the member was already in the requested state.
        let send = async |request| Ok(!membership.change(request).await?.into_inner().was_so);
        self.call(leader, CHANGE_TIMEOUT, build_request, send).await
    }

    /// Tells a member this node's new address.
    pub(crate) async fn relocate(
        &self,
        node: NodeId,
        peer_address: String,
    ) -> Result<(), PeerError> {
        let mut membership = self.membership_client(node)?;
        let build_request = |header| Ok(wire::RelocateRequest { header, peer_address });
        let send = async |request| Ok(membership.relocate(request).await.map(drop)?);
        self.call(node, FANOUT_TIMEOUT, build_request, send).await
    }

    /// Checks that a node answers. Returns `true` if the node keeps running, and `false` if it is
    /// being stopped.
    ///
    /// # Errors
    /// No answer in time.
    pub async fn probe(&self, node: NodeId) -> Result<bool, PeerError> {
        let mut membership = self.membership_client(node)?;
        // This reuses an RPC of the join protocol. The request can stay empty, because every
        // response says in `leaves` whether the node is being stopped.
        let build_request = |_| Ok(wire::CallBackRequest::default());
        let send = async |request| Ok(!membership.call_back(request).await?.get_ref().leaves);
        self.call(node, self.probe_timeout(), build_request, send).await
    }

    /// Whether a node is in contact with a leader, or leads a quorum itself.
    ///
    /// # Errors
    /// No answer in time.
    pub async fn has_leader(&self, node: NodeId) -> Result<bool, PeerError> {
        let mut membership = self.membership_client(node)?;
        let build_request = |_| Ok(wire::DescribeRequest::default());
        let send = async |request| Ok(membership.describe(request).await?.get_ref().leader != 0);
        self.call(node, PROBE_TIMEOUT, build_request, send).await
    }

    /// Sends one request to another node. `build_request` builds the request around the header, and
    /// `send` sends it and reads the response. `timeout` includes the time to connect.
    pub(super) async fn call<
        Message,
        Answer,
        Sending: Future<Output = Result<Answer, Status>> + Send,
    >(
        &self,
        node: NodeId,
        timeout: Duration,
        build_request: impl FnOnce(Option<wire::Header>) -> Result<Message, Status>,
        send: impl FnOnce(Request<Message>) -> Sending,
    ) -> Result<Answer, PeerError> {
        let header = self.consensus.header_for(node).ok_or(PeerError::NoCluster)?;
        let failed = |status| PeerError::Call { node, status };
        let message = build_request(Some(header)).map_err(failed)?;
        send_with_deadline(timeout, message, send).await.map_err(failed)
    }

    fn allocator_client(
        &self,
        node: NodeId,
        lane: PeerLane,
    ) -> Result<StewardClient<PeerGrpcChannel>, PeerError> {
        let client = self.channel(node, lane).map(StewardClient::new)?;
        Ok(client.max_decoding_message_size(MAX_RESPONSE_BYTES))
    }

    pub(super) fn membership_client(
        &self,
        node: NodeId,
    ) -> Result<MembershipClient<PeerGrpcChannel>, PeerError> {
        self.channel(node, PeerLane::General).map(MembershipClient::new)
    }

    pub(super) fn grantor_client(
        &self,
        node: NodeId,
    ) -> Result<DeskClient<PeerGrpcChannel>, PeerError> {
        self.channel(node, PeerLane::General).map(DeskClient::new)
    }

    pub(super) fn fanout_client(
        &self,
        node: NodeId,
    ) -> Result<SurveyClient<PeerGrpcChannel>, PeerError> {
        let client = self.channel(node, PeerLane::General).map(SurveyClient::new)?;
        Ok(client.max_decoding_message_size(MAX_RESPONSE_BYTES))
    }

    pub(super) fn history_client(
        &self,
        node: NodeId,
    ) -> Result<HistoryClient<PeerGrpcChannel>, PeerError> {
        let client = self.channel(node, PeerLane::General).map(HistoryClient::new)?;
        Ok(client.max_decoding_message_size(MAX_RESPONSE_BYTES))
    }

    /// The channel to a node. If the node's address has changed, this makes a new one.
    pub(super) fn channel(
        &self,
        node: NodeId,
        lane: PeerLane,
    ) -> Result<PeerGrpcChannel, PeerError> {
        let address = self.consensus.address(node).ok_or(PeerError::UnknownNode { node })?;
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((cached_address, channel)) = channels.get(&(node, lane))
            && *cached_address == address
        {
            return Ok(channel.clone());
        }
        // A general channel runs on the main runtime, whichever thread creates it.
        let _runtime = (lane == PeerLane::General).then(|| self.runtime.enter());
        let channel = self.dialer.channel(&address, self.consensus.expected_peer(Some(node)));
        let channel = channel.map_err(|source| PeerError::InvalidAddress {
            node,
            address: address.clone(),
            source,
        })?;
        channels.insert((node, lane), (address, channel.clone()));
        Ok(channel)
    }
}

impl std::fmt::Debug for Peers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Peers").finish_non_exhaustive()
    }
}
