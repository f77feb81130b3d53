//! What follows the denial of a checkout. It is final only if no other node could do better in time.

use leasehold_wire::v1;

use super::answers::{CompletedRpc, retry_delay_ms};
use super::session::SessionStage;
use super::verdict::{self, CheckoutVerdict};
use super::{CheckoutKey, ClientMachine, ClientNotice};
use crate::error::{CheckoutError, Denial};
use crate::router::{NodeIndex, NodeState};

/// If less of a caller's wait is left, the node has waited for all of it, on a faster clock.
const WAIT_LEFT_MS_MIN: u64 = 100;

impl ClientMachine {
    /// Fails a session's first checkout if the denial is final. Otherwise schedules a retry. A
    /// lapsed session retries unless it is evicted, because its guard still needs a license.
    pub(super) fn on_checkout_denied(
        &mut self,
        now_ms: u64,
        rpc: CompletedRpc,
        key: CheckoutKey,
        denial: Denial,
    ) {
        if denial.is_shortage() {
            self.check_in_expired_checkout(now_ms, key, rpc.node);
        }
        self.note_overload(now_ms, rpc.node, &denial);
        let request_id = self.new_request_id();
        let verdict = self.weigh_denial(now_ms, key, rpc.node, &denial);
        let pause_ms = match verdict {
            CheckoutVerdict::DeniedEverywhere => self.router.jitter(retry_delay_ms(&denial)),
            CheckoutVerdict::TryOtherNode | CheckoutVerdict::AvoidNode => 0,
        };
        let Some(session) = self.sessions.get_mut(&key) else { return };
        if verdict != CheckoutVerdict::DeniedEverywhere {
            session.denied_until.insert(rpc.node, now_ms + retry_delay_ms(&denial));
        }
        if verdict == CheckoutVerdict::AvoidNode {
            self.router.set_state(now_ms, rpc.node, NodeState::Refusing);
        }
        session.set_next_attempt(now_ms + pause_ms);
        let may_pass = verdict == CheckoutVerdict::DeniedEverywhere && denial.retry_after_ms > 0;
        match &mut session.stage {
            // The caller is willing to wait longer than the node has let it.
            SessionStage::Asking(asking)
                if (denial.is_shortage() || (session.terms.is_patient && may_pass))
                    && asking.wait_left_ms(now_ms, &session.terms) >= WAIT_LEFT_MS_MIN =>
            {
                // After a wait in the node's queue, the pause has passed already.
                let wait_ends_ms = now_ms + asking.wait_left_ms(now_ms, &session.terms);
                asking.next_try_ms = (rpc.sent_ms + pause_ms).clamp(now_ms, wait_ends_ms);
                asking.last_denial = Some(denial);
            }
            SessionStage::Asking(asking) if verdict == CheckoutVerdict::DeniedEverywhere => {
                if (denial.is_shortage() || (asking.may_overtake_checkin && is_node_limit(&denial)))
                    && let Some(at_ms) =
                        self.returning_units.next_attempt_ms(now_ms, asking, &denial)
                {
                    asking.next_try_ms = at_ms;
                    asking.last_denial = Some(denial);
                } else {
                    self.fail_checkout(key, CheckoutError::Denied(denial));
                }
            }
            SessionStage::Asking(asking) => {
                // A denial for want of licenses says more than one for a node's own state.
                if is_definite(&denial) || !asking.last_denial.as_ref().is_some_and(is_definite) {
                    asking.last_denial = Some(denial);
                }
            }
            SessionStage::Lapsed(_) if denial.is_eviction() => self.on_evicted(now_ms, key, denial),
            SessionStage::Lapsed(lapsed) => {
                // Otherwise the id stays, so that nodes don't take the retries for new callers.
                if denial.reason == v1::Reason::RequestReused {
                    lapsed.request_id = request_id;
                }
                let since_ms = lapsed.since_ms;
                self.notices.push(ClientNotice::Lapsed { key, since_ms, denied: Some(denial) });
            }
            SessionStage::Held(_) | SessionStage::Ending(_) => {}
        }
        self.reschedule(key);
    }

    /// Notes the denial, and corrects the verdict of its reason if another node may grant after all:
    ///
    /// * Each node has its own limit for a client's units.
    /// * A better node that has stalled may hold free units or permits, or be the home of the set.
    fn weigh_denial(
        &mut self,
        now_ms: u64,
        key: CheckoutKey,
        node: NodeIndex,
        denial: &Denial,
    ) -> CheckoutVerdict {
        let verdict = verdict::for_checkout(denial.reason);
        let Some(session) = self.sessions.get_mut(&key) else { return verdict };
        let is_node_limit = is_node_limit(denial);
        let SessionStage::Asking(asking) = &mut session.stage else {
            return if is_node_limit { CheckoutVerdict::TryOtherNode } else { verdict };
        };
        if verdict != CheckoutVerdict::TryOtherNode && !asking.denied_by.contains(&node) {
            asking.denied_by.push(node);
        }
        let will_queue =
            denial.is_shortage() && asking.wait_left_ms(now_ms, &session.terms) >= WAIT_LEFT_MS_MIN;
        if verdict != CheckoutVerdict::DeniedEverywhere || denial.retry_after_ms == 0 || will_queue
        {
            return verdict;
        }
        let mut candidates =
            self.router.order().iter().take_while(|other| is_node_limit || **other != node);
        let may_grant = |other: &NodeIndex| {
            !asking.denied_by.contains(other) && self.router.may_serve_soon(now_ms, *other)
        };
        if candidates.any(may_grant) { CheckoutVerdict::TryOtherNode } else { verdict }
    }
}

fn is_node_limit(denial: &Denial) -> bool {
    denial.reason == v1::Reason::Quota && denial.rule().is_none()
}

fn is_definite(denial: &Denial) -> bool {
    verdict::for_checkout(denial.reason) == CheckoutVerdict::DeniedEverywhere
}
