//! Request routing for a node: [`NodeContext`] sends a request to a local actor, or over gRPC to
//! the same actor on the leader or on another node.
//!
//! The actors and the gRPC services use it, so they need not know where the leader is. The grantor
//! is the actor that grants license units to engines, and the allocator is the leader's actor that
//! allocates units and leases to the nodes.
//!
//! ```text
//!  grantor ── open, heartbeat, operate ─┐                  ┌─▶ local allocator, proposals, grantor
//!  allocator ── recall ─────────────────┼─▶ NodeContext ───┤
//!  services ── propose, node_reports ───┘                  └─▶ Peers ══▶ the same on another node
//! ```
//!
//! [`NodeContext`] holds only handles, so it can be created before the actors that use it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use leasehold_actor::{AskError, CancellationToken};
use leasehold_analysis::loss::VoterHealth;
use leasehold_clock::Clock;
use leasehold_consensus::{Consensus, ProposeError};
use leasehold_grantor::GrantorStatus;
use leasehold_history::MinuteRecord;
use leasehold_history::calendar::Calendar;
use leasehold_leader::allocator::message::{HeartbeatRequest, OpenLeaseRequest};
use leasehold_ledger::command::{Command, CommandOutcome};
use leasehold_ledger::id::{NodeId, PoolId};
use leasehold_ledger::time::Moment;
use leasehold_ledger::usage::journal::Journal;
use leasehold_messages::activity::{ActivityPage, ActivityRequest};
use leasehold_messages::{
    GrantorReport, HeartbeatAck, LedgerOperation, OpenLeaseResponse, OperationResponse,
    PeerResponse, Recall,
};
use leasehold_transport::{ClientRegistry, Pseudonyms};
use leasehold_vendor_client::RejectedProxyCredentials;
use leasehold_wire::v1;
use tonic::Status;

use crate::actors::allocator::handle::AllocatorHandle;
use crate::actors::audit::AuditHandle;
use crate::actors::grantor::handle::GrantorHandle;
use crate::actors::grantor::peer_calls::PeerCallKind;
use crate::actors::history::HistoryHandle;
use crate::actors::history::denial_log;
use crate::actors::journal::JournalHandle;
use crate::actors::proposals::ProposalsHandle;
use crate::fanout::running_calls::{self, CallQuery, ClusterCalls};
use crate::fanout::{denials, dry_run, holders};
use crate::floor;
use crate::formation::Formation;
use crate::observations::Observations;
use crate::peers::node_reports::ReplicationLag;
use crate::peers::tenant_use::ClusterTenantUse;
use crate::peers::{AgedReport, NodeReports, PeerError, Peers};
use crate::purpose::Purpose;
use crate::removal_signal::{Removal, RemovalSignal};
use crate::retry::not_executed;

/// How often a request that waits for the leader checks whether that node still leads. This is
/// short compared with an election.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Where the leader is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderLocation {
    Local,
    Remote(NodeId),
}

/// Everything that this node can send requests to; cheap to clone. Requests to actors return `None`
/// if their result is not known, and the caller should retry.
#[derive(Clone, Debug)]
pub struct NodeContext {
    pub node: NodeId,
    pub clock: Clock,
    pub purpose: Purpose,
    /// The credentials that the HTTP proxy on the way to the vendor has rejected. Usage reporting
    /// and diagnostics share this record and don't send them again, because repeated failed logins
    /// may lock the account.
    pub rejected_proxy_credentials: RejectedProxyCredentials,
    pub consensus: Consensus,
    pub(crate) proposals: ProposalsHandle,
    pub(crate) allocator: AllocatorHandle,
    pub grantor: GrantorHandle,
    pub journal: JournalHandle,
    pub audit: AuditHandle,
    pub history: HistoryHandle,
    pub peers: Peers,
    pub(crate) removal_signal: RemovalSignal,
    /// Cancelled once this process has had the time to learn that a recovery has left it out.
    pub(crate) first_survey: CancellationToken,
    pub observations: Observations,
    /// How the listeners hide the names and addresses of engines. `None`: they don't.
    pub(crate) pseudonyms: Option<Pseudonyms>,
    pub calendar: Calendar,
    /// `None`: the node has no list of members.
    pub formation: Option<Formation>,
    /// The certificates that the listeners have seen, and those that they reject.
    pub clients: ClientRegistry,
}

impl NodeContext {
    /// Where the leader is: here, if this node leads and reaches a quorum, or at another node that
    /// was in contact recently.
    pub async fn leader(&self) -> Option<LeaderLocation> {
        if self.consensus.has_live_leader().await { self.last_known_leader() } else { None }
    }

    /// A page of this node's activity log, for the leader's recorder.
    pub(crate) async fn read_activity(
        &self,
        request: ActivityRequest,
    ) -> Result<ActivityPage, AskError> {
        denial_log::add_verdicts(self, &request.verdicts);
        let page = self.grantor.read_activity(request).await?;
        Ok(ActivityPage { served_before_seal: self.observations.served_before_seal(), ..page })
    }

    /// The node that leads.
    pub async fn leader_id(&self) -> Option<NodeId> {
        self.leader().await.map(|leader| match leader {
            LeaderLocation::Local => self.node,
            LeaderLocation::Remote(node) => node,
        })
    }

    /// Like [`NodeContext::leader_id`], but `None` if the leader answers that it has lost its quorum.
    /// Such a leader keeps sending heartbeats, so its followers can't tell without asking it.
    pub async fn leader_with_quorum(&self) -> Option<NodeId> {
        let leader = self.leader_id().await?;
        let has_quorum = async { self.peers.has_leader(leader).await.ok() };
        let has_lost_quorum = leader != self.node
            && self.unless_unresponsive(leader, has_quorum).await == Some(false);
        (!has_lost_quorum).then_some(leader)
    }

    /// The same as [`NodeContext::leader`], for callers that can't go on without a leader.
    ///
    /// # Errors
    /// `UNAVAILABLE`: no leader is known.
    pub(crate) async fn require_leader(&self) -> Result<LeaderLocation, Status> {
        self.leader()
            .await
            .ok_or_else(|| not_executed("no leader is known: is a majority of the nodes up?"))
    }

    /// Like `require_leader`, for an operator's order. An order that was sent to a silent
    /// machine has an unknown result and can't be retried, so another node must first answer a probe.
    ///
    /// # Errors
    /// `UNAVAILABLE`: no leader is known, or it does not answer.
    pub async fn require_answering_leader(&self) -> Result<LeaderLocation, Status> {
        let leader = self.require_leader().await?;
        if let LeaderLocation::Remote(node) = leader
            && let Err(error) = self.peers.probe(node).await
            && !error.is_removal()
        {
            return Err(not_executed(format!("the leader can't be reached: {error}")));
        }
        Ok(leader)
    }

    /// The cluster's voters, and whether each one answers this node.
    pub async fn poll_voters(&self) -> VoterHealth {
        self.probe_voters(false).await.0
    }

    /// Like [`NodeContext::poll_voters`], for a page that must not wait for a frozen node. A voter
    /// behind a slow link may count as silent.
    pub async fn survey_voters(&self) -> VoterHealth {
        self.survey_with_stopping().await.0
    }

    /// Like [`NodeContext::survey_voters`]. Also returns the other voters that answer, but are being stopped.
    pub async fn survey_with_stopping(&self) -> (VoterHealth, BTreeSet<NodeId>) {
        self.probe_voters(true).await
    }

    async fn probe_voters(&self, gives_up_early: bool) -> (VoterHealth, BTreeSet<NodeId>) {
        let voters = self.consensus.status().voters.into_keys();
        let probes = voters.map(async |voter| {
            let probe = async { self.peers.probe(voter).await.ok() };
            let answer = async {
                if gives_up_early {
                    self.unless_unresponsive(voter, probe).await
                } else {
                    probe.await
                }
            };
            (voter, if voter == self.node { Some(true) } else { answer.await })
        });
        let answers = join_all(probes).await;
        let stopping = answers.iter().filter(|(_, keeps_running)| *keeps_running == Some(false));
        let reachable = answers.iter().map(|(voter, answer)| (*voter, answer.is_some()));
        (VoterHealth(reachable.collect()), stopping.map(|(voter, _)| *voter).collect())
    }

    /// The members whose addresses this node's `cluster.members` lacks, if it has that list.
    #[must_use]
    pub fn unlisted_members(&self) -> Vec<NodeId> {
        let Some(formation) = &self.formation else { return Vec::new() };
        let status = self.consensus.status();
        let is_listed = |address: &str| {
            formation.members().iter().any(|it| it.as_str().eq_ignore_ascii_case(address))
        };
        let members = status.voters.iter().chain(&status.learners);
        members.filter(|(_, peer)| !is_listed(&peer.address)).map(|(node, _)| *node).collect()
    }

    /// The last known leader, even if it is down. Unlike [`NodeContext::leader`], this does not ask
    /// Raft whether the leader is in contact, which can take long while Raft waits for its disk.
    /// The grantor's requests use this function, because a lease renewal must not be delayed. If
    /// the leader is down, these requests fail.
    fn last_known_leader(&self) -> Option<LeaderLocation> {
        let leadership = self.consensus.leadership();
        let current = leadership.borrow();
        if current.is_leader {
            return Some(LeaderLocation::Local);
        }
        // After this node has lost the leadership, it may still be recorded as the leader.
        let other_leader = current.leader.as_ref().filter(|(node, _)| *node != self.node);
        other_leader.map(|(node, _)| LeaderLocation::Remote(*node))
    }

    /// Asks the leader for a lease of this node.
    pub async fn open_lease(&self, request: OpenLeaseRequest) -> Option<OpenLeaseResponse> {
        // A leader of the former release would open one.
        if floor::is_below(&self.consensus) {
            return None;
        }
        match self.last_known_leader()? {
            LeaderLocation::Local => self.open_lease_as_leader(request).await,
            LeaderLocation::Remote(node) => {
                self.await_leader(node, self.peers.open_lease(node, request)).await
            }
        }
    }

    /// Serves a node's request for a lease. A sole voter leads from its start, when it can't know
    /// yet whether another generation of its cluster grants the same units.
    pub(crate) async fn open_lease_as_leader(
        &self,
        request: OpenLeaseRequest,
    ) -> Option<OpenLeaseResponse> {
        self.first_survey.cancelled().await;
        if self.removal_signal.is_set() {
            return None;
        }
        self.allocator.open_lease(request).await
    }

    /// Sends a heartbeat to the leader, which renews this node's lease.
    pub async fn heartbeat(&self, request: HeartbeatRequest) -> Option<HeartbeatAck> {
        match self.last_known_leader()? {
            LeaderLocation::Local => self.allocator.heartbeat(request).await,
            LeaderLocation::Remote(node) => {
                self.await_leader(node, self.peers.heartbeat(node, request)).await
            }
        }
    }

    /// Asks the leader to change this node's units in the ledger: to allocate more, to take some
    /// back, or to move some to another node.
    pub async fn operate(&self, operation: LedgerOperation) -> Option<OperationResponse> {
        match self.last_known_leader()? {
            LeaderLocation::Local => self.allocator.operate(self.node, operation).await,
            LeaderLocation::Remote(node) => {
                self.await_leader(node, self.peers.operate(node, operation)).await
            }
        }
    }

    /// Commits commands here, or at the leader if that is another node.
    ///
    /// # Errors
    /// `UNAVAILABLE`: no leader, or it is not known whether the commands were committed.
    pub async fn propose(&self, commands: Vec<Command>) -> Result<Vec<CommandOutcome>, Status> {
        floor::check_commands(&self.consensus, &commands)
            .map_err(|error| propose_error_to_status(&error))?;
        // During an upgrade, a command may be too new for some members. The leader checks for that,
        // but it may itself be too old to decode the command. So check here, before sending.
        if let Some(refusals) = self.proposals.refuse_unsupported(&commands) {
            return Ok(refusals);
        }
        match self.require_leader().await? {
            LeaderLocation::Local => self
                .proposals
                .propose(commands)
                .await
                .map_err(|error| propose_error_to_status(&error)),
            LeaderLocation::Remote(node) => Ok(self.peers.propose(node, &commands).await?),
        }
    }

    /// The status report in each node's latest heartbeat to the leader.
    pub async fn node_reports(&self) -> Option<NodeReports> {
        self.reports_and_lag().await.map(|(reports, _)| reports)
    }

    /// Like [`Self::node_reports`], with the present report of this node, as `leasehold status` has it.
    pub async fn reports_with_own(&self) -> Option<NodeReports> {
        let (mut reports, grantor) = tokio::join!(self.node_reports(), self.grantor.status());
        reports.as_mut()?.extend(self.own_report(grantor));
        reports
    }

    /// The grantor's numbers are newer than its last report to the leader. `None` without a lease.
    #[must_use]
    pub fn own_report(
        &self,
        GrantorStatus { epoch, mut report, .. }: GrantorStatus,
    ) -> Option<(NodeId, AgedReport)> {
        report.clock.ms = self.clock.wall_ms();
        self.complete_report(&mut report);
        Some((self.node, AgedReport { epoch: epoch?, age_ms: 0, report }))
    }

    /// Adds what the node knows, and its grantor does not.
    pub(crate) fn complete_report(&self, report: &mut GrantorReport) {
        self.observations.add_to_report(Moment(self.clock.now()), report);
        report.disk_wait_ms =
            u64::try_from(self.consensus.disk_wait().as_millis()).unwrap_or(u64::MAX);
    }

    /// Asks no other node.
    pub async fn node_reports_if_leading(&self) -> Option<NodeReports> {
        self.allocator.node_reports().await
    }

    pub async fn reports_and_lag(&self) -> Option<(NodeReports, ReplicationLag)> {
        // This node's own allocator is asked first. If this node is a leader without a quorum,
        // `leader` returns `None`, but the allocator still has the last reports and their age.
        if let Some(reports) = self.allocator.node_reports().await {
            return Some((reports, self.consensus.status().replication_lag()));
        }
        match self.leader().await? {
            // This node leads, but its allocator doesn't run yet.
            LeaderLocation::Local => None,
            LeaderLocation::Remote(node) => {
                let reports = async { ok_or_log(self.peers.node_reports(node).await) };
                self.unless_unresponsive(node, reports).await
            }
        }
    }

    /// The units that each tenant uses in the cluster. `None`: no leader answers.
    pub async fn tenant_use(&self) -> Option<ClusterTenantUse> {
        match self.leader().await? {
            LeaderLocation::Local => self.sum_tenant_use().await,
            LeaderLocation::Remote(node) => {
                let sums = async { ok_or_log(self.peers.tenant_use(node).await) };
                self.unless_unresponsive(node, sums).await
            }
        }
    }

    /// Like [`Self::tenant_use`], but `None` unless this node leads.
    pub async fn sum_tenant_use(&self) -> Option<ClusterTenantUse> {
        let reports = self.allocator.node_reports().await?;
        let leases =
            self.consensus.read(|replica| ClusterTenantUse::connected_leases(&replica.ledger));
        Some(ClusterTenantUse::sum(&leases, &reports))
    }

    /// Asks a node to return idle units. Returns how many units it will return of each pool (one
    /// feature of one license set).
    pub async fn recall(&self, node: NodeId, recalls: Vec<Recall>) -> Option<Vec<(PoolId, u64)>> {
        if node == self.node {
            return self.grantor.recall(recalls).await.ok();
        }
        ok_or_log(self.peers.recall(node, recalls).await)
    }

    /// All members, and this node.
    pub fn members(&self) -> BTreeSet<NodeId> {
        self.consensus.read(|replica| {
            let members = replica.ledger.nodes().filter(|(_, node)| !node.removed);
            members.map(|(node, _)| node).chain([self.node]).collect()
        })
    }

    /// Sends a request to all members concurrently, including this node. `None`: the node did not
    /// answer.
    pub async fn fan_out<T, F: Future<Output = Option<T>>>(
        &self,
        request: impl Fn(NodeId) -> F,
    ) -> BTreeMap<NodeId, Option<T>> {
        let members = self.members();
        let answers = join_all(members.iter().map(|node| request(*node))).await;
        members.into_iter().zip(answers).collect()
    }

    /// The newest audit entries of a node, which may be this one.
    pub async fn fetch_audit(
        &self,
        node: NodeId,
        request: v1::ListAuditRequest,
    ) -> Option<Vec<v1::AuditEntry>> {
        if node == self.node {
            return self.audit.list(request).await;
        }
        ok_or_log(self.peers.audit(node, request).await)
    }

    /// Which clients hold licenses of a node, which may be this one.
    pub async fn fetch_holders(
        &self,
        node: NodeId,
        request: &v1::ListHoldersRequest,
    ) -> Option<v1::ListHoldersResponse> {
        if node == self.node {
            return holders::local_response(self, request).await;
        }
        ok_or_log(self.peers.holders(node, request.clone()).await)
    }

    /// The sums of the running calls at a node, which may be this one.
    pub(crate) async fn fetch_running_calls(
        &self,
        node: NodeId,
        query: &CallQuery,
    ) -> Option<ClusterCalls> {
        if node == self.node {
            return running_calls::local_response(self, query).await;
        }
        ok_or_log(self.peers.scan_calls(node, query).await)
    }

    /// The last checkouts (requests for license units) that a node has denied.
    pub async fn fetch_denials(
        &self,
        node: NodeId,
        request: &v1::ListDenialsRequest,
    ) -> Option<v1::ListDenialsResponse> {
        if node == self.node {
            return denials::local_response(self, request).await;
        }
        ok_or_log(self.peers.denials(node, request.clone()).await)
    }

    /// The response that a node would give to a checkout now.
    pub async fn dry_run_at(
        &self,
        node: NodeId,
        request: &v1::ExplainRequest,
    ) -> Option<v1::ExplainResponse> {
        if node == self.node {
            return dry_run::local_response(self, request).await;
        }
        ok_or_log(self.peers.dry_run(node, request.clone()).await)
    }

    /// The minute that is still being recorded, as the leader has it, or else as this node has it.
    pub async fn current_history(&self) -> Option<MinuteRecord> {
        if let Some(LeaderLocation::Remote(leader)) = self.last_known_leader()
            && let Some(minute) =
                self.unless_unresponsive(leader, self.fetch_open_minute(leader)).await
        {
            return Some(minute);
        }
        self.history.current_minute().await
    }

    /// A node's copy of the minute that is still being recorded. The node may be this one.
    pub(crate) async fn fetch_open_minute(&self, node: NodeId) -> Option<MinuteRecord> {
        if node == self.node {
            return self.history.current_minute().await;
        }
        ok_or_log(self.peers.open_minute(node).await)
    }

    /// A node's usage journal: the billable usage that the node has counted, and not yet added to
    /// the ledger's totals.
    /// [`JournalHandle::snapshot`] explains `part`.
    pub async fn fetch_journal(&self, node: NodeId, part: u64) -> Option<Journal> {
        if node == self.node {
            return self.journal.snapshot(part).await;
        }
        ok_or_log(self.peers.journal(node, part).await)
    }

    /// Asks a node to add its usage journal to the ledger's totals, before the node is removed. If
    /// the node can't do so, the usage stays on its disk.
    pub(crate) async fn flush_usage(&self, node: NodeId) {
        ok_or_log(self.peers.flush_usage(node).await);
    }

    /// Sends receipts (engines' proofs of their checkouts) to the grantor of the node that has
    /// those checkouts, which may be this node. `HandOver` asks that grantor to transfer the
    /// checkouts to this node, and `Checkin` asks it to end them. Returns one response per receipt,
    /// in order.
    pub(super) async fn send_receipts(
        &self,
        (node, kind): (NodeId, PeerCallKind),
        receipts: Vec<Bytes>,
    ) -> Option<Vec<PeerResponse>> {
        let is_local = node == self.node;
        match kind {
            PeerCallKind::HandOver => {
                let leader =
                    self.consensus.leadership().borrow().leader.as_ref().map(|(id, _)| *id);
                let answers = if is_local {
                    self.grantor.hand_over(receipts, self.node).await.ok()
                } else if let Some(leader) = leader.filter(|id| ![node, self.node].contains(id)) {
                    Box::pin(self.peers.hand_over_or_relay(node, leader, receipts)).await
                } else {
                    ok_or_log(self.peers.hand_over(node, receipts).await)
                };
                Some(answers?.into_iter().map(PeerResponse::HandOver).collect())
            }
            PeerCallKind::Checkin => {
                let ended = if is_local {
                    self.grantor.handle_forwarded_checkins(receipts).await.ok()
                } else {
                    ok_or_log(self.peers.forward_checkins(node, receipts).await)
                };
                Some(ended?.into_iter().map(PeerResponse::ForwardCheckin).collect())
            }
        }
    }

    /// Waits for the response of `leader`, which may take long on slow disks. Gives up once another
    /// node leads, so that the grantor retries there.
    async fn await_leader<T>(
        &self,
        leader: NodeId,
        response: impl Future<Output = Result<T, PeerError>>,
    ) -> Option<T> {
        let replaced = async {
            while self
                .last_known_leader()
                .is_none_or(|known| known == LeaderLocation::Remote(leader))
            {
                tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            answer = response => self.signal_if_removed(answer),
            () = replaced => None,
        }
    }

    /// Returns the leader's response, or `None` after an error. If the error says that this node
    /// was removed, this node ends.
    fn signal_if_removed<T>(&self, answer: Result<T, PeerError>) -> Option<T> {
        if let Err(error) = &answer
            && error.is_removal()
        {
            self.removal_signal.notify(Removal::WhileRunning);
        }
        ok_or_log(answer)
    }
}

/// Returns the response. After an error, logs the cause at debug level and returns `None`: the
/// caller can only retry.
fn ok_or_log<T>(answer: Result<T, PeerError>) -> Option<T> {
    answer.inspect_err(|error| tracing::debug!(%error, "no answer from a peer")).ok()
}

/// Converts a failed proposal to a gRPC status. `NotLeader` is marked as safe to retry.
pub(crate) fn propose_error_to_status(error: &ProposeError) -> Status {
    match error {
        ProposeError::TooLarge { .. } => Status::invalid_argument(error.to_string()),
        ProposeError::BelowFloor { .. } => Status::failed_precondition(error.to_string()),
        ProposeError::NotLeader { .. } => not_executed(error.to_string()),
        ProposeError::Unavailable { .. } | ProposeError::Refused { .. } | ProposeError::Stopped => {
            Status::unavailable(error.to_string())
        }
    }
}
