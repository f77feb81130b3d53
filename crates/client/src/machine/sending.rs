//! Builds the RPCs of the client's state machine: one for each checkout, and one batch per node for
//! renewals and for check-ins.
//!
//! `ClientMachine::tick` calls these functions for each session (the state of one checkout) that is
//! due. They ask the router for a node. If all nodes are backed off, the session is deferred.
//! Nothing is sent here: the RPCs are queued until the caller, which does the I/O, takes them.
//!
//! A renewal or check-in identifies its checkout by the *receipt*, the opaque token that the node
//! returned with the grant. It may also carry data for billing: usage counts, and the *overrun*,
//! which is how long the application kept using an expired license.

use std::collections::BTreeMap;

use leasehold_proto::v1;
use leasehold_types::limits::ITEMS_PER_REQUEST_MAX;

use super::session::{CheckoutTerms, HeldStage, SessionStage, SessionUsage};
use super::{CheckoutKey, ClientMachine, InFlightRpc, OutgoingRpc, RpcItems};
use crate::error::{CheckinError, CheckoutError};
use crate::router::{NodeIndex, RouteDecision};

/// How early a renewal may be sent, so that it shares a message with other renewals.
const BATCH_WINDOW_MS: u64 = 1_000;

/// The items to send to each node, each with the key of its session.
pub(super) type Batches<Item> = BTreeMap<NodeIndex, Vec<(CheckoutKey, Item)>>;

impl ClientMachine {
    /// Sends an attempt of a session's first checkout, or fails the checkout after its deadline.
    pub(super) fn send_checkout(&mut self, now_ms: u64, key: CheckoutKey) {
        let Some(session) = self.sessions.get_mut(&key) else { return };
        let SessionStage::Asking(asking) = &mut session.stage else { return };
        if asking.deadline_ms <= now_ms {
            let error = match asking.last_denial.take() {
                Some(denial) => CheckoutError::Denied(denial),
                None => CheckoutError::Unavailable {
                    tried_for_ms: now_ms - asking.started_ms,
                    last: std::mem::take(&mut asking.last_failure),
                },
            };
            self.fail_checkout(key, error);
            return;
        }
        let preferred_node = None;
        match self.router.route(now_ms, preferred_node, &session.denied_until) {
            RouteDecision::WaitUntil(until_ms) => {
                session.defer_until(until_ms);
                self.reschedule(key);
            }
            RouteDecision::Node(node) => {
                let request_id = asking.request_id;
                let remaining_ms = asking.deadline_ms - now_ms;
                let wait_ms = session.terms.wait_ms;
                let timeout_ms = (self.timeouts.call_ms + wait_ms).min(remaining_ms);
                let item = checkout_item(&session.terms, request_id, wait_ms);
                self.send(now_ms, node, timeout_ms, vec![key], RpcItems::Checkout(vec![item]));
            }
        }
    }

    /// Sends a new checkout for a session whose license has expired while in use.
    pub(super) fn send_checkout_after_lapse(&mut self, now_ms: u64, key: CheckoutKey) {
        let Some(session) = self.sessions.get_mut(&key) else { return };
        let SessionStage::Lapsed(lapsed) = &mut session.stage else { return };
        let preferred_node = None;
        match self.router.route(now_ms, preferred_node, &session.denied_until) {
            RouteDecision::WaitUntil(until_ms) => {
                session.defer_until(until_ms);
                self.reschedule(key);
            }
            RouteDecision::Node(node) => {
                // A node's wait queue is for work that can't start without a license. This
                // session's work is already running, so it retries instead of queueing.
                let wait_ms = 0;
                let item = checkout_item(&session.terms, lapsed.request_id, wait_ms);
                let timeout_ms = self.timeouts.call_ms;
                self.send(now_ms, node, timeout_ms, vec![key], RpcItems::Checkout(vec![item]));
            }
        }
    }

    /// Adds the renewals that are due soon, so that they share a message with those that are due.
    pub(super) fn batch_early_renewals(
        &mut self,
        now_ms: u64,
        route_cache: &mut BTreeMap<NodeIndex, RouteDecision>,
        renewals: &mut Batches<v1::RenewItem>,
    ) {
        let window = (now_ms + 1, 0)..(now_ms + BATCH_WINDOW_MS, CheckoutKey::MAX);
        let keys: Vec<CheckoutKey> = self.schedule.range(window).map(|(_, key)| *key).collect();
        for key in keys {
            if let Some(session) = self.sessions.get(&key)
                && let SessionStage::Held(held) = &session.stage
                && !session.is_deferred
                && held.is_renewal_due_soon(now_ms)
            {
                self.batch_renewal(now_ms, key, route_cache, renewals);
            }
        }
    }

    /// Adds a session's renewal to a batch. `route_cache` holds the routing decisions of this tick,
    /// keyed by the node that holds the checkout. So the renewals of one node stay in one batch,
    /// even if they fail over.
    pub(super) fn batch_renewal(
        &mut self,
        now_ms: u64,
        key: CheckoutKey,
        route_cache: &mut BTreeMap<NodeIndex, RouteDecision>,
        renewals: &mut Batches<v1::RenewItem>,
    ) {
        let Some(session) = self.sessions.get_mut(&key) else { return };
        let SessionStage::Held(held) = &mut session.stage else { return };
        if session.in_flight_rpc.is_some() {
            return;
        }
        // Failback: the client moves a checkout to a node that it prefers by renewing it there.
        if let Some(better_node) = held.due_move_target(now_ms, &self.router) {
            // This renewal carries no usage. If it timed out, its usage could not be sent again
            // without the risk of double billing. The next regular renewal carries the usage.
            let receipt = held.receipt.clone().into();
            let age_ms = held.receipt_age_ms(now_ms);
            session.in_flight_usage = SessionUsage::default();
            let item = v1::RenewItem { receipt, age_ms, ..v1::RenewItem::default() };
            renewals.entry(better_node).or_default().push((key, item));
            return;
        }
        let denied_until = &mut session.denied_until;
        denied_until.retain(|_, until_ms| *until_ms > now_ms);
        let current_node = held.node;
        // If a node has denied this session, bypass the cache, which might lead to that node.
        let target = if denied_until.is_empty() {
            let router = &mut self.router;
            *route_cache
                .entry(current_node)
                .or_insert_with(|| router.route(now_ms, Some(current_node), denied_until))
        } else {
            self.router.route(now_ms, Some(current_node), denied_until)
        };
        match target {
            RouteDecision::WaitUntil(until_ms) => {
                session.defer_until(until_ms);
                self.reschedule(key);
            }
            RouteDecision::Node(node) => {
                let receipt = held.receipt.clone().into();
                let age_ms = held.receipt_age_ms(now_ms);
                let SessionUsage { usage, overrun_ms } = session.take_usage_for_request();
                let item = v1::RenewItem { receipt, age_ms, overrun_ms, usage };
                renewals.entry(node).or_default().push((key, item));
            }
        }
    }

    /// Adds a session's check-in to a batch, or fails the check-in after its deadline.
    pub(super) fn batch_checkin(
        &mut self,
        now_ms: u64,
        key: CheckoutKey,
        checkins: &mut Batches<v1::CheckinItem>,
    ) {
        let Some(session) = self.sessions.get_mut(&key) else { return };
        let SessionStage::Ending(ending) = &mut session.stage else { return };
        if ending.deadline_ms <= now_ms {
            let last = std::mem::take(&mut ending.last_failure);
            self.finish_checkin(key, Err(CheckinError::Unavailable { last }));
            return;
        }
        match self.router.route(now_ms, Some(ending.node), &session.denied_until) {
            RouteDecision::WaitUntil(until_ms) => {
                session.defer_until(until_ms);
                self.reschedule(key);
            }
            RouteDecision::Node(node) => {
                let receipt = ending.receipt.clone().into();
                let SessionUsage { usage, overrun_ms } = session.take_usage_for_request();
                let item = v1::CheckinItem { receipt, usage, overrun_ms };
                checkins.entry(node).or_default().push((key, item));
            }
        }
    }

    /// Queues each batch, split into RPCs of at most `ITEMS_PER_REQUEST_MAX` items.
    pub(super) fn send_batches<Item>(
        &mut self,
        now_ms: u64,
        batches: Batches<Item>,
        to_rpc_items: fn(Vec<Item>) -> RpcItems,
    ) {
        for (node, mut batch) in batches {
            while !batch.is_empty() {
                let rest = batch.split_off(batch.len().min(ITEMS_PER_REQUEST_MAX));
                let (keys, items) = batch.into_iter().unzip();
                self.send(now_ms, node, self.timeouts.call_ms, keys, to_rpc_items(items));
                batch = rest;
            }
        }
    }

    /// Queues one RPC for sending, and marks the sessions in `keys` as waiting for it.
    pub(super) fn send(
        &mut self,
        now_ms: u64,
        node: NodeIndex,
        timeout_ms: u64,
        keys: Vec<CheckoutKey>,
        items: RpcItems,
    ) {
        let id = self.next_rpc_id;
        self.next_rpc_id += 1;
        // If an RPC fails without being executed, the session sends its `in_flight_usage` again. A
        // checkout carries no usage, but that field may still hold the usage of an earlier renewal.
        // Clear it, so that this usage can't be billed twice.
        let is_checkout = matches!(items, RpcItems::Checkout(_));
        for key in &keys {
            if let Some(session) = self.sessions.get_mut(key) {
                session.in_flight_rpc = Some(id);
                if is_checkout {
                    session.in_flight_usage = SessionUsage::default();
                }
                session.is_deferred = false;
            }
            self.reschedule(*key);
        }
        self.in_flight.insert(id, InFlightRpc { node, sent_ms: now_ms, keys });
        self.outgoing_rpcs.push(OutgoingRpc { id, node, deadline_ms: timeout_ms, items });
    }
}

impl HeldStage {
    /// The time since the client sent the last successful checkout or renewal request. A node
    /// denies a renewal if this exceeds the lifetime of a checkout.
    fn receipt_age_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.last_success_sent_ms)
    }

    /// Whether the renewal is due soon enough to share a message with others: within a tenth of the
    /// license's lifetime, and within `BATCH_WINDOW_MS`.
    fn is_renewal_due_soon(&self, now_ms: u64) -> bool {
        let lifetime_ms = self.valid_until_ms - self.last_success_sent_ms;
        self.next_try_ms <= now_ms + (lifetime_ms / 10).min(BATCH_WINDOW_MS)
    }
}

fn checkout_item(terms: &CheckoutTerms, request_id: [u8; 16], wait_ms: u64) -> v1::CheckoutItem {
    v1::CheckoutItem {
        request_id: request_id.to_vec().into(),
        lines: terms.lines.clone(),
        wait_ms,
        engine_build_date: terms.build_date.clone(),
    }
}
