//! [`Lines`] and [`WaitGraph`]: who waits for whom, in a size that is linear in the names of all requests.
//!
//! An edge from each waiter to everything in its way would be quadratic. So requests stand in *lines*: one for each name and each
//! subtree, and one for everything below each subtree. Each has a twin without the shared requests. A line is a chain of nodes, each
//! with an edge to one request and one to the rest of the line. A waiter needs one edge for each line that conflicts with it.

use std::collections::BTreeMap;

use super::{copy::Queues, graph::Graph};
use crate::{
    state_machine::sets::{Demand, programs::Program},
    types::{Mode, SetMember, roots_above},
};

/// A lease, a waiter or a new request, with numbers for its names and subtrees.
pub(super) struct Request {
    pub(super) members: Vec<usize>,
    pub(super) mode: Mode,
    pub(super) is_plain: bool,
    is_any: bool,
}

impl Request {
    pub(super) fn plain_member(&self) -> Option<usize> {
        self.members.first().copied().filter(|_| self.is_plain)
    }

    /// The same as [`Demand::choices`].
    pub(super) fn choices(&self) -> impl Iterator<Item = &[usize]> {
        self.members.chunks(if self.is_any { 1 } else { usize::MAX })
    }
}

/// Each member has four lines. These are their offsets, each for the line with all requests.
const OWN: usize = 0;
const BELOW: usize = 2;
const LINES_PER_MEMBER: usize = 4;
/// From a line to its twin.
const NOT_SHARED: usize = 1;

/// The requests of a sweep in the order of [`Queues`], and their lines.
pub(super) struct Lines {
    pub(super) leases: Vec<Request>,
    pub(super) waiters: Vec<Request>,
    pub(super) new: Vec<Request>,
    /// For each member, the other members that are subtrees above it.
    above: Vec<Vec<usize>>,
}

impl Lines {
    pub(super) fn new<'a>(queues: &'a Queues, new: &'a [Demand]) -> Self {
        let mut numbers: BTreeMap<(bool, &str), usize> = BTreeMap::new();
        let mut number = |member: &'a SetMember| {
            let next = numbers.len();
            *numbers.entry((member.is_subtree, member.name.as_str())).or_insert(next)
        };
        let mut request = |demand: &'a Demand| Request {
            members: demand.members().iter().map(&mut number).collect(),
            mode: demand.mode,
            is_plain: demand.plain_name().is_some(),
            is_any: demand.is_any(),
        };
        let leases = queues.leases.iter().map(|lease| request(&lease.demand)).collect();
        let waiters = queues.waiters.iter().map(&mut request).collect();
        let new = new.iter().map(request).collect();

        let mut above = vec![Vec::new(); numbers.len()];
        for (&(_, name), &member) in &numbers {
            let subtrees = roots_above(name).filter_map(|root| numbers.get(&(true, root)).copied());
            above[member].extend(subtrees.filter(|subtree| *subtree != member));
        }
        Self { leases, waiters, new, above }
    }

    pub(super) fn member_count(&self) -> usize {
        self.above.len()
    }

    pub(super) fn len(&self) -> usize {
        self.member_count() * LINES_PER_MEMBER
    }

    /// The lines in which a request for these members stands.
    pub(super) fn joined(&self, members: &[usize], mode: Mode) -> impl Iterator<Item = usize> {
        let lines = members.iter().flat_map(|&member| {
            let below = self.above[member].iter().map(|subtree| subtree * LINES_PER_MEMBER + BELOW);
            below.chain([member * LINES_PER_MEMBER + OWN])
        });
        let twin = if mode == Mode::Shared { 0 } else { NOT_SHARED };
        lines.flat_map(move |line| line..=line + twin)
    }

    /// The lines whose requests conflict with it.
    pub(super) fn conflicting(&self, members: &[usize], mode: Mode) -> impl Iterator<Item = usize> {
        let lines = members.iter().flat_map(|&member| {
            let above = self.above[member].iter().map(|subtree| subtree * LINES_PER_MEMBER + OWN);
            above.chain([OWN, BELOW].map(|offset| member * LINES_PER_MEMBER + offset))
        });
        let twin = if mode == Mode::Shared { NOT_SHARED } else { 0 };
        lines.map(move |line| line + twin)
    }
}

/// Each node waits for its successors. The programs come first, and all other edges lead to earlier nodes.
pub(super) struct WaitGraph<'a> {
    pub(super) edges: Graph,
    /// The nodes of the programs that have a lease.
    pub(super) programs: BTreeMap<&'a Program, usize>,
    /// The node of each waiter.
    pub(super) waiters: Vec<usize>,
    /// For the node of a lease, its [place in the log](super::copy::Lease::demand). The largest number for all others.
    pub(super) asked_at: Vec<u64>,
    /// The last node of each line.
    ends: Vec<Option<usize>>,
}

impl<'a> WaitGraph<'a> {
    pub(super) fn new(queues: &'a Queues, lines: &Lines) -> Self {
        let mut graph = Self {
            edges: Graph::default(),
            programs: BTreeMap::new(),
            waiters: Vec::with_capacity(queues.waiters.len()),
            asked_at: Vec::new(),
            ends: vec![None; lines.len()],
        };
        for lease in &queues.leases {
            if !graph.programs.contains_key(&lease.demand.program) {
                let node = graph.add_node(u64::MAX);
                graph.programs.insert(&lease.demand.program, node);
            }
        }

        // All leases are at the front of their lines.
        for (lease, request) in queues.leases.iter().zip(&lines.leases) {
            let node = graph.add_node(lease.demand.order);
            if lease.waits_for_program {
                graph.edges.add_edge(node, graph.programs[&lease.demand.program]);
            }
            graph.join(lines, request, node);
        }

        let mut last_plain = vec![None; lines.member_count()];
        for (waiter, request) in queues.waiters.iter().zip(&lines.waiters) {
            let node = graph.add_node(u64::MAX);
            graph.waiters.push(node);
            if let Some(program) = graph.programs.get(&waiter.program) {
                graph.edges.add_edge(*program, node);
            }

            // In the queue of a plain name, shared waiters keep their order, too.
            let in_queue = request.plain_member().and_then(|member| last_plain[member].replace(node));
            let in_lines =
                lines.conflicting(&request.members, request.mode).filter_map(|line| graph.ends[line]);
            in_lines.chain(in_queue).for_each(|ahead| graph.edges.add_edge(node, ahead));
            graph.join(lines, request, node);
        }
        graph
    }

    fn add_node(&mut self, asked_at: u64) -> usize {
        self.asked_at.push(asked_at);
        self.edges.add_node()
    }

    /// Puts a request at the end of its lines.
    fn join(&mut self, lines: &Lines, request: &Request, node: usize) {
        for line in lines.joined(&request.members, request.mode) {
            let mut end = node;
            if let Some(rest) = self.ends[line] {
                // Several of its members can be below one subtree. Then it is in that line already.
                if rest >= node {
                    continue;
                }
                end = self.add_node(u64::MAX);
                self.edges.add_edge(end, node);
                self.edges.add_edge(end, rest);
            }
            self.ends[line] = Some(end);
        }
    }
}
