//! How many names `apply` handles for a command. The leader fills its entries by that number, so that renewals get in between.
//!
//! No result depends on it.

use super::turns::TURN_NAMES_MAX;
use crate::{
    state_machine::{Command, LeaseLocation, LeaseTable},
    types::{LeaseId, NameSet, SetMember},
};

impl LeaseTable {
    /// At least 1. Counting stops at about `max`, because it is work, too.
    pub(crate) fn names_of(&self, command: &Command, max: usize) -> usize {
        match command {
            Command::Release { lease_id, .. } | Command::Cancel { lease_id } => self.names_of_end(lease_id),
            _ => command
                .acquire()
                .and_then(|acquire| acquire.set.as_ref())
                .map_or(1, |set| self.names_in_set(set, max)),
        }
    }

    /// The same for the end of a lease or a waiter: its own names, and those of the first set that waits for each.
    pub(crate) fn names_of_end(&self, id: &LeaseId) -> usize {
        if self.sets.is_empty() {
            return 1;
        }

        let set = match self.locations.get(id) {
            Some(LeaseLocation::Holder(name, _) | LeaseLocation::Waiter(name, _)) => {
                return 1 + self.names_of_turn(&SetMember::plain(name));
            }
            Some(LeaseLocation::SetHolder(token)) => self.set_with_token(*token),
            Some(LeaseLocation::SetWaiter(order)) => self.sets.waiters.get(order).map(|waiter| &waiter.set),
            None => None,
        };
        set.map_or(1, |set| {
            let turns = set.members().iter().map(|member| self.names_of_turn(member));
            set.len() + turns.sum::<usize>().min(TURN_NAMES_MAX)
        })
    }

    fn names_of_turn(&self, freed: &SetMember) -> usize {
        let first =
            self.sets.wanted.covering(freed.name.as_str()).filter_map(|lane| lane.keys_from(0).next());
        first.filter_map(|order| self.sets.waiters.get(&order)).map(|waiter| waiter.set.len()).sum()
    }

    /// A subtree also counts as the names in use below it, which its check may look at.
    fn names_in_set(&self, set: &NameSet, max: usize) -> usize {
        let below = set.members().iter().flat_map(|member| self.names_below(member));
        set.len() + below.take(max.saturating_sub(set.len())).count()
    }
}
