//! A stop-and-wait outbox for the requests of the grantor (the part of a node that grants licenses)
//! to the allocator, the part of the Raft leader that divides license units among nodes.
//! `operations.rs` builds the requests. This file numbers them, and keeps the retry timers and the
//! latest results.
//!
//! An *operation* is a batch of changes to this node's units in the ledger. At most one is in
//! flight. Its content never changes, and its number is one higher than that of the previous
//! operation. So retries are idempotent. The leader's responses also name the last operation that
//! the ledger has applied, so the grantor can tell whether they include the one in flight.
//!
//! An *inquiry* is the read-only variant, which needs no commit. The grantor polls with inquiries
//! while the units that it needs are scarce.

use std::collections::{BTreeMap, VecDeque};

use leasehold_ledger::command::AllocationAction;
use leasehold_ledger::id::{CheckoutId, PoolId};
use leasehold_ledger::time::Moment;
use leasehold_messages::{
    AllocationRequest, AllocationResult, FIRST_INQUIRY_NUMBER, LedgerOperation,
};

/// The delay before a failed operation or request for a lease is retried. It is longer than a round
/// trip between sites plus a disk sync, and short enough for several attempts while an engine
/// waits.
pub(crate) const RETRY_DELAY_MS: u64 = 150;
/// The timeout after which an operation or a request for a lease is resent if neither a response
/// nor an error has arrived. The request may have gone to a leader that is dead or cut off, and a
/// phone call can't wait for the RPC's deadline. An operation's timeout doubles each time, up to
/// that deadline, so that a slow leader is not flooded.
pub(crate) const INITIAL_RESEND_TIMEOUT_MS: u64 = 500;
const MAX_RESEND_TIMEOUT_MS: u64 = 4_000;
/// How often the allocator is polled while requests wait, because units may become free at other
/// nodes.
pub(crate) const POLL_INTERVAL_MS: u64 = 200;
/// The allocator is polled this soon after it has asked other nodes to return units for this
/// grantor. The units arrive within a round trip or two.
pub(crate) const POLL_AFTER_RECALL_MS: u64 = 50;

#[derive(Debug, Default)]
pub(crate) struct OperationQueue {
    /// Actions for the next operation.
    outbox: VecDeque<AllocationAction>,
    in_flight: Option<InFlightOperation>,
    /// The number of the newest operation whose answer was processed.
    last_applied_number: u64,
    /// The sequence number of the last message sent. It counts both operations and inquiries,
    /// unlike an operation's own number.
    last_sent_seq: u64,
    /// The sequence number of the last message that was answered.
    last_answered_seq: u64,
    /// How long the last two operations that the ledger has applied were in flight.
    last_commits_ms: [u64; 2],
    /// When to poll the allocator on behalf of waiting requests.
    next_poll_at: Moment,
    /// The allocator's latest result for each requested list of pools. A pool is one feature of one
    /// license set.
    last_results: BTreeMap<Vec<PoolId>, AllocationResult>,
}

/// The one operation that was sent and not answered. A resend changes only `operation.since`.
#[derive(Debug)]
struct InFlightOperation {
    operation: LedgerOperation,
    first_sent_at: Moment,
    sent_at: Moment,
    /// When to resend it.
    retry_at: Moment,
    /// The timeout that applies after that resend.
    backoff_ms: u64,
}

impl OperationQueue {
    /// Numbers the operations of a new epoch (a new lease of this node) from 1 again.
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

    pub(crate) fn queued_count(&self) -> usize {
        self.outbox.len()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight.is_none()
    }

    pub(crate) fn is_in_flight(&self, number: u64) -> bool {
        self.in_flight.as_ref().is_some_and(|in_flight| in_flight.operation.number == number)
    }

    /// Actions that the ledger may or may not have applied.
    pub(crate) fn in_flight_actions(&self) -> impl Iterator<Item = &AllocationAction> {
        self.in_flight.iter().flat_map(|in_flight| &in_flight.operation.actions)
    }

    pub(crate) fn is_reclaim_in_flight(&self, id: CheckoutId) -> bool {
        self.in_flight_actions().any(
            |action| matches!(action, AllocationAction::Reclaim { checkout, .. } if *checkout == id),
        )
    }

    /// Whether this is the number of the newest operation whose answer was processed.
    pub(crate) fn is_last_applied(&self, number: u64) -> bool {
        self.last_applied_number == number
    }

    /// Whether the allocator has answered the message with this sequence number, or a later one.
    /// `None` stands for a message that was not sent yet.
    pub(crate) fn is_answered(&self, seq: Option<u64>) -> bool {
        seq.is_some_and(|seq| seq <= self.last_answered_seq)
    }

    /// When to resend the operation in flight or, if there is none, to poll.
    pub(crate) fn next_wake(&self, may_poll: bool) -> Option<Moment> {
        match &self.in_flight {
            Some(in_flight) => Some(in_flight.retry_at),
            None => may_poll.then_some(self.next_poll_at),
        }
    }

    /// Whether the operation in flight has had no response for a whole interval between two polls.
    pub(crate) fn is_delayed(&self, now: Moment) -> bool {
        self.in_flight
            .as_ref()
            .is_some_and(|sent| now.since(sent.first_sent_at) >= POLL_INTERVAL_MS)
    }

    /// How long a commit takes at present. A single slow one may have waited for an election.
    pub(crate) fn commit_ms(&self) -> u64 {
        self.last_commits_ms[0].min(self.last_commits_ms[1])
    }

    #[cfg(test)]
    pub(crate) fn assume_commit_ms(&mut self, commit_ms: u64) {
        self.last_commits_ms = [commit_ms; 2];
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

    /// Numbers an operation and marks it as in flight. Also returns the message's sequence number.
    pub(crate) fn begin(
        &mut self,
        now: Moment,
        mut operation: LedgerOperation,
    ) -> (LedgerOperation, u64) {
        debug_assert!(self.in_flight.is_none(), "one operation at a time");
        self.last_sent_seq += 1;
        // If no units were available recently, only ask whether that is still so.
        let is_inquiry = operation.actions.is_empty()
            && operation.requests.iter().all(|request| self.is_scarce(&request.pools));
        let number = if is_inquiry {
            FIRST_INQUIRY_NUMBER + self.last_sent_seq
        } else {
            self.last_applied_number + 1
        };
        operation.number = number;
        self.in_flight = Some(InFlightOperation {
            operation: operation.clone(),
            first_sent_at: now,
            sent_at: now,
            retry_at: now + INITIAL_RESEND_TIMEOUT_MS,
            backoff_ms: 2 * INITIAL_RESEND_TIMEOUT_MS,
        });
        (operation, self.last_sent_seq)
    }

    /// Returns the operation in flight if it must be resent now. `since`: the ledger version that
    /// the grantor has synced to. The response lists only later changes.
    pub(crate) fn resend_if_due(&mut self, now: Moment, since: u64) -> Option<LedgerOperation> {
        let in_flight = self.in_flight.as_mut().filter(|in_flight| in_flight.retry_at <= now)?;
        in_flight.sent_at = now;
        in_flight.retry_at = now + in_flight.backoff_ms;
        in_flight.backoff_ms = (2 * in_flight.backoff_ms).min(MAX_RESEND_TIMEOUT_MS);
        in_flight.operation.since = since;
        Some(in_flight.operation.clone())
    }

    /// Schedules an early retry of the operation in flight, because it failed or its answer was
    /// lost.
    pub(crate) fn retry_soon(&mut self, now: Moment) {
        if let Some(in_flight) = &mut self.in_flight {
            in_flight.retry_at = in_flight.retry_at.min(now + RETRY_DELAY_MS);
        }
    }

    /// Records that a leader has answered a message that was sent at `sent_at`. If the operation in
    /// flight was sent before that message, it went to another leader or was lost. So it is retried
    /// soon.
    pub(crate) fn on_leader_answered(&mut self, now: Moment, sent_at: Moment) {
        if let Some(in_flight) =
            self.in_flight.as_mut().filter(|in_flight| in_flight.sent_at < sent_at)
        {
            in_flight.retry_at = in_flight.retry_at.min(now + RETRY_DELAY_MS);
            in_flight.backoff_ms = INITIAL_RESEND_TIMEOUT_MS;
        }
    }

    /// Ends the operation in flight, because the ledger has applied it.
    pub(crate) fn take_applied(&mut self, now: Moment) -> Option<LedgerOperation> {
        let first_sent_at = self.in_flight.as_ref()?.first_sent_at;
        let operation = self.take_answered()?;
        // The ledger does not count inquiries.
        if operation.number < FIRST_INQUIRY_NUMBER {
            debug_assert!(
                operation.number == self.last_applied_number + 1,
                "operations follow each other"
            );
            self.last_applied_number = operation.number;
            self.last_commits_ms = [self.last_commits_ms[1], now.since(first_sent_at)];
        }
        Some(operation)
    }

    /// Ends the operation or inquiry in flight, because it was answered.
    pub(crate) fn take_answered(&mut self) -> Option<LedgerOperation> {
        let in_flight = self.in_flight.take()?;
        self.last_answered_seq = self.last_sent_seq;
        Some(in_flight.operation)
    }

    /// Records the allocator's result for each request.
    pub(crate) fn record_results(
        &mut self,
        now: Moment,
        requests: &[AllocationRequest],
        results: &[AllocationResult],
    ) {
        // Permits have their own timers, and must not put off the poll for licenses.
        let is_recalling_licenses = requests.iter().zip(results).any(|(request, result)| {
            matches!(result, AllocationResult::Recalling(_))
                && !request.pools.iter().any(|pool| pool.is_permits())
        });
        if is_recalling_licenses {
            self.next_poll_at = now + POLL_AFTER_RECALL_MS;
        }
        for (request, result) in requests.iter().zip(results) {
            self.last_results.insert(request.pools.clone(), *result);
            let pools = &request.pools;
            if self.is_scarce(pools) && pools.iter().all(|pool| pool.is_part()) {
                // The tenant turns to the shared units, and an old result must not deny it.
                self.last_results.retain(|listed, _| listed == pools || !listed.starts_with(pools));
                self.next_poll_at = now;
            }
        }
    }

    /// Forgets earlier results, because the pools have changed.
    pub(crate) fn clear_results(&mut self) {
        self.last_results.clear();
    }

    /// Forgets the results whose preferred pool fails this test.
    pub(crate) fn retain_results(&mut self, keep: impl Fn(PoolId) -> bool) {
        self.last_results.retain(|pools, _| pools.first().is_some_and(|pool| keep(*pool)));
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
