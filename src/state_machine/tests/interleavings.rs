//! A model checker for the order of waiters: a few programs use the real table, in every order of their steps.
//!
//! The model in `src/tests/model/` checks when a lease ends, which is the same for all leases. This one checks who is granted:
//!
//! - **L1:** no two programs hold a common name, unless both share it. **L2:** each grant has a larger token.
//! - **No deadlock:** in every state, some program can go on without giving up.
//! - **No starvation (L6):** the programs repeat their work for ever. A request starves if the others can go round in a circle
//!   of states while it waits, and none of them keeps a lease all the way round.
//!
//! The leader is one more actor. Its search and its entry are separate steps, so programs go on between them. A change of the leader
//! there loses the result, and the next leader searches again.

use std::collections::{BTreeMap, BTreeSet};

use super::{sets::Graph as StateGraph, *};
use crate::types::{NameSet, NodeId, SetMember};

/// A program: its requests, which it holds together and then releases one by one, the first one first.
///
/// `a+b` is a set, `a|b` any one of the two, `a/` a subtree, and `~` before a request makes it shared. `g:` before a program puts it
/// into a deadlock group with the others that have it.
type Script = &'static str;

#[derive(Clone)]
struct World {
    table: LeaseTable,
    /// For each program, its lease ids with the numbers of their requests.
    leases: Vec<Vec<(LeaseId, usize)>>,
    /// The next request of each program.
    next: Vec<usize>,
    /// The change that this leader's last sweep was due for.
    swept: u64,
    /// What that sweep has found, until it is in the log.
    found: Vec<(LeaseId, u16)>,
}

/// What tells states apart: the next requests, all leases and waiters in the order of the log, and the leader's work.
type Key = (Vec<usize>, Vec<(usize, usize, Option<Name>)>, Leader);

/// Whether a sweep is due, and the grants that are on their way: each with its program, if that still waits.
type Leader = (bool, Vec<(Option<usize>, u16)>);

fn requests(script: Script) -> impl Iterator<Item = &'static str> {
    script.trim_prefix("g:").split(' ')
}

fn request(text: &str) -> (NameSet, Mode) {
    let (text, mode) = text.strip_prefix('~').map_or((text, Mode::Exclusive), |rest| (rest, Mode::Shared));
    let (subtrees, names): (Vec<_>, Vec<_>) = text.split(['+', '|']).partition(|name| name.ends_with('/'));
    (if text.contains('|') { NameSet::any(names) } else { NameSet::all(names, subtrees) }.unwrap(), mode)
}

impl World {
    fn new(programs: usize) -> Self {
        let table = LeaseTable::with_limits(TableLimits { ended_ids: 0, ..TableLimits::default() });
        let mut world =
            Self { table, leases: vec![vec![]; programs], next: vec![0; programs], swept: 0, found: vec![] };
        world.table.raise_version(crate::codec::FORMAT_VERSION);
        world.apply(Command::Bootstrap { tokens_above: Token::new(0), has_no_predecessor: false });
        world
    }

    fn apply(&mut self, command: Command) {
        let (mut events, mut last) = (vec![], self.table.last_token());
        self.table.apply(self.table.applied + 1, 1, &Entry { wall_unix_ms: 0, command }, &mut events);
        for event in events {
            if let Event::Granted { token, .. } = event {
                assert!(last.replace(token) < Some(token), "L2");
            }
        }
    }

    fn waits(&self, program: usize) -> bool {
        self.leases[program].last().is_some_and(|(id, _)| self.table.lease(id).is_none())
    }

    /// The state after the next step of a program. If it waits, it gives up that request and its later ones.
    fn step(&self, program: usize, script: Script) -> Self {
        let (mut world, next) = (self.clone(), self.next[program]);
        let command = match requests(script).nth(next) {
            _ if self.waits(program) => {
                world.next[program] = requests(script).count();
                Command::Cancel { lease_id: world.leases[program].pop().unwrap().0 }
            }
            Some(text) => {
                let (set, mode) = request(text);
                let plain = Acquire::sample(set.first().as_str(), u128::from(self.table.applied), "a");
                let group = if script.starts_with("g:") { u64::MAX } else { program as u64 };
                let owner = Owner { node: NodeId::from_bits(group), ..plain.owner.clone() };
                world.leases[program].push((plain.lease_id, next));
                world.next[program] += 1;
                Command::Acquire(plain.with(|rest| AcquireParams {
                    set: set.unless_plain(),
                    mode,
                    owner,
                    seen: self.table.applied,
                    ..rest
                }))
            }
            None => Command::Release { lease_id: world.leases[program].remove(0).0, exit_code: None },
        };
        world.apply(command);
        if world.leases[program].is_empty() {
            world.next[program] = 0;
        }
        world
    }

    fn is_sweep_due(&self) -> bool {
        self.table.sweep_due_at() != self.swept
    }

    fn leader_has_work(&self) -> bool {
        self.is_sweep_due() || !self.found.is_empty()
    }

    /// The state after the leader's next step.
    fn leader_step(&self) -> Self {
        let mut world = self.clone();
        if !self.found.is_empty() {
            let grants = std::mem::take(&mut world.found);
            world.apply(Command::Grant { swept_at: 0, grants });
        } else if self.is_sweep_due() {
            world.swept = self.table.sweep_due_at();
            if let Some(Command::Grant { grants, .. }) = Sweep::run(|| &self.table, &[]).commands().next() {
                world.found = grants;
            }
        }
        world
    }

    fn with_next_leader(&self) -> Self {
        Self { swept: 0, found: vec![], ..self.clone() }
    }

    fn key(&self) -> Key {
        let all = self.leases.iter().enumerate();
        let mut all: Vec<_> =
            all.flat_map(|(program, own)| own.iter().map(move |(id, n)| (*id, program, *n))).collect();
        all.sort();
        // The order of two leases without a waiter between them makes no difference.
        let mut all: Vec<_> = all
            .iter()
            .map(|(id, program, n)| (*program, *n, self.table.lease(id).map(|view| view.name)))
            .collect();
        all.split_mut(|(.., name)| name.is_none()).for_each(<[_]>::sort);

        let waiter =
            |id| (0..self.next.len()).find(|at| self.waits(*at) && self.leases[*at].last().unwrap().0 == id);
        let found = self.found.iter().map(|(id, choice)| (waiter(*id), *choice));
        (self.next.clone(), all, (self.is_sweep_due(), found.collect()))
    }
}

/// Rule L1, by the programs' own requests.
fn check_exclusion(scripts: &[Script], (_, leases, _): &Key) {
    let held = |(program, n, name): &(usize, usize, Option<Name>)| {
        let ((set, mode), name) = (request(requests(scripts[*program]).nth(*n)?), name.as_ref()?);
        Some((if set.is_any() { vec![SetMember::plain(name)] } else { set.members().to_vec() }, mode))
    };
    let held: Vec<_> = leases.iter().filter_map(held).collect();
    for name in ["a", "a/1", "a/2", "a/3", "b", "c", "d"] {
        let covers = |one: &SetMember| {
            one.name.as_str() == name || one.is_subtree && name.starts_with(one.name.as_str())
        };
        let modes: Vec<_> =
            held.iter().filter(|(members, _)| members.iter().any(covers)).map(|(_, mode)| *mode).collect();
        assert!(
            modes.len() < 2 || !modes.contains(&Mode::Exclusive),
            "L1: {name} in {scripts:?}: {leases:?}"
        );
    }
}

/// All states, and for each the steps from it: the program, and the number of the next state. The leader comes after the
/// programs, and then the change of the leader.
struct Graph {
    worlds: Vec<World>,
    steps: Vec<Vec<(usize, usize)>>,
}

impl Graph {
    fn explore(scripts: &[Script]) -> Self {
        let mut graph = Self { worlds: vec![World::new(scripts.len())], steps: vec![] };
        let mut numbers = BTreeMap::from([(graph.worlds[0].key(), 0)]);
        while let Some(world) = graph.worlds.get(graph.steps.len()).cloned() {
            world.table.check_invariants().unwrap();
            check_exclusion(scripts, &world.key());
            let step = |(actor, next): (usize, World)| {
                let number = *numbers.entry(next.key()).or_insert(graph.worlds.len());
                if number == graph.worlds.len() {
                    graph.worlds.push(next);
                }
                (actor, number)
            };
            let programs = scripts.iter().enumerate().map(|(program, script)| world.step(program, script));
            let steps = programs
                .chain([world.leader_step(), world.with_next_leader()])
                .enumerate()
                .map(step)
                .collect();
            graph.steps.push(steps);
        }
        graph
    }

    /// A state in which programs wait, and none that holds anything can go on.
    fn deadlock(&self) -> Option<Key> {
        let is_stuck = |world: &&World| {
            let active: Vec<_> =
                (0..world.next.len()).filter(|program| !world.leases[*program].is_empty()).collect();
            !world.leader_has_work()
                && !active.is_empty()
                && active.iter().all(|program| world.waits(*program))
        };
        self.worlds.iter().find(is_stuck).map(World::key)
    }

    /// Whether a program can wait for ever, although nobody gives up, the leader stays, and every other actor that can go on does so.
    fn starves(&self, victim: usize) -> bool {
        let leader = self.worlds[0].next.len();
        let steps = |from: usize| {
            let world = &self.worlds[from];
            let goes_on = move |&(actor, to): &(usize, usize)| {
                let can_move = if actor == leader {
                    world.leader_has_work()
                } else {
                    actor < leader && !world.waits(actor)
                };
                can_move && world.waits(victim) && self.worlds[to].waits(victim)
            };
            self.steps[from].iter().copied().filter(goes_on)
        };
        let mut graph = StateGraph::default();
        for _ in &self.worlds {
            let from = graph.add_node();
            steps(from).for_each(|(_, to)| graph.add_edge(from, to));
        }

        // For each circle of states: the actors that move in it, and those that have nothing to do in one of its states.
        let circle_of = graph.components().of_node;
        let mut circles: BTreeMap<u32, BTreeSet<usize>> = BTreeMap::new();
        for (from, world) in self.worlds.iter().enumerate() {
            for (actor, _) in steps(from).filter(|(_, to)| circle_of[*to] == circle_of[from]) {
                let idle =
                    (0..leader).filter(|program| world.waits(*program) || world.leases[*program].is_empty());
                let idle = idle.chain((!world.leader_has_work()).then_some(leader));
                circles.entry(circle_of[from]).or_default().extend(idle.chain([actor]));
            }
        }
        circles.values().any(|actors| actors.len() > leader)
    }
}

/// Checks that there is no deadlock, and returns the programs that can starve.
fn starving(scripts: &[Script]) -> Vec<Script> {
    let graph = Graph::explore(scripts);
    assert_eq!(graph.deadlock(), None, "{scripts:?}");
    (0..scripts.len()).filter(|program| graph.starves(*program)).map(|program| scripts[program]).collect()
}

#[test]
fn sets_neither_deadlock_nor_starve() {
    for scripts in [["a+b", "b+c", "c+a", "a"], ["a/", "a/1", "~a/2+b", "~a/"], ["a|b", "a+b", "b", "b|c"]] {
        assert_eq!(starving(&scripts), [""; 0], "{scripts:?}");
    }
}

#[test]
fn waiting_sets_never_deadlock_programs_that_take_names_in_one_order() {
    let cases: [&[Script]; 4] =
        [&["a b", "a+b", "b"], &["a c", "c d", "a+d"], &["a c", "a+b", "b+c"], &["a/1 a/2", "~a/", "~a/2 b"]];
    for scripts in cases {
        starving(scripts);
    }
}

#[test]
fn program_that_holds_a_set_can_ask_for_another_one() {
    assert_eq!(starving(&["a+c b+d", "a+b"]), [""; 0]);
    assert_eq!(starving(&["a b", "b c+d", "a+c"]), [""; 0]);
}

/// Each passes the set with its second name, but not with the first one of its next round.
#[test]
fn programs_that_let_go_of_all_names_do_not_starve_a_set() {
    assert_eq!(starving(&["a b", "c d", "a+b+c+d"]), [""; 0]);
}

#[test]
fn sets_of_one_group_do_not_starve_a_set() {
    assert_eq!(starving(&["g:a+b", "g:c+d", "a+b+c+d"]), [""; 0]);
    assert_eq!(starving(&["g:a", "g:c", "a+c"]), ["a+c"], "plain names do, as the manual says");
}

#[test]
fn checker_finds_a_deadlock() {
    assert!(Graph::explore(&["a b", "b a"]).deadlock().is_some());
    #[cfg(feature = "chaos")]
    {
        let _bug =
            crate::runtime::injected_bug::inject(Some(crate::runtime::injected_bug::InjectedBug::NoPassing));
        assert!(Graph::explore(&["a b", "a+b"]).deadlock().is_some());
    }
}

#[cfg(feature = "chaos")]
#[test]
fn checker_finds_starvation() {
    let _bug =
        crate::runtime::injected_bug::inject(Some(crate::runtime::injected_bug::InjectedBug::SetOvertaken));
    assert_eq!(starving(&["a", "b", "a+b"]), ["a+b"]);
}

/// Each choice of two programs that take plain names in one order, and two requests that stand alone.
#[test]
#[ignore = "slow without optimisation"]
fn no_choice_of_four_programs_deadlocks_or_starves() {
    let ordered = ["b a/1", "b c", "~b ~a/1", "a/1 c", "~a/1 c", "b ~c"];
    let alone = ["a/", "~a/+c", "b+c", "~b+a/1", "b|c", "a/1"];
    let pairs =
        |all: [Script; 6]| (0..6).flat_map(move |one| (one..6).map(move |other| [all[one], all[other]]));
    for scripts in pairs(ordered).flat_map(|first| pairs(alone).map(move |second| [first, second].concat())) {
        assert_eq!(starving(&scripts), [""; 0], "{scripts:?}");
    }
}
