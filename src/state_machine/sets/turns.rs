//! Grants to waiters after something has ended, if sets are involved.
//!
//! Only the waiters that overlap what has ended get a turn, in the order of the log. So a release costs what its own conflicts
//! cost, however large the table is. Long lines are cut short in three ways, none of which changes a result:
//!
//! - A line ends when a lease on its member excludes everybody in it.
//! - It ends at a waiter that nobody can pass (`barriers.rs`).
//! - A waiter that leaves frees no name, so only the sets that no lease excludes get a turn (`held_back.rs`).

use std::{collections::BTreeSet, sync::Arc};

use super::{Demand, LESS_WORK_VERSION, Lane, search::Findings};
use crate::{
    state_machine::{Command, FinalState, LeaseLocation, LeaseTable, apply::ApplyContext},
    types::{LeaseId, Mode, Name, SetMember},
};

/// A name or subtree of a lease, a lock delay or a waiter that has ended.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::state_machine) struct Freed {
    member: SetMember,
    by_shared_set: bool,
    /// False if it is certain that only a waiter has ended.
    was_held: bool,
}

impl Freed {
    pub(in crate::state_machine) fn plain(name: &Name) -> Self {
        Self { member: SetMember::plain(name), by_shared_set: false, was_held: true }
    }

    pub(super) fn by_lease(members: &[SetMember], mode: Mode) -> Vec<Self> {
        let by_shared_set = mode == Mode::Shared;
        members.iter().map(|member| Self { member: member.clone(), by_shared_set, was_held: true }).collect()
    }

    pub(super) fn by_waiter(members: &[SetMember], mode: Mode) -> Vec<Self> {
        Self::by_lease(members, mode).into_iter().map(|freed| Self { was_held: false, ..freed }).collect()
    }
}

/// A line of waiters.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Line {
    /// The plain queue of a name.
    Queue(Name),
    /// Some of the sets that contain this member.
    Sets(SetMember, Chosen),
    /// One set alone.
    Set,
}

/// Which sets of a line get a turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Chosen {
    last: u64,
    only_exclusive: bool,
    only_held_back: bool,
}

#[derive(Debug, Default)]
struct Turns {
    /// The next waiter of each line, by its place in the log.
    next: BTreeSet<(u64, Line)>,
    /// Those whose lines end at a barrier.
    cut_short: BTreeSet<Freed>,
}

impl LeaseTable {
    /// Gives a turn to the waiters that overlap these names and subtrees.
    pub(in crate::state_machine) fn grant_to_overlapping(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        freed: impl IntoIterator<Item = Freed>,
    ) {
        let mut turns = Turns::default();
        for freed in freed {
            self.add_turns(&mut turns, freed, 0);
        }
        self.take_turns(ctx, turns);
    }

    /// How many waiters a command may have to look at: all sets if it overlaps one, and all plain queues if it has a subtree.
    pub(crate) fn waiters_to_search(&self, command: &Command) -> usize {
        if self.sets.is_empty() || self.waiter_count == 0 {
            return 0;
        }
        let count = |members: &[SetMember]| {
            let overlaps = members.iter().any(|member| self.sets.wanted.overlapping(member).next().is_some());
            let has_queues = members.iter().any(|one| one.is_subtree && self.queues_in(one).next().is_some());
            usize::from(overlaps) * self.sets.waiters.len()
                + usize::from(has_queues) * self.queued_names.len()
        };
        match command {
            Command::Acquire(acquire) => count(Demand::of_acquire(acquire, 0).members()),
            Command::Release { lease_id, .. } | Command::Cancel { lease_id } => {
                match self.locations.get(lease_id) {
                    Some(LeaseLocation::Holder(name, _) | LeaseLocation::Waiter(name, _)) => {
                        count(&[SetMember::plain(name)])
                    }
                    Some(LeaseLocation::SetHolder(token)) => {
                        self.sets.leases.get(&token.get()).map_or(0, |held| count(held.set.members()))
                    }
                    Some(LeaseLocation::SetWaiter(order)) => {
                        self.sets.waiters.get(order).map_or(0, |waiter| count(waiter.set.members()))
                    }
                    None => 0,
                }
            }
            _ => 0,
        }
    }

    /// Gives a turn to the waiters for which this new one may have closed a circle.
    pub(in crate::state_machine) fn grant_to_held_back(&mut self, ctx: &mut ApplyContext<'_>, new: &LeaseId) {
        if self.sets.waiters.is_empty() {
            return;
        }
        let Some(demand) = self.demand_of(new) else { return };
        match demand.plain_name() {
            Some(name) => self.note_if_held_back(name),
            None => self.note_if_set_held_back(&demand),
        };
        let plain = self.held_back_for(&demand).into_iter().map(|(order, name)| (order, Line::Queue(name)));
        let sets = self.sets_held_back_for(&demand).into_iter().map(|order| (order, Line::Set));
        self.take_turns(ctx, Turns { next: plain.chain(sets).collect(), ..Turns::default() });
    }

    /// Adds the waiters that overlap this member, from this place in the log on.
    fn add_turns(&mut self, turns: &mut Turns, freed: Freed, from: u64) {
        let member = &freed.member;
        self.note_if_held_back(&member.name);
        self.remove_if_unused(&member.name);

        // Under the older rule, a waiter for any one name can get another name from behind a barrier.
        let has_fewer_turns = self.version() >= LESS_WORK_VERSION;
        let barrier = if has_fewer_turns { self.barrier_of(member) } else { None };
        let chosen = Chosen {
            last: barrier.unwrap_or(u64::MAX),
            only_exclusive: has_fewer_turns && freed.by_shared_set,
            only_held_back: !freed.was_held && barrier.is_none() && self.knows_held_back_sets(member),
        };

        // If a lease has ended, the queues behind a barrier need their turn, which notes whether they are held back.
        let orders = from..=if freed.was_held { u64::MAX } else { chosen.last };
        for (name, queue) in self.queues_in(member) {
            let first =
                queue.first().map(|first| first.queued_at_index).filter(|order| orders.contains(order));
            turns.next.extend(first.map(|order| (order, Line::Queue(name.clone()))));
        }
        for lane in self.sets.wanted.overlapping(member) {
            let first = self.next_in_line(lane, chosen, from);
            turns.next.extend(first.map(|order| (order, Line::Sets(lane.member(), chosen))));
        }

        if barrier.is_some() {
            // The sets behind it get no turn, in which they would notice that the lease has gone.
            if freed.was_held {
                self.forget_held_back_sets();
            }
            turns.cut_short.insert(freed);
        }
    }

    fn next_in_line(&self, lane: Lane<'_>, chosen: Chosen, from: u64) -> Option<u64> {
        lane.conflicting_from(from, if chosen.only_exclusive { Mode::Shared } else { Mode::Exclusive })
            .take_while(|order| *order <= chosen.last)
            .find(|order| !chosen.only_held_back || self.sets.held_back.sets.contains(order))
    }

    fn take_turns(&mut self, ctx: &mut ApplyContext<'_>, mut turns: Turns) {
        let (mut findings, mut last_set) = (Findings::for_turns(), None);
        while let Some((order, line)) = turns.next.pop_first() {
            let next = order.saturating_add(1);
            let has_turn = match &line {
                Line::Queue(_) | Line::Set => true,
                // The rest of the line has no chance either.
                Line::Sets(member, _) if self.is_closed(member, order) => false,
                Line::Sets(member, chosen) => {
                    let lane = self.sets.wanted.lane(member.name.as_str(), member.is_subtree);
                    let behind = lane.and_then(|lane| self.next_in_line(lane, *chosen, next));
                    let behind = behind.filter(|behind| *behind > order);
                    turns.next.extend(behind.map(|behind| (behind, Line::Sets(member.clone(), *chosen))));
                    self.has_turn_at(member, order, &mut findings)
                }
            };

            let freed = match line {
                Line::Queue(name) => self.turn_of_plain(ctx, &name, order, &mut findings),
                // A set may be in several lines.
                _ if !has_turn || last_set.replace(order) == Some(order) => None,
                _ => self.turn_of_set(ctx, order, &mut findings),
            };
            let Some(members) = freed else { continue };

            // The grant may have closed a circle through a barrier.
            let mut freed = Freed::by_waiter(&members, Mode::Exclusive);
            if self.programs.knows_no_barriers() {
                freed.extend(std::mem::take(&mut turns.cut_short));
            }
            findings.note_grant();
            for freed in freed {
                self.add_turns(&mut turns, freed, next);
            }
        }
        #[cfg(test)]
        {
            self.sets.searches += findings.searches;
        }
        if self.sets.waiters.is_empty() {
            self.sets.held_back = Default::default();
        }
    }

    /// False for a waiter for any one name that can't have this one.
    fn has_turn_at(&mut self, member: &SetMember, order: u64, findings: &mut Findings) -> bool {
        let any = self.sets.waiters.get(&order).filter(|waiter| waiter.set.is_any());
        let Some(demand) = any.filter(|_| self.version() >= LESS_WORK_VERSION).map(|any| Demand::of_set(any))
        else {
            return true;
        };
        let member = std::slice::from_ref(member);
        if self.is_blocked(member, demand.mode) {
            return false;
        }
        self.sets.held_back.sets.insert(order);
        self.passes(member, &demand, findings)
    }

    fn is_shared_waiter(&self, order: u64) -> bool {
        self.sets.waiters.get(&order).is_some_and(|set| set.waiter.mode == Mode::Shared)
    }

    /// Whether it is certain that no set in the line of this member can be granted. `order` is the one whose turn it is.
    fn is_closed(&self, member: &SetMember, order: u64) -> bool {
        if member.is_subtree {
            let lane = self.sets.wanted.lane(member.name.as_str(), true);
            if !lane.is_some_and(Lane::has_shared) {
                return self.is_blocked(std::slice::from_ref(member), Mode::Exclusive);
            }

            // For an exclusive waiter, searching all shared leases below a subtree would cost more than its turn.
            if self.is_shared_waiter(order) {
                return self.is_blocked(std::slice::from_ref(member), Mode::Shared);
            }
        }
        let first = self.names.get(&member.name).and_then(|state| state.holders.first());
        self.is_blocked(&[SetMember::plain(&member.name)], first.map_or(Mode::Shared, |first| first.mode))
    }

    /// Grants a name to its first waiter, if that is the one at this place in the log, and may have it. Then returns the
    /// members for which later waiters get a turn.
    fn turn_of_plain(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        name: &Name,
        order: u64,
        findings: &mut Findings,
    ) -> Option<Vec<SetMember>> {
        let first = self.names.get(name)?.queue.first().filter(|first| first.queued_at_index == order)?;
        let demand = Demand::of_plain(name, first);
        if !self.note_if_held_back(name) || !self.passes(demand.members(), &demand, findings) {
            return None;
        }
        let waiter = self.names.get_mut(name).map(Arc::make_mut)?.queue.pop()?;
        self.grant_to_waiter(ctx, name, waiter);
        Some(demand.members().to_vec())
    }

    /// The same for a waiting set.
    fn turn_of_set(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        order: u64,
        findings: &mut Findings,
    ) -> Option<Vec<SetMember>> {
        #[cfg(test)]
        {
            self.sets.turns += 1;
        }
        let demand = Demand::of_set(self.sets.waiters.get(&order)?);
        if !self.note_if_set_held_back(&demand) {
            return None;
        }
        let name = self.grantable(&demand, findings)?.first()?.name.clone();
        if !self.has_next_token() {
            self.remove_set_waiter(ctx, order, FinalState::OutOfTokens);
            return Some(demand.members().to_vec());
        }
        let waiter = self.take_set_waiter(order)?;
        // A lease on the whole set is in the way of everything that its waiter was.
        let freed = if waiter.set.is_any() { demand.members().to_vec() } else { Vec::new() };
        self.grant_set(ctx, waiter, &name, true);
        Some(freed)
    }
}
