//! When a request passes the earlier waiters in its way: only if each waits for it.

use std::collections::BTreeSet;

use super::{
    LESS_WORK_VERSION,
    search::{EarlierHolders, Goal},
};
use crate::{
    state_machine::{LeaseTable, sets::Demand},
    types::SetMember,
};

impl LeaseTable {
    /// The members that a request can be granted now: all, or one of them if it asks for any.
    pub(in crate::state_machine::sets) fn passable_choice<'a>(
        &self,
        demand: &'a Demand,
        earlier: &mut Option<EarlierHolders>,
    ) -> Option<&'a [SetMember]> {
        demand
            .choices()
            .find(|members| !self.is_blocked(members, demand.mode) && self.passes(members, demand, earlier))
    }

    /// Whether each earlier waiter in the way of these members waits for the request.
    pub(super) fn passes(
        &self,
        members: &[SetMember],
        demand: &Demand,
        earlier: &mut Option<EarlierHolders>,
    ) -> bool {
        if self.first_waiter_ahead(members, demand).is_none() {
            return true;
        }
        if !self.can_be_awaited(demand) {
            return false;
        }

        // Shortcuts lead further than a search that gives up, so a set takes none in an older format.
        let is_for_set = demand.plain_name().is_none();
        let takes_shortcuts = !is_for_set || self.version() >= LESS_WORK_VERSION;
        let mut goal = Goal { program: &demand.program, waiters: BTreeSet::from([demand.lease_id]) };
        for waiter in members.iter().flat_map(|member| self.waiters_to_pass(member, demand, takes_shortcuts))
        {
            let from = waiter.lease_id;
            let waits = goal.waiters.contains(&from)
                || (takes_shortcuts && self.has_short_way(&waiter, is_for_set, goal.program, earlier))
                || self.search(waiter, is_for_set, &goal);
            if !waits {
                return false;
            }
            goal.waiters.insert(from);
        }
        true
    }

    /// The earlier waiters that conflict with this member. A plain queue counts as its first waiter. With shortcuts, a line of sets
    /// ends at its first exclusive one, for which the rest waits.
    fn waiters_to_pass<'a>(
        &'a self,
        member: &'a SetMember,
        demand: &'a Demand,
        takes_shortcuts: bool,
    ) -> impl Iterator<Item = Demand> {
        let queues = self.queues_ahead(member, demand).map(|(name, first)| Demand::of_plain(name, first));
        let sets = self.sets.wanted.overlapping(member).flat_map(move |lane| {
            let last = lane.first_exclusive().filter(|_| takes_shortcuts).unwrap_or(u64::MAX);
            lane.conflicting_from(0, demand.mode)
                .take_while(move |order| *order < demand.order && *order <= last)
        });
        queues.chain(sets.filter_map(|order| Some(Demand::of_set(self.sets.waiters.get(&order)?))))
    }

    /// False if nothing waits for a request: its program has no lease, and no later waiter overlaps it.
    fn can_be_awaited(&self, demand: &Demand) -> bool {
        let has_later_waiter = |member: &SetMember| {
            let mut last_waiters = self.queues_in(member).filter_map(|(_, queue)| queue.last());
            last_waiters.any(|last| last.queued_at_index > demand.order)
                || self
                    .sets
                    .wanted
                    .overlapping(member)
                    .any(|lane| lane.count_below(demand.order.saturating_add(1)) < lane.len())
        };
        self.programs.has_leases(&demand.program) || demand.members().iter().any(has_later_waiter)
    }
}
