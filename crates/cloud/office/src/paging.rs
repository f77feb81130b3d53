//! Keyset pagination. A list is sorted by a key that never changes, so no item is skipped or
//! repeated while others are added.

#[derive(Clone, Copy, Debug)]
pub struct PageRequest<Key> {
    pub after: Option<Key>,
    pub limit: u16,
}

pub struct ListPage<Item, Key> {
    pub items: Vec<Item>,
    /// The `after` of the next page, if there is one.
    pub next: Option<Key>,
}

impl<Key> PageRequest<Key> {
    /// A query reads one row too many, which shows whether another page follows.
    pub fn sql_limit(&self) -> i64 {
        i64::from(self.limit) + 1
    }

    pub fn cut<Item>(&self, mut items: Vec<Item>, key: fn(&Item) -> Key) -> ListPage<Item, Key> {
        let has_more = items.len() > usize::from(self.limit);
        items.truncate(self.limit.into());
        ListPage { next: items.last().filter(|_| has_more).map(key), items }
    }
}
