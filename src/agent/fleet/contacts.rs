//! [`Contacts`]: the addresses that an agent knows beyond a complete list. They outlive its nodes.
//!
//! | contact | is asked |
//! | --- | --- |
//! | a hint: from the program, or a founder or a member to join beside those | in turn, a limited number in each round |
//! | a member of the cluster that the agent has forgotten, or has in its data directory | until the agent is ready; beside a complete list only now and then, because a round waits for silent ones |
//! | an agent that has called from another cluster | once |
//! | any of these that has answered as an agent of this fleet | until it fails to |
//!
//! Contacts only lead to agents. One that answers with a cluster prevents a new one. A silent or missing one neither prevents nor
//! causes anything. So a partition, in which each side has only hints of itself, changes no decision.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
    time::Duration,
};

use crate::{
    config::{AddressKind, Peers},
    runtime::lock,
    types::{ClusterId, Moment, limits::MEMBERS_MAX},
};

/// How many hints an agent asks in one round, beside those that have answered before.
const HINTS_PER_ROUND: usize = 64;
/// The same for a member that hears a leader.
const HINTS_PER_ROUND_OF_MEMBER: usize = 8;
/// The most hints that are remembered although no list has them any more. A hint that comes and goes isn't new each time.
const FORMER_HINTS_MAX: usize = MEMBERS_MAX;
/// The most callers that wait for the next round.
const CALLERS_MAX: usize = 16;
/// Hints have settled when none was new for this long. Gossip needs a few of its rounds to reach a new peer.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// The same on the program's own network, while a hint hasn't answered. Its dial may take 6 s.
const SETTLE_TIME_WITH_SLOW_DIALS: Duration = Duration::from_secs(7);
/// Beside a complete list, the former members are asked once in this time.
const FORMER_MEMBERS_INTERVAL: Duration = Duration::from_secs(5);
/// A member counts as calling for this long after its last call.
const CALL_MEMORY: Duration = Duration::from_secs(5);

/// See the module's documentation.
pub(crate) struct Contacts {
    lists: Vec<Peers>,
    fixed: Vec<String>,
    kind: AddressKind,
    has_complete_list: bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The number of the last round that asked each hint, or 0.
    hints: BTreeMap<String, u64>,
    rounds: u64,
    last_new_hint: Option<Moment>,
    former_cluster: Option<ClusterId>,
    former_members: BTreeSet<String>,
    former_members_asked: Option<Moment>,
    callers: BTreeSet<String>,
    /// The agents of this fleet that have answered.
    kin: BTreeSet<String>,
    /// The last call of a member of any cluster: when, from where, and by whom.
    last_call: Option<(Moment, String, String)>,
}

/// The contacts for one round.
pub(crate) struct Turn {
    pub(crate) addresses: BTreeSet<String>,
    /// Those of them that were members.
    pub(crate) former_members: BTreeSet<String>,
    pub(crate) former_cluster: Option<ClusterId>,
    /// Whether a hint is new, or waits for its first turn.
    pub(crate) has_unsettled_hints: bool,
}

impl Contacts {
    /// Only the hints among the `lists` count. `fixed` are more of them.
    pub(crate) fn new(
        lists: Vec<Peers>,
        fixed: Vec<String>,
        kind: AddressKind,
        has_complete_list: bool,
    ) -> Self {
        Self { lists, fixed, kind, has_complete_list, state: Mutex::default() }
    }

    pub(crate) fn has_hints(&self) -> bool {
        self.lists.iter().any(|list| !list.is_complete())
    }

    pub(crate) fn hints(&self) -> BTreeSet<String> {
        let mut hints = Peers::union(&self.lists, false, self.kind);
        hints.extend(self.fixed.iter().cloned());
        hints
    }

    /// Why a part of the hints is left out.
    pub(crate) fn fault(&self) -> Option<String> {
        self.lists.iter().filter(|list| !list.is_complete()).find_map(|list| list.read(self.kind).1)
    }

    /// Chooses the contacts to ask now, except those that are `skipped`.
    pub(crate) fn next_turn(&self, now: Moment, skipped: impl Fn(&String) -> bool, has_leader: bool) -> Turn {
        let (hints, mut state) = (self.hints(), lock(&self.state));
        let State { hints: asked, rounds, last_new_hint, kin, .. } = &mut *state;
        if asked.len() > hints.len() + FORMER_HINTS_MAX {
            asked.retain(|hint, _| hints.contains(hint));
        }
        // If the clock goes back, the agent doesn't wait for the lost time as well.
        let mut last_new = last_new_hint.map_or(now, |it| it.min(now));
        let mut waiting: Vec<(u64, String)> = Vec::new();
        for hint in hints.into_iter().filter(|hint| !skipped(hint)) {
            let last_round = *asked.entry(hint.clone()).or_insert_with(|| {
                last_new = now;
                0
            });
            waiting.push((last_round, hint));
        }
        waiting.sort();
        let may_be_dialing =
            self.kind == AddressKind::Text && waiting.iter().any(|(_, hint)| !kin.contains(hint));
        let settle_time = if may_be_dialing { SETTLE_TIME_WITH_SLOW_DIALS } else { SETTLE_TIME };
        let count = if has_leader { HINTS_PER_ROUND_OF_MEMBER } else { HINTS_PER_ROUND };
        let has_unasked = waiting.get(count).is_some_and(|(last_round, _)| *last_round == 0);
        let mut addresses: BTreeSet<String> = waiting.into_iter().take(count).map(|(_, hint)| hint).collect();
        (*rounds, *last_new_hint) = (*rounds + 1, Some(last_new));
        asked.extend(addresses.iter().map(|hint| (hint.clone(), *rounds)));
        let State { former_cluster, former_members, former_members_asked, callers, kin, .. } = &mut *state;
        let is_recent = |at: Moment| at <= now && now.since(at) < FORMER_MEMBERS_INTERVAL;
        let is_due = !self.has_complete_list || !former_members_asked.is_some_and(is_recent);
        if is_due {
            *former_members_asked = Some(now);
        }
        let others = former_members.iter().filter(|_| is_due).chain(&*callers).chain(&*kin);
        addresses.extend(others.filter(|it| !skipped(it)).cloned());
        Turn {
            addresses,
            former_members: former_members.clone(),
            former_cluster: *former_cluster,
            has_unsettled_hints: self.has_hints() && (has_unasked || now.since(last_new) < settle_time),
        }
    }

    /// Notes whether an agent of this fleet has answered at an address.
    pub(crate) fn note_answer(&self, address: &str, is_kin: bool) {
        let mut state = lock(&self.state);
        state.callers.remove(address);
        if !is_kin {
            state.kin.remove(address);
        } else if state.kin.len() < MEMBERS_MAX {
            state.kin.insert(address.to_owned());
        }
    }

    /// Forgets the contacts at these addresses, which the agent reaches in another way.
    pub(crate) fn note_known(&self, is_known: impl Fn(&String) -> bool) {
        let mut state = lock(&self.state);
        state.callers.retain(|address| !is_known(address));
        state.kin.retain(|address| !is_known(address));
    }

    /// The addresses at which agents of this fleet have answered.
    pub(crate) fn kin(&self) -> BTreeSet<String> {
        lock(&self.state).kin.clone()
    }

    /// Sets the former members, and the cluster to return to. That one is of this fleet, whichever names its members discover.
    pub(crate) fn remember(&self, cluster: Option<ClusterId>, members: impl IntoIterator<Item = String>) {
        let mut state = lock(&self.state);
        (state.former_cluster, state.former_members) = (cluster, members.into_iter().collect());
        state.former_members_asked = None;
    }

    /// Adds a member of the cluster that the agent is about to join. It may be cut off again before it learns of the others.
    pub(crate) fn remember_member(&self, address: &str) {
        let members = &mut lock(&self.state).former_members;
        if members.len() < 2 * MEMBERS_MAX {
            members.insert(address.to_owned());
        }
    }

    /// Notes the address of an agent that has called from another cluster. A list may hide it from this one.
    pub(crate) fn note_caller(&self, address: String) {
        let callers = &mut lock(&self.state).callers;
        if callers.len() < CALLERS_MAX {
            callers.insert(address);
        }
    }

    /// Notes any call of a member, also one that names no address to call back.
    pub(crate) fn note_call(&self, now: Moment, remote: &str, description: String) {
        lock(&self.state).last_call = Some((now, remote.to_owned(), description));
    }

    /// From where a member of a cluster has called a moment ago, and its description.
    pub(crate) fn calling_member(&self, now: Moment) -> Option<(String, String)> {
        let (at, remote, description) = lock(&self.state).last_call.clone()?;
        (at <= now && now.since(at) < CALL_MEMORY).then_some((remote, description))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contacts() -> (Peers, Contacts) {
        let hints = Peers::hints();
        (hints.clone(), Contacts::new(vec![hints], Vec::new(), AddressKind::HostAndPort, false))
    }

    fn turn(contacts: &Contacts, seconds: u64) -> Turn {
        contacts.next_turn(Moment::ZERO + Duration::from_secs(seconds), |_| false, false)
    }

    #[test]
    fn many_hints_are_asked_in_turn_and_settle_when_all_were_asked() {
        let (hints, contacts) = contacts();
        hints.set((1..=200).map(|port| format!("a:{port}")));
        let turns: Vec<Turn> = (0..4).map(|round| turn(&contacts, 10 * round)).collect();
        assert!(turns.iter().all(|turn| turn.addresses.len() == HINTS_PER_ROUND));
        assert_eq!(turns.iter().flat_map(|turn| &turn.addresses).collect::<BTreeSet<_>>().len(), 200);
        assert!(turns.iter().map(|turn| turn.has_unsettled_hints).eq([true, true, true, false]));
    }

    #[test]
    fn new_hint_delays_the_settling_and_one_that_flaps_does_not() {
        let (hints, contacts) = contacts();
        for (second, listed, is_unsettled) in [
            (0, "", true),
            (2, "ab", true),
            (3, "a", true),
            (5, "ab", false),
            (6, "abc", true),
            (9, "", false),
        ] {
            hints.set(listed.chars().map(|host| format!("{host}:1")));
            assert_eq!(turn(&contacts, second).has_unsettled_hints, is_unsettled, "at {second} s");
        }
    }

    #[test]
    fn agent_that_answers_is_asked_also_when_the_hints_drop_it() {
        let (_, contacts) = contacts();
        contacts.note_answer("a", true);
        contacts.note_caller("b".to_owned());
        assert!(turn(&contacts, 0).addresses.iter().eq(["a", "b"]));
        ["a", "b"].into_iter().for_each(|address| contacts.note_answer(address, false));
        assert!(turn(&contacts, 1).addresses.is_empty());
    }

    #[test]
    fn endless_new_hints_take_limited_memory() {
        let (hints, contacts) = contacts();
        for round in 0..20 {
            hints.set((1..).map(|port| format!("host-{round}:{port}")));
            turn(&contacts, round);
        }
        assert!(lock(&contacts.state).hints.len() <= 3 * MEMBERS_MAX);
    }
}
