//! [`Consensus`], the handle to one node's Raft instance. The rest of the node uses it to start and
//! stop Raft, to read the replicated state, and to watch who leads.
//!
//! The replicated state is the *ledger*: the record of which node may grant how many license units.
//! A node's *incarnation* is the random id of its data directory, so it changes if the disk is
//! lost.
//!
//! Further methods are in `proposal.rs` (writes), `membership.rs` (membership changes and
//! leadership transfer) and `watchdog.rs` (health checks).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use leasehold_clock::Clock;
use leasehold_ledger::Replica;
use leasehold_ledger::id::{ClusterId, Incarnation, NodeId};
use leasehold_storage::{DataDirectory, MembershipState, MembershipStore};
use leasehold_wire::internal::v1::Header;
use leasehold_wire::internal::v1::raft_server::RaftServer;
use openraft::Instant;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{InitializeError as RaftInitializeError, RaftError};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;

use crate::config::ConsensusConfig;
use crate::disk::{LogStorage, RaftStores};
use crate::error::{ConsensusStartError, FatalError, InitializeError};
use crate::log::LogAdapter;
use crate::peers::{
    AdmissionCallback, ExpectedPeer, LocalNodeIdentity, LostMembership, PeerAuthenticator,
    PeerCertificate, PeerCertificateExtractor, PeerChannelFactory, PeerGrpcChannel, PeerNetwork,
    QuorumMonitor, RaftService, new_raft_server,
};
use crate::recovery::Participation;
use crate::state_machine::{LedgerStateMachine, StateMachineAdapter};
use crate::status::{ConsensusStatus, read_raft_state};
use crate::types::{Peer, Raft};
use crate::watchdog::{Leadership, MetricsReceiver, RaftWatchdog};

/// The handle to consensus on one node. All clones of a handle refer to the same consensus.
#[derive(Clone)]
pub struct Consensus {
    pub(crate) inner: Arc<ConsensusInner>,
}

pub(crate) struct ConsensusInner {
    pub(crate) node: NodeId,
    pub(crate) raft: Raft,
    pub(crate) participation: Participation,
    pub(crate) machine: Arc<LedgerStateMachine>,
    membership_state: watch::Sender<MembershipState>,
    authenticator: PeerAuthenticator,
    leadership: watch::Receiver<Leadership>,
    fatal: watch::Receiver<Option<FatalError>>,
    metrics: MetricsReceiver,
    /// Weak, so that a handle that is left over does not keep the data directory open.
    pub(crate) log: Weak<dyn LogStorage>,
    pub(crate) network: PeerNetwork,
    pub(crate) faster_followers: watch::Receiver<BTreeSet<NodeId>>,
    pub(crate) quorum: QuorumMonitor,
    /// A peer counts as unreachable if it has not responded for this long. The leader counts as
    /// unreachable if no message from it has arrived for this long.
    unreachable_timeout: Duration,
    /// Tracks the tasks and stores that have the data directory open. `shutdown` waits for them.
    store_users: TaskTracker,
    watchdog: Mutex<Option<JoinHandle<()>>>,
}

/// A node's incarnation and membership state, as its directory metadata records them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DirectoryIdentity {
    pub incarnation: Incarnation,
    pub membership_state: MembershipState,
}

/// `unreachable_timeout` as a multiple of the longest election timeout, `election_max`. After the
/// leader's last message, followers reject other candidates for one `election_max`. Then they wait
/// for up to another `election_max` before they start an election.
const UNREACHABLE_AFTER_ELECTION_TIMEOUTS: u32 = 2;

impl Consensus {
    /// Loads the state on disk and starts consensus.
    ///
    /// The ledger is empty until it is rebuilt from the newest snapshot and the log.
    ///
    /// # Errors
    /// The settings can't work, or the state on disk is damaged or belongs to another node.
    pub async fn start(
        config: ConsensusConfig,
        directory: &DataDirectory,
        clock: Clock,
        transport: PeerChannelFactory,
    ) -> Result<Self, ConsensusStartError> {
        if directory.node() != config.node {
            return Err(ConsensusStartError::OtherNode {
                configured: config.node,
                stored: directory.node(),
            });
        }
        let stores = RaftStores::open(directory)?;
        let identity = DirectoryIdentity {
            incarnation: directory.incarnation(),
            membership_state: directory.membership_state(),
        };
        Self::start_with_stores(config, identity, stores, clock, transport).await
    }

    /// Like [`Consensus::start`], but with the caller's stores and network. This is for tests that
    /// run several nodes in one process.
    ///
    /// # Errors
    /// As [`Consensus::start`].
    pub fn start_with_stores(
        config: ConsensusConfig,
        identity: DirectoryIdentity,
        stores: RaftStores,
        clock: Clock,
        transport: PeerChannelFactory,
    ) -> BoxFuture<'static, Result<Self, ConsensusStartError>> {
        // Boxed, so that the crates that call this don't each compile all of Raft again.
        Box::pin(Self::start_unboxed(config, identity, stores, clock, transport))
    }

    async fn start_unboxed(
        config: ConsensusConfig,
        identity: DirectoryIdentity,
        stores: RaftStores,
        clock: Clock,
        transport: PeerChannelFactory,
    ) -> Result<Self, ConsensusStartError> {
        let raft_config = Arc::new(config.to_openraft()?);
        let election_max = Duration::from_millis(config.election_max_ms);
        check_stores_complete(&stores)?;
        let RaftStores { log, snapshots } = stores;
        let store_users = TaskTracker::new();
        let machine = Arc::new(LedgerStateMachine::new(clock, config.skip, config.levels));
        let membership_state = watch::Sender::new(identity.membership_state);
        let local = LocalNodeIdentity { node: config.node, incarnation: identity.incarnation };
        let authenticator =
            PeerAuthenticator::new(local, membership_state.subscribe(), Arc::clone(&machine))
                .sealed_if(config.participation == Participation::Sealed);
        let quorum = QuorumMonitor::new(election_max);
        let network = PeerNetwork::new(authenticator.clone(), transport, quorum.clone());
        let log_adapter = LogAdapter::new(Arc::clone(&log), store_users.token())
            .with_pacer(network.pacer.clone());
        let machine_adapter = StateMachineAdapter::new(
            Arc::clone(&machine),
            Arc::clone(&snapshots),
            Arc::clone(&log),
            store_users.token(),
        );
        let raft =
            Raft::build(config.node.0, raft_config, network.clone(), log_adapter, machine_adapter)
                .await
                .map_err(|error| recovery_error(&machine, &error))?;

        let watchdog = RaftWatchdog {
            node: config.node,
            log: Arc::clone(&log),
            snapshots,
            raft: raft.clone(),
            stall_timeout: config.disk_stall_timeout,
            machine: Arc::clone(&machine),
            metrics: raft.metrics(),
            network: network.clone(),
            members: BTreeSet::new(),
            participation: config.participation,
            store_users: store_users.clone(),
            leadership: watch::Sender::default(),
            faster_followers: watch::Sender::default(),
            fatal: watch::Sender::default(),
        };
        let inner = ConsensusInner {
            node: config.node,
            participation: config.participation,
            metrics: raft.metrics(),
            log: Arc::downgrade(&log),
            network,
            quorum,
            unreachable_timeout: UNREACHABLE_AFTER_ELECTION_TIMEOUTS * election_max,
            machine,
            membership_state,
            authenticator,
            leadership: watchdog.leadership.subscribe(),
            faster_followers: watchdog.faster_followers.subscribe(),
            fatal: watchdog.fatal.subscribe(),
            watchdog: Mutex::new(Some(store_users.spawn(watchdog.run()))),
            store_users,
            raft,
        };
        Ok(Self::start_core(inner))
    }

    fn start_core(inner: ConsensusInner) -> Self {
        inner.quorum.attach_metrics(inner.raft.metrics());
        inner.raft.run();
        Self { inner: Arc::new(inner) }
    }

    /// This node's id.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.inner.node
    }

    /// The 90th percentile of the log's recent fsync latencies.
    #[must_use]
    pub fn sync_latency_p90(&self) -> Option<Duration> {
        self.inner.log.upgrade()?.sync_latency_p90()
    }

    /// Bootstraps a cluster of `members`, which include this node. Call it once in a cluster's
    /// life, on one node.
    ///
    /// # Errors
    /// The node has a log already, or is not among the members.
    pub async fn initialize(&self, members: BTreeMap<NodeId, Peer>) -> Result<(), InitializeError> {
        let members: BTreeMap<u64, Peer> =
            members.into_iter().map(|(node, peer)| (node.0, peer)).collect();
        self.inner.raft.initialize(members).await.map_err(|error| match error {
            RaftError::APIError(RaftInitializeError::NotAllowed(_)) => {
                InitializeError::AlreadyInitialized
            }
            // All founding members vote, so only an empty membership is invalid.
            RaftError::APIError(
                RaftInitializeError::NotInMembers(_) | RaftInitializeError::InvalidMembership(_),
            ) => InitializeError::NotAMember { node: self.inner.node },
            RaftError::Fatal(_) => InitializeError::Stopped,
        })
    }

    /// Whether this node is part of a bootstrapped cluster: it has entries or a vote on disk.
    ///
    /// # Errors
    /// Consensus has stopped on this node.
    pub async fn is_initialized(&self) -> Result<bool, InitializeError> {
        self.inner.raft.is_initialized().await.map_err(|_| InitializeError::Stopped)
    }

    /// Sets the node's membership state. Call it after the data directory has recorded the state.
    pub fn set_membership_state(&self, membership_state: MembershipState) {
        self.inner.membership_state.send_replace(membership_state);
    }

    /// The node's membership state, which decides whose messages it accepts.
    #[must_use]
    pub fn membership_state(&self) -> MembershipState {
        *self.inner.membership_state.borrow()
    }

    /// Returns `Some` if this node has lost its data: it belongs to no cluster, but a cluster has
    /// addressed it as a member since the process started.
    #[must_use]
    pub fn lost_membership(&self) -> Option<LostMembership> {
        self.inner.authenticator.lost_membership()
    }

    /// Notes that an authenticated node of `cluster` expects a member at this node's address.
    pub fn note_caller(&self, cluster: ClusterId) {
        self.inner.authenticator.note_caller(cluster);
    }

    /// The cluster that has called a member at this node's address in the last minute.
    #[must_use]
    pub fn recent_caller(&self) -> Option<ClusterId> {
        self.inner.authenticator.recent_caller()
    }

    /// Reads the ledger as this node has applied it, which may lag behind the leader. No entry is
    /// applied while `reader` runs, so it must be quick.
    pub fn read<T>(&self, reader: impl FnOnce(&Replica) -> T) -> T {
        self.inner.machine.read(reader)
    }

    /// The node's name for people, or else its id. Don't call this inside [`Consensus::read`].
    #[must_use]
    pub fn node_name(&self, node: NodeId) -> String {
        self.read(|replica| replica.ledger.node_name(node))
    }

    /// Like [`Consensus::read`], for a `reader` whose time grows with the ledger. It gets a copy, so leases are renewed meanwhile.
    pub fn read_copy<T>(&self, reader: impl FnOnce(&Replica) -> T) -> T {
        reader(&self.read(Replica::clone))
    }

    /// Watches the number of applied log entries. The number changes only after the effect of the
    /// new entry is visible to [`Consensus::read`].
    #[must_use]
    pub fn subscribe_applied(&self) -> watch::Receiver<u64> {
        self.inner.machine.applied.subscribe()
    }

    /// Watches who leads.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.clone()
    }

    /// The current term, leader, log indexes and members.
    #[must_use]
    pub fn status(&self) -> ConsensusStatus {
        ConsensusStatus::from_metrics(&self.inner.metrics.borrow_watched())
    }

    /// Whether this node is a leader that a quorum acknowledges, or a follower that has recently
    /// received a message from the leader.
    ///
    /// [`ConsensusStatus::leader`] may name a leader that is dead or unreachable, because that
    /// field changes only with the next election. A node that can't reach a quorum gets no
    /// pre-votes, so it never starts an election.
    pub async fn has_live_leader(&self) -> bool {
        let (leader, is_leader) = {
            let metrics = self.inner.metrics.borrow_watched();
            (metrics.current_leader, metrics.state.is_leader())
        };
        match leader {
            None => false,
            Some(leader) if leader == self.inner.node.0 => {
                is_leader
                    && self.inner.quorum.time_since_quorum_ack() <= self.inner.unreachable_timeout
            }
            Some(_) => {
                let query = read_raft_state(&self.inner.raft, |state| state.last_leader_contact());
                // The Raft core doesn't respond while it waits for its disk. The timeout keeps the
                // caller from waiting for the disk, too.
                let response = tokio::time::timeout(self.inner.unreachable_timeout, query).await;
                let last_contact = response.ok().flatten().flatten();
                last_contact.is_some_and(|at| at.elapsed() < self.inner.unreachable_timeout)
            }
        }
    }

    /// On the leader: this node, and the nodes that have responded within twice the longest
    /// election timeout. On other nodes: only this node.
    #[must_use]
    pub fn reachable_nodes(&self) -> BTreeSet<NodeId> {
        let metrics = self.inner.metrics.borrow_watched();
        let responsive = metrics.heartbeat.iter().flatten().filter(|(_, acked_at)| {
            acked_at.is_some_and(|acked_at| {
                acked_at.into_inner().elapsed() <= self.inner.unreachable_timeout
            })
        });
        responsive.map(|(node, _)| NodeId(*node)).chain([self.inner.node]).collect()
    }

    /// On the leader: for how long `node` has not responded to it. Zero on other nodes.
    #[must_use]
    pub fn silence_of(&self, node: NodeId) -> Duration {
        self.inner.quorum.time_since_ack_of(node.0)
    }

    /// Resolves when consensus fails on this node, and never otherwise. The process must then exit
    /// with a failure, so that its supervisor restarts it.
    pub async fn wait_for_failure(&self) -> FatalError {
        let mut fatal = self.inner.fatal.clone();
        let failure = fatal.wait_for(Option::is_some).await.ok().and_then(|cause| cause.clone());
        match failure {
            Some(cause) => cause,
            // The watchdog ended on request, not because of a failure.
            None => std::future::pending().await,
        }
    }

    /// Why consensus has failed on this node, if it has.
    #[must_use]
    pub fn failure(&self) -> Option<FatalError> {
        self.inner.fatal.borrow().clone()
    }

    /// The gRPC service that receives the other nodes' messages. `extract_certificate` reads the
    /// certificate of a connection. `on_admitted` records that this node has become a member.
    #[must_use]
    pub fn peer_service(
        &self,
        extract_certificate: PeerCertificateExtractor,
        on_admitted: AdmissionCallback,
    ) -> RaftServer<RaftService> {
        new_raft_server(
            self.inner.authenticator.clone(),
            self.inner.raft.clone(),
            &self.inner.network,
            extract_certificate,
            on_admitted,
        )
    }

    /// A member's address, as the newest membership in this node's log or a redirect gives it.
    #[must_use]
    pub fn address(&self, node: NodeId) -> Option<String> {
        let metrics = self.inner.metrics.borrow_watched();
        let recorded = metrics.membership_config.membership().get_node(&node.0)?;
        let moved = self.inner.network.redirects.follow(node.0, recorded);
        Some(moved.map_or_else(|| recorded.address.clone(), |peer| peer.address))
    }

    /// Sends this node's messages for a member to `address`, until the member's recorded address changes.
    pub fn redirect(&self, node: NodeId, address: &str) {
        let Some(recorded) = self.inner.quorum.peer(node.0) else { return };
        tracing::info!(%node, address, "a member answers at a new address");
        self.inner.network.redirects.insert(node.0, &recorded, address.to_owned());
    }

    /// The channel for Raft's messages to a member. A follower can use it to keep the connection
    /// open, so that the connection is ready at the next election.
    #[must_use]
    pub fn raft_channel(&self, node: NodeId) -> Option<PeerGrpcChannel> {
        let peer = self.inner.quorum.peer(node.0)?;
        self.inner.network.peer_channel(node.0, &peer).ok()
    }

    /// The header of a message to member `to`. `None` if this node or `to` is not a member.
    #[must_use]
    pub fn header_for(&self, to: NodeId) -> Option<Header> {
        let metrics = self.inner.metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let incarnation = membership.get_node(&to.0).map(|peer| peer.incarnation)?;
        self.inner.authenticator.header_for(to, incarnation)
    }

    /// Checks that a message has a valid sender and is meant for this node.
    ///
    /// # Errors
    /// The message is for another node, or its sender is rejected. The status says why.
    pub fn check_header(
        &self,
        header: Option<&Header>,
        certificate: Option<&PeerCertificate>,
    ) -> Result<(), tonic::Status> {
        self.inner.authenticator.check_header(header, certificate)
    }

    /// The identity that a peer's certificate must name: `node` and this node's cluster. If `node`
    /// is `None`, any node matches.
    #[must_use]
    pub fn expected_peer(&self, node: Option<NodeId>) -> ExpectedPeer {
        self.inner.authenticator.expected_peer(node)
    }

    /// Checks the sender of a request that has no header. `declared_sender` is the node id that the
    /// request gives for its sender. Returns the sender's id, if it is known.
    ///
    /// # Errors
    /// The certificate names no node, another node or another cluster.
    pub fn check_caller(
        &self,
        certificate: Option<&PeerCertificate>,
        declared_sender: Option<NodeId>,
    ) -> Result<Option<NodeId>, tonic::Status> {
        self.inner.authenticator.check_caller(certificate, declared_sender)
    }

    /// Stops sending and accepting Raft messages, at once and for good. Call it first after a fatal
    /// error, so that the other nodes can elect a leader while this one shuts down.
    pub fn disconnect(&self) {
        self.inner.network.close();
    }

    /// Stops consensus. On return everything is on disk and the data directory is closed.
    pub async fn shutdown(&self) {
        // This comes first, because it tells the watchdog that the core stops on request.
        self.inner.store_users.close();
        self.disconnect();
        if let Err(error) = self.inner.raft.shutdown().await {
            tracing::error!(%error, "the Raft core failed while it was stopping");
        }
        // `None` if an earlier call has already stopped the watchdog.
        let watchdog = self.inner.watchdog.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(watchdog) = watchdog
            && let Err(error) = watchdog.await
        {
            tracing::error!(%error, "the watchdog of the Raft core failed while it was stopping");
        }
        self.inner.store_users.wait().await;
    }
}

/// Explains why openraft could not load the state on disk. If the ledger's format is too new or too
/// old for this build, that is the real cause, and openraft's error is only its effect.
fn recovery_error(machine: &LedgerStateMachine, error: &impl ToString) -> ConsensusStartError {
    match machine.unsupported_level() {
        Some(unsupported) => ConsensusStartError::UnsupportedLevel(unsupported),
        None => ConsensusStartError::Recovery { reason: error.to_string() },
    }
}

/// Checks that neither the vote nor a needed snapshot is missing from the disk.
///
/// Log entries are purged only after a snapshot contains them. If this snapshot is gone, a part of
/// the ledger is lost, and the node must not start.
fn check_stores_complete(stores: &RaftStores) -> Result<(), ConsensusStartError> {
    // Every entry after entry 0 is written after a vote. So a log with such an entry, but without a
    // vote, has lost the vote. Entry 0 names the initial members, and is written before any vote.
    if stores.log.last()?.is_some_and(|(index, _)| index > 0) && stores.log.vote()?.is_none() {
        return Err(ConsensusStartError::VoteMissing);
    }
    let Some(purged) = stores.log.purged()?.map(|purged| purged.index) else { return Ok(()) };
    let newest = stores.snapshots.newest(Some(purged))?.map(|snapshot| snapshot.index);
    if newest >= Some(purged) {
        return Ok(());
    }
    Err(ConsensusStartError::SnapshotMissing { purged, newest })
}

impl std::fmt::Debug for Consensus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Consensus").field("node", &self.inner.node).finish_non_exhaustive()
    }
}
