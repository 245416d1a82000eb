//! Agents whose lists or kinds of storage differ, and trials.

use super::*;

/// Agents with plain addresses. Each word has a host, a colon and the hosts in its list. The first one is `a`. Then follow:
///
/// - a digit if it has that cluster, and `?` if it hears no leader, or `!` if it doesn't even run yet;
/// - `D` with a data directory, `L` as a learner, `J` without an expected number, and `O` as an only voter.
///
/// A listed host without a word is silent.
fn with_lists(words: &str) -> Scene {
    let mut agents = words.split_whitespace().map(|word| {
        let host = word.chars().next().unwrap();
        let list: Vec<String> =
            word[2..].chars().filter(char::is_ascii_lowercase).map(String::from).collect();
        let number = word.chars().find_map(|it| it.to_digit(10)).map(|it| u8::try_from(it).unwrap());
        let known = |number| KnownCluster {
            id: cluster(number),
            has_leader: !word.contains(['?', '!']),
            tokens_above: own_cluster(number).last_token,
        };
        Introduction {
            node: NodeId::from_bits(host.into()),
            member: Member {
                in_memory: !word.contains('D'),
                learner_only: word.contains('L'),
                ..member(host)
            },
            expect: if word.contains('J') { None } else { Some(list.len() as u64) },
            listed: Some(list.clone()),
            discover: list,
            cluster: number.map(known),
            is_only_voter: word.contains('O'),
            standing: Some(Standing { is_running: !word.contains('!'), ..Standing::default() }),
            ..Scene::drawn("").own
        }
    });

    let own = agents.next().unwrap();
    let hosts: BTreeSet<String> = own.discover.iter().cloned().collect();
    let listing = Listing { hosts: hosts.clone(), is_plain: true, ..Listing::default() };
    let mut round = Round { listing, hosts: hosts.clone(), ..Round::default() };
    round.own_hosts.extend(hosts.get("a").cloned());
    for agent in agents {
        let host = agent.member.addr.clone();
        let place = if hosts.contains(&host) { &mut round.agents } else { &mut round.outsiders };
        place.insert(host, agent);
    }
    let silent = hosts.iter().filter(|host| *host != "a" && !round.agents.contains_key(*host));
    round.silent = silent.map(|host| (host.clone(), Hindrance::failed("silent"))).collect();
    Scene { own, round }
}

#[track_caller]
fn assert_each(cases: &[(&str, &str)], decide: impl Fn(&Scene) -> String) {
    for (words, expected) in cases {
        let found = decide(&with_lists(words));
        assert!(found.contains(expected), "{words}: {found}");
    }
}

/// The first round of `a`, whose directory has cluster 2 with the voters a, b and c.
fn reopen_as(host: char, scene: &Scene) -> String {
    let mut machine = Belonging::new(Rules { is_durable: true, ..Rules::default() }, Contacts::default());
    let mut event = opened(host, Some(own_cluster(2)));
    if let Event::Opened { directory: Some(directory), .. } = &mut event
        && host != 'a'
    {
        directory.voters.members.remove(&scene.own.node);
    }
    machine.handle(Moment::ZERO, event);
    describe_actions(&mut machine, Moment::ZERO, scene.meeting(RunningNode::default()))
}

/// A round of `a`, which leads cluster 2.
fn lead(scene: &Scene) -> String {
    let node = RunningNode {
        has_leader: true,
        has_commands: true,
        last_token: own_cluster(2).last_token,
        ..RunningNode::default()
    };
    describe_actions(&mut running_machine(Rules::default(), cluster(2)), Moment::ZERO, scene.meeting(node))
}

#[test]
fn cluster_forms_only_if_each_list_has_each_candidate() {
    let cases = [
        ("a:abc b:abc c:abc", "form 3 of 3"),
        ("a:abc b:bc c:abc", "its list (b,c) lacks a"),
        ("a:abc b:ab c:abc", "its list (a,b) lacks c"),
        ("a:abcJ b:abc c:abc", "leasehold init"),
    ];
    assert_each(&cases, |scene| step(scene.newcomer()));
}

#[test]
fn newcomer_checks_both_directions_with_the_members_that_run() {
    let cases = [
        ("a:abc b:abc1 c:abc1", "join 1"),
        ("a:abc b:abc1", "join 1"),
        ("a:abc b:abc1 c:bc1", "its list (b,c) lacks a"),
        ("a:abcJ b:b1", "its list (b) lacks a"),
        ("a:ab b:abc1 c:abc1", "agent-c may vote, and the list of this agent lacks it"),
        // None of these lists forms a cluster by itself.
        ("a:abJ b:bcJ1 c:bcJ1", "join 1"),
        ("a:bL b:b1", "join 1"),
        ("a:ab b:ab1 c:bL1", "join 1"),
        // It waits outside.
        ("a:abc b:abc1 c:c1!", "join 1"),
    ];
    assert_each(&cases, |scene| step(scene.newcomer()));
}

#[test]
fn quorum_that_reopens_waits_only_for_its_own_lists() {
    let cases = [
        ("a:abc2! b:abc2!", "CheckDirectory"),
        ("a:abc2! b:abc2! c:c2!", "CheckDirectory"),
        ("a:abc2! b:bc2?", "CheckDirectory"),
        ("a:abd2! b:abd2", "CheckDirectory"),
        ("a:a2! b:abc2!", "the list of this agent lacks it"),
        ("a:abc2! b:abcd2 d:abcd2", "the list of this agent lacks it"),
        // The cluster works without this agent.
        ("a:abc2! b:bc2 c:bc2", "its list (b,c) lacks a"),
    ];
    assert_each(&cases, |scene| reopen_as('a', scene));

    let as_learner =
        [("a:abc2! b:bc2!", "its list (b,c) lacks a"), ("a:abc2! b:b2! c:abc2", "CheckDirectory")];
    assert_each(&as_learner, |scene| reopen_as('x', scene));
}

#[test]
fn plain_addresses_that_lack_a_candidate_end_its_start_and_a_voter_is_not_advised_to_learn() {
    let [as_voter, as_learner] = ['a', 'x'].map(|host| reopen_as(host, &with_lists("a:bcJ2!")));
    assert!(
        as_voter.contains("its list lacks its address") && !as_voter.contains("learner_only"),
        "{as_voter}"
    );
    assert!(as_learner.starts_with("Fail(") && as_learner.contains("learner_only"), "{as_learner}");
}

#[test]
fn newcomer_of_the_other_kind_of_storage_waits_unless_it_never_votes() {
    let cases = [
        ("a:abcD b:abc c:abc", "learner_only"),
        ("a:abc b:abcD c:abc", "learner_only"),
        ("a:abcD b:abc1 c:abc1", "learner_only"),
        ("a:abc b:abcD1 c:abcD1", "learner_only"),
        ("a:abcL b:abcD1 c:abcD1", "join 1"),
        ("a:abcD b:abcD1 c:abcL1", "join 1"),
        // An earlier release has mixed them.
        ("a:abcD b:abcD1 c:abc1", "join 1"),
        ("a:abc b:abcD1 c:abc1", "learner_only"),
    ];
    assert_each(&cases, |scene| step(scene.newcomer()));
}

#[test]
fn agent_that_was_kept_out_only_joins() {
    for is_commanded in [false, true] {
        let cases =
            [("a:abc b:abc c:abc", "once those directories are gone"), ("a:abc b:abc1 c:abc1", "join 1")];
        assert_each(&cases, |scene| step(Newcomer { is_kept_out: true, is_commanded, ..scene.newcomer() }));
    }
}

#[test]
fn only_durable_voters_keep_a_candidate_in_memory_out_for_good() {
    for (words, is_kept_out) in [
        ("a:abc b:abcD1 c:abcD1", true),
        ("a:abc b:abcD1? c:abc", true),
        ("a:abc b:abcD1! c:abc", true),
        ("a:abcL b:abcD1? c:abcD1?", false),
        ("a:abcD b:abc1 c:abc1", false),
        ("a:abc b:abcD c:abcD", false),
        ("a:abc b:abc1? c:abcDL1?", false),
        ("a:abc b:abc1 c:bc1", false),
    ] {
        let mut machine = Belonging::new(Rules::default(), Contacts::default());
        machine.handle(Moment::ZERO, Event::Recovered { is_member: false });
        machine.handle(Moment::ZERO, with_lists(words).meeting(RunningNode::default()));
        assert_eq!(machine.stance().is_kept_out, is_kept_out, "{words}");

        machine.handle(Moment::ZERO, Event::Opened { directory: None, stored: None });
        assert_eq!(machine.stance().is_kept_out, is_kept_out, "{words}, with the next node");
    }
}

#[test]
fn durable_newcomer_names_the_storage_of_an_agent_that_is_not_ready() {
    let mut scene = with_lists("a:abcD b:abcD c:abc");
    scene.round.agents.get_mut("c").unwrap().listed = None;
    assert!(step(scene.newcomer()).contains("learner_only"));
}

#[test]
fn only_a_cluster_that_covers_a_candidate_replaces_its_cluster() {
    for (words, is_replaced) in
        [("a:abc2 c:abc3", true), ("a:abc2 c:c3", false), ("a:abc2 c:abcO3", false), ("a:abcL2 c:c3", true)]
    {
        assert_eq!(lead(&with_lists(words)).contains("give up"), is_replaced, "{words}");
    }

    let cases = [
        ("a:abc2! c:abc3", "give up: Replaced"),
        ("a:abc2! c:c3", "CheckDirectory"),
        ("a:abc2! c:abcO3!", "CheckDirectory"),
        // Neither list has all of the other.
        ("a:abc2! c:cde3", "another cluster than the one in this data directory"),
    ];
    assert_each(&cases, |scene| reopen_as('a', scene));
}

#[test]
fn trial_stops_only_for_an_older_working_cluster_that_it_cannot_replace() {
    for (words, stops) in [
        ("a:a2 b:abc1", true),
        ("a:ad2 b:abcd1", true),
        ("a:abcO2 b:abc1", true),
        ("a:a2 b:abc1?", false),
        ("a:abc2 b:abc1", false),
        ("a:ade2 b:abc1", false),
        ("a:abc2 b:b1", false),
        ("a:abc2 b:b3", false),
    ] {
        assert_eq!(lead(&with_lists(words)).contains("Fail("), stops, "{words}");
    }
}

#[test]
fn only_voter_waits_for_silent_hosts_and_for_other_clusters() {
    let cases = [
        ("a:aO2!", "CheckDirectory"),
        ("a:abcO2! b:abc c:abc", "CheckDirectory"),
        ("a:abcO2! b:abc", "c: silent"),
        ("a:abcO2! b:abc1! c:abc1!", "another cluster than the one in this data directory"),
        ("a:abcO2! b:abc1", "of which it is the only voter"),
    ];
    assert_each(&cases, |scene| reopen_as('a', scene));
}

#[test]
fn voter_that_answers_only_the_check_of_the_directory_causes_another_round() {
    for (words, expected) in [("a:abc2! b:abc2!", "proceed"), ("a:a2!", "Meet")] {
        let mut machine = Belonging::new(Rules { is_durable: true, ..Rules::default() }, Contacts::default());
        machine.handle(Moment::ZERO, opened('a', Some(own_cluster(2))));
        machine.handle(Moment::ZERO, with_lists(words).meeting(RunningNode::default()));
        let found = describe_actions(
            &mut machine,
            Moment::ZERO,
            crate::agent::tests::belonging_scripts::confirmation(),
        );
        assert!(found.ends_with(expected), "{words}: {found}");
    }
}
