//! Keeps operators from waiting for a node that is frozen, or whose packets are dropped.
//!
//! Such a node refuses nothing, so each request to it would take its whole timeout. The timeout
//! can't be short, because a healthy node may need seconds for a large answer. So a request is given
//! up early only on two signs together: the node's heartbeat is overdue, and it ignores a probe. A
//! fenced node, or one without a leader, has no heartbeats but answers the probe.

use std::time::Duration;

use leasehold_ledger::id::NodeId;
use leasehold_ledger::time::Moment;
use tokio::time::sleep;

use super::NodeResponses;
use crate::actors::node_context::NodeContext;

/// Most requests are answered before the first check, and so cause no probe.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The pause after a probe that was answered.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

impl NodeContext {
    /// Like [`NodeContext::fan_out`], for a person who waits and is told which nodes are missing.
    pub async fn survey<T, F: Future<Output = Option<T>>>(
        &self,
        request: impl Fn(NodeId) -> F,
    ) -> NodeResponses<T> {
        self.fan_out(move |node| self.unless_unresponsive(node, request(node))).await
    }

    /// The result of a request to `node`, or `None` as soon as that node proves unresponsive.
    pub async fn unless_unresponsive<T>(
        &self,
        node: NodeId,
        request: impl Future<Output = Option<T>>,
    ) -> Option<T> {
        // Boxed, so that the futures of all callers stay small.
        tokio::select! {
            biased;
            response = Box::pin(request) => response,
            () = Box::pin(self.wait_until_unresponsive(node)), if node != self.node => None,
        }
    }

    async fn wait_until_unresponsive(&self, node: NodeId) {
        loop {
            sleep(CHECK_INTERVAL).await;
            if self.is_heartbeat_overdue(node) {
                if self.peers.probe(node).await.is_ok() {
                    sleep(PROBE_INTERVAL).await;
                } else if self.is_heartbeat_overdue(node) {
                    return;
                }
            }
        }
    }

    fn is_heartbeat_overdue(&self, node: NodeId) -> bool {
        let now = Moment(self.clock.now());
        self.consensus.read(|replica| {
            let interval_ms = replica.ledger.timings().map_or(0, |timings| timings.heartbeat_ms);
            let lease = replica.ledger.node(node).and_then(|record| record.lease.as_ref());
            let last =
                lease.and_then(|lease| replica.applied_times.last_heartbeat(node, lease.epoch));
            last.is_none_or(|(_, at)| now.since(at) > interval_ms)
        })
    }
}
