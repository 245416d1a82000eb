//! [`FifoMap`]: a map of the latest lease ids, in the order in which they came.
//!
//! A B-tree with random keys misses the processor's cache several times for each insertion and each removal. Here the entries lie
//! in the order of their arrival. A bucket of the hash index names the newest entry with its hash, and the link of each entry names
//! the next older one. So a removal leaves the index alone: a search ends where its chain leads out of the map. A link also has
//! some bits of the hash, so a search for an unknown id rarely reads an entry.
//!
//! The hash function has a random key, because others choose the ids. It decides only how long a search takes. No result and no
//! order depends on it, so replicas stay equal (rule L8), and simulations can be replayed.

use std::{collections::VecDeque, fmt, hash::BuildHasher as _, sync::Arc};

use foldhash::quality::RandomState;

use super::LeaseId;

/// The number of entries in a block.
const BLOCK: usize = 512;
const BUCKETS_MIN: usize = 16;
/// The largest limit of a map. The distance between two of its entries fits into a link.
pub(crate) const LEN_MAX: usize = 1 << u16::BITS;

/// See the module's documentation.
#[derive(Clone)]
pub(crate) struct FifoMap<V> {
    entries: FifoEntries<V>,
    /// The last block that has left. Otherwise the allocator would keep the memory of all blocks once for each thread.
    spare_block: Vec<Entry<V>>,
    /// The number of the newest entry. Numbers wrap around.
    newest: u32,
    /// The number of the newest entry for each hash. If there is none, any number: a search compares the ids. Their count is a
    /// power of two, and at least that of the entries.
    buckets: Vec<u32>,
    /// As many as the buckets, by the last bits of the entry's number.
    links: Vec<Link>,
    hasher: RandomState,
}

/// The entries of a map without its index. Clones share their memory.
#[derive(Clone)]
pub(crate) struct FifoEntries<V> {
    /// All but the last one are full.
    blocks: VecDeque<Arc<Vec<Entry<V>>>>,
    /// The position of the oldest entry in the first block.
    start: usize,
    len: usize,
}

/// The id is stored as bytes, so that the entry needs no padding.
type Entry<V> = ([u8; 16], V);

#[derive(Clone, Copy, Default)]
struct Link {
    /// By how much the next entry of the chain is older; 0 at its end.
    distance: u16,
    /// Bits of the hash that don't choose the bucket.
    tag: u16,
}

impl<V> FifoEntries<V> {
    /// All entries, the oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (LeaseId, &V)> {
        let entries = self.blocks.iter().flat_map(|block| block.iter()).skip(self.start);
        entries.map(|(id, value)| (LeaseId::from_bits(u128::from_le_bytes(*id)), value))
    }

    /// The entry with this many older ones.
    fn at(&self, position: usize) -> &Entry<V> {
        let at = self.start + position;
        &self.blocks[at / BLOCK][at % BLOCK]
    }
}

impl<V: fmt::Debug> fmt::Debug for FifoEntries<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<V: fmt::Debug> fmt::Debug for FifoMap<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.entries.fmt(f)
    }
}

impl<V: Copy> FifoMap<V> {
    pub(crate) fn new() -> Self {
        Self::with_buckets(BUCKETS_MIN, 0)
    }

    fn with_buckets(count: usize, newest: u32) -> Self {
        Self {
            entries: FifoEntries { blocks: VecDeque::new(), start: 0, len: 0 },
            spare_block: Vec::new(),
            newest,
            buckets: vec![newest; count],
            links: vec![Link::default(); count],
            hasher: RandomState::default(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len
    }

    pub(crate) fn entries(&self) -> &FifoEntries<V> {
        &self.entries
    }

    /// The bucket of a hash, or the link of a number.
    fn slot(&self, bits: u32) -> usize {
        bits as usize & (self.buckets.len() - 1)
    }

    /// The bits for the bucket, and the tag.
    fn hash(&self, id: LeaseId) -> (u32, u16) {
        let hash = self.hasher.hash_one(id.to_bits());
        (hash as u32, (hash >> u32::BITS) as u16)
    }

    pub(crate) fn get(&self, id: LeaseId) -> Option<V> {
        let (bits, tag) = self.hash(id);
        let mut age = self.newest.wrapping_sub(self.buckets[self.slot(bits)]);
        while (age as usize) < self.len() {
            let link = self.links[self.slot(self.newest.wrapping_sub(age))];
            if link.tag == tag {
                let (other, value) = self.entries.at(self.len() - 1 - age as usize);
                if *other == id.to_bits().to_le_bytes() {
                    return Some(*value);
                }
            }
            if link.distance == 0 {
                break;
            }
            age += u32::from(link.distance);
        }
        None
    }

    /// Adds the newest entry, with an id that the map lacks. If that would make more than `len_max` entries, or than [`LEN_MAX`], the
    /// oldest one leaves, and its value is returned.
    pub(crate) fn push(&mut self, id: LeaseId, value: V, len_max: usize) -> Option<V> {
        let is_full = self.len() >= len_max.min(LEN_MAX);
        if !is_full && self.len() == self.buckets.len() {
            let old = std::mem::replace(self, Self::with_buckets(2 * self.len(), self.newest));
            old.entries.iter().for_each(|(id, value)| self.append(id, *value));
        }
        if len_max == 0 {
            return Some(value);
        }
        let oldest = is_full.then(|| self.remove_oldest());
        self.append(id, value);
        oldest
    }

    fn append(&mut self, id: LeaseId, value: V) {
        let (bits, tag) = self.hash(id);
        self.newest = self.newest.wrapping_add(1);
        let (bucket, link) = (self.slot(bits), self.slot(self.newest));
        let older = std::mem::replace(&mut self.buckets[bucket], self.newest);
        // An entry that is further away has left.
        self.links[link] = Link { distance: self.newest.wrapping_sub(older).try_into().unwrap_or(0), tag };
        let (entry, blocks) = ((id.to_bits().to_le_bytes(), value), &mut self.entries.blocks);
        match blocks.back_mut().filter(|block| block.len() < BLOCK) {
            Some(block) => Arc::make_mut(block).push(entry),
            None => {
                // The first block grows with its entries, because most maps stay small.
                let mut block = std::mem::take(&mut self.spare_block);
                block.reserve_exact(if blocks.is_empty() { 1 } else { BLOCK });
                block.push(entry);
                blocks.push_back(Arc::new(block));
            }
        }
        self.entries.len += 1;
    }

    /// The map must not be empty.
    fn remove_oldest(&mut self) -> V {
        let entries = &mut self.entries;
        let (_, value) = *entries.at(0);
        (entries.start, entries.len) = (entries.start + 1, entries.len - 1);
        if entries.start == BLOCK {
            entries.start = 0;
            self.spare_block = entries.blocks.pop_front().and_then(Arc::into_inner).unwrap_or_default();
            self.spare_block.clear();
        }
        value
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        #[test]
        fn behaves_like_a_list_also_when_its_numbers_wrap_around(
            newest in prop_oneof![Just(0), u32::MAX - 1_000..=u32::MAX],
            len_max in prop_oneof![0..3_usize, Just(BUCKETS_MIN), Just(BLOCK), 0..700_usize],
            ids in prop::collection::vec((0..1_500_u128).prop_map(LeaseId::from_bits), 0..2_500),
        ) {
            let (mut map, mut list) = (FifoMap::with_buckets(BUCKETS_MIN, newest), VecDeque::new());
            let mut clone = None;
            for (step, id) in ids.into_iter().enumerate() {
                if step == 700 {
                    clone = Some((map.entries().clone(), list.clone()));
                }
                let known = list.iter().find(|(other, _)| *other == id).map(|(_, value)| *value);
                prop_assert_eq!(map.get(id), known);
                if known.is_some() {
                    continue;
                }
                list.push_back((id, step));
                let oldest = if list.len() > len_max { list.pop_front() } else { None };
                prop_assert_eq!(map.push(id, step, len_max), oldest.map(|(_, value)| value));
            }
            for (entries, list) in clone.into_iter().chain([(map.entries, list)]) {
                prop_assert!(entries.iter().map(|(id, value)| (id, *value)).eq(list));
            }
        }
    }

    #[test]
    fn largest_map_finds_exactly_its_latest_ids() {
        let (mut map, id) = (FifoMap::new(), |number: usize| LeaseId::from_bits(number as u128));
        for number in 0..3 * LEN_MAX {
            assert_eq!(map.push(id(number), number, LEN_MAX), number.checked_sub(LEN_MAX));
            // The oldest one has the longest way.
            let oldest = number.saturating_sub(LEN_MAX - 1);
            assert_eq!(map.get(id(oldest)), Some(oldest));
        }
        assert!((0..2 * LEN_MAX).all(|number| map.get(id(number)).is_none()));
    }
}
