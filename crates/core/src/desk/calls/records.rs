//! Records by their number, in memory that grows in small steps.
//!
//! A list that grows may be copied as a whole, which takes tens of milliseconds for a million records.
//! So the records are kept in pages.

use std::ops::{Index, IndexMut};

/// A page of checkouts has less than a megabyte.
const PAGE: usize = 8_192;

/// A record keeps its number until it is removed. Then the next new record gets that number.
#[derive(Clone, Debug)]
pub(super) struct Records<T> {
    /// All but the last one are full.
    pages: Vec<Vec<Entry<T>>>,
    len: usize,
    /// The number of the record that was removed last.
    vacant: Option<usize>,
}

#[derive(Clone, Debug)]
enum Entry<T> {
    Taken(T),
    /// Has the next vacant number.
    Vacant(Option<usize>),
}

impl<T> Default for Records<T> {
    fn default() -> Self {
        Self { pages: Vec::new(), len: 0, vacant: None }
    }
}

impl<T> Records<T> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// All numbers are below this one.
    pub(super) fn end(&self) -> usize {
        self.pages.last().map_or(0, |last| (self.pages.len() - 1) * PAGE + last.len())
    }

    pub(super) fn get(&self, number: usize) -> Option<&T> {
        match self.pages.get(number / PAGE)?.get(number % PAGE)? {
            Entry::Taken(record) => Some(record),
            Entry::Vacant(_) => None,
        }
    }

    /// Returns the record's number.
    pub(super) fn insert(&mut self, record: T) -> usize {
        self.len += 1;
        let Some(number) = self.vacant else {
            let number = self.end();
            self.pages.resize_with(number / PAGE + 1, Vec::new);
            self.pages[number / PAGE].push(Entry::Taken(record));
            return number;
        };
        if let Entry::Vacant(next) = std::mem::replace(self.entry(number), Entry::Taken(record)) {
            self.vacant = next;
        }
        number
    }

    pub(super) fn remove(&mut self, number: usize) {
        if self.get(number).is_some() {
            *self.entry(number) = Entry::Vacant(self.vacant.replace(number));
            self.len -= 1;
        }
    }

    fn entry(&mut self, number: usize) -> &mut Entry<T> {
        &mut self.pages[number / PAGE][number % PAGE]
    }
}

/// Panics if there is no such record.
impl<T> Index<usize> for Records<T> {
    type Output = T;

    fn index(&self, number: usize) -> &T {
        self.get(number).expect("an index names only records that exist")
    }
}

impl<T> IndexMut<usize> for Records<T> {
    fn index_mut(&mut self, number: usize) -> &mut T {
        match self.entry(number) {
            Entry::Taken(record) => record,
            Entry::Vacant(_) => unreachable!("an index names only records that exist"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_stay_in_place_while_pages_are_added_and_removed_ones_make_room() {
        let mut records = Records::default();
        (0..PAGE).for_each(|number| assert_eq!(records.insert(number), number));
        let first = std::ptr::from_ref(&records[0]);
        (PAGE..3 * PAGE).for_each(|number| assert_eq!(records.insert(number), number));
        assert!(std::ptr::eq(first, &raw const records[0]));
        assert!((0..records.end()).all(|number| records[number] == number));

        [7, PAGE, PAGE].into_iter().for_each(|number| records.remove(number));
        assert_eq!(
            (records.len(), records.get(7), records.get(3 * PAGE)),
            (3 * PAGE - 2, None, None)
        );
        assert_eq!([0; 3].map(|record| records.insert(record)), [PAGE, 7, 3 * PAGE]);
    }
}
