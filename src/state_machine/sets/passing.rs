//! When a request passes an earlier waiter: only if that one waits for it.
//!
//! # The problem
//!
//! A waiter holds nothing, and nobody overtakes it. So sets neither deadlock nor starve each other. But a program that holds
//! `a` and asks for the free `b` would wait behind a set `{a, b}`, which waits for the program.
//!
//! # The rule
//!
//! A waiter *waits for* the leases and the earlier waiters that conflict with it. A lease *waits for* every waiter of its
//! [`Program`], which may need that grant before it releases anything. A request that no lease and no lock delay excludes is
//! granted if each earlier waiter in its way waits for it, directly or through others.
//!
//! Plain waiters for one name never pass each other. If the second one closes a circle, the first one is on the circle too, and
//! goes first.
//!
//! The rule is applied to a request when it arrives, and when something that overlaps it ends (`turns.rs`). A new waiter can
//! also close a circle for others: then it is applied to the waiters that the new one waits for. A circle that a grant closes
//! doesn't count, because a program that takes its leases one after another has no waiter at that moment.
//!
//! # Why programs that take plain names in one order never deadlock
//!
//! Suppose that nothing can go on. Take a group of waiters that wait only for each other. Waiters alone form no circle, so some
//! of them belong to programs that hold names. Take the one that asks for the last name in the programs' order. No program in
//! the group holds that name, because it would ask for a later one. So only waiters are in the way of the first in its queue.
//! They are in the group, so they wait for it, and the rule grants it.
//!
//! # Which starvation remains
//!
//! A set doesn't pass a waiter for the sake of a set that asked later than that waiter. So sets pass it only as long as the
//! sets from before it last, and never starve it. A plain request has no such limit, or programs that release one name after
//! they have taken the next could deadlock. So a set waits as long as one program holds plain names in its way without a
//! break. In return, a program that asks for a set while it holds only sets that have passed a waiter can deadlock with that
//! waiter.
//!
//! `src/state_machine/tests/interleavings.rs` checks all of this in every order of events.
//!
//! # Rejected alternatives
//!
//! - *Strict order.* It deadlocks a program that takes two plain names while a set waits for both.
//! - *Letting every plain request pass.* That starves sets.
//! - *Letting every holder of any lease pass.* In a fleet, each process holds something.
//! - *Passing after a timeout.* That needs a clock, and makes each such case a pause.

use std::collections::BTreeSet;

use super::{
    LESS_WORK_VERSION,
    conflicts::{Demand, Reach},
    search::{Findings, Goal},
};
use crate::{
    runtime::injected_bug::injected,
    state_machine::LeaseTable,
    types::{LeaseId, Name, SetMember},
};

impl LeaseTable {
    /// The members that a request can be granted now: all, or one of them if it asks for any.
    pub(super) fn grantable<'a>(
        &self,
        demand: &'a Demand,
        findings: &mut Findings,
    ) -> Option<&'a [SetMember]> {
        demand
            .choices()
            .find(|members| !self.is_blocked(members, demand.mode) && self.passes(members, demand, findings))
    }

    /// Whether the sets allow a plain request, which the holders and the queue of its name do.
    pub(crate) fn sets_allow(&self, demand: &Demand) -> bool {
        self.grantable(demand, &mut Findings::default()).is_some()
    }

    /// Whether each earlier waiter in the way of these members waits for the request.
    pub(super) fn passes(&self, members: &[SetMember], demand: &Demand, findings: &mut Findings) -> bool {
        if self.first_waiter_ahead(members, demand).is_none() {
            return true;
        }
        injected!(NoPassing => return false);
        if !self.can_be_awaited(demand) {
            return false;
        }

        // Replicas know different barriers and failures, so these count only where no search could succeed. A new request is no
        // waiter yet. If it is the first of its program, barriers may wait for it.
        let respects_barriers = self.programs.has_waiters(&demand.program);
        let is_for_set = demand.plain_name().is_none();
        let mut goal = Goal { program: &demand.program, waiters: BTreeSet::from([demand.lease_id]) };
        let is_hopeless =
            self.waiters_ahead(members, demand, Reach::FirstExclusive).find_map(|(_, waiter)| {
                if respects_barriers && self.programs.is_barrier(waiter.lease_id) {
                    return Some(true);
                }
                findings.ruling_out(waiter.lease_id, is_for_set, &goal).map(|seen| seen.is_complete)
            });
        if is_hopeless == Some(true) {
            return false;
        }

        // Shortcuts lead further than a search that gives up, so a set takes none in an older format.
        let takes_shortcuts = !is_for_set || self.version() >= LESS_WORK_VERSION;
        let reach = if takes_shortcuts { Reach::FirstExclusive } else { Reach::WholeLine };
        for (_, waiter) in self.waiters_ahead(members, demand, reach) {
            let from = waiter.lease_id;
            let waits = goal.waiters.contains(&from)
                || (takes_shortcuts && self.has_short_way(&waiter, is_for_set, goal.program, findings))
                || self.search(waiter, is_for_set, &goal, findings);
            if !waits {
                return false;
            }
            goal.waiters.insert(from);
        }
        true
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

    /// The plain waiters for which a new waiter may have closed a circle: their place in the log, and their name.
    pub(super) fn held_back_for(&self, new: &Demand) -> Vec<(u64, Name)> {
        if self.sets.held_back.names.is_empty() || !self.programs.has_leases(&new.program) {
            return Vec::new();
        }
        let awaited = self.awaited_by(new, false);
        let held_back = |id: &LeaseId| {
            let demand = self.demand_of(id)?;
            let name = demand.plain_name().filter(|name| self.sets.held_back.names.contains(*name))?;
            Some((demand.order, name.clone()))
        };
        awaited.waiters.iter().filter_map(held_back).collect()
    }

    /// The same for waiting sets.
    pub(super) fn sets_held_back_for(&self, new: &Demand) -> Vec<u64> {
        if !self.sets.held_back.may_have_sets() || !self.programs.has_leases(&new.program) {
            return Vec::new();
        }
        let awaited = self.awaited_by(new, true);
        let closes_circle = awaited.programs.contains(&new.program);
        if !closes_circle {
            return Vec::new();
        }

        let sets = awaited
            .waiters
            .iter()
            .filter_map(|id| self.demand_of(id))
            .filter(|one| one.plain_name().is_none());
        sets.map(|set| set.order).filter(|order| self.sets.held_back.may_have_set(*order)).collect()
    }
}
