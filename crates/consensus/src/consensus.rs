//! The node's handle to consensus: start, read, observe, stop.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use leasehold_clock::Clock;
use leasehold_core::id::{Incarnation, NodeId};
use leasehold_core::ledger::Replica;
use leasehold_proto::internal::v1::Header;
use leasehold_proto::internal::v1::raft_server::RaftServer;
use leasehold_storage::{DataDirectory, DirectoryState, Stamped};
use openraft::Instant;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{InitializeError as Refused, RaftError};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;

use crate::config::Config;
use crate::disk::{Disk, Log};
use crate::error::{FatalError, InitializeError, StartError};
use crate::log::LogAdapter;
use crate::machine::{Machine, MachineAdapter};
use crate::peers::{
    Admitted, Certified, ExpectedPeer, LostMembership, Majority, Network, Own, PeerCertificate,
    RaftService, Route, Transport, Wire, server,
};
use crate::status::Status;
use crate::types::{Peer, Raft};
use crate::watchdog::{Leadership, MetricsReceiver, Watchdog};

/// The handle to consensus on one node. All clones of a handle refer to the same consensus.
#[derive(Clone)]
pub struct Consensus {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub(crate) node: NodeId,
    pub(crate) raft: Raft,
    pub(crate) machine: Arc<Machine>,
    standing: watch::Sender<DirectoryState>,
    route: Route,
    leadership: watch::Receiver<Leadership>,
    fatal: watch::Receiver<Option<FatalError>>,
    metrics: MetricsReceiver,
    /// Weak, so that a handle that is left over does not keep the data directory open.
    pub(crate) log: Weak<dyn Log>,
    network: Network,
    pub(crate) majority: Majority,
    /// A peer counts as unreachable if it has answered nothing for this long. The leader counts as
    /// unreachable if no message from it has arrived for this long.
    silence_max: Duration,
    /// Tracks the tasks and stores that have the data directory open. `shutdown` waits for them.
    open: TaskTracker,
    watchdog: Mutex<Option<JoinHandle<()>>>,
}

/// A node's incarnation and membership state, as its data directory's stamp records them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    pub incarnation: Incarnation,
    pub standing: DirectoryState,
}

/// `silence_max` is this many times `election_max`. After a leader's last message, its followers
/// trust the leader for one `election_max`. Then they wait for up to another `election_max` before
/// they start an election.
const ELECTIONS_OF_SILENCE: u32 = 2;

impl Consensus {
    /// Loads the state on disk and starts consensus.
    ///
    /// The ledger is empty until it is rebuilt from the newest snapshot and the log.
    ///
    /// # Errors
    /// The settings can't work, or the state on disk is damaged or belongs to another node.
    pub async fn start(
        config: Config,
        directory: &DataDirectory,
        clock: Clock,
        transport: Transport,
    ) -> Result<Self, StartError> {
        if directory.node() != config.node {
            let (configured, stamped) = (config.node, directory.node());
            return Err(StartError::OtherNode { configured, stamped });
        }
        let disk = Disk {
            log: Arc::new(directory.open_log()?),
            snapshots: Arc::new(directory.open_snapshots()?),
        };
        let (incarnation, standing) = (directory.incarnation(), directory.standing());
        let identity = Identity { incarnation, standing };
        Self::start_on(config, identity, disk, clock, transport).await
    }

    /// Like [`Consensus::start`], but with the caller's stores and network. This is for tests that
    /// run several nodes in one process.
    ///
    /// # Errors
    /// As [`Consensus::start`].
    pub fn start_on(
        config: Config,
        identity: Identity,
        disk: Disk,
        clock: Clock,
        transport: Transport,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        // Boxed, so that the crates that call this don't each compile all of Raft again.
        Box::pin(Self::start_unboxed(config, identity, disk, clock, transport))
    }

    async fn start_unboxed(
        config: Config,
        identity: Identity,
        disk: Disk,
        clock: Clock,
        transport: Transport,
    ) -> Result<Self, StartError> {
        let raft_config = Arc::new(config.to_openraft()?);
        let election_max = Duration::from_millis(config.election_max_ms);
        let silence_max = ELECTIONS_OF_SILENCE * election_max;
        check_coverage(&disk)?;
        let Disk { log, snapshots } = disk;
        let open = TaskTracker::new();
        let machine = Arc::new(Machine::new(clock, config.skip, config.levels));
        let standing = watch::Sender::new(identity.standing);
        let own = Own { node: config.node, incarnation: identity.incarnation };
        let route = Route::new(own, standing.subscribe(), Arc::clone(&machine));
        let watched_snapshots = Arc::clone(&snapshots);
        let adapter =
            MachineAdapter::new(Arc::clone(&machine), snapshots, Arc::clone(&log), open.token());
        let majority = Majority::new(election_max);
        let network = Network::new(route.clone(), transport, majority.clone());
        let raft = Raft::build(
            config.node.0,
            raft_config,
            network.clone(),
            LogAdapter::new(Arc::clone(&log), open.token()),
            adapter,
        )
        .await
        .map_err(|error| match machine.unsupported() {
            Some(unsupported) => StartError::UnsupportedLevel(unsupported),
            None => StartError::Recovery { reason: error.to_string() },
        })?;

        let (leadership, leadership_seen) = watch::channel(Leadership::default());
        let (fatal, fatal_seen) = watch::channel(None);
        let watchdog = Watchdog {
            node: config.node,
            log: Arc::clone(&log),
            snapshots: watched_snapshots,
            raft: raft.clone(),
            stall_max: config.disk_stall_max,
            machine: Arc::clone(&machine),
            metrics: raft.metrics(),
            channels: network.channels(),
            members: BTreeSet::new(),
            leadership,
            fatal,
        };
        let inner = Inner {
            node: config.node,
            metrics: raft.metrics(),
            log: Arc::downgrade(&log),
            network,
            majority,
            silence_max,
            machine,
            standing,
            route,
            leadership: leadership_seen,
            fatal: fatal_seen,
            watchdog: Mutex::new(Some(open.spawn(watchdog.run()))),
            open,
            raft,
        };
        inner.majority.observe(inner.raft.metrics());
        inner.raft.run();
        Ok(Self { inner: Arc::new(inner) })
    }

    /// This node's id.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.inner.node
    }

    /// The time within which the disk completed 9 of 10 of the last syncs of the log.
    #[must_use]
    pub fn usual_sync(&self) -> Option<Duration> {
        self.inner.log.upgrade()?.usual_sync()
    }

    /// Founds a cluster of `members`, which include this node. Call it once in a cluster's life, on
    /// one node.
    ///
    /// # Errors
    /// The node has a log already, or is not among the members.
    pub async fn initialize(&self, members: BTreeMap<NodeId, Peer>) -> Result<(), InitializeError> {
        let members: BTreeMap<u64, Peer> =
            members.into_iter().map(|(node, peer)| (node.0, peer)).collect();
        self.inner.raft.initialize(members).await.map_err(|error| match error {
            RaftError::APIError(Refused::NotAllowed(_)) => InitializeError::AlreadyInitialized,
            RaftError::APIError(Refused::NotInMembers(_)) => {
                InitializeError::NotAMember { node: self.inner.node }
            }
            RaftError::Fatal(_) => InitializeError::Stopped,
        })
    }

    /// Whether this node is part of a founded cluster: it has entries or a vote on disk.
    ///
    /// # Errors
    /// Consensus has stopped on this node.
    pub async fn is_initialized(&self) -> Result<bool, InitializeError> {
        self.inner.raft.is_initialized().await.map_err(|_| InitializeError::Stopped)
    }

    /// Sets the node's membership state. Call it after the data directory has recorded the state.
    pub fn set_standing(&self, standing: DirectoryState) {
        self.inner.standing.send_replace(standing);
    }

    /// The node's membership state, which decides whose messages it accepts.
    #[must_use]
    pub fn standing(&self) -> DirectoryState {
        *self.inner.standing.borrow()
    }

    /// Set if this node belongs to no cluster, but one has called it as a member since the start.
    #[must_use]
    pub fn lost_membership(&self) -> Option<LostMembership> {
        self.inner.route.lost_membership()
    }

    /// Reads the ledger as this node has applied it, which may lag behind the leader. No entry is
    /// applied while `reader` runs, so it must be quick.
    pub fn read<T>(&self, reader: impl FnOnce(&Replica) -> T) -> T {
        self.inner.machine.read(reader)
    }

    /// The number of applied log entries. The number changes only when the effect of the new entry
    /// can already be read.
    #[must_use]
    pub fn subscribe_applied(&self) -> watch::Receiver<u64> {
        self.inner.machine.applied.subscribe()
    }

    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.clone()
    }

    #[must_use]
    pub fn status(&self) -> Status {
        Status::of(&self.inner.metrics.borrow_watched())
    }

    /// Whether this node is a leader that a majority answers, or has recently received a message
    /// from the leader.
    ///
    /// [`Status::leader`] doesn't show this, because it may name a leader that is dead or
    /// unreachable. It changes only with the next election, and a node without a majority can't
    /// start one: it gets no pre-votes.
    pub async fn has_live_leader(&self) -> bool {
        let (leader, is_leader) = {
            let metrics = self.inner.metrics.borrow_watched();
            (metrics.current_leader, metrics.state.is_leader())
        };
        match leader {
            None => false,
            Some(leader) if leader == self.inner.node.0 => {
                is_leader && self.inner.majority.unanswered_for() <= self.inner.silence_max
            }
            Some(_) => {
                // Each message from the leader renews the time of the vote.
                let asked = self.inner.raft.with_raft_state(|state| state.vote_last_modified());
                // The Raft core doesn't answer this question while it waits for its disk. The
                // timeout keeps the caller from waiting for the disk, too.
                let last = tokio::time::timeout(self.inner.silence_max, asked).await;
                let last = last.ok().and_then(Result::ok).flatten();
                last.is_some_and(|at| at.elapsed() <= self.inner.silence_max)
            }
        }
    }

    /// On the leader: this node, and the nodes that answered within twice the longest election
    /// wait. On other nodes: only this node.
    #[must_use]
    pub fn answering(&self) -> BTreeSet<NodeId> {
        let metrics = self.inner.metrics.borrow_watched();
        let answered = metrics.heartbeat.iter().flatten().filter(|(_, at)| {
            at.is_some_and(|at| at.into_inner().elapsed() <= self.inner.silence_max)
        });
        answered.map(|(node, _)| NodeId(*node)).chain([self.inner.node]).collect()
    }

    /// Resolves when consensus fails on this node, and never otherwise. The process must then end
    /// with a failure, so that its supervisor restarts it.
    pub async fn fatal(&self) -> FatalError {
        let mut fatal = self.inner.fatal.clone();
        let failed = fatal.wait_for(Option::is_some).await.ok().and_then(|cause| cause.clone());
        match failed {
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

    /// The gRPC service that receives the other nodes' messages. `certified` reads the certificate
    /// of a connection. `admitted` records that this node has become a member.
    #[must_use]
    pub fn peer_service(
        &self,
        certified: Certified,
        admitted: Admitted,
    ) -> RaftServer<RaftService> {
        server(self.inner.route.clone(), self.inner.raft.clone(), certified, admitted)
    }

    /// A member's address, as the newest membership in this node's log gives it.
    #[must_use]
    pub fn address(&self, node: NodeId) -> Option<String> {
        let metrics = self.inner.metrics.borrow_watched();
        let peer = metrics.membership_config.membership().get_node(&node.0);
        peer.map(|peer| peer.address.clone())
    }

    /// The channel that carries Raft's messages to a member, now or after an election.
    #[must_use]
    pub fn raft_channel(&self, node: NodeId) -> Option<Wire> {
        let peer = self.inner.majority.peer(node.0)?;
        self.inner.network.wire(node.0, &peer).ok()
    }

    /// The header of a message to member `to`. `None` if this node or `to` is no member.
    #[must_use]
    pub fn header(&self, to: NodeId) -> Option<Header> {
        let metrics = self.inner.metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let incarnation = membership.get_node(&to.0).map(|peer| peer.incarnation)?;
        self.inner.route.header(to, incarnation)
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
        self.inner.route.check(header, certificate)
    }

    /// What a peer's certificate must match: `node` and this node's cluster. `None` matches any.
    #[must_use]
    pub fn expected(&self, node: Option<NodeId>) -> ExpectedPeer {
        self.inner.route.expected(node)
    }

    /// Checks the sender of a request that has no header. `claimed` is the node id that the request
    /// gives for its sender. Returns the sender's id, if it is known.
    ///
    /// # Errors
    /// The certificate names no node, another node or another cluster.
    pub fn check_caller(
        &self,
        certificate: Option<&PeerCertificate>,
        claimed: Option<NodeId>,
    ) -> Result<Option<NodeId>, tonic::Status> {
        self.inner.route.check_caller(certificate, claimed)
    }

    /// Stops consensus. On return everything is on disk and the data directory is closed.
    pub async fn shutdown(&self) {
        if let Err(error) = self.inner.raft.shutdown().await {
            tracing::error!(%error, "the Raft core failed while it was stopping");
        }
        // `None` if an earlier call has already stopped the watchdog.
        let watchdog = self.inner.watchdog.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(Err(error)) = async { Some(watchdog?.await) }.await {
            tracing::error!(%error, "the watchdog of the Raft core failed while it was stopping");
        }
        self.inner.open.close();
        self.inner.open.wait().await;
    }
}

/// Checks that no part of the state on disk is missing. Log entries are purged only after a
/// snapshot contains them. If that snapshot is gone, a part of the ledger is lost. The node must
/// then not start, because its ledger would lack that part.
fn check_coverage(disk: &Disk) -> Result<(), StartError> {
    // Every entry after entry 0 is written after a vote. So a log with such an entry, but without a
    // vote, has lost the vote. Entry 0 names the founding members, and is written before any vote.
    if disk.log.last()?.is_some_and(|(index, _)| index > 0) && disk.log.vote()?.is_none() {
        return Err(StartError::VoteMissing);
    }
    let Some(purged) = disk.log.purged()?.map(|purged| purged.index) else { return Ok(()) };
    let newest = disk.snapshots.newest(Some(purged))?.map(|snapshot| snapshot.index);
    if newest >= Some(purged) {
        return Ok(());
    }
    Err(StartError::SnapshotMissing { purged, newest })
}

impl std::fmt::Debug for Consensus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Consensus").field("node", &self.inner.node).finish_non_exhaustive()
    }
}
