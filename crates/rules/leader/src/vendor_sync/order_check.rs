//! When the leader asks the vendor whether an order waits, and what an answer leads to.
//!
//! The times follow from the vendor's last reply alone, so they show nothing of the cluster's use or of its elections.

/// An order then arrives within an hour, even after a slow exchange.
pub(super) const INTERVAL_MS: u64 = 50 * 60_000;
/// Keeps a test cluster, whose days are short, below the vendor's rate limit.
pub(super) const MIN_INTERVAL_MS: u64 = 4_000;
/// A new leader still asks a question that was due in this first part of the interval, during the election.
const CATCH_UP_DIVISOR: u64 = 25;

#[derive(Debug, Default)]
pub(super) struct OrderCheck {
    /// On the ledger's clock, when the interval began that was seen last.
    interval_start_ms: Option<u64>,
    /// The highest serial that the vendor has named.
    announced_serial: u64,
    /// A report should fetch that entitlement.
    pub(super) is_order_waiting: bool,
}

impl OrderCheck {
    /// Returns `true` once for each whole interval since `last_reply_ms`.
    pub(super) fn take_turn(
        &mut self,
        clock_ms: u64,
        last_reply_ms: u64,
        interval_ms: u64,
    ) -> bool {
        let late_ms = clock_ms.saturating_sub(last_reply_ms) % interval_ms;
        let start_ms = clock_ms - late_ms;
        let is_new = match self.interval_start_ms.replace(start_ms) {
            Some(seen_ms) => seen_ms != start_ms,
            None => late_ms <= interval_ms / CATCH_UP_DIVISOR,
        };
        is_new && start_ms > last_reply_ms
    }

    /// A serial causes only one report, because the vendor may withhold the entitlement, or the cluster reject it.
    pub(super) fn on_answer(&mut self, serial: u64, installed_serial: u64) {
        self.is_order_waiting |= serial > installed_serial.max(self.announced_serial);
        self.announced_serial = self.announced_serial.max(serial);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn turns(minutes: std::ops::Range<u64>) -> Vec<u64> {
        let mut check = OrderCheck::default();
        minutes.filter(|minute| check.take_turn(minute * 60_000, 7 * 60_000, INTERVAL_MS)).collect()
    }

    #[test]
    fn all_leaders_ask_at_the_same_times() {
        assert_eq!(turns(7..160), [57, 107, 157]);
        assert_eq!(turns(70..160), [107, 157]);
        assert_eq!(turns(58..160), [58, 107, 157]);
    }

    #[test]
    fn an_entitlement_that_does_not_arrive_causes_only_one_report() {
        let mut check = OrderCheck::default();
        let reports = [3, 4, 4, 0, 4, 5].map(|serial| {
            check.on_answer(serial, 3);
            std::mem::take(&mut check.is_order_waiting)
        });
        assert_eq!(reports, [false, true, false, false, false, true]);
    }
}
