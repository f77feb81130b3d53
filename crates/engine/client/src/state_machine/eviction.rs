//! Evictions: an operator's order, or the tenant's `max_duration`, takes a call's license back.
//!
//! The session stays `Lapsed` and has no timer. It still reports usage, and it checks its receipt in
//! when the guard is dropped, which frees the units before they expire.
//!
//! A lost denial changes nothing, because every node gives the same one to the retry. If the license
//! expires meanwhile, the request for its replacement names the old receipt, and is denied, too.

use super::session::SessionStage;
use super::{CheckoutKey, ClientMachine, ClientNotice};
use crate::error::Denial;

impl ClientMachine {
    /// The denial that has taken the session's license back.
    pub(crate) fn eviction(&self, key: CheckoutKey) -> Option<&Denial> {
        self.sessions.get(&key)?.eviction.as_deref()
    }

    pub(super) fn on_evicted(&mut self, now_ms: u64, key: CheckoutKey, denial: Denial) {
        let Some(session) = self.sessions.get_mut(&key) else { return };
        // The guard is gone, so the check-in comes next.
        if session.is_checkin_deferred {
            return;
        }
        let since_ms = match &session.stage {
            SessionStage::Held(held) => held.valid_until_ms.min(now_ms),
            SessionStage::Lapsed(lapsed) => lapsed.since_ms,
            SessionStage::Asking(_) | SessionStage::Ending(_) => return,
        };
        session.eviction = Some(Box::new(denial.clone()));
        self.become_lapsed(now_ms, key, since_ms);
        self.notices.push(ClientNotice::Lapsed { key, since_ms, denied: Some(denial) });
        self.reschedule(key);
    }
}
