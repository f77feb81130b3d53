//! What a grantor sends to the allocator: what is still to be sent, what is in progress, and what was
//! answered.
//!
//! At most one operation is in progress. Its actions and wants never change, and its number is one
//! higher than that of the operation before it. So a repeated operation is applied only once, and
//! every view can be placed before or after the operation.

use std::collections::{BTreeMap, VecDeque};

use crate::grantor::message::{
    AllocationRequest, AllocationResult, FIRST_INQUIRY_NUMBER, LedgerOperation,
};
use crate::id::PoolId;
use crate::ledger::command::AllocationAction;
use crate::time::Moment;

/// The pause after which a failed operation or opening is sent again. It is longer than a round
/// trip between sites plus a disk sync, and short enough for several attempts while an engine
/// waits.
pub(crate) const RETRY_DELAY_MS: u64 = 150;
/// The pause after which an operation or opening is sent again if neither an answer nor an error
/// has come. The request may have gone to a leader that is dead or cut off, and its deadline is
/// longer than a call can wait. The pause doubles each time, up to that deadline, so that a slow
/// leader is not flooded.
pub(crate) const INITIAL_RESEND_TIMEOUT_MS: u64 = 500;
const MAX_RESEND_TIMEOUT_MS: u64 = 4_000;
/// The pause between questions to the allocator while requests wait, because units may become free at
/// other nodes.
const POLL_INTERVAL_MS: u64 = 200;
/// The allocator is asked again this soon after it has recalled units for this grantor. The units arrive
/// within a round trip or two.
const POLL_AFTER_RECALL_MS: u64 = 50;

#[derive(Debug, Default)]
pub(crate) struct OperationQueue {
    /// Actions for the next operation.
    outbox: VecDeque<AllocationAction>,
    in_flight: Option<InFlightOperation>,
    /// The number of the newest operation whose answer was processed.
    last_applied_number: u64,
    /// The number of the newest question to the allocator. A question is an operation, which changes
    /// the ledger, or an inquiry, which only asks. Operations also have numbers of their own.
    last_sent_seq: u64,
    /// The number of the newest question that was answered.
    last_answered_seq: u64,
    /// When to ask the allocator again for waiting requests.
    next_poll_at: Moment,
    /// How the newest want for each list of pools was met.
    last_results: BTreeMap<Vec<PoolId>, AllocationResult>,
}

/// The one operation that was sent and not answered. Only its `since` changes.
#[derive(Debug)]
struct InFlightOperation {
    operation: LedgerOperation,
    sent_at: Moment,
    /// When to send it again, and the pause after that.
    retry_at: Moment,
    backoff_ms: u64,
}

impl OperationQueue {
    /// Numbers the operations of a new epoch from the start.
    pub(crate) fn reset_for_new_epoch(&mut self) {
        debug_assert!(self.in_flight.is_none(), "no operation outlives its lease");
        self.last_applied_number = 0;
    }

    /// Drops all actions, because the lease has ended.
    pub(crate) fn clear(&mut self) {
        self.outbox.clear();
        self.in_flight = None;
    }

    /// Adds an action to the next operation.
    pub(crate) fn push(&mut self, action: AllocationAction) {
        self.outbox.push_back(action);
    }

    pub(crate) fn pop(&mut self) -> Option<AllocationAction> {
        self.outbox.pop_front()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight.is_none()
    }

    pub(crate) fn is_in_flight(&self, number: u64) -> bool {
        self.in_flight.as_ref().is_some_and(|it| it.operation.number == number)
    }

    /// Actions that the ledger may or may not have applied.
    pub(crate) fn in_flight_actions(&self) -> impl Iterator<Item = &AllocationAction> {
        self.in_flight.iter().flat_map(|it| &it.operation.actions)
    }

    /// Whether this is the number of the newest operation whose answer was processed.
    pub(crate) fn is_last_applied(&self, operation: u64) -> bool {
        self.last_applied_number == operation
    }

    /// Whether the allocator has answered this question or a later one. `None`: nothing was asked.
    pub(crate) fn is_answered(&self, question: Option<u64>) -> bool {
        question.is_some_and(|question| question <= self.last_answered_seq)
    }

    /// When to send the operation again, or to ask for waiting requests.
    pub(crate) fn next_wake(&self, may_ask: bool) -> Option<Moment> {
        match &self.in_flight {
            Some(under_way) => Some(under_way.retry_at),
            None => may_ask.then_some(self.next_poll_at),
        }
    }

    pub(crate) fn is_poll_due(&self, now: Moment) -> bool {
        self.next_poll_at <= now
    }

    pub(crate) fn schedule_next_poll(&mut self, now: Moment) {
        self.next_poll_at = now + POLL_INTERVAL_MS;
    }

    pub(crate) fn poll_now(&mut self, now: Moment) {
        self.next_poll_at = now;
    }

    /// Numbers an operation and marks it as in progress. Also returns the number of the question.
    pub(crate) fn begin(
        &mut self,
        now: Moment,
        mut operation: LedgerOperation,
    ) -> (LedgerOperation, u64) {
        debug_assert!(self.in_flight.is_none(), "one operation at a time");
        self.last_sent_seq += 1;
        // If no units were available recently, only ask whether that is still so.
        let is_inquiry = operation.actions.is_empty()
            && operation.requests.iter().all(|want| self.is_scarce(&want.pools));
        let number = if is_inquiry {
            FIRST_INQUIRY_NUMBER + self.last_sent_seq
        } else {
            self.last_applied_number + 1
        };
        operation.number = number;
        self.in_flight = Some(InFlightOperation {
            operation: operation.clone(),
            sent_at: now,
            retry_at: now + INITIAL_RESEND_TIMEOUT_MS,
            backoff_ms: 2 * INITIAL_RESEND_TIMEOUT_MS,
        });
        (operation, self.last_sent_seq)
    }

    /// The operation to send again now. `since`: up to which version the grantor knows what it holds.
    pub(crate) fn resend_if_due(&mut self, now: Moment, since: u64) -> Option<LedgerOperation> {
        let under_way = self.in_flight.as_mut().filter(|it| it.retry_at <= now)?;
        under_way.sent_at = now;
        under_way.retry_at = now + under_way.backoff_ms;
        under_way.backoff_ms = (2 * under_way.backoff_ms).min(MAX_RESEND_TIMEOUT_MS);
        under_way.operation.since = since;
        Some(under_way.operation.clone())
    }

    /// Sends the operation in progress again soon, because it failed or its answer was lost.
    pub(crate) fn retry_soon(&mut self, now: Moment) {
        if let Some(under_way) = &mut self.in_flight {
            under_way.retry_at = under_way.retry_at.min(now + RETRY_DELAY_MS);
        }
    }

    /// Notes that a leader has answered a message that was sent at `sent_at`. If the operation in
    /// progress was sent before that message, it went to another leader or was lost. So it is sent
    /// again soon.
    pub(crate) fn on_leader_answered(&mut self, now: Moment, sent_at: Moment) {
        if let Some(under_way) = self.in_flight.as_mut().filter(|it| it.sent_at < sent_at) {
            under_way.retry_at = under_way.retry_at.min(now + RETRY_DELAY_MS);
            under_way.backoff_ms = INITIAL_RESEND_TIMEOUT_MS;
        }
    }

    /// Ends the operation in progress, because the ledger has applied it.
    pub(crate) fn take_applied(&mut self) -> Option<LedgerOperation> {
        let operation = self.take_answered()?;
        // The ledger does not count inquiries.
        if operation.number < FIRST_INQUIRY_NUMBER {
            debug_assert!(
                operation.number == self.last_applied_number + 1,
                "operations follow each other"
            );
            self.last_applied_number = operation.number;
        }
        Some(operation)
    }

    /// Ends the operation or inquiry in progress, because it was answered.
    pub(crate) fn take_answered(&mut self) -> Option<LedgerOperation> {
        let under_way = self.in_flight.take()?;
        self.last_answered_seq = self.last_sent_seq;
        Some(under_way.operation)
    }

    /// Notes how each want was met.
    pub(crate) fn record_results(
        &mut self,
        now: Moment,
        wants: &[AllocationRequest],
        supplies: &[AllocationResult],
    ) {
        if supplies.iter().any(|supply| matches!(supply, AllocationResult::Recalling(_))) {
            self.next_poll_at = now + POLL_AFTER_RECALL_MS;
        }
        for (want, supply) in wants.iter().zip(supplies) {
            self.last_results.insert(want.pools.clone(), *supply);
        }
    }

    /// Forgets how earlier wants were met, because the pools have changed.
    pub(crate) fn clear_results(&mut self) {
        self.last_results.clear();
    }

    pub(crate) fn last_result(&self, pools: &[PoolId]) -> Option<&AllocationResult> {
        self.last_results.get(pools)
    }

    /// Whether the allocator had less than was needed when it was last asked for these pools.
    pub(crate) fn is_scarce(&self, pools: &[PoolId]) -> bool {
        matches!(
            self.last_result(pools),
            Some(
                AllocationResult::Exhausted(_)
                    | AllocationResult::NotServed
                    | AllocationResult::Recalling(_)
            )
        )
    }
}
