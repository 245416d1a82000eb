//! **Frozen:** who is granted by an entry of formats 4 to 6. Only such entries come here.
//!
//! In those formats, `apply` itself searches for the waiters that may pass others. Their logs don't say who was granted, and one
//! other decision would shift all later tokens. So nothing here may change a result, not even the order of a search that gives
//! up. `src/state_machine/tests/old_logs.rs` compares it with release 0.2.0.
//!
//! The rule is that of `../sweep/`. It is applied to a request when it arrives, and when something that overlaps it ends. A new
//! waiter can also close a circle for others: then it is applied to the waiters that the new one waits for.
//!
//! | question | file |
//! | --- | --- |
//! | Who gets a turn? | this one |
//! | Does a request pass the waiters ahead? | `passing.rs` |
//! | Does a waiter wait for a request? | `search.rs` |

mod passing;
mod program_index;
mod search;

use std::collections::BTreeSet;

pub(in crate::state_machine) use self::program_index::ProgramIndex;
use self::search::EarlierHolders;
use super::{Demand, Freed, Lane, SWEEP_VERSION};
use crate::{
    state_machine::{LeaseTable, apply::ApplyContext},
    types::{LeaseId, Mode, Name, SetMember},
};

/// From this format version on, only a waiter that something was in the way of gets a turn at its end: a shared set gives none to
/// shared sets, and a waiter for any one name gets one only if it can have the freed name. A set also takes shortcuts in its
/// searches, so it passes some waiters at which it gave up before.
const LESS_WORK_VERSION: u8 = 6;

/// A line of waiters.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Line {
    /// The plain queue of a name.
    Queue(Name),
    /// The sets that contain this member.
    Sets { member: SetMember, only_exclusive: bool },
    /// One set alone.
    Set,
}

/// The next waiter of each line, by its place in the log.
type Turns = BTreeSet<(u64, Line)>;

fn next_in_line(lane: Lane<'_>, only_exclusive: bool, from: u64) -> Option<(u64, Line)> {
    let mode = if only_exclusive { Mode::Shared } else { Mode::Exclusive };
    let order = lane.conflicting_from(from, mode).next()?;
    Some((order, Line::Sets { member: lane.member(), only_exclusive }))
}

impl LeaseTable {
    /// Gives a turn to all waiters that overlap these names and subtrees.
    pub(super) fn give_old_turns(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        freed: impl IntoIterator<Item = Freed>,
    ) {
        let mut turns = Turns::new();
        for freed in freed {
            let only_exclusive = self.version() >= LESS_WORK_VERSION && freed.by_shared_set;
            self.add_turns(&mut turns, &freed.member, only_exclusive, 0);
        }
        self.take_turns(ctx, turns);
    }

    /// Gives a turn to the waiters for which this new one may have closed a circle. Does nothing in later formats.
    pub(in crate::state_machine) fn give_old_turns_on_circle(
        &mut self,
        ctx: &mut ApplyContext<'_>,
        new: &LeaseId,
    ) {
        if self.version() >= SWEEP_VERSION || self.sets.waiters.is_empty() {
            return;
        }
        let Some(new) = self.demand_of(new).filter(|new| self.programs.has_leases(&new.program)) else {
            return;
        };

        let mut turns = Turns::new();
        if !self.queued_names.is_empty() {
            let awaited =
                self.awaited_by(&new, false).waiters.into_iter().filter_map(|id| self.demand_of(&id));
            turns.extend(awaited.filter_map(|one| Some((one.order, Line::Queue(one.plain_name()?.clone())))));
        }

        let awaited = self.awaited_by(&new, true);
        if awaited.programs.contains(&new.program) {
            let awaited = awaited.waiters.iter().filter_map(|id| self.demand_of(id));
            turns.extend(awaited.filter(|one| one.plain_name().is_none()).map(|set| (set.order, Line::Set)));
        }
        self.take_turns(ctx, turns);
    }

    /// Adds the waiters that overlap this member, from this place in the log on.
    fn add_turns(&self, turns: &mut Turns, member: &SetMember, only_exclusive: bool, from: u64) {
        for (name, queue) in self.queues_in(member) {
            let first = queue.first().map(|first| first.queued_at_index).filter(|order| *order >= from);
            turns.extend(first.map(|order| (order, Line::Queue(name.clone()))));
        }
        turns.extend(
            self.sets.wanted.overlapping(member).filter_map(|lane| next_in_line(lane, only_exclusive, from)),
        );
    }

    fn take_turns(&mut self, ctx: &mut ApplyContext<'_>, mut turns: Turns) {
        let (mut earlier, mut last_set) = (Some(EarlierHolders::new()), None);
        while let Some((order, line)) = turns.pop_first() {
            let next = order.saturating_add(1);
            let has_turn = match &line {
                Line::Queue(_) | Line::Set => true,
                // The rest of the line has no chance either.
                Line::Sets { member, .. } if self.is_closed(member, order) => false,
                Line::Sets { member, only_exclusive } => {
                    let lane = self.sets.wanted.lane(member.name.as_str(), member.is_subtree);
                    let behind = lane.and_then(|lane| next_in_line(lane, *only_exclusive, next));
                    turns.extend(behind.filter(|(behind, _)| *behind > order));
                    self.has_turn_at(member, order, &mut earlier)
                }
            };

            let demand = match line {
                Line::Queue(name) => {
                    let first = self.names.get(&name).and_then(|state| state.queue.first());
                    first
                        .filter(|first| first.queued_at_index == order)
                        .map(|first| Demand::of_plain(&name, first))
                }
                // A set may be in several lines.
                _ if !has_turn || last_set.replace(order) == Some(order) => None,
                _ => self.sets.waiters.get(&order).map(|set| Demand::of_set(set)),
            };
            let Some(demand) = demand else { continue };
            let Some([first, ..]) = self.passable_choice(&demand, &mut earlier) else { continue };

            // A lease on a whole set is in the way of everything that its waiter was. Other grants give further turns.
            let frees_names = demand.plain_name().is_some() || demand.is_any() || !self.has_next_token();
            self.grant_from_queue(ctx, &demand, &first.name);
            if frees_names {
                demand.members().iter().for_each(|member| self.add_turns(&mut turns, member, false, next));
            }
        }
    }

    /// False for a waiter for any one name that can't have this one.
    fn has_turn_at(&self, member: &SetMember, order: u64, earlier: &mut Option<EarlierHolders>) -> bool {
        let any = self.sets.waiters.get(&order).filter(|waiter| waiter.set.is_any());
        let Some(demand) = any.filter(|_| self.version() >= LESS_WORK_VERSION).map(|any| Demand::of_set(any))
        else {
            return true;
        };
        let member = std::slice::from_ref(member);
        !self.is_blocked(member, demand.mode) && self.passes(member, &demand, earlier)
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
}
