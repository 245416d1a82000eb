//! Scripts for the calls that the machines of a fleet choose. A host is a number.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::belonging::{cluster, describe_actions, opened, running_machine, voters};
use crate::{
    agent::forming::belonging::{
        Belonging, Rules,
        contacts::{Contacts, Hints},
        protocol::{Event, LeaderContact, Meeting, RollCall, RunningNode},
        reasons::Hindrance,
        round::{ListKind, Listing},
        round_calls::{Members, Situation},
        succession::OwnCluster,
    },
    config::{AddressKind, Timing},
    raft::Member,
    rpc::{Introduction, KnownCluster, Standing},
    types::{Moment, NodeId, Token},
};

const SIZE: u64 = 100;
const VOTERS: u64 = 3;

fn host(number: u64) -> String {
    format!("{number:03}")
}

fn hosts(numbers: impl IntoIterator<Item = u64>) -> BTreeSet<String> {
    numbers.into_iter().map(host).collect()
}

/// What a member hears of its leader, which is agent 0.
#[derive(Clone, Copy, PartialEq)]
enum Leader {
    Heard,
    JustLost,
    LongGone,
}

struct Peer {
    machine: Belonging,
    /// A larger number has larger tokens.
    cluster: Option<u8>,
    is_joining: bool,
    is_commanded: bool,
}

struct Fleet {
    list: ListKind,
    now: Moment,
    leader: Leader,
    /// The agents below this number are members.
    members: u64,
    peers: BTreeMap<u64, Peer>,
    /// The hosts whose handshakes don't end in time.
    late: BTreeSet<String>,
    /// Each caller with each host that it has called.
    pairs: BTreeSet<(u64, u64)>,
}

struct Outcome {
    asked: Vec<u64>,
    actions: String,
}

impl Fleet {
    /// The agents that are no members look for a cluster.
    fn new(list: ListKind, members: u64) -> Self {
        let mut fleet = Self {
            list,
            now: Moment::ZERO,
            leader: Leader::Heard,
            members,
            peers: BTreeMap::new(),
            late: BTreeSet::new(),
            pairs: BTreeSet::new(),
        };
        for number in 0..SIZE {
            if number < members {
                fleet.start(number, Event::Running(cluster(1)), Some(1));
            } else {
                fleet.start(number, Event::Recovered { is_member: false }, None);
            }
        }
        fleet
    }

    fn start(&mut self, number: u64, event: Event, cluster: Option<u8>) {
        let rules = Rules { list: self.list, voters_max: 5, ..Rules::default() };
        let mut machine = Belonging::new(rules, Contacts::new(self.list, AddressKind::HostAndPort));
        machine.handle(self.now, event);
        self.peers.insert(number, Peer { machine, cluster, is_joining: false, is_commanded: false });
    }

    fn peer(&mut self, number: u64) -> &mut Peer {
        self.peers.get_mut(&number).unwrap()
    }

    fn introduction(&self, number: u64) -> Result<Introduction, Hindrance> {
        let peer = self.peers.get(&number).ok_or_else(|| Hindrance::failed("silent"))?;
        Ok(Introduction {
            node: NodeId::from_bits(1 + number),
            member: Member { agent: host(number), addr: host(number), ..Member::default() },
            secondary_hosts: Vec::new(),
            is_continuous: false,
            is_only_voter: false,
            timing: Timing::default(),
            discover: match self.list {
                ListKind::Complete => vec!["app".to_owned(), "cluster-name=shop".to_owned()],
                ListKind::Hints => vec!["cluster-name=shop".to_owned()],
            },
            expect: if self.list == ListKind::Complete { Some(3) } else { None },
            listed: peer.machine.stance().readiness.to_wire(),
            cluster: peer.cluster.map(|age| KnownCluster {
                id: cluster(age),
                has_leader: age > 1 || self.leader == Leader::Heard && !peer.is_joining,
                tokens_above: Some(Token::new(age.into())),
            }),
            standing: Some(Standing::default()),
        })
    }

    fn situation(&self, number: u64) -> Situation {
        let listing = Listing { list: self.list, ..Listing::default() };
        let mut situation = Situation { listing, own_address: host(number), ..Situation::default() };
        match self.list {
            ListKind::Complete => situation.listing.hosts = hosts(0..SIZE),
            ListKind::Hints => situation.hints = Some(Hints { addresses: hosts(0..SIZE), is_offline: false }),
        }

        if number < self.members {
            let members = situation.members.insert(Members {
                is_voter: number < VOTERS,
                is_leader: number == 0,
                is_behind: self.leader == Leader::LongGone,
                ..Members::default()
            });
            let group = if self.leader == Leader::Heard { &mut members.known } else { &mut members.missed };
            *group = hosts(0..self.members);
        }
        situation
    }

    /// One round. The outcome leaves out the agent's call to itself.
    fn round(&mut self, number: u64) -> Outcome {
        let now = self.now;
        let situation = self.situation(number);
        let is_commanded = self.peer(number).is_commanded;
        if is_commanded {
            self.peer(number).machine.handle_command();
        }

        let calls = self.peer(number).machine.begin_round(now, situation);
        let mut asked: Vec<u64> = calls.hosts.iter().map(|host| host.parse().unwrap()).collect();
        let late = &calls.hosts & &self.late;
        let answer = |other: &u64| match late.contains(&host(*other)) {
            true => Err(Hindrance::failed("late")),
            false => self.introduction(*other),
        };
        let answers = asked.iter().map(answer).collect();
        asked.retain(|other| *other != number);
        self.pairs.extend(asked.iter().map(|other| (number, *other)));

        let own = self.introduction(number).unwrap();
        let machine = &mut self.peer(number).machine;
        let round = machine.handle_answers(&own, calls, answers, &late);
        let node = RunningNode { last_token: Some(Token::new(1)), ..RunningNode::default() };
        let meeting = Meeting { own, round, is_commanded, node };
        Outcome { asked, actions: describe_actions(machine, now, Event::Met(Box::new(meeting))) }
    }

    /// Lets one agent make a round every second. Returns how many hosts each round asks for the first time.
    fn count_new_hosts(&mut self, number: u64, seconds: usize) -> Vec<usize> {
        let mut counts = Vec::new();
        for _ in 0..seconds {
            self.now = self.now + Duration::from_secs(1);
            let before = self.pairs.len();
            self.round(number);
            counts.push(self.pairs.len() - before);
        }
        counts
    }

    /// Lets each newcomer make a round every second. Returns the first one that forms a cluster, and how many it has just asked.
    fn run(&mut self, seconds: u64) -> Option<(u64, usize)> {
        for _ in 0..seconds {
            self.now = self.now + Duration::from_secs(1);
            for number in self.members..SIZE {
                if self.peers.get(&number).is_some_and(|peer| peer.cluster.is_none()) {
                    let outcome = self.round(number);
                    if outcome.actions.contains("Form(") {
                        return Some((number, outcome.asked.len()));
                    }
                }
            }
        }
        None
    }
}

#[test]
fn only_the_coordinator_asks_all_and_it_forms_the_cluster_with_all() {
    let mut fleet = Fleet::new(ListKind::Complete, 0);
    assert_eq!(fleet.run(6), Some((0, 99)));
    assert!(fleet.pairs.len() < 1_500, "{}", fleet.pairs.len());
}

#[test]
fn one_silent_host_prevents_the_cluster_although_most_samples_lack_it() {
    let mut fleet = Fleet::new(ListKind::Complete, 0);
    fleet.peers.remove(&7);
    assert_eq!(fleet.run(8), None);
    assert!(fleet.round(0).actions.contains("007: silent"));
    assert!(fleet.round(50).actions.contains("probably waits for a listed agent"));
}

#[test]
fn silence_does_not_enlarge_a_sample_and_each_host_gets_its_turn() {
    let mut fleet = Fleet::new(ListKind::Complete, 0);
    fleet.peers.retain(|number, _| *number == 50);
    for _ in 0..20 {
        assert_eq!(fleet.round(50).asked.len(), 5);
    }
    assert_eq!(fleet.pairs.len(), 99);
}

#[test]
fn agent_waits_for_late_handshakes_instead_of_dialling_other_hosts() {
    for (list, start, expected) in [
        (ListKind::Complete, Event::Recovered { is_member: false }, [5, 0, 0, 0, 0, 2]),
        (ListKind::Hints, Event::Recovered { is_member: false }, [5, 0, 0, 0, 0, 2]),
        (ListKind::Complete, opened('a', None), [5, 0, 0, 0, 0, 5]),
    ] {
        let mut fleet = Fleet::new(list, 0);
        fleet.start(50, start, None);
        fleet.late = hosts(0..SIZE);

        assert_eq!(fleet.count_new_hosts(50, 6), expected, "{list:?}");
        assert!(fleet.round(50).asked.contains(&49));
    }
}

#[test]
fn frozen_hosts_delay_the_whole_round_of_the_first_newcomer_only_once() {
    let mut fleet = Fleet::new(ListKind::Hints, 0);
    fleet.late = hosts([1, 2, 3, 98, 99]);

    fleet.count_new_hosts(0, 20);
    assert_eq!(fleet.pairs.len(), 99);
}

#[test]
fn follower_seldom_asks_while_others_join_and_the_leader_still_asks_all() {
    let mut fleet = Fleet::new(ListKind::Complete, 50);
    for number in 50..SIZE {
        fleet.peer(number).cluster = Some(1);
        fleet.peer(number).is_joining = true;
    }
    assert_eq!(fleet.count_new_hosts(1, 6), [2, 0, 0, 0, 0, 2]);
    for _ in 0..2 {
        assert_eq!(fleet.round(0).asked.len(), 50);
    }

    fleet.peers.retain(|number, _| *number < 50);
    assert_eq!(fleet.count_new_hosts(1, 7), [0, 0, 0, 0, 2, 2, 2]);
}

#[test]
fn peers_agree_to_a_command_when_their_guide_has_asked_their_hints() {
    let mut fleet = Fleet::new(ListKind::Hints, 0);
    assert_eq!(fleet.run(9), None);
    fleet.peer(40).is_commanded = true;
    assert_eq!(fleet.run(1), Some((40, 99)));
    assert!(fleet.pairs.len() < 2_500, "{}", fleet.pairs.len());
}

#[test]
fn peer_asks_a_hint_itself_that_its_guide_does_not_reach() {
    let mut fleet = Fleet::new(ListKind::Hints, 0);
    fleet.peers.remove(&70);
    fleet.run(9);
    assert!(fleet.peer(50).machine.stance().readiness.to_wire().is_some());
    assert!(fleet.pairs.contains(&(50, 70)));
    assert!(!fleet.pairs.contains(&(50, 71)));
}

#[test]
fn newcomer_joins_after_a_sample_unless_that_shows_two_clusters() {
    for list in [ListKind::Complete, ListKind::Hints] {
        let mut fleet = Fleet::new(list, 98);
        let outcome = fleet.round(98);
        assert_eq!(outcome.asked, [0, 1, 2, 96, 97]);
        assert!(outcome.actions.contains("Join("), "{}", outcome.actions);

        fleet.peer(1).cluster = Some(2);
        fleet.peer(50).cluster = Some(3);
        assert_eq!(fleet.round(99).actions, "Meet");
        assert!(fleet.round(99).actions.contains(&format!("Join({:?})", cluster(3))));
    }
}

#[test]
fn newcomers_that_wait_for_a_leader_keep_their_samples_small() {
    let mut fleet = Fleet::new(ListKind::Hints, VOTERS);
    fleet.leader = Leader::LongGone;
    fleet.run(5);
    assert!(fleet.pairs.len() < 1_600, "{}", fleet.pairs.len());
}

#[test]
fn agent_keeps_asking_the_host_at_which_it_has_met_itself() {
    let mut fleet = Fleet::new(ListKind::Complete, 0);
    fleet.round(50);

    let situation = Situation { own_address: "public".to_owned(), ..fleet.situation(50) };
    assert!(fleet.peer(50).machine.begin_round(Moment::ZERO, situation).hosts.contains(&host(50)));
}

#[test]
fn relays_wait_only_while_many_hosts_are_due_and_no_decision_can_leave_one_out() {
    let is_patient = |list, members, number, change: fn(&mut Situation)| {
        let mut fleet = Fleet::new(list, members);
        let mut situation = fleet.situation(number);
        change(&mut situation);
        fleet.peer(number).machine.begin_round(Moment::ZERO, situation).is_patient()
    };

    assert!(is_patient(ListKind::Complete, 0, 50, |_| {}), "a newcomer waits for each listed host");
    assert!(is_patient(ListKind::Complete, VOTERS, 1, |it| it.has_cluster = true), "a member forms nothing");
    assert!(is_patient(ListKind::Hints, VOTERS, 1, |it| it.has_cluster = true), "nor does one with hints");

    assert!(!is_patient(ListKind::Complete, 99, 1, |it| it.has_cluster = true), "only one host is due");
    assert!(!is_patient(ListKind::Hints, 0, 50, |_| {}), "a silent hint doesn't prevent a cluster");
    assert!(!is_patient(ListKind::Complete, 0, 50, |it| it.has_cluster = true), "it may reopen its cluster");
    let add_secondary_host = |it: &mut Situation| it.listing.secondary = hosts([SIZE]);
    assert!(is_patient(ListKind::Complete, 0, 50, add_secondary_host), "that host must answer, too");
}

#[test]
fn stored_cluster_asks_all_before_it_votes() {
    let mut fleet = Fleet::new(ListKind::Complete, 99);
    fleet.peer(50).cluster = Some(2);
    let stored = OwnCluster { id: cluster(1), last_token: Some(Token::new(1)) };
    fleet.start(99, opened('a', Some(stored)), Some(1));

    let outcome = fleet.round(99);
    assert_eq!(outcome.asked.len(), 99);
    assert!(outcome.actions.contains("give up: Replaced"), "{}", outcome.actions);
}

#[test]
fn stored_cluster_waits_for_its_hints_with_samples_and_then_asks_all() {
    let mut fleet = Fleet::new(ListKind::Hints, 99);
    fleet.leader = Leader::LongGone;
    let stored = OwnCluster { id: cluster(1), last_token: Some(Token::new(1)) };
    fleet.start(99, opened('a', Some(stored)), Some(1));

    for (second, asked) in (0..).zip([64, 5, 5, 36, 5, 99]) {
        fleet.now = Moment::ZERO + Duration::from_secs(second);
        let outcome = fleet.round(99);
        assert_eq!(outcome.asked.len(), asked, "at {second} s");
        assert_eq!(outcome.actions.contains("CheckDirectory"), asked == 99, "at {second} s");
    }
}

#[test]
fn election_is_no_reason_to_ask_with_any_list() {
    for (list, of_voter, of_learner) in [
        (ListKind::Complete, vec![0, 96, 97, 98, 99], vec![0, 48, 49]),
        (ListKind::Hints, vec![0, 96, 97, 98, 99], vec![0, 48, 49]),
    ] {
        let mut fleet = Fleet::new(list, SIZE);
        for leader in [Leader::Heard, Leader::JustLost] {
            fleet.leader = leader;
            for number in [0, 1, 50] {
                assert!(fleet.round(number).asked.is_empty(), "{list:?}, {number}");
            }
        }

        fleet.leader = Leader::LongGone;
        assert_eq!(fleet.round(1).asked, of_voter);
        assert_eq!(fleet.round(50).asked, of_learner);
        assert_eq!(fleet.round(50).asked.len(), 1);
    }
}

#[test]
fn leader_meets_a_second_cluster_in_one_round_and_a_follower_in_its_turn_or_after_a_call() {
    let mut fleet = Fleet::new(ListKind::Complete, 50);
    fleet.peer(50).cluster = Some(2);
    fleet.peer(2).machine.handle_caller(host(50), true);

    for (number, expected) in [(0, 1), (1, 26), (2, 2)] {
        let rounds = (1..SIZE).find(|_| fleet.round(number).actions.contains("give up: Replaced"));
        assert_eq!(rounds, Some(expected), "agent {number}");
    }
}

#[test]
fn voter_forgets_its_cluster_only_after_a_whole_roll_call() {
    for (is_voter, unasked, expected) in [
        (true, 90, "RollCall { is_whole: true }"),
        (true, 0, "give up: NeverFormed"),
        (false, 90, "give up: NeverFormed"),
    ] {
        let mut roll_call = RollCall { is_voter, unasked, voters: voters("b"), ..RollCall::default() };
        roll_call.sightings.taken.insert("b".to_owned());
        let mut machine = running_machine(Rules::default(), cluster(1));
        assert_eq!(
            describe_actions(&mut machine, Moment::ZERO, Event::RollCall(Box::new(roll_call))),
            expected
        );
    }
}

#[test]
fn joiner_without_a_log_gives_up_at_once_only_if_its_whole_list_has_answered() {
    for (list, silent, unasked, after_seconds) in [
        (ListKind::Complete, 0, 0, 0),
        (ListKind::Complete, 3, 0, 11),
        (ListKind::Complete, 0, 90, 11),
        (ListKind::Hints, 0, 0, 11),
    ] {
        let mut machine = running_machine(Rules { list, ..Rules::default() }, cluster(1));
        let found = (0..60).find(|second| {
            let now = Moment::ZERO + Duration::from_secs(*second);
            let roll_call = Box::new(RollCall { silent, unasked, ..RollCall::default() });
            describe_actions(&mut machine, now, Event::RollCall(roll_call)) == "give up: NoMemberFound"
        });
        assert_eq!(found, Some(after_seconds), "{list:?}, {silent} silent, {unasked} unasked");
    }
}

#[test]
fn member_sleeps_until_the_last_message_of_its_leader_is_too_old() {
    let mut machine = running_machine(Rules::default(), cluster(1));
    let heard = Moment::ZERO + Duration::from_secs(9);
    for (age_ms, expected, may_forget) in [(50, "AtMost(500ms)", false), (550, "For(100ms)", true)] {
        let age = Duration::from_millis(age_ms);
        let contact = LeaderContact {
            last_message: Some(heard),
            age,
            learner_delay: Duration::ZERO,
            leads_quorum: false,
            are_voters_in_memory: true,
            has_commands: true,
        };
        let actions = machine.handle(heard + age, Event::LeaderContact(contact));
        assert_eq!(format!("{actions:?}"), format!("[Ask({expected}, LeaderContact)]"));
        assert_eq!(machine.stance().may_forget, may_forget);
    }
}
