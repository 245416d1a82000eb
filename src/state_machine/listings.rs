//! The leases and waiters that cover a name, or have a prefix: plain ones and sets together.
//!
//! Reports show a set under each of its names, and never whole. So old programs see an ordinary holder, an answer stays small,
//! and a reader learns no name that it may not read.

use std::{iter::Peekable, ops::Deref};

use super::{
    HolderInfo, LeaseRecord, LeaseTable, Waiter,
    sets::{Lane, SetIndex},
};
use crate::types::{Name, SetInfo, Token, generational_map::PrefixMap};

/// A granted lease, as it is seen under one name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LeaseView<'a> {
    pub name: Name,
    pub lease: &'a LeaseRecord,
    pub set: Option<SetInfo>,
    /// How many agents wait for the name.
    pub waiters: usize,
    /// How many leases cover the name.
    pub holders: usize,
}

impl LeaseView<'_> {
    /// The lease as other agents see it: without its lease id.
    pub(crate) fn info(&self) -> HolderInfo {
        HolderInfo::new(self)
    }
}

/// A waiter, as it is seen under one name.
#[derive(Debug, Clone)]
pub(crate) struct WaiterView<'a> {
    pub name: Name,
    pub set: Option<SetInfo>,
    waiter: &'a Waiter,
}

impl Deref for WaiterView<'_> {
    type Target = Waiter;

    fn deref(&self) -> &Waiter {
        self.waiter
    }
}

pub(super) type Source<'a, T> = Box<dyn Iterator<Item = T> + 'a>;

/// Merges sources that are sorted by a key.
pub(super) fn merged<'a, T: 'a, K: Ord>(
    sources: impl IntoIterator<Item = Source<'a, T>>,
    key: impl Fn(&T) -> K + 'a,
) -> Source<'a, T> {
    let mut sources: Vec<Peekable<_>> = sources.into_iter().map(Iterator::peekable).collect();
    Box::new(std::iter::from_fn(move || {
        let heads = sources.iter_mut().filter_map(|source| Some((key(source.peek()?), source)));
        heads.min_by(|(one, _), (other, _)| one.cmp(other))?.1.next()
    }))
}

/// The lanes of a name; with `above`, also those of the subtrees above it.
fn lanes<'a>(index: &'a SetIndex, name: &Name, above: bool) -> Vec<Lane<'a>> {
    index.covering(name.as_str()).filter(|lane| above || lane.name == name).collect()
}

impl LeaseTable {
    /// The lease that covers this name. If there are several, the one that was granted first.
    pub(crate) fn holder(&self, name: &Name) -> Option<LeaseView<'_>> {
        self.holders(name).next()
    }

    /// All leases that cover this name, by token.
    pub(crate) fn holders(&self, name: &Name) -> Source<'_, LeaseView<'_>> {
        self.leases_at(name.clone(), true, 0)
    }

    /// The lease with this token, if it covers the name.
    pub(crate) fn lease_with_token(&self, name: &Name, token: Token) -> Option<LeaseView<'_>> {
        let (lease, set) = match self.sets.leases.get(&token.get()) {
            Some(held) => (&held.lease, Some(held.set.info_at(name)?)),
            None => (self.names.get(name)?.holders.get(token)?, None),
        };
        let (waiters, holders) = (self.waiter_count(name), self.holder_count(name));
        Some(LeaseView { name: name.clone(), lease, set, waiters, holders })
    }

    /// How many leases cover this name.
    pub(crate) fn holder_count(&self, name: &Name) -> usize {
        let plain = self.names.get(name).map_or(0, |state| state.holders.len());
        plain + self.sets.held.covering(name.as_str()).map(Lane::len).sum::<usize>()
    }

    /// The waiters that cover this name, the earliest first.
    pub(crate) fn waiters(&self, name: &Name) -> Source<'_, WaiterView<'_>> {
        self.waiters_at(name.clone(), true, 0)
    }

    /// How many waiters cover this name.
    pub(crate) fn waiter_count(&self, name: &Name) -> usize {
        if self.waiter_count == 0 {
            return 0;
        }
        let plain = self.names.get(name).map_or(0, |state| state.queue.len());
        plain + self.sets.wanted.covering(name.as_str()).map(Lane::len).sum::<usize>()
    }

    /// The position at this name of a waiter that queued at this log index; 1 is next.
    pub(crate) fn position_at(&self, name: &Name, index: u64) -> u64 {
        let plain = self.names.get(name).map_or(0, |state| state.queue.count_before(index));
        let sets: usize = self.sets.wanted.covering(name.as_str()).map(|lane| lane.count_below(index)).sum();
        (1 + plain + sets) as u64
    }

    /// The leases on names with this prefix, by name and token. With `after`, the page behind that lease.
    ///
    /// A set appears once for each of its names and subtrees, and a subtree above the prefix under the prefix itself.
    pub(crate) fn leases<'a>(
        &'a self,
        prefix: &'a str,
        after: Option<(&'a Name, Token)>,
    ) -> impl Iterator<Item = LeaseView<'a>> + 'a {
        let pages =
            Self::page(&self.names, &self.sets.held, prefix, after.map(|(name, token)| (name, token.get())));
        pages.flat_map(move |(name, from)| {
            let above = name.as_str() == prefix;
            self.leases_at(name, above, from)
        })
    }

    /// The same for waiters, by name and log index.
    pub(crate) fn waiters_with_prefix<'a>(
        &'a self,
        prefix: &'a str,
        after: Option<(&'a Name, u64)>,
    ) -> impl Iterator<Item = WaiterView<'a>> + 'a {
        let pages = Self::page(&self.queued_names, &self.sets.wanted, prefix, after);
        pages.flat_map(move |(name, from)| {
            let above = name.as_str() == prefix;
            self.waiters_at(name, above, from)
        })
    }

    /// The names behind this one, in order, and the roots of subtrees, that have waiters of their own.
    #[cfg(feature = "http")]
    pub(crate) fn names_after<'a>(&'a self, after: Option<&'a Name>) -> impl Iterator<Item = Name> + 'a {
        Self::page(&self.queued_names, &self.sets.wanted, "", after.map(|name| (name, u64::MAX)))
            .map(|(name, _)| name)
    }

    /// The names of a listing in order, each with the token or log index at which it goes on.
    fn page<'a, V: 'a>(
        plain: &'a impl PrefixMap<Name, V>,
        index: &'a SetIndex,
        prefix: &'a str,
        after: Option<(&'a Name, u64)>,
    ) -> impl Iterator<Item = (Name, u64)> + 'a {
        let from = after.map_or("", |(name, _)| name.as_str());
        let itself = Name::new(prefix).ok().filter(|_| prefix >= from);
        let plain = plain.with_prefix(prefix.to_owned(), from).map(|(name, _)| name.clone());
        let [names, roots] = index.names_with_prefix(prefix, from);
        let sources: [Source<'a, Name>; 3] =
            [Box::new(itself.into_iter().chain(plain)), Box::new(names.cloned()), Box::new(roots.cloned())];
        let mut last = None;
        let names = merged(sources, Name::clone)
            .filter(move |name| last.replace(name.clone()).as_ref() != Some(name));
        names.filter_map(move |name| match after {
            Some((last, listed)) if *last == name => Some((name, listed.checked_add(1)?)),
            _ => Some((name, 0)),
        })
    }

    /// The leases on a name from this token on; with `above`, also those on the subtrees above it.
    fn leases_at(&self, name: Name, above: bool, from: u64) -> Source<'_, LeaseView<'_>> {
        let plain = self
            .names
            .get(&name)
            .into_iter()
            .flat_map(move |state| state.holders.iter_from(Token::new(from)));
        let plain: Source<'_, _> = Box::new(plain.map(|lease| (lease, None)));
        let sets =
            lanes(&self.sets.held, &name, above).into_iter().map(|lane| -> Source<'_, _> {
                let leases = lane.keys_from(from).filter_map(|token| self.sets.leases.get(&token));
                Box::new(leases.map(move |held| {
                    (&held.lease, Some(held.set.info(lane.is_subtree.then_some(lane.name))))
                }))
            });
        let (waiters, holders) = (self.waiter_count(&name), self.holder_count(&name));
        let leases = merged(sets.chain([plain]), |(lease, _)| lease.token);
        Box::new(leases.map(move |(lease, set)| LeaseView {
            name: name.clone(),
            lease,
            set,
            waiters,
            holders,
        }))
    }

    /// The same for the waiters from this log index on.
    fn waiters_at(&self, name: Name, above: bool, from: u64) -> Source<'_, WaiterView<'_>> {
        let plain = self.names.get(&name).into_iter().flat_map(move |state| state.queue.iter_from(from));
        let plain: Source<'_, _> = Box::new(plain.map(|waiter| (waiter, None)));
        let sets = lanes(&self.sets.wanted, &name, above).into_iter().map(|lane| -> Source<'_, _> {
            let waiters = lane.keys_from(from).filter_map(|order| self.sets.waiters.get(&order));
            Box::new(
                waiters
                    .map(move |one| (&one.waiter, Some(one.set.info(lane.is_subtree.then_some(lane.name))))),
            )
        });
        let waiters = merged(sets.chain([plain]), |(waiter, _)| waiter.queued_at_index);
        Box::new(waiters.map(move |(waiter, set)| WaiterView { name: name.clone(), set, waiter }))
    }
}
