//! Joins and removals, as operators order them. All messages and writes are those of the real
//! software. Each node that takes part may crash before and after each of them.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context;
use leasehold_core::id::NodeId;
use leasehold_core::ledger::command::OperatorOrder;
use leasehold_node::membership::MembershipChange;
use leasehold_storage::MembershipState;
use tokio::time::{sleep, timeout};

use crate::bug::InjectedBug;
use crate::node::MemberNode;
use crate::world::{CurrentLeader, MAX_NODES, MembersWorld, STEP_TIMEOUT};

/// About how many messages and writes a join has at one of its two sides.
const JOIN_CRASH_POINTS: u64 = 14;
/// How long an operator waits for a join.
const JOIN_TIMEOUT: Duration = Duration::from_secs(12);
/// How long to wait for the beginning of an admission.
const ADMISSION_TIMEOUT_MS: u64 = 500;

impl MembersWorld {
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
        let (joiner, membership) = (process.number, process.member.membership.clone());
        if self.rng.chance_percent(25) && !self.network.is_reliable() {
            self.count_fault("one of the two sides ends in the middle of a join");
            // A restored leader is not ended. After each start, it must wait again for the
            // checkouts that it has forgotten.
            let waits = |node: &MemberNode| node.directory.is_restored();
            let is_leader =
                self.rng.chance_percent(40) && !self.nodes.get(&leader.id).is_some_and(waits);
            let who = if is_leader { leader.process_number } else { joiner };
            self.network.crash_after(who, 1 + self.rng.below(JOIN_CRASH_POINTS));
        }
        let via = self.nodes.get(&via).context("a member")?.address.clone();
        let trace = self.trace.clone();
        tokio::spawn(async move {
            match timeout(JOIN_TIMEOUT, membership.join(&via, &OperatorOrder::default())).await {
                Ok(Ok(_)) => trace.record(format_args!("node {id} has joined")),
                Ok(Err(error)) => trace.record(format_args!("node {id} has not joined: {error}")),
                Err(_) => trace.record(format_args!("node {id} hears no answer to its join")),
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
        let waits = self.pick_node(|node| match node.directory.membership_state() {
            MembershipState::Fresh | MembershipState::Joining { .. } => {
                node.has_intact_disk && node.process.is_some()
            }
            MembershipState::Bootstrapping { .. } | MembershipState::Member { .. } => false,
        });
        let id = match waits {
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
        let claimed = self.nodes.get(&other).context("another")?.address.clone();
        self.nodes.get_mut(&id).context("the joining node")?.advertised_address = claimed;
        self.start(id).await?;
        self.join(id)
    }

    /// A node that believes to be a member, although it is none for the leader. It has learned of
    /// its admission from an entry that was lost later.
    pub(crate) fn find_phantom_member(&self, leader: &CurrentLeader) -> Option<u64> {
        let ours = MembershipState::Member { cluster: self.cluster, generation: self.generation };
        let mut members = self.nodes.values().filter(|node| {
            node.has_intact_disk
                && node.process.is_some()
                && node.directory.membership_state() == ours
        });
        let unknown = members.find(|node| {
            let id = NodeId(node.id);
            let is_removed = leader
                .member
                .consensus
                .read(|replica| replica.ledger.node(id).is_some_and(|member| member.removed));
            leader.status.member(id).is_none() && !is_removed
        });
        unknown.map(|node| node.id)
    }

    /// An admission has two entries. The leader ends before the second one is committed. Only the
    /// new node has received that entry, and the next leader removes it from the log. The new node
    /// has restarted meanwhile, so it does not wait for the answer to its join. It believes the
    /// entry.
    pub(crate) async fn lose_admission(&mut self) -> anyhow::Result<()> {
        let waits = self.pick_node(|node| {
            node.has_intact_disk && node.directory.membership_state() == MembershipState::Fresh
        });
        let id = match waits {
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
        self.network.partition(BTreeSet::from([leader.process_number]));
        self.start(id).await?;
        let joiner = self.nodes.get(&id).and_then(|node| node.process.as_ref());
        let joiner = joiner.context("the joining node runs")?.number;
        self.network.partition(BTreeSet::from([leader.process_number, joiner]));
        sleep(STEP_TIMEOUT / 4).await;
        self.count_fault("an admission is lost with its leader");
        self.crash(leader.id);
        self.network.partition(BTreeSet::new());
        Ok(())
    }

    /// The operator removes a node. A node without a sound directory is removed first. The process
    /// of the removed node may keep running.
    pub(crate) async fn remove_member(&mut self) {
        let Some(leader) = self.leader() else { return };
        let CurrentLeader { id: leader_id, status, .. } = &leader;
        if status.is_joint {
            return;
        }
        let others = status.voters.keys().chain(status.learners.keys());
        let others: Vec<u64> = others.map(|id| id.0).filter(|id| id != leader_id).collect();
        let unsound: Vec<u64> =
            others.iter().copied().filter(|id| !self.has_intact_disk(*id)).collect();
        let from = if unsound.is_empty() { others } else { unsound };
        let Some(id) = self.rng.pick(&from) else { return };
        if !self.has_intact_quorum(status, |voter| voter != id, |_| true) {
            return;
        }
        let order = OperatorOrder::default();
        let removed = leader.member.membership.change(NodeId(id), MembershipChange::Remove, order);
        match timeout(STEP_TIMEOUT, removed).await {
            Ok(Ok(_)) => {}
            Ok(Err(refused)) => {
                self.trace.record(format_args!("node {id} stays: {}", refused.message()));
                return;
            }
            Err(_) => return,
        }
        self.trace.record(format_args!("node {id} is removed"));
        self.count_fault("node removed");
        let runs_on = self.rng.chance_percent(50);
        let Some(mut node) = self.nodes.remove(&id) else { return };
        match node.process.take() {
            Some(process) if runs_on => self.stray_processes.push((id, process)),
            Some(process) => process.end(&self.network),
            None => {}
        }
    }
}
