//! Backs off from a node that says it is overloaded. Even a denial costs the node time that renewals need, so most
//! callers must not reach it.
//!
//! The client then sends that node no new checkout for a second, then one at a time, and twice as many after each
//! further second. The other callers try other nodes. If the overload lasts, they give up early.

use leasehold_wire::v1::DenialCause;

use super::session::SessionStage;
use super::{CheckoutKey, ClientMachine};
use crate::error::Denial;
use crate::router::NodeIndex;

const STEP_MS: u64 = 1_000;
/// So long after the last denial, the overload is over.
const OVER_AFTER_MS: u64 = 8 * STEP_MS;
/// When a caller that was held back tries the same node again.
const HELD_BACK_MS: u64 = 100;
/// A shorter overload, as in a failover, only delays callers.
const LASTING_FROM_MS: u64 = 3_000;
/// In a lasting overload, a caller waits so much longer than it has asked to.
const PATIENCE_MS: u64 = 1_000;

/// A node's denials for overload.
#[derive(Clone, Debug)]
pub(super) struct Overload {
    denial: Denial,
    first_ms: u64,
    last_ms: u64,
}

impl ClientMachine {
    pub(super) fn overload_of(&self, now_ms: u64, node: NodeIndex) -> Option<&Overload> {
        self.links.get(node)?.overload.as_ref().filter(|it| now_ms < it.last_ms + OVER_AFTER_MS)
    }

    pub(super) fn note_overload(&mut self, now_ms: u64, node: NodeIndex, denial: &Denial) {
        if denial.cause() == DenialCause::Overloaded {
            let first_ms = self.overload_of(now_ms, node).map_or(now_ms, |it| it.first_ms);
            self.links[node].overload =
                Some(Overload { denial: denial.clone(), first_ms, last_ms: now_ms });
        }
    }

    /// If `node` has enough new checkouts of this client, treats this one as denied there, and returns `true`.
    pub(super) fn hold_back(&mut self, now_ms: u64, key: CheckoutKey, node: NodeIndex) -> bool {
        let Some(Overload { denial, first_ms, last_ms }) = self.overload_of(now_ms, node).cloned()
        else {
            return false;
        };
        let limit = (1 << (now_ms.saturating_sub(last_ms) / STEP_MS)) / 2;
        if self.links[node].detector.checkouts().len() < limit {
            return false;
        }
        let Some(session) = self.sessions.get_mut(&key) else { return false };
        let SessionStage::Asking(asking) = &mut session.stage else { return false };
        asking.last_denial.get_or_insert(denial);
        session.denied_until.insert(node, now_ms + HELD_BACK_MS);
        if last_ms >= first_ms + LASTING_FROM_MS {
            let wait_ms = asking.wait_left_ms(now_ms, &session.terms).saturating_add(PATIENCE_MS);
            asking.deadline_ms = asking.deadline_ms.min(now_ms.saturating_add(wait_ms));
        }
        true
    }
}
