//! Finds out whether a waiter waits for a request, directly or through others. `passing.rs` has the rule that needs this.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::ControlFlow::{self, Break, Continue},
};

use crate::{
    state_machine::{
        LeaseTable,
        sets::{Demand, programs::Program},
    },
    types::{LeaseId, Mode, SetMember},
};

/// A search for a set gives up after this many leases and waiters, and the set keeps its place. One for a plain request goes
/// to the end, because a deadlock depends on it.
const SET_SEARCH_STEPS_MAX: usize = 4_096;
/// A short way leads through this many waiters at most, and looks at this many leases of each. Like the limit above, both decide
/// which sets pass, so they are part of the format.
const SHORT_WAY_WAITERS_MAX: usize = 6;
const SHORT_WAY_LEASES_MAX: usize = 128;

/// The programs and waiters that a waiter waits for.
#[derive(Debug, Default)]
pub(super) struct Awaited {
    pub(super) programs: BTreeSet<Program>,
    pub(super) waiters: BTreeSet<LeaseId>,
}

/// What a search looks for. A waiter that waits for a part of it waits for the request.
#[derive(Debug)]
pub(super) struct Goal<'a> {
    /// The program of the request.
    pub(super) program: &'a Program,
    /// The request itself, and the waiters that are known to wait for it.
    pub(super) waiters: BTreeSet<LeaseId>,
}

/// A search has reached its [`Goal`].
struct Found;

/// For each waiter that was to be passed in one round of turns: the program of the first set in its way that asked before it. A short
/// way begins there, so this changes results. A new request goes without.
pub(in crate::state_machine::sets) type EarlierHolders = BTreeMap<LeaseId, Option<Program>>;

impl LeaseTable {
    /// Whether a [`Search`] from this waiter finds the goal.
    pub(super) fn search(&self, waiter: Demand, is_for_set: bool, goal: &Goal<'_>) -> bool {
        Search::new(self, is_for_set, Some(goal)).run(waiter).is_break()
    }

    /// Follows one way from a waiter, and returns whether that leads to a lease of this program. Where few programs have many
    /// waiters, nearly every way does, and a [`Search`] would first collect them all.
    pub(super) fn has_short_way(
        &self,
        from: &Demand,
        is_for_set: bool,
        goal: &Program,
        earlier: &mut Option<EarlierHolders>,
    ) -> bool {
        // Thousands of sets may have passed this waiter, and hide the one that they have passed it for.
        let find_earlier_holder = || {
            let mut sets =
                from.members().iter().flat_map(|member| self.blocking_sets(member, from.search_mode()));
            sets.find_map(|(_, set)| set.program(from.order))
        };
        let known = earlier.as_mut().filter(|_| is_for_set);
        let mut earlier_holder =
            known.and_then(|known| known.entry(from.lease_id).or_insert_with(find_earlier_holder).clone());

        let (mut waiter, mut asked_max) = (from.clone(), asked_max(from, is_for_set));
        for step in 0..SHORT_WAY_WAITERS_MAX {
            let holders = waiter.members().iter().flat_map(|member| {
                self.blockers(member, waiter.search_mode())
                    .map_while(|(_, blocker)| blocker.program(asked_max))
            });

            // The way goes on at a waiter of a holder, each time at another one. Without that, it goes back in the log.
            let mut of_holder = None;
            for program in earlier_holder.take().into_iter().chain(holders).take(SHORT_WAY_LEASES_MAX) {
                if program == *goal {
                    return true;
                }
                of_holder = of_holder.or_else(|| self.programs.waiters_of(&program).nth(step));
            }
            if of_holder.is_some() {
                asked_max = u64::MAX;
            }
            let ahead = || self.first_waiter_ahead(waiter.members(), &waiter).map(|(_, ahead)| ahead);
            let Some(next) = of_holder.and_then(|id| self.demand_of(&id)).or_else(ahead) else { break };
            waiter = next;
        }
        false
    }

    /// Everything that a waiter waits for.
    pub(super) fn awaited_by(&self, waiter: &Demand, is_for_set: bool) -> Awaited {
        Search::new(self, is_for_set, None).run(waiter.clone()).continue_value().unwrap_or_default()
    }
}

/// A set doesn't pass a waiter for the sake of a set that asked later, or sets could starve that waiter.
fn asked_max(passed: &Demand, is_for_set: bool) -> u64 {
    if is_for_set { passed.order } else { u64::MAX }
}

/// Walks from a waiter to everything that it waits for, the nearest first. Each step breaks off if it has found the goal.
struct Search<'a> {
    table: &'a LeaseTable,
    is_for_set: bool,
    goal: Option<&'a Goal<'a>>,
    steps_left: usize,
    seen: Awaited,
    /// The waiters to go on from, each with the last index at which a set in its way may have asked.
    waiters: VecDeque<(Demand, u64)>,
    programs: VecDeque<Program>,
    queued: BTreeSet<(LeaseId, u64)>,
    /// For a member, a mode (whether it is shared) and such an index: up to which index its waiters were visited. So the waiters
    /// of one name don't visit each other again and again.
    visited: BTreeMap<(SetMember, bool, u64), u64>,
}

impl<'a> Search<'a> {
    fn new(table: &'a LeaseTable, is_for_set: bool, goal: Option<&'a Goal<'a>>) -> Self {
        Self {
            table,
            is_for_set,
            goal,
            steps_left: if is_for_set { SET_SEARCH_STEPS_MAX } else { usize::MAX },
            seen: Awaited::default(),
            waiters: VecDeque::new(),
            programs: VecDeque::new(),
            queued: BTreeSet::new(),
            visited: BTreeMap::new(),
        }
    }

    /// Everything that this waiter waits for. It breaks off if the goal is among it.
    fn run(mut self, from: Demand) -> ControlFlow<Found, Awaited> {
        let asked_max = asked_max(&from, self.is_for_set);
        self.reach_waiter(from, asked_max)?;

        while self.steps_left > 0 {
            if let Some((waiter, asked_max)) = self.waiters.pop_front() {
                for member in waiter.members() {
                    self.visit(&waiter, member, waiter.search_mode(), asked_max)?;
                }
            } else if let Some(program) = self.programs.pop_front() {
                let table = self.table;
                let waiters = table.programs.waiters_of(&program).filter_map(|id| table.demand_of(&id));
                for waiter in waiters.take(self.steps_left) {
                    self.reach_waiter(waiter, u64::MAX)?;
                }
            } else {
                break;
            }
        }
        Continue(self.seen)
    }

    /// Goes to what one member of a waiter waits for.
    fn visit(
        &mut self,
        waiter: &Demand,
        member: &SetMember,
        mode: Mode,
        asked_max: u64,
    ) -> ControlFlow<Found> {
        let table = self.table;
        let is_shared = mode == Mode::Shared;
        let key = (member.clone(), is_shared, asked_max);
        let visited = self.visited.get(&key).copied();
        self.visited.insert(key, visited.unwrap_or(0).max(waiter.order));

        // Before the leases, which can be many: an earlier waiter is often known to wait for the goal.
        for (_, set) in
            table.sets_ahead(member, mode, visited.unwrap_or(0)..waiter.order).take(self.steps_left)
        {
            self.reach_waiter(Demand::of_set(set), asked_max)?;
        }

        if visited.is_none() {
            for (_, blocker) in table.blockers(member, mode).take(self.steps_left) {
                self.steps_left = self.steps_left.saturating_sub(1);
                if let Some(program) = blocker.program(asked_max) {
                    self.reach_program(program)?;
                }
            }
        }

        for (name, first) in table.queues_ahead(member, waiter).take(self.steps_left) {
            self.reach_waiter(Demand::of_plain(name, first), asked_max)?;
            // The others in the queue are not visited. They wait for no more than an exclusive waiter in this place would.
            if is_shared {
                self.visit(waiter, &SetMember::plain(name), Mode::Exclusive, asked_max)?;
            }
        }
        Continue(())
    }

    fn reach_program(&mut self, program: Program) -> ControlFlow<Found> {
        if self.goal.is_some_and(|goal| *goal.program == program) {
            return Break(Found);
        }
        if self.seen.programs.insert(program.clone()) {
            self.programs.push_back(program);
        }
        Continue(())
    }

    fn reach_waiter(&mut self, waiter: Demand, asked_max: u64) -> ControlFlow<Found> {
        if self.goal.is_some_and(|goal| goal.waiters.contains(&waiter.lease_id)) {
            return Break(Found);
        }
        self.steps_left = self.steps_left.saturating_sub(1);
        self.seen.waiters.insert(waiter.lease_id);
        if self.queued.insert((waiter.lease_id, asked_max)) {
            self.waiters.push_back((waiter, asked_max));
        }
        Continue(())
    }
}
