//! The last request of a removed node, and how a member serves it. The node has stopped granting by
//! then. It hands over the usage that only it has, which after a takeover may be that of hours. It also
//! names its processes, so that their units need not wait for the end of an autonomy.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use leasehold_leader::recovery::hash_generation;
use leasehold_ledger::command::Command;
use leasehold_ledger::id::{ClusterId, Generation, NodeId};
use leasehold_ledger::usage::journal::Journal;
use leasehold_ledger::usage::{Series, UsageCounts};
use leasehold_ledger::{HolderStep, Ledger};
use leasehold_wire::internal::v1 as wire;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::Membership;
use super::survey::standing_in;
use crate::peers::{decode, encode};
use crate::removal_signal::Removal;
use crate::retry::commit_with_retry;
use crate::salvage::{parse_journal, salvage};

/// How long a node looks for a member with a leader. A takeover may be just finishing.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// A full journal takes some hundred commits.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(40);

/// The answer to a removed node's last request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Departure {
    /// No operator has ordered this node's removal.
    pub may_return: bool,
    /// Why the cluster lacks some of this node's usage.
    pub usage_refusal: Option<String>,
}

impl Membership {
    /// Call this only after the grantor has stopped for good, with the node's final journal.
    /// `None`: no member has answered.
    pub async fn leave(&self, removal: Removal, journal: Option<&Journal>) -> Option<Departure> {
        let (cluster, generation) = self.consensus.membership_state().generation()?;
        let unreported_totals = self.consensus.read(|replica| {
            let totals = &replica.ledger.usage().totals;
            (!totals.acknowledged.is_at_least(&totals.counted))
                .then(|| encode(&(totals.series, &totals.counted)))
        });
        let request = wire::LeaveRequest {
            node_id: self.node.0,
            cluster_id: cluster.0.to_vec().into(),
            journal: journal.map(Journal::to_bytes).unwrap_or_default().into(),
            stopped_processes: self
                .processes
                .iter()
                .map(|process| process.0.to_vec().into())
                .collect(),
            unreported_totals: unreported_totals.transpose().ok()?.unwrap_or_default(),
            ends_split_brain: matches!(removal, Removal::SplitBrain { .. }),
        };
        let deadline = Instant::now() + SEARCH_TIMEOUT;
        loop {
            match self.send_leave(cluster, generation, request.clone()).await {
                Ok(wire::LeaveResponse { usage_refusal, may_return }) => {
                    let usage_refusal = Some(usage_refusal).filter(|reason| !reason.is_empty());
                    return Some(Departure { may_return, usage_refusal });
                }
                Err(status) if Instant::now() > deadline => {
                    tracing::warn!(
                        "this node can't tell the cluster that it has stopped: {}",
                        status.message()
                    );
                    return None;
                }
                Err(_) => sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Sends the request to the first node that answers for the cluster that continues.
    async fn send_leave(
        &self,
        cluster: ClusterId,
        generation: Generation,
        request: wire::LeaveRequest,
    ) -> Result<wire::LeaveResponse, Status> {
        let ask = |address| self.dialer.find_nodes_of(cluster, self.node, vec![address]);
        let mut answers: FuturesUnordered<_> =
            self.known_addresses().into_iter().map(ask).collect();
        while let Some(mut found) = answers.next().await {
            let Some((address, answer)) = found.pop() else { continue };
            if is_of_continuing_cluster(&answer, generation) {
                let mut client = self.connect(&address, None, LEAVE_TIMEOUT).await?;
                return Ok(client.leave(request).await?.into_inner());
            }
        }
        Err(Status::unavailable("no member with a leader answers"))
    }

    /// Serves the request of `node`, whose certificate the caller has checked.
    pub(crate) async fn accept_leave(
        &self,
        node: NodeId,
        request: wire::LeaveRequest,
    ) -> Result<wire::LeaveResponse, Status> {
        if request.ends_split_brain {
            self.record_split_brain(node).await;
        }
        let is_removed = self.is_removed(node);
        let (confirmations, was_lost) = self.consensus.read(|replica| {
            (
                confirmations_of(&replica.ledger, node, &request),
                replica.ledger.was_declared_lost(node),
            )
        });
        for command in confirmations.into_iter().filter(|_| is_removed) {
            let confirmed = commit_with_retry(&self.context, command).await?;
            confirmed.map_err(|refusal| self.context.refusal_status(&refusal))?;
        }
        let taken = self.take_journal(node, &request.journal).await;
        let usage_refusal = match taken.and_then(|()| self.require_totals(&request)) {
            Ok(()) => String::new(),
            Err(status) if status.code() == Code::FailedPrecondition => status.message().to_owned(),
            Err(status) => return Err(status),
        };
        // A recovery leaves nodes out without an operator's order to remove them.
        let may_return = was_lost || !is_removed;
        Ok(wire::LeaveResponse { usage_refusal, may_return })
    }

    /// Totals can't be merged, so what another generation has added to its own is missing here.
    fn require_totals(&self, request: &wire::LeaveRequest) -> Result<(), Status> {
        if request.unreported_totals.is_empty() {
            return Ok(());
        }
        let (series, counted): (Series, UsageCounts) = decode(&request.unreported_totals)?;
        let has_them = self.consensus.read(|replica| {
            let mut all_totals = replica.ledger.usage().all_totals();
            all_totals.any(|totals| totals.series == series && totals.counted.is_at_least(&counted))
        });
        // After a split brain, both sides have added to the series, so higher numbers prove nothing.
        if has_them && !request.ends_split_brain {
            return Ok(());
        }
        Err(Status::failed_precondition("it has continued from an earlier state than this node"))
    }

    async fn take_journal(&self, node: NodeId, bytes: &[u8]) -> Result<(), Status> {
        if bytes.is_empty() {
            return Ok(());
        }
        let journal = parse_journal(bytes)?;
        if journal.node() != node || !self.is_removed(node) {
            return Err(Status::failed_precondition(format!(
                "it does not know node {node} as a former member"
            )));
        }
        if salvage(&self.context, journal).await?.refused > 0 {
            return Err(Status::failed_precondition(format!(
                "its totals have other usage of node {node}"
            )));
        }
        tracing::info!(%node, "a removed node has handed over its usage");
        Ok(())
    }
}

/// Whether the answering node can take this node's last request.
fn is_of_continuing_cluster(answer: &wire::DescribeResponse, own_generation: Generation) -> bool {
    let Some(other) = standing_in(answer) else { return false };
    // The winner of a split brain may never have known this node, so it lists no removal.
    let is_other_generation = other.hash != hash_generation(own_generation);
    let has_left_this_node_out = answer.is_removed || is_other_generation;
    // Only a cluster with a leader can commit the usage.
    has_left_this_node_out && other.has_leader
}

/// The commands that free the units of a removed node early.
fn confirmations_of(ledger: &Ledger, node: NodeId, request: &wire::LeaveRequest) -> Vec<Command> {
    let lease = ledger.node(node).and_then(|record| record.lease.as_ref());
    let Some(lease) = lease else {
        return Vec::new();
    };
    let epoch = lease.epoch;
    let mut commands = Vec::new();
    // A copy of the node can't speak for the original.
    let is_holder = request.stopped_processes.iter().any(|process| *process == lease.process.0[..]);
    if is_holder {
        commands.push(Command::ConfirmStopped { node, epoch });
    }
    // Unlimited units belong to the data directory, so a later process may give them up, too. But the
    // other side of a split brain may run on a copy of that directory.
    let has_original_directory = is_holder || !request.ends_split_brain;
    if ledger.holds_unlimited(node) && has_original_directory {
        commands.push(Command::Holder {
            node,
            step: HolderStep::Surrender { epoch, used: Vec::new() },
        });
    }
    commands
}
