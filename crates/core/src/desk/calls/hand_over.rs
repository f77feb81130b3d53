//! Checkouts that leave this desk: their engines show the receipts at another node, and that node
//! asks this desk for the checkouts. The desk remembers checkouts that have left until their old
//! receipts have expired.

use std::collections::{BTreeMap, VecDeque};

use crate::desk::Desk;
use crate::desk::calls::book::{Book, CheckoutState};
use crate::desk::invariant::Discrepancy;
use crate::desk::message::{Answer, HandOver, Ticket};
use crate::id::{CheckoutId, NodeId};
use crate::ledger::command::{Action, ActionOutcome, LoanLine};
use crate::receipt::{Receipt, ReceiptLine};
use crate::time::{Moment, Now};

/// Checkouts that leave, and those that have left.
#[derive(Debug, Default)]
pub(crate) struct Departures {
    /// Checkouts that the ledger was asked to move.
    departing: BTreeMap<CheckoutId, Departing>,
    /// Checkouts that were handed over, and when their old receipts must have expired.
    pub(crate) departed: Departed,
}

#[derive(Debug)]
struct Departing {
    to: NodeId,
    /// Requests that wait for the result.
    tickets: Vec<Ticket>,
    /// The receipt that the engine showed at the other node, and when that node asked for the
    /// checkout.
    shown: (Receipt, Moment),
}

impl Departures {
    /// Checks that every checkout which the ledger was asked to move is marked as departing. The
    /// cost grows with these checkouts.
    pub(crate) fn check(&self, book: &Book) -> Result<(), Discrepancy> {
        let state = |id: &CheckoutId| book.get(*id).map(|known| known.state);
        let stays = self.departing.keys().find(|id| state(id) != Some(CheckoutState::Departing));
        stays.map_or(Ok(()), |id| Err(Discrepancy::NotDeparting { checkout: *id }))
    }

    /// Forgets all departures, because the lease has ended. Returns the requests that still wait
    /// for a result.
    pub(crate) fn clear(&mut self) -> Vec<Ticket> {
        self.departed.clear();
        let departing = std::mem::take(&mut self.departing);
        departing.into_values().flat_map(|it| it.tickets).collect()
    }
}

impl Desk {
    /// Handles the request of another node for a checkout whose engine now uses that node.
    pub fn handle_hand_over(&mut self, now: Now, shown: &[u8], to: NodeId, ticket: Ticket) {
        let answer = match self.catalog.receipt_keys.open(shown) {
            // A desk whose lease has ended can't tell which checkouts still run here: other nodes
            // may have taken them over.
            Ok(_) if self.why_no_lease(now).is_some() => Some(HandOver::NotNow),
            Ok(receipt) => self.start_hand_over(now, receipt, to, ticket),
            // The other node has verified the receipt, so this desk may only lack its key.
            Err(_) => Some(HandOver::NotNow),
        };
        if let Some(answer) = answer {
            self.answer(ticket, Answer::HandOver(answer));
        }
        self.ask_steward(now);
    }

    fn start_hand_over(
        &mut self,
        now: Now,
        receipt: Receipt,
        to: NodeId,
        ticket: Ticket,
    ) -> Option<HandOver> {
        let id = receipt.checkout;
        if self.book.get(id).is_none() && !self.has_ended_here(&receipt) {
            // The checkout may have run under an earlier epoch of this node. Don't report it as
            // ended: once the units of that epoch are frozen, the other node can take the call
            // over.
            return Some(HandOver::NotNow);
        }
        let Some(known) = self.book.get_mut(id) else { return Some(HandOver::Ended) };
        match known.state {
            CheckoutState::Ended => return Some(HandOver::Ended),
            CheckoutState::Departing => return self.join_hand_over(id, to, ticket),
            CheckoutState::Running => {}
        }
        known.state = CheckoutState::Departing;
        let lines = loan_lines(&known.lines);
        let departing = Departing { to, tickets: vec![ticket], shown: (receipt, now.steady) };
        self.departures.departing.insert(id, departing);
        self.post.push(Action::HandOver { checkout: id, to, lines });
        None
    }

    /// Handles a request for a checkout that is already departing. If the same node repeats its
    /// request, it waits for the same answer.
    fn join_hand_over(&mut self, id: CheckoutId, to: NodeId, ticket: Ticket) -> Option<HandOver> {
        match self.departures.departing.get_mut(&id) {
            Some(departing) if departing.to == to => {
                departing.tickets.push(ticket);
                None
            }
            Some(_) | None => Some(HandOver::NotNow),
        }
    }

    /// Handles the ledger's answer to a hand-over.
    pub(crate) fn on_handed_over(&mut self, now: Now, id: CheckoutId, outcome: &ActionOutcome) {
        let is_done = *outcome == ActionOutcome::Done;
        let answer = if is_done { HandOver::Coming } else { HandOver::NotNow };
        let departing = self.departures.departing.remove(&id);
        let (tickets, shown) =
            departing.map_or((Vec::new(), None), |it| (it.tickets, Some(it.shown)));
        for ticket in tickets {
            self.answer(ticket, Answer::HandOver(answer));
        }
        let Some(known) = self.book.get_mut(id) else { return };
        // If the ledger refused the move, the checkout keeps running here. Otherwise it is removed
        // below.
        known.state = CheckoutState::Running;
        if !is_done {
            return;
        }
        // This desk counts the time until the other node asked for the checkout. That node counts
        // the time after that.
        if let Some((receipt, at)) = shown {
            let (lines, renewed) = (known.lines.clone(), known.renewed);
            self.count_time(&receipt, &lines, renewed, at);
        }
        self.counters.handed_over += 1;
        let forget_at = self.catalog.old_receipts_expired_at(now.steady);
        // The trace of a merge is needed for as long as the trace of the departure, and both are
        // forgotten together.
        self.merging.merged.remove(id);
        if let Some(lines) = self.book.end(id, now.steady) {
            lines.iter().for_each(|line| self.tills.remove_moved(line));
            self.book.forget(id);
        }
        self.departures.departed.insert(id, forget_at);
    }

    /// Whether a checkout that is not in the book has ended here: this desk granted it in its
    /// present epoch and has not handed it over.
    pub(crate) fn has_ended_here(&self, receipt: &Receipt) -> bool {
        self.is_of_this_epoch(receipt) && !self.departures.departed.contains(receipt.checkout)
    }

    /// Whether this desk made the receipt, in its present epoch.
    pub(crate) fn is_of_this_epoch(&self, receipt: &Receipt) -> bool {
        receipt.node == self.config.node && Some(receipt.epoch) == self.lease.epoch()
    }
}

/// The same lines as the ledger's actions name them: by allotment, without the pool.
pub(crate) fn loan_lines(lines: &[ReceiptLine]) -> Vec<LoanLine> {
    lines.iter().map(|line| LoanLine { allotment: line.allotment, units: line.units }).collect()
}

/// Checkouts that left or were merged, each remembered until a given time.
#[derive(Debug, Default)]
pub(crate) struct Departed {
    /// When each checkout may be forgotten.
    until: BTreeMap<CheckoutId, Moment>,
    /// The same checkouts, ordered by time. If the time differs from the one in `until`, the entry
    /// belongs to an earlier departure of the checkout.
    queue: VecDeque<(Moment, CheckoutId)>,
}

impl Departed {
    pub(crate) fn insert(&mut self, id: CheckoutId, forget_at: Moment) {
        self.until.insert(id, forget_at);
        self.queue.push_back((forget_at, id));
    }

    pub(crate) fn remove(&mut self, id: CheckoutId) {
        self.until.remove(&id);
    }

    pub(crate) fn contains(&self, id: CheckoutId) -> bool {
        self.until.contains_key(&id)
    }

    /// When a checkout may be forgotten. `None`: it is not remembered.
    pub(crate) fn until(&self, id: CheckoutId) -> Option<Moment> {
        self.until.get(&id).copied()
    }

    /// Removes checkouts whose time has come, at most `most`.
    pub(crate) fn take_due(&mut self, now: Moment, most: usize) -> Vec<CheckoutId> {
        let mut due = Vec::new();
        while due.len() < most
            && let Some((at, id)) = self.queue.front().copied()
            && at <= now
        {
            self.queue.pop_front();
            if self.until.get(&id) == Some(&at) {
                self.until.remove(&id);
                due.push(id);
            }
        }
        due
    }

    pub(crate) fn clear(&mut self) {
        self.until.clear();
        self.queue.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A second departure counts anew. Regression: a checkout left, came back and left again. The
    /// desk forgot it when the receipts of the first departure had expired. The engine still held a
    /// receipt from the second stay, and was told that its running call had ended.
    #[test]
    fn a_checkout_that_left_twice_is_remembered_from_its_second_departure() {
        let [twice, once] = [1, 2].map(|byte| CheckoutId([byte; 16]));
        let mut departed = Departed::default();
        departed.insert(twice, Moment(1_000));
        departed.insert(once, Moment(1_500));
        departed.insert(twice, Moment(2_000));
        assert_eq!(departed.take_due(Moment(1_999), 10), [once]);
        assert!(departed.contains(twice) && !departed.contains(once));
        assert_eq!(departed.take_due(Moment(2_000), 0), []);
        assert_eq!(departed.take_due(Moment(2_000), 10), [twice]);
        assert!(!departed.contains(twice));
    }
}
