//! [`Contacts`]: the addresses that an agent knows beyond a complete list, and when it asks each of them.
//!
//! An agent may have no complete list, or one that is wrong. For example, a, b and c run in memory, a is cut off, and
//! from then on DNS lists only a. a forgets the cluster, and b and c remove a. When the network heals, nobody calls a,
//! and DNS leads it nowhere. But a remembers the addresses of b and c, asks them now and then, and so joins again. That
//! works because the contacts outlive the Raft nodes of their agent.
//!
//! | contact | field | is asked |
//! | --- | --- | --- |
//! | a hint: from the program, or a member to join beside those | `hints` | in turn, a limited number in each round |
//! | a member of the cluster that the agent has forgotten, or has in its data directory | `former_members` | until the agent is ready; beside a complete list only now and then, because a round waits for silent ones |
//! | an agent that has called from another cluster | `callers` | once |
//! | any of these that has answered as an agent of this fleet | `kin` | in every whole round, until it fails to answer |
//!
//! **Invariant: the answer of a contact is evidence, and its silence is none.** A contact that answers with a cluster
//! can prevent a new one. A silent or missing contact neither keeps a cluster from forming, nor shows that a voter has
//! ended. So a partition, in which each side has only hints of itself, changes no decision.
//!
//! # Settling
//!
//! Hints arrive one by one. Say that a starts with an old data directory, and the hint of b, which has a newer cluster,
//! comes two seconds later. If a voted at once, it could help the replaced cluster to grant again. So an agent waits
//! until its hints have *settled* before it continues a stored cluster without a leader, or forms a new one:
//!
//! - each hint has been asked;
//! - for [`SETTLE_TIME`], no hint was new, the agent kept its address, and the network didn't come back;
//! - the machine has a network, or has lacked one for [`OFFLINE_MAX`].
//!
//! Settled hints show that no other peer can be found now, and not that none exists.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    Streak,
    reasons::Hindrance,
    round::{ListKind, Settling},
};
use crate::{
    config::AddressKind,
    types::{ClusterId, Moment, limits::MEMBERS_MAX},
};

/// How many hints an agent asks in a whole round, beside those that have answered before.
pub(super) const HINTS_PER_ROUND: usize = 64;
/// How many hints a member that hears a leader asks in a whole round.
pub(super) const HINTS_PER_ROUND_OF_MEMBER: usize = 8;
/// The most hints that are remembered although no list has them any more. A hint that comes and goes isn't new each time.
const FORMER_HINTS_MAX: usize = MEMBERS_MAX;
/// The most callers that wait for the next round.
const CALLERS_MAX: usize = 16;
/// Hints have settled when none was new for this long. Gossip needs a few of its rounds to reach a new peer.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// Replaces [`SETTLE_TIME`] on a network that the program provides, while a hint hasn't answered. A dial may take 6 s
/// there.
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
    /// Each hint that the agent has had, with the number of the last round that asked it, or 0.
    hints: BTreeMap<String, u64>,
    /// The present hints that no round has asked.
    unasked_hints: Vec<String>,
    /// The counter from which `hints` gets its numbers. Only their order matters.
    rounds: u64,
    /// The time since the last new hint, the return of the network, or the last change of the own address.
    quiet: Streak,
    /// For how long the machine has had no network.
    offline: Streak,
    /// The cluster that the agent has forgotten, or for which it has given up its own.
    former_cluster: Option<ClusterId>,
    former_members: BTreeSet<String>,
    /// When a round last asked the addresses that are probably silent.
    last_rare_turn: Option<Moment>,
    callers: BTreeSet<String>,
    /// The addresses at which agents of this fleet have answered.
    kin: BTreeSet<String>,
    /// The last call of a member of any cluster: when, from where, and by whom.
    last_call: Option<(Moment, String, Hindrance)>,
    /// The hosts that other agents of the fleet listed in the last round, if they and this one are looking for a cluster.
    pub(crate) listed_by_others: BTreeSet<String>,
    /// Whether this agent must add the hints that it has never asked to its samples. In a large fleet, a newcomer
    /// leaves most hints to its guide (`sampling.rs`). That ends when the guide is ready to form a cluster, and an
    /// agent with a stored cluster has no guide.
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
    /// Those of the addresses that are asked only because they have called.
    pub(crate) callers: BTreeSet<String>,
    pub(crate) settling: Settling,
}

impl Contacts {
    pub(crate) fn new(list: ListKind, kind: AddressKind) -> Self {
        Self { list, kind, ..Self::default() }
    }

    /// Chooses the contacts for the next round, and says whether the hints have settled.
    ///
    /// `is_known` is true for an address that needs no call as a contact: a listed one, a member in touch with the
    /// leader, or the own one. With `hints_max`, the result has at most that many further hints, which count as asked.
    /// Without it, the result has all hints: the caller draws a sample, and [notes](Self::note_asked) those that it
    /// asks.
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

    /// Adds the hints that have waited longest to `turn`, and sets [`DueContacts::settling`].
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

        // `waiting` keeps the hints that count as asked from here on. Without `hints_max` there are none, and all hints
        // are offered for the sample.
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

    /// Notes the hosts at which this newcomer's guide has met a peer, so that they count as asked. Like each peer that
    /// has answered, they are in every whole round.
    pub(super) fn note_met_by_guide(&mut self, hosts: &[String]) {
        self.note_asked(hosts);
        for host in hosts {
            if self.is_hint(host) && self.kin.len() < MEMBERS_MAX {
                self.kin.insert(host.clone());
            }
        }
    }

    /// The hints that were never asked, and that the next sample must have. Without them the hints would not settle.
    pub(super) fn remaining_hints(&mut self, now: Moment) -> Vec<String> {
        if !self.asks_remaining_hints || self.quiet.length(now) < SETTLE_TIME {
            return Vec::new();
        }
        self.unasked_hints.iter().take(HINTS_PER_ROUND).cloned().collect()
    }

    /// Makes the addresses that are probably silent due again. A partial round may have left them out, and the next
    /// whole round must not.
    pub(super) fn repeat_rare_turn(&mut self) {
        self.last_rare_turn = None;
    }

    /// Restarts the time that the hints need to settle.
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

    /// Whether this round asks the addresses that are probably silent. If so, the rounds of the next [`RARE_INTERVAL`]
    /// leave them out.
    fn is_rare_turn(&mut self, now: Moment) -> bool {
        let is_due = self.last_rare_turn.is_none_or(|at| at > now || now.since(at) >= RARE_INTERVAL);
        if is_due {
            self.last_rare_turn = Some(now);
        }
        is_due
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

    /// Forgets what the rounds of the last Raft node have found, when the agent opens a new one.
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
