//! A node of the members simulator: its in-memory data directory, and its process while it runs.
//!
//! A process is the real `Member` of the product (Raft, membership, and the *grantor* that grants
//! license units to engines), wired to a simulated disk, network and clock. The directory outlives
//! its processes. Steps of the simulator crash, copy, restore or replace it.

use std::future::ready;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context;
use leasehold_actor::CancellationToken;
use leasehold_clock::{Clock, SimulatedClock};
use leasehold_consensus::testing::MemoryDisk;
use leasehold_consensus::{
    Consensus, ConsensusConfig, DirectoryIdentity, LogEnd, Peer, PeerChannelError, RaftStores,
    SnapshotStorage,
};
use leasehold_grantor::GrantorConfig;
use leasehold_history::calendar::Calendar;
use leasehold_leader::recovery::Seal;
use leasehold_ledger::command::Announcement;
use leasehold_ledger::id::{Incarnation, NodeId, ProcessId};
use leasehold_node::actors::grantor::GrantorIdentity;
use leasehold_node::formation::Formation;
use leasehold_node::member::{Member, MemberParts};
use leasehold_node::peers::Dialer;
use leasehold_node::purpose::Purpose;
use leasehold_node::recovery::prepare_start;
use leasehold_storage::{
    InvalidMembershipTransition, MembershipState, MembershipStore, OnDurable, OpenError, Snapshot,
    StorageError,
};
use leasehold_types::limits::PREDECESSORS_MAX;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::http;
use tower::ServiceExt;
use tower::util::BoxCloneSyncService;

use crate::engines::{GrantorEndpoint, vendor_key};
use crate::formation::ClusterSection;
use crate::network::MemoryNetwork;
use crate::upgrades::SoftwareVersion;
use crate::world::timings;

/// A data directory with its log, snapshots and metadata. Unlike the log, the metadata needs no
/// sync.
#[derive(Clone)]
pub(crate) struct MemoryDirectory {
    pub(crate) disk: MemoryDisk,
    /// The random id of the directory. A node that lost its disk returns with another one.
    pub(crate) incarnation: Incarnation,
    /// Whether the node believes that every other process of the directory has ended, even if its
    /// lock does not prove that. It is set only under the bug `DuplicateProcessesFight`.
    pub(crate) assumes_others_ended: bool,
    /// Whether a resumed survivor uses its old generation. It is set only under the bug
    /// `KeepsGeneration`.
    pub(crate) keeps_generation: bool,
    pub(crate) site: &'static str,
    /// `None`: operators found and join the cluster.
    pub(crate) cluster_section: Option<ClusterSection>,
    metadata: Arc<Mutex<MemoryMetadata>>,
}

#[derive(Clone)]
struct MemoryMetadata {
    membership_state: MembershipState,
    /// The processes that used the directory, from the last one that opened a lease on.
    processes: Vec<ProcessId>,
    /// Whether the directory was restored from a backup, and no lease was opened since.
    is_restored: bool,
    seal: Option<Vec<u8>>,
    /// The membership state from before the first seal.
    unsealed_state: Option<MembershipState>,
    /// The crash points around writes of this metadata until the power fails. 0: it does not fail.
    crash_countdown: u64,
}

pub(crate) struct MemberNode {
    pub(crate) id: u64,
    pub(crate) address: String,
    /// The old address of a node that has moved. The node can be reached there, too, until the
    /// cluster knows the new address.
    pub(crate) old_address: Option<String>,
    /// The address that the operator has configured.
    pub(crate) advertised_address: String,
    pub(crate) directory: MemoryDirectory,
    /// The installed version of the software.
    pub(crate) build: SoftwareVersion,
    pub(crate) process: Option<MemberProcess>,
    /// Whether the directory has everything that the node ever acknowledged.
    pub(crate) has_intact_disk: bool,
    /// A copy of the directory from an earlier time.
    pub(crate) backup: Option<MemoryDirectory>,
}

pub(crate) struct MemberProcess {
    pub(crate) number: u64,
    pub(crate) member: Member,
    pub(crate) directory: MemoryDirectory,
    /// The index of the first entry that was not yet compared with those of the other nodes.
    pub(crate) next_index_to_compare: u64,
    clock: Clock,
    stop: CancellationToken,
}

/// Writes the directory's metadata, and the snapshot of a recovery, for a process, as long as that
/// process runs.
#[derive(Clone)]
pub(crate) struct MemoryMetadataWriter {
    node: NodeId,
    process: u64,
    directory: MemoryDirectory,
    network: MemoryNetwork,
}

impl MemoryDirectory {
    pub(crate) fn new(
        disk: MemoryDisk,
        incarnation: Incarnation,
        membership_state: MembershipState,
    ) -> Self {
        let metadata = MemoryMetadata {
            membership_state,
            processes: Vec::new(),
            is_restored: false,
            seal: None,
            unsealed_state: None,
            crash_countdown: 0,
        };
        let metadata = Arc::new(Mutex::new(metadata));
        Self {
            disk,
            incarnation,
            assumes_others_ended: false,
            keeps_generation: false,
            site: "east",
            cluster_section: None,
            metadata,
        }
    }

    pub(crate) fn is_witness(&self) -> bool {
        self.site == "witness"
    }

    pub(crate) fn membership_state(&self) -> MembershipState {
        self.metadata().membership_state
    }

    pub(crate) fn set_membership_state(&self, membership_state: MembershipState) {
        self.metadata().membership_state = membership_state;
    }

    /// The directory as a power cut leaves it. The crashed process keeps the old instance, which no
    /// other process can see.
    pub(crate) fn crash(&self) -> Self {
        let metadata = Arc::new(Mutex::new(self.metadata().clone()));
        Self { disk: self.disk.crash(), metadata, ..self.clone() }
    }

    /// A copy of the directory at another place. There, the lock can't prove that earlier processes
    /// have ended.
    pub(crate) fn copy(&self) -> Self {
        let copy = self.crash();
        copy.metadata().processes.clear();
        copy
    }

    /// Marks the directory as restored from a backup, as `serve --restored` does.
    pub(crate) fn mark_restored(self) -> Self {
        self.metadata().is_restored = true;
        self
    }

    /// Whether the directory was restored, and no lease was opened since.
    pub(crate) fn is_restored(&self) -> bool {
        self.metadata().is_restored
    }

    /// Whether a recovery has recorded its choice here.
    pub(crate) fn is_resumed(&self) -> bool {
        let seal = self.metadata().seal.as_deref().and_then(Seal::from_bytes);
        seal.is_some_and(|seal| seal.choice.is_some())
    }

    /// Makes the power fail at the `count`th crash point of a recovery, a founding or a join. There
    /// is one before and one after each write.
    pub(crate) fn crash_at_write(&self, count: u64) {
        self.metadata().crash_countdown = count;
    }

    /// The metadata and the stores for a new process, with crash points around each snapshot.
    pub(crate) fn open_for_recovery(
        &self,
        node: NodeId,
        process: u64,
        network: &MemoryNetwork,
    ) -> (MemoryMetadataWriter, RaftStores) {
        network.begin_process(process);
        let writer = MemoryMetadataWriter {
            node,
            process,
            directory: self.clone(),
            network: network.clone(),
        };
        let stores = RaftStores { snapshots: Arc::new(writer.clone()), ..self.disk.open() };
        (writer, stores)
    }

    /// Records that process `number` uses the directory. Returns the processes that have certainly
    /// ended.
    fn register_process(&self, number: u64) -> Vec<ProcessId> {
        let mut metadata = self.metadata();
        let ended_processes = metadata.processes.clone();
        metadata.processes.push(process_id(number));
        if self.assumes_others_ended {
            let others = number.saturating_sub(ASSUMED_ENDED_RANGE)..=number + ASSUMED_ENDED_RANGE;
            return others.filter(|other| *other != number).map(process_id).collect();
        }
        ended_processes
    }

    /// Records that `process` has opened a lease. Earlier processes are then forgotten.
    fn record_opened(&self, process: ProcessId) {
        let mut metadata = self.metadata();
        metadata.processes = vec![process];
        metadata.is_restored = false;
    }

    fn metadata(&self) -> MutexGuard<'_, MemoryMetadata> {
        self.metadata.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Under the bug `DuplicateProcessesFight`, a process assumes that this many processes before it,
/// and as many after it, have ended.
const ASSUMED_ENDED_RANGE: u64 = PREDECESSORS_MAX as u64 / 2;

pub(crate) fn process_id(number: u64) -> ProcessId {
    ProcessId(u128::from(number).to_be_bytes())
}

impl MemoryMetadataWriter {
    /// The process may crash just before the write, or just after it.
    fn write(&self, write: impl FnOnce()) -> Result<(), OpenError> {
        self.pass_crash_point()?;
        write();
        self.pass_crash_point()
    }

    fn pass_crash_point(&self) -> Result<(), OpenError> {
        let mut metadata = self.directory.metadata();
        if metadata.crash_countdown == 1 {
            self.network.end_process(self.process);
        }
        metadata.crash_countdown = metadata.crash_countdown.saturating_sub(1);
        if self.network.is_running(self.process) {
            return Ok(());
        }
        let source = std::io::Error::other("the process has ended");
        Err(OpenError::Io { path: format!("n{}", self.node).into(), operation: "writing", source })
    }
}

impl SnapshotStorage for MemoryMetadataWriter {
    fn save(&self, index: u64, content: Vec<u8>, on_durable: OnDurable) {
        // Without its callback, the writer learns that the write has failed.
        if self.write(|| self.directory.disk.save(index, content, Box::new(drop))).is_ok() {
            on_durable(Ok(()));
        }
    }

    fn newest(&self, purged: Option<u64>) -> Result<Option<Snapshot>, StorageError> {
        self.directory.disk.newest(purged)
    }
}

impl std::fmt::Debug for MemoryMetadataWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MemoryMetadataWriter").field("node", &self.node).finish_non_exhaustive()
    }
}

impl MembershipStore for MemoryMetadataWriter {
    fn node(&self) -> NodeId {
        self.node
    }

    fn membership_state(&self) -> MembershipState {
        self.directory.membership_state()
    }

    fn set_membership_state(&mut self, membership_state: MembershipState) -> Result<(), OpenError> {
        // A join counts its writes among the crash points of the network.
        self.network.survives_crash_point(self.process);
        let written = self.write(|| self.directory.set_membership_state(membership_state));
        self.network.survives_crash_point(self.process);
        written
    }

    fn read_seal(&self) -> Result<Option<Vec<u8>>, OpenError> {
        Ok(self.directory.metadata().seal.clone())
    }

    fn write_seal(&mut self, seal: &[u8]) -> Result<(), OpenError> {
        self.write(|| {
            let mut metadata = self.directory.metadata();
            let membership_state = metadata.membership_state;
            metadata.unsealed_state.get_or_insert(membership_state);
            metadata.seal = Some(seal.to_vec());
        })
    }

    /// No history has a rehearsal.
    fn set_rehearsal(&mut self, _is_rehearsal: bool) -> Result<(), OpenError> {
        Ok(())
    }

    fn record_lease_opened(&self, process: ProcessId) -> Result<(), OpenError> {
        self.directory.record_opened(process);
        Ok(())
    }
}

impl MemberNode {
    pub(crate) fn new(id: u64, directory: MemoryDirectory, build: SoftwareVersion) -> Self {
        let address = format!("n{id}:1");
        Self {
            id,
            advertised_address: address.clone(),
            address,
            old_address: None,
            directory,
            build,
            process: None,
            has_intact_disk: true,
            backup: None,
        }
    }

    pub(crate) fn peer(&self) -> anyhow::Result<Peer> {
        peer(self.id, self.advertised_address.clone(), &self.directory)
    }

    pub(crate) async fn start(
        &mut self,
        number: u64,
        network: &MemoryNetwork,
    ) -> anyhow::Result<()> {
        let process = MemberProcess::start(
            self.peer()?,
            &self.directory,
            self.build,
            (self.id, number),
            network,
        );
        let process = process.await?;
        for address in self.old_address.iter().chain([&self.address]) {
            process.listen(address, network);
        }
        self.process = Some(process);
        Ok(())
    }

    /// The end of the log of a node that does not run.
    pub(crate) fn read_log_end(&self) -> anyhow::Result<LogEnd> {
        let config = consensus_config(NodeId(self.id), SoftwareVersion::current());
        Ok(LogEnd::read(&self.directory.disk.open(), &config, paused_clock(Instant::now()))?)
    }

    /// A power cut. The process may still run in memory, but has no effect any more.
    pub(crate) fn crash(&mut self, network: &MemoryNetwork) {
        let Some(process) = self.process.take() else { return };
        self.directory = self.directory.crash();
        process.end(network);
    }

    /// Sets the node's membership state, on disk and in its process. Only a bug could do that.
    pub(crate) fn force_membership_state(
        &self,
        membership_state: Result<MembershipState, InvalidMembershipTransition>,
    ) -> Result<(), InvalidMembershipTransition> {
        let membership_state = membership_state?;
        self.directory.set_membership_state(membership_state);
        if let Some(process) = &self.process {
            process.member.consensus.set_membership_state(membership_state);
        }
        Ok(())
    }
}

impl MemberProcess {
    pub(crate) async fn start(
        peer: Peer,
        directory: &MemoryDirectory,
        build: SoftwareVersion,
        (id, number): (u64, u64),
        network: &MemoryNetwork,
    ) -> anyhow::Result<Self> {
        let node = NodeId(id);
        let (mut metadata_writer, stores) = directory.open_for_recovery(node, number, network);
        let dialer = Dialer::InProcess(network.dial(number));
        let section = directory.cluster_section.as_ref();
        let clock = paused_clock(network.wall_origin());
        let config = consensus_config(node, build);
        let participation = prepare_start(&mut metadata_writer, &stores, &config, &clock).await?;
        let kept_state = directory.metadata().unsealed_state.filter(|_| directory.keeps_generation);
        let directory_identity = DirectoryIdentity {
            incarnation: directory.incarnation,
            membership_state: kept_state
                .filter(|_| directory.is_resumed())
                .unwrap_or(directory.membership_state()),
        };
        let consensus = Consensus::start_with_stores(
            ConsensusConfig { participation, ..config },
            directory_identity,
            RaftStores { snapshots: Arc::new(directory.disk.clone()), ..stores },
            clock.clone(),
            dialer.clone().transport(),
        )
        .await?;
        let (process, recorder) = (process_id(number), directory.clone());
        let identity = GrantorIdentity {
            config: GrantorConfig { node, site: peer.site.clone(), max_units_per_client: None },
            is_witness: directory.is_witness(),
            process,
            former_processes: directory.register_process(number),
            // No history changes the timings, so those in the backup are enough.
            lost_checkout_ttl_ms: directory.is_restored().then_some(0),
            record_disk: Default::default(),
            record_lease_opened: Arc::new(move |process| {
                recorder.record_opened(process);
                Box::pin(ready(()))
            }),
        };
        let (member, tasks) = Member::new(MemberParts {
            pseudonyms: None,
            clients: Default::default(),
            purpose: Purpose::Production,
            peer,
            identity,
            clock: clock.clone(),
            calendar: Calendar::default(),
            consensus,
            dialer,
            directory: Arc::new(tokio::sync::Mutex::new(metadata_writer)),
            formation: section.map(|section| Formation::new(&section.members, &[vendor_key()])),
        });
        let directory = directory.clone();
        let announcement = Announcement {
            grants_licenses: !directory.is_witness(),
            ..build.announcement(process)
        };
        let stop = CancellationToken::new();
        tokio::spawn(tasks.proposals.run(stop.clone()));
        tokio::spawn(tasks.allocator.run(stop.clone()));
        tokio::spawn(tasks.grantor.run(stop.clone()));
        tokio::spawn(member.membership.clone().run(stop.clone()));
        tokio::spawn(member.announcer(announcement).run(stop.clone()));
        if let Some(formation) = member.formation_task(timings()) {
            tokio::spawn(formation.run(stop.clone()));
        }
        let network = network.clone();
        tokio::spawn(exit_on_removal_or_failure(member.clone(), number, network, stop.clone()));
        Ok(Self { number, member, directory, next_index_to_compare: 0, clock, stop })
    }

    /// From now on, messages to `address` reach this process.
    pub(crate) fn listen(&self, address: &str, network: &MemoryNetwork) {
        let service = self.member.peer_services(|_| None);
        let never_fails = |never: !| -> PeerChannelError { match never {} };
        let service = ServiceExt::<http::Request<Body>>::map_err(service, never_fails);
        network.listen(self.number, address, BoxCloneSyncService::new(service));
    }

    /// The grantor of this process, for engines.
    pub(crate) fn grantor_endpoint(&self) -> GrantorEndpoint {
        GrantorEndpoint {
            process: self.number,
            handle: self.member.grantor.clone(),
            clock: self.clock.clone(),
        }
    }

    /// Disconnects the process from the network at once, and stops its tasks.
    pub(crate) fn end(self, network: &MemoryNetwork) {
        network.end_process(self.number);
        self.stop.cancel();
        tokio::spawn(async move { self.member.consensus.shutdown().await });
    }
}

/// Short Raft timeouts and frequent snapshots, so that elections and log compaction happen within
/// one run.
fn consensus_config(node: NodeId, build: SoftwareVersion) -> ConsensusConfig {
    ConsensusConfig {
        heartbeat_ms: 100,
        election_min_ms: 300,
        election_max_ms: 600,
        snapshot_after_entries: 40,
        retained_entries: 10,
        disk_stall_timeout: Duration::from_secs(10),
        levels: build.levels,
        ..ConsensusConfig::new(node)
    }
}

/// Ends `process` if its node is removed from the cluster, has to restart, or if its consensus fails.
async fn exit_on_removal_or_failure(
    member: Member,
    process: u64,
    network: MemoryNetwork,
    stop: CancellationToken,
) {
    tokio::select! {
        biased;
        () = stop.cancelled() => {}
        removal = member.wait_until_removed() => {
            drop(member.grantor.retire().await);
            member.consensus.disconnect();
            stop.run_until_cancelled(Box::pin(member.membership.leave(removal, None))).await;
            network.end_process(process);
        }
        () = member.wait_until_restart() => network.end_process(process),
        _ = member.consensus.wait_for_failure() => network.fail_process(process).await,
    }
}

pub(crate) fn peer(id: u64, address: String, directory: &MemoryDirectory) -> anyhow::Result<Peer> {
    let site = directory.site.parse().ok().context("a site's name")?;
    let listed_name = directory.cluster_section.as_ref().map(|section| section.name.clone());
    let name = listed_name.unwrap_or_else(|| NodeId(id).into());
    Ok(Peer { address, site, name, incarnation: directory.incarnation })
}

/// A clock that shows the runtime's simulated time since the start of the process. Its time of day
/// counts from `wall_origin`.
fn paused_clock(wall_origin: Instant) -> Clock {
    let started_at = Instant::now();
    Clock::Simulated(SimulatedClock::new(move || {
        let ms = u64::try_from(started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        (ms, i64::try_from(wall_origin.elapsed().as_millis()).unwrap_or(i64::MAX))
    }))
}
