//! The part of the table's invariants (`src/state_machine/invariants.rs`) that is about sets.

use super::{Demand, ProgramIndex, SETS_VERSION, SWEEP_VERSION, SetIndex, conflicts::Blocker};
use crate::{
    state_machine::{
        LeaseLocation, LeaseTable, Violation,
        invariants::{check_entry, require},
        memory_budget::set_memory,
    },
    types::Mode,
};

impl LeaseTable {
    /// Checks each set by itself, and that the indexes list exactly these. Returns the memory that they count.
    pub(crate) fn check_sets(&self) -> Result<u64, Violation> {
        require(self.sets.is_empty() || self.version() >= SETS_VERSION, 6, || {
            format!("there are sets in format version {}", self.version())
        })?;
        let (mut held, mut wanted, mut memory) = (SetIndex::default(), SetIndex::default(), 0);
        for (token, entry) in &self.sets.leases {
            let (set, lease, id) = (&entry.set, &entry.lease, entry.lease.lease_id);
            let location = self.locations.get(&id);
            let is_right = location == Some(&LeaseLocation::SetHolder(lease.token)) && !set.is_any();
            require(is_right, 1, || format!("{id} holds {set:?}, but its location is {location:?}"))?;
            require(
                entry.asked_at_index <= lease.granted_at_index && lease.granted_at_index <= self.applied,
                7,
                || {
                    format!(
                        "{id} asked at {}, and was granted at {}",
                        entry.asked_at_index, lease.granted_at_index
                    )
                },
            )?;
            check_entry(id, (lease.ttl_ms, &lease.metadata, lease.mode, &lease.options), Some(set))?;
            held.insert(set, lease.mode, *token);
            memory += set_memory(set, &lease.owner.agent, lease.extra_bytes());
        }
        for (order, entry) in &self.sets.waiters {
            let (set, waiter, id) = (&entry.set, &entry.waiter, entry.waiter.lease_id);
            let location = self.locations.get(&id);
            require(location == Some(&LeaseLocation::SetWaiter(*order)), 2, || {
                format!("{id} waits for {set:?}, but its location is {location:?}")
            })?;
            require(*order <= self.applied, 7, || format!("{id} queued at {order}, after the last entry"))?;
            check_entry(id, (waiter.ttl_ms, &waiter.metadata, waiter.mode, &waiter.options), Some(set))?;
            wanted.insert(set, waiter.mode, *order);
            memory += set_memory(set, &waiter.owner.agent, waiter.extra_bytes());
        }
        require(held == self.sets.held, 1, || "the index of the held sets is wrong".to_owned())?;
        require(wanted == self.sets.wanted, 2, || "the index of the waiting sets is wrong".to_owned())?;
        Ok(memory)
    }

    /// Checks that no lease overlaps a set that excludes it (invariant 8).
    pub(crate) fn check_set_holders(&self) -> Result<(), Violation> {
        for (token, held) in &self.sets.leases {
            let is_itself = |blocker: Blocker<'_>| matches!(blocker, Blocker::Set(other) if other.lease.token == held.lease.token);
            for member in held.set.members() {
                // The first lease of a lane is checked for all, if they are shared like itself.
                let lane = self.sets.held.lane(member.name.as_str(), member.is_subtree);
                let first = lane.and_then(|lane| self.sets.leases.get(&lane.keys_from(0).next()?));
                let is_compatible = match first.filter(|first| first.lease.token.get() != *token) {
                    Some(first) => (first.lease.mode, held.lease.mode) == (Mode::Shared, Mode::Shared),
                    None => self.blockers(member, held.lease.mode).all(|(_, blocker)| is_itself(blocker)),
                };
                require(is_compatible, 8, || format!("another lease overlaps {member:?} of token {token}"))?;
            }
        }
        Ok(())
    }

    /// Checks that every waiter has something in its way. From [`SWEEP_VERSION`] on, that only holds when no sweep finds a grant.
    pub(crate) fn check_obstacles(&self) -> Result<(), Violation> {
        let plain =
            self.names.iter().filter_map(|(name, state)| Some(Demand::of_plain(name, state.queue.first()?)));
        for demand in plain.chain(self.sets.waiters.values().map(|waiter| Demand::of_set(waiter))) {
            require(self.free_choice(&demand, None).is_none(), 2, || format!("{demand:?} could be granted"))?;
        }
        Ok(())
    }

    /// Checks the rest of invariant 2: each waiter is listed under its name and its program.
    pub(crate) fn check_waiters(&self) -> Result<(), Violation> {
        let mut programs = ProgramIndex::default();
        if self.version() < SWEEP_VERSION {
            self.check_obstacles()?;
            self.all_leases().for_each(|lease| programs.add_lease(lease));
            self.all_waiters().for_each(|waiter| programs.add_waiter(waiter));
        }

        let queued = self.names.iter().filter(|(_, state)| state.queue.len() > 0).map(|(name, _)| name);
        require(queued.eq(self.queued_names.keys()), 2, || {
            "the names with a queue are listed wrongly".to_owned()
        })?;
        require(programs == self.programs, 2, || {
            "the leases and waiters of the programs are wrong".to_owned()
        })
    }
}
