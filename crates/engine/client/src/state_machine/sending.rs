//! Builds the RPCs of running checkouts: one batch per node for renewals, and one for check-ins.
//! `checkouts.rs` builds the requests for new licenses.
//!
//! `ClientMachine::tick` calls these functions for each session (the state of one checkout) that is
//! due. They ask the router for a node. If there is none, the session is deferred.
//! Nothing is sent here: the RPCs are queued until the caller, which does the I/O, takes them.
//!
//! A renewal or check-in identifies its checkout by the *receipt*, the opaque token that the node
//! returned with the grant.

use std::collections::BTreeMap;

use leasehold_types::limits::ITEMS_PER_REQUEST_MAX;
use leasehold_wire::v1;

use super::session::{HeldStage, SessionStage};
use super::{CheckoutKey, ClientMachine, InFlightRpc, OutgoingRpc, RpcId, RpcItems};
use crate::error::CheckinError;
use crate::router::{NodeIndex, RouteDecision};

/// How early a renewal may be sent, so that it shares a message with other renewals.
const BATCH_WINDOW_MS: u64 = 1_000;
/// How many of the newest RPCs an item may join. The bound keeps the search cheap when thousands of
/// checkouts that go alone are queued at once.
const JOINABLE_RPCS_MAX: usize = 32;

/// The renewals to send to each node, each with the key of its session.
pub(super) type RenewalBatches = BTreeMap<NodeIndex, Vec<(CheckoutKey, v1::RenewItem)>>;

impl ClientMachine {
    /// Adds the renewals that are due soon, so that they share a message with those that are due.
    pub(super) fn batch_early_renewals(&mut self, now_ms: u64, renewals: &mut RenewalBatches) {
        let window = (now_ms + 1, 0)..(now_ms + BATCH_WINDOW_MS, CheckoutKey::MAX);
        let keys: Vec<CheckoutKey> = self.schedule.range(window).map(|(_, key)| *key).collect();
        for key in keys {
            if let Some(session) = self.sessions.get(&key)
                && let SessionStage::Held(held) = &session.stage
                && !session.is_deferred
                && held.is_renewal_due_soon(now_ms)
            {
                self.batch_renewal(now_ms, key, renewals);
            }
        }
    }

    /// Adds a session's renewal to a batch. Returns `false` if it can't be sent now.
    pub(super) fn batch_renewal(
        &mut self,
        now_ms: u64,
        key: CheckoutKey,
        renewals: &mut RenewalBatches,
    ) -> bool {
        let Some(session) = self.sessions.get_mut(&key) else { return false };
        let SessionStage::Held(held) = &mut session.stage else { return false };
        if session.in_flight_rpc.is_some() {
            return false;
        }
        held.has_sent_renewal = true;
        // Failback: the client moves a checkout to a node that it prefers by renewing it there.
        if let Some(better_node) = held.due_move_target(now_ms, &self.router) {
            let receipt = held.receipt.clone().into();
            let age_ms = held.receipt_age_ms(now_ms);
            let item = v1::RenewItem { receipt, age_ms, ..v1::RenewItem::default() };
            renewals.entry(better_node).or_default().push((key, item));
            return true;
        }
        held.is_retrying = true;
        match self.router.route(now_ms, Some(held.node), &session.denied_until) {
            RouteDecision::WaitUntil(until_ms) => {
                session.defer_until(until_ms);
                self.reschedule(key);
                false
            }
            RouteDecision::Node(node) => {
                let receipt = held.receipt.clone().into();
                let age_ms = held.receipt_age_ms(now_ms);
                let uncounted_ms = now_ms.saturating_sub(held.counted_until_ms);
                let item = v1::RenewItem { receipt, age_ms, uncounted_ms, ..Default::default() };
                renewals.entry(node).or_default().push((key, item));
                true
            }
        }
    }

    /// Sends a session's check-in, together with others that the driver has not taken yet. After
    /// its deadline, the check-in fails.
    pub(super) fn send_checkin(&mut self, now_ms: u64, key: CheckoutKey) {
        let Some(session) = self.sessions.get_mut(&key) else { return };
        let SessionStage::Ending(ending) = &mut session.stage else { return };
        if ending.deadline_ms <= now_ms {
            let last = ending.last_failure.take().unwrap_or_else(|| self.describe_outage());
            self.finish_checkin(key, Err(CheckinError::Unavailable { last }));
            return;
        }
        let route = self.router.route(now_ms, Some(ending.node), &session.denied_until);
        ending.takes_detour |= route != RouteDecision::Node(ending.node);
        self.returning_units.observe(now_ms, ending);
        match route {
            RouteDecision::WaitUntil(until_ms) => {
                session.defer_until(until_ms);
                self.reschedule(key);
            }
            RouteDecision::Node(node) => {
                if !self.try_last_renewal(now_ms, key, node) {
                    self.queue_checkin(now_ms, key, node);
                }
            }
        }
    }

    fn queue_checkin(&mut self, now_ms: u64, key: CheckoutKey, node: NodeIndex) {
        let Some(session) = self.sessions.get_mut(&key) else { return };
        let SessionStage::Ending(ending) = &mut session.stage else { return };
        if std::mem::replace(&mut ending.has_sent_checkin, true) {
            // Even if this attempt is not executed, the one before it may have been.
            ending.license = None;
        }
        let receipt = ending.receipt.clone().into();
        let is_unbroken = ending.is_unbroken;
        let item = v1::CheckinItem { receipt, is_unbroken, ..Default::default() };
        self.queue_checkin_item(now_ms, key, node, item);
    }

    pub(super) fn queue_checkin_item(
        &mut self,
        now_ms: u64,
        key: CheckoutKey,
        node: NodeIndex,
        item: v1::CheckinItem,
    ) {
        let is_checkin = |rpc: &OutgoingRpc| matches!(rpc.items, RpcItems::Checkin(_));
        let id = match self.joinable_rpc(node, is_checkin) {
            Some(OutgoingRpc { id, items: RpcItems::Checkin(items), .. }) => {
                items.push(item);
                *id
            }
            Some(_) | None => {
                let items = RpcItems::Checkin(vec![item]);
                self.queue_rpc(now_ms, node, self.timeouts.call_ms, items)
            }
        };
        self.add_to_rpc(key, id);
    }

    /// Queues each batch, split into RPCs of at most `ITEMS_PER_REQUEST_MAX` items.
    pub(super) fn send_renewals(&mut self, now_ms: u64, renewals: RenewalBatches) {
        for (node, mut batch) in renewals {
            while !batch.is_empty() {
                let rest = batch.split_off(batch.len().min(ITEMS_PER_REQUEST_MAX));
                let (keys, items): (Vec<_>, _) = batch.into_iter().unzip();
                let id =
                    self.queue_rpc(now_ms, node, self.timeouts.call_ms, RpcItems::Renew(items));
                for key in keys {
                    self.add_to_rpc(key, id);
                }
                batch = rest;
            }
        }
    }

    /// Queues one RPC for the driver.
    pub(super) fn queue_rpc(
        &mut self,
        now_ms: u64,
        node: NodeIndex,
        timeout_ms: u64,
        items: RpcItems,
    ) -> RpcId {
        let id = self.next_rpc_id;
        self.next_rpc_id += 1;
        let is_ping = matches!(items, RpcItems::Health);
        self.in_flight
            .insert(id, InFlightRpc { node, sent_ms: now_ms, is_ping, ..InFlightRpc::default() });
        self.outgoing_rpcs.push(OutgoingRpc { id, node, deadline_ms: timeout_ms, items });
        id
    }

    /// Finds an RPC to `node` that the driver has not taken yet, has room for an item, and `fits`.
    pub(super) fn joinable_rpc(
        &mut self,
        node: NodeIndex,
        fits: impl Fn(&OutgoingRpc) -> bool,
    ) -> Option<&mut OutgoingRpc> {
        let has_room =
            |id| self.in_flight.get(&id).is_some_and(|rpc| rpc.keys.len() < ITEMS_PER_REQUEST_MAX);
        let mut newest = self.outgoing_rpcs.iter_mut().rev().take(JOINABLE_RPCS_MAX);
        newest.find(|rpc| rpc.node == node && fits(rpc) && has_room(rpc.id))
    }

    /// Records that the next item of an RPC is that of this session, which then waits for it.
    pub(super) fn add_to_rpc(&mut self, key: CheckoutKey, id: RpcId) {
        if let Some(rpc) = self.in_flight.get_mut(&id) {
            rpc.keys.push(key);
        }
        self.await_rpc(key, id);
    }

    pub(super) fn await_rpc(&mut self, key: CheckoutKey, id: RpcId) {
        if let Some(session) = self.sessions.get_mut(&key) {
            session.in_flight_rpc = Some(id);
            session.is_deferred = false;
        }
        self.reschedule(key);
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
