//! Sends the requests for new licenses, and cancels them.
//!
//! * **Batching.** A checkout joins an RPC that the driver has not taken yet. So a lone checkout
//!   never waits for company. A response waits for all of its items, so only equal checkouts share
//!   an RPC: an exhausted feature or a tenant at its cap delays no other. A checkout that may wait
//!   for units goes alone.
//! * **Streams.** A connection carries 1,024 RPCs at a time, and further ones wait. Checkouts may use
//!   three quarters of them, so a renewal never waits behind checkouts. A checkout that finds no
//!   stream to wait in polls instead.
//! * **Long waits.** A node ends a wait after half of a checkout's lifetime. If the caller wants to
//!   wait longer, the client asks again.
//! * **Deadlines.** A retry outlives its caller's deadline, so that the client can check in a late
//!   grant. After an outage, many callers reach their deadlines just as the nodes grant again.

use leasehold_types::limits::WAIT_MS_MAX;
use leasehold_wire::v1;

use super::session::{AskingStage, Hedge, Session, SessionStage};
use super::{CheckoutKey, ClientMachine, OutgoingRpc, RpcId, RpcItems};
use crate::error::CheckoutError;
use crate::router::{NodeIndex, RouteDecision};

/// The streams of one connection that checkouts may occupy while they wait in the node's queue.
pub(super) const WAITING_STREAMS_MAX: usize = 512;
/// The streams for all other checkouts.
const PROMPT_STREAMS_MAX: usize = 256;
/// How long a checkout waits if these are taken. A node frees each within 500 ms.
const STREAM_RETRY_DELAY_MS: u64 = 10;
/// An RPC is aborted no sooner than this after it was sent. A node grants free units within this
/// time, and a grant that crosses an abort is lost: its units stay in use until they expire.
const ABORT_AGE_MS_MIN: u64 = 500;

impl ClientMachine {
    /// Sends an attempt of a session's first checkout, or fails the checkout after its deadline.
    pub(super) fn send_checkout(&mut self, now_ms: u64, key: CheckoutKey) {
        let Some(session) = self.sessions.get_mut(&key) else { return };
        let SessionStage::Asking(asking) = &mut session.stage else { return };
        if asking.deadline_ms <= now_ms {
            self.failures.add_given_up(
                now_ms,
                asking,
                &session.terms,
                session.in_flight_rpc.is_some(),
            );
            let error = match asking.last_denial.take() {
                Some(denial) => CheckoutError::Denied(denial),
                None => CheckoutError::Unavailable {
                    tried_for_ms: now_ms - asking.started_ms,
                    last: asking.last_failure.take().unwrap_or_else(|| self.describe_outage()),
                },
            };
            self.abandon_requests(key);
            return self.fail_checkout(key, error);
        }
        asking.hedge = Hedge::NotSent;
        if let Some(node) = self.route_checkout(now_ms, key)
            && let Some(rpc) = self.queue_checkout_attempt(now_ms, key, node)
        {
            self.await_rpc(key, rpc);
        }
    }

    /// Sends a new checkout for a session whose license has expired while in use.
    pub(super) fn send_checkout_after_lapse(&mut self, now_ms: u64, key: CheckoutKey) {
        let Some(node) = self.route_checkout(now_ms, key) else { return };
        let Some(session) = self.sessions.get(&key) else { return };
        let SessionStage::Lapsed(lapsed) = &session.stage else { return };
        // A node's wait queue is for work that can't start without a license. This session's work
        // is already running, so it retries instead of queueing.
        let wait_ms = 0;
        let item = v1::CheckoutItem {
            replaced_receipt: lapsed.receipt.clone().into(),
            ..checkout_item(session, lapsed.request_id, wait_ms)
        };
        let rpc = self.queue_checkout(now_ms, node, self.timeouts.call_ms, key, item);
        self.await_rpc(key, rpc);
    }

    /// Chooses the node for a checkout. If there is none, it schedules the session's next attempt.
    fn route_checkout(&mut self, now_ms: u64, key: CheckoutKey) -> Option<NodeIndex> {
        match self.router.route(now_ms, None, &self.sessions.get(&key)?.denied_until) {
            RouteDecision::WaitUntil(until_ms) => {
                self.sessions.get_mut(&key)?.defer_until(until_ms);
                let outage = self.describe_outage();
                if let Some(asking) = self.asking_stage(key) {
                    asking.last_failure = Some(outage);
                }
            }
            RouteDecision::Node(node) if self.hold_back(now_ms, key, node) => {
                return self.route_checkout(now_ms, key);
            }
            RouteDecision::Node(node) => {
                let link = &self.links[node];
                if link.detector.checkouts().len() - link.waiting_count < PROMPT_STREAMS_MAX {
                    return Some(node);
                }
                self.sessions.get_mut(&key)?.set_next_attempt(now_ms + STREAM_RETRY_DELAY_MS);
            }
        }
        self.reschedule(key);
        None
    }

    /// Queues a request for the first license of a session.
    pub(super) fn queue_checkout_attempt(
        &mut self,
        now_ms: u64,
        key: CheckoutKey,
        node: NodeIndex,
    ) -> Option<RpcId> {
        let session = self.sessions.get(&key)?;
        let SessionStage::Asking(asking) = &session.stage else { return None };
        let may_wait = self.links[node].waiting_count < WAITING_STREAMS_MAX;
        let mut wait_ms = if may_wait { asking.wait_left_ms(now_ms, &session.terms) } else { 0 };
        if session.terms.is_patient {
            wait_ms = wait_ms.min(WAIT_MS_MAX);
        }
        let mut timeout_ms = self.timeouts.call_ms + wait_ms;
        if !asking.has_error() {
            // The caller gets this request's error, which names the node.
            timeout_ms = timeout_ms.min(asking.deadline_ms - now_ms);
        }
        let item = checkout_item(session, asking.request_id, wait_ms);
        Some(self.queue_checkout(now_ms, node, timeout_ms, key, item))
    }

    /// Adds the item to an RPC of equal checkouts that the driver has not taken yet, or to a new one.
    fn queue_checkout(
        &mut self,
        now_ms: u64,
        node: NodeIndex,
        timeout_ms: u64,
        key: CheckoutKey,
        item: v1::CheckoutItem,
    ) -> RpcId {
        let is_waiting = item.wait_ms > 0;
        let has_equal_checkouts = |rpc: &OutgoingRpc| {
            let RpcItems::Checkout(items) = &rpc.items else { return false };
            let is_equal = |first: &v1::CheckoutItem| {
                first.wait_ms == 0 && first.lines == item.lines && first.tenant == item.tenant
            };
            !is_waiting && rpc.deadline_ms == timeout_ms && items.first().is_some_and(is_equal)
        };
        let id = match self.joinable_rpc(node, has_equal_checkouts) {
            Some(OutgoingRpc { id, items: RpcItems::Checkout(items), .. }) => {
                items.push(item);
                *id
            }
            Some(_) | None => {
                let id = self.queue_rpc(now_ms, node, timeout_ms, RpcItems::Checkout(vec![item]));
                self.links[node].detector.on_checkout_sent(now_ms, id);
                self.links[node].waiting_count += usize::from(is_waiting);
                id
            }
        };
        if let Some(rpc) = self.in_flight.get_mut(&id) {
            rpc.keys.push(key);
            rpc.is_waiting = is_waiting;
        }
        id
    }

    /// Cancels a checkout that has no answer yet. No notice follows for `key`. If a node grants it
    /// anyway, the machine checks the license in.
    pub fn cancel(&mut self, key: CheckoutKey) {
        let Some(session) = self.sessions.get(&key) else { return };
        let SessionStage::Asking(asking) = &session.stage else { return };
        // A caller that hangs up while the nodes fail it has gone without a license.
        if asking.has_error() {
            self.failures.add_given_up(
                asking.next_try_ms.min(asking.deadline_ms),
                asking,
                &session.terms,
                session.in_flight_rpc.is_some(),
            );
        }
        self.abandon_requests(key);
        self.remove_session(key);
    }

    /// Stops waiting for the requests of a checkout. What they still bring is checked in.
    fn abandon_requests(&mut self, key: CheckoutKey) {
        let Some(session) = self.sessions.get(&key) else { return };
        let SessionStage::Asking(asking) = &session.stage else { return };
        let hedge_rpc = match asking.hedge {
            Hedge::InFlight(rpc) => Some(rpc),
            Hedge::NotSent | Hedge::Ended => None,
        };
        for rpc in [session.in_flight_rpc, hedge_rpc].into_iter().flatten() {
            self.canceled_rpcs.insert(rpc);
            let not_before_ms = 0;
            self.abort_if_waiting(rpc, not_before_ms);
        }
    }

    /// Plans to abort an RPC that waits in a node's queue, so that it leaves the queue. Other RPCs
    /// end soon, and their answers say whether there is a license to check in.
    pub(super) fn abort_if_waiting(&mut self, rpc: RpcId, not_before_ms: u64) {
        if let Some(in_flight) = self.in_flight.get_mut(&rpc)
            && in_flight.is_waiting
        {
            in_flight.is_aborted = true;
            let due_ms = not_before_ms.max(in_flight.sent_ms + ABORT_AGE_MS_MIN);
            self.planned_aborts.insert((due_ms, rpc));
        }
    }

    pub(super) fn abort_due_rpcs(&mut self, now_ms: u64) {
        while let Some((due_ms, rpc)) = self.planned_aborts.first().copied()
            && due_ms <= now_ms
        {
            self.planned_aborts.pop_first();
            if self.in_flight.contains_key(&rpc) {
                self.rpcs_to_abort.insert(rpc);
            }
        }
    }

    /// Takes the RPCs that the driver should abort. It reports each of them as failed, unless its
    /// answer has arrived already.
    pub fn take_calls_to_abort(&mut self) -> impl Iterator<Item = RpcId> + use<> {
        std::mem::take(&mut self.rpcs_to_abort).into_iter()
    }

    pub(super) fn asking_stage(&mut self, key: CheckoutKey) -> Option<&mut AskingStage> {
        match &mut self.sessions.get_mut(&key)?.stage {
            SessionStage::Asking(asking) => Some(asking),
            SessionStage::Held(_) | SessionStage::Lapsed(_) | SessionStage::Ending(_) => None,
        }
    }
}

fn checkout_item(session: &Session, request_id: [u8; 16], wait_ms: u64) -> v1::CheckoutItem {
    v1::CheckoutItem {
        request_id: request_id.to_vec().into(),
        lines: session.terms.lines.to_vec(),
        wait_ms,
        engine_build_date: session.terms.build_date.clone(),
        tenant: session.terms.tenant.clone(),
        // After a lapse, the call depends on these units.
        is_optional: session.terms.is_optional && matches!(session.stage, SessionStage::Asking(_)),
        ..v1::CheckoutItem::default()
    }
}
