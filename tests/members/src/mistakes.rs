//! Mistakes of operators, which must do no harm. Also the steps that let a bug of the history do
//! harm.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use leasehold_consensus::testing::{accept_vote_unchecked, max_term_vote_request};
use leasehold_core::id::NodeId;
use leasehold_core::ledger::SupportedLevels;
use leasehold_core::ledger::command::OperatorOrder;
use leasehold_proto::internal::v1::CallBackResponse;
use leasehold_storage::MembershipState;

use crate::bug::InjectedBug;
use crate::node::{MemberProcess, MemoryDirectory};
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
    async fn bootstrap_again(&mut self) -> anyhow::Result<()> {
        let Some(id) = self.pick_node(|node| node.process.is_some()) else { return Ok(()) };
        self.count_fault("cluster founded again");
        let node = self.nodes.get(&id).context("the founding node")?;
        let process = node.process.as_ref().context("the founding node runs")?;
        let founder = process.member.bootstrapper(timings());
        let (trace, bug) = (self.trace.clone(), self.bug == Some(InjectedBug::InitAfterJoin));
        match node.directory.membership_state() {
            MembershipState::Joining { cluster } if bug => {
                node.force_membership_state(Ok(MembershipState::Member {
                    cluster,
                    generation: self.generation,
                }))?;
            }
            MembershipState::Member { .. } if bug => {}
            MembershipState::Fresh
            | MembershipState::Bootstrapping { .. }
            | MembershipState::Joining { .. }
            | MembershipState::Member { .. } => {
                tokio::spawn(async move {
                    let founded =
                        founder.bootstrap(None, Vec::new(), &OperatorOrder::default()).await;
                    trace.record(format_args!("node {id} founds a cluster: {founded:?}"));
                });
                return Ok(());
            }
        }
        let members = BTreeMap::from([(NodeId(id), node.peer()?)]);
        let founded = process.member.consensus.initialize(members).await;
        trace.record(format_args!("node {id} founds the cluster again: {}", founded.is_ok()));
        Ok(())
    }

    /// An operator tells any node to join, whatever its state is.
    fn join_again(&mut self) -> anyhow::Result<()> {
        let Some(id) = self.pick_node(|node| node.process.is_some()) else { return Ok(()) };
        self.count_fault("join of whoever it may be");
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
        (node.directory, node.has_intact_disk) = (directory, false);
        self.start(id).await
    }

    /// Gives the bug of this history a chance to do harm.
    pub(crate) async fn provoke_bug(&mut self) -> anyhow::Result<()> {
        match self.bug {
            None
            | Some(
                InjectedBug::AcknowledgesBeforeSync
                | InjectedBug::EnginesOverstay
                | InjectedBug::RestoredGrantsAtOnce
                | InjectedBug::OldBuildAnnouncesNewLevel,
            ) => Ok(()),
            Some(InjectedBug::MemberSkipsJoin) => self.lose_admission().await,
            Some(InjectedBug::DuplicateProcessesFight) => self.run_duplicate_process().await,
            Some(InjectedBug::MaxTermAccepted) => {
                let taker = self.pick_node(|node| node.process.is_some());
                let taker = taker.and_then(|id| self.nodes.get(&id)?.process.as_ref());
                if let Some(process) = taker {
                    accept_vote_unchecked(&process.member.consensus, &max_term_vote_request()?)
                        .await?;
                }
                Ok(())
            }
            Some(InjectedBug::InitAfterJoin) => self.bootstrap_again().await,
            Some(InjectedBug::CallbackSkipped) => {
                let fresh = self.pick_node(|node| {
                    node.has_intact_disk
                        && matches!(node.directory.membership_state(), MembershipState::Fresh)
                });
                let Some(node) = fresh.and_then(|id| self.nodes.get(&id)) else {
                    return self.join_at_wrong_address().await;
                };
                self.network.forge_callbacks(CallBackResponse {
                    node_id: node.id,
                    is_meant: true,
                    format: leasehold_consensus::MESSAGE_FORMAT,
                    lowest_level: SupportedLevels::THIS_BUILD.lowest.0,
                    highest_level: SupportedLevels::THIS_BUILD.highest.0,
                    leaves: false,
                });
                self.join_at_wrong_address().await
            }
            Some(InjectedBug::RefusedJoinVotes) => {
                let Some(id) = self.pick_expendable_voter() else { return Ok(()) };
                let Some(node) = self.nodes.get(&id) else { return Ok(()) };
                let known = node.directory.incarnation;
                let (cluster, generation) = (self.cluster, self.generation);
                let member = MembershipState::Member { cluster, generation };
                let disk = self.empty_directory().disk;
                self.replace_directory(id, MemoryDirectory::new(disk, known, member)).await
            }
            Some(InjectedBug::OldDirectoryVotes) => {
                let Some(id) = self.pick_expendable_voter() else { return Ok(()) };
                let Some(node) = self.nodes.get_mut(&id) else { return Ok(()) };
                match node.backup.take() {
                    Some(backup) => {
                        self.network.partition(BTreeSet::new());
                        self.replace_directory(id, backup).await?;
                        // The leader has the entries that the old copy lacks, so it must be away.
                        if let Some(leader) = self.leader().filter(|leader| leader.id != id) {
                            self.crash(leader.id);
                        }
                        Ok(())
                    }
                    None => {
                        node.backup = Some(node.directory.copy());
                        self.partition_other_follower(id);
                        Ok(())
                    }
                }
            }
            Some(InjectedBug::DuplicateProcessVotes) => self.start_duplicate_process().await,
        }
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
        let twin =
            MemberProcess::start(node.peer()?, &copy, node.build, (id, number), &self.network);
        let twin = twin.await?;
        twin.listen(&node.address, &self.network);
        self.engines.add_grantor(twin.grantor_endpoint());
        self.trace.record(format_args!("node {id} has a twin"));
        self.stray_processes.push((id, twin));
        Ok(())
    }
}
