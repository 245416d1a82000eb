//! Which cluster an agent belongs to: drawn situations, and rules for thousands of random ones.

mod coverage;
mod directories;
mod known_clusters;
mod twins;

use std::{collections::BTreeSet, time::Duration};

use proptest::prelude::*;

pub(super) use self::directories::{opened, voters_abc};
use crate::{
    agent::forming::belonging::{
        Belonging, Rules,
        contacts::Contacts,
        copy_check::Directory,
        kinship::{View, fleet_names},
        newcomer::{Decision, Newcomer},
        protocol::{Action, Event, Loss, Meeting, Question, RollCall, RunningNode, StoredCluster},
        reasons::{Hindrance, Wait},
        round::{ListKind, Listing, Round, Settling},
        succession::OwnCluster,
        voters::{Sightings, Voters},
    },
    config::Timing,
    raft::Member,
    rpc::{Introduction, KnownCluster, Standing},
    types::{ClusterId, ClusterName, Moment, NodeId, Token, map_of},
};

const LONG: Duration = Duration::from_secs(60);

/// A larger number has larger tokens.
pub(super) fn cluster(number: u8) -> ClusterId {
    ClusterId::from_random(u128::from(number))
}

fn own_cluster(number: u8) -> OwnCluster {
    OwnCluster { id: cluster(number), last_token: Some(Token::new(number.into())) }
}

pub(super) fn member(host: char) -> Member {
    Member { agent: format!("agent-{host}"), addr: host.into(), in_memory: true, ..Member::default() }
}

/// The agent at host `a`, and its round.
#[derive(Debug)]
struct Scene {
    own: Introduction,
    round: Round,
}

impl Scene {
    /// The agent at `a` expects three, and has asked the hosts from `b` on. Each has a word:
    ///
    /// - `-` is silent;
    /// - `k` has the same name to discover, and `o` has another name and tells no hosts;
    /// - `l` has another name that lists the same hosts, and `s` one that lists others;
    /// - a digit follows if it has that cluster, and then `?` if it hears no leader.
    fn drawn(words: &str) -> Self {
        let words: Vec<(char, &str)> = ('b'..).zip(words.split_whitespace()).collect();
        let hosts: BTreeSet<String> = ('a'..).take(1 + words.len()).map(String::from).collect();
        let agent = |host: char, word: &str| {
            let (discover, listed) = match &word[..1] {
                "k" => (vec!["app"], Some(hosts.iter().cloned().collect())),
                "l" => (vec!["alias"], Some(hosts.iter().cloned().collect())),
                "s" => (vec!["test"], Some(vec![host.into(), "z".to_owned()])),
                _ => (vec!["alias"], None),
            };
            let known = |number: u8| KnownCluster {
                id: cluster(number),
                has_leader: !word.ends_with('?'),
                tokens_above: own_cluster(number).last_token,
            };
            Introduction {
                node: NodeId::from_bits(host.into()),
                member: member(host),
                secondary_hosts: Vec::new(),
                is_continuous: false,
                is_only_voter: false,
                timing: Timing::default(),
                discover: discover.into_iter().map(String::from).collect(),
                expect: if word.starts_with('o') { None } else { Some(3) },
                listed,
                standing: None,
                cluster: word.get(1..2).map(|digit| known(digit.parse().unwrap())),
            }
        };
        let listing = Listing { hosts: hosts.clone(), ..Listing::default() };
        let mut round =
            Round { listing, hosts: hosts.clone(), own_hosts: vec!["a".to_owned()], ..Round::default() };
        for (host, word) in words {
            match word {
                "-" => drop(round.silent.insert(host.into(), Hindrance::failed("silent"))),
                word => drop(round.agents.insert(host.into(), agent(host, word))),
            }
        }
        Self { own: agent('a', "k"), round }
    }

    fn view(&self) -> View<'_> {
        View { own: &self.own, round: &self.round }
    }

    fn newcomer(&self) -> Newcomer<'_> {
        Newcomer {
            view: self.view(),
            voters_max: 5,
            is_commanded: false,
            steady_for: LONG,
            survived: None,
            is_kept_out: false,
            allows_even_voters: false,
            missing_answers: Default::default(),
            caller: None,
        }
    }

    fn meeting(&self, node: RunningNode) -> Event {
        Event::Met(Box::new(Meeting {
            own: self.own.clone(),
            round: self.round.clone(),
            is_commanded: false,
            node,
        }))
    }

    fn as_member_of(&self, number: u8) -> String {
        let node = RunningNode {
            has_commands: true,
            last_token: own_cluster(number).last_token,
            ..RunningNode::default()
        };
        outcome(&mut running_machine(Rules::default(), cluster(number)), self.meeting(node))
    }

    /// If it `has_waited`, the round comes during the check of the directory.
    fn with_directory(&self, stored: OwnCluster, has_waited: bool) -> String {
        let mut machine = Belonging::new(Rules { is_durable: true, ..Rules::default() }, Contacts::default());
        machine.handle(Moment::ZERO, opened('a', Some(stored)));
        if has_waited {
            machine.handle(Moment::ZERO, Self::drawn("").meeting(RunningNode::default()));
        }
        outcome(&mut machine, self.meeting(RunningNode::default()))
    }
}

pub(super) fn running_machine(rules: Rules, cluster: ClusterId) -> Belonging {
    let mut machine = Belonging::new(rules, Contacts::default());
    machine.handle(Moment::ZERO, Event::Running(cluster));
    machine
}

/// The actions for an event, and those that follow its reports.
fn actions(machine: &mut Belonging, now: Moment, event: Event) -> Vec<Action> {
    let mut actions = machine.handle(now, event);
    if matches!(actions.last(), Some(Action::Ask(_, Question::Report(_)))) {
        actions.extend(machine.handle(now, Event::Reported));
    }
    actions
}

/// The line for a wait that has lasted.
fn advice(wait: &Wait) -> String {
    wait.advice().describe(LONG).to_string()
}

pub(super) fn describe_actions(machine: &mut Belonging, now: Moment, event: Event) -> String {
    let describe = |action| match action {
        Action::Ask(_, question) => format!("{question:?}"),
        Action::Wait(wait) => advice(&wait),
        Action::Proceed => "proceed".to_owned(),
        Action::GiveUp(loss) => format!("give up: {loss:?}"),
        action => format!("{action:?}"),
    };
    actions(machine, now, event).into_iter().map(describe).collect::<Vec<_>>().join("; ")
}

fn number(id: ClusterId) -> u8 {
    (1..10).find(|number| cluster(*number) == id).unwrap()
}

/// What becomes of the cluster that an agent has.
fn outcome(machine: &mut Belonging, event: Event) -> String {
    let describe = |action| match action {
        Action::Wait(wait) => Some(advice(&wait)),
        Action::GiveUp(Loss::Replaced(newer)) => Some(format!("give up for {}", number(newer))),
        Action::GiveUp(loss) => Some(format!("give up: {loss:?}")),
        _ => None,
    };
    actions(machine, Moment::ZERO, event)
        .into_iter()
        .find_map(describe)
        .unwrap_or_else(|| "continue".to_owned())
}

fn step(newcomer: Newcomer<'_>) -> String {
    match newcomer.decide() {
        Decision::Wait(wait) => advice(&wait),
        Decision::Form(founders) => {
            format!("form {} of {}", founders.voters().len(), founders.members().len())
        }
        Decision::Join { cluster, .. } => format!("join {}", number(cluster)),
    }
}

#[test]
fn newcomer_joins_its_own_fleet_and_forms_only_with_all_listed_hosts() {
    for (words, expected) in [
        ("k k", "form 3 of 3"),
        ("k k k", "form 3 of 4"),
        ("l l", "form 3 of 3"),
        ("k", "lists 2 of the 3"),
        ("k k -", "waiting for the agents that discovery lists"),
        ("k1 - -", "join 1"),
        ("k1? k1", "join 1"),
        ("k1? k k", "waiting for a leader"),
        ("k1 k2", "join 2"),
        ("k1 k2?", "join 1"),
        // An address has gone to another fleet.
        ("k1 k1 s2", "join 1"),
        ("k1? s2 s2", "waiting for a leader"),
        ("k k s2", "another fleet"),
        ("k k s", "another fleet"),
        ("s2 s2", "another fleet"),
        ("- - o2", "which cluster is that of this fleet"),
        ("k1 o2 o2", "join 1"),
        // One of this fleet has joined the strangers.
        ("k1 k2 s2", "join 1"),
        // The same fleet has other names.
        ("l1 l1 -", "join 1"),
        ("o1 o1", "join 1"),
    ] {
        let found = step(Scene::drawn(words).newcomer());
        assert!(found.contains(expected), "{words}: {found}");
    }
}

#[test]
fn command_needs_no_number_of_agents_but_the_answer_of_each() {
    for (words, expected) in [
        ("", "form 1 of 1"),
        ("k k", "form 3 of 3"),
        ("k k -", "d: silent"),
        ("k k s2", "another fleet"),
        ("k k1", "join 1"),
    ] {
        let scene = Scene::drawn(words);
        let found = step(Newcomer { is_commanded: true, ..scene.newcomer() });
        assert!(found.contains(expected), "{words}: {found}");
    }
}

#[test]
fn cluster_forms_when_the_hosts_of_all_agents_have_stopped_growing() {
    let mut scene = Scene::drawn("k k");
    let after = |scene: &Scene, seconds| {
        step(Newcomer { steady_for: Duration::from_secs(seconds), ..scene.newcomer() })
    };
    assert!(after(&scene, 0).contains("no new agent for 1s"));
    assert_eq!(after(&scene, 1), "form 3 of 3");
    scene.round.listing.hosts.remove("c");
    assert!(after(&scene, 4).contains("no new agent for 5s"));
    assert_eq!(after(&scene, 5), "form 3 of 3");
    scene.round.agents.get_mut("b").unwrap().listed = Some(vec!["b".to_owned(), "x".to_owned()]);
    assert!(after(&scene, 60).contains("discovery lists other agents for it"));
}

#[test]
fn plain_addresses_need_no_steady_time() {
    let mut scene = Scene::drawn("k k");
    scene.round.listing.is_plain = true;
    assert_eq!(step(Newcomer { steady_for: Duration::ZERO, ..scene.newcomer() }), "form 3 of 3");
}

#[test]
fn all_four_agents_of_a_test_cluster_vote() {
    assert_eq!(
        step(Newcomer { allows_even_voters: true, ..Scene::drawn("k k k").newcomer() }),
        "form 4 of 4"
    );
}

#[test]
fn founder_needs_an_address_that_the_others_reach() {
    let mut scene = Scene::drawn("k k");
    scene.round.agents.get_mut("b").unwrap().member.addr = "127.0.1.1:7100".to_owned();
    assert!(step(scene.newcomer()).contains("only its own machine"));
}

#[test]
fn cluster_name_outweighs_the_names_to_discover() {
    let name = |agent: &mut Introduction| {
        agent.discover = fleet_names(&agent.discover, Some(&ClusterName::new("prod").unwrap()));
    };
    let mut scene = Scene::drawn("s1 k2 k2");
    // With `expect`, its list would have to cover this agent.
    scene.round.agents.get_mut("b").unwrap().expect = None;
    name(&mut scene.own);
    assert_eq!(step(scene.newcomer()), "join 2", "a running cluster can get a name");
    name(scene.round.agents.get_mut("b").unwrap());
    assert_eq!(step(scene.newcomer()), "join 1");

    let mut scene = Scene::drawn("k2 - -");
    scene.own.cluster = Some(KnownCluster { id: cluster(1), has_leader: true, tokens_above: None });
    name(&mut scene.own);
    assert_eq!(scene.as_member_of(1), "give up for 2", "the successor may not have the name yet");
    scene.round.silent_voters.insert(cluster(2), 2);
    assert_eq!(scene.as_member_of(1), "continue");
    name(scene.round.agents.get_mut("b").unwrap());
    assert_eq!(scene.as_member_of(1), "give up for 2", "the name needs no witnesses");
}

/// The voters of an earlier cluster in memory, which had other node ids.
pub(super) fn voters(hosts: &str) -> Voters {
    let members = hosts.chars().map(|host| (NodeId::from_bits(1_000 + u64::from(host)), member(host)));
    let members: std::collections::BTreeMap<_, _> = members.collect();
    Voters { sets: vec![members.keys().copied().collect()], members }
}

#[test]
fn survivor_forms_with_a_majority_of_the_expected_agents_only_if_the_voters_are_replaced() {
    let after = |words, survived: &Voters| {
        let scene = Scene::drawn(words);
        step(Newcomer { survived: Some(survived), ..scene.newcomer() })
    };
    for (words, earlier, expected) in [
        ("k", "b", "form 1 of 2"),
        ("k", "abx", "form 1 of 2"),
        // The silent voters may be a majority.
        ("k", "x", "lists 2 of the 3"),
        ("k", "axy", "lists 2 of the 3"),
        ("k", "abxyz", "lists 2 of the 3"),
        ("k -", "b", "waiting for the agents that discovery lists"),
        ("", "a", "lists 1 of the 3"),
    ] {
        let found = after(words, &voters(earlier));
        assert!(found.contains(expected), "{words} after {earlier}: {found}");
    }
    let mut with_data = voters("b");
    with_data.members.values_mut().for_each(|voter| voter.in_memory = false);
    assert!(after("k", &with_data).contains("lists 2 of the 3"));
}

#[test]
fn member_gives_up_only_for_a_newer_cluster_of_its_fleet_that_has_a_leader() {
    for (words, as_member, from_disk) in [
        ("k2 k2", "continue", "continue"),
        ("k1 k1", "continue", "continue"),
        ("k3 k2", "give up for 3", "give up for 3"),
        ("k3? k2", "continue", "waiting for a leader of a cluster that is newer"),
        ("s3 s3", "continue", "continue"),
        ("l3 o3 o3", "continue", "continue"),
        ("k3 s3", "continue", "continue"),
        ("k3 k3 s3", "give up for 3", "give up for 3"),
    ] {
        let scene = Scene::drawn(words);
        assert_eq!(scene.as_member_of(2), as_member, "{words}");
        let found = scene.with_directory(own_cluster(2), true);
        assert!(found.starts_with(from_disk), "{words}: {found}");
    }
}

#[test]
fn word_of_one_member_does_not_decide_for_its_cluster() {
    let mut scene = Scene::drawn("k3");
    scene.own.cluster = Some(KnownCluster { id: cluster(2), has_leader: true, tokens_above: None });
    assert_eq!(scene.view().contested().len(), 1);
    scene.round.silent_voters.insert(cluster(3), 2);
    assert_eq!(scene.as_member_of(2), "continue");
    scene.round.silent_voters.clear();
    for (witnesses, expected) in
        [("- s3 s3", "continue"), ("- o3 o3", "continue"), ("- k3 k3", "give up for 3")]
    {
        scene.round.witnesses = Scene::drawn(witnesses).round.agents.into_values().collect();
        assert_eq!(scene.as_member_of(2), expected, "{witnesses}");
    }
}

#[test]
fn directory_without_a_grant_is_given_up_when_all_others_have_started_over() {
    let cluster = OwnCluster { last_token: None, ..own_cluster(1) };
    for (words, has_waited, gives_up) in
        [("k k", true, true), ("k k", false, false), ("k -", true, false), ("k k1?", true, false)]
    {
        let scene = Scene::drawn(words);
        assert_eq!(scene.with_directory(cluster, has_waited) == "give up: NeverFormed", gives_up, "{words}");
    }
}

#[test]
fn cluster_in_memory_is_lost_when_most_voters_are_replaced_or_unlisted() {
    let voters = voters("abc");
    let set = |hosts: &str| hosts.chars().map(String::from).collect();
    // (voters that answer, addresses with another agent, unlisted addresses, whether it is lost)
    for (running, taken, unlisted, is_lost) in [
        ("a", "", "", false),
        ("a", "b", "", false),
        ("a", "", "b", false),
        ("a", "bc", "", true),
        ("a", "b", "c", true),
        ("ab", "b", "bc", false),
    ] {
        let answering = voters.members.iter().filter(|(_, voter)| running.contains(&voter.addr));
        for has_living_member in [false, true] {
            let names = answering.clone().map(|(node, voter)| (voter.agent.clone(), *node)).collect();
            let sightings = Sightings { running: names, taken: set(taken), unlisted: set(unlisted) };
            let node = RunningNode { has_commands: true, ..RunningNode::default() };
            let voters = voters.clone();
            let roll_call =
                Box::new(RollCall { voters, sightings, has_living_member, node, ..RollCall::default() });
            let found =
                outcome(&mut running_machine(Rules::default(), cluster(1)), Event::RollCall(roll_call));
            assert_eq!(
                found == "give up: MajorityEnded",
                is_lost && !has_living_member,
                "{running}, {taken}, {unlisted}"
            );
        }
    }
}

/// The same agents, which are known only from hints.
fn with_hints(words: &str) -> Scene {
    let mut scene = Scene::drawn(words);
    scene.round.listing = Listing { list: ListKind::Hints, ..Listing::default() };
    scene.round.useless_hints = std::mem::take(&mut scene.round.silent);
    for agent in scene.round.agents.values_mut().chain([&mut scene.own]) {
        agent.discover = fleet_names(&[], Some(&ClusterName::new("chat").unwrap()));
        (agent.expect, agent.listed) = (None, Some(Vec::new()));
    }
    scene
}

#[test]
fn hints_form_a_cluster_only_by_command_when_they_have_settled() {
    for (words, is_commanded, is_settled, expected) in [
        ("k k k k", false, true, "or for `leasehold init`"),
        ("k k -", true, false, "no new address"),
        ("k k -", true, true, "form 3 of 3"),
        ("k k1?", true, true, "waiting for a leader"),
        ("- - - k1", true, false, "join 1"),
    ] {
        let mut scene = with_hints(words);
        scene.round.settling = if is_settled { Settling::Settled } else { Settling::NewHints };
        let found = step(Newcomer { is_commanded, ..scene.newcomer() });
        assert!(found.contains(expected), "{words}: {found}");
    }
}

#[test]
fn command_waits_for_a_peer_that_knows_of_a_cluster() {
    let mut scene = with_hints("k k");
    assert!(scene.newcomer().is_ready_to_form() && !with_hints("k1?").newcomer().is_ready_to_form());
    scene.round.agents.get_mut("b").unwrap().listed = None;
    assert!(step(Newcomer { is_commanded: true, ..scene.newcomer() }).contains("waiting for other peers"));
}

#[test]
fn unlisted_member_without_a_leader_stands_in_the_way_only_if_it_can_forget() {
    let scene = Scene::drawn("k1? o1? o1");
    let counts = ["b", "c", "d"].map(|host| scene.view().counts_although_unlisted(&scene.round.agents[host]));
    assert_eq!(counts, [true, false, true]);
}

#[test]
fn nothing_advises_a_recovery_while_members_are_about_to_vote() {
    for (words, running, is_advised) in [
        ("k1? k1? k", "", false),
        ("k1? k1? k", "b", false),
        ("k1? k1? k", "bc", true),
        ("k1? k1? -", "bc", false),
        // No other member answers the check of its directory, so it never runs.
        ("k1? k k", "", true),
    ] {
        let mut scene = Scene::drawn(words);
        for (host, agent) in &mut scene.round.agents {
            agent.member.in_memory = false;
            agent.standing = Some(Standing { is_running: running.contains(host), ..Standing::default() });
        }
        assert_eq!(step(scene.newcomer()).contains("disaster-recovery"), is_advised, "{words}, {running}");
    }
}

#[test]
fn directory_without_a_log_blames_the_founders_only_if_it_was_one() {
    for (has_promised, expected) in [(true, "give up: NeverFormed"), (false, "give up: NoLog")] {
        let directory = Some(Directory { has_cluster: true, has_promised, ..Directory::default() });
        let mut machine = Belonging::new(Rules::default(), Contacts::default());
        assert_eq!(outcome(&mut machine, Event::Opened { directory, stored: None }), expected);
    }
}

#[test]
fn nothing_advises_init_while_a_member_calls() {
    let caller =
        Some(("x".to_owned(), Hindrance::CallingMember { name: "x".to_owned(), cluster: cluster(1) }));
    let mut by_command = Scene::drawn("k");
    by_command.own.expect = None;
    for (scene, is_commanded) in [
        (Scene::drawn("k"), false),
        (Scene::drawn("k -"), false),
        (by_command, false),
        (with_hints("k"), false),
        (with_hints("k"), true),
    ] {
        let newcomer = Newcomer { caller: caller.clone(), is_commanded, ..scene.newcomer() };
        let Decision::Wait(wait) = newcomer.decide() else { panic!("{scene:?}") };
        assert!(wait.hosts.contains_key("x") && !advice(&wait).contains("init"), "{wait:?}");
    }
    assert_eq!(step(Newcomer { caller, ..Scene::drawn("k k").newcomer() }), "form 3 of 3");
}

#[test]
fn peer_that_a_complete_list_lacks_joins_only_without_a_vote() {
    let mut scene = with_hints("k1 k1");
    scene.round.agents.get_mut("c").unwrap().expect = Some(3);
    scene.round.agents.get_mut("c").unwrap().discover.push("app".to_owned());
    assert!(step(scene.newcomer()).contains("its list (app) lacks a"));
    scene.own.member.learner_only = true;
    assert_eq!(step(scene.newcomer()), "join 1");
}

#[test]
fn agent_at_an_unlisted_address_needs_more_than_a_common_name() {
    let mut scene = Scene::drawn("k1 s2");
    let [mut same, stranger] = ["b", "c"].map(|host| scene.round.agents[host].clone());
    assert!(scene.view().is_kin(&same) && !scene.view().is_kin(&stranger));
    same.listed = Some(vec!["y".to_owned(), "z".to_owned()]);
    assert!(!scene.view().is_kin(&same), "it has the same name in another network");
    scene.round.former_cluster = Some(cluster(2));
    assert!(scene.view().is_kin(&stranger));
    assert!(step(scene.newcomer()).contains("its list (test) lacks a"));
    scene.round.agents.get_mut("c").unwrap().expect = None;
    assert_eq!(step(scene.newcomer()), "join 2");
}

/// The words of a [`Scene`]. Strangers have the cluster 9.
const WORDS: &str = r"((k|k|k|k|-|[lof]|[klof][1-3]\??|s|s9) ){0,6}";

proptest! {
    #[test]
    fn cluster_forms_by_itself_only_with_enough_agents_that_all_answer_and_know_none(words in WORDS, seconds in 0_u64..3) {
        let scene = Scene::drawn(&words);
        let newcomer = Newcomer { steady_for: Duration::from_secs(seconds), ..scene.newcomer() };
        let may_form = words.split_whitespace().all(|word| word == "k" || word == "l") && scene.round.agents.len() >= 2;
        match newcomer.decide() {
            Decision::Form(founders) => {
                prop_assert!(may_form && seconds > 0);
                prop_assert_eq!(founders.members().len(), scene.round.hosts.len());
                prop_assert!(founders.voters().len() % 2 == 1 && founders.voters().contains(&scene.own.node));
            }
            _ => prop_assert!(!may_form || seconds == 0),
        }
    }

    #[test]
    fn newcomer_joins_only_a_cluster_with_a_leader_and_never_strangers(words in WORDS, is_commanded: bool) {
        let scene = Scene::drawn(&words);
        match (Newcomer { is_commanded, ..scene.newcomer() }).decide() {
            Decision::Join { host, cluster: id } => {
                prop_assert!(id != cluster(9));
                prop_assert!(scene.round.agents[&host].cluster.is_some_and(|it| it.id == id && it.has_leader));
            }
            Decision::Form(_) => prop_assert!(!words.contains(['1', '2', '3'])),
            decision => prop_assert!(matches!(decision, Decision::Wait(_))),
        }
    }

    /// So two clusters never give up for each other.
    #[test]
    fn member_gives_up_only_for_larger_tokens_and_a_strangers_answer_changes_nothing(words in WORDS, own in 1_u8..4) {
        let found = Scene::drawn(&words).as_member_of(own);
        let newer = found.strip_prefix("give up for ").map(|number| number.parse::<u8>().unwrap());
        prop_assert!(found == "continue" || newer.is_some_and(|newer| (own + 1..4).contains(&newer)));
        prop_assert_eq!(found, Scene::drawn(&words.replace("s9", "-")).as_member_of(own));
    }
}
