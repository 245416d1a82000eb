//! Grants in the entry that ends a lease or a waiter, if sets are involved.
//!
//! The first waiter of each line that overlaps the end gets a *turn*, in the order of the log. It is granted if no lease and no
//! earlier waiter is in its way. So an ordinary handover takes one commit. A grant gives no further turns, nobody passes a waiter
//! here, and the work has a fixed budget. The leader's sweep finds all other grants (`sweep/`).
//!
//! Both limits decide who is granted, so they are part of the format.
//!
//! Rejected: leaving every grant to the sweep. Each handover in a large pool would take a whole sweep.

use std::collections::BTreeMap;

use super::{Demand, SWEEP_VERSION, index::below};
use crate::{
    state_machine::{FinalState, LeaseTable, apply::ApplyContext},
    types::{LeaseId, Mode, Name, SetMember},
};

/// The waiters that get a turn from one command have this many names at most.
pub(super) const TURN_NAMES_MAX: usize = 4_096;
/// A subtree counts as this many names. With more names in use below it, it gives no turn and gets none.
const SUBTREE_NAMES_MAX: usize = 64;

/// A name or subtree of a lease, a lock delay or a waiter that has ended.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::state_machine) struct Freed {
    pub(super) member: SetMember,
    pub(super) by_shared_set: bool,
    /// It was only in the way of the waiters behind this place in the log. 0 for a lease.
    order: u64,
}

impl Freed {
    pub(in crate::state_machine) fn plain(name: &Name) -> Self {
        Self::plain_after(name, 0)
    }

    pub(in crate::state_machine) fn plain_after(name: &Name, order: u64) -> Self {
        Self { member: SetMember::plain(name), by_shared_set: false, order }
    }

    pub(super) fn of_set(members: &[SetMember], mode: Mode, order: u64) -> Vec<Self> {
        let by_shared_set = mode == Mode::Shared;
        members.iter().map(|member| Self { member: member.clone(), by_shared_set, order }).collect()
    }
}

impl LeaseTable {
    /// Gives a turn to the waiters that overlap these names and subtrees.
    pub(in crate::state_machine) fn grant_to_overlapping(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        freed: impl IntoIterator<Item = Freed>,
    ) {
        if self.version() < SWEEP_VERSION {
            return self.give_old_turns(ctx, freed);
        }

        let mut turns = BTreeMap::new();
        for freed in freed {
            if self.is_small(&freed.member) {
                turns.extend(self.first_waiters(&freed));
            } else {
                self.ask_for_sweep();
            }
        }

        let mut names_left = TURN_NAMES_MAX;
        for id in turns.into_values() {
            if let Some(demand) = self.demand_of(&id) {
                self.give_turn(ctx, &demand, &mut names_left);
            }
        }
    }

    /// The first waiter of each line that has something to gain from this end, with its place in the log.
    fn first_waiters<'a>(&'a self, freed: &'a Freed) -> impl Iterator<Item = (u64, LeaseId)> {
        let queues = self.queues_in(&freed.member).filter_map(|(name, queue)| Some((name, queue.first()?)));
        let sets =
            self.sets.wanted.overlapping(&freed.member).filter_map(|lane| {
                Some((lane.name, &self.sets.waiters.get(&lane.keys_from(0).next()?)?.waiter))
            });

        // Thousands of shared holders can end one by one, and only the last one must cost a look at all names of a waiter.
        let gains = queues.chain(sets).filter(|(name, waiter)| {
            let common = SetMember::plain(name.max(&&freed.member.name));
            waiter.queued_at_index > freed.order && !self.is_blocked(&[common], waiter.mode)
        });
        gains.map(|(_, waiter)| (waiter.queued_at_index, waiter.lease_id))
    }

    fn give_turn(&mut self, ctx: &mut ApplyContext<'_>, demand: &Demand, names_left: &mut usize) {
        // A queue that no set is waiting in behaves as in a table without sets.
        if let Some(name) = demand.plain_name()
            && self.sets.wanted.covering(name.as_str()).next().is_none()
        {
            return self.grant_to_first_waiters(ctx, name);
        }

        // Counting stops with the budget, because it is work, too.
        for member in demand.members() {
            let names = if member.is_subtree { SUBTREE_NAMES_MAX } else { 1 };
            let is_affordable = names <= *names_left;
            *names_left = names_left.saturating_sub(names);
            if !is_affordable || !self.is_small(member) {
                return;
            }
        }

        if let Some([first, ..]) = self.free_choice(demand, None) {
            self.grant_from_queue(ctx, demand, &first.name);
        }
    }

    /// Whether a look at everything below this member is cheap.
    fn is_small(&self, member: &SetMember) -> bool {
        self.names_below(member).nth(SUBTREE_NAMES_MAX).is_none()
    }

    /// One item for each name and each lane that is in use below a subtree.
    pub(super) fn names_below<'a>(&'a self, member: &'a SetMember) -> impl Iterator<Item = ()> {
        let lanes = self.sets.held.below(member).chain(self.sets.wanted.below(member));
        below(&self.names, member).map(drop).chain(lanes.map(drop))
    }

    /// Grants to a waiting set, or to the first waiter of a plain name. If any one of its names will do, it gets this one. Without a
    /// next token, the waiter ends instead.
    pub(super) fn grant_from_queue(&mut self, ctx: &mut ApplyContext<'_>, demand: &Demand, name: &Name) {
        if demand.plain_name().is_some() {
            self.grant_to_first_waiter(ctx, name);
        } else if !self.has_next_token() {
            self.remove_set_waiter(ctx, demand.order, FinalState::OutOfTokens);
        } else if let Some(waiter) = self.take_set_waiter(demand.order) {
            self.grant_set(ctx, waiter, name, true);
        }
    }
}
