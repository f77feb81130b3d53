//! Receipts that a grantor sends to other nodes, grouped by destination node. When a node stops, a
//! hundred thousand calls may move to one other node, and a request for each would overload both.

use std::collections::{BTreeMap, VecDeque};

use leasehold_core::id::NodeId;

/// What other nodes are asked to do with the receipts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PeerCallKind {
    HandOver,
    Checkin,
}

/// The most receipts in one request. They take some tens of KiB. One operation of the ledger can
/// move twice as many checkouts.
const MAX_RECEIPTS_PER_CALL: usize = 256;
/// The most requests to one node that wait for a response. With two, the next request is on its way
/// while the node works on the first.
const MAX_IN_FLIGHT_PER_NODE: usize = 2;
/// The most receipts that wait for one node. They take 25 MB. For any further receipt, the grantor
/// gets "unknown" as the reply.
const MAX_WAITING_PER_NODE: usize = 100_000;

/// `T` is a receipt, with what the grantor needs to handle the reply.
pub(crate) struct PeerCallBatcher<T> {
    /// The receipts for each node and each kind of request. An entry exists only while receipts
    /// wait or requests are under way.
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
        let may_call = |node: &PeerCallQueue<T>| {
            node.calls_in_flight < MAX_IN_FLIGHT_PER_NODE && !node.waiting.is_empty()
        };
        let (to, node) = self.queues.iter_mut().find(|(_, node)| may_call(node))?;
        node.calls_in_flight += 1;
        let count = node.waiting.len().min(MAX_RECEIPTS_PER_CALL);
        Some((*to, node.waiting.drain(..count).collect()))
    }

    /// Handles the end of a request. If there was no response, this returns all receipts that wait
    /// for the same node, because otherwise they would wait for a dead node one after the other.
    pub(crate) fn on_call_ended(
        &mut self,
        to: (NodeId, PeerCallKind),
        is_answered: bool,
    ) -> VecDeque<T> {
        let Some(node) = self.queues.get_mut(&to) else { return VecDeque::new() };
        node.calls_in_flight -= 1;
        let given_up =
            if is_answered { VecDeque::new() } else { std::mem::take(&mut node.waiting) };
        if node.calls_in_flight == 0 && node.waiting.is_empty() {
            self.queues.remove(&to);
        }
        given_up
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: (NodeId, PeerCallKind) = (NodeId(2), PeerCallKind::HandOver);

    /// Receipts 0 to `count` - 1 that wait for [`NODE`].
    fn peer_calls(count: usize) -> PeerCallBatcher<usize> {
        let mut peer_calls = PeerCallBatcher::new();
        (0..count).for_each(|receipt| assert_eq!(peer_calls.add(NODE, receipt), None));
        peer_calls
    }

    #[test]
    fn a_node_gets_two_requests_at_a_time_with_many_receipts_each() {
        let mut peer_calls = peer_calls(3 * MAX_RECEIPTS_PER_CALL + 1);
        // Sends the next request, and returns the number of its receipts.
        let sent = |peer_calls: &mut PeerCallBatcher<usize>| {
            peer_calls.next_call().map(|(_, them)| them.len())
        };
        assert_eq!(sent(&mut peer_calls), Some(MAX_RECEIPTS_PER_CALL));
        assert_eq!(sent(&mut peer_calls), Some(MAX_RECEIPTS_PER_CALL));
        assert_eq!(sent(&mut peer_calls), None, "two requests wait for a response");
        assert!(peer_calls.on_call_ended(NODE, true).is_empty());
        assert_eq!(sent(&mut peer_calls), Some(MAX_RECEIPTS_PER_CALL));
        peer_calls.on_call_ended(NODE, true);
        assert_eq!(sent(&mut peer_calls), Some(1));
        peer_calls.on_call_ended(NODE, true);
        peer_calls.on_call_ended(NODE, true);
        assert!(peer_calls.queues.is_empty());
    }

    #[test]
    fn receipts_for_a_silent_node_are_given_up_at_once() {
        let mut peer_calls = peer_calls(MAX_RECEIPTS_PER_CALL + 2);
        peer_calls.next_call();
        let given_up = peer_calls.on_call_ended(NODE, false);
        assert_eq!(given_up, [MAX_RECEIPTS_PER_CALL, MAX_RECEIPTS_PER_CALL + 1]);
        assert!(peer_calls.queues.is_empty());
    }

    #[test]
    fn a_receipt_comes_back_if_too_many_wait_for_the_same_node() {
        let (mut peer_calls, receipt) = (peer_calls(MAX_WAITING_PER_NODE), 7);
        assert_eq!(peer_calls.add(NODE, receipt), Some(receipt));
        // Each kind of request has a queue of its own.
        assert_eq!(peer_calls.add((NodeId(2), PeerCallKind::Checkin), receipt), None);
    }
}
