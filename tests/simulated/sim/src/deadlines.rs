//! How long a grantor may take to answer. `wake` checks that after each tick.

use leasehold_ledger::id::Epoch;
use leasehold_machines::clock::{MS, TrueTime};
use leasehold_messages::FIRST_INQUIRY_NUMBER;

use crate::two_sites::MAX_WRITE_TIME;

/// For a renewal or a check-in: the grantor's `MOVE_RESPONSE_TIMEOUT_MS`.
pub(crate) const MOVE_TIMEOUT_MS: u64 = 1_000;
/// For a checkout that does not wait: its `NO_WAIT_TIMEOUT_MS`, or four commits if they are slow, but at most its
/// `SLOW_NO_WAIT_TIMEOUT_MS`.
pub(crate) const DECISION_TIMEOUT_MS: u64 = 450;
const SLOW_DECISION_TIMEOUT_MS: u64 = 1_500;

/// How long the last operations of a process have taken in true time, with their retries.
#[derive(Debug, Default)]
pub(crate) struct OperationTimes {
    last: [TrueTime; 2],
    /// The epoch and number of the one in flight, and when it was first sent.
    in_flight: Option<((Epoch, u64), TrueTime)>,
}

impl OperationTimes {
    pub(crate) fn on_sent(&mut self, now: TrueTime, operation: (Epoch, u64)) {
        if self.in_flight.is_none_or(|(sent, _)| sent != operation) {
            self.on_ended(now);
            // An inquiry needs no commit.
            self.in_flight = (operation.1 < FIRST_INQUIRY_NUMBER).then_some((operation, now));
        }
    }

    pub(crate) fn on_ended(&mut self, now: TrueTime) {
        if let Some((_, sent_at)) = self.in_flight.take() {
            self.last = [self.last[1], now - sent_at];
        }
    }

    pub(crate) fn decision_timeout_ms(&self, now: TrueTime) -> u64 {
        let in_flight = self.in_flight.map(|(_, sent_at)| now - sent_at);
        let longest = self.last.into_iter().chain(in_flight).max().unwrap_or(0);
        // An operation may first wait for the disk, and the node's clock may be 10 % fast.
        let commit_ms = (longest + 2 * MAX_WRITE_TIME) * 11 / 10 / MS;
        (4 * commit_ms).clamp(DECISION_TIMEOUT_MS, SLOW_DECISION_TIMEOUT_MS)
    }
}
