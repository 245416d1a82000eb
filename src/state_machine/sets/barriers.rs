//! Finds the waiter at which a line ends, because nobody behind it can pass it.
//!
//! A request passes only a waiter that waits for it (`passing.rs`). A waiter waits for a later one only through a lease whose
//! program has a waiter. If there is no such lease in its way, or in the way of those that it waits for, it is a *barrier*.
//!
//! A barrier stays one until some program comes to hold and to wait at once, so [`Programs`](super::Programs) remembers it until
//! then. That changes no result, and is not in snapshots.

use std::collections::{BTreeMap, BTreeSet};

use super::{Demand, Lane, conflicts::Reach};
use crate::{
    state_machine::LeaseTable,
    types::{LeaseId, Mode, SetMember},
};

impl LeaseTable {
    /// The place in the log of the first exclusive set that waits for all of this member, if it is a barrier.
    pub(super) fn barrier_of(&mut self, member: &SetMember) -> Option<u64> {
        let covering = self.sets.wanted.covering(member.name.as_str());
        let first = covering
            .filter(|lane| lane.is_subtree || !member.is_subtree)
            .filter_map(Lane::first_exclusive)
            .min()?;

        let waiter = self.sets.waiters.get(&first)?;
        if !self.programs.is_barrier(waiter.waiter.lease_id) {
            let barriers = self.barriers_from(Demand::of_set(waiter))?;
            self.programs.add_barriers(barriers);
        }
        Some(first)
    }

    /// A waiter and those that it waits for, if all of them are barriers. Leaves out those that are known.
    fn barriers_from(&self, waiter: Demand) -> Option<BTreeSet<LeaseId>> {
        let mut found = BTreeSet::from([waiter.lease_id]);
        let mut pending = vec![waiter];
        // Up to which place in the log the sets ahead on a member were visited.
        let mut visited: BTreeMap<SetMember, u64> = BTreeMap::new();

        while let Some(waiter) = pending.pop() {
            // An exclusive waiter waits for all that a shared one does, and for all that the plain queues ahead of it do.
            let waiter = waiter.into_exclusive();
            for member in waiter.members() {
                let from = visited.get(member).copied();
                if from.is_some_and(|from| from >= waiter.order) {
                    continue;
                }
                if from.is_none() && self.has_holder_that_waits(member) {
                    return None;
                }
                visited.insert(member.clone(), waiter.order);

                let sets =
                    self.sets_ahead(member, waiter.mode, from.unwrap_or(0)..waiter.order, Reach::WholeLine);
                let sets = sets.map(|(_, set)| Demand::of_set(set));
                let plain =
                    self.queues_ahead(member, &waiter).map(|(name, first)| Demand::of_plain(name, first));
                let unknown = sets.chain(plain).filter(|ahead| !self.programs.is_barrier(ahead.lease_id));
                pending.extend(unknown.filter(|ahead| found.insert(ahead.lease_id)));
            }
        }
        Some(found)
    }

    fn has_holder_that_waits(&self, member: &SetMember) -> bool {
        let mut holders =
            self.blockers(member, Mode::Exclusive).filter_map(|(_, blocker)| blocker.program(u64::MAX));
        holders.any(|program| self.programs.has_waiters(&program))
    }
}
