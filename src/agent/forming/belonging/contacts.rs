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
    time::Duration,
};

use super::{
    Streak,
    reasons::Hindrance,
    round::{ListKind, Settling},
    sampling::SAMPLE_SIZE,
};
use crate::{
    config::AddressKind,
    types::{ClusterId, Moment, limits::MEMBERS_MAX},
};

/// How many hints an agent asks in a whole round, beside those that have answered before.
pub(super) const HINTS_PER_ROUND: usize = 64;
/// The same for a member that hears a leader.
pub(super) const HINTS_PER_ROUND_OF_MEMBER: usize = 8;
/// The most hints that are remembered although no list has them any more. A hint that comes and goes isn't new each time.
const FORMER_HINTS_MAX: usize = MEMBERS_MAX;
/// The most callers that wait for the next round.
const CALLERS_MAX: usize = 16;
/// Hints have settled when none was new for this long. Gossip needs a few of its rounds to reach a new peer.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// The same on the program's own network, while a hint hasn't answered. Its dial may take 6 s.
const SETTLE_TIME_WITH_SLOW_DIALS: Duration = Duration::from_secs(7);
/// Hints don't settle while the machine has no network, for at most this long. After a power cut, a router may boot more slowly.
const OFFLINE_MAX: Duration = Duration::from_secs(15);
/// Addresses that are probably silent are asked once in this time.
const RARE_INTERVAL: Duration = Duration::from_secs(5);
/// A member counts as calling for this long after its last call.
const CALL_MEMORY: Duration = Duration::from_secs(5);

/// Whom an agent asks in its next round.
#[derive(Default)]
pub(crate) struct Contacts {
    list: ListKind,
    kind: AddressKind,
    /// The number of the last round that asked each hint, or 0.
    hints: BTreeMap<String, u64>,
    /// The present hints that no round has asked.
    unasked_hints: Vec<String>,
    rounds: u64,
    /// Since a hint, the network or the own address was new.
    quiet: Streak,
    offline: Streak,
    former_cluster: Option<ClusterId>,
    former_members: BTreeSet<String>,
    /// The position of the one whose turn it is, with a fixed list.
    next_former_member: usize,
    last_rare_turn: Option<Moment>,
    callers: BTreeSet<String>,
    /// The agents of this fleet that have answered.
    kin: BTreeSet<String>,
    /// The last call of a member of any cluster: when, from where, and by whom.
    last_call: Option<(Moment, String, Hindrance)>,
    /// The hosts that other agents of the fleet listed in the last round, if they and this one are looking for a cluster.
    pub(crate) listed_by_others: BTreeSet<String>,
    /// Whether no guide will ask further hints for this agent: its guide is ready to form a cluster, or it has a stored one.
    pub(super) asks_remaining_hints: bool,
}

/// The present hints of an agent that has any source of them.
#[derive(Default)]
pub(crate) struct Hints {
    pub(crate) addresses: BTreeSet<String>,
    /// Whether the machine has no network on which it could get them or use them.
    pub(crate) is_offline: bool,
}

/// The contacts for one round.
pub(crate) struct DueContacts {
    pub(crate) addresses: BTreeSet<String>,
    /// Those of them that are asked only because they have called.
    pub(crate) callers: BTreeSet<String>,
    pub(crate) settling: Settling,
}

impl Contacts {
    pub(crate) fn new(list: ListKind, kind: AddressKind) -> Self {
        Self { list, kind, ..Self::default() }
    }

    /// Chooses the contacts to ask now, except those that the agent reaches in another way. Without `hints_max` it gives all hints, and
    /// the caller [notes](Self::note_asked) those that it asks.
    pub(crate) fn next_turn(
        &mut self,
        now: Moment,
        hints: Option<Hints>,
        is_known: impl Fn(&String) -> bool,
        hints_max: Option<usize>,
    ) -> DueContacts {
        self.callers.retain(|address| !is_known(address));
        self.kin.retain(|address| !is_known(address));
        let mut turn = DueContacts {
            addresses: &self.callers | &self.kin,
            callers: &self.callers - &self.kin,
            settling: Settling::Settled,
        };
        if self.list != ListKind::Complete || self.is_rare_turn(now) {
            turn.addresses.extend(self.former_members.iter().filter(|it| !is_known(it)).cloned());
        }
        if let Some(mut hints) = hints {
            if self.hints.len() > hints.addresses.len() + FORMER_HINTS_MAX {
                self.hints.retain(|hint, _| hints.addresses.contains(hint));
            }
            hints.addresses.retain(|hint| !is_known(hint));
            self.add_hints(now, hints, hints_max, &mut turn);
        }
        turn
    }

    /// Adds the hints that have waited longest.
    fn add_hints(&mut self, now: Moment, hints: Hints, hints_max: Option<usize>, turn: &mut DueContacts) {
        let has_come_online = self.offline.0.is_some() && !hints.is_offline;
        if has_come_online || hints.addresses.iter().any(|hint| !self.hints.contains_key(hint)) {
            self.unsettle(now);
        }
        let may_be_dialing = self.kind == AddressKind::Text && !hints.addresses.is_subset(&self.kin);
        let settle_time = if may_be_dialing { SETTLE_TIME_WITH_SLOW_DIALS } else { SETTLE_TIME };
        let mut waiting: Vec<(u64, String)> = hints
            .addresses
            .into_iter()
            .map(|hint| (*self.hints.entry(hint.clone()).or_default(), hint))
            .collect();
        waiting.sort();

        let not_taken = waiting.split_off(hints_max.unwrap_or(0).min(waiting.len()));
        self.note_asked(waiting.iter().map(|(_, hint)| hint));
        let unasked = not_taken.iter().filter(|(last_round, _)| *last_round == 0);
        self.unasked_hints = unasked.map(|(_, hint)| hint.clone()).collect();
        let due = if hints_max.is_some() { waiting } else { not_taken };
        turn.addresses.extend(due.into_iter().map(|(_, hint)| hint));

        let quiet_for = self.quiet.length(now);
        let offline_for = self.offline.update(now, hints.is_offline);
        if hints.is_offline && offline_for < OFFLINE_MAX {
            turn.settling = Settling::Offline;
        } else if !self.unasked_hints.is_empty() || quiet_for < settle_time {
            turn.settling = Settling::NewHints;
        }
    }

    /// Notes that these hosts were asked.
    pub(super) fn note_asked<'a>(&mut self, hosts: impl IntoIterator<Item = &'a String>) {
        self.rounds += 1;
        for host in hosts {
            if let Some(last_round) = self.hints.get_mut(host) {
                *last_round = self.rounds;
            }
        }
    }

    /// Notes the hosts at which the guide has met a peer. Like each peer that has answered, they are in every whole round.
    pub(super) fn note_met_by_guide(&mut self, hosts: &[String]) {
        self.note_asked(hosts);
        for host in hosts {
            if self.is_hint(host) && self.kin.len() < MEMBERS_MAX {
                self.kin.insert(host.clone());
            }
        }
    }

    /// The hints that a sample must have, so that they can settle.
    pub(super) fn remaining_hints(&mut self, now: Moment) -> Vec<String> {
        if !self.asks_remaining_hints || self.quiet.length(now) < SETTLE_TIME {
            return Vec::new();
        }
        self.unasked_hints.iter().take(HINTS_PER_ROUND).cloned().collect()
    }

    /// A partial round may have left out the addresses that are rarely asked, and the next whole one must not.
    pub(super) fn repeat_rare_turn(&mut self) {
        self.last_rare_turn = None;
    }

    /// The hints need their time again.
    pub(crate) fn unsettle(&mut self, now: Moment) {
        self.quiet = Streak::since(now);
    }

    /// Whether the hints have had this address.
    pub(crate) fn is_hint(&self, address: &str) -> bool {
        self.hints.contains_key(address)
    }

    pub(super) fn was_member(&self, address: &str) -> bool {
        self.former_members.contains(address)
    }

    /// Whether this round asks the addresses that are probably silent. Then the next ones don't.
    pub(crate) fn is_rare_turn(&mut self, now: Moment) -> bool {
        let is_due = self.last_rare_turn.is_none_or(|at| at > now || now.since(at) >= RARE_INTERVAL);
        if is_due {
            self.last_rare_turn = Some(now);
        }
        is_due
    }

    /// The former members, the callers, and the agents of this fleet that have answered.
    pub(crate) fn beyond_hints(&self) -> BTreeSet<String> {
        self.former_members.iter().chain(&self.callers).chain(&self.kin).cloned().collect()
    }

    /// The same with only the next few former members.
    pub(super) fn next_beyond_hints(&mut self) -> BTreeSet<String> {
        let count = self.former_members.len();
        let former_members =
            self.former_members.iter().cycle().skip(self.next_former_member).take(SAMPLE_SIZE);
        let contacts = former_members.chain(&self.callers).chain(&self.kin).cloned().collect();
        self.next_former_member = (self.next_former_member + SAMPLE_SIZE) % count.max(1);
        contacts
    }

    /// Notes whether an agent of this fleet has answered at an address.
    pub(crate) fn note_answer(&mut self, address: &str, is_kin: bool) {
        self.callers.remove(address);
        if !is_kin {
            self.kin.remove(address);
        } else if self.kin.len() < MEMBERS_MAX {
            self.kin.insert(address.to_owned());
        }
    }

    /// The addresses at which agents of this fleet have answered.
    pub(crate) fn kin(&self) -> BTreeSet<String> {
        self.kin.clone()
    }

    /// The agents that have called from another cluster, and were not asked since.
    pub(crate) fn callers(&self) -> BTreeSet<String> {
        self.callers.clone()
    }

    /// The cluster to return to. It is of this fleet, whichever names its members discover.
    pub(crate) fn former_cluster(&self) -> Option<ClusterId> {
        self.former_cluster
    }

    /// Sets the [cluster to return to](Self::former_cluster), and the former members.
    pub(super) fn remember(&mut self, cluster: Option<ClusterId>, members: impl IntoIterator<Item = String>) {
        self.former_cluster = cluster;
        self.former_members = members.into_iter().collect();
        self.last_rare_turn = None;
    }

    pub(super) fn remember_cluster(&mut self, cluster: ClusterId) {
        self.former_cluster = Some(cluster);
    }

    /// Adds a member of the cluster that the agent is about to join. It may be cut off again before it learns of the others.
    pub(super) fn remember_member(&mut self, address: &str) {
        if self.former_members.len() < 2 * MEMBERS_MAX {
            self.former_members.insert(address.to_owned());
        }
    }

    /// For a new node.
    pub(super) fn forget_last_round(&mut self) {
        self.listed_by_others.clear();
        self.asks_remaining_hints = false;
    }

    /// Notes the address of an agent that has called from another cluster. A list may hide it from this one.
    pub(crate) fn note_caller(&mut self, address: String) {
        if self.callers.len() < CALLERS_MAX {
            self.callers.insert(address);
        }
    }

    /// Notes any call of a member, also one that names no address to call back.
    pub(crate) fn note_call(&mut self, now: Moment, remote: &str, description: Hindrance) {
        self.last_call = Some((now, remote.to_owned(), description));
    }

    /// From where a member of a cluster has called a moment ago, and its description.
    pub(super) fn calling_member(&self, now: Moment) -> Option<(String, Hindrance)> {
        let (at, remote, description) = self.last_call.clone()?;
        (at <= now && now.since(at) < CALL_MEMORY).then_some((remote, description))
    }
}

#[cfg(test)]
mod tests {
    use super::{Settling::*, *};

    fn contacts() -> Contacts {
        Contacts::new(ListKind::Hints, AddressKind::HostAndPort)
    }

    fn hints(addresses: impl IntoIterator<Item = impl ToString>) -> Hints {
        Hints { addresses: addresses.into_iter().map(|it| it.to_string()).collect(), is_offline: false }
    }

    fn turn(contacts: &mut Contacts, seconds: u64, hints: Hints) -> DueContacts {
        contacts.next_turn(
            Moment::ZERO + Duration::from_secs(seconds),
            Some(hints),
            |_| false,
            Some(HINTS_PER_ROUND),
        )
    }

    #[test]
    fn many_hints_are_asked_in_turn_and_settle_when_all_were_asked() {
        let mut contacts = contacts();
        let turns: Vec<DueContacts> =
            (0..4).map(|round| turn(&mut contacts, 10 * round, hints(1..=200))).collect();
        assert!(turns.iter().all(|turn| turn.addresses.len() == HINTS_PER_ROUND));
        assert_eq!(turns.iter().flat_map(|turn| &turn.addresses).collect::<BTreeSet<_>>().len(), 200);
        assert!(turns.iter().map(|turn| turn.settling).eq([NewHints, NewHints, NewHints, Settled]));
    }

    #[test]
    fn new_hint_delays_the_settling_and_one_that_flaps_does_not() {
        let mut contacts = contacts();
        for (second, listed, expected) in [
            (0, "", NewHints),
            (2, "ab", NewHints),
            (3, "a", NewHints),
            (5, "ab", Settled),
            (6, "abc", NewHints),
            (9, "", Settled),
        ] {
            assert_eq!(
                turn(&mut contacts, second, hints(listed.chars())).settling,
                expected,
                "at {second} s"
            );
        }
    }

    #[test]
    fn hints_settle_late_without_a_network_and_again_when_it_comes() {
        let mut contacts = contacts();
        for (second, is_offline, expected) in [
            (0, true, Offline),
            (14, true, Offline),
            (15, true, Settled),
            (60, false, NewHints),
            (63, false, Settled),
        ] {
            let hints = Hints { is_offline, ..Hints::default() };
            assert_eq!(turn(&mut contacts, second, hints).settling, expected, "at {second} s");
        }
    }

    #[test]
    fn agent_that_answers_is_asked_also_when_the_hints_drop_it() {
        let mut contacts = contacts();
        contacts.note_answer("a", true);
        contacts.note_caller("b".to_owned());
        assert!(turn(&mut contacts, 0, Hints::default()).addresses.iter().eq(["a", "b"]));
        ["a", "b"].into_iter().for_each(|address| contacts.note_answer(address, false));
        assert!(turn(&mut contacts, 1, Hints::default()).addresses.is_empty());
    }

    #[test]
    fn endless_new_hints_take_limited_memory() {
        let mut contacts = contacts();
        for round in 0..20 {
            turn(&mut contacts, round, hints((0..MEMBERS_MAX).map(|port| format!("host-{round}:{port}"))));
        }
        assert!(contacts.hints.len() <= 3 * MEMBERS_MAX);
    }
}
