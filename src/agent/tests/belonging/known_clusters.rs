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
        ("-", "proceed"),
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
fn only_member_reports_a_cluster_to_join_that_answers_after_its_start() {
    for (members, expected) in [("a", Some(cluster(2))), ("axy", None)] {
        let members = members.chars().map(String::from).collect();
        let node = RunningNode { has_leader: true, members, ..RunningNode::default() };
        let mut machine = running_machine(joining_b(), cluster(1));
        machine.handle(Moment::ZERO, round_of_fixed_list("s2", node));
        assert_eq!(machine.conflict(), expected);
        assert_eq!(names_its_cluster(&mut machine), expected.is_none());
    }
}
