//! [`Registrars`]: chooses the agents that an agent asks to register it. Pure.
//!
//! Any member that has a leader can register an agent, and only the voters need a new address before there is a leader. So each pass
//! asks the agents that probably help. In a large fleet it asks only a few of the others, in turn: every agent is asked at some time,
//! and the calls of a pass don't grow with the fleet.

use std::collections::BTreeMap;

use crate::types::NodeId;

/// A pass asks all agents if it knows at most this many.
const SMALL_FLEET_MAX: usize = 8;
/// Otherwise it asks this many with [`Prospect::Unknown`].
const UNKNOWN_PER_PASS: usize = 2;
/// While an agent with a better prospect answers, only one pass of this many does so.
const UNKNOWN_PASS_PERIOD: u64 = 4;
/// This many passes may end early, to wait for the handshakes of one agent. With the next call, that is the timeout of a handshake.
const HANDSHAKE_WAITS_MAX: u32 = 2;

/// Why an agent may help, the best reason first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Prospect {
    Leads,
    Votes,
    HasLeader,
    Unknown,
}

/// The order within a pass. Discovery may still list hosts that are gone, and each costs a timeout, so the silent ones come last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_silent: bool,
    prospect: Prospect,
}

/// See the module's documentation.
#[derive(Default)]
pub(super) struct Registrars {
    /// Chooses among equal agents in a large fleet.
    preference: u64,
    /// The number of the present pass, from 1.
    pass: u64,
    /// The addresses that this pass knows.
    known: BTreeMap<String, Rank>,
    /// The last pass that has asked each address.
    asked_in: BTreeMap<String, u64>,
    /// How many calls to each address have ended before their handshake, since its last answer.
    handshake_waits: BTreeMap<String, u32>,
    /// How many agents with [`Prospect::Unknown`] this pass has asked.
    unknown_asked: usize,
    /// Whether an agent with a better prospect has answered in this pass.
    has_reached_cluster: bool,
}

impl Registrars {
    pub(super) fn new(own: NodeId) -> Self {
        Self { preference: own.to_bits(), ..Self::default() }
    }

    /// Begins a pass, which knows no address yet.
    pub(super) fn begin_pass(&mut self) {
        let known = std::mem::take(&mut self.known);
        self.asked_in.retain(|address, _| known.contains_key(address));
        self.handshake_waits.retain(|address, _| known.contains_key(address));
        self.pass += 1;
        self.unknown_asked = 0;
        self.has_reached_cluster = false;
    }

    /// Adds an address to this pass, also in its middle. The best prospect of an address counts.
    pub(super) fn add(&mut self, address: String, prospect: Prospect, is_silent: bool) {
        let is_frozen = self.handshake_waits.get(&address).is_some_and(|waits| *waits > HANDSHAKE_WAITS_MAX);
        let rank = Rank { is_silent: is_silent || is_frozen, prospect };
        self.known.entry(address).and_modify(|known| *known = rank.min(*known)).or_insert(rank);
    }

    /// Whether this pass knows too many agents to ask them all.
    pub(super) fn is_large_fleet(&self) -> bool {
        self.known.len() > SMALL_FLEET_MAX
    }

    /// The agent at this address has answered, although it may not have helped.
    pub(super) fn handle_answer(&mut self, address: &str) {
        self.handshake_waits.remove(address);
        self.has_reached_cluster |=
            self.known.get(address).is_some_and(|rank| rank.prospect != Prospect::Unknown);
    }

    /// Whether the pass should end at this address, whose handshake is late. If all joiners of a large fleet went on to the next voter, all
    /// voters would be late. But a frozen agent never ends its handshakes, so each address gets only a few such waits, and then comes last.
    pub(super) fn take_handshake_wait(&mut self, address: &str) -> bool {
        let waits = self.handshake_waits.entry(address.to_owned()).or_default();
        *waits = waits.saturating_add(1);
        *waits <= HANDSHAKE_WAITS_MAX && self.is_large_fleet()
    }

    fn may_ask_unknown(&self) -> bool {
        // The cluster is probably not ready yet, and an agent that is no member takes seconds to fail.
        let is_their_turn = !self.has_reached_cluster || self.pass.is_multiple_of(UNKNOWN_PASS_PERIOD);
        !self.is_large_fleet() || is_their_turn && self.unknown_asked < UNKNOWN_PER_PASS
    }

    /// The address to ask now. `None` at the end of the pass.
    pub(super) fn poll_address(&mut self) -> Option<String> {
        let last_pass = |address: &String| self.asked_in.get(address).copied().unwrap_or(0);
        let (unknown, mut choices): (Vec<_>, Vec<_>) = self
            .known
            .iter()
            .filter(|(address, _)| last_pass(address) < self.pass)
            .partition(|(_, rank)| rank.prospect == Prospect::Unknown);

        // The longest wait counts before silence, because a silent agent may have returned.
        if self.may_ask_unknown() {
            choices.extend(unknown.into_iter().min_by_key(|(address, rank)| (last_pass(address), **rank)));
        }

        let best = choices.iter().map(|(_, rank)| **rank).min()?;
        choices.retain(|(_, rank)| **rank == best);

        // If a whole fleet asked the same voter first, its handshakes would starve that voter, and then each of the others in turn.
        let place = if self.is_large_fleet() { self.preference % choices.len() as u64 } else { 0 };
        let (address, rank) = choices.swap_remove(usize::try_from(place).unwrap_or(0));

        self.unknown_asked += usize::from(rank.prospect == Prospect::Unknown);
        self.asked_in.insert(address.clone(), self.pass);
        Some(address.clone())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Agent 0 is silent, 3 has a leader, 4 votes, and 5 leads.
    fn begin_pass(registrars: &mut Registrars, agents: usize) {
        registrars.begin_pass();
        for (agent, prospect) in [(3, Prospect::HasLeader), (4, Prospect::Votes), (5, Prospect::Leads)] {
            registrars.add(agent.to_string(), prospect, false);
        }
        for agent in 0..agents {
            registrars.add(agent.to_string(), Prospect::Unknown, agent == 0);
        }
    }

    /// A pass in which no agent answers.
    fn run_pass(registrars: &mut Registrars, agents: usize) -> Vec<usize> {
        begin_pass(registrars, agents);
        std::iter::from_fn(|| registrars.poll_address()).map(|address| address.parse().unwrap()).collect()
    }

    #[test]
    fn each_pass_asks_a_whole_small_fleet_with_the_best_prospects_first() {
        let mut registrars = Registrars::default();
        for _ in 0..2 {
            assert_eq!(run_pass(&mut registrars, 8), [5, 4, 3, 1, 2, 6, 7, 0]);
        }
    }

    #[test]
    fn short_passes_ask_a_large_fleet_in_turn() {
        let mut registrars = Registrars::default();
        let mut asked = BTreeSet::new();
        for _ in 0..100 {
            let pass = run_pass(&mut registrars, 203);
            assert_eq!(pass.len(), 5);
            assert_eq!(pass[..3], [5, 4, 3]);
            asked.extend(pass);
        }
        assert_eq!(asked.len(), 203);
    }

    #[test]
    fn agents_of_a_large_fleet_begin_with_different_voters_and_ask_all_of_them() {
        let mut first_voters = BTreeSet::new();
        for node in 1..=5 {
            let mut registrars = Registrars::new(NodeId::from_bits(node));
            registrars.begin_pass();
            for agent in 0..100 {
                let prospect = if agent < 5 { Prospect::Votes } else { Prospect::Unknown };
                registrars.add(agent.to_string(), prospect, false);
            }

            let mut asked: Vec<String> = std::iter::from_fn(|| registrars.poll_address()).take(5).collect();
            first_voters.insert(asked[0].clone());
            asked.sort();
            assert_eq!(asked, ["0", "1", "2", "3", "4"]);
        }
        assert_eq!(first_voters.len(), 5);
    }

    #[test]
    fn frozen_agents_end_only_a_few_passes_and_none_in_a_small_fleet() {
        for (agents, expected) in [(100, ["5", "5", "4", "4", "3", "3"]), (8, ["3"; 6])] {
            let mut registrars = Registrars::default();
            for last_asked in expected {
                begin_pass(&mut registrars, agents);
                let mut address = registrars.poll_address().unwrap();
                while address != "3" && !registrars.take_handshake_wait(&address) {
                    address = registrars.poll_address().unwrap();
                }
                assert_eq!(address, last_asked);
            }

            assert_eq!(run_pass(&mut registrars, agents)[0], 3);
            registrars.handle_answer("5");
            assert_eq!(run_pass(&mut registrars, agents)[0], 5);
        }
    }

    #[test]
    fn other_agents_are_asked_rarely_while_a_member_answers() {
        let mut registrars = Registrars::default();
        for expected in [3, 3, 3, 5, 3] {
            begin_pass(&mut registrars, 100);
            let mut calls = 0;
            while let Some(address) = registrars.poll_address() {
                registrars.handle_answer(&address);
                calls += 1;
            }
            assert_eq!(calls, expected);
        }
    }

    #[test]
    fn voter_that_another_agent_names_is_asked_once_in_the_same_pass() {
        let mut registrars = Registrars::default();
        run_pass(&mut registrars, 100);
        for expected in [Some("77"), None] {
            registrars.add("77".to_owned(), Prospect::Votes, false);
            assert_eq!(registrars.poll_address().as_deref(), expected);
        }
    }
}
