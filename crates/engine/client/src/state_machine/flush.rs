//! A flush barrier. It waits for the check-ins and the usage that exist when it begins, and for
//! nothing later. So it also completes in an engine whose calls go on.

use super::session::SessionStage;
use super::{CheckoutKey, ClientMachine};

/// What one flush waits for.
#[derive(Debug)]
pub(crate) struct FlushBarrier {
    /// The sessions whose check-ins have not ended yet.
    ending: Vec<CheckoutKey>,
    /// How many items of usage nodes must have answered, counted from the client's start.
    usage_items: u64,
}

impl ClientMachine {
    /// Reports all usage now.
    pub(crate) fn begin_flush(&mut self, now_ms: u64) -> FlushBarrier {
        let ending = self.sessions.iter().filter(|(_, session)| {
            session.is_checkin_deferred || matches!(session.stage, SessionStage::Ending(_))
        });
        let ending = ending.map(|(key, _)| *key).collect();
        let usage_items = self.report_all_usage(now_ms);
        FlushBarrier { ending, usage_items }
    }

    /// Returns `None` while the flush must wait. Afterwards, returns whether nodes have answered for
    /// all of its usage.
    pub(crate) fn poll_flush(&self, now_ms: u64, barrier: &mut FlushBarrier) -> Option<bool> {
        while barrier.ending.pop_if(|key| !self.sessions.contains_key(key)).is_some() {}
        let is_answered = self.answered_usage_items() >= barrier.usage_items;
        let has_given_up = self.has_unacknowledged_report() && !self.is_reporting(now_ms);
        (barrier.ending.is_empty() && (is_answered || has_given_up)).then_some(is_answered)
    }
}
