//! A two-level fair queue that orders the work of the grantor (the actor that grants license
//! units).
//!
//! A *call* is a phone call that uses a license, not an RPC. There are two classes of work: a new
//! call asks for a license, and a running call renews or returns one. Running calls have priority
//! three times out of four. Within each class, clients are served round-robin.

use leasehold_ledger::id::ClientId;
use leasehold_transport::FairQueue;

/// One item in four belongs to a new call, if any waits, so a flood of renewals can't
/// keep new calls out.
const NEW_CALL_PERIOD: usize = 4;

#[derive(Debug)]
pub(crate) struct RequestScheduler<T> {
    running_calls: FairQueue<T>,
    new_calls: FairQueue<T>,
    /// How often [`RequestScheduler::pop`] was called.
    pop_count: usize,
}

impl<T> RequestScheduler<T> {
    pub(crate) fn new() -> Self {
        Self { running_calls: FairQueue::new(), new_calls: FairQueue::new(), pop_count: 0 }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.running_calls.is_empty() && self.new_calls.is_empty()
    }

    pub(crate) fn push_running_call(&mut self, client: ClientId, item: T) {
        self.running_calls.push(client, item);
    }

    pub(crate) fn push_new_call(&mut self, client: ClientId, item: T) {
        self.new_calls.push(client, item);
    }

    /// Takes an item from the class that has priority this time, or else from the other class.
    pub(crate) fn pop(&mut self) -> Option<T> {
        self.pop_count = self.pop_count.wrapping_add(1);
        if self.pop_count.is_multiple_of(NEW_CALL_PERIOD) {
            self.new_calls.pop().or_else(|| self.running_calls.pop())
        } else {
            self.running_calls.pop().or_else(|| self.new_calls.pop())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_served_round_robin_and_running_calls_get_three_pops_in_four() {
        let mut scheduler = RequestScheduler::new();
        let [crowd, other] = [ClientId(1), ClientId(2)];
        (0..1_000).for_each(|_| scheduler.push_running_call(crowd, "crowd's renewal"));
        (0..1_000).for_each(|_| scheduler.push_new_call(crowd, "crowd's checkout"));
        scheduler.push_running_call(other, "renewal");
        scheduler.push_new_call(other, "checkout");
        let first: Vec<&str> = std::iter::from_fn(|| scheduler.pop()).take(8).collect();
        assert_eq!(first[..2], ["crowd's renewal", "renewal"]);
        // Every fourth item is one of a new call.
        assert_eq!((first[3], first[7]), ("crowd's checkout", "checkout"));
        assert_eq!(std::iter::from_fn(|| scheduler.pop()).count(), 2_002 - 8);
        assert!(scheduler.is_empty());
    }
}
