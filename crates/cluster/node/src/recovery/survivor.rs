//! The participant of a recovery: it reports its log, and records a seal or the coordinator's
//! choice on its disk. Then it restarts, and `start.rs` makes the record take effect.

use std::collections::BTreeSet;
use std::ops::Range;

use futures::future::join_all;
use leasehold_consensus::LogEnd;
use leasehold_leader::recovery::{
    RecoveryChoice, RecoveryId, RecoveryRequest, Seal, SurvivorState, hash_generation,
};
use leasehold_ledger::command::{Command, OperatorOrder};
use leasehold_ledger::id::{ClusterId, Generation, NodeId};
use leasehold_ledger::time::Moment;
use leasehold_ledger::{ClosedLease, Ledger, RecoveryMode};
use leasehold_storage::MembershipStore;
use tonic::Status;

use super::read_seal;
use crate::actors::history::cluster_time_ms;
use crate::membership::Membership;

/// A node's handle for a recovery; cheap to clone.
#[derive(Clone)]
pub struct Survivor {
    pub membership: Membership,
}

impl Survivor {
    /// Reports this node's log, and how far a recovery has come here.
    ///
    /// # Errors
    /// The node has no cluster's data to offer, or restarts.
    pub async fn inspect(&self, request: &RecoveryRequest) -> Result<SurvivorState, Status> {
        let Membership { node, consensus, context, directory, .. } = &self.membership;
        let (cluster, generation) = self.require_member()?;
        if consensus.read(|replica| replica.divergence_detector.is_diverged(*node)) {
            return Err(Status::failed_precondition(format!(
                "the ledger of node {} differs from the others': stop the node, and add it to --lost",
                self.name()
            )));
        }
        let lost_that_answer = self.find_answering(&request.lost).await;
        let has_leader = context.leader_with_quorum().await.is_some();
        let directory = directory.lock().await;
        let seal = self.current_seal(&*directory)?;
        let LogEnd { ledger, last_entry, term, voter_sets, members } = self.read_log_end()?;
        let has_unlimited_autonomy = self.has_unlimited_autonomy(&ledger).await;
        let (removed, admitted): (Vec<_>, Vec<_>) =
            ledger.nodes().partition(|(_, record)| record.removed);
        let admin_addresses = admitted.into_iter().map(|(id, record)| {
            (id, record.announced.as_ref().and_then(|announced| announced.admin_address.clone()))
        });
        let holders = ledger.holders().into_iter().filter(|holder| holder.units > 0);
        Ok(SurvivorState {
            cluster,
            generation_hash: hash_generation(generation),
            has_leader,
            lost_that_answer,
            term,
            last_entry,
            voter_sets,
            raft_members: members.into_keys().collect(),
            members: admin_addresses.collect(),
            removed: removed.into_iter().map(|(id, _)| id).collect(),
            state_unix_ms: ledger.wall_ms(),
            takeover_wait_ms: ledger.takeover_wait_ms(&request.lost),
            rebuild_wait_ms: ledger.rebuild_wait_ms(request.longest_checkout_ms),
            has_unlimited_autonomy,
            unlimited_holders: holders.map(|holder| holder.node).collect(),
            seal,
        })
    }

    /// Makes this node leave its cluster for good, and restart. Does nothing if it is sealed for
    /// this recovery already.
    ///
    /// # Errors
    /// The node has a leader or another generation, or its disk can't be written.
    pub async fn seal(&self, recovery: RecoveryId, order: OperatorOrder) -> Result<(), Status> {
        let Membership { context, directory, .. } = &self.membership;
        let (_, generation) = self.require_member()?;
        let mut directory = directory.lock().await;
        let earlier = self.current_seal(&*directory)?;
        if earlier.as_ref().is_some_and(|earlier| earlier.recovery == recovery) {
            return Ok(());
        }
        if recovery.next_generation(generation).is_none()
            || context.leader_with_quorum().await.is_some()
        {
            return Err(Status::unavailable(format!(
                "node {} has changed since it was inspected",
                self.name()
            )));
        }
        let last_entry = self.read_log_end()?.last_entry;
        let needs_rebuild = earlier.is_some_and(|earlier| !earlier.is_finished(last_entry));
        // With this, the node's idle units are usable right after a takeover.
        let commands = context.grantor.retire().await.unwrap_or_default();
        let closed_lease = match commands.into_iter().next() {
            Some(Command::CloseLease { node, epoch, used }) => {
                Some(ClosedLease { node, epoch, used })
            }
            Some(_) | None => None,
        };
        tracing::warn!(by = %order.by, "an operator seals this node for a recovery, so it restarts");
        let served_unix_ms = self.last_service_unix_ms().await;
        let seal = Seal {
            recovery,
            needs_rebuild,
            closed_lease,
            choice: None,
            order,
            served_unix_ms,
            resumed_unix_ms: None,
        };
        self.record_and_restart(&mut *directory, &seal)
    }

    /// Stops granting units with an unlimited autonomy, and erases them from the disk. A sealed node
    /// can't get new ones, so this lasts through restarts.
    ///
    /// # Errors
    /// The node is not sealed for this recovery, is resumed for a takeover, or can't write its disk.
    pub async fn renounce(&self, recovery: &RecoveryId) -> Result<(), Status> {
        let directory = self.membership.directory.lock().await;
        match self.require_seal(&*directory, recovery)?.choice.map(|choice| choice.mode) {
            None => self.erase_unlimited_units().await,
            // A late duplicate must not stop a node of the rebuilt cluster.
            Some(RecoveryMode::Rebuild { .. }) => Ok(()),
            Some(RecoveryMode::Takeover) => {
                Err(Status::failed_precondition("another command has begun a takeover"))
            }
        }
    }

    /// Records from whose log the cluster continues, and restarts. Does nothing if this node has a
    /// choice for this recovery already. `are_others_gone`: the operator states that only the
    /// survivors' data directories will ever run again.
    ///
    /// # Errors
    /// The node is not sealed for this recovery, that statement is missing, or its disk can't be written.
    pub async fn resume(
        &self,
        recovery: RecoveryId,
        choice: RecoveryChoice,
        are_others_gone: bool,
        order: OperatorOrder,
    ) -> Result<(), Status> {
        let Membership { node, context, directory, .. } = &self.membership;
        let mut directory = directory.lock().await;
        let seal = self.require_seal(&*directory, &recovery)?;
        if seal.choice.is_some() {
            return Ok(());
        }
        let LogEnd { ledger, term, .. } = self.read_log_end()?;
        let is_among_survivors = |id| recovery.survivors.contains(id);
        if !is_among_survivors(node)
            || !is_among_survivors(&choice.chosen)
            || !(1..=TERM_STEP_MAX).contains(&choice.term.saturating_sub(term))
        {
            return Err(Status::invalid_argument(format!(
                "the choice does not fit node {}",
                self.name()
            )));
        }
        if choice.mode == RecoveryMode::Takeover {
            // The next process then grants idle unlimited units at once. After an error, it waits.
            let _ = context.grantor.retire().await;
        } else if !are_others_gone && self.has_unlimited_autonomy(&ledger).await {
            return Err(Status::failed_precondition(
                "the cluster has an unlimited autonomy, so a rebuild needs `leasehold recover --gone`: \
                 use the node's version of `leasehold`",
            ));
        } else {
            self.erase_unlimited_units().await?;
        }
        let served_unix_ms = match (seal.served_unix_ms, self.last_service_unix_ms().await) {
            (Some(before_seal), Some(last)) => Some(before_seal.start..last.end),
            (before_seal, last) => before_seal.or(last),
        };
        tracing::warn!(by = %order.by, chosen = %choice.chosen, "an operator resumes this node, so it restarts");
        let resumed_unix_ms = Some(context.clock.wall_ms());
        self.record_and_restart(
            &mut *directory,
            &Seal { choice: Some(choice), order, served_unix_ms, resumed_unix_ms, ..seal },
        )
    }

    /// The leader may have given the grantor units that this node's log lacks.
    async fn has_unlimited_autonomy(&self, ledger: &Ledger) -> bool {
        let grantor = &self.membership.context.grantor;
        ledger.has_unlimited_autonomy()
            || grantor.status().await.grant_isolated_until == Some(Moment::NEVER)
    }

    async fn erase_unlimited_units(&self) -> Result<(), Status> {
        let erased = self.membership.context.grantor.renounce().await;
        erased.map_err(|error| {
            Status::unavailable(format!("the file `autonomy` is not erased yet: {error}"))
        })
    }

    fn require_seal(
        &self,
        directory: &dyn MembershipStore,
        recovery: &RecoveryId,
    ) -> Result<Seal, Status> {
        let seal = self.current_seal(directory)?.filter(|seal| seal.recovery == *recovery);
        seal.ok_or_else(|| {
            Status::unavailable(format!("node {} is not sealed for this recovery", self.name()))
        })
    }

    async fn last_service_unix_ms(&self) -> Option<Range<u64>> {
        let context = &self.membership.context;
        let Some(service) = context.grantor.status().await.last_service else {
            return context.observations.served_before_seal();
        };
        let now = Moment(context.clock.now());
        let to_unix_ms = |at| cluster_time_ms(context).saturating_sub(now.since(at));
        Some(to_unix_ms(service.start)..to_unix_ms(service.end))
    }

    /// After a start, lets the history know when this node served before its newest seal.
    pub(crate) async fn recall_service(&self) {
        let seal = read_seal(&*self.membership.directory.lock().await).ok().flatten();
        if let Some(unix_ms) = seal.and_then(|seal| seal.served_unix_ms) {
            self.membership.context.observations.set_served_before_seal(unix_ms);
        }
    }

    /// The node restarts even if the write fails, because its grantor may have stopped for good.
    fn record_and_restart(
        &self,
        directory: &mut dyn MembershipStore,
        seal: &Seal,
    ) -> Result<(), Status> {
        let written = directory.write_seal(&seal.to_bytes());
        self.membership.restart.cancel();
        written.map_err(|error| Status::internal(error.to_string()))
    }

    /// The seal that this process has started with. A newer one has not taken effect yet.
    fn current_seal(&self, directory: &dyn MembershipStore) -> Result<Option<Seal>, Status> {
        if self.membership.restart.is_cancelled() {
            return Err(Status::unavailable(format!("node {} restarts", self.name())));
        }
        read_seal(directory).map_err(|error| Status::internal(error.to_string()))
    }

    fn require_member(&self) -> Result<(ClusterId, Generation), Status> {
        let Membership { node, consensus, .. } = &self.membership;
        consensus.membership_state().generation().ok_or_else(|| {
            Status::failed_precondition(format!(
                "node {node} has no data of a cluster, so it is no survivor: add it to --lost"
            ))
        })
    }

    fn name(&self) -> String {
        self.membership.consensus.node_name(self.membership.node)
    }

    fn read_log_end(&self) -> Result<LogEnd, Status> {
        let log_end = self.membership.consensus.read_log_end();
        log_end.map_err(|error| Status::unavailable(format!("the log can't be read: {error}")))
    }

    /// Those of `nodes` that still run as members of this cluster. A node that has lost its disk does
    /// not count.
    async fn find_answering(&self, nodes: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let status = self.membership.consensus.status();
        // A machine that has lost its disk may have joined again, under a new id at the same address.
        let is_address_reused = |node: NodeId| {
            let address = status.member(node).map(|peer| &peer.address);
            let mut members = status.voters.iter().chain(&status.learners);
            members.any(|(id, peer)| !nodes.contains(id) && Some(&peer.address) == address)
        };
        let asked = nodes
            .iter()
            .filter(|node| status.member(**node).is_some() && !is_address_reused(**node));
        let probes =
            asked.map(async |node| self.membership.describe_member(*node).await.map(|_| *node));
        join_all(probes).await.into_iter().flatten().collect()
    }
}

/// How far a recovery may raise a node's term. Nodes reject messages whose term is further ahead.
const TERM_STEP_MAX: u64 = 1 << 31;
