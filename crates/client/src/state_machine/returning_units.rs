//! A new checkout may overtake the units that this client has just given back.
//!
//! A check-in at the client's first node frees its units where the next checkout goes. At any other
//! node, and after a move or a failure, they take a detour through the leader. If all other units are
//! in use, the next caller of the same phone line would be denied for those milliseconds. So the client
//! repeats such a checkout.

use super::session::{AskingStage, EndingStage};

/// How long units may still be on their way after a check-in's attempt. That covers two commits
/// between distant sites, and the pause between two recalls.
const DETOUR_MS: u64 = 750;

/// The pause before a checkout is repeated. After a recall in vain, the leader waits as long.
pub(super) const REPEAT_AFTER_MS: u64 = 250;

/// Until when units of this client may be on a detour.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ReturningUnits {
    until_ms: u64,
}

impl ReturningUnits {
    /// Call this when an attempt of a check-in is due, and when it is accepted.
    pub(super) fn observe(&mut self, now_ms: u64, ending: &EndingStage) {
        if ending.takes_detour {
            self.until_ms = now_ms + DETOUR_MS;
        }
    }

    /// Whether to repeat a checkout that has found no free unit. That delays a denial by a second at most.
    pub(super) fn may_serve(self, now_ms: u64, asking: &mut AskingStage) -> bool {
        let first_denied_ms = *asking.first_shortage_ms.get_or_insert(now_ms);
        now_ms < self.until_ms.min(first_denied_ms + DETOUR_MS)
    }
}
