//! [`GenerationalMap`]: an ordered map that keeps no order for its latest keys.
//!
//! Most leases end within a millisecond, and nobody reads them in order meanwhile. So a new key is *young*, and lies in a hash
//! table. When that is full, its keys are *promoted* to an ordered map. An ordered read merges both.
//!
//! A key that stays costs two searches in the ordered map: at its insertion, and at its promotion. A full hash table shows that keys stay,
//! so the next ones go straight to the ordered map.
//!
//! No result and no order depends on the hash function, or on the generation of a key. So replicas stay equal (rule L8), and
//! simulations can be replayed.
//!
//! Rejected: one hash table for all keys. It moves all of them when it grows, and renewals would wait for that.

#![expect(clippy::disallowed_types, reason = "no result depends on the hash function")]

use std::{
    borrow::Borrow,
    collections::{BTreeMap, HashMap, hash_map::Entry},
    fmt,
    hash::Hash,
    iter, mem,
    ops::Bound,
};

use foldhash::fast::RandomState;

use super::block_map::BlockMap;

/// The most young keys. It also limits the time of a promotion, and of a search among keys whose hashes collide. The
/// tests and simulations of this repository have few leases, and must still reach both generations.
const YOUNG_MAX: usize =
    if cfg!(any(test, all(feature = "chaos", feature = "test-support"))) { 4 } else { 1_536 };
/// So many insertions skip the young generation after it was full.
const DIRECT_INSERTIONS: usize = 8 * YOUNG_MAX;

/// An ordered map whose new keys are quick to insert, find and remove. Each key is in one generation.
#[derive(Clone)]
pub(crate) struct GenerationalMap<K, V, Old = BlockMap<K, V>> {
    young: HashMap<K, V, RandomState>,
    /// The smallest key that was inserted since the last promotion. It may have been removed.
    young_min: Option<K>,
    old: Old,
    /// How many of the next insertions go to `old`. Until they have, no key is young.
    direct_insertions: usize,
}

/// The same for keys that aren't `Copy`.
pub(crate) type GenerationalTree<K, V> = GenerationalMap<K, V, BTreeMap<K, V>>;

/// A map for the old generation.
pub(crate) trait OrderedMap<K, V> {
    fn len(&self) -> usize;
    fn get(&self, key: &K) -> Option<&V>;
    fn get_mut(&mut self, key: &K) -> Option<&mut V>;
    fn insert(&mut self, key: K, value: V) -> Option<V>;
    fn remove(&mut self, key: &K) -> Option<V>;
    fn iter<'a>(&'a self) -> impl Iterator<Item = (&'a K, &'a V)>
    where
        K: 'a,
        V: 'a;
}

/// Both maps have these methods already.
macro_rules! impl_ordered_map {
    ($map:ident, $($bound:tt)+) => {
        impl<K: $($bound)+, V> OrderedMap<K, V> for $map<K, V> {
            fn len(&self) -> usize {
                self.len()
            }

            fn get(&self, key: &K) -> Option<&V> {
                self.get(key)
            }

            fn get_mut(&mut self, key: &K) -> Option<&mut V> {
                self.get_mut(key)
            }

            fn insert(&mut self, key: K, value: V) -> Option<V> {
                self.insert(key, value)
            }

            fn remove(&mut self, key: &K) -> Option<V> {
                self.remove(key)
            }

            fn iter<'a>(&'a self) -> impl Iterator<Item = (&'a K, &'a V)>
            where
                K: 'a,
                V: 'a,
            {
                self.iter()
            }
        }
    };
}

impl_ordered_map!(BlockMap, Ord + Copy);
impl_ordered_map!(BTreeMap, Ord);

impl<K, V, Old: Default> Default for GenerationalMap<K, V, Old> {
    fn default() -> Self {
        Self { young: HashMap::default(), young_min: None, old: Old::default(), direct_insertions: 0 }
    }
}

impl<K: Ord + Hash + Clone, V, Old: OrderedMap<K, V>> GenerationalMap<K, V, Old> {
    pub(crate) fn len(&self) -> usize {
        self.young.len() + self.old.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        self.young.get(key).or_else(|| self.old.get(key))
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.young.get_mut(key).or_else(|| self.old.get_mut(key))
    }

    /// Sets the value of a key, and returns its old value.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        if !self.admit_young(&key) {
            return self.old.insert(key, value);
        }
        match self.old.get_mut(&key) {
            Some(old) => Some(mem::replace(old, value)),
            None => self.young.insert(key, value),
        }
    }

    /// Changes the value of a key. If `change` returns true, removes the key, and returns its value.
    pub(crate) fn remove_if(&mut self, key: &K, change: impl FnOnce(&mut V) -> bool) -> Option<V> {
        // It is usually removed, and an `Entry` would take a clone of the key.
        if let Some((key, mut value)) = self.young.remove_entry(key) {
            return if change(&mut value) { Some(value) } else { self.young.insert(key, value) };
        }
        if change(self.old.get_mut(key)?) { self.old.remove(key) } else { None }
    }

    /// Removes a key, and returns its value.
    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        self.young.remove(key).or_else(|| self.old.remove(key))
    }

    /// All entries, by key.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        merge(self.young.iter(), self.old.iter())
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    /// Promotes the young keys, and returns the whole map. Use it before many ordered reads, and to insert keys that will stay.
    pub(crate) fn promote(&mut self) -> &mut Old {
        self.young_min = None;
        if !self.young.is_empty() {
            // In order, so that even the layout of the old map depends on no hash.
            let mut young = Vec::from_iter(self.young.drain());
            young.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
            for (key, value) in young {
                self.old.insert(key, value);
            }
        }
        &mut self.old
    }

    /// Prepares an insertion. Returns whether a new key gets into the young generation.
    fn admit_young(&mut self, key: &K) -> bool {
        if self.young.len() >= YOUNG_MAX {
            self.promote();
            self.direct_insertions = DIRECT_INSERTIONS;
        }
        if self.direct_insertions > 0 {
            self.direct_insertions -= 1;
            return false;
        }

        if self.young_min.as_ref().is_none_or(|min| key < min) {
            self.young_min = Some(key.clone());
        }
        true
    }
}

impl<K: Ord + Hash + Copy, V> GenerationalMap<K, V> {
    /// The entries from this key on.
    pub(crate) fn iter_from(&self, first: K) -> impl Iterator<Item = (&K, &V)> {
        merge(self.young.iter().filter(move |(key, _)| **key >= first), self.old.iter_from(first))
    }

    /// The smallest key, if it meets the condition. That must also hold for every key below one that meets it.
    pub(crate) fn first_if(&self, condition: impl Fn(&K) -> bool) -> Option<K> {
        let young = self.young_min.filter(&condition).and_then(|_| self.young.keys().min());
        let old = self.old.first().map(|(key, _)| key);
        young.into_iter().chain(old).min().copied().filter(condition)
    }

    /// The same, and removes it.
    pub(crate) fn pop_first_if(&mut self, condition: impl Fn(&K) -> bool) -> Option<K> {
        // Otherwise each call would search the young keys.
        if self.young_min.as_ref().is_some_and(&condition) {
            self.promote();
        }

        let first = self.first_if(condition)?;
        self.old.remove(&first);
        Some(first)
    }
}

impl<K: Ord + Hash + Clone, V> GenerationalTree<K, V> {
    pub(crate) fn get_or_insert_with(&mut self, key: K, new: impl FnOnce() -> V) -> &mut V {
        if !self.admit_young(&key) {
            return self.old.entry(key).or_insert_with(new);
        }
        match self.young.entry(key) {
            Entry::Occupied(young) => young.into_mut(),
            Entry::Vacant(vacant) => self.old.get_mut(vacant.key()).unwrap_or_else(|| vacant.insert(new())),
        }
    }

    pub(crate) fn get_key_value(&self, key: &K) -> Option<(&K, &V)> {
        self.young.get_key_value(key).or_else(|| self.old.get_key_value(key))
    }
}

impl<K: Ord + Hash + Clone + fmt::Debug, V: fmt::Debug, Old: OrderedMap<K, V>> fmt::Debug
    for GenerationalMap<K, V, Old>
{
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

/// An ordered map whose keys are texts.
pub(crate) trait PrefixMap<K, V> {
    /// The entries whose keys begin with the prefix, from the key `from` on.
    fn with_prefix<'a>(
        &'a self,
        prefix: String,
        from: &str,
    ) -> impl Iterator<Item = (&'a K, &'a V)> + use<'a, Self, K, V>
    where
        K: 'a,
        V: 'a;
}

impl<K: Ord + Borrow<str>, V> PrefixMap<K, V> for BTreeMap<K, V> {
    fn with_prefix<'a>(
        &'a self,
        prefix: String,
        from: &str,
    ) -> impl Iterator<Item = (&'a K, &'a V)> + use<'a, K, V>
    where
        K: 'a,
        V: 'a,
    {
        let entries = self.range::<str, _>((Bound::Included(from.max(&prefix)), Bound::Unbounded));
        entries.take_while(move |(key, _)| text_of(*key).starts_with(&prefix))
    }
}

impl<K: Ord + Borrow<str>, V> PrefixMap<K, V> for GenerationalTree<K, V> {
    fn with_prefix<'a>(
        &'a self,
        prefix: String,
        from: &str,
    ) -> impl Iterator<Item = (&'a K, &'a V)> + use<'a, K, V>
    where
        K: 'a,
        V: 'a,
    {
        let is_wanted = |key: &str| key.starts_with(&prefix) && key >= from;
        let young = Vec::from_iter(self.young.iter().filter(|(key, _)| is_wanted(text_of(*key))));
        merge(young, self.old.with_prefix(prefix, from))
    }
}

fn text_of(key: &impl Borrow<str>) -> &str {
    key.borrow()
}

/// Young entries in any order, and old ones by key, together by key.
fn merge<'a, K: Ord + 'a, V: 'a>(
    young: impl IntoIterator<Item = (&'a K, &'a V)>,
    old: impl Iterator<Item = (&'a K, &'a V)>,
) -> impl Iterator<Item = (&'a K, &'a V)> {
    let mut young = Vec::from_iter(young);
    young.sort_unstable_by_key(|(key, _)| *key);

    let (mut young, mut old) = (young.into_iter().peekable(), old.peekable());
    iter::from_fn(move || {
        let is_next = |(key, _): &(&K, &V)| old.peek().is_none_or(|(old, _)| *key < *old);
        young.next_if(is_next).or_else(|| old.next())
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    impl<K: Ord + Copy, V> GenerationalMap<K, V> {
        pub(crate) fn is_packed(&self) -> bool {
            self.old.is_packed()
        }
    }

    #[test]
    fn keys_skip_the_young_generation_for_a_time_after_it_was_full() {
        let mut map = GenerationalMap::<usize, ()>::default();
        let young_counts = Vec::from_iter((0..YOUNG_MAX + DIRECT_INSERTIONS + 1).map(|key| {
            map.insert(key, ());
            map.young.len()
        }));
        assert_eq!(young_counts, [vec![1, 2, 3, 4], vec![0; DIRECT_INSERTIONS], vec![1]].concat());
    }

    proptest! {
        #[test]
        fn behaves_like_a_btree_map(
            operations in prop::collection::vec((0..12_u8, 0..24_u16, any::<u32>()), 1..200)
        ) {
            let (mut map, mut expected) = (GenerationalMap::<u16, u32>::default(), BTreeMap::new());
            for (operation, key, value) in operations {
                let is_early = |other: &u16| *other <= key;
                let first = expected.keys().next().copied().filter(is_early);
                prop_assert_eq!(map.first_if(is_early), first);

                match operation {
                    0..6 => prop_assert_eq!(map.insert(key, value), expected.insert(key, value)),
                    6..8 => {
                        let change = |old: &mut u32| { *old ^= value; old.is_multiple_of(2) };
                        let removed = expected.extract_if(key..=key, |_, old| change(old)).next();
                        prop_assert_eq!(map.remove_if(&key, change), removed.map(|(_, value)| value));
                    }
                    8..10 => prop_assert_eq!(map.remove(&key), expected.remove(&key)),
                    10 => prop_assert_eq!(map.promote().insert(key, value), expected.insert(key, value)),
                    _ => {
                        expected.retain(|key, _| Some(*key) != first);
                        prop_assert_eq!(map.pop_first_if(is_early), first);
                    }
                }

                prop_assert_eq!(map.get(&key), expected.get(&key));
                prop_assert_eq!(map.get_mut(&key), expected.get_mut(&key));
                prop_assert_eq!((map.len(), map.is_empty()), (expected.len(), expected.is_empty()));
                prop_assert!(map.iter().eq(&expected) && map.iter_from(key).eq(expected.range(key..)));
                prop_assert!(map.young.len() <= YOUNG_MAX);
            }
        }

        #[test]
        fn finds_the_keys_with_a_prefix_in_both_generations(
            keys in prop::collection::vec("[ab/]{0,3}", 0..20),
            prefix in "[ab/]{0,2}",
            from in "[ab/]{0,3}",
        ) {
            let (mut map, mut expected) = (GenerationalTree::default(), BTreeMap::new());
            for (value, key) in keys.into_iter().enumerate() {
                if value % 2 == 0 {
                    prop_assert_eq!(map.insert(key.clone(), value), expected.insert(key.clone(), value));
                } else {
                    let found = map.get_or_insert_with(key.clone(), || value);
                    prop_assert_eq!(found, expected.entry(key.clone()).or_insert(value));
                }
                prop_assert_eq!(map.get_key_value(&key), expected.get_key_value(&key));
            }

            let wanted = expected.iter().filter(|(key, _)| key.starts_with(&prefix) && **key >= from);
            prop_assert!(map.with_prefix(prefix.clone(), &from).eq(wanted));
        }
    }
}
