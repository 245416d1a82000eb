//! [`SetIndex`]: finds the sets that overlap a name or a subtree, without looking at any other.
//!
//! Both directions count. The subtrees above a name cost one look-up for each of its slashes. Everything below a subtree is
//! one range of an ordered map.

use std::{
    collections::{BTreeMap, VecDeque},
    mem::take,
};

use crate::{
    runtime::injected_bug::injected,
    types::{Mode, Name, NameSet, SetMember, generational_map::PrefixMap, roots_above},
};

/// For each name and each subtree, the keys of the sets that contain it, in ascending order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SetIndex {
    names: BTreeMap<Name, Keys>,
    subtrees: BTreeMap<Name, Keys>,
}

/// Most lanes have one set, so only those with both modes get a second list.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Keys {
    Shared(VecDeque<u64>),
    Exclusive(VecDeque<u64>),
    Mixed(Box<MixedKeys>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct MixedKeys {
    all: VecDeque<u64>,
    exclusive: VecDeque<u64>,
}

impl Keys {
    fn all(&self) -> &VecDeque<u64> {
        match self {
            Self::Shared(all) | Self::Exclusive(all) => all,
            Self::Mixed(mixed) => &mixed.all,
        }
    }

    /// Those of the sets that are not shared.
    fn exclusive(&self) -> &VecDeque<u64> {
        const NONE: &VecDeque<u64> = &VecDeque::new();
        match self {
            Self::Shared(_) => NONE,
            Self::Exclusive(all) => all,
            Self::Mixed(mixed) => &mixed.exclusive,
        }
    }

    fn push(&mut self, key: u64, is_shared: bool) {
        match (&mut *self, is_shared) {
            (Self::Shared(all), true) | (Self::Exclusive(all), false) => all.push_back(key),
            (Self::Mixed(mixed), _) => {
                mixed.all.push_back(key);
                mixed.exclusive.extend((!is_shared).then_some(key));
            }
            _ => {
                let (all, exclusive) = (self.all().clone(), self.exclusive().clone());
                *self = Self::Mixed(Box::new(MixedKeys { all, exclusive }));
                self.push(key, is_shared);
            }
        }
    }

    fn remove(&mut self, key: u64) {
        match self {
            Self::Shared(all) | Self::Exclusive(all) => remove_key(all, key),
            Self::Mixed(mixed) => {
                let MixedKeys { all, exclusive } = &mut **mixed;
                remove_key(all, key);
                remove_key(exclusive, key);
                if exclusive.is_empty() {
                    *self = Self::Shared(take(all));
                } else if exclusive.len() == all.len() {
                    *self = Self::Exclusive(take(all));
                }
            }
        }
    }
}

fn remove_key(keys: &mut VecDeque<u64>, key: u64) {
    if let Ok(at) = keys.binary_search(&key) {
        keys.remove(at);
    }
    if keys.capacity() > 4 * keys.len() {
        keys.shrink_to(2 * keys.len());
    }
}

/// The sets that contain one name, or one subtree.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Lane<'a> {
    pub(crate) name: &'a Name,
    pub(crate) is_subtree: bool,
    keys: &'a Keys,
}

impl<'a> Lane<'a> {
    pub(crate) fn len(self) -> usize {
        self.keys.all().len()
    }

    pub(super) fn has_shared(self) -> bool {
        self.keys.exclusive().len() < self.len()
    }

    /// The key of the first set that is not shared.
    pub(super) fn first_exclusive(self) -> Option<u64> {
        self.keys.exclusive().front().copied()
    }

    pub(crate) fn count_below(self, key: u64) -> usize {
        self.keys.all().partition_point(|other| *other < key)
    }

    /// The keys from this one on.
    pub(crate) fn keys_from(self, key: u64) -> impl Iterator<Item = u64> + 'a {
        self.conflicting_from(key, Mode::Exclusive)
    }

    /// The same, of the sets that conflict with this mode.
    pub(super) fn conflicting_from(self, key: u64, mode: Mode) -> impl Iterator<Item = u64> + 'a {
        let keys = if mode == Mode::Shared { self.keys.exclusive() } else { self.keys.all() };
        keys.range(keys.partition_point(|other| *other < key)..).copied()
    }

    pub(crate) fn member(self) -> SetMember {
        SetMember { name: self.name.clone(), is_subtree: self.is_subtree }
    }
}

/// The entries of a map that are below a subtree's root. None for a plain name.
pub(super) fn below<'a, V: 'a, M: PrefixMap<Name, V>>(
    map: &'a M,
    member: &SetMember,
) -> impl Iterator<Item = (&'a Name, &'a V)> + use<'a, V, M> {
    let is_subtree = member.is_subtree;
    injected!(ForgottenDescendant => let is_subtree = false);
    is_subtree.then(|| map.with_prefix(format!("{}/", member.name), "")).into_iter().flatten()
}

impl SetIndex {
    /// Adds a set whose key is larger than all others.
    pub(super) fn insert(&mut self, set: &NameSet, mode: Mode, key: u64) {
        let is_shared = mode == Mode::Shared;
        let empty = if is_shared { Keys::Shared } else { Keys::Exclusive };
        for member in set.members() {
            let keys = self.map_mut(member).entry(member.name.clone());
            keys.or_insert_with(|| empty(VecDeque::new())).push(key, is_shared);
        }
    }

    pub(super) fn remove(&mut self, set: &NameSet, key: u64) {
        for member in set.members() {
            let map = self.map_mut(member);
            let Some(keys) = map.get_mut(&member.name) else { continue };
            keys.remove(key);
            if keys.all().is_empty() {
                map.remove(&member.name);
            }
        }
    }

    fn map_mut(&mut self, member: &SetMember) -> &mut BTreeMap<Name, Keys> {
        if member.is_subtree { &mut self.subtrees } else { &mut self.names }
    }

    pub(crate) fn lane(&self, name: &str, is_subtree: bool) -> Option<Lane<'_>> {
        let (name, keys) = if is_subtree { &self.subtrees } else { &self.names }.get_key_value(name)?;
        Some(Lane { name, is_subtree, keys })
    }

    /// The lanes of this name, and of the subtrees above it.
    pub(crate) fn covering<'a, 'n>(&'a self, name: &'n str) -> impl Iterator<Item = Lane<'a>> + use<'a, 'n> {
        let has_subtrees = !self.subtrees.is_empty();
        injected!(ForgottenAncestor => let has_subtrees = false);
        let roots = has_subtrees.then(|| roots_above(name)).into_iter().flatten();
        self.lane(name, false).into_iter().chain(roots.filter_map(|root| self.lane(root, true)))
    }

    /// The lanes that have a name in common with this name or subtree.
    pub(super) fn overlapping<'a, 'm>(
        &'a self,
        member: &'m SetMember,
    ) -> impl Iterator<Item = Lane<'a>> + use<'a, 'm> {
        self.covering(member.name.as_str()).chain(self.below(member))
    }

    /// The lanes below a subtree's root. None for a plain name.
    pub(super) fn below<'a, 'm>(
        &'a self,
        member: &'m SetMember,
    ) -> impl Iterator<Item = Lane<'a>> + use<'a, 'm> {
        let lanes = move |map, is_subtree| {
            below(map, member).map(move |(name, keys)| Lane { name, is_subtree, keys })
        };
        lanes(&self.names, false).chain(lanes(&self.subtrees, true))
    }

    /// The names with a prefix from `from` on, and the roots of subtrees likewise.
    pub(crate) fn names_with_prefix<'a>(
        &'a self,
        prefix: &str,
        from: &str,
    ) -> [impl Iterator<Item = &'a Name> + use<'a>; 2] {
        [&self.names, &self.subtrees]
            .map(|map| map.with_prefix(prefix.to_owned(), from).map(|(name, _)| name))
    }
}
