//! No second cluster forms or starts beside one that an agent knows.

use super::*;
use crate::agent::forming::belonging::round_calls::Situation;

/// The durable voters `a`, `b` and `c` have left DNS. Each word is a new agent: its name, its host, and `d` for a disk or `m`.
fn roll_call(agents: &str) -> RollCall {
    let node = RunningNode { has_commands: true, ..RunningNode::default() };
    let mut call = RollCall { voters: voters("abc"), node, ..RollCall::default() };
    for voter in call.voters.members.values_mut() {
        voter.in_memory = false;
        call.sightings.unlisted.insert(voter.addr.clone());
    }

    for word in agents.split_whitespace() {
        let name = format!("agent-{}", &word[..1]);
        let host = word[1..2].to_owned();
        call.sightings.running.insert(name.clone(), NodeId::from_bits(1));
        call.sightings.taken.insert(host.clone());
        call.sightings.unlisted.remove(&host);
        if word.ends_with('d') {
            call.sightings.durable.insert(host, name);
        }
    }
    call
}

fn after(call: RollCall) -> String {
    outcome(&mut running_machine(Rules::default(), cluster(1)), Event::RollCall(Box::new(call)))
}

#[test]
fn only_a_durable_agent_replaces_a_durable_voter() {
    for (situation, agents, expected) in [
        ("all are absent", "", "waiting for voters"),
        ("agents in memory have their addresses", "xam ybm zcm", "waiting for voters"),
        ("agents in memory have their names", "axm bym czm", "waiting for voters"),
        ("new names and addresses", "xxd yyd zzd", "waiting for voters"),
        ("one is empty, at the address of another", "abd", "waiting for voters"),
        ("two are empty", "axd byd", "give up: MajorityEnded"),
        ("two are empty, under new names", "xad ybd", "give up: MajorityEnded"),
    ] {
        let found = after(roll_call(agents));
        assert!(found.starts_with(expected), "{situation}: {found}");
    }
}

#[test]
fn nobody_waits_for_durable_voters_without_need() {
    assert_eq!(after(RollCall { is_learner_only: true, ..roll_call("") }), "give up: MajorityEnded");
    assert_eq!(after(RollCall { node: RunningNode::default(), ..roll_call("") }), "give up: NeverFormed");

    let mut with_one_disk = roll_call("");
    with_one_disk.voters.members.values_mut().skip(1).for_each(|voter| voter.in_memory = true);
    assert_eq!(after(with_one_disk), "give up: MajorityEnded");
}

#[test]
fn durable_voters_may_have_missed_a_change_to_voters_in_memory() {
    let mut call = roll_call("xxm yym");
    let next = voters("xy");
    call.voters.members.extend(next.members);
    call.voters.sets.extend(next.sets);
    assert!(after(call).starts_with("waiting for voters"));
}

fn joining_b() -> Rules {
    Rules {
        list: ListKind::Fixed,
        fixed_addresses: vec!["b".to_owned()],
        is_durable: true,
        ..Rules::default()
    }
}

fn names_its_cluster(machine: &mut Belonging) -> bool {
    !machine.begin_round(Moment::ZERO, Situation::default()).unnamed.contains("b")
}

/// The agent has cluster 1.
fn round_of_fixed_list(word: &str, node: RunningNode) -> Event {
    let mut scene = Scene::drawn(word);
    scene.own.discover.clear();
    scene.own.cluster =
        Some(KnownCluster { id: cluster(1), has_leader: node.has_leader, tokens_above: None });
    scene.round.listing = Listing { list: ListKind::Fixed, ..Listing::default() };
    scene.meeting(node)
}

#[test]
fn only_member_is_refused_by_a_working_cluster_also_after_an_election() {
    for (rounds, expected) in [
        ("s2", "Fail("),
        ("f2", "Fail("),
        ("f2? f2", "Fail("),
        ("f2? f2?", "proceed"),
        ("-", "b: silent"),
        ("- f", "proceed"),
        ("f", "proceed"),
    ] {
        let mut machine = Belonging::new(joining_b(), Contacts::default());
        let directory = Directory { has_cluster: true, has_log: true, ..Directory::default() };
        machine.handle(Moment::ZERO, Event::Opened { directory: Some(directory), stored: None });
        assert!(!names_its_cluster(&mut machine));

        let mut found = String::new();
        for (word, number) in rounds.split(' ').zip(0..) {
            let round = round_of_fixed_list(word, RunningNode::default());
            found = describe_actions(&mut machine, Moment::ZERO + LONG * number, round);
        }
        assert!(found.contains(expected), "{rounds}: {found}");
    }
}

#[test]
fn only_member_stops_for_a_working_cluster_that_answers_after_its_start() {
    for (members, is_leader, word, stops) in [
        ("a", true, "s2", true),
        ("a", true, "f2", true),
        ("a", true, "f2?", false),
        ("a", true, "f", false),
        ("axy", true, "f2", false),
        // It catches up, and has only the first membership so far.
        ("x", false, "f2", false),
    ] {
        let addresses = members.chars().map(String::from).collect();
        let node = RunningNode { has_leader: true, is_leader, members: addresses, ..RunningNode::default() };
        let mut machine = running_machine(joining_b(), cluster(1));
        let found = describe_actions(&mut machine, Moment::ZERO, round_of_fixed_list(word, node));
        assert_eq!(found.contains("of which it is the only member"), stops, "{members}, {word}: {found}");
    }
}

/// The agents of `listed` are at listed hosts, and those of `secondary` answer at IPv6 addresses. The first of each is the same agent.
fn with_secondary_hosts(listed: &str, secondary: &str) -> Scene {
    let mut scene = Scene::drawn(listed);
    let mut answers = Vec::new();
    for (host, mut agent) in Scene::drawn(secondary).round.agents {
        let ipv6 = format!("[{host}]");
        agent.listed = Some(vec![ipv6.clone()]);
        scene.round.listing.secondary.insert(ipv6.clone());
        answers.push((ipv6, agent));
    }
    let mut machine = Belonging::new(Rules::default(), Contacts::default());
    machine.handle_secondary_answers(&scene.own, &mut scene.round, answers);
    scene
}

#[test]
fn secondary_host_blocks_a_bootstrap_unless_it_is_silent_or_a_listed_agent() {
    let decide = |listed, secondary| with_secondary_hosts(listed, secondary).newcomer().decide();
    assert!(matches!(decide("k k", "- - -"), Decision::Form(_)));
    assert!(matches!(decide("k k", "k k"), Decision::Form(founders) if founders.members().len() == 3));
    assert_eq!(decide("k k", "k k k1"), Decision::Join { host: "[d]".to_owned(), cluster: cluster(1) });

    // No agent counts twice. And one that has only IPv6 may be about to form a cluster by an old answer of DNS.
    for (listed, secondary) in [("k", "k"), ("k k", "k k k1?"), ("k k", "k k k"), ("k", "k k")] {
        assert!(matches!(decide(listed, secondary), Decision::Wait(_)), "{listed}, {secondary}");
    }
}

/// The coordinator may not reach that host, so only this agent can hold up the bootstrap.
#[test]
fn newcomer_is_not_ready_while_a_secondary_host_has_a_cluster() {
    let mut machine = Belonging::new(Rules::default(), Contacts::default());
    machine.handle(Moment::ZERO, Event::Opened { directory: None, stored: None });
    machine.handle(Moment::ZERO, Scene::drawn("k").meeting(RunningNode::default()));
    machine.handle(Moment::ZERO, Event::Recovered(Commitment::None));

    for (secondary, is_ready) in [("k k", true), ("k k1?", false), ("k -", true)] {
        machine.handle(Moment::ZERO, with_secondary_hosts("k", secondary).meeting(RunningNode::default()));
        assert_eq!(machine.stance().readiness.to_wire().is_some(), is_ready, "{secondary}");
    }
}

#[test]
fn stored_cluster_is_given_up_for_a_newer_one_at_a_secondary_host() {
    assert_eq!(with_secondary_hosts("k1?", "k1? k2").with_directory(own_cluster(1), false), "give up for 2");
}

#[test]
fn only_member_in_memory_reports_a_cluster_to_join_that_answers_after_its_start() {
    for (members, expected) in [("a", Some(cluster(2))), ("axy", None)] {
        let members = members.chars().map(String::from).collect();
        let node = RunningNode { has_leader: true, is_leader: true, members, ..RunningNode::default() };
        let mut machine = running_machine(Rules { is_durable: false, ..joining_b() }, cluster(1));
        machine.handle(Moment::ZERO, round_of_fixed_list("s2", node));
        assert_eq!(machine.conflict(), expected);
        assert_eq!(names_its_cluster(&mut machine), expected.is_none());
    }
}
