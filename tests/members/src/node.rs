//! One node: its data directory, and its process while it runs.

use std::future::ready;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context;
use leasehold_actor::CancellationToken;
use leasehold_clock::{Clock, SimulatedClock};
use leasehold_consensus::testing::MemoryDisk;
use leasehold_consensus::{Consensus, ConsensusConfig, DirectoryIdentity, Peer, PeerChannelError};
use leasehold_core::grantor::GrantorConfig;
use leasehold_core::id::{Incarnation, NodeId, ProcessId};
use leasehold_core::limits::PREDECESSORS_MAX;
use leasehold_node::actors::grantor::GrantorIdentity;
use leasehold_node::calendar::Calendar;
use leasehold_node::member::{Member, MemberParts};
use leasehold_node::peers::Dialer;
use leasehold_storage::{InvalidMembershipTransition, MembershipState, MembershipStore, OpenError};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::http;
use tower::ServiceExt;
use tower::util::BoxCloneSyncService;

use crate::engines::GrantorEndpoint;
use crate::network::MemoryNetwork;
use crate::upgrades::SoftwareVersion;

/// A data directory with its log, snapshots and stamp. Unlike the log, the stamp needs no sync.
#[derive(Clone)]
pub(crate) struct MemoryDirectory {
    pub(crate) disk: MemoryDisk,
    pub(crate) incarnation: Incarnation,
    /// Whether the node believes that every other process of the directory has ended, even if its
    /// lock does not prove that. It is set only under the bug `TwinsFight`.
    pub(crate) assumes_others_ended: bool,
    metadata: Arc<Mutex<MemoryMetadata>>,
}

#[derive(Clone)]
struct MemoryMetadata {
    membership_state: MembershipState,
    /// The processes that used the directory, from the last one that opened a lease on.
    processes: Vec<ProcessId>,
    /// Whether the directory was restored from a backup, and no lease was opened since.
    is_restored: bool,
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

/// Writes the stamp for a process, as long as that process runs.
struct MemoryMetadataWriter {
    node: NodeId,
    process: u64,
    directory: MemoryDirectory,
    network: MemoryNetwork,
}

impl MemoryDirectory {
    pub(crate) fn new(
        disk: MemoryDisk,
        incarnation: Incarnation,
        standing: MembershipState,
    ) -> Self {
        let stamp = MemoryMetadata {
            membership_state: standing,
            processes: Vec::new(),
            is_restored: false,
        };
        let (stamp, is_credulous) = (Arc::new(Mutex::new(stamp)), false);
        Self { disk, incarnation, assumes_others_ended: is_credulous, metadata: stamp }
    }

    pub(crate) fn membership_state(&self) -> MembershipState {
        self.metadata().membership_state
    }

    pub(crate) fn set_membership_state(&self, standing: MembershipState) {
        self.metadata().membership_state = standing;
    }

    /// The directory as a power cut leaves it. Its old process continues with the old one, which no
    /// other process can see.
    pub(crate) fn crash(&self) -> Self {
        let stamp = Arc::new(Mutex::new(self.metadata().clone()));
        Self { disk: self.disk.crash(), metadata: stamp, ..self.clone() }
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

    /// Records that process `number` uses the directory. Returns the processes that have certainly
    /// ended.
    fn register_process(&self, number: u64) -> Vec<ProcessId> {
        let mut stamp = self.metadata();
        let gone = stamp.processes.clone();
        stamp.processes.push(process_id(number));
        if self.assumes_others_ended {
            let others = number.saturating_sub(ASSUMED_ENDED_RANGE)..=number + ASSUMED_ENDED_RANGE;
            return others.filter(|other| *other != number).map(process_id).collect();
        }
        gone
    }

    fn record_opened(&self, process: ProcessId) {
        let mut stamp = self.metadata();
        (stamp.processes, stamp.is_restored) = (vec![process], false);
    }

    fn metadata(&self) -> MutexGuard<'_, MemoryMetadata> {
        self.metadata.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// How many processes before a process, and how many after it, the bug `TwinsFight` takes for
/// ended.
const ASSUMED_ENDED_RANGE: u64 = PREDECESSORS_MAX as u64 / 2;

fn process_id(number: u64) -> ProcessId {
    ProcessId(u128::from(number).to_be_bytes())
}

impl MembershipStore for MemoryMetadataWriter {
    fn node(&self) -> NodeId {
        self.node
    }

    fn membership_state(&self) -> MembershipState {
        self.directory.membership_state()
    }

    fn set_membership_state(&mut self, standing: MembershipState) -> Result<(), OpenError> {
        if !self.network.survives_crash_point(self.process) {
            let source = std::io::Error::other("the process has ended");
            let path = format!("n{}", self.node).into();
            return Err(OpenError::Io { path, operation: "writing the stamp", source });
        }
        self.directory.set_membership_state(standing);
        self.network.survives_crash_point(self.process);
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
        let claimed_address = address.clone();
        let (process, backup, is_sound, old_address) = (None, None, true, None);
        Self {
            id,
            address,
            old_address,
            advertised_address: claimed_address,
            directory,
            build,
            process,
            has_intact_disk: is_sound,
            backup,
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

    /// A power cut. The process may still run in memory, but has no effect any more.
    pub(crate) fn crash(&mut self, network: &MemoryNetwork) {
        let Some(process) = self.process.take() else { return };
        self.directory = self.directory.crash();
        process.end(network);
    }

    /// Sets the node's membership state, on disk and in its process. Only a bug could do that.
    pub(crate) fn force_membership_state(
        &self,
        standing: Result<MembershipState, InvalidMembershipTransition>,
    ) -> Result<(), InvalidMembershipTransition> {
        let standing = standing?;
        self.directory.set_membership_state(standing);
        if let Some(process) = &self.process {
            process.member.consensus.set_membership_state(standing);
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
        let config = ConsensusConfig {
            heartbeat_ms: 100,
            election_min_ms: 300,
            election_max_ms: 600,
            snapshot_after_entries: 40,
            retained_entries: 10,
            disk_stall_timeout: Duration::from_secs(10),
            levels: build.levels,
            ..ConsensusConfig::new(node)
        };
        let (incarnation, standing) = (directory.incarnation, directory.membership_state());
        let (identity, disk) =
            (DirectoryIdentity { incarnation, membership_state: standing }, directory.disk.open());
        let dialer = Dialer::InProcess(network.dial(number));
        let (clock, transport) = (paused_clock(), dialer.clone().transport());
        let consensus =
            Consensus::start_with_stores(config, identity, disk, clock.clone(), transport).await?;
        let process = process_id(number);
        let (recorder, was_restored) = (directory.clone(), directory.metadata().is_restored);
        let identity = GrantorIdentity {
            config: GrantorConfig { node, site: peer.site.clone(), max_units_per_client: None },
            process,
            former_processes: directory.register_process(number),
            // No history changes the timings, so those in the backup are enough.
            lost_checkout_ttl_ms: was_restored.then_some(0),
            record_lease_opened: Arc::new(move |process| {
                recorder.record_opened(process);
                Box::pin(ready(()))
            }),
        };
        let directory = directory.clone();
        let (network, pen) = (network.clone(), directory.clone());
        let pen = MemoryMetadataWriter {
            node,
            process: number,
            directory: pen,
            network: network.clone(),
        };
        let materials = MemberParts {
            is_rehearsal: false,
            peer,
            identity,
            clock: clock.clone(),
            calendar: Calendar::default(),
            consensus,
            dialer,
            directory: Arc::new(tokio::sync::Mutex::new(pen)),
        };
        let (member, tasks) = Member::new(materials);
        let stop = CancellationToken::new();
        tokio::spawn(tasks.proposals.run(stop.clone()));
        tokio::spawn(tasks.allocator.run(stop.clone()));
        tokio::spawn(tasks.grantor.run(stop.clone()));
        tokio::spawn(member.membership.clone().run(stop.clone()));
        tokio::spawn(member.announcer(build.announcement(process)).run(stop.clone()));
        // The process ends if its node is expelled, or if its consensus fails.
        let own = member.clone();
        let ended = stop.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = ended.cancelled() => {}
                _ = own.wait_until_removed() => network.end_process(number),
                _ = own.consensus.wait_for_failure() => network.end_process(number),
            }
        });
        Ok(Self { number, member, directory, next_index_to_compare: 0, clock, stop })
    }

    /// From now on, messages to `address` reach this process.
    pub(crate) fn listen(&self, address: &str, network: &MemoryNetwork) {
        let service = self.member.peer_services(|_| None);
        let unfailing = |never: std::convert::Infallible| -> PeerChannelError { match never {} };
        let service = ServiceExt::<http::Request<Body>>::map_err(service, unfailing);
        network.listen(self.number, address, BoxCloneSyncService::new(service));
    }

    /// The grantor of this process, for engines.
    pub(crate) fn grantor_endpoint(&self) -> GrantorEndpoint {
        let (process, handle) = (self.number, self.member.grantor.clone());
        GrantorEndpoint { process, handle, clock: self.clock.clone() }
    }

    pub(crate) fn end(self, network: &MemoryNetwork) {
        network.end_process(self.number);
        self.stop.cancel();
        tokio::spawn(async move { self.member.consensus.shutdown().await });
    }
}

pub(crate) fn peer(id: u64, address: String, directory: &MemoryDirectory) -> anyhow::Result<Peer> {
    let site = "east".parse().ok().context("a site's name")?;
    Ok(Peer { address, site, name: NodeId(id).into(), incarnation: directory.incarnation })
}

/// A clock that shows the runtime's simulated time since the start of the process.
fn paused_clock() -> Clock {
    let began = Instant::now();
    Clock::Simulated(SimulatedClock::new(move || {
        let ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
        (ms, i64::try_from(ms).unwrap_or(i64::MAX))
    }))
}
