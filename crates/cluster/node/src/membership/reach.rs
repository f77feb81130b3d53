//! Keeps the best connected voter in the lead, so that a cut line between two sites ends no lease.
//!
//! A node *reaches* another if a fresh probe succeeds in both directions. While a granting node is missing,
//! the leader asks the voters each second whom they reach. With the line between east and west cut:
//!
//! | voter | reaches | |
//! |---|---|---|
//! | east-1, the leader | east-1, east-2, witness | misses west-1 and west-2 |
//! | east-2 | the same | gains nothing |
//! | witness | all five | takes over, and keeps the lead until east or west reaches all again |
//!
//! That is an ordinary transfer of leadership, so a wrong probe can't grant anything twice.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::{join, join_all, try_join};
use leasehold_ledger::command::Command;
use leasehold_ledger::id::NodeId;
use tokio::time::{Instant, sleep};

use super::Membership;
use super::succession::ReachNeed;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A member that has not answered Raft for this long is missing.
const SILENCE: Duration = Duration::from_secs(1);
/// With a silent machine, a survey takes as long again.
const PAUSE_AFTER_SURVEY: Duration = Duration::from_millis(250);
/// A node that nobody has reached comes back to some voters sooner than to others, which is no cut.
const RECONNECT_TIME: Duration = Duration::from_secs(5);
const PAUSE_AFTER_TRANSFER: Duration = Duration::from_secs(10);

/// Whom the leader and its possible successors reach.
#[derive(Debug)]
pub(super) struct ReachSurvey {
    own: BTreeSet<NodeId>,
    /// The voters that answer, and keep running. `None`: it has not told whom it reaches.
    of_voters: BTreeMap<NodeId, Option<BTreeSet<NodeId>>>,
}

impl ReachSurvey {
    pub(super) fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.of_voters.keys().copied()
    }

    /// Whether the voter reaches all that the leader does. `None`: it has not told.
    pub(super) fn reaches_all(&self, voter: NodeId) -> Option<bool> {
        Some(self.of_voters.get(&voter)?.as_ref()?.is_superset(&self.own))
    }

    /// Whether the voter reaches `node`, and the leader does not.
    pub(super) fn gains(&self, voter: NodeId, node: NodeId) -> bool {
        let reached = self.of_voters.get(&voter).and_then(Option::as_ref);
        !self.own.contains(&node) && reached.is_some_and(|reached| reached.contains(&node))
    }
}

impl Membership {
    /// This node, and the members that it reaches.
    pub(crate) async fn reached_members(&self) -> BTreeSet<NodeId> {
        let probes = self.context.members().into_iter().map(async |node| {
            let is_reached =
                node == self.node || self.context.peers.probe_both_ways(node).await.is_ok();
            is_reached.then_some(node)
        });
        join_all(probes).await.into_iter().flatten().collect()
    }

    pub(super) async fn survey_reach(&self, voters: &[NodeId]) -> ReachSurvey {
        let peers = &self.context.peers;
        let answers = voters.iter().map(async |voter| {
            // The probe of a silent voter fails first, and ends the wait for its answer.
            let reach = async { Ok(peers.reach_of(*voter).await.ok()) };
            let (keeps_running, reached) = try_join(peers.probe(*voter), reach).await.ok()?;
            keeps_running.then_some((*voter, reached))
        });
        let (own, answers) = join(self.reached_members(), join_all(answers)).await;
        ReachSurvey { own, of_voters: answers.into_iter().flatten().collect() }
    }

    pub(super) async fn keep_best_connected_leader(&self) -> ! {
        let mut unreached_at: BTreeMap<NodeId, Instant> = BTreeMap::new();
        loop {
            sleep(CHECK_INTERVAL).await;
            let missing = self.missing_nodes();
            if missing.is_empty() {
                continue;
            }
            let survey = self.survey_reach(&self.other_voters()).await;
            let (mut cut_off, others): (Vec<_>, Vec<_>) = missing
                .into_iter()
                .partition(|node| survey.voters().any(|voter| survey.gains(voter, *node)));
            let unreached = others.into_iter().filter(|node| !survey.own.contains(node));
            unreached_at.extend(unreached.map(|node| (node, Instant::now())));
            unreached_at.retain(|_, at| at.elapsed() < RECONNECT_TIME);
            cut_off.retain(|node| !unreached_at.contains_key(node));
            let has_handed_over = !cut_off.is_empty() && self.step_down_for_reach(&cut_off).await;
            sleep(if has_handed_over { PAUSE_AFTER_TRANSFER } else { PAUSE_AFTER_SURVEY }).await;
        }
    }

    /// At the leader: the members that should grant licenses, and are silent, suspected or without a lease.
    fn missing_nodes(&self) -> Vec<NodeId> {
        if !self.consensus.leadership().borrow().is_ready {
            return Vec::new();
        }
        let others = self.context.members().into_iter().filter(|node| *node != self.node);
        others
            .filter(|node| {
                let is_silent = self.consensus.silence_of(*node) >= SILENCE;
                self.consensus.read(|replica| {
                    let ledger = &replica.ledger;
                    let should_grant = ledger.node(*node).is_some_and(|record| {
                        !record.removed && record.fence.is_none() && !record.is_witness()
                    });
                    let is_heard =
                        ledger.is_live_and_connected(*node) && !ledger.is_out_of_reach(*node);
                    should_grant && (is_silent || !is_heard)
                })
            })
            .collect()
    }

    /// Returns whether a second survey has found a voter that reaches more.
    async fn step_down_for_reach(&self, cut_off: &[NodeId]) -> bool {
        let diverged =
            self.consensus.read(|replica| replica.divergence_detector.diverged_nodes(self.node));
        let may_lead = |voter| !diverged.contains(&voter);
        let Some(successor) =
            self.choose_successor(ReachNeed::AllAndOneOf(cut_off), may_lead).await
        else {
            return false;
        };
        // The outage starts the backup sets, for calls whose engines can't reach their nodes any longer.
        let suspicions: Vec<Command> = self.consensus.read(|replica| {
            let leases = replica.ledger.connected_leases();
            leases
                .filter(|(node, lease)| cut_off.contains(node) && !lease.is_suspected)
                .map(|(node, lease)| Command::Suspect { node, epoch: lease.epoch, seq: lease.seq })
                .collect()
        });
        if !suspicions.is_empty()
            && let Err(error) = self.context.proposals.propose(suspicions).await
        {
            tracing::debug!(%error, "the nodes that are cut off are not suspected");
        }
        tracing::warn!(
            %successor,
            unreached = Vec::from_iter(cut_off.iter().map(|node| self.consensus.node_name(*node))).join(","),
            "this node leads, but another voter reaches more nodes: it hands over leadership. Check the network"
        );
        self.step_down_for(successor).await;
        true
    }
}
