//! Batches the receipts that the grantor actor sends to other nodes, with one queue per
//! destination.
//!
//! A receipt is an engine's proof of a checkout. If an engine presents it at a node that did not
//! grant it, that node asks the granting node to hand the checkout over, or to end it. When a node
//! stops, a hundred thousand checkouts may move to one other node, and one RPC for each would
//! overload both. In this file, a *call* is one RPC with a batch of receipts.

use std::collections::{BTreeMap, VecDeque};

use leasehold_ledger::id::NodeId;

/// What other nodes are asked to do with the receipts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PeerCallKind {
    /// Transfer the checkouts to this node.
    HandOver,
    /// End the checkouts.
    Checkin,
}

/// The maximum number of receipts in one request. They take some tens of KiB. The receiving node
/// can transfer twice as many checkouts with one request to the leader.
const MAX_RECEIPTS_PER_CALL: usize = 256;
/// The maximum number of requests in flight to one node. With two, the next request is on its way
/// while the node works on the first.
const MAX_IN_FLIGHT_PER_NODE: usize = 2;
/// The maximum number of receipts queued for one node. They take 25 MB. For any further receipt,
/// the grantor gets `NoResponse`.
const MAX_WAITING_PER_NODE: usize = 100_000;

/// `T` is a receipt, with what the grantor needs to handle the response.
pub(crate) struct PeerCallBatcher<T> {
    /// The receipts for each node and each kind of request. An entry exists only while receipts
    /// wait or requests are in flight.
    queues: BTreeMap<(NodeId, PeerCallKind), PeerCallQueue<T>>,
}

struct PeerCallQueue<T> {
    waiting: VecDeque<T>,
    /// Requests that wait for a response.
    calls_in_flight: usize,
}

impl<T> PeerCallBatcher<T> {
    pub(crate) fn new() -> Self {
        Self { queues: BTreeMap::new() }
    }

    /// Adds a receipt. If too many receipts wait already, returns this one.
    pub(crate) fn add(&mut self, to: (NodeId, PeerCallKind), receipt: T) -> Option<T> {
        let empty = || PeerCallQueue { waiting: VecDeque::new(), calls_in_flight: 0 };
        let waiting = &mut self.queues.entry(to).or_insert_with(empty).waiting;
        if waiting.len() >= MAX_WAITING_PER_NODE {
            return Some(receipt);
        }
        waiting.push_back(receipt);
        None
    }

    /// Returns the receipts of the next request, which the caller must send now. `None`: no request
    /// may be sent.
    pub(crate) fn next_call(&mut self) -> Option<((NodeId, PeerCallKind), Vec<T>)> {
        let may_call = |queue: &PeerCallQueue<T>| {
            queue.calls_in_flight < MAX_IN_FLIGHT_PER_NODE && !queue.waiting.is_empty()
        };
        let (to, queue) = self.queues.iter_mut().find(|(_, queue)| may_call(queue))?;
        queue.calls_in_flight += 1;
        let count = queue.waiting.len().min(MAX_RECEIPTS_PER_CALL);
        Some((*to, queue.waiting.drain(..count).collect()))
    }

    /// Handles the end of a request. If there was no response, this removes and returns all
    /// receipts in the same queue. The node is probably down, and each further batch would
    /// otherwise wait for its own timeout.
    pub(crate) fn on_call_ended(
        &mut self,
        to: (NodeId, PeerCallKind),
        is_answered: bool,
    ) -> VecDeque<T> {
        let Some(queue) = self.queues.get_mut(&to) else { return VecDeque::new() };
        queue.calls_in_flight -= 1;
        let abandoned =
            if is_answered { VecDeque::new() } else { std::mem::take(&mut queue.waiting) };
        if queue.calls_in_flight == 0 && queue.waiting.is_empty() {
            self.queues.remove(&to);
        }
        abandoned
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: (NodeId, PeerCallKind) = (NodeId(2), PeerCallKind::HandOver);

    /// Receipts 0 to `count` - 1 that wait for [`NODE`].
    fn batcher_with_receipts(count: usize) -> PeerCallBatcher<usize> {
        let mut batcher = PeerCallBatcher::new();
        (0..count).for_each(|receipt| assert_eq!(batcher.add(NODE, receipt), None));
        batcher
    }

    #[test]
    fn a_node_gets_two_requests_at_a_time_with_many_receipts_each() {
        let mut batcher = batcher_with_receipts(3 * MAX_RECEIPTS_PER_CALL + 1);
        // Sends the next request, and returns the number of its receipts.
        let sent = |batcher: &mut PeerCallBatcher<usize>| {
            batcher.next_call().map(|(_, receipts)| receipts.len())
        };
        assert_eq!(sent(&mut batcher), Some(MAX_RECEIPTS_PER_CALL));
        assert_eq!(sent(&mut batcher), Some(MAX_RECEIPTS_PER_CALL));
        assert_eq!(sent(&mut batcher), None, "two requests wait for a response");
        assert!(batcher.on_call_ended(NODE, true).is_empty());
        assert_eq!(sent(&mut batcher), Some(MAX_RECEIPTS_PER_CALL));
        batcher.on_call_ended(NODE, true);
        assert_eq!(sent(&mut batcher), Some(1));
        batcher.on_call_ended(NODE, true);
        batcher.on_call_ended(NODE, true);
        assert!(batcher.queues.is_empty());
    }

    #[test]
    fn queued_receipts_fail_at_once_if_their_node_does_not_respond() {
        let mut batcher = batcher_with_receipts(MAX_RECEIPTS_PER_CALL + 2);
        batcher.next_call();
        let abandoned = batcher.on_call_ended(NODE, false);
        assert_eq!(abandoned, [MAX_RECEIPTS_PER_CALL, MAX_RECEIPTS_PER_CALL + 1]);
        assert!(batcher.queues.is_empty());
    }

    #[test]
    fn a_receipt_comes_back_if_too_many_wait_for_the_same_node() {
        let mut batcher = batcher_with_receipts(MAX_WAITING_PER_NODE);
        let receipt = 7;
        assert_eq!(batcher.add(NODE, receipt), Some(receipt));
        // Each kind of request has a queue of its own.
        assert_eq!(batcher.add((NodeId(2), PeerCallKind::Checkin), receipt), None);
    }
}
