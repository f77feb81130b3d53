//! The items that wait for the grantor actor, in the order in which it handles them. Clients take
//! turns. Items of running calls come before those of new calls three times out of four.

use leasehold_core::id::ClientId;
use leasehold_transport::FairQueue;

/// One item in four belongs to a new call, if any waits, so a flood of renewals can't
/// keep new calls out.
const NEW_CALL_PERIOD: usize = 4;

#[derive(Debug)]
pub(crate) struct RequestScheduler<T> {
    running_calls: FairQueue<T>,
    new: FairQueue<T>,
    /// How often [`RequestScheduler::pop`] was called.
    pop_count: usize,
}

impl<T> RequestScheduler<T> {
    pub(crate) fn new() -> Self {
        Self { running_calls: FairQueue::new(), new: FairQueue::new(), pop_count: 0 }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.running_calls.is_empty() && self.new.is_empty()
    }

    pub(crate) fn push_running_call(&mut self, client: ClientId, item: T) {
        self.running_calls.push(client, item);
    }

    pub(crate) fn push_new_call(&mut self, client: ClientId, item: T) {
        self.new.push(client, item);
    }

    pub(crate) fn pop(&mut self) -> Option<T> {
        self.pop_count = self.pop_count.wrapping_add(1);
        let (first, then) = match self.pop_count.is_multiple_of(NEW_CALL_PERIOD) {
            true => (&mut self.new, &mut self.running_calls),
            false => (&mut self.running_calls, &mut self.new),
        };
        first.pop().or_else(|| then.pop())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_take_turns_and_running_calls_get_three_turns_in_four() {
        let mut agenda = RequestScheduler::new();
        let [crowd, other] = [ClientId(1), ClientId(2)];
        (0..1_000).for_each(|_| agenda.push_running_call(crowd, "crowd's renewal"));
        (0..1_000).for_each(|_| agenda.push_new_call(crowd, "crowd's checkout"));
        agenda.push_running_call(other, "renewal");
        agenda.push_new_call(other, "checkout");
        let first: Vec<&str> = std::iter::from_fn(|| agenda.pop()).take(8).collect();
        assert_eq!(first[..2], ["crowd's renewal", "renewal"]);
        // Every fourth item is one of a new call.
        assert_eq!((first[3], first[7]), ("crowd's checkout", "checkout"));
        assert_eq!(std::iter::from_fn(|| agenda.pop()).count(), 2_002 - 8);
        assert!(agenda.is_empty());
    }
}
