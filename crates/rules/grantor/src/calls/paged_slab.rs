//! A slab (a vector of slots with a free list) that grows page by page. The checkout table stores
//! its records in it, and refers to them by slot number.
//!
//! A single `Vec` may be copied as a whole when it grows. For a million records that takes tens of
//! milliseconds, during which the node would serve no request. A full page is never copied.

use std::ops::{Index, IndexMut};

/// With checkouts as records, a page takes less than a megabyte.
const RECORDS_PER_PAGE: usize = 8_192;

/// A record keeps its number until it is removed. Then the next new record gets that number.
#[derive(Clone, Debug)]
pub(super) struct PagedSlab<T> {
    /// All pages but the last one are full.
    pages: Vec<Vec<SlabSlot<T>>>,
    len: usize,
    /// The head of the free list: the slot that was vacated last.
    first_vacant: Option<usize>,
}

#[derive(Clone, Debug)]
enum SlabSlot<T> {
    Occupied(T),
    /// Links to the next slot of the free list.
    Vacant(Option<usize>),
}

impl<T> Default for PagedSlab<T> {
    fn default() -> Self {
        Self { pages: Vec::new(), len: 0, first_vacant: None }
    }
}

impl<T> PagedSlab<T> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// The number of slots, occupied or vacant. All record numbers are below it.
    pub(super) fn slot_count(&self) -> usize {
        self.pages.last().map_or(0, |last| (self.pages.len() - 1) * RECORDS_PER_PAGE + last.len())
    }

    pub(super) fn get(&self, number: usize) -> Option<&T> {
        match self.pages.get(number / RECORDS_PER_PAGE)?.get(number % RECORDS_PER_PAGE)? {
            SlabSlot::Occupied(record) => Some(record),
            SlabSlot::Vacant(_) => None,
        }
    }

    pub(super) fn for_each_mut(&mut self, mut visit: impl FnMut(&mut T)) {
        for number in 0..self.slot_count() {
            if self.get(number).is_some() {
                visit(&mut self[number]);
            }
        }
    }

    /// Returns the record's number.
    pub(super) fn insert(&mut self, record: T) -> usize {
        self.len += 1;
        let Some(number) = self.first_vacant else {
            // The free list is empty, so append a slot, in a new page if the last one is full.
            let number = self.slot_count();
            self.pages.resize_with(number / RECORDS_PER_PAGE + 1, Vec::new);
            self.pages[number / RECORDS_PER_PAGE].push(SlabSlot::Occupied(record));
            return number;
        };
        let vacant_slot = std::mem::replace(self.slot_mut(number), SlabSlot::Occupied(record));
        if let SlabSlot::Vacant(next) = vacant_slot {
            self.first_vacant = next;
        }
        number
    }

    pub(super) fn remove(&mut self, number: usize) {
        if self.get(number).is_some() {
            let next_vacant = self.first_vacant.replace(number);
            *self.slot_mut(number) = SlabSlot::Vacant(next_vacant);
            self.len -= 1;
        }
    }

    fn slot_mut(&mut self, number: usize) -> &mut SlabSlot<T> {
        &mut self.pages[number / RECORDS_PER_PAGE][number % RECORDS_PER_PAGE]
    }
}

/// Panics if there is no such record.
impl<T> Index<usize> for PagedSlab<T> {
    type Output = T;

    fn index(&self, number: usize) -> &T {
        self.get(number).expect("an index names only records that exist")
    }
}

impl<T> IndexMut<usize> for PagedSlab<T> {
    fn index_mut(&mut self, number: usize) -> &mut T {
        match self.slot_mut(number) {
            SlabSlot::Occupied(record) => record,
            SlabSlot::Vacant(_) => unreachable!("an index names only records that exist"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_stay_in_place_while_pages_are_added_and_removed_ones_make_room() {
        let mut records = PagedSlab::default();
        (0..RECORDS_PER_PAGE).for_each(|number| assert_eq!(records.insert(number), number));
        let first = std::ptr::from_ref(&records[0]);
        (RECORDS_PER_PAGE..3 * RECORDS_PER_PAGE)
            .for_each(|number| assert_eq!(records.insert(number), number));
        assert!(std::ptr::eq(first, &raw const records[0]));
        assert!((0..records.slot_count()).all(|number| records[number] == number));

        [7, RECORDS_PER_PAGE, RECORDS_PER_PAGE]
            .into_iter()
            .for_each(|number| records.remove(number));
        assert_eq!(
            (records.len(), records.get(7), records.get(3 * RECORDS_PER_PAGE)),
            (3 * RECORDS_PER_PAGE - 2, None, None)
        );
        assert_eq!(
            [0; 3].map(|record| records.insert(record)),
            [RECORDS_PER_PAGE, 7, 3 * RECORDS_PER_PAGE]
        );
    }
}
