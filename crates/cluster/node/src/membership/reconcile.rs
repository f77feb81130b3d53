//! The membership reconciliation loop, which runs on every node.
//!
//! The leader promotes learners that have caught up, and completes changes that an earlier leader
//! left half done. It hands over leadership if its ledger has diverged, if its disk is slow, if it
//! is being removed, if it is a witness, or if it can't reach the vendor's server.

use std::time::Duration;

use leasehold_actor::{BoxError, CancellationToken};
use leasehold_consensus::{Leadership, Peer};
use leasehold_ledger::Replica;
use leasehold_ledger::command::{Command, MemberChange};
use leasehold_ledger::id::NodeId;

use super::change::{has_caught_up, with_change_timeout};
use super::succession::ReachNeed;
use super::{Membership, MembershipError, unavailable};
use crate::random::random;
use crate::recovery::Survivor;

/// How often to check the members. A learner gets its vote within this time after it has caught up.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(500);
/// How often to check that the data directory still has its metadata file, named `stamp`, and
/// to write it again if it is missing.
const METADATA_REPAIR_INTERVAL: Duration = Duration::from_secs(30);

impl Membership {
    /// Reconciles the membership until `stop`.
    ///
    /// # Errors
    /// None.
    pub async fn run(self, stop: CancellationToken) -> Result<(), BoxError> {
        Survivor { membership: self.clone() }.recall_service().await;
        tokio::select! {
            biased;
            ended = self.reconcile(stop) => ended,
            never = Box::pin(self.keep_best_connected_leader()) => match never {},
            never = self.keep_surveying() => match never {},
            never = self.publish_configuration() => match never {},
        }
    }

    async fn reconcile(&self, stop: CancellationToken) -> Result<(), BoxError> {
        let mut ticks = tokio::time::interval(RECONCILE_INTERVAL);
        let mut metadata_repairs = tokio::time::interval(METADATA_REPAIR_INTERVAL);
        let mut recorded_term = 0;
        let mut last_seen_exchange = 0;
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                _ = metadata_repairs.tick() => {
                    if let Err(error) = self.directory.lock().await.repair() {
                        tracing::warn!(
                            %error,
                            "the file `stamp` is missing in the data directory, and this node \
                             can't write it again: check the disk"
                        );
                    }
                }
                _ = ticks.tick() => {}
            }
            let Leadership { is_ready, term, .. } = *self.consensus.leadership().borrow();
            if is_ready {
                if recorded_term < term && self.record_leadership(term).await {
                    recorded_term = term;
                }
                self.reconcile_members(&mut last_seen_exchange).await;
            }
        }
    }

    /// Records in the event log that this node leads.
    async fn record_leadership(&self, term: u64) -> bool {
        let change = MemberChange::BecameLeader { term };
        self.commit(Command::RecordMemberChange { node: self.node, change }).await.is_ok()
    }

    async fn reconcile_members(&self, last_seen_exchange: &mut u64) {
        // If the lock is taken, a membership change is in progress. Leave the work to the next
        // tick.
        let Ok(_changing) = self.change_lock.try_lock() else { return };
        self.step_down_if_diverged().await;
        self.step_down_if_disk_slow().await;
        self.step_down_if_removed().await;
        self.step_down_if_witness().await;
        self.step_down_if_vendor_unreachable(last_seen_exchange).await;
        self.finish_joint_change().await;
        self.publish_own_address().await;
        self.publish_names().await;
        self.complete_removals().await;
        self.rotate_receipt_key().await;
        self.promote_learners().await;
    }

    /// Hands over leadership if this node's ledger differs from most others. Such a leader would
    /// decide by data that no other node has.
    async fn step_down_if_diverged(&self) {
        let diverged =
            self.consensus.read(|replica| replica.divergence_detector.diverged_nodes(self.node));
        if !diverged.contains(&self.node) {
            return;
        }
        let Some(successor) =
            self.choose_successor(ReachNeed::Nothing, |node| !diverged.contains(&node)).await
        else {
            return;
        };
        tracing::error!(
            %successor,
            "this node leads, but its ledger differs from most others: it hands over leadership"
        );
        self.step_down_for(successor).await;
    }

    /// Hands over leadership if this node's disk is slow, and a follower's is not. If the disk hangs,
    /// this node is about to exit.
    async fn step_down_if_disk_slow(&self) {
        let faster = self.consensus.faster_followers();
        if faster.is_empty() {
            return;
        }
        // A diverged node or a witness would hand leadership back.
        let diverged =
            self.consensus.read(|replica| replica.divergence_detector.diverged_nodes(self.node));
        let may_lead =
            |node| faster.contains(&node) && !diverged.contains(&node) && !self.is_witness(node);
        let Some(successor) = self.choose_successor(ReachNeed::All, may_lead).await else { return };
        tracing::warn!(%successor, "this node leads, but its data disk is slow: it hands over leadership");
        self.step_down_for(successor).await;
    }

    /// Hands over leadership if this node was elected in the middle of its own removal, which only
    /// another leader can complete.
    async fn step_down_if_removed(&self) {
        if !self.is_removed(self.node) {
            return;
        }
        let Some(successor) = self.choose_successor(ReachNeed::Nothing, |_| true).await else {
            return;
        };
        tracing::info!(%successor, "this node leads, but is being removed: it hands over leadership");
        self.step_down_for(successor).await;
    }

    /// A witness is a small machine far from the engines, so it leads only while no other node can.
    async fn step_down_if_witness(&self) {
        // Each new leader has to listen before it ends a lease, and callers wait for its first decisions.
        if !self.is_witness(self.node) || self.consensus.read(has_silent_lease_holder) {
            return;
        }
        let may_lead = |node| {
            self.consensus.read(|replica| {
                let ledger = &replica.ledger;
                // Otherwise that node would hand the leadership back.
                ledger.is_live_and_connected(node)
                    && ledger.is_report_backoff_over(node)
                    && !replica.divergence_detector.diverged_nodes(self.node).contains(&node)
            }) && !self.is_witness(node)
        };
        let Some(successor) = self.choose_successor(ReachNeed::All, may_lead).await else { return };
        tracing::info!(%successor, "this node leads, but is a witness: it hands over leadership");
        self.step_down_for(successor).await;
    }

    /// Hands over leadership if this node repeatedly can't reach the vendor. Only the leader
    /// reports usage to the vendor, and another node may have a working route. The ledger says
    /// which nodes may try next.
    ///
    /// An *exchange* is one numbered attempt to report. `last_seen_exchange` is the newest one that
    /// this function has acted on, so each failed exchange causes at most one attempt to hand over.
    async fn step_down_if_vendor_unreachable(&self, last_seen_exchange: &mut u64) {
        // A new leader listens before it ends a lease, and the calls of a failed node wait for that end.
        if self.consensus.read(has_silent_lease_holder) {
            return;
        }
        let (has_exhausted_attempts, newest) = self.consensus.read(|replica| {
            let newest = replica
                .ledger
                .cloud()
                .exchanges()
                .next_back()
                .map_or(0, |exchange| exchange.number);
            (replica.ledger.has_exhausted_report_attempts(self.node), newest)
        });
        if !has_exhausted_attempts || newest == std::mem::replace(last_seen_exchange, newest) {
            return;
        }
        let may_try =
            |node| self.consensus.read(|replica| replica.ledger.is_report_backoff_over(node));
        let Some(successor) = self.choose_successor(ReachNeed::All, may_try).await else { return };
        tracing::warn!(
            %successor,
            "this node leads and can't reach the vendor: it hands over leadership, so that another \
             node tries"
        );
        self.step_down_for(successor).await;
    }

    pub(super) async fn step_down_for(&self, successor: NodeId) {
        if let Err(error) = self.consensus.transfer_leader(successor).await {
            tracing::debug!(%error, "leadership was not handed over");
        }
    }

    /// Completes a change of voters that an earlier leader has left half done.
    async fn finish_joint_change(&self) {
        if !self.consensus.committed_status().is_joint {
            return;
        }
        match with_change_timeout(self.consensus.finish_joint_consensus()).await {
            Ok(()) => tracing::info!(
                "this node has completed a change of voters that an earlier leader had begun"
            ),
            Err(error) => tracing::debug!(%error, "a change of voters is still half done"),
        }
    }

    /// If this node is the only member, copies its configured peer address into Raft's membership.
    /// The node may have bootstrapped the cluster without an address, or with another one. Joining
    /// nodes send their requests to the address in Raft's membership.
    async fn publish_own_address(&self) {
        let status = self.consensus.committed_status();
        let member_count = status.voters.len() + status.learners.len();
        if member_count != 1 {
            return;
        }
        let Some(recorded) = status.member(self.node) else { return };
        if self.peer.address.is_empty() || self.peer.address == recorded.address {
            return;
        }
        let peer = Peer { address: self.peer.address.clone(), ..recorded.clone() };
        if let Err(error) = with_change_timeout(self.consensus.set_peer(self.node, peer)).await {
            tracing::debug!(%error, "the cluster still has the former address of this node");
        }
    }

    /// Copies new names from the ledger into Raft's membership, where replacements look for them.
    async fn publish_names(&self) {
        let status = self.consensus.committed_status();
        for (node, peer) in status.voters.into_iter().chain(status.learners) {
            let name = self.consensus.read(|replica| {
                let record =
                    replica.ledger.node(node).filter(|record| record.configured.is_some())?;
                (record.name != peer.name).then(|| record.name.clone())
            });
            let Some(name) = name else { continue };
            if let Err(error) =
                with_change_timeout(self.consensus.set_peer(node, Peer { name, ..peer })).await
            {
                tracing::debug!(%node, %error, "the consensus still has the former name of a node");
            }
        }
    }

    /// Completes interrupted removals: a node that the ledger has removed may still be in Raft's
    /// membership.
    async fn complete_removals(&self) {
        let status = self.consensus.committed_status();
        let members = status.voters.keys().chain(status.learners.keys());
        let removed = members.copied().filter(|node| *node != self.node && self.is_removed(*node));
        for node in removed {
            if let Err(error) = self.complete_removal(node).await {
                tracing::debug!(%node, %error, "a removed node is still in the consensus");
            } else {
                tracing::info!(%node, "this node has completed the removal of another node");
            }
        }
    }

    /// Rotates the key that authenticates receipts (clients' proofs of their licenses) after a
    /// node was removed. The removed node knows the old key. The rotation waits until that node is
    /// out of Raft's membership, because until then it would receive the new key with the log.
    async fn rotate_receipt_key(&self) {
        let status = self.consensus.committed_status();
        let is_due = self.consensus.read(|replica| replica.ledger.needs_new_receipt_key());
        let mut members = status.voters.keys().chain(status.learners.keys());
        if !is_due || status.is_joint || members.any(|node| self.is_removed(*node)) {
            return;
        }
        let rotated = match random() {
            Ok(secret) => self.commit(Command::RotateReceiptKey { secret }).await,
            Err(error) => Err(unavailable(format!("no random key: {error}"))),
        };
        match rotated {
            Ok(()) => tracing::info!("receipts have a new key, because a node was removed"),
            Err(error) => {
                tracing::warn!(%error, "this node can't replace the key of the receipts yet, and tries again")
            }
        }
    }

    async fn complete_removal(&self, node: NodeId) -> Result<(), MembershipError> {
        self.require_quorum_without(node, &self.consensus.committed_status())?;
        self.remove_from_raft(node).await
    }

    async fn promote_learners(&self) {
        let status = self.consensus.committed_status();
        let learners = status.learners.keys().copied();
        for node in learners.filter(|node| has_caught_up(&status, *node)) {
            if self.is_removed(node) {
                continue;
            }
            match self.promote(node).await {
                Ok(()) => {
                    tracing::info!(%node, "a node has received the whole log, and votes from now on")
                }
                // The leader may have changed. The node is promoted at one of the next checks.
                Err(error) => tracing::debug!(%node, %error, "not promoted"),
            }
        }
    }
}

/// Whether the heartbeats of some node have stopped, and its lease has not ended yet.
fn has_silent_lease_holder(replica: &Replica) -> bool {
    let heard_at = || {
        let leases = replica.ledger.connected_leases();
        leases
            .filter_map(|(node, lease)| replica.applied_times.last_heartbeat(node, lease.epoch))
            .map(|(_, at)| at)
    };
    let listen_ms = replica.ledger.wait_timings().unwrap_or_default().listen_ms();
    heard_at().max().is_some_and(|newest| heard_at().any(|at| newest.since(at) > listen_ms))
}

#[cfg(test)]
mod tests {
    use leasehold_ledger::testing::fixture::{freeze, heartbeat, newest_epoch, two_node_ledger};
    use leasehold_ledger::time::Moment;

    use super::*;

    #[test]
    fn a_failed_node_delays_the_search_for_the_vendor_only_until_its_lease_ends() {
        let mut replica = Replica::default();
        replica.install(two_node_ledger(), Moment(0));
        let epoch = newest_epoch(&replica.ledger, 1);
        replica.apply(Moment(1_000), &[heartbeat(1, epoch, 1)]);
        assert!(!has_silent_lease_holder(&replica));
        replica.apply(Moment(4_000), &[heartbeat(1, epoch, 2)]);
        assert!(has_silent_lease_holder(&replica));
        freeze(&mut replica.ledger, 2);
        assert!(!has_silent_lease_holder(&replica));
    }
}
