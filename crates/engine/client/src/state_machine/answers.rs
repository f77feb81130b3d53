//! The response handlers of the client's state machine: how the result of an RPC changes the
//! sessions that it was sent for.
//!
//! A *session* is the state of one checkout. It is `Asking` for a license, then `Held`, and
//! `Lapsed` if the license expires while in use. It is `Ending` once the application has dropped
//! its *guard*, the RAII handle of the checkout.
//!
//! An RPC carries one item for each of its sessions, and the node answers the items in order. A
//! grant comes with a *receipt*, the opaque token with which the client renews and checks in. A
//! renewal may replace the receipt.
//!
//! An answer can be late: the license has expired meanwhile, or the session has stopped waiting for
//! this RPC (`is_awaited` is false). A late answer never makes a license valid. But the node has
//! reserved units for it, so the machine checks its receipt in as an *orphan*.

use leasehold_types::sdk_contract::RENEWALS_PER_TTL;
use leasehold_wire::v1::{self, checkin_answer, checkout_answer, renew_answer};

use super::session::{HeldStage, SessionStage};
use super::verdict::{self, RenewVerdict};
use super::{CheckoutKey, ClientMachine, ClientNotice, InFlightRpc, RpcAnswers, RpcFailure, RpcId};
use crate::error::{CheckinError, Denial};
use crate::router::{NodeIndex, NodeState};

/// The bounds for the retry delay that a node asks for, and the default if it asks for none.
const RETRY_MS_MIN: u64 = 250;
const RETRY_MS_MAX: u64 = 5_000;
const RETRY_MS_DEFAULT: u64 = 1_000;

/// The RPC that an answer belongs to.
#[derive(Clone, Copy)]
pub(super) struct CompletedRpc {
    id: RpcId,
    pub(super) node: NodeIndex,
    pub(super) sent_ms: u64,
}

impl ClientMachine {
    /// Handles the completion of an RPC: its answers, or its failure.
    pub fn on_call_ended(
        &mut self,
        now_ms: u64,
        rpc_id: RpcId,
        result: Result<RpcAnswers, RpcFailure>,
    ) {
        let Some(InFlightRpc { node, sent_ms, keys, is_waiting, is_aborted, is_ping }) =
            self.in_flight.remove(&rpc_id)
        else {
            return;
        };
        self.canceled_rpcs.remove(&rpc_id);
        self.rpcs_to_abort.remove(&rpc_id);
        self.retry_windows.on_rpc_ended(&keys);
        let link = &mut self.links[node];
        link.waiting_count -= usize::from(is_waiting);
        let rpc = CompletedRpc { id: rpc_id, node, sent_ms };
        if is_ping {
            self.router.end_ping(now_ms, node);
        }
        match result {
            Ok(answers) => {
                link.detector.on_answer(now_ms, rpc_id, sent_ms, is_ping);
                let previous_state = self.router.state(node);
                if let RpcAnswers::Health { is_serving } = answers {
                    self.router.on_health(now_ms, node, is_serving);
                } else {
                    self.router.on_answer(now_ms, node);
                }
                if previous_state != NodeState::Up && self.router.state(node) != previous_state {
                    self.on_node_recovered(now_ms, node);
                }
                self.on_answers(now_ms, rpc, &keys, answers);
            }
            Err(_) if is_aborted => link.detector.on_failure(rpc_id),
            Err(failure) => {
                link.detector.on_failure(rpc_id);
                let former = link.last_failure.replace(failure.detail.clone());
                if let Some(former) = former.filter(|former| is_ping && *former != failure.detail) {
                    self.update_outage(&former, &failure.detail);
                }
                self.router.on_failure(now_ms, node, sent_ms);
                self.on_report_ended(now_ms, rpc_id, None);
                for key in keys {
                    self.on_failed(now_ms, rpc, key, &failure);
                }
            }
        }
        self.tick(now_ms);
    }

    fn on_answers(
        &mut self,
        now_ms: u64,
        rpc: CompletedRpc,
        keys: &[CheckoutKey],
        answers: RpcAnswers,
    ) {
        let answered_count = match answers {
            RpcAnswers::Checkout(answers) => for_each_answer(keys, answers, |key, answer| {
                self.on_checkout_answer(now_ms, rpc, key, answer);
            }),
            RpcAnswers::Renew(answers) => for_each_answer(keys, answers, |key, answer| {
                self.on_renew_answer(now_ms, rpc, key, answer);
            }),
            RpcAnswers::Checkin(answers) => for_each_answer(keys, answers, |key, answer| {
                self.on_checkin_answer(now_ms, rpc, key, answer);
            }),
            // Health checks and usage reports are not sent for any session, so `keys` is empty.
            RpcAnswers::Health { .. } => 0,
            RpcAnswers::Report(answer) => {
                self.on_report_ended(now_ms, rpc.id, Some(answer));
                0
            }
        };
        // Items without an answer count as failed.
        let detail = format!("the node answered {answered_count} of {} items", keys.len());
        let failure = RpcFailure { was_not_done: false, detail };
        for key in &keys[answered_count..] {
            self.on_failed(now_ms, rpc, *key, &failure);
        }
    }

    fn on_checkout_answer(
        &mut self,
        now_ms: u64,
        rpc: CompletedRpc,
        key: CheckoutKey,
        answer: v1::CheckoutAnswer,
    ) {
        self.links[rpc.node].unanswered.remove(&key);
        let denial = match answer.answer {
            Some(checkout_answer::Answer::Granted(granted)) => {
                return self.on_granted(now_ms, rpc, key, granted);
            }
            Some(checkout_answer::Answer::Denied(denied)) => denied.into(),
            // A newer node has sent a kind of answer that this client can't decode.
            None => Denial::unspecified(),
        };
        let has_won = false;
        self.end_race(key, rpc.id, has_won);
        if self.clear_in_flight_rpc(key, rpc.id) {
            self.on_checkout_denied(now_ms, rpc, key, denial);
        }
        self.check_in_if_guard_dropped(now_ms, key);
    }

    fn on_granted(
        &mut self,
        now_ms: u64,
        rpc: CompletedRpc,
        key: CheckoutKey,
        granted: v1::Granted,
    ) {
        let valid_until_ms = verdict::valid_until(rpc.sent_ms, granted.valid_for_ms);
        let is_usable = now_ms < valid_until_ms;
        if let Some(other) = self.end_race(key, rpc.id, is_usable) {
            if !is_usable {
                // The other request may bring the same checkout, so this one is left to expire.
                return;
            }
            if let Some(node) = self.in_flight.get(&other).map(|other| other.node) {
                self.note_unanswered(now_ms, key, node, other);
            }
            self.abort_loser(now_ms, other, renewal_time_ms(rpc.sent_ms, valid_until_ms));
        }
        let is_awaited = self.clear_in_flight_rpc(key, rpc.id);
        if is_awaited && is_usable {
            self.check_in_expired_checkout(now_ms, key, rpc.node);
            self.note_kept_receipt(key, &granted.receipt);
            self.become_held(now_ms, rpc, key, granted.receipt.into(), valid_until_ms);
            self.expect_usage(key);
        } else if !self.may_be_held_license(key, &granted.receipt) {
            self.check_in_orphan(now_ms, granted.receipt.into(), rpc.node);
            self.on_late_grant(now_ms, key, is_awaited);
        }
        self.check_in_if_guard_dropped(now_ms, key);
    }

    /// Handles a license that had expired before its answer arrived. This happens if the client was
    /// stalled for a checkout's whole lifetime. If the session still waits for a license, it
    /// retries with a new request id.
    fn on_late_grant(&mut self, now_ms: u64, key: CheckoutKey, is_awaited: bool) {
        let request_id = self.new_request_id();
        if !is_awaited {
            return;
        }
        let Some(session) = self.sessions.get_mut(&key) else { return };
        session.set_next_attempt(now_ms + RETRY_MS_MIN);
        match &mut session.stage {
            SessionStage::Asking(asking) => {
                asking.request_id = request_id;
                asking.last_failure = Some("the license expired before the answer arrived".into());
            }
            SessionStage::Lapsed(lapsed) => lapsed.request_id = request_id,
            SessionStage::Held(_) | SessionStage::Ending(_) => {}
        }
        self.reschedule(key);
    }

    /// Moves a session to `Held` after a grant, and schedules its first renewal.
    fn become_held(
        &mut self,
        now_ms: u64,
        rpc: CompletedRpc,
        key: CheckoutKey,
        receipt: Vec<u8>,
        valid_until_ms: u64,
    ) {
        let Some(session) = self.sessions.get_mut(&key) else { return };
        // Record how long the application ran without a valid license (the overrun). If the guard
        // was dropped, that time was recorded at the drop.
        if let SessionStage::Lapsed(lapsed) = &session.stage
            && !session.is_checkin_deferred
        {
            session.overrun_ms += now_ms.saturating_sub(lapsed.since_ms);
        }
        if let SessionStage::Asking(_) = session.stage {
            self.asking_count -= 1;
        }
        let sent_ms = rpc.sent_ms;
        session.stage = SessionStage::Held(HeldStage {
            receipt,
            node: rpc.node,
            last_success_sent_ms: sent_ms,
            valid_until_ms,
            next_try_ms: renewal_time_ms(sent_ms, valid_until_ms),
            planned_move: None,
            counted_until_ms: now_ms,
            has_sent_renewal: false,
            is_retrying: false,
            is_retry_queued: false,
            has_moved: false,
            is_unbroken: false,
            last_denial: v1::Reason::Unspecified,
        });
        session.denied_until.clear();
        if !session.is_checkin_deferred {
            self.notices.push(ClientNotice::Granted { key, sent_ms, valid_until_ms });
        }
        self.reschedule(key);
    }

    fn on_renew_answer(
        &mut self,
        now_ms: u64,
        rpc: CompletedRpc,
        key: CheckoutKey,
        answer: v1::RenewAnswer,
    ) {
        let is_awaited = self.clear_in_flight_rpc(key, rpc.id);
        let stage = self.sessions.get(&key).map(|session| &session.stage);
        if is_awaited && matches!(stage, Some(SessionStage::Ending(_))) {
            return self.on_last_renewal_answer(now_ms, key, rpc.node, answer);
        }
        match answer.answer {
            Some(renew_answer::Answer::Renewed(renewed)) => {
                self.on_renewed(now_ms, rpc, key, is_awaited, renewed);
            }
            Some(renew_answer::Answer::Denied(denied)) if is_awaited => {
                self.on_renewal_denied(now_ms, rpc, key, &denied.into());
            }
            // A newer node has sent a kind of answer that this client can't decode.
            None if is_awaited => {
                self.on_renewal_denied(now_ms, rpc, key, &Denial::unspecified());
            }
            Some(renew_answer::Answer::Denied(_)) | None => {}
        }
        self.check_in_if_guard_dropped(now_ms, key);
    }

    fn on_renewed(
        &mut self,
        now_ms: u64,
        rpc: CompletedRpc,
        key: CheckoutKey,
        is_awaited: bool,
        renewed: v1::Renewed,
    ) {
        let renewed_until_ms = verdict::valid_until(rpc.sent_ms, renewed.valid_for_ms);
        let has_new_receipt = !renewed.receipt.is_empty();
        let Some(session) = self.sessions.get_mut(&key) else {
            return self.check_in_orphan_if_any(now_ms, rpc, renewed.receipt.into());
        };
        let is_checkin_deferred = session.is_checkin_deferred;
        match &mut session.stage {
            // Accept a renewal if its answer arrived before the deadline. If the guard is gone, the
            // deadline does not matter: the receipt is needed only for the check-in.
            SessionStage::Held(held)
                if is_awaited && (now_ms < held.valid_until_ms || is_checkin_deferred) =>
            {
                if has_new_receipt {
                    held.receipt = renewed.receipt.into();
                    held.has_moved = true;
                }
                // Another node has taken the checkout over, by failover or by failback.
                if held.node != rpc.node {
                    held.node = rpc.node;
                    held.planned_move = None;
                }
                held.last_success_sent_ms = rpc.sent_ms;
                held.counted_until_ms = now_ms;
                held.last_denial = v1::Reason::Unspecified;
                held.is_retrying = false;
                let is_in_time = now_ms < held.valid_until_ms;
                held.is_unbroken = has_new_receipt && is_in_time;
                if is_in_time {
                    held.valid_until_ms = held.valid_until_ms.max(renewed_until_ms);
                }
                held.next_try_ms = renewal_time_ms(rpc.sent_ms, held.valid_until_ms);
                session.denied_until.clear();
                let valid_until_ms = held.valid_until_ms;
                if !is_checkin_deferred {
                    self.notices.push(ClientNotice::Extended { key, valid_until_ms });
                }
                self.reschedule(key);
            }
            // The answer came after the deadline. The node has extended the checkout, so check it in.
            SessionStage::Held(held) if is_awaited => {
                let since_ms = held.valid_until_ms;
                let receipt =
                    if has_new_receipt { renewed.receipt.into() } else { held.receipt.clone() };
                self.check_in_orphan_if_any(now_ms, rpc, receipt);
                self.become_lapsed(now_ms, key, since_ms);
            }
            // The answer arrived after the license had lapsed. The node has extended the old
            // receipt, so check that receipt in.
            SessionStage::Lapsed(lapsed) if !has_new_receipt => {
                lapsed.may_be_extended = false;
                let receipt = lapsed.receipt.clone();
                self.check_in_orphan_if_any(now_ms, rpc, receipt);
            }
            // The session no longer waits for this answer. If there is a new receipt, check it in.
            SessionStage::Lapsed(_)
            | SessionStage::Held(_)
            | SessionStage::Asking(_)
            | SessionStage::Ending(_) => {
                self.check_in_orphan_if_any(now_ms, rpc, renewed.receipt.into());
            }
        }
    }

    fn check_in_orphan_if_any(&mut self, now_ms: u64, rpc: CompletedRpc, receipt: Vec<u8>) {
        if !receipt.is_empty() {
            self.check_in_orphan(now_ms, receipt, rpc.node);
        }
    }

    fn on_renewal_denied(
        &mut self,
        now_ms: u64,
        rpc: CompletedRpc,
        key: CheckoutKey,
        denial: &Denial,
    ) {
        let Some(session) = self.sessions.get_mut(&key) else { return };
        if denial.is_eviction() {
            return self.on_evicted(now_ms, key, denial.clone());
        }
        let is_checkin_deferred = session.is_checkin_deferred;
        let SessionStage::Held(held) = &mut session.stage else { return };
        // This renewal was an attempt to move the checkout to a better node (failback). That node
        // has denied it, but the checkout is still valid at its current node.
        if held.is_moving(rpc.sent_ms) {
            held.on_move_denied(now_ms, denial.reason, retry_delay_ms(denial), &mut self.router);
            self.reschedule(key);
            return;
        }
        held.last_denial = denial.reason;
        match verdict::for_renewal(denial.reason) {
            // The guard is gone, so `on_renew_answer` starts the check-in next.
            RenewVerdict::CheckoutEnded if is_checkin_deferred => {}
            RenewVerdict::CheckoutEnded => {
                let since_ms = held.valid_until_ms.min(now_ms);
                self.become_lapsed(now_ms, key, since_ms);
            }
            RenewVerdict::TryOtherNode => {
                session.denied_until.insert(rpc.node, now_ms + retry_delay_ms(denial));
                held.next_try_ms = now_ms;
                self.reschedule(key);
            }
        }
    }

    fn on_checkin_answer(
        &mut self,
        now_ms: u64,
        rpc: CompletedRpc,
        key: CheckoutKey,
        answer: v1::CheckinAnswer,
    ) {
        self.clear_in_flight_rpc(key, rpc.id);
        let Some(checkin_answer::Answer::Denied(denied)) = answer.answer else {
            if let Some(SessionStage::Ending(ending)) =
                self.sessions.get(&key).map(|session| &session.stage)
            {
                self.returning_units.observe(now_ms, ending);
            }
            return self.finish_checkin(key, Ok(()));
        };
        let denial = Denial::from(denied);
        if !verdict::checkin_may_be_retried(denial.reason) {
            return self.finish_checkin(key, Err(CheckinError::Denied(denial)));
        }
        self.retry_ending(now_ms, key, rpc.node, &denial);
    }

    /// Repeats a check-in or last renewal that `node` has denied, at another node first.
    pub(super) fn retry_ending(
        &mut self,
        now_ms: u64,
        key: CheckoutKey,
        node: NodeIndex,
        denial: &Denial,
    ) {
        let Some(session) = self.sessions.get_mut(&key) else { return };
        if let SessionStage::Ending(ending) = &mut session.stage {
            session.denied_until.retain(|_, until_ms| *until_ms > now_ms);
            session.denied_until.insert(node, now_ms + retry_delay_ms(denial));
            ending.next_try_ms = now_ms;
            ending.last_failure = Some(denial.to_string());
        }
        self.reschedule(key);
    }

    fn on_failed(
        &mut self,
        now_ms: u64,
        rpc: CompletedRpc,
        key: CheckoutKey,
        failure: &RpcFailure,
    ) {
        if !failure.was_not_done {
            self.note_unanswered(now_ms, key, rpc.node, rpc.id);
        }
        let has_won = false;
        self.end_race(key, rpc.id, has_won);
        if !self.clear_in_flight_rpc(key, rpc.id) {
            return;
        }
        let Some(session) = self.sessions.get_mut(&key) else { return };
        // The retry is due at once. The router decides whether it has to wait for a node.
        session.set_next_attempt(now_ms);
        match &mut session.stage {
            // An attempt that ends after the deadline says less than the failure before it.
            SessionStage::Asking(asking)
                if asking.deadline_ms <= now_ms && asking.last_failure.is_some() => {}
            SessionStage::Asking(asking) => asking.last_failure = Some(failure.detail.clone()),
            SessionStage::Ending(ending) => {
                ending.last_failure = Some(failure.detail.clone());
                if failure.was_not_done {
                    ending.has_sent_checkin = false;
                } else if let Some(license) = &mut ending.license {
                    license.uncounted_ms = 0;
                }
            }
            SessionStage::Held(held) => {
                held.cancel_due_move(now_ms);
                // Another node may have caused a hand-over, which counts the time, too.
                if !failure.was_not_done {
                    held.counted_until_ms = now_ms;
                }
            }
            SessionStage::Lapsed(_) => {}
        }
        self.reschedule(key);
        self.check_in_if_guard_dropped(now_ms, key);
    }

    /// Records that the RPC has completed. Returns whether the session was still waiting for it.
    fn clear_in_flight_rpc(&mut self, key: CheckoutKey, rpc_id: RpcId) -> bool {
        let Some(session) = self.sessions.get_mut(&key) else { return false };
        let is_awaited = session.in_flight_rpc == Some(rpc_id);
        if is_awaited {
            session.in_flight_rpc = None;
            self.reschedule(key);
        }
        is_awaited
    }

    /// Starts the check-in if the guard is gone and no RPC is in flight.
    fn check_in_if_guard_dropped(&mut self, now_ms: u64, key: CheckoutKey) {
        let can_end = |session: &super::Session| {
            session.is_checkin_deferred && session.in_flight_rpc.is_none()
        };
        if self.sessions.get(&key).is_some_and(|session| can_end(session)) {
            self.become_ending(now_ms, key);
            self.reschedule(key);
        }
    }
}

/// Calls `handle` for each key with its answer. Returns how many keys have an answer.
fn for_each_answer<Answer>(
    keys: &[CheckoutKey],
    answers: Vec<Answer>,
    mut handle: impl FnMut(CheckoutKey, Answer),
) -> usize {
    let answered_count = keys.len().min(answers.len());
    for (key, answer) in keys.iter().zip(answers) {
        handle(*key, answer);
    }
    answered_count
}

/// When to renew: after a third of the usable lifetime, such as 9.9 s of 29.7 s.
fn renewal_time_ms(sent_ms: u64, valid_until_ms: u64) -> u64 {
    sent_ms + valid_until_ms.saturating_sub(sent_ms) / RENEWALS_PER_TTL
}

pub(super) fn retry_delay_ms(denial: &Denial) -> u64 {
    match denial.retry_after_ms {
        0 => RETRY_MS_DEFAULT,
        requested_ms => requested_ms.clamp(RETRY_MS_MIN, RETRY_MS_MAX),
    }
}
