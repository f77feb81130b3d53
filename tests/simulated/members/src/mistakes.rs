//! Steps of the members simulator for operators' mistakes, which must do no harm: a second `cluster
//! init`, a join with a wrong address, or a join of an arbitrary node.
//!
//! This file also has the steps that trigger an injected bug. These steps do break Raft's
//! assumptions, for example with a voter that has lost its log, and the simulator's checks must
//! catch that.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use leasehold_consensus::testing::{accept_vote_unchecked, max_term_vote_request};
use leasehold_ledger::command::OperatorOrder;
use leasehold_ledger::id::NodeId;
use leasehold_storage::MembershipState;
use leasehold_wire::internal::v1::CallBackResponse;

use crate::bug::InjectedBug;
use crate::node::{MemberProcess, MemoryDirectory};
use crate::upgrades::NEW_LEVELS;
use crate::world::{MembersWorld, timings};

impl MembersWorld {
    pub(crate) async fn make_operator_mistake(&mut self) -> anyhow::Result<()> {
        match self.rng.below(3) {
            0 => self.bootstrap_again().await,
            1 => self.join_at_wrong_address().await,
            _ => self.join_again(),
        }
    }

    /// An operator runs `cluster init` at any node.
    pub(crate) async fn bootstrap_again(&mut self) -> anyhow::Result<()> {
        let Some(id) = self.pick_node(|node| node.process.is_some()) else { return Ok(()) };
        self.count_fault("cluster bootstrapped again");
        let node = self.nodes.get(&id).context("the bootstrapping node is unknown")?;
        let process = node.process.as_ref().context("the bootstrapping node does not run")?;
        let bootstrapper = process.member.bootstrapper(timings());
        let trace = self.trace.clone();
        let has_bug = self.bug == Some(InjectedBug::InitAfterJoin);
        match node.directory.membership_state() {
            MembershipState::Joining { cluster } if has_bug => {
                node.force_membership_state(Ok(MembershipState::Member {
                    cluster,
                    generation: self.generation,
                }))?;
            }
            MembershipState::Member { .. } if has_bug => {}
            MembershipState::Fresh
            | MembershipState::Bootstrapping { .. }
            | MembershipState::Joining { .. }
            | MembershipState::Member { .. } => {
                tokio::spawn(async move {
                    let result =
                        bootstrapper.bootstrap(None, Vec::new(), &OperatorOrder::default()).await;
                    trace.record(format_args!("node {id} bootstraps a cluster: {result:?}"));
                });
                return Ok(());
            }
        }
        // Only the bug gets here. It initializes Raft directly, past the checks of the
        // bootstrapper.
        let members = BTreeMap::from([(NodeId(id), node.peer()?)]);
        let result = process.member.consensus.initialize(members).await;
        trace.record(format_args!("node {id} bootstraps the cluster again: {}", result.is_ok()));
        Ok(())
    }

    /// An operator tells any node to join, whatever its state is.
    fn join_again(&mut self) -> anyhow::Result<()> {
        let Some(id) = self.pick_node(|node| node.process.is_some()) else { return Ok(()) };
        self.count_fault("join of a node in any state");
        self.join(id)
    }

    /// Replaces the directory of node `id` by an older or an empty one.
    pub(crate) async fn replace_directory(
        &mut self,
        id: u64,
        directory: MemoryDirectory,
    ) -> anyhow::Result<()> {
        self.crash(id);
        let Some(node) = self.nodes.get_mut(&id) else { return Ok(()) };
        self.trace.record(format_args!("node {id} has another directory"));
        node.directory = directory;
        node.has_intact_disk = false;
        self.start(id).await
    }

    /// Sets up the situation in which the injected bug does harm. Some bugs need no such step.
    pub(crate) async fn provoke_bug(&mut self) -> anyhow::Result<()> {
        match self.bug {
            None
            | Some(
                InjectedBug::AcknowledgesBeforeSync
                | InjectedBug::EnginesOverstay
                | InjectedBug::RestoredGrantsAtOnce
                | InjectedBug::OldBuildAnnouncesNewLevel
                | InjectedBug::Recovery(_)
                | InjectedBug::Formation(_)
                | InjectedBug::Disk(_)
                | InjectedBug::Cut(_),
            ) => Ok(()),
            Some(InjectedBug::MemberSkipsJoin) => self.lose_admission().await,
            Some(InjectedBug::DuplicateProcessesFight) => self.run_duplicate_process().await,
            Some(InjectedBug::MaxTermAccepted) => {
                let voter = self.pick_node(|node| node.process.is_some());
                let voter = voter.and_then(|id| self.nodes.get(&id)?.process.as_ref());
                if let Some(process) = voter {
                    accept_vote_unchecked(&process.member.consensus, &max_term_vote_request()?)
                        .await?;
                }
                Ok(())
            }
            Some(InjectedBug::InitAfterJoin) => self.bootstrap_again().await,
            Some(InjectedBug::CallbackSkipped) => self.join_with_forged_callback().await,
            Some(InjectedBug::RefusedJoinVotes) => self.vote_with_empty_disk().await,
            Some(InjectedBug::OldDirectoryVotes) => self.vote_with_old_directory().await,
            Some(InjectedBug::DuplicateProcessVotes) => self.start_duplicate_process().await,
        }
    }

    /// A node joins with a wrong address. The network forges the response to the leader's callback,
    /// so the leader does not notice.
    async fn join_with_forged_callback(&mut self) -> anyhow::Result<()> {
        let fresh = self.pick_node(|node| {
            node.has_intact_disk
                && matches!(node.directory.membership_state(), MembershipState::Fresh)
        });
        if let Some(node) = fresh.and_then(|id| self.nodes.get(&id)) {
            self.network.forge_callbacks(CallBackResponse {
                node_id: node.id,
                is_meant: true,
                format: leasehold_consensus::MESSAGE_FORMAT,
                lowest_level: NEW_LEVELS.lowest.0,
                highest_level: NEW_LEVELS.highest.0,
                leaves: false,
            });
        }
        self.join_at_wrong_address().await
    }

    /// A voter restarts with an empty disk, but with the identity of its old directory. So the
    /// other nodes count its vote.
    async fn vote_with_empty_disk(&mut self) -> anyhow::Result<()> {
        let Some(id) = self.pick_expendable_voter() else { return Ok(()) };
        let Some(node) = self.nodes.get(&id) else { return Ok(()) };
        let old_incarnation = node.directory.incarnation;
        let member = MembershipState::Member { cluster: self.cluster, generation: self.generation };
        let disk = self.empty_directory().disk;
        self.replace_directory(id, MemoryDirectory::new(disk, old_incarnation, member)).await
    }

    /// Rolls a voter back to its backup, and forces an election. If the voter has no backup yet,
    /// this makes one, and cuts off another follower so that it misses the next entries.
    async fn vote_with_old_directory(&mut self) -> anyhow::Result<()> {
        let Some(id) = self.pick_expendable_voter() else { return Ok(()) };
        let Some(node) = self.nodes.get_mut(&id) else { return Ok(()) };
        let Some(backup) = node.backup.take() else {
            node.backup = Some(node.directory.copy());
            self.partition_other_follower(id);
            return Ok(());
        };
        self.network.partition(BTreeSet::new());
        self.replace_directory(id, backup).await?;
        // The leader has the entries that are missing in the old copy, so it must be down.
        if let Some(leader) = self.leader().filter(|leader| leader.id != id) {
            self.crash(leader.id);
        }
        Ok(())
    }

    /// Cuts off a follower other than `id` for a while.
    fn partition_other_follower(&mut self, id: u64) {
        let leader = self.leader().map(|leader| leader.id);
        let other = self.pick_node(|node| node.id != id && Some(node.id) != leader);
        let process = other.and_then(|other| self.nodes.get(&other)?.process.as_ref());
        if let Some(process) = process {
            self.network.partition(BTreeSet::from([process.number]));
        }
    }

    /// Starts a second process on a copy of a node's directory. It gets all messages to the node
    /// from now on. The first process still sends.
    async fn start_duplicate_process(&mut self) -> anyhow::Result<()> {
        if !self.stray_processes.is_empty() {
            return Ok(());
        }
        let Some(id) = self.pick_expendable_voter() else { return Ok(()) };
        let number = self.next_process();
        let Some(node) = self.nodes.get_mut(&id) else { return Ok(()) };
        node.has_intact_disk = false;
        let copy = node.directory.copy();
        let duplicate =
            MemberProcess::start(node.peer()?, &copy, node.build, (id, number), &self.network);
        let duplicate = duplicate.await?;
        duplicate.listen(&node.address, &self.network);
        self.engines.add_grantor(duplicate.grantor_endpoint());
        self.trace.record(format_args!("node {id} has a duplicate process"));
        self.stray_processes.push((id, duplicate));
        Ok(())
    }
}
