//! A hash table of record numbers that grows in small steps.
//!
//! A table that grows moves all its entries at once, which takes over 100 ms for a million. So a large
//! index consists of many tables, and each of them grows by itself.

use hashbrown::HashTable;

/// Up to this size, an index is one table. So a grantor with few checkouts stays small.
const MAX_UNSHARDED_LEN: usize = 2_048;
/// With the most checkouts that a grantor may have, a part has 4,000 entries.
const SHARD_COUNT: usize = 1_024;

#[derive(Clone, Debug)]
pub(super) struct ShardedIndex {
    /// One table, or `SHARD_COUNT`.
    shards: Vec<HashTable<u32>>,
}

impl Default for ShardedIndex {
    fn default() -> Self {
        Self { shards: vec![HashTable::new()] }
    }
}

impl ShardedIndex {
    pub(super) fn find(&self, hash: u64, is_it: impl Fn(u32) -> bool) -> Option<u32> {
        self.shards[self.shard_for(hash)].find(hash, |record| is_it(*record)).copied()
    }

    /// `hash_of` gives the hash of this record, and of each one that the index has.
    pub(super) fn insert(&mut self, record: u32, hash_of: impl Fn(u32) -> u64) {
        let mut moved = HashTable::new();
        if let [whole] = &mut self.shards[..]
            && whole.len() >= MAX_UNSHARDED_LEN
        {
            moved = std::mem::take(whole);
            self.shards.resize_with(SHARD_COUNT, HashTable::new);
        }
        for record in moved.into_iter().chain([record]) {
            let hash = hash_of(record);
            let part = self.shard_for(hash);
            self.shards[part].insert_unique(hash, record, |record| hash_of(*record));
        }
    }

    pub(super) fn remove(&mut self, hash: u64, record: u32) {
        let part = self.shard_for(hash);
        if let Ok(entry) = self.shards[part].find_entry(hash, |found| *found == record) {
            entry.remove();
        }
    }

    /// A table uses the lowest and the highest bits of a hash, so the middle ones choose the part.
    fn shard_for(&self, hash: u64) -> usize {
        let [_, _, _, _, low, high, _, _] = hash.to_le_bytes();
        usize::from(u16::from_le_bytes([low, high])) & (self.shards.len() - 1)
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.shards.iter().all(HashTable::is_empty)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn no_insert_moves_more_than_a_small_part_of_the_entries() {
        let hash = |record: u32| u64::from(record).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let (mut index, moved) = (ShardedIndex::default(), Cell::new(0));
        for record in 0..50_000 {
            index.insert(record, |record| {
                moved.update(|moved| moved + 1);
                hash(record)
            });
            assert!(moved.take() < 3 * MAX_UNSHARDED_LEN, "at {record}");
        }
        assert!((0..50_000).all(|record| index.find(hash(record), |it| it == record).is_some()));
    }
}
