//! The table's side of the leader's sweep (`sweep/`): when one is due, and how its result is applied.
//!
//! A sweep may be late, or wrong. So a [`Grant`](crate::state_machine::Command::Grant) gets every check of an ordinary grant, except
//! the order among sets. At worst it lets a request pass a waiter, and it never gives a name two holders (rule L1).

use super::SWEEP_VERSION;
use crate::{
    state_machine::{Event, LeaseTable, Outcome, apply::ApplyContext},
    types::{LeaseId, limits::EXPIRE_MAX},
};

/// The maximum number of waiters in a `Grant`. It takes no more room in the log than an `Expire`.
pub(super) const GRANTS_MAX: usize = EXPIRE_MAX;
/// The maximum number of their names.
pub(super) const GRANT_NAMES_MAX: usize = 4_096;

impl LeaseTable {
    /// The index of the last change after which a sweep may find a grant. 0 if there was none. The leader sweeps whenever it changes.
    pub(crate) fn sweep_due_at(&self) -> u64 {
        self.sets.sweep_due_at
    }

    /// The last change may have left a waiter that can be granted.
    pub(in crate::state_machine) fn ask_for_sweep(&mut self) {
        if self.waiter_count > 0 && self.version() >= SWEEP_VERSION {
            self.sets.sweep_due_at = self.applied;
        }
    }

    /// Whether an event can change who waits for whom. Most are about a plain name that nobody waits for.
    pub(in crate::state_machine) fn concerns_waiters(&self, event: &Event) -> bool {
        match event {
            Event::Granted { name, set: None, from_queue: false, .. }
            | Event::Ended { name, set: None, .. } => self.waiter_count(name) > 0,
            _ => true,
        }
    }

    /// Applies `Grant`.
    pub(in crate::state_machine) fn grant_swept(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        grants: &[(LeaseId, u16)],
    ) -> Outcome {
        let is_valid = self.version() >= SWEEP_VERSION && grants.len() <= GRANTS_MAX;
        let mut names_left = GRANT_NAMES_MAX;

        // The sweep has counted on each grant for the later ones. After a failure, those could overtake the waiter.
        let is_complete = is_valid
            && grants.iter().all(|(id, choice)| self.grant_if_possible(ctx, id, *choice, &mut names_left));

        // A grant can close a circle, and the sweep has not seen the latest waiters.
        self.ask_for_sweep();
        Outcome::Swept { is_complete }
    }

    /// False if the lease id still waits afterwards.
    fn grant_if_possible(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        id: &LeaseId,
        choice: u16,
        names_left: &mut usize,
    ) -> bool {
        let Some(demand) = self.demand_of(id) else { return true };
        let Some(left) = names_left.checked_sub(demand.members().len()) else { return false };
        *names_left = left;

        let is_first = |name| {
            self.names
                .get(name)
                .and_then(|state| state.queue.first())
                .is_some_and(|first| first.lease_id == *id)
        };
        let Some(members @ [first, ..]) = demand.choices().nth(choice.into()) else { return false };
        if !demand.plain_name().is_none_or(is_first) || self.is_blocked(members, demand.mode) {
            return false;
        }
        self.grant_from_queue(ctx, &demand, &first.name);
        true
    }
}
