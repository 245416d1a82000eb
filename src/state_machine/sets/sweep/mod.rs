//! The leader's *sweep*: finds every waiter that can be granted, outside `apply`, in time that is linear in the queue.
//!
//! # The problem
//!
//! A waiter holds nothing, and nobody overtakes it. So sets neither deadlock nor starve each other. But a program that holds
//! `a` and asks for the free `b` would wait behind a set `{a, b}`, which waits for the program. To see that takes a search through
//! all waiters, and `apply` shares its thread with the renewals.
//!
//! # The rule
//!
//! A waiter *waits for* the leases and the earlier waiters that conflict with it. A lease *waits for* every waiter of its
//! [`Program`](super::programs::Program), which may need that grant before it releases anything. A request that no lease and no lock
//! delay excludes is granted if each earlier waiter in its way waits for it, directly or through others. Then they are on a *circle*:
//! in one strongly connected component of that graph.
//!
//! Plain waiters for one name never pass each other. If the second one closes a circle, the first one is on the circle too, and
//! goes first.
//!
//! | step | file |
//! | --- | --- |
//! | copy the waiters, and the leases in their way | `copy.rs` |
//! | build the graph | `lines.rs` |
//! | find its components | `graph.rs` |
//! | go through the waiters in order | this one |
//! | propose the grants | `src/agent/lessor/sweeper.rs` |
//! | check and apply them | `../grants.rs` |
//!
//! The log has the grants and not their reasons. So this rule is no part of the format.
//!
//! # Why programs that take plain names in one order never deadlock
//!
//! Suppose that nothing can go on. Take a group of waiters that wait only for each other. Waiters alone form no circle, so some
//! of them belong to programs that hold names. Take the one that asks for the last name in the programs' order. No program in
//! the group holds that name, because it would ask for a later one. So only waiters are in the way of the first in its queue.
//! They are in the group, so they wait for it. A sweep follows the last change, never gives up, and grants it.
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
//! - *Passing only a waiter that the own program blocks directly.* That misses chains of programs.
//! - *Letting every plain request pass.* That starves sets.
//! - *Letting every holder of any lease pass.* In a fleet, each process holds something.
//! - *Passing after a timeout.* That makes each such case a pause.
//! - *Searching in `apply`, with limits and caches.* A search that gives up leaves a deadlock, and some pattern defeats each cache.

mod copy;
mod graph;
mod lines;

use std::{collections::BTreeMap, ops::Deref};

#[cfg(test)]
pub(in crate::state_machine) use self::graph::Graph;
use self::{
    copy::Queues,
    lines::{Lines, Request, WaitGraph},
};
use super::{
    Demand,
    grants::{GRANT_NAMES_MAX, GRANTS_MAX},
};
use crate::{
    runtime::injected_bug::injected,
    state_machine::{Command, LeaseTable, Verdict},
    types::{LeaseId, Mode},
};

/// The result of a sweep.
#[derive(Debug)]
pub(crate) struct Sweep {
    /// The index of the table at its beginning.
    pub(crate) index: u64,
    /// In the order of the log: each waiter, its choice, and the number of its names.
    grants: Vec<(LeaseId, u16, usize)>,
    /// One for each new request.
    pub(crate) verdicts: Vec<Verdict>,
}

impl Sweep {
    /// Sweeps a table, and judges each of these requests that don't wait as if it were the last waiter.
    ///
    /// It calls `read` for each slice of its copy, so the table can change meanwhile.
    pub(crate) fn run<T: Deref<Target = LeaseTable>>(read: impl Fn() -> T, new: &[Demand]) -> Self {
        let queues = Queues::copy(read, new);
        let lines = Lines::new(&queues, new);
        let graph = WaitGraph::new(&queues, &lines);
        let components = graph.edges.components();

        let mut taken = Taken::new(&lines);
        let mut circles = Circles::new(&lines, &graph, components.of_node.clone());
        let (mut grants, mut remaining) = (Vec::new(), Vec::new());
        for (waiter, (request, &node)) in queues.waiters.iter().zip(lines.waiters.iter().zip(&graph.waiters))
        {
            if let Some((choice, members)) = circles.first_choice(&taken, request, components.of_node[node]) {
                taken.add_lease(members, request.mode);
                grants.push((waiter.lease_id, choice, request.members.len()));
            } else {
                taken.add_waiter(request);
                circles.add_waiter(request, node, waiter.order);
                remaining.push((request, node, waiter.order));
            }
        }

        // Only the leases of its program wait for a new request. So it is on a circle with everything that reaches that program.
        let mut by_program: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (at, demand) in new.iter().enumerate() {
            by_program.entry(graph.programs.get(&demand.program)).or_default().push(at);
        }
        let mut verdicts = vec![Verdict::Stays; new.len()];
        for (program, requests) in by_program {
            let reaches = components.reaching(&graph.edges, program.copied());
            let mut circles = Circles::new(&lines, &graph, reaches.into_iter().map(u32::from).collect());
            remaining.iter().for_each(|&(request, node, order)| circles.add_waiter(request, node, order));

            for at in requests {
                if let Some((choice, _)) = circles.first_choice(&taken, &lines.new[at], true.into()) {
                    verdicts[at] = Verdict::Passes { choice };
                }
            }
        }
        Self { index: queues.index, grants, verdicts }
    }

    /// The commands with its grants. Propose each only after the one before it was complete.
    pub(crate) fn commands(&self) -> impl Iterator<Item = Command> {
        let mut rest = self.grants.iter().peekable();
        std::iter::from_fn(move || {
            let (mut grants, mut names_left) = (Vec::new(), GRANT_NAMES_MAX);
            while grants.len() < GRANTS_MAX
                && let Some(&(id, choice, names)) = rest.next_if(|(.., names)| *names <= names_left)
            {
                names_left -= names;
                grants.push((id, choice));
            }
            (!grants.is_empty()).then_some(Command::Grant { swept_at: self.index, grants })
        })
    }
}

/// What no request passes: the leases, with the grants so far, and the plain queue of its own name.
struct Taken<'a> {
    lines: &'a Lines,
    /// For each line: the mode of its first lease, and the number of leases.
    leases: Vec<Option<(Mode, usize)>>,
    /// For each member: whether a plain request waits for it.
    has_queue: Vec<bool>,
}

impl<'a> Taken<'a> {
    fn new(lines: &'a Lines) -> Self {
        let mut taken =
            Self { lines, leases: vec![None; lines.len()], has_queue: vec![false; lines.member_count()] };
        lines.leases.iter().for_each(|lease| taken.add_lease(&lease.members, lease.mode));
        taken
    }

    fn add_lease(&mut self, members: &[usize], mode: Mode) {
        for line in self.lines.joined(members, mode) {
            self.leases[line].get_or_insert((mode, 0)).1 += 1;
        }
    }

    fn add_waiter(&mut self, request: &Request) {
        if let Some(member) = request.plain_member() {
            self.has_queue[member] = true;
        }
    }

    fn admits(&self, line: usize, mode: Mode) -> bool {
        self.leases[line].is_none_or(|(held, count)| mode.is_compatible(held, count))
    }
}

/// The waiters of a line so far.
#[derive(Clone, Copy)]
enum Ahead {
    Nobody,
    /// All are on this circle. A set passes them only if each waits for a lease on it that is no later set.
    OnCircle {
        circle: u32,
        admits_sets: bool,
    },
    OnSeveralCircles,
}

/// Who may pass the waiters that stay in their lines.
struct Circles<'a> {
    lines: &'a Lines,
    of_node: Vec<u32>,
    /// For each node: the index at which the earliest lease has asked that is on its circle, and that it reaches through no program.
    earliest_lease: Vec<u64>,
    /// For each line.
    ahead: Vec<Ahead>,
}

impl<'a> Circles<'a> {
    fn new(lines: &'a Lines, graph: &WaitGraph<'_>, of_node: Vec<u32>) -> Self {
        // Only programs have edges to later nodes, so one pass is enough.
        let mut earliest_lease = graph.asked_at.clone();
        for node in graph.programs.len()..of_node.len() {
            for next in graph.edges.successors(node).filter(|next| of_node[*next] == of_node[node]) {
                earliest_lease[node] = earliest_lease[node].min(earliest_lease[next]);
            }
        }
        Self { lines, of_node, earliest_lease, ahead: vec![Ahead::Nobody; lines.len()] }
    }

    fn add_waiter(&mut self, request: &Request, node: usize, order: u64) {
        let (own, is_passable) = (self.of_node[node], self.earliest_lease[node] <= order);
        for line in self.lines.joined(&request.members, request.mode) {
            self.ahead[line] = match self.ahead[line] {
                Ahead::Nobody => Ahead::OnCircle { circle: own, admits_sets: is_passable },
                Ahead::OnCircle { circle, admits_sets } if circle == own => {
                    Ahead::OnCircle { circle, admits_sets: admits_sets && is_passable }
                }
                Ahead::OnCircle { .. } | Ahead::OnSeveralCircles => Ahead::OnSeveralCircles,
            };
        }
    }

    /// The first choice that a request on this circle can be granted: its number, and its members.
    fn first_choice<'r>(
        &self,
        taken: &Taken<'_>,
        request: &'r Request,
        own: u32,
    ) -> Option<(u16, &'r [usize])> {
        if request.plain_member().is_some_and(|member| taken.has_queue[member]) {
            return None;
        }

        injected!(NoPassing => let own = u32::MAX);
        let passes = |line: usize| match self.ahead[line] {
            Ahead::Nobody => true,
            Ahead::OnCircle { circle, admits_sets } => circle == own && (request.is_plain || admits_sets),
            Ahead::OnSeveralCircles => false,
        };
        (0..).zip(request.choices()).find(|(_, members)| {
            self.lines
                .conflicting(members, request.mode)
                .all(|line| taken.admits(line, request.mode) && passes(line))
        })
    }
}
