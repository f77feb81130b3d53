//! Membership changes on the leader: admit, promote, remove and fence a node, or change its
//! address. An operator or a joining node asks for them. To *fence* a node is to end its lease, so
//! that it grants no licenses, and to keep it from opening another one.
//!
//! A cluster has two records of its members. The ledger says which nodes may grant licenses. Raft's
//! membership says which nodes have the log and a vote. A new node is added to the ledger first,
//! and to Raft after that. A node that leaves is removed from the ledger first, which ends its
//! lease, and from Raft after that. If a change is interrupted between the two, the leader's
//! [reconciliation loop](super::reconcile) completes it.
//!
//! An [`OperatorOrder`] says who asked for a change, and why. It is recorded in the event log.

use std::time::Duration;

use leasehold_analysis::loss::VoterHealth;
use leasehold_analysis::preview::is_in_force;
use leasehold_consensus::{
    AdmissionProgress, ConsensusStatus as RaftStatus, JoinConflict, Peer, ProposeError,
};
use leasehold_ledger::command::{
    Command, CommandOutcome, CommandRefusal, MemberChange, OperatorOrder,
};
use leasehold_ledger::id::{Address, Generation, NodeId};
use leasehold_ledger::{HolderStep, Ledger, SupportedLevels};
use tokio::time::Instant;

use super::{
    Membership, MembershipChange, MembershipError, configuration_command, refused, unavailable,
    with_order,
};

/// A learner that lags by at most this many entries has caught up. A busy cluster writes as many in
/// less than a second.
const MAX_LEARNER_LAG: u64 = 16;
/// How long to wait for the voters' answers to a new leader: a few heartbeats.
const QUORUM_WAIT_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long to wait for a change of Raft's members. It takes two commits: into the joint membership
/// and out of it.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(8);

impl Membership {
    /// At the leader: admits a new node as a learner, and returns the cluster's generation (a
    /// secret id that all messages between members carry). This is idempotent: if the node retries
    /// with the same data directory, this completes the earlier attempt and returns the same
    /// answer. A node that joins by its `listed_members` replaces its predecessor.
    ///
    /// # Errors
    /// The id was used before, the node does not answer at its address, or the log
    /// can't be written.
    pub async fn admit(
        &self,
        node: NodeId,
        peer: Peer,
        order: OperatorOrder,
        listed_members: &[String],
    ) -> Result<Generation, MembershipError> {
        let _change_guard = self.change_lock.lock().await;
        self.require_ready_leader()?;
        self.require_restore_wait_over()?;
        if let Err(purpose) = self.context.purpose.require_production() {
            return Err(refused(format!("this node is {purpose}, so no node can join it")));
        }
        let Some((cluster, generation)) = self.consensus.membership_state().generation() else {
            return Err(refused("this node belongs to no cluster yet"));
        };
        let admission = self.consensus.check_joining_node(node, &peer);
        let admission = admission.map_err(|error| match error {
            JoinConflict::OtherValues { .. } => {
                MembershipError::Mismatch { reason: error.to_string() }
            }
            JoinConflict::OtherDirectory { .. } => refused(error.to_string()),
        })?;
        if admission == AdmissionProgress::Done {
            return Ok(generation);
        }
        let levels = self.call_back(cluster, node, &peer).await?;
        self.require_level_supported(node, levels)?;
        if !listed_members.is_empty() {
            self.remove_predecessor(node, &peer, listed_members).await?;
        }
        if admission == AdmissionProgress::New {
            let admitted = self.commit_admission(node, &peer, order).await;
            // The ledger refuses the command if an earlier request, whose answer was lost, has
            // admitted the node already. That is no error.
            if self.consensus.check_joining_node(node, &peer) != Ok(AdmissionProgress::Started) {
                admitted?;
            }
        }
        // Check again, because the format level may have risen before the admission was committed.
        // From now on it can't rise: the ledger raises it only if every member has announced
        // support for the new level, and the new node has announced nothing yet.
        self.require_level_supported(node, levels)?;
        with_change_timeout(self.consensus.add_learner(node, peer)).await?;
        Ok(generation)
    }

    /// The node's address goes into the same entry, so that a restore or recovery can ask whether the
    /// node still runs. That command applies even if the admission is refused, so it needs a free id.
    async fn commit_admission(
        &self,
        node: NodeId,
        peer: &Peer,
        order: OperatorOrder,
    ) -> Result<(), MembershipError> {
        let Peer { site, name, .. } = peer.clone();
        let mut commands = vec![with_order(order, Command::Admit { node, site, name })];
        if self.consensus.read(|replica| replica.ledger.node(node).is_none()) {
            commands.push(configuration_command(node, peer));
        }
        self.commit_together(commands).await
    }

    /// Rejects a node whose version does not support the cluster's format level (the version of its
    /// log format). Such a node would exit at once.
    fn require_level_supported(
        &self,
        node: NodeId,
        levels: SupportedLevels,
    ) -> Result<(), MembershipError> {
        let level = self.consensus.read(|replica| replica.ledger.level());
        levels
            .check_supported(level)
            .map_err(|unsupported| refused(format!("node {node} can't join yet: {unsupported}")))
    }

    /// At the leader: changes a member. Returns `false` if there was nothing to change. A leader
    /// can't remove itself, because it would end when the change is half done. So it hands over
    /// leadership first, and returns an error which says that it does not lead. The caller then
    /// asks its successor.
    ///
    /// # Errors
    /// There is no such member, the change is not possible now, or the log can't be written.
    pub async fn change_as_leader(
        &self,
        node: NodeId,
        change: MembershipChange,
        order: OperatorOrder,
    ) -> Result<bool, MembershipError> {
        if change == MembershipChange::Remove && node == self.node {
            self.require_ready_leader()?;
            self.wait_for_quorum_without(node).await?;
            self.transfer_leadership().await;
        }
        self.require_ready_leader()?;
        match change {
            MembershipChange::Promote => {
                let _change_guard = self.change_lock.lock().await;
                if self.consensus.committed_status().voters.contains_key(&node) {
                    return Ok(false);
                }
                self.promote(node).await?;
                let recorded = self.record_event(node, MemberChange::Promoted, order).await;
                recorded.map_err(|error| {
                    let (name, reason) = (self.consensus.node_name(node), error.reason());
                    refused(format!(
                        "node {name} votes now, but the event log lacks the order: {reason}"
                    ))
                })?;
            }
            MembershipChange::Remove => {
                let _change_guard = self.change_lock.lock().await;
                let was_member = !self.is_removed(node)
                    || self.consensus.committed_status().member(node).is_some();
                self.remove(node, order).await?;
                return Ok(was_member);
            }
            MembershipChange::SetAddress { peer_address } => {
                let _change_guard = self.change_lock.lock().await;
                return self.set_address(node, peer_address, order).await;
            }
            MembershipChange::Fence { powered_off } => {
                return self.fence(node, powered_off, order).await;
            }
            MembershipChange::DeclareGone => return self.declare_gone(node, order).await,
            MembershipChange::StepDown => return self.step_down(node).await,
            MembershipChange::Unfence => {
                let is_unfenced = |ledger: &Ledger| {
                    ledger.node(node).is_some_and(|member| member.fence.is_none())
                };
                if self.consensus.read(|replica| is_unfenced(&replica.ledger)) {
                    return Ok(false);
                }
                self.commit(with_order(order, Command::Unfence { node })).await?;
            }
        }
        Ok(true)
    }

    /// Hands over leadership if `node` is this node. Returns `false` if `node` is another member,
    /// because that member does not lead.
    async fn step_down(&self, node: NodeId) -> Result<bool, MembershipError> {
        if node != self.node {
            let is_member = self.context.members().contains(&node);
            return is_member
                .then_some(false)
                .ok_or_else(|| refused(format!("node {node} is no member")));
        }
        self.transfer_leadership().await;
        if self.consensus.leadership().borrow().is_leader {
            return Err(refused(format!(
                "node {} still leads, because no other voter took over",
                self.consensus.node_name(node)
            )));
        }
        Ok(true)
    }

    /// Requires that this node leads and is ready. Only such a leader knows everything that is
    /// committed.
    fn require_ready_leader(&self) -> Result<(), MembershipError> {
        if self.consensus.leadership().borrow().is_ready {
            return Ok(());
        }
        let name = self.consensus.node_name(self.node);
        let reason = format!("node {name} does not lead, or has only begun to");
        Err(MembershipError::NotExecuted { reason })
    }

    /// A node that was restored from a backup does not know which licenses it granted after that
    /// backup. So it grants nothing until all of those grants must have expired. No other node may
    /// join during this wait, because the new node would at once grant licenses that may still be
    /// in use.
    fn require_restore_wait_over(&self) -> Result<(), MembershipError> {
        let Some(process) = self.restored_process else { return Ok(()) };
        let has_waited = self.consensus.read(|replica| {
            let lease = replica.ledger.node(self.node).and_then(|node| node.lease.as_ref());
            // A restored process opens its lease only after that wait.
            lease.is_some_and(|lease| lease.process == process)
        });
        if has_waited {
            return Ok(());
        }
        Err(unavailable(format!(
            "node {} was restored, so no node can join before it grants units again",
            self.consensus.node_name(self.node)
        )))
    }

    /// Makes a learner that has caught up a voter.
    pub(super) async fn promote(&self, node: NodeId) -> Result<(), MembershipError> {
        let status = self.consensus.committed_status();
        if status.voters.contains_key(&node) {
            return Ok(());
        }
        if !status.learners.contains_key(&node) {
            return Err(refused(format!("node {node} is no member: let it join first")));
        }
        if !has_caught_up(&status, node) {
            let name = self.consensus.node_name(node);
            return Err(unavailable(format!("node {name} has not caught up with the log yet")));
        }
        with_change_timeout(self.consensus.promote(node)).await
    }

    /// Removes a node from the ledger, and then from Raft.
    pub(super) async fn remove(
        &self,
        node: NodeId,
        order: OperatorOrder,
    ) -> Result<(), MembershipError> {
        self.wait_for_quorum_without(node).await?;
        if node == self.node {
            let name = self.consensus.node_name(node);
            let reason = format!("node {name} leads, and could not hand leadership over");
            return Err(MembershipError::NotExecuted { reason });
        }
        // Get the node's license usage into the ledger's totals while it is still a member.
        self.context.flush_usage(node).await;
        match self.commit(with_order(order, Command::Remove { node })).await {
            // The node is removed already: an earlier removal was interrupted after this step. This
            // one completes it.
            Err(MembershipError::Refused { .. }) if self.is_removed(node) => {}
            other => other?,
        }
        self.remove_from_raft(node).await
    }

    /// A new leader may not have answers from all voters yet.
    async fn wait_for_quorum_without(&self, node: NodeId) -> Result<(), MembershipError> {
        let status = self.consensus.committed_status();
        let started_at = Instant::now();
        loop {
            let checked = self.require_quorum_without(node, &status);
            if checked.is_ok() || started_at.elapsed() > QUORUM_WAIT_TIMEOUT {
                return checked;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Changes a member's address, if the member answers there. With a wrong address, the member
    /// would never get the log again.
    async fn set_address(
        &self,
        node: NodeId,
        address: Address,
        order: OperatorOrder,
    ) -> Result<bool, MembershipError> {
        let status = self.consensus.committed_status();
        let Some(member) = status.member(node) else {
            return Err(refused(format!("node {node} is no member: let it join first")));
        };
        let Some((cluster, _)) = self.consensus.membership_state().generation() else {
            return Err(refused("this node belongs to no cluster yet"));
        };
        if member.address == address.as_str() {
            return Ok(false);
        }
        let peer = Peer { address: address.to_string(), ..member.clone() };
        self.call_back(cluster, node, &peer).await?;
        with_change_timeout(self.consensus.set_peer(node, peer)).await?;
        self.record_event(node, MemberChange::AddressChanged { at: address }, order).await?;
        Ok(true)
    }

    /// Records a change of Raft's membership in the event log, because Raft does not
    /// record who ordered it.
    async fn record_event(
        &self,
        node: NodeId,
        change: MemberChange,
        order: OperatorOrder,
    ) -> Result<(), MembershipError> {
        self.commit(with_order(order, Command::RecordMemberChange { node, change })).await
    }

    pub(super) fn is_removed(&self, node: NodeId) -> bool {
        self.consensus
            .read(|replica| replica.ledger.node(node).is_some_and(|member| member.removed))
    }

    /// Removes a node from Raft's membership, after the ledger has removed it.
    pub(super) async fn remove_from_raft(&self, node: NodeId) -> Result<(), MembershipError> {
        if self.consensus.committed_status().member(node).is_none() {
            return Ok(());
        }
        with_change_timeout(self.consensus.remove(node)).await
    }

    /// Requires that a quorum of the remaining voters is reachable. Otherwise neither this change
    /// nor any later one could be committed. One of them must also stay a member: a voter whose own
    /// removal was interrupted may lead, but can never grant licenses again.
    pub(super) fn require_quorum_without(
        &self,
        node: NodeId,
        status: &RaftStatus,
    ) -> Result<(), MembershipError> {
        if !status.voters.contains_key(&node) {
            return Ok(());
        }
        let reachable = self.consensus.reachable_nodes();
        let voters = status.voters.keys().map(|voter| (*voter, reachable.contains(voter)));
        let name = self.consensus.node_name(node);
        VoterHealth(voters.collect()).check_removal(node, &name).map_err(refused)?;
        if status.voters.keys().all(|voter| *voter == node || self.is_removed(*voter)) {
            return Err(refused(format!(
                "node {name} is the last voter, because all others are being removed"
            )));
        }
        Ok(())
    }

    /// Fences the node's newest lease, which its epoch number identifies. `powered_off`: the
    /// operator confirms that the node's machine is off.
    async fn fence(
        &self,
        node: NodeId,
        powered_off: bool,
        order: OperatorOrder,
    ) -> Result<bool, MembershipError> {
        let epoch = self.consensus.read(|replica| replica.ledger.view(node).newest_epoch);
        if powered_off {
            self.require_powered_off(node).await?;
        }
        let fence = Command::Fence { node, epoch, powered_off };
        let was_so = self.consensus.read(|replica| is_in_force(&replica.ledger, &fence));
        // The commit also proves that this node still leads.
        self.commit(with_order(order, fence)).await?;
        Ok(!was_so)
    }

    async fn declare_gone(
        &self,
        node: NodeId,
        order: OperatorOrder,
    ) -> Result<bool, MembershipError> {
        let powered_off = true;
        let is_new_fence = self.fence(node, powered_off, order.clone()).await?;
        if !self.consensus.read(|replica| replica.ledger.holds_unlimited(node)) {
            return Ok(is_new_fence);
        }
        let gone = Command::Holder { node, step: HolderStep::DeclareGone };
        self.commit(with_order(order, gone)).await?;
        Ok(true)
    }

    /// Refuses the statement that a machine is off, if its node answers this one.
    ///
    /// # Errors
    /// The node answers.
    pub async fn require_powered_off(&self, node: NodeId) -> Result<(), MembershipError> {
        let is_running = node == self.node
            || self.describe_member(node).await.is_some_and(|answer| answer.node_id == node.0);
        if !is_running {
            return Ok(());
        }
        let name = self.consensus.node_name(node);
        Err(refused(format!(
            "node {name} is not powered off: it answers the leader. If you mean a node that it has replaced, give \
             that node's id"
        )))
    }

    /// Commits one command to the ledger. A refusal becomes an error.
    pub(super) async fn commit(&self, command: Command) -> Result<(), MembershipError> {
        self.commit_together(vec![command]).await
    }

    /// Commits the commands in one entry. A refusal of the first becomes an error.
    async fn commit_together(&self, commands: Vec<Command>) -> Result<(), MembershipError> {
        let outcomes = self
            .context
            .proposals
            .propose(commands)
            .await
            .map_err(|error| to_membership_error(&error))?;
        match outcomes.into_iter().next() {
            // Of the commands from this module, only a fence can get this refusal. A fence names
            // the node's epoch, and the node has opened another lease since `fence` read the epoch.
            Some(CommandOutcome::Refused(refusal @ CommandRefusal::EpochMismatch { .. })) => {
                Err(MembershipError::NotExecuted { reason: refusal.to_string() })
            }
            Some(CommandOutcome::Refused(refusal)) => {
                Err(refused(self.consensus.read(|replica| refusal.describe(&replica.ledger))))
            }
            Some(_) => Ok(()),
            None => Err(unavailable("the ledger gave no answer")),
        }
    }
}

/// Whether the node's replicated log is within [`MAX_LEARNER_LAG`] entries of the leader's.
pub(super) fn has_caught_up(status: &RaftStatus, node: NodeId) -> bool {
    let matched = status.matched.get(&node).copied().flatten();
    matched.is_some_and(|matched| matched + MAX_LEARNER_LAG >= status.last_log.unwrap_or(0))
}

pub(super) async fn with_change_timeout(
    change: impl Future<Output = Result<(), ProposeError>>,
) -> Result<(), MembershipError> {
    match tokio::time::timeout(CHANGE_TIMEOUT, change).await {
        // The error is never `NotExecuted`: voters change in two steps, and the first may be done.
        Ok(changed) => changed.map_err(|error| unavailable(error.to_string())),
        Err(_) => Err(unavailable(format!(
            "no majority confirmed the change within {CHANGE_TIMEOUT:?}; it may still happen"
        ))),
    }
}

fn to_membership_error(error: &ProposeError) -> MembershipError {
    match error {
        ProposeError::TooLarge { .. } | ProposeError::BelowFloor { .. } => {
            refused(error.to_string())
        }
        ProposeError::NotLeader { .. } => {
            MembershipError::NotExecuted { reason: error.to_string() }
        }
        // Another change of members is in progress, or the leader is new.
        ProposeError::Refused { .. } | ProposeError::Unavailable { .. } | ProposeError::Stopped => {
            unavailable(error.to_string())
        }
    }
}
