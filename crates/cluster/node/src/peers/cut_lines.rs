//! Requests for the time in which two members can't reach each other, but a third reaches both: the probes
//! that find this one (see `membership/reach.rs`), and hand-overs of checkouts through it.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{Either, TryFutureExt, select_ok};
use leasehold_ledger::id::NodeId;
use leasehold_messages::HandOverOutcome;
use leasehold_wire::internal::v1 as wire;
use tokio::time::{Instant, timeout, timeout_at};

use super::client::{HAND_OVER_TIMEOUT, PROBE_TIMEOUT};
use super::{PeerError, Peers, decode};

/// A direct hand-over is usually done by then. The rest of its timeout is for the way through the leader.
const RELAY_DELAY: Duration = Duration::from_millis(200);

impl Peers {
    /// Operators raise the election timeout for distant sites, so probes follow it.
    pub(super) fn probe_timeout(&self) -> Duration {
        let timings = self.consensus.read(|replica| replica.ledger.timings()).unwrap_or_default();
        PROBE_TIMEOUT.max(Duration::from_millis(timings.election_max_ms / 2))
    }

    /// Checks that this node can call `node`, and that `node` can call this one.
    pub(crate) async fn probe_both_ways(&self, node: NodeId) -> Result<(), PeerError> {
        let mut membership = self.membership_client(node)?;
        let build_request = |header| Ok(wire::ProbeBackRequest { header });
        let send = async |request| membership.probe_back(request).await.map(drop);
        self.call(node, self.probe_timeout(), build_request, send).await
    }

    /// The members that `voter` reaches now, in both directions.
    pub(crate) async fn reach_of(&self, voter: NodeId) -> Result<BTreeSet<NodeId>, PeerError> {
        let mut membership = self.membership_client(voter)?;
        let build_request = |header| Ok(wire::ReachRequest { header });
        let send = async |request| Ok(membership.reach(request).await?.into_inner().node_ids);
        let reached = self.call(voter, 2 * self.probe_timeout(), build_request, send).await?;
        Ok(reached.into_iter().map(NodeId).collect())
    }

    /// Like [`Peers::hand_over`], but also through `leader` if there is no quick answer. A holder beyond a cut
    /// line keeps its lease, so nothing else would free its calls. It treats both requests as one.
    pub(crate) async fn hand_over_or_relay(
        &self,
        holder: NodeId,
        leader: NodeId,
        receipts: Vec<Bytes>,
    ) -> Option<Vec<HandOverOutcome>> {
        let deadline = Instant::now() + HAND_OVER_TIMEOUT;
        let mut direct = pin!(self.hand_over(holder, receipts.clone()));
        let relayed = pin!(self.relay_hand_over(leader, holder, self.consensus.node(), receipts));
        let attempts = match timeout(RELAY_DELAY, &mut direct).await {
            Ok(Ok(outcomes)) => return Some(outcomes),
            Ok(Err(_)) => vec![Either::Right(relayed)],
            Err(_) => vec![Either::Left(direct), Either::Right(relayed)],
        };
        let first = select_ok(attempts).map_ok(|(outcomes, _)| outcomes);
        let first = first.inspect_err(|error| tracing::debug!(%error, "no hand-over"));
        timeout_at(deadline, first).await.ok()?.ok()
    }

    /// Sends `via` the request of the node `to` for checkouts of `holder`.
    pub(crate) async fn relay_hand_over(
        &self,
        via: NodeId,
        NodeId(holder): NodeId,
        NodeId(to_node): NodeId,
        receipts: Vec<Bytes>,
    ) -> Result<Vec<HandOverOutcome>, PeerError> {
        let mut grantor = self.grantor_client(via)?;
        let build_request =
            |header| Ok(wire::RelayHandOverRequest { header, receipts, holder, to_node });
        let send =
            async |request| decode(&grantor.relay_hand_over(request).await?.get_ref().payload);
        self.call(via, HAND_OVER_TIMEOUT, build_request, send).await
    }
}
