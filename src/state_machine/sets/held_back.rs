//! [`HeldBack`]: the waiters that have only other waiters in their way.
//!
//! Only they can be granted before a lease ends. The lists may name more waiters than that. They only save searches, and change
//! no result, so they are not in snapshots.

use std::collections::BTreeSet;

use super::{Demand, Lane};
use crate::{
    state_machine::LeaseTable,
    types::{Name, SetMember},
};

#[derive(Debug, Clone, Default)]
pub(super) struct HeldBack {
    /// The names whose first plain waiter is held back.
    pub(super) names: BTreeSet<Name>,
    /// The sets, by their place in the log.
    pub(super) sets: BTreeSet<u64>,
    /// While `sets` may be incomplete: how many turns that has cost.
    needless_turns: Option<usize>,
}

impl HeldBack {
    pub(super) fn may_have_sets(&self) -> bool {
        self.needless_turns.is_some() || !self.sets.is_empty()
    }

    pub(super) fn may_have_set(&self, order: u64) -> bool {
        self.needless_turns.is_some() || self.sets.contains(&order)
    }
}

impl LeaseTable {
    /// Notes which waiters of a restored table are held back.
    pub(in crate::state_machine) fn find_held_back(&mut self) {
        for name in self.queued_names.clone().keys() {
            self.note_if_held_back(name);
        }
        self.find_held_back_sets();
    }

    fn find_held_back_sets(&mut self) {
        let free = self.sets.waiters.iter().filter(|(_, waiter)| self.is_free(&Demand::of_set(waiter)));
        self.sets.held_back.sets = free.map(|(order, _)| *order).collect();
        self.sets.held_back.needless_turns = None;
    }

    /// A lease has ended, and not all sets that it excluded are looked at.
    pub(super) fn forget_held_back_sets(&mut self) {
        self.sets.held_back.needless_turns.get_or_insert(0);
    }

    /// Whether the list of sets is complete. If not, all sets that overlap this member are about to get a turn. The list is
    /// completed when such turns have cost as much as that does.
    pub(super) fn knows_held_back_sets(&mut self, member: &SetMember) -> bool {
        let Some(turns) = &mut self.sets.held_back.needless_turns else { return true };
        *turns += self.sets.wanted.overlapping(member).map(Lane::len).sum::<usize>();
        if *turns <= self.sets.waiters.len() {
            return false;
        }
        self.find_held_back_sets();
        true
    }

    /// Whether a request could be granted if there were no other waiters.
    fn is_free(&self, demand: &Demand) -> bool {
        demand.choices().any(|members| !self.is_blocked(members, demand.mode))
    }

    /// Returns whether a waiting set could be granted if there were no other waiters.
    pub(super) fn note_if_set_held_back(&mut self, demand: &Demand) -> bool {
        let is_free = self.is_free(demand);
        if is_free {
            self.sets.held_back.sets.insert(demand.order);
        } else {
            self.sets.held_back.sets.remove(&demand.order);
        }
        is_free
    }

    /// Returns whether no lease and no lock delay is in the way of the first plain waiter of a name.
    pub(super) fn note_if_held_back(&mut self, name: &Name) -> bool {
        let first = self.names.get(name).and_then(|state| state.queue.first());
        let is_free = first.is_some_and(|first| !self.is_blocked(&[SetMember::plain(name)], first.mode));
        if is_free {
            self.sets.held_back.names.insert(name.clone());
        } else {
            self.sets.held_back.names.remove(name);
        }
        is_free
    }
}
