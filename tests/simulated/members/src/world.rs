//! The state of one run (a *history*) of the members simulator: its nodes, network and engines, and
//! what the checks have recorded.
//!
//! This file starts and crashes nodes, checks safety after each step, and checks liveness at the
//! end. `history` drives the run, and the random steps are in `steps`, `joining`, `moves`,
//! `mistakes` and `upgrades`. Steps that destroy a disk first check here that a quorum of voters
//! keeps intact disks, because Raft promises nothing otherwise.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context;
use leasehold_consensus::testing::{MemoryDisk, SyncBehavior};
use leasehold_consensus::{ConsensusStartError, ConsensusStatus};
use leasehold_ledger::command::{Command, OperatorOrder};
use leasehold_ledger::id::{ClusterId, Generation, Incarnation, NodeId};
use leasehold_ledger::time::Timings;
use leasehold_node::member::Member;
use leasehold_storage::MembershipState;

use crate::bug::InjectedBug;
use crate::checks::{AcknowledgedWrites, AppliedHistory, marker_write};
use crate::engines::{EngineFleet, install_command, vendor_key};
use crate::history::HistoryReport;
use crate::network::MemoryNetwork;
use crate::node::{MemberNode, MemberProcess, MemoryDirectory};
use crate::recovery::RecoveryBug;
use crate::rng::SeededRng;
use crate::trace::HistoryTrace;
use crate::upgrades::SoftwareVersion;

/// The longest sync of a quick disk, and of a slow one.
const MAX_SYNC_TIMES: [Duration; 2] = [Duration::from_millis(8), Duration::from_millis(100)];
/// How long engines keep using units after their checkouts have ended, under the bug
/// `EnginesOverstay`. It is longer than nodes wait before they grant these units again.
const OVERSTAY: Duration = Duration::from_secs(4);
pub(crate) const MAX_NODES: usize = 6;
/// The deadline of a step. After the last fault, the cluster has `MAX_RECOVERY_ATTEMPTS` times as
/// long to serve again.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_RECOVERY_ATTEMPTS: u32 = 15;
/// How many log entries a member may be behind the leader, and still count as caught up.
const MAX_LAG_ENTRIES: u64 = 5;

pub(crate) struct MembersWorld {
    pub(crate) rng: SeededRng,
    pub(crate) nodes: BTreeMap<u64, MemberNode>,
    /// Processes that belong to no node of `nodes`: they run on a copy of a directory, or their
    /// node was removed.
    pub(crate) stray_processes: Vec<(u64, MemberProcess)>,
    pub(crate) network: MemoryNetwork,
    pub(crate) trace: HistoryTrace,
    /// The ids of the cluster under test. An operator's mistake may bootstrap other clusters.
    pub(crate) cluster: ClusterId,
    pub(crate) generation: Generation,
    pub(crate) engines: EngineFleet,
    applied_history: AppliedHistory,
    pub(crate) acknowledged: AcknowledgedWrites,
    sync_behavior: SyncBehavior,
    pub(crate) bug: Option<InjectedBug>,
    /// The version of all new nodes. `None`: some get the old one, and are upgraded later.
    pub(crate) fixed_build: Option<SoftwareVersion>,
    /// The timings with which `found` bootstraps the cluster.
    pub(crate) timings: Timings,
    /// The site of each node, in the order of their ids. The last one holds for all further nodes.
    pub(crate) sites: &'static [&'static str],
    /// The number of the newest process. Each start of a node takes a new number.
    last_process: u64,
    /// The number of the newest marker write (see `marker_write`).
    pub(crate) last_write: u64,
    /// The faults of the history, and how often each occurred.
    faults: FaultCounts,
    next_id: u64,
}

pub type FaultCounts = BTreeMap<&'static str, u64>;

/// The leader. If several nodes believe that they lead, this is the one with the highest term.
pub(crate) struct CurrentLeader {
    pub(crate) id: u64,
    pub(crate) process_number: u64,
    pub(crate) member: Member,
    pub(crate) status: ConsensusStatus,
}

impl MembersWorld {
    pub(crate) fn new(seed: u64, bug: Option<InjectedBug>, trace: HistoryTrace) -> Self {
        let mut rng = SeededRng::new(seed);
        let network = MemoryNetwork::new(SeededRng::new(rng.next_u64()), trace.clone());
        let sync_behavior = match bug {
            Some(InjectedBug::AcknowledgesBeforeSync) => SyncBehavior::AckBeforeSync,
            Some(_) | None => SyncBehavior::AckAfterSync,
        };
        let overstay = match bug {
            Some(InjectedBug::EnginesOverstay) => OVERSTAY,
            Some(_) | None => Duration::ZERO,
        };
        Self {
            nodes: BTreeMap::new(),
            stray_processes: Vec::new(),
            engines: EngineFleet::new(
                SeededRng::new(rng.next_u64()),
                network.clone(),
                trace.clone(),
                overstay,
            ),
            rng,
            network,
            trace,
            cluster: ClusterId::default(),
            generation: Generation([0; 16]),
            applied_history: AppliedHistory::default(),
            acknowledged: AcknowledgedWrites::default(),
            sync_behavior,
            bug,
            fixed_build: None,
            timings: timings(),
            sites: &["east"],
            last_process: 0,
            last_write: 0,
            faults: FaultCounts::new(),
            next_id: 1,
        }
    }

    /// Founds the cluster. Some histories then restore its only node from a backup.
    pub(crate) async fn bootstrap(&mut self) -> anyhow::Result<()> {
        let id = self.found(install_command).await?;
        if self.bug == Some(InjectedBug::RestoredGrantsAtOnce) || self.rng.chance_percent(20) {
            self.restore_only_node(id).await?;
        }
        Ok(())
    }

    /// Bootstraps a cluster of one node, installs an entitlement, and starts the engines. Returns
    /// the node's id.
    pub(crate) async fn found(&mut self, install: fn(ClusterId) -> Command) -> anyhow::Result<u64> {
        let id = self.add_node().await?;
        let node = self.nodes.get(&id).context("the first node is unknown")?;
        let member = &node.process.as_ref().context("the first node does not run")?.member;
        let bootstrapper = member.bootstrapper(self.timings);
        self.cluster =
            bootstrapper.bootstrap(None, vec![vendor_key()], &OperatorOrder::default()).await?;
        let generation = node.directory.membership_state().generation();
        (_, self.generation) =
            generation.context("the first node has no cluster after its bootstrap")?;
        member.consensus.propose(vec![install(self.cluster)], STEP_TIMEOUT).await?;
        self.engines.start();
        Ok(id)
    }

    /// Forgets the entries that were compared so far. A restored node lacks the entries after its
    /// backup, so the next ones are different.
    pub(crate) fn reset_applied_history(&mut self) {
        self.applied_history = AppliedHistory::default();
    }

    pub(crate) fn count_fault(&mut self, fault: &'static str) {
        *self.faults.entry(fault).or_default() += 1;
    }

    pub(crate) fn into_report(self, trace: Vec<String>) -> HistoryReport {
        HistoryReport {
            trace,
            committed: self.applied_history.len(),
            acknowledged: self.acknowledged.len(),
            granted: self.engines.granted(),
            faults: self.faults,
        }
    }

    pub(crate) fn voter_count(&self) -> usize {
        self.leader().map_or(0, |leader| leader.status.voters.len())
    }

    /// Checks that all nodes have applied the same entries, and that no unit was granted twice.
    pub(crate) fn check_safety(&mut self) -> anyhow::Result<()> {
        self.engines.check()?;
        let nodes = self.nodes.values_mut();
        let running = nodes.filter_map(|node| Some((node.id, node.process.as_mut()?)));
        let strays = self.stray_processes.iter_mut().map(|(id, process)| (*id, process));
        for (id, process) in running.chain(strays) {
            self.applied_history.compare(id, process)?;
        }
        Ok(())
    }

    /// Ends all faults and starts all nodes. Then checks that the cluster grants units, that no
    /// acknowledged write is lost, and that each member gets the log.
    pub(crate) async fn heal_and_check_recovery(&mut self) -> anyhow::Result<()> {
        self.trace.record(format_args!("faults end"));
        self.network.stop_faults();
        self.reap_ended_processes();
        self.start_all().await?;
        self.upgrade_all().await?;
        let mut blocker = "no node leads".to_owned();
        let granted_before = self.engines.granted();
        for _ in 0..MAX_RECOVERY_ATTEMPTS {
            tokio::time::sleep(STEP_TIMEOUT).await;
            self.check_levels()?;
            self.reap_ended_processes();
            self.check_safety()?;
            let Some(leader) = self.leader() else { continue };
            self.last_write += 1;
            let consensus = &leader.member.consensus;
            if consensus.propose(marker_write(self.last_write), STEP_TIMEOUT).await.is_err() {
                blocker = format!("node {} leads and commits nothing", leader.id);
                continue;
            }
            consensus.read(|replica| self.acknowledged.check(&replica.ledger))?;
            if let Some(id) = self.find_phantom_member(&leader) {
                blocker = format!("node {id} believes it is a member, but the leader disagrees");
                self.join(id)?;
                continue;
            }
            self.correct_addresses(&leader).await;
            leader.raise_level().await;
            match self.find_lagging_member(&leader).or_else(|| self.level_blocker(&leader)) {
                None if self.engines.granted() > granted_before => {
                    self.check_safety()?;
                    return self.check_old_build_rejected(&leader).await;
                }
                None => blocker = "no engine is granted anything".to_owned(),
                Some(reason) => blocker = reason,
            }
        }
        for node in self.nodes.values() {
            self.trace.record(format_args!("{}", describe_node(node)));
        }
        anyhow::bail!("the cluster did not recover after the last fault: {blocker}")
    }

    /// Describes a member that does not get the log, although its disk is intact.
    fn find_lagging_member(&self, leader: &CurrentLeader) -> Option<String> {
        let CurrentLeader { id, status, .. } = leader;
        let members = status.voters.keys().chain(status.learners.keys());
        let mut intact = members.filter(|member| member.0 != *id && self.has_intact_disk(member.0));
        let lagging = intact.find(|member| {
            let matched = status.matched.get(*member).copied().flatten();
            matched.is_none_or(|matched| Some(matched + MAX_LAG_ENTRIES) < status.last_log)
        });
        lagging.map(|member| format!("node {member}, a member, does not get the log"))
    }

    /// Adds an empty node that belongs to no cluster yet.
    pub(crate) async fn add_node(&mut self) -> anyhow::Result<u64> {
        let id = self.next_id;
        self.next_id += 1;
        let mut directory = self.empty_directory();
        directory.site = (1..=id).zip(self.sites).last().context("the history has no site")?.1;
        directory.keeps_generation = self.recovery_bug() == Some(RecoveryBug::KeepsGeneration);
        let build = self.fixed_build.unwrap_or(SoftwareVersion::old(self.bug));
        self.nodes.insert(id, MemberNode::new(id, directory, build));
        if id > 1 && self.fixed_build.is_none() {
            self.maybe_upgrade(id);
        }
        self.start(id).await?;
        Ok(id)
    }

    pub(crate) fn empty_directory(&mut self) -> MemoryDirectory {
        let max_sync_time = MAX_SYNC_TIMES[usize::from(self.rng.chance_percent(40))];
        let disk = MemoryDisk::new(self.rng.next_u64(), max_sync_time, self.sync_behavior);
        let incarnation = Incarnation(u128::from(self.rng.next_u64()).to_be_bytes());
        let mut directory = MemoryDirectory::new(disk, incarnation, MembershipState::Fresh);
        directory.assumes_others_ended = self.bug == Some(InjectedBug::DuplicateProcessesFight);
        directory
    }

    /// Starts a process for node `id`, unless one already runs.
    pub(crate) async fn start(&mut self, id: u64) -> anyhow::Result<()> {
        let number = self.next_process();
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.process.is_none()) else {
            return Ok(());
        };
        if let Err(error) = node.start(number, &self.network).await {
            if !self.network.is_running(number) {
                node.directory = node.directory.crash();
                self.count_fault("power cut at a write of a recovery");
                return Ok(());
            }
            // The only other accepted failure: the node was removed, and the cluster has raised its
            // format level beyond what the node's version supports.
            let is_too_old =
                matches!(error.downcast_ref(), Some(ConsensusStartError::UnsupportedLevel(_)));
            anyhow::ensure!(is_too_old, error);
            self.trace.record(format_args!("node {id} does not start: {error}"));
            return Ok(());
        }
        if let Some(process) = node.process.as_ref().filter(|_| !node.directory.is_witness()) {
            self.engines.add_grantor(process.grantor_endpoint());
        }
        Ok(())
    }

    /// Marks nodes as down whose processes have ended by themselves, or at a crash point.
    pub(crate) fn reap_ended_processes(&mut self) {
        let ended = self.nodes.values().filter(|node| {
            let process = node.process.as_ref();
            process.is_some_and(|process| !self.network.is_running(process.number))
        });
        let ended: Vec<u64> = ended.map(|node| node.id).collect();
        ended.into_iter().for_each(|id| self.crash(id));
    }

    pub(crate) async fn start_all(&mut self) -> anyhow::Result<()> {
        let ids: Vec<u64> = self.nodes.keys().copied().collect();
        for id in ids {
            self.start(id).await?;
        }
        Ok(())
    }

    pub(crate) fn next_process(&mut self) -> u64 {
        self.last_process += 1;
        self.last_process
    }

    pub(crate) fn crash(&mut self, id: u64) {
        if let Some(node) = self.nodes.get_mut(&id) {
            node.crash(&self.network);
        }
    }

    /// Picks a random node among the eligible ones.
    pub(crate) fn pick_node(&mut self, is_eligible: impl Fn(&MemberNode) -> bool) -> Option<u64> {
        let eligible = self.nodes.values().filter(|node| is_eligible(node));
        let ids: Vec<u64> = eligible.map(|node| node.id).collect();
        self.rng.pick(&ids)
    }

    /// The leader of the cluster under test. Leaders of clusters that were bootstrapped by mistake
    /// don't count.
    pub(crate) fn leader(&self) -> Option<CurrentLeader> {
        let running = self.nodes.values().filter_map(|node| {
            let process = node.process.as_ref()?;
            let our_ids = Some((self.cluster, self.generation));
            let is_ours = node.directory.membership_state().generation() == our_ids;
            let consensus = &process.member.consensus;
            let is_ready =
                consensus.leadership().borrow().is_ready && self.network.is_running(process.number);
            (is_ours && is_ready).then(|| CurrentLeader {
                id: node.id,
                process_number: process.number,
                member: process.member.clone(),
                status: consensus.status(),
            })
        });
        running.max_by_key(|leader| leader.status.term)
    }

    pub(crate) fn has_intact_disk(&self, id: u64) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.has_intact_disk)
    }

    /// Whether a quorum of voters would have intact disks after a planned change. `remains_voter`
    /// says which voters stay in the cluster, and `keeps_disk` which of them keep their disks.
    pub(crate) fn has_intact_quorum(
        &self,
        status: &ConsensusStatus,
        remains_voter: impl Fn(u64) -> bool,
        keeps_disk: impl Fn(u64) -> bool,
    ) -> bool {
        let remaining_voters: BTreeSet<u64> =
            status.voters.keys().map(|id| id.0).filter(|id| remains_voter(*id)).collect();
        let intact = remaining_voters
            .iter()
            .filter(|id| self.has_intact_disk(**id) && keeps_disk(**id))
            .count();
        2 * intact > remaining_voters.len()
    }

    /// Picks a random voter, and returns it if its disk may be lost now: a quorum of voters keeps
    /// intact disks.
    pub(crate) fn pick_expendable_voter(&mut self) -> Option<u64> {
        let CurrentLeader { status, member, .. } = self.leader()?;
        let ids: Vec<u64> = status.voters.keys().map(|id| id.0).collect();
        let id = self.rng.pick(&ids)?;
        // The leader completes an interrupted removal by itself.
        let stays = |voter| {
            member.consensus.read(|replica| {
                replica.ledger.node(NodeId(voter)).is_none_or(|record| !record.removed)
            })
        };
        let keeps_quorum = self.has_intact_quorum(&status, |_| true, |voter| voter != id)
            && self.has_intact_quorum(&status, stays, |voter| voter != id);
        // During a change of voters, the old voters need a quorum, too.
        let is_settled = !status.is_joint && status.committed == status.last_log;
        (keeps_quorum && is_settled && self.has_intact_disk(id)).then_some(id)
    }
}

/// The state of a node, for people who debug a seed.
pub(crate) fn describe_node(node: &MemberNode) -> String {
    let MemberNode { id, has_intact_disk, .. } = node;
    let Some(process) = &node.process else { return format!("node {id} does not run") };
    let ConsensusStatus { term, leader, last_log, committed, voters, learners, is_joint, .. } =
        process.member.consensus.status();
    let voters: Vec<u64> = voters.keys().map(|voter| voter.0).collect();
    let learners: Vec<u64> = learners.keys().map(|learner| learner.0).collect();
    format!(
        "node {id}: intact {has_intact_disk}, {:?}, term {term}, leader {leader:?}, \
         log to {last_log:?}, committed {committed:?}, voters {voters:?}, learners {learners:?}, \
         joint {is_joint}",
        node.directory.membership_state()
    )
}

/// Short timings, so that leases and checkouts end within a history.
pub(crate) fn timings() -> Timings {
    Timings {
        lease_ms: 3_200,
        heartbeat_ms: 300,
        checkout_ttl_ms: 8_000,
        margin_ms: 100,
        election_max_ms: 600,
        ..Timings::default()
    }
}
