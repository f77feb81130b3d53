//! Steps of the members simulator that change the Raft membership: joins and removals, as operators
//! order them.
//!
//! All messages and writes are those of the real software. The joining node or the leader may crash
//! before or after each of them (a *crash point*). A step does nothing if the cluster is in no
//! state for it, for example without a leader.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context;
use leasehold_ledger::command::{Command, OperatorOrder};
use leasehold_ledger::id::NodeId;
use leasehold_node::membership::MembershipChange;
use leasehold_storage::MembershipState;
use tokio::time::{sleep, timeout};

use crate::bug::InjectedBug;
use crate::engines::install_command;
use crate::node::MemberNode;
use crate::upgrades::SoftwareVersion;
use crate::world::{CurrentLeader, MAX_NODES, MembersWorld, STEP_TIMEOUT};

/// About how many crash points a join has at one of its two sides.
const JOIN_CRASH_POINTS: u64 = 14;
/// How long an operator waits for a join.
const JOIN_TIMEOUT: Duration = Duration::from_secs(12);
/// How long `lose_admission` waits for the leader to apply the first entry of an admission.
const ADMISSION_TIMEOUT_MS: u64 = 500;

impl MembersWorld {
    /// Forms a cluster of the current version on a reliable network, and returns its leader.
    pub(crate) async fn form_healthy_cluster(
        &mut self,
        voters: usize,
    ) -> anyhow::Result<CurrentLeader> {
        self.fixed_build = Some(SoftwareVersion::current());
        self.network.stop_faults();
        self.found(install_command).await?;
        for _ in 1..voters {
            self.grow().await?;
            sleep(2 * STEP_TIMEOUT).await;
        }
        let leader = self.leader().filter(|leader| leader.status.voters.len() == voters);
        leader.context("the cluster does not form")
    }

    /// The ledger has removed the leader, as if an election had interrupted its removal. Then an
    /// operator tells it to remove the only other voter.
    pub(crate) async fn lead_while_removed(&mut self) -> anyhow::Result<()> {
        let CurrentLeader { id, member, status, .. } = self.form_healthy_cluster(2).await?;
        let other =
            status.voters.into_keys().find(|voter| voter.0 != id).context("no other voter")?;
        member.consensus.propose(vec![Command::Remove { node: NodeId(id) }], STEP_TIMEOUT).await?;
        let order = OperatorOrder::default();
        let removal = member.membership.change(other, MembershipChange::Remove, order).await;
        anyhow::ensure!(removal.is_err(), "the last member was removed");
        sleep(2 * STEP_TIMEOUT).await;
        let voters = self.leader().context("no node leads")?.status.voters;
        anyhow::ensure!(voters.keys().eq([&other]), "the voters are {:?}", voters.keys());
        Ok(())
    }

    /// The operator tells node `id` to join. This does not wait for the result.
    pub(crate) fn join(&mut self, id: u64) -> anyhow::Result<()> {
        let Some(leader) = self.leader() else { return Ok(()) };
        let Some(via) = self.pick_node(|node| node.id != id && node.process.is_some()) else {
            return Ok(());
        };
        let Some(node) = self.nodes.get(&id) else { return Ok(()) };
        let Some(process) = &node.process else { return Ok(()) };
        let is_member = matches!(node.directory.membership_state(), MembershipState::Member { .. });
        if is_member && self.bug == Some(InjectedBug::MemberSkipsJoin) {
            return Ok(());
        }
        let joiner = process.number;
        let membership = process.member.membership.clone();
        if self.rng.chance_percent(25) && !self.network.is_reliable() {
            self.count_fault("one of the two sides ends in the middle of a join");
            // A leader that was restored from a backup is not crashed, because after each start it
            // must wait again for the checkouts that it has forgotten.
            let is_restored = |node: &MemberNode| node.directory.is_restored();
            let crashes_leader =
                self.rng.chance_percent(40) && !self.nodes.get(&leader.id).is_some_and(is_restored);
            let victim = if crashes_leader { leader.process_number } else { joiner };
            self.network.crash_after(victim, 1 + self.rng.below(JOIN_CRASH_POINTS));
        }
        let via = self.nodes.get(&via).context("the contacted node is unknown")?.address.clone();
        let trace = self.trace.clone();
        tokio::spawn(async move {
            match timeout(JOIN_TIMEOUT, membership.join(&via, &OperatorOrder::default())).await {
                Ok(Ok(_)) => trace.record(format_args!("node {id} has joined")),
                Ok(Err(error)) => trace.record(format_args!("node {id} has not joined: {error}")),
                Err(_) => trace.record(format_args!("node {id} gets no response to its join")),
            }
        });
        Ok(())
    }

    /// The cluster grows: a node that runs outside of the cluster is told to join. If there is
    /// none, an empty node is added.
    pub(crate) async fn grow(&mut self) -> anyhow::Result<()> {
        let Some(leader) = self.leader() else { return Ok(()) };
        if let Some(id) = self.find_phantom_member(&leader) {
            return self.join(id);
        }
        let status = &leader.status;
        let candidate = self.pick_node(|node| match node.directory.membership_state() {
            MembershipState::Fresh | MembershipState::Joining { .. } => {
                node.has_intact_disk && node.process.is_some()
            }
            MembershipState::Bootstrapping { .. } | MembershipState::Member { .. } => false,
        });
        let id = match candidate {
            Some(id) => id,
            None if self.nodes.len() < MAX_NODES && status.learners.is_empty() => {
                self.add_node().await?
            }
            None => return Ok(()),
        };
        self.join(id)
    }

    /// A node is told to join, but announces the address of another node.
    pub(crate) async fn join_at_wrong_address(&mut self) -> anyhow::Result<()> {
        let fresh = self.pick_node(|node| {
            node.has_intact_disk
                && matches!(node.directory.membership_state(), MembershipState::Fresh)
        });
        let id = match fresh {
            Some(id) => id,
            None if self.nodes.len() < MAX_NODES => self.add_node().await?,
            None => return Ok(()),
        };
        let Some(other) = self.pick_node(|node| node.id != id) else { return Ok(()) };
        self.count_fault("join with another node's address");
        self.crash(id);
        let wrong_address =
            self.nodes.get(&other).context("the other node is unknown")?.address.clone();
        self.nodes.get_mut(&id).context("the joining node is unknown")?.advertised_address =
            wrong_address;
        self.start(id).await?;
        self.join(id)
    }

    /// A node that believes it is a member, although the leader does not know it. It has learned of
    /// its admission from an entry that was lost later.
    pub(crate) fn find_phantom_member(&self, leader: &CurrentLeader) -> Option<u64> {
        let member_state =
            MembershipState::Member { cluster: self.cluster, generation: self.generation };
        let mut members = self.nodes.values().filter(|node| {
            node.has_intact_disk
                && node.process.is_some()
                && node.directory.membership_state() == member_state
        });
        let phantom = members.find(|node| {
            let id = NodeId(node.id);
            let is_removed = leader
                .member
                .consensus
                .read(|replica| replica.ledger.node(id).is_some_and(|member| member.removed));
            leader.status.member(id).is_none() && !is_removed
        });
        phantom.map(|node| node.id)
    }

    /// Tries to make a phantom member. An admission has two log entries, and the leader crashes
    /// before the second one is committed. Only the new node has received that entry, and the next
    /// leader truncates it. The new node has restarted meanwhile, so it does not wait for the
    /// response to its join, and trusts the entry.
    pub(crate) async fn lose_admission(&mut self) -> anyhow::Result<()> {
        let candidate = self.pick_node(|node| {
            node.has_intact_disk && node.directory.membership_state() == MembershipState::Fresh
        });
        let id = match candidate {
            Some(id) => id,
            None if self.nodes.len() < MAX_NODES => self.add_node().await?,
            None => return Ok(()),
        };
        self.start(id).await?;
        let Some(leader) = self.leader() else { return Ok(()) };
        self.join(id)?;
        let is_admitted =
            || leader.member.consensus.read(|replica| replica.ledger.node(NodeId(id)).is_some());
        for _ in 0..ADMISSION_TIMEOUT_MS {
            if is_admitted() {
                break;
            }
            sleep(Duration::from_millis(1)).await;
        }
        self.crash(id);
        // Isolate the leader from the other voters. Then let only the restarted node reach it.
        self.network.partition(BTreeSet::from([leader.process_number]));
        self.start(id).await?;
        let joiner = self.nodes.get(&id).and_then(|node| node.process.as_ref());
        let joiner = joiner.context("the joining node does not run")?.number;
        self.network.partition(BTreeSet::from([leader.process_number, joiner]));
        sleep(STEP_TIMEOUT / 4).await;
        self.count_fault("an admission is lost with its leader");
        self.crash(leader.id);
        self.network.partition(BTreeSet::new());
        Ok(())
    }

    /// The operator removes a node other than the leader. A node without an intact disk is removed
    /// first. The process of the removed node may keep running.
    pub(crate) async fn remove_member(&mut self) {
        let Some(leader) = self.leader() else { return };
        let CurrentLeader { id: leader_id, status, .. } = &leader;
        if status.is_joint {
            return;
        }
        let others = status.voters.keys().chain(status.learners.keys());
        let others: Vec<u64> = others.map(|id| id.0).filter(|id| id != leader_id).collect();
        let damaged: Vec<u64> =
            others.iter().copied().filter(|id| !self.has_intact_disk(*id)).collect();
        let candidates = if damaged.is_empty() { others } else { damaged };
        let Some(id) = self.rng.pick(&candidates) else { return };
        if !self.has_intact_quorum(status, |voter| voter != id, |_| true) {
            return;
        }
        let order = OperatorOrder::default();
        let removal = leader.member.membership.change(NodeId(id), MembershipChange::Remove, order);
        match timeout(STEP_TIMEOUT, removal).await {
            Ok(Ok(_)) => {}
            Ok(Err(refusal)) => {
                self.trace.record(format_args!("node {id} stays: {}", refusal.message()));
                return;
            }
            Err(_) => return,
        }
        self.trace.record(format_args!("node {id} is removed"));
        self.count_fault("node removed");
        let keeps_running = self.rng.chance_percent(50);
        let Some(mut node) = self.nodes.remove(&id) else { return };
        match node.process.take() {
            Some(process) if keeps_running => self.stray_processes.push((id, process)),
            Some(process) => process.end(&self.network),
            None => {}
        }
    }
}
