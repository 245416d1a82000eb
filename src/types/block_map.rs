//! An ordered map that uses less memory than `BTreeMap`.
//!
//! Several maps have an entry for each lease. A node of a `BTreeMap` has room for 11 entries, and contains
//! about 7.6 after random insertions. So an entry of 40 bytes takes 61 bytes of memory.
//!
//! A [`BlockMap`] keeps its entries in sorted blocks of up to [`BLOCK_MAX`] entries, with little free
//! capacity, and the blocks in a `BTreeMap`. An entry of 40 bytes takes 44 bytes. With 100,000 entries, it is
//! slightly slower than a `BTreeMap` (measured: 124 ns instead of 86 for a lookup, 207 instead of 190 for an
//! insertion and a removal).
//!
//! A hash map is no alternative. It moves all entries when it grows, and has no order, but replicas and
//! replayed simulations need the same order.

use std::collections::BTreeMap;

/// The maximum number of entries in a block.
const BLOCK_MAX: usize = 64;
/// The capacity of a block grows by at most this many entries.
const GROWTH: usize = 8;

/// An ordered map of sorted blocks.
#[derive(Debug, Clone)]
pub(crate) struct BlockMap<K, V> {
    /// No block is empty, unless it is the only one: a map that often runs empty then allocates nothing. The key of a block is
    /// above the last entry of the block before, and not above its own first entry.
    blocks: BTreeMap<K, Vec<(K, V)>>,
    len: usize,
}

impl<K, V> Default for BlockMap<K, V> {
    fn default() -> Self {
        Self { blocks: BTreeMap::new(), len: 0 }
    }
}

fn find<K: Ord, V>(block: &[(K, V)], key: &K) -> Result<usize, usize> {
    block.binary_search_by(|(other, _)| other.cmp(key))
}

fn insert_at<K, V>(block: &mut Vec<(K, V)>, at: usize, key: K, value: V) {
    if block.len() == block.capacity() {
        // Many maps stay tiny, such as a queue with one waiter.
        block.reserve_exact(block.len().clamp(1, GROWTH));
    }
    block.insert(at, (key, value));
}

impl<K: Ord + Copy, V> BlockMap<K, V> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Whether it has as few blocks as possible, as after insertions in the order of the keys.
    #[cfg(test)]
    pub(crate) fn is_packed(&self) -> bool {
        self.blocks.len() == self.len.div_ceil(BLOCK_MAX)
    }

    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        if self.is_empty() {
            return None;
        }
        let (_, block) = self.blocks.range(..=*key).next_back()?;
        let at = find(block, key).ok()?;
        block.get(at).map(|(_, value)| value)
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        if self.is_empty() {
            return None;
        }
        let (_, block) = self.blocks.range_mut(..=*key).next_back()?;
        let at = find(block, key).ok()?;
        block.get_mut(at).map(|(_, value)| value)
    }

    /// Sets the value of a key, and returns its old value.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        let Some((_, block)) = self.blocks.range_mut(..=key).next_back() else {
            // The key is below all others, so it goes into the first block if that has room.
            match self.blocks.first_entry().filter(|first| first.get().len() < BLOCK_MAX) {
                Some(first) => {
                    let mut block = first.remove();
                    insert_at(&mut block, 0, key, value);
                    self.blocks.insert(key, block);
                }
                None => self.insert_block(key, value),
            }
            self.len += 1;
            return None;
        };
        match find(block, &key) {
            Ok(at) => return block.get_mut(at).map(|(_, old)| std::mem::replace(old, value)),
            Err(at) if block.len() < BLOCK_MAX => insert_at(block, at, key, value),
            // No split here: so increasing keys fill every block.
            Err(BLOCK_MAX) => self.insert_block(key, value),
            Err(at) => {
                let mut upper = block.split_off(BLOCK_MAX / 2);
                block.shrink_to(BLOCK_MAX / 2 + GROWTH);
                if at <= block.len() {
                    insert_at(block, at, key, value);
                } else {
                    let at = at - block.len();
                    insert_at(&mut upper, at, key, value);
                }
                if let Some((first, _)) = upper.first() {
                    self.blocks.insert(*first, upper);
                }
            }
        }
        self.len += 1;
        None
    }

    fn insert_block(&mut self, key: K, value: V) {
        let mut block = Vec::new();
        insert_at(&mut block, 0, key, value);
        self.blocks.insert(key, block);
    }

    /// Removes a key, and returns its value.
    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let (&first, block) = self.blocks.range_mut(..=*key).next_back()?;
        let at = find(block, key).ok()?;
        let (_, value) = block.remove(at);
        self.len -= 1;
        if block.is_empty() && self.len > 0 {
            self.blocks.remove(&first);
        } else if block.capacity() - block.len() >= 2 * GROWTH {
            block.shrink_to(block.len() + GROWTH);
        }
        Some(value)
    }

    /// The entry with the smallest key.
    pub(crate) fn first(&self) -> Option<(&K, &V)> {
        let (_, block) = self.blocks.first_key_value()?;
        block.first().map(|(key, value)| (key, value))
    }

    /// The entry with the largest key.
    pub(crate) fn last(&self) -> Option<(&K, &V)> {
        let (_, block) = self.blocks.last_key_value()?;
        block.last().map(|(key, value)| (key, value))
    }

    /// The number of smaller keys.
    ///
    /// This adds up the lengths of the blocks before the key: about 1,600 blocks for 100,000 keys that were
    /// inserted in order.
    pub(crate) fn count_below(&self, key: &K) -> usize {
        let mut blocks = self.blocks.range(..=*key).map(|(_, block)| block);
        let in_last = blocks.next_back().map_or(0, |block| block.partition_point(|(other, _)| other < key));
        in_last + blocks.map(Vec::len).sum::<usize>()
    }

    /// The entries from this key on.
    pub(crate) fn iter_from(&self, key: K) -> impl Iterator<Item = (&K, &V)> + '_ {
        let first = self.blocks.range(..=key).next_back().map_or(key, |(first, _)| *first);
        let entries = self.blocks.range(first..).flat_map(|(_, block)| block);
        entries.skip_while(move |(other, _)| *other < key).map(|(key, value)| (key, value))
    }

    /// All entries, by key.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> + '_ {
        self.blocks.values().flatten().map(|(key, value)| (key, value))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn check_blocks(map: &BlockMap<u16, u32>) {
        let mut below = None;
        for (first, block) in &map.blocks {
            assert!(block.len() <= BLOCK_MAX);
            assert!(block.first().map_or(map.blocks.len() == 1, |(key, _)| first <= key));
            assert!(below.is_none_or(|below| below < *first), "blocks overlap at {first}");
            assert!(block.is_sorted_by(|(a, _), (b, _)| a < b));
            assert!(block.capacity() < block.len() + 2 * GROWTH, "{} for {}", block.capacity(), block.len());
            below = block.last().map(|(key, _)| *key);
        }
        assert_eq!(map.len, map.blocks.values().map(Vec::len).sum::<usize>());
    }

    proptest! {
        #[test]
        fn block_map_behaves_like_a_btree_map(
            operations in prop::collection::vec((0..3u8, 0..400u16, any::<u32>()), 1..2_000)
        ) {
            let (mut map, mut expected) = (BlockMap::default(), BTreeMap::new());
            for (operation, key, value) in operations {
                match operation {
                    0 | 1 => prop_assert_eq!(map.insert(key, value), expected.insert(key, value)),
                    _ => prop_assert_eq!(map.remove(&key), expected.remove(&key)),
                }
                prop_assert_eq!(map.get(&key), expected.get(&key));
                prop_assert_eq!(map.get_mut(&key), expected.get_mut(&key));
                prop_assert_eq!(map.first(), expected.first_key_value());
                prop_assert_eq!(map.last(), expected.last_key_value());
                prop_assert_eq!(map.count_below(&key), expected.range(..key).count());
                prop_assert_eq!(map.iter_from(key).next(), expected.range(key..).next());
                prop_assert_eq!((map.len(), map.is_empty()), (expected.len(), expected.is_empty()));
            }
            check_blocks(&map);
            prop_assert!(map.iter().eq(expected.iter()));
        }
    }

    #[test]
    fn map_that_has_run_empty_takes_any_key_into_its_last_block() {
        let mut map = BlockMap::default();
        for key in [5, 9, 1] {
            map.insert(key, 7);
            check_blocks(&map);
            assert_eq!(map.first(), Some((&key, &7)));
            assert_eq!(map.remove(&key), Some(7));
            assert_eq!((map.first(), map.last(), map.count_below(&20)), (None, None, 0));
            assert_eq!(map.blocks.len(), 1);
        }
    }

    #[test]
    fn blocks_are_well_filled_for_every_order_of_insertion() {
        let scattered = |n: u16| n.wrapping_mul(40_503);
        for (order, key) in
            [("up", (|n| n) as fn(u16) -> u16), ("down", |n| 20_000 - n), ("random", scattered)]
        {
            let mut map = BlockMap::default();
            (0..20_000).for_each(|n| assert_eq!(map.insert(key(n), 7), None));
            check_blocks(&map);
            let capacity: usize = map.blocks.values().map(Vec::capacity).sum();
            assert!(capacity < 22_500, "{order}: capacity for {capacity} of 20000");
            assert!(map.blocks.len() < 800, "{order}: {} blocks", map.blocks.len());
            (0..20_000).for_each(|n| assert_eq!(map.remove(&key(n)), Some(7)));
            check_blocks(&map);
            assert!(map.is_empty() && map.blocks.len() == 1);
        }
    }
}
