//! [`Queues`]: a copy of the waiters, and of the leases that overlap them.
//!
//! A long read lock would block `apply`, and then the renewals. So the copy is made in slices, while the table changes. That is
//! harmless, because waiters keep their order, and each change makes another sweep due:
//!
//! - It has only waiters from before its beginning, and all of those that still wait at its end. So it misses no waiter in the way.
//! - A lease from after its beginning waits for nobody. So each circle in the copy was in the table at that moment.
//! - It may miss a lease. `apply` doesn't.

use std::{
    collections::BTreeSet,
    ops::{Bound, Deref},
};

use crate::{
    state_machine::{
        LeaseRecord, LeaseTable,
        sets::{Demand, Lane},
    },
    types::{Name, SetMember, Token, generational_map::PrefixMap, roots_above},
};

/// The number of items that are copied under one lock.
const SLICE: usize = if cfg!(test) { 2 } else { 512 };

pub(super) struct Queues {
    /// The index of the table at the beginning.
    pub(super) index: u64,
    /// In the order of the log.
    pub(super) waiters: Vec<Demand>,
    pub(super) leases: Vec<Lease>,
}

/// A lease or a lock delay.
pub(super) struct Lease {
    /// Only a set has its place in the log. The others have 0.
    pub(super) demand: Demand,
    pub(super) waits_for_program: bool,
}

/// Collects a list. `slice` gets the last item so far, and returns the next [`SLICE`] items, or fewer at the end.
fn in_slices<I>(slice: impl Fn(Option<&I>) -> Vec<I>) -> Vec<I> {
    let mut all = Vec::new();
    loop {
        let next = slice(all.last());
        let is_last = next.len() < SLICE;
        all.extend(next);
        if is_last {
            return all;
        }
    }
}

/// The slice behind `last`, of names that begin with it at the latest.
fn names_behind<'a>(names: impl Iterator<Item = &'a Name>, last: Option<&Name>) -> Vec<Name> {
    names.filter(|name| Some(*name) != last).take(SLICE).cloned().collect()
}

fn keys_behind<V>(map: &impl PrefixMap<Name, V>, prefix: &str, last: Option<&Name>) -> Vec<Name> {
    let entries = map.with_prefix(prefix.to_owned(), last.map_or("", Name::as_str));
    names_behind(entries.map(|(name, _)| name), last)
}

impl Queues {
    /// It also has the leases that overlap these new requests.
    pub(super) fn copy<T: Deref<Target = LeaseTable>>(read: impl Fn() -> T, new: &[Demand]) -> Self {
        let index = read().applied;
        let reader = Reader { read, index };
        let waiters = reader.waiters();

        // Waiters share most of their names, and `collect` would first sort all repetitions.
        let mut wanted = BTreeSet::new();
        wanted.extend(waiters.iter().chain(new).flat_map(Demand::members));
        let roots: BTreeSet<_> =
            wanted.iter().filter(|one| one.is_subtree).map(|one| one.name.as_str()).collect();
        let (mut leases, mut lanes) = (Vec::new(), BTreeSet::new());
        for member in wanted {
            // Everything that overlaps it is then copied for that subtree.
            let name = member.name.as_str();
            if roots_above(name).any(|root| roots.contains(root) && !(member.is_subtree && root == name)) {
                continue;
            }

            reader.add_plain_leases(&member.name, &mut leases);
            lanes.extend((reader.read)().sets.held.covering(name).map(Lane::member));
            if member.is_subtree {
                reader.add_all_below(&format!("{name}/"), &mut leases, &mut lanes);
            }
        }

        let tokens: BTreeSet<_> = lanes.iter().flat_map(|lane| reader.tokens_in(lane)).collect();
        leases.extend(tokens.into_iter().filter_map(|token| reader.set_lease(token)));
        Self { index, waiters, leases }
    }
}

struct Reader<R> {
    read: R,
    index: u64,
}

impl<R: Fn() -> T, T: Deref<Target = LeaseTable>> Reader<R> {
    fn waiters(&self) -> Vec<Demand> {
        let mut waiters = in_slices(|last: Option<&Demand>| {
            let from = last.map_or(Bound::Unbounded, |last| Bound::Excluded(last.order));
            let table = (self.read)();
            let sets = table.sets.waiters.range((from, Bound::Included(self.index)));
            sets.take(SLICE).map(|(_, waiter)| Demand::of_set(waiter)).collect()
        });

        for name in in_slices(|last| keys_behind(&(self.read)().queued_names, "", last)) {
            waiters.extend(in_slices(|last: Option<&Demand>| {
                let from = last.map_or(0, |last| last.order.saturating_add(1));
                let table = (self.read)();
                let queue = table.names.get(&name).into_iter().flat_map(|state| state.queue.iter_from(from));
                let earlier =
                    queue.take_while(|waiter| (from..=self.index).contains(&waiter.queued_at_index));
                earlier.take(SLICE).map(|waiter| Demand::of_plain(&name, waiter)).collect()
            }));
        }
        waiters.sort_by_key(|waiter| waiter.order);
        waiters
    }

    fn lease(&self, demand: Demand, record: &LeaseRecord) -> Lease {
        Lease { demand, waits_for_program: record.granted_at_index <= self.index }
    }

    fn add_plain_leases(&self, name: &Name, leases: &mut Vec<Lease>) {
        let holders = in_slices(|last: Option<&(Token, Lease)>| {
            let Some(from) = last.map_or(Some(0), |(token, _)| token.get().checked_add(1)) else {
                return Vec::new();
            };
            let from = Token::new(from);
            let table = (self.read)();
            let holders = table.names.get(name).into_iter().flat_map(|state| state.holders.iter_from(from));
            holders
                .take(SLICE)
                .map(|held| (held.token, self.lease(Demand::of_holder(name, held), held)))
                .collect()
        });
        leases.extend(holders.into_iter().map(|(_, lease)| lease));

        if let Some(delay) = (self.read)().names.get(name).and_then(|state| state.lock_delay.as_deref()) {
            leases.push(Lease { demand: Demand::of_lock_delay(name, delay), waits_for_program: false });
        }
    }

    /// Adds the plain leases with this prefix, and the lanes of the sets.
    fn add_all_below(&self, prefix: &str, leases: &mut Vec<Lease>, lanes: &mut BTreeSet<SetMember>) {
        for name in in_slices(|last| keys_behind(&(self.read)().names, prefix, last)) {
            self.add_plain_leases(&name, leases);
        }

        for is_subtree in [false, true] {
            let names = in_slices(|last| {
                let table = (self.read)();
                let [names, roots] = table.sets.held.names_with_prefix(prefix, last.map_or("", Name::as_str));
                names_behind(if is_subtree { roots } else { names }, last)
            });
            lanes.extend(names.into_iter().map(|name| SetMember { name, is_subtree }));
        }
    }

    fn tokens_in(&self, lane: &SetMember) -> Vec<u64> {
        in_slices(|last: Option<&u64>| {
            let Some(from) = last.map_or(Some(0), |last| last.checked_add(1)) else { return Vec::new() };
            let table = (self.read)();
            let lane = table.sets.held.lane(lane.name.as_str(), lane.is_subtree);
            lane.into_iter().flat_map(|lane| lane.keys_from(from)).take(SLICE).collect()
        })
    }

    fn set_lease(&self, token: u64) -> Option<Lease> {
        let table = (self.read)();
        let held = table.sets.leases.get(&token)?;
        Some(self.lease(Demand::of_set_lease(held), &held.lease))
    }
}
