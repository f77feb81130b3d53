//! The event queue of a discrete-event simulation.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// Events in the order of their time. Those with the same time keep the order in which they were
/// pushed, so a run is deterministic.
#[derive(Debug)]
pub struct EventQueue<Event> {
    /// The time, number and slot of each event. Events are large, so the heap does not move them.
    order: BinaryHeap<Reverse<(u64, u64, usize)>>,
    slots: Vec<Option<Event>>,
    free_slots: Vec<usize>,
    last_number: u64,
}

impl<Event> Default for EventQueue<Event> {
    fn default() -> Self {
        Self { order: BinaryHeap::new(), slots: Vec::new(), free_slots: Vec::new(), last_number: 0 }
    }
}

impl<Event> EventQueue<Event> {
    pub fn push(&mut self, at: u64, event: Event) {
        let slot = self.free_slots.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        self.slots[slot] = Some(event);
        self.last_number += 1;
        self.order.push(Reverse((at, self.last_number, slot)));
    }

    #[must_use]
    pub fn next_time(&self) -> Option<u64> {
        self.order.peek().map(|Reverse((at, ..))| *at)
    }

    pub fn pop(&mut self) -> Option<(u64, Event)> {
        let Reverse((at, _, slot)) = self.order.pop()?;
        self.free_slots.push(slot);
        Some((at, self.slots[slot].take()?))
    }
}
